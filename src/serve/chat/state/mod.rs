//! The replicated state of a partition, and how it applies operations.
//!
//! [`State`] consists of five tables. Each keeps its own indexes and memory accounting, and can be
//! modified only from this module:
//!
//! | Table | Contents |
//! | --- | --- |
//! | [`Streams`] | The messages of each inbox and room |
//! | [`Rows`] | Versioned key-value data: members, tombstones and every [`Table`](crate::Table) |
//! | [`Ids`] | The IDs of recent requests, for deduplication |
//! | [`Feed`] | The events that are waiting for the backend |
//! | [`Stubs`] | The rooms that only the archive has |

pub(crate) mod chunk;
pub(crate) mod feed;
pub(crate) mod ids;
pub(crate) mod rows;
mod senders;
mod snapshot;
mod stream_map;
pub(crate) mod streams;
mod stubs;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod unindexed;

use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::{
    Applied, ChunkSpace, History, Millis, Offset, StateMachine, TransferStart,
};

pub use self::chunk::{Chunk, ExpiryState, SnapshotMeta, StreamState};
pub use self::feed::{Feed, FeedEntry, FeedOffsets, Lane};
pub use self::ids::Ids;
pub use self::rows::Rows;
pub use self::streams::Streams;
pub use self::stubs::{STUB_BYTES, Stubs};
use crate::model::limits::Author;
use crate::model::message::stream_hash;
use crate::model::{Activation, RoomHash, Sequence, Stub, SyncState};
use crate::model::{
    Budget, ChangeStep, Consumer, Entry, Key, Message, MessageKey, MessageName, MessageRecord,
    Operation, Reactions, Reported, Row, Stream, Timeline, Version, Versioned,
};
use crate::state::senders::Senders;
use crate::state::snapshot::OutgoingSnapshot;
use crate::state::unindexed::Unindexed;

/// One node's replica of a partition. It dereferences to its [`State`].
pub type Replica = ringpost_replication::Replica<State>;

/// The inboxes and rooms of one partition.
#[derive(Debug)]
pub struct State {
    streams: Streams,
    rows: Rows,
    ids: Ids,
    feed: Feed,
    /// Every path that adds something to [`Self::sent`] must add its sender here.
    senders: Senders,
    stubs: Stubs,
    sync: SyncState,
    unindexed: Unindexed,
    expired: ExpiryState,
    /// The highest version of any message or row so far.
    clock: Version,
    timeline: Timeline,
    budget: Arc<Budget>,
}

impl State {
    pub fn streams(&self) -> &Streams {
        &self.streams
    }

    pub fn rows(&self) -> &Rows {
        &self.rows
    }

    pub fn ids(&self) -> &Ids {
        &self.ids
    }

    pub fn feed(&self) -> &Feed {
        &self.feed
    }

    pub fn stubs(&self) -> &Stubs {
        &self.stubs
    }

    pub fn sync_state(&self) -> SyncState {
        self.sync
    }

    /// Returns sequences that the database must have reached, or it has outdated list rows for
    /// rooms that have left this partition's indexes. Omits those that this replica received
    /// before `since`.
    pub fn unindexed_sequences(&self, since: Millis) -> Vec<(PartitionId, Sequence)> {
        self.unindexed.since(since).collect()
    }

    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Returns the highest version of any message or row so far.
    pub fn clock(&self) -> Version {
        self.clock
    }

    /// Returns how far tombstones and IDs have been expired.
    pub fn expired(&self) -> ExpiryState {
        self.expired
    }

    /// Returns a stream, or `None` if it has no messages.
    pub fn stream(&self, key: &StreamKey) -> Option<&Stream> {
        self.streams.get(key)
    }

    /// Returns the streams that have messages or rows.
    pub fn streams_with_data(&self) -> impl Iterator<Item = &StreamKey> {
        let others = self.rows.streams().filter(|key| self.stream(key).is_none());
        self.streams.iter().map(|(key, _)| key).chain(others)
    }

