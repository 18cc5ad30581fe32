//! Schedules the tests that start processes.
//!
//! Most of them spend more time waiting for timers than computing, so a few run at once. Tests that need an idle machine
//! run alone, after the others: draining the machine once is cheaper than draining it for each of them.

use std::sync::LazyLock;

use tokio::sync::{Semaphore, SemaphorePermit, watch};

/// Tests that run at once. This keeps two cores busy without starving the nodes' failure detectors.
const SLOTS: u32 = 3;

static FREE: Semaphore = Semaphore::const_new(SLOTS as usize);
/// Has one receiver for each test that holds or awaits a shared turn.
static SHARING: LazyLock<watch::Sender<()>> = LazyLock::new(|| watch::Sender::new(()));

/// Permission to start processes, until it is dropped.
#[must_use]
pub struct Turn {
    _slots: SemaphorePermit<'static>,
    _sharing: Option<watch::Receiver<()>>,
}

/// Waits for a turn beside other tests, which may slow this one down.
pub async fn turn() -> Turn {
    let sharing = SHARING.subscribe();
    Turn { _slots: FREE.acquire().await.unwrap(), _sharing: Some(sharing) }
}

/// Waits until no other test has a turn. For tests that saturate the CPU, and for assertions that load can change: the
/// planner places experts by measured speed, a slow expert call is retried elsewhere, and a late heartbeat starts an election.
pub async fn exclusive_turn() -> Turn {
    SHARING.closed().await;
    Turn { _slots: FREE.acquire_many(SLOTS).await.unwrap(), _sharing: None }
}

/// libtest starts one thread per core, and a test that awaits its turn occupies one. This raises the default so that the
/// slots stay filled while the exclusive tests wait. Cargo has no per-target setting for it, so it runs before `main`.
/// `--test-threads` and `RUST_TEST_THREADS` take precedence.
#[used]
#[unsafe(link_section = ".init_array")]
static RAISE_TEST_THREADS: extern "C" fn() = {
    extern "C" fn raise() {
        if std::env::var_os("RUST_TEST_THREADS").is_none() {
            // SAFETY: the process has only one thread before `main`.
            unsafe { std::env::set_var("RUST_TEST_THREADS", "24") };
        }
    }
    raise
};
