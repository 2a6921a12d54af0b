//! Builds a history page by merging the three places where a message can be: its stream, the event
//! feed and the archive.
//!
//! All three are read in [`SortKey`] order, so a page looks the same wherever its messages are
//! stored.
//!
//! *Invariant:* the replica is read before the archive. A message leaves the feed only after it has
//! been archived, so one that moves between the two reads is not missed.
//!
//! If the archive adds nothing to a page, the owner [remembers](ArchivePage::remember) that, and
//! serves the next one from memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use ringpost_replication::{EpochId, Offset, Position};

use crate::features::events;
use crate::features::history::{Served, fitting};
use crate::model::{Entry, MessageName, MessageRecord, PageQuery, SortKey, Version};
use crate::sender_tombstones::SenderTombstones;
use crate::state::Replica;
use crate::transaction::Transaction;
use crate::transaction::verified::Baseline;

/// The start of a forward page whose position has no later message.
const AFTER_ALL: SortKey = SortKey {
    version: Version(u64::MAX),
    offset: 0,
};

/// A search for the first message at or after [`PageQuery::at`].
#[derive(Debug)]
struct Search {
    offset: Offset,
    /// The epochs whose offsets are comparable with `offset`.
    epochs: Vec<EpochId>,
    /// The highest offset at which a message from any other epoch is a candidate. Other epochs
    /// matter because clients receive positions in the newest epoch, which may be later than the
    /// message's own.
    others_through: Offset,
    /// The best candidate's offset, whether it is from another epoch, and its version. Lowest wins.
    best: Option<(Offset, bool, Reverse<Version>)>,
}

/// How much of a page can be served from the stream alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// The stream has the whole page, and knows whether older messages exist.
    Complete,
    /// No message is known to be missing, but only the archive knows whether older ones exist.
    Usable,
    /// The page needs the archive.
    Incomplete,
}

/// A history page under construction.
#[derive(Debug)]
pub struct ArchivePage {
    pub query: PageQuery,
    search: Option<Search>,
    /// The first message at or after the position. A backward page ends before it.
    end: Option<MessageRecord>,
    /// Whether the position is known in this stream. If not, a backward page has the newest
    /// messages.
    pub is_known: bool,
    /// Whether the partition is sure that it has lost no message after the position.
    pub is_recovered: bool,
    /// Whether the position's offset can be compared with those of the messages. If not, a forward
    /// page starts after the message at exactly that offset, or else with the oldest one.
    is_comparable: bool,
    /// The newest messages found so far. One extra is kept to detect whether older ones exist.
    records: BTreeMap<SortKey, MessageRecord>,
    /// The oldest archive row read so far, if the archive may have older ones.
    read_to: Option<SortKey>,
    /// The key of the [`PageQuery::around`] message, once found. It is the last of `records`.
    /// A forward page has no `records`, and starts after this key.
    target: Option<SortKey>,
    /// The oldest messages after `target` found so far, also with one extra.
    later: BTreeMap<SortKey, MessageRecord>,
    /// The newest archive row read after `target`, if the archive may have newer ones.
    later_read_to: Option<SortKey>,
    /// The stream's state when it was read, until the feed or the archive adds something.
    baseline: Option<Baseline>,
    /// See [`Served::top`].
    pub top: Position,
}

impl ArchivePage {
    /// Starts an empty page.
    pub fn new(query: PageQuery, served: &Served<'_>) -> Self {
        let mut page = Self {
            search: None,
            end: None,
            is_known: true,
            is_recovered: false,
            is_comparable: true,
            records: BTreeMap::new(),
            read_to: None,
            target: query
                .around
                .as_ref()
                .and_then(|name| served.named(name))
                .map(|entry| SortKey {
                    version: entry.version,
                    offset: entry.offset,
                }),
            later: BTreeMap::new(),
            later_read_to: None,
            baseline: None,
            top: served.position(served.top()),
            query,
        };
        if page.query.is_forward {
            page.locate_start(served);
            return page;
        }
        // A position past the end of the log normally selects the newest messages. An empty stream
        // is the exception: after a restart without data, the archive may have higher offsets than
        // the partition.
        let is_empty = served.stream.is_none_or(|stream| stream.entries.is_empty());
        let is_end = |at: &Position| served.is_ahead(*at) && !is_empty;
        if let Some(at) = page.query.at.filter(|at| !is_end(at)) {
            page.locate(served.replica, served.replica.history().with_epoch(at));
            page.is_known |= served.is_ahead(at);
        }
        page
    }

