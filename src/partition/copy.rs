//! A copy of one partition: its messages in their streams, and the history that gives positions a meaning.
//!
//! The owner and its replicas apply the same operations in the same order. An operation is a plain change: the owner
//! alone decides about limits, ages and repeats.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use hashbrown::HashTable;
use indexmap::IndexMap;
use ring::digest::{Context, SHA256};

use super::budget::{Budget, Usage};
use super::history::{Branch, History, Number, Offset, Position, Process, covers};
use super::journal::{Change, Journal, Log};
use super::limits::{
    Amount, Author, ENTRY_BYTES, FLOOR_BYTES, ID_BYTES, Millis, Recent, STREAM_BYTES, StreamLimits,
    USER_MESSAGES_MIN, shrink,
};
use crate::auth::access::WhenFull;
use crate::config::Shares;
use crate::id::{StreamKey, UserId};
use crate::link::Outcome;
use crate::ring::PartitionId;

/// Memory of an id by which a repeat is recognised.
const ID: Usage = Usage::promised(ID_BYTES);

/// Returns the memory of the floors of empty streams.
const fn floors(count: usize) -> Usage {
    Usage::promised(count * FLOOR_BYTES)
}

/// A kept message, without its place in a stream. A clone copies no text.
#[derive(Clone, PartialEq, Eq)]
pub struct Message {
    /// Sender, message id and body, one after the other.
    text: Arc<str>,
    /// Milliseconds since the Unix epoch, set by the node that took the message from its sender.
    pub ts_ms: u64,
    /// The account in which the message counts.
    author: Author,
    id_at: u16,
    id_bytes: u8,
    /// True if the sender wants to know when the message is acked.
    pub notify: bool,
}

impl Message {
    /// Creates a message. `id` has 1 to 64 bytes. `body` is JSON text, which is passed on byte for byte.
    pub fn new(from: &UserId, id: &str, body: &str, ts_ms: u64, notify: bool) -> Self {
        Self::joined(from.as_str(), id, body, ts_ms, notify)
    }

    /// Like [`Self::new`], for a sender whose name has passed [`UserId::check`].
    pub(crate) fn joined(from: &str, id: &str, body: &str, ts_ms: u64, notify: bool) -> Self {
        thread_local! {
            /// An `Arc` cannot be written in parts, and a second allocation for each message would be slower.
            static JOINED: RefCell<String> = RefCell::default();
        }
        let text = JOINED.with_borrow_mut(|text| {
            text.clear();
            text.extend([from, id, body]);
            text.as_str().into()
        });
        Self {
            text,
            author: Author::user(from),
            id_at: u16::try_from(from.len()).expect("user ids are short"),
            id_bytes: u8::try_from(id.len()).expect("message ids are short"),
            ts_ms,
            notify,
        }
    }

    /// Records that a backend has sent the message in the sender's name. Such messages count in no user's account.
    pub fn mark_of_backend(&mut self) {
        self.author = Author::BACKEND;
    }

    pub fn is_of_backend(&self) -> bool {
        self.author == Author::BACKEND
    }

    fn body_at(&self) -> usize {
        usize::from(self.id_at) + usize::from(self.id_bytes)
    }

    pub fn from(&self) -> &str {
        &self.text[..usize::from(self.id_at)]
    }

    pub fn sender(&self) -> UserId {
        UserId::new(self.from()).expect("the sender was checked before")
    }

    pub fn id(&self) -> &str {
        &self.text[usize::from(self.id_at)..self.body_at()]
    }

    pub fn body(&self) -> &str {
        &self.text[self.body_at()..]
    }

    /// Returns sender, id and body, one after the other, in memory that is shared with this message.
    pub(crate) fn text(&self) -> &Arc<str> {
        &self.text
    }

    pub fn body_len(&self) -> usize {
        self.text.len() - self.body_at()
    }

    /// Returns the message without its body, in memory of its own.
    #[must_use]
    pub fn without_body(&self) -> Self {
        Self::joined(self.from(), self.id(), "", self.ts_ms, self.notify)
    }

    pub fn key(&self, stream: &StreamKey) -> MessageKey {
        MessageKey::new(stream, self.from(), self.id())
    }

    /// Returns the size of sender, id and body in bytes. It counts against the limits of a stream.
    pub fn size(&self) -> usize {
        self.text.len()
    }

    /// Returns the author, and the bytes that the message adds to the author's account. A user may write to many
    /// inboxes, so one is included.
    pub(super) fn charge(&self) -> (Author, usize) {
        (self.author, STREAM_BYTES + ENTRY_BYTES + self.size())
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = (self.from(), self.id(), self.body());
        (text, self.ts_ms, self.notify, self.is_of_backend()).fmt(f)
    }
}

/// Identifies a message on all nodes: the first 128 bits of SHA-256 over its stream, its sender and the sender's id. A
/// message with a known key is dropped as a repeat, so no user may be able to make one with the key of another message.
/// A fast hash without a secret does not prevent that, and with a secret the keys of two nodes would differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageKey(pub [u8; 16]);

impl MessageKey {
    pub fn new(stream: &StreamKey, from: &str, id: &str) -> Self {
        Self(digest(stream, &[from, id]))
    }
}

/// Identifies a stream on all nodes, for places that do not need its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamHash(pub u64);

fn stream_hash(stream: &StreamKey) -> StreamHash {
    StreamHash(u64::from_le_bytes(digest(stream, &[])))
}

/// Returns the first bytes of the SHA-256 of a stream and some texts.
fn digest<const N: usize>(stream: &StreamKey, texts: &[&str]) -> [u8; N] {
    let mut hash = Context::new(&SHA256);
    hash.update(&[u8::from(stream.is_room())]);
    for text in std::iter::once(&stream.as_str()).chain(texts) {
        // The length keeps ("a", "bc") and ("ab", "c") apart.
        let length = u16::try_from(text.len()).expect("names and ids are short");
        hash.update(&length.to_le_bytes());
        hash.update(text.as_bytes());
    }
    let hash = hash.finish();
    let first = hash.as_ref().first_chunk();
    *first.expect("at most 32 bytes are wanted")
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub offset: Offset,
    /// Time when the message was accepted.
    pub at_ms: Millis,
    pub message: Message,
    /// Positions that the message had in histories that were merged into this one. There are nearly always none.
    #[expect(clippy::box_collection, reason = "an entry needs only one pointer")]
    earlier: Option<Box<Vec<Position>>>,
}

