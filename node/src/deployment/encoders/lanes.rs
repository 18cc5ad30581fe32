//! The threads that compute encoders' jobs: one pool for each [`Lane`], started on its first job.
//!
//! A lane runs one job at a time, short ones first. Between the steps of a job it pauses for the chat models, for more
//! urgent lanes and for other programs, and notices a cancellation.

use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use coel_encoder::{Cpu, Proceed};
use coel_model::system::guest::{Foreground, NICE_FAIR, NICE_LOW, at_compute_priority, give_way};
use coel_os::process::register_arena;
use coel_os::sync::lock;
use coel_placement::encoders::pace::{Lane, Pace};
use tokio::sync::oneshot;

use super::job::Fault;
use super::queue::{JobQueue, Turn};
use crate::mesh::view::serving::ServingSignal;

/// The interval at which a paused lane checks whether it may continue.
const POLL: Duration = Duration::from_millis(10);

type Outcome = Result<Vec<f32>, Fault>;
pub(super) type Work = Box<dyn FnOnce(&mut Cpu, Proceed<'_>) -> Outcome + Send>;

/// The channel to a lane's thread, which ends once this is dropped.
type Thread = Option<mpsc::Sender<Task>>;

struct Task {
    work: Work,
    foreground: Foreground,
    reply: oneshot::Sender<Outcome>,
    /// The next job starts when this is dropped.
    turn: Turn,
}

pub(super) struct Lanes {
    queues: [JobQueue; 3],
    threads: [Mutex<Thread>; 3],
    shared: Arc<Shared>,
}

struct Shared {
    serving: ServingSignal,
    is_low_priority: bool,
    compute_threads: usize,
}

impl Lanes {
    pub fn new(serving: ServingSignal, is_low_priority: bool, compute_threads: usize) -> Self {
        let threads = Default::default();
        let queues = std::array::from_fn(|_| JobQueue::new(1));
        Self { queues, threads, shared: Arc::new(Shared { serving, is_low_priority, compute_threads }) }
    }

    pub fn compute_threads(&self) -> usize {
        self.shared.compute_threads
    }

    /// The channel to the lane's thread, which is started if need be.
    fn thread(&self, lane: Lane) -> Result<mpsc::Sender<Task>, Fault> {
        let mut slot = lock(&self.threads[lane as usize]);
        if let Some(thread) = &*slot {
            return Ok(thread.clone());
        }
        let (thread, tasks) = mpsc::channel();
        let shared = self.shared.clone();
        let serve = move || at_compute_priority(move || shared.serve(lane, &tasks));
        let started = std::thread::Builder::new().name("coel-encoder".into()).spawn(serve);
        started.map_err(|error| Fault::Unavailable(format!("it cannot start a thread: {error}")))?;
        Ok(slot.insert(thread).clone())
    }

    /// Runs `work` in its turn, which depends on its `cost`. Dropping the future stops it at its next step.
    pub async fn run(&self, lane: Lane, cost: u64, foreground: Foreground, work: Work) -> Outcome {
        let turn = self.queues[lane as usize].enter(cost).await;
        let thread = self.thread(lane)?;
        let (reply, outcome) = oneshot::channel();
        drop(thread.send(Task { work, foreground, reply, turn }));
        outcome.await.unwrap_or_else(|_| Err(Fault::Unavailable("it hit a bug in coel; see the node's log".into())))
    }
}

impl Shared {
    fn serve(&self, lane: Lane, tasks: &mpsc::Receiver<Task>) {
        let threads = self.compute_threads;
        let mut pool = None;
        let mut pace = Pace::default();
        let mut mark = Instant::now();
        // The time since the previous call.
        let mut lap = || std::mem::replace(&mut mark, Instant::now()).elapsed();
        for Task { work, foreground, reply, turn } in tasks {
            register_arena();
            // macOS and Windows yield by priority instead of by pausing.
            let nice = if foreground.is_active() { NICE_FAIR } else { NICE_LOW };
            if self.is_low_priority && coel_os::priority::switch_to(nice) {
                // Only this thread's priority has changed. Drop the pool, so that the job starts a new one, whose
                // threads inherit the new priority.
                pool = None;
            }
            pace.rest(lap());
            let mut proceed = || {
                if self.serving.outranks(lane) {
                    pace.charge(lap());
                } else {
                    pace.rest(lap());
                }
                while pace.must_pause(lane) && self.serving.outranks(lane) && !reply.is_closed() {
                    std::thread::sleep(POLL);
                    pace.rest(lap());
                }
                give_way(threads, || !foreground.is_active() && !reply.is_closed());
                pace.rest(lap());
                !reply.is_closed()
            };
            self.serving.set_running(lane, true);
            let run = || work(pool.get_or_insert_with(|| Cpu::new(threads)), &mut proceed);
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
            // The last step counts too, and is a large part of a short job.
            if outcome.is_ok() && self.serving.outranks(lane) {
                pace.charge(lap());
            }
            self.serving.set_running(lane, false);
            drop(turn);
            match outcome {
                Ok(outcome) => drop(reply.send(outcome)),
                Err(_) => pool = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test]
    async fn a_query_overtakes_bulk_work_which_stops_when_cancelled_and_advances_during_decoding() {
        let serving = ServingSignal::default();
        let _decoding = serving.include(|| true);
        let lanes = Lanes::new(serving, false, 1);
        let run = |lane, work: Work| lanes.run(lane, 1, Foreground::default(), work);
        let steps = || -> Work { Box::new(|_, proceed| Ok((0..3).map(|_| f32::from(proceed())).collect())) };
        let (start, started) = oneshot::channel();
        let endless: Work = Box::new(|_, proceed| {
            start.send(()).unwrap();
            while proceed() {}
            Ok(Vec::new())
        });
        let query = async {
            started.await.unwrap();
            run(Lane::Query, steps()).await
        };
        tokio::select! {
            _ = run(Lane::Bulk, endless) => panic!("it ends only when it is cancelled"),
            done = query => assert_eq!(done, Ok(vec![1.0; 3])),
        }
        assert_matches!(run(Lane::Bulk, Box::new(|_, _| panic!("a bug"))).await, Err(Fault::Unavailable(_)));
        assert_eq!(run(Lane::Bulk, steps()).await, Ok(vec![1.0; 3]));
    }
}
