//! Finds the users who have not read a message in time, for the event `unread`.
//!
//! An inbox and a membership each have a flag that says that their user *is notified*. The owner
//! sets it together with the event. The flag is cleared when the user reads, and when the event is
//! dropped before the webhook has seen it. So any owner can tell from its copy alone which events
//! are due.
//!
//! *Invariant:* a scan reads each message and each member once. A sender chooses the number of
//! messages, and how many of them are deleted, so the work must not grow with messages times
//! members.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::feed_event::{Consumer, EventKind, FeedEvent, UnreadCount};
use super::history::Offset;
use super::keyed::{Key, Value, Versioned};
use super::log::PartitionLog;
use super::member::MembershipRecord;
use super::members::record;
use super::meta::MessageState;
use super::operation::{Operation, Reported};
use super::stream::{Entry, Stream};
use super::version::Version;
use crate::id::{StreamKey, UserId};

/// Rooms with more members cause no `unread`.
const MEMBERS_MAX: usize = 1000;

/// The messages of a stream that should have been read by now.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Overdue {
    /// Earlier scans have covered the messages up to this offset.
    pub after: Offset,
    /// The last stored message that is overdue, or 0.
    pub through: Offset,
    /// The first overdue message was dropped to make room for newer ones. These are then reported
    /// in its place.
    pub is_displaced: bool,
    pub committed: Offset,
    /// The node's wall clock.
    pub clock: Version,
}

impl Overdue {
    /// Returns the messages after an offset for which a user may be notified now.
    fn candidates(self, stream: &Stream, read: Offset) -> impl Iterator<Item = &Entry> {
        let end = if self.is_displaced {
            self.committed
        } else {
            self.through
        };
        unread(stream, read.max(self.after), end)
    }
}

/// Returns the messages after one offset and up to another that are not deleted.
fn unread(stream: &Stream, read: Offset, through: Offset) -> impl Iterator<Item = &Entry> {
    let entries = (stream.after(read)).take_while(move |entry| entry.offset <= through);
    entries.filter(|entry| entry.state_as_of(Offset::MAX) != Some(MessageState::Deleted))
}

/// The result of a scan of a stream for unread messages.
#[derive(Debug, Default)]
pub(crate) struct UnreadScan {
    /// The events, and then the flags of their users. So no copy has a flag without its event.
    pub operations: Vec<Operation>,
    /// Number of memberships that were read, also ended ones.
    pub members: usize,
}

impl PartitionLog {
    /// Returns true if the messages of a stream can cause `unread`.
    pub(crate) fn reports_unread(&self, stream: &StreamKey) -> bool {
        !stream.is_room() || (1..=MEMBERS_MAX).contains(&self.count_live(stream))
    }

    /// Finds the users who have to be notified.
    pub(crate) fn scan_unread(&self, key: &StreamKey, overdue: Overdue) -> UnreadScan {
        let stream = self.stream(key).filter(|_| self.reports_unread(key));
        let scan = stream.and_then(|stream| match key {
            StreamKey::Inbox(user) => self.scan_inbox(user, stream, overdue),
            StreamKey::Room(_) => self.scan_room(key, stream, overdue),
        });
        scan.unwrap_or_default()
    }

    fn scan_inbox(&self, user: &UserId, inbox: &Stream, overdue: Overdue) -> Option<UnreadScan> {
        if inbox.is_notified {
            return None;
        }
        let first = overdue.candidates(inbox, inbox.read).next()?;
        (first.offset <= overdue.through || inbox.read <= overdue.after).then(|| {
            let key = StreamKey::from(user);
            let users = vec![UnreadCount {
                user: user.clone(),
                count: unread(inbox, inbox.read, overdue.committed).count() as u64,
            }];
            let flag = Operation::Notified {
                inbox: key.clone(),
                is_notified: true,
            };
            UnreadScan {
                operations: vec![self.unread_event_operation(flag, &key, (first, users), overdue)],
                members: 0,
            }
        })
    }

