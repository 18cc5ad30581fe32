//! Builds [`GGUF_DEFAULTS`](crate::model_files::GGUF_DEFAULTS), which has the keys of `generation_config.json`.

use serde_json::{Map, Value};

use super::{Metadata, metadata::KeyError};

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
    Ok((!config.is_empty()).then(|| Value::Object(config).to_string()))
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
}
