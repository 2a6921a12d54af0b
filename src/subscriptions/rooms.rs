//! The sessions of this node that are in rooms, for one shard of the rooms.
//!
//! A node subscribes to a room once for all its listeners, so each message crosses the link once. The directory knows the
//! position of that subscription. A *listener* is a session of this node that gets the messages of a room: because it has
//! joined (a *subscriber*), because its user is a member ([`members`]), or both.
//!
//! A listener is first *joining*, until the node is subscribed and the owner knows the session. If the client wants older
//! messages, it then *catches up* page by page. In the end it is *live*. A listener gets no message of the room before
//! the answer to its `join`. A listener that reads too slowly catches up again, from the room's history.
//!
//! The owner and the replicas of a room are its *holders*: they know its subscribers ([`super::roster`]). This node reports
//! each session that comes or goes to them. A holder gets a full report when it becomes or stops being a holder, on each new
//! connection, and after a report has failed. If the infos of the listeners are large, most of them follow it, part by part. A
//! full report and these parts are a *chain*. Each holder of a room gets one chain at a time.
//!
//! Messages wait in the queue of the room until all listeners have them (*fan-out*). A round gives the first batch of them
//! to every listener, in small steps. It goes through the map from the end, since the last listener takes the place of one
//! that leaves, so no listener is skipped. Listeners know the number of their next message, so none gets a message twice.
//!
//! `H` is the handle by which the shell reaches a session, `J` answers its `join`, and `R` is the receipt of a message.

pub mod members;

use std::collections::VecDeque;
use std::hash::RandomState;

use smallvec::SmallVec;

use crate::error::Outcome;
use crate::id::{NodeId, RoomName, SessionId, UserId};
use crate::link::{ClientReport, Envelope, Extent, MemberGrant, MemberReport, Standing};
use crate::protocol::presence::{Profile, ProfileFields};
use crate::protocol::room::{PAGE_BYTES, Start};
use crate::protocol::{Event, Shared, StoredMessages};
use crate::store::{Message, Position, Resume, StreamHistory, Version};
use crate::util::map::{Map, Set};

/// Pages for one session that may be under way. Its queue has space for all of them.
pub const PAGES_MAX: usize = 8;
/// Pages for one session while its `join` is not answered. Most of them are empty, and a client may return to 1,000 rooms.
pub const JOINING_PAGES_MAX: usize = 64;
/// The work of one turn, about 0.1 ms. Then the lock is released.
pub const FAN_OUT_WORK: usize = 1024;
/// Maximum number of messages in a batch, which is the number of frames that a session writes at once.
const BATCH: usize = 64;
/// Maximum size of a batch without its last message, in bytes.
const BATCH_BYTES: usize = 64 * 1024;
/// Maximum size of the queue, in bytes. Transient messages may use half of it, so that stored ones always have
/// space. A guess: a burst of one sender.
const WAITING_BYTES: usize = 1024 * 1024;
/// Maximum number of stored messages in the queue. For the owner they count as delivered, so the stream may drop them.
/// It must be far below `--max-room-messages`, or a listener that reconnects would miss some.
const WAITING_STORED: usize = 256;
/// The work to wake up a listener, in addition to 1 for each message.
const LISTENER: usize = 16;
/// Maximum size of the infos in one report without the last listener's, in bytes. It is half a batch of a link.
const REPORT_INFO_BYTES: usize = 128 * 1024;

/// The rooms that have listeners on this node, for one shard.
#[derive(Debug)]
pub struct Rooms<H, J, R = ()> {
    pub by_name: Map<RoomName, Room<H, J, R>>,
    /// Rooms with listeners that are not live. The caller takes these, advances each, and calls [`Self::settled`].
    pub restless: Set<RoomName>,
    /// Nodes that need a full report about a room.
    outdated: Set<(RoomName, NodeId)>,
    /// The number of each chain that is under way. Answers with another number are ignored.
    chains: Map<(RoomName, NodeId), u64>,
    /// The number of the last chain.
    chains_begun: u64,
}

/// One room on this node: its listeners here, and the messages that they still have to get.
#[derive(Debug)]
pub struct Room<H, J, R = ()> {
    listeners: Map<SessionId, Listener<H, J>>,
    /// Listeners that are not live.
    waiting: Set<SessionId>,
    /// Listeners that are told which clients join and leave.
    followers: Set<SessionId>,
    /// Number of the listeners that are subscribers.
    subscribers: usize,
    /// The users of the subscribers.
    seats: Map<UserId, Seat>,
    /// The listeners that have a [`Member`], by user.
    members: Map<UserId, SmallVec<[SessionId; 1]>>,
    /// The nodes that know the users in the room, the owner first. Empty until the room has had a subscriber.
    pub holders: Vec<NodeId>,
    fetches: u64,
    /// Messages that some listeners still need.
    queue: VecDeque<Posted<R>>,
    fan_out: FanOut,
}

