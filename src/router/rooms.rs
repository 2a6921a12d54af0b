//! Members of rooms on this node: joining, leaving and catching up, and the reports about them to the room's holders.
//! All of this runs under the lock of the room's shard.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use std::vec;

use tokio::sync::oneshot;

use super::messages::told;
use super::peers::Origin;
use super::session::Subscriptions;
use super::{Router, Session, Shard, Topology};
use crate::auth::access::{Basis, Lease, Leased};
use crate::error::{ErrorCode, Refusal};
use crate::id::{NodeId, RoomName, SessionId, Shown, StreamKey, UserId};
use crate::limits::work;
use crate::link::{Answer, Outcome, Question, Request};
use crate::partition::Context;
use crate::protocol::{Join, JoinRoom, Reply};
use crate::store::{Position, Resume, StreamHistory, share};
use crate::subscriptions::rooms::{self, Fetch, PAGE_BYTES, Report, Room, Rooms};
use crate::subscriptions::roster::Standing;
use crate::util::lock::locked;

/// Id of the reader that all members of a room share. Session ids are smaller.
pub(super) const MEMBERS: SessionId = SessionId(u64::MAX);
/// Memory for a room with one member on all nodes together, in bytes. Measured with three nodes. A presence
/// subscription counts as much.
const ROOM_BYTES: usize = 4096;

pub(super) type LocalRooms = Rooms<Arc<Session>, Ticket, Box<Origin>>;
pub(super) type LocalRoom = Room<Arc<Session>, Ticket, Box<Origin>>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoomReport {
    /// Sessions of this node that have joined or are joining.
    pub members: Vec<SessionId>,
    /// Reports or fetches are still pending.
    pub restless: bool,
    /// Users in the room with their nodes, if this node is a holder. A user without a node may come back.
    pub roster: Vec<(UserId, Vec<NodeId>)>,
}

/// The rooms of a `join` that are still to be joined. See [`Router::join_next`].
#[derive(Debug)]
pub struct Joining {
    request: Arc<JoinRequest>,
    rooms: vec::IntoIter<(usize, JoinRoom)>,
}

#[derive(Debug)]
struct JoinRequest {
    session: Arc<Session>,
    rooms: Vec<RoomName>,
    deadline: Instant,
    outcomes: Mutex<Outcomes>,
}

#[derive(Debug)]
struct Outcomes {
    by_room: Vec<Option<Joined>>,
    /// Number of rooms without an outcome. Stored, because counting 1,000 rooms 1,000 times would be slow.
    left: usize,
    /// `None` once the answer is sent.
    answer: Option<JoinAnswer>,
}

#[derive(Debug)]
enum JoinAnswer {
    /// The client, with the id of its request. `single` if the request names one room, not a list.
    Client { id: Box<str>, single: bool },
    /// The program, which joins one room at a time.
    Program(oneshot::Sender<Result<(), ErrorCode>>),
}

type Joined = Result<rooms::Joined, Refusal>;

/// A single room of a `join`. If a ticket is dropped before it is settled, the outcome is `unknown`.
#[derive(Debug)]
pub(super) struct Ticket {
    request: Arc<JoinRequest>,
    index: usize,
    /// Earlier joins of the session and room, the oldest first. All get one outcome, at the latest when the time of the
    /// first one is over.
    earlier: Vec<Self>,
}

impl Ticket {
    /// Gives up the join if its deadline has passed, and returns whether it has. The session leaves the room before
    /// the client is told, because the client may join again at once.
    pub fn give_up(&self, now: Instant) -> bool {
        let late = self.earlier.first().unwrap_or(self).request.deadline <= now;
        if late {
            self.request.session.leave(&self.request.rooms[self.index]);
            self.settle(Err(ErrorCode::Unreachable.into()));
        }
        late
    }

    /// Records the outcome of the room if there is one. Returns whether the `join` and earlier ones are answered.
    pub fn let_in(&self, outcome: Option<rooms::Joined>) -> bool {
        if let Some(joined) = outcome {
            self.settle(Ok(joined));
        }
        locked(&self.request.outcomes).left == 0 && self.earlier.iter().all(|it| it.let_in(None))
    }