impl Entry {
    pub fn new(offset: Offset, at_ms: Millis, message: Message, earlier: &[Position]) -> Self {
        let mut entry = Self {
            offset,
            at_ms,
            message,
            earlier: None,
        };
        entry.add_earlier(earlier);
        entry
    }

    /// Returns the author, and what the message adds to the author's account. See [`Stream::history_end`].
    fn charge(&self, history_end: Offset) -> (Author, Usage) {
        let (author, bytes) = self.message.charge();
        if self.offset <= history_end {
            (author, Usage::history(bytes))
        } else {
            (author, Usage::promised(bytes))
        }
    }

    pub fn earlier(&self) -> &[Position] {
        self.earlier.as_ref().map_or(&[], |earlier| earlier)
    }

    fn add_earlier(&mut self, positions: &[Position]) {
        if !positions.is_empty() {
            let earlier = self.earlier.get_or_insert_default();
            for at in positions {
                if !earlier.contains(at) {
                    earlier.push(*at);
                }
            }
        }
    }
}

/// An inbox or room with messages.
#[derive(Debug, Clone, Default)]
pub struct Stream {
    pub(super) entries: VecDeque<Entry>,
    /// Offset up to which the user has read. In a room: up to which every node with members has the messages.
    pub read: Offset,
    /// Last message that was dropped. If none is known, the common floor of all streams.
    floor: Offset,
    /// Last operation that changed this stream.
    pub(super) last: Offset,
    has_dropped: bool,
    bytes: u32,
    read_messages: u32,
    read_bytes: u32,
    /// `None` while the stream has few messages and has dropped none of them: then all count as recent.
    recent: Option<Box<Recent>>,
}

impl Stream {
    /// Creates an empty stream. `floor` is the last dropped message, if one is known, and `horizon` the common floor.
    fn new(floor: Option<Offset>, horizon: Offset) -> Self {
        Self {
            floor: floor.unwrap_or(horizon),
            has_dropped: floor.is_some(),
            ..Self::default()
        }
    }

    pub fn after(&self, offset: Offset) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.range(self.index_after(offset)..)
    }

    fn index_after(&self, offset: Offset) -> usize {
        match self.entries.back() {
            Some(last) if last.offset > offset => {
                self.entries.partition_point(|entry| entry.offset <= offset)
            }
            _ => self.entries.len(),
        }
    }

    /// Returns the number and size of unread messages.
    pub fn waiting(&self) -> Amount {
        Amount {
            messages: self.entries.len() - self.read_messages as usize,
            bytes: (self.bytes - self.read_bytes) as usize,
        }
    }

    /// Returns the memory that the stream takes, in bytes, as the budget counts it.
    pub(super) fn taken(&self) -> usize {
        STREAM_BYTES + self.entries.len() * ENTRY_BYTES + self.bytes as usize
    }

    /// Returns the offset up to which the budget counts messages as history.
    ///
    /// That is all of a room, because only its owner knows which messages are delivered. The others are delivered in a
    /// moment, and the owner does not evict them before.
    fn history_end(&self, key: &StreamKey) -> Offset {
        if key.is_room() {
            Offset::MAX
        } else {
            self.read
        }
    }

    /// Returns the messages that the budget counts as history, the oldest first.
    pub(super) fn history(&self, key: &StreamKey) -> impl Iterator<Item = &Entry> + use<'_> {
        let end = self.history_end(key);
        (self.entries.iter()).take_while(move |entry| entry.offset <= end)
    }

    fn usage(&self, key: &StreamKey) -> Usage {
        let waiting = self.waiting();
        if key.is_room() || waiting.messages == 0 {
            return Usage::history(self.taken());
        }
        let promised = STREAM_BYTES + waiting.messages * ENTRY_BYTES + waiting.bytes;
        Usage::promised(promised) + Usage::history(self.taken() - promised)
    }

    /// Checks whether a new message fits. The limits hold for the messages of all users together, and separately for
    /// those of all backends, so neither can crowd out the other. Each user has a share.
    ///
    /// Returns the offsets of the unread messages that have to go first, which are none unless the limits say
    /// [`WhenFull::DropOldest`]. Then the user's own messages go until the new one fits into the share, and those of
    /// anybody until it fits into the stream.
    pub(super) fn admit(
        &self,
        message: &Message,
        is_room: bool,
        limits: &StreamLimits,
        shares: Shares,
    ) -> Result<Vec<Offset>, Outcome> {
        let (all, ids, bytes) = (self.waiting(), self.recent(None), message.size());
        let of_user = limits.of_one_user(shares.user_of_inbox);
        let mut displaced = Vec::new();
        if of_user.take(all, ids, bytes).is_ok() {
            // The whole stream is below the share of one user, so nothing has to be added up.
            return Ok(displaced);
        }
        let mut fit = |limits: &StreamLimits, ids, counts: &dyn Fn(&Entry) -> bool| {
            let stays = |it: &&Entry| counts(it) && displaced.binary_search(&it.offset).is_err();
            let mut oldest = self.waits().filter(stays);
            let (mut there, mut more) = (amount(oldest.clone()), Vec::new());
            while limits.when_full == WhenFull::DropOldest
                && !limits.has_space(there, bytes)
                && let Some(entry) = oldest.next()
            {
                more.push(entry.offset);
                there.messages -= 1;
                there.bytes -= entry.message.size();
            }
            displaced.append(&mut more);
            displaced.sort_unstable();
            limits.take(there, ids, bytes)
        };
        let own = if message.is_of_backend() {
            Ok(())
        } else {
            let is_own = |entry: &Entry| entry.message.author == message.author;
            fit(&of_user, self.recent(Some(message.author)), &is_own)
        };
        let refusal = |of_room, of_inbox| if is_room { of_room } else { of_inbox };
        if limits.take(all, ids, bytes).is_err() {
            let backend_ids = self.recent(Some(Author::BACKEND));
            let ids = if message.is_of_backend() {
                backend_ids
            } else {
                ids - backend_ids
            };
            let is_alike = |entry: &Entry| entry.message.is_of_backend() == message.is_of_backend();
            fit(limits, ids, &is_alike).map_err(|of_room| refusal(of_room, Outcome::InboxFull))?;
        }
        own.map_err(|of_room| refusal(of_room, Outcome::OverInboxShare))?;
        Ok(displaced)
    }

    fn waits(&self) -> impl Iterator<Item = &Entry> + Clone {
        self.entries.range(self.read_messages as usize..)
    }

    fn recent(&self, author: Option<Author>) -> usize {
        if let Some(recent) = &self.recent {
            return recent.of(author);
        }
        let is_theirs = |it: &&Entry| author.is_none_or(|author| it.message.author == author);
        self.entries.iter().filter(is_theirs).count()
    }

    fn append(&mut self, entry: Entry) {
        if self.entries.len() >= USER_MESSAGES_MIN {
            self.count_recent();
        }
        if let Some(recent) = &mut self.recent {
            recent.count(entry.message.author);
        }
        self.push(entry);
    }

    fn count_recent(&mut self) {
        self.recent.get_or_insert_with(|| {
            let mut recent = Box::<Recent>::default();
            let entries = self.entries.iter();
            entries.for_each(|entry| recent.count(entry.message.author));
            recent
        });
    }

    /// Adds the next message without counting it as recent.
    fn push(&mut self, entry: Entry) {
        if self.entries.capacity() == 0 {
            // Most inboxes have one message, and `VecDeque` would allocate four places at first.
            self.entries.reserve_exact(1);
        }
        let bytes = count(entry.message.size());
        self.bytes += bytes;
        if entry.offset <= self.read {
            self.read_messages += 1;
            self.read_bytes += bytes;
        }
        self.entries.push_back(entry);
    }

    /// Marks everything up to `through` as read. Returns the number of messages that were unread before.
    fn mark_read(&mut self, through: Offset) -> usize {
        let news = amount(self.read_by(through));
        self.read = self.read.max(through);
        self.read_messages += count(news.messages);
        self.read_bytes += count(news.bytes);
        news.messages
    }

    /// Returns the messages that [`Self::mark_read`] would mark.
    pub(super) fn read_by(&self, through: Offset) -> impl Iterator<Item = &Entry> {
        self.waits()
            .take_while(move |entry| entry.offset <= through)
    }

    /// Returns the last message to drop, if the read messages exceed a limit by more than 1/64. Each drop is an operation,
    /// so it is done for several messages.
    pub(super) fn surplus(&self, limits: &StreamLimits) -> Option<Offset> {
        let (mut messages, mut bytes) = (self.read_messages as usize, self.read_bytes as usize);
        let exceeds = |value: usize, limit: usize| value - value / 64 > limit;
        if !exceeds(messages, limits.read_max) && !exceeds(bytes, limits.read_bytes_max) {
            return None;
        }
        let mut last = None;
        for entry in &self.entries {
            if messages <= limits.read_max && bytes <= limits.read_bytes_max {
                break;
            }
            last = Some(entry.offset);
            messages -= 1;
            bytes -= entry.message.size();
        }
        last
    }

    pub(super) fn expired(&self, now: Millis, limits: &StreamLimits) -> Option<Offset> {
        let is_old = |entry: &&Entry| entry.at_ms + limits.age_max_ms <= now;
        let last = self.entries.iter().take_while(is_old).last();
        last.map(|entry| entry.offset)
    }

    /// Removes and returns those of the messages up to an offset for which `goes` is true.
    fn remove(&mut self, through: Offset, goes: impl Fn(&Entry) -> bool) -> Vec<Entry> {
        let end = self.index_after(through);
        if end < self.entries.len() || !self.entries.iter().all(&goes) {
            self.count_recent();
        }
        let (removed, left): (Vec<_>, Vec<_>) = self.entries.drain(..end).partition(goes);
        for entry in left.into_iter().rev() {
            self.entries.push_front(entry);
        }
        for entry in &removed {
            let bytes = count(entry.message.size());
            self.bytes -= bytes;
            if entry.offset <= self.read {
                self.read_messages -= 1;
                self.read_bytes -= bytes;
            }
            self.floor = self.floor.max(entry.offset);
            self.has_dropped = true;
        }
        // The budget counts no more than two places for each message.
        if self.entries.len() < self.entries.capacity() / 2 {
            self.entries.shrink_to(self.entries.len() * 3 / 2);
        }
        removed
    }
}