    /// Returns the stream, sender and version of everything that removing a sender's messages would
    /// free: messages in streams and in the feed, reactions, and delete tombstones.
    pub fn sent(&self) -> impl Iterator<Item = (&StreamKey, &str, Version)> {
        fn parts<'a>(
            key: &'a StreamKey,
            message: &'a Message,
            version: Version,
            reactions: &'a Reactions,
        ) -> impl Iterator<Item = (&'a StreamKey, &'a str, Version)> {
            let reactions = reactions
                .iter()
                .map(move |own| (key, own.user.as_str(), own.stamp.version));
            reactions.chain([(key, message.from(), version)])
        }
        let stored = self.streams.iter().flat_map(|(key, stream)| {
            stream
                .targets_after(0)
                .flat_map(move |entry| parts(key, &entry.message, entry.version, entry.reactions()))
        });
        let records = self
            .feed
            .events()
            .filter_map(|event| Some((&event.stream, event.record()?)));
        let reported = records.flat_map(|(key, record)| {
            parts(key, &record.message, record.version, &record.reactions)
        });
        let deleted = self.rows.streams().flat_map(|key| {
            self.rows
                .deleted(key)
                .map(move |(name, version, _)| (key, name.sender(), version))
        });
        let all = stored.chain(reported).chain(deleted);
        all.inspect(|(_, sender, _)| debug_assert!(self.senders.may_contain(sender)))
    }

    /// Returns `false` if [`Self::sent`] has nothing from this user, in constant time.
    pub fn may_have_sent(&self, user: &UserId) -> bool {
        self.senders.may_contain(user.as_str())
    }

    /// Forgets the senders who have nothing left, if there may be many.
    fn trim_senders(&mut self) {
        if self.senders.needs_rebuild() {
            self.senders = Senders::new(self.sent().map(|(_, sender, _)| sender));
        }
    }

    /// Returns the version for a new change, given the node's current `clock`.
    pub fn next_version(&self, clock: Version) -> Version {
        self.clock.next().max(clock)
    }

    /// Returns the offset of the original if `message`, whose deduplication key is `key`, is a
    /// duplicate. A message is detected while it is stored or its ID is retained, and a change only
    /// while its ID is retained.
    pub fn original_of(
        &self,
        stream: &StreamKey,
        key: &MessageKey,
        message: &Message,
    ) -> Option<Offset> {
        self.ids.get(key).or_else(|| {
            let stream = self.stream(stream).filter(|_| !message.is_change())?;
            // A message may have been restored without its ID, or loaded without it if it is from
            // before the last sync.
            let without_ids = if stream.entries.front().is_some_and(Entry::is_restored) {
                Offset::MAX
            } else {
                self.expired.ids.max(self.sync.synced_at)
            };
            stream.find_through(without_ids, message.from(), message.id())
        })
    }

    /// Returns the redacted events that a replica complete through `since` may lack, starting after
    /// `after`. This includes older events whose message has been deleted, because the delete's
    /// tombstone may have expired.
    pub fn feed_entries(
        &self,
        since: Offset,
        after: Option<&FeedEntry>,
    ) -> impl Iterator<Item = FeedEntry> + use<'_> {
        let redacted = self.feed.entries(after).map(|entry| FeedEntry {
            event: self.rows.redacted(&entry.event),
            ..entry
        });
        redacted.filter(move |entry| {
            let record = entry.event.record();
            entry.offset > since || record.is_some_and(|record| record.message.is_deleted())
        })
    }

    /// Returns everything except messages, rows, events and IDs.
    pub fn snapshot_meta(&self) -> SnapshotMeta {
        let mut meta = SnapshotMeta {
            streams: self
                .streams
                .iter()
                .map(|(key, _)| stream_hash(key))
                .collect(),
            low_watermarks: self.streams.low_watermarks().collect(),
            default_low_watermark: self.streams.default_low_watermark(),
            clock: self.clock,
            expired: self.expired,
            timeline: self.timeline.clone(),
            feed: self.feed.offsets(),
            stubs: self.stubs.all().to_vec(),
            sync: self.sync,
            unindexed: self.unindexed_sequences(0),
        };
        meta.streams.sort_unstable();
        meta.low_watermarks.sort_unstable();
        meta
    }

    /// Returns the operation that writes `state` to a row, or `None` if the row already has that
    /// state or a newer one. A tombstone removes the covered messages up to the offset `through`.
    pub fn put_if_newer(
        &self,
        stream: &StreamKey,
        key: Key,
        state: &Versioned,
        through: Offset,
    ) -> Option<Operation> {
        (self.rows.get(stream, &key) < Some(state)).then(|| Operation::Put {
            stream: stream.clone(),
            key,
            state: state.clone(),
            through,
        })
    }

    /// Returns the offset of the last operation that changed a stream's messages or rows.
    pub fn last_change(&self, key: &StreamKey) -> Offset {
        let rows = self.rows.of(key, None).map(|(.., offset)| offset);
        rows.chain(self.stream(key).map(|stream| stream.last))
            .max()
            .unwrap_or(0)
    }

    fn set_sync(&mut self, sync: SyncState) {
        self.sync = sync;
        self.streams.set_archived(sync.is_archived());
    }

    /// Drops a room's messages and rows without a trace. Its IDs and feed events stay.
    fn unload(&mut self, room: &StreamKey) {
        self.streams.unload(room);
        self.rows.drop_stream(room);
    }

    /// Replaces all stubs, and unloads the rooms that have one.
    fn replace_stubs(&mut self, stubs: &[Stub]) {
        self.stubs.replace(stubs);
        let is_passive = |key: &&StreamKey| self.stubs.top(key).is_some();
        let passive: Vec<_> = self
            .streams_with_data()
            .filter(is_passive)
            .cloned()
            .collect();
        if !passive.is_empty() {
            // Pending events may contain text that only these rooms' tombstones hide.
            self.redact_feed();
        }
        for room in passive {
            self.unload(&room);
        }
    }

    /// Applies [`Operation::Activate`]. All rows and entries count as changed at the offset `at`,
    /// so that a backfill delivers them to a replica that has missed the operation.
    fn activate(&mut self, now: Millis, at: Offset, activation: &Activation) {
        let room = &activation.room;
        self.unload(room);
        self.stubs.remove(room);
        for (key, state) in &activation.rows {
            self.set_row(Row {
                stream: room.clone(),
                key: key.clone(),
                state: state.clone(),
                offset: at,
            });
        }
        let mut entries = activation.entries.clone();
        for entry in &mut entries {
            self.senders.add(&entry.message, entry.reactions());
            entry.set_rewritten_at(at);
            self.clock = self
                .clock
                .max(entry.version)
                .max(entry.version_as_of(Offset::MAX));
        }
        let stream = StreamState {
            key: room.clone(),
            now_ms: activation.unix_ms,
            read: at,
            low_watermark: activation.low_watermark,
            complete_after: activation.complete_after,
            last: at,
            has_dropped: activation.has_dropped,
            notice: 0,
            entries,
            unchanged: Vec::new(),
            after: 0,
            through: at,
        };
        self.streams
            .install(now, stream, self.rows.is_conversation(room));
    }

    /// Marks a room's messages up to `through` as delivered, and returns whether that changed
    /// anything. This is a hint that only the owner has, rather than an operation.
    pub fn mark_delivered(&mut self, room: &StreamKey, through: Offset) -> bool {
        self.streams.mark_delivered(room, through)
    }

    fn add_event(&mut self, offset: Offset, reported: &Reported) {
        self.senders.add_event(&reported.event);
        for &consumer in &reported.consumers {
            self.feed.insert(FeedEntry {
                consumer,
                offset,
                event: Arc::clone(&reported.event),
            });
        }
        if let Some(event) = &reported.for_archive {
            self.senders.add_event(event);
            self.feed.insert(FeedEntry {
                consumer: Consumer::Archive,
                offset,
                event: Arc::clone(event),
            });
        }
    }

    /// Applies [`Operation::Load`].
    fn load_message(&mut self, now: Millis, at: Offset, key: &StreamKey, record: &MessageRecord) {
        let mut entry = Entry::new(at, now, record.message.clone(), record.version, false);
        entry.number = record.count.number;
        entry.set_reactions(record.reactions.clone(), 0, record.revision);
        entry.set_loaded_from(record.position);
        self.senders.add(&record.message, &record.reactions);
        // A change must supersede all earlier states of the message, even if our clock is behind.
        self.clock = self.clock.max(record.version).max(record.revision);
        self.streams
            .append(key, entry, || self.rows.is_conversation(key));
    }

    /// Applies [`Operation::Change`]. Returns `false` if the target, or the change that precedes an
    /// append or a reaction, is in this replica's gap. The backfill then delivers the changed
    /// message.
    fn add_step(
        &mut self,
        key: &StreamKey,
        target: Offset,
        after: Offset,
        step: ChangeStep,
    ) -> bool {
        self.clock = self.clock.max(step.version);
        let entry = self.stream(key).and_then(|stream| stream.target(target));
        let is_partial = step.change.is_append() || step.change.is_reaction();
        let fits = entry.is_some_and(|entry| !is_partial || entry.last_change() == after);
        // Write the tombstone even if the target is missing, because it also hides the text in the
        // feed and the archive.
        if step.change.deletes()
            && let Some((_, author, id)) = step.change.target()
        {
            let version = entry.map_or(step.version, |entry| entry.version.max(step.version));
            let name = Key::Message(MessageName::new(author, id));
            let before = self.rows.get(key, &name).map(|tombstone| tombstone.version);
            let state = Versioned::removed(version.max(before.unwrap_or_default()));
            self.set_row(Row {
                stream: key.clone(),
                key: name,
                state,
                offset: step.offset,
            });
        }
        self.senders.insert(step.change.from());
        self.streams.add_step(key, target, step, fits);
        fits
    }

    /// Removes the messages that a new tombstone covers. See [`Operation::Put`].
    fn remove_covered(&mut self, row: &Row, through: Offset, history: &History) {
        if matches!(row.key, Key::Messages | Key::MessagesFrom(_)) && row.state.value.is_tombstone()
        {
            self.feed.spare_events(row, through, history);
            self.streams.remove_covered(row, through);
        }
    }

    fn set_row(&mut self, row: Row) {
        // Messages that a tombstone spares get the next version, so the clock must include it.
        self.clock = self.clock.max(row.state.version.next());
        let room = (row.key == Key::Tally).then(|| row.stream.clone());
        if let Key::Message(name) = &row.key {
            self.senders.insert(name.sender());
        }
        self.rows.set(row);
        if let Some(room) = room {
            self.streams
                .set_conversation(&room, self.rows.is_conversation(&room));
        }
    }

    /// Removes the tombstones that were written at or before `through`.
    fn expire_tombstones(&mut self, through: Offset) {
        self.drop_tombstones(through, |_, _| true);
        self.expired.through = self.expired.through.max(through);
    }

    /// Like [`Self::expire_tombstones`], but only for rooms and room index entries.
    fn expire_room_tombstones(&mut self, through: Offset) {
        self.drop_tombstones(through, Key::is_about_room);
        self.expired.rooms = self.expired.rooms.max(through);
    }

    fn drop_tombstones(&mut self, through: Offset, is_selected: fn(&Key, &StreamKey) -> bool) {
        // Pending events may still contain text that only these tombstones hide.
        self.redact_feed();
        for stream in self.rows.with_tombstones().cloned().collect::<Vec<_>>() {
            self.rows.remove_tombstones(&stream, |key, _, offset| {
                offset <= through && is_selected(key, &stream)
            });
        }
    }

    /// Removes the tombstones of messages that were deleted at or before `through`. A replica that
    /// missed such a delete does not need the tombstone, because its backfill delivers the deleted
    /// message and the redacted events.
    fn expire_deletes(&mut self, through: Offset) {
        let streams: Vec<_> = self.rows.with_deletes(through).cloned().collect();
        if !streams.is_empty() {
            self.redact_feed();
        }
        for stream in streams {
            self.rows.remove_tombstones(&stream, |key, _, offset| {
                matches!(key, Key::Message(_)) && offset <= through
            });
        }
        self.expired.ids = self.expired.ids.max(through);
    }

    /// Redacts pending events in place, before the tombstones that hide their text expire.
    fn redact_feed(&mut self) {
        let redacted = self.feed_entries(Offset::MAX, None).collect();
        self.feed.extend(redacted);
    }

    /// Adds the events, rows, streams and IDs of a chunk, and returns its `meta`.
    fn add_content(&mut self, now: Millis, chunk: Chunk) -> Option<SnapshotMeta> {
        self.trim_senders();
        for entry in &chunk.feed {
            self.senders.add_event(&entry.event);
        }
        for entry in chunk.streams.iter().flat_map(|state| &state.entries) {
            self.senders.add(&entry.message, entry.reactions());
        }
        self.feed.extend(chunk.feed);
        for row in chunk.rows {
            self.set_row(row);
        }
        for state in chunk.streams {
            let is_conversation = self.rows.is_conversation(&state.key);
            self.streams.install(now, state, is_conversation);
        }
        for (key, offset) in chunk.ids {
            if self.ids.get(&key).is_none() {
                self.ids.insert(key, offset, Author::UNKNOWN);
            }
        }
        chunk.meta
    }
}