    fn settle(&self, outcome: Joined) {
        (self.earlier.iter()).for_each(|earlier| earlier.settle(outcome.clone()));
        let mut outcomes = locked(&self.request.outcomes);
        if outcomes.by_room[self.index].is_none() {
            outcomes.by_room[self.index] = Some(outcome);
            outcomes.left -= 1;
            self.request.answer_if_done(&mut outcomes);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.settle(Err(ErrorCode::Unknown.into()));
    }
}

impl JoinRequest {
    fn answer_if_done(&self, outcomes: &mut Outcomes) {
        let Some(answer) = outcomes.answer.take_if(|_| outcomes.left == 0) else {
            return;
        };
        let done = self.rooms.iter().zip(outcomes.by_room.iter().flatten());
        let done = done.map(|(room, outcome)| (room, outcome.as_ref().map(|joined| *joined)));
        let done: Vec<_> = done.collect();
        let (id, single) = match answer {
            JoinAnswer::Client { ref id, single } => (id, single),
            JoinAnswer::Program(answer) => {
                let failed = done.iter().find_map(|(_, outcome)| outcome.err());
                // The program may have stopped waiting.
                let _ = answer.send(failed.map_or(Ok(()), |refusal| Err(refusal.code)));
                return;
            }
        };
        let reply = match done[..] {
            [(_, Err(refusal))] if single => return self.session.fail(id, refusal.clone()),
            [(_, Ok(start))] if single => Reply::Joined { id, start },
            _ => Reply::JoinedAll { id, rooms: &done },
        };
        self.session.tell(&reply);
    }
}

impl Router {
    /// Starts a `join` of a client, whose answer has an error for each refused room. The caller joins the others with
    /// [`Self::join_next`]. Returns `None` if the session would be in too many rooms; the client has been told.
    pub fn begin_join(&self, session: &Arc<Session>, join: Join<'_>) -> Option<Joining> {
        let (id, single) = (Box::from(&*join.id), join.single);
        let joining = self.enter_all(session, join.rooms, JoinAnswer::Client { id, single });
        let too_many = |refusal| session.fail(&join.id, refusal);
        joining.map_err(too_many).ok()
    }

    /// Adds a session to a room, unless it would be in too many. The client is not told.
    pub(crate) fn join_of_program(
        &self,
        session: &Arc<Session>,
        room: &RoomName,
    ) -> Result<oneshot::Receiver<Result<(), ErrorCode>>, ErrorCode> {
        let rooms = vec![JoinRoom::new(room.clone(), None)];
        let (answer, joined) = oneshot::channel();
        let joining = self.enter_all(session, rooms, JoinAnswer::Program(answer));
        let mut joining = joining.map_err(|refusal| refusal.code)?;
        let lease = Lease::new(Basis::Program, None);
        self.set_lease(session, &Leased::Room(room.clone()), lease);
        self.join_next(&mut joining);
        Ok(joined)
    }

    /// Adds all rooms that are not refused to the session, or none if the session or its user would be in too many.
    fn enter_all(
        &self,
        session: &Arc<Session>,
        joins: Vec<JoinRoom>,
        answer: JoinAnswer,
    ) -> Result<Joining, Refusal> {
        let rooms = joins.iter().map(|join| join.room.clone()).collect();
        let by_room = joins.iter().map(|join| join.refused.clone().map(Err));
        let by_room = by_room.collect();
        let joins = joins.into_iter().enumerate();
        let joins: Vec<_> = joins.filter(|(_, join)| join.refused.is_none()).collect();
        let allowed: Vec<_> = joins.iter().map(|(_, join)| join.room.clone()).collect();
        self.enter(session, &allowed)
            .inspect_err(|_| self.counters.rooms_over_limit.add())?;
        let request = JoinRequest {
            session: Arc::clone(session),
            rooms,
            deadline: self.deadline(),
            outcomes: Mutex::new(Outcomes {
                by_room,
                left: joins.len(),
                answer: Some(answer),
            }),
        };
        // All rooms may be refused.
        request.answer_if_done(&mut locked(&request.outcomes));
        Ok(Joining {
            request: Arc::new(request),
            rooms: joins.into_iter(),
        })
    }

