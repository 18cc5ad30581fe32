//! Survives SIGBUS on mapped files that were truncated or whose disk or network share is gone.
//!
//! The handler maps zeros over the unreadable pages and marks the mapping as lost, so the read completes instead of
//! killing the process. Code that computes with or copies mapped weights must therefore check the [`Watch`] before
//! using the result. A SIGBUS at any other address goes to the previous handler.

use std::sync::{
    Mutex, MutexGuard, Once, OnceLock,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use crate::sync::lock;

/// The most mappings that can be watched. Each expert stored in its own files needs one.
const RANGES: usize = 1 << 16;

/// A multiple of the page size of every machine coel runs on.
const PAGE: usize = 1 << 16;

/// A mapping's address range. Atomics, because the handler may not lock or allocate.
struct Range {
    /// 0 while the entry is unused. It is stored last, which publishes the other fields.
    start: AtomicUsize,
    end: AtomicUsize,
    lost: AtomicBool,
}

static WATCHED: [Range; RANGES] =
    [const { Range { start: AtomicUsize::new(0), end: AtomicUsize::new(0), lost: AtomicBool::new(false) } }; RANGES];
/// High-water mark of the used entries of `WATCHED`.
static USED: AtomicUsize = AtomicUsize::new(0);
/// Whether any mapping was ever lost. A fast path for the check after every computation.
static ANY_LOST: AtomicBool = AtomicBool::new(false);

/// The free list of entries in `WATCHED`.
fn free_list() -> MutexGuard<'static, Vec<usize>> {
    static FREE: Mutex<Vec<usize>> = Mutex::new(Vec::new());
    lock(&FREE)
}

/// A mapping is watched until this is dropped, which must happen before it is unmapped.
pub(super) struct Watch(usize);

impl Watch {
    /// Watches the mapping at these addresses. Returns `None` if the table is full.
    pub(super) fn new(start: *const u8, bytes: usize) -> Option<Self> {
        static HANDLER: Once = Once::new();
        HANDLER.call_once(install_handler);
        let mut free = free_list();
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

    /// An index that is unique among the current watches.
    pub(super) fn index(&self) -> usize {
        self.0
    }

    /// Whether any part of the mapping could not be read.
    pub(super) fn is_lost(&self) -> bool {
        WATCHED[self.0].lost.load(Ordering::Acquire)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        WATCHED[self.0].start.store(0, Ordering::Release);
        WATCHED[self.0].lost.store(false, Ordering::Relaxed);
        free_list().push(self.0);
    }
}

/// Whether any mapping was ever lost.
pub(super) fn is_any_lost() -> bool {
    ANY_LOST.load(Ordering::Acquire)
}

static PREVIOUS_HANDLER: OnceLock<libc::sigaction> = OnceLock::new();

fn install_handler() {
    // SAFETY: an all-zero sigaction is a valid value, and is filled in below. `on_bus_error` has the signature that
    // SA_SIGINFO asks for and calls nothing that a handler may not call.
    unsafe {
        let mut before: libc::sigaction = std::mem::zeroed();
        if libc::sigaction(libc::SIGBUS, std::ptr::null(), &mut before) != 0 {
            return;
        }
        let _ = PREVIOUS_HANDLER.set(before);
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
        let start = range.start.load(Ordering::Acquire);
        let end = range.end.load(Ordering::Relaxed);
        if start == 0 || !(start..end).contains(&address) {
            continue;
        }
        range.lost.store(true, Ordering::Release);
        ANY_LOST.store(true, Ordering::Release);
        // Treat the rest of the mapping as lost too.
        let page = (address / PAGE * PAGE).max(start);
        // SAFETY: the pages belong to this read-only mapping of ours, which its owner unmaps later as a whole; mapping
        // others in their place is one system call.
        let placed = unsafe {
            let access = libc::PROT_READ;
            let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED;
            libc::mmap(page as *mut libc::c_void, end - page, access, kind, -1, 0)
        };
        if placed != libc::MAP_FAILED {
            return;
        }
    }
    // Not a watched mapping. Restore the previous handler, which gets the fault when the read is retried.
    // SAFETY: the action was valid when it was read; without one, the default one ends the process.
    unsafe {
        match PREVIOUS_HANDLER.get() {
            Some(before) => libc::sigaction(libc::SIGBUS, before, std::ptr::null_mut()),
            None => libc::signal(libc::SIGBUS, libc::SIG_DFL) as libc::c_int,
        };
    }
}
