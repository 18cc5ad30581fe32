//! Encodes and decodes text as the checkpoint's `tokenizer.json` defines it.
//!
//! The vocabulary records each token's bytes, which tokens are special (control tokens, which are not shown), and which
//! end a text. Encoding uses the `tokenizers` crate. Decoding uses a table of bytes that is built at load, so each
//! token is decoded in constant time while a reply is streamed. Invariant: the pieces from a [`Detokenizer`] add up to
//! [`Tokenizer::decode`] of all tokens. That needs a decoder that works token by token, as those of all supported
//! families do (byte-level, and SentencePiece with byte fallback). Other decoders are rejected with an error that names
//! them.
//!
//! The module does not know the model: [`Tokenizer::within`] is given the vocabulary size, and
//! [`Tokenizer::with_eos_tokens`] the end-of-text ids of `config.json`.

pub(crate) mod config;
mod decoder;
mod detokenizer;
mod ends;
mod fragments;
pub(crate) mod lazy;
pub(super) mod limits;
mod packed;
mod pieces;
pub(crate) mod splice;
pub(crate) mod tiktoken;
mod words;

use std::collections::BTreeSet;
use std::sync::Arc;

use aho_corasick::AhoCorasick;
use coel_kernels::tally::{Tallied, Tally};
use config::{CONFIG, TokenizerConfig};
use decoder::TokenDecoder;
pub(crate) use detokenizer::Detokenizer;
use fragments::Fragments;
use lazy::{LazyModel, SizeObserver, in_turn};
use serde::de::{DeserializeOwned, Error};
use tokenizers::{
    AddedToken, DecoderWrapper, Model, NormalizerWrapper, OffsetType, PostProcessorWrapper, PreTokenizer,
    PreTokenizerWrapper, TokenizerImpl, TruncationDirection,
};

use crate::text::answer::{ARGUMENT_TAGS, is_marker};
use crate::text::markup::Markers;

/// The library's tokenizer around the model `M`.
type Encoder<M> = TokenizerImpl<M, NormalizerWrapper, PreTokenizerWrapper, PostProcessorWrapper, DecoderWrapper>;

/// Ids above this are refused before a table of that length is allocated; the largest vocabularies in use
/// have 2^18.
const TOKEN_ID_MAX: u32 = (1 << 24) - 1;

/// The tokens that delimit tool results. They are treated as control tokens, so that messages cannot forge them.
const TOOL_RESULTS: [&str; 2] = ["<tool_response>", "</tool_response>"];
/// Inserted into special tokens' names in untrusted text, and removed once special tokens have been matched. It is a
/// Unicode noncharacter, and is dropped from any prompt that contains it.
pub(crate) const BREAK: char = '\u{fdd0}';

/// A failure to load a tokenizer or to encode a text.
#[derive(Debug, thiserror::Error)]
pub enum TokenizerError {
    #[error("tokenizer.json is damaged: {0}; copy the file again from the model's source")]
    Malformed(String),
    #[error("tokenizer.json uses a feature that this version of coel does not support: {0}")]
    Unsupported(String),
    #[error("tokenizer_config.json cannot be read: {0}")]
    MalformedConfig(serde_json::Error),
    #[error(
        "the decoder of tokenizer.json is not supported: {0}; supported are byte-level and \
         SentencePiece decoders"
    )]
    UnsupportedDecoder(String),
    #[error("tokenizer.json has the token id {0}, but the largest supported id is {TOKEN_ID_MAX}")]
    IdTooLarge(u32),
    #[error(
        "the tokenizer has {tokenizer} token ids, but the model's vocab_size is {model}: they belong to \
         different models; use the tokenizer.json that came with the weights"
    )]
    VocabularyMismatch { tokenizer: usize, model: usize },
    #[error(
        "the text has the token `{0}`, which was added to the tokenizer and not to the model: leave it out, or \
         take the model's own tokenizer.json"
    )]
    BeyondModel(String),
    #[error("the text cannot be tokenized: {0}")]
    Encode(String),
}

