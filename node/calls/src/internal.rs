//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::disks::Paging;
pub use crate::driver::home::{CallSetup, Home, HomeNode};
pub use crate::driver::host::{AdapterLoadError, AdapterSource, Host, HostNode, HostedModel, class_of, serve};
pub use crate::driver::planted::plant_wrong_sums;
pub use crate::driver::watch::{LiveHosts, MeshFeeds, ReplicaWatch, live_hosts};
