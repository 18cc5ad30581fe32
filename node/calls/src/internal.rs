//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

use coel_store::NodeLabels;

pub use crate::disks::Paging;
use crate::dispatch::MissingExperts;
pub use crate::driver::home::{CallSetup, Home, HomeNode};
pub use crate::driver::host::{AdapterLoadError, AdapterSource, Host, HostNode, HostedModel, class_of, serve};
pub use crate::driver::planted::plant_wrong_sums;
pub use crate::driver::watch::{LiveHosts, MeshFeeds, ReplicaWatch, live_hosts};

/// The error's message, with node names in place of ids.
pub fn describe_missing(missing: &MissingExperts, labels: &NodeLabels) -> String {
    missing.describe(labels)
}