/// The checkpoint's tokenizer. Immutable, shared between requests behind an `Arc`.
#[derive(Clone)]
pub struct Tokenizer {
    encoder: Arc<Encoder<LazyModel>>,
    /// The concatenated bytes of all tokens by id. A vector per token would cost more than the bytes themselves.
    bytes: Arc<Vec<u8>>,
    /// Token `id` is `bytes[ends[id - 1]..ends[id]]`; ids the vocabulary skips are empty.
    ends: Arc<Vec<u32>>,
    special: BTreeSet<u32>,
    /// Finds the names of control tokens in a text. Besides the special tokens, these include markup and role tokens.
    special_names: AhoCorasick,
    /// An index of the same names, for matching fragments of them.
    names: Arc<Fragments>,
    markers: Option<Markers>,
    eos: BTreeSet<u32>,
    /// Tokens that end a generation because of their names.
    conventional_ends: BTreeSet<u32>,
    /// The `eos_token` of an adapter, unless it already is an end-of-text token.
    pub(super) adapter_end: Option<u32>,
    /// The tokens that the model must not generate.
    pub(super) suppressed: Vec<u32>,
    /// The number of leading spaces that the encoder adds to a text, which decoding drops.
    leading_spaces: usize,
}

impl Tokenizer {
    /// Reads `tokenizer.json` and, where the checkpoint has it, `tokenizer_config.json`, which names the
    /// end-of-text token and may add tokens.
    pub fn from_bytes(tokenizer_json: &[u8], tokenizer_config: Option<&[u8]>) -> Result<Self, TokenizerError> {
        let config = TokenizerConfig::read(&tokenizer_config.map(|bytes| (CONFIG, bytes)).into_iter().collect());
        let config =
            config.map_err(|error| TokenizerError::MalformedConfig(serde_json::Error::custom(error.reason)))?;
        Self::load(tokenizer_json, &config, usize::MAX)
    }

    /// Loads `tokenizer.json`, and adds those tokens of `config` whose ids are below `vocab_size`.
    pub(crate) fn load(
        tokenizer_json: &[u8],
        config: &TokenizerConfig,
        vocab_size: usize,
    ) -> Result<Self, TokenizerError> {
        in_turn(tokenizer_json.len(), || {
            // The file, and about as much again for its entries.
            let _parsing = Tally::new(Tallied::Text, 2 * tokenizer_json.len());
            Self::parse(tokenizer_json, config, vocab_size)
        })
    }

    fn parse(tokenizer_json: &[u8], config: &TokenizerConfig, vocab_size: usize) -> Result<Self, TokenizerError> {
        let decoded = coel_os::text::decode(tokenizer_json);
        let decoded = decoded.map_err(|error| TokenizerError::Malformed(error.to_string()))?;
        limits::check(&decoded, config)?;
        let tokenizer_json = decoded.as_bytes();
        let decoder = TokenDecoder::from_tokenizer_json(tokenizer_json)?;
        let encoder = encoder::<LazyModel>(tokenizer_json, config, vocab_size)?;

        let (bytes, ends) = token_table(&encoder, &decoder)?;
        let added = encoder.get_added_tokens_decoder();
        let is_hidden = |token: &AddedToken| token.special && !is_marker(&token.content);
        let special = added.iter().filter(|(_, token)| is_hidden(token)).map(|(id, _)| *id).collect();
        let added_id =
            |name: &str| encoder.token_to_id(name).filter(|id| added.contains_key(id) && (*id as usize) < vocab_size);
        let markers = Markers::find(added_id);
        let is_markup = |id: u32| markers.as_ref().is_some_and(|markers| markers.name(id).is_some());
        let control =
            added.iter().filter(|(id, token)| token.special || is_markup(**id) || is_control_name(&token.content));
        let (names, special_names) = name_matchers(control.map(|(_, token)| token.content.clone()).collect())?;
        let declared_eos = config.named().filter(|(name, _)| *name == "eos_token");
        let declared_eos_ids = declared_eos.filter_map(|(_, token)| encoder.token_to_id(token));
        let eos = declared_eos_ids.chain(markers.iter().flat_map(Markers::ends)).collect();
        let leading_spaces = decoder.leading_spaces();
        let conventional_ends = BTreeSet::new();
        Ok(Self {
            encoder: encoder.into(),
            bytes: bytes.into(),
            ends: ends.into(),
            special,
            special_names,
            names,
            markers,
            eos,
            conventional_ends,
            adapter_end: None,
            suppressed: Vec::new(),
            leading_spaces,
        })
    }

    pub(crate) fn lazy_model(&self) -> &LazyModel {
        self.encoder.get_model()
    }

    /// The `now` of the first call since the tables for encoding were last used. `None` if they are not built.
    pub fn idle_since(&self, now: std::time::Instant) -> Option<std::time::Instant> {
        self.lazy_model().idle_since(now)
    }

