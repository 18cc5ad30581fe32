//! Converts a safetensors checkpoint to GGUF, so that tests need no external converter.
//!
//! It handles what the bundled model and the older families need. The mapping of real files is tested against files
//! from llama.cpp's converter, not against this one.

use half::f16;
use serde_json::Value;

use super::{
    Metadata, TensorType, Writer,
    names::{PROJECTIONS, global_name, layer_name},
};
use crate::{
    config::{Attention, FeedForward, LayerSpec, ModelSpec, RopeScaling, RotaryScaling},
    error::LoadError,
    layout::{self, ExpertId, Role, TensorSpec},
    matrix::{DType, Matrix},
    packed::Encoding,
    tensors::Tensors,
};

/// A checkpoint that cannot be read, or that the converter does not handle.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConvertError {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("the test converter takes no scaled RoPE, sliding windows or quantized weights")]
    UnsupportedLayers,
    #[error("the test converter does not take {family}")]
    UnsupportedFamily { family: String },
    #[error("the test converter writes Q8_0 and Q4_0, not {0}")]
    UnsupportedEncoding(Encoding),
    #[error("the test converter takes only GPT-2's kind of tokenizer")]
    UnsupportedTokenizer,
    #[error("tokenizer.json: {0}")]
    MalformedTokenizer(serde_json::Error),
    #[error("token {text:?} is outside the vocabulary")]
    TokenOutsideVocabulary { text: String },
}

/// Picks the encoding of a matrix from its GGUF name and shape.
type Choose<'a> = &'a dyn Fn(&str, &[usize]) -> Option<Encoding>;

/// See [`Checkpoint::to_gguf`](crate::checkpoint::Checkpoint::to_gguf). `files` are the checkpoint's other files.
pub(crate) fn convert(
    spec: &ModelSpec,
    tensors: &Tensors,
    files: &[(String, Vec<u8>)],
    choose: Choose,
) -> Result<Writer, ConvertError> {
    let architecture = architecture(spec)?;
    let attention = spec.layers().iter().find_map(LayerSpec::attention).ok_or(ConvertError::UnsupportedLayers)?;
    let mut metadata = metadata(spec, attention, architecture);
    add_tokenizer(&mut metadata, spec, files)?;
    let mut writer = Writer::new(metadata);
    let read = |tensor: &TensorSpec| tensors.matrix(&tensor.name, &tensor.shape);
    for tensor in [layout::embedding_table(spec)].into_iter().chain(layout::head_tensors(spec)) {
        add(&mut writer, global_name(&tensor.name), &tensor.shape, &[read(&tensor)?], choose)?;
    }
    let head_dim = attention.head_dim;
    for (index, layer) in spec.layers().iter().enumerate() {
        for (role, tensor) in layout::layer_tensors(spec, index) {
            let mut matrix = read(&tensor)?;
            let is_rotated = matches!(role, Role::Query | Role::Key | Role::QueryBias | Role::KeyBias);
            if is_rotated && ["llama", "granitemoe"].contains(&architecture) {
                let rows = tensor.shape[0];
                // Interleave the two halves of each head, so that rotary pairs are adjacent.
                let source = |row: usize| {
                    let head_start = row / head_dim * head_dim;
                    let half_start = row % 2 * (head_dim / 2);
                    let pair = row % head_dim / 2;
                    head_start + half_start + pair
                };
                // A bias is read as one row. Reshape it to a column, so that it is permuted like the matrix's rows.
                let cols = matrix.rows() * matrix.cols() / rows;
                let column = Matrix::new(matrix.memory().clone(), matrix.dtype(), rows, cols);
                matrix = column.and_then(|column| column.select_rows((0..rows).map(source))).expect("whole heads");
            }
            let name = format!("blk.{index}.{}", layer_name(architecture, layer, role));
            add(&mut writer, &name, &tensor.shape, &[matrix], choose)?;
        }
        let Some(count) = layer.experts().map(|experts| experts.count) else { continue };
        for (at, projection) in PROJECTIONS.iter().enumerate() {
            let id = |expert: usize| ExpertId { layer: index as u16, index: expert as u16 };
            let stack = (0..count).map(|expert| read(&layout::expert_tensors(spec, id(expert))[at]));
            let stack = stack.collect::<Result<Vec<_>, _>>()?;
            let shape = [count, stack[0].rows(), stack[0].cols()];
            add(&mut writer, &format!("blk.{index}.{projection}_exps.weight"), &shape, &stack, choose)?;
        }
    }
    Ok(writer)
}

