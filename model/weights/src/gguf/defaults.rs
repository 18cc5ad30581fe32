//! Builds [`GGUF_DEFAULTS`](crate::model_files::GGUF_DEFAULTS), which has the keys of `generation_config.json`.

use serde_json::{Map, Value};

use super::{Metadata, metadata::KeyError};

const SEQUENCE: &str = "general.sampling.sequence";

/// A step of llama.cpp's sampler chain that a file's metadata can turn on.
struct Sampler {
    /// Its names in [`SEQUENCE`], without `_` and `-`.
    names: &'static [&'static str],
    /// Its key after `general.sampling.`, and in `generation_config.json`.
    stored: &'static str,
    setting: &'static str,
    /// The value that turns it off.
    off: f32,
}

const PENALTIES: Sampler =
    Sampler { names: &["penalties"], stored: "penalty_repeat", setting: "repetition_penalty", off: 1.0 };
const TOP_K: Sampler = Sampler { names: &["topk"], stored: "top_k", setting: "top_k", off: 0.0 };
const TOP_P: Sampler = Sampler { names: &["topp", "nucleus"], stored: "top_p", setting: "top_p", off: 1.0 };
const MIN_P: Sampler = Sampler { names: &["minp"], stored: "min_p", setting: "min_p", off: 0.0 };
const XTC: Sampler = Sampler { names: &["xtc"], stored: "xtc_probability", setting: "xtc_probability", off: 0.0 };
const TEMPERATURE: Sampler =
    Sampler { names: &["temperature", "temp"], stored: "temp", setting: "temperature", off: 1.0 };
const SAMPLERS: [Sampler; 6] = [PENALTIES, TOP_K, TOP_P, MIN_P, XTC, TEMPERATURE];

/// The samplers that are off by default, and have no key in the metadata.
const IDLE: [&str; 7] = ["adaptivep", "dry", "topnsigma", "typ", "typical", "typicalp", "typp"];

/// The pairs whose order matters, in the order of both coel and llama.cpp's default. The temperature may be anywhere,
/// because that default has it last and coel has it first, as transformers does.
const ORDER: [(Sampler, Sampler); 5] =
    [(PENALTIES, TOP_K), (PENALTIES, TOP_P), (PENALTIES, MIN_P), (TOP_K, TOP_P), (TOP_P, MIN_P)];

impl Sampler {
    fn is_on(&self, metadata: &Metadata) -> bool {
        let key = format!("general.sampling.{}", self.stored);
        // `top_k` is an integer, and is also off if negative.
        let count = metadata.get_integer(&key).ok().flatten().map(|count| count.max(0) as f32);
        count.or(metadata.get_float(&key).ok().flatten()).is_some_and(|value| value != self.off)
    }

    fn position(&self, sequence: &[String]) -> Option<usize> {
        sequence.iter().position(|name| self.names.contains(&name.as_str()))
    }
}

/// The file's content, unless it would be empty.
pub fn file(metadata: &Metadata) -> Result<Option<String>, KeyError> {
    let mut config = Map::new();
    if let Some(tokens) = metadata.get_integers("tokenizer.ggml.suppress_tokens")?.filter(|tokens| !tokens.is_empty()) {
        config.insert("suppress_tokens".into(), tokens.into());
    }
    for (stored, name) in [("penalty_last_n", "repeat_last_n"), ("mirostat", "mirostat")] {
        let value = metadata.get_integer(&format!("general.sampling.{stored}"))?;
        config.extend(value.map(|value| (name.to_owned(), Value::from(value))));
    }
    let xtc = metadata.get_float("general.sampling.xtc_probability")?;
    config.extend(xtc.map(|value| ("xtc_probability".to_owned(), Value::from(value))));
    apply_sequence(metadata, &mut config);
    Ok((!config.is_empty()).then(|| Value::Object(config).to_string()))
}

/// Turns off the samplers that [`SEQUENCE`] leaves out. A sequence that coel cannot follow is copied instead, so that
/// it is reported as an unsupported setting.
fn apply_sequence(metadata: &Metadata, config: &mut Map<String, Value>) {
    // llama.cpp reads it only from a string.
    let Ok(Some(text)) = metadata.get_string(SEQUENCE) else { return };
    let names = text.split(';').map(|name| name.trim().to_ascii_lowercase().replace(['_', '-'], ""));
    let sequence: Vec<_> = names.filter(|name| !name.is_empty()).collect();
    if sequence.is_empty() {
        return;
    }
    let is_known = |name: &str| IDLE.contains(&name) || SAMPLERS.iter().any(|sampler| sampler.names.contains(&name));
    let position_if_on = |sampler: &Sampler| sampler.position(&sequence).filter(|_| sampler.is_on(metadata));
    let is_reversed = ORDER.iter().any(|(first, second)| {
        position_if_on(first).zip(position_if_on(second)).is_some_and(|(first, second)| first > second)
    });
    if is_reversed || !sequence.iter().all(|name| is_known(name)) {
        config.insert(SEQUENCE.into(), text.into());
        return;
    }
    for sampler in SAMPLERS {
        if sampler.is_on(metadata) && sampler.position(&sequence).is_none() {
            config.insert(sampler.setting.into(), sampler.off.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_that_the_metadata_has_are_listed() {
        let mut metadata = Metadata::default();
        assert_eq!(file(&metadata).unwrap(), None);
        metadata.insert("tokenizer.ggml.suppress_tokens", vec![6_i32, 8]);
        assert_eq!(file(&metadata).unwrap().unwrap(), r#"{"suppress_tokens":[6,8]}"#);
        metadata.insert("general.sampling.penalty_last_n", 64_i32);
        assert!(file(&metadata).unwrap().unwrap().contains(r#""repeat_last_n":64"#));
    }

    #[test]
    fn a_sampler_sequence_is_applied_or_reported() {
        let file_with = |sequence: &str| {
            let mut metadata = Metadata::default();
            metadata.insert("general.sampling.top_k", 20_i32);
            metadata.insert("general.sampling.top_p", 0.95_f32);
            metadata.insert("general.sampling.min_p", 0.0_f32);
            metadata.insert(SEQUENCE, sequence);
            file(&metadata).unwrap()
        };
        let default = "penalties;dry;top_n_sigma;top_k;typ_p;top_p;min_p;xtc;temperature";
        for sequence in [default, "", "temp; Top-K; nucleus", "min_p;top_k;top_p;penalties"] {
            assert_eq!(file_with(sequence), None, "{sequence}");
        }
        assert_eq!(file_with("top_k;temperature").unwrap(), r#"{"top_p":1.0}"#);
        for sequence in ["top_p;top_k", "top_k;top_p;infill"] {
            assert_eq!(file_with(sequence).unwrap(), format!(r#"{{"{SEQUENCE}":"{sequence}"}}"#));
        }
    }
}
