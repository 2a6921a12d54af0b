//! The per-client queue of outgoing data.
//!
//! Any thread can queue entries, and the connection's task (the *writer*) sends them:
//!
//! 1. A new outbox is *held*: it accepts entries, but releases none.
//! 2. `open` puts the welcome at the front and releases the entries.
//! 3. The writer takes a batch with `poll_take`, writes it, and calls `written`. The batch counts
//!    against the limits until then.
//! 4. `close` queues a final entry, after which nothing more is accepted.
//!
//! Each entry has a `Kind`, which decides what happens when the client reads too slowly. See the
//! `backlog` module. This queue is unrelated to the PostgreSQL outbox table.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use ringpost_base::util::lock::locked;
use ringpost_chat::Message;
use ringpost_common::error::CloseCode;
use ringpost_common::id::UserId;
use ringpost_messaging::delivery::PACED_BYTES;
use ringpost_messaging::subsystem::Queued;
use ringpost_protocol::client::{Close, Event, Outgoing};

use super::backlog::{Backlog, Kind};

/// Maximum number of entries per batch, chosen to fit in one `writev`. An entry can contain several
/// messages.
const BATCH_ENTRIES: usize = 64;
/// Size at which a batch ends. A batch may be compressed before it is written, which takes about 1
/// ms at this size.
const BATCH_BYTES: usize = 64 * 1024;
/// Up to this many queued bytes, every entry is accounted as a reply, so a client that keeps up
/// needs no [`Backlog`].
const UNTRACKED_BYTES_MAX: usize = 16 * 1024;
/// Overhead charged per entry of transient messages, in bytes. A single small message uses about
/// this much more memory than its JSON, and other users can fill an outbox with such messages.
const TRANSIENT_ENTRY_BYTES: usize = 160;

/// A session's outgoing queue, with a separate limit for each `Kind`, measured by
/// [`Outgoing::size`].
///
/// Traffic from other users never overflows the queue: it is either dropped or held back at its
/// source. If replies overflow, the queue is discarded and the session is closed with code 4413.
/// Nothing is written until [`Self::open`] is called.
#[derive(Debug, Default)]
pub struct Outbox {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    entries: VecDeque<Entry>,
    /// Total size of the entries that are queued or being written.
    bytes: usize,
    /// Breakdown of `bytes` by kind, or `None` if all of them count as replies.
    backlog: Option<Box<Backlog>>,
    /// Whether the session has been accepted or rejected. Nothing is written until then, so that
    /// the welcome comes first.
    open: bool,
    /// Whether a close has been queued. Nothing may follow it.
    closing: bool,
    /// The close code, if the node initiated the close.
    close_code: Option<u16>,
    /// A copy of the queued close, regardless of which side initiated it.
    ending: Option<Box<Close>>,
    /// Whether a backend chose the close code.
    is_code_custom: bool,
    /// The writer's waker, while it has nothing to write.
    writer: Option<Waker>,
}

#[derive(Debug)]
struct Entry {
    outgoing: Outgoing,
    bytes: usize,
}

impl From<Outgoing> for Entry {
    fn from(outgoing: Outgoing) -> Self {
        let bytes = match outgoing {
            Outgoing::Transient(_) => TRANSIENT_ENTRY_BYTES + outgoing.size(),
            _ => outgoing.size(),
        };
        // Copy the payload. It may be a slice of a large buffer, which it would keep alive without
        // being charged for it.
        let outgoing = match outgoing {
            Outgoing::Pong(payload) => Outgoing::Pong(Bytes::copy_from_slice(&payload)),
            other => other,
        };
        Self { outgoing, bytes }
    }
}

/// A batch of entries that the writer has taken from an outbox.
#[derive(Debug)]
pub struct OutboxBatch {
    entries: VecDeque<Entry>,
    /// The batch's size, which counts against the limits until it is passed to [`Outbox::written`].
    pub bytes: usize,
    /// Whether the batch ends with the session's close.
    pub is_last: bool,
}

