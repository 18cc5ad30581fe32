//! The names and shapes of a tower's tensors.
//!
//! Tensors keep the names of their source: transformers, llama.cpp, or Ollama, whose files mix the two. So each module
//! has a list of aliases, and the one that exists is used.

use super::{
    config::{Family, TowerConfig},
    error::TowerConfigError,
};
use crate::Role;

/// The prefixes of all tensors of towers and projectors.
const ROOTS: [&str; 9] = [
    "v.",
    "mm.",
    "model.visual.",
    "visual.",
    "model.language_model.visual.",
    "model.vision_model.",
    "model.connector.",
    "model.vision_tower.",
    "model.embed_vision.",
];
/// The only patch embedding whose inputs have their channels last.
pub(super) const GEMMA_PATCHES: &str = "patch_embedder.input_proj";
pub(super) const PATCHES: &[&str] =
    &["patch_embd", "patch_embed", "patch_embed.proj", "embeddings.patch_embedding", GEMMA_PATCHES];
pub(super) const POSITIONS: &[&str] = &[
    "position_embd.weight",
    "pos_embed.weight",
    "embeddings.position_embedding.weight",
    "patch_embedder.position_embedding_table",
];
pub(super) const STANDARDIZATION: [&[&str]; 2] = [&["std_bias"], &["std_scale"]];

/// Resolves aliases against the tensors of one source.
pub(super) struct Names<'a> {
    shape_of: &'a dyn Fn(&str) -> Option<Vec<usize>>,
    /// The prefix of a layer's tensor names, up to its index.
    layers: String,
    /// Whether `ffn_up` and `ffn_down` have each other's names, as in the first mmproj files of SmolVLM.
    is_swapped: bool,
}

impl<'a> Names<'a> {
    pub fn new(shape_of: &'a dyn Fn(&str) -> Option<Vec<usize>>) -> Self {
        let up = shape_of("v.blk.0.ffn_up.weight");
        let norm = shape_of("v.blk.0.ln1.weight");
        // The real up matrix has the norm's width as its input size.
        let is_swapped = up.zip(norm).is_some_and(|(up, norm)| up.last() != norm.last());
        let mut names = Self { shape_of, layers: String::new(), is_swapped };
        let prefixes =
            ROOTS.iter().flat_map(|root| ["blk", "blocks", "encoder.layers"].map(|list| format!("{root}{list}")));
        // Try each prefix until layer 0 is found. If none fits, fall back to the names of llama.cpp.
        for layers in prefixes {
            names.layers = layers;
            if names.has(&(names.layer(0, Role::Output) + ".weight")) {
                return names;
            }
        }
        Self { layers: "v.blk".into(), ..names }
    }

    pub fn has(&self, name: &str) -> bool {
        (self.shape_of)(name).is_some()
    }

    fn shape(&self, name: &str) -> Result<Vec<usize>, TowerConfigError> {
        (self.shape_of)(name).ok_or_else(|| TowerConfigError::MissingTensor(name.into()))
    }

    /// The number of values of a tensor.
    pub fn values(&self, name: &str) -> Result<usize, TowerConfigError> {
        Ok(self.shape(name)?.into_iter().fold(1, usize::saturating_mul))
    }

    /// The first prefixed alias that names a tensor with `suffix`. If none does, returns the first candidate, so that
    /// an error can name it.
    fn find(&self, prefixes: &[&str], aliases: &[&str], suffix: &str) -> String {
        let mut names = prefixes.iter().flat_map(|prefix| aliases.iter().map(move |alias| format!("{prefix}{alias}")));
        names.find(|name| self.has(&format!("{name}{suffix}"))).unwrap_or_else(|| [prefixes[0], aliases[0]].concat())
    }

    pub fn tensor(&self, aliases: &[&str]) -> String {
        self.find(&ROOTS, aliases, "")
    }

    pub fn module(&self, aliases: &[&str]) -> String {
        self.find(&ROOTS, aliases, ".weight")
    }

    pub fn layer(&self, layer: usize, role: Role) -> String {
        let aliases: &[&str] = match role {
            Role::Qkv => &["attn_qkv", "attn.qkv"],
            Role::Query => &["attn_q", "self_attn.q_proj", "self_attn.q_proj.linear"],
            Role::Key => &["attn_k", "self_attn.k_proj", "self_attn.k_proj.linear"],
            Role::Value => &["attn_v", "self_attn.v_proj", "self_attn.v_proj.linear"],
            Role::Output => &["attn_out", "attn.proj", "self_attn.out_proj", "self_attn.o_proj.linear"],
            Role::QueryNorm => &["attn_q_norm", "self_attn.q_norm"],
            Role::KeyNorm => &["attn_k_norm", "self_attn.k_norm"],
            Role::Gate => &["ffn_gate", "mlp.gate_proj.linear"],
            Role::Up if self.is_swapped => &["ffn_down"],
            Role::Down if self.is_swapped => &["ffn_up"],
            Role::Up => &["ffn_up", "mlp.linear_fc1", "mlp.fc1", "mlp.up_proj.linear"],
            Role::Down => &["ffn_down", "mlp.linear_fc2", "mlp.fc2", "mlp.down_proj.linear"],
            Role::AttentionNorm => &["ln1", "norm1", "layer_norm1", "input_layernorm"],
            Role::MlpNorm => &["ln2", "norm2", "layer_norm2", "pre_feedforward_layernorm"],
            Role::AttentionOutNorm => &["attn_post_norm", "post_attention_layernorm"],
            Role::MlpOutNorm => &["ffn_post_norm", "post_feedforward_layernorm"],
        };
        self.find(&[&format!("{}.{layer}.", self.layers)], aliases, ".weight")
    }

