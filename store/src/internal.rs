//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::blobs::background::{blob_changes, partial_bytes, spare_room_bytes};
pub use crate::blobs::draft::{import_note, keep_drafts, keep_written};
pub use crate::blobs::preload::{Preload, PreloadGuard, PreloadHasher};
pub use crate::blobs::promises::Promises;
pub use crate::blobs::stamps::{FileStamp, Hashed, Standing, standing};
pub use crate::disk::reclaim::{Reclaimable, cache_room_bytes, reclaim_space, register_cache};
pub use crate::disk::space::{TEST_DISK_READING, TEST_DISK_VARIABLE};
pub use crate::ladder::{Ladder, LadderError, REFERENCE_ERROR, Ranges, Rung, RungSummary, Rungs};
pub use crate::log::admission::stranded_by_leaving;
pub use crate::log::folder::make_logs_private;
pub use crate::log::folder::recover::Recovery;
pub use crate::log::reader::{Content, LogItem, LogReader, ReadError, Replay, RetainedEntry};
pub use crate::manifest::nesting::Nesting;
pub use crate::runtime::share_timer;
pub use crate::size::Rounded;
pub use crate::state::access::{Access, ApiKey, KEYS_MAX, Removal, RemovalKind};
pub use crate::state::attachments::Provenance;
pub use crate::state::encoders::EncoderEntry;
pub use crate::state::mesh::{MeshSettings, MeshState, ModelRecord, PrecisionSettings, REPLICAS_DEFAULT, REPLICAS_MAX};
pub use crate::state::mirrors::Mirror;
pub use crate::state::model_snapshot::ModelSnapshot;
pub use crate::state::tombstones::Tombstone;
