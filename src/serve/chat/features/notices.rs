//! Generates `unread` events for users who have not read a message in time.
//!
//! An inbox or membership stores the offset of its user's last event, called the *notice*. A notice
//! carries the newest unread message and stands for all earlier ones. The next notice is due when a
//! message that arrived after it becomes overdue. This limits how often a user is notified, and
//! lets any owner determine from its replica alone which notices are due. Timers are not
//! replicated, so a new owner scans all its streams.
//!
//! One event covers all users with the same newest unread message. The consumer receives one *part*
//! per user, and the event is settled after the last part. In a *large* room, only mentions trigger
//! notices, and a scan reads only the mentioned members.
//!
//! A notice is ordered after every operation that it reports, so it can rely on uncommitted state.
//!
//! *Invariant:* a scan visits each message and each member only a few times. A sender controls how
//! many messages there are and how many are deleted, so the work must not grow with the product of
//! messages and members.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use indexmap::IndexSet;
use ringpost_common::config::WebhookEvent;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::Offset;

use crate::context::Context;
use crate::features::{events, unread_counts};
use crate::model::{
    Alerts, Arrival, Consumer, Entry, EventKind, FeedEvent, Key, MembershipRecord, Mentions,
    Operation, Reactions, Reported, Stream, UnreadCount, Version, Versioned, record,
};
use crate::state::Replica;
use crate::transaction::Transaction;

/// A room with more members than this is *large*.
const SMALL_ROOM_MEMBERS_MAX: usize = 1000;
/// Maximum number of users to notify per scan. The rest are left to the next scan.
const NOTICES_MAX: usize = SMALL_ROOM_MEMBERS_MAX;

/// The [arrivals](Arrival) of a stream that should have been read by now.
#[derive(Debug, Clone, Copy)]
pub struct Overdue {
    /// The offset before the arrival that this scan was scheduled for, or 0.
    pub after: Offset,
    /// The offset of the last overdue arrival, or 0.
    pub through: Offset,
    /// Whether the first overdue message was dropped to make room for newer ones, which are then
    /// reported in its place.
    pub is_displaced: bool,
}

/// The node state that is needed to create notices.
#[derive(Debug, Clone, Copy)]
pub struct NoticeContext {
    /// The node's wall clock.
    pub clock: Version,
    /// See [`Message::for_push`](crate::Message::for_push).
    pub body_bytes_max: usize,
}

/// The user of an inbox, or a member of a room.
#[derive(Debug, Clone, Copy)]
struct Reader<'a> {
    user: &'a UserId,
    read: Offset,
    notice: Offset,
    alerts: Alerts,
    member: Option<(&'a MembershipRecord, Version)>,
}

impl<'a> Reader<'a> {
    fn for_inbox(user: &'a UserId, stream: &Stream) -> Self {
        Self {
            user,
            read: stream.read,
            notice: stream.notice,
            alerts: Alerts::All,
            member: None,
        }
    }

    fn for_room(user: &'a UserId, (member, version): (&'a MembershipRecord, Version)) -> Self {
        Self {
            user,
            read: member.read,
            notice: member.notice,
            alerts: member.details.prefs.alerts,
            member: Some((member, version)),
        }
    }

    /// Ignores messages that do not mention the user. A muted room stays muted.
    fn mentions_only(mut self) -> Self {
        if self.alerts == Alerts::All {
            self.alerts = Alerts::Mentions;
        }
        self
    }

    fn has_not_read(self, arrival: &Arrival<'_>, after: Offset) -> bool {
        arrival.offset > after.max(self.read)
            && self
                .member
                .is_none_or(|(member, _)| arrival.is_for(self.user, member))
    }

    /// Returns the newest unread arrival after `after` that the user wants to be alerted to.
    fn newest<'e>(self, all: &Arrivals<'e>, after: Offset) -> Option<Arrival<'e>> {
        match self.alerts {
            Alerts::All => {
                let later = all.list.iter().rev();
                let mut later = later.take_while(|arrival| arrival.offset > after.max(self.read));
                later
                    .find(|arrival| self.has_not_read(arrival, after))
                    .copied()
            }
            Alerts::Mentions => self.newest_mention(all, after),
            Alerts::None => None,
        }
    }

    /// Like [`Self::newest`], but for mentions, and regardless of the user's alert setting.
    fn newest_mention<'e>(self, all: &Arrivals<'e>, after: Offset) -> Option<Arrival<'e>> {
        let mentions = all
            .stream
            .may_mention(self.user, all.before(after.max(self.read)));
        let arrivals = mentions.filter_map(|entry| {
            all.reads.set(all.reads.get() + 1);
            let offset = entry.ending().map_or(entry.offset, |ending| ending.offset);
            let index = all
                .list
                .binary_search_by_key(&offset, |arrival| arrival.offset);
            Some(all.list[index.ok()?])
        });
        let unread = arrivals.filter(|arrival| {
            self.has_not_read(arrival, after) && arrival.entry.mentions(self.user, Offset::MAX)
        });
        unread.max_by_key(|arrival| arrival.offset)
    }
}

