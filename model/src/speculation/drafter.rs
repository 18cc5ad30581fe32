//! The [`Drafter`] trait, and the drafter that uses the model's own MTP layer.

use std::{future::ready, pin::Pin};

/// A future of draft tokens, each with its probability given those before it.
pub type Drafting<'a> = Pin<Box<dyn Future<Output = Vec<(u32, f32)>> + Send + 'a>>;

#[derive(Clone, Copy, Debug)]
pub struct DraftRequest<'a> {
    /// The prompt, the reply and the drafts in flight.
    pub tokens: &'a [u32],
    /// The number of leading tokens that are final.
    pub verified: usize,
    /// The most drafts wanted.
    pub count: usize,
    /// Drafting stops once the product of the probabilities is below this.
    pub floor: f32,
}

/// Proposes the next tokens of one completion. Many tokens may pass between calls.
pub trait Drafter: Send {
    /// Drafts the tokens that follow the request's. Returns an empty list on failure.
    fn draft<'a>(&'a mut self, request: DraftRequest<'a>) -> Drafting<'a>;

    /// Receives the drafts that the backend proposed, which start at `position`.
    fn offer(&mut self, _position: usize, _proposed: Vec<(u32, f32)>) {}
}

/// Relays the MTP layer's drafts. The layer runs on the last stage, which has the hidden rows, so its drafts arrive
/// with the previous window's verdict.
#[derive(Default)]
pub(super) struct Mtp {
    position: usize,
    proposed: Vec<(u32, f32)>,
}

impl Drafter for Mtp {
    fn draft<'a>(&'a mut self, request: DraftRequest<'a>) -> Drafting<'a> {
        let Self { position, mut proposed } = std::mem::take(self);
        proposed.truncate(if position == request.tokens.len() { request.count } else { 0 });
        Box::pin(ready(proposed))
    }

    fn offer(&mut self, position: usize, proposed: Vec<(u32, f32)>) {
        *self = Self { position, proposed };
    }
}
