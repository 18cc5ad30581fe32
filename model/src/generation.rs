//! The generation loop: forward pass, token mask, sampling and output, repeated until a sequence ends.
//!
//! The local tools and the node both call [`generate`], and customize it through two traits: a [`Driver`] runs the
//! forward pass and receives the tokens, and a [`Guide`] restricts which tokens may be sampled. With speculation, a
//! pass verifies a window of draft tokens and can yield several tokens. These are processed one by one, so stop strings
//! and parsers behave as they do without speculation.
//!
//! The loop needs no async runtime, and its future is `Send` if the driver's futures are. To cancel a generation, drop
//! its future.

pub mod rounds;

use std::ops::Range;

use crate::{
    nn::batch::Want,
    serve::Advanced,
    speculation::{DraftCounts, Speculation, Verifier, Window},
    text::{
        grammar::{Allowed, Constraint},
        query::{Query, Verdict},
        sampling::Choice,
        sequence::{Emitted, FinishReason, Sequence, SequenceError},
    },
};

/// Connects the loop to an engine and to the consumer of its tokens.
pub trait Driver {
    type Error: From<SequenceError> + Send + 'static;

    /// Appends `tokens` to the session and returns the logits after the last one. Retries and usage accounting belong
    /// here.
    fn advance(&mut self, tokens: &[u32], want: Want) -> impl Future<Output = Result<Advanced, Self::Error>>;

    /// Like [`advance`](Self::advance), but returns `None` if the driver lost its session. The loop then calls
    /// [`between_tokens`](Self::between_tokens) and retries the same token.
    fn try_advance(
        &mut self,
        tokens: &[u32],
        want: Want,
    ) -> impl Future<Output = Result<Option<Advanced>, Self::Error>> {
        async move { self.advance(tokens, want).await.map(Some) }
    }

    /// Whether the next token comes from [`sample`](Self::sample). A driver may switch at any token without changing
    /// the output.
    fn samples_remotely(&mut self) -> bool {
        false
    }

    /// Appends `tokens` to the session and evaluates `query` on the node that has the logits. Returns `None` if the
    /// session was lost, like [`try_advance`](Self::try_advance). A driver that ever [samples
    /// remotely](Self::samples_remotely) must implement this.
    fn sample(&mut self, _tokens: &[u32], _query: &Query) -> impl Future<Output = Result<Option<Choice>, Self::Error>> {
        async { Ok(None) }
    }

    /// Describes the backend if it can verify drafts now. A driver that ever returns `Some` must implement `verify` and
    /// `keep`.
    fn verifier(&mut self) -> Option<Verifier> {
        None
    }

    /// Starts verifying `windows` of `tokens`, and returns the verdict on the oldest window in flight. The windows in
    /// flight are cancelled if a new window or an ordinary step does not start where they end. Returns `None` if the
    /// drafts were refused, or the session was lost as in [`try_advance`](Self::try_advance).
    fn verify(
        &mut self,
        _tokens: &[u32],
        _windows: Vec<Window>,
    ) -> impl Future<Output = Result<Option<Verdict>, Self::Error>> {
        async { Ok(None) }
    }

    /// Commits `tokens`, the accepted prefix of the `window` that was just verified. An ordinary step continues after
    /// them. `counts` cover the drafts since the last call.
    fn keep(&mut self, _window: Range<usize>, _tokens: &[u32], _counts: DraftCounts) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Receives each token as soon as it is sampled, including the last.
    fn emit(&mut self, emitted: Emitted) -> impl Future<Output = Result<(), Self::Error>>;

    /// Runs between two tokens. A driver that replaces its session here must call [`Sequence::forget_cache`].
    fn between_tokens(&mut self, _sequence: &mut Sequence) -> impl Future<Output = Result<(), Self::Error>> {
        async { Ok(()) }
    }

    /// Whether an unconstrained token is sampled on the calling thread instead of by [`spawn`](Self::spawn). That saves
    /// two hand-overs between threads, during which a fast engine is idle.
    fn samples_in_place(&self) -> bool {
        false
    }

    /// Runs CPU-bound work: sampling and token masks. The default runs it on the calling thread. A server should start
    /// it on another thread before returning, so that a mask is computed during the forward pass.
    fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> impl Future<Output = T> {
        std::future::ready(work())
    }
}

/// Restricts the tokens of a completion, for example to a grammar. `E` is the driver's error type.
pub trait Guide<E>: Send + 'static {
    /// Whether the guide always allows every token. The engine may then return only the top logits.
    fn is_free(&self) -> bool;

    /// The tokens that may come next, or `None` if all may.
    fn allowed(&mut self) -> Result<Option<Allowed>, E>;

    /// Whether the next token belongs to the reasoning that precedes a constrained answer. Stop strings do not apply to
    /// such a token.
    fn is_reasoning(&self) -> bool {
        false
    }

    /// The constraint whose masks [`allowed`](Self::allowed) returns. A guide that restricts tokens must return `Some`
    /// to support speculation.
    fn constraint(&self) -> Option<&Constraint> {
        None
    }

    /// Advances past the sampled token.
    fn accept(&mut self, emitted: &Emitted) -> Result<(), E>;
}

/// A guide that allows every token.
pub(crate) struct Unguided;

impl<E> Guide<E> for Unguided {
    fn is_free(&self) -> bool {
        true
    }

    fn allowed(&mut self) -> Result<Option<Allowed>, E> {
        Ok(None)
    }

    fn accept(&mut self, _: &Emitted) -> Result<(), E> {
        Ok(())
    }
}

/// Runs `sequence` to its end, and returns it with the finish reason.
///
/// A caller that has already run the prompt through the session, to score it, passes the logits after its last token as
/// `prefilled`.
///
/// # Errors
/// The first error of the driver, the guide or the sampler. No token is emitted after it.
pub async fn generate<D: Driver, G: Guide<D::Error>>(
    driver: &mut D,
    sequence: Sequence,
    guide: G,
    prefilled: Option<Vec<f32>>,
) -> Result<(Sequence, FinishReason), D::Error> {
    rounds::generate_speculating(driver, sequence, guide, prefilled, Speculation::off()).await
}

#[cfg(test)]
mod speed_tests;
#[cfg(test)]
mod tests;
