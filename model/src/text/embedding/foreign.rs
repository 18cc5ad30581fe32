//! Detects token ids that come from another tokenizer.
//!
//! A tokenizer splits each word in one way, so a word whose text tokenizes differently did not come from it. Clients
//! cut long texts into windows at any token, so a word is not judged if a cut could have changed its tokens.

use std::collections::BTreeSet;

use tokenizers::decoders::byte_level::ByteLevel;
use tokenizers::{Decoder, Model, ModelWrapper, Tokenizer};

/// Bounds the time and memory of a check. Foreign ids nearly always show within a few hundred.
const CHECKED_TOKENS_MAX: usize = 2048;

/// The ids of the first word that `encoder` would not produce.
pub(super) fn first_word<'a>(encoder: &Tokenizer, ids: &'a [u32]) -> tokenizers::Result<Option<&'a [u32]>> {
    let ids = &ids[..ids.len().min(CHECKED_TOKENS_MAX)];
    if let Some(unknown) = ids.iter().find(|id| encoder.id_to_token(**id).is_none()) {
        return Ok(Some(std::slice::from_ref(unknown)));
    }
    let without_text = tokens_without_text(encoder);
    for run in ids.split(|id| without_text.contains(id)) {
        let mut words = run.chunk_by(|_, next| !starts_word(encoder, *next));
        // Under WordPiece and Unigram, the start of a word keeps its tokens. BPE may be cut inside a character.
        if matches!(encoder.get_model(), ModelWrapper::BPE(_)) {
            words.next_back();
        }
        for word in words.filter(|word| starts_word(encoder, word[0])) {
            if tokenize_again(encoder, word)? != word {
                return Ok(Some(word));
            }
        }
    }
    Ok(None)
}

/// The added tokens and the unknown token, whose names are not the text that they stand for.
fn tokens_without_text(encoder: &Tokenizer) -> BTreeSet<u32> {
    let unknown = match encoder.get_model() {
        ModelWrapper::WordPiece(model) => model.token_to_id(&model.unk_token),
        model => model.token_to_id("<unk>"),
    };
    encoder.get_added_vocabulary().get_added_tokens_decoder().keys().copied().chain(unknown).collect()
}

/// Whether the text from this token on is tokenized independently of the text before it.
fn starts_word(encoder: &Tokenizer, id: u32) -> bool {
    let piece = encoder.id_to_token(id).unwrap_or_default();
    match encoder.get_model() {
        ModelWrapper::WordPiece(model) => !piece.starts_with(model.continuing_subword_prefix.as_str()),
        ModelWrapper::Unigram(_) => piece.starts_with('▁'),
        // `Ġ` is a space in byte-level BPE. A run of white space is split according to what follows it.
        _ => piece.strip_prefix('Ġ').is_some_and(|rest| rest.starts_with(|next: char| next.is_ascii_graphic())),
    }
}

fn tokenize_again(encoder: &Tokenizer, word: &[u32]) -> tokenizers::Result<Vec<u32>> {
    let pieces = Vec::from_iter(word.iter().filter_map(|id| encoder.id_to_token(*id)));
    let text: String = match encoder.get_model() {
        ModelWrapper::WordPiece(model) => {
            let prefix = model.continuing_subword_prefix.as_str();
            pieces.iter().map(|piece| piece.strip_prefix(prefix).unwrap_or(piece)).collect()
        }
        // The pieces are already normalized, and SentencePiece's character map may change a text a second time.
        ModelWrapper::Unigram(model) => {
            return Ok(model.tokenize(&pieces.concat())?.iter().map(|token| token.id).collect());
        }
        _ => ByteLevel::default().decode(pieces)?,
    };
    Ok(encoder.encode_fast(text, false)?.get_ids().to_vec())
}
