//! Sessions of this node join and leave rooms.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::vec;

use tokio::sync::oneshot;

use super::member_updates::no_member;
use super::memberships::MemberStatus;
use super::session::Session;
use super::state::Router;
use super::state::join::{JoinAnswer, JoinRequest, JoinTicket, Joining, Outcomes};
use super::state::shard::{LISTENERS, LocalRoom, Shard, other_subscriptions};
use super::state::topology::Topology;
use crate::error::{ErrorCode, Refusal};
use crate::id::{NodeId, RoomName, SessionId, StreamKey, UserId};
use crate::link::{ClientReport, MemberReport, Standing};
use crate::partition::Context;
use crate::protocol::presence::{ClientChanges, ClientEntry, Clients, LIST_BYTES_MAX};
use crate::protocol::{Join, JoinRoom, Reply, RequestId};
use crate::store::Resume;
use crate::util::lock::locked;

/// What a node knows of a room, for the checks of tests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoomReport {
    /// Sessions of this node that have joined or are joining.
    pub members: Vec<SessionId>,
    /// Reports or fetches are still pending.
    pub restless: bool,
    /// Users in the room with their nodes, if this node is a holder. A user without a node may come back.
    pub roster: Vec<(UserId, Vec<NodeId>)>,
    /// The clients in that roster.
    pub clients: Clients,
}

impl Router {
    /// Starts a `join` of a client, whose answer has an error for each refused room. The caller joins the others with
    /// [`Self::join_next`]. Returns `None` if the session would be in too many rooms; the client has been told.
    pub fn begin_join(&self, session: &Arc<Session>, join: Join<'_>) -> Option<Joining> {
        self.begin_join_of(session, join, false)
    }

    /// Like [`Self::begin_join`]. `is_claimed` if these are the rooms of the connection's token; see [`JoinAnswer::Client`].
    pub(crate) fn begin_join_of(
        &self,
        session: &Arc<Session>,
        join: Join<'_>,
        is_claimed: bool,
    ) -> Option<Joining> {
        let answer = JoinAnswer::Client {
            is_claimed,
            id: Box::from(&*join.id),
            single: join.single,
            expires_at: join.expires_at,
            token_data: join.token_data,
        };
        let joining = self.enter_all(session, join.rooms, answer);
        let id = RequestId::new(&join.id);
        let too_many = |refusal| session.send_reply(Reply::OverLimit { id, refusal });
        joining.map_err(too_many).ok()
    }

    /// Like [`Self::begin_join`], for the program and one room. The receiver gets the outcome; the client is not told.
    pub(crate) fn begin_join_for_handler(
        &self,
        session: &Arc<Session>,
        room: &RoomName,
    ) -> Result<(Joining, oneshot::Receiver<Result<(), ErrorCode>>), ErrorCode> {
        let rooms = vec![JoinRoom::new(room.clone(), None)];
        let (answer, joined) = oneshot::channel();
        let joining = self.enter_all(session, rooms, JoinAnswer::Program(answer));
        Ok((joining.map_err(|refusal| refusal.code)?, joined))
    }

    /// Adds all rooms that are not refused to the session, or none if the session or its user would be in too many.
    /// Conversations do not count in that, and are added in any case.
    pub(super) fn enter_all(
        &self,
        session: &Arc<Session>,
        mut joins: Vec<JoinRoom>,
        answer: JoinAnswer,
    ) -> Result<Joining, Refusal> {
        let is_counted = |join: &JoinRoom| join.refused.is_none() && !join.is_conversation;
        let counted = joins.iter().filter(|join| is_counted(join));
        let counted: Vec<_> = counted.map(|join| join.room.clone()).collect();
        if let Err(refusal) = self.enter(session, &counted) {
            self.counters.rooms_over_limit.add();
            if !joins.iter().any(|join| join.is_conversation) {
                return Err(refusal);
            }
            for join in joins.iter_mut().filter(|join| is_counted(join)) {
                join.refused = Some(refusal.clone());
            }
        }
        for join in joins
            .iter()
            .filter(|it| it.is_conversation && it.refused.is_none())
        {
            session.enter_conversation(&join.room);
        }
        Ok(self.join_request(Arc::clone(session), joins, answer))
    }

