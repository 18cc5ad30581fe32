//! The signal of whether this node is serving, which all background CPU work yields to by the rule of [`Pace`].
//!
//! It is computed when it is read, so it costs a token nothing and wakes no idle node. Reading it takes the locks of
//! the loaded models, so a task reads it on behalf of slicing and training, whose threads may be preempted for long.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use coel_os::sync::lock;
use coel_placement::encoders::pace::{Lane, Pace};

/// The interval at which paused work checks whether it may continue.
const POLL: Duration = Duration::from_millis(50);

/// Tells whether one chat model is serving.
type Probe = dyn Fn() -> bool + Send + Sync;

/// Clones share the signal.
#[derive(Clone, Default)]
pub(crate) struct ServingSignal(Arc<Sources>);

#[derive(Default)]
struct Sources {
    models: Mutex<Vec<Weak<Probe>>>,
    running_lanes: [AtomicBool; 3],
    /// Each training run holds a clone.
    training: Arc<()>,
}

impl ServingSignal {
    /// Includes a chat model until the result is dropped.
    #[must_use]
    pub fn include(&self, is_serving: impl Fn() -> bool + Send + Sync + 'static) -> Arc<Probe> {
        let probe: Arc<Probe> = Arc::new(is_serving);
        let mut models = lock(&self.0.models);
        models.retain(|model| model.strong_count() > 0);
        models.push(Arc::downgrade(&probe));
        probe
    }

    pub fn set_running(&self, lane: Lane, is_running: bool) {
        self.0.running_lanes[lane as usize].store(is_running, Ordering::Relaxed);
    }

    /// Whether a chat model or a lane above `lane` is at work.
    pub fn outranks(&self, lane: Lane) -> bool {
        let models = lock(&self.0.models).clone();
        self.0.running_lanes[..lane as usize].iter().any(|other| other.load(Ordering::Relaxed))
            || models.iter().filter_map(Weak::upgrade).any(|is_serving| is_serving())
    }

    /// Whether the node works on a chat, an image or a search.
    pub fn is_serving(&self) -> bool {
        self.outranks(Lane::Bulk)
    }

    /// Counts the node as training until the result is dropped.
    #[must_use]
    pub fn begin_training(&self) -> Arc<()> {
        self.0.training.clone()
    }

    /// Whether the node neither serves, nor embeds in bulk, nor trains.
    pub fn is_idle(&self) -> bool {
        let embeds = self.0.running_lanes[Lane::Bulk as usize].load(Ordering::Relaxed);
        !embeds && Arc::strong_count(&self.0.training) == 1 && !self.is_serving()
    }

    /// Pauses background work after a step that took `worked`.
    pub async fn pause_after(&self, worked: Duration) {
        let end = Instant::now() + Pace::pause_after(worked);
        while self.is_serving()
            && let Some(left) = end.checked_duration_since(Instant::now())
        {
            tokio::time::sleep(left.min(POLL)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn any_work_ends_idleness() {
        let signal = ServingSignal::default();
        let training = signal.begin_training();
        assert!(!signal.is_idle());
        drop(training);
        let model = signal.include(|| true);
        assert!(!signal.is_idle());
        drop(model);
        assert!(signal.is_idle());
        signal.set_running(Lane::Bulk, true);
        assert!(!signal.is_idle());
    }

    #[tokio::test]
    async fn work_pauses_only_while_the_node_serves_and_never_starves() {
        let signal = ServingSignal::default();
        let hour = Duration::from_secs(3600);
        assert!(signal.pause_after(hour).now_or_never().is_some());
        let model = signal.include(|| true);
        signal.pause_after(Duration::from_micros(1)).await;
        let mut paused = Box::pin(signal.pause_after(hour));
        assert!(paused.as_mut().now_or_never().is_none());
        drop(model);
        paused.await;
    }

    #[test]
    fn a_search_counts_as_serving_and_indexing_does_not() {
        let signal = ServingSignal::default();
        signal.set_running(Lane::Bulk, true);
        assert!(!signal.is_serving());
        signal.set_running(Lane::Query, true);
        assert!(signal.is_serving() && !signal.outranks(Lane::Query));
    }
}
