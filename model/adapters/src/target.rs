//! The matrices of a layer that an adapter can update.

use coel_weights::{
    config::ModelSpec,
    layer_weights::modules::modules,
    layout::{Role, TensorSpec},
};
use serde::{Deserialize, Serialize};

/// A matrix of a layer that an adapter can update, in the form that transformers has it. The router is not among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Target {
    Query,
    Key,
    Value,
    Output,
    /// `Gate`, `Up` and `Down` belong to the dense block or the shared expert.
    Gate,
    Up,
    Down,
    /// `QueryDown` and `KeyValueDown` belong to latent or compressed attention.
    QueryDown,
    KeyValueDown,
    /// The four `Delta` targets belong to DeltaNet. Qwen3-Next fuses the gate into `DeltaInput`, and alpha into
    /// `DeltaBeta`. Mamba-2 has only `DeltaInput`, which is its whole `in_proj`.
    DeltaInput,
    DeltaGate,
    DeltaBeta,
    DeltaAlpha,
    /// `PoolValue` and `PoolGate` belong to compressed attention.
    PoolValue,
    PoolGate,
    /// `DeltaAlphaDown` and `DeltaGateDown` precede `DeltaAlpha` and `DeltaGate` in per-channel delta attention.
    DeltaAlphaDown,
    DeltaGateDown,
    /// `RoutedDown` and `RoutedUp` lead into and out of the latent space of routed experts.
    RoutedDown,
    RoutedUp,
    /// A routed expert's gate and up as one matrix, `[2 * width, hidden]`, with the gate's outputs first. An ungated
    /// expert has only up.
    ExpertGateUp(u16),
    ExpertDown(u16),
}

/// The targets outside routed experts, each with its role and its name in messages. Blobs store the index, so only
/// append.
const TRUNK: [(Target, Role, &str); 19] = [
    (Target::Query, Role::Query, "q_proj"),
    (Target::Key, Role::Key, "k_proj"),
    (Target::Value, Role::Value, "v_proj"),
    (Target::Output, Role::Output, "o_proj"),
    (Target::Gate, Role::Gate, "gate_proj"),
    (Target::Up, Role::Up, "up_proj"),
    (Target::Down, Role::Down, "down_proj"),
    (Target::QueryDown, Role::QueryDown, "q_a_proj"),
    (Target::KeyValueDown, Role::KeyValueDown, "kv_a_proj"),
    (Target::DeltaInput, Role::DeltaInput, "in_proj_qkv"),
    (Target::DeltaGate, Role::DeltaGate, "in_proj_z"),
    (Target::DeltaBeta, Role::DeltaBeta, "in_proj_b"),
    (Target::DeltaAlpha, Role::DeltaAlpha, "in_proj_a"),
    (Target::PoolValue, Role::PoolValue, "compressor.kv_proj"),
    (Target::PoolGate, Role::PoolGate, "compressor.gate_proj"),
    (Target::DeltaAlphaDown, Role::DeltaAlphaDown, "f_a_proj"),
    (Target::DeltaGateDown, Role::DeltaGateDown, "g_a_proj"),
    (Target::RoutedDown, Role::RoutedDown, "fc1_latent_proj"),
    (Target::RoutedUp, Role::RoutedUp, "fc2_latent_proj"),
];

/// The [code](Target::code) of expert 0's gate and up. Each expert has two consecutive codes.
const FIRST_EXPERT_CODE: u32 = 256;

/// The targets of a layer outside its routed experts, ascending, each with transformers' tensor. Empty if there is no
/// such layer.
pub fn trunk_targets(spec: &ModelSpec, layer: usize) -> Vec<(Target, TensorSpec)> {
    let all = if layer < spec.layers().len() { modules(spec, layer) } else { Vec::new() };
    let mut targets: Vec<_> =
        all.into_iter().filter_map(|(role, tensor)| Some((Target::of_role(role)?, tensor))).collect();
    targets.sort_by_key(|(target, _)| *target);
    targets
}

impl Target {
    pub const ATTENTION: [Self; 4] = [Self::Query, Self::Key, Self::Value, Self::Output];
    /// The dense block or the shared expert.
    pub const BLOCK: [Self; 3] = [Self::Gate, Self::Up, Self::Down];

    /// Both matrices of a routed expert.
    pub const fn of_expert(index: u16) -> [Self; 2] {
        [Self::ExpertGateUp(index), Self::ExpertDown(index)]
    }

    /// The index of the routed expert, if this belongs to one.
    pub const fn expert(self) -> Option<u16> {
        match self {
            Self::ExpertGateUp(index) | Self::ExpertDown(index) => Some(index),
            _ => None,
        }
    }

    /// `[outputs, inputs]` of this matrix in layer `layer`; `None` if the model has no such layer or matrix.
    pub fn shape(self, spec: &ModelSpec, layer: usize) -> Option<[usize; 2]> {
        let Some(index) = self.expert() else {
            let (_, tensor) = trunk_targets(spec, layer).into_iter().find(|(target, _)| *target == self)?;
            return tensor.shape.try_into().ok();
        };
        let experts = spec.layers().get(layer)?.experts().filter(|experts| usize::from(index) < experts.count)?;
        let hidden = spec.expert_row_width();
        let width = experts.width;
        let gate_up_outputs = if spec.has_gates() { 2 * width } else { width };
        Some(if self == Self::ExpertDown(index) { [hidden, width] } else { [gate_up_outputs, hidden] })
    }

    pub(crate) fn of_role(role: Role) -> Option<Self> {
        TRUNK.iter().find(|(_, other, _)| *other == role).map(|(target, ..)| *target)
    }

    /// The number that stands for this target in blobs and seeds. Codes ascend in the order of `Ord`.
    pub(crate) fn code(self) -> u32 {
        match self {
            Self::ExpertGateUp(index) => FIRST_EXPERT_CODE + 2 * u32::from(index),
            Self::ExpertDown(index) => FIRST_EXPERT_CODE + 2 * u32::from(index) + 1,
            // The target's index in `TRUNK`, which is sorted.
            _ => TRUNK.partition_point(|(target, ..)| *target < self) as u32,
        }
    }

    pub(crate) fn of_code(code: u32) -> Option<Self> {
        match code.checked_sub(FIRST_EXPERT_CODE) {
            Some(offset) => {
                let expert = u16::try_from(offset / 2).ok()?;
                Some(Self::of_expert(expert)[offset as usize % 2])
            }
            None => TRUNK.get(code as usize).map(|(target, ..)| *target),
        }
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::ExpertGateUp(index) => write!(f, "gate_up_proj of expert {index}"),
            Self::ExpertDown(index) => write!(f, "down_proj of expert {index}"),
            _ => {
                let (_, _, name) = TRUNK[self.code() as usize];
                f.write_str(name)
            }
        }
    }
}
