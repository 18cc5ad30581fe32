//! A tower's configuration from the JSON files of a transformers checkpoint.
//!
//! A key that `config.json` lacks has transformers' default. A key that the processor lacks has the published models'
//! value, because fine-tunes often come without the processor's files.

use coel_image::Filter;
use serde_json::{Value, json};

use super::{
    config::{Family, GEMMA_TOKENS, QWEN_PIXELS, TowerConfig},
    error::TowerConfigError,
};
use crate::{Activation, SettingsError, Spec, settings::Settings};

/// The optional files that configure the image processor.
pub const PROCESSOR_FILES: [&str; 2] = ["preprocessor_config.json", "processor_config.json"];

impl TowerConfig {
    /// `read` gives `config.json` or one of [`PROCESSOR_FILES`]. `None` if the model has no tower.
    pub fn from_files(read: &dyn Fn(&str) -> Option<Vec<u8>>) -> Result<Option<Self>, TowerConfigError> {
        let parse = |name| Settings::parse(name, read(name).as_deref());
        let whole = parse("config.json")?;
        let vision = Settings { name: "vision_config", values: whole.values["vision_config"].clone() };
        if !vision.values.is_object() {
            return Ok(None);
        }
        let read_family = match whole.values["model_type"].as_str() {
            Some("qwen3_vl" | "qwen3_vl_moe" | "qwen3_5" | "qwen3_5_moe" | "qwen4" | "qwen4_moe" | "qwen4_exp") => qwen,
            Some("idefics3") => idefics,
            Some("gemma4") => gemma,
            Some(other) => return Err(TowerConfigError::ModelType(other.into())),
            None => return Ok(None),
        };
        // The processor's settings are nested in the second file, or else make up the whole first file.
        let separate = parse(PROCESSOR_FILES[0])?;
        let processor = match parse(PROCESSOR_FILES[1])?.values["image_processor"].take() {
            Value::Null => separate,
            values => Settings { name: PROCESSOR_FILES[1], values },
        };
        let mut config = read_family(&whole, &vision, &processor)?;
        for key in ["hidden_act", "hidden_activation"] {
            if let Some(name) = vision.or::<Option<String>>(&[key], None)? {
                config.spec.activation = Activation::from_name(&name).ok_or_else(|| vision.unsupported(&[key]))?;
            }
        }
        config.rope_theta = vision.or(&["rope_parameters/rope_theta", "rope_theta"], config.rope_theta)?;
        // These are Pillow's codes for its resampling filters.
        config.filter = match processor.or::<Option<usize>>(&["resample"], None)? {
            None => config.filter,
            Some(1) => Filter::Lanczos,
            Some(2) => Filter::Bilinear,
            Some(3) => Filter::Bicubic,
            Some(_) => return Err(processor.unsupported(&["resample"]).into()),
        };
        // Gemma's tower normalizes the pixels itself.
        let normalizes = !matches!(config.family, Family::Gemma { .. });
        processor.require(json!({"do_rescale": true, "do_normalize": normalizes}))?;
        if normalizes {
            config.mean = processor.or(&["image_mean"], config.mean)?;
            config.std = processor.or(&["image_std"], config.std)?;
        }
        config.validated().map(Some)
    }

    /// The name and content of a processor file that gives this tower again, beside the model's `config.json`.
    pub fn processor_file(&self) -> (String, Vec<u8>) {
        let mut values = match self.family {
            Family::Qwen { frames, pixels_min, pixels_max } => json!({
                "image_processor_type": "Qwen2VLImageProcessor",
                "size": {"shortest_edge": pixels_min, "longest_edge": pixels_max},
                "patch_size": self.patch, "temporal_patch_size": frames, "merge_size": self.merge,
                "image_mean": self.mean, "image_std": self.std,
            }),
            Family::Idefics { edge, tile, is_split } => json!({
                "image_processor_type": "Idefics3ImageProcessor",
                "size": {"longest_edge": edge}, "max_image_size": {"longest_edge": tile},
                "do_image_splitting": is_split, "image_mean": self.mean, "image_std": self.std,
            }),
            Family::Gemma { tokens, .. } => json!({
                "image_processor_type": "Gemma4ImageProcessor", "do_normalize": false,
                "max_soft_tokens": tokens, "patch_size": self.patch, "pooling_kernel_size": self.merge,
            }),
        };
        let resample: u8 = match self.filter {
            Filter::Lanczos => 1,
            Filter::Bilinear => 2,
            Filter::Bicubic => 3,
        };
        values["resample"] = resample.into();
        (PROCESSOR_FILES[0].into(), format!("{values:#}\n").into_bytes())
    }
}

