//! Derives the names, shapes and parts of a model's tensors from its configuration.
//!
//! The `layer` module has the table of a layer's tensors, from which every list here derives. Each family supplies the
//! name components that it spells differently. Invariant: every tensor of a model belongs to exactly one part, and
//! [`ModelSpec::experts`] lists exactly the experts that exist.
//!
//! Tensors are listed as checkpoints store them.

pub mod head;
mod layer;
pub(crate) mod roles;
pub mod tables;
#[cfg(test)]
mod tests;

use std::ops::Range;

pub(crate) use head::{head_roles, head_tensors};
pub use roles::{PoolRoles, Role, StreamRoles};
use serde::{Deserialize, Serialize};
pub(crate) use tables::{table_layer, table_name, table_parts, table_shards};

use crate::config::{ExpertForm, Family, FusedNames, LayerSpec, ModelSpec, Spelling, Storage};

/// A routed expert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ExpertId {
    pub layer: u16,
    pub index: u16,
}

impl std::fmt::Display for ExpertId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "layer {} expert {}", self.layer, self.index)
    }
}

/// A tensor the model needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TensorSpec {
    pub name: String,
    pub shape: Vec<usize>,
}

impl TensorSpec {
    fn new(name: impl Into<String>, shape: &[usize]) -> Self {
        Self { name: name.into(), shape: shape.to_vec() }
    }
}

/// The names of gate, up and down in a dense block and in a shared expert.
const PROJECTIONS: [&str; 3] = ["gate_proj", "up_proj", "down_proj"];

/// Tensor names of one layer, without shapes, as the model's family spells them.
#[derive(Clone, Debug)]
pub(crate) struct LayerNames {
    prefix: String,
    spelling: &'static Spelling,
}

impl LayerNames {
    fn of_family(family: Family, layer: usize) -> Self {
        Self { prefix: format!("model.layers.{layer}"), spelling: family.spelling() }
    }

    pub fn of(&self, suffix: &str) -> String {
        format!("{}.{suffix}", self.prefix)
    }

    /// The router's matrix.
    pub fn router(&self) -> String {
        self.of(&format!("{}.weight", self.router_module()))
    }

    fn router_module(&self) -> String {
        self.spelling.router.map_or_else(|| format!("{}.gate", self.spelling.sparse_block), str::to_owned)
    }

    fn routed(&self, index: u16, row_width: usize, width: usize) -> [TensorSpec; 3] {
        self.gated(&format!("{}.experts.{index}", self.spelling.sparse_block), self.spelling.expert, row_width, width)
    }

    /// gate, up and down of the shared expert, which computes every row, in that order.
    pub fn shared_expert(&self, hidden: usize, width: usize) -> [TensorSpec; 3] {
        self.gated(self.spelling.shared_expert, PROJECTIONS, hidden, width)
    }

    /// gate, up and down of a layer without experts, in that order.
    pub fn dense(&self, hidden: usize, width: usize) -> [TensorSpec; 3] {
        self.gated(self.spelling.dense_block, PROJECTIONS, hidden, width)
    }

    fn gated(&self, block: &str, words: [&str; 3], hidden: usize, width: usize) -> [TensorSpec; 3] {
        let [gate, up, down] = words.map(|word| self.of(&format!("{block}.{word}.weight")));
        [
            TensorSpec::new(gate, &[width, hidden]),
            TensorSpec::new(up, &[width, hidden]),
            TensorSpec::new(down, &[hidden, width]),
        ]
    }
}

pub const EMBED: &str = "model.embed_tokens.weight";
pub(crate) const NORM: &str = "model.norm.weight";
pub const HEAD: &str = "lm_head.weight";
/// The suffix of a layer's gate on the shared expert's output.
pub(crate) const SHARED_GATE: &str = "mlp.shared_expert_gate.weight";

/// Whether a tensor is a buffer derived from the configuration, which older versions of transformers also saved.
pub(crate) fn is_buffer(name: &str) -> bool {
    name.split('.').any(|part| part == "rotary_emb")
}

