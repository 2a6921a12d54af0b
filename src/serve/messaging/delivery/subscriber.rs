//! The owner's state for one subscriber: how far it has read, and what to deliver next.
//!
//! `Subscriber::next_delivery` collects the messages and membership changes that the reader has not
//! been sent, and `Progress::handle_response` advances the reader's cursor once it has accepted
//! them. After a failure, the next delivery starts from the cursor again.
//!
//! Small deliveries to a room's remote readers are pipelined, so their responses can be deferred
//! until other traffic carries them. After any other delivery, we wait for all responses.
//!
//! # Terms
//!
//! - *Cursor*: the offset up to which the reader needs nothing more. It can be ahead of the
//!   *confirmed* position, which the reader has acknowledged, because we skip offsets that have
//!   nothing to deliver.
//! - *Outdated*: we cannot continue from the cursor, for example because the stream has dropped
//!   messages that the reader needs. We then force the reader to register again.
//! - *Check*: the reader's node asks us whether a user is still a member. It checks all its members
//!   if we cannot send it the changes that it missed.

use std::ops::RangeInclusive;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_chat::features::history::next_messages;
use ringpost_chat::features::inbox_positions;
use ringpost_chat::features::room_data;
use ringpost_chat::{
    Conversation, MemberChange, MemberChangeKind, OFFSET_END, Offset, Position, Resume, Resumed,
    Served,
};
use ringpost_common::error::Outcome;
use ringpost_common::id::{SessionId, StreamKey};
use ringpost_protocol::link::{Delivery, MemberDelta};

/// Maximum size of a delivery, in bytes. Even with one extra large message, it fits in the smallest
/// outbox.
pub const DELIVERY_BYTES: usize = 32 * 1024;
/// Maximum size of the membership changes in one delivery, in bytes. A reader that is further
/// behind rechecks all its members instead.
const MEMBER_EVENTS_BYTES: usize = 256 * 1024;
/// Maximum total size of a reader's pipelined deliveries, in bytes. It covers a few chat messages
/// and their reads. A busier room gains more from the batching that waiting causes.
const PIPELINED_BYTES: usize = 4 * 1024;
/// In rooms with at most this many members, every membership change is broadcast to all listeners.
const SMALL_ROOM_MEMBERS: usize = 100;
/// Initial delay before retrying a delivery that was rejected as `Busy`. It doubles on each
/// attempt, up to [`BUSY_MAX`].
const BUSY_MIN: Duration = Duration::from_millis(50);
const BUSY_MAX: Duration = Duration::from_secs(1);

/// The owner's record of a reader on any node, created from a
/// [`Registration`](ringpost_protocol::link::Registration).
#[derive(Debug)]
pub struct Subscriber {
    pub node: NodeId,
    pub session: SessionId,
    pub nonce: u64,
    pub since_ms: u64,
    /// Until this time the session is exempt from the session limit, because it is being
    /// redirected.
    pub leaving_until: Duration,
    /// `None` if the reader only wants transient messages.
    pub progress: Option<Progress>,
}

/// Tracks the delivery of a stream's stored messages to one subscriber.
#[derive(Debug)]
pub struct Progress {
    /// Where the reader resumed, including the cursor up to which it has everything that it needs.
    resumed: Resumed,
    /// The last position that the reader's node has acknowledged.
    confirmed: Position,
    /// The last message that the stream had dropped when the reader registered. Older messages that
    /// still exist are delivered anyway.
    low_watermark: Offset,
    /// Membership changes up to this offset can be skipped, because the reader has checked its
    /// members since.
    members_checked: Offset,
    /// Set when the registration response asks the reader to check its members. A transient message
    /// could overtake that response, and only an acknowledged delivery proves that it has arrived.
    is_check_unacknowledged: bool,
    /// The offset up to which membership changes have been scanned for `last_removal`.
    members_searched: Offset,
    /// Offset of the latest member removal that the reader needs, or 0.
    last_removal: Offset,
    /// The reader has the exact text of every message created or changed after this offset, so it
    /// can be sent appends to them. This is the committed offset as of the registration, or of the
    /// last delivery that stopped short of the end.
    exact_after: Offset,
    /// Whether the reader must register again, because it has missed messages or the stream is now
    /// served from a different replica.
    pub is_outdated: bool,
    in_flight: Option<InFlight>,
    /// The backoff to apply if the next delivery is rejected as `Busy`.
    delay: Duration,
    /// Nothing is sent before this time.
    pub wait_until: Duration,
}

/// The deliveries that are awaiting their response, or the confirmation of the owner.
#[derive(Debug, Clone, Copy)]
struct InFlight {
    count: u8,
    /// Their total size, including those that have been answered in the meantime.
    bytes: u32,
    /// Where the next delivery starts, or `None` if it must wait for all responses.
    next: Option<Position>,
}

impl Progress {
    /// Starts tracking a reader from the point where it resumed.
    pub fn new(resumed: Resumed, served: &Served<'_>, key: &StreamKey) -> Self {
        Self {
            confirmed: served.position(resumed.cursor),
            resumed,
            low_watermark: served.replica.streams().last_dropped(key),
            members_checked: 0,
            is_check_unacknowledged: false,
            members_searched: 0,
            last_removal: 0,
            exact_after: served.committed,
            is_outdated: false,
            in_flight: None,
            delay: BUSY_MIN,
            wait_until: Duration::ZERO,
        }
    }

