//! Maintains this node's identity and membership after admission.
//!
//! - [`identity`]: this node's key on disk.
//! - [`duplicate`]: detects a copied data folder whose original is running.
//! - [`bootstrap`]: the member list used until the log has caught up.
//! - [`members`]: syncs gossip's member list with the log, and updates this node's entry.
//! - [`releases`]: members that run another release.
//! - [`exclusion`]: detects that this node was removed or the mesh recovered without it.
//! - [`removal`]: remembers a removal that the log may lack.
//! - [`readmission`]: rejoins under a new id after the log was rolled back or diverged.
//! - [`orphan`]: detects that the mesh has lost this node's admission.
//! - [`names`]: finds a member by id or name.
//! - [`former_member`], [`data_folder`]: explain why no member runs on a data folder.

pub mod bootstrap;
pub(crate) mod data_folder;
pub(crate) mod duplicate;
pub(crate) mod exclusion;
pub(crate) mod former_member;
pub mod identity;
pub(crate) mod members;
pub(crate) mod names;
pub(crate) mod orphan;
pub(crate) mod readmission;
pub(crate) mod releases;
pub(crate) mod removal;