    /// The tensors of the patch embedding. An mmproj file has one for each frame.
    pub fn patch_weights(&self) -> Vec<String> {
        let first = self.module(PATCHES) + ".weight";
        let second = format!("{first}.1");
        if self.has(&second) { vec![first, second] } else { vec![first] }
    }

    /// The norm, the hidden layer and the projection of an output. Output 0 is the embedding; the others are `taps`.
    pub fn merger(&self, output: usize, taps: &[usize]) -> [String; 3] {
        let Some(index) = output.checked_sub(1) else {
            let projection = [
                "merger.linear_fc2",
                "2",
                "modality_projection.proj",
                "model.fc",
                "embedding_projection",
                "input_projection",
            ];
            return [
                self.module(&["post_ln", "merger.norm", "post_layernorm"]),
                self.module(&["merger.linear_fc1", "0"]),
                self.module(&projection),
            ];
        };
        [("norm", "norm"), ("fc1", "linear_fc1"), ("fc2", "linear_fc2")].map(|(short, long)| {
            let [listed, ollama] = ["merger_list", "merger"].map(|list| format!("deepstack_{list}.{index}.{long}"));
            self.module(&[&format!("deepstack.{}.{short}", taps[index]), &listed, &ollama])
        })
    }
}

impl TowerConfig {
    /// Whether a tensor of the source belongs to the tower. `mm.a.` is the projector for audio.
    pub fn needs(&self, tensor: &str) -> bool {
        ROOTS.iter().any(|root| tensor.starts_with(root)) && !tensor.starts_with("mm.a.")
    }

    /// Checks that the source has every tensor in the right shape. It reads no weights.
    pub fn check(&self, shape_of: &dyn Fn(&str) -> Option<Vec<usize>>) -> Result<(), TowerConfigError> {
        let names = Names::new(shape_of);
        let spec = self.spec;
        let width = self.spec.width;
        let merged = self.merged_width();
        let is_gemma = matches!(self.family, Family::Gemma { .. });
        let check_tensor = |name: &str, expected: &[usize]| match names.shape(name)? {
            found if found == expected => Ok(()),
            found => Err(TowerConfigError::Shape { name: name.into(), found, expected: expected.to_vec() }),
        };
        let check_bias =
            |name: &str, size: usize| if is_gemma { Ok(()) } else { check_tensor(&format!("{name}.bias"), &[size]) };
        let check_module = |name: &str, shape: &[usize]| {
            check_tensor(&format!("{name}.weight"), shape).and(check_bias(name, shape[0]))
        };

        let frames = if let Family::Qwen { frames, .. } = self.family { frames } else { 1 };
        let weights = names.patch_weights();
        let side = self.patch;
        let frames_per_tensor = frames.div_ceil(weights.len());
        for name in &weights {
            // Sources group the dimensions differently, so only the number of values must match. If it does not,
            // `check_tensor` reports the shape.
            if names.values(name)? != width * self.patch_values() * frames_per_tensor {
                check_tensor(name, &[width, 3, frames_per_tensor, side, side])?;
            }
        }
        check_bias(&names.module(PATCHES), width)?;
        check_tensor(&names.tensor(POSITIONS), &self.positions_shape())?;

        let roles = spec.modules(names.has(&(names.layer(0, Role::Qkv) + ".weight")));
        for layer in 0..spec.layers {
            roles.iter().try_for_each(|(role, shape)| check_module(&names.layer(layer, *role), shape))?;
        }

        for output in 0..=self.taps.len() {
            let [norm, hidden, projection] = names.merger(output, &self.taps);
            check_tensor(&format!("{projection}.weight"), &[self.output, if is_gemma { width } else { merged }])?;
            if !is_gemma {
                check_module(&norm, &[if output == 0 { width } else { merged }])?;
            }
            if let Family::Qwen { .. } = self.family {
                check_module(&hidden, &[merged, merged]).and(check_bias(&projection, self.output))?;
            }
        }
        if let Family::Gemma { is_standardized: true, .. } = self.family {
            STANDARDIZATION.iter().try_for_each(|aliases| check_tensor(&names.tensor(aliases), &[width]))?;
        }
        Ok(())
    }

    /// Gemma has a table for each axis, and the others one for a square grid.
    pub(super) fn positions_shape(&self) -> Vec<usize> {
        match self.family {
            Family::Gemma { .. } => vec![2, self.positions, self.spec.width],
            _ => vec![self.positions * self.positions, self.spec.width],
        }
    }
}
