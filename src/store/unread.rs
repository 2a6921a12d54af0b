//! Finds the users who have not read a message in time, for the event `unread`.
//!
//! An inbox and a membership each have the offset of their user's last event, its *notice*. A notice
//! has the newest unread message, and stands for all before it. The next one is due when a message
//! that arrived after it is overdue. So a user gets at most one in that time, and any owner can tell
//! from its copy alone which are due.
//!
//! A notice is an operation after all that it tells of. So it may rely on what is not committed.
//!
//! *Invariant:* a scan reads each message and each member a few times. A sender chooses the number of
//! messages, and how many of them are deleted, so the work must not grow with messages times
//! members.

use std::collections::{BTreeMap, BTreeSet};

use super::counting::Arrival;
use super::feed_event::{Consumer, EventKind, FeedEvent, UnreadCount};
use super::history::Offset;
use super::keyed::Key;
use super::log::PartitionLog;
use super::member::MembershipRecord;
use super::members::record;
use super::operation::{Operation, Reported};
use super::stream::{Entry, Stream};
use super::version::Version;
use crate::id::{StreamKey, UserId};

/// Rooms with more members cause no `unread`.
const MEMBERS_MAX: usize = 1000;

/// The [arrivals](Arrival) of a stream that should have been read by now.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Overdue {
    /// Earlier scans have covered the arrivals up to this offset.
    pub after: Offset,
    /// The last arrival that is overdue, or 0.
    pub through: Offset,
    /// The first overdue message was dropped to make room for newer ones. These are then reported
    /// in its place.
    pub is_displaced: bool,
}

/// What an owner needs to make notices.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NoticeContext {
    /// The node's wall clock.
    pub clock: Version,
    /// See [`Message::preview`](super::Message::preview).
    pub body_bytes_max: usize,
}

/// The user of an inbox, or a member of a room.
#[derive(Debug, Clone, Copy)]
struct Reader<'a> {
    user: &'a UserId,
    read: Offset,
    notice: Offset,
    member: Option<(&'a MembershipRecord, Version)>,
}

impl Reader<'_> {
    /// Returns those of these arrivals after an offset that the user has not read.
    fn unread<'a, 'e>(
        self,
        all: &'a [Arrival<'e>],
        after: Offset,
    ) -> impl DoubleEndedIterator<Item = &'a Arrival<'e>> {
        let first = all.partition_point(|arrival| arrival.offset <= after.max(self.read));
        let is_news = move |arrival: &&Arrival<'_>| {
            (self.member).is_none_or(|(member, _)| arrival.is_for(self.user, member))
        };
        all[first..].iter().filter(is_news)
    }
}

/// Returns the arrivals between two offsets whose messages are not deleted.
fn arrivals(stream: &Stream, after: Offset, through: Offset) -> Vec<Arrival<'_>> {
    let all = (stream.arrivals(after)).take_while(|arrival| arrival.offset <= through);
    all.filter(|arrival| !arrival.is_deleted(Offset::MAX))
        .collect()
}

/// Returns the arrivals up to an offset that any of these readers may not have read.
fn arrivals_for<'a>(
    stream: &'a Stream,
    readers: &[Reader<'_>],
    through: Offset,
) -> Vec<Arrival<'a>> {
    let read = readers.iter().map(|reader| reader.read).min();
    read.map_or(Vec::new(), |read| arrivals(stream, read, through))
}

/// The result of a scan of a stream for unread messages.
#[derive(Debug, Default)]
pub(crate) struct UnreadScan {
    /// They must be the next operations of the copy.
    pub operations: Vec<Operation>,
    /// Number of members that were read.
    pub members: usize,
}

impl PartitionLog {
    /// Returns true if the messages of a stream can cause `unread`.
    pub(crate) fn reports_unread(&self, stream: &StreamKey) -> bool {
        !stream.is_room() || (1..=MEMBERS_MAX).contains(&self.count_live(stream))
    }

    fn readers<'a>(&'a self, key: &'a StreamKey, stream: &Stream) -> Vec<Reader<'a>> {
        if let StreamKey::Inbox(user) = key {
            let (read, notice, member) = (stream.read, stream.notice, None);
            return vec![Reader {
                user,
                read,
                notice,
                member,
            }];
        }
        let (erased, mut readers) = (self.erased(key), Vec::new());
        for (name, state, _) in self.keyed_of(key, Some(&Key::Members)) {
            let Key::Member(user) = name else { break };
            readers.extend(record(Some(state), erased).map(|(member, version)| Reader {
                user,
                read: member.read,
                notice: member.notice,
                member: Some((member, version)),
            }));
        }
        readers
    }

