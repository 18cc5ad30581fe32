//! A tower's configuration from the header of an mmproj file, or of an Ollama file that has the tower beside the
//! language model. Sizes that some writers omit or misstate are taken from the tensors.

use coel_weights::gguf::{Header, Metadata};

use super::{
    config::{Family, GEMMA_TOKENS, QWEN_PIXELS, TowerConfig},
    error::{Mismatch, TowerConfigError},
    names::{Names, POSITIONS, STANDARDIZATION},
};
use crate::{Role, Spec};

/// Metadata, and the prefix of the keys to read.
struct Keys<'a> {
    metadata: &'a Metadata,
    prefix: String,
}

impl Keys<'_> {
    /// The full name of the first of `keys` that is set. If none is, the full name of `keys[0]`.
    fn name(&self, keys: &[&str]) -> String {
        let full_name = |key: &str| format!("{}.{key}", self.prefix);
        for key in keys {
            let name = full_name(key);
            if self.metadata.get(&name).is_some() {
                return name;
            }
        }
        full_name(keys[0])
    }

    /// Treats 0 as missing, because Ollama writes 0 for a size that its source lacks.
    fn size(&self, keys: &[&str], default: Option<usize>) -> Result<usize, TowerConfigError> {
        let key = self.name(keys);
        let value = self.metadata.get_integer(&key).map_err(TowerConfigError::Metadata)?;
        let value = value.and_then(|value| usize::try_from(value).ok()).filter(|value| *value > 0);
        value.or(default).ok_or(TowerConfigError::MissingSize { key })
    }

    fn list(&self, keys: &[&str]) -> Result<Vec<usize>, TowerConfigError> {
        let key = self.name(keys);
        let values = self.metadata.get_integers(&key).map_err(TowerConfigError::Metadata)?;
        let values = values.unwrap_or_default().into_iter().map(usize::try_from);
        values.collect::<Result<_, _>>().map_err(|_| TowerConfigError::NegativeValue { key })
    }

    fn float(&self, key: &str, default: f32) -> Result<f32, TowerConfigError> {
        Ok(self.metadata.get_float(&self.name(&[key])).map_err(TowerConfigError::Metadata)?.unwrap_or(default))
    }

    fn channels(&self, key: &str, default: [f32; 3]) -> Result<[f32; 3], TowerConfigError> {
        let values = self.metadata.get_floats(&self.name(&[key])).map_err(TowerConfigError::Metadata)?;
        Ok(values.and_then(|values| values.first_chunk().copied()).unwrap_or(default))
    }
}

fn string<'a>(metadata: &'a Metadata, key: &str) -> Result<Option<&'a str>, TowerConfigError> {
    metadata.get_string(key).map_err(TowerConfigError::Metadata)
}

