//! The queue of everything that waits to be written to one client.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use ringpost_base::error::CloseCode;
use ringpost_base::id::UserId;
use ringpost_base::util::lock::locked;
use ringpost_chat::Message;
use ringpost_messaging::delivery::PACED_BYTES;
use ringpost_messaging::subsystem::Queued;
use ringpost_protocol::client::{Close, Event, Outgoing};

use super::backlog::{Backlog, Kind};

/// Maximum number of entries in a batch. More would not fit into one `writev`. An entry has one message or several.
const BATCH_ENTRIES: usize = 64;
/// A batch ends after so many bytes. It may be compressed before it is written, which takes about 1 ms for this size.
const BATCH_BYTES: usize = 64 * 1024;
/// Up to so many waiting bytes all entries count as replies. So a client that keeps up needs no [`Backlog`].
const UNSORTED_BYTES_MAX: usize = 16 * 1024;
/// What an entry with transient messages counts in addition to their size, in bytes. A lone small message takes about so
/// much more memory than its JSON, and others can fill an outbox with them.
const TRANSIENT_ENTRY_BYTES: usize = 160;

/// The queue to one session, bounded for each `Kind` in the bytes of [`Outgoing::size`]. What others send never closes a
/// session here: it is dropped, or waits at its source. If the replies overflow, the queue is dropped and the session is
/// closed with 4413. Everything is held back until [`Self::open`].
#[derive(Debug, Default)]
pub struct Outbox {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    entries: VecDeque<Entry>,
    /// Bytes of the entries that are queued or being written.
    bytes: usize,
    /// The kinds of these bytes. `None` if they all count as replies.
    backlog: Option<Box<Backlog>>,
    /// The session is accepted or refused. Nothing is written before, so that the welcome is the first.
    open: bool,
    /// The end of the session is queued. Nothing may follow it.
    closing: bool,
    /// Code of that end, if the node has closed the session.
    close_code: Option<u16>,
    /// A copy of that end, whoever has asked for it.
    ending: Option<Box<Close>>,
    /// A backend has chosen its code.
    is_code_custom: bool,
    /// Waker of the writer while it has nothing to write.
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
        // A payload may be a slice of a large buffer, which it would keep alive without counting it.
        let outgoing = match outgoing {
            Outgoing::Raw(message) => Outgoing::Raw(message.copied()),
            Outgoing::Pong(payload) => Outgoing::Pong(Bytes::copy_from_slice(&payload)),
            other => other,
        };
        Self { outgoing, bytes }
    }
}

/// A batch that the writer has taken from an outbox.
#[derive(Debug)]
pub struct Taken {
    entries: VecDeque<Entry>,
    /// What the batch counts against the bounds, until it is passed to [`Outbox::written`].
    pub bytes: usize,
    /// The batch ends with the end of the session.
    pub is_last: bool,
}

impl Taken {
    /// Returns whether `user` has caused most of the bytes: replies, and the user's own messages.
    pub fn is_mostly_caused_by(&self, user: &UserId) -> bool {
        let is_own =
            |message: &Message| message.from() == user.as_str() && !message.is_of_backend();
        let caused = self.entries.iter().filter(|entry| match &entry.outgoing {
            Outgoing::Reply(_) | Outgoing::Pong(_) => true,
            Outgoing::Stored(batch) => batch.messages.iter().all(|stored| is_own(&stored.message)),
            Outgoing::Transient(batch) => batch.from == *user,
            Outgoing::Event(_) | Outgoing::Raw(_) | Outgoing::Ping | Outgoing::Close(_) => false,
        });
        2 * caused.map(|entry| entry.bytes).sum::<usize>() > self.bytes
    }

    /// Returns the entries in their order.
    pub fn into_outgoing(self) -> impl ExactSizeIterator<Item = Outgoing> {
        self.entries.into_iter().map(|entry| entry.outgoing)
    }
}

/// An outbox at one moment.
#[derive(Debug, Clone, Copy)]
pub struct OutboxState {
    /// See [`Outbox::is_held`].
    pub is_held: bool,
    /// See [`Outbox::is_closing`].
    pub is_closing: bool,
    /// The number of entries that the writer has not taken.
    pub entries: usize,
    /// The bytes of all kinds that are queued or being written.
    pub bytes: usize,
}

