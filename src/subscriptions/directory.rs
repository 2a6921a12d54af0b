//! The readers of streams. Each session that reads an inbox, and all listeners of a room on one node together, are a
//! *reader* on their node and a *subscriber* at the stream's owner, also if that is the same node.
//!
//! Entries are filed by *key*: an inbox or a room. A node has one directory for each shard of the keys, each with its own
//! lock. `S` is the shell's handle of a session.
//!
//! *Invariant:* each reader is a subscriber at the stream's owner, is registering, or in [`Directory::unregistered`].
//! A subscriber whose stream is not served has no position. Its reader *waits*: see [`Directory::wait`].

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::error::Outcome;
use crate::id::{Generation, NodeId, SessionId, StreamKey, UserId};
use crate::link::{Delivery, MemberEvent, MemberNews, Registration, UpdateKind};
use crate::partition::Conversation;
use crate::ring::PartitionId;
use crate::store::{self, OFFSET_END, Offset, Position, Resume, Resumed, Served, next_messages};
use crate::util::map::{Map, Set};

/// Time that a client has for its move, with a slow handshake and another try.
const MOVE_TIME_MS: u64 = 11_000;
/// Maximum size of one delivery, in bytes. With one large message more it still fits into the smallest outbox.
pub const DELIVERY_BYTES: usize = 32 * 1024;
/// Maximum size of the changes of members in one delivery, in bytes. A reader that lacks more checks its members again.
const MEMBER_EVENTS_BYTES: usize = 256 * 1024;
/// In a room with up to this number of members, all listeners hear of each change of a member.
const SMALL_ROOM_MEMBERS: usize = 100;
/// First delay before a delivery is repeated that a reader's node had no space for. Each further delay is twice as long.
const BUSY_MIN: Duration = Duration::from_millis(50);
const BUSY_MAX: Duration = Duration::from_secs(1);
/// Time after which a waiting reader may register again without any news.
const WAITING_RETRY: Duration = Duration::from_secs(1);

/// The readers on this node, and the subscribers of the streams that this node owns, for one shard.
#[derive(Debug)]
pub struct Directory<S> {
    me: NodeId,
    by_key: Map<StreamKey, Entry<S>>,
    /// Readers that have to be registered, or registered again.
    pub unregistered: Set<(StreamKey, SessionId)>,
    /// Readers whose partitions are not served. That can last for hours, so they cost nothing but a look at each partition.
    waiting: Map<PartitionId, Set<(StreamKey, SessionId)>>,
    /// The time of the next such look.
    waiting_due: Duration,
    /// Users who may have come or gone since the last tick.
    pub turned: Set<StreamKey>,
    /// Number of sessions on other nodes whose users this node owns.
    pub guests: usize,
    /// The last nonce. They begin at the node's generation, which counts milliseconds, so that a delivery for an earlier
    /// process fits no registration of this one. All processes subscribe to a room under the same session id.
    nonces: u64,
    /// The start of the present round of [`Self::next_quiet`], and the number of entries that it has visited.
    round: (Duration, usize),
}

#[derive(Debug)]
struct Entry<S> {
    readers: Vec<Reader<S>>,
    subscribers: Vec<Subscriber>,
}

/// A reader on this node: a session, or all listeners of a room together.
///
/// `since_ms` and `new` are as in [`Registration`].
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct Reader<S> {
    pub id: SessionId,
    /// The session, or `None` for all listeners of a room.
    pub session: Option<S>,
    /// The owner at which the reader was registered last, which may be this node.
    pub owner: Option<NodeId>,
    /// True if the owner has confirmed the registration, with a position if the reader wants one.
    pub registered: bool,
    /// True once any owner has taken the reader, with a position or without.
    pub is_admitted: bool,
    /// True if the last answer was that the stream is not served.
    pub is_waiting: bool,
    pub since_ms: u64,
    pub new: bool,
    /// Place after which the reader continues. `None` if it only wants transient messages.
    pub resume: Option<Resume>,
    /// Set if the session has to move to another node, and true once it was told. The owner has to know of the move
    /// before: its limit of sessions ignores the session for a while, because the replacement connects before it ends.
    pub leaving: Option<bool>,
    /// Number of the reader's last registration. Deliveries and answers with another one are outdated.
    pub nonce: u64,
    /// True if the reader has got no delivery since [`Directory::next_quiet`] visited it.
    pub is_quiet: bool,
}

