//! The sizes that hold for a whole model. Their accessors are named as in `config.json`, following Qwen where families
//! differ.

use super::{LayerSpec, ModelSpec, common::Common};
use crate::matrix::DType;

#[derive(Debug, PartialEq)]
pub(super) struct Sizes {
    pub vocab_size: usize,
    pub hidden_size: usize,
    pub context: usize,
    pub tie_word_embeddings: bool,
    pub eos_token_id: Vec<u32>,
    pub dtype: DType,
    /// For each layer, whether it has routed experts. All such layers agree on the sizes below.
    pub is_sparse: Vec<bool>,
    pub experts: usize,
    pub top_k: usize,
    pub expert_width: usize,
    pub shared_width: Option<usize>,
}

impl Sizes {
    pub fn of(common: &Common, layers: &[LayerSpec]) -> Self {
        let experts = layers.iter().find_map(LayerSpec::experts);
        Self {
            vocab_size: common.vocab_size,
            hidden_size: common.hidden_size,
            context: common.context,
            tie_word_embeddings: common.tie_word_embeddings,
            eos_token_id: common.eos_token_id.clone(),
            dtype: common.dtype,
            is_sparse: layers.iter().map(|layer| layer.experts().is_some()).collect(),
            experts: experts.map_or(0, |experts| experts.count),
            top_k: experts.map_or(0, |experts| experts.router.top_k),
            expert_width: experts.map_or(0, |experts| experts.width),
            shared_width: experts.and_then(|experts| experts.shared_width),
        }
    }
}

impl ModelSpec {
    pub fn vocab_size(&self) -> usize {
        self.sizes.vocab_size
    }

    pub fn hidden_size(&self) -> usize {
        self.sizes.hidden_size
    }

    /// The number of layers, without an appended MTP layer.
    pub fn num_hidden_layers(&self) -> usize {
        self.sizes.is_sparse.len()
    }

    /// The context length in tokens, after any YaRN extension.
    pub fn max_position_embeddings(&self) -> usize {
        self.sizes.context
    }

    pub fn tie_word_embeddings(&self) -> bool {
        self.sizes.tie_word_embeddings
    }

    /// The EOS tokens in `config.json`.
    pub fn eos_token_id(&self) -> &[u32] {
        &self.sizes.eos_token_id
    }

    /// The element type according to the checkpoint.
    pub fn dtype(&self) -> DType {
        self.sizes.dtype
    }

    /// The routed experts of a sparse layer; 0 in a dense model.
    pub fn num_experts(&self) -> usize {
        self.sizes.experts
    }

    /// 0 in a dense model.
    pub fn num_experts_per_tok(&self) -> usize {
        self.sizes.top_k
    }

    /// The width of a routed expert; 0 in a dense model.
    pub fn moe_intermediate_size(&self) -> usize {
        self.sizes.expert_width
    }

    /// The width of the shared expert, if there is one.
    pub fn shared_expert_intermediate_size(&self) -> Option<usize> {
        self.sizes.shared_width
    }

    /// Whether `layer` exists and has routed experts.
    pub fn is_sparse(&self, layer: usize) -> bool {
        self.sizes.is_sparse.get(layer) == Some(&true)
    }

    /// The layers with routed experts, ascending.
    pub fn sparse_layers(&self) -> impl DoubleEndedIterator<Item = usize> + '_ {
        (0..self.num_hidden_layers()).filter(|layer| self.is_sparse(*layer))
    }
}
