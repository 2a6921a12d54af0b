//! One subscriber of a stream, as its owner knows it: how far it is, and what it gets next.

use std::ops::RangeInclusive;
use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_base::id::{NodeId, SessionId, StreamKey};
use ringpost_chat::{OFFSET_END, Offset, Position, Resume, Resumed, Served, next_messages};
use ringpost_protocol::link::{Delivery, MemberEvent, MemberNews, UpdateKind};
use ringpost_replication::Conversation;

/// Maximum size of one delivery, in bytes. With one large message more it still fits into the smallest outbox.
pub const DELIVERY_BYTES: usize = 32 * 1024;
/// Maximum size of the changes of members in one delivery, in bytes. A reader that lacks more checks its members again.
const MEMBER_EVENTS_BYTES: usize = 256 * 1024;
/// In a room with up to this number of members, all listeners hear of each change of a member.
const SMALL_ROOM_MEMBERS: usize = 100;
/// First delay before a delivery is repeated that a reader's node had no space for. Each further delay is twice as long.
const BUSY_MIN: Duration = Duration::from_millis(50);
const BUSY_MAX: Duration = Duration::from_secs(1);

/// A reader on any node, known to the owner of its stream from a [`Registration`](ringpost_protocol::link::Registration).
#[derive(Debug)]
pub struct Subscriber {
    pub node: NodeId,
    pub session: SessionId,
    pub nonce: u64,
    pub since_ms: u64,
    /// Time until which the limit of sessions ignores the session, because it was told to move.
    pub leaving_until: Duration,
    /// Progress of the reader. `None` if it only wants transient messages.
    pub progress: Option<Progress>,
}

/// How far the owner has delivered a stream's stored messages to one subscriber.
#[derive(Debug)]
pub struct Progress {
    /// Offset up to which the reader has everything that it wants, and the messages that it had seen before.
    resumed: Resumed,
    /// Position up to which the reader's node has everything.
    confirmed: Position,
    /// Last message that the stream had dropped when the reader registered. Older ones that still exist are delivered.
    low_watermark: Offset,
    /// The reader needs no change of a member up to this offset: it has checked its members since.
    members_checked: Offset,
    /// The registration's response tells the reader to check its members, but a transient message
    /// could overtake it. Only an acknowledged delivery proves that it has arrived.
    is_check_unacknowledged: bool,
    /// The changes of members up to this offset were searched for `last_removal`.
    members_searched: Offset,
    /// The last removal of a member that the reader needs, or 0.
    last_removal: Offset,
    /// The reader has exactly the text of each message that was made or changed after this offset, so it may get appends
    /// to those. It is what was committed at the registration, or at the last delivery that did not reach the end.
    exact_after: Offset,
    /// True if the reader has to register again: it has missed messages, or the stream comes from another copy.
    pub is_outdated: bool,
    /// True while a delivery has no answer. Only one is sent at a time.
    in_flight: bool,
    /// Delay of the next delivery if the reader's node has no space.
    delay: Duration,
    /// Time before which nothing is sent.
    pub wait_until: Duration,
}

impl Progress {
    /// Begins the deliveries at the place from which the reader resumes.
    pub fn new(resumed: Resumed, served: &Served<'_>, key: &StreamKey) -> Self {
        Self {
            confirmed: served.position(resumed.cursor),
            resumed,
            low_watermark: served.copy.last_dropped(key),
            members_checked: 0,
            is_check_unacknowledged: false,
            members_searched: 0,
            last_removal: 0,
            exact_after: served.committed,
            is_outdated: false,
            in_flight: false,
            delay: BUSY_MIN,
            wait_until: Duration::ZERO,
        }
    }