impl<S> Default for Entry<S> {
    fn default() -> Self {
        Self {
            readers: Vec::new(),
            subscribers: Vec::new(),
        }
    }
}

impl<S> Directory<S> {
    /// Creates the empty directory of the node `me` in this generation.
    pub fn new(me: NodeId, generation: Generation) -> Self {
        Self {
            me,
            by_key: Map::default(),
            unregistered: Set::default(),
            waiting: Map::default(),
            waiting_due: Duration::ZERO,
            turned: Set::default(),
            guests: 0,
            // The remainder leaves space below the greatest number that a link carries.
            nonces: generation.0 % (1 << 48),
            round: (Duration::ZERO, 0),
        }
    }

    // ---- readers on this node -------------------------------------------------------------------

    /// Adds a reader, which has to be registered next. The arguments are as in [`Reader`].
    pub fn open(
        &mut self,
        key: &StreamKey,
        (id, since_ms): (SessionId, u64),
        session: Option<S>,
        resume: Option<Resume>,
    ) {
        let readers = &mut self.by_key.entry(key.clone()).or_default().readers;
        // Nearly every user has one session, and `Vec` would allocate four places.
        readers.reserve_exact(1);
        readers.push(Reader {
            id,
            session,
            owner: None,
            registered: false,
            is_admitted: false,
            is_waiting: false,
            since_ms,
            new: true,
            resume,
            leaving: None,
            nonce: 0,
            is_quiet: false,
        });
    }

    /// Removes a reader. Returns the owner, where the reader has to be removed, too.
    pub fn close(&mut self, key: &StreamKey, id: SessionId) -> Option<NodeId> {
        let entry = self.by_key.get_mut(key)?;
        let index = entry.readers.iter().position(|reader| reader.id == id)?;
        let reader = entry.readers.swap_remove(index);
        self.forget_if_empty(key);
        for readers in self.waiting.values_mut() {
            readers.swap_remove(&(key.clone(), id));
        }
        reader.owner
    }

    /// Keeps a reader whose stream is not served for [`Self::end_waiting`].
    pub fn wait(&mut self, partition: PartitionId, key: &StreamKey, id: SessionId) {
        let readers = self.waiting.entry(partition).or_default();
        readers.insert((key.clone(), id));
    }

    /// Moves the waiting readers of the partitions that `may_be_served` to [`Self::unregistered`]: at once if the caller
    /// `has_news` of the cluster, and else about once a second.
    pub fn end_waiting(
        &mut self,
        now: Duration,
        has_news: bool,
        may_be_served: impl Fn(PartitionId) -> bool,
    ) {
        if !has_news && now < self.waiting_due {
            return;
        }
        self.waiting_due = now + WAITING_RETRY;
        self.waiting.retain(|partition, readers| {
            if may_be_served(*partition) {
                self.unregistered.extend(std::mem::take(readers));
            }
            !readers.is_empty()
        });
    }

    /// Returns a reader on this node, unless it has ended.
    pub fn reader_mut(&mut self, key: &StreamKey, id: SessionId) -> Option<&mut Reader<S>> {
        let readers = &mut self.by_key.get_mut(key)?.readers;
        readers.iter_mut().find(|reader| reader.id == id)
    }

    /// Returns the readers of a stream on this node.
    pub fn readers(&self, key: &StreamKey) -> &[Reader<S>] {
        self.by_key.get(key).map_or(&[], |entry| &entry.readers)
    }

    /// Returns the sessions that read an inbox on this node.
    pub fn sessions(&self) -> impl Iterator<Item = &S> {
        self.all_readers()
            .filter_map(|reader| reader.session.as_ref())
    }

    /// Returns the readers of all streams on this node. Those of one stream follow each other.
    pub fn all_readers(&self) -> impl Iterator<Item = &Reader<S>> {
        self.by_key.values().flat_map(|entry| &entry.readers)
    }

