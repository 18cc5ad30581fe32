//! Suffix (prompt) lookup: drafts the tokens that followed earlier occurrences of the sequence's suffix.
//!
//! Occurrences vote on each token, and a longer match has more weight. Hash chains find them, so the work for a draft
//! does not grow with the context.

use std::future::ready;

use super::drafter::{DraftRequest, Drafter, Drafting};

/// Key length of each index, in tokens. The long key finds passages that more recent matches of the short key would
/// push out of the chain.
const KEY_TOKENS: [usize; 2] = [2, 6];
const BUCKET_BITS: u32 = 14;
/// The most entries of a bucket that are compared, latest first.
const CHAIN_MAX: usize = 48;
/// Match lengths are capped here, since longer matches predict no better.
const MATCH_MAX: usize = 64;
/// The length at which a single match predicts correctly half of the time.
const EVEN_MATCH: f32 = 3.0;

#[derive(Default)]
pub(super) struct Lookup {
    indexes: [Index; 2],
}

/// Hash chains of positions, keyed by the preceding tokens. Position 0 ends a chain.
#[derive(Default)]
struct Index {
    latest: Vec<u32>,
    /// For each position, the one before it in its bucket.
    previous: Vec<u32>,
}

/// An earlier occurrence: the `length` tokens before `position` equal the sequence's suffix.
struct Match {
    position: usize,
    length: usize,
}

fn bucket(tokens: &[u32], key_tokens: usize) -> usize {
    let mix = |hash: u64, token: &u32| (hash ^ u64::from(*token)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (tokens.iter().rev().take(key_tokens).fold(0, mix) >> (u64::BITS - BUCKET_BITS)) as usize
}

impl Lookup {
    /// The matches of the suffix of `tokens`, most recent first.
    fn matches(&mut self, tokens: &[u32], verified: usize) -> Vec<Match> {
        let mut positions = Vec::new();
        for (Index { latest, previous }, key_tokens) in self.indexes.iter_mut().zip(KEY_TOKENS) {
            latest.resize(1 << BUCKET_BITS, 0);
            for position in previous.len()..verified {
                let head = &mut latest[bucket(&tokens[..position], key_tokens)];
                previous.push(*head);
                *head = position as u32;
            }
            let first = latest[bucket(tokens, key_tokens)];
            let chain = std::iter::successors(Some(first), |position| previous.get(*position as usize).copied());
            positions.extend(chain.take_while(|position| *position > 0).take(CHAIN_MAX).map(|it| it as usize));
        }
        positions.sort_unstable();
        positions.dedup();
        let measured = positions.into_iter().rev().map(|position| {
            let pairs = tokens[..position].iter().rev().zip(tokens.iter().rev());
            Match { position, length: pairs.take(MATCH_MAX).take_while(|(then, now)| then == now).count() }
        });
        measured.filter(|found| found.length >= KEY_TOKENS[0]).collect()
    }
}

impl Drafter for Lookup {
    fn draft<'a>(&'a mut self, request: DraftRequest<'a>) -> Drafting<'a> {
        let DraftRequest { tokens, verified, count, floor } = request;
        let mut matches = self.matches(tokens, verified);
        // Tokens with their probabilities.
        let mut drafts = Vec::<(u32, f32)>::new();
        // The candidates for the next token, with their weights.
        let mut votes = Vec::<(u32, f32)>::new();
        let mut product = 1.0;
        while drafts.len() < count && product >= floor {
            // A match that reaches the end of `tokens` continues into the drafts.
            let next = |found: &Match| {
                let position = found.position + drafts.len();
                tokens.get(position).copied().unwrap_or_else(|| drafts[position - tokens.len()].0)
            };
            // Reserve a weight of 1 for tokens that no match predicts.
            let mut total = 1.0;
            for found in &matches {
                let length = (found.length + drafts.len()).min(MATCH_MAX) as f32 / EVEN_MATCH;
                let token = next(found);
                let weight = length * length.sqrt();
                total += weight;
                match votes.iter_mut().find(|(candidate, _)| *candidate == token) {
                    Some((_, sum)) => *sum += weight,
                    None => votes.push((token, weight)),
                }
            }
            // The heaviest vote wins. Unlike `max_by`, a reversed `min_by` gives a tie to the most recent match.
            let Some((token, weight)) = votes.drain(..).min_by(|(_, a), (_, b)| b.total_cmp(a)) else { break };
            matches.retain(|found| next(found) == token);
            drafts.push((token, weight / total));
            product *= weight / total;
        }
        Box::pin(ready(drafts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve::engine::block_on;

    fn draft(lookup: &mut Lookup, verified: &str, in_flight: &str) -> String {
        let tokens: Vec<_> = verified.bytes().chain(in_flight.bytes()).map(u32::from).collect();
        let request = DraftRequest { tokens: &tokens, verified: verified.len(), count: 5, floor: 0.0 };
        block_on(lookup.draft(request)).iter().map(|(token, _)| char::from(*token as u8)).collect()
    }

    #[test]
    fn lookup_prefers_the_longest_match_then_the_latest() {
        let hidden = format!("a long passage.12345{} a long passage.", "e.x e.y e.z ".repeat(CHAIN_MAX));
        for (text, expected) in [
            ("a", ""),
            ("abcdef", ""),
            ("xyzab12345 ab67890 xyzab", "12345"),
            ("ab12345-ab67890+ab", "67890"),
            ("abab", "ababa"),
            (hidden.as_str(), "12345"),
        ] {
            assert_eq!(draft(&mut Lookup::default(), text, ""), expected, "{text}");
        }
    }

    #[test]
    fn drafts_in_flight_are_continued_but_not_indexed() {
        let mut lookup = Lookup::default();
        assert_eq!(draft(&mut lookup, "abcdefghij ab", "cde"), "fghij");
        assert_eq!(draft(&mut lookup, "abcdefghij abXY12345XY", ""), "12345");
    }
}