#[derive(Debug, Default)]
struct Seat {
    sessions: u32,
    /// [`Standing::There`] once an owner knows the user.
    standing: Standing,
}

#[derive(Debug)]
struct Listener<H, J> {
    handle: H,
    user: UserId,
    /// The session has joined, or is joining.
    is_subscriber: bool,
    /// Set if the user is a member, or may be one.
    member: Option<Box<Member>>,
    profile: Profile,
    /// [`Standing::There`] once an owner knows the session.
    standing: Standing,
    stage: Stage,
    /// The `join`, until it is answered.
    join: Option<J>,
    /// Number of the fetch in flight, or 0.
    fetch: u64,
    /// The position of the node when the client asked for earlier messages, until the listener is live.
    replay_until: Option<Position>,
}

/// When a session has found a room of its user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// Before the client's `welcome`, so each list that the client asks for names the room.
    AtStart,
    /// The client may have got a list without the room.
    Later,
}

/// What a listener knows of its user's membership.
#[derive(Debug)]
struct Member {
    /// `None` until an owner has confirmed the membership.
    grant: Option<MemberGrant>,
    /// The membership is in doubt. The listener is not live.
    needs_check: bool,
    /// The owner has known the membership at the last check. Otherwise `grant` is from before the room began again.
    is_known: bool,
    /// The membership brings the session no messages, although it gives rights and events.
    is_muted: bool,
    found: Found,
    /// The session wants no message up to this version. It stands for the start of the session.
    not_before: Version,
    /// Where the member goes on after a `join` without a position, or when a replay ends early.
    start: Option<Position>,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    /// The `join` has no outcome for this room, or a member has no position yet. The client wants all messages after `since`.
    Joining { since: Option<Resume> },
    /// The listener has all messages up to this position. It gets the others once its `join` is answered for all rooms.
    CatchingUp { at: Position },
    Live {
        /// The listener already has the waiting messages up to this position.
        after: Option<Position>,
        /// Number of the next message for the listener.
        next: u64,
    },
}

/// An entry in the queue of a room.
#[derive(Debug)]
pub struct Posted<R> {
    pub content: Content,
    pub at: Option<Position>,
    number: u64,
    /// The version of a stored message, if it may be hidden from members.
    version: Option<Version>,
    /// Returned when all listeners have the message.
    receipt: Option<R>,
}

/// The messages of an entry in the queue.
#[derive(Debug)]
pub enum Content {
    /// A stored message, and the form that all listeners share, which is made on first use.
    Stored(Message, Option<Shared<StoredMessages>>),
    /// Transient messages, and their number.
    Transient(Envelope, u64),
    /// An event about a member, for the sessions of all other users.
    Event(UserId, Shared<Event>),
}

/// The state of a room's queue.
#[derive(Debug, Default)]
struct FanOut {
    bytes: usize,
    stored: usize,
    next: u64,
    batch: usize,
    /// The listeners before this index still need the batch.
    left: usize,
}

/// A task for the shell: fetch messages that a listener has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fetch {
    pub session: SessionId,
    /// Unique among the fetches of the room.
    pub number: u64,
    pub from: Resume,
    /// The position of this node in the stream at the start of the fetch.
    pub live: Position,
    pub purpose: Purpose,
}

/// Why a listener needs a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The first page after the client's position, which decides the outcome of its `join`.
    Join,
    /// More of the messages that were sent before the `join`.
    Replay,
    /// Messages that were sent after the `join`, while the listener was not live.
    Lag,
    /// No page, but the owner's word on the user's membership; see [`Room::checked`].
    Check,
}

/// A report for a holder about the sessions of this node in a room.
#[derive(Debug, PartialEq, Eq)]
pub struct Report {
    pub to: NodeId,
    pub room: RoomName,
    pub extent: Extent,
    pub listeners: Vec<MemberReport>,
    pub sequel: Sequel,
}

/// What follows when a holder has taken a [`Report`].
#[derive(Debug, PartialEq, Eq)]
pub enum Sequel {
    /// The holder knows this session.
    One(SessionId),
    /// The report is a part of a chain.
    Chain(Chain),
}

/// The progress of a full report and of the infos that follow it.
#[derive(Debug, PartialEq, Eq)]
pub struct Chain {
    number: u64,
    /// The part is the full report, so the holder knows all sessions then.
    is_first: bool,
    /// The listeners whose infos are still to be sent, from the last to the first.
    unsent: Vec<SessionId>,
}

impl<H, J, R> Default for Rooms<H, J, R> {
    fn default() -> Self {
        Self {
            by_name: Map::default(),
            restless: Set::default(),
            outdated: Set::default(),
            chains: Map::default(),
            chains_begun: 0,
        }
    }
}

