//! KV cache shape and precision, and the mapping from batch rows to cache positions.
//!
//! The cache is paged: a page holds the keys and values of all layers for `page_tokens` positions. The caller assigns
//! pages to sessions.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// Stored rows are padded to a multiple of this many values, the vector width of all kernels.
const ROW_VALUES: usize = 16;

/// Storage precision of keys and values. Attention always computes in f32.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KvPrecision {
    /// Not rounded.
    F32,
    /// Half precision. Finite values that are out of range saturate.
    #[default]
    F16,
    /// 8-bit integers with one scale per head and position.
    Q8,
}

/// The error from parsing an unknown [`KvPrecision`].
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

    /// Stored size of one head at one position, including the leading scale of Q8. Always a multiple of 4.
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

/// Consecutive batch rows at positions `past..past + rows` of one session. Position `p` is stored in page
/// `pages[p / page_tokens]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span<'a> {
    pub rows: usize,
    pub past: usize,
    pub pages: &'a [u32],
}
