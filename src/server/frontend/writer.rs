//! Writes a session's outbox to its client: takes a batch, has the protocol encode it, compresses it, and writes it.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use ringpost_base::tls::poll_write_parts;
use ringpost_protocol::client::ClientProtocol;
use ringpost_protocol::websocket::frame::{self, Compressor, Deflate};
use tokio::io::AsyncWrite;
use tokio::time::Instant;

use crate::router::{OutboxState, PACED_BYTES, Router, Session, Taken};
use crate::session::BACKPRESSURE_BYTES;

/// Maximum number of buffers in one write.
const WRITE_BUFFERS: usize = 64;
/// An outbox with several entries or more than this many bytes counts as busy: more is likely to follow at once, so a write
/// waits for it. See [`Writer::postpones`].
const BUSY_BYTES: usize = 1024;
/// Maximum number of times that a write is postponed. A higher number gained nothing.
const POSTPONED_MAX: u8 = 4;

/// The direction from a session's outbox to its client. It keeps no buffer while it has nothing to write.
pub(super) struct Writer<'a> {
    router: &'a Router,
    compressor: &'a Compressor,
    session: &'a Session,
    deflate: Option<Deflate>,
    /// Bytes that are encoded and not yet written.
    buffers: VecDeque<Bytes>,
    /// What these still count against the bounds of the outbox, in bytes.
    counted: usize,
    /// How often the next write has been postponed.
    postponed: u8,
    /// The end of the session is in `buffers` or written.
    is_ending: bool,
    /// Set while the client takes no bytes: the time from which it counts as not reading at all.
    stalled_at: Option<Instant>,
    /// A write has shown that the client is alive.
    has_sign_of_life: bool,
    /// The user has caused most of the current batch, and so pays for writing it. Users do not pay
    /// for messages from others, or a flood could silence its recipient.
    is_requested: bool,
}

