//! Finds the calls of MiniMax-M2 and DSML: a block of `invoke` tags, each with a `parameter` tag per argument.
//!
//! The tags mix control tokens and text. A control token is buffered as [`BREAK`] plus its name, so plain text cannot
//! open a block. A call is buffered until it is complete. Input that turns out not to be a call is released unchanged.

use std::collections::HashMap;

use serde_json::Value;

use super::{Markup, dsml, minimax};
use crate::text::answer::{JsonObject, NoCall, UNTYPED, after_tag, closed_value, whole_json};
use crate::text::tokenizer::BREAK;

#[derive(Debug)]
struct Tags {
    /// The start of the opening tag.
    open: String,
    close: String,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    Outside,
    /// The held text begins with the opening tag of a block.
    Opened,
    /// After a call of a block.
    Called,
}

#[derive(Debug)]
pub(super) struct Invokes {
    block: Tags,
    invoke: Tags,
    parameter: Tags,
    /// Whether each parameter has a `string` attribute that gives its type. Otherwise the tool's schema gives the type.
    is_typed: bool,
    state: State,
    held: String,
}

impl Invokes {
    pub fn new(markup: Markup) -> Option<Self> {
        let ([open, close], prefix) = match markup {
            Markup::MiniMax => {
                ([minimax::OPEN_CALLS, minimax::CLOSE_CALLS].map(|name| format!("{BREAK}{name}")), String::new())
            }
            Markup::Dsml(version) => {
                let prefix = format!("{BREAK}{}", dsml::PREFIX);
                (["<", "</"].map(|start| format!("{start}{prefix}{}>", version.calls())), prefix)
            }
            _ => return None,
        };
        let [invoke, parameter] = ["invoke", "parameter"]
            .map(|name| Tags { open: format!("<{prefix}{name} name=\""), close: format!("</{prefix}{name}>") });
        let is_typed = matches!(markup, Markup::Dsml(_));
        Some(Self {
            block: Tags { open, close },
            invoke,
            parameter,
            is_typed,
            state: State::Outside,
            held: String::new(),
        })
    }

    /// Appends the control token `marker` if there is one, and `text` otherwise. Returns the calls that are complete
    /// now, as JSON, and the text that follows them.
    pub fn push(&mut self, text: &str, marker: Option<&str>) -> (Vec<String>, String) {
        if marker.is_some() {
            self.held.push(BREAK);
        }
        // Drop any break in the input, so that only control tokens have one.
        self.held.extend(marker.unwrap_or(text).split(BREAK));
        let mut calls = Vec::new();
        let mut released = String::new();
        while self.step(&mut calls, &mut released) {}
        (calls, plain(&released))
    }

    pub fn is_outside(&self) -> bool {
        self.state == State::Outside
    }

    /// Returns the text that was held back. A block's closing tag may be missing.
    pub fn finish(&mut self) -> String {
        let held = std::mem::take(&mut self.held);
        let is_end = self.state == State::Called && self.block.close.starts_with(held.trim_start());
        if is_end { String::new() } else { plain(&held) }
    }

    /// Consumes the next piece of the held text: plain text, a call or the end of a block. Returns false if it needs
    /// more input.
    fn step(&mut self, calls: &mut Vec<String>, released: &mut String) -> bool {
        let Tags { open, close } = &self.block;
        let body = match self.state {
            State::Outside => {
                let found = self.held.find(open);
                released.extend(self.held.drain(..found.unwrap_or_else(|| trailing_tag_start(&self.held, open))));
                if found.is_some() {
                    self.state = State::Opened;
                }
                return found.is_some();
            }
            State::Opened => &self.held[open.len()..],
            State::Called => &self.held,
        };
        let block_end = if self.state == State::Called { after_tag(body, close) } else { Err(NoCall::Never) };
        let (state, rest) = match (self.call(body), block_end) {
            (Ok((call, rest)), _) => {
                calls.push(call);
                (State::Called, rest)
            }
            (_, Ok(rest)) => (State::Outside, rest),
            // Neither a call nor the closing tag can follow. Release the text, except for a trailing opening tag.
            (Err(NoCall::Never), Err(NoCall::Never)) => {
                let rest = &body[trailing_tag_start(body, open)..];
                released.push_str(&self.held[..self.held.len() - rest.len()]);
                (State::Outside, rest)
            }
            // A call or the closing tag may still be completed.
            _ => return false,
        };
        self.held = rest.to_owned();
        self.state = state;
        true
    }

