//! A stream: the ordered messages of one inbox or room, with its read position and limit checks.

use std::cell::OnceCell;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;

use hashbrown::HashTable;
use ringpost_base::config::Shares;
use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;

use super::budget::Usage;
use super::history::Offset;
use super::limits::{
    Amount, Author, ByAuthor, ENTRY_BYTES, Millis, RecentCounts, STREAM_BYTES, StreamLimits,
    USER_MESSAGES_MIN, WhenFull,
};
use super::lookup::MessageLookup;
use super::message::Message;
use super::revision::{ChangeIndex, Revision};
use super::tally::Number;
use super::version::Version;

/// Number of messages up to which a search for a duplicate compares each of them.
const SHORT_MESSAGES: usize = 16;

/// A message in a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Offset of the operation that appended the message.
    pub offset: Offset,
    /// Time when the message was accepted.
    pub at_ms: Millis,
    /// The message with the changes that are compacted into it. [`Self::as_of`] has the later ones,
    /// too.
    pub message: Message,
    /// Given by the owner that accepted the message. A tombstone covers the messages up to its own
    /// version.
    pub version: Version,
    pub number: Number,
    rare: Option<Box<RareFields>>,
}

/// Fields that few entries need. They are boxed, so that the other entries pay for only one
/// pointer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct RareFields {
    is_restored: bool,
    revision: Option<Box<Revision>>,
    rewritten_at: Offset,
}

impl Entry {
    /// Creates an entry without a number. See [`Self::is_restored`].
    pub fn new(
        offset: Offset,
        at_ms: Millis,
        message: Message,
        version: Version,
        is_restored: bool,
    ) -> Self {
        let mut entry = Self {
            offset,
            at_ms,
            message,
            version,
            number: 0,
            rare: is_restored.then(|| {
                Box::new(RareFields {
                    is_restored,
                    ..RareFields::default()
                })
            }),
        };
        entry.parse_body();
        entry
    }

    /// Returns the author, and what the message adds to the author's account. See
    /// [`Stream::history_end`].
    pub(super) fn charge(&self, history_end: Offset) -> (Author, Usage) {
        let (author, bytes) = self.message.charge();
        // Reactions count in the accounts of their own users.
        let bytes = bytes + self.revision().map_or(0, Revision::text_size);
        if self.offset <= history_end {
            (author, Usage::history(bytes))
        } else {
            (author, Usage::pinned(bytes))
        }
    }

    /// Returns the changes of the message, if it has had any, is open, or has an excerpt.
    pub fn revision(&self) -> Option<&Revision> {
        self.rare.as_ref()?.revision.as_deref()
    }

    pub(super) fn revision_mut(&mut self) -> &mut Revision {
        let rare = self.rare.get_or_insert_default();
        rare.revision.get_or_insert_default()
    }

    /// Returns the offset of the last operation that changed the entry in a way that readers do not
    /// see, or 0. Such an operation compacts changes into the message, or gives it another version.
    /// A snapshot uses this to find the entries that a replica lacks.
    pub fn rewritten_at(&self) -> Offset {
        self.rare.as_ref().map_or(0, |rare| rare.rewritten_at)
    }

    /// Sets [`Self::rewritten_at`].
    pub fn set_rewritten_at(&mut self, at: Offset) {
        self.rare.get_or_insert_default().rewritten_at = at;
    }

    /// Returns the approximate size of the message and its changes in a snapshot, in bytes.
    pub fn size(&self) -> usize {
        self.message.size() + self.revision_bytes()
    }

    /// Returns true for the first message of each part of a stream that came from a backup. It may
    /// be older than the messages before it, and the old cluster may have had others between them.
    pub fn is_restored(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.is_restored)
    }
}

