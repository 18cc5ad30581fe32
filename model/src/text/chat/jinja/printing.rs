//! Values as Python prints them: `str`, `repr` and `json.dumps`.
//!
//! The tokenizer's [`BREAK`] is never escaped: it has to reach the tokenizer, which removes it.

use std::borrow::Cow;
use std::fmt::Write;
use std::sync::LazyLock;

use minijinja::value::ValueKind;
use minijinja::{Error, State, Value};
use regex_syntax::hir::{Class, ClassUnicode, HirKind};

use super::sandbox::{DEPTH_MAX, allocate};
use super::values::{Namespace, pairs};
use super::{from_json, invalid};
use crate::text::tokenizer::BREAK;

/// The formatting of containers and scalars.
pub(super) struct Style<'a> {
    pub is_json: bool,
    pub ensure_ascii: bool,
    pub sort_keys: bool,
    pub indent: Option<&'a str>,
    pub item_separator: &'a str,
    pub key_separator: &'a str,
}

pub(super) const REPR: Style = Style {
    is_json: false,
    ensure_ascii: false,
    sort_keys: false,
    indent: None,
    item_separator: ", ",
    key_separator: ": ",
};
pub(super) const JSON: Style = Style { is_json: true, ..REPR };

pub(super) fn str<'a>(state: &State, value: &'a Value) -> Result<Cow<'a, str>, Error> {
    match value.as_str() {
        Some(text) => Ok(text.into()),
        None if value.is_undefined() => Ok("".into()),
        None => print(state, value, &REPR).map(Cow::from),
    }
}

pub(super) fn print(state: &State, value: &Value, style: &Style) -> Result<String, Error> {
    let mut printer = Printer { state: Some(state), style, text: String::new() };
    printer.value(value, 0)?;
    Ok(printer.text)
}

/// `json.dumps(value, ensure_ascii=False)`, outside a template.
pub(in crate::text::chat) fn json_text(value: &serde_json::Value) -> String {
    let mut printer = Printer { state: None, style: &JSON, text: String::new() };
    match printer.value(&from_json(value), 0) {
        Ok(()) => printer.text,
        Err(_) => value.to_string(),
    }
}

struct Printer<'a, 'b, 'c> {
    /// The state to charge fuel to. Output must cost fuel, because a chain of lists that each contain the next one
    /// twice prints at exponential length.
    state: Option<&'a State<'b, 'c>>,
    style: &'a Style<'a>,
    text: String,
}

impl Printer<'_, '_, '_> {
    fn push(&mut self, text: &str) -> Result<(), Error> {
        if let Some(state) = self.state {
            state.consume_fuel(1 + text.len() as u64 / 64)?;
            allocate(text.len())?;
        }
        self.text.push_str(text);
        Ok(())
    }

    fn value(&mut self, value: &Value, depth: usize) -> Result<(), Error> {
        if depth > DEPTH_MAX {
            return Err(invalid("the value is nested too deeply to print"));
        }
        let is_json = self.style.is_json;
        if let Some(namespace) = value.downcast_object_ref::<Namespace>().filter(|_| !is_json) {
            let attributes = namespace.attributes().clone();
            let entries = attributes.into_iter().map(|(name, item)| (Some(name.into()), item));
            return self.container(["<Namespace {", "}>"], entries, depth);
        }
        match value.kind() {
            ValueKind::Seq | ValueKind::Iterable => {
                let brackets = if is_json || !value.is_tuple() {
                    ["[", "]"]
                } else if value.len() == Some(1) {
                    ["(", ",)"]
                } else {
                    ["(", ")"]
                };
                self.container(brackets, value.try_iter()?.map(|item| (None, item)), depth)
            }
            ValueKind::Map => {
                let mut pairs: Vec<_> = pairs(value).collect();
                if self.style.sort_keys {
                    pairs.sort_by(|(a, _), (b, _)| a.cmp(b));
                }
                self.container(["{", "}"], pairs.into_iter().map(|(key, item)| (Some(key), item)), depth)
            }
            ValueKind::String if !is_json => self.push(&repr_string(value.as_str().unwrap_or_default())),
            ValueKind::String => self.push(&json_string(value.as_str().unwrap_or_default(), self.style.ensure_ascii)),
            ValueKind::Plain | ValueKind::Bytes | ValueKind::Invalid if is_json => {
                Err(invalid(format!("{} is not JSON serializable", value.kind())))
            }
            _ => self.push(&scalar(value, is_json)),
        }
    }

    fn container(
        &mut self,
        [open, close]: [&str; 2],
        items: impl Iterator<Item = (Option<Value>, Value)>,
        depth: usize,
    ) -> Result<(), Error> {
        self.push(open)?;
        let mut is_empty = true;
        for (key, item) in items {
            if !is_empty {
                self.push(self.style.item_separator)?;
            }
            is_empty = false;
            self.new_line(depth + 1)?;
            if let Some(key) = key {
                // JSON keys are strings, so other scalars are converted.
                let needs_quotes = self.style.is_json && key.as_object().is_none() && key.as_str().is_none();
                let key = if needs_quotes { Value::from(scalar(&key, true)) } else { key };
                self.value(&key, depth + 1)?;
                self.push(self.style.key_separator)?;
            }
            self.value(&item, depth + 1)?;
        }
        if !is_empty {
            self.new_line(depth)?;
        }
        self.push(close)
    }

    fn new_line(&mut self, depth: usize) -> Result<(), Error> {
        let Some(indent) = self.style.indent else { return Ok(()) };
        if let Some(state) = self.state {
            super::reserve(state, indent.len() * depth)?;
        }
        self.text.push('\n');
        self.text.extend(std::iter::repeat_n(indent, depth));
        Ok(())
    }
}

