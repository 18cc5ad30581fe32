//! The store of the prefix cache's disk tier. It knows neither engines nor the layout of their data.
//!
//! An *entry* is a file with a run of pages, or with the state at one position. It has a *record* for each layer, whose
//! name and key derive from the whole token prefix. Invariants: no tokens and no keys are stored; a record that
//! decrypts is intact and belongs to that prefix; and any fault is only a miss.

mod budget;
mod cache;
mod entries;
mod folder;
mod format;
mod index;
mod keys;

pub use cache::{DiskCache, Refusal, Stored, StoredModel};
pub(super) use entries::{Draft, Entry};
pub use entries::{ModelCache, Parcel};
pub use format::fuzz;
pub(crate) use keys::{Kind, Prefix, Track};

#[cfg(test)]
mod tests;
