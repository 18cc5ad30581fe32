//! How a checkpoint stores its tensors, where that differs from the form in which executors get them.
//!
//! [`layout`](crate::layout) lists tensors as they are stored, and [`layer_weights`](crate::layer_weights) undoes these
//! conventions when it loads them.

use serde_json::Value;

use super::{ConfigError, SIZE_MAX, invalid};

/// The conventions that a checkpoint's tensors follow. The default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Storage {
    /// Norms multiply by `1 + weight`, except the one inside a delta net.
    pub offset_norms: bool,
    /// `A_log` holds `-exp(A_log)`.
    pub decay_rates: bool,
    /// The rotated rows of each query and key head come in pairs: row `2i` turns with row `2i + 1`.
    pub interleaved_rotary: bool,
    /// Latent attention has `KeyUp` and `ValueUp` in place of `KeyValueUp`.
    pub split_key_value_up: bool,
    pub experts: ExpertForm,
    /// Layers for multi-token prediction that may follow the model's own. Only the first is used.
    pub prediction_layers: usize,
}

/// How the matrices of a routed expert are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ExpertForm {
    /// Gate, up and down, each `[outputs, inputs]`.
    #[default]
    Separate,
    /// Gate and up are one matrix, in which their outputs alternate.
    Interleaved,
    /// The same, and both matrices are `[inputs, outputs]`.
    Transposed,
}

/// What `config.json` says about the file format and the number format of the weights.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum Source {
    /// Safetensors of BF16, F16 or F32.
    #[default]
    Plain,
    /// Safetensors with one scale for each block of `[rows, columns]`.
    Fp8 { block: [usize; 2] },
    /// Safetensors whose experts are MXFP4.
    Mxfp4,
    /// The configuration was generated from a GGUF file's metadata.
    Gguf { file_type: Option<String>, split_kv_b: bool },
}

impl Source {
    /// Reads the keys `gguf` and `quantization_config`.
    pub fn parse(gguf: Option<&Value>, quantization: Option<&Value>) -> Result<Self, ConfigError> {
        match (gguf.filter(|gguf| gguf["architecture"].is_string()), quantization) {
            (_, Some(quantization)) => Self::quantized(quantization),
            (Some(gguf), None) => {
                let file_type = gguf["type"].as_str().filter(|name| !["BF16", "F16", "F32"].contains(name));
                Ok(Self::Gguf { file_type: file_type.map(str::to_owned), split_kv_b: gguf["split_kv_b"] == true })
            }
            (None, None) => Ok(Self::Plain),
        }
    }

    fn quantized(config: &Value) -> Result<Self, ConfigError> {
        match config["quant_method"].as_str() {
            Some("mxfp4") => Ok(Self::Mxfp4),
            Some("fp8") => {
                for (key, known) in [("fmt", "e4m3"), ("activation_scheme", "dynamic")] {
                    if !config[key].is_null() && config[key] != known {
                        let supported = "it reads fp8 with fmt e4m3 and activation_scheme dynamic";
                        return Err(unsupported(format!("{key} {}", config[key]), supported));
                    }
                }
                // transformers' default. An explicit null means one scale per tensor.
                let Some(block) = config.get("weight_block_size") else { return Ok(Self::Fp8 { block: [128, 128] }) };
                let value = format!("weight_block_size {block}");
                match serde_json::from_value::<Option<[usize; 2]>>(block.clone()) {
                    Ok(None) => Err(unsupported(value, "it reads fp8 with one scale per block")),
                    Ok(Some(block)) if block.iter().all(|side| (1..=SIZE_MAX).contains(side)) => {
                        Ok(Self::Fp8 { block })
                    }
                    _ => Err(invalid("quantization_config", value, "it must be two positive integers")),
                }
            }
            method => {
                let value = method.map_or_else(|| config.to_string(), |method| format!("quant_method {method}"));
                Err(unsupported(value, "it reads BF16, F16, F32, block fp8, mxfp4 and GGUF files"))
            }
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
            Self::Gguf { file_type, .. } => file_type.as_deref(),
        }
    }
}

pub(super) fn unsupported(value: String, supported: &'static str) -> ConfigError {
    ConfigError::Unsupported { field: "quantization_config", value, supported }
}
