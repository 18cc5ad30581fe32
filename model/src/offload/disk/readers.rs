//! Threads that read experts from disk.
//!
//! Each thread makes blocking reads of one piece at a time, in the order that the [`ReadQueue`] decides. A cancelled
//! load is returned unread, or stops partway. Every load is returned exactly once with its buffer, however it ends. The
//! queue is bounded, because each load holds a buffer. The thread that ends a load also checks its bytes. This module
//! does not decide which experts to read.

use std::{
    collections::HashMap,
    ptr, slice,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread::{self, JoinHandle},
};

use coel_os::sync::lock;
use tokio::sync::mpsc;

use coel_weights::memory::{Buffer, ReadError};

use super::{
    disk_cache::LoadId,
    piece::{Piece, STACK_BYTES},
    read_plan::ReadPlan,
    read_queue::{ReadQueue, Task},
};

/// Default reader threads. They keep 8 MiB in flight even if each read has only 256 KiB.
pub(crate) const READERS: usize = 32;

/// Reads a piece into its part of a buffer, and returns its bytes.
pub(super) type ReadPiece = fn(&Piece, &mut [u8]) -> Result<u64, ReadError>;

/// An expert to read, and the buffer to read it into.
pub(super) struct Load {
    pub(super) id: LoadId,
    pub(super) plan: Arc<ReadPlan>,
    pub(super) buffer: Buffer,
}

/// A load that has ended.
pub(super) struct Loaded {
    pub(super) id: LoadId,
    pub(super) buffer: Buffer,
    /// Bytes read, or why the buffer does not hold the expert.
    pub(super) result: Result<u64, ReadError>,
}

/// A pool of reader threads, which are joined on drop.
pub(super) struct Readers {
    pool: Arc<Pool>,
    threads: Vec<JoinHandle<()>>,
}

struct Pool {
    read: ReadPiece,
    state: Mutex<State>,
    changed: Condvar,
    done: mpsc::UnboundedSender<Loaded>,
}

struct State {
    queue: ReadQueue,
    /// The loads in `queue`, each with its buffer's address. A buffer is accessed only through that address, and stays
    /// here until no piece of its load is in flight.
    loads: HashMap<LoadId, (Load, usize)>,
    closed: bool,
}

impl Pool {
    /// Locks the state. No critical section can panic midway, so a poisoned state is still consistent.
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn run(&self) {
        while let Some((task, address)) = self.wait_for_task() {
            let start = ptr::with_exposed_provenance_mut::<u8>(address + task.at);
            // SAFETY: the pieces of a plan are disjoint, `Readers::read` checked that the buffer holds them, and the
            // queue hands out each once. The buffer stays mapped and unused in `loads` until `finish` below.
            let into = unsafe { slice::from_raw_parts_mut(start, task.piece.buffer_bytes()) };
            let result = (self.read)(&task.piece, into);
            self.finish(&task, result);
        }
    }

    /// The next piece and the address of its load's buffer, or `None` once the pool is closed.
    fn wait_for_task(&self) -> Option<(Task, usize)> {
        let mut state = self.state();
        while !state.closed {
            if let Some(task) = state.queue.start() {
                // Readers wake one another, so the compute thread pays for one wake-up per load.
                if state.queue.can_start() {
                    self.changed.notify_one();
                }
                let (_, address) = state.loads[&task.load];
                return Some((task, address));
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        None
    }

    fn finish(&self, task: &Task, result: Result<u64, ReadError>) {
        let mut state = self.state();
        let Some(result) = state.queue.finish(task, result) else { return };
        let Some((load, _)) = state.loads.remove(&task.load) else { return };
        // The check may hash the whole buffer, so another thread takes the next piece.
        if state.queue.can_start() {
            self.changed.notify_one();
        }
        drop(state);
        let result = result.and_then(|bytes| load.plan.check(&load.buffer).map(|()| bytes));
        self.deliver(load, result);
    }

    fn deliver(&self, load: Load, result: Result<u64, ReadError>) {
        // This fails only while the driver is being dropped.
        let _ = self.done.send(Loaded { id: load.id, buffer: load.buffer, result });
    }
}

impl Readers {
    /// Starts `threads` threads, at least one. Finished loads arrive on the returned channel.
    pub(super) fn start(threads: usize, read: ReadPiece) -> std::io::Result<(Self, mpsc::UnboundedReceiver<Loaded>)> {
        let threads = threads.max(1);
        // Bounded in practice, since each load holds a buffer.
        let (done, loaded) = mpsc::unbounded_channel();
        let state = State { queue: ReadQueue::new(threads), loads: HashMap::new(), closed: false };
        let pool = Arc::new(Pool { read, state: Mutex::new(state), changed: Condvar::new(), done });
        let mut readers = Self { pool: pool.clone(), threads: Vec::new() };
        for index in 0..threads {
            let pool = pool.clone();
            let thread = thread::Builder::new().name(format!("coel-read-{index}")).stack_size(STACK_BYTES);
            readers.threads.push(thread.spawn(move || pool.run())?);
        }
        Ok((readers, loaded))
    }

    /// Queues a load.
    pub(super) fn read(&self, mut load: Load, urgent: bool) {
        assert!(load.buffer.bytes() >= load.plan.buffer_bytes(), "the buffer is too small for its plan");
        let pieces = load.plan.pieces();
        if pieces.is_empty() {
            return self.pool.deliver(load, Ok(0));
        }
        let address = load.buffer.as_mut_slice().as_mut_ptr().expose_provenance();
        let mut state = self.pool.state();
        assert!(!state.loads.contains_key(&load.id), "the load is already queued");
        state.queue.push(load.id, pieces, urgent);
        state.loads.insert(load.id, (load, address));
        drop(state);
        self.pool.changed.notify_one();
    }

    /// Makes the unread pieces of a prefetch urgent.
    pub(super) fn prioritize(&self, id: LoadId) {
        self.pool.state().queue.prioritize(id);
        self.pool.changed.notify_one();
    }

    /// Cancels a load. Returns it if none of it is in flight. Otherwise it arrives on the channel, possibly
    /// only partly read.
    pub(super) fn abandon(&self, id: LoadId) -> Option<Load> {
        let mut state = self.pool.state();
        if state.queue.abandon(id) { state.loads.remove(&id).map(|(load, _)| load) } else { None }
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.pool.state().closed = true;
        self.pool.changed.notify_all();
        for thread in self.threads.drain(..) {
            // The panic hook has already reported any panic.
            let _ = thread.join();
        }
    }
}