    fn scan_room(&self, room: &StreamKey, stream: &Stream, overdue: Overdue) -> Option<UnreadScan> {
        let candidates = overdue.candidates(stream, 0);
        let candidates: Vec<_> = candidates.filter(|entry| entry.number > 0).collect();
        let tally = self.tally(room).filter(|_| !candidates.is_empty())?;
        let (count, erased) = (tally.counter(), self.erased(room));
        let last = self.committed_number(tally, room, overdue.committed);
        // If a member is due for a notice, returns the index of the message in `candidates`, and
        // the updated membership.
        let notice = |member: MembershipRecord| {
            let is_read =
                |entry: &&Entry| entry.offset <= member.read || entry.number <= member.count;
            // Only a restore puts messages after the read position that are older than the
            // membership.
            let index = (candidates.partition_point(is_read)..candidates.len())
                .find(|index| candidates[*index].version >= member.since)?;
            let first = candidates[index];
            let has_older = count(member.count, first.number - 1) > 0;
            let is_due =
                first.offset <= overdue.through || member.read <= overdue.after && has_older;
            // If all messages of an earlier notice were deleted, the member has nothing to read
            // that would clear its flag. So the flag is ignored then, or the member would never be
            // notified again.
            let is_notified = member.is_notified && (has_older || first.number == member.count + 1);
            let notified = MembershipRecord {
                is_notified: true,
                // Count the deleted messages as read, so that they do not make the next scan ignore
                // the flag again.
                count: if has_older {
                    member.count
                } else {
                    first.number - 1
                },
                ..member
            };
            (is_due && !is_notified).then_some((index, notified))
        };
        let (mut by_message, mut flags, mut members) =
            (BTreeMap::<_, Vec<_>>::new(), Vec::new(), 0);
        for (key, state, _) in self.keyed_of(room, Some(&Key::Members)) {
            let Key::Member(user) = key else { break };
            members += 1;
            if let Some((member, version)) = record(Some(state), erased)
                && let Some((index, notified)) = notice(member)
            {
                by_message.entry(index).or_default().push(UnreadCount {
                    user: user.clone(),
                    count: count(member.count, last),
                });
                flags.push(Self::put_member_operation(room, user, notified, version));
            }
        }
        let events = by_message.into_iter().map(|(index, users)| {
            self.unread_event_operation(
                Operation::Barrier,
                room,
                (candidates[index], users),
                overdue,
            )
        });
        let operations = events.chain(flags).collect();
        Some(UnreadScan {
            operations,
            members,
        })
    }

    fn put_member_operation(
        room: &StreamKey,
        user: &UserId,
        member: MembershipRecord,
        version: Version,
    ) -> Operation {
        let value = Value::Member(member);
        Self::put_operation(
            room,
            Key::Member(user.clone()),
            Versioned { version, value },
        )
    }

    /// Adds to an operation the one event for all users who have not read a message.
    fn unread_event_operation(
        &self,
        operation: Operation,
        stream: &StreamKey,
        (entry, users): (&Entry, Vec<UnreadCount>),
        overdue: Overdue,
    ) -> Operation {
        let event = FeedEvent {
            stream: stream.clone(),
            at: self.next_version(overdue.clock),
            kind: EventKind::Unread {
                users: users.into(),
                record: self.record_of(entry, overdue.committed),
            },
        };
        Reported::new(operation, event, vec![Consumer::Webhook]).into()
    }

    /// Returns the operations that clear the flags of the users whose `unread` is among these lost
    /// events. Otherwise a sender whose events are given up could keep its recipients from being
    /// notified of anybody's messages.
    pub(crate) fn withdraw_notices_operations(
        &self,
        stream: &StreamKey,
        lost: &[Arc<FeedEvent>],
    ) -> Vec<Operation> {
        let mut last_lost = BTreeMap::new();
        for (event, record) in lost
            .iter()
            .filter_map(|event| Some((event, event.record()?)))
        {
            let users = event.unread_by().iter();
            last_lost.extend(users.map(|unread| (&unread.user, record.position.offset)));
        }
        // The flag of a user who has read the message belongs to a later event.
        let withdraw = |(user, message): (&UserId, Offset)| {
            if stream.is_room() {
                let state = self.keyed(stream, &Key::Member(user.clone()));
                let (mut member, version) = record(state, self.erased(stream))?;
                (std::mem::take(&mut member.is_notified) && member.read < message)
                    .then(|| Self::put_member_operation(stream, user, member, version))
            } else {
                let inbox = self.stream(stream)?;
                (inbox.is_notified && inbox.read < message).then(|| Operation::Notified {
                    inbox: stream.clone(),
                    is_notified: false,
                })
            }
        };
        last_lost.into_iter().filter_map(withdraw).collect()
    }

    /// Returns the offset from which a stream has to be scanned again after an `unread` was
    /// dropped. That is the next message of another sender, because an event about the same sender
    /// would be dropped again.
    pub(crate) fn after_lost_notice(&self, lost: &FeedEvent) -> Option<Offset> {
        let EventKind::Unread { record, .. } = &lost.kind else {
            return None;
        };
        let mut later = self.stream(&lost.stream)?.after(record.position.offset);
        let other = later.find(|entry| entry.message.from() != record.message.from());
        other.map(|entry| entry.offset)
    }
}