impl OutboxBatch {
    /// Returns whether most of the bytes are replies or `user`'s own messages.
    pub fn is_mostly_caused_by(&self, user: &UserId) -> bool {
        let is_own =
            |message: &Message| message.from() == user.as_str() && !message.is_from_backend();
        let caused = self.entries.iter().filter(|entry| match &entry.outgoing {
            Outgoing::Reply(_) | Outgoing::Pong(_) => true,
            Outgoing::Stored(batch) => batch.messages.iter().all(|stored| is_own(&stored.message)),
            Outgoing::Transient(batch) => batch.from == *user,
            Outgoing::Event(_) | Outgoing::Ping | Outgoing::Close(_) => false,
        });
        2 * caused.map(|entry| entry.bytes).sum::<usize>() > self.bytes
    }

    /// Returns the entries in order.
    pub fn into_outgoing(self) -> impl ExactSizeIterator<Item = Outgoing> {
        self.entries.into_iter().map(|entry| entry.outgoing)
    }
}

/// A snapshot of an outbox's state.
#[derive(Debug, Clone, Copy)]
pub struct OutboxState {
    /// See [`Outbox::is_held`].
    pub is_held: bool,
    /// See [`Outbox::is_closing`].
    pub is_closing: bool,
    /// Number of entries that the writer has yet to take.
    pub entries: usize,
    /// Total bytes of all kinds that are queued or being written.
    pub bytes: usize,
}

