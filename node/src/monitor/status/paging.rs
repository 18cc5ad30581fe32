//! Computes the bytes of experts that a node must page from disk when the model is split by layers. Pure.

use coel_kernels::kv::KvPrecision;
use coel_placement::budget::{ModelSizes, Offer, StageOffer};
use coel_store::{NodeId, Placement, Precision};

use super::DeploymentStatus;

/// A member of a mesh that has stages.
pub(super) struct StagedNode<'a> {
    pub id: NodeId,
    pub offer: &'a Offer,
    pub devices: &'a StageOffer,
    /// The memory that other programs leave it.
    pub allowed_bytes: Option<u64>,
}

impl StagedNode<'_> {
    /// The size of the node's experts, minus the memory that its active devices have left for experts. `None` if the
    /// node's stages do not match its offer or the model.
    pub fn paged_bytes(&self, sizes: &ModelSizes, placement: &Placement, deployment: &DeploymentStatus) -> Option<u64> {
        let stages =
            deployment.stages_of(self.id).map(|stage| (stage.hop.device, stage.hop.range(), stage.trunk_wanted));
        let mut stages: Vec<_> = stages.collect();
        // The first device counts even if it has no stage.
        if stages.iter().all(|(device, ..)| *device != 0) {
            stages.push((0, 0..0, Precision::Exact));
        }
        let mut memory_bytes = 0u64;
        let mut fixed_bytes = 0u64;
        for (device, layers, trunk) in stages {
            let layers = usize::from(layers.start)..usize::from(layers.end);
            if layers.end > sizes.spec().layers().len() {
                return None;
            }
            let stage_sizes = sizes.of_range(layers);
            let kv = self.offer.kv.unwrap_or(KvPrecision::F32);
            let tokens = self.devices.kv_tokens_min.map_or(self.offer.kv_tokens, u64::from);
            fixed_bytes = fixed_bytes.saturating_add(stage_sizes.fixed_bytes_with(tokens as usize, kv, trunk));
            memory_bytes = memory_bytes.saturating_add(self.devices.devices.get(usize::from(device))?.memory_bytes);
        }
        let free_bytes = memory_bytes.min(self.allowed_bytes.unwrap_or(u64::MAX)).saturating_sub(fixed_bytes);
        let experts = placement.of(self.id).map(|(expert, replica)| sizes.expert_bytes(expert, replica.precision));
        Some(experts.sum::<u64>().saturating_sub(free_bytes))
    }
}
