//! Computes a grammar mask for each row in flight, using a copy of the reply's constraint that runs ahead over the
//! drafts.

use crate::text::grammar::{Allowed, Constraint};

pub(crate) struct Masks {
    /// `None` after a grammar error. If the reply reaches that token, the reply's own constraint reports the error.
    constraint: Option<Constraint>,
    /// The latest row's mask. `None` before the first row, whose token the constraint has already accepted.
    latest: Option<Allowed>,
}

impl Masks {
    pub fn new(constraint: Option<Constraint>) -> Self {
        Self { constraint, latest: None }
    }

    /// Appends one row per token and returns their masks. Stops before the first token that the grammar forbids. A row
    /// that allows every token gets no mask, so that a shortlist of its logits suffices.
    pub fn extend(&mut self, tokens: &[u32]) -> Vec<Option<Allowed>> {
        let mut masks = Vec::new();
        for &token in tokens {
            let Some(mask) = self.push(token) else { break };
            let allows_all = self.constraint.as_ref().is_some_and(Constraint::allows_all);
            masks.push((!allows_all).then_some(mask));
        }
        masks
    }

    fn push(&mut self, token: u32) -> Option<Allowed> {
        if self.latest.as_ref().is_some_and(|mask| !mask.contains(token as usize)) {
            return None;
        }
        let mut constraint = self.constraint.take()?;
        if self.latest.is_some() {
            constraint.accept(token).ok()?;
        }
        self.latest = Some(constraint.allowed().ok()?);
        self.constraint = Some(constraint);
        self.latest.clone()
    }
}