impl TowerConfig {
    /// The tower in the file with the header `tower`, for the language model whose untranslated metadata is `model`.
    /// `None` if the file has no vision tensors. A tower that was made for another model is an error.
    pub fn from_gguf(tower: &Header, model: &Metadata) -> Result<Option<Self>, TowerConfigError> {
        if !tower.tensors.iter().any(|tensor| tensor.name.starts_with("v.")) {
            return Ok(None);
        }
        let architecture = string(model, "general.architecture")?.unwrap_or_default();
        let container = string(&tower.metadata, "general.architecture")?.unwrap_or("clip");
        let text = Keys { metadata: model, prefix: architecture.into() };
        let vision = Keys { metadata: &tower.metadata, prefix: format!("{container}.vision") };
        let shape_of =
            |name: &str| tower.tensors.iter().find(|tensor| tensor.name == name).map(|tensor| tensor.shape.clone());
        let names = Names::new(&shape_of);
        let family = family(architecture, &vision, &names)?;
        if architecture == "gemma4" && text.size(&["embedding_length_per_layer_input"], Some(0))? > 0 {
            return Err(TowerConfigError::ModelType("gemma4 with per-layer embeddings".into()));
        }

        let width = vision.size(&["embedding_length"], None)?;
        let rows = |name: String| names.values(&name).map(|values| values / width);
        let mlp_width = rows(names.layer(0, Role::Up) + ".weight")?;
        let layers = vision.size(&["block_count"], None)?;
        let heads = vision.size(&["attention.head_count"], None)?;
        let eps = vision.float("attention.layer_norm_epsilon", 1e-6)?;
        let sizes = Spec { eps, ..Spec::plain(layers, width, heads, mlp_width) };
        let output = text.size(&["embedding_length"], None)?;
        let mut config = Self::new(family, sizes, vision.size(&["patch_size"], None)?, output);
        config.merge = vision.size(&["spatial_merge_size", "projector.scale_factor"], Some(config.merge))?;
        config.rope_theta = vision.float("rope.freq_base", config.rope_theta)?;
        let positions = rows(names.tensor(POSITIONS))?;
        if let Family::Gemma { .. } = config.family {
            // No key records the mask. Only the models with per-layer embeddings, whose towers are refused, are causal.
            config.is_bidirectional = true;
            // There is a table for each of the two axes.
            config.positions = positions / 2;
            config.spec.head_size = rows(names.layer(0, Role::Query) + ".weight")? / heads;
            config.spec.kv_heads = rows(names.layer(0, Role::Key) + ".weight")? / config.spec.head_size.max(1);
        } else {
            config.positions = positions.isqrt();
            config.mean = vision.channels("image_mean", config.mean)?;
            config.std = vision.channels("image_std", config.std)?;
        }
        let is_vl = architecture.starts_with("qwen3vl");
        if let Family::Qwen { .. } = config.family {
            let sections = text.list(&["rope.dimension_sections", "rope.mrope_section", "mrope_sections"])?;
            let default_sections = if is_vl { [24, 20, 20] } else { [11, 11, 10] };
            config.mrope = Some(sections.first_chunk().copied().unwrap_or(default_sections));
            // A file lists the deepstack layers either as one flag per layer or by index.
            let flags = vision.list(&["is_deepstack_layers"])?;
            config.taps = vision.list(&["deepstack_visual_indexes"])?;
            config.taps.extend((0..flags.len()).filter(|layer| flags[*layer] != 0));
        }

        // Check that the tower was made for this language model.
        let taps = config.taps.len();
        let expected_taps = text.size(&["n_deepstack_layers"], Some(if is_vl { taps } else { 0 }))?;
        let projected = vision.size(&["projection_dim"], Some(output))?;
        let placeholder = config.placeholder();
        let vocabulary = || model.get_strings("tokenizer.ggml.tokens").map_err(TowerConfigError::Metadata);
        let mismatch = if projected != output {
            Mismatch::Width { tower: projected, model: output }
        } else if taps != expected_taps {
            Mismatch::Deepstack { tower: taps, model: expected_taps }
        } else if vocabulary()?.is_some_and(|tokens| tokens.iter().all(|token| token != placeholder)) {
            Mismatch::Placeholder(placeholder)
        } else {
            return config.validated().map(Some);
        };
        Err(TowerConfigError::OtherModel(mismatch))
    }
}

fn family(architecture: &str, vision: &Keys<'_>, names: &Names<'_>) -> Result<Family, TowerConfigError> {
    let projector =
        string(vision.metadata, "clip.vision.projector_type")?.or(string(vision.metadata, "clip.projector_type")?);
    match (architecture, projector) {
        ("qwen3vl" | "qwen3vlmoe" | "qwen35" | "qwen35moe" | "qwen4exp", None | Some("qwen3vl_merger")) => {
            Ok(Family::Qwen {
                frames: vision.size(&["temporal_patch_size"], Some(2))?,
                pixels_min: vision.size(&["image_min_pixels", "shortest_edge"], Some(QWEN_PIXELS[0]))?,
                pixels_max: vision.size(&["image_max_pixels", "longest_edge"], Some(QWEN_PIXELS[1]))?,
            })
        }
        ("llama", Some("idefics3")) => {
            let tile = vision.size(&["image_size"], None)?;
            let edge = vision.size(&["preproc_image_size"], Some(tile.saturating_mul(4)))?.min(4096);
            Ok(Family::Idefics { edge, tile, is_split: true })
        }
        ("gemma4", None | Some("gemma4v")) => {
            let unsupported = ["v.clamp_data", "v.blk.0.attn_q.input_min", "v.blk.0.out_scale.weight"];
            if let Some(name) = unsupported.into_iter().find(|name| names.has(name)) {
                return Err(TowerConfigError::UnsupportedTensor(name));
            }
            Ok(Family::Gemma { tokens: GEMMA_TOKENS, is_standardized: names.has(&names.tensor(STANDARDIZATION[0])) })
        }
        _ => Err(TowerConfigError::Projector {
            projector: projector.unwrap_or("unknown").into(),
            architecture: architecture.into(),
        }),
    }
}
