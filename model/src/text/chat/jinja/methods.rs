//! The methods of Python's `str`, `dict` and `list`, where `minijinja_contrib` lacks them or behaves differently.
//!
//! Methods that modify a value do not exist, as in transformers' sandbox.

use minijinja::value::{Tuple, ValueKind};
use minijinja::{Error, State, Value};
use minijinja_contrib::pycompat::unknown_method_callback;

use super::arguments::{Argument, bind, text};
use super::sandbox::{SLOT_BYTES, allocate, allocate_formatted, weigh, weigh_items};
use super::values::{DICT_METHODS, Method};
use super::{filters, invalid, reserve};

/// The `source` module rewrites `x["items"]` as `x._subscript("items")`, and likewise for other names of dict methods.
pub(super) const SUBSCRIPT: &str = "_subscript";

pub(super) fn call(state: &mut State, value: &Value, method: &str, args: &[Value]) -> Result<Value, Error> {
    weigh_items(state, args)?;
    match (value.kind(), method) {
        (kind, SUBSCRIPT) => {
            let [key] = bind(args, ["key"])?;
            let entry = value.get_item(key.required()?)?;
            let name = key.required_text()?;
            let is_method = kind == ValueKind::Map && entry.is_undefined() && DICT_METHODS.contains(&name);
            Ok(if is_method { Method::of(value.clone(), name) } else { entry })
        }
        (ValueKind::String, "format") => {
            allocate_formatted(state, text(value)?, '{', args)?;
            let args = filters::printable(state, args)?;
            unknown_method_callback(state, value, method, &args)
        }
        (ValueKind::String, "join") => {
            let count = args.first().and_then(Value::len).unwrap_or(0);
            reserve(state, count.saturating_mul(text(value)?.len()))?;
            unknown_method_callback(state, value, method, args)
        }
        (ValueKind::String, _) => match string_method(state, text(value)?, method, args)? {
            Some(result) => Ok(result),
            None => unknown_method_callback(state, value, method, args),
        },
        (ValueKind::Map | ValueKind::Seq | ValueKind::Iterable, "copy") => Ok(value.clone()),
        (ValueKind::Seq | ValueKind::Iterable, "index" | "count") => {
            let [wanted] = bind(args, ["value"])?;
            let wanted = wanted.required()?;
            weigh(state, value)?;
            let mut found = value.try_iter()?.enumerate().filter(|(_, item)| item == wanted);
            match method {
                "count" => Ok(found.count().into()),
                _ => found.next().map(|(index, _)| index.into()).ok_or_else(|| invalid("the value is not in the list")),
            }
        }
        _ => unknown_method_callback(state, value, method, args),
    }
}

