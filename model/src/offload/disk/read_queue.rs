//! Decides which piece of which load is read next. Does no I/O.
//!
//! Urgent loads go before prefetches, and each kind in FIFO order. A read in flight cannot be overtaken, so prefetches
//! may take only part of the bytes in flight and of the threads. A load ends only when none of its pieces is in flight.

use std::collections::{HashMap, VecDeque};

use coel_weights::memory::ReadError;

use super::{disk_cache::LoadId, piece::Piece};

/// No prefetch starts while this many bytes are in flight. An NVMe drive needs several MB for its full rate.
const PREFETCH_BYTES: u64 = 8 << 20;
/// No read starts while this many bytes are in flight. More would only delay the first expert's arrival.
const IN_FLIGHT_BYTES: u64 = 16 << 20;

/// One piece of a load.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) load: LoadId,
    /// The offset in the load's buffer.
    pub(super) at: usize,
    pub(super) piece: Piece,
}

struct Progress {
    /// Pieces that are queued or in flight.
    unfinished: usize,
    bytes: u64,
    /// The first reason why the buffer will not be filled.
    error: Option<ReadError>,
}

#[derive(Default)]
pub(super) struct ReadQueue {
    threads: usize,
    urgent: VecDeque<Task>,
    prefetches: VecDeque<Task>,
    loads: HashMap<LoadId, Progress>,
    reads_in_flight: usize,
    bytes_in_flight: u64,
}

impl ReadQueue {
    pub(super) fn new(threads: usize) -> Self {
        Self { threads, ..Self::default() }
    }

    /// Queues a load of at least one piece. Each comes with its offset in the buffer.
    pub(super) fn push(&mut self, load: LoadId, pieces: Vec<(usize, Piece)>, urgent: bool) {
        self.loads.insert(load, Progress { unfinished: pieces.len(), bytes: 0, error: None });
        let tasks = if urgent { &mut self.urgent } else { &mut self.prefetches };
        tasks.extend(pieces.into_iter().map(|(at, piece)| Task { load, at, piece }));
    }

    pub(super) fn can_start(&self) -> bool {
        if !self.urgent.is_empty() {
            return self.reads_in_flight < self.threads && self.bytes_in_flight < IN_FLIGHT_BYTES;
        }
        let threads = self.threads - self.threads / 8;
        !self.prefetches.is_empty() && self.reads_in_flight < threads && self.bytes_in_flight < PREFETCH_BYTES
    }

    /// Takes the next piece, if one may start. The caller must [finish](Self::finish) it.
    pub(super) fn start(&mut self) -> Option<Task> {
        if !self.can_start() {
            return None;
        }
        let task = self.urgent.pop_front().or_else(|| self.prefetches.pop_front())?;
        self.reads_in_flight += 1;
        self.bytes_in_flight += task.piece.bytes;
        Some(task)
    }

    /// Records the end of a read. If that ends its load, returns the load's bytes or its first error.
    pub(super) fn finish(&mut self, task: &Task, result: Result<u64, ReadError>) -> Option<Result<u64, ReadError>> {
        self.reads_in_flight -= 1;
        self.bytes_in_flight -= task.piece.bytes;
        let progress = self.loads.get_mut(&task.load)?;
        progress.unfinished -= 1;
        match result {
            Ok(bytes) => progress.bytes += bytes,
            Err(error) => {
                progress.error.get_or_insert(error);
                self.drop_queued(task.load);
            }
        }
        self.end(task.load)
    }

    /// Makes the queued pieces of a prefetch urgent.
    pub(super) fn prioritize(&mut self, load: LoadId) {
        // The pieces of a load are adjacent.
        let Some(first) = self.prefetches.iter().position(|task| task.load == load) else { return };
        let count = self.prefetches.range(first..).take_while(|task| task.load == load).count();
        self.urgent.extend(self.prefetches.drain(first..first + count));
    }

    /// Cancels the queued pieces of a load, and returns whether that ended it. A load without any completes as usual.
    pub(super) fn abandon(&mut self, load: LoadId) -> bool {
        self.drop_queued(load);
        self.end(load).is_some()
    }