    /// Finds the users who have to be notified. A new notice replaces one that still waits.
    pub(crate) fn scan_unread(
        &self,
        key: &StreamKey,
        overdue: Overdue,
        context: NoticeContext,
    ) -> UnreadScan {
        let Some(stream) = self.stream(key).filter(|_| self.reports_unread(key)) else {
            return UnreadScan::default();
        };
        let late = arrivals(stream, overdue.after, overdue.through);
        if late.is_empty() && !overdue.is_displaced {
            return UnreadScan::default();
        }
        let is_due = |reader: &Reader<'_>| {
            reader.unread(&late, reader.notice).next().is_some()
                || overdue.is_displaced && reader.read.max(reader.notice) <= overdue.after
        };
        let (mut due, others): (Vec<_>, Vec<_>) =
            self.readers(key, stream).into_iter().partition(is_due);
        let members = due.len() + others.len();
        let waits = |notice: &Offset| {
            let event = self.feed.event(Consumer::Webhook, key, *notice);
            event.is_some_and(|event| !event.unread_by().is_empty())
        };
        let replaced: BTreeSet<Offset> = due
            .iter()
            .map(|reader| reader.notice)
            .filter(waits)
            .collect();
        // A replaced event may also be the notice of users who have no newer message. They get theirs again.
        due.extend(
            others
                .into_iter()
                .filter(|reader| replaced.contains(&reader.notice)),
        );
        if !replaced.is_empty() {
            // A slow receiver may take only the first parts before each replacement. So these must not always be the same.
            let turn = usize::try_from(context.clock.0 % due.len() as u64).unwrap_or(0);
            due.rotate_left(turn);
        }
        let all = arrivals_for(stream, &due, Offset::MAX);
        let newest = |reader: Reader<'_>| reader.unread(&all, 0).next_back().copied();
        let notices = due
            .into_iter()
            .filter_map(|reader| Some((reader, newest(reader)?)));
        let mut operations = self.notice_operations(key, stream, notices, context);
        operations.extend((!replaced.is_empty()).then(|| Operation::Settle {
            consumer: Consumer::Webhook,
            stream: key.clone(),
            offsets: replaced.into_iter().collect(),
        }));
        UnreadScan {
            operations,
            members,
        }
    }

    /// Returns the operations that make up for an `unread` at this offset that is given up: its users
    /// get one for their newest message from another sender. Otherwise a sender whose events are given
    /// up could keep its recipients from hearing of anybody's messages. They must be the next
    /// operations of the copy.
    pub(crate) fn substitute_notice_operations(
        &self,
        (notice, lost): (Offset, &FeedEvent),
        context: NoticeContext,
    ) -> Vec<Operation> {
        let (EventKind::Unread { record, .. }, Some(stream)) =
            (&lost.kind, self.stream(&lost.stream))
        else {
            return Vec::new();
        };
        let ending = stream.entry(record.position.offset).and_then(Entry::ending);
        let arrived = ending.map_or(record.position.offset, |ending| ending.offset);
        let mut readers = self.readers(&lost.stream, stream);
        readers.retain(|reader| reader.notice == notice);
        let all = arrivals_for(stream, &readers, notice);
        let mut of_others = arrivals_for(stream, &readers, Offset::MAX);
        of_others.retain(|arrival| arrival.entry.message.from() != record.message.from());
        // If the event had not the newest message, it was a substitute itself. It gets none, or a full feed would never shrink.
        readers.retain(|reader| reader.unread(&all, arrived).next().is_none());
        let newest = |reader: Reader<'_>| reader.unread(&of_others, 0).next_back().copied();
        let notices = readers
            .into_iter()
            .filter_map(|reader| Some((reader, newest(reader)?)));
        self.notice_operations(&lost.stream, stream, notices, context)
    }

    /// Returns one event for each of these messages, with all its users. Their memberships follow, so
    /// no copy has the offset of a notice without its event.
    fn notice_operations<'a>(
        &self,
        key: &StreamKey,
        stream: &Stream,
        notices: impl Iterator<Item = (Reader<'a>, Arrival<'a>)>,
        context: NoticeContext,
    ) -> Vec<Operation> {
        let mut by_message = BTreeMap::new();
        for (reader, Arrival { offset, entry }) in notices {
            by_message
                .entry(offset)
                .or_insert((entry, Vec::new()))
                .1
                .push(reader);
        }
        let tally = self.tally(key).filter(|_| !by_message.is_empty());
        let counter = tally.map(|tally| self.counter_for_all(tally, key));
        let count = |reader: &Reader<'_>| UnreadCount {
            user: reader.user.clone(),
            count: match counter.as_ref().zip(reader.member) {
                Some((counter, (member, _))) => counter.unread(reader.user, member),
                None => arrivals(stream, reader.read, Offset::MAX).len() as u64,
            },
        };
        let (mut events, mut memberships) = (Vec::<Operation>::new(), Vec::new());
        for (notice, (entry, readers)) in (self.end() + 1..).zip(by_message.into_values()) {
            let mut record = self.record_of(entry, Offset::MAX);
            record.message = record.message.preview(context.body_bytes_max);
            let users = readers.iter().map(count).collect();
            let event = FeedEvent {
                stream: key.clone(),
                at: self.next_version(context.clock),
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
                Some(Self::put_operation(
                    key,
                    Key::Member(reader.user.clone()),
                    notified.at(version),
                ))
            }));
        }
        events.append(&mut memberships);
        events
    }
}
