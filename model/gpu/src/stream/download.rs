//! Downloads from a stream, through a bounded pool of pinned buffers.

use std::{
    ops::Deref,
    rc::Rc,
    sync::{Arc, Mutex},
};

use coel_kernels::routing::Values;
use coel_os::sync::lock;
use cudarc::driver::{
    result::{self, DriverError, event, stream},
    sys::{CUevent, CUevent_flags, CUstream},
};

use super::{
    Context, Pending, StreamError,
    pinned::{ALIGNMENT, Pinned},
};

/// The size of the pool.
const DOWNLOAD_BYTES_MAX: usize = 56 << 20;
/// Buffers have this size times a power of four, so that the smaller ones together take little of the pool.
const BUFFER_BYTES_MIN: usize = 160 << 10;

/// A point in a stream's work.
pub(super) struct Event {
    context: Context,
    raw: CUevent,
}

// SAFETY: the driver's handles work on any thread.
unsafe impl Send for Event {}

impl Event {
    pub(super) fn record(context: Context, stream: CUstream) -> Result<Self, DriverError> {
        let event = Self { context, raw: event::create(CUevent_flags::CU_EVENT_DISABLE_TIMING)? };
        // SAFETY: both handles are live.
        unsafe { event::record(event.raw, stream) }?;
        Ok(event)
    }

    pub(super) fn wait(self) -> Result<(), DriverError> {
        self.context.bind()?;
        // SAFETY: the event is live.
        unsafe { event::synchronize(self.raw) }
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        // SAFETY: the event is not used again, and the driver defers this until it has passed.
        _ = unsafe { event::destroy(self.raw) };
    }
}

type Idle = Arc<Mutex<Vec<Pinned>>>;

/// A buffer that returns to its pool when it is dropped. A copy may still write to it then, but precedes the next one
/// on their stream.
struct Lent {
    buffer: Option<Pinned>,
    idle: Idle,
}

impl Drop for Lent {
    fn drop(&mut self) {
        lock(&self.idle).extend(self.buffer.take());
    }
}

/// One range of a download that has ended.
struct Part {
    lent: Rc<Lent>,
    first: usize,
    words: usize,
}

impl Deref for Part {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        let buffer = self.lent.buffer.as_ref().expect("the buffer is still lent");
        // SAFETY: the download has ended, and no other gets the buffer while it is lent.
        bytemuck::cast_slice(unsafe { buffer.bytes(self.first, 4 * self.words) })
    }
}

#[derive(Default)]
pub(super) struct Downloads {
    idle: Idle,
    /// The size of all buffers, idle or lent.
    pinned_bytes: usize,
}

impl Downloads {
    /// Starts to download `ranges`, each an address and a number of words.
    pub(super) fn start(
        &mut self,
        context: Context,
        stream: CUstream,
        ranges: &[(u64, usize)],
    ) -> Result<Pending<Vec<Values>>, StreamError> {
        let padded = |words: usize| (4 * words).next_multiple_of(ALIGNMENT);
        let Some(mut lent) = self.lend(ranges.iter().map(|(_, words)| padded(*words)).sum()) else {
            return read_blocking(stream, ranges);
        };
        let buffer = lent.buffer.as_mut().expect("the buffer is still lent");
        let mut places = Vec::new();
        let mut first = 0;
        for &(address, words) in ranges {
            // SAFETY: the source is allocated, and the buffer is read only after the wait.
            unsafe { result::memcpy_dtoh_async(buffer.bytes_mut(first, 4 * words), address, stream) }?;
            places.push((first, words));
            first += padded(words);
        }
        let event = Event::record(context, stream)?;
        Ok(Box::new(move || {
            event.wait()?;
            let lent = Rc::new(lent);
            let part = |(first, words)| Box::new(Part { lent: lent.clone(), first, words }) as Values;
            Ok(places.into_iter().map(part).collect())
        }))
    }

    /// The smallest idle buffer that holds `bytes`, or a new one if the pool has room.
    fn lend(&mut self, bytes: usize) -> Option<Lent> {
        let mut idle = lock(&self.idle);
        idle.sort_by_key(Pinned::len);
        let buffer = match idle.iter().position(|buffer| buffer.len() >= bytes) {
            Some(index) => idle.remove(index),
            None => {
                let len = (0..).map(|power| BUFFER_BYTES_MIN << (2 * power)).find(|len| *len >= bytes)?;
                if self.pinned_bytes + len > DOWNLOAD_BYTES_MAX {
                    return None;
                }
                let buffer = Pinned::new(len).ok()?;
                self.pinned_bytes += len;
                buffer
            }
        };
        Some(Lent { buffer: Some(buffer), idle: self.idle.clone() })
    }
}

/// Downloads into ordinary memory, which blocks until the values have arrived.
fn read_blocking(stream: CUstream, ranges: &[(u64, usize)]) -> Result<Pending<Vec<Values>>, StreamError> {
    let mut parts = Vec::new();
    for &(address, words) in ranges {
        let mut values = vec![0f32; words];
        // SAFETY: the source is allocated, and the values are used only after the wait.
        unsafe {
            result::memcpy_dtoh_async(&mut values, address, stream)?;
            stream::synchronize(stream)?;
        }
        parts.push(values);
    }
    Ok(Box::new(move || Ok(parts.into_iter().map(|values| Box::new(values) as Values).collect())))
}
