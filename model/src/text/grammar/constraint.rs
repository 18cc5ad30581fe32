//! The position of one reply in its compiled grammar, and the mask of the tokens that may come next.

use std::sync::Arc;

use llguidance::Matcher;
use llguidance::toktrie::SimpleVob;

use super::preamble::Role;
use super::{GrammarError, Tokens};
use crate::text::markup::Markers;
use crate::text::reasoning::Reasoning;

/// The tokens that may come next.
#[derive(Debug, Clone)]
pub struct Allowed(SimpleVob);

/// How far an answer is in its grammar.
#[derive(Clone)]
pub struct Constraint {
    matcher: Matcher,
    tokens: Arc<Tokens>,
    reasoning: Reasoning,
    /// Whether the prompt has opened the reasoning, so that the grammar begins after it.
    is_waiting: bool,
    /// Whether the reply may open a reasoning of its own, which is then part of the grammar.
    may_reason: bool,
    /// What the reply has before the form, until that has ended.
    preamble: Option<(Matcher, Role)>,
    /// Whether the preamble has a token.
    has_begun: bool,
}

impl Constraint {
    pub(super) fn new(matcher: Matcher, tokens: Arc<Tokens>, may_reason: bool) -> Self {
        let reasoning = Reasoning::Possible(Vec::new());
        Self { matcher, tokens, reasoning, is_waiting: false, may_reason, preamble: None, has_begun: false }
    }

    pub(super) fn with_preamble(self, matcher: Matcher, role: Role) -> Self {
        Self { preamble: Some((matcher, role)), ..self }
    }

    /// Whether the next token has to continue the preamble.
    fn is_in_preamble(&self) -> bool {
        self.preamble.as_ref().is_some_and(|(_, role)| self.has_begun || *role == Role::Required)
    }

    /// For a prompt that ends inside the reasoning: the form begins after `</think>`. Call it before the first token.
    #[must_use]
    pub fn after_reasoning(self) -> Self {
        Self { reasoning: Reasoning::Open(Vec::new()), is_waiting: true, preamble: None, ..self }
    }

    /// Whether the next token belongs to the reasoning, where no stop string may end the answer.
    pub fn is_reasoning(&self) -> bool {
        self.is_in_preamble() || matches!(self.reasoning, Reasoning::Open(_))
    }

    /// The tokens that may follow those accepted. It may take a millisecond.
    ///
    /// # Errors
    /// A form can be compiled and still be too large to go on with, or have no answer.
    pub fn allowed(&mut self) -> Result<Allowed, GrammarError> {
        let Some((preamble, _)) = &mut self.preamble else { return self.allowed_in_form() };
        let mut allowed = preamble.compute_mask().map_err(|error| GrammarError::told(&error.to_string()))?;
        // One that is not declared special would pass for text.
        self.tokens.trie().eos_tokens().iter().for_each(|end| allowed.set(*end as usize, false));
        if !self.is_in_preamble() {
            allowed.or(&self.allowed_in_form()?.0);
        }
        Ok(Allowed(allowed))
    }

    fn allowed_in_form(&mut self) -> Result<Allowed, GrammarError> {
        let allowed = match self.is_waiting {
            true => Allowed::uniform(self.tokens.trie().vocab_size(), true),
            false => {
                Allowed(self.matcher.compute_mask_or_eos().map_err(|error| GrammarError::told(&error.to_string()))?)
            }
        };
        let barred = self.barred();
        if barred.is_empty() {
            return Ok(allowed);
        }
        let mut narrowed = allowed.clone();
        barred.into_iter().for_each(|token| narrowed.set(token as usize, false));
        // A grammar that leaves no other way has asked for it.
        Ok(if narrowed.count() == 0 { allowed } else { narrowed })
    }