/// Maps a checkpoint's tensor name to the layout's. `None` for a tensor that is not part of the text model, such as
/// those of vision and audio encoders and of multi-token prediction layers.
pub fn canonical(spec: &ModelSpec, stored: &str) -> Option<String> {
    const OTHER_MODELS: [&str; 11] = [
        "mtp",
        "visual",
        "vision_tower",
        "vision_model",
        "vision_embedder",
        "connector",
        "embed_vision",
        "audio_tower",
        "embed_audio",
        "multi_modal_projector",
        "mm_projector",
    ];
    // compressed-tensors stores the shape of each packed matrix.
    if spec.quantization().is_some() && stored.ends_with(".weight_shape") {
        return None;
    }
    let renamed = spec.family().spelling().rename.map_or_else(|| Some(stored.to_owned()), |rename| rename(stored))?;
    let stored = renamed.as_str();
    if let Some((_, rest)) = stored.split_once(".layers.")
        && let Some((layer, name)) = rest.split_once('.')
        && layer.parse::<usize>().is_ok_and(|layer| is_unused_key_or_value(spec, layer, name))
    {
        return None;
    }
    // Flint's checkpoints store a selection bias even if it is turned off.
    if spec.family() == Family::Flint && stored.ends_with(".e_score_correction_bias") {
        spec.layers().iter().filter_map(LayerSpec::experts).find(|experts| experts.router.selection_bias)?;
    }
    let inner = stored.strip_prefix("model.").unwrap_or(stored);
    let (module, rest) = inner.split_once('.').unwrap_or((inner, ""));
    // Llama and Qwen3 are also published as text models, and have towers only under a multimodal configuration.
    let is_text_only = matches!(spec.family(), Family::Llama | Family::Qwen3) && !spec.is_wrapped;
    if spec.family().is_multimodal() && !is_text_only {
        match module {
            "language_model" | "text_model" => return Some(format!("model.{rest}")),
            // Its prediction layers and unused indexers are filtered out below.
            "layers" if spec.family() == Family::Glm5Next => {}
            _ => return (!OTHER_MODELS.contains(&module)).then(|| stored.to_owned()),
        }
    }
    if module == "mtp" && spec.storage().prediction_layers > 0 {
        return None;
    }
    if module == "layers"
        && let Some(layer) = rest.split('.').next().and_then(|layer| layer.parse::<usize>().ok())
    {
        // Multi-token prediction layers are numbered after the last layer.
        let past_last = layer.checked_sub(spec.layers().len());
        let is_prediction_layer = past_last.is_some_and(|past| past < spec.storage().prediction_layers);
        if is_prediction_layer || is_unused_indexer(spec, layer, rest) {
            return None;
        }
    }
    Some(stored.to_owned())
}

/// Whether `name` belongs to the indexer of a layer that reuses another's selection. Some checkpoints keep those.
pub(crate) fn is_unused_indexer(spec: &ModelSpec, layer: usize, name: &str) -> bool {
    let latent = spec.layers().get(layer).and_then(LayerSpec::latent);
    latent.is_some_and(|latent| latent.selection_from.is_some()) && name.contains("indexer")
}

/// Whether `name`, of a safetensors or GGUF file, would compute the keys or values of a layer that shares another's.
/// Some checkpoints keep those tensors.
pub(crate) fn is_unused_key_or_value(spec: &ModelSpec, layer: usize, name: &str) -> bool {
    let is_shared = spec.layers().get(layer).and_then(LayerSpec::kv_from).is_some();
    is_shared && ["self_attn.k_", "self_attn.v_", "attn_k", "attn_v"].iter().any(|start| name.starts_with(*start))
}

/// The embedding table, `[vocab_size, hidden_size]`.
pub(crate) fn embedding_table(spec: &ModelSpec) -> TensorSpec {
    TensorSpec::new(EMBED, &[spec.vocab_size(), spec.hidden_size()])
}

impl ModelSpec {
    /// All routed experts in ascending order.
    pub fn experts(&self) -> impl Iterator<Item = ExpertId> + use<> {
        let per_layer = self.num_experts() as u16;
        let layers: Vec<u16> = self.sparse_layers().map(|layer| layer as u16).collect();
        layers.into_iter().flat_map(move |layer| (0..per_layer).map(move |index| ExpertId { layer, index }))
    }

    /// Whether the model has this routed expert.
    pub fn has_expert(&self, id: ExpertId) -> bool {
        self.is_sparse(usize::from(id.layer)) && usize::from(id.index) < self.num_experts()
    }
}

/// The tensors that another tensor consists of, in order; generated lazily.
pub(crate) type Pieces<'a> = Box<dyn Iterator<Item = TensorSpec> + 'a>;