impl Outbox {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        locked(&self.inner)
    }

    /// Wakes the writer as if an entry had been queued.
    pub fn wake(&self) {
        self.lock().wake();
    }

    /// Queues an entry. `kind` determines what happens if its limit, derived from `bytes_max`, is
    /// exceeded.
    pub(super) fn queue(&self, outgoing: Outgoing, kind: Kind, bytes_max: usize) -> Queued {
        let entry = Entry::from(outgoing);
        let mut inner = self.lock();
        if inner.closing {
            return Queued::Closed;
        }
        // Each kind has its own limit, and only bytes of the same kind count toward it.
        let bytes_max = match kind {
            Kind::Paced => usize::MAX,
            // Stored messages are being held back. Queuing fewer transient messages ahead of them
            // gives them more of the connection.
            Kind::Transient if inner.bytes_of(Kind::Paced) > PACED_BYTES / 2 => bytes_max / 8,
            Kind::Event => bytes_max / 2,
            Kind::Reply | Kind::Transient | Kind::EventGap => bytes_max,
        };
        let queued_bytes = inner.bytes_of(kind);
        // One notice that events were dropped is enough.
        if kind == Kind::EventGap && queued_bytes > 0 {
            return Queued::Yes;
        }
        // The first entry of a kind is always accepted, or an oversized one could never be sent.
        let queued = if queued_bytes == 0 || queued_bytes + entry.bytes <= bytes_max {
            inner.push(entry, kind);
            Queued::Yes
        } else if kind == Kind::Reply {
            inner.close_as_too_slow();
            Queued::Closed
        } else {
            inner.backlog().is_overrun = true;
            // Drop the entry. If it was an event, tell the client, unless a notice is already
            // queued.
            if kind != Kind::Event || inner.bytes_of(Kind::EventGap) > 0 {
                return Queued::Dropped;
            }
            inner.push(Outgoing::from(Event::EventsDropped).into(), Kind::EventGap);
            Queued::Dropped
        };
        inner.wake();
        queued
    }

    /// Returns whether [`Self::bytes`] has reached `bytes_max`, in which case the caller must hold
    /// its messages back.
    pub(super) fn is_full(&self, bytes_max: usize) -> bool {
        let mut inner = self.lock();
        let is_full = inner.reliable_bytes() >= bytes_max;
        if is_full {
            inner.backlog().is_overrun = true;
        }
        is_full
    }

    /// Closes the session with code 4413 if entries were dropped or held back since the queue was
    /// last empty. Call this when the client has stopped reading.
    pub fn close_if_overrun(&self) {
        let mut inner = self.lock();
        if !inner.closing
            && inner
                .backlog
                .as_ref()
                .is_some_and(|backlog| backlog.is_overrun)
        {
            inner.close_as_too_slow();
            inner.wake();
        }
    }

    /// Releases the held entries, preceded by `first`. Does nothing and returns `false` if the
    /// session was already accepted or rejected.
    pub fn open(&self, first: Option<Outgoing>) -> bool {
        let mut inner = self.lock();
        if inner.open {
            return false;
        }
        inner.open = true;
        if let Some(first) = first.map(Entry::from) {
            inner.bytes += first.bytes;
            if let Some(backlog) = &mut inner.backlog {
                backlog.push_front(Kind::Reply, first.bytes);
            }
            inner.entries.push_front(first);
        }
        inner.wake();
        true
    }

    /// Queues a close after all other entries. Does nothing and returns `false` if one is already
    /// queued.
    pub fn finish(&self, code: CloseCode, reason: &str) -> bool {
        self.close(Close::new(code.number(), reason))
    }

    /// Like [`Self::finish`], but takes an arbitrary [`Close`].
    pub fn close(&self, close: Close) -> bool {
        let mut inner = self.lock();
        let first = !inner.closing;
        inner.discard_held();
        if first {
            inner.close_code = close.code;
            inner.is_code_custom = close.other_code.is_some();
            inner.end(close);
        }
        inner.wake();
        first
    }

    /// Echoes the client's Close frame, unless a close is already queued.
    pub fn echo_close(&self, code: Option<u16>) {
        let mut inner = self.lock();
        inner.discard_held();
        if !inner.closing {
            inner.end(Close {
                code,
                other_code: None,
                reason: Box::default(),
                error: None,
            });
        }
    }

    /// Returns the size of the replies and stored messages that are queued or being written.
    /// Droppable entries are excluded, so they never delay the client's requests or stored
    /// messages.
    pub fn bytes(&self) -> usize {
        self.lock().reliable_bytes()
    }

    /// Returns whether entries are being held because the session has not been accepted or rejected
    /// yet.
    pub fn is_held(&self) -> bool {
        !self.lock().open
    }

    /// Returns whether a close has been queued or written.
    pub fn is_closing(&self) -> bool {
        self.lock().closing
    }

    /// Returns the close code, if the node initiated the close.
    pub fn close_code(&self) -> Option<u16> {
        self.lock().close_code
    }

    /// Returns the close code sent by either side, and a human-readable reason.
    pub(super) fn ending(&self) -> (Option<u16>, Box<str>) {
        let inner = self.lock();
        match inner
            .ending
            .as_deref()
            .filter(|ending| ending.code.is_some())
        {
            Some(ending) if inner.close_code.is_some() => (ending.code, ending.reason.clone()),
            Some(ending) => (ending.code, "closed by the client".into()),
            None => (None, "the connection ended without a close code".into()),
        }
    }

    /// Returns whether the session was closed by a backend, or because its token or login expired.
    pub fn is_revoked(&self) -> bool {
        let codes = [
            CloseCode::Unauthorized,
            CloseCode::LoginExpired,
            CloseCode::Disconnected,
        ]
        .map(CloseCode::number);
        let inner = self.lock();
        inner.is_code_custom || inner.close_code.is_some_and(|code| codes.contains(&code))
    }

    /// Returns the current state, and registers the caller to be woken by the next entry.
    pub fn poll_state(&self, cx: &Context<'_>) -> OutboxState {
        let mut inner = self.lock();
        inner.register_waker(cx.waker());
        OutboxState {
            is_held: !inner.open,
            is_closing: inner.closing,
            entries: inner.entries.len(),
            bytes: inner.bytes,
        }
    }

    /// Takes the next batch, or registers the caller to be woken when an entry is queued.
    pub fn poll_take(&self, cx: &Context<'_>) -> Poll<OutboxBatch> {
        let mut inner = self.lock();
        if !inner.open || inner.entries.is_empty() {
            inner.register_waker(cx.waker());
            return Poll::Pending;
        }
        let mut count = 0;
        let mut bytes = 0;
        while count < inner.entries.len().min(BATCH_ENTRIES) && bytes < BATCH_BYTES {
            bytes += inner.entries[count].bytes;
            count += 1;
        }
        let entries = if count < inner.entries.len() {
            inner.entries.drain(..count).collect()
        } else {
            // Take the buffer too, so that idle sessions hold no allocation.
            std::mem::take(&mut inner.entries)
        };
        let is_last = inner.closing && inner.entries.is_empty();
        Poll::Ready(OutboxBatch {
            entries,
            bytes,
            is_last,
        })
    }

    /// Records that `bytes` bytes were written. Returns the new value of [`Self::bytes`].
    pub fn written(&self, bytes: usize) -> usize {
        let mut inner = self.lock();
        inner.bytes = inner.bytes.saturating_sub(bytes);
        if inner.bytes == 0 {
            inner.backlog = None;
        } else if let Some(backlog) = &mut inner.backlog {
            backlog.written(bytes);
        }
        inner.reliable_bytes()
    }
}