    /// Like [`Self::locate`], for a forward page.
    fn locate_start(&mut self, served: &Served<'_>) {
        let (history, key) = (served.replica.history(), &self.query.stream);
        let at = self.query.at.map(|at| served.resolve(key, at));
        self.is_recovered =
            at.is_some_and(|at| history.contains(at) && !history.has_loss_after(at));
        // A conversation's offsets increase even across a loss, because a sync skips the lost ones.
        self.is_comparable = self.is_recovered || served.replica.rows().is_conversation(key);
        self.query.at = at.filter(|at| (1..=served.committed).contains(&at.offset));
        if let Some(at) = self.query.at {
            self.locate(served.replica, at);
        }
        if let Some(search) = &mut self.search {
            search.others_through = served.committed;
        }
    }

    /// Returns the key after which a forward page starts.
    fn start(&self) -> SortKey {
        let Some(at) = self.query.at else {
            return SortKey::default();
        };
        // The search may have found the message at a former position.
        let best = self.search.as_ref().and_then(|search| search.best);
        let found = |next: &MessageRecord| best.map_or(next.position.offset, |(at, ..)| at);
        match &self.end {
            Some(next) if found(next) == at.offset => next.sort_key(),
            _ if !self.is_comparable => SortKey::default(),
            Some(next) => SortKey {
                offset: next.position.offset - 1,
                ..next.sort_key()
            },
            None => AFTER_ALL,
        }
    }

    /// Finds the first message at or after a position. If the stream alone cannot determine it,
    /// starts a [`Search`] of the feed and the archive.
    fn locate(&mut self, replica: &Replica, at: Position) {
        let history = replica.history();
        let key = &self.query.stream;
        let mut search = Search {
            offset: at.offset,
            epochs: vec![at.epoch],
            others_through: at.offset,
            best: None,
        };
        self.is_known = history.contains(at);
        if self.is_known {
            let mut later = replica
                .stream(key)
                .into_iter()
                .flat_map(|stream| stream.after(at.offset.saturating_sub(1)));
            // A restored message may be older than messages that precede the position.
            let next = later.find(|entry| {
                self.query.is_forward || entry.offset == at.offset || !entry.is_restored()
            });
            self.end = next.map(|entry| events::record_of(replica, key, entry, 0));
            // An offset below the stream's first may come from an earlier cluster, regardless of
            // its epoch.
            let is_inside = at.offset > replica.streams().low_watermark(key)
                && replica.streams().last_message(key, at.offset).is_some();
            if is_inside || next.is_some_and(|entry| entry.offset == at.offset) {
                return;
            }
            search.epochs = history.0.iter().map(|epoch| epoch.id).collect();
            search.others_through = history
                .operation(at.offset)
                .map_or(Offset::MAX, |_| at.offset);
            search.best = next.map(|entry| (entry.offset, false, Reverse(entry.version)));
        }
        self.search = Some(search);
    }

    /// Returns the offset of the position until a message at that offset is found. The caller must then
    /// call [`Self::search_feed`], and [offer](Self::offer) the archive rows from that offset on.
    pub fn search_offset(&self) -> Option<Offset> {
        let search = self.search.as_ref()?;
        search
            .best
            .is_none_or(|(offset, ..)| offset > search.offset)
            .then_some(search.offset)
    }

    /// Offers the messages that are waiting to be archived.
    pub fn search_feed(&mut self, served: &Served<'_>) {
        for record in events::unarchived(served.replica, &self.query.stream, served.committed) {
            self.offer(record.position, record);
        }
    }

    /// Offers a message whose current or former position is `at` as the page's end bound.
    pub fn offer(&mut self, at: Position, record: &MessageRecord) {
        let Some(search) = self
            .search
            .as_mut()
            .filter(|search| at.offset >= search.offset)
        else {
            return;
        };
        let is_foreign = !search.epochs.contains(&at.epoch);
        let rank = (at.offset, is_foreign, Reverse(record.version));
        if (!is_foreign || at.offset <= search.others_through)
            && search.best.is_none_or(|best| rank < best)
        {
            (search.best, self.end, self.is_known) = (Some(rank), Some(record.clone()), true);
        }
    }

