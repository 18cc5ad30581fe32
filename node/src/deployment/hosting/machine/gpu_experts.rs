//! Sizes the expert memory of a GPU with offload, which is allocated up front.

use coel_common::footprint::Footprint;
use coel_model::budget::slots::SlotCut;
use coel_placement::budget::{Limits, ModelSizes};
use coel_store::Precision;

use super::super::budget::Request;
use super::Role;

/// The experts' memory, and the recurrent slots that were given up for it.
#[derive(Clone, Copy, Debug)]
pub(super) struct GpuExperts {
    pub bytes: u64,
    pub slot_cut: Option<SlotCut>,
}

impl GpuExperts {
    /// `None` without offload. Each stage cuts its own slots, because stages admit sessions independently.
    pub(super) fn plan(
        sizes: &ModelSizes,
        role: &Role,
        limits: &Limits,
        kv_tokens: usize,
        trunk: Precision,
        request: &Request,
    ) -> Option<Self> {
        if limits.offload_bytes.is_none() || sizes.experts().is_empty() {
            return None;
        }
        let fixed_bytes = sizes.fixed_bytes_with(kv_tokens, limits.kv, trunk);
        let (_, gpu_bytes) = limits.fixed_budget();
        // Even with slab fragmentation, experts take less than twice their size.
        let bytes = gpu_bytes.saturating_sub(fixed_bytes).min(2 * sizes.experts_bytes(Precision::Exact));
        // `sizes` may list experts of other layers, which are not worth any slots.
        let layers = role.layers(sizes.spec());
        let own_bytes = sizes.of_range(layers.clone()).experts_bytes(limits.experts.highest());
        let missing_bytes = own_bytes.saturating_sub(bytes);
        let slot_bytes = Footprint::of_range(sizes.spec(), layers).slot_bytes();
        // `--kv-tokens` also asks for concurrency, so with that flag, slots are cut only if all experts then fit.
        let slot_cut = SlotCut::choose(slot_bytes, kv_tokens, missing_bytes)
            .filter(|cut| request.kv_tokens_is_default || cut.freed_bytes >= missing_bytes);
        Some(Self { bytes: bytes + slot_cut.map_or(0, |cut| cut.freed_bytes), slot_cut })
    }
}

#[cfg(test)]
mod tests {
    use coel_model::budget::gpu::GpuMemory;
    use coel_model::serve::device_name::Device;
    use coel_model::serve::scratch::cuda_overhead_bytes;
    use coel_model::serve::setup::ExecutorKind;
    use coel_store::{BlobEntry, Bounds, ExpertId, MANIFEST_FORMAT as FORMAT, Manifest, PartEntry, Slices};
    use coel_weights::config::ModelSpec;

    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;
    const TOKENS: usize = 32_768;
    /// The bytes of one layer's experts.
    const LAYER_EXPERT_BYTES: u64 = 468 * MIB;

    /// Qwen3.6-35B-A3B's shape, in a file of 20.6 GiB.
    fn qwen() -> ModelSizes {
        let config = r#"{"model_type": "qwen3_5_moe_text", "max_position_embeddings": 262144, "dtype": "bfloat16"}"#;
        let slices = |bytes: u64| Slices::exact_only(BlobEntry { bytes, ..BlobEntry::default() });
        let part = |layer: u16| PartEntry { name: format!("layer.{layer}"), slices: slices(60 * MIB) };
        let ids = (0..40).flat_map(|layer| (0..256).map(move |index| ExpertId { layer, index }));
        let manifest = Manifest {
            format: FORMAT,
            architecture: "Qwen3_5MoeForCausalLM".into(),
            files: Vec::new(),
            trunk: (0..40).map(part).collect(),
            experts: ids.map(|id| (id, slices(LAYER_EXPERT_BYTES / 256))).collect(),
        };
        ModelSizes::of(&manifest, 0, &ModelSpec::parse(config).unwrap())
    }

    /// The plan of a node without flags, on a card of which the driver and a desktop use 768 MiB.
    fn plan(card_bytes: u64, role: &Role) -> GpuExperts {
        let sizes = qwen();
        let limits = Limits {
            memory_bytes: 24 * GIB,
            vram_bytes: None,
            offload_bytes: None,
            disk_bytes: None,
            kv_tokens: crate::config::KV_TOKENS,
            kv: Default::default(),
            experts: Bounds::AUTO,
            trunk: Bounds::AUTO,
        };
        let request = Request {
            limits,
            device: Device::Auto,
            executor: ExecutorKind::Tuned,
            memory_is_default: true,
            kv_tokens_is_default: true,
            devices: 1,
        };
        let mut gpu = GpuMemory::discrete(card_bytes - 768 * MIB, card_bytes);
        gpu.overhead = cuda_overhead_bytes(sizes.spec(), card_bytes);
        let limits = request.budget(&sizes, Some(gpu)).net();
        let hosted = sizes.of_host(role.layers(sizes.spec()));
        GpuExperts::plan(&hosted, role, &limits, TOKENS, Precision::Exact, &request).expect("offload is on")
    }

    #[test]
    fn a_24_gb_card_holds_all_of_qwen_with_fewer_slots() {
        let experts = plan(24 * GIB, &Role::Whole);
        assert!(experts.bytes >= 40 * LAYER_EXPERT_BYTES && experts.slot_cut.is_some(), "{experts:?}");
    }

    #[test]
    fn a_stage_cuts_its_own_slots_for_its_own_experts() {
        let cut = |role: Role| plan(12 * GIB, &role).slot_cut;
        let whole = cut(Role::Whole).unwrap();
        assert_eq!(cut(Role::Stage(8..40)), Some(SlotCut { sessions: 3, freed_bytes: whole.freed_bytes / 5 * 4 }));
        assert_eq!([Role::Stage(0..8), Role::NoLayers].map(cut), [None, None]);
    }
}
