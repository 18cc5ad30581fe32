//! The reports of long work, and the text that stands for them between processes. Pure.
//!
//! Adverts and the control socket carry a report as text. Only this module writes and reads
//! that text.

use std::borrow::Cow;
use std::fmt;

use coel_cloud::Wait;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const NOTE_PREFIX: &str = "Note: ";
const UNIT_SEPARATOR: &str = ", ";

/// The unit that a phase counts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Unit {
    Bytes,
    Layers,
    Tokens,
    /// A unit of another release.
    #[serde(untagged)]
    Other(String),
}

impl Unit {
    pub fn name(&self) -> &str {
        match self {
            Self::Bytes => "bytes",
            Self::Layers => "layers",
            Self::Tokens => "tokens",
            Self::Other(name) => name,
        }
    }

    fn parse(name: &str) -> Self {
        let known = [Self::Bytes, Self::Layers, Self::Tokens].into_iter().find(|unit| unit.name() == name);
        known.unwrap_or_else(|| Self::Other(name.to_owned()))
    }
}

/// A phase of long work. Its text is the name, followed by a comma and the unit if it has one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Phase {
    /// An activity, such as `hashing weights`.
    pub name: Cow<'static, str>,
    pub unit: Option<Unit>,
}

impl Phase {
    /// A phase that counts `unit`.
    pub const fn counting(name: &'static str, unit: Unit) -> Self {
        Self { name: Cow::Borrowed(name), unit: Some(unit) }
    }

    /// A phase that counts bytes.
    pub(crate) fn bytes(name: impl Into<Cow<'static, str>>) -> Self {
        Self { name: name.into(), unit: Some(Unit::Bytes) }
    }

    /// A phase without a unit.
    pub fn new(name: impl Into<Cow<'static, str>>) -> Self {
        Self { name: name.into(), unit: None }
    }

    /// The phase with another name and the same unit.
    pub(crate) fn renamed(&self, name: String) -> Self {
        Self { name: name.into(), unit: self.unit.clone() }
    }

    pub(crate) fn counts_bytes(&self) -> bool {
        self.unit == Some(Unit::Bytes)
    }

    /// Reads the text of a phase. The result has the same text.
    pub(crate) fn parse(text: &str) -> Self {
        match text.rsplit_once(UNIT_SEPARATOR) {
            Some((name, unit)) => Self { name: name.to_owned().into(), unit: Some(Unit::parse(unit)) },
            None => Self::new(text.to_owned()),
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.unit {
            Some(unit) => write!(f, "{}{UNIT_SEPARATOR}{}", self.name, unit.name()),
            None => f.write_str(&self.name),
        }
    }
}

impl Serialize for Phase {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_string())
    }
}

impl<'de> Deserialize<'de> for Phase {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::parse(&String::deserialize(deserializer)?))
    }
}

/// What long work tells the command that waits for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// `done` of `total` units. The total is 0 if it is not known.
    Step { phase: Phase, done: u64, total: u64 },
    /// A remark about the result, which no later report repeats.
    Note(String),
    /// A pause before a cloud request is retried, as a [`Wait`] describes it.
    Retry(String),
    /// Another sentence for the user. Its text has no mark, so only a request whose steps all have a total may send it.
    Message(String),
}

impl Report {
    pub fn step(phase: &Phase, done: u64, total: u64) -> Self {
        Self::Step { phase: phase.clone(), done, total }
    }

    /// The text, the units done and the total.
    pub(crate) fn encode(&self) -> (String, u64, u64) {
        match self {
            Self::Step { done, total, .. } => (self.to_string(), *done, *total),
            Self::Note(_) | Self::Retry(_) | Self::Message(_) => (self.to_string(), 0, 0),
        }
    }

    /// The inverse of [`Self::encode`], for every report but a [`Self::Message`].
    pub(crate) fn decode(text: &str, done: u64, total: u64) -> Self {
        if let Some(note) = text.strip_prefix(NOTE_PREFIX) {
            return Self::Note(note.to_owned());
        }
        // A step of a push begins with a node's name, which may look like the start of a notice.
        if total == 0 && Wait::is_message(text) {
            return Self::Retry(text.to_owned());
        }
        Self::Step { phase: Phase::parse(text), done, total }
    }
}

impl From<Wait> for Report {
    fn from(wait: Wait) -> Self {
        Self::Retry(wait.to_string())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Step { phase, .. } => write!(f, "{phase}"),
            Self::Note(note) => write!(f, "{NOTE_PREFIX}{note}"),
            Self::Retry(text) | Self::Message(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_keeps_its_text_and_its_kind() {
        let retry = "Waiting 2.0 s to retry (attempt 2 of 5): it sent headers, bytes";
        for (report, text) in [
            (Report::step(&Phase::bytes("pulling a, b"), 1, 2), "pulling a, b, bytes"),
            (Report::step(&Phase::counting("calibrating", Unit::Layers), 1, 2), "calibrating, layers"),
            (Report::step(&Phase::counting("sorting", Unit::Other("rows".into())), 1, 2), "sorting, rows"),
            (Report::step(&Phase::new("registering"), 0, 0), "registering"),
            (Report::step(&Phase::new("Waiting room is fetching"), 1, 2), "Waiting room is fetching"),
            (Report::Note("the columns are name, bytes".into()), "Note: the columns are name, bytes"),
            (Report::Retry(retry.into()), retry),
        ] {
            let (written, done, total) = report.encode();
            assert_eq!(written, text);
            assert_eq!(Report::decode(&written, done, total), report);
        }
    }

    #[test]
    fn phases_and_units_are_serialized_as_their_text() {
        let phase = Phase::counting("prefilling", Unit::Tokens);
        let value = (phase, Unit::Bytes, Unit::Other("rows".into()));
        let json = serde_json::to_string(&value).unwrap();
        assert_eq!(json, r#"["prefilling, tokens","bytes","rows"]"#);
        assert_eq!(serde_json::from_str::<(Phase, Unit, Unit)>(&json).unwrap(), value);
    }
}
