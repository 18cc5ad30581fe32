//! Conventional end-of-generation tokens, which apply even if a model's configuration omits them. The list is
//! llama.cpp's, plus the file separators of StarCoder2 and CodeGemma.
//!
//! They are found when a model is opened and are never written to its files, so this list does not affect model ids.

use super::Tokenizer;
use crate::text::markup::harmony;

const OF_TEXT: &[&str] = &["</s>", "<eos>", "[EOS]", "<|endoftext|>", "<|end_of_text|>", "<｜end▁of▁sentence｜>"];
const OF_TURN: &[&str] = &["<|im_end|>", "<|eot_id|>", "<|end|>", "<end_of_turn>", "<turn|>", "[EOT]", "[e~["];
const OF_MESSAGE: &[&str] = &["<|eom_id|>", "<|return|>", "<|flush|>", "<end_of_utterance>"];
const OF_CALL: &[&str] = &["<|call|>", "<|calls|>", "<|tool_response>"];
/// A coder model may also end an infill by padding, or by beginning the next file or repository.
const OF_INFILL: &[&str] = &["<EOT>", "_<EOT>", "▁<EOT>", "<|file_sep|>", "<file_sep>", "<|file_separator|>"];
const PADDING: &[&str] = &["<|fim_pad|>", "<fim-pad>", "<fim_pad>", "<PAD>", "[PAD]"];
const REPOSITORY: &[&str] = &["<|fim_repo|>", "<|repo_name|>", "<fim-repo>", "<REPO>", "<reponame>"];
const ALL: [&[&str]; 7] = [OF_TEXT, OF_TURN, OF_MESSAGE, OF_CALL, OF_INFILL, PADDING, REPOSITORY];

/// Whether an added token with this name ends a generation even if it is not declared special, as is the case for
/// Qwen's separators. `</s>` does not, since in Gemma it is an HTML tag.
pub(super) fn is_unambiguous(name: &str) -> bool {
    name != "</s>" && ALL.iter().any(|names| names.contains(&name))
}

impl Tokenizer {
    /// Adds the conventional end tokens to the declared ones. Call it after [`within`](Self::within).
    pub(crate) fn with_conventional_ends(mut self) -> Self {
        let added = self.encoder.get_added_tokens_decoder();
        let find = |name: &str| {
            let id = self.encoder.token_to_id(name).filter(|id| (*id as usize) < self.vocab_size())?;
            let added_token = added.get(&id)?;
            (added_token.special || is_unambiguous(name)).then_some(id)
        };
        // In formats with these tokens, `<|end|>` ends only one message, not the whole reply.
        let has_messages = find(harmony::RETURN).or(find("<|flush|>")).is_some();
        let mut names = ALL.concat();
        if has_messages {
            names.retain(|name| *name != harmony::END);
        }
        let ends = names.into_iter().filter_map(find).collect();
        self.conventional_ends = ends;
        self
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The concatenated end tokens of the bundled tokenizer after adding `added`, a list of `(name, is_special)`.
    fn ends(added: &[(&str, bool)]) -> String {
        let mut file: Value = serde_json::from_str(include_str!("../../../fixture/tokenizer.json")).unwrap();
        for (index, (content, special)) in added.iter().enumerate() {
            let token = json!({"id": 4096 + index, "content": content, "special": special, "single_word": false,
                "lstrip": false, "rstrip": false, "normalized": false});
            file["added_tokens"].as_array_mut().unwrap().push(token);
        }
        let tokenizer = Tokenizer::from_bytes(file.to_string().as_bytes(), None).unwrap();
        let tokenizer = tokenizer.with_eos_tokens([2]).with_conventional_ends();
        assert!(tokenizer.eos_tokens().all(|token| tokenizer.is_eos(token)));
        tokenizer.eos_tokens().map(|token| tokenizer.token_text(token)).collect()
    }

    #[test]
    fn separators_end_a_generation_and_follow_the_declared_end() {
        let coder = [("<|fim_prefix|>", true), ("<|file_sep|>", false), ("<fim_pad>", true), ("</s>", false)];
        assert_eq!(ends(&coder), "<|im_end|><|endoftext|><|file_sep|><fim_pad>");
        assert_eq!(ends(&[("<|end|>", true), ("</s>", true)]), "<|im_end|><|endoftext|><|end|></s>");
        assert_eq!(ends(&[("<|end|>", true), ("<|return|>", true)]), "<|im_end|><|endoftext|><|return|>");
    }
}
