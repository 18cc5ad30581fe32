//! Reads one call that is written as a JSON object with `name` and `arguments`.

use std::collections::HashMap;

use serde_json::Value;
use serde_json::value::RawValue;

use super::growing::{Object, may_become_json, whole_json};
use super::outbox::Outbox;
use super::{Ending, Input, MALFORMED, NoCall, Part, WRAPPER, after_tag};

/// The possible prefixes of a call without a marker, apart from white space.
const BARE: [&str; 2] = [r#"{"name":""#, r#"{"arguments":"#];

#[derive(Debug, Clone)]
pub(super) struct JsonCall {
    /// Whether a marker has announced the call. Otherwise the object may be an ordinary answer.
    is_marked: bool,
    /// The offset of the unread text.
    at: usize,
    phase: Phase,
    name: String,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Head,
    Arguments(Object),
    /// After the arguments, in the rest of the call's own object.
    Tail,
    /// In the rest of a call that has been voided.
    Skipping,
}

impl JsonCall {
    /// A reader for the call, or the list of calls, that begins at offset `at`.
    pub fn new(at: usize, is_marked: bool) -> Self {
        Self { is_marked, at, phase: Phase::Head, name: String::new() }
    }

    /// Reads on. Returns the offset at which the call ends, once it has.
    pub fn read(&mut self, input: Input<'_>, outbox: &mut Outbox) -> Result<usize, NoCall> {
        loop {
            let text = &input.text[self.at..];
            self.phase = match self.phase {
                Phase::Head => {
                    let text = text.trim_start();
                    let object = text.strip_prefix('[').unwrap_or(text).trim_start();
                    let (name, arguments) = match beginning(object) {
                        Some((name, arguments)) if self.is_marked || input.offers(name) => (name, arguments),
                        _ => return self.read_whole(object, input, outbox),
                    };
                    outbox.begin(name, input.parameters(name));
                    self.name = name.to_owned();
                    self.at = input.offset(arguments);
                    Phase::Arguments(Object::default())
                }
                Phase::Arguments(object) => self.read_arguments(object, input, outbox)?,
                Phase::Tail => match self.read_tail(text, input)? {
                    Some(rest) => {
                        outbox.complete();
                        return Ok(input.offset(rest));
                    }
                    None => Phase::Skipping,
                },
                Phase::Skipping => {
                    outbox.void();
                    return input.skip_past(self.at, WRAPPER.1);
                }
            };
        }
    }

    fn read_arguments(&mut self, mut object: Object, input: Input<'_>, outbox: &mut Outbox) -> Result<Phase, NoCall> {
        let text = &input.text[self.at..];
        let readable = text.split(MALFORMED).next().unwrap_or_default();
        let (piece, rest) = object.read(readable);
        outbox.write(&piece);
        self.at += readable.len() - rest.map_or(0, str::len);
        self.phase = Phase::Arguments(object);
        match rest {
            _ if outbox.is_malformed() => Ok(Phase::Skipping),
            Some(_) if object.is_complete() => Ok(Phase::Tail),
            // Brackets are missing, and only the closing marker shows that no argument is.
            Some(_) => match after_tag(&input.text[self.at..], WRAPPER.1) {
                Ok(_) => Ok(Phase::Tail),
                Err(NoCall::Never) => Ok(Phase::Skipping),
                Err(NoCall::Yet) => Err(NoCall::Yet),
            },
            None if readable.len() < text.len() => Ok(Phase::Skipping),
            None => Err(NoCall::Yet),
        }
    }

    /// The text after the call, or `None` if the tail shows that the arguments were not meant to end before it.
    fn read_tail<'a>(&self, text: &'a str, input: Input<'_>) -> Result<Option<&'a str>, NoCall> {
        let (json, rest) = Object::inside().read(text);
        let is_broken = !may_become_json(&format!("{{\"\":\"\"{json}"));
        if rest.is_none() && !is_broken && input.ending == Ending::NotYet {
            return Err(NoCall::Yet);
        }
        let brace = if json.ends_with('}') { "" } else { "}" };
        let fields = serde_json::from_str::<HashMap<String, Value>>(&format!("{{\"\":\"\"{json}{brace}"));
        let is_argument = |key: &String| input.parameters(&self.name)["properties"].get(key).is_some();
        let is_sound = fields.is_ok_and(|fields| !fields.keys().any(is_argument));
        Ok(is_sound.then(|| rest.unwrap_or_default()))
    }

    /// Reads a call whose arguments cannot be streamed, because they precede its name or are not an object.
    fn read_whole(&mut self, text: &str, input: Input<'_>, outbox: &mut Outbox) -> Result<usize, NoCall> {
        let written = || text.chars().filter(|character| !character.is_whitespace());
        let begins_with = |start: &&str| start.chars().zip(written()).all(|(expected, found)| expected == found);
        let starts: &[&str] = if self.is_marked { &["{"] } else { &BARE };
        if !starts.iter().any(begins_with) {
            return Err(NoCall::Never);
        }
        let (json, rest) = Object::default().read(text);
        if rest.is_none() && input.ending != Ending::Natural && may_become_json(&json) {
            return Err(NoCall::Yet);
        }
        let (Some(rest), Ok(fields)) = (rest, serde_json::from_str::<HashMap<String, &RawValue>>(&json)) else {
            let (name, _) = named(text).filter(|_| self.is_marked).ok_or(NoCall::Never)?;
            outbox.begin(name, input.parameters(name));
            self.phase = Phase::Skipping;
            return self.read(input, outbox);
        };
        let name = fields.get("name").and_then(|name| serde_json::from_str::<String>(name.get()).ok());
        let name = name.filter(|name| !name.is_empty()).ok_or(NoCall::Never)?;
        let arguments = fields.get("arguments").or(fields.get("parameters")).map(|arguments| arguments.get());
        if !self.is_marked {
            let is_only_call = arguments.is_some() && fields.len() == 2;
            let is_call = match (input.offers(&name), input.has_form) {
                (true, true) => arguments.is_some(),
                (true, false) => true,
                (false, has_form) => is_only_call && !has_form,
            };
            match rest.trim_start().chars().next() {
                _ if !is_call => return Err(NoCall::Never),
                None if input.ending == Ending::NotYet => return Err(NoCall::Yet),
                None | Some(',' | ']' | '{' | '<') => {}
                Some(_) => return Err(NoCall::Never),
            }
        }
        emit_whole(name, arguments, input, outbox);
        Ok(input.offset(rest))
    }
}

fn emit_whole(name: String, arguments: Option<&str>, input: Input<'_>, outbox: &mut Outbox) {
    let arguments = arguments.filter(|arguments| *arguments != "null").unwrap_or("{}");
    // Some models write the object as a JSON string.
    let unquoted = serde_json::from_str::<String>(arguments).ok().and_then(|text| whole_json(&text));
    let arguments = unquoted.as_deref().unwrap_or(arguments);
    match serde_json::from_str::<Value>(arguments) {
        Ok(other) if !other.is_object() => outbox.parts.push(Part::Call { name, arguments: other }),
        _ => {
            outbox.begin(&name, input.parameters(&name));
            outbox.write(arguments);
            outbox.complete();
        }
    }
}

/// The name of a call whose first key is `name`, and the text after it.
fn named(text: &str) -> Option<(&str, &str)> {
    let quoted = ["{", "\"name\"", ":", "\""].into_iter().try_fold(text, after)?;
    quoted.split_once('"').filter(|(name, _)| !name.is_empty() && !name.contains('\\'))
}

/// The name of a call and its arguments so far. `None` if they have not begun as an object.
fn beginning(text: &str) -> Option<(&str, &str)> {
    let (name, rest) = named(text)?;
    let rest = after(rest, ",")?;
    let rest = after(rest, "\"arguments\"").or_else(|| after(rest, "\"parameters\""))?;
    let arguments = after(rest, ":")?.trim_start();
    arguments.starts_with('{').then_some((name, arguments))
}

fn after<'a>(text: &'a str, symbol: &str) -> Option<&'a str> {
    text.trim_start().strip_prefix(symbol)
}
