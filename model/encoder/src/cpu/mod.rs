//! The encoder's loops, on the SIMD vectors, thread pool and integer kernels of `coel-kernels`.
//!
//! Each lane of a vector belongs to one row (see `strips`), and no operation combines lanes. A row is therefore a fixed
//! sequence of scalar IEEE operations, whatever its neighbours, its thread and the instruction set.

// Loops over lanes and tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::sync::Mutex;

use coel_kernels::cpu::{lanes::LANES, threads::Pool};
use coel_os::sync::lock;
use coel_weights::isa::Isa;

pub(crate) use self::{
    attention::Attention,
    elementwise::{activate, add, normalize, rotate},
    matmul::{Finish, matmul},
    simd::{Line, Simd},
    strips::Strips,
};

mod attention;
mod elementwise;
mod matmul;
mod simd;
mod strips;
mod tiles;

/// Strips that are multiplied together.
const GROUP: usize = 3;
pub(crate) const GROUP_ROWS: usize = GROUP * LANES;
/// The most rows that go through a block at a time. They share the cost of reading and widening its weights.
pub(crate) const CHUNK_ROWS: usize = 8 * GROUP_ROWS;

/// The threads and the instruction set that an encoder runs on.
pub struct Cpu {
    pub(crate) simd: Simd,
    pool: Pool,
    /// A small buffer for each thread.
    scratch: Vec<Mutex<Vec<Line>>>,
}

impl Cpu {
    /// `threads` includes the calling thread. 0 means one per core available to the process.
    pub fn new(threads: usize) -> Self {
        Self::with_isa(Isa::best(), threads)
    }

    pub(crate) fn with_isa(isa: Isa, threads: usize) -> Self {
        let pool = Pool::new(threads);
        let lines = matmul::SCRATCH_LINES.max(attention::SCRATCH_LINES);
        let scratch = (0..pool.threads()).map(|_| Mutex::new(vec![Line::ZERO; lines])).collect();
        Self { simd: Simd::new(isa), pool, scratch }
    }

    fn threads(&self) -> usize {
        self.pool.threads()
    }

    /// Calls `task` for every item in parallel, with its thread's buffer.
    pub(crate) fn each<T: Send>(&mut self, items: impl IntoIterator<Item = T>, task: impl Fn(T, &mut [Line]) + Sync) {
        let items: Vec<_> = items.into_iter().map(|item| Mutex::new(Some(item))).collect();
        self.pool.each(items.len(), 1, |worker, index| {
            let item = items[index].lock().ok().and_then(|mut item| item.take()).expect("each item is taken once");
            task(item, &mut lock(&self.scratch[worker]));
        });
    }
}