impl StateMachine for State {
    type Operation = Operation;
    type Chunk = Chunk;
    type Snapshot = OutgoingSnapshot;
    type Environment = Arc<Budget>;

    fn new(budget: &Arc<Budget>) -> Self {
        Self {
            streams: Streams::new(budget),
            rows: Rows::new(budget),
            ids: Ids::new(budget),
            feed: Feed::new(budget),
            senders: Senders::new([]),
            stubs: Stubs::new(budget),
            sync: SyncState::default(),
            unindexed: Unindexed::default(),
            expired: ExpiryState::default(),
            clock: Version::default(),
            timeline: Timeline::default(),
            budget: Arc::clone(budget),
        }
    }

    fn is_empty(&self) -> bool {
        self.streams.is_empty()
            && self.ids.is_empty()
            && self.rows.is_empty()
            && self.feed.is_empty()
            && self.stubs.is_empty()
    }

    #[expect(clippy::too_many_lines, reason = "one match arm per operation")]
    fn apply(&mut self, applied: Applied<'_>, operation: &Operation) {
        let Applied {
            now,
            offset: at,
            history,
        } = applied;
        self.trim_senders();
        if let Operation::Reported(reported) = operation {
            self.add_event(at, reported);
        }
        match operation.plain() {
            Operation::Append {
                stream,
                key,
                message,
                version,
                age_ms,
                is_restored,
                count,
                reactions,
            } => {
                let at_ms = now.saturating_sub(*age_ms);
                if *key != MessageKey::NONE {
                    self.ids.insert(*key, at, message.author);
                }
                self.rows.apply_count(stream, at, message, *count);
                let mut entry = Entry::new(at, at_ms, message.clone(), *version, *is_restored);
                entry.number = count.number;
                entry.set_reactions(reactions.clone(), 0, Version::default());
                self.clock = self.clock.max(*version);
                self.senders.add(message, reactions);
                self.streams
                    .append(stream, entry, || self.rows.is_conversation(stream));
            }
            Operation::Change {
                stream,
                key,
                target,
                after,
                change,
                version,
            } => {
                let step = ChangeStep {
                    offset: at,
                    version: *version,
                    change: change.clone(),
                };
                // Record the ID only if the change was applied. Otherwise, this replica would treat
                // a retry as a duplicate of a change that it does not have.
                if self.add_step(stream, *target, *after, step)
                    && let Some(key) = key
                {
                    self.ids.insert(*key, at, change.author);
                    self.streams
                        .change(stream, at, |stream, _| stream.count_change(change.author));
                }
            }
            Operation::Load { stream, record } => self.load_message(now, at, stream, record),
            Operation::Compact {
                stream,
                target,
                through,
            } => self.streams.compact(stream, at, *target, *through),
            Operation::Read { stream, through } => self.streams.mark_read(stream, at, *through),
            Operation::Drop { stream, through } => {
                self.streams
                    .remove(stream, at, *through, |entry| !entry.is_loaded());
            }
            Operation::Put {
                stream,
                key,
                state,
                through,
            } => {
                let entry = Row {
                    stream: stream.clone(),
                    key: key.clone(),
                    state: state.clone(),
                    offset: at,
                };
                self.remove_covered(&entry, *through, history);
                self.set_row(entry);
            }
            Operation::MarkRead { stream, members } => {
                for (user, state) in members {
                    self.set_row(Row {
                        stream: stream.clone(),
                        key: Key::Member(user.clone()),
                        state: state.clone(),
                        offset: at,
                    });
                }
            }
            Operation::Evict { stream, offsets } => {
                let through = offsets.last().copied().unwrap_or_default();
                let should_remove = |entry: &Entry| offsets.binary_search(&entry.offset).is_ok();
                self.streams.remove(stream, at, through, should_remove);
            }
            Operation::Recount { stream, recount } => self.rows.apply_recount(stream, at, recount),
            Operation::RememberId(id, user) => {
                let author = user.as_ref().map(|user| Author::user(user.as_str()));
                self.ids.insert(*id, at, author.unwrap_or(Author::BACKEND));
            }
            Operation::ExpireIds(through) => {
                self.ids.expire(*through);
                self.expire_deletes(*through);
                self.streams.next_period();
            }
            Operation::ExpireLowWatermarks(through) => self.streams.expire_low_watermarks(*through),
            Operation::ExpireTombstones(through) => {
                if let Some(last) = self.rows.last_tombstone(*through) {
                    self.expire_tombstones(*through);
                    self.expired.offset = self.expired.offset.max(last);
                }
            }
            Operation::ExpireRoomTombstones(last) => {
                self.expire_room_tombstones(*last);
                self.expired.offset = self.expired.offset.max(*last);
            }
            Operation::Age { by_ms, longest_ms } => self.timeline.advance(*by_ms, *longest_ms, at),
            Operation::Settle {
                consumer,
                stream,
                offsets,
            } => self.feed.remove(*consumer, stream, offsets),
            Operation::Notified(inbox) => self
                .streams
                .change(inbox, at, |stream, _| stream.notice = at),
            Operation::Archived {
                stream,
                offsets,
                sequence,
            } => {
                self.feed.remove(Consumer::Archive, stream, offsets);
                self.sync.sequence = self.sync.sequence.max(*sequence);
            }
            Operation::Sync { sequence, stubs } => {
                self.set_sync(SyncState {
                    sequence: *sequence,
                    synced_at: at,
                    ..self.sync
                });
                self.replace_stubs(stubs);
                if !stubs.is_empty() {
                    self.set_horizon(at);
                }
            }
            Operation::Unsync => self.set_sync(SyncState {
                unsynced_at: at,
                ..self.sync
            }),
            Operation::Passivate { room, top } => {
                self.unload(room);
                self.stubs.insert(Stub {
                    room: RoomHash::of(room),
                    top: *top,
                });
                self.set_horizon(at);
            }
            Operation::Activate(activation) => self.activate(now, at, activation),
            Operation::Unindex {
                inbox,
                room,
                archived,
            } => {
                self.rows.drop_index_entry(inbox, room);
                self.unindexed.record(now, archived.0, archived.1);
                self.set_horizon(at);
            }
            Operation::ExpireEpochs(_)
            | Operation::Barrier
            | Operation::SkipTo(_)
            | Operation::Reported(_) => {}
        }
    }

