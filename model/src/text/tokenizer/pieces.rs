//! Encodes a long text piece by piece, since the library takes about a hundred times a text's size in memory.

use super::splice::{Cuts, SpliceError, Splicer};
use super::{Tokenizer, TokenizerError};

impl Tokenizer {
    /// Like [`encode_prompt`](Self::encode_prompt) without a token limit, but uses only a few megabytes of memory
    /// besides the result. The tokens can differ only inside a word of several kilobytes, by a token or two per 64 KiB.
    pub fn encode_in_pieces(&self, text: &str, add_special: bool) -> Result<Vec<u32>, TokenizerError> {
        let mut tokens = self.join_pieces(text, Cuts::PROMPT)?;
        if add_special {
            // Encode a probe with and without special tokens, to find those that go before and after a text.
            let bare = self.encode("a", false)?;
            let wrapped = self.encode("a", true)?;
            let start = (0..wrapped.len()).find(|at| wrapped[*at..].starts_with(&bare)).unwrap_or_default();
            tokens.splice(..0, wrapped[..start].iter().copied());
            tokens.extend(wrapped.iter().skip(start + bare.len()));
        }
        Ok(tokens)
    }

    fn join_pieces(&self, mut text: &str, cuts: Cuts) -> Result<Vec<u32>, TokenizerError> {
        let encode = |text: &str| self.encode_prompt(text, false, usize::MAX);
        let mut splicer = Splicer::new(cuts);
        let mut tokens = Vec::new();
        while !(text.is_empty() && splicer.is_empty()) {
            if splicer.needs_text() && !text.is_empty() {
                let (more, rest) = text.split_at(text.floor_char_boundary(cuts.piece_bytes));
                splicer.push(more);
                text = rest;
                continue;
            }
            match splicer.next_tokens(encode, |token| self.token_bytes(token).len()) {
                Ok(next) => tokens.extend(next),
                Err(SpliceError::Encode(error)) => return Err(error),
                Err(SpliceError::NoCut) => {
                    return Err(TokenizerError::Encode("the text cannot be cut into pieces".into()));
                }
            }
        }
        Ok(tokens)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::tests::{fixture, mixtral_decoder, sentencepiece};
    use super::*;

    fn cuts(piece_bytes: usize, overlap_bytes: usize) -> Cuts {
        Cuts { piece_bytes, overlap_bytes, ..Cuts::PROMPT }
    }

    #[test]
    fn piecewise_encoding_handles_long_runs_and_added_special_tokens() {
        for tokenizer in [fixture(), sentencepiece(mixtral_decoder()).unwrap().into()] {
            for unit in [" ", "hi", "7", "é", "\n", "<|im_end|>", "<s>"] {
                let text = unit.repeat(700);
                assert_eq!(
                    tokenizer.join_pieces(&text, cuts(301, 100)).unwrap(),
                    tokenizer.encode(&text, false).unwrap()
                );
            }
            let text = "hi there, ".repeat(Cuts::PROMPT.piece_bytes / 9);
            assert!(tokenizer.encode_in_pieces(&text, true).unwrap() == tokenizer.encode(&text, true).unwrap());
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn the_tokens_do_not_depend_on_the_cuts(
            text in "( the| hi|France|'s| {1,9}|\n|[0-9]|[a-z.é語😀]|<s>|<\\|im_end\\|>|<\u{fdd0}\\|im_end\\|>){0,400}",
            piece_bytes in 240..400usize,
        ) {
            for tokenizer in [fixture(), sentencepiece(mixtral_decoder()).unwrap().into()] {
                let whole = tokenizer.encode_prompt(&text, false, usize::MAX).unwrap();
                prop_assert_eq!(tokenizer.join_pieces(&text, cuts(piece_bytes, 120)).unwrap(), whole);
            }
        }
    }
}
