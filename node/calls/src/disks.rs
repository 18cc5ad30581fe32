//! Describes which members read experts from disk, and how long that takes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coel_store::NodeId;

/// The members' paging, according to their adverts.
#[derive(Debug, Default)]
pub struct Paging {
    /// The time to read one expert, for each node that pages. The home may be among them.
    pub reads: BTreeMap<NodeId, Duration>,
    /// The peers that page nothing, and whose replies have the bits that the home would compute.
    pub substitutes: BTreeSet<NodeId>,
    /// The number of experts in a layer.
    pub layer_experts: usize,
}