    /// The call that `text` begins with, and what follows it.
    fn call<'a>(&self, text: &'a str) -> Result<(String, &'a str), NoCall> {
        let (name, _, body) = opening(text, &self.invoke.open)?;
        // The grammar of a required call falls back to JSON arguments if it cannot express the schema with tags.
        let (key, (arguments, rest)) = if body.trim_start().starts_with('{') {
            ("arguments", object(body)?)
        } else {
            (if self.is_typed { "arguments" } else { UNTYPED }, self.parameters(body)?)
        };
        Ok((format!("{{\"name\": {}, \"{key}\": {arguments}}}", string(name)), after_tag(rest, &self.invoke.close)?))
    }

    /// Parses the parameters up to the end of their call into a JSON object. A repeated name keeps its last value.
    fn parameters<'a>(&self, mut rest: &'a str) -> Result<(String, &'a str), NoCall> {
        let Tags { open, close } = &self.parameter;
        let end = &self.invoke.close;
        let mut written = Vec::<(&str, &str, &str)>::new();
        while after_tag(rest, end) == Err(NoCall::Never) {
            let (name, attributes, begun) = opening(rest, open)?;
            let (value, after) = closed_value(begun, close, [open, end])?;
            // DeepSeek's tags contain a control token, so a tag inside a value means that the value was never closed.
            if self.is_typed && (value.contains(open) || value.contains(close)) {
                return Err(NoCall::Never);
            }
            written.push((name, attributes, value));
            rest = after;
        }
        let last_index: HashMap<_, _> = written.iter().enumerate().map(|(index, (name, ..))| (*name, index)).collect();
        let kept = written.into_iter().enumerate().filter(|&(index, (name, ..))| last_index[name] == index);
        let field = |(name, attributes, value): (&str, &str, &str)| {
            let is_json = self.is_typed && attributes.trim() != "string=\"true\"";
            let json = if is_json { whole_json(&plain(value)) } else { None };
            format!("{}:{}", string(name), json.unwrap_or_else(|| string(value)))
        };
        Ok((format!("{{{}}}", kept.map(|(_, parameter)| field(parameter)).collect::<Vec<_>>().join(",")), rest))
    }
}

/// Parses the tag at the start of `text`, which must be on one line. Returns its name, its other attributes and the
/// remaining text.
fn opening<'a>(text: &'a str, open: &str) -> Result<(&'a str, &'a str, &'a str), NoCall> {
    let until = |text: &'a str, end: char| {
        let (before, rest) = text.split_at(text.find([end, '\n']).ok_or(NoCall::Yet)?);
        rest.strip_prefix(end).map(|rest| (before, rest)).ok_or(NoCall::Never)
    };
    let (name, rest) = until(after_tag(text, open)?, '"')?;
    let (attributes, rest) = until(rest, '>')?;
    Ok((name, attributes, rest))
}

fn object(text: &str) -> Result<(String, &str), NoCall> {
    let (json, rest) = JsonObject::default().read(text);
    let rest = rest.ok_or(NoCall::Yet)?;
    Ok((whole_json(&plain(&json)).ok_or(NoCall::Never)?, rest))
}

/// The offset of a trailing complete or partial `tag`, or else the length of `text`.
fn trailing_tag_start(text: &str, tag: &str) -> usize {
    let is_start = |at: &usize| text.get(*at..).is_some_and(|end| tag.starts_with(end));
    (text.len().saturating_sub(tag.len())..text.len()).find(is_start).unwrap_or(text.len())
}

fn plain(text: &str) -> String {
    text.replace(BREAK, "")
}

fn string(text: &str) -> String {
    Value::from(plain(text)).to_string()
}
