//! Hashes the provenance of hidden rows, so that later stages can cache results derived from them.

use std::hash::{DefaultHasher, Hash, Hasher};

/// A hash of everything besides the tokens that a stage's output rows depend on: its layers, kernel class, precisions,
/// arrangement of experts and adapter, and the lineage of its input. Equal tokens with an equal lineage have equal
/// rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Lineage(pub u64);

impl Lineage {
    /// Rows of mixed or unknown origin. Nothing that is computed from them is cached. This is the default.
    pub const UNCACHEABLE: Self = Self(0);
    /// The input of the first stage.
    pub const TOKENS: Self = Self(1);

    /// The lineage of a sequence with rows of both lineages: uncacheable unless they are equal.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        if self == other { self } else { Self::UNCACHEABLE }
    }

    /// Hashes `causes` to a lineage other than `UNCACHEABLE` and `TOKENS`.
    pub(super) fn of(causes: &impl Hash) -> Self {
        Self(hash(causes).max(2))
    }

    /// Mixes `cause` into this lineage. `UNCACHEABLE` stays unchanged.
    pub(super) fn under(self, cause: &impl Hash) -> Self {
        if self == Self::UNCACHEABLE { self } else { Self::of(&(self, cause)) }
    }

    /// The prefix-cache key of pages computed from input of this lineage, under the expert `arrangement`.
    pub(super) fn page_key(self, arrangement: u64) -> u64 {
        if self == Self::TOKENS { arrangement } else { hash(&(self, arrangement)) }
    }
}

pub(super) fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
