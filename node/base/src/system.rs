//! What a node asks of the operating system: memory, processor time, disk space, signals, threads for blocking work.
//!
//! The calls themselves are in `coel-os`. This module decides nothing and knows nothing of models or meshes.

use std::net::{IpAddr, UdpSocket};
use std::sync::OnceLock;

use coel_model::system::{machine_bytes, memory_bytes};
use coel_os::{machine, priority};
use serde::{Deserialize, Serialize};

pub use coel_model::system::resident_bytes;
pub use coel_os::clock::process_cpu_time as cpu_time;
pub use coel_os::process::{open_files_max, raise_open_files, trim_heap};
pub use coel_os::signals::end_on_closed_pipe;
#[doc(hidden)]
pub use coel_os::terminal::TerminalMode;
pub use coel_store::free_disk_bytes;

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

/// What this process may take of its machine. Containers and services may have less than all.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowance {
    /// Memory.
    pub memory_bytes: u64,
    /// Memory of the machine.
    pub machine_memory_bytes: u64,
    /// Processors at a time.
    pub processors: usize,
    /// Processors of the machine.
    pub machine_processors: usize,
    /// Open files and connections.
    pub open_files: usize,
}

impl Allowance {
    /// As it is now.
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

/// Puts the calling thread below every other one, for good.
pub fn yield_to_everybody() {
    priority::lower_to(19);
}

/// This machine's own addresses on its ways to others: an IPv4 and an IPv6 one at most.
pub fn outward_addresses() -> Vec<IpAddr> {
    // Connecting a datagram socket sends nothing. These networks are reserved for examples, so the default way leads there.
    let own = |from: &str, to: &str| {
        let socket = UdpSocket::bind((from, 0)).ok()?;
        socket.connect((to, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    [own("0.0.0.0", "192.0.2.1"), own("::", "2001:db8::1")].into_iter().flatten().collect()
}

/// Whether this machine has addresses of IPv6: some systems and containers know none.
pub fn has_ipv6() -> bool {
    UdpSocket::bind(("::1", 0)).is_ok()
}

/// Whether an NVIDIA GPU is built in, with a driver or without.
pub fn has_nvidia_gpu() -> bool {
    coel_model::gpu::hardware::has_nvidia_gpu()
}

/// This machine's name, cut to 32 characters; `node` where it has none.
pub fn host_name() -> String {
    let name = machine::host_name().unwrap_or_default();
    let name: String = name.trim().chars().take(32).collect();
    if name.is_empty() { "node".into() } else { name }
}

/// Runs blocking work, such as reading files, on a thread of its own. A panic of the work goes on here.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(value) => value,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
