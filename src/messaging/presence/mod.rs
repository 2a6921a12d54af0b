//! Presence: who is online and who is in a room, and the sessions that are told of changes.
//!
//! Ringpost's own protocol shows the *users* in a room. Centrifugo's shows the sessions, which it calls *clients*; see
//! [`ringpost_protocol::client::presence`]. A session that wants to hear of each client is a *follower*.
//!
//! | file | on which node | subject |
//! | --- | --- | --- |
//! | `clients` | that of the session | the sessions in each room, and the reports about them |
//! | `roster` | the owner of a room and its replicas, the *holders* | the sessions in the room on all nodes |
//! | `quotas` | the owner of a room | bounds the joins and leaves that it announces |
//! | `repeats` | that of the follower | drops a change that two owners have announced |
//! | `mirrors` | that of the session | recovers the joins and leaves of users that the node has missed |
//! | `watch` | that of the session | subscriptions to the presence of a user or room |
//! | `queries` | any | questions of clients and backends, which may need several nodes |
//!
//! Joins and leaves are sent at most once. Followers that miss some, because there are too many or the link is busy, are told
//! of the gap.

mod clients;
mod mirrors;
mod queries;
mod quotas;
mod repeats;
mod roster;
#[cfg(test)]
mod tests;
mod watch;

use std::sync::Arc;

pub use self::clients::Confirmed;
use self::clients::{LocalClients, Report, ReportId};
use self::mirrors::Mirrors;
pub use self::queries::Query;
pub use self::queries::{Queries, QueryAwaited};
use ringpost_base::config::RoomConfig;
use ringpost_base::error::Outcome;
use ringpost_base::id::{NodeId, RoomName, SessionId, StreamKey, UserId};
use ringpost_base::util::map::Set;
use ringpost_protocol::api::query::ROOM_USERS_MAX;
use ringpost_protocol::client::presence::{
    ClientChanges, ClientEntry, Clients, JoinPresence, Profile, ProfileFields,
};
use ringpost_protocol::client::room::RosterPage;
use ringpost_protocol::client::{Event, Shared};
use ringpost_protocol::link::{
    Answer, Contents, Envelope, Extent, MemberReport, PeerId, PresenceState, Question, Request,
};

use self::quotas::Quotas;
use self::repeats::Repeats;
use self::roster::{Change, Rosters, Who};
use self::watch::Watches;
use crate::subsystem::{Context, Effects, PeerRequest, Response, SessionHandle};

/// Maximum number of clients in one event. Those of a dead node leave together, and should not each wake every follower.
const LEAVES_MAX: usize = 32;

/// What the owner of a stream knows of its readers.
pub trait Readership {
    /// Returns whether a user has a session on any node.
    fn is_online(&self, inbox: &StreamKey) -> bool;

    /// Returns the other nodes that have listeners of a room.
    fn other_nodes(&self, room: &StreamKey) -> Vec<NodeId>;
}

/// The presence of the users and rooms of one shard.
#[derive(Debug)]
pub struct Presence<S> {
    clients: LocalClients<Arc<S>>,
    mirrors: Mirrors,
    repeats: Repeats,
    watches: Watches<Arc<S>>,
    rosters: Rosters,
    quotas: Quotas,
    /// The nodes with presence subscriptions to keys that this node owns.
    watchers: Set<(StreamKey, NodeId)>,
    effects: Effects<Effect>,
}

/// What presence wants from others.
#[derive(Debug)]
pub enum Effect {
    Request(PeerRequest<Awaited>),
    /// Send a join or a leave to another node if its link has room, and else call [`Presence::not_announced`]. Half of the
    /// link's queue stays free for registrations and deliveries, which matter more during a failover.
    Announce(NodeId, Request),
    /// The owner of a room knows these sessions now, so their `join` may be answered.
    Confirmed(RoomName, Confirmed),
    /// Tell the sessions that have joined a room that another user has joined it, or has left.
    UserChanged {
        room: RoomName,
        user: UserId,
        joined: bool,
    },
    /// Send a notice to the sessions of a user.
    Notice(Envelope),
}

