//! The merges of a BPE model, by priority: as a GGUF file lists them, or derived from SentencePiece's scores.

use super::vocabulary::{Vocabulary, key};
use super::{Metadata, TokenizerError};

/// No merges are derived for longer tokens, since that takes quadratic time. SentencePiece's default limit is 16
/// characters.
const SCORED_BYTES_MAX: usize = 256;
/// Bounds the memory of derived merges. Published vocabularies have about two per token.
pub(super) const DERIVED_PER_TOKEN_MAX: usize = 16;

pub(super) type Merge<'a> = (&'a str, &'a str);

/// The merges that the file lists, except those that involve a control token or one outside the BPE model.
pub(super) fn listed<'a>(metadata: &'a Metadata, vocabulary: &Vocabulary) -> Result<Vec<Merge<'a>>, TokenizerError> {
    let Some(stored) = metadata.get_strings(&key("merges"))? else { return Err(TokenizerError::NoMerges) };
    let mut merges = Vec::new();
    for (index, merge) in stored.iter().enumerate() {
        // The left token may itself start with a space.
        let space = merge.match_indices(' ').map(|(at, _)| at).find(|at| *at > 0);
        let Some(space) = space else { return Err(TokenizerError::MalformedMerge { index }) };
        let (left, right) = (&merge[..space], &merge[space + 1..]);
        if [left, right, &[left, right].concat()].into_iter().all(|text| vocabulary.is_mergeable(text)) {
            merges.push((left, right));
        }
    }
    Ok(merges)
}

/// Derives merges from scores. SentencePiece merges the adjacent pair that forms the highest-scoring token, leftmost on
/// a tie, so every split of a token into two others is a merge.
pub(super) fn from_scores<'a>(
    metadata: &Metadata,
    vocabulary: &'a Vocabulary,
) -> Result<Vec<Merge<'a>>, TokenizerError> {
    let key = key("scores");
    let tokens = vocabulary.len();
    let scores = metadata.get_floats(&key)?.unwrap_or_else(|| vec![0.0; tokens]);
    if scores.len() < tokens {
        return Err(TokenizerError::TooFewEntries { key, entries: scores.len(), tokens });
    }
    let mut merges = Vec::new();
    for (id, score) in scores.into_iter().enumerate().take(tokens) {
        let text = vocabulary.text(id);
        if text.len() > SCORED_BYTES_MAX || !vocabulary.is_mergeable(text) {
            continue;
        }
        let cuts = text.char_indices().skip(1).map(|(at, _)| text.split_at(at));
        let cuts = cuts.filter(|(left, right)| vocabulary.is_mergeable(left) && vocabulary.is_mergeable(right));
        // Adding zero makes -0 equal to 0.
        merges.extend(cuts.map(|merge| (score + 0.0, merge)));
        if merges.len() > DERIVED_PER_TOKEN_MAX * tokens {
            return Err(TokenizerError::TooManyMerges { tokens });
        }
    }
    // On a tie, prefer the merge with the longer left token. SentencePiece merges left to right, so that pair comes
    // first. This decides how a run of spaces is split.
    merges.sort_by(|(a, (a_left, _)), (b, (b_left, _))| b.total_cmp(a).then(b_left.len().cmp(&a_left.len())));
    Ok(merges.into_iter().map(|(_, merge)| merge).collect())
}