    fn enter(&self, session: &Session, rooms: &[RoomName]) -> Result<(), Refusal> {
        let of_session = self.config.node.room.per_session_max;
        // This lock prevents other sessions of the user from joining rooms meanwhile.
        let shard = self.shard(&session.inbox);
        let others = other_subscriptions(&shard, session);
        let watched = others.watched + session.subscriptions().watched;
        // The limit for a user is never below that for one session.
        let of_user = self
            .subscriptions_max()
            .saturating_sub(watched)
            .max(of_session);
        let left = of_user.saturating_sub(others.rooms);
        if session.enter(rooms, of_session.min(left)) {
            return Ok(());
        }
        let message = if left < of_session {
            format!("at most {of_user} rooms in all sessions of one user at a node")
        } else {
            format!("at most {of_session} rooms in one session")
        };
        Err(Refusal::new(ErrorCode::NotAllowed, message))
    }

    /// Returns the user's share: the number of rooms and presence subscriptions of all its sessions on this node.
    pub(super) fn subscriptions_max(&self) -> usize {
        let streams = &self.config.streams;
        share(streams.node_bytes_max, streams.shares.user_of_node) / ROOM_BYTES
    }

    /// Joins the next room, and returns whether there was one. If the caller stops early, the client gets no answer.
    pub fn join_next(&self, joining: &mut Joining) -> bool {
        let Some((index, JoinRoom { room, since, .. })) = joining.rooms.next() else {
            return false;
        };
        let session = &joining.request.session;
        let request = Arc::clone(&joining.request);
        let ticket = |mut before: Option<Ticket>| {
            let earlier = before.as_mut().map(|it| std::mem::take(&mut it.earlier));
            let mut earlier = earlier.unwrap_or_default();
            earlier.extend(before);
            Ticket {
                request,
                index,
                earlier,
            }
        };
        let key = StreamKey::Room(room.clone());
        self.with_shard(&key, |shard, ctx, _| {
            // The session may have left meanwhile. Its own list of rooms is authoritative.
            if !session.is_in(&room) {
                return drop(ticket(None));
            }
            let (id, user) = (session.id(), session.user());
            let known = shard.rooms.by_name.get(&room);
            let (is_first, is_known) = (known.is_none(), known.is_some_and(|it| it.has(user)));
            (shard.rooms).join(&room, (id, Arc::clone(session), user), since, ticket);
            if is_first {
                let (reader, resume) = ((MEMBERS, self.clock.unix_ms()), Some(Resume::Now));
                (shard.directory).open(&key, reader, None, resume);
                self.register(shard, ctx, &key, MEMBERS);
                shard.rooms.set_holders(&room, self.holders(ctx, &room));
                self.send_reports(shard, ctx);
            } else if !is_known {
                self.report_user(shard, ctx, &room, (session, Standing::Came));
            }
            // Settle only this session: the others wait for something else, and there may be many.
            self.settle_room(shard, ctx, &room, Some(id));
        });
        true
    }

    /// Removes a session from a room, and returns whether it was there. The client is not told.
    pub(crate) fn leave(&self, session: &Session, room: &RoomName) -> bool {
        let was_there = session.leave(room);
        if was_there {
            self.remove_member(session, room, Standing::Left);
        }
        was_there
    }

    /// Removes a session from a room at its client's request.
    pub fn leave_room(&self, session: &Arc<Session>, id: &str, room: &RoomName) {
        self.leave(session, room);
        session.tell(&Reply::Left { id });
    }

    /// Removes an ended session from all rooms and presence subscriptions.
    pub(super) fn leave_all(&self, session: &Session) {
        let (rooms, watched) = session.take_rooms();
        for room in rooms {
            self.remove_member(session, &room, Standing::Gone);
        }
        for key in watched {
            self.unwatch(session, &key);
        }
    }

    /// Removes a session from a room that it has left, or because it has ended.
    pub(super) fn remove_member(&self, session: &Session, room: &RoomName, standing: Standing) {
        self.with_shard(&StreamKey::Room(room.clone()), |shard, ctx, _| {
            // The session may have joined again meanwhile.
            if !session.is_in(room) {
                self.remove_member_in(shard, ctx, (session, standing), room);
            }
        });
    }

