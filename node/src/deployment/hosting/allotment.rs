//! What the log gives one model on this node, once the [broker](super::broker) has leased it.

use std::convert::Infallible;

use coel_store::{NodeId, Resident, Shares};
use tokio::sync::watch;

use super::Loaded;
use super::broker::Lease;
use crate::mesh::MeshView;
use crate::placement::model_to_serve;

/// The memory of a loaded model on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Allotment {
    /// Identifies this load of the model.
    pub load: u64,
    /// The shares of all nodes. `None` if the model has their whole budgets.
    pub shares: Option<Shares>,
    /// This node's, as in the log.
    pub share: Option<u64>,
    /// The same within the node's budget, which may be smaller since a restart.
    pub bytes: u64,
}

impl Allotment {
    fn new(resident: Resident, node: NodeId, budget_bytes: u64) -> Self {
        let share = resident.share(node);
        Self { load: resident.load, shares: resident.shares, share, bytes: share.unwrap_or(u64::MAX).min(budget_bytes) }
    }

    /// Whether `node` has the only share.
    pub fn is_all_on(&self, node: NodeId) -> bool {
        let hosts = self.shares.iter().flatten().filter(|(_, bytes)| **bytes > 0);
        hosts.map(|(host, _)| *host).eq([node])
    }

    /// How many nodes have a share, in a mesh of so many `members`.
    pub fn hosts(&self, members: usize) -> usize {
        self.shares.as_ref().map_or(members, |shares| shares.values().filter(|bytes| **bytes > 0).count())
    }
}

/// The residency of the view's model; `None` while it is not loaded.
pub(super) fn resident(view: &MeshView) -> Option<Resident> {
    let now = view.log().replicated().borrow().clone();
    now.extensions.resident(&now.state, model_to_serve(&now.state)?.0)
}

/// Whether the view's model is the mesh's only one, and has always had this node to itself. A node that cannot run such a model is
/// of no use and ends.
pub(super) fn is_sole_model(view: &MeshView, loaded: &Loaded) -> bool {
    !loaded.remembered().had_share
        && view.log().unscoped().state().borrow().models.len() <= 1
        && resident(view).is_some_and(|resident| resident.load == 0 && resident.shares.is_none())
}

/// Publishes each allotment as soon as `lease` covers it. The last one stays while the model is not loaded, and while other models
/// still hold the memory of the next.
pub(super) async fn follow(
    view: &MeshView,
    lease: &Lease,
    budget_bytes: u64,
    leased: watch::Sender<Option<Allotment>>,
) -> Infallible {
    let mut log = view.log().replicated();
    loop {
        log.mark_unchanged();
        let freed = lease.freed();
        let wanted = resident(view).map(|resident| Allotment::new(resident, view.node(), budget_bytes));
        if wanted.as_ref().is_some_and(|wanted| lease.grow(wanted.bytes)) && *leased.borrow() != wanted {
            leased.send_replace(wanted);
        }
        tokio::select! {
            Ok(()) = log.changed() => {}
            () = freed => {}
        }
    }
}
