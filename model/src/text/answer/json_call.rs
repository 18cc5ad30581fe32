//! Reads one call that is written as a JSON object with `name` and `arguments`.

use serde_json::Value;

use super::call_fields::CallFields;
use super::checked::repaired;
use super::growing::{Held, Object, whole_json};
use super::outbox::Outbox;
use super::{Ending, Input, LIST_MARKERS, MALFORMED, NoCall, UNNAMED_TOOL, WRAPPER, after_tag, partial_length};

/// The possible prefixes of a call without a marker, apart from white space.
const BARE: [&str; 2] = [r#"{"name":""#, r#"{"arguments":"#];
/// Stands for a call's name and arguments, so that the fields after them form an object.
const BEFORE_TAIL: &str = r#"{"":"""#;

/// The text before a call's object, which decides how much evidence the object needs to count as a call.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Lead {
    /// A marker has announced the call, or its list.
    Marker,
    /// Nothing, or other calls. The object may be an ordinary answer.
    Nothing,
    /// Prose. The object is an example, unless a closing marker follows it.
    Prose,
}

#[derive(Debug, Clone)]
pub(super) struct JsonCall {
    pub lead: Lead,
    /// The offset of the unread text.
    at: usize,
    /// The offset after the opening brace of the call's object.
    inside: usize,
    phase: Phase,
    name: String,
    /// The call's object if its arguments cannot be streamed, and otherwise its tail.
    held: Held,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Head,
    Arguments(Object),
    /// After the arguments, in the rest of the call's own object.
    Tail,
    /// In the rest of a call that has been voided.
    Skipping,
    /// In a malformed call that is voided at its end, where its name may be.
    Broken,
}

impl JsonCall {
    /// A reader for the call, or the list of calls, that begins at offset `at`.
    pub fn new(at: usize, lead: Lead) -> Self {
        Self { lead, at, inside: at, phase: Phase::Head, name: String::new(), held: Held::default() }
    }

    /// Reads on. Returns the offset at which the call ends, once it has.
    pub fn read(&mut self, input: Input<'_>, outbox: &mut Outbox) -> Result<usize, NoCall> {
        loop {
            let text = &input.text[self.at..];
            self.phase = match self.phase {
                Phase::Head => {
                    let text = text.trim_start();
                    let object = text.strip_prefix('[').unwrap_or(text).trim_start();
                    self.inside = input.offset(object.strip_prefix('{').unwrap_or(object));
                    let is_certain = |name: &str| match self.lead {
                        Lead::Marker => !name.is_empty(),
                        Lead::Nothing => input.offers(name),
                        Lead::Prose => false,
                    };
                    let Some((name, arguments)) = beginning(object).filter(|(name, _)| is_certain(name)) else {
                        return self.read_whole(object, input, outbox);
                    };
                    outbox.begin(name, input.parameters(name));
                    self.name = name.to_owned();
                    self.at = input.offset(arguments);
                    self.held = Held::after(BEFORE_TAIL);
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
                    return self.end_of_malformed(input);
                }
                Phase::Broken => return self.void_whole(&input.text[self.inside - 1..], input, outbox),
            };
        }
    }

    /// Reads up to the next `<`, so that no closing marker after a fault is consumed, however the reply is divided.
    fn read_arguments(&mut self, mut object: Object, input: Input<'_>, outbox: &mut Outbox) -> Result<Phase, NoCall> {
        let text = &input.text[self.at..];
        if text.is_empty() {
            return Err(NoCall::Yet);
        }
        if text.starts_with(MALFORMED) {
            return Ok(Phase::Skipping);
        }
        let next_stop = text.match_indices(['<', MALFORMED]).find(|(at, _)| *at > 0);
        let readable = next_stop.map_or(text, |(at, _)| &text[..at]);
        let (piece, rest) = object.read(readable);
        outbox.write(&piece);
        self.at += readable.len() - rest.map_or(0, str::len);
        self.phase = Phase::Arguments(object);
        match rest {
            _ if outbox.is_malformed() => Ok(Phase::Skipping),
            Some(_) if object.is_complete() => Ok(Phase::Tail),
            // Brackets are missing, and only the closing marker shows that no argument is.
            Some(_) => Ok(if begins_with(&input.text[self.at..], WRAPPER.1)? { Phase::Tail } else { Phase::Skipping }),
            None => Ok(self.phase),
        }
    }

