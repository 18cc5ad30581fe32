//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::disks::Paging;
pub use crate::driver::home::{CallSetup, Home, HomeNode};
pub use crate::driver::host::{AdapterLoadError, AdapterSource, Host, HostNode, HostedModel, class_of, serve};
pub use crate::driver::planted::plant_wrong_sums;
pub use crate::driver::watch::{LiveHosts, MeshFeeds, ReplicaWatch, live_hosts};
pub use crate::shares::record::HelpRecord;
pub use crate::shares::recruiter::{HelperCandidate, Recruiter, RecruiterHandles};

/// A node is busy with outside load while its gossiped free compute is below this.
pub const BUSY_BELOW: u8 = crate::hosts::BUSY_BELOW;

/// The frames of shared matmuls, for the fuzzer.
pub mod share_wire {
    pub use crate::shares::wire::{
        HelpRequest, OutputShape, decode_agreement, decode_part_reply, encode_agreement, encode_part_reply,
    };
}