impl Inner {
    fn register_waker(&mut self, writer: &Waker) {
        match &mut self.writer {
            Some(waker) => waker.clone_from(writer),
            none => *none = Some(writer.clone()),
        }
    }

    fn push(&mut self, entry: Entry, kind: Kind) {
        // Without a backlog, all bytes count as replies. We start tracking kinds when an entry of
        // another kind takes the queue over the threshold.
        let exceeds_threshold = self.bytes + entry.bytes > UNTRACKED_BYTES_MAX;
        if self.backlog.is_some() || exceeds_threshold && kind != Kind::Reply {
            self.backlog().push_back(kind, entry.bytes);
        }
        self.bytes += entry.bytes;
        self.entries.push_back(entry);
    }

    fn backlog(&mut self) -> &mut Backlog {
        self.backlog.get_or_insert_with(|| {
            let mut backlog = Box::<Backlog>::default();
            backlog.push_back(Kind::Reply, self.bytes);
            backlog
        })
    }

    fn bytes_of(&self, kind: Kind) -> usize {
        match &self.backlog {
            Some(backlog) => backlog.bytes(kind),
            None if kind == Kind::Reply => self.bytes,
            None => 0,
        }
    }

    fn reliable_bytes(&self) -> usize {
        self.bytes_of(Kind::Reply) + self.bytes_of(Kind::Paced)
    }

    fn close_as_too_slow(&mut self) {
        self.entries.clear();
        self.open = true;
        self.close_code = Some(CloseCode::TooSlow.number());
        self.end(Close::new(CloseCode::TooSlow.number(), "reads too slowly"));
    }

    /// Discards the entries that were held for a welcome that will never be sent.
    fn discard_held(&mut self) {
        if !self.open {
            self.open = true;
            self.entries.clear();
            self.bytes = 0;
            self.backlog = None;
        }
    }

    fn end(&mut self, close: Close) {
        self.ending = Some(Box::new(close.clone()));
        self.closing = true;
        self.push(Outgoing::from(close).into(), Kind::Reply);
    }