    /// Begins the `join` of rooms that the session has entered, or that are refused.
    pub(super) fn join_request(
        &self,
        session: Arc<Session>,
        joins: Vec<JoinRoom>,
        answer: JoinAnswer,
    ) -> Joining {
        let rooms = joins.iter().map(|join| join.room.clone()).collect();
        let by_room = joins.iter().map(|join| join.refused.clone().map(Err));
        let by_room = by_room.collect();
        let joins = joins.into_iter().enumerate();
        let joins: Vec<_> = joins.filter(|(_, join)| join.refused.is_none()).collect();
        let request = JoinRequest {
            session,
            rooms,
            deadline: self.deadline(),
            outcomes: Mutex::new(Outcomes {
                by_room,
                left: joins.len(),
                answer: Some(answer),
                missed: Vec::new(),
                own_joins: Vec::new(),
            }),
        };
        // All rooms may be refused.
        request.answer_if_done(&mut locked(&request.outcomes));
        Joining {
            request: Arc::new(request),
            rooms: joins.into_iter(),
        }
    }

    /// Adds the names of rooms to a session: all, or none if the session or its user would be in too many.
    pub(super) fn enter(&self, session: &Session, rooms: &[RoomName]) -> Result<(), Refusal> {
        let of_session = self.config.node.room.per_session_max;
        self.subscribe_anonymous(
            session,
            rooms.iter().filter(|it| !session.is_in(it)).count(),
        )?;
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

    /// Joins the next room, and returns whether there was one. If the caller stops early, the client gets no answer.
    pub fn join_next(&self, joining: &mut Joining) -> bool {
        let Some((
            index,
            JoinRoom {
                room,
                since,
                presence,
                ..
            },
        )) = joining.rooms.next()
        else {
            return false;
        };
        let session = &joining.request.session;
        let request = Arc::clone(&joining.request);
        let ticket = |mut before: Option<JoinTicket>| {
            let earlier = before.as_mut().map(|it| std::mem::take(&mut it.earlier));
            let mut earlier = earlier.unwrap_or_default();
            earlier.extend(before);
            JoinTicket {
                request,
                index,
                earlier,
            }
        };
        let key = StreamKey::Room(room.clone());
        let profile = self.profile(session, &room, presence);
        self.with_shard(&key, |shard, ctx, _| {
            // The session may have left meanwhile. Its own list of rooms is authoritative.
            if !session.is_in(&room) {
                return drop(ticket(None));
            }
            // The same holds for a membership that has ended since the `join` was allowed.
            if session.has_joined_as_member(&room)
                && session.member_status(&room) == MemberStatus::NoMember
            {
                session.leave(&room);
                self.remove_listener_in(shard, ctx, (session, Standing::Left), &room);
                return ticket(None).refuse(no_member(&room));
            }
            let (id, user) = (session.id(), session.user());
            self.flush_member(&mut shard.rooms, &key, id);
            if let Some(known) = shard.rooms.by_name.get_mut(&room) {
                known.pause(id, shard.directory.position(&key));
            }
            let known = shard.rooms.by_name.get(&room);
            let has_holders = known.is_some_and(|it| !it.holders.is_empty());
            let (is_first, is_new) = (
                known.is_none(),
                known.is_none_or(|it| it.profile(id).is_none()),
            );
            session.set_room_info(&room, profile.room_info.clone());
            if is_new && profile.follows && self.is_announced(&room, &profile) {
                let profile = profile.clone();
                let client = ClientEntry {
                    profile,
                    ..session.entry()
                };
                let own_join = ClientChanges::one(key.clone(), true, client);
                locked(&joining.request.outcomes)
                    .own_joins
                    .push((index, own_join));
            }
            (shard.rooms).join(&room, (id, Arc::clone(session), user), since, ticket);
            let report = shard.rooms.by_name.get_mut(&room).and_then(|known| {
                let is_changed = known.set_profile(id, profile);
                known.report_of(id).filter(|_| is_new || is_changed)
            });
            if is_first {
                self.open_room(shard, ctx, &room);
            }
            if !has_holders {
                shard.rooms.set_holders(&room, self.holders(ctx, &room));
                self.send_reports(shard, ctx);
            } else if let Some(listener) = report {
                self.report_listener(shard, ctx, &room, (id, &listener));
            }
            // Settle only this session: the others wait for something else, and there may be many.
            self.settle_room(shard, ctx, &room, Some(id));
        });
        true
    }

    /// Subscribes this node to a room that has got its first listener.
    pub(super) fn open_room(&self, shard: &mut Shard, ctx: &Context<'_>, room: &RoomName) {
        let key = StreamKey::Room(room.clone());
        let (reader, resume) = ((LISTENERS, self.clock.unix_ms()), Some(Resume::Now));
        shard.directory.open(&key, reader, None, resume);
        self.register(shard, ctx, &key, LISTENERS);
    }

    /// Removes a session from a room, and returns whether it was there. The client is not told.
    pub(crate) fn leave(&self, session: &Session, room: &RoomName) -> bool {
        let was_there = session.leave(room);
        if was_there {
            self.remove_listener(session, room, Standing::Left);
        }
        was_there
    }

    /// Removes a session from a room at its client's request.
    pub fn leave_room(&self, session: &Arc<Session>, id: &str, room: &RoomName) {
        self.leave(session, room);
        session.send_reply(Reply::Left { id: id.into() });
    }

    /// Removes an ended session from all rooms and presence subscriptions.
    pub(super) fn leave_all(&self, session: &Session) {
        let (rooms, memberships, watched) = session.take_rooms();
        for room in memberships.keys() {
            self.remove_member_listener(session, room);
        }
        for room in rooms {
            self.remove_listener(session, &room, Standing::Gone);
        }
        for key in watched {
            self.unwatch(session, &key);
        }
    }

    /// Does the part of [`Self::leave_all`] for one room ahead of time. The session's outbox is closed.
    pub(crate) fn vacate(&self, session: &Session, room: &RoomName) {
        self.remove_member_listener(session, room);
        if session.leave(room) {
            self.remove_listener(session, room, Standing::Gone);
        }
    }

    /// Ends the listener that an ending session has in a room as that of a member, if it has one.
    fn remove_member_listener(&self, session: &Session, room: &RoomName) {
        let mut shard = self.shard(&StreamKey::Room(room.clone()));
        if let Some(known) = shard.rooms.by_name.get_mut(room)
            && known.remove_member(session.id())
        {
            self.member_listeners.remove(session);
        }
        self.close_if_empty(&mut shard, room);
        let attachment = session.detach(room);
        // Its gates must not open under a lock.
        drop(shard);
        drop(attachment);
    }

    /// Removes a session from a room that it has left, or because it has ended.
    pub(crate) fn remove_listener(&self, session: &Session, room: &RoomName, standing: Standing) {
        self.with_shard(&StreamKey::Room(room.clone()), |shard, ctx, _| {
            // The session may have joined again meanwhile.
            if !session.is_in(room) {
                self.remove_listener_in(shard, ctx, (session, standing), room);
            }
        });
    }

    /// Ends a subscription. The session of a member goes on listening.
    pub(super) fn remove_listener_in(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        (session, standing): (&Session, Standing),
        room: &RoomName,
    ) {
        if shard.rooms.leave(room, session.id()).is_some() {
            let known = shard.rooms.by_name.get(room);
            let listener = MemberReport {
                user: session.user().clone(),
                standing: (known.and_then(|it| it.standing(session.user()))).unwrap_or(standing),
                client: ClientReport {
                    session: session.id(),
                    standing,
                    profile: None,
                    infos_follow: false,
                },
            };
            self.report_listener(shard, ctx, room, (session.id(), &listener));
        }
        shard.rooms.settled(room);
        self.close_if_empty(shard, room);
    }

    /// Ends this node's subscription to a room, if that has no listeners left.
    pub(super) fn close_if_empty(&self, shard: &mut Shard, room: &RoomName) {
        if shard
            .rooms
            .by_name
            .get(room)
            .is_some_and(LocalRoom::is_empty)
        {
            let key = StreamKey::Room(room.clone());
            // The senders of queued messages still need their receipts.
            self.fan_out(&mut shard.rooms, &key);
            shard.rooms.by_name.swap_remove(room);
            self.close_reader(shard, &key, LISTENERS);
        }
    }

    /// Retries what has failed, gives up late joins, and announces users who have not come back in time.
    pub(super) fn tick_rooms(&self, shard: &mut Shard, ctx: &Context<'_>) {
        self.send_reports(shard, ctx);
        let now = self.clock.now();
        for room in std::mem::take(&mut shard.rooms.restless) {
            let readers = shard.directory.readers(&StreamKey::Room(room.clone()));
            let is_waiting = readers.iter().any(|reader| reader.is_waiting);
            let known = shard.rooms.by_name.get(&room);
            let give_up =
                |ticket: &JoinTicket, needs_past| ticket.give_up(now, is_waiting && needs_past);
            let late = known.map(|known| known.late(give_up));
            for session in late.into_iter().flatten() {
                let who = (&*session, Standing::Gone);
                self.remove_listener_in(shard, ctx, who, &room);
            }
            // The other listeners of a room that waits are settled by the next answer to its registration.
            if !is_waiting {
                self.settle_room(shard, ctx, &room, None);
            } else if (shard.rooms.by_name.get_mut(&room))
                .is_some_and(|known| known.let_in_without_past(JoinTicket::let_in))
            {
                shard.rooms.settled(&room);
            }
        }
        shard.repeats.expire(ctx.now);
        self.announce_gaps(shard, ctx.now);
        let left = shard.rosters.expire(ctx.now);
        self.announce(shard, ctx, left);
    }

    /// Applies a new view to the rooms and presence subscriptions of a shard.
    pub(super) fn rooms_on_view(&self, shard: &mut Shard, ctx: &Context<'_>, topology: &Topology) {
        let is_alive = |node: &NodeId| *node == self.me || topology.link(node).is_some();
        let lost = shard.rosters.retain_nodes(ctx.now, |node, generation| {
            let link = topology.link(node);
            *node == self.me || link.is_some_and(|link| link.member.generation <= generation)
        });
        // A node that has started again may be the owner, but it knows nothing of its former clients.
        self.announce_clients(shard, &lost.changes, |room| {
            let mut holders = ctx.holders(room.as_str()).map(|member| &member.id);
            holders.find(|node| !lost.nodes.contains(*node)) == Some(&self.me)
        });
        let reported = shard
            .rooms
            .by_name
            .iter()
            .filter(|(_, it)| !it.holders.is_empty());
        let rooms: Vec<RoomName> = reported.map(|(room, _)| room.clone()).collect();
        for room in rooms {
            shard.rooms.set_holders(&room, self.holders(ctx, &room));
        }
        self.send_reports(shard, ctx);
        (shard.watchers).retain(|(key, node)| is_alive(node) && ctx.is_mine(key));
        (shard.watches).ask_again(|key, owner| owner != Some(&topology.owner(key.as_str())));
    }

    /// Returns the state of each room that has listeners here or for which this node is a holder.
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
                let report = reports.entry(name.clone()).or_default();
                report.roster = roster;
                report.clients = shard.rosters.clients(name, LIST_BYTES_MAX);
            }
        }
        reports
    }
}