impl Outbox {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        locked(&self.inner)
    }

    /// Wakes the writer, like a new entry.
    pub fn wake(&self) {
        self.lock().wake();
    }

    /// Queues an entry. `Kind` says what happens if more than `bytes_max` of its kind would wait.
    pub(super) fn queue(&self, outgoing: Outgoing, kind: Kind, bytes_max: usize) -> Queued {
        let entry = Entry::from(outgoing);
        let mut inner = self.lock();
        if inner.closing {
            return Queued::Closed;
        }
        let bytes_max = match kind {
            Kind::Paced => usize::MAX,
            // Stored messages are held back now. They get a larger part of the connection if less waits before them.
            Kind::Transient if inner.bytes_of(Kind::Paced) > PACED_BYTES / 2 => bytes_max / 8,
            Kind::Event => bytes_max / 2,
            Kind::Reply | Kind::Transient | Kind::EventGap => bytes_max,
        };
        let waiting = inner.bytes_of(kind);
        if kind == Kind::EventGap && waiting > 0 {
            return Queued::Yes;
        }
        let queued = if waiting == 0 || waiting + entry.bytes <= bytes_max {
            inner.push(entry, kind);
            Queued::Yes
        } else if kind == Kind::Reply {
            inner.close_as_too_slow();
            Queued::Closed
        } else {
            inner.backlog().is_overrun = true;
            if kind != Kind::Event || inner.bytes_of(Kind::EventGap) > 0 {
                return Queued::Dropped;
            }
            inner.push(Outgoing::from(Event::EventsDropped).into(), Kind::EventGap);
            Queued::Dropped
        };
        inner.wake();
        queued
    }

    /// Returns whether [`Self::bytes`] has reached `bytes_max`. The caller holds its messages back then.
    pub(super) fn is_full(&self, bytes_max: usize) -> bool {
        let mut inner = self.lock();
        let is_full = inner.reliable_bytes() >= bytes_max;
        if is_full {
            inner.backlog().is_overrun = true;
        }
        is_full
    }

    /// Closes the session with 4413 if entries were dropped or held back since the queue was last empty. For a client that
    /// has stopped reading.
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

    /// Releases the entries that were held back, after `first`. Returns `false`, without any change, if the session was
    /// accepted or refused before.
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

    /// Queues the end of the session after all other entries. Returns `false` if one was queued before; then nothing
    /// changes.
    pub fn finish(&self, code: CloseCode, reason: &str) -> bool {
        self.close(Close::new(code.number(), reason))
    }

    /// Like [`Self::finish`], with any end.
    pub fn close(&self, close: Close) -> bool {
        let mut inner = self.lock();
        let first = !inner.closing;
        inner.forgo();
        if first {
            inner.close_code = close.code;
            inner.is_code_custom = close.other_code.is_some();
            inner.end(close);
        }
        inner.wake();
        first
    }

    /// Answers the client's Close frame with the same code, unless an end is queued already.
    pub fn answer_close(&self, code: Option<u16>) {
        let mut inner = self.lock();
        inner.forgo();
        if !inner.closing {
            inner.end(Close {
                code,
                other_code: None,
                reason: Box::default(),
                error: None,
            });
        }
    }

    /// Returns the bytes of replies and stored messages that are queued or being written. Entries that may be dropped do
    /// not count, so they hold up neither the client's requests nor its stored messages.
    pub fn bytes(&self) -> usize {
        self.lock().reliable_bytes()
    }

    /// Returns whether the entries are held back, because the session was neither accepted nor refused.
    pub fn is_held(&self) -> bool {
        !self.lock().open
    }

    /// Returns whether the end of the session is queued or written.
    pub fn is_closing(&self) -> bool {
        self.lock().closing
    }

    /// Returns the code with which the node has closed the session.
    pub fn close_code(&self) -> Option<u16> {
        self.lock().close_code
    }

    /// Returns the code with which either side has closed the session, and the reason for people.
    pub(super) fn ending(&self) -> (Option<u16>, Box<str>) {
        let inner = self.lock();
        match inner
            .ending
            .as_deref()
            .filter(|ending| ending.code.is_some())
        {
            Some(ending) if inner.close_code.is_some() => (ending.code, ending.reason.clone()),
            Some(it) => (it.code, "closed by the client".into()),
            None => (None, "the connection has ended without a close code".into()),
        }
    }

    /// Returns whether the session was closed because its token or login has expired, or by a backend.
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

    /// Returns the present state. The next entry wakes the caller.
    pub fn poll_state(&self, cx: &Context<'_>) -> OutboxState {
        let mut inner = self.lock();
        inner.remember(cx.waker());
        OutboxState {
            is_held: !inner.open,
            is_closing: inner.closing,
            entries: inner.entries.len(),
            bytes: inner.bytes,
        }
    }

    /// Takes the next batch. If there is none, wakes the caller when an entry is queued.
    pub fn poll_take(&self, cx: &Context<'_>) -> Poll<Taken> {
        let mut inner = self.lock();
        if !inner.open || inner.entries.is_empty() {
            inner.remember(cx.waker());
            return Poll::Pending;
        }
        let (mut count, mut bytes) = (0, 0);
        while count < inner.entries.len().min(BATCH_ENTRIES) && bytes < BATCH_BYTES {
            bytes += inner.entries[count].bytes;
            count += 1;
        }
        let entries = if count < inner.entries.len() {
            inner.entries.drain(..count).collect()
        } else {
            // An idle session keeps no buffer.
            std::mem::take(&mut inner.entries)
        };
        let is_last = inner.closing && inner.entries.is_empty();
        Poll::Ready(Taken {
            entries,
            bytes,
            is_last,
        })
    }

    /// Records that `bytes` bytes were written. Returns [`Self::bytes`].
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
    fn remember(&mut self, writer: &Waker) {
        match &mut self.writer {
            Some(waker) => waker.clone_from(writer),
            none => *none = Some(writer.clone()),
        }
    }

    fn push(&mut self, entry: Entry, kind: Kind) {
        let is_much = self.bytes + entry.bytes > UNSORTED_BYTES_MAX;
        if self.backlog.is_some() || is_much && kind != Kind::Reply {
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

    /// Drops the entries that were held back for the welcome, which will not come.
    fn forgo(&mut self) {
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
    use ringpost_protocol::client::{RawMessage, Recipient, Shared, TransientMessages, json};

    use super::*;

    fn text(text: &str) -> Outgoing {
        Outgoing::Raw(RawMessage::Text(text.to_owned().into()))
    }

    fn end(code: u16) -> Close {
        Close::new(code, "")
    }

    /// Queues a reply, with a bound of 100 bytes. Returns whether it is queued.
    fn push(outbox: &Outbox, reply: &str) -> bool {
        outbox.queue(text(reply), Kind::Reply, 100) == Queued::Yes
    }

    /// Returns the next batch and whether it is the last one, and reports it as written.
    fn take(outbox: &Outbox) -> Option<(Vec<Outgoing>, bool)> {
        let Poll::Ready(taken) = outbox.poll_take(&Context::from_waker(Waker::noop())) else {
            return None;
        };
        outbox.written(taken.bytes);
        let is_last = taken.is_last;
        Some((taken.into_outgoing().collect(), is_last))
    }

    #[test]
    fn the_welcome_is_sent_before_all_that_is_queued() {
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
    fn a_session_rejected_before_its_welcome_gets_no_queued_messages() {
        let outbox = Outbox::default();
        push(&outbox, "message");
        assert!(outbox.is_held());
        assert!(outbox.close(end(4509)));
        assert!(!outbox.is_held() && outbox.is_closing());
        assert_eq!(take(&outbox), Some((vec![end(4509).into()], true)));
    }

    #[test]
    fn an_accepted_session_gets_its_queued_messages_before_its_end() {
        let outbox = Outbox::default();
        outbox.open(Some(text("welcome")));
        push(&outbox, "message");
        outbox.close(end(4509));
        let all = vec![text("welcome"), text("message"), end(4509).into()];
        assert_eq!(take(&outbox), Some((all, true)));
    }

    #[test]
    fn an_overflow_leaves_only_the_end() {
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
    fn a_waiting_payload_does_not_keep_the_buffer_that_it_came_in() {
        let (outbox, buffer) = (Outbox::default(), Bytes::from(vec![b'x'; 65_536]));
        let part = || buffer.slice(..12);
        for outgoing in [
            Outgoing::Raw(RawMessage::Text(part())),
            Outgoing::Raw(RawMessage::Binary(part())),
            Outgoing::Pong(part()),
        ] {
            assert_eq!(outbox.queue(outgoing, Kind::Reply, 100), Queued::Yes);
        }
        assert!(buffer.is_unique());
    }

    #[test]
    fn a_lone_transient_message_counts_as_much_as_its_memory_and_its_encoding() {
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
    fn nothing_follows_the_end() {
        let outbox = Outbox::default();
        outbox.open(None);
        assert!(outbox.close(end(1001)));
        assert!(!outbox.finish(CloseCode::TooSlow, "no"));
        assert!(!push(&outbox, "x"));
        assert_eq!(take(&outbox), Some((vec![end(1001).into()], true)));
    }
}