    /// Returns the name in [`PageQuery::around`] until that message is found. The caller must then
    /// search the feed and the archive, and call [`Self::set_target`].
    pub fn unresolved_target(&self) -> Option<&MessageName> {
        self.query.around.as_ref().filter(|_| self.target.is_none())
    }

    /// Sets the message to center the page on.
    pub fn set_target(&mut self, record: &MessageRecord) {
        self.target = Some(record.sort_key());
    }

    /// Returns whether the [`PageQuery::around`] message is unknown, removed or hidden.
    pub fn is_target_missing(&self) -> bool {
        let last = self.records.values().next_back();
        self.query
            .around
            .as_ref()
            .is_some_and(|name| !last.is_some_and(|record| name.matches(&record.message)))
    }

    fn is_later(&self, key: SortKey) -> bool {
        self.target.is_some_and(|target| key > target)
    }

    /// Returns the map for `key`'s side of the target.
    fn side(&mut self, key: SortKey) -> &mut BTreeMap<SortKey, MessageRecord> {
        if self.is_later(key) {
            &mut self.later
        } else {
            &mut self.records
        }
    }

    /// Returns whether a message with this key belongs on the page, given those found so far.
    fn belongs(&self, key: SortKey) -> bool {
        if key.version < self.query.visible_from {
            return false;
        }
        if self.is_later(key) {
            let newest = self.later.keys().next_back();
            return self.later.len() <= self.query.later_count() || Some(&key) <= newest;
        }
        let oldest = self.records.keys().next();
        !self.query.is_forward
            && self.end.as_ref().is_none_or(|end| key < end.sort_key())
            && (self.records.len() <= self.query.count || oldest <= Some(&key))
    }

    /// Inserts or updates a record, and drops the farthest one if there are too many.
    fn insert(&mut self, record: MessageRecord) {
        let entry = self.side(record.sort_key()).entry(record.sort_key());
        entry
            .and_modify(|known| _ = known.update(&record))
            .or_insert(record);
        if self.records.len() > self.query.count + 1 {
            self.records.pop_first();
        }
        if self.later.len() > self.query.later_count() + 1 {
            self.later.pop_last();
        }
    }

    /// Replaces the page's contents with the stream's messages, and reports whether they suffice.
    pub fn read_stream(&mut self, served: &Served<'_>) -> Coverage {
        self.records.clear();
        self.later.clear();
        if self.query.is_forward {
            self.target = Some(self.start());
        }
        // A forward page whose position had no later message stays empty. Its reader continues from
        // `top`, which must not pass a message that has arrived since.
        if self.target != Some(AFTER_ALL) {
            self.top = served.position(served.top());
        }
        let (replica, key) = (served.replica, &self.query.stream);
        self.baseline = Some(Baseline::of(replica, key, served.committed));
        let complete_from = served.owner.verified.complete_from(replica, key);
        let complete_from = complete_from.filter(|_| served.is_synced() && self.search.is_none());
        let has_all = complete_from.is_some_and(|from| from <= self.query.visible_from);
        let stream = match served.stream {
            _ if self.unresolved_target().is_some() => return Coverage::Incomplete,
            None if has_all => return Coverage::Complete,
            None => return Coverage::Incomplete,
            Some(stream) => stream,
        };
        // A *recent* message is newer than everything that the stream has dropped, so a page that
        // starts with one has no gaps. A restored message may be older than its offset suggests.
        let is_recent =
            |entry: &Entry| entry.offset > stream.complete_after && !entry.is_restored();
        // After data loss or a restore, the archive may have messages that the stream never had.
        // None of them can follow a message that was accepted after the last such event.
        let history = served.replica.history();
        let after_loss = history.first_after_loss();
        let started_at = Version(history.root().unwrap_or_default().started_us);
        let is_after_last_loss = |entry: &Entry| {
            is_recent(entry) && entry.offset >= after_loss && entry.version >= started_at
        };
        let mut is_rest_hidden = false;
        // Read outward from the target, to avoid building records that would be dropped again.
        let split = self
            .target
            .map_or(served.committed, |key| key.offset.min(served.committed));
        let later = stream
            .after(split)
            .take_while(|entry| entry.offset <= served.committed);
        for entry in stream.through(split).rev().chain(later) {
            let version = entry.version;
            let offset = entry.offset;
            is_rest_hidden |= version < self.query.visible_from && is_after_last_loss(entry);
            if self.belongs(SortKey { version, offset }) {
                self.insert(MessageRecord {
                    position: served.position(offset),
                    ..events::record_of(served.replica, &self.query.stream, entry, served.committed)
                });
            }
        }
        let (shown, more) = self.messages();
        let first = shown
            .first()
            .and_then(|record| stream.entry(record.position.offset));
        let is_contiguous = first.is_some_and(is_recent);
        let is_verified = |entry: &Entry| complete_from.is_some_and(|from| entry.version >= from);
        // While the end bound is unresolved, we may have selected the wrong messages.
        if self.search.is_some() {
            Coverage::Incomplete
        } else if has_all {
            Coverage::Complete
        } else if self.query.is_forward {
            // Only the archive knows whether the stream has had an earlier life.
            if stream.has_dropped {
                Coverage::Incomplete
            } else {
                Coverage::Usable
            }
        } else if is_rest_hidden
            || first.is_some_and(|it| is_after_last_loss(it) || is_verified(it)) && more
        {
            Coverage::Complete
        } else if is_contiguous && (more || shown.len() == self.query.count)
            || first.is_some() && !stream.has_dropped
        {
            Coverage::Usable
        } else {
            Coverage::Incomplete
        }
    }

