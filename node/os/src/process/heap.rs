//! Returns freed heap memory to the system. Only glibc needs this, so elsewhere nothing here has an effect.

/// Returns free heap memory to the system. glibc otherwise retains freed memory in its per-thread arenas.
///
/// After [`limit_free_heap`], this includes the top of the caller's arena and of each [registered](register_arena) one.
pub fn trim_heap() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::trim();
}

/// Limits the free memory that each arena keeps at its top between trims, to a fraction of `budget_bytes`.
///
/// A node with a large budget keeps glibc's own maximum of 64 MiB, since each layer of a prefill would otherwise
/// page-fault its buffers in again.
pub fn limit_free_heap(budget_bytes: u64) {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::limit(budget_bytes);
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    let _ = budget_bytes;
}

/// Lets [`trim_heap`] reach the top of the calling thread's arena, even after the thread has ended. A thread's later
/// calls cost one thread-local read.
pub fn register_arena() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::register();
}

/// `malloc_trim` releases the free chunks of all arenas, but the top of only the main one. Each of the others, of which
/// there are up to eight per core, would keep as much as 64 MiB resident. Their tops shrink only when a large chunk of
/// the same arena is freed, and `realloc` stays in a block's arena whichever thread calls it. So this module keeps a
/// small block in each arena, its *anchor*, and grows and shrinks that.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc {
    use std::cell::Cell;
    use std::ffi::c_int;
    use std::hint::black_box;
    use std::sync::Mutex;

    use crate::sync::lock;

    /// `HEAP_MAX_SIZE`: the size and alignment of the heaps that an arena consists of.
    const HEAP_BYTES: usize = 64 << 20;
    /// Too large for the per-thread cache, which also holds blocks of other arenas.
    const ANCHOR_BYTES: usize = 4 << 10;
    /// Twice `FASTBIN_CONSOLIDATION_THRESHOLD`, the least size whose `free` trims the arena.
    const GROWN_ANCHOR_BYTES: usize = 128 << 10;

    static ARENAS: Mutex<Arenas> = Mutex::new(Arenas { kept_bytes: None, anchors: Vec::new() });

    struct Arenas {
        /// The trim threshold. `None` while glibc adapts it, which setting it once would end.
        kept_bytes: Option<c_int>,
        /// At most one in each heap.
        anchors: Vec<Vec<u8>>,
    }

    impl Arenas {
        /// Allocates an anchor in the calling thread's arena, and keeps only one for each heap.
        fn add_own(&mut self) {
            self.anchors.push(Vec::with_capacity(ANCHOR_BYTES));
            self.anchors.sort_by_key(|anchor| anchor.as_ptr().addr());
            self.anchors.dedup_by_key(|anchor| anchor.as_ptr().addr() / HEAP_BYTES);
        }

        fn trim_tops(&mut self) {
            let Some(kept_bytes) = self.kept_bytes else { return };
            self.add_own();
            set(libc::M_TRIM_THRESHOLD, 0);
            for anchor in &mut self.anchors {
                anchor.reserve_exact(GROWN_ANCHOR_BYTES);
                black_box(anchor).shrink_to(ANCHOR_BYTES);
            }
            set(libc::M_TRIM_THRESHOLD, kept_bytes);
        }
    }

    fn set(option: c_int, value: c_int) {
        // SAFETY: mallopt takes only numbers.
        unsafe { libc::mallopt(option, value) };
    }

    pub(super) fn trim() {
        lock(&ARENAS).trim_tops();
        // SAFETY: malloc_trim has no preconditions; it takes the locks it needs.
        unsafe { libc::malloc_trim(0) };
    }

    pub(super) fn limit(budget_bytes: u64) {
        let kept_bytes = (budget_bytes / 32).clamp(1 << 20, HEAP_BYTES as u64) as c_int;
        let mut arenas = lock(&ARENAS);
        arenas.kept_bytes = Some(kept_bytes);
        // Setting one threshold stops glibc from raising the other, so both are set.
        set(libc::M_TRIM_THRESHOLD, kept_bytes);
        set(libc::M_MMAP_THRESHOLD, (HEAP_BYTES / 2) as c_int);
    }

    pub(super) fn register() {
        thread_local! {
            static IS_REGISTERED: Cell<bool> = const { Cell::new(false) };
        }
        // An async thread must not wait for a trim. Its next call registers it.
        if !IS_REGISTERED.get()
            && let Ok(mut arenas) = ARENAS.try_lock()
        {
            arenas.add_own();
            IS_REGISTERED.set(true);
        }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        /// An upper bound of the resident bytes from the page at `address` on. Unmapped memory has none.
        fn resident_bytes(address: usize, bytes: usize) -> usize {
            // SAFETY: sysconf has no preconditions.
            let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
            let mut states = vec![0u8; bytes.div_ceil(page)];
            let start = std::ptr::without_provenance_mut(address / page * page);
            // SAFETY: `states` has a byte for each page, and the range itself is not accessed.
            unsafe { libc::mincore(start, bytes, states.as_mut_ptr()) };
            states.iter().filter(|state| **state & 1 == 1).count() * page
        }

        #[test]
        fn a_trim_returns_the_top_of_another_threads_arena() {
            // Less than both thresholds, so the block comes from the arena, and freeing it returns nothing.
            const BYTES: usize = 16 << 20;
            limit(1 << 30);
            let worker = std::thread::spawn(|| {
                register();
                let block = black_box(vec![1u8; BYTES]);
                block.as_ptr().addr()
            });
            let address = worker.join().unwrap();
            trim();
            let left = resident_bytes(address, BYTES);
            assert!(left < BYTES / 2, "{left} bytes are still resident");
        }

        #[test]
        fn threads_that_share_an_arena_share_its_anchor() {
            const THREADS: usize = 200;
            let arenas = Mutex::new(Arenas { kept_bytes: None, anchors: Vec::new() });
            for _ in 0..THREADS {
                std::thread::scope(|scope| scope.spawn(|| lock(&arenas).add_own()).join().unwrap());
            }
            assert!(lock(&arenas).anchors.len() < THREADS / 2);
        }
    }
}
