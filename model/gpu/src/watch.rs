//! Detects failed device work, including failures that CubeCL does not report.

use std::{
    cell::Cell,
    collections::HashMap,
    fmt::Display,
    panic::{self, AssertUnwindSafe},
    pin::pin,
    sync::{
        Arc, LazyLock, Mutex, Once, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Wake},
    thread::{self, Thread},
    time::Duration,
};

use coel_kernels::fault::DeviceFault;
use coel_os::sync::lock;
use cubecl::{Runtime, client::ComputeClient, stream_id::StreamId};

use crate::compiler_log::first_error;

/// How often a blocked thread checks whether its device is lost.
const LOSS_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The most words of a failure's reason that are reported.
const REASON_WORDS_MAX: usize = 40;
/// What precedes NVRTC's log in CubeCL's errors.
const NVRTC_LOG: &str = "[Compilation Error]";

/// The driver's reason for losing a device, set once that happens.
pub(crate) type Lost = Arc<OnceLock<String>>;

/// Faults in this process so far.
pub(crate) static FAULTS: AtomicU64 = AtomicU64::new(0);
/// The first unreported panic on a device thread, keyed by the stream whose work was running.
static PANICS: LazyLock<Mutex<HashMap<StreamId, String>>> = LazyLock::new(Mutex::default);

thread_local!(static HAS_STARTED: Cell<bool> = const { Cell::new(false) });

/// Whether this thread has [started](start) work on any device.
pub(crate) fn has_started() -> bool {
    HAS_STARTED.get()
}

/// Drops the unreported failure of a stream whose thread has ended.
pub(crate) fn forget(stream: StreamId) {
    lock(&PANICS).remove(&stream);
}

/// Makes [`attempt`] see the failures of this client's device. Call it before any other work.
pub fn start<R: Runtime>(client: &ComputeClient<R>) {
    HAS_STARTED.set(true);
    checked(|| client.exclusive(watch_this_thread));
}

/// Waits for work on a CUDA device.
pub fn wait<T, E: Display>(work: impl Future<Output = Result<T, E>>) -> Result<T, String> {
    block_on(work, &Lost::default()).map_err(|error| error.to_string())
}

/// Records panics on CubeCL's device thread. When an allocation fails there, CubeCL panics, catches the panic and skips
/// the launches that need the memory. Later kernels would then read stale values without any error.
fn watch_this_thread() {
    thread_local!(static WATCHED: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    WATCHED.set(true);
    HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            if !WATCHED.get() {
                return previous_hook(panic);
            }
            let why = || panic.payload_as_str().unwrap_or("no message").to_owned();
            lock(&PANICS).entry(StreamId::current()).or_insert_with(why);
        }));
    });
}

/// The reason that [`block_on`] returned no value.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum WaitError<E> {
    /// The device is lost, for the reason that its driver gave.
    #[error("{0}")]
    Lost(String),
    #[error("{0}")]
    Failed(E),
}

/// Blocks on `work`, or until the device is `lost`. A future on a lost Vulkan device is never woken.
pub(crate) fn block_on<T, E>(work: impl Future<Output = Result<T, E>>, lost: &Lost) -> Result<T, WaitError<E>> {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let mut work = pin!(work);
    let waker = Arc::new(Unpark(thread::current())).into();
    loop {
        match (work.as_mut().poll(&mut Context::from_waker(&waker)), lost.get()) {
            (_, Some(why)) => return Err(WaitError::Lost(why.clone())),
            (Poll::Ready(result), None) => return result.map_err(WaitError::Failed),
            (Poll::Pending, None) => thread::park_timeout(LOSS_CHECK_INTERVAL),
        }
    }
}

/// Runs a call that waits for the device thread. Fails if the call or any earlier work has failed.
pub fn attempt<T, E: Display>(call: impl FnOnce() -> Result<T, E>) -> Result<T, String> {
    let result = panic::catch_unwind(AssertUnwindSafe(call));
    let earlier = lock(&PANICS).remove(&StreamId::current());
    let why = match (earlier, result) {
        (None, Ok(Ok(value))) => return Ok(value),
        (Some(why), _) => why,
        (None, Ok(Err(error))) => error.to_string(),
        (None, Err(_)) => "its driver does not respond".to_owned(),
    };
    FAULTS.fetch_add(1, Ordering::Relaxed);
    tracing::debug!(why, "work on the GPU failed");
    Err(summary(&why))
}

/// Shortens a failure's reason, to which drivers append backtraces, compiler logs and whole kernel sources.
fn summary(why: &str) -> String {
    if let Some(error) = why.split_once(NVRTC_LOG).and_then(|(_, log)| first_error(log)) {
        return format!("a kernel does not compile: {error}");
    }
    let words = why.split_whitespace().take_while(|word| !word.starts_with("Backtrace"));
    words.take(REASON_WORDS_MAX).collect::<Vec<_>>().join(" ")
}

/// Like [`attempt`], but a failure raises [`DeviceFault::Failed`].
pub fn checked<T, E: Display>(call: impl FnOnce() -> Result<T, E>) -> T {
    attempt(call).unwrap_or_else(|why| DeviceFault::Failed(why).raise())
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, future::poll_fn};

    use cubecl::{CompilationError, backtrace::BackTrace, server::ServerError};

    use super::*;

    #[test]
    fn a_failed_compilation_is_reported_by_its_first_error() {
        let warnings = "\n    p(1): warning #177-D: a variable was declared but never referenced".repeat(9);
        let reason = format!("{NVRTC_LOG} {warnings}\n    ptxas fatal   : Unresolved function\n[Source]\nint x;");
        let failure = CompilationError::Generic { reason, backtrace: BackTrace::capture() };
        let errors = vec![ServerError::Launch(failure.into())];
        let error = ServerError::ServerUnhealthy { errors, backtrace: BackTrace::capture() };
        assert_eq!(summary(&error.to_string()), "a kernel does not compile: ptxas fatal : Unresolved function");
    }

    #[test]
    fn pending_wait_fails_when_the_device_is_lost() {
        let (lost, mut polls) = (Lost::default(), 0);
        let never = poll_fn(|_| {
            polls += 1;
            if polls == 2 {
                lost.set("reset".into()).unwrap();
            }
            Poll::<Result<(), Infallible>>::Pending
        });
        assert_eq!(block_on(never, &lost), Err(WaitError::Lost("reset".into())));
    }
}
