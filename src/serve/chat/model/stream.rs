//! [`Stream`], the ordered messages of one inbox or room, with its read position and limit checks.

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use ringpost_common::config::Quotas;
use ringpost_common::error::Outcome;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::{Millis, Offset};

use crate::model::budget::Usage;
use crate::model::entry::{Arrival, Entry};
use crate::model::limits::{
    Amount, Author, ByAuthor, ENTRY_BYTES, RecentCounts, STREAM_BYTES, StreamLimits,
    USER_MESSAGES_MIN, WhenFull,
};
use crate::model::lookup::MessageLookup;
use crate::model::message::Message;
use crate::model::meta::{ChangeKind, Mentions};
use crate::model::open_body::Addition;
use crate::model::revision::{ChangeIndex, ChangeStep};
use crate::model::version::Version;

/// Streams with up to this many messages are scanned for duplicates without an index.
const SHORT_MESSAGES: usize = 16;

/// Maximum number of stored messages that count as recent when their arrival was not counted, as
/// after a restart. Otherwise, a long conversation would start out over its ID limit.
const PRESUMED_RECENT_MAX: usize = 10_000;

/// Which of a room's messages must not be evicted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Pins {
    /// None, because the stream is not a conversation.
    #[default]
    Nothing,
    /// The last one, which room lists show. The archive has the others.
    Last,
    /// All, because memory has the only copy.
    All,
}

/// A non-empty inbox or room.
#[derive(Debug, Clone, Default)]
pub struct Stream {
    /// Sorted by offset.
    pub(crate) entries: VecDeque<Entry>,
    /// The [loaded](Entry::loaded_from) messages, sorted by offset. None has the name of one in
    /// `entries`. Only the methods that speak of *targets* or changes include them.
    pub(crate) loaded: Vec<Entry>,
    /// The user's read position. In a room, the offset through which all nodes with members have
    /// received the messages.
    pub read: Offset,
    /// Offset of the last dropped message or change, or the partition's default if none is known.
    pub(crate) low_watermark: Offset,
    /// No message after this offset has been dropped. It is below the low watermark if the latter
    /// refers to a change to an older message.
    pub(crate) complete_after: Offset,
    /// Offset of the last operation that modified this stream.
    pub last: Offset,
    /// Whether `low_watermark` comes from this stream rather than from the partition's default.
    pub(crate) has_dropped: bool,
    /// The replica keeps this consistent with its rows and its sync state.
    pub(crate) pins: Pins,
    /// The offset through which this node has sent an inbox to sessions. It is not replicated. See
    /// [`inbox_positions`](crate::features::inbox_positions).
    pub(crate) sent: Cell<Offset>,
    /// Offset of this inbox's last `unread` notice, or 0.
    pub notice: Offset,
    bytes: usize,
    read_messages: usize,
    read_bytes: usize,
    /// Recent message counts, for the ID limit. `None` while the stream is short and has dropped
    /// nothing, in which case all stored messages count as recent.
    pub(crate) recent: Option<Box<RecentCounts>>,
    /// `None` unless a message is open or has changes or mentions.
    pub(crate) changes: Option<Box<ChangeIndex>>,
    /// Built on the first search. It must be cleared whenever a message's version changes.
    pub(crate) lookup: OnceCell<Box<MessageLookup>>,
}

impl Stream {
    /// Creates an empty stream. `low_watermark` is the offset of its last dropped message, if
    /// known.
    pub(crate) fn new(low_watermark: Option<Offset>, default_low_watermark: Offset) -> Self {
        Self {
            low_watermark: low_watermark.unwrap_or(default_low_watermark),
            complete_after: low_watermark.unwrap_or(default_low_watermark),
            has_dropped: low_watermark.is_some(),
            ..Self::default()
        }
    }