    fn drop_queued(&mut self, load: LoadId) {
        let Some(progress) = self.loads.get_mut(&load) else { return };
        for tasks in [&mut self.urgent, &mut self.prefetches] {
            let before = tasks.len();
            tasks.retain(|task| task.load != load);
            if tasks.len() < before {
                progress.unfinished -= before - tasks.len();
                progress.error.get_or_insert(ReadError::Abandoned);
            }
        }
    }

    /// Removes a load that has no unfinished piece, and returns its result.
    fn end(&mut self, load: LoadId) -> Option<Result<u64, ReadError>> {
        if self.loads.get(&load)?.unfinished > 0 {
            return None;
        }
        self.loads.remove(&load).map(|progress| progress.error.map_or(Ok(progress.bytes), Err))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::{super::emulated::EmulatedDisk, *};
    use crate::serve::options::EngineSettings;

    /// Queues an expert of three runs of `bytes`.
    fn push(queue: &mut ReadQueue, load: u64, bytes: u64, urgent: bool) {
        let piece = |run: usize| (run << 20, Piece { file: "weights".into(), offset: 0, bytes });
        queue.push(LoadId(load), (0..3).map(piece).collect(), urgent);
    }

    fn start_all(queue: &mut ReadQueue) -> Vec<Task> {
        std::iter::from_fn(|| queue.start()).collect()
    }

    #[test]
    fn a_needed_expert_starts_whole_while_prefetches_wait() {
        for bytes in [4096, 600_000] {
            let mut queue = ReadQueue::new(EngineSettings::default().readers);
            (0..50).for_each(|load| push(&mut queue, load, bytes, false));
            start_all(&mut queue);
            queue.prioritize(LoadId(40));
            let started: Vec<_> = start_all(&mut queue).iter().map(|task| task.load).collect();
            assert_eq!(started, [LoadId(40); 3]);
        }
    }

    #[test]
    fn sustained_reads_saturate_a_disk_that_needs_8_mb_in_flight() {
        for (bytes, urgent) in [(300_000, true), (600_000, true), (1 << 20, true), (600_000, false)] {
            let disk = EmulatedDisk::parse("2000000000/4000").unwrap();
            let mut queue = ReadQueue::new(EngineSettings::default().readers);
            (0..1000).for_each(|load| push(&mut queue, load, bytes, urgent));
            let start = Instant::now();
            let mut now = start; // simulated
            let mut in_flight: VecDeque<(Instant, Task)> = VecDeque::new();
            loop {
                in_flight.extend(start_all(&mut queue).into_iter().map(|task| (disk.schedule(bytes, now), task)));
                let Some((end, task)) = in_flight.pop_front() else { break };
                now = end;
                queue.finish(&task, Ok(bytes));
            }
            assert!(queue.loads.is_empty());
            let share = (3000 * bytes) as f64 / (now - start).as_secs_f64() / 2e9;
            assert!(share > 0.95, "pieces of {bytes} bytes reach {share} of the rate");
        }
    }

    #[test]
    fn a_failed_or_cancelled_load_ends_with_its_last_read() {
        let mut queue = ReadQueue::new(2);
        (0..3).for_each(|load| push(&mut queue, load, 10, true));
        let error = ReadError::Io { file: "weights".into(), why: "bad sector".into() };
        let tasks = start_all(&mut queue);
        assert_eq!(queue.finish(&tasks[0], Err(error.clone())), None);
        assert_eq!(queue.finish(&tasks[1], Ok(10)), Some(Err(error)));

        let tasks = start_all(&mut queue);
        assert!(!queue.abandon(LoadId(1)), "its buffer is being written");
        assert!(queue.abandon(LoadId(2)));
        assert_eq!(queue.finish(&tasks[0], Ok(10)), None);
        assert_eq!(queue.finish(&tasks[1], Ok(10)), Some(Err(ReadError::Abandoned)));
        assert!(queue.loads.is_empty() && !queue.can_start());
    }
}