    /// Records that the stream has everything on this page, if it is a complete one with the newest
    /// messages, and neither the feed nor the archive has added to it.
    pub fn remember(&self, tx: &mut Transaction<'_>) {
        let query = &self.query;
        let is_newest = !query.is_forward && query.at.is_none() && query.around.is_none();
        let Some(baseline) = self.baseline.filter(|_| is_newest) else {
            return;
        };
        // Nothing has been compared before the last row that was read, or before a full page.
        let oldest = self
            .records
            .keys()
            .next()
            .filter(|_| self.records.len() > query.count);
        let unread = self.read_to.as_ref().max(oldest);
        let from = unread.map_or(query.visible_from, |key| key.version.next());
        let stream_count = tx.replica().streams().len();
        tx.owner
            .verified
            .insert(&query.stream, baseline, from, stream_count);
    }

    /// Adds the messages that are waiting to be archived.
    pub fn read_feed(&mut self, served: &Served<'_>, sent: &SenderTombstones) {
        for record in events::unarchived(served.replica, &self.query.stream, served.committed) {
            self.add(served, sent, record);
        }
    }

    /// Returns the exclusive upper bound for the next archive query, or `None` for the newest rows.
    pub fn rows_before(&self) -> Option<SortKey> {
        let past_target = self.target.map(|key| SortKey {
            offset: key.offset + 1,
            ..key
        });
        let end = self.end.as_ref().map(MessageRecord::sort_key);
        self.read_to.or(end).or(past_target)
    }

    /// Adds the archive rows before [`Self::rows_before`], which must be sorted newest first.
    /// Returns whether the page is complete.
    pub fn read_rows(
        &mut self,
        served: &Served<'_>,
        sent: &SenderTombstones,
        rows: &[MessageRecord],
        may_have_more: bool,
    ) -> bool {
        for row in rows {
            self.add(served, sent, row);
        }
        self.read_to = rows
            .last()
            .filter(|_| may_have_more)
            .map(MessageRecord::sort_key);
        // If the archive lags, all of these rows may have been removed since. The caller must then
        // keep reading, because an empty page gives the client no position to continue from.
        self.read_to.is_none() || self.records.keys().next_back() >= self.read_to.as_ref()
    }

    /// Returns the exclusive lower bound for the next archive query after the target.
    pub fn rows_after(&self) -> Option<SortKey> {
        self.later_read_to.or(self.target)
    }

    /// Like [`Self::read_rows`], for the rows after [`Self::rows_after`], sorted oldest first.
    pub fn read_later_rows(
        &mut self,
        served: &Served<'_>,
        sent: &SenderTombstones,
        rows: &[MessageRecord],
        may_have_more: bool,
    ) -> bool {
        for row in rows {
            self.add(served, sent, row);
        }
        self.later_read_to = rows
            .last()
            .filter(|_| may_have_more)
            .map(MessageRecord::sort_key);
        self.later_read_to.is_none() || self.later_records().next().is_some()
    }