fn architecture(spec: &ModelSpec) -> Result<&'static str, ConvertError> {
    let name = spec.family().name();
    let is_simple = spec.layers().iter().all(|layer| {
        let is_unscaled =
            |(rotary, _): (&crate::config::Rotary, _)| rotary.scaling == RotaryScaling::Standard(RopeScaling::None);
        layer.rotary().is_some_and(is_unscaled) && layer.cache.window().is_none()
    });
    if !is_simple || spec.quantization().is_some() {
        return Err(ConvertError::UnsupportedLayers);
    }
    Ok(match name {
        "LlamaForCausalLM" | "MixtralForCausalLM" | "Idefics3ForConditionalGeneration" => "llama",
        "Qwen2ForCausalLM" => "qwen2",
        "Qwen3ForCausalLM" => "qwen3",
        "Qwen2MoeForCausalLM" => "qwen2moe",
        "Qwen3MoeForCausalLM" => "qwen3moe",
        "OlmoeForCausalLM" => "olmoe",
        "GraniteMoeForCausalLM" => "granitemoe",
        _ => return Err(ConvertError::UnsupportedFamily { family: name.to_owned() }),
    })
}

fn metadata(spec: &ModelSpec, attention: &Attention, architecture: &str) -> Metadata {
    let dense_width = spec.layers().iter().find_map(|layer| match layer.feed_forward {
        FeedForward::Dense { width } => Some(width),
        FeedForward::Sparse(_) | FeedForward::None => None,
    });
    let experts = spec.layers().iter().find_map(LayerSpec::experts);
    let mut metadata = Metadata::default();
    metadata.insert("general.architecture", architecture);
    for (key, size) in [
        ("block_count", spec.num_hidden_layers()),
        ("context_length", spec.max_position_embeddings()),
        ("embedding_length", spec.hidden_size()),
        ("feed_forward_length", dense_width.unwrap_or(spec.moe_intermediate_size())),
        ("attention.head_count", attention.heads),
        ("attention.head_count_kv", attention.kv_heads),
        ("attention.key_length", attention.head_dim),
        ("attention.value_length", attention.head_dim),
        ("expert_count", spec.num_experts()),
        ("expert_used_count", spec.num_experts_per_tok()),
        ("expert_feed_forward_length", spec.moe_intermediate_size()),
        ("expert_shared_feed_forward_length", spec.shared_expert_intermediate_size().unwrap_or(0)),
    ] {
        metadata.insert(format!("{architecture}.{key}"), size as u32);
    }
    let scales = spec.multipliers();
    for (key, value) in [
        ("attention.layer_norm_rms_epsilon", Some(spec.rms_norm_eps())),
        ("rope.freq_base", Some(attention.rotary.theta)),
        ("attention.clamp_kqv", attention.clip_qkv),
        ("embedding_scale", scales.map(|scales| scales.embedding_multiplier)),
        ("attention.scale", scales.map(|scales| scales.attention_multiplier)),
        ("residual_scale", scales.map(|scales| scales.residual_multiplier)),
        ("logit_scale", scales.map(|scales| scales.logits_scaling)),
    ] {
        if let Some(value) = value {
            metadata.insert(format!("{architecture}.{key}"), value);
        }
    }
    metadata
        .insert(format!("{architecture}.expert_weights_norm"), experts.is_some_and(|experts| experts.router.normalize));
    metadata
}

