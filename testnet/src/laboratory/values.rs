//! Parsers for a scenario's durations, percentages and memory sizes. Errors show the expected form.

use std::time::Duration;

use coel_node::config::spelling::{self, BadValue};
use coel_placement::size::{BadSize, Size};

/// A malformed value in a scenario.
#[derive(Debug, thiserror::Error)]
pub enum ValueError {
    #[error(transparent)]
    Duration(BadValue),
    #[error("'{text}' is not a share; write one from 0% to 100%, e.g. 12.5%")]
    Share { text: String },
    #[error("{0}; or the share of the experts that fits, e.g. 70%")]
    Memory(BadSize),
    #[error("{0}; or a share of the node's budget, e.g. 50%")]
    LoadSize(BadSize),
    #[error("size = '{text}' is no load; expected more than 0")]
    EmptyLoad { text: String },
}

/// Deserializes a type from the text of any scalar, so that `at = 5` is handled like `at = "5"`.
macro_rules! deserialize_from_text {
    ($($type:ty),*) => {$(
        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                coel_node::config::spelling::parsed(deserializer, |text| Self::try_from(text.to_owned()))
            }
        }
    )*};
}
pub(super) use deserialize_from_text;

deserialize_from_text!(Time, Share, Memory);

/// A duration, such as `20ms` or `1.5s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub Duration);

impl TryFrom<String> for Time {
    type Error = ValueError;

    fn try_from(text: String) -> Result<Self, ValueError> {
        spelling::duration(&text, None).map(Self).map_err(ValueError::Duration)
    }
}

/// A fraction, written as a percentage such as `12.5%`. The default is 100%.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Share(pub f64);

impl Default for Share {
    fn default() -> Self {
        Self(1.0)
    }
}

impl TryFrom<String> for Share {
    type Error = ValueError;

    fn try_from(text: String) -> Result<Self, ValueError> {
        match spelling::decimal(&text, "%") {
            Ok(percent) if text.contains('%') && (0.0..=100.0).contains(&percent) => Ok(Self(percent / 100.0)),
            _ => Err(ValueError::Share { text }),
        }
    }
}

/// A node's memory for the model.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Memory {
    /// A size in bytes.
    Bytes(Size),
    /// Enough for everything but the experts, and for this share of them.
    Experts(Share),
}

impl Default for Memory {
    /// 70 % of the experts: no node holds them all, and two nodes together hold some of them twice.
    fn default() -> Self {
        Self::Experts(Share(0.7))
    }
}

impl TryFrom<String> for Memory {
    type Error = ValueError;

    fn try_from(text: String) -> Result<Self, ValueError> {
        if text.contains('%') {
            return Share::try_from(text).map(Self::Experts);
        }
        Size::parse_limit(&text).map(Self::Bytes).map_err(ValueError::Memory)
    }
}
