//! What a node asks of the operating system: memory, processor time, disk space, signals, threads for blocking work.
//!
//! Every `unsafe` block of a node is here. It decides nothing and knows nothing of models or meshes.

use std::net::{IpAddr, UdpSocket};
use std::sync::OnceLock;
use std::time::Duration;

use coel_model::system::{machine_bytes, memory_bytes};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

pub use coel_model::system::resident_bytes;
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
        // SAFETY: sysconf has no preconditions.
        let machine_processors = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) };
        Self {
            memory_bytes: memory_bytes(),
            machine_memory_bytes: machine_bytes(),
            processors: std::thread::available_parallelism().map_or(1, usize::from),
            machine_processors: usize::try_from(machine_processors).unwrap_or(1),
            open_files: open_files_max(),
        }
    }
}

/// Returns free heap memory to the system. The allocator keeps an arena per thread, and an arena keeps what finished work freed.
pub fn trim_heap() {
    // SAFETY: malloc_trim has no preconditions; it takes the locks it needs.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Processor time of this process so far. The compute thread uses nearly all of it.
pub fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.max(0) as u64, time.tv_nsec.max(0) as u32)
}

/// Lets a closed pipe end this process quietly, as it ends other commands: `coel generate ... | head`. Call it before any other
/// thread starts.
pub fn end_on_closed_pipe() {
    // SAFETY: no other thread runs yet, and the default action needs no handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
}

/// The mode of the terminal on stdin, which is restored on drop.
#[doc(hidden)]
pub struct TerminalMode(Option<libc::termios>);

impl TerminalMode {
    pub fn save() -> Self {
        let mut mode = std::mem::MaybeUninit::uninit();
        // SAFETY: the pointer is valid for writes, and tcgetattr has initialized the value if it returns 0.
        Self(unsafe { (libc::tcgetattr(libc::STDIN_FILENO, mode.as_mut_ptr()) == 0).then(|| mode.assume_init()) })
    }

    /// Leaves the terminal as it is.
    pub fn dismiss(mut self) {
        self.0 = None;
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        /// Turns off bracketed paste, which is not part of termios, and ends the line.
        const RESET: &[u8] = b"\x1b[?2004l\n";
        if let Some(mode) = &self.0 {
            // SAFETY: both pointers are valid for reads of the given sizes.
            unsafe {
                libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, mode);
                libc::write(libc::STDIN_FILENO, RESET.as_ptr().cast(), RESET.len());
            }
        }
    }
}

/// Puts the calling thread below every other one, for good.
pub fn yield_to_everybody() {
    // On Linux, no process means the calling thread. Elsewhere the whole process would yield.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::setpriority_process(None, 19) {
        tracing::debug!(%error, "the thread keeps its priority");
    }
}

/// Files and connections that this process may have open.
pub fn open_files_max() -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize)
}

/// Lets this process have many files and connections open, if it may ask for that: systems start it with few.
pub fn raise_open_files() {
    const ENOUGH: u64 = 1 << 16;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(ENOUGH, |maximum| maximum.min(ENOUGH));
    if current.is_none_or(|current| current >= wanted) {
        return;
    }
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }) {
        tracing::debug!(%error, "the limit of open files stays as it is");
    }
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
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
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
