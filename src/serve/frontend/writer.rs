//! Writes a session's outbox to its client. Each batch is taken from the outbox, encoded by the
//! client protocol, optionally compressed, and sent with vectored writes.
//!
//! The *outbox* is the session's queue of output. The writer repeats three steps until it is empty:
//!
//! 1. Take a batch from the outbox and encode it into `buffers`.
//! 2. Write from `buffers` until they are empty or the socket is full.
//! 3. After each write, *release* the written bytes, so that they no longer count against the
//!    outbox's limits.
//!
//! Bytes are released when they are written, not when they are taken. A client that stops reading
//! therefore fills its outbox, which is how the rest of the node sees backpressure.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use ringpost_base::tls::poll_write_parts;
use ringpost_engine::router::{OutboxBatch, OutboxState, PACED_BYTES, Router, Session};
use ringpost_engine::session::BACKPRESSURE_BYTES;
use ringpost_protocol::client::ClientProtocol;
use ringpost_protocol::websocket::frame::{self, Compressor, Deflate};
use tokio::io::AsyncWrite;
use tokio::time::Instant;

/// Maximum number of buffers per vectored write.
const WRITE_BUFFERS: usize = 64;
/// An outbox counts as busy if it holds several entries or more than this many bytes. More output
/// is then likely to follow, so the write is postponed. See [`Writer::should_postpone`].
const BUSY_BYTES: usize = 1024;
/// Maximum number of times that one write is postponed. Higher values showed no benefit.
const POSTPONED_MAX: u8 = 4;

/// Moves data from a session's outbox to its client. Holds no buffers while idle.
pub(super) struct Writer<'a> {
    router: &'a Router,
    compressor: &'a Compressor,
    session: &'a Session,
    deflate: Option<Deflate>,
    /// Encoded bytes that have not been written yet.
    buffers: VecDeque<Bytes>,
    /// How many bytes the unwritten data still counts against the outbox's limits.
    counted: usize,
    /// Number of times that the pending write has been postponed.
    postponed: u8,
    /// Whether the close message is in `buffers` or has been written.
    is_ending: bool,
    /// Set while writes are blocked, to the time at which the client is considered to have stopped
    /// reading.
    stalled_at: Option<Instant>,
    /// Whether write progress has shown that the client is alive.
    has_sign_of_life: bool,
    /// Whether the user caused most of the current batch, and is therefore charged for writing it.
    /// Users are not charged for other people's messages, since a flood could otherwise throttle
    /// its recipient.
    is_charged: bool,
}

impl<'a> Writer<'a> {
    /// Creates a writer for `session`. If `deflate` is set, large messages are compressed.
    pub fn new(
        router: &'a Router,
        compressor: &'a Compressor,
        session: &'a Session,
        deflate: Option<Deflate>,
    ) -> Self {
        Self {
            router,
            compressor,
            session,
            deflate,
            buffers: VecDeque::new(),
            counted: 0,
            postponed: 0,
            is_ending: false,
            stalled_at: None,
            has_sign_of_life: false,
            is_charged: false,
        }
    }

    /// Returns whether the close message is being written or has been written.
    pub fn is_ending(&self) -> bool {
        self.is_ending
    }

    /// Returns whether write progress has shown the client to be alive since the previous call.
    pub fn take_sign_of_life(&mut self) -> bool {
        std::mem::take(&mut self.has_sign_of_life)
    }

    /// Returns when [`Self::on_deadline`] should next be called.
    pub fn deadline(&self) -> Option<Instant> {
        self.stalled_at
    }

    /// Closes the session if its outbox has overflowed and the client has read nothing for a full
    /// heartbeat timeout.
    pub fn on_deadline(&mut self, now: Instant) {
        if self.stalled_at.is_some_and(|at| now >= at) {
            self.stalled_at = Some(now + self.router.config.node.limits.heartbeat_timeout);
            self.session.outbox().close_if_overrun();
        }
    }