fn amount<'a>(entries: impl Iterator<Item = &'a Entry>) -> Amount {
    entries.fold(Amount::default(), |sum, entry| Amount {
        messages: sum.messages + 1,
        bytes: sum.bytes + entry.message.size(),
    })
}

/// Takes messages out of the accounts of their authors. See [`Stream::history_end`].
fn refund<'a>(budget: &Budget, removed: impl IntoIterator<Item = &'a Entry>, history_end: Offset) {
    for entry in removed {
        let (author, usage) = entry.charge(history_end);
        budget.charge(author, usage, Usage::NONE);
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Append {
        stream: StreamKey,
        key: MessageKey,
        message: Message,
        /// Positions that the message had in merged histories.
        earlier: Vec<Position>,
    },
    /// Adds positions to a message that both sides of a split have. Readers of the other side saw the message there.
    Earlier {
        stream: StreamKey,
        offset: Offset,
        earlier: Vec<Position>,
    },
    /// Marks everything up to `through` as read by the user.
    Read { stream: StreamKey, through: Offset },
    /// Removes messages because they are too old or too many, or because a backend deletes them.
    Drop {
        stream: StreamKey,
        /// Limits the removal to messages of this sender.
        from: Option<UserId>,
        through: Offset,
    },
    /// Removes messages to make space for newer ones.
    Evict {
        stream: StreamKey,
        /// Offsets of the messages, rising.
        offsets: Vec<Offset>,
    },
    /// Ends the merge of another copy, after its messages. So a replica that has only some of these messages does not
    /// claim the other copy's branches.
    Merged {
        /// Branches of the other copy. Positions in their histories are known from now on.
        branches: Vec<Branch>,
        /// Hashes of streams in which the other copy had dropped messages that this copy never had. Their floors rise.
        missing: Vec<StreamHash>,
        /// Ids that the other copy has accepted.
        ids: Vec<MessageKey>,
    },
    /// Forgets the ids of messages up to this offset. Their repeats are not recognised any more.
    ForgetIds(Offset),
    /// Replaces the floors of empty streams up to this offset by one common floor.
    ForgetFloors(Offset),
    /// Changes nothing. Its acknowledgement proves that a replica lives.
    Barrier,
}

impl Operation {
    /// Returns the stream that changes, if the operation changes a single one.
    pub fn stream(&self) -> Option<&StreamKey> {
        match self {
            Self::Append { stream, .. }
            | Self::Earlier { stream, .. }
            | Self::Read { stream, .. }
            | Self::Drop { stream, .. }
            | Self::Evict { stream, .. } => Some(stream),
            _ => None,
        }
    }

    /// Returns the approximate size in memory and on the wire, in bytes.
    pub fn size(&self) -> usize {
        const FIXED: usize = 48;
        let content = match self {
            Self::Append {
                stream, message, ..
            } => stream.as_str().len() + message.size(),
            Self::Evict { stream, offsets } => {
                stream.as_str().len() + size_of_val(offsets.as_slice())
            }
            Self::Merged { missing, ids, .. } => 8 * missing.len() + size_of_val(ids.as_slice()),
            _ => 0,
        };
        FIXED + content
    }
}

/// The place from which a subscribed client reads on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Resumed {
    /// The client gets the messages after this offset.
    pub cursor: Offset,
    /// True if the client gets everything that it has not seen. `None` if the client gave no position.
    pub recovered: Option<bool>,
    /// History and offset of a position in a merged branch. The client has seen messages with a position up to there.
    seen: Option<Box<(History, Offset)>>,
}