impl<H: Clone, J, R> Rooms<H, J, R> {
    /// Returns a room, which is added if it has no listeners yet.
    fn open(&mut self, name: &RoomName) -> &mut Room<H, J, R> {
        (self.by_name.entry(name.clone())).or_insert_with(|| Room {
            // Many rooms have one listener, and a map would allocate three places.
            listeners: Map::with_capacity_and_hasher(1, RandomState::new()),
            waiting: Set::default(),
            followers: Set::default(),
            subscribers: 0,
            seats: Map::default(),
            members: Map::default(),
            holders: Vec::new(),
            fetches: 0,
            queue: VecDeque::new(),
            fan_out: FanOut::default(),
        })
    }

    /// Makes a session a subscriber of a room, or lets one join again. It gets all messages after `since`, if given. If
    /// an earlier `join` has no outcome yet, and wants no other position, `join` takes it over.
    ///
    /// The caller first [pauses](Room::pause) the session of a member, which goes on from where it is.
    pub fn join(
        &mut self,
        name: &RoomName,
        (id, handle, user): (SessionId, H, &UserId),
        since: Option<Resume>,
        join: impl FnOnce(Option<J>) -> J,
    ) {
        let room = self.open(name);
        let had = room.had_by(id);
        let listener = (room.listeners.entry(id)).or_insert_with(|| Listener::new(handle, user));
        let had = listener.note_join(had);
        if !std::mem::replace(&mut listener.is_subscriber, true) {
            if room.seats.capacity() == 0 {
                room.seats.reserve_exact(1);
            }
            room.seats.entry(user.clone()).or_default().sessions += 1;
            room.subscribers += 1;
        }
        room.waiting.insert(id);
        if let Stage::Joining { since: wanted } = &mut listener.stage
            && (wanted.is_none() || since.is_none() || since == *wanted)
        {
            *wanted = wanted.or(since);
            listener.join = Some(join(listener.join.take()));
            return;
        }
        // A listener that joins again still needs the messages that it has not got.
        let since = since.or(had.map(Resume::After));
        listener.stage = Stage::Joining { since };
        listener.join = Some(join(None));
        listener.fetch = 0;
        listener.replay_until = None;
    }

    /// Ends a subscription. The session of a member stays a listener, and the caller advances it. Returns whether it was
    /// the last subscription of its user in the room, or `None` if the session was no subscriber.
    pub fn leave(&mut self, name: &RoomName, id: SessionId) -> Option<bool> {
        let room = self.by_name.get_mut(name)?;
        let listener = (room.listeners.get_mut(&id)).filter(|it| it.is_subscriber)?;
        let user = listener.user.clone();
        if listener.member.is_some() {
            listener.end_subscription();
        } else {
            room.listeners.swap_remove(&id);
            room.waiting.swap_remove(&id);
        }
        room.followers.swap_remove(&id);
        room.subscribers -= 1;
        let seat = room.seats.get_mut(&user)?;
        seat.sessions -= 1;
        let is_last = seat.sessions == 0;
        if is_last {
            room.seats.swap_remove(&user);
        }
        Some(is_last)
    }

    /// The listeners of a room were advanced. If some are still not live, the room is remembered.
    pub fn settled(&mut self, name: &RoomName) {
        match self.by_name.get_mut(name) {
            Some(room) if room.waiting.is_empty() => room.waiting.shrink_to_fit(),
            Some(_) => _ = self.restless.insert(name.clone()),
            None => {}
        }
    }

    /// The node has left the epoch of the stream in which it was at `from`. A listener that was further must fetch from
    /// its own position, since only the owner can compare positions of different epochs.
    pub fn node_moved(&mut self, name: &RoomName, from: Position) {
        let Some(room) = self.by_name.get_mut(name) else {
            return;
        };
        // All listeners have the messages before the queue.
        let from = room.before_first(|_| true).unwrap_or(from);
        for (id, listener) in &mut room.listeners {
            if let Stage::Live { after, .. } = &mut listener.stage
                && let Some(at) = after.take()
                && (at.epoch != from.epoch || at.offset > from.offset)
            {
                listener.stage = Stage::CatchingUp { at };
                room.waiting.insert(*id);
            }
        }
        self.settled(name);
    }

    // ---- reports to the holders -----------------------------------------------------------------

    /// Sets the holders of a room, the owner first. After a change, the former and the new ones need full reports.
    pub fn set_holders(&mut self, name: &RoomName, holders: Vec<NodeId>) {
        if let Some(room) = self.by_name.get_mut(name)
            && room.holders != holders
        {
            let former = std::mem::replace(&mut room.holders, holders);
            for node in former.iter().chain(&room.holders) {
                let key = (name.clone(), node.clone());
                self.chains.swap_remove(&key);
                self.outdated.insert(key);
            }
        }
    }

    /// Records that a node needs a full report about a room. If a chain is under way, that waits for its next answer.
    pub fn outdate(&mut self, name: &RoomName, node: &NodeId) {
        self.outdated.insert((name.clone(), node.clone()));
    }

