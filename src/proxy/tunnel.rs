//! Relays an established WebSocket, and closes it when its key is released.
//!
//! Bytes pass through a buffer on the stack, so an idle tunnel holds none. Only what a socket does
//! not take is kept, and nothing more is read for that socket until it has.

use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};
use tokio::time::{Instant, timeout, timeout_at};

use crate::rules::frames::{Frames, close_frame};
use crate::rules::lifecycle::GRACE;
use crate::socket::{BUFFER_BYTES, Socket};

/// The size of a read for a socket that has yet to take [`WARM_UP_BYTES`]. It bounds what a client
/// that never reads can make us keep.
const FIRST_READ_BYTES: usize = 16 * 1024;
/// More than the kernel buffers for such a client.
const WARM_UP_BYTES: u64 = 1024 * 1024;
/// How much of its current frame a closing tunnel keeps for a side that is not reading. That lets it
/// get past the frame, and on to the other side's Close frame.
const READ_AHEAD_BYTES_MAX: usize = 128 * 1024;
/// How long a closing tunnel waits for a client that is further behind, and takes nothing.
const STALL_TIMEOUT: Duration = Duration::from_millis(400);

/// A socket whose HTTP exchange has ended with 101, and the bytes that were read beyond it.
pub struct Upgraded {
    pub socket: Socket,
    pub already_read: Bytes,
}

pub struct Tunnel {
    /// The client, or the entry node.
    client: End,
    /// The app, or its node.
    server: End,
}

/// One of a tunnel's two sockets.
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
struct End {
    socket: Socket,
    is_server: bool,
    /// The position in the bytes that were read from the socket.
    frames: Frames,
    /// Whether reading has reached the end, or failed.
    has_ended: bool,
    /// Bytes that the socket has not taken yet.
    unsent: Bytes,
    needs_flush: bool,
    /// How many bytes the socket has taken.
    written: u64,
    /// Whether our Close frame has replaced the rest of the other end's frames.
    is_cut_off: bool,
    /// Whether writing has been shut down, or failed. The socket may still have data to read, such
    /// as the Close frame that explains why.
    is_shut: bool,
}

impl Tunnel {
    pub fn new(client: Upgraded, server: Upgraded) -> Self {
        let (from_client, from_server) = (&client.already_read, &server.already_read);
        Self {
            client: End::new(client.socket, false, from_client, from_server),
            server: End::new(server.socket, true, from_server, from_client),
        }
    }

    /// Relays until either side ends the connection.
    pub async fn relay(&mut self) {
        poll_fn(|cx| {
            let _ = self.poll(false, cx);
            if [&self.client, &self.server]
                .iter()
                .any(|end| end.has_ended || end.is_shut)
            {
                return Poll::Ready(());
            }
            Poll::Pending
        })
        .await;
    }

    /// Lets the other side finish, after [`Self::relay`] has returned.
    pub async fn finish(&mut self) {
        let _ = timeout(GRACE, poll_fn(|cx| self.poll(false, cx))).await;
    }

    /// Sends a Close frame to both sides, each after its current frame. If they have not both closed
    /// by `deadline`, or one breaks off its frame, dropping the tunnel resets them.
    ///
    /// Drops `hold` as soon as the server's side is over, which a sleeping client does not delay.
    pub async fn close(&mut self, deadline: Instant, mut hold: Option<impl Sized>) {
        let closing = async {
            loop {
                let written = self.client.written;
                let polling = poll_fn(|cx| {
                    let is_clean = self.poll(true, cx).map(|()| true);
                    hold.take_if(|_| self.server.has_ended && self.server.is_shut);
                    if self.client.is_truncated_by(&self.server)
                        || self.server.is_truncated_by(&self.client)
                    {
                        return Poll::Ready(false);
                    }
                    is_clean
                });
                if let Ok(is_clean) = timeout(STALL_TIMEOUT, polling).await {
                    return is_clean;
                }
                let client = &mut self.client;
                client.is_shut |= !client.can_take_more() && client.written == written;
            }
        };
        if timeout_at(deadline, closing).await != Ok(true) {
            self.client.socket.reset_on_drop();
            self.server.socket.reset_on_drop();
        }
    }

    /// Returns whether the server has been sent a Close frame, and has neither answered nor hung up.
    pub fn is_server_behind(&self) -> bool {
        let server = &self.server;
        server.is_cut_off && !server.has_ended && !server.frames.has_closed()
    }