impl Resumed {
    /// Returns true if the client has seen this message in a copy that was merged.
    pub fn has_seen(&self, entry: &Entry) -> bool {
        self.seen.as_ref().is_some_and(|seen| {
            let (history, through) = &**seen;
            let mut places = entry.earlier().iter();
            places.any(|at| at.offset <= *through && history.has(*at))
        })
    }
}

/// The place from which a client asks to read on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Resume {
    /// The client gave no position, and gets unread messages.
    #[default]
    Unread,
    /// The client reads on after this position. The owner may or may not know the position.
    After(Position),
    /// The client wants only new messages.
    Now,
    /// The client gave a position that no node gave out.
    Unknown,
}

/// Upper bound of offsets. Every JSON reader keeps integers below it exactly.
pub const OFFSET_END: Offset = 1 << 53;

impl Resume {
    /// Converts a client's position. [`is_epoch`] must hold for `epoch`, and `offset` must be below [`OFFSET_END`].
    pub fn given(epoch: &str, offset: Offset) -> Self {
        match Number::parse(epoch) {
            Some(epoch) => Self::After(Position { epoch, offset }),
            None => Self::Unknown,
        }
    }

    /// Returns the position, if a node may have given it out.
    pub fn position(self) -> Option<Position> {
        match self {
            Self::After(position) => Some(position),
            Self::Unread | Self::Now | Self::Unknown => None,
        }
    }
}

/// Returns true if a client may send this text as an epoch: 1 to 64 of `A-Z a-z 0-9 _ -`. Those of nodes are shorter.
pub fn is_epoch(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    (1..=64).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// The state of a [`Stream`], as sent to another node. Fields with equal names mean the same.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamState {
    pub key: StreamKey,
    /// Time of the sender's clock, to which the times of the messages belong.
    pub now_ms: Millis,
    pub read: Offset,
    pub floor: Offset,
    pub last: Offset,
    pub has_dropped: bool,
    pub entries: Vec<Entry>,
}

impl StreamState {
    /// Returns the approximate size in memory and on the wire, in bytes.
    pub fn size(&self) -> usize {
        const EACH: usize = 24;
        let entries = self.entries.iter().map(|entry| EACH + entry.message.size());
        2 * EACH + self.key.as_str().len() + entries.sum::<usize>()
    }
}

/// Everything in a copy except its streams.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rest {
    pub streams: Vec<StreamHash>,
    pub floors: Vec<(StreamHash, Offset)>,
    /// Floor of all other streams.
    pub horizon: Offset,
    /// Ids by which repeats are recognised, with the offsets of their messages.
    pub ids: Vec<(MessageKey, Offset)>,
    /// Branches that were merged into the copy.
    pub forks: Vec<Branch>,
}

/// Returns the approximate size of a part of a copy in memory and on the wire, in bytes.
pub(super) fn part_size(streams: &[StreamState], rest: Option<&Rest>) -> usize {
    let rest = rest.map_or(0, |rest| {
        8 * rest.streams.len() + 16 * rest.floors.len() + 24 * rest.ids.len()
    });
    rest + streams.iter().map(StreamState::size).sum::<usize>()
}

/// Streams by their keys. About half of the places are empty. Each takes 9 bytes, and in a `HashMap` it would take 41.
#[derive(Debug, Default)]
struct Streams {
    table: HashTable<Box<(StreamKey, Stream)>>,
    hasher: RandomState,
}

impl Streams {
    fn get(&self, key: &StreamKey) -> Option<&Stream> {
        let found = (self.table).find(self.hasher.hash_one(key), |stream| stream.0 == *key);
        found.map(|stream| &stream.1)
    }

    fn get_mut(&mut self, key: &StreamKey) -> Option<&mut Stream> {
        let found = (self.table).find_mut(self.hasher.hash_one(key), |stream| stream.0 == *key);
        found.map(|stream| &mut stream.1)
    }

    /// Adds a stream. There must be none with this key.
    fn insert(&mut self, key: StreamKey, stream: Stream) {
        let (hash, hasher) = (self.hasher.hash_one(&key), &self.hasher);
        let new = Box::new((key, stream));
        (self.table).insert_unique(hash, new, |stream| hasher.hash_one(&stream.0));
    }

    /// Removes and returns a stream. Releases memory of the table when it has become much smaller.
    fn remove(&mut self, key: &StreamKey) -> Option<Stream> {
        let (hash, hasher) = (self.hasher.hash_one(key), &self.hasher);
        let found = self.table.find_entry(hash, |stream| stream.0 == *key);
        let (removed, _) = found.ok()?.remove();
        if self.table.len() < self.table.capacity() / 8 {
            (self.table).shrink_to_fit(|stream| hasher.hash_one(&stream.0));
        }
        Some(removed.1)
    }

    fn iter(&self) -> impl ExactSizeIterator<Item = (&StreamKey, &Stream)> {
        self.table.iter().map(|stream| (&stream.0, &stream.1))
    }

    fn iter_mut(&mut self) -> impl Iterator<Item = (&StreamKey, &mut Stream)> {
        let all = self.table.iter_mut();
        all.map(|stream| (&stream.0, &mut stream.1))
    }
}

/// An accepted message. Packed, so that a place in the table takes 28 bytes instead of 32.
#[repr(C, packed(4))]
#[derive(Debug, Clone, Copy)]
struct Accepted {
    at: Offset,
    author: Author,
}

