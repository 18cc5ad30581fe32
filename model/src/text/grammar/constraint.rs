//! The position of one reply in its compiled grammar, and the mask of the tokens that may come next.

use std::sync::Arc;

use llguidance::toktrie::SimpleVob;

use super::branch::{Branch, Kind};
use super::callable::NameFilter;
use super::{GrammarError, Tokens};

/// The maximum number of line breaks skipped after the reasoning. Models write them before both calls and answers, so a
/// line break must not select either branch.
const LINE_BREAKS_MAX: usize = 3;

/// The tokens that may come next.
#[derive(Debug, Clone)]
pub struct Allowed(pub(super) SimpleVob);

/// The state of one completion in its grammar.
#[derive(Clone)]
pub struct Constraint {
    /// The grammars that the tokens so far fit. A token is allowed if any of them allows it.
    branches: Vec<Branch>,
    tokens: Arc<Tokens>,
    /// Line breaks that may still be skipped before the reply chooses a branch.
    line_breaks: usize,
    /// For a reply without a grammar, and so without branches.
    names: Option<NameFilter>,
}

impl Constraint {
    pub(super) fn new(branches: Vec<Branch>, tokens: Arc<Tokens>) -> Self {
        Self { branches, tokens, line_breaks: 0, names: None }
    }

    pub(super) fn filtering(names: NameFilter, tokens: Arc<Tokens>) -> Self {
        Self { names: Some(names), ..Self::new(Vec::new(), tokens) }
    }

    /// For a prompt that ends inside the reasoning: the form begins after `</think>`. Call it before the first token.
    #[must_use]
    pub fn after_reasoning(self) -> Self {
        Self { branches: self.branches.into_iter().map(Branch::after_reasoning).collect(), ..self }
    }

    /// Whether the next token belongs to the reasoning, where no stop string may end the answer.
    pub fn is_reasoning(&self) -> bool {
        self.branches.iter().any(Branch::is_reasoning)
    }

    /// Whether it is known without computing a mask that any token may come next.
    pub(crate) fn allows_all(&self) -> bool {
        self.branches.iter().any(Branch::allows_all)
    }

    /// The mask of the next token. Computing it may take a millisecond.
    ///
    /// # Errors
    /// A form that compiled may still exceed the parser's limits, or match no text.
    pub fn allowed(&mut self) -> Result<Allowed, GrammarError> {
        if let Some(names) = &self.names {
            return Ok(names.allowed());
        }
        let (first, others) = self.branches.split_first_mut().ok_or_else(grammar_violated)?;
        let mut allowed = first.allowed()?.clone();
        for other in others {
            allowed.0.or(&other.allowed()?.0);
        }
        for (token, _) in self.tokens.line_breaks.iter().filter(|(_, count)| *count <= self.line_breaks) {
            allowed.set(*token as usize, true);
        }
        Ok(allowed)
    }

    /// Advances by an allowed token.
    pub fn accept(&mut self, token: u32) -> Result<(), GrammarError> {
        if let Some(names) = &mut self.names {
            names.accept(token);
            return Ok(());
        }
        let skipped = self.tokens.line_breaks.iter().find(|(id, count)| *id == token && *count <= self.line_breaks);
        if let Some((_, count)) = skipped {
            self.line_breaks -= count;
            return Ok(());
        }
        if self.branches.len() > 1 {
            self.branches.retain_mut(|branch| branch.allows(token));
        }
        if self.branches.is_empty() {
            return Err(grammar_violated());
        }
        let was_waiting = self.branches.iter().any(Branch::is_waiting);
        // A model may begin its calls without closing its reasoning. Follow that in a further branch.
        if self.tokens.opens_call(token) && self.branches.iter().all(Branch::is_waiting) {
            let call = self.branches.iter().find_map(|branch| branch.call_in_reasoning(token));
            self.branches.extend(call);
        }
        self.branches.iter_mut().try_for_each(|branch| branch.accept(token))?;
        self.line_breaks = 0;
        let has_reasoning_ended = was_waiting && !self.branches.iter().any(Branch::is_waiting);
        if has_reasoning_ended {
            self.branches.retain(|branch| branch.kind != Kind::CallsInReasoning);
            self.line_breaks = if self.branches.len() > 1 { LINE_BREAKS_MAX } else { 0 };
        }
        Ok(())
    }
}

fn grammar_violated() -> GrammarError {
    GrammarError("the output violates its grammar".into())
}

impl PartialEq for Allowed {
    /// Compares only the bits within the vocabulary, since equal masks may differ in their padding.
    fn eq(&self, other: &Self) -> bool {
        self.vocab() == other.vocab() && (0..self.vocab()).all(|token| self.contains(token) == other.contains(token))
    }
}

impl Allowed {
    /// Sets the scores of disallowed tokens to negative infinity.
    #[cfg(test)]
    pub(crate) fn apply(&self, scores: &mut [f32]) {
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

    /// The length of the mask. Tokens beyond it are not allowed.
    pub(in crate::text) fn vocab(&self) -> usize {
        self.0.len()
    }

    /// The number of allowed tokens.
    pub(in crate::text) fn count(&self) -> usize {
        let whole = self.vocab() / 32;
        let in_words: u32 = self.words()[..whole].iter().map(|word| word.count_ones()).sum();
        in_words as usize + (whole * 32..self.vocab()).filter(|token| self.contains(*token)).count()
    }

    /// One bit for each token, the lowest first. Bits beyond the vocabulary are unspecified.
    pub(in crate::text) fn words(&self) -> &[u32] {
        self.0.as_slice()
    }
}