/// A request of presence without a response yet.
#[derive(Debug)]
pub enum Awaited {
    Report(Box<ReportId>),
    /// This node's subscription to the presence of a user or room.
    Watch(StreamKey),
    /// The roster for the mirror of a room.
    Roster(RoomName),
}

impl<S> Default for Presence<S> {
    fn default() -> Self {
        Self {
            clients: LocalClients::default(),
            mirrors: Mirrors::default(),
            repeats: Repeats::default(),
            watches: Watches::default(),
            rosters: Rosters::default(),
            quotas: Quotas::default(),
            watchers: Set::default(),
            effects: Effects::default(),
        }
    }
}

impl<S: SessionHandle> Presence<S> {
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop()
    }

    pub fn resume(&mut self, ctx: &Context<'_>, awaited: Awaited, response: &Response) {
        match awaited {
            Awaited::Report(report) => {
                let room = report.room.clone();
                let (confirmed, next) = self.clients.answered(*report, response.outcome);
                // A full report follows each new connection and each change of owner.
                if confirmed == Some(Confirmed::All) {
                    self.mirrors.doubt(ctx.now, &room);
                }
                self.effects
                    .extend(confirmed.map(|who| Effect::Confirmed(room, who)));
                self.send_reports(ctx, next);
            }
            Awaited::Watch(key) => {
                let count = match response.answer {
                    Answer::Count(count) => Some(count),
                    _ => None,
                };
                let sessions = self.watches.answered(ctx.now, &key, count);
                tell_count(&key, count.unwrap_or_default(), &sessions);
                if let (StreamKey::Room(room), Some(_)) = (&key, count) {
                    self.mirrors.doubt(ctx.now, room);
                }
            }
            Awaited::Roster(room) => self.announce_missed(ctx, &room, &response.answer),
        }
    }

    /// Tells this node's sessions how the owner's roster differs from what they know.
    fn announce_missed(&mut self, ctx: &Context<'_>, room: &RoomName, answer: &Answer) {
        let roster = match answer {
            Answer::Roster(roster) => Some(roster),
            _ => None,
        };
        let missed = self.mirrors.reconcile(ctx.now, room, roster);
        let Some(roster) = roster.filter(|_| !missed.is_empty()) else {
            return;
        };
        let key = StreamKey::Room(room.clone());
        // The subscription keeps its own count current, which may be newer than the roster.
        let count = self.watches.count(&key).unwrap_or(roster.count);
        for change in &missed {
            self.take_presence(ctx, &key, count, Some(change));
        }
        self.tell_followers_of_gap(room);
    }

    fn close_unused_mirror(&mut self, room: &RoomName) {
        let key = StreamKey::Room(room.clone());
        if !self.clients.is_occupied(room) && self.watches.watchers(&key).next().is_none() {
            self.mirrors.close(room);
        }
    }

    /// Returns true if the next ticks have nothing urgent to do.
    pub fn is_idle(&self) -> bool {
        self.mirrors.is_idle()
    }

    /// Repeats failed requests, and announces who has not come back in time. `users` may have come or gone since the last
    /// tick.
    pub fn tick(&mut self, ctx: &Context<'_>, readers: &impl Readership, users: Set<StreamKey>) {
        let reports = self.clients.take_full_reports();
        self.send_reports(ctx, reports);
        self.repeats.expire(ctx.now);
        for (room, node) in self.quotas.tick(ctx.now) {
            let gap = ClientChanges::gap(StreamKey::Room(room));
            self.send_client_changes(ctx, &node, Shared::new(gap));
        }
        let left = self.rosters.expire(ctx.now);
        self.announce(ctx, readers, left);

        let rooms = std::mem::take(&mut self.rosters.recounted).into_iter();
        if !(self.watches.is_empty() && self.watchers.is_empty()) {
            for key in users.into_iter().chain(rooms.map(StreamKey::Room)) {
                self.report_presence(ctx, readers, &key, None);
            }
        }
        for room in self.mirrors.take_due(ctx.now) {
            let owner = ctx.owner_of(&StreamKey::Room(room.clone()));
            if !ctx.links.is_connected(owner) {
                self.mirrors.reconcile(ctx.now, &room, None);
                continue;
            }
            let request = Request::Ask(Question::AnnouncedUsers(room.clone()));
            let request = PeerRequest::new(ctx, owner, request, Some(Awaited::Roster(room)));
            self.effects.push(Effect::Request(request));
        }
        for key in self.watches.due(ctx.now) {
            self.ask_owner(ctx, &key);
        }
    }

    /// Follows a change of the members or of the owners.
    pub fn follow_cluster(&mut self, ctx: &Context<'_>) {
        let lost = self.rosters.retain_nodes(ctx.now, |node, generation| {
            node == ctx.me()
                || ctx
                    .peer(node)
                    .is_some_and(|peer| peer.generation <= generation)
        });
        // A node that has started again may be the owner, but it knows nothing of its former clients.
        self.announce_clients(ctx, &lost.changes, |room| {
            let mut holders = ctx.holders(room.as_str()).map(|member| &member.id);
            holders.find(|node| !lost.nodes.contains(*node)) == Some(ctx.me())
        });
        self.clients.update_holders(|room| holders(ctx, room));
        let reports = self.clients.take_full_reports();
        self.send_reports(ctx, reports);
        self.watchers
            .retain(|(key, node)| ctx.is_live(node) && ctx.is_mine(key));
        self.watches
            .ask_again(|key, owner| owner != Some(ctx.owner_of(key)));
    }

    /// Handles a new connection from a peer, which reports and subscribes to everything again.
    pub fn peer_starts_over(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        self.rosters.doubt(ctx.now, peer);
        // This also makes up for a lost request to end a subscription.
        self.watchers.retain(|(_, node)| node != peer);
    }

    /// Reports and subscribes to everything again at a peer, which may have forgotten it.
    pub fn start_over_at(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        self.clients.forgotten_by(peer);
        let reports = self.clients.take_full_reports();
        self.send_reports(ctx, reports);
        self.watches.ask_again(|_, owner| owner == Some(peer));
    }

    // ---- the sessions of this node in rooms -----------------------------------------------------

    /// Adds a session to a room, or gives it the profile of another `join`. [`Effect::Confirmed`] follows for a new one.
    ///
    /// Returns what a new follower has to be told of itself, after the answer to its `join`.
    pub fn join(
        &mut self,
        ctx: &Context<'_>,
        session: &Arc<S>,
        room: &RoomName,
        wishes: JoinPresence,
    ) -> Option<ClientChanges> {
        let is_pushed = || {
            let access = ctx.access.load();
            let options = access.rules.options_of(room.as_str());
            options.is_some_and(|options| options.push_join_leave)
        };
        let follows =
            session.needs().sees_clients && (wishes.asks || wishes.push.unwrap_or_else(is_pushed));
        if (follows || !session.needs().sees_clients) && rule_announces(ctx, room.as_str()) {
            self.mirrors.open(room);
        }
        let profile = Profile::from(ProfileFields {
            session_info: session.info(),
            room_info: wishes.room_info,
            is_hidden: wishes.is_hidden,
            announce: wishes.announce,
            follows,
        });
        let client = ClientEntry {
            user: session.user().clone(),
            session: session.id(),
            profile,
        };
        let is_new = self.clients.profile(room, session.id()).is_none();
        let own_join = (is_new && follows && is_announced(ctx, room, &client.profile))
            .then(|| ClientChanges::one(StreamKey::Room(room.clone()), true, client.clone()));
        let reports = self
            .clients
            .put(room, client, session, || holders(ctx, room));
        self.send_reports(ctx, reports);
        own_join
    }

    /// Changes the profile of a session, if it is in the room.
    pub fn change_profile(
        &mut self,
        ctx: &Context<'_>,
        session: &Arc<S>,
        room: &RoomName,
        change: impl FnOnce(&mut ProfileFields),
    ) {
        let Some(profile) = self.clients.profile(room, session.id()) else {
            return;
        };
        let mut fields = ProfileFields::clone(profile);
        change(&mut fields);
        let client = ClientEntry {
            user: session.user().clone(),
            session: session.id(),
            profile: fields.into(),
        };
        let reports = self
            .clients
            .put(room, client, session, || holders(ctx, room));
        self.send_reports(ctx, reports);
    }

    /// Removes a session from a room. `standing` says whether its user may come back.
    pub fn leave(
        &mut self,
        ctx: &Context<'_>,
        room: &RoomName,
        id: SessionId,
        standing: PresenceState,
    ) {
        let reports = self.clients.remove(room, id, standing);
        self.close_unused_mirror(room);
        self.send_reports(ctx, reports);
    }

    fn send_reports(&mut self, ctx: &Context<'_>, reports: impl IntoIterator<Item = Report>) {
        for Report {
            id,
            extent,
            members,
        } in reports
        {
            // A failure would repeat the full report on each tick. The next connection starts with one anyway.
            if !ctx.links.is_connected(&id.holder) {
                self.clients.abandon(&id);
                continue;
            }
            let (holder, room) = (id.holder.clone(), id.room.clone());
            let request = Request::Members {
                room,
                extent,
                members,
            };
            let awaited = Some(Awaited::Report(Box::new(id)));
            self.effects.push(Effect::Request(PeerRequest::new(
                ctx, &holder, request, awaited,
            )));
        }
    }

    /// Gives the changes that an owner has announced to the room's followers on this node.
    pub fn take_client_changes(
        &mut self,
        ctx: &Context<'_>,
        owner: &NodeId,
        mut changes: Shared<ClientChanges>,
    ) {
        let (stream, joined) = (changes.stream.clone(), changes.joined);
        let StreamKey::Room(room) = &stream else {
            return;
        };
        if changes.is_gap() {
            return self.tell_followers_of_gap(room);
        }
        let is_new =
            |client: &&ClientEntry| !self.repeats.is_repeat(owner, room, client.session, joined);
        let clients: Vec<_> = changes.clients.iter().filter(is_new).cloned().collect();
        // A client gets its own join with the answer to `join`.
        let except = match &clients[..] {
            [] => return,
            [only] => Some(only.session),
            _ => None,
        };
        if clients.len() < changes.clients.len() {
            let stream = stream.clone();
            changes = Shared::new(ClientChanges {
                stream,
                joined,
                clients,
            });
        }
        let followers = self.clients.followers(room);
        let others = followers.filter(|follower| except != Some(follower.id()));
        offer_to_all(others, Event::Clients(changes));
        ctx.counters.announcements.inc();
    }

    /// Tells the followers of a room on this node that they may have missed changes.
    pub fn tell_followers_of_gap(&self, room: &RoomName) {
        let gap = ClientChanges::gap(StreamKey::Room(room.clone()));
        offer_to_all(
            self.clients.followers(room),
            Event::Clients(Shared::new(gap)),
        );
    }

    /// Tells all sessions of a user that one of them has begun or ended, if a rule says so.
    pub fn announce_session(&mut self, ctx: &Context<'_>, client: ClientEntry, has_begun: bool) {
        if ctx
            .access
            .load()
            .rules
            .pushes_join_leave(client.user.as_str())
        {
            let inbox = StreamKey::from(&client.user);
            let changes = ClientChanges::one(inbox.clone(), has_begun, client);
            let notice = Envelope::new(inbox, Contents::Clients(Shared::new(changes)));
            self.effects.push(Effect::Notice(notice));
        }
    }

    // ---- the presence subscriptions of this node ------------------------------------------------

    /// Subscribes a session to the presence of a user or room, unless its own subscriptions lack that by now.
    pub fn watch(&mut self, ctx: &Context<'_>, session: &Arc<S>, key: &StreamKey) {
        if is_watching(&**session, key)
            && self
                .watches
                .add(ctx.now, key, session.id(), Arc::clone(session))
        {
            if let StreamKey::Room(room) = key {
                self.mirrors.open(room);
            }
            self.ask_owner(ctx, key);
        }
    }

    /// Ends a subscription, unless the session has subscribed again by now.
    pub fn unwatch(&mut self, ctx: &Context<'_>, session: &S, key: &StreamKey) {
        if !is_watching(session, key) && self.watches.remove(key, session.id()) {
            if let StreamKey::Room(room) = key {
                self.close_unused_mirror(room);
            }
            // If this request is lost, the owner sends changes that this node ignores.
            let request = Request::Watch {
                key: key.clone(),
                ends: true,
            };
            let request = PeerRequest::new(ctx, ctx.owner_of(key), request, None);
            self.effects.push(Effect::Request(request));
        }
    }

    fn ask_owner(&mut self, ctx: &Context<'_>, key: &StreamKey) {
        let owner = ctx.owner_of(key);
        self.watches.asking(key, owner.clone());
        let request = Request::Watch {
            key: key.clone(),
            ends: false,
        };
        let awaited = Some(Awaited::Watch(key.clone()));
        self.effects.push(Effect::Request(PeerRequest::new(
            ctx, owner, request, awaited,
        )));
    }

    /// Handles an owner's report that `count` users are present. `who` has joined the room (`true`) or has left it.
    pub fn take_presence(
        &mut self,
        ctx: &Context<'_>,
        key: &StreamKey,
        count: u64,
        who: Option<&(UserId, bool)>,
    ) {
        let sessions = self.watches.heard(ctx.now, key, count);
        let (StreamKey::Room(room), Some((user, joined))) = (key, who) else {
            return tell_count(key, count, &sessions);
        };
        self.mirrors.note(room, user, *joined);
        let change = Event::RoomChanged {
            room: room.clone(),
            count,
            who: who.cloned(),
        };
        offer_to_all(self.watches.watchers(key), change);
        if announces_users(ctx, key, count) {
            self.effects.push(Effect::UserChanged {
                room: room.clone(),
                user: user.clone(),
                joined: *joined,
            });
        }
    }

    // ---- the holders of rooms, and the owners of users ------------------------------------------

    /// Applies the report of a node about its sessions in a room. Returns `NotOwner` if another node has to announce them.
    pub fn take_report(
        &mut self,
        ctx: &Context<'_>,
        readers: &impl Readership,
        (peer, room): (&PeerId, &RoomName),
        report: (Extent, &[MemberReport]),
    ) -> Outcome {
        let key = StreamKey::Room(room.clone());
        let changes = self
            .rosters
            .update(ctx.now, (room, ctx.may_serve(&key)), peer, report);
        self.announce(ctx, readers, changes);
        if ctx.is_mine(&key) {
            Outcome::Done
        } else {
            Outcome::NotOwner
        }
    }

    /// Subscribes a node to a key that this node owns, and answers with its count. Or `ends` the subscription.
    pub fn take_watch(
        &mut self,
        ctx: &Context<'_>,
        readers: &impl Readership,
        (node, key): (&NodeId, &StreamKey),
        ends: bool,
    ) -> Response {
        let watcher = (key.clone(), node.clone());
        if ends {
            self.watchers.swap_remove(&watcher);
            return Outcome::Done.into();
        }
        if !ctx.may_serve(key) {
            return Outcome::NotOwner.into();
        }
        self.watchers.insert(watcher);
        Response::done(Answer::Count(self.present(readers, key)))
    }

    /// Handles an [`Effect::Announce`] for which the link had no room.
    pub fn not_announced(&mut self, ctx: &Context<'_>, node: &NodeId, request: &Request) {
        let Request::Clients(changes) = request else {
            return ctx.counters.announcements_skipped.inc();
        };
        ctx.counters
            .announcements_skipped
            .inc_by(changes.clients.len() as u64);
        // A node that is gone needs no further try.
        if let StreamKey::Room(room) = &changes.stream
            && (ctx.is_live(node) || !changes.is_gap())
        {
            self.quotas.add_gap(room, node);
        }
    }

    /// Returns the number of users in a room.
    pub fn user_count(&self, room: &RoomName) -> u64 {
        self.rosters.count(room)
    }

    /// Returns up to `max` users of a room whose ids sort behind `after`.
    pub fn users(&self, room: &RoomName, after: Option<&UserId>, max: u32) -> RosterPage {
        let max = usize::try_from(max.min(ROOM_USERS_MAX)).unwrap_or(usize::MAX);
        self.rosters.page(room, after, max)
    }

    /// See [`Rosters::announced`].
    pub fn announced_users(&self, room: &RoomName) -> RosterPage {
        self.rosters.announced(room)
    }

    /// Returns the numbers of a room's clients and their users, and as many clients as fit into `bytes_max` bytes.
    pub fn clients(&self, room: &RoomName, bytes_max: u32) -> Clients {
        self.rosters.clients(room, bytes_max)
    }

    /// Returns the rooms of which this node has a roster.
    pub fn held_rooms(&self) -> impl Iterator<Item = &RoomName> {
        self.rosters.rooms()
    }

    /// Returns these rooms with their users, and the nodes of each user's clients. A user without a node may have left.
    pub fn rosters(&self) -> impl Iterator<Item = (&RoomName, Vec<(UserId, Vec<NodeId>)>)> {
        self.rosters.all()
    }

    /// Returns the number of users in a room, or 1 for a user who is online.
    fn present(&self, readers: &impl Readership, key: &StreamKey) -> u64 {
        match key {
            StreamKey::Inbox(_) => u64::from(readers.is_online(key)),
            StreamKey::Room(room) => self.rosters.count(room),
        }
    }

    /// Announces the users and clients that have joined or left the rooms that this node owns.
    fn announce(&mut self, ctx: &Context<'_>, readers: &impl Readership, changes: Vec<Change>) {
        self.announce_clients(ctx, &changes, |room| ctx.is_mine(room));
        for Change { room, who, joined } in changes {
            if let Who::User(user) = who {
                self.report_presence(ctx, readers, &StreamKey::Room(room), Some(&(user, joined)));
            }
        }
    }

    /// Reports a changed presence to all subscribed nodes, if this node owns the key. If a user has joined or left a room, `who`
    /// names the user, and the nodes with listeners of the room are told, too.
    fn report_presence(
        &mut self,
        ctx: &Context<'_>,
        readers: &impl Readership,
        key: &StreamKey,
        who: Option<&(UserId, bool)>,
    ) {
        if !ctx.is_mine(key) {
            return;
        }
        let count = self.present(readers, key);
        self.take_presence(ctx, key, count, who);
        let mut listening = Vec::new();
        if who.is_some() && announces_users(ctx, key, count) {
            listening = readers.other_nodes(key);
        }
        for node in ctx.peers().map(|peer| &peer.id) {
            if listening.contains(node) || self.watchers.contains(&(key.clone(), node.clone())) {
                let request = Request::Presence {
                    key: key.clone(),
                    count,
                    who: who.cloned(),
                };
                self.effects.push(match who {
                    Some(_) => Effect::Announce(node.clone(), request),
                    None => Effect::Request(PeerRequest::new(ctx, node, request, None)),
                });
            }
        }
    }

    /// Sends the changes of clients to the followers of their rooms. `is_mine` says for which rooms that is this node's task.
    fn announce_clients(
        &mut self,
        ctx: &Context<'_>,
        changes: &[Change],
        is_mine: impl Fn(&StreamKey) -> bool,
    ) {
        // Each join is an event of its own, because the client that has joined does not get it.
        let runs =
            changes.chunk_by(|one, next| !one.joined && !next.joined && one.room == next.room);
        for run in runs.flat_map(|run| run.chunks(LEAVES_MAX)) {
            let Change { room, joined, .. } = &run[0];
            let followers = self.rosters.followers(room).to_vec();
            let stream = StreamKey::Room(room.clone());
            if followers.is_empty() || !is_mine(&stream) {
                continue;
            }
            let clients = run.iter().filter_map(|change| match &change.who {
                Who::Client(client) if is_announced(ctx, room, &client.profile) => {
                    Some(client.clone())
                }
                Who::Client(_) | Who::User(_) => None,
            });
            let clients: Vec<_> = clients.collect();
            let skip = |clients: usize| ctx.counters.announcements_skipped.inc_by(clients as u64);
            let follower_count: usize = followers.iter().map(|(_, count)| count).sum();
            if self.rosters.count(room).min(follower_count as u64) > RoomConfig::ANNOUNCED_USERS_MAX
            {
                skip(clients.len());
            } else if !clients.is_empty() {
                let is_allowed = self.quotas.spend(room, clients.len(), follower_count);
                let changes = Shared::new(ClientChanges {
                    stream,
                    joined: *joined,
                    clients,
                });
                for (node, _) in &followers {
                    if is_allowed {
                        self.send_client_changes(ctx, node, changes.clone());
                    } else {
                        skip(changes.clients.len());
                        self.quotas.add_gap(room, node);
                    }
                }
            }
        }
    }

    fn send_client_changes(
        &mut self,
        ctx: &Context<'_>,
        node: &NodeId,
        changes: Shared<ClientChanges>,
    ) {
        if node == ctx.me() {
            self.take_client_changes(ctx, node, changes);
        } else {
            let request = Request::Clients(changes);
            self.effects.push(Effect::Announce(node.clone(), request));
        }
    }
}