#[derive(Debug)]
pub struct Copy {
    /// Process that writes to this copy.
    pub owner: Process,
    pub branch: Branch,
    /// Other branches of which this copy has the messages: merged ones, and what it had before it followed its owner.
    pub(super) forks: Vec<Branch>,
    streams: Streams,
    /// Floors of empty streams, by the hash of the stream's name.
    floors: HashMap<StreamHash, Offset>,
    /// Floor of all streams that are neither in `streams` nor in `floors`.
    horizon: Offset,
    /// Offsets and authors of accepted messages. Nobody can choose many keys that collide, because the hash function is
    /// random and the keys are digests.
    ids: HashMap<MessageKey, Accepted, foldhash::fast::RandomState>,
    pub(super) budget: Arc<Budget>,
    /// `None` if the copy is not kept on disk.
    pub(super) log: Option<Log>,
}

impl Copy {
    pub fn new(owner: Process, budget: &Arc<Budget>) -> Self {
        Self {
            owner,
            branch: Branch::default(),
            forks: Vec::new(),
            streams: Streams::default(),
            floors: HashMap::new(),
            horizon: 0,
            ids: HashMap::default(),
            budget: Arc::clone(budget),
            log: None,
        }
    }

    pub fn end(&self) -> Offset {
        self.branch.history.end()
    }

    pub fn history(&self) -> &History {
        &self.branch.history
    }

    /// Returns the branches of which this copy has every message that was not dropped.
    pub fn known(&self) -> impl Iterator<Item = &Branch> {
        std::iter::once(&self.branch).chain(&self.forks)
    }

    /// Returns true if the copy has everything that its owner has.
    pub fn is_complete(&self) -> bool {
        !self.branch.has_gap()
    }

    pub fn stream(&self, key: &StreamKey) -> Option<&Stream> {
        self.streams.get(key)
    }

    pub fn streams(&self) -> impl ExactSizeIterator<Item = (&StreamKey, &Stream)> {
        self.streams.iter()
    }

    /// Returns the last dropped message of this stream, or 0 if the copy remembers none.
    pub fn last_dropped(&self, key: &StreamKey) -> Offset {
        match self.streams.get(key) {
            Some(stream) if stream.has_dropped => stream.floor,
            Some(_) => 0,
            None => self.floors.get(&stream_hash(key)).copied().unwrap_or(0),
        }
    }

    /// Returns the floor of a stream. Clients with an earlier position may have missed messages.
    pub fn floor(&self, key: &StreamKey) -> Offset {
        let stream = self.streams.get(key).map(|stream| stream.floor);
        let floor = stream.or_else(|| self.floors.get(&stream_hash(key)).copied());
        floor.unwrap_or(self.horizon)
    }

    /// Returns the offset up to which the floors of empty streams have to be forgotten, if there are more than `max`.
    /// About half of `max` are left then.
    pub(super) fn surplus_floors(&self, max: usize) -> Option<Offset> {
        (self.floors.len() > max).then(|| {
            let mut floors: Vec<Offset> = self.floors.values().copied().collect();
            let last = floors.len() - max / 2 - 1;
            *floors.select_nth_unstable(last).1
        })
    }

    /// Returns true if nothing is lost when this copy is deleted.
    pub fn is_empty(&self) -> bool {
        self.streams().len() == 0 && self.floors.is_empty() && self.ids.is_empty()
    }

    /// Returns the offset of an accepted message, as long as its id is remembered.
    pub fn accepted(&self, key: &MessageKey) -> Option<Offset> {
        self.ids.get(key).map(|accepted| accepted.at)
    }

    /// Writes the whole copy to the journal, and all its changes from now on. Later the older records are not needed.
    pub(super) fn record(&mut self, now: Millis, journal: &Arc<Journal>, partition: PartitionId) {
        let streams = self.streams().map(|(key, _)| key);
        let streams = streams.filter_map(|key| self.state_of(now, key)).collect();
        let content = Change::Add {
            now,
            streams,
            rest: Some(self.rest(0)),
            has_all: true,
        };
        let state = [self.head(), content];
        self.log = Some(Log::begin(journal, partition, state, self.log.as_ref()));
    }

    fn head(&self) -> Change {
        Change::Head {
            owner: self.owner,
            branch: self.branch.clone(),
            forks: self.forks.clone(),
        }
    }

    /// Adds a change to the journal, if the copy is kept on disk.
    fn note(&self, change: impl FnOnce() -> Change) {
        if let Some(log) = &self.log {
            log.add(change());
        }
    }

    /// Starts an epoch of this owner. `lossy` marks it as *after a loss*.
    pub(super) fn open(&mut self, number: Number, lossy: bool) {
        self.owner = number.owner;
        self.branch.history.open(number, lossy);
        self.fill();
    }

    /// Begins an empty epoch after a loss. The copy stays as it is.
    pub(super) fn mark_loss(&mut self, number: Number) {
        self.branch.history.open(number, true);
        self.note(|| self.head());
    }

    pub(super) fn fill(&mut self) {
        self.branch.fill();
        self.note(|| self.head());
    }

    /// Begins to follow an owner. The copy lacks the operations after `whole` up to the end of the owner's history.
    pub(super) fn follow(&mut self, owner: Process, history: History, whole: Offset) {
        let end = history.end();
        let branch = Branch {
            history,
            whole,
            tail: if whole < end { end + 1 } else { 0 },
        };
        let old = std::mem::replace(&mut self.branch, branch);
        // A long history has forgotten early epochs, which a fork may still have.
        let known: Vec<Branch> = self.known().cloned().collect();
        if !old.is_covered_by(&known) {
            self.forks.push(old);
        }
        self.owner = owner;
        self.note(|| self.head());
    }

