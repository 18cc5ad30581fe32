//! Gives a template a message's content as a list of text and image parts, as transformers' processors do.
//!
//! Everywhere else an image is a *reference* within the text, so it keeps its place when messages are merged or moved.

use serde_json::{Value, json};

use super::{ChatError, Message};

/// Delimits a reference. A Unicode noncharacter.
const EDGE: char = '\u{fdd2}';

/// Writes and finds the references of one request. They contain a random number, so its text cannot forge them.
#[derive(Debug, Clone)]
pub(crate) struct References {
    prefix: String,
}

impl Default for References {
    fn default() -> Self {
        Self { prefix: format!("{EDGE}{}:", rand::random::<u128>()) }
    }
}

impl References {
    pub fn to(&self, index: usize) -> String {
        format!("{}{index}{EDGE}", self.prefix)
    }

    /// The pieces of `text` between references, each with the index of the image before it.
    pub fn split<'a>(&'a self, text: &'a str) -> impl Iterator<Item = (Option<usize>, &'a str)> {
        text.split(self.prefix.as_str()).enumerate().map(|(number, piece)| match piece.split_once(EDGE) {
            // The first piece follows no reference.
            Some((index, rest)) if number > 0 => (index.parse().ok(), rest),
            _ => (None, piece),
        })
    }

    pub fn indices<'a>(&'a self, text: &'a str) -> impl Iterator<Item = usize> {
        self.split(text).filter_map(|(index, _)| index)
    }

    pub fn replace(&self, text: &str, with: &mut dyn FnMut(usize) -> String) -> String {
        self.split(text).map(|(index, piece)| index.map(&mut *with).unwrap_or_default() + piece).collect()
    }
}

/// The value of a message's `content`: a string or a list of parts.
pub(super) type Content<'a> = &'a dyn Fn(&Message) -> Value;

pub(super) fn as_text(message: &Message) -> Value {
    message.content.as_str().into()
}

pub(super) fn text_part(text: &str) -> Value {
    json!({"type": "text", "text": text})
}

/// How the images of one request appear in a prompt.
#[derive(Clone, Copy)]
pub(crate) struct ImageMarks<'a> {
    pub references: &'a References,
    /// The name of the token that stands for an image's rows.
    pub placeholder: &'a str,
    /// The text that the family's template writes for an image. It has one placeholder.
    pub marker: &'a str,
}

impl ImageMarks<'_> {
    /// Surrounds each reference with the rest of the marker.
    pub fn mark(self, text: &str) -> String {
        self.references.replace(text, &mut |index| self.marker.replace(self.placeholder, &self.references.to(index)))
    }

    /// Renders a prompt that has a reference in place of each placeholder. The template writes the images if it can.
    /// Some do so only in a user's message, or not at all, and get the marker as text instead.
    pub(super) fn render(self, run: &dyn Fn(Content<'_>) -> Result<String, ChatError>) -> Result<String, ChatError> {
        // This shows which images the template keeps, and in which order.
        let inline = run(&as_text)?;
        let order: Vec<_> = self.references.indices(&inline).collect();
        for in_any_role in [true, false] {
            let rendered = run(&|message| self.content(&message.content, in_any_role || message.role == "user"));
            if let Ok(prompt) = rendered
                && prompt.matches(self.placeholder).count() == order.len()
            {
                let references = order.iter().map(|&index| self.references.to(index));
                let pieces = std::iter::once(String::new()).chain(references).zip(prompt.split(self.placeholder));
                return Ok(pieces.map(|(reference, piece)| reference + piece).collect());
            }
        }
        Ok(self.mark(&inline))
    }

    fn content(self, text: &str, as_parts: bool) -> Value {
        if !as_parts || self.references.indices(text).next().is_none() {
            return self.references.replace(text, &mut |_| self.marker.to_owned()).into();
        }
        let parts = self.references.split(text).flat_map(|(index, piece)| {
            [index.map(|_| json!({"type": "image"})), (!piece.is_empty()).then(|| text_part(piece))]
        });
        parts.flatten().collect()
    }
}