    /// The text after the call, or `None` if the tail shows that the arguments were not meant to end before it.
    fn read_tail<'a>(&mut self, text: &'a str, input: Input<'_>) -> Result<Option<&'a str>, NoCall> {
        let rest = self.held.read(text);
        if rest.is_none() && input.ending == Ending::NotYet && self.held.may_become_json() {
            return Err(NoCall::Yet);
        }
        let rest = rest.unwrap_or_default();
        let json = &self.held.json[BEFORE_TAIL.len()..];
        let brace = if json.ends_with('}') { "" } else { "}" };
        let object = [BEFORE_TAIL, json, brace].concat();
        let Some(fields) = CallFields::parse(&object) else { return Ok(None) };
        if fields.has_stray_argument(input.parameters(&self.name)) {
            return Ok(None);
        }
        // With a brace to spare after them, the fields belong to the arguments, whatever their keys.
        let has_fields = json.starts_with(',');
        if has_fields && rest.trim_start().is_empty() && input.ending == Ending::NotYet {
            return Err(NoCall::Yet);
        }
        let has_spare_brace = has_fields && rest.trim_start().starts_with('}');
        Ok((!has_spare_brace).then_some(rest))
    }

    /// The offset after a malformed call. Its own quotes and brackets cannot be trusted, so it ends with its closing
    /// marker or where the remaining calls of the reply begin.
    fn end_of_malformed(&mut self, input: Input<'_>) -> Result<usize, NoCall> {
        let text = input.text;
        let inside = self.inside;
        let braces = text[inside..].match_indices('{').map(|(at, _)| inside + at);
        let mut starts = braces.filter(|at| may_resume_at(*at, input)).peekable();
        match text[self.at..].split_once(WRAPPER.1).map(|(_, rest)| input.offset(rest)) {
            Some(end) if starts.peek().is_none_or(|start| *start >= end) => return Ok(end),
            Some(_) => {}
            None => self.at = text.len() - partial_length(&text[self.at..], WRAPPER.1),
        }
        match input.ending {
            Ending::NotYet => Err(NoCall::Yet),
            Ending::Cut => Ok(text.len()),
            Ending::Natural => Ok(starts.find(|start| is_outside_value(&text[*start..])).unwrap_or(text.len())),
        }
    }

    /// Reads a call whose arguments cannot be streamed, because they do not follow its name as an object.
    fn read_whole(&mut self, text: &str, input: Input<'_>, outbox: &mut Outbox) -> Result<usize, NoCall> {
        let is_marked = self.lead == Lead::Marker;
        let written = || text.chars().filter(|character| !character.is_whitespace());
        let may_begin_with = |start: &&str| start.chars().zip(written()).all(|(expected, found)| expected == found);
        let starts: &[&str] = if is_marked { &["{"] } else { &BARE };
        let is_example = self.lead == Lead::Prose && named(text).is_some_and(|(name, _)| !input.offers(name));
        if is_example || !starts.iter().any(may_begin_with) {
            return Err(NoCall::Never);
        }
        let rest = self.held.read(text);
        let may_go_on = rest.is_none()
            && input.ending != Ending::Natural
            && ((is_marked && self.held.json.starts_with("{\"")) || self.held.may_become_json());
        let rest = match rest {
            None if may_go_on => return Err(NoCall::Yet),
            Some(rest) if self.held.object.is_complete() || (is_marked && begins_with(rest, WRAPPER.1)?) => rest,
            _ => return self.void_whole(text, input, outbox),
        };
        let json = if is_marked { repaired(&self.held.json).unwrap_or_default() } else { self.held.json.clone() };
        let Some(mut fields) = CallFields::parse(&json) else { return self.void_whole(text, input, outbox) };
        let name = match (fields.take_name(), fields.usual_arguments()) {
            (Some(name), _) => name,
            // Any other field may name the tool that was meant.
            (None, Some(_)) if is_marked && !fields.has_only_arguments() => UNNAMED_TOOL.to_owned(),
            (None, Some(arguments)) if is_marked => {
                input.tool_taking(&serde_json::from_str(arguments).unwrap_or_default()).to_owned()
            }
            (None, _) => return Err(NoCall::Never),
        };
        let has_usual_arguments = fields.usual_arguments().is_some();
        let has_only_arguments = fields.has_only_arguments();
        let arguments = fields.into_arguments(input.parameters(&name));
        if !is_marked {
            let is_call = match (input.offers(&name), input.has_form) {
                (true, true) => has_usual_arguments,
                (true, false) => has_usual_arguments || arguments.is_some(),
                (false, has_form) => has_only_arguments && !has_form,
            };
            if !is_call || !self.may_end_before(rest, input)? {
                return Err(NoCall::Never);
            }
        }
        emit_whole(&name, arguments.as_deref(), input, outbox);
        Ok(input.offset(rest))
    }

    /// Whether a call without a marker may be followed by `rest`.
    fn may_end_before(&self, rest: &str, input: Input<'_>) -> Result<bool, NoCall> {
        match rest.trim_start().chars().next() {
            _ if self.lead == Lead::Prose => begins_with(rest, WRAPPER.1),
            None if input.ending == Ending::NotYet => Err(NoCall::Yet),
            next => Ok(matches!(next, None | Some(',' | ']' | '{' | '<'))),
        }
    }

