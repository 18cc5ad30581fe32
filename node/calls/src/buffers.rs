//! A process-wide buffer pool for outgoing frames.
//!
//! A buffer can be reused once the frame written to it has been dropped, on any thread. The pool is small, and does not
//! keep the large buffers of prefill frames.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::{BufMut, BytesMut};
use coel_gossip::Frame;
use coel_os::sync::lock;
use coel_store::cbor;
use serde::Serialize;

/// Pool size: two batches, each with one frame for each of eight hosts.
const POOL_BUFFERS_MAX: usize = 16;
/// The largest buffer that is pooled. Pooling larger ones gains nothing, because computing their rows takes thousands
/// of times as long as an allocation.
const POOLED_BYTES_MAX: usize = 256 << 10;
/// Capacity reserved for a typical header.
const HEADER_BYTES: usize = 64;

/// Most recently used first.
static POOL: Mutex<VecDeque<BytesMut>> = Mutex::new(VecDeque::new());

/// Builds a frame from `header` and the payload that `write` appends. `payload_bytes` is a capacity hint.
pub(crate) fn frame(header: &impl Serialize, payload_bytes: usize, write: impl FnOnce(&mut BytesMut)) -> Frame {
    let lock_pool = || lock(&POOL);
    let bytes = HEADER_BYTES + payload_bytes;
    let free = {
        let mut pool = lock_pool();
        pool.iter_mut().position(|buffer| buffer.try_reclaim(bytes)).and_then(|index| pool.remove(index))
    };
    let mut buffer = free.unwrap_or_else(|| BytesMut::with_capacity(bytes.next_power_of_two()));
    cbor::to_writer((&mut buffer).writer(), header).expect("headers are plain data");
    let header_bytes = buffer.len();
    write(&mut buffer);
    let is_kept = buffer.capacity() <= POOLED_BYTES_MAX;
    let mut payload = buffer.split().freeze();
    if is_kept {
        let mut pool = lock_pool();
        pool.truncate(POOL_BUFFERS_MAX - 1);
        pool.push_front(buffer);
    }
    Frame { header: payload.split_to(header_bytes), payload }
}
