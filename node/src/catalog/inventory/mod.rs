//! Decides which weights belong on disk: what counts as a copy, what to fetch and what may be deleted.
//!
//! Everything here is pure. The drivers gather the facts from manifests, the log, adverts and the blob store, and act.
//!
//! | question | modules |
//! |---|---|
//! | Which blobs does a model have, and which does a node need? | [`parts`], `used`, `share`, `layouts` |
//! | Who has a copy? | [`copies`] for claims, `checks` for proof |
//! | What must be copied? | `replicas`, `leaving`, `staging` |
//! | What may be deleted? | `ledger`, with the verdicts of [`spare`] and a ladder's `ranges` |
//! | May a last copy be deleted? | `fate` |
//! | What goes first when a load needs space? | `eviction` |
//! | What does an import replace? | `succession` |

pub mod checks;
pub(crate) mod copies;
pub(crate) mod eviction;
pub mod fate;
pub(crate) mod layouts;
pub mod leaving;
pub mod ledger;
pub mod parts;
pub(crate) mod ranges;
pub mod replicas;
pub mod share;
pub mod spare;
pub mod staging;
pub mod succession;
pub mod used;