/// An inbox or room with messages.
#[derive(Debug, Clone, Default)]
pub struct Stream {
    /// The messages, by rising offset.
    pub(super) entries: VecDeque<Entry>,
    /// Offset up to which the user has read. In a room: up to which every node with members has the
    /// messages.
    pub read: Offset,
    /// Last message or change that was dropped. If none is known, the default low watermark of all
    /// streams.
    pub(super) low_watermark: Offset,
    /// No message after this offset was dropped. It is below the low watermark if that is a change
    /// of an old message.
    pub(super) complete_after: Offset,
    /// Last operation that changed this stream.
    pub last: Offset,
    /// True if `low_watermark` is a message of this stream, and not the default low watermark.
    pub(super) has_dropped: bool,
    /// The stream is a conversation, so its last message is pinned. The replica keeps this in step
    /// with its keyed entries.
    pub(super) pins_last: bool,
    /// The offset of the last `unread` for this inbox, or 0.
    pub notice: Offset,
    bytes: u32,
    read_messages: u32,
    read_bytes: u32,
    /// Counts the recent messages, for the limit on IDs. `None` while the stream has few messages
    /// and has dropped none of them: then all stored messages count as recent.
    pub(super) recent: Option<Box<RecentCounts>>,
    /// `None` while no message is open, or has changes or mentions.
    pub(super) changes: Option<Box<ChangeIndex>>,
    /// Built by the first search. Code that changes the version of a message must clear it.
    pub(super) lookup: OnceCell<Box<MessageLookup>>,
}

impl Stream {
    /// Creates an empty stream. `low_watermark` is the last dropped message, if one is known, and
    /// `default_low_watermark` the default low watermark.
    pub(super) fn new(low_watermark: Option<Offset>, default_low_watermark: Offset) -> Self {
        Self {
            low_watermark: low_watermark.unwrap_or(default_low_watermark),
            complete_after: low_watermark.unwrap_or(default_low_watermark),
            has_dropped: low_watermark.is_some(),
            ..Self::default()
        }
    }

