//! The types that the generation loop and a backend exchange to verify drafts.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use coel_weights::config::ModelSpec;

use crate::{
    serve::{Advanced, engine::Engine, session::Session, verify::unverified_rows_max},
    text::query::{Query, QueryError, Verdict, WINDOW_ROWS_MAX},
};

/// The most bytes of logits in the windows of all sessions on one engine. They are in no memory plan, and exist
/// in several copies between the kernels and the sampler.
const LOGITS_BYTES_MAX: usize = 16 << 20;

/// The limits and current load of a backend that verifies drafts. Only batch-invariant backends can do so.
#[derive(Clone, Copy, Debug)]
pub struct Verifier {
    pub vocab: usize,
    /// The most drafts that may be in flight. This limit is shared among the backend's sessions.
    pub unverified_max: usize,
    /// The most positions that the session can hold.
    pub capacity: usize,
    /// Sessions on the backend's busiest engine, this one included.
    pub load: usize,
    pub has_mtp: bool,
    /// Set if the backend accepts several windows at a time. The values are the compute time of its latest pass summed
    /// over all stages, and that of the slowest stage.
    pub stages: Option<(Duration, Duration)>,
}

impl Verifier {
    /// A backend that verifies one window at a time.
    pub fn new(spec: &ModelSpec, capacity: usize, load: usize, has_mtp: bool) -> Self {
        let vocab = spec.vocab_size();
        let unverified_max = unverified_rows_max(spec);
        Self { vocab, unverified_max, capacity, load, has_mtp, stages: None }
    }

    /// The most rows of one window.
    pub(super) fn window_rows_max(&self) -> usize {
        (LOGITS_BYTES_MAX / size_of::<f32>() / self.vocab.max(1) / self.load.max(1)).clamp(1, WINDOW_ROWS_MAX)
    }

    pub fn of_session(engine: &Engine, session: &Session) -> Option<Self> {
        let capacity = session.capacity().min(engine.kv_tokens());
        let verifier = || Self::new(engine.spec(), capacity, engine.active_sessions(), engine.has_mtp());
        engine.is_batch_invariant().then(verifier)
    }
}

/// Consecutive positions that are verified in one forward pass. A token is sampled at each of them.
#[derive(Clone, Debug)]
pub struct Window {
    pub positions: Range<usize>,
    /// The number of leading tokens of the sequence that are final.
    pub verified: usize,
    pub query: Query,
}

impl Window {
    /// Samples from the logits of its rows. `tokens` is the sequence, up to the window's end or further.
    pub fn judge(&self, tokens: &[u32], sampled: &[Advanced]) -> Result<Verdict, QueryError> {
        let answer = self.query.answer_rows(&tokens[..self.positions.end], sampled)?;
        Ok(answer.into_verdict().expect("a window's query is a sampling query"))
    }

    /// Adds the MTP drafts that the query asks for, from the session that has just computed the window.
    pub async fn propose(&self, session: &mut Session, verdict: &mut Verdict) {
        let Some((position, token)) = self.query.proposal_point(self.positions.end, verdict) else { return };
        let began = Instant::now();
        verdict.proposed = session.propose(position, token, self.query.proposals()).await;
        verdict.proposing = began.elapsed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_windows_share_a_limit_on_logits() {
        let rows = |vocab, load| {
            Verifier { vocab, unverified_max: 64, capacity: 4096, load, has_mtp: false, stages: None }.window_rows_max()
        };
        assert_eq!([1, 2, 4].map(|load| rows(262_144, load)), [16, 8, 4]);
        assert_eq!([rows(49_152, 4), rows(1 << 23, 1)], [16, 1]);
    }
}