    fn remove_member_in(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        who: (&Session, Standing),
        room: &RoomName,
    ) {
        if shard.rooms.leave(room, who.0.id()) == Some(true) {
            self.report_user(shard, ctx, room, who);
        }
        let is_empty = |it: &LocalRoom| it.sessions().len() == 0;
        if shard.rooms.by_name.get(room).is_some_and(is_empty) {
            let key = StreamKey::Room(room.clone());
            // The senders of queued messages still need their receipts.
            self.fan_out(&mut shard.rooms, &key);
            shard.rooms.by_name.swap_remove(room);
            self.close_reader(shard, &key, MEMBERS);
        }
    }

    /// Returns the nodes that know the users of a room, the owner first.
    fn holders(&self, ctx: &Context<'_>, room: &RoomName) -> Vec<NodeId> {
        let holders = ctx.holders(room.as_str()).map(|member| member.id.clone());
        let holders: Vec<NodeId> = holders.collect();
        if holders.is_empty() {
            // A node that is not on a ring yet serves every room.
            return vec![self.me.clone()];
        }
        holders
    }

    fn report_user(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        room: &RoomName,
        (session, standing): (&Session, Standing),
    ) {
        let known = shard.rooms.by_name.get(room);
        for to in known.map_or_else(Vec::new, |known| known.holders.clone()) {
            let (room, users) = (room.clone(), vec![(session.user().clone(), standing)]);
            let who = (session.id(), session.user().clone());
            self.report(shard, ctx, Report { to, room, users }, Some(who));
        }
    }

    pub(super) fn send_reports(&self, shard: &mut Shard, ctx: &Context<'_>) {
        for report in shard.rooms.take_reports() {
            self.report(shard, ctx, report, None);
        }
    }

    /// Sends a report about the user of one session, or a full one.
    fn report(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        Report { to, room, users }: Report,
        who: Option<(SessionId, UserId)>,
    ) {
        let whole = who.is_none();
        if to == self.me {
            let outcome = self.take_members(shard, ctx, &to, &room, (whole, &users));
            return reported(shard, &to, &room, who.as_ref(), outcome);
        }
        let topology = self.topology.load();
        // Without a connection nothing is sent, because a new one starts with full reports.
        if let Some(link) = topology.link(&to).filter(|link| link.is_connected()) {
            let (node, name) = (to.clone(), room.clone());
            let origin = Origin::then(move |router, outcome, _| {
                router.with_shard(&StreamKey::Room(name.clone()), |shard, ctx, _| {
                    reported(shard, &node, &name, who.as_ref(), outcome);
                    router.settle_room(shard, ctx, &name, who.map(|it| it.0));
                });
            });
            let name = room.clone();
            let request = Request::Members { room, whole, users };
            if link.push(request, Some(origin), self.deadline()).is_err() {
                shard.rooms.outdate(&name, &to);
            }
        }
    }

    /// Applies the report of a node about its users in a room. If another node must announce them, returns `NotOwner`.
    pub(super) fn take_members(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        node: &NodeId,
        room: &RoomName,
        report: (bool, &[(UserId, Standing)]),
    ) -> Outcome {
        let changes = shard.rosters.update(ctx.now, room, node, report);
        self.announce(shard, ctx, changes);
        if ctx.is_mine(&StreamKey::Room(room.clone())) {
            Outcome::Done
        } else {
            Outcome::NotOwner
        }
    }

    /// Lets members in and fetches missed messages, as far as possible: for all members, or only for `one`. Returns
    /// whether a member has to wait for a page.
    pub(super) fn settle_room(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        room: &RoomName,
        one: Option<SessionId>,
    ) -> bool {
        let key = StreamKey::Room(room.clone());
        let (mut progress, waits) = (true, Cell::new(false));
        // Members can join only after this node has subscribed to the room.
        while let (true, Some(live)) = (progress, shard.directory.live_position(&key)) {
            progress = false;
            let Some(known) = shard.rooms.by_name.get(room) else {
                return false;
            };
            let has_room = |session: &Arc<Session>, purpose| {
                let may = self.may_fetch(session, room, purpose);
                waits.set(waits.get() || !may);
                may
            };
            // One member after the other, so that each page is charged before the next one is allowed.
            for id in one.map_or_else(|| known.waiting().collect(), |id| vec![id]) {
                let known = shard.rooms.by_name.get_mut(room);
                let fetches =
                    known.map(|it| it.advance((live, Some(id)), has_room, Ticket::let_in));
                for fetch in fetches.into_iter().flatten() {
                    progress |= self.fetch(shard, ctx, room, fetch);
                }
            }
        }
        shard.rooms.settled(room);
        waits.get()
    }