    /// Returns the messages after an offset, the oldest first.
    pub fn after(&self, offset: Offset) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.range(self.index_after(offset)..)
    }

    /// Returns the number of messages from a time on, in milliseconds since the Unix epoch. It is
    /// an estimate if the clocks of the senders' nodes differ.
    pub fn count_since(&self, unix_ms: u64) -> usize {
        self.entries.len()
            - self
                .entries
                .partition_point(|entry| entry.message.ts_ms < unix_ms)
    }

    /// Returns the messages up to an offset, the oldest first.
    pub fn through(&self, offset: Offset) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.range(..self.index_after(offset))
    }

    /// Returns the messages up to an offset whose version is `visible_from` or later, the oldest
    /// first.
    pub fn visible(
        &self,
        visible_from: Version,
        through: Offset,
    ) -> impl DoubleEndedIterator<Item = &Entry> {
        let start = self.index_after(self.hidden_through(visible_from));
        let end = self.index_after(through);
        self.entries
            .range(start.min(end)..end)
            .filter(move |entry| entry.version >= visible_from)
    }

    fn lookup(&self) -> &MessageLookup {
        self.lookup.get_or_init(|| {
            let mut lookup = Box::<MessageLookup>::default();
            for entry in &self.entries {
                lookup.push(entry.offset, &entry.message, entry.version);
            }
            lookup
        })
    }

    /// Returns the offset of a message up to `through` that has this sender and ID. It is called
    /// for each new message, so a short stream is searched without the memory of a lookup.
    pub(super) fn find_through(&self, through: Offset, from: &str, id: &str) -> Option<Offset> {
        if self.entries.front()?.offset > through {
            return None;
        }
        let found = if self.entries.len() <= SHORT_MESSAGES {
            let mut entries = self.through(through);
            entries.rfind(|entry| entry.message.id() == id && entry.message.from() == from)
        } else {
            self.named(from, id).find(|entry| entry.offset <= through)
        };
        found.map(|entry| entry.offset)
    }

    /// Returns the messages with this sender and ID, the last one first. There are several only if
    /// a restore has brought a message whose ID was used again.
    pub fn named(&self, from: &str, id: &str) -> impl Iterator<Item = &Entry> {
        let entries = self
            .lookup()
            .indexes(from, id)
            .map(|index| &self.entries[index]);
        entries.filter(move |entry| entry.message.id() == id && entry.message.from() == from)
    }

    /// Returns the offset up to which all messages have a version before `visible_from`. A restore
    /// may have put more such messages after it.
    pub(super) fn hidden_through(&self, visible_from: Version) -> Offset {
        if self
            .entries
            .front()
            .is_none_or(|first| first.version >= visible_from)
        {
            return 0;
        }
        // Versions rise only within a run. Find the first run that ends with a visible message, and
        // search in it.
        let ends_visible = |end: &Offset| {
            let last = self.through(end - 1).next_back();
            last.is_some_and(|entry| entry.version >= visible_from)
        };
        let Some(end) = self.lookup().run_ends().find(ends_visible) else {
            return Offset::MAX;
        };
        let is_hidden = |entry: &Entry| entry.offset < end && entry.version < visible_from;
        self.entries[self.entries.partition_point(is_hidden)].offset - 1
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
    pub fn unread(&self) -> Amount {
        Amount {
            messages: self.entries.len() - self.read_messages as usize,
            bytes: (self.bytes - self.read_bytes) as usize,
        }
    }

    /// Returns the memory that the stream takes, in bytes, as the budget counts it.
    pub fn memory_bytes(&self) -> usize {
        let changes = self.changes.as_ref().map_or(0, |index| index.bytes);
        STREAM_BYTES + self.entries.len() * ENTRY_BYTES + self.bytes as usize + changes
    }

    /// Returns the offset up to which the budget counts messages as history.
    ///
    /// In a room all messages count as history, because only the owner knows which ones are
    /// delivered. The others will be delivered in a moment, and the owner does not evict them
    /// before that. The exception is the [pinned](Self::pinned_message) message.
    pub(super) fn history_end(&self, key: &StreamKey) -> Offset {
        if key.is_room() {
            Offset::MAX
        } else {
            self.read
        }
    }

    /// Returns the messages that the budget counts as history, the oldest first.
    pub(super) fn history(&self, key: &StreamKey) -> impl Iterator<Item = &Entry> + use<'_> {
        let end = self.history_end(key);
        let count = self
            .entries
            .len()
            .saturating_sub(usize::from(self.pins_last));
        self.entries
            .range(..count)
            .take_while(move |entry| entry.offset <= end)
    }

    /// Returns the author and the memory of a conversation's last message, which is never evicted.
    pub fn pinned_message(&self) -> Option<(Author, usize)> {
        let last = self.pins_last.then(|| self.entries.back())??;
        let (author, usage) = last.charge(Offset::MAX);
        Some((author, usage.total()))
    }

    /// Returns [`Self::memory_bytes`], divided into pinned data and history.
    pub(super) fn usage(&self, key: &StreamKey) -> Usage {
        let unread = self.unread();
        if key.is_room() || unread.messages == 0 {
            let last_bytes = self.pinned_message().map_or(0, |(_, bytes)| bytes);
            return Usage::pinned(last_bytes) + Usage::history(self.memory_bytes() - last_bytes);
        }
        let pinned = STREAM_BYTES + unread.messages * ENTRY_BYTES + unread.bytes;
        Usage::pinned(pinned) + Usage::history(self.memory_bytes() - pinned)
    }

    /// Checks whether a new message fits. The limits hold for the messages of all users together,
    /// and separately for those of all backends, so that neither group can crowd out the other.
    /// Each single user is limited to a quota.
    ///
    /// Returns the offsets of the unread messages that have to be dropped first. There are none
    /// unless the limits say [`WhenFull::DropOldest`]. In that case the user's own messages are
    /// dropped until the new one fits into the user's quota, and then anybody's until it fits into
    /// the stream.
    pub fn admit(
        &self,
        message: &Message,
        is_room: bool,
        limits: &StreamLimits,
        shares: Shares,
    ) -> Result<Vec<Offset>, Outcome> {
        let all = self.unread();
        let ids = self.recent(None);
        let bytes = message.size();
        let user_limits = limits.per_user(shares.inbox_percent);
        let mut displaced = Vec::new();
        if user_limits.check_capacity(all, ids, bytes).is_ok() {
            // The whole stream is below the quota of one user, so nothing has to be added up.
            return Ok(displaced);
        }
        // Checks the limits against the unread messages that `counts` selects, and adds the oldest
        // of them to `displaced` where that is allowed.
        let mut fit = |limits: &StreamLimits, ids, counts: &dyn Fn(&Entry) -> bool| {
            let stays =
                |entry: &&Entry| counts(entry) && displaced.binary_search(&entry.offset).is_err();
            let mut oldest = self.unread_entries().filter(stays);
            let mut current = amount(oldest.clone());
            let mut more = Vec::new();
            while limits.when_full == WhenFull::DropOldest
                && !limits.has_space(current, bytes)
                && let Some(entry) = oldest.next()
            {
                more.push(entry.offset);
                current.subtract(entry.message.size());
            }
            displaced.append(&mut more);
            displaced.sort_unstable();
            limits.check_capacity(current, ids, bytes)
        };
        let own = if message.is_from_backend() {
            Ok(())
        } else {
            let is_own = |entry: &Entry| entry.message.author == message.author;
            fit(&user_limits, self.recent(Some(message.author)), &is_own)
        };
        let rejection =
            |room_outcome, inbox_outcome| if is_room { room_outcome } else { inbox_outcome };
        if limits.check_capacity(all, ids, bytes).is_err() {
            let backend_ids = self.recent(Some(Author::BACKEND));
            let ids = if message.is_from_backend() {
                backend_ids
            } else {
                ids - backend_ids
            };
            let is_same_origin =
                |entry: &Entry| entry.message.is_from_backend() == message.is_from_backend();
            fit(limits, ids, &is_same_origin)
                .map_err(|room_outcome| rejection(room_outcome, Outcome::InboxFull))?;
        }
        // If both limits are exceeded, the sender has got the error of the full stream above.
        own.map_err(|room_outcome| rejection(room_outcome, Outcome::OverInboxShare))?;
        Ok(displaced)
    }

    /// Checks whether a change of `target` fits. The ID of the change counts like that of a
    /// message. An unread message of an inbox may grow only as far as a new message would fit, and
    /// never displaces another one. If the change moves the message from a backend's account to a
    /// user's, the whole message has to fit into that user's quota.
    pub fn admit_change(
        &self,
        key: &StreamKey,
        target: &Entry,
        change: &Message,
        limits: &StreamLimits,
        shares: Shares,
    ) -> Result<(), Outcome> {
        let is_unread = !key.is_room() && target.offset > self.read;
        let author_of = |entry: &Entry| entry.author_as_of(Offset::MAX);
        let is_new = is_unread && !change.is_from_backend() && author_of(target) == Author::BACKEND;
        let growth = if is_new {
            target.growth_by(change) + target.size_with_changes()
        } else if is_unread {
            target.growth_by(change)
        } else {
            0
        };
        let fits = |limits: &StreamLimits, ids, counts: &dyn Fn(Author) -> bool| {
            let unread_sizes = || {
                self.unread_entries()
                    .filter(|entry| counts(author_of(entry)))
                    .map(Entry::size_with_changes)
            };
            // The cheap upper bound of the size comes first, so that most changes need no pass over
            // the unread messages.
            ids < limits.ids_max
                && (!is_new || unread_sizes().count() < limits.unread_max)
                && (growth == 0
                    || self.unread().bytes + self.step_bytes() + growth <= limits.unread_bytes_max
                    || unread_sizes().sum::<usize>() + growth <= limits.unread_bytes_max)
        };
        let rejection = |inbox_outcome| {
            if key.is_room() {
                Outcome::RateLimited
            } else {
                inbox_outcome
            }
        };
        let is_from_backend = change.is_from_backend();
        let backend_ids = self.recent(Some(Author::BACKEND));
        let ids = if is_from_backend {
            backend_ids
        } else {
            self.recent(None) - backend_ids
        };
        let remains_backend_owned = is_from_backend && author_of(target) == Author::BACKEND;
        if !fits(limits, ids, &|author| {
            (author == Author::BACKEND) == remains_backend_owned
        }) {
            return Err(rejection(Outcome::InboxFull));
        }
        let user_limits = limits.per_user(shares.inbox_percent);
        let ids = self.recent(Some(change.author));
        if !is_from_backend && !fits(&user_limits, ids, &|author| author == change.author) {
            return Err(rejection(Outcome::OverInboxShare));
        }
        Ok(())
    }

    /// Returns the unread messages, the oldest first.
    fn unread_entries(&self) -> impl Iterator<Item = &Entry> + Clone {
        self.entries.range(self.read_messages as usize..)
    }

    /// Returns the number of recent messages of one author, or of all authors.
    fn recent(&self, author: Option<Author>) -> usize {
        if let Some(recent) = &self.recent {
            return recent.of(author);
        }
        let is_by_author =
            |entry: &&Entry| author.is_none_or(|author| entry.message.author == author);
        self.entries.iter().filter(is_by_author).count()
    }

    /// Adds a new message, and counts it as recent.
    pub(super) fn append(&mut self, entry: Entry) {
        if self.entries.len() >= USER_MESSAGES_MIN {
            self.count_recent();
        }
        if let Some(recent) = &mut self.recent {
            recent.count(entry.message.author);
        }
        self.push(entry);
    }

    /// Counts a change as recent.
    pub(super) fn count_change(&mut self, author: Author) {
        self.count_recent();
        if let Some(recent) = &mut self.recent {
            recent.count(author);
        }
    }

    /// Records that the size of the message at `offset` has changed.
    pub(super) fn resize(&mut self, offset: Offset, before: usize, after: usize) {
        self.bytes = self.bytes + count(after) - count(before);
        if offset <= self.read {
            self.read_bytes = self.read_bytes + count(after) - count(before);
        }
    }

    /// Creates the counters of recent messages from the stored ones, unless they exist.
    fn count_recent(&mut self) {
        self.recent.get_or_insert_with(|| {
            let mut recent = Box::<RecentCounts>::default();
            self.entries
                .iter()
                .for_each(|entry| recent.count(entry.message.author));
            recent
        });
    }

    /// Adds the next message without counting it as recent.
    pub(super) fn push(&mut self, entry: Entry) {
        if self.entries.capacity() == 0 {
            // Most inboxes have one message, and `VecDeque` would allocate four slots at first.
            self.entries.reserve_exact(1);
        }
        let bytes = count(entry.message.size());
        self.bytes += bytes;
        if entry.offset <= self.read {
            self.read_messages += 1;
            self.read_bytes += bytes;
        }
        Self::index(&mut self.changes, &entry);
        if let Some(lookup) = self.lookup.get_mut() {
            lookup.push(entry.offset, &entry.message, entry.version);
        }
        self.entries.push_back(entry);
    }

    /// Marks everything up to `through` as read. Returns the number of messages that were unread
    /// before.
    pub(super) fn mark_read(&mut self, through: Offset) -> usize {
        let newly_read = amount(self.read_by(through));
        self.read = self.read.max(through);
        self.read_messages += count(newly_read.messages);
        self.read_bytes += count(newly_read.bytes);
        newly_read.messages
    }

    /// Moves the read position, also backwards. Returns the indexes of the messages that it has
    /// passed.
    pub(super) fn set_read(&mut self, read: Offset) -> Range<usize> {
        let before = self.read_messages as usize;
        let after = self.index_after(read);
        let passed = before.min(after)..before.max(after);
        let bytes = count(amount(self.entries.range(passed.clone())).bytes);
        if after < before {
            self.read_bytes -= bytes;
        } else {
            self.read_bytes += bytes;
        }
        (self.read, self.read_messages) = (read, count(after));
        passed
    }

    /// Returns the messages that [`Self::mark_read`] would mark.
    pub fn read_by(&self, through: Offset) -> impl Iterator<Item = &Entry> {
        self.unread_entries()
            .take_while(move |entry| entry.offset <= through)
    }

    /// Returns true if the read messages exceed a limit by more than 1/64. Each drop is an
    /// operation, so it is done for several messages.
    pub(crate) fn has_surplus(&self, limits: &StreamLimits) -> bool {
        let exceeds = |value: u32, limit: usize| (value - value / 64) as usize > limit;
        exceeds(self.read_messages, limits.read_max)
            || exceeds(self.read_bytes, limits.read_bytes_max)
    }

    /// Returns the offsets of the read messages that have to go for the others to be within the
    /// limits, rising. None is after `droppable`, or is `spared`.
    ///
    /// The oldest messages of users who exceed `user_percent` of a limit are dropped first, and
    /// then the oldest messages of anybody. It would be fairer to always take from the user who has
    /// the most. But that user may have only two recent messages, and dropping one would keep all
    /// clients from resuming at any earlier position.
    ///
    /// A streaming response is as old as its end, and [some open messages](Self::open_to_keep) go
    /// last. Otherwise the talk in a busy room would push out a streaming response that waits for a
    /// tool.
    pub(crate) fn surplus(
        &self,
        limits: &StreamLimits,
        user_percent: u8,
        droppable: Offset,
        spared: Option<Offset>,
    ) -> Vec<Offset> {
        let read = self.entries.range(..self.read_messages as usize);
        let mut by_user = ByAuthor::<Amount>::default();
        for entry in read.filter(|entry| !entry.message.is_from_backend()) {
            let own = by_user.entry(entry.message.author).or_default();
            own.add(entry.message.size());
        }
        let quota = limits.per_user(user_percent);
        let exceeds_limits =
            |all: &Amount| all.messages > limits.read_max || all.bytes > limits.read_bytes_max;
        let exceeds_quota = |own: &Amount, all: &Amount| {
            (all.messages > limits.read_max && own.messages > quota.read_max)
                || (all.bytes > limits.read_bytes_max && own.bytes > quota.read_bytes_max)
        };
        let mut left = Amount {
            messages: self.read_messages as usize,
            bytes: self.read_bytes as usize,
        };
        by_user.retain(|_, own| exceeds_quota(own, &left));
        let last = self.open_to_keep(limits);
        let oldest = || {
            let others = self.in_order_of_ending(0).map(|arrival| arrival.entry);
            let others = others.filter(|entry| !last.contains_key(&entry.offset));
            let is_droppable = |entry: &&Entry| {
                entry.offset <= droppable.min(self.read) && Some(entry.offset) != spared
            };
            others.chain(last.values().copied()).filter(is_droppable)
        };
        let mut offsets = Vec::with_capacity(left.messages.saturating_sub(limits.read_max));
        for entry in oldest() {
            if by_user.is_empty() {
                break;
            }
            if let Some(own) = by_user.get_mut(&entry.message.author) {
                offsets.push(entry.offset);
                own.subtract(entry.message.size());
                left.subtract(entry.message.size());
                by_user.retain(|_, own| exceeds_quota(own, &left));
            }
        }
        offsets.sort_unstable();
        let over_quota = offsets.len();
        for entry in oldest() {
            if !exceeds_limits(&left) {
                break;
            }
            if offsets[..over_quota].binary_search(&entry.offset).is_err() {
                offsets.push(entry.offset);
                left.subtract(entry.message.size());
            }
        }
        offsets.sort_unstable();
        offsets
    }

    /// Returns the open messages that are dropped after all others: as many as fit into half of the
    /// limits, first those of backends, and then the oldest. So users cannot fill the history by
    /// leaving messages open.
    fn open_to_keep(&self, limits: &StreamLimits) -> BTreeMap<Offset, &Entry> {
        let mut open: Vec<_> = self.changing().filter(|entry| entry.is_open()).collect();
        open.sort_by_key(|entry| !entry.message.is_from_backend());
        let mut all = Amount::default();
        let fitting = open.into_iter().take_while(|entry| {
            all.add(entry.message.size());
            all.messages <= limits.read_max / 2 && all.bytes <= limits.read_bytes_max / 2
        });
        fitting.map(|entry| (entry.offset, entry)).collect()
    }

    /// Returns the last message that has reached the maximum age.
    pub(super) fn expired(&self, now: Millis, limits: &StreamLimits) -> Option<Offset> {
        let is_old = |entry: &&Entry| entry.at_ms + limits.age_max_ms <= now;
        let last = self.entries.iter().take_while(is_old).last();
        last.map(|entry| entry.offset)
    }

    /// Removes and returns those of the messages up to an offset for which `should_remove` is true.
    pub(super) fn remove(
        &mut self,
        through: Offset,
        should_remove: impl Fn(&Entry) -> bool,
    ) -> Vec<Entry> {
        let end = self.index_after(through);
        // The stream outlives this removal, so its stored messages no longer show how many were
        // recent.
        if end < self.entries.len() || !self.entries.iter().all(&should_remove) {
            self.count_recent();
        }
        if let Some(lookup) = self.lookup.get_mut() {
            let first = self.entries.front().map_or(0, |entry| entry.offset);
            lookup.remove(self.entries.range(..end).map(&should_remove), first);
        }
        let (removed, left): (Vec<_>, Vec<_>) = self.entries.drain(..end).partition(should_remove);
        for entry in left.into_iter().rev() {
            self.entries.push_front(entry);
        }
        for entry in &removed {
            self.uncount(entry);
            // A reader before the last change has missed that.
            self.low_watermark = self.low_watermark.max(entry.last_change());
            self.complete_after = self.complete_after.max(entry.offset);
            self.has_dropped = true;
        }
        self.shrink();
        removed
    }

    /// Replaces the messages after `after` and up to `through` by `new`, which are in that range.
    /// Returns the old ones. All messages count as recent afterwards.
    pub(super) fn replace(
        &mut self,
        after: Offset,
        through: Offset,
        new: Vec<Entry>,
    ) -> VecDeque<Entry> {
        (self.lookup, self.recent) = (OnceCell::new(), None);
        let mut later = self.entries.split_off(self.index_after(through));
        let old = self.entries.split_off(self.index_after(after));
        for entry in &old {
            self.uncount(entry);
        }
        for entry in new {
            self.push(entry);
        }
        self.entries.append(&mut later);
        self.shrink();
        old
    }

    /// Undoes what [`Self::push`] has counted for a message.
    fn uncount(&mut self, entry: &Entry) {
        let bytes = count(entry.message.size());
        self.bytes -= bytes;
        if entry.offset <= self.read {
            self.read_messages -= 1;
            self.read_bytes -= bytes;
        }
        Self::unindex(&mut self.changes, entry);
    }

    /// Releases unused capacity, because the budget counts at most two slots for each message.
    fn shrink(&mut self) {
        if self.entries.len() < self.entries.capacity() / 2 {
            self.entries.shrink_to(self.entries.len() * 3 / 2);
        }
    }
}

