//! The mesh's replicated log and a node's local weight storage.
//!
//! The crate has two halves:
//!
//! - **The placement log.** Members, invites, models and expert placements form one replicated value,
//!   [`MeshState`](state::mesh::MeshState), which [`Command`]s and [`Update`]s change through a pure transition
//!   function. [`Log`] runs Raft, with sled for storage and a [`Transport`] that the node crate implements.
//! - **The weights.** A [`Manifest`] lists every blob of a model with its hashes. [`Blobs`] stores them as
//!   content-addressed files or as references into a local checkpoint, and hashes the data on every verified read.
//!
//! | module | job | imports |
//! |---|---|---|
//! | [`blobs`] | local weight storage | manifest, disk, cbor, ids |
//! | [`log`] | Raft: storage, RPCs and membership | state, ladder, disk, runtime, precision, cbor, ids |
//! | [`simulation`] | the log in virtual time, on simulated disks | log, disk, runtime |
//! | [`state`] | the replicated value, its commands and transition function | ladder, manifest, precision, cbor, ids |
//! | `ladder` | several GGUF files as the precisions of one model | manifest, precision, ids |
//! | [`manifest`] | a model's blobs and hashes | precision, cbor, ids |
//! | [`precision`], [`ids`], [`cbor`] | value types and their encoding | |
//! | `disk` | durable databases (sled or simulated), atomic files | runtime |
//! | `runtime` | tasks, time and randomness, from tokio or a simulation | |
//!
//! Three rules hold throughout:
//!
//! - Decisions are pure: [`state::apply`], [`voters`] and manifest validation use no clock and no disk.
//! - Acknowledged writes are durable: each database's writer thread flushes and calls `fdatasync` first.
//! - External input is checked for length, structure and content, in that order, before it is used.
//!
//! Peers and blobs are opaque bytes here. Networking, tensors, load, liveness and placement policy belong to other
//! crates.

pub mod blobs;
pub mod cbor;
mod disk;
mod holdings;
pub mod ids;
pub mod internal;
mod ladder;
pub mod log;
pub mod manifest;
pub mod precision;
mod runtime;
pub mod simulation;
mod size;
pub mod state;

pub use blobs::{BlobError, BlobReader, Blobs, Draft, NewPart, NewSlices, PartKey, Partial, Segment, Usage};
pub use cbor::CborError;
pub use disk::{
    DiskError, FullDisk, OpenError, drop_ballast, free_disk_bytes, replace_file, replace_secret_file, take_ballast,
};
pub use holdings::Holdings;
pub use ids::{BlobId, Epoch, ExpertId, MeshId, ModelId, NodeId, ParseIdError, Peer, TokenHash};
pub use log::{
    DamagedLog, Durable, Log, LogEnd, LogError, Presence, Progress, ProposeError, RPC_BYTES_MAX, RPC_VERSION, Recovery,
    RpcRefusal, Standing, Timing, Transport, Unreachable, VOTERS_MAX, majority, voters, voters_among,
};
pub use manifest::{BlobEntry, BlobHasher, CHUNK_BYTES, FileEntry, Manifest, ManifestError, PartEntry, Slice, Slices};
pub use precision::{Bounds, Precision, Preference};
pub use state::attachments::{AttachedManifest, Attachment, Preparation};
pub use state::command::{Assignment, Command, Origin, Outcome, Refusal};
pub use state::extensions::{
    AdapterVersion, Cause, Deployment, Drain, Layout, Move, Pending, Removed, ResidencyChange, Resident, RunningStage,
    Shares, Slot, Split, Stage, Stages, UnknownSplit, Update, UpdateRefusal, Wish,
};
pub use state::labels::NodeLabels;
pub use state::{Applied, FormerMesh, Invite, Loss, Member, MemberInfo, Model, ModelDetails, Placement, Replica};
