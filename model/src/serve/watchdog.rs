//! Timeouts for hung GPU drivers.
//!
//! A driver call cannot be interrupted, so its thread is abandoned and the waiters get an error. A single call runs
//! [`within`] a limit. A compute thread reports its steps to a [`Watchdog`].

use std::{
    any::Any,
    env,
    future::poll_fn,
    io,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    task::Poll,
    thread,
    time::Duration,
};

use coel_kernels::fault::DeviceFault;
use coel_os::sync::lock;
use tokio::sync::Notify;

/// The environment variable that overrides every timeout, in seconds.
const VARIABLE: &str = "COEL_GPU_TIMEOUT";
/// Timeout for starting a driver and listing its devices.
pub(crate) const PROBE_LIMIT: Duration = Duration::from_secs(30);
/// Timeout for one step of work, which may include compiling kernels.
pub(crate) const WORK_LIMIT: Duration = Duration::from_secs(180);

/// An invalid value of [`VARIABLE`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{VARIABLE}={text} is not a positive number of seconds")]
pub struct BadLimit {
    text: String,
}

/// The reason that a call on a driver's thread returned no result.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    #[error(transparent)]
    Spawn(Arc<io::Error>),
    #[error("the driver did not respond within {} s ({VARIABLE} sets this limit)", .limit.as_secs_f64())]
    TimedOut { limit: Duration },
    #[error(transparent)]
    Fault(DeviceFault),
    #[error("{message}")]
    Panicked { message: String },
}

impl CallError {
    pub(crate) fn of_panic(panic: &(dyn Any + Send)) -> Self {
        match panic.downcast_ref::<DeviceFault>() {
            Some(fault) => Self::Fault(fault.clone()),
            None => Self::Panicked { message: panic_message(panic) },
        }
    }
}

/// `default`, unless the user has set another limit.
pub(crate) fn limit(default: Duration) -> Result<Duration, BadLimit> {
    match env::var_os(VARIABLE) {
        Some(text) if !text.is_empty() => parse(&text.to_string_lossy()),
        _ => Ok(default),
    }
}

fn parse(text: &str) -> Result<Duration, BadLimit> {
    let limit = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    limit.filter(|limit| !limit.is_zero()).ok_or_else(|| BadLimit { text: text.to_owned() })
}

/// Gives up on a driver after `limit`, and returns the error that says so.
pub(crate) fn give_up(limit: Duration) -> CallError {
    // A driver's exit handlers wait for its locks and threads, so a hung driver would keep the process from exiting.
    coel_os::process::skip_exit_handlers();
    CallError::TimedOut { limit }
}

/// Runs `call` on its own thread, and waits for it no longer than `limit`. A panic is an error too.
pub(crate) fn within<T: Send + 'static>(
    limit: Duration,
    call: impl FnOnce() -> T + Send + 'static,
) -> Result<T, CallError> {
    let (sender, result) = mpsc::channel();
    let thread = thread::Builder::new().name("coel-probe".into()).spawn(move || _ = sender.send(call()));
    let thread = thread.map_err(|error| CallError::Spawn(Arc::new(error)))?;
    in_ticks(limit, |tick| result.recv_timeout(tick)).map_err(|error| match error {
        RecvTimeoutError::Timeout => give_up(limit),
        RecvTimeoutError::Disconnected => {
            let panic = thread.join().expect_err("only a panic ends the thread without a result");
            CallError::of_panic(&*panic)
        }
    })
}

/// Repeats a short `wait` while it times out, until the waits add up to `limit`. Time during which the process is
/// suspended, as by Ctrl-Z or `docker pause`, thus counts as at most one tick.
pub(crate) fn in_ticks<T>(
    limit: Duration,
    mut wait: impl FnMut(Duration) -> Result<T, RecvTimeoutError>,
) -> Result<T, RecvTimeoutError> {
    let tick = (limit / 8).clamp(Duration::from_millis(1), Duration::from_secs(1));
    let mut left = limit;
    loop {
        match wait(tick.min(left)) {
            Err(RecvTimeoutError::Timeout) if left > tick => left -= tick,
            result => return result,
        }
    }
}

/// The message of a panic payload.
pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(fault) = panic.downcast_ref::<DeviceFault>() {
        fault.to_string()
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else {
        "no message".to_owned()
    }
}

/// A step that the compute thread has begun.
#[derive(Debug)]
struct Step {
    /// Time beyond the limit that this step may take.
    grace: Duration,
    /// The time since the step began, summed over ticks. A suspended process does not tick, so that time does not
    /// count.
    taken: Duration,
}