fn amount<'a>(entries: impl Iterator<Item = &'a Entry>) -> Amount {
    entries.fold(Amount::default(), |sum, entry| Amount {
        messages: sum.messages + 1,
        bytes: sum.bytes + entry.message.size(),
    })
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Streams by their keys. About half of a hash table's slots are empty, so the streams are boxed: a
/// slot takes 9 bytes here, and would take 41 in a `HashMap`.
#[derive(Debug, Default)]
pub(super) struct Streams {
    table: HashTable<Box<(StreamKey, Stream)>>,
    hasher: RandomState,
}

impl Streams {
    /// Returns the stream with this key.
    pub(super) fn get(&self, key: &StreamKey) -> Option<&Stream> {
        let found = self
            .table
            .find(self.hasher.hash_one(key), |stream| stream.0 == *key);
        found.map(|stream| &stream.1)
    }

    /// Returns the stream with this key, to change it.
    pub(super) fn get_mut(&mut self, key: &StreamKey) -> Option<&mut Stream> {
        let found = self
            .table
            .find_mut(self.hasher.hash_one(key), |stream| stream.0 == *key);
        found.map(|stream| &mut stream.1)
    }

    /// Adds a stream. There must be none with this key.
    pub(super) fn insert(&mut self, key: StreamKey, stream: Stream) {
        let hash = self.hasher.hash_one(&key);
        let hasher = &self.hasher;
        let new = Box::new((key, stream));
        self.table
            .insert_unique(hash, new, |stream| hasher.hash_one(&stream.0));
    }

    /// Removes and returns a stream. Releases memory of the table when it has become much smaller.
    pub(super) fn remove(&mut self, key: &StreamKey) -> Option<Stream> {
        let hash = self.hasher.hash_one(key);
        let hasher = &self.hasher;
        let found = self.table.find_entry(hash, |stream| stream.0 == *key);
        let (removed, _) = found.ok()?.remove();
        if self.table.len() < self.table.capacity() / 8 {
            self.table
                .shrink_to_fit(|stream| hasher.hash_one(&stream.0));
        }
        Some(removed.1)
    }

    /// Returns all streams, in an order that differs from run to run.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&StreamKey, &Stream)> {
        self.table.iter().map(|stream| (&stream.0, &stream.1))
    }

    /// Like [`Self::iter`], to change the streams.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&StreamKey, &mut Stream)> {
        self.table
            .iter_mut()
            .map(|stream| (&stream.0, &mut stream.1))
    }
}

#[cfg(test)]
mod tests;