/// A range of a stream's arrivals, excluding deleted messages and empty responses. A notice for one
/// of those would hide the messages before it.
#[derive(Debug)]
struct Arrivals<'a> {
    stream: &'a Stream,
    /// Oldest first.
    list: Vec<Arrival<'a>>,
    /// For each index in `list`, the lowest message offset among the arrivals from there on. A
    /// streaming response arrives after messages with higher offsets.
    firsts: Vec<Offset>,
    /// The number of arrivals and mentions visited, both of which a sender controls.
    reads: Cell<usize>,
}

impl<'a> Arrivals<'a> {
    fn between(stream: &'a Stream, after: Offset, through: Offset) -> Self {
        let all = stream
            .arrivals(after)
            .take_while(|arrival| arrival.offset <= through);
        let list: Vec<_> = all
            .filter(|arrival| !arrival.is_deleted(Offset::MAX) && !arrival.is_empty_response())
            .collect();
        let mut firsts: Vec<_> = list.iter().map(|arrival| arrival.entry.offset).collect();
        for index in (1..firsts.len()).rev() {
            firsts[index - 1] = firsts[index - 1].min(firsts[index]);
        }
        Self {
            stream,
            reads: list.len().into(),
            list,
            firsts,
        }
    }

    /// Returns an offset that precedes the messages of all arrivals after `after`.
    fn before(&self, after: Offset) -> Offset {
        let index = self.list.partition_point(|arrival| arrival.offset <= after);
        self.firsts.get(index).unwrap_or(&Offset::MAX) - 1
    }

    /// Returns the arrivals up to `through` that any of `readers` may not have read.
    fn of(stream: &'a Stream, readers: &[Reader<'_>], through: Offset) -> Self {
        let read = readers.iter().map(|reader| reader.read).min();
        Self::between(stream, read.unwrap_or(Offset::MAX), through)
    }
}

/// Returns the users mentioned in a stream in order of first mention, and the number of messages
/// and mentions visited.
fn mentioned_users(stream: &Stream) -> (Vec<UserId>, usize) {
    let mut names = IndexSet::new();
    let mut reads = 0;
    for arrival in stream.arrivals(0) {
        reads += 1;
        let mentions = arrival.entry.mentions_as_of(Offset::MAX);
        for name in mentions.into_iter().flat_map(Mentions::users) {
            reads += 1;
            names.insert(name);
        }
    }
    let users = names.into_iter().filter_map(|name| UserId::new(name).ok());
    (users.collect(), reads)
}

/// The result of [`scan_unread`].
#[derive(Debug, Default)]
pub struct UnreadScan {
    /// These must be appended next.
    pub operations: Vec<Operation>,
    /// The number of members, messages and mentions visited.
    pub reads: usize,
    /// Whether the scan stopped at [`NOTICES_MAX`], and must run again.
    pub has_more: bool,
}

/// Returns whether a stream's messages can produce `unread` events.
pub fn reports_unread(replica: &Replica, stream: &StreamKey) -> bool {
    !stream.is_room() || replica.rows().live(stream) > 0
}

fn is_large_room(replica: &Replica, key: &StreamKey) -> bool {
    key.is_room() && replica.rows().live(key) > SMALL_ROOM_MEMBERS_MAX
}

/// Returns the user of an inbox, or all members of a room.
fn readers<'a>(replica: &'a Replica, key: &'a StreamKey, stream: &Stream) -> Vec<Reader<'a>> {
    if let StreamKey::Inbox(user) = key {
        return vec![Reader::for_inbox(user, stream)];
    }
    let erased = replica.rows().erased(key);
    let mut readers = Vec::new();
    for (name, state, _) in replica.rows().of(key, Some(&Key::Members)) {
        let Key::Member(user) = name else { break };
        readers.extend(record(Some(state), erased).map(|member| Reader::for_room(user, member)));
    }
    readers
}

