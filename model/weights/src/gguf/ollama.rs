//! Translates the header of an Ollama GGUF file to llama.cpp's conventions. The weights are unchanged.
//!
//! The differences come from Ollama's `llama/compat` and `convert`. Invariant: a header that needs no translation is
//! not modified, so its model id is stable.

use serde_json::json;

use super::{
    Metadata,
    metadata::KeyError,
    table::{Table, layer_of},
};

const ARCHITECTURE: &str = "general.architecture";
const PRE_TOKENIZER: &str = "tokenizer.ggml.pre";
const TOKENS: &str = "tokenizer.ggml.tokens";
/// Only Ollama writes this key.
const END_IDS: &str = "tokenizer.ggml.eos_token_ids";
/// Prefixes of the vision and audio towers, their projectors and the draft head, which Ollama keeps in the model's
/// file. They are not part of the language model.
const UNUSED: [&str; 5] = ["v.", "a.", "mm.", "model.vision_tower.", "mtp."];

/// An Ollama file that cannot be translated.
#[derive(Debug, thiserror::Error)]
pub(super) enum OllamaError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("it is an early Ollama file with interleaved gate and up rows; update it with `ollama pull`")]
    InterleavedExperts,
    #[error("metadata key {key} is {found}, and coel reads value heads only in llama.cpp's order")]
    ValueHeadOrder { key: String, found: bool },
}

struct Family {
    /// Ollama's name of the architecture, and llama.cpp's.
    architecture: (&'static str, &'static str),
    /// Ollama's and llama.cpp's names of the tensors that differ, without the `blk.N.` prefix.
    tensors: &'static [(&'static str, &'static str)],
    fix_keys: fn(&mut Metadata, &Table) -> Result<(), OllamaError>,
    /// A token that the built-in chat template needs, and that template.
    template: Option<(&'static str, &'static str)>,
}

const QWEN3_5: Family = Family {
    architecture: ("qwen35", "qwen35"),
    tensors: &[("ssm_dt", "ssm_dt.bias")],
    fix_keys: qwen3_5,
    template: Some(("<|im_start|>", include_str!("ollama/qwen3_5.jinja"))),
};

const QWEN3_VL: Family = Family {
    architecture: ("qwen3vl", "qwen3vl"),
    tensors: &[],
    fix_keys: |_, _| Ok(()),
    template: Some(("<|im_start|>", include_str!("ollama/qwen3_vl.jinja"))),
};

static FAMILIES: [Family; 8] = [
    Family {
        architecture: ("gptoss", "gpt-oss"),
        tensors: &[
            ("attn_out.weight", "attn_output.weight"),
            ("attn_out.bias", "attn_output.bias"),
            ("attn_sinks", "attn_sinks.weight"),
            ("ffn_norm.weight", "post_attention_norm.weight"),
        ],
        fix_keys: gpt_oss,
        template: Some(("<|channel|>", include_str!("ollama/gpt-oss.jinja"))),
    },
    QWEN3_VL,
    Family { architecture: ("qwen3vlmoe", "qwen3vlmoe"), ..QWEN3_VL },
    QWEN3_5,
    Family { architecture: ("qwen35moe", "qwen35moe"), ..QWEN3_5 },
    // No template: the Instruct, Thinking and Coder models have different prompt formats, and a file does not say which
    // model it is.
    Family { architecture: ("qwen3next", "qwen3next"), template: None, ..QWEN3_5 },
    Family {
        architecture: ("gemma4", "gemma4"),
        tensors: &[("ffn_gate_inp.per_expert_scale", "ffn_down_exps.scale")],
        fix_keys: gemma4,
        template: Some(("<|turn>", include_str!("ollama/gemma4.jinja"))),
    },
    Family {
        architecture: ("glm4moelite", "deepseek2"),
        tensors: &[],
        fix_keys: glm,
        template: Some(("[gMASK]", include_str!("ollama/glm.jinja"))),
    },
];

/// Whether this is Ollama's name of an architecture that coel runs.
pub(super) fn translates(architecture: &str) -> bool {
    FAMILIES.iter().any(|family| family.architecture.0 == architecture)
}

/// Rewrites the header if it is Ollama's. Ollama renders prompts in Go, so its files may lack a chat template. In that
/// case this returns a built-in one as `chat_template.json`, which is not part of the model id.
pub(super) fn translate(metadata: &mut Metadata, table: &mut Table) -> Result<Option<Vec<u8>>, OllamaError> {
    let found = metadata.get_string(ARCHITECTURE)?.unwrap_or_default();
    let is_family = |family: &&Family| {
        let (ollama_name, llama_cpp_name) = family.architecture;
        found == ollama_name || found == llama_cpp_name
    };
    let Some(family) = FAMILIES.iter().find(is_family) else { return Ok(None) };
    let (ollama_name, llama_cpp_name) = family.architecture;
    let has_ollama_name = found == ollama_name;
    let has_fixed_tensors = has_ollama_name && fix_tensors(table, family.tensors);
    // Where both projects use the same name, only the tensors tell an Ollama file apart.
    let is_translated = has_fixed_tensors || (has_ollama_name && ollama_name != llama_cpp_name);
    if is_translated {
        let prefix = format!("{ollama_name}.");
        let renamed =
            |(key, value): (&str, &super::Value)| Some((key.strip_prefix(&prefix)?.to_owned(), value.clone()));
        for (key, value) in metadata.iter().filter_map(renamed).collect::<Vec<_>>() {
            metadata.insert(format!("{llama_cpp_name}.{key}"), value);
        }
        metadata.insert(ARCHITECTURE, llama_cpp_name);
        (family.fix_keys)(metadata, table)?;
        fix_tokens(metadata)?;
    }
    let Some((required_token, template)) = family.template else { return Ok(None) };
    let is_from_ollama = is_translated || metadata.get(END_IDS).is_some();
    let needs_template = is_from_ollama
        && metadata.get_string("tokenizer.chat_template")?.is_none_or(str::is_empty)
        && metadata.get_strings(TOKENS)?.unwrap_or_default().iter().any(|token| token == required_token);
    Ok(needs_template.then(|| json!({"chat_template": template}).to_string().into()))
}