    /// Returns whether to postpone the write, and if so, schedules a wakeup.
    ///
    /// Every write is a system call, so it pays to wait for output that other tasks are about to
    /// queue.
    pub fn should_postpone(
        &mut self,
        cx: &mut Context<'_>,
        outbox: &OutboxState,
        has_handler: bool,
    ) -> bool {
        let may_wait = self.buffers.is_empty() && outbox.entries > 0;
        let is_busy = may_wait && (outbox.entries > 1 || outbox.bytes > BUSY_BYTES);
        // A handler may block this thread, and then only a task that another worker can steal is
        // guaranteed to run soon.
        let may_yield = !has_handler && outbox.bytes < BACKPRESSURE_BYTES / 2;
        if is_busy && self.postponed == 0 {
            // The first time, let the tasks that are already scheduled run.
            self.postponed = 1;
            cx.waker().wake_by_ref();
        } else if is_busy && may_yield && self.postponed < POSTPONED_MAX {
            // After that, yield so that the runtime also polls its sockets.
            self.postponed += 1;
            let _ = pin!(tokio::task::yield_now()).poll(cx);
        } else {
            self.postponed = 0;
        }
        self.postponed > 0
    }

    /// Writes the buffered data and, if `may_take` is set, everything in the outbox.
    ///
    /// Returns `Ready` only on an error, or once the close message has been written.
    pub fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        protocol: &mut dyn ClientProtocol,
        output: &mut (impl AsyncWrite + Unpin),
        may_take: bool,
    ) -> Poll<io::Result<()>> {
        let mut has_compressed = false;
        loop {
            // Finish the current batch before taking another.
            let written = if !self.buffers.is_empty() {
                ready!(self.charge(|writer| writer.poll_write_buffers(cx, output)))?
            } else if has_compressed {
                // Compression is expensive, so let other tasks run between batches.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            } else if self.is_ending {
                return Pin::new(output).poll_flush(cx);
            } else if may_take && let Poll::Ready(taken) = self.session.outbox().poll_take(cx) {
                // Encode the next batch. It may produce no bytes, in which case there is nothing to
                // write but we still have to call `release`.
                self.is_charged = taken.is_mostly_caused_by(self.session.user());
                has_compressed = self.charge(|writer| writer.encode(taken, protocol));
                if !self.buffers.is_empty() {
                    continue;
                }
                0
            } else {
                // Free the buffer, since idle sessions must not hold one.
                self.buffers = VecDeque::new();
                ready!(Pin::new(output).poll_flush(cx))?;
                return Poll::Pending;
            };
            self.release(written, protocol.holds_back());
        }
    }

    /// Runs `work` on the current batch, and charges the CPU time to the user if they caused it.
    fn charge<R>(&mut self, work: impl FnOnce(&mut Self) -> R) -> R {
        let account = self.is_charged.then_some(self.session.cpu());
        self.router.clock().charge(account, || work(self))
    }

    /// Encodes a batch into `buffers`. Returns whether any of it was compressed.
    fn encode(&mut self, taken: OutboxBatch, protocol: &mut dyn ClientProtocol) -> bool {
        self.counted += taken.bytes;
        self.is_ending = taken.is_last;
        let batch = taken.into_outgoing();
        self.buffers.reserve(batch.len());
        let mut has_compressed = false;
        let observer = &self.router.observer;
        for outgoing in batch {
            if observer.is_tailed() {
                observer.report_written(&self.session.observed(), &outgoing);
            }
            let first = self.buffers.len();
            if let Err(abort) = protocol.encode(&outgoing, &mut self.buffers) {
                self.session.outbox().finish(abort.code, abort.reason);
            }
            if let Some(deflate) = self.deflate {
                has_compressed |= self.compress(first, deflate);
            }
        }
        has_compressed
    }

    /// Compresses the large frames in `buffers[first..]`. Returns whether there were any.
    fn compress(&mut self, first: usize, deflate: Deflate) -> bool {
        let mut buffers = self.buffers.range(first..);
        if !buffers.any(|frames| frame::split(frames).any(|frame| deflate.allows(frame))) {
            return false;
        }
        // One buffer can hold several frames. Split it, and requeue each frame either compressed or
        // unchanged.
        for frames in self.buffers.split_off(first) {
            let is_shared = !frames.is_unique();
            for frame in frame::split(&frames).map(|frame| frames.slice_ref(frame)) {
                let compress = || self.compressor.compress(&frame, is_shared);
                let compressed = deflate.allows(&frame).then(compress).flatten();
                self.buffers.push_back(compressed.unwrap_or(frame));
            }
        }
        true
    }

    /// Performs one write from the front of `buffers`, and removes the written bytes. Returns their
    /// count, which is never zero.
    fn poll_write_buffers(
        &mut self,
        cx: &mut Context<'_>,
        output: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<usize>> {
        let mut slices = [IoSlice::new(&[]); WRITE_BUFFERS];
        for (slice, buffer) in slices.iter_mut().zip(&self.buffers) {
            *slice = IoSlice::new(buffer);
        }
        let count = self.buffers.len().min(WRITE_BUFFERS);
        // If the socket is full, start the stall timer, unless it is already running.
        let Poll::Ready(written) = poll_write_parts(output, cx, &slices[..count])? else {
            let timeout = self.router.config.node.limits.heartbeat_timeout;
            self.stalled_at
                .get_or_insert_with(|| Instant::now() + timeout);
            return Poll::Pending;
        };
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        // A blocked write that now succeeds shows that the client is reading.
        self.has_sign_of_life |= self.stalled_at.take().is_some();
        // Drop the fully written buffers, and advance the partially written one.
        let mut remaining = written;
        while let Some(front) = self.buffers.front_mut() {
            if remaining < front.len() {
                front.advance(remaining);
                break;
            }
            remaining -= front.len();
            self.buffers.pop_front();
        }
        Poll::Ready(Ok(written))
    }

    /// Credits written bytes back to the outbox, and resumes paused delivery once there is room.
    /// `is_held_back` means that the protocol is still holding output in memory, so nothing is
    /// credited yet.
    fn release(&mut self, written: usize, is_held_back: bool) {
        // The outbox counts an estimate rather than the encoded size. Keep at least one byte
        // counted until the whole batch has been written, then release the remainder.
        let released = match (is_held_back, self.buffers.is_empty()) {
            (true, _) => 0,
            (false, true) => self.counted,
            (false, false) => written.min(self.counted.saturating_sub(1)),
        };
        self.counted -= released;
        let queued = self.session.outbox().written(released);
        if queued <= PACED_BYTES / 2 && self.session.take_delivery_paused() {
            self.router.resume_delivery(self.session);
        }
        // While the outbox is full, pings are stuck behind other data and the node does not read
        // pongs. Treat write progress as proof of liveness instead.
        self.has_sign_of_life |= queued > BACKPRESSURE_BYTES;
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;
    use std::time::Duration;

    use hyper::HeaderMap;
    use ringpost_chat::Meta;
    use ringpost_common::id::UserId;
    use ringpost_protocol::client::json::{self, JsonProtocol};
    use ringpost_protocol::client::{
        Abort, Decoded, Outgoing, RawMessage, Recipient, Reply, RequestLimits, Shared,
        TransientMessages,
    };
    use ringpost_protocol::websocket::handshake::negotiate_compression;

    use super::*;
    use ringpost_engine::router::testing::{CPU_PER_READING, session, with_silent_peer};

    /// A protocol that can withhold its encoded output.
    #[derive(Default)]
    struct HoldingProtocol {
        holds_back: bool,
        held: Vec<Bytes>,
    }

    impl ClientProtocol for HoldingProtocol {
        fn decode<'m>(&mut self, _: &'m RawMessage, _: &RequestLimits) -> Decoded<'m> {
            unreachable!("a writer decodes nothing")
        }

        fn encode(&mut self, outgoing: &Outgoing, out: &mut VecDeque<Bytes>) -> Result<(), Abort> {
            self.held.push(json::encode(outgoing));
            if !self.holds_back {
                out.extend(self.held.drain(..));
            }
            Ok(())
        }

        fn holds_back(&self) -> bool {
            self.holds_back
        }
    }

    /// Runs `test` with a writer for an open session whose outbox is empty.
    fn with_writer(deflate: Option<Deflate>, test: impl FnOnce(&mut Writer<'_>)) {
        let ((router, _), compressor) = (with_silent_peer(), Compressor::default());
        let session = session(&router, &UserId::new("alice").unwrap());
        session.outbox().open(None);
        let mut writer = Writer::new(&router, &compressor, &session, deflate);
        write(&mut writer, &mut JsonProtocol, &mut Vec::new());
        test(&mut writer);
    }

    fn write(
        writer: &mut Writer<'_>,
        protocol: &mut dyn ClientProtocol,
        output: &mut (impl AsyncWrite + Unpin),
    ) {
        let written = writer.poll_write(
            &mut Context::from_waker(Waker::noop()),
            protocol,
            output,
            true,
        );
        assert!(written.is_pending());
    }

    fn reply(bytes: usize) -> Reply {
        Reply::Result {
            id: "r".into(),
            body: "1".repeat(bytes).into(),
        }
    }

    #[test]
    fn charges_for_replies_and_own_messages_only() {
        with_writer(None, |writer| {
            let session = writer.session;
            CPU_PER_READING.set(Duration::from_millis(1));
            let mut cost = |batch: Vec<Outgoing>| {
                for outgoing in batch {
                    session.push(outgoing);
                }
                write(writer, &mut JsonProtocol, &mut Vec::new());
                session.cpu().take_us()
            };
            let message_from = |sender| {
                let from = UserId::new(sender).unwrap();
                let mut batch = TransientMessages::new(from, Recipient::Everyone, 0);
                batch.push_with("m", Meta::default(), &"1".repeat(5000));
                Outgoing::Transient(Shared::new(batch))
            };
            let flood = || message_from("mallory");
            assert!(cost(vec![message_from("alice")]) > 0);
            assert!(cost(vec![reply(10).into()]) > 0);
            assert_eq!(cost(vec![flood()]), 0);
            assert_eq!(cost(vec![flood(), reply(10).into()]), 0);
        });
    }

    #[test]
    fn bytes_count_until_written_regardless_of_encoded_size() {
        let offer = [(
            "sec-websocket-extensions".parse().unwrap(),
            "permessage-deflate".parse().unwrap(),
        )];
        let (deflate, _) = negotiate_compression(&HeaderMap::from_iter(offer)).unwrap();
        for deflate in [None, Some(deflate)] {
            with_writer(deflate, |writer| {
                let session = writer.session;
                let mut rest = Vec::new();
                session.push(reply(50_000));
                let (mut narrow, _client) = tokio::io::duplex(10);
                write(writer, &mut JsonProtocol, &mut narrow);
                assert!(session.outbox().bytes() > 49_000);
                write(writer, &mut JsonProtocol, &mut rest);
                assert_eq!(rest.len() < 49_000, deflate.is_some());
                assert_eq!(session.outbox().bytes(), 0);
            });
        }
    }

    #[test]
    fn bytes_count_while_the_protocol_withholds_them() {
        with_writer(None, |writer| {
            let session = writer.session;
            let mut protocol = HoldingProtocol::default();
            for holds_back in [true, false] {
                protocol.holds_back = holds_back;
                session.push(reply(100));
                write(writer, &mut protocol, &mut Vec::new());
                assert_eq!(session.outbox().bytes() > 0, holds_back);
            }
        });
    }
}