    /// Returns the records after the target, stopping where unread archive rows could leave a gap.
    fn later_records(&self) -> impl Iterator<Item = &MessageRecord> {
        let end = self.later_read_to.map_or(Bound::Unbounded, Bound::Included);
        self.later
            .range((Bound::Unbounded, end))
            .map(|(_, record)| record)
    }

    /// Returns how many of the records after the target fit on the page, and their total size.
    fn later_part(&self) -> (usize, usize) {
        let sizes = self.later_records().map(|record| record.shown(None).size());
        let bytes_max = self.query.bytes_max / if self.query.is_forward { 1 } else { 2 };
        fitting(sizes, self.query.later_count(), bytes_max)
    }

    /// Returns whether newer messages follow a page that is forward or centered on a message.
    pub fn has_newer(&self) -> bool {
        self.later_read_to.is_some() || self.later.len() > self.later_part().0
    }

    /// Adds a message from the feed or the archive. The stream and its tombstones take precedence,
    /// because they may have a later edit or a removal.
    fn add(&mut self, served: &Served<'_>, sent: &SenderTombstones, record: &MessageRecord) {
        if !self.belongs(record.sort_key()) {
            return;
        }
        let key = &self.query.stream;
        let dedupe_ms = self.query.dedupe_ms;
        let is_erased = |user: &str, version| sent.covers_from(user, version);
        let record = &MessageRecord {
            reactions: served
                .replica
                .rows()
                .visible_reactions(key, &record.reactions, is_erased),
            ..record.clone()
        };
        let message = &record.message;
        let version = record.version;
        let mut same_id = served
            .stream
            .iter()
            .flat_map(|stream| stream.named(message.from(), message.id()));
        // If the stream has this message, so does the page, unless it arrived after the stream was
        // read. The record's text may still be newer, because a restore can bring back old text.
        if let Some(&Entry {
            version, offset, ..
        }) = same_id.find(|entry| entry.version.is_within(dedupe_ms, version))
        {
            let key = SortKey { version, offset };
            let known = self.side(key).get_mut(&key);
            if known.is_some_and(|known| known.update(record)) {
                self.baseline = None;
            }
            return;
        }
        let is_end = |end: &MessageRecord| end.is_same(record, dedupe_ms);
        if !self.query.is_forward && self.end.iter().any(is_end)
            || served.replica.rows().removes(key, message, version)
            || sent.covers(message, version)
        {
            return;
        }
        let mut record = record.clone();
        // As in memory, positions are in the newest epoch, so that every request accepts them.
        if served.replica.rows().is_conversation(key) && record.position.offset <= served.committed
        {
            record.position = served.position(record.position.offset);
        }
        if served
            .replica
            .rows()
            .unless_deleted(key, message.clone(), version)
            .is_deleted()
        {
            record.delete();
        }
        self.baseline = None;
        self.insert(record);
    }

    /// Returns the page's messages, oldest first, and whether older ones exist.
    pub fn messages(&self) -> (Vec<&MessageRecord>, bool) {
        let mut page = Vec::<&MessageRecord>::new();
        let mut bytes = 0;
        let mut more = self.read_to.is_some() || self.records.len() > self.query.count;
        // The archive may have unread rows before `read_to`, so older records could leave a gap.
        let earlier = self.records.range(self.read_to.unwrap_or_default()..);
        let (taken, later_bytes) = self.later_part();
        // The page is filled from its end, and must reach the target.
        let bytes_max = self.query.bytes_max.max(later_bytes + 1);
        let later: Vec<_> = self.later_records().take(taken).collect();
        for record in earlier.map(|(_, record)| record).chain(later).rev() {
            if page.len() >= self.query.count || bytes >= bytes_max {
                more = true;
                break;
            }
            bytes += record.shown(None).size();
            page.push(record);
        }
        // A restored message may appear in the feed and the archive under two offsets.
        page.dedup_by(|one, next| one.is_same(next, self.query.dedupe_ms));
        page.reverse();
        (page, more)
    }
}