    fn horizon(&self) -> Offset {
        self.expired.offset
    }

    fn set_horizon(&mut self, horizon: Offset) {
        self.expired.offset = horizon;
    }

    fn begin_snapshot(
        &self,
        end: Offset,
        start: TransferStart<(StreamKey, Offset)>,
    ) -> OutgoingSnapshot {
        OutgoingSnapshot::new(self, end, start)
    }

    fn next_chunk(
        &self,
        snapshot: &mut OutgoingSnapshot,
        now: Millis,
        end: Offset,
        space: &mut ChunkSpace,
    ) -> Chunk {
        snapshot.next_chunk(self, now, end, space)
    }

    /// The chunk's `meta` removes whatever the sender no longer has. It comes with the first chunk,
    /// so that new operations have the same effect on both replicas, and again with the last one.
    fn install(&mut self, now: Millis, chunk: Chunk) {
        let Some(meta) = self.add_content(now, chunk) else {
            return;
        };
        self.set_sync(meta.sync);
        self.unindexed = Unindexed::new(now, &meta.unindexed);
        self.stubs.replace(&meta.stubs);
        self.streams.retain(&meta.streams);
        self.streams.add_low_watermarks(&meta);
        self.feed.retain(&meta.feed);
        self.clock = self.clock.max(meta.clock);
        self.timeline = meta.timeline;
        if meta.expired != self.expired {
            self.expire_tombstones(meta.expired.through);
            self.expire_room_tombstones(meta.expired.rooms);
            self.ids.expire(meta.expired.ids);
            self.expire_deletes(meta.expired.ids);
            self.expired = meta.expired;
        }
    }

    fn checkpoint(&self, now: Millis, end: Offset, part_bytes: usize) -> Vec<Chunk> {
        snapshot::checkpoint(self, now, end, part_bytes)
    }

    fn load(&mut self, now: Millis, part: Chunk) {
        if let Some(meta) = self.add_content(now, part) {
            self.streams.add_low_watermarks(&meta);
            self.clock = meta.clock;
            self.set_sync(meta.sync);
            self.unindexed = Unindexed::new(now, &meta.unindexed);
            for stub in meta.stubs.iter().copied() {
                self.stubs.insert(stub);
            }
            self.expired = meta.expired;
            self.timeline = meta.timeline;
        }
    }
}

#[cfg(test)]
mod journal_tests;
#[cfg(test)]
mod tests;