    /// Returns the readers for which `is_wanted` is true, given their stream and the owner at which they registered last.
    pub fn readers_of(
        &self,
        is_wanted: impl Fn(&StreamKey, Option<&NodeId>) -> bool,
    ) -> Vec<(StreamKey, SessionId)> {
        let mut found = Vec::new();
        for (key, entry) in &self.by_key {
            let readers = entry.readers.iter();
            let wanted = readers.filter(|reader| is_wanted(key, reader.owner.as_ref()));
            found.extend(wanted.map(|reader| (key.clone(), reader.id)));
        }
        found
    }

    /// Visits each reader about once in each `period`, a few with each call. Returns the registered ones that have got no
    /// delivery since their last visit: those of rooms, and sessions for which `is_wanted` is true.
    pub fn next_quiet(
        &mut self,
        now: Duration,
        period: Duration,
        is_wanted: impl Fn(&S) -> bool,
    ) -> Vec<(StreamKey, SessionId)> {
        let ((start, visited), all) = (self.round, self.by_key.len());
        let elapsed = now.saturating_sub(start).min(period);
        let due = all as u128 * elapsed.as_millis() / period.as_millis().max(1);
        let due = usize::try_from(due).unwrap_or(all);
        self.round = if elapsed < period {
            (start, visited.max(due))
        } else {
            (now, 0)
        };
        let mut quiet = Vec::new();
        for index in visited..due {
            let Some((key, entry)) = self.by_key.get_index_mut(index) else {
                break;
            };
            for reader in &mut entry.readers {
                if std::mem::replace(&mut reader.is_quiet, true)
                    && reader.registered
                    && reader.resume.is_some()
                    && reader.session.as_ref().is_none_or(&is_wanted)
                {
                    quiet.push((key.clone(), reader.id));
                }
            }
        }
        quiet
    }

    /// Returns a new registration of a reader at the owner, and the former owner if it was another node.
    pub fn registration(
        &mut self,
        key: &StreamKey,
        id: SessionId,
        owner: &NodeId,
    ) -> Option<(Registration, Option<NodeId>)> {
        self.nonces += 1;
        let nonce = self.nonces;
        let reader = self.reader_mut(key, id)?;
        let former = reader.owner.replace(owner.clone());
        reader.registered = false;
        reader.nonce = nonce;
        let registration = Registration {
            key: key.clone(),
            session: id,
            nonce,
            since_ms: reader.since_ms,
            resume: reader.resume,
            new: reader.new,
            is_admitted: reader.is_admitted,
            leaving_ms: reader.leaving.map_or(0, |_| MOVE_TIME_MS),
        };
        Some((registration, former.filter(|former| former != owner)))
    }

    /// Returns the position of a stream's first reader on this node, if the owner knows it.
    pub fn live_position(&self, key: &StreamKey) -> Option<Position> {
        let reader = self.readers(key).first()?;
        reader.resume?.position().filter(|_| reader.registered)
    }

    /// Returns the position of the reader of a room on this node, also while it registers again.
    pub fn position(&self, key: &StreamKey) -> Option<Position> {
        self.readers(key).first()?.resume?.position()
    }

    /// Sets [`Self::position`].
    pub fn set_position(&mut self, key: &StreamKey, position: Position) {
        if let Some(reader) = (self.by_key.get_mut(key)).and_then(|it| it.readers.first_mut()) {
            reader.resume = Some(Resume::After(position));
        }
    }

    // ---- subscribers of streams that this node owns ---------------------------------------------

    /// Adds a subscriber, or replaces its earlier registration. An outdated registration changes nothing.
    pub fn register(&mut self, key: &StreamKey, subscriber: Subscriber) {
        self.turns(key);
        let subscribers = &mut self.by_key.entry(key.clone()).or_default().subscribers;
        let is_same =
            |it: &&mut Subscriber| it.session == subscriber.session && it.node == subscriber.node;
        match subscribers.iter_mut().find(is_same) {
            Some(known) if known.nonce <= subscriber.nonce => *known = subscriber,
            Some(_) => {}
            None => {
                self.guests += of_guest(key, &subscriber.node, &self.me);
                subscribers.reserve_exact(1);
                subscribers.push(subscriber);
            }
        }
    }

