//! Identifies everything that cached rows depend on, except their tokens. Does no I/O.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `fingerprint` | the 256-bit identity and the predicted loss of one layer's rows |
//! | `input` | what a stage knows about its input rows |
//! | `plan` | the fingerprints of an engine's layers, from their weights and kernels |
//! | `keys` | the keys of pages, and which of them a request may reuse |
//! | `note` | the stored list of keys, by which earlier plans are found after a restart |
//!
//! Identities are equal across processes, builds and machines, and do not depend on where stages are cut.

mod fingerprint;
mod input;
mod keys;
mod note;
mod plan;
#[cfg(test)]
mod tests;

pub(crate) use input::Input;
pub use input::{Provenance, after_rounding};
pub(crate) use keys::Keys;
pub(crate) use plan::{Plan, Sources, TrunkIdentity};
pub use plan::{RemoteExpert, RemoteExperts, Tolerance, kernels_name};

/// A hash of everything that a stage's output rows depend on, except the tokens: its layers, kernel class, precisions,
/// arrangement of experts and adapter, and the lineage of its input. Equal tokens with an equal lineage have equal
/// rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Lineage(pub u64);

impl Lineage {
    /// Rows of mixed or unknown origin. Nothing that is computed from them is cached. This is the default.
    pub const UNCACHEABLE: Self = Self(0);
    /// The input of the first stage.
    pub const TOKENS: Self = Self(1);
}

/// A BLAKE3 hash of `parts`, each preceded by its length.
pub(crate) fn digest(parts: &[&[u8]]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    hasher.finalize().into()
}

/// A 64-bit [`digest`]. It never equals [`Lineage::UNCACHEABLE`] or [`Lineage::TOKENS`].
pub(super) fn handle(parts: &[&[u8]]) -> u64 {
    let digest = digest(parts);
    u64::from_le_bytes(std::array::from_fn(|index| digest[index])).max(2)
}