    /// Returns the messages after `offset`, oldest first.
    pub fn after(&self, offset: Offset) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.range(self.index_after(offset)..)
    }

    /// Like [`Self::after`], but includes the loaded messages.
    pub fn targets_after(&self, offset: Offset) -> impl Iterator<Item = &Entry> {
        let loaded = self
            .loaded
            .iter()
            .filter(move |entry| entry.offset > offset);
        merge(self.after(offset), loaded, |entry| entry.offset)
    }

    /// Counts the messages sent at or after `unix_ms`. Clock skew between the senders' nodes makes
    /// the result approximate.
    pub fn count_since(&self, unix_ms: u64) -> usize {
        self.entries.len()
            - self
                .entries
                .partition_point(|entry| entry.message.ts_ms < unix_ms)
    }

    /// Returns the messages up to and including `offset`, oldest first.
    pub fn through(&self, offset: Offset) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.range(..self.index_after(offset))
    }

    /// Returns the number of messages up to and including `offset`.
    pub(crate) fn count_through(&self, offset: Offset) -> usize {
        self.index_after(offset)
    }

    /// Like [`Self::through`], but skips messages with a version below `visible_from`.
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

    /// Returns the offset of the last message up to `through` with this sender and ID. This runs
    /// for every new message, so short streams are scanned to avoid allocating an index.
    pub(crate) fn find_through(&self, through: Offset, from: &str, id: &str) -> Option<Offset> {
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

    /// Returns the messages with this sender and ID, newest first. There can be several only if a
    /// restore brought back a message whose ID had been reused.
    pub fn named(&self, from: &str, id: &str) -> impl Iterator<Item = &Entry> {
        let entries = self
            .lookup()
            .indexes(from, id)
            .map(|index| &self.entries[index]);
        entries.filter(move |entry| entry.message.id() == id && entry.message.from() == from)
    }

    /// Like [`Self::named`], but includes the loaded messages.
    pub(crate) fn targets_named(&self, from: &str, id: &str) -> impl Iterator<Item = &Entry> {
        let is_named =
            move |entry: &&Entry| entry.message.id() == id && entry.message.from() == from;
        self.named(from, id)
            .chain(self.loaded.iter().filter(is_named))
    }

    /// Returns the offset through which all messages have a version below `visible_from`. A restore
    /// may have placed more such messages after it.
    pub(crate) fn hidden_through(&self, visible_from: Version) -> Offset {
        if self
            .entries
            .front()
            .is_none_or(|first| first.version >= visible_from)
        {
            return 0;
        }
        // Versions increase only within a run, so search the first run that ends with a visible
        // message.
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

    pub fn unread(&self) -> Amount {
        Amount {
            messages: self.entries.len() - self.read_messages,
            bytes: self.bytes - self.read_bytes,
        }
    }

    /// Returns the stream's memory usage as counted by the budget, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let changes = self.changes.as_ref().map_or(0, |index| index.bytes);
        STREAM_BYTES + self.entries.len() * ENTRY_BYTES + self.bytes + changes
    }

    /// Returns the offset through which the budget counts messages as history.
    ///
    /// In a room, all messages that are not [pinned](Pins) count as history, because only the owner
    /// knows which have been delivered. The rest will be delivered shortly, and the owner does not
    /// evict them until then.
    pub(crate) fn history_end(&self, key: &StreamKey) -> Offset {
        match self.pins {
            Pins::All => 0,
            _ if key.is_room() => Offset::MAX,
            _ => self.read,
        }
    }

    pub(crate) fn is_conversation(&self) -> bool {
        self.pins != Pins::Nothing
    }

    /// Returns the messages that the budget counts as history, oldest first.
    pub(crate) fn history(&self, key: &StreamKey) -> impl Iterator<Item = &Entry> + use<'_> {
        let end = self.history_end(key);
        let count = self
            .entries
            .len()
            .saturating_sub(usize::from(self.is_conversation()));
        let stored = self.entries.range(..count);
        let stored = stored.take_while(move |entry| entry.offset <= end);
        merge(stored, self.loaded.iter(), |entry| entry.offset)
    }

    /// Returns the account and memory usage of the message that is pinned only because it is an
    /// archived conversation's last.
    pub fn pinned_message(&self) -> Option<(Author, usize)> {
        let last = (self.pins == Pins::Last).then(|| self.entries.back())??;
        let (author, usage) = last.charge(Offset::MAX);
        Some((author, usage.total()))
    }

    /// Splits [`Self::memory_bytes`] into pinned data and history.
    pub(crate) fn usage(&self, key: &StreamKey) -> Usage {
        if self.pins == Pins::All {
            return Usage::pinned(self.memory_bytes());
        }
        let unread = self.unread();
        if key.is_room() || unread.messages == 0 {
            let last_bytes = self.pinned_message().map_or(0, |(_, bytes)| bytes);
            return Usage::pinned(last_bytes) + Usage::history(self.memory_bytes() - last_bytes);
        }
        let pinned = STREAM_BYTES + unread.messages * ENTRY_BYTES + unread.bytes;
        Usage::pinned(pinned) + Usage::history(self.memory_bytes() - pinned)
    }

    /// Checks whether a new message fits. The limits apply separately to all users combined and to
    /// all backends combined, so that neither group can crowd out the other. Each user also has a
    /// quota.
    ///
    /// Returns the offsets of the unread messages to drop first, which is empty except under
    /// [`WhenFull::DropOldest`]. That policy drops the sender's own messages until the new one fits
    /// the sender's quota, and then anyone's until it fits the stream.
    pub fn admit(
        &self,
        message: &Message,
        is_room: bool,
        limits: &StreamLimits,
        quotas: Quotas,
    ) -> Result<Vec<Offset>, Outcome> {
        let all = self.unread();
        let ids = self.recent(None);
        let bytes = message.size();
        let user_limits = limits.per_user(quotas.inbox_percent);
        let mut displaced = Vec::new();
        if user_limits.check_capacity(all, ids, bytes).is_ok() {
            // Fast path: the entire stream is within a single user's quota.
            return Ok(displaced);
        }
        // Checks `limits` against the unread messages selected by `counts`, and adds the oldest of
        // them to `displaced` if the policy allows it.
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
        // A full stream takes precedence over an exceeded quota.
        own.map_err(|room_outcome| rejection(room_outcome, Outcome::OverInboxQuota))?;
        Ok(displaced)
    }

    /// Checks whether a change to `target` fits. Its ID counts toward the same limit as message
    /// IDs. An unread inbox message may grow only into the space that a new message could use, and
    /// never displaces another. If the change moves the message from the backend's account to a
    /// user's, the whole message must fit that user's quota.
    pub fn admit_change(
        &self,
        key: &StreamKey,
        target: &Entry,
        change: &Message,
        limits: &StreamLimits,
        quotas: Quotas,
    ) -> Result<(), Outcome> {
        let is_unread = !key.is_room() && target.offset > self.read && !target.is_loaded();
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
            // Try a cheap upper bound first, so that most changes need not scan the unread
            // messages.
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
        let user_limits = limits.per_user(quotas.inbox_percent);
        let ids = self.recent(Some(change.author));
        if !is_from_backend && !fits(&user_limits, ids, &|author| author == change.author) {
            return Err(rejection(Outcome::OverInboxQuota));
        }
        Ok(())
    }

    fn unread_entries(&self) -> impl Iterator<Item = &Entry> + Clone {
        self.entries.range(self.read_messages..)
    }

    /// Counts the recent messages from `author`, or from everyone if it is `None`.
    fn recent(&self, author: Option<Author>) -> usize {
        if let Some(recent) = &self.recent {
            return recent.of(author);
        }
        let is_by_author =
            |entry: &&Entry| author.is_none_or(|author| entry.message.author == author);
        let newest = self.entries.iter().rev().take(PRESUMED_RECENT_MAX);
        newest.filter(is_by_author).count()
    }

    /// Adds a new message and counts it as recent.
    pub(crate) fn append(&mut self, entry: Entry) {
        if self.entries.len() >= USER_MESSAGES_MIN {
            self.count_recent();
        }
        if let Some(recent) = &mut self.recent {
            recent.count(entry.message.author);
        }
        self.push(entry);
    }

    /// Counts a change as recent.
    pub(crate) fn count_change(&mut self, author: Author) {
        self.count_recent();
        if let Some(recent) = &mut self.recent {
            recent.count(author);
        }
    }

    /// Updates the byte counts after the message at `offset` has changed size.
    pub(crate) fn resize(&mut self, offset: Offset, before: usize, after: usize) {
        self.bytes = self.bytes + after - before;
        if offset <= self.read {
            self.read_bytes = self.read_bytes + after - before;
        }
    }

    /// Initializes the recent message counts from the stored messages, if necessary.
    fn count_recent(&mut self) {
        self.recent.get_or_insert_with(|| {
            let mut recent = Box::<RecentCounts>::default();
            for entry in self.entries.iter().rev().take(PRESUMED_RECENT_MAX) {
                recent.count(entry.message.author);
            }
            recent
        });
    }

    /// Adds a loaded message, or the next stored one without counting it as recent.
    pub(crate) fn push(&mut self, entry: Entry) {
        Self::index(&mut self.changes, &entry);
        if entry.is_loaded() {
            let index = self
                .loaded
                .partition_point(|other| other.offset < entry.offset);
            return self.loaded.insert(index, entry);
        }
        debug_assert!(
            self.entries
                .back()
                .is_none_or(|last| last.offset < entry.offset)
        );
        if self.entries.capacity() == 0 {
            // Most inboxes hold one message, but `VecDeque` would start with four slots.
            self.entries.reserve_exact(1);
        }
        let bytes = entry.message.size();
        self.bytes += bytes;
        if entry.offset <= self.read {
            self.read_messages += 1;
            self.read_bytes += bytes;
        }
        if let Some(lookup) = self.lookup.get_mut() {
            lookup.push(entry.offset, &entry.message, entry.version);
        }
        self.entries.push_back(entry);
    }

    /// Marks everything up to `through` as read, and returns the number of newly read messages.
    pub(crate) fn mark_read(&mut self, through: Offset) -> usize {
        let newly_read = amount(self.read_by(through));
        self.read = self.read.max(through);
        self.read_messages += newly_read.messages;
        self.read_bytes += newly_read.bytes;
        newly_read.messages
    }

    /// Moves the read position in either direction, and returns the indexes of the messages passed.
    pub(crate) fn set_read(&mut self, read: Offset) -> Range<usize> {
        let before = self.read_messages;
        let after = self.index_after(read);
        let passed = before.min(after)..before.max(after);
        let bytes = amount(self.entries.range(passed.clone())).bytes;
        if after < before {
            self.read_bytes -= bytes;
        } else {
            self.read_bytes += bytes;
        }
        (self.read, self.read_messages) = (read, after);
        passed
    }

    /// Returns the messages that [`Self::mark_read`] would mark.
    pub fn read_by(&self, through: Offset) -> impl Iterator<Item = &Entry> {
        self.unread_entries()
            .take_while(move |entry| entry.offset <= through)
    }

    /// Returns whether the read messages exceed a limit by more than 1/64. The slack lets a single
    /// operation drop several messages.
    pub(crate) fn has_surplus(&self, limits: &StreamLimits) -> bool {
        let exceeds = |value: usize, limit: usize| value - value / 64 > limit;
        exceeds(self.read_messages, limits.read_max)
            || exceeds(self.read_bytes, limits.read_bytes_max)
    }

    /// Returns the sorted offsets of the read messages to drop in order to meet the limits. It
    /// never selects `spared` or a message after `droppable`.
    ///
    /// The oldest messages of users who exceed `user_percent` of a limit are dropped first,
    /// followed by the oldest overall. Always taking from the heaviest user would be fairer, but
    /// that user may have just two recent messages, and dropping one would prevent all clients from
    /// resuming at any earlier position.
    ///
    /// A streaming response ages from when it ends, and [some open messages](Self::open_to_keep)
    /// are dropped last. Otherwise, traffic in a busy room would push out a response that is
    /// waiting for a tool call.
    pub(crate) fn surplus(
        &self,
        limits: &StreamLimits,
        user_percent: u8,
        droppable: Offset,
        spared: Option<Offset>,
    ) -> Vec<Offset> {
        let read = self.entries.range(..self.read_messages);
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
            messages: self.read_messages,
            bytes: self.read_bytes,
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

    /// Returns the open messages to drop last, preferring those from backends and then the oldest.
    /// They are capped at half of the limits, so that users cannot fill the history by leaving
    /// messages open.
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

    /// Returns whether a room's undelivered messages are about to hold up a sender, or to exceed
    /// the limits on history.
    pub(crate) fn is_congested(&self, limits: &StreamLimits, user_percent: u8) -> bool {
        let quota = limits.per_user(user_percent);
        let unread = self.unread();
        unread.messages > quota.unread_max / 2
            || unread.bytes > quota.unread_bytes_max / 2
            || self.entries.len() > limits.read_max
            || self.bytes > limits.read_bytes_max
    }

    /// Returns the offset of the last message that has reached its maximum age.
    pub(crate) fn expired(
        &self,
        key: &StreamKey,
        now: Millis,
        limits: &StreamLimits,
    ) -> Option<Offset> {
        let is_old = |entry: &&Entry| {
            let age_max_ms = if !key.is_room() && entry.offset <= self.read {
                limits.replay_ms()
            } else {
                limits.age_max_ms
            };
            entry.at_ms.saturating_add(age_max_ms) <= now
        };
        let last = self.entries.iter().take_while(is_old).last();
        last.map(|entry| entry.offset)
    }

    /// Removes and returns the messages up to `through` that match `should_remove`. It considers
    /// all loaded messages, which are older than their offsets.
    pub(crate) fn remove(
        &mut self,
        through: Offset,
        should_remove: impl Fn(&Entry) -> bool,
    ) -> Vec<Entry> {
        let end = self.index_after(through);
        // If the stream survives, its remaining messages no longer reveal how many were recent.
        if end < self.entries.len() || !self.entries.iter().all(&should_remove) {
            self.count_recent();
        }
        if let Some(lookup) = self.lookup.get_mut() {
            let first = self.entries.front().map_or(0, |entry| entry.offset);
            lookup.remove(self.entries.range(..end).map(&should_remove), first);
        }
        let (mut removed, left): (Vec<_>, Vec<_>) =
            self.entries.drain(..end).partition(&should_remove);
        for entry in left.into_iter().rev() {
            self.entries.push_front(entry);
        }
        for entry in &removed {
            self.uncount(entry);
            // A reader positioned before the last change has now missed it.
            self.low_watermark = self.low_watermark.max(entry.last_change());
            self.complete_after = self.complete_after.max(entry.offset);
            self.has_dropped = true;
        }
        for entry in self.loaded.extract_if(.., |entry| should_remove(entry)) {
            Self::unindex(&mut self.changes, &entry);
            if entry.last_change() > entry.offset {
                self.low_watermark = self.low_watermark.max(entry.last_change());
                self.has_dropped = true;
            }
            removed.push(entry);
        }
        self.shrink();
        removed
    }

    /// Replaces the messages in `(after, through]` with `new`, which must lie in that range, and
    /// returns the old ones. Afterward, all messages count as recent.
    pub(crate) fn replace(
        &mut self,
        after: Offset,
        through: Offset,
        new: Vec<Entry>,
    ) -> VecDeque<Entry> {
        (self.lookup, self.recent) = (OnceCell::new(), None);
        let mut later = self.entries.split_off(self.index_after(through));
        let mut old = self.entries.split_off(self.index_after(after));
        for entry in &old {
            self.uncount(entry);
        }
        let is_replaced = |entry: &mut Entry| after < entry.offset && entry.offset <= through;
        for entry in self.loaded.extract_if(.., is_replaced) {
            Self::unindex(&mut self.changes, &entry);
            old.push_back(entry);
        }
        for entry in new {
            self.push(entry);
        }
        self.entries.append(&mut later);
        self.shrink();
        old
    }

    /// Reverses the accounting done by [`Self::push`].
    fn uncount(&mut self, entry: &Entry) {
        let bytes = entry.message.size();
        self.bytes -= bytes;
        if entry.offset <= self.read {
            self.read_messages -= 1;
            self.read_bytes -= bytes;
        }
        Self::unindex(&mut self.changes, entry);
    }

    /// Releases unused capacity, because the budget allows for at most two slots per message.
    fn shrink(&mut self) {
        self.loaded.shrink_to(self.loaded.len() * 2);
        if self.entries.len() < self.entries.capacity() / 2 {
            self.entries.shrink_to(self.entries.len() * 3 / 2);
        }
    }

    // ---- Changes --------------------------------------------------------------------------------

    /// Adds an entry to the change index if it is open or loaded, or has changes or mentions.
    pub(crate) fn index(changes: &mut Option<Box<ChangeIndex>>, entry: &Entry) {
        if entry.is_loaded() {
            changes.get_or_insert_default().bytes += ENTRY_BYTES + entry.message.size();
        }
        if entry.is_open() || entry.can_compact(Offset::MAX) {
            changes.get_or_insert_default().active.insert(entry.offset);
        }
        if let Some(revision) = entry.revision() {
            let index = changes.get_or_insert_default();
            index
                .targets
                .extend(revision.offsets().map(|offset| (offset, entry.offset)));
            index
                .endings
                .extend(revision.ending.map(|ending| (ending.offset, entry.offset)));
            index.bytes += revision.size();
            index.step_bytes += revision.all_step_bytes();
        }
        if entry.message.mentions().is_some() || !entry.steps().is_empty() {
            let index = changes.get_or_insert_default();
            index.mentions.extend(entry.mention_keys());
            index.bytes += entry.message.mention_bytes();
        }
    }

    /// The inverse of [`Self::index`].
    pub(crate) fn unindex(changes: &mut Option<Box<ChangeIndex>>, entry: &Entry) {
        let Some(index) = changes else { return };
        if entry.is_loaded() {
            index.bytes -= ENTRY_BYTES + entry.message.size();
        }
        index.active.remove(&entry.offset);
        if let Some(revision) = entry.revision() {
            revision
                .offsets()
                .for_each(|offset| _ = index.targets.remove(&offset));
            if let Some(ending) = revision.ending {
                index.endings.remove(&ending.offset);
            }
            index.bytes -= revision.size();
            index.step_bytes -= revision.all_step_bytes();
        }
        entry
            .mention_keys()
            .for_each(|key| _ = index.mentions.remove(&key));
        index.bytes -= entry.message.mention_bytes();
        changes.take_if(|index| index.bytes == 0 && index.active.is_empty());
    }

    fn entry_index_of(&self, offset: Offset) -> Option<usize> {
        self.entries
            .binary_search_by_key(&offset, |entry| entry.offset)
            .ok()
    }

    pub fn entry(&self, offset: Offset) -> Option<&Entry> {
        self.entries.get(self.entry_index_of(offset)?)
    }

    /// Like [`Self::entry`], but includes the loaded messages.
    pub fn target(&self, offset: Offset) -> Option<&Entry> {
        let loaded = || self.loaded.iter().find(|entry| entry.offset == offset);
        self.entry(offset).or_else(loaded)
    }

    /// Like [`Self::target`], but also returns the index that must be kept in step with the entry.
    fn target_mut(
        &mut self,
        offset: Offset,
    ) -> Option<(&mut Entry, &mut Option<Box<ChangeIndex>>)> {
        let entry = match self.entry_index_of(offset) {
            Some(index) => &mut self.entries[index],
            None => self
                .loaded
                .iter_mut()
                .find(|entry| entry.offset == offset)?,
        };
        Some((entry, &mut self.changes))
    }

    /// Returns whether any message is open or has uncompacted changes.
    pub(crate) fn is_changing(&self) -> bool {
        self.changes
            .as_ref()
            .is_some_and(|index| !index.active.is_empty())
    }

    /// Returns the messages that are open or have uncompacted changes.
    pub fn changing(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        let offsets = self.changes.iter().flat_map(|index| &index.active);
        offsets.filter_map(|offset| self.target(*offset))
    }

    /// Returns the messages after `after` that may mention `user`, oldest first. The index stores
    /// hashes and retains mentions that were edited out, so confirm with [`Entry::mentions`].
    pub(crate) fn may_mention<'a>(
        &'a self,
        user: &'a UserId,
        after: Offset,
    ) -> impl DoubleEndedIterator<Item = &'a Entry> {
        let index = self
            .changes
            .iter()
            .filter(|index| !index.mentions.is_empty());
        let keys = index.flat_map(move |index| {
            let key = Author::user(user.as_str());
            index
                .mentions
                .range((key, after.saturating_add(1))..=(key, Offset::MAX))
        });
        keys.filter_map(|(_, offset)| self.entry(*offset))
    }

    /// Returns the memory used by uncompacted changes, in bytes.
    pub fn step_bytes(&self) -> usize {
        self.changes.as_ref().map_or(0, |index| index.step_bytes)
    }

    /// Returns the offset of the last change up to `through`, or 0.
    pub fn last_change(&self, through: Offset) -> Offset {
        let index = self.changes.as_ref();
        let last = index.and_then(|index| index.targets.range(..=through).next_back());
        last.map_or(0, |(offset, _)| *offset)
    }

    /// Returns the messages and changes after `offset` in order, each as the operation's offset and
    /// the entry that it created or changed.
    pub(crate) fn events_after(&self, offset: Offset) -> impl Iterator<Item = (Offset, &Entry)> {
        let messages = self.after(offset).map(|entry| (entry.offset, entry));
        let index = self.changes.iter();
        let changes = index.flat_map(move |index| index.targets.range(offset.saturating_add(1)..));
        let changes = changes.filter_map(|(offset, target)| Some((*offset, self.target(*target)?)));
        merge(messages, changes, |(offset, _)| *offset)
    }

    /// Finds the target of a change, and validates the change against it.
    ///
    /// An edit may grow the message to `bytes_max` bytes, including its [`Meta`](crate::Meta).
    /// Appends may grow the body to `open_bytes_max` bytes of UTF-8. Other users' messages with a
    /// version below `visible_from` are hidden from the sender.
    ///
    /// # Errors
    ///
    /// [`Outcome::NotFound`], [`Outcome::Closed`], [`Outcome::WrongForm`] or [`Outcome::TooLarge`].
    pub fn target_of(
        &self,
        change: &Message,
        visible_from: Version,
        bytes_max: usize,
        open_bytes_max: usize,
    ) -> Result<&Entry, Outcome> {
        let (kind, author, id) = change.target().ok_or(Outcome::NotFound)?;
        let mut named = self.targets_named(author, id);
        let entry = named.find(|entry| kind != ChangeKind::Delete || !entry.is_deleted());
        let entry = entry.filter(|entry| entry.version >= visible_from || author == change.from());
        let entry = entry.ok_or(Outcome::NotFound)?;
        let needs_open = matches!(
            kind,
            ChangeKind::Append | ChangeKind::Finish | ChangeKind::Cancel
        );
        // These changes never search the archive, so they must not find what others have loaded.
        if needs_open && entry.is_loaded() {
            return Err(Outcome::NotFound);
        }
        if needs_open && !entry.is_open() {
            return Err(Outcome::Closed(entry.state_as_of(Offset::MAX)));
        }
        // Only an owner creates a `Replace`, and it bypasses this function to do so.
        if entry.is_deleted() || kind == ChangeKind::Replace {
            return Err(Outcome::NotFound);
        }
        let is_over_limit = if change.is_append() {
            let after = entry.growth().after(Addition::of(change.body()));
            after.ok_or(Outcome::WrongForm)?.size > open_bytes_max
        } else {
            entry.message.meta_and_body().0.text_bytes() + change.body_len() > bytes_max
        };
        if is_over_limit && entry.growth_by(change) > 0 {
            return Err(Outcome::TooLarge);
        }
        Ok(entry)
    }

    /// Returns the older messages with the same sender and ID as `target`. Deleting `target` also
    /// deletes them.
    pub fn older_with_same_id<'a>(&'a self, target: &'a Entry) -> impl Iterator<Item = &'a Entry> {
        let named = self.named(target.message.from(), target.message.id());
        named.filter(|entry| entry.offset < target.offset && !entry.is_deleted())
    }

    pub(crate) fn add_step(&mut self, target: Offset, step: ChangeStep) {
        let Some((entry, changes)) = self.target_mut(target) else {
            return;
        };
        let index = changes.get_or_insert_default();
        index.targets.insert(step.offset, entry.offset);
        index.active.insert(entry.offset);
        index.step_bytes += step.size();
        index.bytes -= entry.revision_bytes();
        let mentioned = step.change.mentions().into_iter().flat_map(Mentions::users);
        index
            .mentions
            .extend(mentioned.map(|user| (Author::user(user), entry.offset)));
        entry.add_step(step);
        index
            .endings
            .extend(entry.ending().map(|ending| (ending.offset, entry.offset)));
        index.bytes += entry.revision_bytes();
    }

    /// Compacts an entry's steps up to `through`. `at` is the offset of the compaction itself.
    pub(crate) fn compact(&mut self, target: Offset, at: Offset, through: Offset) {
        let Some((entry, changes)) = self.target_mut(target) else {
            return;
        };
        let before = entry.message.size();
        Self::unindex(changes, entry);
        entry.compact(at, through);
        Self::index(changes, entry);
        if !entry.is_loaded() {
            let after = entry.message.size();
            self.resize(target, before, after);
        }
    }

    // ---- Arrivals -------------------------------------------------------------------------------

    /// Returns the endings of open messages after `after`, oldest first, including silent ones.
    fn all_endings(&self, after: Offset) -> impl DoubleEndedIterator<Item = Arrival<'_>> {
        let index = self.changes.iter();
        let endings = index.flat_map(move |index| index.endings.range(after.saturating_add(1)..));
        endings.filter_map(|(&offset, target)| {
            let entry = self.entry(*target)?;
            Some(Arrival { offset, entry })
        })
    }

    /// Like [`Self::all_endings`], but skips silent messages.
    pub(crate) fn endings(&self, after: Offset) -> impl DoubleEndedIterator<Item = Arrival<'_>> {
        self.all_endings(after)
            .filter(|ending| !ending.entry.message.is_silent())
    }

    /// Returns the messages that were appended or closed after `after`, in that order. A closed
    /// message appears only at its ending.
    pub(crate) fn in_order_of_ending(&self, after: Offset) -> impl Iterator<Item = Arrival<'_>> {
        let others = self.after(after).filter(|entry| entry.ending().is_none());
        let others = others.map(|entry| Arrival {
            offset: entry.offset,
            entry,
        });
        merge(others, self.all_endings(after), |arrival| arrival.offset)
    }

    /// Returns the arrivals after `after`, oldest first, including those of deleted messages.
    pub fn arrivals(&self, after: Offset) -> impl Iterator<Item = Arrival<'_>> {
        self.in_order_of_ending(after)
            .filter(|arrival| !arrival.entry.message.is_silent() && !arrival.entry.is_open())
    }
}

/// Merges two iterators that are sorted by `offset`.
fn merge<T>(
    one: impl Iterator<Item = T>,
    other: impl Iterator<Item = T>,
    offset: impl Fn(&T) -> Offset,
) -> impl Iterator<Item = T> {
    let (mut one, mut other) = (one.peekable(), other.peekable());
    std::iter::from_fn(move || match other.peek().map(&offset) {
        Some(next) => one
            .next_if(|item| offset(item) < next)
            .or_else(|| other.next()),
        None => one.next(),
    })
}

fn amount<'a>(entries: impl Iterator<Item = &'a Entry>) -> Amount {
    entries.fold(Amount::default(), |sum, entry| Amount {
        messages: sum.messages + 1,
        bytes: sum.bytes + entry.message.size(),
    })
}

#[cfg(test)]
mod tests;
