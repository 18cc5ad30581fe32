//! The rungs at which a ladder's experts are served, and warnings about stalled upgrades.

use coel_store::{MeshState, NodeId, Replica};
use serde::{Deserialize, Serialize};

use super::Counts;
use crate::mesh::{MeshView, ModelView};

/// The precisions of a ladder's experts. Each expert counts once, at the highest rung that a live node has ready.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct LadderStatus {
    pub experts: Counts,
    /// Mean bits per weight over these experts, including block scales.
    pub bits_per_weight: f64,
}

/// A warning for each live member whose upgrade to a higher rung has stalled.
pub(super) fn stalls(view: &MeshView, state: &MeshState) -> Vec<String> {
    let ladders = state.models.iter().filter(|(_, record)| record.details.ladder.is_some());
    let each = ladders.flat_map(|(id, record)| {
        view.members_of(*id).into_iter().filter_map(move |(node, member)| {
            let why = member.stall?;
            let model = &record.registration.name;
            Some(format!("{} serves {model} at a lower precision than planned: {why}", state.labels().of(node)))
        })
    });
    each.collect()
}

impl LadderStatus {
    /// `None` without a ladder, and while no expert is ready.
    pub(crate) fn of(view: &ModelView) -> Option<Self> {
        let state = view.snapshot();
        let down = view.down();
        let placement = state.placement()?;
        let meta = view.model_meta(placement.model).filter(|meta| !meta.sizes.rungs().is_empty())?;
        let live = |(node, replica): (&NodeId, &Replica)| replica.ready.filter(|_| !down.contains(node));
        let best = placement.replicas.iter().map(|(&expert, nodes)| (expert, nodes.iter().filter_map(live).max()));
        let served: Vec<_> = best.filter_map(|(expert, rung)| Some((expert, rung?))).collect();
        let bytes: u64 = served.iter().map(|&(expert, rung)| meta.sizes.expert_bytes(expert, rung)).sum();
        let weights = served.len() as u64 * meta.sizes.block_weights();
        (weights > 0).then(|| Self {
            experts: Counts::of(served.iter().map(|(_, rung)| *rung)),
            bits_per_weight: 8.0 * bytes as f64 / weights as f64,
        })
    }
}
