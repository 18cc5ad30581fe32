//! The tensors of a model's first multi-token prediction (MTP) layer.
//!
//! The layer is described as one more layer of the model, with a final norm of its own, so the code for ordinary layers
//! reads it. It is optional: it is in none of the model's parts, and a checkpoint whose MTP layer is unusable still
//! opens.

use crate::{
    config::ModelSpec,
    error::LoadError,
    layer_weights::norm,
    layout::{self, ExpertId, TensorSpec},
    slices::Weight,
    tensors::Tensors,
};

/// The name of the part that holds the layer with all its experts.
pub const MTP_PART: &str = "mtp";

const EMBEDDING_NORM: &str = "model.enorm.weight";
const HIDDEN_NORM: &str = "model.hnorm.weight";
const PROJECTION: &str = "model.eh_proj.weight";

/// The MTP tensors outside its decoder layer. Each has four names: in coel, in DeepSeek and GLM, in Qwen, and in GGUF.
const NAMES: [[&str; 4]; 4] = [
    [PROJECTION, "eh_proj.weight", "fc.weight", "nextn.eh_proj.weight"],
    [EMBEDDING_NORM, "enorm.weight", "pre_fc_norm_embedding.weight", "nextn.enorm.weight"],
    [HIDDEN_NORM, "hnorm.weight", "pre_fc_norm_hidden.weight", "nextn.hnorm.weight"],
    [layout::NORM, "shared_head.norm.weight", "norm.weight", "nextn.shared_head_norm.weight"],
];

/// The MTP layer that checkpoints of a model may have.
#[derive(Clone, Debug)]
pub struct MtpSpec {
    /// The model with the layer appended. Its [`num_hidden_layers`](ModelSpec::num_hidden_layers) does not count the layer.
    pub extended: ModelSpec,
    /// The layer's index in `extended`.
    pub layer: usize,
}

impl MtpSpec {
    /// `None` for a family without MTP.
    pub fn of(model: &ModelSpec) -> Option<Self> {
        Some(Self { extended: model.with_mtp_layer()?, layer: model.layers().len() })
    }

    pub fn experts(&self) -> impl Iterator<Item = ExpertId> {
        (0..self.extended.num_experts()).map(|index| ExpertId { layer: self.layer as u16, index: index as u16 })
    }

    /// The norms of the embedding and of the hidden row, and the matrix that projects both to the layer's input.
    pub fn input(&self, tensors: &Tensors) -> Result<([Vec<f32>; 2], Weight), LoadError> {
        let spec = &self.extended;
        let d = self.extended.hidden_size();
        let norms = [norm(spec, EMBEDDING_NORM, tensors)?, norm(spec, HIDDEN_NORM, tensors)?];
        Ok((norms, tensors.weight(PROJECTION, [d, 2 * d])?))
    }

    /// The tensors of [`NAMES`] with their GGUF names, the projection first.
    pub(crate) fn outer_tensors(&self) -> [(String, TensorSpec); 4] {
        let d = self.extended.hidden_size();
        NAMES.map(|[name, .., gguf]| {
            let shape = if name == PROJECTION { vec![d, 2 * d] } else { vec![d] };
            (format!("blk.{}.{gguf}", self.layer), TensorSpec { name: name.into(), shape })
        })
    }

    pub(crate) fn tensors(&self) -> impl Iterator<Item = TensorSpec> {
        let layer = layout::layer_tensors(&self.extended, self.layer).into_iter().map(|(_, tensor)| tensor);
        let experts = self.experts().flat_map(|id| layout::expert_tensors(&self.extended, id));
        self.outer_tensors().into_iter().map(|(_, tensor)| tensor).chain(layer).chain(experts)
    }

    /// coel's name for a safetensors tensor, if it belongs to the MTP layer.
    pub(crate) fn canonical(&self, stored: &str) -> Option<String> {
        let own = format!("layers.{}.", self.layer);
        let inner = stored.strip_prefix("model.").unwrap_or(stored);
        let rest = [own.as_str(), "mtp.layers.0.", "mtp."].into_iter().find_map(|prefix| inner.strip_prefix(prefix))?;
        // Match by prefix, because an FP8 matrix's scales have the matrix's name plus a suffix.
        let outer = NAMES.iter().find_map(|[name, deepseek, qwen, _]| {
            let suffix = rest.strip_prefix(deepseek).or(rest.strip_prefix(qwen))?;
            Some(format!("{name}{suffix}"))
        });
        Some(outer.unwrap_or_else(|| format!("model.{own}{rest}")))
    }

    /// Merges the layer's tensors from all shards of a checkpoint and validates them. Copies of the embeddings and the
    /// head are left out.
    pub(crate) fn gather(&self, shards: Vec<Result<Tensors, LoadError>>) -> Result<Option<Tensors>, LoadError> {
        let mut tensors = Tensors::merge(shards.into_iter().collect::<Result<Vec<_>, _>>()?)?;
        if tensors.get(PROJECTION).is_none() {
            return Ok(None);
        }
        for (whole, pieces) in layout::fused(&self.extended, self.layer) {
            tensors.cut(&whole, pieces)?;
        }
        let expected: Vec<_> = self.tensors().collect();
        for TensorSpec { name, shape } in &expected {
            tensors.check(name, tensors.get(name).ok_or_else(|| tensors.missing(name))?, shape)?;
            tensors.check_scales(name, self.extended.fp8_block())?;
        }
        Ok(Some(tensors.select(expected.iter().map(|tensor| tensor.name.as_str()))))
    }
}

/// Returns the layer's tensors, or logs the error as a warning.
pub(crate) fn usable(found: Result<Option<Tensors>, LoadError>) -> Option<Tensors> {
    found.inspect_err(|error| tracing::warn!("ignoring the multi-token prediction layer: {error}")).ok()?
}

/// One of the stored `names` that follows a model's `layers` but is not part of an MTP layer. Metadata may announce MTP
/// layers wrongly, so the first of them must have a tensor that ordinary layers lack.
pub(crate) fn stray_tensor<'a>(names: impl Iterator<Item = &'a String>, layers: usize) -> Option<&'a String> {
    const MODULES: [&str; 5] = ["nextn", "eh_proj", "enorm", "hnorm", "shared_head"];
    let parse = |name: &'a String| {
        let inner = ["blk.", "model.layers.", "model.language_model.layers.", "layers."]
            .into_iter()
            .find_map(|prefix| name.strip_prefix(prefix))?;
        let mut words = inner.split('.');
        let layer = words.next()?.parse::<usize>().ok()?;
        let is_ordinary = !MODULES.contains(&words.next()?);
        Some((layer, is_ordinary, name))
    };
    // The minimum is in the first extra layer, and is an MTP tensor if that layer has one.
    let (_, is_ordinary, name) = names.filter_map(parse).filter(|(layer, ..)| *layer >= layers).min()?;
    is_ordinary.then_some(name)
}