    /// A node may have forgotten all reports, and may never answer those that are under way.
    pub fn forgotten_by(&mut self, node: &NodeId) {
        let rooms = self.by_name.iter();
        let rooms = rooms.filter(|(_, room)| room.holders.contains(node));
        (self.outdated).extend(rooms.map(|(name, _)| (name.clone(), node.clone())));
        self.chains.retain(|(_, to), _| to != node);
    }

    /// Takes the full reports that are due. The caller passes each to [`Self::answered`] or [`Self::abandon`].
    pub fn take_reports(&mut self) -> Vec<Report> {
        let mut reports = Vec::new();
        for key in std::mem::take(&mut self.outdated) {
            if self.chains.contains_key(&key) {
                self.outdated.insert(key);
            } else {
                self.chains_begun += 1;
                self.chains.insert(key.clone(), self.chains_begun);
                reports.push(self.full_report(key, self.chains_begun));
            }
        }
        reports
    }

    /// Returns the first part of a chain: all listeners, with the infos that fit. A node that is no holder any more gets an
    /// empty report, because it would not hear when the listeners leave.
    fn full_report(&self, (room, to): (RoomName, NodeId), number: u64) -> Report {
        let mut unsent = Vec::new();
        let (extent, listeners) = match self.by_name.get(&room) {
            None => (Extent::Whole, Vec::new()),
            Some(known) if !known.holders.contains(&to) => (Extent::Released, Vec::new()),
            Some(known) => {
                let with_infos = known.listeners.iter();
                let with_infos = with_infos.filter(|(_, it)| it.profile.info_bytes() > 0);
                unsent.extend(with_infos.map(|(id, _)| *id));
                // A join is announced only with its infos, so these go first.
                unsent.sort_by_cached_key(|id| known.listeners[id].standing == Standing::Came);
                let part = known.take_part(&mut unsent);
                let all = known.listeners.iter().filter(|(_, it)| it.is_subscriber);
                let all = all.map(|(id, listener)| {
                    let infos_follow = listener.profile.info_bytes() > 0 && !part.contains(id);
                    known.report(*id, listener, infos_follow)
                });
                (Extent::Whole, all.collect())
            }
        };
        let chain = Chain {
            number,
            is_first: true,
            unsent,
        };
        Report {
            to,
            room,
            extent,
            listeners,
            sequel: Sequel::Chain(chain),
        }
    }

    /// Handles the outcome of a report, and returns the next part of its chain if there is one. The owner has to confirm
    /// that it is the owner; a replica only needs the report.
    pub fn answered(
        &mut self,
        key: (RoomName, NodeId),
        sequel: Sequel,
        outcome: Outcome,
    ) -> Option<Report> {
        if matches!(sequel, Sequel::Chain(_)) && !self.abandon(&key, &sequel) {
            return None;
        }
        let known = self.by_name.get_mut(&key.0);
        let at_owner = known.filter(|it| it.holders.first() == Some(&key.1));
        match (outcome, &sequel, at_owner) {
            (Outcome::Done, Sequel::One(id), Some(known)) => known.mark_reported(Some(*id)),
            (Outcome::Done, Sequel::Chain(chain), Some(known)) => {
                if chain.is_first {
                    known.mark_reported(None);
                }
            }
            (Outcome::Done | Outcome::NotOwner, _, None) => {}
            _ => _ = self.outdated.insert(key.clone()),
        }
        let Sequel::Chain(mut chain) = sequel else {
            return None;
        };
        // The next chain has all infos again.
        if chain.unsent.is_empty() || self.outdated.contains(&key) {
            return None;
        }
        let known = self.by_name.get(&key.0)?;
        let part = known.take_part(&mut chain.unsent).into_iter();
        chain.is_first = false;
        self.chains.insert(key.clone(), chain.number);
        Some(Report {
            room: key.0,
            to: key.1,
            extent: Extent::Changes,
            listeners: part.filter_map(|id| known.report_of(id)).collect(),
            sequel: Sequel::Chain(chain),
        })
    }

    /// Ends the chain of a report about a room to a node. Returns whether it was under way.
    pub fn abandon(&mut self, key: &(RoomName, NodeId), sequel: &Sequel) -> bool {
        matches!(sequel, Sequel::Chain(it) if self.chains.get(key) == Some(&it.number))
            && self.chains.swap_remove(key).is_some()
    }
}

impl<H: Clone, J, R> Room<H, J, R> {
    /// Returns the standing of a user who has a session in the room on this node.
    pub fn standing(&self, user: &UserId) -> Option<Standing> {
        self.seats.get(user).map(|seat| seat.standing)
    }

    fn subscriber(&self, id: SessionId) -> Option<&Listener<H, J>> {
        self.listeners.get(&id).filter(|it| it.is_subscriber)
    }

    /// Returns the profile of a subscriber.
    pub fn profile(&self, id: SessionId) -> Option<&Profile> {
        self.subscriber(id).map(|listener| &listener.profile)
    }

