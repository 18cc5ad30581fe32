//! Builds a `tokenizer.json` from Kimi's `tiktoken.model`, in which each line has a token in Base64 and its rank.
//!
//! The rank is the token's id. The control tokens follow the ranks, and `tokenizer_config.json` names them.

use std::collections::HashSet;

use coel_os::text::{self, DecodeError};
use coel_weights::model_files::TIKTOKEN_PATTERN;
use data_encoding::BASE64;
use serde_json::{Value, json};
use tokenizers::AddedToken;

use super::config::{CONFIG, TokenizerConfig};
use super::decoder::byte_alphabet;

/// The `tokenizer_class` of Kimi. Other classes are not accepted, since they may split text by a different pattern.
pub(crate) const CLASS: &str = "TikTokenTokenizer";
/// The number of ids after the ranks that are reserved for control tokens, named or not.
const RESERVED: usize = 256;
/// Finding a token's merges takes quadratic time. Kimi's longest token has 256 bytes.
const TOKEN_BYTES_MAX: usize = 1024;
/// Bounds the memory of the merges. Kimi has fewer than two per token.
const MERGES_PER_TOKEN_MAX: usize = 16;

/// A `tiktoken.model` that is damaged, or that does not match the model.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TiktokenError {
    #[error("{0}")]
    Decode(DecodeError),
    #[error("line {number} is not a token in Base64 and its rank")]
    MalformedLine { number: usize },
    #[error("line {number} has the rank {rank} instead of {expected}")]
    WrongRank { number: usize, rank: usize, expected: usize },
    #[error("the token in line {number} has more than {TOKEN_BYTES_MAX} bytes")]
    LongToken { number: usize },
    #[error("it has more tokens than the model's vocab_size of {vocab_size}")]
    TooManyTokens { vocab_size: usize },
    #[error("the token of rank {rank} is listed twice")]
    RepeatedToken { rank: usize },
    #[error("it has no token for the byte {0:#04x}")]
    MissingByte(usize),
    #[error("its tokens imply more than {MERGES_PER_TOKEN_MAX} merges each")]
    TooManyMerges,
    #[error("it has {tokens} tokens, which does not fit the control token {id} of {CONFIG}")]
    ControlTokenId { id: u64, tokens: usize },
    #[error("the control token {id} of {CONFIG} is empty or has the text of another token")]
    ControlTokenText { id: u64 },
    #[error("{0}")]
    Json(serde_json::Error),
}

pub(crate) fn tokenizer_json(
    file: &[u8],
    config: &TokenizerConfig,
    vocab_size: usize,
) -> Result<Vec<u8>, TiktokenError> {
    let tokens = read(file, vocab_size)?;
    let mut known = HashSet::with_capacity(tokens.len());
    for (rank, token) in tokens.iter().enumerate() {
        if !known.insert(token.as_str()) {
            return Err(TiktokenError::RepeatedToken { rank });
        }
    }
    if let Some(byte) = byte_alphabet().iter().position(|letter| !known.contains(letter.to_string().as_str())) {
        return Err(TiktokenError::MissingByte(byte));
    }
    // tiktoken merges the adjacent pair that forms the lowest-ranked token, so every split of a token into two tokens
    // is a merge.
    let cuts = tokens.iter().flat_map(|token| token.char_indices().skip(1).map(|(at, _)| token.split_at(at)));
    let merges_max = MERGES_PER_TOKEN_MAX * tokens.len();
    let merges: Vec<_> =
        cuts.filter(|(left, right)| known.contains(left) && known.contains(right)).take(merges_max + 1).collect();
    if merges.len() > merges_max {
        return Err(TiktokenError::TooManyMerges);
    }

    let added = control_tokens(&known, config, vocab_size)?;
    let byte_level = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false});
    let split_words =
        json!({"type": "Split", "pattern": {"Regex": TIKTOKEN_PATTERN}, "behavior": "Isolated", "invert": false});
    let steps = json!({"type": "Sequence", "pretokenizers": [split_words, byte_level]});
    // Write the BPE model's JSON directly, since a `Value` would take twenty times the memory.
    let merges = serde_json::to_string(&merges).map_err(TiktokenError::Json)?;
    let entry = |(id, token)| format!("{}:{id}", Value::String(token));
    let vocab = tokens.into_iter().enumerate().map(entry).collect::<Vec<_>>().join(",");
    let model = format!(r#"{{"type":"BPE","ignore_merges":true,"vocab":{{{vocab}}},"merges":{merges}}}"#);
    Ok(format!(r#"{{"added_tokens":{added},"pre_tokenizer":{steps},"decoder":{byte_level},"model":{model}}}"#).into())
}

/// The tokens by rank, in the byte-level alphabet.
fn read(file: &[u8], vocab_size: usize) -> Result<Vec<String>, TiktokenError> {
    let text = text::decode(file).map_err(TiktokenError::Decode)?;
    let alphabet = byte_alphabet();
    let mut tokens = Vec::new();
    for (number, line) in (1_usize..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
        let parse = |(token, rank): (&str, &str)| BASE64.decode(token.as_bytes()).ok().zip(rank.parse::<usize>().ok());
        let Some((bytes, rank)) = line.trim().split_once(' ').and_then(parse) else {
            return Err(TiktokenError::MalformedLine { number });
        };
        if rank != tokens.len() {
            return Err(TiktokenError::WrongRank { number, rank, expected: tokens.len() });
        }
        if rank >= vocab_size {
            return Err(TiktokenError::TooManyTokens { vocab_size });
        }
        if bytes.len() > TOKEN_BYTES_MAX {
            return Err(TiktokenError::LongToken { number });
        }
        tokens.push(bytes.into_iter().map(|byte| alphabet[usize::from(byte)]).collect());
    }
    Ok(tokens)
}

/// Builds `added_tokens`. The `tokenizers` crate numbers them by position, so none may be skipped or repeated.
fn control_tokens(ranked: &HashSet<&str>, config: &TokenizerConfig, vocab_size: usize) -> Result<Value, TiktokenError> {
    let ids = ranked.len() as u64..(ranked.len() + RESERVED) as u64;
    // This detects a file that was truncated at the end of a line.
    if let Some(id) = config.added.keys().find(|id| !ids.contains(id)) {
        return Err(TiktokenError::ControlTokenId { id: *id, tokens: ranked.len() });
    }
    let mut names = HashSet::new();
    let describe = |id: u64| {
        let reserved = || AddedToken::from(format!("<|reserved_token_{id}|>"), true);
        let token = config.added.get(&id).cloned().unwrap_or_else(reserved);
        let is_repeated = !names.insert(token.content.clone());
        if token.content.is_empty() || is_repeated || ranked.contains(token.content.as_str()) {
            return Err(TiktokenError::ControlTokenText { id });
        }
        let mut described = json!(token);
        described["id"] = id.into();
        Ok(described)
    };
    ids.take(vocab_size - ranked.len()).map(describe).collect()
}

#[cfg(test)]
mod tests;