/// Detects a stuck compute thread, and wakes the tasks that wait for it.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    step: Mutex<Option<Step>>,
    is_hung: AtomicBool,
    hung: Notify,
}

impl Watchdog {
    fn step(&self) -> MutexGuard<'_, Option<Step>> {
        lock(&self.step)
    }

    /// Starts timing a step, which may exceed the limit by `grace`.
    pub(crate) fn begin(&self, grace: Duration) {
        *self.step() = Some(Step { grace, taken: Duration::ZERO });
    }

    /// Stops timing while the compute thread waits for something other than the device.
    pub(crate) fn rest(&self) {
        *self.step() = None;
    }

    /// Counts `elapsed` against the current step, and returns whether the step has exceeded `limit` plus its grace
    /// time.
    pub(crate) fn tick(&self, elapsed: Duration, limit: Duration) -> bool {
        let mut current = self.step();
        let Some(step) = current.as_mut() else { return false };
        step.taken += elapsed;
        step.taken > limit.saturating_add(step.grace)
    }

    /// Ends every present and future wait in [`unless_hung`](Self::unless_hung).
    pub(crate) fn declare_hung(&self) {
        self.is_hung.store(true, Ordering::SeqCst);
        self.hung.notify_waiters();
    }

    pub(crate) fn is_hung(&self) -> bool {
        self.is_hung.load(Ordering::SeqCst)
    }

    /// The result of `work`, or `None` once the compute thread is hung.
    pub(crate) async fn unless_hung<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        // `notified` sees every notification from its creation on, so none is lost after the flag was read.
        let mut hung = pin!(self.hung.notified());
        let mut work = pin!(work);
        poll_fn(|context| {
            if self.is_hung() {
                return Poll::Ready(None);
            }
            match work.as_mut().poll(context) {
                Poll::Ready(result) => Poll::Ready(Some(result)),
                Poll::Pending => hung.as_mut().poll(context).map(|()| None),
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_timeout_applies_to_each_step_separately() {
        let watchdog = Watchdog::default();
        let ticks_until_hung = || (1..=20).find(|_| watchdog.tick(SECOND, 3 * SECOND));
        assert_eq!(ticks_until_hung(), None, "no step has begun");
        for _ in 0..5 {
            watchdog.begin(Duration::ZERO);
            assert!(!watchdog.tick(3 * SECOND, 3 * SECOND));
        }
        watchdog.begin(Duration::ZERO);
        assert_eq!(ticks_until_hung(), Some(4));
        watchdog.begin(10 * SECOND);
        assert_eq!(ticks_until_hung(), Some(14));
        watchdog.rest();
        assert_eq!(ticks_until_hung(), None);
    }

    #[test]
    fn a_call_that_hangs_or_panics_is_an_error() {
        assert_eq!(within(WORK_LIMIT, || 7).unwrap(), 7);
        let error = within::<()>(WORK_LIMIT, || panic!("no such symbol")).unwrap_err();
        assert_eq!(error.to_string(), "no such symbol");
        let (_release, released) = mpsc::channel::<()>();
        let error = within(SECOND / 100, move || released.recv()).unwrap_err().to_string();
        assert!(error.starts_with("the driver did not respond within 0.01 s"), "{error}");
    }

    #[test]
    fn a_limit_is_a_positive_number() {
        assert_eq!(parse("2.5"), Ok(5 * SECOND / 2));
        for text in ["0", "-1", "soon", "inf", "NaN"] {
            let error = parse(text).unwrap_err().to_string();
            assert_eq!(error, format!("COEL_GPU_TIMEOUT={text} is not a positive number of seconds"));
        }
    }

    #[test]
    fn timeouts_count_ticks_instead_of_wall_time() {
        let mut waits = Vec::new();
        let result = in_ticks::<()>(19 * SECOND / 2, |tick| {
            waits.push(tick);
            Err(RecvTimeoutError::Timeout)
        });
        assert_eq!(result, Err(RecvTimeoutError::Timeout));
        assert_eq!(waits, [&[SECOND; 9][..], &[SECOND / 2]].concat());

        let mut replies = [Err(RecvTimeoutError::Timeout), Ok(7), Err(RecvTimeoutError::Disconnected)].into_iter();
        assert_eq!(in_ticks(Duration::MAX, |_| replies.next().unwrap()), Ok(7));
        assert_eq!(in_ticks(Duration::MAX, |_| replies.next().unwrap()), Err(RecvTimeoutError::Disconnected));
    }
}
