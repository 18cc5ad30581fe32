//! Bounds and counts the submissions of a wgpu device.
//!
//! macOS aborts command buffers that run too long, and wgpu does not report that. So each submission ends by advancing
//! a counter on the device, and every read compares the counter with the host's. The two never agree again after a
//! loss, because the lost work may have written weights or cached pages.

use std::{
    cell::Cell,
    sync::atomic::{AtomicU32, Ordering},
};

use cubecl::{bytes::Bytes, prelude::*, server::Handle};

/// The number of tasks after which CubeCL submits on its own.
pub(crate) const TASKS_MAX: usize = 32;
/// Launches per submission. With the counter's launch, they stay below [`TASKS_MAX`].
const LAUNCHES_MAX: usize = TASKS_MAX - 2;
/// Multiply-adds per submission, unless one tile of rows has more. A guess at 0.1 s of a slow integrated GPU.
const WORK_MAX: u64 = 1 << 34;

/// The contents of the open submission.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    launches: usize,
    work: u64,
}

pub(crate) struct Submissions {
    counter: Handle,
    expected: Cell<u32>,
    open: Cell<Load>,
    pub(crate) work_max: u64,
}

impl Submissions {
    pub(crate) fn new<R: Runtime>(client: &ComputeClient<R>) -> Self {
        // Counters start far apart, because a lost read returns whatever its staging buffer held before.
        static NEXT: AtomicU32 = AtomicU32::new(0x7F4A_7C15);
        let first = NEXT.fetch_add(0x9E37_79B9, Ordering::Relaxed);
        let counter = client.create(Bytes::from_bytes_vec(first.to_le_bytes().to_vec()));
        Self { counter, expected: Cell::new(first), open: Cell::default(), work_max: WORK_MAX }
    }

    /// Whether the open submission can take `work` more multiply-adds.
    pub(crate) fn admits(&self, work: u64) -> bool {
        let open = self.open.get();
        open.launches < LAUNCHES_MAX && (work == 0 || open.work + work <= self.work_max)
    }

    pub(crate) fn add(&self, launches: usize, work: u64) {
        self.open.update(|open| Load { launches: open.launches + launches, work: open.work + work });
    }

    /// Ends the open submission, if it has any launch. `is_dropped` injects a fault: the device does not count it.
    pub(crate) fn seal<R: Runtime>(&self, client: &ComputeClient<R>, is_dropped: bool) {
        let sealed = self.open.take();
        if sealed.launches == 0 {
            return;
        }
        self.expected.update(|count| count.wrapping_add(1));
        if !is_dropped {
            // SAFETY: the counter has one word.
            unsafe {
                let counter = ArrayArg::from_raw_parts(self.counter.clone(), 1);
                count_submission::launch_unchecked::<R>(client, CubeCount::new_1d(1), CubeDim::new_1d(1), counter);
            }
        }
    }

    /// The counter, and its value once all sealed submissions have run.
    pub(crate) fn counter(&self) -> (Handle, u32) {
        (self.counter.clone(), self.expected.get())
    }
}

#[cube(launch_unchecked)]
fn count_submission(counter: &mut Array<u32>) {
    let index = ABSOLUTE_POS;
    let count = counter[index];
    counter[index] = count + 1;
}
