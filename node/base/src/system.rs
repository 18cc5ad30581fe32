//! The node's interface to the operating system: memory, CPU time, disk space, signals and blocking threads.
//!
//! The system calls are in `coel-os`. This module has no policy, and knows nothing of models or meshes.

use std::any::Any;
use std::net::{IpAddr, UdpSocket};
use std::pin::Pin;
use std::sync::OnceLock;

use coel_model::system::{machine_bytes, memory_bytes};
use coel_os::process::{open_files_max, register_arena};
use coel_os::{machine, priority};
use serde::{Deserialize, Serialize};

static RELEASE: OnceLock<String> = OnceLock::new();

/// Records the commit that this program was built from. `main` calls it first; only the first call has an effect.
///
/// The commit is passed at run time so that a new commit recompiles the binaries and not this library.
pub fn set_commit(commit: Option<&str>) {
    if let Some(commit) = commit {
        RELEASE.get_or_init(|| format!("{} ({commit:.7})", env!("CARGO_PKG_VERSION")));
    }
}

/// This program's version and, if known, its commit: `0.1.0 (e0d1c02)`. At most 32 characters.
pub fn release() -> &'static str {
    RELEASE.get().map_or(env!("CARGO_PKG_VERSION"), String::as_str)
}

/// The resource limits of this process. In a container or service, they may be lower than the machine's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessLimits {
    /// The memory available to this process.
    pub memory_bytes: u64,
    /// Memory of the machine.
    pub machine_memory_bytes: u64,
    /// The number of CPUs that this process can use at once.
    pub processors: usize,
    /// Processors of the machine.
    pub machine_processors: usize,
    /// The limit on open files and connections.
    pub open_files: usize,
}

impl ProcessLimits {
    /// Reads the current limits.
    pub fn now() -> Self {
        Self {
            memory_bytes: memory_bytes(),
            machine_memory_bytes: machine_bytes(),
            processors: std::thread::available_parallelism().map_or(1, usize::from),
            machine_processors: machine::processors(),
            open_files: open_files_max(),
        }
    }
}

/// Permanently lowers the calling thread to the lowest scheduling priority.
pub fn yield_to_everybody() {
    priority::lower_to(19);
}

/// The source addresses of this machine's default routes: at most one each for IPv4 and IPv6.
pub fn outward_addresses() -> Vec<IpAddr> {
    // Connecting a UDP socket sends nothing. These networks are reserved for documentation, so they use the default
    // route.
    let own = |from: &str, to: &str| {
        let socket = UdpSocket::bind((from, 0)).ok()?;
        socket.connect((to, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    [own("0.0.0.0", "192.0.2.1"), own("::", "2001:db8::1")].into_iter().flatten().collect()
}

/// Whether this machine supports IPv6. Some systems and containers do not.
pub fn has_ipv6() -> bool {
    UdpSocket::bind(("::1", 0)).is_ok()
}

/// The host name, truncated to 32 characters, or `node` if there is none.
pub fn host_name() -> String {
    let name = machine::host_name().unwrap_or_default();
    let name: String = name.trim().chars().take(32).collect();
    if name.is_empty() { "node".into() } else { name }
}

/// Runs blocking work, such as reading files, on the blocking thread pool. A panic propagates to the caller.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let value = spawn_erased(Box::new(move || Box::new(work()))).await;
    *value.downcast().expect("the work returns a T")
}

type Erased = Box<dyn Any + Send>;

/// Not generic, so that tokio's task machinery is compiled once instead of once for each caller.
fn spawn_erased(work: Box<dyn FnOnce() -> Erased + Send>) -> Pin<Box<dyn Future<Output = Erased> + Send + Sync>> {
    // The pool's threads come and go, so over time this work leaves freed memory in every arena of the allocator.
    register_arena();
    let task = tokio::task::spawn_blocking(move || {
        register_arena();
        work()
    });
    Box::pin(async move { task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())) })
}