/// Returns one of the [`readers`], or `None` if the user is not a member.
fn reader<'a>(replica: &'a Replica, key: &StreamKey, user: &'a UserId) -> Option<Reader<'a>> {
    if key.is_room() {
        let member = replica
            .rows()
            .member_record(key, &Key::Member(user.clone()))?;
        Some(Reader::for_room(user, member))
    } else {
        Some(Reader::for_inbox(user, replica.stream(key)?))
    }
}

/// Returns the readers whose latest notice is still `event`, which is at offset `notice`.
fn recipients<'a>(replica: &'a Replica, notice: Offset, event: &'a FeedEvent) -> Vec<Reader<'a>> {
    let is_large = is_large_room(replica, &event.stream);
    let recipient = |unread: &'a UnreadCount| {
        let reader = reader(replica, &event.stream, &unread.user)?;
        // A recipient without a mention was notified while the room was small, and is still owed
        // that notice.
        let reader = if is_large && unread.is_mentioned {
            reader.mentions_only()
        } else {
            reader
        };
        (reader.notice == notice).then_some(reader)
    };
    event.unread_by().iter().filter_map(recipient).collect()
}

/// Finds the users who are due a notice. A new notice replaces one that is still pending.
pub fn scan_unread(
    replica: &Replica,
    key: &StreamKey,
    overdue: Overdue,
    context: NoticeContext,
) -> UnreadScan {
    let Some(stream) = replica.stream(key).filter(|_| reports_unread(replica, key)) else {
        return UnreadScan::default();
    };
    // Rescan messages from earlier scans too, because an edit or a settings change may have made
    // them eligible since.
    let (mentioned, mut reads);
    let readers = if is_large_room(replica, key) {
        (mentioned, reads) = mentioned_users(stream);
        let members = mentioned
            .iter()
            .filter_map(|user| reader(replica, key, user));
        members.map(Reader::mentions_only).collect()
    } else {
        reads = 0;
        readers(replica, key, stream)
    };
    let listening = readers
        .iter()
        .filter(|reader| reader.alerts != Alerts::None);
    let notified_through = listening.map(|reader| reader.read.max(reader.notice)).min();
    let unnotified =
        |through| Arrivals::between(stream, notified_through.unwrap_or(Offset::MAX), through);
    let late = unnotified(overdue.through);
    let displacing = unnotified(if overdue.is_displaced { Offset::MAX } else { 0 });
    let is_due = |reader: &Reader<'_>| {
        reader.newest(&late, reader.notice).is_some()
            || overdue.is_displaced
                && reader.read.max(reader.notice) <= overdue.after
                && reader.newest(&displacing, reader.notice).is_some()
    };
    reads += readers.len();
    let mut due = BTreeMap::new();
    let mut replaced = BTreeSet::new();
    let mut has_more = false;
    for reader in readers.into_iter().filter(is_due) {
        if due.len() >= NOTICES_MAX && !due.contains_key(reader.user) {
            has_more = true;
            break;
        }
        due.insert(reader.user, reader);
        if let Some(event) = replica.feed().event(Consumer::Webhook, key, reader.notice)
            && !event.unread_by().is_empty()
            && replaced.insert(reader.notice)
        {
            // The replaced event may also cover users who have no newer message. Reissue theirs.
            for other in recipients(replica, reader.notice, event) {
                due.entry(other.user).or_insert(other);
            }
        }
    }
    let mut due: Vec<_> = due.into_values().collect();
    if !replaced.is_empty() {
        // A slow consumer may receive only the first few parts before each replacement, so vary
        // which users come first.
        let rotation = usize::try_from(context.clock.0 % due.len() as u64).unwrap_or(0);
        due.rotate_left(rotation);
    }
    for reader in due
        .iter_mut()
        .filter(|reader| replaced.contains(&reader.notice))
    {
        // The user was never notified of the mentions that the replaced event covered.
        reader.notice = 0;
    }
    let all = Arrivals::of(stream, &due, Offset::MAX);
    let mut operations = notice_operations(replica, key, &all, due, context);
    if !replaced.is_empty() {
        operations.push(Operation::Settle {
            consumer: Consumer::Webhook,
            stream: key.clone(),
            offsets: replaced.into_iter().collect(),
        });
    }
    reads += late.reads.get() + displacing.reads.get() + all.reads.get();
    UnreadScan {
        operations,
        reads,
        has_more,
    }
}

