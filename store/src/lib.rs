//! What the mesh agreed on, and what a node keeps.
//!
//! Two halves, which meet only in ids:
//!
//! - **The placement log.** Members, invites, models and the placement of every expert are one replicated value,
//!   changed by [`Command`]s and [`Update`]s through one pure step. [`State`] and [`Extensions`] are views of it. [`Log`]
//!   drives Raft beneath it: on disk in sled, and to other members over a [`Transport`] that the node crate implements.
//! - **The weights.** A [`Manifest`] lists every blob of a model with its hashes. [`Blobs`] keeps them as
//!   content-addressed files, or as references into a checkpoint that is on this disk already, and calls nothing verified
//!   that it has not just hashed.
//!
//! | module | what it is | it imports |
//! |---|---|---|
//! | [`blobs`] | the weights on this disk | manifest, disk, cbor, ids |
//! | [`log`] | Raft: the log on disk, its messages, its members | state, disk, runtime, cbor, ids |
//! | [`simulation`] | the log in virtual time, on simulated disks | log, disk, runtime |
//! | [`state`] | the replicated value, its commands, and the pure step between them | ladder, precision, ids |
//! | `ladder` | several GGUF files as the precisions of one model | manifest, precision, ids |
//! | [`manifest`] | what a model consists of | precision, cbor, ids |
//! | [`precision`], [`ids`], [`cbor`] | values, and their bytes | |
//! | `disk`, `sync` | databases, in sled or simulated; files that survive a power cut; locks | runtime |
//! | `runtime` | tasks, time and randomness: tokio's, or a simulation's | |
//!
//! Three rules hold throughout. Deciding is pure: [`apply()`], [`voters`] and the manifest's checks see no clock and no
//! disk. Acknowledged means on the disk: one writer thread per database flushes and calls `fdatasync` before anyone hears
//! of a write. And the length, the shape and the content of what arrives from outside are checked, in this order, before
//! anything relies on them.
//!
//! Deliberately absent: networks (peers are opaque bytes), tensors (blobs are opaque bytes), load and liveness (they are
//! gossiped), and any opinion on where an expert should live.

pub mod blobs;
pub mod cbor;
mod compat;
mod disk;
mod holdings;
pub mod ids;
#[doc(hidden)]
pub mod internal;
mod ladder;
pub mod log;
pub mod manifest;
pub mod precision;
mod runtime;
pub mod simulation;
mod size;
pub mod state;
mod sync;

pub use blobs::{BlobError, BlobReader, Blobs, Draft, NewPart, NewSlices, PartKey, Partial, Segment, Usage};
pub use cbor::CborError;
pub use compat::*;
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
pub use state::apply::apply;
pub use state::attachments::{AttachedManifest, Attachment, Preparation};
pub use state::command::{Assignment, Command, Origin, Outcome, Refusal};
pub use state::extensions::apply::{apply_command, apply_update};
pub use state::extensions::{
    AdapterVersion, Cause, Deployment, Drain, Extensions, Layout, Move, Pending, Removed, ResidencyChange, Resident,
    RunningStage, Shares, Slot, Split, Stage, Stages, UnknownSplit, Update, UpdateRefusal, Wish,
};
pub use state::labels::NodeLabels;
pub use state::{
    Applied, FormerMesh, Invite, Loss, Member, MemberInfo, Model, ModelDetails, Placement, Replica, Replicated, State,
};