    /// Reports the memory that this tokenizer shares with its clones, now and whenever it changes. The observer
    /// replaces any earlier one.
    pub fn observe_size(&self, mut observer: SizeObserver) {
        let decoding_bytes = (self.bytes.len() + size_of_val(self.ends.as_slice())) as u64;
        self.lazy_model().observe(Box::new(move |bytes| observer(decoding_bytes + bytes)));
    }

    /// The token with exactly this name, if the model has it.
    pub fn token_named(&self, name: &str) -> Option<u32> {
        self.encoder.token_to_id(name).filter(|id| (*id as usize) < self.vocab_size())
    }

    /// The markup of the model's replies, if it has one.
    pub(crate) fn markers(&self) -> Option<&Markers> {
        self.markers.as_ref()
    }

    /// Adds the end-of-text ids from `config.json` or `generation_config.json` to the tokenizer's own.
    pub(crate) fn with_eos_tokens(mut self, tokens: impl IntoIterator<Item = u32>) -> Self {
        self.eos.extend(tokens);
        self
    }

    /// Encodes `text`. Names of special tokens in it, such as those from a chat template, become those tokens.
    ///
    /// `add_special` adds what the tokenizer puts around a text (often a begin-of-text token): true for a
    /// plain text, false for one that a chat template rendered.
    pub fn encode(&self, text: &str, add_special: bool) -> Result<Vec<u32>, TokenizerError> {
        let encoding =
            self.encoder.encode_fast(text, add_special).map_err(|error| TokenizerError::Encode(error.to_string()))?;
        self.known(encoding.get_ids())
    }

    /// Checks that all tokens are in the model's vocabulary.
    fn known(&self, tokens: &[u32]) -> Result<Vec<u32>, TokenizerError> {
        match tokens.iter().find(|&&token| token as usize >= self.vocab_size()) {
            Some(token) => Err(TokenizerError::BeyondModel(self.encoder.id_to_token(*token).unwrap_or_default())),
            None => Ok(tokens.to_vec()),
        }
    }

    /// Escapes `text` for a chat, so that [`encode_prompt`](Self::encode_prompt) finds no special token in it.
    pub fn plain(&self, text: &str) -> String {
        let mut plain = self.break_names(text);
        // If the text is a fragment of a name, a template may write the rest of the name around it.
        if self.names.may_continue_a_name(text) {
            plain.insert(0, BREAK);
        }
        if self.names.may_begin_a_name(text) {
            plain.push(BREAK);
        }
        plain
    }

    /// Inserts a break into each complete control token name in `text`. Unlike [`plain`](Self::plain), it leaves
    /// fragments of names unchanged.
    pub(crate) fn break_names(&self, text: &str) -> String {
        let mut plain = String::with_capacity(text.len());
        let mut copied = 0;
        // Find overlapping matches, since the remainder of one name may be another name.
        let mut starts: Vec<_> = self.special_names.find_overlapping_iter(text).map(|found| found.start()).collect();
        starts.sort_unstable();
        starts.dedup();
        for start in starts {
            // The break goes after the name's first character.
            let break_at = start + text[start..].chars().next().map_or(0, char::len_utf8);
            plain.push_str(&text[copied..break_at]);
            plain.push(BREAK);
            copied = break_at;
        }
        plain + &text[copied..]
    }

    /// The names of the control tokens in a prompt, in order.
    pub(crate) fn control_names<'a>(&'a self, prompt: &'a str) -> impl Iterator<Item = &'a str> {
        self.special_names.find_overlapping_iter(prompt).map(|found| &prompt[found.range()])
    }

    /// Encodes a prompt, matching special tokens only outside [`plain`](Self::plain) texts. `add_special` is as for
    /// [`encode`](Self::encode). A prompt of more than `tokens_max` tokens may be truncated, but the result is still
    /// longer than `tokens_max`.
    pub fn encode_prompt(&self, text: &str, add_special: bool, tokens_max: usize) -> Result<Vec<u32>, TokenizerError> {
        let limit = (tokens_max.saturating_add(1), TruncationDirection::Right);
        let encode = || -> tokenizers::Result<_> {
            // The library's own steps, except that breaks are removed after special tokens have been matched.
            let vocabulary = self.encoder.get_added_vocabulary();
            let mut pieces = vocabulary.extract_and_normalize(self.encoder.get_normalizer(), text);
            pieces.normalize(|piece| {
                if piece.get().contains(BREAK) {
                    piece.filter(|c| c != BREAK);
                }
                Ok(())
            })?;
            if let Some(pre_tokenizer) = self.encoder.get_pre_tokenizer() {
                pre_tokenizer.pre_tokenize(&mut pieces)?;
            }
            self.encoder.get_model().tokenize_in_pretokenized(&mut pieces, Some(limit))?;
            let encoding = pieces.into_encoding(None, 0, OffsetType::None)?;
            self.encoder.post_process(encoding, None, add_special)
        };
        self.known(encode().map_err(|error| TokenizerError::Encode(error.to_string()))?.get_ids())
    }

