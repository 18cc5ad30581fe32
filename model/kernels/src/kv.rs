//! The shape of a KV cache, how exactly it stores, and where the rows of a batch lie in it.
//!
//! Owns [`CacheShape`], [`KvPrecision`] and [`Span`]. A cache lies on pages; a page holds keys and values of all layers for
//! `page_tokens` positions. Which session has which page, the caller knows.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// Values that a stored row is padded to: the lanes of every kernel.
const ROW_VALUES: usize = 16;

/// How exactly keys and values are stored. Attention computes in f32 over what is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KvPrecision {
    /// As they were computed.
    F32,
    /// Rounded to 16 bits; what is beyond their range becomes the largest number.
    #[default]
    F16,
    /// Rounded to 8 bits, by a scale for each head of a row.
    Q8,
}

/// Text that names no [`KvPrecision`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadKvPrecision(String);

impl KvPrecision {
    pub const ALL: [Self; 3] = [Self::F32, Self::F16, Self::Q8];

    pub const fn name(self) -> &'static str {
        match self {
            Self::F32 => "f32",
            Self::F16 => "f16",
            Self::Q8 => "q8",
        }
    }

    /// Bytes of one head of a row: the scale first, if there is one. A whole number of 32-bit words.
    pub const fn row_bytes(self, head_dim: usize) -> usize {
        let values = head_dim.next_multiple_of(ROW_VALUES);
        match self {
            Self::F32 => 4 * values,
            Self::F16 => 2 * values,
            Self::Q8 => 4 + values,
        }
    }
}

impl fmt::Display for KvPrecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl fmt::Display for BadKvPrecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is not a KV cache precision; expected f32, f16 or q8", self.0)
    }
}

impl std::error::Error for BadKvPrecision {}

impl FromStr for KvPrecision {
    type Err = BadKvPrecision;

    fn from_str(text: &str) -> Result<Self, BadKvPrecision> {
        let found = Self::ALL.into_iter().find(|precision| precision.name() == text);
        found.ok_or_else(|| BadKvPrecision(text.to_owned()))
    }
}

/// Shape of a KV cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheShape {
    pub layers: usize,
    pub pages: usize,
    pub page_tokens: usize,
    pub heads: usize,
    pub kv_heads: usize,
    pub head_dim: usize,
    pub precision: KvPrecision,
}

/// Consecutive rows of a batch which are the positions `past..past + rows` of one session, whose position `p` lies on
/// page `pages[p / page_tokens]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span<'a> {
    pub rows: usize,
    pub past: usize,
    pub pages: &'a [u32],
}