/// `None` for a method that is not implemented here.
pub(super) fn string_method(state: &State, string: &str, method: &str, args: &[Value]) -> Result<Option<Value>, Error> {
    Ok(Some(match method {
        "strip" | "lstrip" | "rstrip" => {
            let [chars] = bind(args, ["chars"])?;
            let chars = chars.text()?;
            // Each character that is stripped is searched for in `chars`.
            state.consume_fuel(string.len() as u64 * chars.map_or(0, str::len) as u64 / 4096)?;
            let strips = |character| chars.map_or(is_space(character), |chars| chars.contains(character));
            match method {
                "lstrip" => string.trim_start_matches(strips).into(),
                "rstrip" => string.trim_end_matches(strips).into(),
                _ => string.trim_start_matches(strips).trim_end_matches(strips).into(),
            }
        }
        "split" | "rsplit" => {
            let [separator, splits] = bind(args, ["sep", "maxsplit"])?;
            reserve(state, string.len())?;
            split(string, separator.text()?, splits.limit()?, method == "rsplit")?.into_iter().collect()
        }
        "splitlines" => {
            let [keep_ends] = bind(args, ["keepends"])?;
            lines(string, keep_ends.is_true())?.into_iter().collect()
        }
        "partition" | "rpartition" => {
            let [separator] = bind(args, ["sep"])?;
            let separator = separator.required_text()?;
            let (found, otherwise) = match method {
                "partition" => (string.split_once(separator), [string, "", ""]),
                _ => (string.rsplit_once(separator), ["", "", string]),
            };
            let parts = found.map_or(otherwise, |(before, after)| [before, separator, after]);
            Tuple::new(parts.map(Value::from).into()).into()
        }
        "removeprefix" | "removesuffix" => {
            let [affix] = bind(args, ["affix"])?;
            let affix = affix.required_text()?;
            let rest = if method == "removeprefix" { string.strip_prefix(affix) } else { string.strip_suffix(affix) };
            rest.unwrap_or(string).into()
        }
        "replace" => {
            let [old, new, count] = bind(args, ["old", "new", "count"])?;
            let old = old.required_text()?;
            let new = new.required_text()?;
            let count = count.limit()?;
            reserve(state, string.matches(old).take(count).count().saturating_mul(new.len()))?;
            string.replacen(old, new, count).into()
        }
        "startswith" | "endswith" | "find" | "rfind" | "index" | "rindex" | "count" => search(string, method, args)?,
        "ljust" | "rjust" | "center" | "zfill" => {
            let [width, fill] = bind(args, ["width", "fillchar"])?;
            let width = width.size_or(0)?;
            reserve(state, width)?;
            let fill = fill.text()?.and_then(|fill| fill.chars().next()).unwrap_or(' ');
            pad(string, method, width, fill).into()
        }
        "title" => title(string).into(),
        "istitle" => (string.contains(char::is_uppercase) && title(string) == string).into(),
        "casefold" => string.to_uppercase().to_lowercase().into(),
        "swapcase" => {
            let swap =
                |c: char| if c.is_uppercase() { c.to_lowercase().to_string() } else { c.to_uppercase().to_string() };
            string.chars().map(swap).collect::<String>().into()
        }
        "isspace" => (!string.is_empty() && string.chars().all(is_space)).into(),
        "isdecimal" => (!string.is_empty() && string.chars().all(|c| c.is_ascii_digit())).into(),
        "isidentifier" => is_identifier(string).into(),
        _ => return Ok(None),
    }))
}

/// Python also counts the four ASCII separators as white space.
pub(super) fn is_space(character: char) -> bool {
    character.is_whitespace() || ('\x1c'..='\x1f').contains(&character)
}

pub(super) fn is_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

fn is_identifier(string: &str) -> bool {
    string.starts_with(|c: char| !c.is_numeric()) && string.chars().all(is_word)
}

/// Splits at most `splits` times. Without a `separator`, it splits at runs of white space and yields no empty parts.
fn split<'a>(string: &'a str, separator: Option<&str>, splits: usize, from_end: bool) -> Result<Vec<&'a str>, Error> {
    let mut parts: Vec<_> = match separator {
        Some("") => return Err(invalid("empty separator")),
        Some(separator) if from_end => {
            string.rsplitn(splits.saturating_add(1), separator).map(listed).collect::<Result<_, _>>()?
        }
        Some(separator) => string.splitn(splits.saturating_add(1), separator).map(listed).collect::<Result<_, _>>()?,
        None => {
            let mut parts = Vec::new();
            let mut rest = string;
            loop {
                rest = if from_end { rest.trim_end_matches(is_space) } else { rest.trim_start_matches(is_space) };
                if rest.is_empty() {
                    break parts;
                }
                let cut = if parts.len() == splits {
                    None
                } else if from_end {
                    rest.rsplit_once(is_space).map(|(rest, word)| (word, rest))
                } else {
                    rest.split_once(is_space)
                };
                let (word, remainder) = cut.unwrap_or((rest, ""));
                parts.push(listed(word)?);
                rest = remainder;
            }
        }
    };
    if from_end {
        parts.reverse();
    }
    Ok(parts)
}