    /// Replaces the profile of a subscriber. Returns whether that is a change, which the holders have to know.
    pub fn set_profile(&mut self, id: SessionId, profile: Profile) -> bool {
        let Some(listener) =
            (self.listeners.get_mut(&id)).filter(|it| it.is_subscriber && it.profile != profile)
        else {
            return false;
        };
        if profile.follows {
            self.followers.insert(id);
        } else {
            self.followers.swap_remove(&id);
        }
        listener.profile = profile;
        true
    }

    /// Returns the listeners that are told which clients join and leave.
    pub fn followers(&self) -> impl Iterator<Item = &H> {
        self.followers.iter().filter_map(|id| self.listener(*id))
    }

    /// Returns the report about a subscriber.
    pub fn report_of(&self, id: SessionId) -> Option<MemberReport> {
        Some(self.report(id, self.subscriber(id)?, false))
    }

    fn report(
        &self,
        session: SessionId,
        listener: &Listener<H, J>,
        infos_follow: bool,
    ) -> MemberReport {
        let profile = if infos_follow {
            listener.profile.with_infos_of(&ProfileFields::default())
        } else {
            listener.profile.clone()
        };
        MemberReport {
            user: listener.user.clone(),
            standing: self.standing(&listener.user).unwrap_or_default(),
            client: ClientReport {
                session,
                standing: listener.standing,
                profile: Some(profile),
                infos_follow,
            },
        }
    }

    /// Takes listeners from the end of `unsent` until their infos fill a report.
    fn take_part(&self, unsent: &mut Vec<SessionId>) -> Set<SessionId> {
        let (mut part, mut bytes) = (Set::default(), 0);
        while bytes < REPORT_INFO_BYTES
            && let Some(id) = unsent.pop()
        {
            bytes += self.profile(id).map_or(0, |it| it.info_bytes());
            part.insert(id);
        }
        part
    }

    /// The owner has taken the report about this session, or a full report.
    pub fn mark_reported(&mut self, session: Option<SessionId>) {
        let Self {
            listeners, seats, ..
        } = self;
        let mark_reported = |listener: &mut Listener<H, J>| {
            if !listener.is_subscriber {
                return;
            }
            listener.standing = Standing::There;
            if let Some(seat) = seats.get_mut(&listener.user) {
                seat.standing = Standing::There;
            }
        };
        match session {
            None => listeners.values_mut().for_each(mark_reported),
            Some(id) => listeners.get_mut(&id).into_iter().for_each(mark_reported),
        }
    }

    /// The listeners whose `join` has waited too long, as `give_up` decides. That is also told whether the `join` needs stored data.
    pub fn late(&self, give_up: impl Fn(&J, bool) -> bool) -> Vec<H> {
        let waiting = self.waiting.iter().filter_map(|id| self.listeners.get(id));
        let joining = waiting.filter(|listener| matches!(listener.stage, Stage::Joining { .. }));
        let late = joining.filter(|listener| {
            (listener.join.as_ref()).is_some_and(|join| give_up(join, listener.needs_past()))
        });
        late.map(|listener| listener.handle.clone()).collect()
    }

    /// Lets in the subscribers that need no stored data, because the room's is unavailable. Nobody knows its position, so they
    /// get [`Position::START`]. Returns true if some of them still wait: for the holders, or for other rooms of their `join`.
    pub fn let_in_without_past(&mut self, let_in: impl Fn(&J, Option<Start>) -> bool) -> bool {
        let (listeners, next) = (&mut self.listeners, self.fan_out.next);
        let mut are_some_left = false;
        self.waiting.retain(|id| {
            let Some(listener) = listeners.get_mut(id).filter(|one| !one.needs_past()) else {
                return true;
            };
            let is_in = listener.standing == Standing::There
                && listener.is_answered(Some((Position::START, None)), &let_in);
            if is_in {
                listener.stage = Stage::Live { after: None, next };
            }
            are_some_left |= !is_in;
            !is_in
        });
        are_some_left
    }

    /// Returns whether all listeners are live and have all messages.
    pub fn is_settled(&self) -> bool {
        self.waiting.is_empty() && self.is_quiet()
    }

    /// Returns whether the room has no listeners.
    pub fn is_empty(&self) -> bool {
        self.listeners.is_empty()
    }

    /// Returns the number of [`Self::sessions`], however many members listen.
    pub fn subscriber_count(&self) -> usize {
        self.subscribers
    }