/// Adds a byte-level BPE vocabulary with GPT-2's pre-tokenizer, if the checkpoint has a tokenizer.
fn add_tokenizer(metadata: &mut Metadata, spec: &ModelSpec, files: &[(String, Vec<u8>)]) -> Result<(), ConvertError> {
    const NORMAL: i32 = 1;
    const CONTROL: i32 = 3;
    const USER_DEFINED: i32 = 4;
    const UNUSED: i32 = 5;
    let file = |name: &str| files.iter().find(|(known, _)| known == name).map(|(_, bytes)| bytes.as_slice());
    let Some(tokenizer) = file("tokenizer.json") else { return Ok(()) };
    let tokenizer: Value = serde_json::from_slice(tokenizer).map_err(ConvertError::MalformedTokenizer)?;
    if tokenizer["model"]["type"] != "BPE" || tokenizer["pre_tokenizer"]["type"] != "ByteLevel" {
        return Err(ConvertError::UnsupportedTokenizer);
    }
    let mut tokens: Vec<_> = (0..spec.vocab_size()).map(|id| (format!("[PAD{id}]"), UNUSED)).collect();
    let vocabulary = tokenizer["model"]["vocab"].as_object().into_iter().flatten();
    let added = tokenizer["added_tokens"].as_array().into_iter().flatten().map(|token| {
        let kind = if token["special"] == true { CONTROL } else { USER_DEFINED };
        (token["content"].as_str().unwrap_or_default(), &token["id"], kind)
    });
    for (text, id, kind) in vocabulary.map(|(text, id)| (text.as_str(), id, NORMAL)).chain(added) {
        let slot = id.as_u64().and_then(|id| tokens.get_mut(id as usize));
        let slot = slot.ok_or_else(|| ConvertError::TokenOutsideVocabulary { text: text.to_owned() })?;
        *slot = (text.to_owned(), kind);
    }
    let merge = |merge: &Value| match merge.as_array() {
        Some(pair) => pair.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" "),
        None => merge.as_str().unwrap_or_default().to_owned(),
    };
    let merges: Vec<_> = tokenizer["model"]["merges"].as_array().into_iter().flatten().map(merge).collect();
    let (texts, kinds): (Vec<_>, Vec<_>) = tokens.into_iter().unzip();
    metadata.insert("tokenizer.ggml.model", "gpt2");
    metadata.insert("tokenizer.ggml.pre", "gpt-2");
    metadata.insert("tokenizer.ggml.tokens", texts);
    metadata.insert("tokenizer.ggml.token_type", kinds);
    metadata.insert("tokenizer.ggml.merges", merges);
    metadata.insert("tokenizer.ggml.add_bos_token", false);
    if let Some(eos) = spec.eos_token_id().first() {
        metadata.insert("tokenizer.ggml.eos_token_id", *eos);
    }
    if let Some(template) = file("chat_template.jinja") {
        metadata.insert("tokenizer.chat_template", String::from_utf8_lossy(template).into_owned());
    }
    Ok(())
}

/// Adds the matrices of `stack` as one tensor. As in real files, vectors are F32 and routers are never quantized.
fn add(writer: &mut Writer, name: &str, shape: &[usize], stack: &[Matrix], choose: Choose) -> Result<(), ConvertError> {
    let is_quantizable = shape.len() > 1 && !name.contains("ffn_gate_inp") && stack[0].cols().is_multiple_of(32);
    let encoding = if is_quantizable { choose(name, shape) } else { None };
    let Some(encoding) = encoding else {
        let dtype = if shape.len() == 1 { DType::F32 } else { stack[0].dtype() };
        let bytes = |matrix: &Matrix| {
            if matrix.dtype() == dtype { matrix.bytes().to_vec() } else { matrix.widened().bytes().to_vec() }
        };
        writer.add(name, shape, dtype, stack.iter().flat_map(bytes).collect());
        return Ok(());
    };
    let quantize = match encoding {
        Encoding::Q8_0 => q8_0,
        Encoding::Q4_0 => q4_0,
        other => return Err(ConvertError::UnsupportedEncoding(other)),
    };
    let mut bytes = Vec::new();
    let mut values = vec![0.0; stack[0].cols()];
    for matrix in stack {
        for row in 0..matrix.rows() {
            matrix.widen_row(row, &mut values);
            values.as_chunks().0.iter().for_each(|block| quantize(block, &mut bytes));
        }
    }
    writer.add(name, shape, TensorType::packed(encoding).expect("a ggml type"), bytes);
    Ok(())
}

/// Appends a block's scale, which maps its value of largest magnitude to `extreme_level`. Returns the values in units
/// of that scale.
fn write_scale(block: &[f32; 32], extreme_level: f32, out: &mut Vec<u8>) -> [f32; 32] {
    let extreme =
        block.iter().fold(0.0f32, |extreme, value| if value.abs() > extreme.abs() { *value } else { extreme });
    let scale = f16::from_f32(extreme / extreme_level);
    out.extend(scale.to_le_bytes());
    block.map(|value| if scale.to_f32() == 0.0 { 0.0 } else { (value / scale.to_f32()).round() })
}

fn q8_0(block: &[f32; 32], out: &mut Vec<u8>) {
    let levels = write_scale(block, 127.0, out);
    out.extend(levels.map(|level| level.clamp(-127.0, 127.0) as i8 as u8));
}

fn q4_0(block: &[f32; 32], out: &mut Vec<u8>) {
    let nibbles = write_scale(block, -8.0, out).map(|level| (level.clamp(-8.0, 7.0) + 8.0) as u8);
    out.extend((0..16).map(|at| nibbles[at] | nibbles[at + 16] << 4));
}
