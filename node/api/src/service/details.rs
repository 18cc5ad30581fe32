//! A model's load state, shape and capabilities, as clients see them.

use coel_model::text::chat::{Conversation, Message};
use coel_model::text::model::TextModel;
use coel_model::text::sampling::SamplingPreferences;
use coel_weights::config::ModelSpec;
use coel_weights::layout::tables::table_shards;
use coel_weights::layout::trunk_tensors;
use serde::Serialize;

/// The fill-in-the-middle tokens (prefix, suffix, middle) of Qwen, of StarCoder and Granite, and of DeepSeek.
const INFILL_MARKERS: [[&str; 3]; 3] = [
    ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"],
    ["<fim_prefix>", "<fim_suffix>", "<fim_middle>"],
    ["<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>"],
];

/// Whether a registered model is in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ModelState {
    /// Not in memory. A request triggers a load.
    Unloaded,
    /// Requests wait until it is loaded.
    Loading,
    /// In memory and serving requests.
    Loaded,
    /// Running requests finish, and new ones wait for the next load.
    Unloading,
}

/// The shape, size and abilities of a model.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ModelDetails {
    /// The architecture in lower case, such as `qwen3moe`.
    pub family: String,
    /// Whether it was imported from a GGUF file.
    pub is_gguf: bool,
    /// The type of its weights as imported, such as `BF16` or `Q4_K_M`.
    pub weight_type: String,
    /// The number of weights.
    pub parameters: u64,
    /// The number of layers.
    pub layers: usize,
    /// The width of the residual stream.
    pub hidden_size: usize,
    /// The context that it was trained for, in tokens.
    pub context_tokens: usize,
    /// Routed experts in a layer; 0 for a dense model.
    pub experts: usize,
    /// Routed experts that a token uses in a layer.
    pub experts_per_token: usize,
    /// Sampling defaults from `generation_config.json`.
    pub sampling: SamplingPreferences,
    /// The stop strings of a request that has none.
    pub stop: Vec<String>,
    /// The token limit of a request that has none.
    pub max_tokens: Option<usize>,
    /// Whether it has a chat template.
    pub chats: bool,
    /// Whether its chat template starts reasoning, or has a switch or a level for it.
    pub reasons: bool,
    /// For fill-in-the-middle: the tokens before the prefix, the suffix and the middle.
    pub infill: Option<[&'static str; 3]>,
    /// Bytes of its weights as imported.
    pub size_bytes: u64,
    /// Bytes of memory that it uses on this node now.
    pub memory_bytes: u64,
    /// The part of `memory_bytes` that is on a GPU.
    pub gpu_memory_bytes: u64,
}

impl ModelDetails {
    /// Reads the details from a model's configuration and text files. The byte counts are left at 0.
    pub fn new(spec: &ModelSpec, text: &TextModel) -> Self {
        let name = spec.family().name();
        // The lookup comes first, so that describing a model does not build its tables for encoding.
        let is_token = |marker: &&str| {
            text.tokenizer.token_named(marker).is_some()
                && text.tokenizer.encode(marker, false).is_ok_and(|tokens| tokens.len() == 1)
        };
        let reasons = supports_reasoning(text);
        Self {
            family: name.split_once("For").map_or(name, |(family, _)| family).to_lowercase(),
            is_gguf: spec.is_gguf(),
            weight_type: spec.quantization().map_or_else(|| format!("{:?}", spec.dtype()).to_uppercase(), Into::into),
            parameters: parameters(spec),
            layers: spec.layers().len(),
            hidden_size: spec.hidden_size(),
            context_tokens: spec.max_position_embeddings(),
            experts: spec.num_experts(),
            experts_per_token: spec.num_experts_per_tok(),
            sampling: text.sampling,
            stop: text.defaults.stop.clone(),
            max_tokens: text.defaults.max_tokens,
            chats: text.chat.is_present(),
            reasons,
            infill: INFILL_MARKERS.into_iter().find(|markers| markers.iter().all(is_token)),
            ..Self::default()
        }
    }
}

/// Whether the chat template renders differently with reasoning on and off, or opens the reasoning itself.
fn supports_reasoning(text: &TextModel) -> bool {
    let on = trial_prompt(text, Some(true), Some("high"));
    let off = trial_prompt(text, Some(false), Some("low"));
    on != off || on.is_some_and(|prompt| prompt.trim_end().ends_with("<think>"))
}

/// The prompt of a short chat with these reasoning settings.
pub(super) fn trial_prompt(text: &TextModel, is_on: Option<bool>, effort: Option<&str>) -> Option<String> {
    let mut chat = Conversation::from(vec![Message::user("Hi")]);
    if let Some(is_on) = is_on {
        chat.variables.extend(["enable_thinking", "thinking"].map(|switch| (switch.to_owned(), is_on.into())));
    }
    if let Some(effort) = effort {
        chat.variables.insert("reasoning_effort".into(), effort.into());
    }
    // Remove digits, because a template may insert the current time, which would make two renderings differ.
    text.render(&chat).ok().map(|prompt| prompt.replace(char::is_numeric, ""))
}

/// The number of weights: those of the trunk, of n-gram tables and of all routed experts.
fn parameters(spec: &ModelSpec) -> u64 {
    let tables = (0..spec.layers().len()).flat_map(|layer| table_shards(spec, layer));
    let trunk: usize = tables.chain(trunk_tensors(spec)).map(|tensor| tensor.shape.iter().product::<usize>()).sum();
    let sparse_layers = spec.layers().iter().filter(|layer| layer.experts().is_some()).count();
    trunk as u64 + (sparse_layers * spec.num_experts()) as u64 * spec.expert_weights()
}

#[cfg(test)]
mod tests {
    use coel_weights::parts::part_kinds;

    use super::*;

    #[test]
    fn the_parameter_count_includes_ngram_tables() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../model/tests/families/qwen4-exp/config.json");
        let spec = ModelSpec::parse(&std::fs::read_to_string(path).unwrap()).unwrap();
        let tensors = part_kinds(&spec).into_iter().flat_map(|(_, tensors)| tensors);
        let stored: usize = tensors.map(|tensor| tensor.shape.iter().product::<usize>()).sum();
        assert_eq!(parameters(&spec), stored as u64);
    }
}
