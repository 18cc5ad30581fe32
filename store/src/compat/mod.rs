//! Released views of the replicated state, and the deprecated paths and names of earlier releases.
//! `docs/rust-api.md` lists those that could not be kept.

#![allow(deprecated)]

mod channels;
pub(crate) mod convert;
pub(crate) mod extensions;
mod limited;
pub(crate) mod recovery;
pub(crate) mod steps;
pub(crate) mod views;

use crate::blobs::BlobError;
use crate::log::Log;
use crate::precision::Precision;
use crate::{BlobEntry, Blobs, Segment};

#[doc(hidden)]
#[deprecated(note = "moved to `state::apply`")]
pub mod apply {
    use crate::state::State;
    pub use crate::state::apply::{ADDRESS_BYTES_MAX, ADDRESSES_MAX, INVITES_MAX, NAME_BYTES_MAX, PEER_BYTES_MAX};
    use crate::state::command::{Command, Outcome};

    /// Applies a command without checking its author.
    pub fn apply(state: &mut State, command: &Command) -> Outcome {
        crate::state::apply::apply(state, command, None)
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `state::command`")]
pub mod command {
    pub use crate::state::command::{Assignment, Command, Outcome, Refusal};
}

#[doc(hidden)]
impl Precision {
    #[deprecated(note = "renamed to `Exact`")]
    #[allow(non_upper_case_globals)]
    pub const Bf16: Self = Self::Exact;
}

#[doc(hidden)]
impl BlobError {
    #[deprecated(note = "renamed to `is_source_changed`")]
    pub fn is_astray(&self) -> bool {
        self.is_source_changed()
    }
}

#[doc(hidden)]
impl Blobs {
    #[deprecated(note = "renamed to `segments`")]
    pub fn lies_in(&self, entry: &BlobEntry) -> Result<Vec<Segment>, BlobError> {
        self.segments(entry)
    }
}

#[doc(hidden)]
impl Log {
    #[deprecated(note = "use `progress().applied.index`")]
    pub fn applied(&self) -> u64 {
        self.progress().applied.index
    }
}
