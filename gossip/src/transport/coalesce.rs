//! Coalesces the multiplexer's writes, so that a bulk transfer takes few system calls.
//!
//! Yamux flushes after every frame, and its frames have at most 16 KiB. A full frame is usually followed by another, so
//! that flush is put off by one poll. Any other flush happens at once.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::io::BufWriter;
use futures::{AsyncRead, AsyncWrite};

const FULL_FRAME_BYTES: usize = 16 << 10;
/// Twelve full frames with their headers, which is all that one stream queues.
pub(crate) const JOINED_BYTES: usize = 12 * (FULL_FRAME_BYTES + 12);

pub(crate) struct Coalesced<S> {
    io: BufWriter<S>,
    expects_more: bool,
}

impl<S: AsyncWrite> Coalesced<S> {
    pub fn new(io: S) -> Self {
        Self { io: BufWriter::with_capacity(JOINED_BYTES, io), expects_more: false }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Coalesced<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_read(cx, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalesced<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.io).poll_write(cx, bytes))?;
        self.expects_more = written >= FULL_FRAME_BYTES;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.expects_more) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_close(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::{AsyncWriteExt, FutureExt};

    use super::*;

    #[tokio::test]
    async fn full_frames_are_coalesced_and_short_ones_flushed() {
        let mut stream = Coalesced::new(Vec::new());
        let sent = [FULL_FRAME_BYTES, FULL_FRAME_BYTES, 5, 7].map(|bytes| {
            stream.write_all(&vec![1; bytes]).now_or_never().unwrap().unwrap();
            let _ = stream.flush().now_or_never();
            std::mem::take(stream.io.get_mut()).len()
        });
        assert_eq!(sent, [0, 0, 2 * FULL_FRAME_BYTES + 5, 7]);
        stream.write_all(&[1; FULL_FRAME_BYTES]).await.unwrap();
        stream.flush().await.unwrap();
        assert_eq!(stream.io.get_ref().len(), FULL_FRAME_BYTES, "a last full frame is still flushed");
    }
}