fn scalar(value: &Value, is_json: bool) -> String {
    match value.kind() {
        ValueKind::Undefined | ValueKind::None if is_json => "null".into(),
        ValueKind::Undefined => "Undefined".into(),
        ValueKind::Bool if is_json => value.is_true().to_string(),
        ValueKind::Number if !value.is_integer() => float(f64::try_from(value.clone()).unwrap_or(f64::NAN), is_json),
        _ => value.to_string(),
    }
}

fn float(number: f64, is_json: bool) -> String {
    if number.is_nan() {
        return if is_json { "NaN" } else { "nan" }.into();
    }
    // Rust's `Debug` also switches to an exponent below 1e-4 and from 1e16, but without a sign or padding.
    let text = format!("{number:?}");
    match text.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?))) {
        Some((digits, exponent)) => format!("{digits}e{exponent:+03}"),
        None if is_json => text.replace("inf", "Infinity"),
        None => text,
    }
}

fn json_string(text: &str, ensure_ascii: bool) -> String {
    let quoted = serde_json::Value::from(text).to_string();
    if !ensure_ascii {
        return quoted;
    }
    let mut ascii = String::with_capacity(quoted.len());
    for character in quoted.chars() {
        if character < '\x7f' || character == BREAK {
            ascii.push(character);
            continue;
        }
        for unit in character.encode_utf16(&mut [0; 2]) {
            let _ = write!(ascii, "\\u{unit:04x}");
        }
    }
    ascii
}

fn repr_string(text: &str) -> String {
    let quote = if text.contains('\'') && !text.contains('"') { '"' } else { '\'' };
    let mut repr = String::from(quote);
    for character in text.chars() {
        let code = u32::from(character);
        let _ = match character {
            '\n' | '\r' | '\t' | '\\' => write!(repr, "{}", character.escape_default()),
            _ if character == quote => write!(repr, "\\{quote}"),
            _ if is_printable(character) || character == BREAK => write!(repr, "{character}"),
            _ if code <= 0xff => write!(repr, "\\x{code:02x}"),
            _ if code <= 0xffff => write!(repr, "\\u{code:04x}"),
            _ => write!(repr, "\\U{code:08x}"),
        };
    }
    repr.push(quote);
    repr
}

/// Python's `str.isprintable`: the space, and every character outside the Unicode categories Other and Separator.
fn is_printable(character: char) -> bool {
    static PRINTABLE: LazyLock<ClassUnicode> = LazyLock::new(|| {
        let pattern = regex_syntax::parse(r"[ [^\p{Other}\p{Separator}]]").expect("a valid pattern");
        let HirKind::Class(Class::Unicode(class)) = pattern.into_kind() else { unreachable!("the pattern is a class") };
        class
    });
    let ranges = PRINTABLE.ranges();
    let index = ranges.partition_point(|range| range.end() < character);
    ranges.get(index).is_some_and(|range| range.start() <= character)
}
