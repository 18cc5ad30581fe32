//! Checkpoint storage conventions that differ from the form executors use.
//!
//! [`layout`](crate::layout) lists tensors as they are stored, and [`layer_weights`](crate::layer_weights) undoes these
//! conventions when it loads them.

use serde_json::{Value, json};

use super::{ConfigError, SIZE_MAX, invalid};

/// The storage conventions that a checkpoint's tensors follow. By default none applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Storage {
    /// Norms multiply by `1 + weight`, except the one inside a delta net.
    pub offset_norms: bool,
    /// The tensor `A_log` already holds `-exp(A_log)`.
    pub decay_rates: bool,
    /// Rotary pairs are adjacent in each query and key head: row `2i` is paired with row `2i + 1`.
    pub interleaved_rotary: bool,
    /// Latent attention has `KeyUp` and `ValueUp` in place of `KeyValueUp`.
    pub split_key_value_up: bool,
    /// `DeltaInput` includes `DeltaGate`. Rows are grouped by key head: its query, its key, its values, then their
    /// gates.
    pub fused_delta_input: bool,
    /// `DeltaBeta` includes `DeltaAlpha`. Each key head has its beta rows, then its alpha rows.
    pub fused_delta_rates: bool,
    /// `IndexQuery` is followed by the rows of `IndexPoolValue`.
    pub fused_indexer: bool,
    /// Like `interleaved_rotary`, for the indexer of latent attention.
    pub interleaved_indexer: bool,
    /// Mamba's `ConvolutionBias` is zero, and not stored.
    pub unbiased_convolution: bool,
    /// The output head reads the mean of the streams, so its `MixerStream*` tensors are constants, and not stored.
    pub mean_head: bool,
    pub experts: ExpertForm,
    /// The number of multi-token prediction layers that may follow the model's own layers. Only the first is used.
    pub prediction_layers: usize,
}

/// The storage layout of a routed expert's matrices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ExpertForm {
    /// Gate, up and down, each `[outputs, inputs]`.
    #[default]
    Separate,
    /// Gate and up are one matrix, in which their outputs alternate.
    Interleaved,
    /// Like `Interleaved`, with both matrices `[inputs, outputs]`.
    Transposed,
    /// Like `Transposed`, but all outputs of the gate come first.
    TransposedHalves,
}

/// The file format and quantization of the weights, according to `config.json`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum Source {
    /// Safetensors of BF16, F16 or F32.
    #[default]
    Plain,
    /// Safetensors with one scale for each block of `[rows, columns]`.
    Fp8 { block: [usize; 2] },
    /// Safetensors whose experts are MXFP4.
    Mxfp4,
    /// Safetensors with compressed-tensors' packed 4-bit integers.
    Int4,
    /// The configuration was generated from a GGUF file's metadata.
    Gguf { file_type: Option<String>, split_kv_b: bool, fused_qkvz: bool },
}

impl Source {
    /// Reads the keys `gguf` and `quantization_config`.
    pub fn parse(gguf: Option<&Value>, quantization: Option<&Value>) -> Result<Self, ConfigError> {
        match (gguf.filter(|gguf| gguf["architecture"].is_string()), quantization) {
            (_, Some(quantization)) => Self::quantized(quantization),
            (Some(gguf), None) => {
                let file_type = gguf["type"].as_str().filter(|name| !["BF16", "F16", "F32"].contains(name));
                let [split_kv_b, fused_qkvz] = ["split_kv_b", "fused_qkvz"].map(|key| gguf[key] == true);
                Ok(Self::Gguf { file_type: file_type.map(str::to_owned), split_kv_b, fused_qkvz })
            }
            (None, None) => Ok(Self::Plain),
        }
    }

    fn quantized(config: &Value) -> Result<Self, ConfigError> {
        match config["quant_method"].as_str() {
            Some("mxfp4") => Ok(Self::Mxfp4),
            Some("compressed-tensors") => Self::compressed_tensors(config),
            Some("fp8") => {
                if is_per_tensor(config) {
                    return Err(ConfigError::PerTensorFp8);
                }
                for (key, known) in [("fmt", &["e4m3", "float8_e4m3fn"][..]), ("activation_scheme", &["dynamic"])] {
                    if !config[key].is_null() && known.iter().all(|known| config[key] != *known) {
                        let supported = "it reads fp8 with fmt e4m3 and activation_scheme dynamic";
                        return Err(unsupported(format!("{key} {}", config[key]), supported));
                    }
                }
                // transformers' default.
                let Some(block) = config.get("weight_block_size") else { return Ok(Self::Fp8 { block: [128, 128] }) };
                let value = format!("weight_block_size {block}");
                match serde_json::from_value::<[usize; 2]>(block.clone()) {
                    Ok(block) if block.iter().all(|side| (1..=SIZE_MAX).contains(side)) => Ok(Self::Fp8 { block }),
                    _ => Err(invalid("quantization_config", value, "it must be two positive integers")),
                }
            }
            method => {
                let value = method.map_or_else(|| config.to_string(), |method| format!("quant_method {method}"));
                Err(unsupported(
                    value,
                    "it reads BF16, F16, F32, block fp8, mxfp4, compressed-tensors int4 and GGUF files",
                ))
            }
        }
    }

    fn compressed_tensors(config: &Value) -> Result<Self, ConfigError> {
        let refuse = |key: &str, value: &Value| {
            let supported = "it reads pack-quantized weights of symmetric int4 in groups of 32";
            Err(unsupported(format!("quant_method compressed-tensors with {key} {value}"), supported))
        };
        let Some(groups) = config["config_groups"].as_object() else {
            return refuse("config_groups", &config["config_groups"]);
        };
        // Each entry is an object, one of its keys, and the only value supported for that key.
        let mut expected = vec![(config, "format", json!("pack-quantized"))];
        for group in groups.values() {
            let weights =
                [("type", json!("int")), ("num_bits", json!(4)), ("group_size", json!(32)), ("symmetric", json!(true))];
            expected.extend(weights.map(|(key, value)| (&group["weights"], key, value)));
            expected.push((group, "input_activations", Value::Null));
        }
        // Transforms are not supported, so this key must be an empty object, null or absent.
        if config["transform_config"] != json!({}) {
            expected.push((config, "transform_config", Value::Null));
        }
        let wrong = expected.into_iter().find(|(object, key, value)| object[key] != *value);
        match wrong {
            Some((object, key, _)) => refuse(key, &object[key]),
            None => Ok(Self::Int4),
        }
    }

    pub fn is_gguf(&self) -> bool {
        matches!(self, Self::Gguf { .. })
    }

    /// The name of the quantized type.
    pub fn quantization(&self) -> Option<&str> {
        match self {
            Self::Plain => None,
            Self::Fp8 { .. } => Some("FP8"),
            Self::Mxfp4 => Some("MXFP4"),
            Self::Int4 => Some("INT4"),
            Self::Gguf { file_type, .. } => file_type.as_deref(),
        }
    }
}

/// Whether an FP8 configuration has one scale per tensor. Files without a block size have that if their activation
/// scales are static, which no block format's are.
fn is_per_tensor(config: &Value) -> bool {
    config.get("weight_block_size").map_or_else(|| config["activation_scheme"] == "static", Value::is_null)
}

pub(super) fn unsupported(value: String, supported: &'static str) -> ConfigError {
    ConfigError::Unsupported { field: "quantization_config", value, supported }
}