/// Plain layers with the sizes in `vision`, or else those of `default`.
fn sizes(vision: &Settings, default: Spec) -> Result<Spec, SettingsError> {
    Ok(Spec::plain(
        vision.or(&["depth", "num_hidden_layers"], default.layers)?,
        vision.or(&["hidden_size"], default.width)?,
        vision.or(&["num_heads", "num_attention_heads"], default.heads)?,
        vision.or(&["intermediate_size"], default.mlp_width)?,
    ))
}

fn qwen(whole: &Settings, vision: &Settings, processor: &Settings) -> Result<TowerConfig, SettingsError> {
    let family = Family::Qwen {
        frames: vision.or(&["temporal_patch_size"], 2)?,
        pixels_min: processor.or(&["min_pixels", "size/shortest_edge"], QWEN_PIXELS[0])?,
        pixels_max: processor.or(&["max_pixels", "size/longest_edge"], QWEN_PIXELS[1])?,
    };
    let is_vl = whole.values["model_type"].as_str().is_some_and(|name| name.starts_with("qwen3_vl"));
    let sections = ["text_config/rope_parameters/mrope_section", "text_config/rope_scaling/mrope_section"];
    let output = whole.or(&["text_config/hidden_size", "vision_config/out_hidden_size"], 3584)?;
    Ok(TowerConfig {
        mrope: Some(whole.or(&sections, if is_vl { [24, 20, 20] } else { [11, 11, 10] })?),
        merge: vision.or(&["spatial_merge_size"], 2)?,
        positions: vision.or(&["num_position_embeddings"], 2304usize)?.isqrt(),
        taps: if is_vl { vision.or(&["deepstack_visual_indexes"], vec![8, 16, 24])? } else { Vec::new() },
        ..TowerConfig::new(
            family,
            sizes(vision, Spec::plain(27, 1152, 16, 4304))?,
            vision.or(&["patch_size"], 16)?,
            output,
        )
    })
}

fn idefics(whole: &Settings, vision: &Settings, processor: &Settings) -> Result<TowerConfig, SettingsError> {
    let tile: usize = vision.or(&["image_size"], 224)?;
    let patch: usize = vision.or(&["patch_size"], 32)?;
    if processor.or(&["max_image_size/longest_edge"], tile)? != tile {
        return Err(processor.unsupported(&["max_image_size"]));
    }
    let edge = processor.or(&["size/longest_edge"], tile.saturating_mul(4))?.min(4096);
    let family = Family::Idefics { edge, tile, is_split: processor.or(&["do_image_splitting"], true)? };
    let sizes = Spec { eps: vision.or(&["layer_norm_eps"], 1e-6)?, ..sizes(vision, Spec::plain(12, 1152, 16, 3072))? };
    Ok(TowerConfig {
        merge: whole.or(&["scale_factor"], 2)?,
        positions: tile / patch.max(1),
        ..TowerConfig::new(family, sizes, patch, whole.or(&["text_config/hidden_size"], 4096)?)
    })
}

fn gemma(whole: &Settings, vision: &Settings, processor: &Settings) -> Result<TowerConfig, SettingsError> {
    vision.require(json!({"use_clipped_linears": false}))?;
    // An image's rows would need the per-layer embeddings of the padding token.
    whole.require(json!({"text_config/hidden_size_per_layer_input": 0}))?;
    let tokens = processor.or(&["max_soft_tokens"], GEMMA_TOKENS)?;
    let family = Family::Gemma { tokens, is_standardized: vision.or(&["standardize"], false)? };
    let sizes = Spec {
        kv_heads: vision.or(&["num_key_value_heads"], 12)?,
        head_size: vision.or(&["head_dim"], 64)?,
        eps: vision.or(&["rms_norm_eps"], 1e-6)?,
        ..sizes(vision, Spec::plain(16, 768, 12, 3072))?
    };
    Ok(TowerConfig {
        is_bidirectional: whole.values["text_config"]["use_bidirectional_attention"] == "vision",
        merge: vision.or(&["pooling_kernel_size"], 3)?,
        positions: vision.or(&["position_embedding_size"], 10_240)?,
        ..TowerConfig::new(
            family,
            sizes,
            vision.or(&["patch_size"], 16)?,
            whole.or(&["text_config/hidden_size"], 2304)?,
        )
    })
}