    /// Returns the sessions of all subscribers, also those that are still joining.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        let subscribers = self.listeners.iter().filter(|(_, it)| it.is_subscriber);
        subscribers.map(|(id, _)| *id)
    }

    /// Returns the subscribers whose `join` is answered.
    pub fn joined(&self, let_in: impl Fn(&J, Option<Start>) -> bool) -> impl Iterator<Item = &H> {
        let all = self.listeners.values().filter(|it| it.is_subscriber);
        let joined = all.filter(move |it| it.join.as_ref().is_none_or(|join| let_in(join, None)));
        joined.map(|listener| &listener.handle)
    }

    /// Returns whether a session is a subscriber whose `join` is answered.
    pub fn has_joined(&self, id: SessionId) -> bool {
        self.subscriber(id).is_some_and(|it| it.join.is_none())
    }

    /// Returns the `join` of a listener, until it is answered.
    pub fn join_of(&self, id: SessionId) -> Option<&J> {
        self.listeners.get(&id)?.join.as_ref()
    }

    /// Returns the handle of a listener.
    pub fn listener(&self, id: SessionId) -> Option<&H> {
        self.listeners.get(&id).map(|listener| &listener.handle)
    }

    /// Returns the listeners that get new messages from the queue, each with its user.
    pub fn live(&self) -> impl Iterator<Item = (&H, &UserId)> {
        let listeners = self.listeners.values().filter(|it| it.is_served());
        let live = listeners.filter(|listener| matches!(listener.stage, Stage::Live { .. }));
        live.map(|listener| (&listener.handle, &listener.user))
    }

    /// Returns the listeners that may get transient messages, but get nothing from the queue because they still catch up.
    pub fn behind(&self, let_in: impl Fn(&J, Option<Start>) -> bool) -> impl Iterator<Item = &H> {
        let waiting = self.waiting.iter().filter_map(|id| self.listeners.get(id));
        let is_in = move |it: &&Listener<H, J>| {
            it.reads_as_member() || it.join.as_ref().is_none_or(|join| let_in(join, None))
        };
        let behind = (waiting.filter(|it| it.is_served() && !it.is_in_doubt())).filter(is_in);
        behind.map(|listener| &listener.handle)
    }

    /// Returns the listeners that are not live.
    pub fn waiting(&self) -> impl Iterator<Item = SessionId> {
        self.waiting.iter().copied()
    }

    /// Returns the number of listeners that are not live.
    pub fn behind_count(&self) -> usize {
        self.waiting.len()
    }

    // ---- from `join` to live --------------------------------------------------------------------

    /// Advances all listeners that are not live, or only `one`, and returns the necessary fetches.
    ///
    /// `live` is the position of this node in the stream. `has_room` returns whether a session may fetch a page now.
    /// `let_in` gives a `join` its outcome for this room, and returns whether the `join` is answered.
    pub fn advance(
        &mut self,
        (live, one): (Position, Option<SessionId>),
        has_room: impl Fn(&H, Purpose) -> bool,
        let_in: impl Fn(&J, Option<Start>) -> bool,
    ) -> Vec<Fetch> {
        let waiting = self.waiting.iter().copied();
        let waiting: Vec<_> = one.map_or_else(|| waiting.collect(), |id| vec![id]);
        let advance = |id| self.advance_one(id, live, &has_room, &let_in);
        waiting.into_iter().filter_map(advance).collect()
    }

    fn advance_one(
        &mut self,
        id: SessionId,
        live: Position,
        has_room: impl Fn(&H, Purpose) -> bool,
        let_in: impl Fn(&J, Option<Start>) -> bool,
    ) -> Option<Fetch> {
        let listener = self.listeners.get_mut(&id)?;
        let is_unreported = listener.is_subscriber && listener.standing != Standing::There;
        if listener.fetch > 0 || is_unreported && !listener.needs_check() {
            return None;
        }
        if listener.is_dormant() {
            self.waiting.swap_remove(&id);
            return None;
        }
        if let Stage::Joining { since: None } = listener.stage
            && let Some(at) = listener.take_start()
        {
            listener.is_answered(Some((at, None)), &let_in);
            listener.stage = Stage::CatchingUp { at };
        }
        let (from, purpose) = match listener.stage {
            _ if listener.needs_check() => (Resume::Now, Purpose::Check),
            Stage::Joining { since: Some(since) } => {
                listener.replay_until = Some(live);
                (since, Purpose::Join)
            }
            Stage::Joining { since: None } => {
                if listener.is_answered(Some((live, None)), let_in) {
                    // The queued messages are older than `live`.
                    let (after, next) = (None, self.fan_out.next);
                    listener.stage = Stage::Live { after, next };
                    self.waiting.swap_remove(&id);
                } else {
                    listener.stage = Stage::CatchingUp { at: live };
                }
                return None;
            }
            Stage::CatchingUp { at } => {
                if !listener.is_answered(None, let_in) {
                    return None;
                }
                let is_ahead = |it: Position| it.epoch != at.epoch || it.offset > at.offset;
                if listener.member.is_some() && !is_ahead(live) {
                    // The deliveries that the node still gets have all that the member lacks.
                    listener.go_live(at, self.fan_out.next);
                    self.waiting.swap_remove(&id);
                    return None;
                }
                if listener.replay_until.is_some_and(is_ahead) {
                    (Resume::After(at), Purpose::Replay)
                } else {
                    (Resume::After(at), Purpose::Lag)
                }
            }
            Stage::Live { .. } => return None,
        };
        if !has_room(&listener.handle, purpose) {
            return None;
        }
        self.fetches += 1;
        listener.fetch = self.fetches;
        Some(Fetch {
            session: id,
            number: listener.fetch,
            from,
            live,
            purpose,
        })
    }

    /// Handles the result of a fetch: a page, or `None` if the fetch has failed and has to be repeated. Returns the
    /// listener's handle if the listener takes the page, and whether to report a gap. `let_in` is as in [`Self::advance`].
    ///
    /// The listener is live once the owner has no more messages for it, and the last page reaches the position of the
    /// node. If their epochs differ, the positions cannot be compared. Then an empty page is enough if the node has not
    /// moved since the start of the fetch.
    pub fn fetched(
        &mut self,
        fetch: &Fetch,
        page: Option<&StreamHistory>,
        live: Option<Position>,
        let_in: impl Fn(&J, Option<Start>) -> bool,
    ) -> Option<(H, bool)> {
        let listener = self.listeners.get_mut(&fetch.session)?;
        if listener.fetch != fetch.number {
            return None;
        }
        listener.fetch = 0;
        let page = page?;
        let is_joining = matches!(listener.stage, Stage::Joining { .. });
        let joined = (page.position, Some(page.recovered));
        if is_joining && !listener.is_answered(Some(joined), let_in) {
            listener.stage = Stage::CatchingUp { at: page.position };
            return None;
        }
        let upto = page.upto;
        let sizes = page.messages.iter().map(|(_, message)| message.size());
        // The owner ends a page early only at this size.
        let is_last = sizes.sum::<usize>() < PAGE_BYTES;
        let reaches = |live: Position| {
            is_last && live.epoch == upto.epoch && live.offset <= upto.offset
                || live == fetch.live && page.messages.is_empty()
        };
        if live.is_some_and(reaches) {
            self.waiting.swap_remove(&fetch.session);
            listener.go_live(upto, self.fan_out.next);
        } else {
            listener.stage = Stage::CatchingUp { at: upto };
        }
        let has_gap = !is_joining && !page.recovered;
        (listener.is_served()).then(|| (listener.handle.clone(), has_gap))
    }

    // ---- fan-out --------------------------------------------------------------------------------

    /// Returns true if no message waits for listeners.
    pub fn is_quiet(&self) -> bool {
        self.queue.is_empty()
    }

    /// The position before the first of these stored messages in the queue.
    fn before_first(&self, which: impl Fn(&Posted<R>) -> bool) -> Option<Position> {
        position_before(self.queue.iter().filter(|posted| which(posted)))
    }

    /// The last position that a listener has, if it still needs stored messages.
    fn had_by(&self, id: SessionId) -> Option<Position> {
        match self.listeners.get(&id)?.stage {
            Stage::Joining { .. } => None,
            Stage::CatchingUp { at } => Some(at),
            Stage::Live { after, next } => self.before_first(|it| it.is_for(after, next)),
        }
    }

    /// Returns whether the queue has space for stored messages.
    pub fn takes_more(&self) -> bool {
        self.fan_out.bytes < WAITING_BYTES && self.fan_out.stored < WAITING_STORED
    }

    /// Returns whether the queue has space for transient messages.
    pub fn takes_more_transient(&self) -> bool {
        self.fan_out.bytes < WAITING_BYTES / 2
    }

    /// Queues a message for the present listeners. [`Self::fan_out`] returns `receipt` when all have it.
    pub fn post(&mut self, content: Content, at: Option<Position>, receipt: Option<R>) {
        self.push(Posted {
            content,
            at,
            number: self.fan_out.next,
            version: None,
            receipt,
        });
    }

    /// Queues a stored message. With a `version`, members from whom it is hidden do not get it.
    pub fn post_stored(&mut self, message: Message, at: Position, version: Option<Version>) {
        self.push(Posted {
            content: Content::Stored(message, None),
            at: Some(at),
            number: self.fan_out.next,
            version,
            receipt: None,
        });
    }

    fn push(&mut self, posted: Posted<R>) {
        self.fan_out.next += 1;
        self.fan_out.bytes += posted.bytes();
        self.fan_out.stored += usize::from(posted.at.is_some());
        self.queue.push_back(posted);
    }

    /// Gives queued messages to listeners until this amount of `work` is done, where a message is 1. `sent` takes the
    /// receipts. Returns whether the queue still has messages, which it never has without listeners.
    ///
    /// A listener that `is_lagging` gets no stored messages, and has to catch up. The caller then calls [`Rooms::settled`].
    pub fn fan_out(
        &mut self,
        work: usize,
        is_lagging: impl Fn(&H) -> bool,
        mut give: impl FnMut(&H, &mut Posted<R>),
        mut sent: impl FnMut(R),
    ) -> bool {
        let mut done = 0;
        while done < work || self.listeners.is_empty() {
            done += 1;
            let Some(index) = self.fan_out.left.checked_sub(1) else {
                self.next_round(&mut sent);
                if self.queue.is_empty() {
                    return false;
                }
                continue;
            };
            self.fan_out.left = index;
            let Some((id, listener)) = self.listeners.get_index_mut(index) else {
                continue;
            };
            let (is_served, hidden_before) = (listener.is_served(), listener.hidden_before());
            let Stage::Live { after, next } = &mut listener.stage else {
                continue;
            };
            if is_served && self.fan_out.stored > 0 && is_lagging(&listener.handle) {
                let wanted = self.queue.iter().filter(|it| it.is_for(*after, *next));
                if let Some(at) = position_before(wanted) {
                    // It gets nothing from the queue from now on, and cannot fetch transient messages.
                    let transient = self.queue.iter_mut().filter(|it| it.at.is_none());
                    for posted in transient.filter(|it| it.is_for(*after, *next)) {
                        give(&listener.handle, posted);
                        done += 1;
                    }
                    listener.stage = Stage::CatchingUp { at };
                    self.waiting.insert(*id);
                    continue;
                }
            }
            for posted in self.queue.iter_mut().take(self.fan_out.batch) {
                if posted.is_for(*after, *next) {
                    if is_served && !posted.is_before(hidden_before) {
                        give(&listener.handle, posted);
                    }
                    done += 1;
                    if posted.at.is_some() {
                        // The listener has passed this position, so it must not fetch from there later.
                        *after = None;
                    }
                }
                *next = (*next).max(posted.number + 1);
            }
            done += LISTENER;
        }
        true
    }

    /// Removes the messages that all listeners have, and begins the next batch.
    fn next_round(&mut self, sent: &mut impl FnMut(R)) {
        let round = &mut self.fan_out;
        for posted in self.queue.drain(..round.batch) {
            round.bytes -= posted.bytes();
            round.stored -= usize::from(posted.at.is_some());
            if let Some(receipt) = posted.receipt {
                sent(receipt);
            }
        }
        let mut bytes = 0;
        let fits = |posted: &&Posted<R>| {
            let fits = bytes < BATCH_BYTES;
            bytes += posted.size();
            fits
        };
        round.batch = self.queue.iter().take(BATCH).take_while(fits).count();
        round.left = self.listeners.len();
        if self.queue.is_empty() {
            // Free the memory of a quiet room.
            self.queue = VecDeque::new();
        }
    }
}