    /// Fetches messages that a member has missed. Returns whether they have arrived already.
    fn fetch(&self, shard: &mut Shard, ctx: &Context<'_>, room: &RoomName, fetch: Fetch) -> bool {
        let key = StreamKey::Room(room.clone());
        let known = shard.rooms.by_name.get(room);
        let Some(session) = known.and_then(|it| it.member(fetch.session)).cloned() else {
            return false;
        };
        let Some(owner) = ctx.owner_elsewhere(ctx.partition(&key)) else {
            let page = shard
                .streams
                .history(ctx, &key, fetch.from, PAGE_BYTES)
                .ok();
            return self.take_page(shard, room, (&session, &fetch), page);
        };
        let question = Question::History {
            key: key.clone(),
            at: fetch.from.position(),
            latest: 0,
        };
        let estimate = self.begin_fetch(&session, &fetch);
        let (name, waiting) = (room.clone(), Arc::clone(&session));
        let origin = Origin::then(move |router, _, answer| {
            let mut page = match answer {
                Answer::History(history) => Some(*history),
                _ => None,
            };
            router.end_fetch(&waiting, &fetch, estimate);
            // Many pages may be under way. Those that find the outbox full are fetched again.
            if let Some(unused) = page.take_if(|_| waiting.is_lagging()) {
                router.charge_page(&waiting, &fetch, work::of_history(&unused), false);
            }
            let has_page = page.is_some();
            router.with_shard(&key, |shard, ctx, _| {
                // A failed fetch is repeated on the next tick.
                if router.take_page(shard, &name, (&waiting, &fetch), page) {
                    router.settle_room(shard, ctx, &name, Some(fetch.session));
                }
            });
            if has_page {
                // The estimate is free again: for this session's other rooms, and for other sessions.
                router.feed_rooms(&waiting);
                router.feed_waiting_sessions(2);
            }
        });
        if (self.push_to(&owner.id, Request::Ask(question), Some(origin))).is_err() {
            self.end_fetch(&session, &fetch, estimate);
            self.take_page(shard, room, (&session, &fetch), None);
        }
        false
    }

    /// Handles the answer to a fetch; `page` is `None` if the fetch has failed. Returns whether there is a page.
    fn take_page(
        &self,
        shard: &mut Shard,
        room: &RoomName,
        (waiting, fetch): (&Session, &Fetch),
        page: Option<StreamHistory>,
    ) -> bool {
        let key = StreamKey::Room(room.clone());
        let is_there = page.is_some();
        let live = shard.directory.live_position(&key);
        let known = shard.rooms.by_name.get_mut(room);
        let taken = known.and_then(|it| it.fetched(fetch, page.as_ref(), live, Ticket::let_in));
        let cost = page.as_ref().map_or(0, work::of_history);
        self.charge_page(waiting, fetch, cost, taken.is_some());
        let (Some((session, gap)), Some(page)) = (taken, page) else {
            return is_there;
        };
        if gap {
            self.tell_gap(room, [&session]);
        }
        let epoch = page.upto.epoch;
        for (offset, message) in page.messages {
            if !session.is_muted(&key, message.from(), message.id()) {
                let reply = told(&key, &message, Some(Position { epoch, offset }));
                let taken = session.push_paced(&reply.frame());
                (self.counters).handed(u64::from(taken), 1, message.body_len());
            }
        }
        true
    }

    /// Tells all live members of a room that messages may be missing.
    pub(super) fn room_has_gap(&self, rooms: &LocalRooms, key: &StreamKey) {
        let StreamKey::Room(name) = key else { return };
        let members = rooms.by_name.get(name).into_iter().flat_map(Room::live);
        self.tell_gap(name, members.map(|(session, _)| session));
    }

