//! The weights of a range of layers, except routed experts, on a device.
//!
//! A [`Trunk`] has every tensor that its layers' specs imply, in the right shape, and no others. The embedding table
//! stays on the host and is read row by row, and n-gram tables stay on disk.

use std::{collections::BTreeSet, io, ops::Range};

use coel_common::router::Selector;
use coel_kernels::{DynKernels, Gated};
use coel_weights::{
    config::ModelSpec,
    error::LoadError,
    layer_weights,
    layout::{
        ExpertId, TensorSpec,
        tables::table_shards,
        {self},
    },
    memory::ReadError,
    slices::{Precision, Weight},
    tensors::Tensors,
};

use super::{
    blocks::{Blocks, Fused, Interpreted, SharedExpert},
    embedding::Embedding,
    ngrams::NgramTables,
    shares::product::MatrixCatalog,
};

/// The weights of a range of layers, excluding routed experts.
pub struct Trunk {
    pub(crate) spec: ModelSpec,
    range: Range<usize>,
    /// Set if the range starts the model.
    pub(crate) embed: Option<Embedding>,
    pub(super) tables: NgramTables,
    pub(crate) blocks: Box<dyn Blocks>,
    /// The expert selector of each layer in the range; `None` for a dense layer.
    selectors: Vec<Option<Selector>>,
    precision: Precision,
    bytes: u64,
}

impl Trunk {
    /// Takes the trunk from `tensors`, which must hold it and nothing else.
    pub fn load(kernels: &dyn DynKernels, spec: &ModelSpec, tensors: &Tensors) -> Result<Self, LoadError> {
        Self::load_range(kernels, spec, 0..spec.layers().len(), tensors)
    }

    /// Loads the layers in `range`. `tensors` must hold their [`range_tensors`](layout::range_tensors), their n-gram
    /// tables and nothing else.
    pub(crate) fn load_range(
        kernels: &dyn DynKernels,
        spec: &ModelSpec,
        range: Range<usize>,
        tensors: &Tensors,
    ) -> Result<Self, LoadError> {
        let refuse = |why: String| {
            Err(LoadError::Io { file: "config.json".into(), source: io::Error::new(io::ErrorKind::InvalidInput, why) })
        };
        let layers = spec.layers().len();
        if range.is_empty() || range.end > layers {
            return refuse(format!("{range:?} is not a range of the model's {layers} layers"));
        }
        if !spec.can_cut_before(range.start) {
            let why = format!(
                "a stage cannot start at layer {}, which reuses an earlier layer's indexer or cache",
                range.start
            );
            return refuse(why);
        }
        refuse_unused(tensors, &needed_tensors(spec, range.clone()))?;
        let embed = (range.start == 0).then(|| tensors.weight(layout::EMBED, [spec.vocab_size(), spec.hidden_size()]));
        let embed = embed.transpose()?.map(Embedding::InMemory);
        let blocks: Box<dyn Blocks> = match kernels.interpreter() {
            Some(interpreter) => Box::new(Interpreted::new(interpreter.load(spec, range.clone(), tensors)?, spec)),
            None => Box::new(Fused::load(kernels, spec, range.clone(), tensors)?),
        };
        let selectors = range.clone().map(|layer| Selector::read(spec, layer, tensors)).collect::<Result<_, _>>()?;
        let tables = NgramTables::open(spec, range.clone(), tensors)?;
        let precision = tensors.precision();
        let bytes = tensors.data_bytes();
        Ok(Self { spec: spec.clone(), range, embed, tables, blocks, selectors, precision, bytes })
    }

    /// The layers that are loaded.
    pub(crate) fn range(&self) -> Range<usize> {
        self.range.clone()
    }

    /// Whether the range has the model's last layer, and so computes logits.
    pub(crate) fn has_head(&self) -> bool {
        self.range.end == self.spec.layers().len()
    }

    /// Switches to reading embeddings from disk, unless the table is also this trunk's output head. Returns whether
    /// they are on disk.
    pub(crate) fn embed_from_disk(&mut self) -> Result<bool, ReadError> {
        let is_head = self.spec.tie_word_embeddings() && self.has_head();
        if !is_head && let Some(Embedding::InMemory(weight)) = &self.embed {
            let bytes = weight.bytes() as u64;
            self.embed = Some(Embedding::on_disk(weight)?);
            self.bytes -= bytes;
        }
        Ok(matches!(self.embed, Some(Embedding::OnDisk(_))))
    }

    /// Bytes of the tensors as stored.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn precision(&self) -> Precision {
        self.precision
    }

    /// Set if helpers may share its matmuls.
    pub(crate) fn catalog(&self) -> Option<&MatrixCatalog> {
        self.blocks.fused()?.catalog()
    }

    /// The precision and size in bytes of a layer's shared expert.
    pub(crate) fn shared_expert(&self, layer: u16) -> Option<(Precision, u64)> {
        self.shared(layer.into()).map(|shared| (self.precision, shared.bytes))
    }

    /// A layer's shared expert, if it runs together with the routed ones.
    pub(super) fn shared(&self, layer: usize) -> Option<&SharedExpert> {
        self.blocks.fused()?.shared(layer)
    }

    /// The expert selector of `layer`, which must have experts.
    pub(super) fn selector(&self, layer: usize) -> &Selector {
        self.selectors[layer - self.range.start].as_ref().expect("a layer with experts")
    }
}

/// The tensors from which a trunk of `layers` is loaded.
pub(crate) fn needed_tensors(spec: &ModelSpec, layers: Range<usize>) -> Vec<TensorSpec> {
    let tables = layers.clone().flat_map(|layer| table_shards(spec, layer));
    layout::range_tensors(spec, layers).into_iter().chain(tables).collect()
}

/// Takes the weights of expert `id` from `tensors`, which must hold that expert and nothing else. Weights are copied
/// only if their stored layout differs from the kernels'.
pub fn expert_weights(spec: &ModelSpec, id: ExpertId, tensors: &Tensors) -> Result<Gated<Weight>, LoadError> {
    refuse_unused(tensors, &layout::expert_tensors(spec, id))?;
    let [gate, up, down] = layer_weights::expert(spec, id, tensors)?;
    if !up.is_mapped() {
        // The weights were copied, so release the source pages, which would otherwise stay resident too.
        tensors.release();
    }
    Ok(Gated { gate, up, down })
}

pub(crate) fn refuse_unused(tensors: &Tensors, specs: &[TensorSpec]) -> Result<(), LoadError> {
    let names: BTreeSet<&str> = specs.iter().map(|spec| spec.name.as_str()).collect();
    match tensors.iter().find(|(name, _)| !names.contains(name)) {
        None => Ok(()),
        Some((name, view)) => {
            let file = tensors.sources()[view.source].clone();
            Err(LoadError::Unused { file, tensor: name.to_owned() })
        }
    }
}