    /// Makes progress in both directions. Ready once both are finished.
    fn poll(&mut self, is_closing: bool, cx: &mut Context<'_>) -> Poll<()> {
        let Self { client, server } = self;
        let _ = server.poll_copy_from(client, is_closing, cx);
        let _ = client.poll_copy_from(server, is_closing, cx);
        let is_server_done =
            server.poll_shutdown(client, is_closing, cx).is_ready() && server.has_ended;
        let is_client_done =
            client.poll_shutdown(server, is_closing, cx).is_ready() && client.has_ended;
        if is_server_done && is_client_done {
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

impl End {
    fn new(socket: Socket, is_server: bool, already_read: &[u8], unsent: &[u8]) -> Self {
        let mut frames = Frames::default();
        frames.advance(already_read);
        Self {
            socket,
            is_server,
            frames,
            has_ended: false,
            // Copy the bytes, or they would keep hyper's whole buffer alive.
            unsent: Bytes::copy_from_slice(unsent),
            needs_flush: false,
            written: 0,
            is_cut_off: false,
            is_shut: false,
        }
    }

    /// Returns whether `source` has ended in the middle of a frame that this end was receiving.
    fn is_truncated_by(&self, source: &Self) -> bool {
        !self.is_cut_off && source.has_ended && !source.frames.is_at_boundary()
    }

    /// Returns whether a closing tunnel may read on from the other end, although this one is stalled.
    fn can_take_more(&self) -> bool {
        self.is_cut_off || self.unsent.len() < READ_AHEAD_BYTES_MAX
    }

    fn queue(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.unsent = [&self.unsent, bytes].concat().into();
        }
    }

    /// Copies from `source` until it ends. With `is_closing`, stops at a frame boundary, sends a
    /// Close frame, and discards the rest: closing a socket with unread data would reset it.
    fn poll_copy_from(
        &mut self,
        source: &mut Self,
        is_closing: bool,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        #[expect(
            clippy::large_stack_arrays,
            reason = "a thread has 2 MiB, and no tunnel pays"
        )]
        let mut storage = [MaybeUninit::uninit(); BUFFER_BYTES];
        loop {
            let is_flushed = self.poll_flush(cx).is_ready();
            let seeks_boundary = is_closing && !self.is_cut_off;
            if seeks_boundary && source.frames.is_at_boundary() {
                self.is_cut_off = true;
                if !source.frames.has_closed() {
                    self.queue(&close_frame(self.is_server.then(rand::random)));
                }
                continue;
            }
            if !(is_flushed || is_closing && self.can_take_more()) {
                return Poll::Pending;
            }
            if source.has_ended {
                return Poll::Ready(());
            }
            let is_warm = self.written >= WARM_UP_BYTES;
            let mut len = if is_warm {
                BUFFER_BYTES
            } else {
                FIRST_READ_BYTES
            };
            if seeks_boundary {
                len = len.min(source.frames.safe_read_len());
            }
            let mut buffer = ReadBuf::uninit(&mut storage[..len]);
            let result = ready!(Pin::new(&mut source.socket).poll_read(cx, &mut buffer));
            let bytes = buffer.filled();
            source.has_ended = result.is_err() || bytes.is_empty();
            source.frames.advance(bytes);
            if result.is_err() && source.is_server && self.is_truncated_by(source) {
                // Pass on the reset with which a holder gives up on a frame.
                self.socket.reset_on_drop();
                (self.is_shut, self.has_ended) = (true, true);
            }
            if !self.is_cut_off && !bytes.is_empty() {
                let written = match is_flushed.then(|| self.poll_write(bytes, cx)) {
                    Some(Poll::Ready(written)) => written,
                    _ => 0,
                };
                self.queue(&bytes[written..]);
            }
        }
    }

    /// Returns how many of the bytes were written, or discarded because the socket is shut.
    fn poll_write(&mut self, bytes: &[u8], cx: &mut Context<'_>) -> Poll<usize> {
        if !self.is_shut {
            if let Ok(written @ 1..) = ready!(Pin::new(&mut self.socket).poll_write(cx, bytes)) {
                self.needs_flush = true;
                self.written += written as u64;
                return Poll::Ready(written);
            }
            self.is_shut = true;
        }
        Poll::Ready(bytes.len())
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.unsent.is_empty() {
            let written = ready!(self.poll_write(&self.unsent.clone(), cx));
            self.unsent.advance(written);
        }
        self.unsent = Bytes::new();
        if self.needs_flush {
            self.is_shut |= ready!(Pin::new(&mut self.socket).poll_flush(cx)).is_err();
            self.needs_flush = false;
        }
        Poll::Ready(())
    }