    pub(super) fn apply(&mut self, now: Millis, operation: &Operation) -> Offset {
        self.note(|| Change::Apply(now, operation.clone()));
        let is_complete = self.is_complete();
        let epoch = self.branch.history.0.last_mut();
        let epoch = epoch.expect("an open copy has an epoch");
        epoch.last += 1;
        let at = epoch.last;
        if is_complete {
            self.branch.whole = at;
        }
        match operation {
            Operation::Append {
                stream,
                key,
                message,
                earlier,
            } => {
                self.remember(*key, at, message.author);
                let append = |it: &mut Stream, budget: &Budget| {
                    let entry = Entry::new(at, now, message.clone(), earlier);
                    let (author, usage) = entry.charge(it.history_end(stream));
                    budget.charge(author, Usage::NONE, usage);
                    it.append(entry);
                };
                if self.change(stream, at, append).is_none() {
                    let floor = self.take_floor(stream);
                    self.insert(stream.clone(), Stream::new(floor, self.horizon));
                    self.change(stream, at, append);
                }
            }
            Operation::Earlier {
                stream,
                offset,
                earlier,
            } => {
                self.change(stream, at, |stream, _| {
                    let mut entries = stream.entries.iter_mut();
                    if let Some(entry) = entries.find(|entry| entry.offset == *offset) {
                        entry.add_earlier(earlier);
                    }
                });
            }
            Operation::Read { stream, through } => {
                self.change(stream, at, |it, budget| {
                    for entry in it.read_by(*through) {
                        let (author, before) = entry.charge(it.history_end(stream));
                        budget.charge(author, before, Usage::history(before.total()));
                    }
                    it.mark_read(*through);
                });
            }
            Operation::Drop {
                stream,
                from,
                through,
            } => {
                let from = from.as_ref().map(UserId::as_str);
                let goes = |it: &Entry| from.is_none_or(|from| it.message.from() == from);
                self.remove(stream, at, *through, goes);
            }
            Operation::Evict { stream, offsets } => {
                let through = offsets.last().copied().unwrap_or_default();
                let goes = |it: &Entry| offsets.binary_search(&it.offset).is_ok();
                self.remove(stream, at, through, goes);
            }
            Operation::Merged {
                branches,
                missing,
                ids,
            } => {
                self.raise_floors(missing, at);
                // An incomplete copy may lack messages of these branches that the owner already had, and an id without
                // its message would keep the message from being merged. `Rest` brings both.
                if is_complete {
                    self.forks.extend(branches.iter().cloned());
                    for id in ids {
                        self.remember(*id, at, Author::UNKNOWN);
                    }
                }
            }
            Operation::ForgetIds(through) => {
                self.forget_ids(*through);
                let streams = self.streams.iter_mut();
                let recent = streams.filter_map(|(_, stream)| stream.recent.as_mut());
                recent.for_each(|recent| recent.next_period());
            }
            Operation::ForgetFloors(through) => {
                let before = self.floors.len();
                self.floors.retain(|_, floor| *floor > *through);
                (self.budget).replace(floors(before), floors(self.floors.len()));
                shrink(&mut self.floors);
                self.horizon = self.horizon.max(*through);
            }
            Operation::Barrier => {}
        }
        at
    }

    fn take_floor(&mut self, key: &StreamKey) -> Option<Offset> {
        if self.floors.is_empty() {
            return None;
        }
        let floor = self.floors.remove(&stream_hash(key))?;
        self.budget.replace(floors(1), Usage::NONE);
        Some(floor)
    }

    /// Changes a stream and updates the node's memory count; `change` updates the accounts of authors. Returns `None` if
    /// the stream has no messages.
    fn change(
        &mut self,
        key: &StreamKey,
        at: Offset,
        change: impl FnOnce(&mut Stream, &Budget),
    ) -> Option<()> {
        let stream = self.streams.get_mut(key)?;
        let before = stream.usage(key);
        stream.last = at;
        change(stream, &self.budget);
        self.budget.replace(before, stream.usage(key));
        if stream.entries.is_empty() {
            self.take_out(key);
        }
        Some(())
    }

    /// Removes messages by the operation at `at`; see [`Stream::remove`].
    fn remove(
        &mut self,
        key: &StreamKey,
        at: Offset,
        through: Offset,
        goes: impl Fn(&Entry) -> bool,
    ) {
        self.change(key, at, |stream, budget| {
            let removed = stream.remove(through, goes);
            refund(budget, &removed, stream.history_end(key));
        });
    }

    fn insert(&mut self, key: StreamKey, stream: Stream) {
        if let Some(before) = self.streams.remove(&key) {
            self.release(&key, &before);
        }
        self.budget.replace(Usage::NONE, stream.usage(&key));
        for entry in &stream.entries {
            let (author, usage) = entry.charge(stream.history_end(&key));
            self.budget.charge(author, Usage::NONE, usage);
        }
        self.streams.insert(key, stream);
    }

    fn take_out(&mut self, key: &StreamKey) {
        if let Some(stream) = self.streams.remove(key) {
            self.release(key, &stream);
            self.set_floor(stream_hash(key), stream.floor);
        }
    }

    fn release(&self, key: &StreamKey, stream: &Stream) {
        self.budget.replace(stream.usage(key), Usage::NONE);
        refund(&self.budget, &stream.entries, stream.history_end(key));
    }

    fn set_floor(&mut self, hash: StreamHash, floor: Offset) {
        if floor > self.horizon && self.floors.insert(hash, floor).is_none() {
            self.budget.replace(Usage::NONE, floors(1));
        }
    }

    fn remember(&mut self, key: MessageKey, at: Offset, author: Author) {
        self.budget.charge(author, Usage::NONE, ID);
        match self.ids.insert(key, Accepted { at, author }) {
            Some(before) => self.budget.charge(before.author, ID, Usage::NONE),
            None => self.budget.replace(Usage::NONE, ID),
        }
    }

    fn forget_ids(&mut self, through: Offset) {
        for (_, forgotten) in self.ids.extract_if(|_, accepted| accepted.at <= through) {
            self.budget.replace(ID, Usage::NONE);
            self.budget.charge(forgotten.author, ID, Usage::NONE);
        }
        shrink(&mut self.ids);
    }

    fn raise_floors(&mut self, hashes: &[StreamHash], at: Offset) {
        if hashes.is_empty() {
            return;
        }
        let mut hashes: HashSet<StreamHash> = hashes.iter().copied().collect();
        for (key, stream) in self.streams.iter_mut() {
            if hashes.remove(&stream_hash(key)) {
                stream.floor = at;
                stream.last = at;
                stream.has_dropped = true;
            }
        }
        for hash in hashes {
            self.set_floor(hash, at);
        }
    }

    pub(super) fn changed_after(&self, offset: Offset) -> Vec<StreamKey> {
        let changed = self.streams().filter(|(_, stream)| stream.last > offset);
        // The order must not depend on the hash map: simulations with the same seed have to run alike.
        let mut keys: Vec<StreamKey> = changed.map(|(key, _)| key.clone()).collect();
        keys.sort_unstable();
        keys
    }