    /// Removes a subscriber, if there is one.
    pub fn unregister(&mut self, key: &StreamKey, node: &NodeId, session: SessionId) {
        let mut subscribers = self.subscribers(key).iter();
        let place = subscribers.position(|it| it.session == session && it.node == *node);
        if let (Some(place), Some(entry)) = (place, self.by_key.get_mut(key)) {
            entry.subscribers.remove(place);
            self.guests -= of_guest(key, node, &self.me);
            self.turns(key);
            self.forget_if_empty(key);
        }
    }

    /// Returns the subscribers of a stream that this node owns.
    pub fn subscribers(&self, key: &StreamKey) -> &[Subscriber] {
        self.by_key.get(key).map_or(&[], |entry| &entry.subscribers)
    }

    /// Like [`Self::subscribers`], to change their progress.
    pub fn subscribers_mut(&mut self, key: &StreamKey) -> &mut [Subscriber] {
        let entry = self.by_key.get_mut(key);
        entry.map_or(&mut [], |entry| &mut entry.subscribers)
    }

    /// Returns the other nodes with subscribers of a stream, each once.
    pub fn guest_nodes(&self, key: &StreamKey) -> Vec<NodeId> {
        if self.guests == 0 && !key.is_room() {
            return Vec::new();
        }
        let nodes = self.subscribers(key).iter().map(|it| &it.node);
        let others: Set<&NodeId> = nodes.filter(|node| **node != self.me).collect();
        others.into_iter().cloned().collect()
    }

    /// Returns whether a node that reads a room may not know yet that a member was removed.
    pub fn misses_removal(&self, key: &StreamKey, node: &NodeId) -> bool {
        let mut of_node = self.subscribers(key).iter().filter(|it| it.node == *node);
        key.is_room() && of_node.any(|it| it.progress.as_ref().is_none_or(Progress::misses_removal))
    }

    /// Returns the sessions on other nodes whose users this node owns.
    pub fn guests(&self) -> impl Iterator<Item = (&UserId, &Subscriber)> {
        let inboxes = self.by_key.iter().filter_map(|(key, entry)| match key {
            StreamKey::Inbox(user) => Some((user, entry)),
            StreamKey::Room(_) => None,
        });
        let all = inboxes.flat_map(|(user, it)| it.subscribers.iter().map(move |it| (user, it)));
        all.filter(|(_, subscriber)| subscriber.node != self.me)
    }

    /// Returns true if this node knows a reader of the stream, here or elsewhere.
    pub fn is_read(&self, key: &StreamKey) -> bool {
        !self.readers(key).is_empty() || !self.subscribers(key).is_empty()
    }

    /// Returns true if the user has a session that this node knows as the owner.
    pub fn is_online(&self, key: &StreamKey) -> bool {
        !self.subscribers(key).is_empty()
    }

    /// Returns the streams that have subscribers, and for which `is_wanted` is true.
    pub fn subscribed(&self, is_wanted: impl Fn(&StreamKey) -> bool) -> Vec<StreamKey> {
        let entries = self.by_key.iter();
        let wanted = entries.filter(|(key, it)| !it.subscribers.is_empty() && is_wanted(key));
        wanted.map(|(key, _)| key.clone()).collect()
    }

    /// Keeps only subscribers on this node and on nodes for which `keep` returns true. Other nodes have died, or register
    /// their readers anew. Returns the rooms that have lost a subscriber: they no longer wait for deliveries to it.
    pub fn retain_nodes(&mut self, keep: impl Fn(&NodeId) -> bool) -> Set<StreamKey> {
        let Self { me, turned, .. } = self;
        let (mut guests, mut rooms) = (0, Set::default());
        self.by_key.retain(|key, entry| {
            let subscribers = &mut entry.subscribers;
            let before = subscribers.len();
            subscribers.retain(|it| it.node == *me || keep(&it.node));
            let left = subscribers.iter().map(|it| of_guest(key, &it.node, me));
            guests += left.sum::<usize>();
            if subscribers.len() < before {
                let is_room = key.is_room();
                let changed = if is_room { &mut rooms } else { &mut *turned };
                changed.insert(key.clone());
            }
            !(entry.readers.is_empty() && entry.subscribers.is_empty())
        });
        self.guests = guests;
        rooms
    }