    /// Like [`Self::new`], for the reader of a room that has asked for `from`. Also returns whether the reader has to check
    /// its members, because it cannot get all their changes since then.
    pub fn in_room(
        mut resumed: Resumed,
        from: Resume,
        (served, key): (&Served<'_>, &StreamKey),
        members: Option<&Conversation<'_>>,
    ) -> (Self, bool) {
        // A reader without a position has no members yet.
        let Some(at) = from.position() else {
            return (Self::new(resumed, served, key), false);
        };
        let is_continuous = served.copy.history().knows(at) && resumed.recovered == Some(true);
        let missed = is_continuous.then(|| member_events(members, at.offset, served.committed));
        let missed = missed.flatten();
        if let Some(first) = missed.iter().flatten().next() {
            // The cursor has moved on to the next message.
            resumed.cursor = resumed.cursor.min(first.offset - 1);
        }
        let mut progress = Self::new(resumed, served, key);
        if missed.is_none() {
            progress.members_checked = served.committed;
            progress.is_check_unacknowledged = members.is_some();
        }
        if let Some(members) = members {
            progress.note_removals(members);
        }
        (progress, missed.is_none())
    }

    /// Returns the position up to which the reader's node has everything.
    pub fn confirmed(&self) -> Position {
        self.confirmed
    }

    /// Looks for removals among the changes of members that were committed since the last call.
    pub fn note_removals(&mut self, members: &Conversation<'_>) {
        let after = self
            .resumed
            .cursor
            .max(self.members_checked)
            .max(self.members_searched);
        self.members_searched = members.committed;
        match member_events(Some(members), after, members.committed) {
            Some(events) => {
                let last = events
                    .iter()
                    .rfind(|event| event.kind == UpdateKind::Removed);
                self.last_removal = last.map_or(self.last_removal, |removal| removal.offset);
            }
            None => self.is_outdated = true,
        }
    }

    /// Returns whether the reader may not have heard of a committed removal.
    pub fn misses_removal(&self) -> bool {
        self.is_outdated || self.is_check_unacknowledged || self.last_removal > self.resumed.cursor
    }

    /// Returns the offset up to which the reader has everything. It is 0 if that is unknown.
    pub fn cursor(&self) -> Offset {
        if self.is_outdated {
            0
        } else {
            self.resumed.cursor
        }
    }

    /// Returns true if a delivery has no answer yet.
    pub fn is_in_flight(&self) -> bool {
        self.in_flight
    }

    /// Handles the answer to a delivery up to `position`.
    pub fn answered(&mut self, now: Duration, position: Position, outcome: Outcome) {
        self.in_flight = false;
        match outcome {
            Outcome::Done => {
                self.delay = BUSY_MIN;
                self.confirmed = position;
                self.is_check_unacknowledged = false;
                self.resumed.cursor = self.resumed.cursor.max(position.offset);
            }
            Outcome::Busy => {
                self.wait_until = now + self.delay;
                self.delay = (2 * self.delay).min(BUSY_MAX);
            }
            _ => {}
        }
    }
}

/// Returns the changes of members after one offset and up to another, or `None` if they are forgotten or too many.
fn member_events(
    members: Option<&Conversation<'_>>,
    after: Offset,
    through: Offset,
) -> Option<Vec<MemberEvent>> {
    let Some(members) = members.filter(|_| after < through) else {
        return Some(Vec::new());
    };
    let changes = members.changes(after, through)?;
    let events: Vec<_> = changes.into_iter().map(MemberEvent::from).collect();
    (events.iter().map(MemberEvent::size).sum::<usize>() <= MEMBER_EVENTS_BYTES).then_some(events)
}

/// Returns a warning for each member who was removed after one of these `messages`, and before its last change. A message is
/// shown as it is now, so it would bring that member a later text. Each range goes from a message to that change, the
/// earliest message first. Returns `None` as [`member_events`] does.
fn later_removals(
    members: Option<&Conversation<'_>>,
    after: Offset,
    messages: &[RangeInclusive<Offset>],
) -> Option<Vec<MemberEvent>> {
    let through = messages.iter().map(|range| *range.end()).max().unwrap_or(0);
    let events = member_events(members, after, through)?.into_iter();
    let removals = events.filter(|event| event.kind == UpdateKind::Removed);
    let warning = |MemberEvent { offset, user, .. }| {
        let offset = *messages
            .iter()
            .find(|range| range.contains(&offset))?
            .start();
        let kind = UpdateKind::RemovedLater;
        Some(MemberEvent { offset, user, kind })
    };
    Some(removals.filter_map(warning).collect())
}

impl Subscriber {
    /// Takes the next delivery, if there is something new and no delivery under way. `members` is `None` unless the stream
    /// is a room that has or had members.
    pub fn next_delivery(
        &mut self,
        served: &Served<'_>,
        key: &StreamKey,
        members: Option<&Conversation<'_>>,
    ) -> Option<Delivery> {
        let progress = self
            .progress
            .as_mut()
            .filter(|progress| !progress.in_flight)?;
        let (cursor, low_watermark) = (progress.resumed.cursor, served.copy.last_dropped(key));
        progress.is_outdated |=
            cursor < low_watermark.min(served.committed) && progress.low_watermark < low_watermark;
        let (mut versions, mut ahead) = (Vec::new(), Vec::new());
        let (messages, upto) = if progress.is_outdated {
            (Vec::new(), cursor)
        } else {
            let taken = |entry: &ringpost_chat::Entry| {
                if members.is_some() {
                    versions.push(entry.version);
                    // A change comes as it was at its own offset.
                    let last = entry.changed_at(served.committed);
                    let is_ahead = cursor < entry.offset && entry.offset < last;
                    ahead.extend(is_ahead.then_some(entry.offset..=last));
                }
            };
            next_messages(
                served,
                cursor,
                Some(progress.exact_after),
                DELIVERY_BYTES,
                taken,
            )
        };
        if upto < served.committed {
            progress.exact_after = served.committed;
        }
        let known = cursor.max(progress.members_checked);
        let news = member_events(members, known, upto).zip(later_removals(members, known, &ahead));
        progress.is_outdated |= news.is_none();
        let (mut changes, warnings) = news.unwrap_or_default();
        changes.extend(warnings);
        changes.sort_by_key(|change| change.offset);
        let last_message = messages.last().map(|(offset, _)| *offset);
        let last = last_message.max(changes.last().map(|change| change.offset));
        // Some writes to a membership have no event. The reader's position has to pass them too,
        // or its next registration would conclude that it has missed events.
        let last_write = members.map(|_| served.copy.members_changed(key));
        let last = last.max(last_write.filter(|at| progress.confirmed.offset < *at && *at <= upto));
        let last = last.or(progress.is_check_unacknowledged.then_some(cursor));
        if last.is_none() && !progress.is_outdated {
            progress.resumed.cursor = upto;
            return None;
        }
        progress.in_flight = true;
        let mut delivery = Delivery {
            key: key.clone(),
            session: self.session,
            nonce: self.nonce,
            after: progress.confirmed,
            position: served.position(cursor),
            messages: Vec::new(),
            members: None,
        };
        if let Some(last) = last.filter(|_| !progress.is_outdated) {
            delivery.position = served.position(last);
            delivery.messages = messages;
            delivery.members = members.map(|members| {
                let is_for_all = members.count() <= SMALL_ROOM_MEMBERS;
                Box::new(MemberNews {
                    changes,
                    is_for_all,
                    versions,
                })
            });
        } else {
            // No reader has reached this offset, so the reader's node refuses the delivery and registers the reader
            // from its real position. Then the reader learns of a gap, and gets all messages that remain.
            delivery.after.offset = OFFSET_END - 1;
        }
        Some(delivery)
    }
}

#[cfg(test)]
mod tests;
