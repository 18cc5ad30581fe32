//! Page-aligned buffers that weights are read into.
//!
//! A [`Buffer`] is an anonymous mapping, and [`Buffers`] is a pool of them. Invariant: the pool's lent and free buffers
//! together stay within its budget. Huge pages are requested, because weights are read sequentially.

use std::io;

use coel_os::mapping::Pages;

/// Alignment of buffers and of direct reads, in bytes. It is a multiple of every disk's block size, and the page size
/// of most machines.
pub const PAGE: usize = 4096;

/// An anonymous mapping of whole pages.
#[derive(Debug)]
pub struct Buffer(Pages);

impl Buffer {
    /// Allocates `bytes` zeros, which take no memory until written. Dropping the buffer on any thread returns all of it
    /// to the OS, whereas an allocator's arenas would retain it.
    pub fn new(bytes: usize) -> io::Result<Self> {
        Pages::new(bytes).map(Self)
    }

    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        self.0.as_slice()
    }

    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        self.0.as_mut_slice()
    }

    /// Size in bytes.
    pub fn bytes(&self) -> u64 {
        self.as_slice().len() as u64
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        self.as_mut_slice()
    }
}

/// A pool of buffers.
#[derive(Debug)]
pub struct Buffers {
    budget: u64,
    lent: u64,
    free: Vec<Buffer>,
}

impl Buffers {
    /// A pool whose lent and free buffers total at most `budget` bytes.
    pub fn new(budget: u64) -> Self {
        Self { budget, lent: 0, free: Vec::new() }
    }

    /// Lends a buffer of exactly `bytes`. The caller must keep the total of lent buffers within the budget.
    pub fn lend(&mut self, bytes: u64) -> io::Result<Buffer> {
        debug_assert!(self.lent + bytes <= self.budget, "the caller keeps within the budget");
        let nearest = (0..self.free.len()).rev().min_by_key(|index| self.free[*index].bytes().abs_diff(bytes));
        let nearest = nearest.map(|index| self.free.swap_remove(index));
        self.lent += bytes;
        self.shrink();
        // Reading into new pages takes four times the CPU time, and one file's experts come in several sizes.
        let reused = nearest.and_then(|mut buffer| buffer.0.resize(bytes as usize).then_some(buffer));
        match reused {
            Some(buffer) => Ok(buffer),
            None => Buffer::new(bytes as usize).inspect_err(|_| self.lent -= bytes),
        }
    }

    /// Takes back a lent buffer.
    pub fn take_back(&mut self, buffer: Buffer) {
        self.lent -= buffer.bytes();
        self.free.push(buffer);
        self.shrink();
    }

    /// Changes the budget. Excess free buffers are released now, and lent ones when they are returned.
    pub fn set_budget(&mut self, budget: u64) {
        self.budget = budget;
        self.shrink();
    }

    fn shrink(&mut self) {
        let mut spare: u64 = self.free.iter().map(Buffer::bytes).sum();
        while self.lent + spare > self.budget {
            let Some(buffer) = self.free.pop() else { break };
            spare -= buffer.bytes();
        }
    }

    /// Bytes lent and free.
    pub fn bytes(&self) -> u64 {
        self.lent + self.free.iter().map(Buffer::bytes).sum::<u64>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = PAGE as u64;

    #[test]
    fn lent_and_free_stay_within_the_budget() {
        let mut buffers = Buffers::new(4 * BYTES);
        let small: Vec<_> = (0..4).map(|_| buffers.lend(BYTES).unwrap()).collect();
        assert_eq!(buffers.lent, 4 * BYTES);
        for buffer in small {
            buffers.take_back(buffer);
        }
        assert_eq!((buffers.lent, buffers.free.len()), (0, 4));
        let large = buffers.lend(3 * BYTES).unwrap();
        assert_eq!((large.bytes(), buffers.free.len()), (3 * BYTES, 1), "it replaces three small buffers");
        buffers.take_back(large);
        assert_eq!(buffers.free.len(), 2);
    }

    #[test]
    fn a_smaller_budget_gives_memory_back() {
        let mut buffers = Buffers::new(3 * BYTES);
        let [a, b, c] = [0; 3].map(|_| buffers.lend(BYTES).unwrap());
        buffers.take_back(a);
        buffers.set_budget(BYTES);
        assert_eq!((buffers.bytes(), buffers.free.len()), (2 * BYTES, 0), "lent buffers are not reclaimed");
        buffers.take_back(b);
        assert_eq!(buffers.bytes(), BYTES, "a buffer over the budget is released on return");
        buffers.take_back(c);
        assert_eq!((buffers.bytes(), buffers.free.len()), (BYTES, 1));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn buffers_of_two_sizes_are_reused_within_the_budget() {
        const BUDGET: u64 = 1000 * BYTES;
        let mut buffers = Buffers::new(BUDGET);
        let mut cached = std::collections::VecDeque::new();
        let mut random = 1u32;
        let mut mapped = 0;
        for miss in 0..2100 {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let bytes = if random < 1 << 31 { 26 * BYTES } else { 30 * BYTES };
            while buffers.lent + bytes > BUDGET {
                buffers.take_back(cached.pop_front().unwrap());
            }
            let mut buffer = buffers.lend(bytes).unwrap();
            assert!(buffer.bytes() == bytes && buffers.bytes() <= BUDGET);
            mapped += u32::from(miss >= 100 && buffer.as_slice()[0] == 0);
            buffer.as_mut_slice().fill(1);
            cached.push_back(buffer);
        }
        assert!(mapped < 100, "{mapped} of 2000 misses mapped a new buffer");
    }

    #[test]
    fn a_returned_buffer_is_reused() {
        let mut buffers = Buffers::new(2 * BYTES);
        let mut buffer = buffers.lend(BYTES).unwrap();
        buffer.as_mut_slice()[7] = 9;
        buffers.take_back(buffer);
        assert_eq!(buffers.lend(BYTES).unwrap().as_slice()[7], 9, "the same memory");
    }
}
