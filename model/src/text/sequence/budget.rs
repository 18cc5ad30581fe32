//! The reasoning budget of a chat reply: once it is spent, the tokens that close the reasoning are the only ones
//! allowed.
//!
//! The closing tokens are sampled under a mask like any other token, so remote stages, grammars and log-probabilities
//! need no special case.

use crate::text::answer::THOUGHT;
use crate::text::grammar::Allowed;
use crate::text::markup::{Markup, gemma, harmony, hy3, mistral};
use crate::text::tokenizer::Tokenizer;

/// Once reasoning ends, the budget is topped up to this many tokens, in case the reply starts reasoning again. Drafting
/// never goes past the remaining budget, so this must exceed the total of all draft windows in flight.
const REOPENED_TOKENS_MIN: usize = 256;

#[derive(Debug)]
pub(super) struct Budget {
    /// The number of reasoning tokens that remain.
    left: usize,
    /// The allowed tokens at each step of closing the reasoning.
    closing: Vec<Vec<u32>>,
    /// The next of these steps, while the reasoning is being closed.
    step: Option<usize>,
}

/// The state of a reply around one token.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    /// Before the token.
    pub was_reasoning: bool,
    /// After the token.
    pub is_reasoning: bool,
    /// Whether the reply has reached its answer.
    pub is_answering: bool,
}

impl Budget {
    /// `is_reasoning` says whether the prompt has opened the reasoning. Returns `None` if the tokenizer cannot encode
    /// the closing text.
    pub fn new(tokens: usize, is_reasoning: bool, tokenizer: &Tokenizer) -> Option<Self> {
        let encode = |text: &str| tokenizer.encode(text, false).ok().filter(|tokens| !tokens.is_empty());
        let markup = tokenizer.markers().map(|markers| markers.markup);
        let end = match markup {
            Some(Markup::Harmony) => [harmony::END, harmony::START, "assistant", harmony::CHANNEL].concat(),
            Some(Markup::Gemma) => ["\n", gemma::CLOSE_CHANNEL].concat(),
            Some(Markup::Mistral) => mistral::CLOSE_THOUGHT.to_owned(),
            Some(Markup::Hy3) => hy3::CLOSE_THOUGHT.to_owned(),
            Some(Markup::Kimi | Markup::Dsml(_)) => THOUGHT.1.to_owned(),
            Some(Markup::DeepSeek | Markup::MiniMax) | None => ["\n", THOUGHT.1].concat(),
        };
        let mut closing: Vec<_> = encode(&end)?.into_iter().map(|token| vec![token]).collect();
        let mut left = tokens;
        match markup {
            // Force the next message to be an answer or a call, not more analysis.
            Some(Markup::Harmony) => closing.push(vec![encode("final")?[0], encode("commentary")?[0]]),
            Some(Markup::Gemma) if !is_reasoning => left = left.saturating_add(encode(gemma::LABEL)?.len()),
            _ => {}
        }
        Some(Self { left, closing, step: (is_reasoning && left == 0).then_some(0) })
    }

    /// Whether the next token is one that closes the reasoning.
    pub fn is_closing(&self) -> bool {
        self.step.is_some()
    }

    /// The number of tokens that can be sampled before the budget may force the reasoning to close.
    pub fn free_tokens(&self) -> usize {
        if self.is_closing() { 0 } else { self.left }
    }

    /// The mask of the next token while the reasoning is being closed. `None` if `grammar` does not allow a closing
    /// token yet, since the grammar takes precedence.
    pub fn mask(&self, grammar: Option<&Allowed>, vocab: usize) -> Option<Allowed> {
        let tokens = self.closing[self.step?].iter().map(|token| *token as usize);
        let mut mask = Allowed::uniform(vocab, false);
        for token in tokens.filter(|token| grammar.is_none_or(|grammar| grammar.contains(*token))) {
            mask.set(token, true);
        }
        (mask.count() > 0).then_some(mask)
    }

    /// Counts `token`.
    pub fn accept(&mut self, token: u32, progress: Progress) {
        let Progress { was_reasoning, is_reasoning, is_answering } = progress;
        let Some(step) = self.step else {
            self.left = self.left.saturating_sub(was_reasoning.into());
            if is_reasoning && self.left == 0 {
                self.step = Some(0);
            } else if is_answering {
                self.left = self.left.max(REOPENED_TOKENS_MIN);
            }
            return;
        };
        self.step = if self.closing[step].contains(&token) {
            let next = step + 1;
            (next < self.closing.len()).then_some(next)
        } else {
            is_reasoning.then_some(step)
        };
        self.left = REOPENED_TOKENS_MIN;
    }
}
