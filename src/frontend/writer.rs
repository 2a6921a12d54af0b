//! Writes a session's outbox to its client: takes a batch, has the protocol encode it, compresses it, and writes it.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::AsyncWrite;
use tokio::time::Instant;

use super::server::Server;
use crate::limits::work;
use crate::net::tls::poll_write_parts;
use crate::protocol::{ClientProtocol, Outgoing};
use crate::router::{FEED_BYTES, OutboxState, Session, Taken};
use crate::session::BACKPRESSURE_BYTES;
use crate::websocket::frame::{self, Deflate};

/// Maximum number of buffers in one write.
const WRITE_BUFFERS: usize = 64;
/// With several entries or so many bytes in the outbox, a write waits for more, up to half of [`BACKPRESSURE_BYTES`].
const BUSY_BYTES: usize = 1024;
/// Maximum number of times that a write is postponed. A higher number gained nothing.
const POSTPONED_MAX: u8 = 4;

/// The direction from a session's outbox to its client. It keeps no buffer while it has nothing to write.
pub(super) struct Writer<'a> {
    server: &'a Server,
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
    /// Work that the client has caused and that is not charged yet; see [`work`].
    work: u32,
}

impl<'a> Writer<'a> {
    /// Creates the writer of a session. With `deflate` it compresses large messages.
    pub fn new(server: &'a Server, session: &'a Session, deflate: Option<Deflate>) -> Self {
        Self {
            server,
            session,
            deflate,
            buffers: VecDeque::new(),
            counted: 0,
            postponed: 0,
            is_ending: false,
            stalled_at: None,
            has_sign_of_life: false,
            work: 0,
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

    /// Takes the work of compressing the answers to the client's own requests.
    pub fn take_work(&mut self) -> u32 {
        std::mem::take(&mut self.work)
    }

    /// Returns when to call [`Self::on_deadline`] next.
    pub fn deadline(&self) -> Option<Instant> {
        self.stalled_at
    }

    /// Closes the session if its client has long taken nothing, and has missed something.
    pub fn on_deadline(&mut self, now: Instant) {
        if self.stalled_at.is_some_and(|at| now >= at) {
            self.stalled_at = Some(now + self.server.config.limits.heartbeat_timeout);
            self.session.outbox().close_if_overrun();
        }
    }

    /// Returns whether to write later. Each write is a system call, so it waits for what other tasks are about to queue.
    /// If so, the task is woken again.
    pub fn postpones(&mut self, cx: &mut Context<'_>, outbox: &OutboxState) -> bool {
        let may_wait = self.buffers.is_empty() && outbox.entries > 0;
        let is_busy = may_wait && (outbox.entries > 1 || outbox.bytes > BUSY_BYTES);
        // A handler may block this thread. Then only a task that another thread can take is sure to run soon.
        let may_yield = self.server.program.is_none() && outbox.bytes < BACKPRESSURE_BYTES / 2;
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

    /// Writes what the outbox has. Ready only when the end of the session is written, or on an error.
    pub fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        protocol: &mut dyn ClientProtocol,
        output: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        let mut has_compressed = false;
        loop {
            let written = if !self.buffers.is_empty() {
                ready!(self.poll_write_buffers(cx, output))?
            } else if has_compressed {
                // Others have their turn before the next batch is compressed.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            } else if self.is_ending {
                return Pin::new(output).poll_flush(cx);
            } else if let Poll::Ready(taken) = self.session.outbox().poll_take(cx) {
                has_compressed = self.encode(taken, protocol);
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

    /// Encodes a batch into `buffers`. Returns whether it has compressed any of it.
    fn encode(&mut self, taken: Taken, protocol: &mut dyn ClientProtocol) -> bool {
        self.counted += taken.bytes;
        self.is_ending = taken.is_last;
        let batch = taken.into_outgoing();
        self.buffers.reserve(batch.len());
        let mut has_compressed = false;
        for outgoing in batch {
            let first = self.buffers.len();
            if let Err(abort) = protocol.encode(&outgoing, &mut self.buffers) {
                self.session.outbox().finish(abort.code, abort.reason);
            }
            let Some(deflate) = self.deflate else {
                continue;
            };
            let start = matches!(outgoing, Outgoing::Reply(_)).then(Instant::now);
            if self.compress(first, deflate) {
                has_compressed = true;
                // The client has asked for a reply, and pays for its compression.
                let cost = start.map_or(0, |start| work::of_time(start.elapsed()));
                self.work = self.work.saturating_add(cost);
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
                let compress = || self.server.compressor.compress(&frame, is_shared);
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
            let timeout = self.server.config.limits.heartbeat_timeout;
            (self.stalled_at).get_or_insert_with(|| Instant::now() + timeout);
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
        // The encoding has another size than what the outbox has counted. The end of a batch settles the difference.
        let released = match (is_held_back, self.buffers.is_empty()) {
            (true, _) => 0,
            (false, true) => self.counted,
            (false, false) => written.min(self.counted.saturating_sub(1)),
        };
        self.counted -= released;
        let queued = self.session.outbox().written(released);
        if queued <= FEED_BYTES / 2 && self.session.take_delivery_paused() {
            self.server.router.feed_session(self.session);
        }
        // The ping waits behind other bytes, or reading is paused. But the write shows that the client is alive.
        self.has_sign_of_life |= queued > BACKPRESSURE_BYTES;
    }
}
