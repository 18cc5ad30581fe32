//! Turns texts, pairs of texts and token ids into the inputs of an embedding model or reranker.
//!
//! Invariants: truncation keeps the special tokens around a text, and a text never produces one itself.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
};

use coel_encoder::text::{EmbedderConfig, Files, Input, InputError};
use tokenizers::{Encoding, Model, ModelWrapper, Token};

use super::tokenizer::{
    self, BREAK, TokenizerError,
    config::{ConfigError, TokenizerConfig},
    lazy::in_turn,
};

/// The longest prefix of a text that is tokenized. The library takes about a hundred times as much memory.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// The last tokens of a prefix may differ from those of the whole text. WordPiece's longest word has 100.
const UNSTABLE_TOKENS: usize = 128;
/// Stands for a text in a template.
const SLOT: u32 = u32::MAX;

/// A failure to load an [`EmbeddingTokenizer`], or to make an input with it.
#[derive(Debug, thiserror::Error)]
pub enum EmbeddingTokenizerError {
    #[error("tokenizer.json is missing; copy it from the model's source")]
    Missing,
    /// A file beside `tokenizer.json` is malformed.
    #[error("{file}: {reason}")]
    Config { file: &'static str, reason: String },
    #[error(transparent)]
    Tokenizer(#[from] TokenizerError),
    /// A failure in the `tokenizers` crate, or in building its tokenizer.
    #[error("{0}")]
    Library(tokenizers::Error),
    #[error("a limit of {limit} tokens is too low: this model needs at least {needed}")]
    LimitTooLow { limit: usize, needed: usize },
    #[error(transparent)]
    Input(#[from] InputError),
}

/// The tokenizer of an embedding model or reranker.
///
/// Each method truncates its input to `tokens_max` or the model's limit, whichever is lower, and also returns whether
/// it had to.
pub struct EmbeddingTokenizer {
    config: EmbedderConfig,
    encoder: tokenizers::Tokenizer,
    /// The special tokens and token types around one [`SLOT`], and around two.
    templates: [Encoding; 2],
    /// The plain tokens that spell each control token's name. A Unigram model matches such names like any other piece.
    spellings: BTreeMap<u32, Vec<u32>>,
}

impl EmbeddingTokenizer {
    /// Reads `tokenizer.json`, and the tokens that the files beside it declare.
    pub fn new(config: &EmbedderConfig, files: &Files) -> Result<Self, EmbeddingTokenizerError> {
        let json = files.get("tokenizer.json").ok_or(EmbeddingTokenizerError::Missing)?;
        let declared = TokenizerConfig::read(files)
            .map_err(|ConfigError { file, reason }| EmbeddingTokenizerError::Config { file, reason })?;
        let tokenizer = guarded(|| {
            let json = coel_os::text::decode(json).map_err(|error| damaged(&error.to_string()))?;
            serde_json::from_str::<serde::de::IgnoredAny>(&json).map_err(|error| damaged(&error.to_string()))?;
            tokenizer::limits::check(&json, &declared)?;
            let build = || tokenizer::encoder::<ModelWrapper>(json.as_bytes(), &declared, config.vocab_size);
            let mut encoder = tokenizers::Tokenizer::from(in_turn(json.len(), build)?);
            let vocab_size = encoder.get_vocab_size(false);
            if vocab_size > config.vocab_size {
                let mismatch = TokenizerError::VocabularyMismatch { tokenizer: vocab_size, model: config.vocab_size };
                return Err(mismatch.into());
            }
            encoder.set_encode_special_tokens(true);
            let slot = |token_type| Encoding::from_tokens(vec![Token::new(SLOT, String::new(), (0, 0))], token_type);
            let templates =
                [encoder.post_process(slot(0), None, true)?, encoder.post_process(slot(0), Some(slot(1)), true)?];
            Ok(Self { config: config.clone(), spellings: spellings(&encoder), encoder, templates })
        })?;
        // Find a tokenizer that cannot serve this model now, and not on its first request.
        if config.is_reranker() {
            tokenizer.pair("a", "b", usize::MAX)?;
        } else {
            tokenizer.text("a b", usize::MAX)?;
        }
        Ok(tokenizer)
    }

    pub fn text(&self, text: &str, tokens_max: usize) -> Result<(Input, bool), EmbeddingTokenizerError> {
        self.assemble(&[self.encode(&self.config.prompt, text)?], tokens_max)
    }

    /// A reranker's input. The longer text is truncated first.
    pub fn pair(
        &self,
        query: &str,
        document: &str,
        tokens_max: usize,
    ) -> Result<(Input, bool), EmbeddingTokenizerError> {
        self.assemble(&[self.encode(&self.config.prompt, query)?, self.encode("", document)?], tokens_max)
    }

    /// Adds the special tokens that `ids` lacks at either end.
    pub fn tokens(&self, ids: &[u32], tokens_max: usize) -> Result<(Input, bool), EmbeddingTokenizerError> {
        // Strip the special tokens that are present, since `assemble` adds all of them.
        let mut ends = self.templates[0].get_ids().split(|id| *id == SLOT);
        let ids = ends.next().and_then(|start| ids.strip_prefix(start)).unwrap_or(ids);
        let ids = ends.next().and_then(|end| ids.strip_suffix(end)).unwrap_or(ids);
        self.assemble(&[Prefix { tokens: ids.to_vec(), is_whole: true }], tokens_max)
    }

    /// Tokenizes enough of `prompt` and `text` to exceed the model's limit.
    fn encode(&self, prompt: &str, text: &str) -> Result<Prefix, EmbeddingTokenizerError> {
        let enough = self.config.tokens_max + UNSTABLE_TOKENS;
        // Start with a guess at the bytes that hold enough tokens, and take more until they do.
        let mut bytes = 8 * enough;
        loop {
            let end = text.floor_char_boundary(bytes.min(TEXT_BYTES_MAX));
            let joined = [prompt, &text[..end]].concat();
            let joined = if self.config.lowercase { joined.to_lowercase() } else { joined };
            // SentencePiece drops the white space at both ends, which some conversions to `tokenizer.json` do not.
            let is_unigram = matches!(self.encoder.get_model(), ModelWrapper::Unigram(_));
            let encoding =
                guarded(|| self.encoder.encode_fast(if is_unigram { joined.trim() } else { &joined }, false))?;
            if end == text.len() || encoding.len() >= enough || bytes >= TEXT_BYTES_MAX {
                let plain = |id| self.spellings.get(id).map_or(std::slice::from_ref(id), Vec::as_slice);
                let tokens = encoding.get_ids().iter().flat_map(plain).copied().collect();
                return Ok(Prefix { tokens, is_whole: end == text.len() });
            }
            bytes *= 4;
        }
    }

    /// Truncates one or two texts and puts them into their template.
    fn assemble(&self, texts: &[Prefix], tokens_max: usize) -> Result<(Input, bool), EmbeddingTokenizerError> {
        let template = &self.templates[texts.len() - 1];
        let limit = tokens_max.min(self.config.tokens_max);
        if template.get_ids().iter().filter(|id| **id == SLOT).count() != texts.len() {
            return Err(damaged("its post-processor does not use each text once").into());
        }
        if limit < template.len() {
            return Err(EmbeddingTokenizerError::LimitTooLow { limit, needed: template.len() });
        }
        let lengths = [0, 1].map(|index| texts.get(index).map_or(0, |text| text.tokens.len()));
        let special_tokens = template.len() - texts.len();
        let kept = longest_first(lengths, limit - special_tokens);
        let mut tokens = Vec::new();
        let mut second_start = None;
        let mut index = 0;
        for (&id, &token_type) in template.get_ids().iter().zip(template.get_type_ids()) {
            if token_type > 0 && second_start.is_none() {
                second_start = Some(tokens.len());
            }
            if id == SLOT {
                tokens.extend_from_slice(&texts[index].tokens[..kept[index]]);
                index += 1;
            } else {
                tokens.push(id);
            }
        }
        let input = Input { second: second_start.unwrap_or(tokens.len()), tokens };
        self.config.check(&input)?;
        let is_truncated = kept != lengths || texts.iter().any(|text| !text.is_whole);
        Ok((input, is_truncated))
    }
}

/// The tokens of the start of a text, without special tokens.
struct Prefix {
    tokens: Vec<u32>,
    is_whole: bool,
}

/// How many tokens of two texts fit into `budget`, with transformers' `longest_first` strategy.
fn longest_first([first, second]: [usize; 2], budget: usize) -> [usize; 2] {
    let shorter = first.min(second).min(budget / 2);
    let longer = first.max(second).min(budget - shorter);
    if first > second { [longer, shorter] } else { [shorter, longer] }
}

fn spellings(encoder: &tokenizers::Tokenizer) -> BTreeMap<u32, Vec<u32>> {
    let ids = |character: char| {
        encoder.get_model().tokenize(&character.to_string()).unwrap_or_default().into_iter().map(|token| token.id)
    };
    // The unknown token is special, but stands for text.
    let unknown = ids(BREAK).next();
    let mut control = encoder.get_added_tokens_decoder();
    control.retain(|id, token| token.special && Some(*id) != unknown);
    let spell = |name: &str| name.chars().flat_map(ids).filter(|id| !control.contains_key(id)).collect();
    control.iter().map(|(id, token)| (*id, spell(&token.content))).collect()
}

fn damaged(why: &str) -> TokenizerError {
    TokenizerError::Malformed(why.into())
}

/// Calls the library, which panics on a damaged character map or template.
fn guarded<T>(call: impl FnOnce() -> tokenizers::Result<T>) -> Result<T, EmbeddingTokenizerError> {
    let result =
        catch_unwind(AssertUnwindSafe(call)).map_err(|_| damaged("its normalizer or post-processor is invalid"));
    result?.map_err(EmbeddingTokenizerError::Library)
}

#[cfg(test)]
mod tests;
