//! The limits on a model's running and queued completions.

use std::sync::Arc;

use coel_placement::budget::RUNNING_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of completions that wait for a slot.
const WAITING_MAX: usize = 64;

/// Each running or queued completion holds one permit.
pub(super) struct Permits {
    plain: Arc<Semaphore>,
    /// Separate permits for requests that score their prompt, because those requests queue for longer.
    scoring: Arc<Semaphore>,
}

impl Permits {
    pub fn new() -> Self {
        let plain = Arc::new(Semaphore::new(RUNNING_MAX + WAITING_MAX));
        let scoring = Arc::new(Semaphore::new(WAITING_MAX));
        Self { plain, scoring }
    }

    /// Takes one permit per completion. Returns `None` if too few are left.
    pub fn take(&self, completions: usize, scores_prompt: bool) -> Option<OwnedSemaphorePermit> {
        let permits = if scores_prompt { &self.scoring } else { &self.plain };
        permits.clone().try_acquire_many_owned(completions as u32).ok()
    }

    pub fn taken(&self) -> usize {
        RUNNING_MAX + 2 * WAITING_MAX - self.plain.available_permits() - self.scoring.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scoring_requests_count_as_taken_but_have_their_own_limit() {
        let permits = Permits::new();
        let held = [permits.take(WAITING_MAX, true), permits.take(2, false)];
        assert_eq!(permits.taken(), WAITING_MAX + 2);
        assert!(permits.take(1, true).is_none());
        drop(held);
        assert_eq!(permits.taken(), 0);
    }
}
