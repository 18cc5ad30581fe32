//! The memory of outgoing frames, used again and again.
//!
//! Owns the process's spare buffers. A buffer is free again once the frame that was written to it has been dropped, wherever that happens.
//! The invariant: few are kept, and none for the large frames of a prompt. It does not know what frames say.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use bytes::{BufMut, BytesMut};
use coel_gossip::Frame;
use coel_store::cbor;
use serde::Serialize;

/// Buffers that are kept: two batches, each with a frame for eight hosts.
const KEPT_MAX: usize = 16;
/// The largest that is kept. Computing the rows of a larger frame takes thousands of times as long as an allocation.
const KEPT_BYTES_MAX: usize = 256 << 10;
/// Room for the usual header.
const HEADER_BYTES: usize = 64;

/// The one that was used last comes first.
static SPARE: Mutex<VecDeque<BytesMut>> = Mutex::new(VecDeque::new());

/// A frame of this header, and of the payload that `write` appends: as a rule no more than `payload_bytes`.
pub(super) fn frame(header: &impl Serialize, payload_bytes: usize, write: impl FnOnce(&mut BytesMut)) -> Frame {
    let spare = || SPARE.lock().unwrap_or_else(PoisonError::into_inner);
    let bytes = HEADER_BYTES + payload_bytes;
    let free = {
        let mut spare = spare();
        spare.iter_mut().position(|buffer| buffer.try_reclaim(bytes)).and_then(|index| spare.remove(index))
    };
    let mut buffer = free.unwrap_or_else(|| BytesMut::with_capacity(bytes.next_power_of_two()));
    cbor::to_writer((&mut buffer).writer(), header).expect("headers are plain data");
    let header_bytes = buffer.len();
    write(&mut buffer);
    let is_kept = buffer.capacity() <= KEPT_BYTES_MAX;
    let mut payload = buffer.split().freeze();
    if is_kept {
        let mut spare = spare();
        spare.truncate(KEPT_MAX - 1);
        spare.push_front(buffer);
    }
    Frame { header: payload.split_to(header_bytes), payload }
}