impl<'a> Writer<'a> {
    /// Creates the writer of a session. With `deflate` it compresses large messages.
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
            is_requested: false,
        }
    }

    /// Returns whether the end of the session is being written, or has been.
    pub fn is_ending(&self) -> bool {
        self.is_ending
    }

    /// Returns whether a write has shown since the last call that the client is alive.
    pub fn take_sign_of_life(&mut self) -> bool {
        std::mem::take(&mut self.has_sign_of_life)
    }

    /// Returns when to call [`Self::on_deadline`] next.
    pub fn deadline(&self) -> Option<Instant> {
        self.stalled_at
    }

    /// Closes the session if its client has read nothing for a heartbeat timeout, and its outbox has overflowed.
    pub fn on_deadline(&mut self, now: Instant) {
        if self.stalled_at.is_some_and(|at| now >= at) {
            self.stalled_at = Some(now + self.router.config.node.limits.heartbeat_timeout);
            self.session.outbox().close_if_overrun();
        }
    }

    /// Returns whether to write later. Each write is a system call, so it waits for what other tasks are about to queue.
    /// If so, the task is woken again.
    pub fn postpones(
        &mut self,
        cx: &mut Context<'_>,
        outbox: &OutboxState,
        has_handler: bool,
    ) -> bool {
        let may_wait = self.buffers.is_empty() && outbox.entries > 0;
        let is_busy = may_wait && (outbox.entries > 1 || outbox.bytes > BUSY_BYTES);
        // A handler may block this thread. Then only a task that another thread can take is sure to run soon.
        let may_yield = !has_handler && outbox.bytes < BACKPRESSURE_BYTES / 2;
        if is_busy && self.postponed == 0 {
            // First run the tasks that are ready.
            self.postponed = 1;
            cx.waker().wake_by_ref();
        } else if is_busy && may_yield && self.postponed < POSTPONED_MAX {
            // Then also read from all sockets.
            self.postponed += 1;
            let _ = pin!(tokio::task::yield_now()).poll(cx);
        } else {
            self.postponed = 0;
        }
        self.postponed > 0
    }

    /// Writes what it has taken, and with `may_take` what the outbox has. Ready only when the end of the session is written, or on an error.
    pub fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        protocol: &mut dyn ClientProtocol,
        output: &mut (impl AsyncWrite + Unpin),
        may_take: bool,
    ) -> Poll<io::Result<()>> {
        let mut has_compressed = false;
        loop {
            let written = if !self.buffers.is_empty() {
                ready!(self.charge(|writer| writer.poll_write_buffers(cx, output)))?
            } else if has_compressed {
                // Compressing takes long, so other tasks run before the next batch is compressed.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            } else if self.is_ending {
                return Pin::new(output).poll_flush(cx);
            } else if may_take && let Poll::Ready(taken) = self.session.outbox().poll_take(cx) {
                self.is_requested = taken.is_mostly_caused_by(self.session.user());
                has_compressed = self.charge(|writer| writer.encode(taken, protocol));
                if !self.buffers.is_empty() {
                    continue;
                }
                0
            } else {
                // Frees the buffer, because an idle session keeps none.
                self.buffers = VecDeque::new();
                ready!(Pin::new(output).poll_flush(cx))?;
                return Poll::Pending;
            };
            self.release(written, protocol.holds_back());
        }
    }

    /// Runs `work` on the current batch, and charges the user if that has requested it.
    fn charge<R>(&mut self, work: impl FnOnce(&mut Self) -> R) -> R {
        let account = self.is_requested.then_some(self.session.cpu());
        self.router.clock().charge(account, || work(self))
    }

    /// Encodes a batch into `buffers`. Returns whether it has compressed any of it.
    fn encode(&mut self, taken: Taken, protocol: &mut dyn ClientProtocol) -> bool {
        self.counted += taken.bytes;
        self.is_ending = taken.is_last;
        let batch = taken.into_outgoing();
        self.buffers.reserve(batch.len());
        let mut has_compressed = false;
        let observer = &self.router.observer;
        for outgoing in batch {
            if observer.is_tailed() {
                observer.show_written(&self.session.observed(), &outgoing);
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

    /// Compresses the large frames in `buffers` from the index `first` on. Returns whether there were any.
    fn compress(&mut self, first: usize, deflate: Deflate) -> bool {
        let mut buffers = self.buffers.range(first..);
        if !buffers.any(|frames| frame::each(frames).any(|frame| deflate.allows(frame))) {
            return false;
        }
        for frames in self.buffers.split_off(first) {
            let is_shared = !frames.is_unique();
            for frame in frame::each(&frames).map(|frame| frames.slice_ref(frame)) {
                let compress = || self.compressor.compress(&frame, is_shared);
                let smaller = deflate.allows(&frame).then(compress).flatten();
                self.buffers.push_back(smaller.unwrap_or(frame));
            }
        }
        true
    }

    /// Writes some of `buffers`, and removes that. Returns the number of bytes, at least 1.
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
        let Poll::Ready(written) = poll_write_parts(output, cx, &slices[..count])? else {
            let timeout = self.router.config.node.limits.heartbeat_timeout;
            self.stalled_at
                .get_or_insert_with(|| Instant::now() + timeout);
            return Poll::Pending;
        };
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        self.has_sign_of_life |= self.stalled_at.take().is_some();
        let mut left = written;
        while let Some(front) = self.buffers.front_mut() {
            if left < front.len() {
                front.advance(left);
                break;
            }
            left -= front.len();
            self.buffers.pop_front();
        }
        Poll::Ready(Ok(written))
    }

    /// Gives the space of written bytes back to the outbox, and has the router refill it.
    fn release(&mut self, written: usize, is_held_back: bool) {
        // The outbox has counted an estimate, not the encoded size. So at least one byte stays counted until the whole batch is
        // written, and then the rest is released.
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
        // With a full outbox, a ping waits behind other bytes, and the node would not read its answer. But this write shows that
        // the client is alive.
        self.has_sign_of_life |= queued > BACKPRESSURE_BYTES;
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;
    use std::time::Duration;

    use hyper::HeaderMap;
    use ringpost_base::id::UserId;
    use ringpost_chat::Meta;
    use ringpost_protocol::client::json::{self, JsonProtocol};
    use ringpost_protocol::client::{
        Abort, Decoded, Outgoing, RawMessage, Recipient, Reply, RequestLimits, Shared,
        TransientMessages,
    };
    use ringpost_protocol::websocket::handshake::agree_compression;

    use super::*;
    use crate::router::tests::{CPU_PER_READING, doubtful, session};

    /// A protocol that can hold its bytes back.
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

    /// Runs a test with the writer of an open session whose outbox is empty.
    fn with_writer(deflate: Option<Deflate>, test: impl FnOnce(&mut Writer<'_>)) {
        let ((router, _), compressor) = (doubtful(), Compressor::default());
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
    fn the_user_pays_for_writing_replies_and_own_messages_but_not_for_what_others_send() {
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
            let message_of = |sender| {
                let from = UserId::new(sender).unwrap();
                let mut batch = TransientMessages::new(from, Recipient::Everyone, 0);
                batch.push_with("m", Meta::default(), &"1".repeat(5000));
                Outgoing::Transient(Shared::new(batch))
            };
            let flood = || message_of("mallory");
            assert!(cost(vec![message_of("alice")]) > 0);
            assert!(cost(vec![reply(10).into()]) > 0);
            assert_eq!(cost(vec![flood()]), 0);
            assert_eq!(cost(vec![flood(), reply(10).into()]), 0);
        });
    }

    #[test]
    fn bytes_count_until_they_are_written_whatever_their_size_becomes() {
        let offer = [(
            "sec-websocket-extensions".parse().unwrap(),
            "permessage-deflate".parse().unwrap(),
        )];
        let (deflate, _) = agree_compression(&HeaderMap::from_iter(offer)).unwrap();
        for deflate in [None, Some(deflate)] {
            with_writer(deflate, |writer| {
                let (session, mut rest) = (writer.session, Vec::new());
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
    fn bytes_count_while_the_protocol_holds_them_back() {
        with_writer(None, |writer| {
            let (session, mut protocol) = (writer.session, HoldingProtocol::default());
            for holds_back in [true, false] {
                protocol.holds_back = holds_back;
                session.push(reply(100));
                write(writer, &mut protocol, &mut Vec::new());
                assert_eq!(session.outbox().bytes() > 0, holds_back);
            }
        });
    }
}