/// The position before the first stored one of these messages.
fn position_before<'a, R: 'a>(
    mut messages: impl Iterator<Item = &'a Posted<R>>,
) -> Option<Position> {
    let mut at = messages.find_map(|posted| posted.at)?;
    at.offset = at.offset.saturating_sub(1);
    Some(at)
}

impl<R> Posted<R> {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.size()
    }

    fn size(&self) -> usize {
        match &self.content {
            Content::Stored(message, _) => message.size(),
            Content::Transient(envelope, _) => envelope.size(),
            Content::Event(_, event) => event.size(),
        }
    }

    fn is_before(&self, version: Version) -> bool {
        self.version.is_some_and(|own| own < version)
    }

    /// Returns whether a live listener needs the message. The arguments are as in [`Stage::Live`].
    fn is_for(&self, after: Option<Position>, next: u64) -> bool {
        let had =
            |at: Position| after.is_some_and(|it| it.epoch == at.epoch && it.offset >= at.offset);
        self.number >= next && !self.at.is_some_and(had)
    }
}

impl<H, J> Listener<H, J> {
    /// Returns a listener that is neither a subscriber nor a member yet.
    fn new(handle: H, user: &UserId) -> Self {
        Self {
            handle,
            user: user.clone(),
            is_subscriber: false,
            member: None,
            profile: Profile::default(),
            standing: Standing::default(),
            stage: Stage::Joining { since: None },
            join: None,
            fetch: 0,
            replay_until: None,
        }
    }

    /// Returns false for a subscriber that joins by a right of its own, and wants only new messages.
    fn needs_past(&self) -> bool {
        self.member.is_some() || !matches!(self.stage, Stage::Joining { since: None })
    }

    /// The listener has all messages up to `after`, and gets the others from the queue, from the number `next` on.
    fn go_live(&mut self, after: Position, next: u64) {
        let after = Some(after);
        self.stage = Stage::Live { after, next };
        self.replay_until = None;
        if let Some(member) = &mut self.member {
            member.start = None;
        }
    }

    /// Gives the `join` its outcome for this room, if there is one. Returns whether the `join` is answered.
    fn is_answered(
        &mut self,
        outcome: Option<Start>,
        let_in: impl Fn(&J, Option<Start>) -> bool,
    ) -> bool {
        self.join.take_if(|join| let_in(join, outcome));
        self.join.is_none()
    }
}

#[cfg(test)]
mod tests;
