//! Pauses a training thread between layers while the node is serving requests, and tells the thread when its stage has
//! ended.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use coel_os::sync::lock;
use coel_placement::encoders::pace::Pace;

#[derive(Default)]
pub(super) struct Gate {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    is_serving: bool,
    is_closed: bool,
    /// The start of the present computation.
    resumed: Option<Instant>,
    /// The time computed since the last pause. It excludes waits for other stages, which pause too.
    worked: Duration,
}

impl Gate {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub fn set_serving(&self, is_serving: bool) {
        let was_serving = std::mem::replace(&mut self.state().is_serving, is_serving);
        if was_serving && !is_serving {
            self.changed.notify_all();
        }
    }

    pub fn close(&self) {
        self.state().is_closed = true;
        self.changed.notify_all();
    }

    pub fn is_closed(&self) -> bool {
        self.state().is_closed
    }

    /// Starts counting the thread's time as work.
    pub fn begin_work(&self, now: Instant) {
        self.state().resumed = Some(now);
    }

    pub fn end_work(&self, now: Instant) {
        let mut state = self.state();
        if let Some(resumed) = state.resumed.take() {
            state.worked += now - resumed;
        }
    }

    /// Blocks while the node serves, for at most the pause that the work so far owes. Returns `false` if the stage has
    /// ended.
    pub fn pass(&self) -> bool {
        let pause_max = Pace::pause_after(std::mem::take(&mut self.state().worked));
        let waited =
            self.changed.wait_timeout_while(self.state(), pause_max, |state| state.is_serving && !state.is_closed);
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        !state.is_closed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_ends_on_idle_close_or_timeout() {
        let ends: [(fn(&Gate), _); 2] = [(|gate| gate.set_serving(false), true), (Gate::close, false)];
        for (end, goes_on) in ends {
            let (gate, limit, start) = (Gate::default(), Duration::from_millis(2), Instant::now());
            gate.set_serving(true);
            gate.begin_work(start);
            gate.end_work(start + limit);
            assert!(gate.pass() && start.elapsed() >= Pace::pause_after(limit));
            gate.begin_work(start);
            gate.end_work(start + Duration::from_secs(3600));
            std::thread::scope(|scope| {
                let paused = scope.spawn(|| gate.pass());
                end(&gate);
                assert_eq!(paused.join().unwrap(), goes_on);
            });
        }
    }
}
