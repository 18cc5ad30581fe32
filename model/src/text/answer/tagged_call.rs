//! Reads one call whose values are raw text between tags, in any [`Syntax`], and writes its arguments as JSON.

use serde_json::Value;

use super::arguments::{Typing, ValueWriter};
use super::growing::Object;
use super::outbox::Outbox;
use super::tags::{KEY, Syntax, Tag, skip_all, until};
use super::value_end::{Extent, Search, Surroundings};
use super::{Ending, Input, NoCall, Part, UNNAMED_TOOL, WRAPPER, after_tag, is_name};

#[derive(Debug, Clone)]
pub(super) struct TaggedCall {
    syntax: Syntax,
    /// Whether a marker has announced the call. Otherwise its first tag may be a mention in prose.
    is_marked: bool,
    /// The offset of the unread text, or of the start of the current value.
    at: usize,
    phase: Phase,
    name: String,
    /// Whether the call's tags begin new lines.
    has_newlines: bool,
    /// The keys of the arguments so far.
    given: Vec<String>,
}

#[derive(Debug, Clone)]
enum Phase {
    Name,
    BetweenValues,
    Value(Search, ValueWriter),
    /// In arguments that are one JSON object, which the grammar of a required call uses where tags cannot enforce the
    /// schema.
    Json(Object),
    /// In the rest of a call that has been voided.
    Skipping,
    Ended,
}

impl TaggedCall {
    /// A reader for the call whose first tag begins at offset `at`.
    pub fn new(syntax: Syntax, at: usize, is_marked: bool) -> Self {
        Self { syntax, is_marked, at, phase: Phase::Name, name: String::new(), has_newlines: false, given: Vec::new() }
    }

    /// Reads on. Returns the offset at which the call ends, once it has.
    pub fn read(&mut self, input: Input<'_>, outbox: &mut Outbox) -> Result<usize, NoCall> {
        loop {
            self.phase = match self.phase {
                Phase::Name => self.read_name(input)?,
                Phase::BetweenValues => self.read_between_values(input, outbox)?,
                Phase::Value(..) => self.read_value(input, outbox)?,
                Phase::Json(object) => self.read_json(object, input, outbox)?,
                Phase::Skipping => {
                    outbox.void();
                    return input.skip_past(self.at, self.syntax.spelling().call_end);
                }
                Phase::Ended => {
                    outbox.complete();
                    return Ok(self.at);
                }
            };
        }
    }

    fn read_name(&mut self, input: Input<'_>) -> Result<Phase, NoCall> {
        let mut text = &input.text[self.at..];
        let (name, rest) = if self.syntax == Syntax::Glm {
            glm_name(text, input)?
        } else {
            loop {
                match self.syntax.tag(text)? {
                    (Tag::Block, rest) => text = rest,
                    (Tag::Call(name), rest) => break (name, rest),
                    (Tag::Open { .. }, _) => break ("", text),
                    _ => return Err(NoCall::Never),
                }
            }
        };
        if rest.is_empty() && input.ending != Ending::Natural {
            return Err(NoCall::Yet);
        }
        self.has_newlines = rest.starts_with('\n');
        if name.is_empty() {
            return self.infer_name(rest, input);
        }
        self.name = name.to_owned();
        self.at = input.offset(rest);
        let may_be_call = input.offers(name) || (is_name(name) && (self.is_marked || self.has_newlines));
        if may_be_call { Ok(Phase::BetweenValues) } else { Err(NoCall::Never) }
    }

    /// Names a call that begins with its arguments, in `text`. Their types depend on the tool, so they are read twice.
    fn infer_name(&mut self, text: &str, input: Input<'_>) -> Result<Phase, NoCall> {
        let (Tag::Open { .. }, _) = self.syntax.tag(text)? else { return Err(NoCall::Never) };
        if input.ending != Ending::Natural {
            return Err(NoCall::Yet);
        }
        self.at = input.offset(text);
        let mut trial = Self { name: UNNAMED_TOOL.to_owned(), phase: Phase::BetweenValues, ..self.clone() };
        let mut outbox = Outbox::default();
        trial.read(input, &mut outbox)?;
        let Some(Part::Call { arguments, .. }) = outbox.parts.last() else { return Err(NoCall::Never) };
        self.name = input.tool_taking(arguments).to_owned();
        Ok(Phase::BetweenValues)
    }

