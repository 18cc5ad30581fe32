//! The async threads of a node: one for the mesh, and two for clients' requests and commands.
//!
//! Worker threads of one tokio runtime wake each other whenever two tasks are ready. To avoid those wakeups on an idle
//! node, the mesh's tasks run on their own runtime with a single worker. The separation also keeps tokenizing and
//! sampling from delaying heartbeats.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use coel_os::sync::lock;
use futures::TryFutureExt;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinHandle;

use super::beat;

/// Maximum time that running blocking tasks may delay the exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

fn for_clients() -> MutexGuard<'static, Option<Handle>> {
    static RUNTIME: Mutex<Option<Handle>> = Mutex::new(None);
    lock(&RUNTIME)
}

/// Runs `command` in the mesh's runtime.
pub(crate) fn block_on<T>(command: impl Future<Output = T>) -> std::io::Result<T> {
    let mesh = Builder::new_multi_thread()
        .thread_name("coel-mesh")
        .worker_threads(1)
        .on_thread_park(beat::gather_replies)
        .enable_all()
        .build()?;
    let clients = Builder::new_multi_thread().thread_name("coel-clients").worker_threads(2).enable_all().build()?;
    *for_clients() = Some(clients.handle().clone());
    mesh.spawn(
        beat::run().inspect_err(|error| tracing::warn!(%error, "no shared timer; the node will wake more often")),
    );
    let outcome = mesh.block_on(command);
    *for_clients() = None;
    let ended = Instant::now();
    clients.shutdown_timeout(SHUTDOWN_TIMEOUT / 2);
    mesh.shutdown_timeout(SHUTDOWN_TIMEOUT.saturating_sub(ended.elapsed()));
    Ok(outcome)
}

/// Spawns a task that serves clients. Outside of [`block_on`], it runs on the current runtime.
pub(crate) fn spawn_for_clients<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    for_clients().clone().unwrap_or_else(Handle::current).spawn(task)
}
