//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

use std::collections::BTreeMap;

use coel_store::NodeId;

pub use crate::images::{Images, Span};
pub use crate::message::Reuse;
pub use crate::rounding::{LinkCost, coarser};
pub use crate::route::Occupancy;
pub use crate::wire::annex::{ANNEXES_MAX, read_annex, write_annex};
use crate::{Entry, Host};

/// The load that each entry node's requests put on `host`. `entry` is on the same node.
pub fn occupancy(host: &Host, entry: &Entry) -> BTreeMap<NodeId, Occupancy> {
    let mut all = host.occupancy();
    all.insert(host.slot.node, entry.occupancy(host.slot));
    all.retain(|_, taken| taken.sessions > 0);
    all
}
