//! Detects connections that have gone silent, since a broken network path produces no error.
//!
//! `WatchedSocket` increments a counter once per second while it waits, and resets the counter
//! whenever bytes arrive. When the counter reaches `QUIET_CHECKS_MAX`, the pending read or write
//! fails. A healthy but idle peer never gets that far, because it acknowledges HTTP/2 pings.
//!
//! hyper's own keepalive timeout is not enough. It treats only the ping's acknowledgment as a sign
//! of life, and on a slow path that acknowledgment is queued behind a lot of data. This module
//! treats any received byte as a sign of life.
//!
//! Watching reads is not enough either. On a broken path, a busy link quickly fills the send
//! buffer, and h2 stops reading while its ping waits for space there. A blocked write therefore
//! *reads ahead* into a buffer of our own, and fails if nothing arrives.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::STREAM_WINDOW;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A peer is considered silent after this many checks without a byte, which takes 5 to 6 s. By then
/// it has had 3 s to acknowledge a ping.
///
/// A peer that is only receiving sends nothing until it has a complete batch, so a busy link needs
/// a bandwidth of about 70 KB/s.
const QUIET_CHECKS_MAX: u8 = 6;
/// Maximum number of bytes to read ahead. Flow control stops a link's peer before it sends this
/// much. Any further bytes stay in the socket and do not count as a sign of life.
const READ_AHEAD_BYTES_MAX: usize = 2 * STREAM_WINDOW as usize;
const READ_AHEAD_CHUNK_BYTES: usize = 8 * 1024;

type Polled<T> = Poll<io::Result<T>>;

/// A socket whose pending reads and writes fail with `TimedOut` once the peer goes silent. Reads
/// and writes must come from the same task.
///
/// It counts periodic checks instead of measuring time. Reads therefore need no clock, and a pause
/// of this process counts as a single check.
pub(super) struct WatchedSocket<S> {
    socket: S,
    /// Bytes received during a blocked write. Reads return these first.
    read_ahead: BytesMut,
    checks: Interval,
    quiet_checks: u8,
}

fn start_checks() -> Interval {
    let mut checks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    checks
}

impl<S: AsyncRead + Unpin> WatchedSocket<S> {
    /// Wraps `socket` and starts the timer on the current runtime.
    pub fn new(socket: S) -> Self {
        Self {
            socket,
            read_ahead: BytesMut::new(),
            checks: start_checks(),
            quiet_checks: 0,
        }
    }

    /// Returns the inner socket. Reading from it directly could skip bytes that were read ahead.
    pub fn get_mut(&mut self) -> &mut S {
        &mut self.socket
    }

    /// Resets the count and restarts the timer on the current runtime.
    pub fn restart(&mut self) {
        self.checks = start_checks();
        self.quiet_checks = 0;
    }

    /// Resolves to an error once the peer has been silent for too long.
    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        while self.quiet_checks < QUIET_CHECKS_MAX {
            ready!(self.checks.poll_tick(cx));
            self.quiet_checks += 1;
        }
        let reason = "the peer did not respond to a ping";
        Poll::Ready(io::Error::new(ErrorKind::TimedOut, reason))
    }

    /// Buffers any bytes that have arrived. Errors are returned immediately, but EOF is left for
    /// the next read to report.
    fn fill_read_ahead(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut chunk = [0; READ_AHEAD_CHUNK_BYTES];
        while self.read_ahead.len() < READ_AHEAD_BYTES_MAX {
            let mut buf = ReadBuf::new(&mut chunk);
            let polled = Pin::new(&mut self.socket).poll_read(cx, &mut buf)?;
            if polled.is_pending() || buf.filled().is_empty() {
                break;
            }
            self.read_ahead.extend_from_slice(buf.filled());
            self.quiet_checks = 0;
            // A pending read may be waiting for these bytes, and the socket will not wake it now
            // that they have been consumed.
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Polls a write, and watches for silence if the write is blocked.
    fn poll_watched<T>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Polled<T>,
    ) -> Polled<T> {
        let polled = write(Pin::new(&mut self.socket), cx);
        if polled.is_ready() {
            return polled;
        }
        self.fill_read_ahead(cx)?;
        self.poll_silence(cx).map(Err)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WatchedSocket<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Polled<()> {
        let this = self.get_mut();
        if !this.read_ahead.is_empty() {
            let size = this.read_ahead.len().min(buf.remaining());
            buf.put_slice(&this.read_ahead.split_to(size));
            if this.read_ahead.is_empty() {
                // Release the buffer, which is rarely needed.
                this.read_ahead = BytesMut::new();
            }
            return Poll::Ready(Ok(()));
        }
        let polled = Pin::new(&mut this.socket).poll_read(cx, buf);
        if polled.is_ready() {
            this.quiet_checks = 0;
            return polled;
        }
        this.poll_silence(cx).map(Err)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for WatchedSocket<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Polled<usize> {
        self.poll_watched(cx, |socket, cx| socket.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Polled<usize> {
        self.poll_watched(cx, |socket, cx| socket.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        self.poll_watched(cx, S::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        self.poll_watched(cx, S::poll_shutdown)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
    use tokio::time::{sleep, timeout};

    use super::*;

    const CAPACITY: usize = 4096;
    const TOO_MUCH: &[u8] = &[0; CAPACITY + 1];
    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    fn connection() -> (WatchedSocket<DuplexStream>, DuplexStream) {
        let (near, peer) = tokio::io::duplex(CAPACITY);
        (WatchedSocket::new(near), peer)
    }

    async fn assert_write_times_out(socket: &mut WatchedSocket<DuplexStream>) {
        let written = timeout(TEST_TIMEOUT, socket.write_all(TOO_MUCH)).await;
        let error = written.expect("the write should finish").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_write_to_a_silent_peer_fails_without_a_reader() {
        let (mut socket, _peer) = connection();
        assert_write_times_out(&mut socket).await;
    }

    #[tokio::test]
    async fn a_blocked_write_survives_while_bytes_arrive_and_preserves_their_order() {
        let (mut socket, mut peer) = connection();
        let slow_peer = async move {
            for byte in 0..=QUIET_CHECKS_MAX {
                peer.write_u8(byte).await?;
                sleep(CHECK_INTERVAL).await;
            }
            peer.read_exact(&mut TOO_MUCH.to_vec()).await?;
            peer.write_u8(QUIET_CHECKS_MAX + 1).await
        };
        tokio::try_join!(socket.write_all(TOO_MUCH), slow_peer).unwrap();
        let mut received = vec![socket.read_u8().await.unwrap()];
        socket.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, (0..=QUIET_CHECKS_MAX + 1).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn drops_a_flooding_peer_with_bounded_memory() {
        let (mut socket, mut peer) = connection();
        let flood = vec![0; 2 * READ_AHEAD_BYTES_MAX];
        tokio::select! {
            () = assert_write_times_out(&mut socket) => {}
            _ = peer.write_all(&flood) => panic!("the whole flood was read"),
        }
    }
}
