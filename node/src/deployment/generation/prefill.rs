//! Publishes the progress of a completion's prefill, to its client and to the mesh.
//!
//! A completion is prefilling while its backend lags far behind its tokens. That includes recomputing them after a
//! failover or a preemption.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use coel_api::service::{PrefillProgress, PromptUsage};
use coel_common::PAGE_TOKENS;
use coel_model::serve::prompt_watch::{Lookup, PromptWatch};
use coel_model::serve::requests::SessionOptions;
use coel_os::sync::lock;
use coel_store::ModelId;

use crate::catalog::progress::Phase;
use crate::catalog::work::{BEFORE_PREFILL, PREFILLING, Purpose, Task, Work};

/// The polling interval. A shorter prefill is never shown.
const PERIOD: Duration = Duration::from_millis(500);

/// Returns the number of positions that every stage holds, or `None` until the stages have reported it.
type StageProbe = Arc<dyn Fn() -> Option<usize> + Send + Sync>;

#[derive(Clone)]
enum Source {
    Session(PromptWatch),
    Stages(StageProbe),
}

#[derive(Clone)]
struct State {
    /// `None` until a backend is open.
    source: Option<Source>,
    tokens: usize,
}

/// Tracks how much of a completion its backend holds. Clones share it.
#[derive(Clone)]
pub(super) struct Prefill(Arc<Mutex<State>>);

impl Prefill {
    pub fn new(tokens: usize) -> Self {
        Self(Arc::new(Mutex::new(State { source: None, tokens })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Sets the number of tokens that the backend must hold.
    pub fn set_tokens(&self, tokens: usize) {
        self.state().tokens = tokens;
    }

    /// Follows the local session that is opened with the returned options.
    pub fn watch_session(&self, options: SessionOptions) -> SessionOptions {
        let watch = PromptWatch::default();
        self.state().source = Some(Source::Session(watch.clone()));
        options.with_watch(watch)
    }

    pub fn watch_stages(&self, probe: Box<dyn Fn() -> Option<usize> + Send + Sync>) {
        self.state().source = Some(Source::Stages(probe.into()));
    }

    /// The backend's watch, if it is a local session.
    pub fn local_watch(&self) -> Option<PromptWatch> {
        if let Some(Source::Session(watch)) = &self.state().source { Some(watch.clone()) } else { None }
    }

    /// The cache lookup, if the backend is a local session.
    pub fn local_lookup(&self) -> Option<Lookup> {
        self.local_watch().map(|watch| watch.lookup())
    }

    fn phase(&self) -> Option<(&'static Phase, u64, u64)> {
        let State { source, tokens } = self.state().clone();
        let position = source.and_then(|source| match source {
            Source::Session(watch) => watch.position(),
            Source::Stages(probe) => probe(),
        });
        phase(position, tokens)
    }

    /// Publishes the progress until the future is dropped.
    pub async fn publish(self, work: Work, model: ModelId, prompt: Arc<PromptUsage>) -> Infallible {
        let mut task = None::<Task>;
        let mut reported = None;
        loop {
            tokio::time::sleep(PERIOD).await;
            let now = self.phase();
            let has_changed = reported != now;
            reported = now;
            let Some((what, done, total)) = now else {
                task = None;
                prompt.set_progress(None);
                continue;
            };
            let task = task.get_or_insert_with(|| work.begin(Purpose::Background(model)));
            // Report only changes. The position can stand still for many seconds, as while a layer waits for a
            // peer, so repeating it would understate the prefill rate.
            if has_changed {
                task.set(what, done, total);
            }
            prompt.set_progress(client_progress(done, total, task.left()));
        }
    }
}

/// The step to show, with its done and total tokens. `None` during decode.
fn phase(position: Option<usize>, tokens: usize) -> Option<(&'static Phase, u64, u64)> {
    let (what, done) = position.map_or((BEFORE_PREFILL, 0), |position| (PREFILLING, position));
    (done + PAGE_TOKENS < tokens).then_some((what, done as u64, tokens as u64))
}

/// The progress to send to the client. `None` while no token is done, because the request may only be waiting: for the
/// model, for admission, or behind another prompt on a stage.
fn client_progress(done: u64, total: u64, left: Option<Duration>) -> Option<PrefillProgress> {
    let seconds_left = left.map(|left| left.as_secs_f64().ceil() as u64);
    (done > 0).then_some(PrefillProgress { done, total, seconds_left })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backend_that_is_over_a_page_behind_is_prefilling() {
        assert_eq!(phase(None, 1000), Some((BEFORE_PREFILL, 0, 1000)));
        assert_eq!(phase(Some(256), 1000), Some((PREFILLING, 256, 1000)));
        assert_eq!([phase(Some(999), 1000), phase(Some(1008), 1000), phase(None, 20)], [None; 3]);
    }

    #[test]
    fn a_waiting_request_shows_its_client_no_prefill() {
        let shown = |position| phase(position, 1000).and_then(|(_, done, total)| client_progress(done, total, None));
        let begun = PrefillProgress { done: 256, total: 1000, seconds_left: None };
        assert_eq!([None, Some(0), Some(256)].map(shown), [None, None, Some(begun)]);
    }
}