    fn read_between_values(&mut self, input: Input<'_>, outbox: &mut Outbox) -> Result<Phase, NoCall> {
        let text = &input.text[self.at..];
        let has_begun = outbox.has_open_call();
        let takes_json = !has_begun && matches!(self.syntax, Syntax::MiniMax | Syntax::Dsml);
        if takes_json && text.trim_start().starts_with('{') {
            self.begin(input, outbox);
            return Ok(Phase::Json(Object::default()));
        }
        // Before the first argument, only an offered tool is worth waiting for a key without its tag.
        let is_expected = has_begun || input.offers(&self.name);
        let found = if is_expected { self.syntax.tag_between_values(text) } else { self.syntax.tag(text) };
        // The end of the reply stands for a closing tag, and GLM's calls have only one.
        let may_end = input.ending == Ending::Natural && (has_begun || (is_expected && self.syntax == Syntax::Glm));
        let (tag, rest) = match found {
            Ok(found) => found,
            Err(NoCall::Yet) if may_end && text.trim().is_empty() => (Tag::CallEnd, ""),
            Err(NoCall::Yet) => return Err(NoCall::Yet),
            Err(NoCall::Never) if has_begun => return Ok(Phase::Skipping),
            Err(NoCall::Never) => return self.read_stray_text(input, outbox),
        };
        let phase = match tag {
            Tag::Open { key, attributes } => return self.open_value(key, attributes, rest, input, outbox),
            Tag::Call(name) if !has_begun && name == self.name => Phase::BetweenValues,
            Tag::Close if has_begun => Phase::BetweenValues,
            Tag::Close => return self.read_stray_text(input, outbox),
            _ if !has_begun && !self.is_marked && !input.offers(&self.name) => return Err(NoCall::Never),
            // A call that lacks its closing tag ends where the next one begins.
            Tag::Call(_) | Tag::Block if !has_begun && !self.is_marked => return Err(NoCall::Never),
            Tag::Call(_) | Tag::Block | Tag::CallEnd | Tag::BlockEnd => Phase::Ended,
        };
        if matches!(phase, Phase::Ended) && !has_begun {
            self.begin(input, outbox);
            outbox.write("{");
        }
        let begins_next_call = matches!((&phase, tag), (Phase::Ended, Tag::Call(_) | Tag::Block));
        if !begins_next_call {
            self.at = input.offset(rest);
        }
        Ok(phase)
    }

    /// Handles text in place of the first argument. It is a value without its key if a closing tag follows, and
    /// otherwise the call was only mentioned.
    fn read_stray_text(&self, input: Input<'_>, outbox: &mut Outbox) -> Result<Phase, NoCall> {
        let text = &input.text[self.at..];
        if !self.is_marked {
            return Err(NoCall::Never);
        }
        // Without the tag between them, the name of a GLM call runs into its first key.
        if !input.offers(&self.name) {
            after_tag(text, KEY.1)?;
        }
        let spelling = self.syntax.spelling();
        let (in_call, has_ended) = text.split_once(spelling.call_end).map_or((text, false), |(call, _)| (call, true));
        let (in_call, has_next) = in_call.split_once(spelling.call).map_or((in_call, false), |(call, _)| (call, true));
        if !in_call.contains(spelling.close) {
            return Err(if has_ended || has_next { NoCall::Never } else { NoCall::Yet });
        }
        self.begin(input, outbox);
        Ok(Phase::Skipping)
    }

    fn begin(&self, input: Input<'_>, outbox: &mut Outbox) {
        outbox.begin(&self.name, input.parameters(&self.name));
    }

