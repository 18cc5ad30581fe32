//! Exposes the frame decoder to fuzzers, over a byte slice.

use futures::FutureExt;
use futures::io::Cursor;

use crate::transport::frame::Framed;

/// Counts the valid frames of at most `frame_bytes_max` bytes at the start of `bytes`.
pub fn frames(bytes: &[u8], frame_bytes_max: u32) -> usize {
    let mut framed = Framed::new(Cursor::new(bytes.to_vec()), frame_bytes_max);
    let mut count = 0;
    // In-memory reads are always ready.
    while let Some(Ok(Some(_))) = framed.recv().now_or_never() {
        count += 1;
    }
    count
}
