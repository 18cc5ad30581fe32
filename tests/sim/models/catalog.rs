//! Four models without tensors: two small ones, and two that each span the mesh and do not fit it together.

use std::sync::{Arc, LazyLock};

use coel_model::kernels::kv::KvPrecision;
use coel_node::budget::{Limits, Offer};
use coel_node::placement::ModelFacts;
use coel_node::placement::models::NodeBudget;
use coel_store::{Bounds, ExpertId, Model, ModelDetails, ModelId, Precision, Update};

use crate::model;

const LAYERS: u16 = 6;
const EXPERTS: u16 = 4;
const KV_TOKENS: usize = 16;
/// The exact size of each model's experts in MiB. At Q4 they take 5/16 of it.
const EXPERT_MIB: [u64; 4] = [2, 10, 80, 88];
/// The memory of all nodes together.
pub const MESH_BYTES: u64 = 1100 << 20;
pub const MODELS: [ModelId; 4] = [ModelId([0; 32]), ModelId([1; 32]), ModelId([2; 32]), ModelId([3; 32])];

pub fn name(id: ModelId) -> &'static str {
    ["tiny", "small", "large", "larger"][usize::from(id.0[0])]
}

/// What every node knows of a model.
pub fn facts(id: ModelId) -> &'static ModelFacts {
    static FACTS: LazyLock<[ModelFacts; 4]> = LazyLock::new(|| {
        MODELS.map(|id| {
            let experts = (0..LAYERS).flat_map(|layer| (0..EXPERTS).map(move |index| ExpertId::new(layer, index)));
            model::make_facts(id, experts, EXPERT_MIB[usize::from(id.0[0])] << 20)
        })
    });
    &FACTS[usize::from(id.0[0])]
}

pub fn registration(id: ModelId) -> Update {
    let popularity = vec![vec![1; usize::from(EXPERTS)]; usize::from(LAYERS)];
    let model = Model { name: name(id).into(), manifest_bytes: 10, popularity, ..Model::default() };
    Update::RegisterModel { id, model, details: ModelDetails::default() }
}

pub fn budget(memory_bytes: u64) -> NodeBudget {
    let limits = Limits {
        memory_bytes,
        vram_bytes: None,
        offload_bytes: None,
        disk_bytes: None,
        kv_tokens: KV_TOKENS,
        kv: KvPrecision::default(),
        experts: Bounds::AUTO,
        trunk: Bounds::only(Precision::Exact),
    };
    NodeBudget::new(&limits, 1)
}

/// What a node offers a model that has this share of it.
pub fn offer(id: ModelId, memory_bytes: u64) -> Arc<Offer> {
    Arc::new(Offer {
        memory_bytes,
        kv_tokens: KV_TOKENS as u64,
        kv: Some(KvPrecision::default()),
        trunk: Some(Precision::Exact),
        complete_models: vec![id],
        ..Offer::default()
    })
}