    /// Shuts down writing once `source` has ended or, with `is_closing`, once this end has answered
    /// our Close frame.
    fn poll_shutdown(&mut self, source: &Self, is_closing: bool, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_shut {
            return Poll::Ready(());
        }
        let is_due = if is_closing {
            self.is_cut_off && (self.frames.has_closed() || self.has_ended)
        } else {
            source.has_ended
        };
        if !is_due {
            return Poll::Pending;
        }
        ready!(self.poll_flush(cx));
        let _ = ready!(Pin::new(&mut self.socket).poll_shutdown(cx));
        self.is_shut = true;
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::net::TcpStream;

    use super::*;
    use crate::socket::Stream;

    impl Stream for DuplexStream {
        fn tcp(&self) -> Option<&TcpStream> {
            None
        }
    }

    /// Returns a tunnel that has already read `from_server`, and its client and server.
    fn tunnel(from_server: &'static [u8]) -> (Tunnel, DuplexStream, DuplexStream) {
        let end = |already_read| {
            let (ours, theirs) = duplex(8);
            let socket = Box::new(ours);
            (
                Upgraded {
                    socket,
                    already_read,
                },
                theirs,
            )
        };
        let (client, server) = (end(Bytes::new()), end(Bytes::from_static(from_server)));
        (Tunnel::new(client.0, server.0), client.1, server.1)
    }

    async fn read_all(mut socket: DuplexStream) -> Vec<u8> {
        let mut bytes = Vec::new();
        socket.read_to_end(&mut bytes).await.unwrap();
        bytes
    }

    #[tokio::test(start_paused = true)]
    async fn the_close_frame_follows_the_current_frame_and_replaces_later_ones() {
        let (mut tunnel, mut client, mut server) = tunnel(b"\x81\x04ab");
        let started = Instant::now();
        let app = async {
            server.write_all(b"cd\x81\x04late\x88\x00").await.unwrap();
            read_all(server).await
        };
        let browser = async {
            client.write_all(&close_frame(Some([0; 4]))).await.unwrap();
            read_all(client).await
        };
        let ((), to_app, to_browser) =
            tokio::join!(tunnel.close(started + GRACE, None::<()>), app, browser);
        assert_eq!(to_browser, b"\x81\x04abcd\x88\x02\x03\xe9");
        assert_eq!(to_app, close_frame(Some(to_app[2..6].try_into().unwrap())));
        assert!(started.elapsed().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_client_does_not_keep_the_close_frame_from_the_app() {
        let (mut tunnel, _client, mut server) = tunnel(b"\x81\x20more than the client takes");
        let started = Instant::now();
        let app = async { (server.read_u8().await.unwrap(), started.elapsed()) };
        let ((), told) = tokio::join!(tunnel.close(started + GRACE, None::<()>), app);
        assert_eq!((told, started.elapsed()), ((0x88, Duration::ZERO), GRACE));
    }

    #[tokio::test(start_paused = true)]
    async fn a_sleeping_client_does_not_prolong_the_hold_however_much_the_app_has_sent() {
        let large = b"\x82\x7f\0\0\0\0\0\x04\0\0";
        for (header, len, limit) in [
            (&b"\x82\x7e\x10\x00"[..], 0x1000, Duration::ZERO),
            (large, 0x4_0000, 2 * STALL_TIMEOUT),
        ] {
            let (mut tunnel, _client, mut server) = tunnel(header);
            let started = Instant::now();
            let (hold, dropped) = tokio::sync::oneshot::channel::<()>();
            let app = async {
                server.write_all(&vec![0; len]).await.unwrap();
                server.write_all(b"\x81\x04more\x88\x00").await.unwrap();
                read_all(server).await;
                dropped.await.unwrap_err();
                started.elapsed()
            };
            let ((), held_for) = tokio::join!(tunnel.close(started + GRACE, Some(hold)), app);
            assert!(held_for <= limit, "{held_for:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_vanished_client_ends_the_tunnel_although_the_app_reads_nothing() {
        let (mut tunnel, mut client, mut server) = tunnel(b"");
        let _ = timeout(GRACE, async {
            tokio::join!(tunnel.relay(), client.write_all(&[0; 99]))
        })
        .await;
        drop(client);
        server.write_all(b"\x81\x00").await.unwrap();
        timeout(GRACE, tunnel.relay()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_bytes_of_an_app_arrive_although_writing_to_it_fails() {
        let (mut tunnel, mut client, mut server) = tunnel(b"");
        server.write_all(b"\x88\x02\x03\xea").await.unwrap();
        drop(server);
        client.write_all(b"\x81\x80mask").await.unwrap();
        tunnel.relay().await;
        assert_eq!(
            tokio::join!(tunnel.finish(), read_all(client)).1,
            b"\x88\x02\x03\xea"
        );
    }
}
