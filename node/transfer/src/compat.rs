//! Deprecated names of release 4994005.

use coel_store::BlobEntry;

use crate::fetch::{FetchError, Fetcher};

/// Re-exported by [`crate::fetch`].
pub(crate) mod in_fetch {
    #[doc(hidden)]
    #[deprecated(note = "moved to `weights::sources::SourceFault`")]
    pub type Fault = crate::sources::SourceFault;
}

/// Re-exported by [`crate::wire`].
pub(crate) mod in_wire {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `ChunkReply`")]
    pub type Reply = crate::wire::ChunkReply;
}

#[doc(hidden)]
impl FetchError {
    #[deprecated(note = "renamed to `is_lasting`")]
    pub fn lasts(&self) -> bool {
        self.is_lasting()
    }
}

#[doc(hidden)]
impl Fetcher {
    #[deprecated(note = "renamed to `note_repaired`")]
    pub fn mended(&self, entry: &BlobEntry) -> bool {
        self.note_repaired(entry)
    }
}