/// Counts a part of a string as an item of a new list.
fn listed(part: &str) -> Result<&str, Error> {
    allocate(SLOT_BYTES).map(|()| part)
}

pub(super) fn lines(string: &str, keep_ends: bool) -> Result<Vec<&str>, Error> {
    let ends_line = |c: char| matches!(c, '\n'..='\r' | '\x1c'..='\x1e' | '\u{85}' | '\u{2028}' | '\u{2029}');
    let mut lines = Vec::new();
    let mut rest = string;
    while let Some((end, ending)) = rest.match_indices(ends_line).next() {
        let next = end + if rest[end..].starts_with("\r\n") { 2 } else { ending.len() };
        lines.push(listed(&rest[..if keep_ends { next } else { end }])?);
        rest = &rest[next..];
    }
    if !rest.is_empty() {
        lines.push(rest);
    }
    Ok(lines)
}

/// The methods that look for a substring between two optional character positions.
fn search(string: &str, method: &str, args: &[Value]) -> Result<Value, Error> {
    let [wanted, start, end] = bind(args, ["sub", "start", "end"])?;
    let start = offset(string, &start)?.unwrap_or(0);
    let end = offset(string, &end)?.unwrap_or(string.len()).max(start);
    let window = &string[start..end];
    if matches!(method, "startswith" | "endswith") {
        let wanted = wanted.required()?;
        let affixes = if wanted.as_str().is_some() { vec![wanted.clone()] } else { wanted.try_iter()?.collect() };
        let has = |affix| if method == "startswith" { window.starts_with(affix) } else { window.ends_with(affix) };
        let texts = affixes.iter().map(text).collect::<Result<Vec<_>, _>>()?;
        return Ok(texts.into_iter().any(has).into());
    }
    let wanted = wanted.required_text()?;
    if method == "count" {
        return Ok(window.matches(wanted).count().into());
    }
    let found = if method.starts_with('r') { window.rfind(wanted) } else { window.find(wanted) };
    match found {
        Some(at) => Ok(string[..start + at].chars().count().into()),
        None if method.ends_with("find") => Ok((-1).into()),
        None => Err(invalid("substring not found")),
    }
}

/// The byte offset of a character position, which counts from the end if it is negative.
fn offset(string: &str, position: &Argument) -> Result<Option<usize>, Error> {
    let mut offsets = string.char_indices().map(|(offset, _)| offset);
    let Some(position) = position.integer()? else { return Ok(None) };
    let distance = position.unsigned_abs() as usize;
    if position < 0 {
        Ok(Some(offsets.nth_back(distance - 1).unwrap_or(0)))
    } else {
        Ok(Some(offsets.nth(distance).unwrap_or(string.len())))
    }
}

pub(super) fn pad(string: &str, method: &str, width: usize, fill: char) -> String {
    let missing = width.saturating_sub(string.chars().count());
    let before = match method {
        "zfill" => {
            let (sign, digits) = string.split_at(usize::from(string.starts_with(['+', '-'])));
            return format!("{sign}{}{digits}", "0".repeat(missing));
        }
        "ljust" => 0,
        "rjust" => missing,
        // `center`. If the fill does not divide evenly, Python puts the extra character on the left only at odd widths.
        _ => missing / 2 + usize::from(missing % 2 == 1 && width % 2 == 1),
    };
    let filling = |count| std::iter::repeat_n(fill, count);
    filling(before).chain(string.chars()).chain(filling(missing - before)).collect()
}

/// Python's `str.title`. Unlike the `title` filter, it begins a new word after any uncased character.
fn title(string: &str) -> String {
    let mut titled = String::new();
    let mut in_word = false;
    for character in string.chars() {
        if in_word {
            titled.extend(character.to_lowercase());
        } else {
            titled.extend(character.to_uppercase());
        }
        in_word = character.is_lowercase() || character.is_uppercase();
    }
    titled
}