    /// The text of `tokens`, without special tokens. Invalid UTF-8 becomes U+FFFD. Ids outside the vocabulary, which a
    /// model with a padded vocabulary may emit, are skipped.
    pub fn decode(&self, tokens: &[u32]) -> String {
        let mut stream = detokenizer::ByteStream::start_of_text(self);
        let mut text: String = tokens.iter().map(|token| stream.push(self, *token)).collect();
        text.push_str(&stream.finish());
        text
    }

    /// The number of token ids: one more than the largest, including the added tokens that the model has.
    pub fn vocab_size(&self) -> usize {
        self.ends.len()
    }

    /// The tokens that end a text: an adapter's first, then those that the tokenizer or the model declares, ascending.
    /// In a [`TextModel`](super::model::TextModel), conventional ones such as `<|file_sep|>` follow.
    pub fn eos_tokens(&self) -> impl Iterator<Item = u32> + '_ {
        self.adapter_end.iter().chain(&self.eos).chain(self.conventional_ends.difference(&self.eos)).copied()
    }

    /// Whether `token` ends a text.
    pub fn is_eos(&self, token: u32) -> bool {
        self.eos.contains(&token) || self.conventional_ends.contains(&token) || self.adapter_end == Some(token)
    }

    /// Whether `token` is a control token, which is not shown.
    pub fn is_special(&self, token: u32) -> bool {
        self.special.contains(&token)
    }

    /// The bytes `token` stands for: possibly a part of a character, empty for an id outside the vocabulary.
    /// Special tokens give their name.
    pub fn token_bytes(&self, token: u32) -> &[u8] {
        let token = token as usize;
        let Some(&end) = self.ends.get(token) else {
            return &[];
        };
        let start = if token == 0 { 0 } else { self.ends[token - 1] };
        &self.bytes[start as usize..end as usize]
    }

    /// [`token_bytes`](Self::token_bytes) as text, with U+FFFD for parts of characters.
    pub fn token_text(&self, token: u32) -> String {
        String::from_utf8_lossy(self.token_bytes(token)).into_owned()
    }

    /// Restricts the tokenizer to a model with `vocab_size` embeddings. Fewer ids are fine, since vocabularies are
    /// padded. Added tokens beyond that size are plain text in messages, and refused elsewhere.
    ///
    /// # Errors
    /// [`TokenizerError::VocabularyMismatch`] if the base vocabulary exceeds `vocab_size`: the tokenizer belongs to
    /// another model.
    pub fn within(mut self, vocab_size: usize) -> Result<Self, TokenizerError> {
        if self.vocab_size() <= vocab_size {
            return Ok(self);
        }
        let added = self.encoder.get_added_tokens_decoder();
        let mut beyond = BTreeSet::new();
        for id in token_ids(&self.encoder).into_iter().filter(|id| *id as usize >= vocab_size) {
            let mismatch = TokenizerError::VocabularyMismatch { tokenizer: self.vocab_size(), model: vocab_size };
            beyond.insert(added.get(&id).ok_or(mismatch)?.content.clone());
        }
        let tokens = beyond.iter().map(String::as_str).collect::<Vec<_>>().join(" ");
        tracing::warn!(
            tokens,
            vocab_size,
            "the model lacks some tokens that were added to the tokenizer; they are not used"
        );
        // Escape these tokens like control tokens, so that they are encoded as plain text in messages.
        let mut escaped_names = beyond;
        escaped_names.extend(Arc::unwrap_or_clone(self.names).into_names());
        (self.names, self.special_names) = name_matchers(escaped_names.into_iter().collect())?;
        Arc::make_mut(&mut self.ends).truncate(vocab_size);
        self.eos.retain(|token| (*token as usize) < vocab_size);
        Ok(self)
    }
}