/// Every fused tensor in which a checkpoint may store a layer's experts and router.
pub(crate) fn fused(spec: &ModelSpec, layer: usize) -> impl Iterator<Item = (TensorSpec, Pieces<'_>)> {
    let Spelling { published, fused, .. } = spec.family().spelling();
    published.iter().chain(*fused).flat_map(move |spelling| fused_as(spec, layer, *spelling))
}

/// The fused tensors of a family that is published with them, each with its pieces in order; none for other families,
/// and none for a GGUF file, whose gate and up projections may differ in type.
pub fn published_fused(spec: &ModelSpec) -> impl Iterator<Item = (TensorSpec, impl Iterator<Item = TensorSpec>)> {
    let published = spec.family().spelling().published.filter(|_| !spec.is_gguf());
    let experts = published
        .into_iter()
        .flat_map(move |names| spec.sparse_layers().flat_map(move |layer| fused_as(spec, layer, names)));
    experts.chain(fused_trunk(spec))
}

/// The tensors outside the routed experts that safetensors checkpoints store whole, each with its pieces in order.
pub(crate) fn fused_trunk(spec: &ModelSpec) -> Vec<(TensorSpec, Pieces<'_>)> {
    let mut wholes: Vec<(TensorSpec, Pieces<'_>)> = Vec::new();
    if spec.is_gguf() {
        return wholes;
    }
    if let Some([gate_and_up, down]) = spec.family().spelling().fused_block {
        for layer in 0..spec.num_hidden_layers() {
            let names = LayerNames::of_family(spec.family(), layer);
            let tensors = layer_tensors(spec, layer);
            for (name, roles) in [(gate_and_up, &[Role::Gate, Role::Up][..]), (down, &[Role::Down][..])] {
                let pieces = tensors.iter().filter(|(role, _)| roles.contains(role));
                wholes.extend(stacked(names.of(name), pieces.map(|(_, piece)| piece.clone()).collect()));
            }
        }
    }
    if spec.per_layer_inputs().is_some() {
        wholes.extend(stacked(format!("{}.weight", tables::PER_LAYER_TABLE), table_shards(spec, 0)));
    }
    wholes
}

/// The matrix `name` that consists of the rows of `pieces`, with those pieces. `None` if there are none.
fn stacked<'a>(name: String, pieces: Vec<TensorSpec>) -> Option<(TensorSpec, Pieces<'a>)> {
    let cols = pieces.first()?.shape[1];
    let rows: usize = pieces.iter().map(|piece| piece.shape[0]).sum();
    Some((TensorSpec::new(name, &[rows, cols]), Box::new(pieces.into_iter()) as Pieces<'a>))
}

/// The fused tensors of a layer's experts and router under the names `spelling`, each with its pieces.
fn fused_as(spec: &ModelSpec, layer: usize, spelling: FusedNames) -> Vec<(TensorSpec, Pieces<'_>)> {
    let names = LayerNames::of_family(spec.family(), layer);
    let expert_count = spec.num_experts();
    let hidden = spec.hidden_size();
    let width = spec.moe_intermediate_size();
    let [gates_and_ups, downs, routers] = spelling.map(|name| names.of(name));
    let id = move |index: usize| ExpertId { layer: layer as u16, index: index as u16 };
    // A fused tensor that stacks the tensors `which` of every expert. `each` is their combined shape per expert.
    let whole = |name: String, each: &[usize], which: Range<usize>| {
        let pieces = (0..expert_count).flat_map(move |index| expert_tensors(spec, id(index))[which.clone()].to_vec());
        (TensorSpec::new(name, &[&[expert_count], each].concat()), Box::new(pieces) as Pieces<'_>)
    };
    let mut wholes = match spec.storage().experts {
        ExpertForm::Separate => {
            // An expert's tensors are gate (if it has one), up and down. Those before down are fused together.
            let down_index = if spec.has_gates() { 2 } else { 1 };
            let row_width = spec.expert_row_width();
            vec![
                whole(gates_and_ups, &[down_index * width, row_width], 0..down_index),
                whole(downs, &[row_width, width], down_index..down_index + 1),
            ]
        }
        ExpertForm::Interleaved | ExpertForm::Transposed | ExpertForm::TransposedHalves => {
            // Each tensor of an expert has its own fused tensor. The `zip` drops the biases if the experts have none.
            let biases = [format!("{gates_and_ups}_bias"), format!("{downs}_bias")];
            let named = [gates_and_ups, downs].into_iter().chain(biases).zip(expert_tensors(spec, id(0)));
            named.enumerate().map(|(at, (name, piece))| whole(name, &piece.shape, at..at + 1)).collect()
        }
    };
    let router = TensorSpec::new(names.router(), &[expert_count, hidden]);
    wholes.push((TensorSpec::new(routers, &[expert_count, hidden]), Box::new(std::iter::once(router))));
    wholes
}

/// The tensors of layer `layer` with their roles, except those of its routed experts.
///
/// # Panics
/// If the model has no such layer.
pub fn layer_tensors(spec: &ModelSpec, layer: usize) -> Vec<(Role, TensorSpec)> {
    layer_tensors_as(spec, layer, spec.storage())
}

/// Like [`layer_tensors`], for a checkpoint with the conventions `storage`.
pub(crate) fn layer_tensors_as(spec: &ModelSpec, layer: usize, storage: Storage) -> Vec<(Role, TensorSpec)> {
    let names = LayerNames::of_family(spec.family(), layer);
    layer::table(&names, &spec.layers()[layer], spec.hidden_size(), spec.vocab_size(), storage)
}

/// Every tensor that does not belong to a routed expert: the embeddings, each layer's, then the head's.
/// N-gram tables, which stay on disk, are not listed.
pub fn trunk_tensors(spec: &ModelSpec) -> Vec<TensorSpec> {
    range_tensors(spec, 0..spec.layers().len())
}

/// The tensors of one routed expert: its matrices, then their biases if it has any. The matrices are gate, up and down,
/// except in the safetensors of gpt-oss and Qwen3-VL, where gate and up are fused, and in ungated experts.
pub fn expert_tensors(spec: &ModelSpec, id: ExpertId) -> Vec<TensorSpec> {
    let layer = usize::from(id.layer);
    let names = LayerNames::of_family(spec.family(), layer);
    let hidden = spec.hidden_size();
    let width = spec.moe_intermediate_size();
    let has_biases = spec.layers().get(layer).and_then(LayerSpec::experts).is_some_and(|experts| experts.biases);
    let [gate_up_shape, down_shape] = match spec.storage().experts {
        ExpertForm::Separate => {
            let matrices = names.routed(id.index, spec.expert_row_width(), width);
            let bias =
                |matrix: &TensorSpec| TensorSpec::new(matrix.name.replace(".weight", ".bias"), &matrix.shape[..1]);
            let biases: Vec<_> = matrices.iter().filter(|_| has_biases).map(bias).collect();
            let absent_gates = usize::from(!spec.has_gates());
            return matrices.into_iter().skip(absent_gates).chain(biases).collect();
        }
        ExpertForm::Interleaved => [[2 * width, hidden], [hidden, width]],
        ExpertForm::Transposed | ExpertForm::TransposedHalves => [[hidden, 2 * width], [width, hidden]],
    };
    let tensor = |name, shape: &[usize]| TensorSpec::new(names.of(&format!("mlp.experts.{}.{name}", id.index)), shape);
    let mut tensors = vec![tensor("gate_up_proj", &gate_up_shape), tensor("down_proj", &down_shape)];
    if has_biases {
        tensors.extend([tensor("gate_up_proj_bias", &[2 * width]), tensor("down_proj_bias", &[hidden])]);
    }
    tensors
}

/// The tensors needed to run `layers`, except those of routed experts. A range that starts the model needs the
/// embedding table. One that ends it needs the final norm and the output head, which is the embedding table if the two
/// are tied.
///
/// # Panics
/// If the range extends past the last layer.
pub fn range_tensors(spec: &ModelSpec, layers: Range<usize>) -> Vec<TensorSpec> {
    let is_last = layers.end == spec.layers().len();
    let mut tensors = Vec::new();
    if layers.start == 0 || (is_last && spec.tie_word_embeddings()) {
        tensors.push(embedding_table(spec));
    }
    tensors.extend(layers.flat_map(|layer| layer_tensors(spec, layer)).map(|(_, tensor)| tensor));
    if is_last {
        tensors.extend(head_tensors(spec));
    }
    tensors
}

/// Maps a tensor's `name` in a part to its name in an exported checkpoint.
pub fn exported_name(spec: &ModelSpec, name: &str) -> String {
    let family = spec.family();
    let is_as_published = !spec.is_gguf() && spec.is_wrapped == family.is_multimodal();
    match family.spelling().export {
        Some(export) if is_as_published => export(name),
        _ => name.to_owned(),
    }
}
