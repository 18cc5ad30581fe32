//! A queue that takes the shortest and the oldest waiting job in turn.
//!
//! A short search query therefore overtakes any number of long passages, and a stream of queries cannot starve a
//! passage.

use std::sync::{Arc, Mutex};

use coel_os::sync::lock;
use tokio::sync::oneshot;

pub(super) struct JobQueue(Arc<Mutex<State>>);

struct State {
    free_turns: usize,
    /// The jobs with their costs, oldest first. Limits on connections and streams bound them.
    waiting: Vec<(u64, oneshot::Sender<Turn>)>,
    takes_oldest: bool,
}

/// The permission to run one job, which passes to the next on drop.
pub(super) struct Turn(Arc<Mutex<State>>);

impl JobQueue {
    /// A queue that runs up to `turns` jobs at once.
    pub fn new(turns: usize) -> Self {
        Self(Arc::new(Mutex::new(State { free_turns: turns, waiting: Vec::new(), takes_oldest: false })))
    }

    /// Waits for a turn. Dropping the future leaves the queue.
    pub async fn enter(&self, cost: u64) -> Turn {
        let (sender, turn) = oneshot::channel();
        {
            let mut state = lock(&self.0);
            if state.free_turns > 0 {
                state.free_turns -= 1;
                return Turn(self.0.clone());
            }
            state.waiting.push((cost, sender));
        }
        turn.await.expect("the queue keeps the sender of every job that waits")
    }
}

impl State {
    /// Ends a turn, and returns the job that gets it.
    fn release(&mut self) -> Option<oneshot::Sender<Turn>> {
        self.waiting.retain(|(_, sender)| !sender.is_closed());
        let Some((shortest, _)) = self.waiting.iter().enumerate().min_by_key(|(_, (cost, _))| *cost) else {
            self.free_turns += 1;
            return None;
        };
        let index = if self.takes_oldest { 0 } else { shortest };
        // If the oldest job is passed over, it goes next.
        self.takes_oldest = index > 0;
        let (_, sender) = self.waiting.remove(index);
        Some(sender)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let next = lock(&self.0).release();
        if let Some(next) = next {
            // If that job has just left, this drop passes the turn on again.
            drop(next.send(Self(self.0.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn short_jobs_pass_long_ones_without_starving_them() {
        let queue = JobQueue::new(1);
        let order = Mutex::new(Vec::new());
        let running = queue.enter(1).await;
        let jobs = [303, 302, 301, 2, 3].map(|cost| {
            let order = &order;
            queue.enter(cost).map(move |_turn| lock(order).push(cost))
        });
        let mut all = Box::pin(join_all(jobs));
        assert!(all.as_mut().now_or_never().is_none());
        drop(running);
        all.await;
        assert_eq!(*lock(&order), [2, 303, 3, 302, 301]);
    }

    #[test]
    fn a_cancelled_job_loses_no_turn() {
        let queue = JobQueue::new(1);
        let running = queue.enter(1).now_or_never();
        assert!(queue.enter(1).now_or_never().is_none());
        let mut granted = Box::pin(queue.enter(2));
        assert!(granted.as_mut().now_or_never().is_none());
        drop(running);
        drop(granted);
        assert!(queue.enter(1).now_or_never().is_some());
    }
}
