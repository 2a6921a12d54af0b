//! Notices a connection on which nothing arrives any more. A broken network path reports no error.
//!
//! hyper pings a quiet peer, but accepts only the ping's answer as a sign of life, and on a
//! slow path that answer waits behind much data. Here any received byte is a sign of life.
//!
//! h2 stops reading while its ping waits for space in the socket, and on a broken path a busy link
//! soon has no space. So a write that has to wait also reads ahead, and fails if nothing arrives.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::STREAM_WINDOW;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A peer counts as silent after this many checks without a byte, which is 5 to 6 s. By then it has had 3 s to answer a
/// ping. A peer that only receives sends nothing before a batch is complete, so a busy link needs a path of about 70 KB/s.
const QUIET_CHECKS_MAX: u8 = 6;
/// Maximum number of bytes that are read ahead. Flow control stops the peer of a link before it
/// has sent this much. Further bytes stay in the socket, and do not count as a sign of life.
const READ_AHEAD_BYTES_MAX: usize = 2 * STREAM_WINDOW as usize;
const READ_AHEAD_CHUNK_BYTES: usize = 8 * 1024;

type Polled<T> = Poll<io::Result<T>>;

/// A socket whose waiting reads and writes fail with `TimedOut` when the peer is
/// silent. Reads and writes must come from the same task.
///
/// It counts checks instead of measuring time. So a read needs no clock, and a stall of this node counts as only one check.
pub(super) struct WatchedSocket<S> {
    socket: S,
    /// Bytes that the next reads return.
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
    /// Begins to count, with a timer of the present runtime.
    pub fn new(socket: S) -> Self {
        Self {
            socket,
            read_ahead: BytesMut::new(),
            checks: start_checks(),
            quiet_checks: 0,
        }
    }

    /// Returns the socket inside. A read from it could overtake bytes that were read ahead.
    pub fn get_mut(&mut self) -> &mut S {
        &mut self.socket
    }

    /// Begins to count again, with a timer of the present runtime.
    pub fn restart(&mut self) {
        self.checks = start_checks();
        self.quiet_checks = 0;
    }

    /// Is ready when the peer has been silent for too long.
    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        while self.quiet_checks < QUIET_CHECKS_MAX {
            ready!(self.checks.poll_tick(cx));
            self.quiet_checks += 1;
        }
        let reason = "the peer does not answer a ping";
        Poll::Ready(io::Error::new(ErrorKind::TimedOut, reason))
    }

    /// Stores the bytes that have arrived. An error is returned at once; an orderly end is left to the reads.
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
            // A pending read may be waiting for these bytes. The socket will not wake it for them, because we have taken them.
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Polls a write, and listens for the peer if the write has to wait.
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
                // Frees the memory, which a connection seldom needs.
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
    const PATIENCE: Duration = Duration::from_secs(60);

    fn connection() -> (WatchedSocket<DuplexStream>, DuplexStream) {
        let (near, peer) = tokio::io::duplex(CAPACITY);
        (WatchedSocket::new(near), peer)
    }

    async fn assert_write_times_out(socket: &mut WatchedSocket<DuplexStream>) {
        let written = timeout(PATIENCE, socket.write_all(TOO_MUCH)).await;
        let error = written.expect("the write ends").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_write_to_a_silent_peer_fails_although_nobody_reads() {
        let (mut socket, _peer) = connection();
        assert_write_times_out(&mut socket).await;
    }

    #[tokio::test]
    async fn a_write_waits_as_long_as_bytes_arrive_and_reads_get_them_in_order() {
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
    async fn a_peer_that_floods_and_never_reads_takes_bounded_memory_and_is_dropped() {
        let (mut socket, mut peer) = connection();
        let flood = vec![0; 2 * READ_AHEAD_BYTES_MAX];
        tokio::select! {
            () = assert_write_times_out(&mut socket) => {}
            _ = peer.write_all(&flood) => panic!("the whole flood was read"),
        }
    }
}
