//! Mapped files that can no longer be read: they became shorter, or their disk or network share is gone.
//!
//! The system answers such a read with a signal (SIGBUS), which would end the process without a word. Owns the handler that puts zeros
//! where the file was, notes which mapping that is, and lets the read go on; and [`Watch`], which tells of it. The invariant: whoever
//! computes with mapped weights, or copies them, asks whether they were there before the result is used. Signals that have another
//! cause do what they did before.

use std::sync::{
    Mutex, MutexGuard, Once, OnceLock, PoisonError,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

/// Mappings that are watched at most; there is one for each expert that lies in files of its own.
const RANGES: usize = 1 << 16;

/// A multiple of the page size of every machine coel runs on.
const PAGE: usize = 1 << 16;

/// A mapping, as the handler sees it. It may not lock or allocate.
struct Range {
    start: AtomicUsize,
    end: AtomicUsize,
    lost: AtomicBool,
}

static WATCHED: [Range; RANGES] =
    [const { Range { start: AtomicUsize::new(0), end: AtomicUsize::new(0), lost: AtomicBool::new(false) } }; RANGES];
/// How many of the ranges were ever in use.
static USED: AtomicUsize = AtomicUsize::new(0);
/// Whether some range was ever lost: asked after every computation, so it must cost nothing.
static ANY_LOST: AtomicBool = AtomicBool::new(false);

/// The ranges that were in use and no longer are.
fn free() -> MutexGuard<'static, Vec<usize>> {
    static FREE: Mutex<Vec<usize>> = Mutex::new(Vec::new());
    FREE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A mapping is watched until this is dropped, which must happen before it is unmapped.
pub(super) struct Watch(usize);

impl Watch {
    /// Watches the mapping at these addresses; `None` where too many are watched.
    pub(super) fn new(start: *const u8, bytes: usize) -> Option<Self> {
        static HANDLER: Once = Once::new();
        HANDLER.call_once(handle);
        let mut free = free();
        let index = free.pop().or_else(|| {
            let next = USED.load(Ordering::Relaxed);
            (next < RANGES).then(|| USED.fetch_add(1, Ordering::Release))
        })?;
        let range = &WATCHED[index];
        range.lost.store(false, Ordering::Relaxed);
        range.end.store(start as usize + bytes, Ordering::Relaxed);
        range.start.store(start as usize, Ordering::Release);
        Some(Self(index))
    }

    /// Its number among all that are watched now.
    pub(super) fn index(&self) -> usize {
        self.0
    }

    /// Whether something of the mapping could not be read.
    pub(super) fn is_lost(&self) -> bool {
        WATCHED[self.0].lost.load(Ordering::Acquire)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        WATCHED[self.0].start.store(0, Ordering::Release);
        WATCHED[self.0].lost.store(false, Ordering::Relaxed);
        free().push(self.0);
    }
}

/// Whether any mapping was ever lost.
pub(super) fn is_any_lost() -> bool {
    ANY_LOST.load(Ordering::Acquire)
}

static BEFORE: OnceLock<libc::sigaction> = OnceLock::new();

/// Installs the handler.
fn handle() {
    // SAFETY: an all-zero sigaction is a valid value, and is filled in below. `on_bus_error` has the signature that SA_SIGINFO asks for
    // and calls nothing that a handler may not call.
    unsafe {
        let mut before: libc::sigaction = std::mem::zeroed();
        if libc::sigaction(libc::SIGBUS, std::ptr::null(), &mut before) != 0 {
            return;
        }
        let _ = BEFORE.set(before);
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_bus_error as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        libc::sigaction(libc::SIGBUS, &action, std::ptr::null_mut());
    }
}

extern "C" fn on_bus_error(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the system passes a valid `info` to a handler that was installed with SA_SIGINFO.
    let address = unsafe { (*info).si_addr() } as usize;
    let used = USED.load(Ordering::Acquire).min(RANGES);
    for range in &WATCHED[..used] {
        let (start, end) = (range.start.load(Ordering::Acquire), range.end.load(Ordering::Relaxed));
        if start == 0 || !(start..end).contains(&address) {
            continue;
        }
        range.lost.store(true, Ordering::Release);
        ANY_LOST.store(true, Ordering::Release);
        // Everything behind the address is gone too, or will be found so.
        let page = (address / PAGE * PAGE).max(start);
        // SAFETY: the pages belong to this read-only mapping of ours, which its owner unmaps later as a whole; mapping others in their
        // place is one system call.
        let placed = unsafe {
            let (access, kind) = (libc::PROT_READ, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED);
            libc::mmap(page as *mut libc::c_void, end - page, access, kind, -1, 0)
        };
        if placed != libc::MAP_FAILED {
            return;
        }
    }
    // Not ours: the read is made again, and finds what was there before.
    // SAFETY: the action was valid when it was read; without one, the default one ends the process.
    unsafe {
        match BEFORE.get() {
            Some(before) => libc::sigaction(libc::SIGBUS, before, std::ptr::null_mut()),
            None => libc::signal(libc::SIGBUS, libc::SIG_DFL) as libc::c_int,
        };
    }
}