    /// Voids the call in `text`, which is not JSON. Without a marker, or the shape of a call, it is text instead.
    fn void_whole(&mut self, text: &str, input: Input<'_>, outbox: &mut Outbox) -> Result<usize, NoCall> {
        let first_name = named(text).map(|(name, _)| name);
        if self.lead != Lead::Marker || (first_name.is_none() && !looks_like_call(text)) {
            return Err(NoCall::Never);
        }
        self.phase = Phase::Broken;
        let end = self.end_of_malformed(input)?;
        let call = &input.text[input.offset(text)..end];
        let last_name = || call.rmatch_indices("\"name\"").find_map(|(at, _)| name_field(&call[at..]));
        let name = first_name.or_else(|| last_name().map(|(name, _)| name).filter(|name| input.offers(name)));
        emit_whole(name.filter(|name| !name.is_empty()).unwrap_or(UNNAMED_TOOL), None, input, outbox);
        Ok(end)
    }
}

/// Emits a call, which is voided if it has no `arguments`.
fn emit_whole(name: &str, arguments: Option<&str>, input: Input<'_>, outbox: &mut Outbox) {
    let parameters = input.parameters(name);
    let Some(arguments) = arguments else {
        outbox.begin(name, parameters);
        return outbox.void();
    };
    // Some models write the object as a JSON string.
    let unquoted = serde_json::from_str::<String>(arguments).ok().and_then(|text| whole_json(&text));
    let arguments = unquoted.as_deref().unwrap_or(arguments);
    let arguments = if ["null", "\"\"", "[]"].contains(&arguments) { "{}" } else { arguments };
    match serde_json::from_str::<Value>(arguments) {
        Ok(other) if !other.is_object() => outbox.call_without_object(name, parameters, other),
        _ => {
            outbox.begin(name, parameters);
            outbox.write(arguments);
            outbox.complete();
        }
    }
}

/// Whether `text` begins with `tag`, after any white space.
fn begins_with(text: &str, tag: &str) -> Result<bool, NoCall> {
    match after_tag(text, tag) {
        Ok(_) => Ok(true),
        Err(NoCall::Never) => Ok(false),
        Err(NoCall::Yet) => Err(NoCall::Yet),
    }
}

fn looks_like_call(text: &str) -> bool {
    beginning(text).is_some() || ["{", "\"arguments\"", ":", "{"].into_iter().try_fold(text, after).is_some()
}

/// Whether the brace at offset `at` begins a call in any form. An unusual form has to name an offered tool, and must
/// not be the value of a key.
fn may_resume_at(at: usize, input: Input<'_>) -> bool {
    let (before, text) = input.text.split_at(at);
    if looks_like_call(text) {
        return true;
    }
    if before.trim_end().ends_with(':') || ["{", "\""].into_iter().try_fold(text, after).is_none() {
        return false;
    }
    let in_any_field = || CallFields::parse(&repaired(&Object::default().read(text).0)?)?.take_name();
    named(text).map(|(name, _)| name.to_owned()).or_else(in_any_field).is_some_and(|name| input.offers(&name))
}

/// Whether the calls that `text` begins with are the reply's own. If they were quoted in the value of a malformed call,
/// that call's closing quote or brace would follow them, without a partner.
fn is_outside_value(mut text: &str) -> bool {
    let separators = [WRAPPER.0, WRAPPER.1, LIST_MARKERS[0], LIST_MARKERS[1], ",", "[", "]"];
    if text.contains(MALFORMED) {
        return false;
    }
    loop {
        text = text.trim_start();
        text = match separators.iter().find_map(|separator| text.strip_prefix(separator)) {
            Some(rest) => rest,
            None if text.starts_with('{') => Object::default().read(text).1.unwrap_or_default(),
            None => return is_paired(text),
        };
    }
}

/// Whether each quote and each closing brace in `text` has its partner there.
fn is_paired(text: &str) -> bool {
    let depth = text.chars().try_fold(0_usize, |depth, character| match character {
        '{' => Some(depth + 1),
        '}' => depth.checked_sub(1),
        _ => Some(depth),
    });
    depth.is_some() && text.matches('"').count().is_multiple_of(2)
}

/// The value of the `name` field that `text` begins with, and the text after it.
fn name_field(text: &str) -> Option<(&str, &str)> {
    let quoted = ["\"name\"", ":", "\""].into_iter().try_fold(text, after)?;
    quoted.split_once('"').filter(|(name, _)| !name.contains('\\'))
}

/// The name of a call whose first key is `name`, and the text after it.
fn named(text: &str) -> Option<(&str, &str)> {
    name_field(after(text, "{")?)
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