    fn wake(&mut self) {
        if self.open
            && let Some(writer) = self.writer.take()
        {
            writer.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use ringpost_protocol::client::{Recipient, Shared, TransientMessages, json};

    use super::*;

    /// Returns an entry that carries `text`. A pong is the simplest one with a payload.
    fn text(text: &str) -> Outgoing {
        Outgoing::Pong(text.to_owned().into())
    }

    fn end(code: u16) -> Close {
        Close::new(code, "")
    }

    /// Queues a reply with a 100-byte limit. Returns whether it was queued.
    fn push(outbox: &Outbox, reply: &str) -> bool {
        outbox.queue(text(reply), Kind::Reply, 100) == Queued::Yes
    }

    /// Takes the next batch and marks it as written. Also returns whether it is the last one.
    fn take(outbox: &Outbox) -> Option<(Vec<Outgoing>, bool)> {
        let Poll::Ready(taken) = outbox.poll_take(&Context::from_waker(Waker::noop())) else {
            return None;
        };
        outbox.written(taken.bytes);
        let is_last = taken.is_last;
        Some((taken.into_outgoing().collect(), is_last))
    }

    #[test]
    fn welcome_precedes_queued_entries() {
        let outbox = Outbox::default();
        assert!(push(&outbox, "message"));
        assert_eq!(take(&outbox), None);
        outbox.open(Some(text("welcome")));
        assert_eq!(
            take(&outbox),
            Some((vec![text("welcome"), text("message")], false))
        );
        assert_eq!(outbox.bytes(), 0);
    }

    #[test]
    fn rejected_session_receives_no_queued_messages() {
        let outbox = Outbox::default();
        push(&outbox, "message");
        assert!(outbox.is_held());
        assert!(outbox.close(end(4509)));
        assert!(!outbox.is_held() && outbox.is_closing());
        assert_eq!(take(&outbox), Some((vec![end(4509).into()], true)));
    }

    #[test]
    fn accepted_session_receives_queued_messages_before_the_close() {
        let outbox = Outbox::default();
        outbox.open(Some(text("welcome")));
        push(&outbox, "message");
        outbox.close(end(4509));
        let all = vec![text("welcome"), text("message"), end(4509).into()];
        assert_eq!(take(&outbox), Some((all, true)));
    }

    #[test]
    fn overflow_leaves_only_the_close() {
        let outbox = Outbox::default();
        outbox.open(None);
        assert!(push(&outbox, &"x".repeat(60)));
        assert!(!push(&outbox, &"x".repeat(60)));
        assert!(!push(&outbox, "later"));
        let end = Close::new(4413, "reads too slowly");
        assert_eq!(take(&outbox), Some((vec![end.into()], true)));
    }

    #[test]
    fn an_empty_outbox_accepts_an_entry_above_its_limit() {
        let outbox = Outbox::default();
        outbox.open(None);
        for _ in 0..2 {
            assert!(push(&outbox, &"x".repeat(200)));
            assert!(matches!(take(&outbox), Some((_, false))));
        }
    }

    #[test]
    fn queued_payload_does_not_pin_its_source_buffer() {
        let outbox = Outbox::default();
        let buffer = Bytes::from(vec![b'x'; 65_536]);
        let pong = Outgoing::Pong(buffer.slice(..12));
        assert_eq!(outbox.queue(pong, Kind::Reply, 100), Queued::Yes);
        assert!(buffer.is_unique());
    }

    #[test]
    fn transient_entry_size_covers_its_memory_and_encoding() {
        for id in ["1".to_owned(), "\u{1}".repeat(64)] {
            let mut messages =
                TransientMessages::new(UserId::new("a").unwrap(), Recipient::Everyone, 0);
            messages.push(&id, "1");
            let entry = Entry::from(Outgoing::Transient(Shared::new(messages)));
            assert!(entry.bytes >= size_of::<Entry>() + size_of::<TransientMessages>() + id.len());
            assert!(entry.bytes >= json::encode(&entry.outgoing).len());
        }
    }

    #[test]
    fn nothing_follows_the_close() {
        let outbox = Outbox::default();
        outbox.open(None);
        assert!(outbox.close(end(1001)));
        assert!(!outbox.finish(CloseCode::TooSlow, "no"));
        assert!(!push(&outbox, "x"));
        assert_eq!(take(&outbox), Some((vec![end(1001).into()], true)));
    }
}