    /// The tokens that would let the reasoning take the place of the form.
    fn barred(&self) -> Vec<u32> {
        let closing = |bars: &dyn Fn(&[u8]) -> bool| {
            self.tokens.closing.iter().copied().filter(|token| bars(self.tokens.text(*token))).collect::<Vec<_>>()
        };
        let ends = self.tokens.trie().eos_tokens();
        match self.reasoning {
            Reasoning::Possible(_) if !self.may_reason => closing(&|text| self.reasoning.is_opened_by(text)),
            // The grammar takes whole tokens, so it has to begin with one. White space after the reasoning is not content.
            Reasoning::Open(_) if self.is_waiting => {
                let overruns =
                    |text: &[u8]| self.reasoning.past_end(text).is_some_and(|rest| !rest.trim_ascii().is_empty());
                let calls: Vec<_> = self.tokens.markers.iter().flat_map(Markers::interrupting).collect();
                [ends, &closing(&overruns), &calls].concat()
            }
            Reasoning::Open(_) => ends.to_vec(),
            Reasoning::Possible(_) | Reasoning::Over => Vec::new(),
        }
    }

    /// Returns whether the token belongs to the preamble.
    fn accept_in_preamble(&mut self, token: u32) -> Result<bool, GrammarError> {
        let is_due = self.is_in_preamble();
        let Some((mut preamble, role)) = self.preamble.take() else { return Ok(false) };
        if !is_due && !preamble.compute_mask().is_ok_and(|mask| Allowed(mask).contains(token as usize)) {
            return Ok(false);
        }
        preamble.consume_token(token).map_err(|error| GrammarError::told(&error.to_string()))?;
        if !preamble.is_stopped() {
            (self.preamble, self.has_begun) = (Some((preamble, role)), true);
        } else if role == Role::OpensReasoning {
            (self.reasoning, self.is_waiting) = (Reasoning::Open(Vec::new()), true);
        }
        Ok(true)
    }

    /// Goes on by a token that was allowed.
    pub fn accept(&mut self, token: u32) -> Result<(), GrammarError> {
        if self.accept_in_preamble(token)? {
            return Ok(());
        }
        self.reasoning = self.reasoning.after(self.tokens.text(token));
        if self.is_waiting {
            self.is_waiting = self.is_reasoning();
            return Ok(());
        }
        if self.matcher.is_stopped() {
            return Ok(());
        }
        self.matcher.consume_token(token).map_err(|error| GrammarError::told(&error.to_string()))
    }
}

impl PartialEq for Allowed {
    /// Equal masks may differ in their padding.
    fn eq(&self, other: &Self) -> bool {
        self.vocab() == other.vocab() && (0..self.vocab()).all(|token| self.contains(token) == other.contains(token))
    }
}

impl Allowed {
    /// Takes every chance from the other tokens.
    pub fn apply(&self, scores: &mut [f32]) {
        for (token, score) in scores.iter_mut().enumerate() {
            if !self.contains(token) {
                *score = f32::NEG_INFINITY;
            }
        }
    }

    /// All or none of `vocab` tokens.
    pub(in crate::text) fn uniform(vocab: usize, is_allowed: bool) -> Self {
        Self(if is_allowed { SimpleVob::alloc_ones(vocab) } else { SimpleVob::alloc(vocab) })
    }

    /// `token` must be below [`vocab`](Self::vocab).
    pub(in crate::text) fn set(&mut self, token: usize, is_allowed: bool) {
        self.0.set(token, is_allowed);
    }

    #[inline]
    pub(crate) fn contains(&self, token: usize) -> bool {
        token < self.0.len() && self.0.get(token)
    }

    /// No token from this one on is allowed.
    pub(in crate::text) fn vocab(&self) -> usize {
        self.0.len()
    }

    /// The number of allowed tokens.
    pub(in crate::text) fn count(&self) -> usize {
        let whole = self.vocab() / 32;
        let in_words: u32 = self.words()[..whole].iter().map(|word| word.count_ones()).sum();
        in_words as usize + (whole * 32..self.vocab()).filter(|token| self.contains(*token)).count()
    }

    /// One bit for each token, the lowest first. Bits beyond the vocabulary mean nothing.
    pub(in crate::text) fn words(&self) -> &[u32] {
        self.0.as_slice()
    }
}