    /// Begins the value that `rest` starts with.
    fn open_value(
        &mut self,
        key: &str,
        attributes: &str,
        rest: &str,
        input: Input<'_>,
        outbox: &mut Outbox,
    ) -> Result<Phase, NoCall> {
        if self.syntax == Syntax::Dsml {
            match self.syntax.tag(rest) {
                Ok((next, _)) if next == (Tag::Open { key, attributes }) => {
                    self.at = input.offset(rest);
                    return Ok(Phase::BetweenValues);
                }
                Err(NoCall::Yet) => return Err(NoCall::Yet),
                _ => {}
            }
        }
        let lacks_value_tag = self.syntax == Syntax::Glm && !attributes.is_empty();
        let follows_newline = self.syntax == Syntax::Qwen || (lacks_value_tag && self.has_newlines);
        if follows_newline && rest.is_empty() {
            return Err(NoCall::Yet);
        }
        self.at = input.offset(rest) + usize::from(follows_newline && rest.starts_with('\n'));
        let separator = if outbox.has_open_call() { "," } else { "{" };
        if !outbox.has_open_call() {
            self.begin(input, outbox);
        }
        outbox.write(&format!("{separator}{}:", Value::from(key)));
        self.given.push(key.to_owned());
        let typing = match self.syntax {
            Syntax::Dsml if attributes.trim() == "string=\"true\"" => Typing::Text,
            Syntax::Dsml => Typing::Json,
            _ => Typing::BySchema(key.to_owned()),
        };
        Ok(Phase::Value(Search::default(), ValueWriter::new(typing, self.syntax)))
    }

    fn read_value(&mut self, input: Input<'_>, outbox: &mut Outbox) -> Result<Phase, NoCall> {
        let Phase::Value(search, writer) = &mut self.phase else { return Err(NoCall::Never) };
        let text = &input.text[self.at..];
        let parameters = input.parameters(&self.name);
        let declared = parameters["properties"].as_object().filter(|properties| !properties.is_empty());
        let lacks = |key: &str| {
            declared.is_none_or(|declared| declared.contains_key(key)) && !self.given.iter().any(|given| given == key)
        };
        let surroundings = Surroundings {
            syntax: self.syntax,
            has_newlines: self.has_newlines,
            lacks: &lacks,
            ending: input.ending,
            is_draft: input.is_draft,
        };
        let extent = search.advance(text, &surroundings);
        let (Extent::AtLeast(length) | Extent::Closed(length) | Extent::Unclosed(length)) = extent;
        let is_closed = matches!(extent, Extent::Closed(_));
        // The last line break may belong to the next tag.
        let has_own_line = self.syntax == Syntax::Qwen || (self.has_newlines && !is_closed);
        let value = &text[..length];
        let value = if has_own_line { value.strip_suffix('\n').unwrap_or(value) } else { value };
        if matches!(extent, Extent::AtLeast(_)) {
            writer.write(value, parameters, outbox);
            return Err(NoCall::Yet);
        }
        // An empty line is either the one of the missing tag, or shows that the value ends with a line break.
        let has_two_readings = self.syntax == Syntax::Qwen && !is_closed && value.ends_with('\n');
        let is_sound = writer.finish(value, has_two_readings, parameters, outbox);
        self.at += length;
        Ok(if is_sound && !outbox.is_malformed() { Phase::BetweenValues } else { Phase::Skipping })
    }

    fn read_json(&mut self, mut object: Object, input: Input<'_>, outbox: &mut Outbox) -> Result<Phase, NoCall> {
        let (piece, rest) = object.read(&input.text[self.at..]);
        outbox.write(&piece);
        self.at = input.offset(rest.unwrap_or_default());
        self.phase = Phase::Json(object);
        match rest {
            _ if outbox.is_malformed() => Ok(Phase::Skipping),
            Some(_) => Ok(Phase::BetweenValues),
            None => Err(NoCall::Yet),
        }
    }
}

/// The name of a GLM call, which stands between its first two tags, and the text after it.
fn glm_name<'a>(text: &'a str, input: Input<'_>) -> Result<(&'a str, &'a str), NoCall> {
    let (_, untrimmed) = skip_all(text, WRAPPER.0)?;
    let text = untrimmed.trim_start();
    match until(text, &['<', '\n']) {
        Ok(("", _)) => Ok(("", untrimmed)),
        Ok((name, rest)) => Ok((name.trim_end(), rest)),
        Err(NoCall::Yet) if input.ending == Ending::Natural => Ok((text.trim_end(), "")),
        // Prose is released as soon as it cannot be a name.
        Err(NoCall::Yet) if text.trim_end().contains(' ') && !input.offers_prefixed(text.trim_end()) => {
            Err(NoCall::Never)
        }
        Err(missing) => Err(missing),
    }
}