/// The library's tokenizer, with those tokens of `config` whose ids are below `vocab_size`.
pub(super) fn encoder<M: Model + DeserializeOwned>(
    tokenizer_json: &[u8],
    config: &TokenizerConfig,
    vocab_size: usize,
) -> Result<Encoder<M>, TokenizerError> {
    let mut encoder = Encoder::<M>::from_bytes(tokenizer_json)
        .map_err(|error| TokenizerError::Unsupported(config::without_type_names(&error.to_string())))?;
    // Ignore padding and truncation settings left over from training. A prompt that is too long must be refused,
    // not silently truncated.
    encoder.with_padding(None);
    encoder.with_truncation(None).map_err(|error| TokenizerError::Malformed(error.to_string()))?;
    add_declared_tokens(&mut encoder, config, vocab_size)?;
    Ok(encoder)
}

/// Whether an added token is a control token even if it is not declared special, like DeepSeek's roles.
fn is_control_name(name: &str) -> bool {
    ends::is_unambiguous(name)
        || TOOL_RESULTS.contains(&name)
        || ARGUMENT_TAGS.contains(&name)
        || (name.starts_with("<｜") && name.ends_with("｜>"))
}

/// Builds the matchers for `names`. Single characters are left out, since a break cannot go inside them.
fn name_matchers(mut names: Vec<String>) -> Result<(Arc<Fragments>, AhoCorasick), TokenizerError> {
    names.retain(|name| name.chars().count() > 1);
    let matcher = AhoCorasick::new(&names)
        .map_err(|error| TokenizerError::Unsupported(config::without_type_names(&error.to_string())))?;
    Ok((Fragments::new(names).into(), matcher))
}

/// The ids of all tokens, including added ones, in ascending order.
fn token_ids(encoder: &Encoder<LazyModel>) -> Vec<u32> {
    let mut ids = encoder.get_model().ids();
    ids.extend(encoder.get_added_vocabulary().get_vocab().values().copied());
    ids.sort_unstable();
    ids.dedup();
    ids
}

/// The concatenated bytes of all tokens by id, and the end offset of each.
fn token_table(encoder: &Encoder<LazyModel>, decoder: &TokenDecoder) -> Result<(Vec<u8>, Vec<u32>), TokenizerError> {
    let ids = token_ids(encoder);
    let largest = ids.last().copied().ok_or_else(|| TokenizerError::Malformed("it has no tokens".into()))?;
    if largest > TOKEN_ID_MAX {
        return Err(TokenizerError::IdTooLarge(largest));
    }
    let mut bytes = Vec::new();
    let mut ends = Vec::with_capacity(largest as usize + 1);
    for id in ids {
        // A skipped id ends where the one before it does.
        ends.resize(id as usize, bytes.len() as u32);
        bytes.extend(decoder.bytes(&encoder.id_to_token(id).unwrap_or_default()));
        ends.push(
            u32::try_from(bytes.len())
                .map_err(|_| TokenizerError::Malformed("its tokens total more than 4 GiB".into()))?,
        );
    }
    bytes.shrink_to_fit();
    Ok((bytes, ends))
}

/// Adds the tokens that only `config` declares. As in transformers, a new token takes the next free id.
fn add_declared_tokens(
    encoder: &mut Encoder<impl Model>,
    config: &TokenizerConfig,
    vocab_size: usize,
) -> Result<(), TokenizerError> {
    let present = encoder.get_added_tokens_decoder();
    let after_added = present.keys().max().map_or(0, |id| *id as usize + 1);
    let mut free_ids = after_added.max(encoder.get_vocab_size(false))..vocab_size;
    // A token that is not in the vocabulary yet uses up one of the free ids.
    let fits = |token: &AddedToken| encoder.token_to_id(&token.content).is_some() || free_ids.next().is_some();
    let (tokens, beyond): (Vec<_>, Vec<_>) = config.missing(present.values()).into_iter().partition(fits);
    if let Some(first) = beyond.first() {
        let first = first.content.as_str();
        let count = beyond.len();
        tracing::warn!(
            first,
            count,
            "the tokenizer's configuration declares tokens beyond vocab_size; they are tokenized as plain text"
        );
    }
    if !tokens.is_empty() {
        encoder
            .add_tokens(tokens)
            .map_err(|error| TokenizerError::Unsupported(config::without_type_names(&error.to_string())))?;
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests;

/// Removes the break markers from a rendered prompt. The result must not be tokenized, because these markers keep
/// message text from being read as control tokens.
pub fn without_breaks(prompt: &str) -> String {
    prompt.replace(BREAK, "")
}
