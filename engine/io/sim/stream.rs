//! The methods of a simulated [`Stream`] that are built on its other methods.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use super::net::Stream;

impl Stream {
    /// Like [`Stream::accept_tls`].
    pub async fn accept_cluster_tls(self, config: Arc<rustls::ServerConfig>) -> io::Result<Stream> {
        self.accept_tls(config).await
    }

    /// Reads into `buf`, and then into `overflow` if `buf` is full and more bytes are available. Returns the total
    /// number of bytes read.
    pub fn poll_read_vectored(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
        overflow: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.poll_read(cx, buf))?;
        if count == buf.len()
            && !overflow.is_empty()
            && let Poll::Ready(more) = self.poll_read(cx, overflow)?
        {
            return Poll::Ready(Ok(count + more));
        }
        Poll::Ready(Ok(count))
    }

    /// Writes some bytes from consecutive slices, none of which may be empty. Returns the number of bytes written.
    pub fn poll_write_vectored(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut written = 0;
        for slice in slices {
            let count = match self.poll_write(cx, slice) {
                Poll::Ready(Ok(count)) => count,
                // The next write reports the error again.
                _ if written > 0 => break,
                blocked_or_failed => return blocked_or_failed,
            };
            written += count;
            if count < slice.len() {
                break;
            }
        }
        Poll::Ready(Ok(written))
    }
}
