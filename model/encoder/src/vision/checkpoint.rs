//! A tower's configuration from the JSON files of a transformers checkpoint.
//!
//! A key that `config.json` lacks has transformers' default. A key that the processor lacks has the published models'
//! value, because fine-tunes often come without the processor's files.

use coel_image::internal::Filter;
use coel_weights::input::json;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::config::{Family, GEMMA_TOKENS, QWEN_PIXELS, TowerConfig};
use crate::{Activation, Spec};

/// The optional files that configure the image processor.
pub const PROCESSOR_FILES: [&str; 2] = ["preprocessor_config.json", "processor_config.json"];

/// A JSON object, and its name in messages.
#[derive(Clone, Copy)]
struct Keys<'a>(&'a Value, &'a str);

impl Keys<'_> {
    /// The value of the first of these dotted paths that is set.
    fn first<T: DeserializeOwned>(self, paths: &[&str], default: T) -> Result<T, String> {
        let mut values = paths.iter().map(|path| (path, path.split('.').fold(self.0, |value, key| &value[key])));
        let Some((path, value)) = values.find(|(_, value)| !value.is_null()) else { return Ok(default) };
        T::deserialize(value).map_err(|error| format!("{path} in {}: {error}", self.1))
    }

    fn get<T: DeserializeOwned>(self, path: &str, default: T) -> Result<T, String> {
        self.first(&[path], default)
    }

    fn unsupported(self, key: &str) -> String {
        format!("{key} in {} is {}, which coel does not support", self.1, self.0[key])
    }

    /// Fails if `key` is set to anything but `supported`.
    fn expect(self, key: &str, supported: Value) -> Result<(), String> {
        if self.0[key].is_null() || self.0[key] == supported { Ok(()) } else { Err(self.unsupported(key)) }
    }
}

impl TowerConfig {
    /// `read` gives `config.json` or one of [`PROCESSOR_FILES`]. `None` if the model has no tower.
    pub fn from_files(read: &dyn Fn(&str) -> Option<Vec<u8>>) -> Result<Option<Self>, String> {
        let parse = |name: &str| match read(name) {
            Some(bytes) => json::parse::<Value>(&bytes).map_err(|error| format!("{name}: {error}")),
            None => Ok(Value::Null),
        };
        let whole = parse("config.json")?;
        let family = match whole["model_type"].as_str().filter(|_| whole["vision_config"].is_object()) {
            Some("qwen3_vl" | "qwen3_vl_moe" | "qwen3_5" | "qwen3_5_moe" | "qwen4_exp") => qwen,
            Some("idefics3") => idefics,
            Some("gemma4") => gemma,
            Some(other) => return Err(format!("coel does not support the vision tower of {other:?} models")),
            None => return Ok(None),
        };
        let (separate, combined) = (parse(PROCESSOR_FILES[0])?, parse(PROCESSOR_FILES[1])?);
        let processor = match &combined["image_processor"] {
            Value::Null => Keys(&separate, PROCESSOR_FILES[0]),
            nested => Keys(nested, PROCESSOR_FILES[1]),
        };
        let vision = Keys(&whole["vision_config"], "vision_config");
        let mut config = family(Keys(&whole, "config.json"), vision, processor)?;
        for key in ["hidden_act", "hidden_activation"] {
            if let Some(name) = vision.get::<Option<String>>(key, None)? {
                config.spec.activation = Activation::from_name(&name).ok_or_else(|| vision.unsupported(key))?;
            }
        }
        config.rope_theta = vision.first(&["rope_parameters.rope_theta", "rope_theta"], config.rope_theta)?;
        config.filter = match processor.get::<Option<usize>>("resample", None)? {
            None => config.filter,
            Some(1) => Filter::Lanczos,
            Some(2) => Filter::Bilinear,
            Some(3) => Filter::Bicubic,
            Some(_) => return Err(processor.unsupported("resample")),
        };
        processor.expect("do_rescale", true.into())?;
        // Gemma's tower normalizes the pixels itself.
        let normalizes = !matches!(config.family, Family::Gemma { .. });
        processor.expect("do_normalize", normalizes.into())?;
        if normalizes {
            config.mean = processor.get("image_mean", config.mean)?;
            config.std = processor.get("image_std", config.std)?;
        }
        config.validated().map(Some)
    }
}