    pub fn state_of(&self, now: Millis, key: &StreamKey) -> Option<StreamState> {
        let stream = self.streams.get(key)?;
        Some(StreamState {
            key: key.clone(),
            now_ms: now,
            read: stream.read,
            floor: stream.floor,
            last: stream.last,
            has_dropped: stream.has_dropped,
            entries: stream.entries.iter().cloned().collect(),
        })
    }

    /// Returns everything except the streams. Ids are included only if their messages came after `since`.
    pub fn rest(&self, since: Offset) -> Rest {
        let ids = self.ids.iter().filter(|(_, accepted)| accepted.at > since);
        let floors = self.floors.iter().map(|(hash, floor)| (*hash, *floor));
        let mut rest = Rest {
            streams: self.streams().map(|(key, _)| stream_hash(key)).collect(),
            floors: floors.collect(),
            horizon: self.horizon,
            ids: ids.map(|(key, accepted)| (*key, accepted.at)).collect(),
            forks: self.forks.clone(),
        };
        rest.streams.sort_unstable();
        rest.ids.sort_unstable();
        rest.floors.sort_unstable();
        rest
    }

    /// Adds a part of another node's copy. `rest` removes streams that the other node does not have. It comes with the
    /// first part, so that both copies treat new streams alike from then on, and again with the last one.
    /// Ids and forks are taken over only if `has_all`, because messages may be missing before.
    pub(super) fn add(
        &mut self,
        now: Millis,
        streams: Vec<StreamState>,
        rest: Option<Rest>,
        has_all: bool,
    ) {
        self.note(|| Change::Add {
            now,
            streams: streams.clone(),
            rest: rest.clone(),
            has_all,
        });
        for state in streams {
            let mut stream = Stream::new(None, state.floor);
            (stream.read, stream.last) = (state.read, state.last);
            stream.has_dropped = state.has_dropped;
            for mut entry in state.entries {
                let age = state.now_ms.saturating_sub(entry.at_ms);
                entry.at_ms = now.saturating_sub(age);
                stream.push(entry);
            }
            self.take_floor(&state.key);
            self.insert(state.key, stream);
        }
        let Some(rest) = rest else {
            return;
        };
        let there: HashSet<StreamHash> = rest.streams.into_iter().collect();
        let keys = self.streams().map(|(key, _)| key);
        let gone = keys.filter(|key| !there.contains(&stream_hash(key)));
        let gone: Vec<StreamKey> = gone.cloned().collect();
        for key in &gone {
            self.take_out(key);
        }
        let before = self.floors.len();
        // Streams that are still to come keep the floor that they had here.
        self.floors.retain(|hash, _| there.contains(hash));
        self.floors.extend(rest.floors);
        (self.budget).replace(floors(before), floors(self.floors.len()));
        self.horizon = rest.horizon;
        if !has_all {
            return;
        }
        for (key, offset) in rest.ids {
            if !self.ids.contains_key(&key) {
                self.remember(key, offset, Author::UNKNOWN);
            }
        }
        self.forks = rest.forks;
    }

    /// Returns this copy without everything after its gap, so that it can become the owner's.
    pub(super) fn before_gap(&self) -> Self {
        let mut copy = Self::new(self.owner, &self.budget);
        copy.branch = self.branch.clone();
        copy.branch.cut();
        let end = copy.end();
        copy.horizon = self.horizon.min(end);
        for (hash, floor) in &self.floors {
            copy.set_floor(*hash, (*floor).min(end));
        }
        for (key, stream) in self.streams() {
            // The read position and the floor may come from operations after the gap.
            let mut before = Stream::new(None, stream.floor.min(end));
            (before.read, before.last) = (stream.read.min(end), stream.last.min(end));
            before.has_dropped = stream.has_dropped;
            let entries = stream.entries.iter().filter(|entry| entry.offset <= end);
            entries.for_each(|entry| before.push(entry.clone()));
            if before.entries.is_empty() {
                copy.set_floor(stream_hash(key), before.floor);
            } else {
                copy.insert(key.clone(), before);
            }
        }
        let ids = self.ids.iter().filter(|(_, accepted)| accepted.at <= end);
        ids.for_each(|(key, &Accepted { at, author })| copy.remember(*key, at, author));
        copy
    }

    /// Returns the last offset up to which this copy has nothing new for a copy with the branches `known`, its main one
    /// first. Returns `None` if this copy has nothing new at all.
    pub(super) fn new_after(&self, known: &[Branch]) -> Option<Offset> {
        let main = known.first()?;
        let mut branches = self.known();
        let has_news = main.has_gap() || branches.any(|branch| !branch.is_covered_by(known));
        has_news.then(|| main.history.common(self.history()).min(main.whole))
    }

    /// Returns the operations that add the messages which `others` have and this copy lacks, in their old order.
    pub(super) fn missing_messages(&self, others: &[Self]) -> Vec<Operation> {
        let known: Vec<Branch> = self.known().cloned().collect();
        let is_known = |at: &Position| covers(&known, at.epoch, at.offset, at.offset);
        let mut found: Vec<(Position, &StreamKey, &Entry)> = Vec::new();
        for other in others {
            let Some(common) = other.new_after(&known) else {
                continue;
            };
            let changed = other.streams().filter(|(_, stream)| stream.last > common);
            for (key, entry) in changed.flat_map(|(key, s)| s.after(0).map(move |e| (key, e))) {
                let at = other.history().operation(entry.offset);
                found.extend(at.map(|at| (at, key, entry)));
            }
        }
        found.sort_by_key(|(at, ..)| *at);
        // Several copies may have the same message.
        let mut messages: IndexMap<MessageKey, (&StreamKey, &Entry, Vec<Position>)> =
            IndexMap::new();
        for (at, stream, entry) in found {
            let message = messages.entry(entry.message.key(stream));
            let (.., earlier) = message.or_insert_with(|| (stream, entry, Vec::new()));
            earlier.push(at);
            earlier.extend(entry.earlier());
        }
        let mut operations = Vec::new();
        let mut here: HashMap<&StreamKey, HashMap<MessageKey, Offset>> = HashMap::new();
        for (key, (stream, entry, earlier)) in messages {
            if earlier.iter().all(is_known) {
                continue;
            }
            let here = here.entry(stream).or_insert_with(|| {
                let entries = self.stream(stream).into_iter().flat_map(|s| s.after(0));
                entries.map(|e| (e.message.key(stream), e.offset)).collect()
            });
            let stream = stream.clone();
            if let Some(offset) = here.get(&key).copied() {
                // Both sides of a split accepted this message, and readers of either side may have seen it.
                operations.push(Operation::Earlier {
                    stream,
                    offset,
                    earlier,
                });
            } else if !earlier.iter().any(is_known) && !self.ids.contains_key(&key) {
                operations.push(Operation::Append {
                    stream,
                    key,
                    message: entry.message.clone(),
                    earlier,
                });
            }
        }
        operations
    }

