//! The load on a node's stage, by the entry node that causes it.

use std::collections::BTreeMap;

use coel_store::NodeId;

use crate::route::Occupancy;
use crate::{Entry, Host};

/// The load that each entry node's requests put on `host`. `entry` is on the same node.
pub fn occupancy(host: &Host, entry: &Entry) -> BTreeMap<NodeId, Occupancy> {
    let mut all = host.occupancy();
    all.insert(host.slot.node, entry.occupancy(host.slot));
    all.retain(|_, taken| taken.sessions > 0);
    all
}