    fn forget_if_empty(&mut self, key: &StreamKey) {
        if self.readers(key).is_empty() && self.subscribers(key).is_empty() {
            self.by_key.swap_remove(key);
        }
    }

    fn turns(&mut self, key: &StreamKey) {
        if !key.is_room() {
            self.turned.insert(key.clone());
        }
    }
}

/// Returns 1 for a session on another node. Listeners of rooms do not count.
fn of_guest(key: &StreamKey, node: &NodeId, me: &NodeId) -> usize {
    usize::from(!key.is_room() && node != me)
}

// ---- what a subscriber gets ---------------------------------------------------------------------

/// A reader on any node, known to the owner of its stream from a [`Registration`].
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
    floor: Offset,
    /// The reader needs no change of a member up to this offset: it has checked its members since.
    members_checked: Offset,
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
            floor: served.copy.last_dropped(key),
            members_checked: 0,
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
        let after = (self.resumed.cursor.max(self.members_checked)).max(self.members_searched);
        self.members_searched = members.committed;
        match member_events(Some(members), after, members.committed) {
            Some(events) => {
                let last = events.iter().rfind(|it| it.kind == UpdateKind::Removed);
                self.last_removal = last.map_or(self.last_removal, |it| it.offset);
            }
            None => self.is_outdated = true,
        }
    }

    /// Returns whether the reader may not have heard of a committed removal.
    fn misses_removal(&self) -> bool {
        self.is_outdated || self.last_removal > self.resumed.cursor
    }

    /// Returns the offset up to which the reader has everything. It is 0 if that is unknown.
    pub fn cursor(&self) -> Offset {
        if self.is_outdated {
            0
        } else {
            self.resumed.cursor
        }
    }

    /// Handles the answer to a delivery up to `position`.
    pub fn answered(&mut self, now: Duration, position: Position, outcome: Outcome) {
        self.in_flight = false;
        match outcome {
            Outcome::Done => {
                self.delay = BUSY_MIN;
                self.confirmed = position;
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
    let through = messages.iter().map(|it| *it.end()).max().unwrap_or(0);
    let events = member_events(members, after, through)?.into_iter();
    let removals = events.filter(|it| it.kind == UpdateKind::Removed);
    let warning = |MemberEvent { offset, user, .. }| {
        let offset = *messages.iter().find(|it| it.contains(&offset))?.start();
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
        let progress = self.progress.as_mut().filter(|it| !it.in_flight)?;
        let (cursor, floor) = (progress.resumed.cursor, served.copy.last_dropped(key));
        progress.is_outdated |= cursor < floor.min(served.committed) && progress.floor < floor;
        let (mut versions, mut ahead) = (Vec::new(), Vec::new());
        let (messages, upto) = if progress.is_outdated {
            (Vec::new(), cursor)
        } else {
            let taken = |entry: &store::Entry| {
                if members.is_some() {
                    versions.push(entry.version);
                    // A change comes as it was at its own offset.
                    let last = entry.changed_at(served.committed);
                    let is_ahead = cursor < entry.offset && entry.offset < last;
                    ahead.extend(is_ahead.then_some(entry.offset..=last));
                }
            };
            next_messages(served, cursor, progress.exact_after, DELIVERY_BYTES, taken)
        };
        if upto < served.committed {
            progress.exact_after = served.committed;
        }
        let known = cursor.max(progress.members_checked);
        let news = member_events(members, known, upto).zip(later_removals(members, known, &ahead));
        progress.is_outdated |= news.is_none();
        let (mut changes, warnings) = news.unwrap_or_default();
        changes.extend(warnings);
        changes.sort_by_key(|it| it.offset);
        let last_message = messages.last().map(|(offset, _)| *offset);
        let last = last_message.max(changes.last().map(|it| it.offset));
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
