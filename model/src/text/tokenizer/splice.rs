//! Tokenizes a text of any length in bounded memory, and yields the same tokens as tokenizing it at once. Does no I/O.
//!
//! No position is a safe cut for every tokenizer, and a text may have no spaces or line breaks at all. So pieces
//! overlap: the end of a piece is also tokenized on its own, and the text is cut at the point from which both results
//! agree. The overlap's tokens before that point, such as the space that SentencePiece prepends, are artifacts and are
//! skipped. This is exact as long as no token depends on text that is more than about half an overlap ahead of it.

/// Several times the longest token of any vocabulary in use.
const OVERLAP_BYTES: usize = 2 << 10;

/// Parameters for splitting a text.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cuts {
    /// Tokenizers take up to 400 bytes of memory per byte of text.
    pub piece_bytes: usize,
    /// At most half a piece.
    pub overlap_bytes: usize,
    /// The maximum number of start offsets tried for the overlap. In a run of one repeated character, only an offset at
    /// a token boundary gives matching tokens.
    pub starts_max: usize,
    /// If no offset gives matching tokens, exact mode fails. Inexact mode cuts the text at the end of the piece, which
    /// may change a token or two.
    pub is_exact: bool,
}

impl Cuts {
    /// For measurements under a memory limit.
    pub const FILE: Self =
        Self { piece_bytes: 12 << 10, overlap_bytes: OVERLAP_BYTES, starts_max: 1024, is_exact: true };
    /// For request prompts. Few offsets are tried, which bounds the worst-case time.
    pub const PROMPT: Self =
        Self { piece_bytes: 64 << 10, overlap_bytes: OVERLAP_BYTES, starts_max: 17, is_exact: false };
}

/// Why a text could not be tokenized.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SpliceError<E> {
    Encode(E),
    /// No overlap gave the same tokens as the end of its piece.
    NoCut,
}

/// Where a piece ends and the next one begins.
struct Cut {
    /// The byte offset at which the next piece starts.
    start: usize,
    /// The number of leading tokens of the next piece to skip.
    skipped: usize,
    /// The number of tokens to take from this piece.
    done: usize,
}

/// Buffers the text that has not been tokenized yet.
#[derive(Debug)]
pub(crate) struct Splicer {
    cuts: Cuts,
    text: String,
    /// The number of leading tokens of `text` to skip, because the previous piece already covered them.
    skipped: usize,
}

impl Splicer {
    pub fn new(cuts: Cuts) -> Self {
        Self { cuts, text: String::new(), skipped: 0 }
    }

    pub fn push(&mut self, text: &str) {
        self.text.push_str(text);
    }

    /// Whether the buffer holds at most one piece. [`next_tokens`](Self::next_tokens) treats that as the end of the
    /// input, so push any remaining text first.
    pub fn needs_text(&self) -> bool {
        self.text.len() <= self.cuts.piece_bytes
    }