/// Drops the unused tensors and renames those in `names`. Returns whether any tensor was dropped or matched a name.
fn fix_tensors(table: &mut Table, names: &[(&str, &str)]) -> bool {
    let count = table.tensors.len();
    table.tensors.retain(|name, _| !UNUSED.iter().any(|prefix| name.starts_with(prefix)));
    let rename = |old: &String| {
        let (layer, rest) = layer_of(old)?;
        let (_, new) = names.iter().find(|(ollama_name, _)| *ollama_name == rest)?;
        Some((old.clone(), format!("blk.{layer}.{new}")))
    };
    let renames: Vec<_> = table.tensors.keys().filter_map(rename).collect();
    for (old, new) in &renames {
        // If a file has both names, the old tensor stays, and the file is later refused for having an unused tensor.
        if !table.has(new)
            && let Some((shard, mut tensor)) = table.tensors.remove(old)
        {
            tensor.name.clone_from(new);
            table.tensors.insert(new.clone(), (shard, tensor));
        }
    }
    table.tensors.len() < count || !renames.is_empty()
}

fn fix_tokens(metadata: &mut Metadata) -> Result<(), KeyError> {
    const TYPES: &str = "tokenizer.ggml.token_type";
    const UNUSED_TYPE: i32 = 5;
    let keys = ["eos", "eot", "eom"].map(|name| format!("tokenizer.ggml.{name}_token_id"));
    // End ids that none of these keys holds yet go into the keys that are unset.
    let mut ends = metadata.get_integers(END_IDS)?.unwrap_or_default();
    ends.retain(|id| keys.iter().all(|key| metadata.get_integer(key) != Ok(Some(*id))));
    let free: Vec<_> = keys.iter().filter(|key| metadata.get(key).is_none()).collect();
    for (key, id) in free.into_iter().zip(ends.into_iter().filter_map(|id| u32::try_from(id).ok())) {
        metadata.insert(key, id);
    }
    // Ollama pads the vocabulary with user-defined tokens. Mark them unused, so that prompt text cannot match them.
    if let (Some(tokens), Some(types)) = (metadata.get_strings(TOKENS)?, metadata.get_integers(TYPES)?) {
        let padding_count = tokens.iter().rev().take_while(|token| token.starts_with("[PAD")).count();
        let padding_start = tokens.len() - padding_count;
        let types =
            types.into_iter().enumerate().map(|(id, kind)| if id < padding_start { kind as i32 } else { UNUSED_TYPE });
        metadata.insert(TYPES, types.collect::<Vec<_>>());
    }
    Ok(())
}

fn gpt_oss(metadata: &mut Metadata, table: &Table) -> Result<(), OllamaError> {
    const SCALING: &str = "gpt-oss.rope.scaling.type";
    if table.any_layer_has("ffn_gate_up_exps.weight") || table.any_layer_has("ffn_gate_up_exps.bias") {
        return Err(OllamaError::InterleavedExperts);
    }
    if metadata.get(SCALING).is_none() {
        metadata.insert(SCALING, "yarn");
    }
    metadata.insert(PRE_TOKENIZER, "gpt-4o");
    Ok(())
}

fn qwen3_5(metadata: &mut Metadata, _: &Table) -> Result<(), OllamaError> {
    let architecture = metadata.get_string(ARCHITECTURE)?.unwrap_or_default();
    let [kv_heads, recurrent_layers, reordered] =
        ["attention.head_count_kv", "attention.recurrent_layers", "ssm.v_head_reordered"]
            .map(|key| format!("{architecture}.{key}"));
    let must_be_reordered = architecture != "qwen3next";
    if let Some(found) = metadata.get_boolean(&reordered)?
        && found != must_be_reordered
    {
        return Err(OllamaError::ValueHeadOrder { key: reordered, found });
    }
    // Ollama lists the KV heads per layer, with 0 for recurrent ones. That becomes a mask and a single count.
    if let Ok(Some(heads)) = metadata.get_integers(&kv_heads)
        && heads.contains(&0)
    {
        let recurrent: Vec<_> = heads.iter().map(|count| *count == 0).collect();
        metadata.insert(recurrent_layers, recurrent);
        metadata.insert(kv_heads, heads.iter().filter_map(|count| u32::try_from(*count).ok()).max().unwrap_or(0));
    }
    Ok(())
}

/// Relabels the tokenizer. Ollama labels it as SentencePiece, although its scores are only the token ids.
fn gemma4(metadata: &mut Metadata, _: &Table) -> Result<(), OllamaError> {
    const MODEL: &str = "tokenizer.ggml.model";
    if metadata.get_string(MODEL)? == Some("llama") {
        metadata.insert(MODEL, "gemma4");
    }
    Ok(())
}

/// Removes the `_mla` keys. Ollama stores the head sizes under the plain keys and the cached row's sizes under `_mla`,
/// while llama.cpp does the reverse.
fn glm(metadata: &mut Metadata, _: &Table) -> Result<(), OllamaError> {
    metadata.remove("deepseek2.attention.key_length_mla");
    metadata.remove("deepseek2.attention.value_length_mla");
    metadata.insert(PRE_TOKENIZER, "glm4");
    Ok(())
}

#[cfg(test)]
mod tests;