/// Returns the operations that substitute for the dropped `unread` event at offset `notice`, by
/// notifying its users of their newest message from another sender. Otherwise, a sender whose
/// events are dropped could suppress all of its recipients' notifications. The operations must be
/// appended next.
pub fn substitute_notice_operations(
    replica: &Replica,
    notice: Offset,
    lost: &FeedEvent,
    context: NoticeContext,
) -> Vec<Operation> {
    let (EventKind::Unread { record, .. }, Some(stream)) =
        (&lost.kind, replica.stream(&lost.stream))
    else {
        return Vec::new();
    };
    let ending = stream.entry(record.position.offset).and_then(Entry::ending);
    let arrived = ending.map_or(record.position.offset, |ending| ending.offset);
    let mut readers = recipients(replica, notice, lost);
    let all = Arrivals::of(stream, &readers, notice);
    let mut from_others = Arrivals::of(stream, &readers, Offset::MAX);
    from_others
        .list
        .retain(|arrival| arrival.entry.message.from() != record.message.from());
    // An event that lacked the newest message was itself a substitute. Do not replace it again, or
    // a full feed would never shrink.
    readers.retain(|reader| reader.newest(&all, arrived).is_none());
    for reader in &mut readers {
        reader.notice = 0;
    }
    notice_operations(replica, &lost.stream, &from_others, readers, context)
}

/// Returns one event per arrival that is some reader's newest, followed by the membership updates.
/// This order ensures that no replica has a notice's offset without its event.
fn notice_operations(
    replica: &Replica,
    key: &StreamKey,
    all: &Arrivals<'_>,
    readers: Vec<Reader<'_>>,
    context: NoticeContext,
) -> Vec<Operation> {
    let mut by_message = BTreeMap::new();
    for reader in readers {
        if let Some(Arrival { offset, entry }) = reader.newest(all, 0) {
            let (_, readers) = by_message.entry(offset).or_insert((entry, Vec::new()));
            readers.push(reader);
        }
    }
    let tally = replica.rows().tally(key).filter(|_| !by_message.is_empty());
    let counter = tally.map(|tally| unread_counts::counter_for_all(replica, tally, key));
    let unread = |reader: &Reader<'_>| match counter.as_ref().zip(reader.member) {
        Some((counter, (member, _))) => counter.unread(reader.user, member),
        None => Arrivals::between(all.stream, reader.read, Offset::MAX)
            .list
            .len() as u64,
    };
    let count = |reader: &Reader<'_>| UnreadCount {
        user: reader.user.clone(),
        count: unread(reader).try_into().unwrap_or(u32::MAX),
        is_mentioned: reader.newest_mention(all, reader.notice).is_some(),
    };
    let mut events = Vec::<Operation>::new();
    let mut memberships = Vec::new();
    for (notice, (entry, readers)) in (replica.end() + 1..).zip(by_message.into_values()) {
        let mut record = events::record_of(replica, key, entry, Offset::MAX);
        record.message = record.message.for_push(context.body_bytes_max);
        record.reactions = Reactions::NONE;
        let users = readers.iter().map(count).collect();
        let event = FeedEvent {
            stream: key.clone(),
            at: replica.next_version(context.clock),
            kind: EventKind::Unread { users, record },
        };
        let operation = if key.is_room() {
            Operation::Barrier
        } else {
            Operation::Notified(key.clone())
        };
        events.push(Reported::new(operation, event, vec![Consumer::Webhook]).into());
        memberships.extend(readers.iter().filter_map(|reader| {
            let (member, version) = reader.member?;
            let notified = MembershipRecord {
                notice,
                ..member.clone()
            };
            Some(Operation::put(
                key,
                Key::Member(reader.user.clone()),
                Versioned::member(notified, version),
            ))
        }));
    }
    events.append(&mut memberships);
    events
}

impl NoticeContext {
    pub(super) fn new(ctx: &Context<'_>) -> Self {
        Self {
            clock: ctx.clock(),
            body_bytes_max: ctx.config.message_bytes_max,
        }
    }
}

/// Creates substitutes for any `unread` events among the webhook events at `lost`, which are about
/// to be dropped.
pub(super) fn substitute(tx: &mut Transaction<'_>, stream: &StreamKey, lost: &[Offset]) {
    if !tx.filter.posts(WebhookEvent::Unread) {
        return;
    }
    for &offset in lost {
        if let Some(event) = tx.replica().feed().event(Consumer::Webhook, stream, offset) {
            tx.append_all(substitute_notice_operations(
                tx.replica(),
                offset,
                event,
                NoticeContext::new(tx.ctx),
            ));
        }
    }
}