    /// Like [`Self::new`], but for a room reader that asked to resume at `from`. Also returns
    /// whether the reader must check its members, because some membership changes since then are
    /// unavailable.
    pub fn in_room(
        mut resumed: Resumed,
        from: Resume,
        served: &Served<'_>,
        key: &StreamKey,
        members: Option<&Conversation<'_>>,
    ) -> (Self, bool) {
        // A reader without a position has no member listeners yet.
        let Some(at) = from.position() else {
            return (Self::new(resumed, served, key), false);
        };
        // We can replay the membership changes since `at` only if that position is part of our
        // history and no messages were lost. `missed` is `None` if we cannot.
        let is_continuous =
            served.replica.history().contains(at) && resumed.recovered == Some(true);
        // An erased room leaves no trace once its tombstones have expired.
        let replica = served.replica;
        let may_have_been_erased = at.offset < replica.expired().rooms
            && !replica.rows().is_conversation(key)
            && replica.stubs().top(key).is_none();
        let missed = if is_continuous && !may_have_been_erased {
            member_events(members, at.offset, served.committed)
        } else {
            None
        };
        if let Some(first) = missed.iter().flatten().next() {
            // The cursor has skipped ahead to the next message, so rewind it to include the missed
            // changes.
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

    /// Returns the last position that the reader's node has acknowledged.
    pub fn confirmed(&self) -> Position {
        self.confirmed
    }

    /// Scans the membership changes committed since the last call for removals.
    pub fn note_removals(&mut self, members: &Conversation<'_>) {
        let after = self
            .resumed
            .cursor
            .max(self.members_checked)
            .max(self.members_searched);
        self.members_searched = members.view.committed;
        match member_events(Some(members), after, members.view.committed) {
            Some(events) => {
                let last = events
                    .iter()
                    .rfind(|event| event.kind == MemberChangeKind::Removed);
                self.last_removal = last.map_or(self.last_removal, |removal| removal.offset);
            }
            None => self.is_outdated = true,
        }
    }

    /// Returns whether the reader may be unaware of a committed removal.
    pub fn misses_removal(&self) -> bool {
        self.is_outdated || self.is_check_unacknowledged || self.last_removal > self.resumed.cursor
    }

    /// Returns the offset up to which the reader has everything, or 0 if that is unknown.
    pub fn cursor(&self) -> Offset {
        if self.is_outdated {
            0
        } else {
            self.resumed.cursor
        }
    }

    /// Returns `true` if a delivery is awaiting its response, or the confirmation of the owner.
    pub fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Records that a delivery is in flight. If `may_pipeline`, and if that is safe, allows the
    /// reader to defer its response.
    pub fn begin_delivery(&mut self, delivery: &mut Delivery, may_pipeline: bool) {
        let (count, bytes) = self.in_flight.map_or((0, 0), |it| (it.count, it.bytes));
        let bytes = bytes as usize + delivery.size();
        // Removals and checks hold up transient messages until they are acknowledged.
        let mut changes = delivery.members.iter().flat_map(|delta| &delta.changes);
        delivery.may_defer_reply = may_pipeline
            && bytes <= PIPELINED_BYTES
            && !self.misses_removal()
            && changes.all(|change| matches!(change.kind, MemberChangeKind::Read(_)));
        self.in_flight = Some(InFlight {
            count: count + 1,
            bytes: bytes.try_into().unwrap_or(u32::MAX),
            next: delivery.may_defer_reply.then_some(delivery.position),
        });
    }

    /// Forgets a delivery that has been answered, or was never sent.
    pub fn end_delivery(&mut self) {
        self.in_flight.take_if(|in_flight| {
            in_flight.count -= 1;
            in_flight.count == 0
        });
    }

    /// Handles the response to a delivery that ended at `position`.
    pub fn handle_response(&mut self, now: Duration, position: Position, outcome: Outcome) {
        self.end_delivery();
        if let Some(in_flight) = self.in_flight.as_mut().filter(|_| outcome != Outcome::Done) {
            in_flight.next = None;
        }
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

/// Returns the membership changes after `after`, up to and including `through`. Returns `None` if
/// they are no longer retained, or are too large to send.
fn member_events(
    members: Option<&Conversation<'_>>,
    after: Offset,
    through: Offset,
) -> Option<Vec<MemberChange>> {
    let Some(members) = members.filter(|_| after < through) else {
        return Some(Vec::new());
    };
    let mut events = members.changes(after, through)?;
    // Room data is the only table whose changes are pushed to sessions.
    events.retain(|event| match &event.kind {
        MemberChangeKind::Row(row) => room_data::in_row(row).is_some(),
        _ => true,
    });
    (events.iter().map(MemberChange::size).sum::<usize>() <= MEMBER_EVENTS_BYTES).then_some(events)
}

/// Returns a warning for each member who was removed between one of `messages` being sent and its
/// last change. Messages are delivered in their current state, so without the warning that member
/// would see text written after the removal.
///
/// Each range spans from a message to its last change, earliest message first. Returns `None` in
/// the same cases as [`member_events`].
fn later_removals(
    members: Option<&Conversation<'_>>,
    after: Offset,
    messages: &[RangeInclusive<Offset>],
) -> Option<Vec<MemberChange>> {
    let through = messages.iter().map(|range| *range.end()).max().unwrap_or(0);
    let events = member_events(members, after, through)?.into_iter();
    let removals = events.filter(|event| event.kind == MemberChangeKind::Removed);
    // Place the warning at the earliest message whose range contains the removal.
    let warning = |MemberChange { offset, user, .. }| {
        let offset = *messages
            .iter()
            .find(|range| range.contains(&offset))?
            .start();
        let kind = MemberChangeKind::RemovedLater;
        Some(MemberChange { offset, user, kind })
    };
    Some(removals.filter_map(warning).collect())
}

impl Subscriber {
    /// Builds the next delivery, if there is anything new and it need not wait. `members` is
    /// `None` unless the stream is a room that has, or once had, members.
    pub fn next_delivery(
        &mut self,
        served: &Served<'_>,
        key: &StreamKey,
        members: Option<&Conversation<'_>>,
    ) -> Option<Delivery> {
        let progress = self.progress.as_mut()?;
        let after = progress
            .in_flight
            .map_or(Some(progress.confirmed), |in_flight| in_flight.next)?;
        let cursor = progress.resumed.cursor.max(after.offset);
        // The reader is outdated if, since it registered, the stream has dropped messages that are
        // past its cursor.
        let low_watermark = served.replica.streams().last_dropped(key);
        progress.is_outdated |=
            cursor < low_watermark.min(served.committed) && progress.low_watermark < low_watermark;
        // It is also outdated if it has yet to learn of a removal whose tombstone has expired.
        progress.is_outdated |=
            (cursor + 1..=served.replica.expired().rooms).contains(&progress.last_removal);
        // Collect the messages after the cursor, up to offset `upto`. `ahead` lists those that were
        // changed later, and so contain text from a later offset.
        let mut versions = Vec::new();
        let mut ahead = Vec::new();
        let (messages, upto) = if progress.is_outdated {
            (Vec::new(), cursor)
        } else {
            let on_entry = |entry: &ringpost_chat::Entry| {
                if members.is_some() {
                    versions.push(entry.version);
                    // Only original messages can be ahead. A change is delivered as of its own
                    // offset.
                    let last = entry.changed_at(served.committed);
                    if cursor < entry.offset && entry.offset < last && !entry.is_loaded() {
                        ahead.push(entry.offset..=last);
                    }
                }
            };
            next_messages(
                served,
                cursor,
                Some(progress.exact_after),
                DELIVERY_BYTES,
                on_entry,
            )
        };
        if upto < served.committed {
            progress.exact_after = served.committed;
        }
        // Collect the membership changes in the same range, and warnings about later removals.
        let known = cursor.max(progress.members_checked);
        let updates =
            member_events(members, known, upto).zip(later_removals(members, known, &ahead));
        progress.is_outdated |= updates.is_none();
        let (mut changes, warnings) = updates.unwrap_or_default();
        changes.extend(warnings);
        changes.sort_by_key(|change| change.offset);
        // Find the offset at which the delivery ends. `None` means that there is nothing to send.
        let last_message = messages.last().map(|(offset, _)| *offset);
        let last = last_message.max(changes.last().map(|change| change.offset));
        // Some membership writes produce no event. The reader's position must still move past them,
        // or its next registration would conclude that it has missed events.
        let last_write = members.map(|_| served.replica.rows().members_changed(key));
        let last = last.max(last_write.filter(|at| after.offset < *at && *at <= upto));
        // Send even an empty delivery if we need proof that the reader received our request to
        // check its members.
        let last = last.or(progress.is_check_unacknowledged.then_some(cursor));
        if last.is_none() && !progress.is_outdated {
            if progress.in_flight.is_none() {
                progress.resumed.cursor = upto;
            }
            return None;
        }
        // Build the delivery. It stays empty if the reader is outdated.
        let mut delivery = Delivery {
            key: key.clone(),
            session: self.session,
            nonce: self.nonce,
            after,
            position: served.position(cursor),
            messages: Vec::new(),
            members: None,
            may_defer_reply: false,
        };
        if !progress.is_outdated
            && let Some(last) = last
        {
            inbox_positions::note_sent(served.stream, last);
            delivery.position = served.position(last);
            delivery.messages = messages;
            delivery.members = members.map(|members| {
                let is_for_all = members.count() <= SMALL_ROOM_MEMBERS;
                Box::new(MemberDelta {
                    changes,
                    is_for_all,
                    versions,
                })
            });
        } else {
            // No reader can have reached this offset, so the reader's node rejects the delivery and
            // registers again from its actual position. That reveals any gap, and delivers the
            // messages that remain.
            delivery.after.offset = OFFSET_END - 1;
        }
        Some(delivery)
    }
}

#[cfg(test)]
mod tests;
