//! Joins buffers on the device, so that the routes of all layers reach the host in one copy.

use coel_kernels::routing::{PendingRead, Values};
use cubecl::Runtime;

use crate::{
    device::memory::{self, PARTS},
    launch::{PartsArg, launch},
    queue::{Queue, Words, cubes},
};

/// The largest buffer that is joined with others. A larger one, such as a row of logits, is downloaded separately.
const SMALL_WORDS_MAX: usize = 1 << 14;

/// The words of all `parts`, in order.
pub(super) fn join<R: Runtime>(queue: &Queue<R>, parts: &[Words]) -> Words {
    let out = queue.empty(parts.iter().map(Words::len).sum());
    let mut offset = 0u32;
    for chunk in parts.chunks(PARTS) {
        // The kernel always binds `PARTS` buffers. A short chunk repeats its buffers, with a length of 0.
        let buffers = chunk.iter().cycle().take(PARTS).map(Words::arg);
        let lengths = || (0..PARTS).map(|index| chunk.get(index).map_or(0, Words::len) as u32);
        let bound = PartsArg { words: buffers.collect(), counts: lengths().collect() };
        let longest = lengths().max().unwrap_or(0) as usize;
        let count = cubes(longest.div_ceil(memory::THREADS));
        // SAFETY: `out` has room for all parts, and buffers that only fill unused bindings are not read.
        unsafe { launch!(memory::join::Join, queue, count, memory::THREADS, [bound, out.arg(), offset]) };
        offset += lengths().sum::<u32>();
    }
    out
}

/// Like [`Queue::read`], with at most two downloads for the small buffers.
pub(super) fn read<R: Runtime>(queue: &Queue<R>, all: Vec<Words>) -> PendingRead {
    let (small, mut large): (Vec<_>, Vec<_>) = all.iter().cloned().partition(|words| words.len() <= SMALL_WORDS_MAX);
    if small.len() <= 2 {
        return queue.read(all);
    }
    large.push(join(queue, &small));
    let pending = queue.read(large);
    let lengths = Vec::from_iter(all.iter().map(Words::len));
    Box::new(move || {
        let mut downloaded = pending().into_iter();
        let joined = downloaded.next_back().expect("the joined buffer was read");
        // Restore the order of `all`, cutting the small buffers out of the joined one.
        let mut end = 0;
        let values = lengths.into_iter().map(|length| -> Values {
            if length > SMALL_WORDS_MAX {
                return downloaded.next().expect("every large buffer was read");
            }
            end += length;
            Box::new(joined[end - length..end].to_vec())
        });
        values.collect()
    })
}