    fn tell_gap<'a>(&self, room: &RoomName, members: impl IntoIterator<Item = &'a Arc<Session>>) {
        let error = Reply::RoomError {
            room,
            code: ErrorCode::Unknown,
            message: &format!("messages of the room {room} may be missing"),
        };
        let frame = error.frame();
        for session in members {
            session.pass_on(&frame);
        }
        self.counters.room_gaps.add();
        if let Some(count) = locked(&self.gap_warnings).allow() {
            tracing::warn!(node = %self.me, room = %Shown::new(room.as_str()), count,
                "members of a room may have missed messages");
        }
    }

    /// Retries what has failed, gives up late joins, and announces users who have not come back in time.
    pub(super) fn tick_rooms(&self, shard: &mut Shard, ctx: &Context<'_>) {
        self.send_reports(shard, ctx);
        let now = self.clock.now();
        for room in std::mem::take(&mut shard.rooms.restless) {
            let known = shard.rooms.by_name.get(&room);
            let late = known.map(|known| known.late(|ticket| ticket.give_up(now)));
            for session in late.into_iter().flatten() {
                let who = (&*session, Standing::Gone);
                self.remove_member_in(shard, ctx, who, &room);
            }
            self.settle_room(shard, ctx, &room, None);
        }
        let left = shard.rosters.expire(ctx.now);
        self.announce(shard, ctx, left);
    }

    /// Applies a new view to the rooms and presence subscriptions of a shard.
    pub(super) fn rooms_on_view(&self, shard: &mut Shard, ctx: &Context<'_>, topology: &Topology) {
        let is_alive = |node: &NodeId| *node == self.me || topology.link(node).is_some();
        shard.rosters.retain_nodes(ctx.now, is_alive);
        let rooms: Vec<RoomName> = shard.rooms.by_name.keys().cloned().collect();
        for room in rooms {
            shard.rooms.set_holders(&room, self.holders(ctx, &room));
        }
        self.send_reports(shard, ctx);
        (shard.watchers).retain(|(key, node)| is_alive(node) && ctx.is_mine(key));
        (shard.watches).ask_again(|key, owner| owner != Some(&topology.owner(key.as_str())));
    }

    /// Returns the state of each room that has members here or for which this node is a holder.
    pub fn room_reports(&self) -> BTreeMap<RoomName, RoomReport> {
        let mut reports: BTreeMap<RoomName, RoomReport> = BTreeMap::new();
        for shard in &self.shards {
            let shard = locked(shard);
            for (name, room) in &shard.rooms.by_name {
                let report = reports.entry(name.clone()).or_default();
                report.members = room.sessions().collect();
                report.restless = !room.is_settled();
            }
            for (name, roster) in shard.rosters.all() {
                reports.entry(name.clone()).or_default().roster = roster;
            }
        }
        reports
    }
}

/// Counts the rooms and presence subscriptions of the user's other sessions. `shard` is that of the user.
pub(super) fn other_subscriptions(shard: &Shard, session: &Session) -> Subscriptions {
    let readers = shard.directory.readers(&session.inbox).iter();
    let others = readers.filter(|reader| reader.id != session.id());
    let mut sum = Subscriptions::default();
    for other in others.filter_map(|reader| reader.session.as_ref()) {
        let Subscriptions { rooms, watched } = other.subscriptions();
        sum.rooms += rooms;
        sum.watched += watched;
    }
    sum
}

/// Handles the outcome of a report. The owner has to confirm that it is the owner; a replica only needs the report.
fn reported(
    shard: &mut Shard,
    by: &NodeId,
    room: &RoomName,
    who: Option<&(SessionId, UserId)>,
    outcome: Outcome,
) {
    let known = shard.rooms.by_name.get_mut(room);
    match (outcome, known.filter(|it| it.holders.first() == Some(by))) {
        (Outcome::Done, Some(known)) => known.told(who.map(|(_, user)| user)),
        (Outcome::Done | Outcome::NotOwner, None) => {}
        _ => shard.rooms.outdate(room, by),
    }
}

#[cfg(test)]
mod tests;
