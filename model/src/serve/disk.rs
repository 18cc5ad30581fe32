//! The file store behind the prefix cache's disk tier. It knows neither engines nor the layout of their data.
//!
//! An *entry* is one file. It holds either a *run* of consecutive KV pages, or the *state* that a session needs to
//! resume at one position. An entry has one encrypted *record* per layer. A record's name and encryption key are
//! derived from the whole token prefix.
//!
//! Invariants: neither tokens nor encryption keys are stored; a record that decrypts is intact and belongs to the
//! requested prefix; and any fault only causes a cache miss.

mod budget;
mod cache;
mod entries;
mod folder;
mod format;
mod index;
mod keys;

pub(super) use cache::now_ms;
pub use cache::{PromptCache, Refusal, Stored, StoredModel};
pub use entries::ModelCache;
pub(super) use entries::{Draft, Entry};
pub use format::fuzz;
pub(crate) use keys::{Kind, Prefix, TRAILER_BYTES, Track};

#[cfg(test)]
mod tests;