    /// Returns the operations that complete the merge of `other`, after its messages: read positions, floors, ids and
    /// branches. `known` are the branches that this copy had before the merge.
    pub(super) fn missing_rest(&self, known: &[Branch], other: &Self) -> Vec<Operation> {
        let Some(common) = other.new_after(known) else {
            return Vec::new();
        };
        let (mut operations, mut missing) = (Vec::new(), Vec::new());
        for (key, stream) in other.streams().filter(|(_, stream)| stream.last > common) {
            if stream.floor > common {
                missing.push(stream_hash(key));
            }
            // Only inboxes have acknowledgements. One that is new may be for an old message.
            let Some(here) = self.stream(key).filter(|_| !key.is_room()) else {
                continue;
            };
            let is_read = |entry: &&Entry| {
                let own = self.history().operation(entry.offset);
                let mut places = own.iter().chain(entry.earlier());
                let read_there =
                    |at: &Position| at.offset <= stream.read && other.history().has(*at);
                entry.offset <= here.read || places.any(read_there)
            };
            let read = here.entries.iter().take_while(is_read).last();
            let read = read.map(|entry| entry.offset);
            if let Some(through) = read.filter(|read| *read > here.read) {
                let stream = key.clone();
                operations.push(Operation::Read { stream, through });
            }
        }
        let floors = other.floors.iter().filter(|(_, floor)| **floor > common);
        missing.extend(floors.map(|(hash, _)| *hash));
        // Below a common floor, any other stream may have dropped messages.
        if other.horizon > common {
            let there = other.streams().map(|(key, _)| stream_hash(key));
            let there: HashSet<StreamHash> = there.chain(other.floors.keys().copied()).collect();
            let here = self.streams().map(|(key, _)| stream_hash(key));
            let here = here.chain(self.floors.keys().copied());
            missing.extend(here.filter(|hash| !there.contains(hash)));
            let next = self.end() + operations.len() as Offset + 1;
            operations.push(Operation::ForgetFloors(next));
        }
        let is_new = |(key, accepted): &(&MessageKey, &Accepted)| {
            accepted.at > common && !self.ids.contains_key(*key)
        };
        let ids = other.ids.iter().filter(is_new).map(|(key, _)| *key);
        let mut ids: Vec<MessageKey> = ids.collect();
        ids.sort_unstable();
        let branches = other.known().filter(|branch| !branch.is_covered_by(known));
        operations.push(Operation::Merged {
            branches: branches.cloned().collect(),
            missing,
            ids,
        });
        operations
    }

    /// Returns the last committed offset that a client with this position has read.
    pub(super) fn read_at(
        &self,
        key: &StreamKey,
        at: Position,
        committed: Offset,
    ) -> Option<Offset> {
        if self.history().knows(at) {
            return Some(at.offset.min(committed));
        }
        let resumed = self.resume(key, Resume::After(at), committed, false)?;
        let entries = self.stream(key).into_iter().flat_map(|s| s.after(0));
        let has = |entry: &&Entry| entry.offset <= resumed.cursor || resumed.has_seen(entry);
        entries.take_while(has).last().map(|entry| entry.offset)
    }

    /// See [`super::Partition::mark_delivered`]. Only the owner keeps this.
    pub(super) fn mark_delivered(&mut self, room: &StreamKey, through: Offset) -> bool {
        let stream = self.streams.get_mut(room);
        stream.is_some_and(|stream| stream.mark_read(through) > 0)
    }

    /// Returns the place from which a client reads on, or `None` if its position is unknown. `is_reader` is true if the
    /// client was subscribed all the time since this position.
    pub fn resume(
        &self,
        key: &StreamKey,
        from: Resume,
        committed: Offset,
        is_reader: bool,
    ) -> Option<Resumed> {
        let stream = self.streams.get(key);
        // Move on to just before the next message that the client lacks, so that its position stays known for longer.
        let after = |cursor, recovered, seen| {
            let mut resumed = Resumed {
                cursor,
                recovered,
                seen,
            };
            let mut later = stream.into_iter().flat_map(|stream| stream.after(cursor));
            let next = later.find(|entry| !resumed.has_seen(entry));
            resumed.cursor = next.map_or(committed, |next| committed.min(next.offset - 1));
            Some(resumed)
        };
        let position = match from {
            Resume::Now => return after(committed, None, None),
            Resume::Unread => return after(stream.map_or(0, |stream| stream.read), None, None),
            Resume::Unknown => return after(0, Some(false), None),
            Resume::After(position) => position,
        };
        let main = self.history();
        if main.knows(position) {
            // The common floor says nothing about a new room, nor about a reader that has got all messages so far.
            let floor = if is_reader || position == Position::START {
                self.last_dropped(key)
            } else {
                self.floor(key)
            };
            let has_gap = floor > position.offset || main.has_loss_after(position);
            return after(position.offset, Some(!has_gap), None);
        }
        // Everything that the client has seen must be merged first. A new position would not cover the rest.
        let known: Vec<Branch> = self.known().cloned().collect();
        let mut forks = self.forks.iter().map(|fork| &fork.history);
        let fork =
            forks.find(|fork| fork.knows(position) && fork.is_in(&known, 0, position.offset))?;
        // Offsets can be compared only where both histories are the same.
        let shared = main.common(fork).min(position.offset);
        let last_shared = main.operation(shared).unwrap_or_default();
        let has_loss = main.has_loss_after(last_shared) || fork.has_loss_after(position);
        let is_whole = self.floor(key) <= shared && !has_loss;
        let seen = Box::new((fork.clone(), position.offset));
        after(shared, Some(is_whole), Some(seen))
    }
}

impl Drop for Copy {
    /// Releases the memory, also in the accounts of authors, and the space on disk.
    fn drop(&mut self) {
        self.streams().for_each(|(key, it)| self.release(key, it));
        self.budget.replace(floors(self.floors.len()), Usage::NONE);
        self.forget_ids(Offset::MAX);
        self.note(|| Change::End);
    }
}

#[cfg(test)]
mod tests;