    pub fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// The tokens of the next piece, or of all remaining text if [`needs_text`](Self::needs_text) is true. `token_len`
    /// estimates a token's length in bytes, so that the first overlap tried usually starts at a token boundary.
    pub fn next_tokens<E>(
        &mut self,
        encode: impl Fn(&str) -> Result<Vec<u32>, E>,
        token_len: impl Fn(u32) -> usize,
    ) -> Result<Vec<u32>, SpliceError<E>> {
        let encode = |text| encode(text).map_err(SpliceError::Encode);
        if self.needs_text() {
            let tokens = encode(&self.text)?.into_iter().skip(self.skipped).collect();
            *self = Self::new(self.cuts);
            return Ok(tokens);
        }
        let Cuts { piece_bytes, overlap_bytes, starts_max, is_exact } = self.cuts;
        let piece = &self.text[..self.text.floor_char_boundary(piece_bytes)];
        let all = encode(piece)?;
        let tokens = all.get(self.skipped..).unwrap_or_default();
        // Prefer an overlap made of the piece's last tokens, unless they are twice as long as needed.
        let mut suffix_lengths = tokens.iter().rev().scan(0, |sum, token| {
            *sum += token_len(*token);
            Some(*sum)
        });
        let aligned_bytes = suffix_lengths.find(|sum| *sum >= overlap_bytes).filter(|sum| *sum < 2 * overlap_bytes);
        let starts = (1..=piece.len().saturating_sub(aligned_bytes.unwrap_or(overlap_bytes))).rev();
        let mut cut = (!is_exact).then_some(Cut { start: piece.len(), skipped: 0, done: tokens.len() });
        for start in starts.filter(|at| piece.is_char_boundary(*at)).take(starts_max) {
            let overlap = encode(&piece[start..])?;
            let shared = tokens.iter().rev().zip(overlap.iter().rev()).take_while(|(one, other)| one == other).count();
            if 2 * shared >= overlap.len() {
                cut = Some(Cut { start, skipped: overlap.len() - shared, done: tokens.len() - shared });
                break;
            }
        }
        let Cut { start, skipped, done } = cut.ok_or(SpliceError::NoCut)?;
        self.text.drain(..start);
        self.skipped = skipped;
        Ok(tokens[..done].to_vec())
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use serde_json::{Value, json};

    use super::*;

    const PROSE: &str =
        "The river rose 3.25 m in the night; nobody's boat was lost.\n\n    fn main() { println!(\"hello\"); }\n";
    const PIECE_BYTES: usize = Cuts::FILE.piece_bytes;
    const BYTES: usize = 3 * PIECE_BYTES;

    /// The bundled vocabulary with the normalizers and pre-tokenizers of the supported families.
    fn tokenizers() -> [tokenizers::Tokenizer; 3] {
        let file = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/fixture/tokenizer.json")).unwrap();
        let bytes = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false});
        let pattern = json!({"Regex": r"[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}|\s*[\r\n]+|\s+(?!\S)|\s+"});
        let split = json!({"type": "Split", "pattern": pattern, "behavior": "Isolated", "invert": false});
        [
            json!({}),
            json!({"normalizer": {"type": "NFC"}, "pre_tokenizer": {"type": "Sequence", "pretokenizers": [split, bytes]}}),
            // As SentencePiece: a prefix, and the whole text is one word.
            json!({"normalizer": {"type": "Prepend", "prepend": " "}, "pre_tokenizer": bytes}),
        ]
        .map(|changes| {
            let mut definition: Value = serde_json::from_slice(&file).unwrap();
            definition.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
            definition.to_string().parse().unwrap()
        })
    }

    #[test]
    fn pieces_have_the_tokens_of_the_whole_text() {
        let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        let mut drawn = |parts: &[&str]| {
            let parts = std::iter::repeat_with(|| parts[random.random_range(0..parts.len())]);
            parts.take(BYTES / 2).collect::<String>()
        };
        let repeated = |text: &str| text.repeat(BYTES / text.len() + 1);
        let texts = [
            repeated(PROSE),
            repeated(PROSE).replace(char::is_whitespace, ""),
            repeated("l"),
            repeated(" "),
            repeated("0"),
            repeated("<|im_end|>"),
            drawn(&["1", "2", "0", "19"]),
            drawn(&["日本", "e\u{301}", "🙂", " the", "\n", "  ", "<|im_end|>", "'s"]),
            "a".repeat(PIECE_BYTES + 1),
        ];
        for (kind, tokenizer) in tokenizers().iter().enumerate() {
            let encode = |text: &str| tokenizer.encode_fast(text, false).map(|tokens| tokens.get_ids().to_vec());
            for (index, text) in texts.iter().enumerate() {
                let (mut splicer, mut tokens) = (Splicer::new(Cuts::FILE), Vec::new());
                splicer.push(text);
                while !splicer.is_empty() {
                    let bounded = |piece: &str| {
                        assert!(piece.len() <= PIECE_BYTES);
                        encode(piece)
                    };
                    tokens.extend(splicer.next_tokens(bounded, |_| 0).unwrap());
                }
                assert!(tokens == encode(text).unwrap(), "tokenizer {kind}, text {index}");
            }
        }
    }

    #[test]
    fn a_text_without_a_safe_cut_is_an_error_only_in_exact_mode() {
        for (is_exact, expected) in [(true, Err(SpliceError::NoCut)), (false, Ok(vec![PIECE_BYTES as u32]))] {
            let mut splicer = Splicer::new(Cuts { is_exact, ..Cuts::FILE });
            splicer.push(&"a".repeat(BYTES));
            assert_eq!(splicer.next_tokens(|text| Ok::<_, ()>(vec![text.len() as u32]), |_| 1), expected);
            assert_eq!(splicer.text.len(), if is_exact { BYTES } else { BYTES - PIECE_BYTES });
        }
    }

    #[test]
    fn a_run_of_long_tokens_is_cut_at_the_first_try() {
        let encode = |text: &str| Ok::<_, ()>(text.as_bytes().chunks(100).map(|token| token.len() as u32).collect());
        let mut splicer = Splicer::new(Cuts { starts_max: 1, ..Cuts::FILE });
        splicer.push(&" ".repeat(BYTES));
        assert_eq!(splicer.next_tokens(encode, |token| token as usize), Ok(vec![100; 102]));
    }
}
