//! Builds an embedding model's `tokenizer.json` from GGUF metadata: WordPiece, Unigram or BPE.

use serde_json::{Map, Value, json};

use super::{KeyError, Metadata, SPACE, TokenizerError, key};

/// The values of `token_type` for the unknown token and for control tokens.
const CONTROL_TYPES: [i64; 2] = [2, 3];

/// The `tokenizer.json` of an embedding model or reranker.
pub fn embedder_tokenizer(metadata: &Metadata) -> Result<Vec<u8>, TokenizerError> {
    let texts = metadata.get_strings(&key("tokens"))?.ok_or_else(|| missing("tokens"))?;
    let tokens = Tokens { metadata, texts, types: metadata.get_integers(&key("token_type"))?.unwrap_or_default() };
    match metadata.get_string(&key("model"))?.ok_or_else(|| missing("model"))? {
        "bert" => Ok(tokens.wordpiece()?.to_string().into()),
        "t5" => Ok(tokens.unigram()?.to_string().into()),
        "gpt2" if metadata.get_string("general.architecture")? == Some("qwen3") => tokens.bpe(),
        other => Err(TokenizerError::UnsupportedEmbedder { model: other.to_owned() }),
    }
}

fn missing(name: &str) -> TokenizerError {
    TokenizerError::Incomplete { key: key(name) }
}

struct Tokens<'a> {
    metadata: &'a Metadata,
    texts: &'a [String],
    types: Vec<i64>,
}

impl Tokens<'_> {
    fn position(&self, text: &str) -> Option<usize> {
        self.texts.iter().position(|found| found == text)
    }

    fn is_control(&self, id: usize) -> bool {
        self.types.get(id).is_some_and(|kind| CONTROL_TYPES.contains(kind))
    }

    /// A special token, by its usual text or else by its key. The text comes first because converters copy ids from
    /// `config.json` that BERT's tokenizer never uses.
    fn special(&self, text: &str, name: &str) -> Result<(&str, usize), TokenizerError> {
        let stored = self.metadata.get_integer(&key(name))?.and_then(|id| usize::try_from(id).ok());
        let id = self.position(text).or(stored).filter(|id| *id < self.texts.len()).ok_or_else(|| missing(name))?;
        Ok((&self.texts[id], id))
    }

    fn added_tokens(&self) -> Value {
        let describe = |id: usize| {
            json!({"id": id, "content": self.texts[id], "single_word": false, "lstrip": false, "rstrip": false,
                "normalized": false, "special": true})
        };
        (0..self.texts.len())
            .filter(|id| self.is_control(*id) && !self.texts[*id].starts_with(SPACE))
            .map(describe)
            .collect()
    }

    fn wordpiece(&self) -> Result<Value, TokenizerError> {
        // GGUF marks the pieces that begin a word, and WordPiece those that continue one.
        let piece = |id: usize| match (self.texts[id].strip_prefix(SPACE), &self.texts[id]) {
            (Some(word), _) => word.to_owned(),
            (None, text) if self.is_control(id) || (text.starts_with('[') && text.ends_with(']')) => text.clone(),
            (None, text) => format!("##{text}"),
        };
        let vocab: Map<_, _> = (0..self.texts.len()).map(|id| (piece(id), id.into())).collect();
        // Older files lack this key. An uncased vocabulary has no capitals.
        let lowercase = self.metadata.get_boolean(&key("normalizer.lowercase"))?.unwrap_or(!vocab.contains_key("A"));
        Ok(json!({
            "added_tokens": self.added_tokens(),
            "normalizer": {"type": "BertNormalizer", "clean_text": true, "handle_chinese_chars": true,
                "strip_accents": self.metadata.get_boolean(&key("normalizer.strip_accents"))?, "lowercase": lowercase},
            "pre_tokenizer": {"type": "BertPreTokenizer"},
            "post_processor": {"type": "BertProcessing", "cls": self.special("[CLS]", "bos_token_id")?,
                "sep": self.special("[SEP]", "seperator_token_id")?},
            "model": {"type": "WordPiece", "unk_token": piece(self.special("[UNK]", "unknown_token_id")?.1),
                "continuing_subword_prefix": "##", "max_input_chars_per_word": 100, "vocab": vocab},
        }))
    }

    fn unigram(&self) -> Result<Value, TokenizerError> {
        let scores = self.metadata.get_floats(&key("scores"))?.filter(|scores| scores.len() >= self.texts.len());
        let vocab: Vec<_> = self.texts.iter().zip(scores.ok_or_else(|| missing("scores"))?).collect();
        let prepend =
            if self.metadata.get_boolean(&key("add_space_prefix"))? == Some(false) { "never" } else { "always" };
        let mut pre_tokenizers = vec![json!({"type": "Metaspace", "replacement": SPACE, "prepend_scheme": prepend})];
        if self.metadata.get_boolean(&key("remove_extra_whitespaces"))? != Some(false) {
            pre_tokenizers.insert(0, json!({"type": "WhitespaceSplit"}));
        }
        Ok(json!({
            "added_tokens": self.added_tokens(),
            "normalizer": self.character_map()?.map(|map| json!({"type": "Precompiled", "precompiled_charsmap": map})),
            "pre_tokenizer": {"type": "Sequence", "pretokenizers": pre_tokenizers},
            "post_processor": {"type": "RobertaProcessing", "cls": self.special("<s>", "bos_token_id")?,
                "sep": self.special("</s>", "eos_token_id")?, "trim_offsets": false, "add_prefix_space": false},
            "model": {"type": "Unigram", "unk_id": self.special("<unk>", "unknown_token_id")?.1, "vocab": vocab},
        }))
    }

    /// SentencePiece's normalization table, in base64.
    fn character_map(&self) -> Result<Option<String>, KeyError> {
        let key = key("precompiled_charsmap");
        // Some of Ollama's files store the base64 text, one character per entry.
        if let Ok(characters) = self.metadata.get_strings(&key) {
            return Ok(characters.map(<[String]>::concat));
        }
        let bytes: Vec<_> = self.metadata.get_integers(&key)?.into_iter().flatten().map(|byte| byte as u8).collect();
        Ok((!bytes.is_empty()).then(|| data_encoding::BASE64.encode(&bytes)))
    }

    fn bpe(&self) -> Result<Vec<u8>, TokenizerError> {
        // Early conversions of Qwen3-Embedding omit its end token, and would give plausible but wrong vectors.
        if self.metadata.get_boolean(&key("add_eos_token"))?.is_none() {
            return Err(TokenizerError::EarlyQwen3Embedding);
        }
        let tokenizer = super::files(self.metadata)?.into_iter().find(|(name, _)| *name == "tokenizer.json");
        tokenizer.map(|(_, bytes)| bytes).ok_or_else(|| missing("model"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unigram_tokenizer_collapses_spaces_unless_its_file_forbids_that() {
        let mut metadata = Metadata::default();
        metadata.insert(key("model"), "t5");
        metadata.insert(key("tokens"), ["<s>", "</s>", "<unk>"].map(String::from).to_vec());
        metadata.insert(key("scores"), vec![0_f32; 3]);
        let first_step = |metadata: &Metadata| {
            let file: Value = serde_json::from_slice(&embedder_tokenizer(metadata).unwrap()).unwrap();
            file["pre_tokenizer"]["pretokenizers"][0]["type"].clone()
        };
        assert_eq!(first_step(&metadata), "WhitespaceSplit");
        metadata.insert(key("remove_extra_whitespaces"), false);
        assert_eq!(first_step(&metadata), "Metaspace");
    }
}