/// Returns the nodes that know the users of a room, the owner first.
fn holders(ctx: &Context<'_>, room: &RoomName) -> Vec<NodeId> {
    let holders = ctx.holders(room.as_str()).map(|member| member.id.clone());
    let holders: Vec<NodeId> = holders.collect();
    if holders.is_empty() {
        // A node that is not on a ring yet serves every room.
        return vec![ctx.me().clone()];
    }
    holders
}

/// Returns whether a session has this presence subscription. An ended session has none.
fn is_watching(session: &impl SessionHandle, key: &StreamKey) -> bool {
    session.subscriptions(|all| all.is_watching(key)) && !session.is_gone()
}

/// Returns whether followers are told when a client with this profile joins or leaves a room.
fn is_announced(ctx: &Context<'_>, room: &RoomName, profile: &Profile) -> bool {
    profile
        .announce
        .unwrap_or_else(|| rule_announces(ctx, room.as_str()))
}

/// Returns whether the sessions in a room with this number of users are told which users join and leave.
fn announces_users(ctx: &Context<'_>, room: &StreamKey, users: u64) -> bool {
    users <= RoomConfig::ANNOUNCED_USERS_MAX && rule_announces(ctx, room.as_str())
}

fn rule_announces(ctx: &Context<'_>, room: &str) -> bool {
    let access = ctx.access.load();
    let options = access.rules.options_of(room);
    options.and_then(|options| options.announce).unwrap_or(true)
}

fn tell_count<S: SessionHandle>(key: &StreamKey, count: u64, sessions: &[Arc<S>]) {
    let (online, who) = (count > 0, None);
    let change = match key.clone() {
        StreamKey::Inbox(user) => Event::UserChanged { user, online },
        StreamKey::Room(room) => Event::RoomChanged { room, count, who },
    };
    offer_to_all(sessions, change);
}

/// Queues an event for several sessions. Those that read too slowly miss it.
fn offer_to_all<'a, S: SessionHandle>(
    sessions: impl IntoIterator<Item = &'a Arc<S>>,
    event: Event,
) {
    let event = Shared::new(event);
    for session in sessions {
        session.offer_event(event.clone());
    }
}
