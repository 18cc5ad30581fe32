//! The mesh's replicated log and a node's local weight storage.
//!
//! The crate has two halves:
//!
//! - **The placement log.** Members, invites, models and expert placements form one replicated value,
//!   [`MeshState`], which [`Command`]s and [`Update`]s change through a pure transition
//!   function. [`Log`] runs Raft, with sled for storage and a [`Transport`] that the node crate implements.
//! - **The weights.** A [`Manifest`] lists every blob of a model with its hashes. [`Blobs`] stores them as
//!   content-addressed files or as references into a local checkpoint, and hashes the data on every verified read.
//!
//! | module | job | imports |
//! |---|---|---|
//! | `blobs` | local weight storage | manifest, disk, cbor, ids |
//! | `log` | Raft: storage, RPCs and membership | state, ladder, disk, runtime, precision, cbor, ids |
//! | [`simulation`] | the log in virtual time, on simulated disks | log, disk, runtime |
//! | `state` | the replicated value, its commands and transition function | ladder, manifest, precision, cbor, ids |
//! | `ladder` | several GGUF files as the precisions of one model | manifest, precision, ids |
//! | `manifest` | a model's blobs and hashes | precision, cbor, ids |
//! | `precision`, `ids`, [`cbor`] | value types and their encoding | |
//! | `disk` | durable databases (sled or simulated), atomic files | runtime |
//! | `runtime` | tasks, time and randomness, from tokio or a simulation | |
//!
//! Three rules hold throughout:
//!
//! - Decisions are pure: `state::apply`, `voters` and manifest validation use no clock and no disk.
//! - Acknowledged writes are durable: each database's writer thread flushes and calls `fdatasync` first.
//! - External input is checked for length, structure and content, in that order, before it is used.
//!
//! Peers and blobs are opaque bytes here. Networking, tensors, load, liveness and placement policy belong to other
//! crates.

mod blobs;
pub mod cbor;
mod disk;
mod holdings;
mod ids;
mod ladder;
mod log;
mod manifest;
mod precision;
mod runtime;
pub mod simulation;
mod size;
mod state;

pub use blobs::background::{blob_changes, partial_bytes, spare_room_bytes};
pub use blobs::draft::{import_note, keep_drafts, keep_written};
pub use blobs::preload::{Preload, PreloadClaim, PreloadGuard, PreloadHasher};
pub use blobs::promises::Promises;
pub use blobs::{
    BlobError, BlobReader, Blobs, Draft, INDEX_FORMAT, NewPart, NewSlices, PageSums, PartKey, Partial, Pinned, Segment,
    Tracker, stamps,
};
pub use disk::privacy::make_data_private;
pub use disk::reclaim::{Reclaimable, cache_room_bytes, reclaim_space, register_cache};
pub use disk::space::{TEST_DISK_READING, TEST_DISK_VARIABLE};
pub use disk::{FullDisk, OpenError, drop_ballast, free_disk_bytes, replace_file, replace_output_file, take_ballast};
pub use holdings::Holdings;
pub use ids::{BlobId, Epoch, ExpertId, MeshId, ModelId, NodeId, ParseIdError, Peer, TokenHash};
pub use ladder::{Ladder, LadderError, REFERENCE_ERROR, Ranges, Rung, RungSummary, Rungs};
pub use log::calls::admission::stranded_by_leaving;
pub use log::reader::{Content, LogItem, LogReader, Replay, RetainedEntry};
pub use log::{
    ENTRY_FORMAT, Log, LogEnd, LogError, Presence, Progress, ProposeError, RPC_VERSION, Recovery, SNAPSHOT_FORMAT,
    Standing, Timing, Transport, Unreachable, fuzzing, majority, voters_among,
};
pub use manifest::nesting::Nesting;
pub use manifest::{
    BlobEntry, BlobHasher, CHUNK_BYTES, FORMAT as MANIFEST_FORMAT, FileEntry, MANIFEST_BYTES_MAX, Manifest,
    ManifestError, PartEntry, Slice, Slices,
};
pub use precision::{Bounds, Precision, Preference};
pub use runtime::share_timer;
pub use size::Rounded;
pub use state::access::{Access, ApiKey, KEYS_MAX, Removal, RemovalKind};
pub use state::apply::{MODELS_MAX, NAME_BYTES_MAX};
pub use state::attachments::{AttachedManifest, Attachment, Preparation, Provenance};
pub use state::command::{Assignment, Command, Origin, Outcome, Refusal};
pub use state::encoders::EncoderEntry;
pub use state::extensions::{
    AdapterVersion, Cause, Deployment, Layout, Move, Pending, Removed, ResidencyChange, Resident, RunningStage, Shares,
    Slot, Split, Stage, Stages, Update, UpdateRefusal, Wish, explicit_stages,
};
pub use state::labels::NodeLabels;
pub use state::mesh::{MeshState, ModelRecord, REPLICAS_DEFAULT, REPLICAS_MAX};
pub use state::mirrors::Mirror;
pub use state::model_snapshot::ModelSnapshot;
pub use state::{Applied, FormerMesh, Invite, Loss, Member, MemberInfo, Model, ModelDetails, Placement, Replica};