fn sizes(vision: Keys<'_>, [layers, width, heads, mlp_width]: [usize; 4]) -> Result<Spec, String> {
    Ok(Spec::plain(
        vision.first(&["depth", "num_hidden_layers"], layers)?,
        vision.get("hidden_size", width)?,
        vision.first(&["num_heads", "num_attention_heads"], heads)?,
        vision.get("intermediate_size", mlp_width)?,
    ))
}

fn qwen(whole: Keys<'_>, vision: Keys<'_>, processor: Keys<'_>) -> Result<TowerConfig, String> {
    let family = Family::Qwen {
        frames: vision.get("temporal_patch_size", 2)?,
        pixels_min: processor.first(&["min_pixels", "size.shortest_edge"], QWEN_PIXELS[0])?,
        pixels_max: processor.first(&["max_pixels", "size.longest_edge"], QWEN_PIXELS[1])?,
    };
    let is_vl = whole.0["model_type"].as_str().is_some_and(|name| name.starts_with("qwen3_vl"));
    let sections = ["text_config.rope_parameters.mrope_section", "text_config.rope_scaling.mrope_section"];
    let output = whole.first(&["text_config.hidden_size", "vision_config.out_hidden_size"], 3584)?;
    Ok(TowerConfig {
        mrope: Some(whole.first(&sections, if is_vl { [24, 20, 20] } else { [11, 11, 10] })?),
        merge: vision.get("spatial_merge_size", 2)?,
        positions: vision.get("num_position_embeddings", 2304usize)?.isqrt(),
        taps: if is_vl { vision.get("deepstack_visual_indexes", vec![8, 16, 24])? } else { Vec::new() },
        ..TowerConfig::new(family, sizes(vision, [27, 1152, 16, 4304])?, vision.get("patch_size", 16)?, output)
    })
}

fn idefics(whole: Keys<'_>, vision: Keys<'_>, processor: Keys<'_>) -> Result<TowerConfig, String> {
    let (tile, patch): (usize, usize) = (vision.get("image_size", 224)?, vision.get("patch_size", 32)?);
    if processor.get("max_image_size.longest_edge", tile)? != tile {
        return Err(processor.unsupported("max_image_size"));
    }
    let edge = processor.get("size.longest_edge", tile.saturating_mul(4))?.min(4096);
    let family = Family::Idefics { edge, tile, is_split: processor.get("do_image_splitting", true)? };
    let sizes = Spec { eps: vision.get("layer_norm_eps", 1e-6)?, ..sizes(vision, [12, 1152, 16, 3072])? };
    Ok(TowerConfig {
        merge: whole.get("scale_factor", 2)?,
        positions: tile / patch.max(1),
        ..TowerConfig::new(family, sizes, patch, whole.get("text_config.hidden_size", 4096)?)
    })
}

fn gemma(whole: Keys<'_>, vision: Keys<'_>, processor: Keys<'_>) -> Result<TowerConfig, String> {
    vision.expect("use_clipped_linears", false.into())?;
    let tokens = processor.get("max_soft_tokens", GEMMA_TOKENS)?;
    let family = Family::Gemma { tokens, is_standardized: vision.get("standardize", false)? };
    let sizes = Spec {
        kv_heads: vision.get("num_key_value_heads", 12)?,
        head_size: vision.get("head_dim", 64)?,
        eps: vision.get("rms_norm_eps", 1e-6)?,
        ..sizes(vision, [16, 768, 12, 3072])?
    };
    Ok(TowerConfig {
        is_bidirectional: whole.0["text_config"]["use_bidirectional_attention"] == "vision",
        merge: vision.get("pooling_kernel_size", 3)?,
        positions: vision.get("position_embedding_size", 10_240)?,
        ..TowerConfig::new(family, sizes, vision.get("patch_size", 16)?, whole.get("text_config.hidden_size", 2304)?)
    })
}
