//! Presence: tracks who is online and who is in each room, and notifies sessions of changes.
//!
//! When a session joins a room:
//!
//! 1. The session's node *reports* it to the room's holders.
//! 2. Each holder adds it to the room's roster. The owner's response *confirms* the session, which
//!    lets its `join` complete.
//! 3. The owner *announces* the change to the nodes that have interested sessions.
//! 4. Those nodes notify their sessions.
//!
//! A leave takes the same path.
//!
//! # Terms
//!
//! - *Client:* one session in a room. Ringpost's native protocol exposes only the *users* in a
//!   room, while Centrifugo's exposes clients (see [`ringpost_protocol::client::presence`]).
//! - *Roster:* a room's users and clients across the whole cluster.
//! - *Holders:* the nodes that keep a room's roster, which are the owner and the next nodes on the
//!   ring.
//! - *Client watcher:* a session that is notified of every client that joins or leaves its room.
//! - *Presence watcher:* a session that has subscribed to the presence of a user or room. From the
//!   owner's point of view, it is that session's node.
//! - *Mirror:* a node's copy of a room's user list, as last announced to its sessions.
//! - *Gap:* a notice to client watchers that they may have missed changes.
//!
//! # Modules
//!
//! On the session's node:
//!
//! - `clients` tracks the local sessions in each room, and reports them to the holders.
//! - `watch` manages subscriptions to the presence of a user or room.
//! - `mirrors` recovers user joins and leaves that the node has missed.
//! - `dedupe` drops a change that was announced by two owners.
//!
//! On the holders, `roster` tracks each room's sessions across the cluster, and `quotas` limits how
//! many changes the owner announces. `queries` serves client and backend queries on any node.
//!
//! Joins and leaves are sent at most once. Client watchers that miss some, because of the quota or
//! a busy link, are notified of the gap.

mod clients;
mod dedupe;
mod mirrors;
mod queries;
mod quotas;
mod roster;
#[cfg(test)]
mod tests;
mod watch;

use std::sync::Arc;

pub use self::clients::Confirmed;
use self::clients::{LocalClients, Report, ReportId};
use self::mirrors::Mirrors;
pub use self::queries::{PendingQuery, Queries, Query};
use ringpost_base::id::NodeId;
use ringpost_base::util::map::Set;
use ringpost_common::config::RoomConfig;
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_common::rpc::SafeInteger;
use ringpost_protocol::api::query::ROOM_USERS_MAX;
use ringpost_protocol::client::presence::{
    ClientChanges, ClientEntry, Clients, JoinPresence, Profile, ProfileFields,
};
use ringpost_protocol::client::room::RosterPage;
use ringpost_protocol::client::{Event, Shared};
use ringpost_protocol::link::{
    Contents, Envelope, ListAnnouncedUsers, MemberReport, PeerId, PresenceState, ReportScope,
    Request, Watch,
};

use self::dedupe::Deduplicator;
use self::quotas::Quotas;
use self::roster::{Change, Rosters, Who};
use self::watch::Watches;
use crate::subsystem::{Context, Effects, PeerRequest, Response, SessionHandle};

/// Maximum number of clients per leave event. A dead node's clients all leave at once, and batching
/// avoids waking every client watcher for each of them.
const LEAVES_MAX: usize = 32;

/// The owner's view of a stream's readers.
pub trait Readership {
    /// Returns whether a user has a session on any node.
    fn is_online(&self, inbox: &StreamKey) -> bool;

    /// Returns the peers that have sessions listening to a room's messages.
    fn other_nodes(&self, room: &StreamKey) -> Vec<NodeId>;
}

/// Presence state for one shard's users and rooms.
#[derive(Debug)]
pub struct Presence<S> {
    clients: LocalClients<Arc<S>>,
    mirrors: Mirrors,
    dedupe: Deduplicator,
    watches: Watches<Arc<S>>,
    rosters: Rosters,
    quotas: Quotas,
    /// The nodes that watch the presence of users and rooms owned by this node.
    watchers: Set<(StreamKey, NodeId)>,
    effects: Effects<Effect>,
}

/// Actions for the router to perform on behalf of [`Presence`].
#[derive(Debug)]
pub enum Effect {
    Request(PeerRequest<Pending>),
    /// Send a join or leave to a peer if its link has capacity, and otherwise call
    /// [`Presence::announcement_skipped`]. Half of the link's queue is reserved for registrations
    /// and deliveries, which matter more during a failover.
    Announce(NodeId, Request),
    /// The room's owner now knows about these sessions, so their `join` can complete.
    Confirmed(RoomName, Confirmed),
    /// Notify a room's subscribers that another user has joined or left.
    UserChanged {
        room: RoomName,
        user: UserId,
        joined: bool,
    },
    /// Send a notice to a user's sessions.
    Notice(Envelope),
}

/// A request that is awaiting its response.
#[derive(Debug)]
pub enum Pending {
    Report(Box<ReportId>),
    /// This node's subscription to the presence of a user or room.
    Watch(StreamKey),
    /// A roster requested to refresh a room's mirror.
    Roster(RoomName),
}

impl<S> Default for Presence<S> {
    fn default() -> Self {
        Self {
            clients: LocalClients::default(),
            mirrors: Mirrors::default(),
            dedupe: Deduplicator::default(),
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

    pub fn resume(&mut self, ctx: &Context<'_>, pending: Pending, response: &Response) {
        match pending {
            Pending::Report(report) => {
                let room = report.room.clone();
                let (confirmed, next) = self.clients.handle_response(*report, response.outcome);
                // A full report follows every reconnect and ownership change, either of which can
                // lose announcements.
                if confirmed == Some(Confirmed::All) {
                    self.mirrors.schedule_reconcile(ctx.now, &room);
                }
                if let Some(who) = confirmed {
                    self.effects.push(Effect::Confirmed(room, who));
                }
                self.send_reports(ctx, next);
            }
            Pending::Watch(key) => {
                let count = response.reply::<Watch>().ok().map(|count| count.0);
                let sessions = self.watches.handle_response(ctx.now, &key, count);
                notify_count(&key, count.unwrap_or_default(), &sessions);
                if let (StreamKey::Room(room), Some(_)) = (&key, count) {
                    self.mirrors.schedule_reconcile(ctx.now, room);
                }
            }
            Pending::Roster(room) => {
                let roster = response.reply::<ListAnnouncedUsers>().ok();
                self.announce_missed(ctx, &room, roster.as_ref());
            }
        }
    }

    /// Compares the owner's roster with the mirror, and notifies local sessions of the joins and
    /// leaves that they missed.
    fn announce_missed(&mut self, ctx: &Context<'_>, room: &RoomName, roster: Option<&RosterPage>) {
        let missed = self.mirrors.reconcile(ctx.now, room, roster);
        let Some(roster) = roster.filter(|_| !missed.is_empty()) else {
            return;
        };
        let key = StreamKey::Room(room.clone());
        // Prefer the subscription's count, which is kept current and may be newer than the roster.
        let count = self.watches.count(&key).unwrap_or(roster.count);
        for change in &missed {
            self.handle_presence(ctx, &key, count, Some(change));
        }
        self.notify_client_watchers_of_gap(room);
    }

    fn close_unused_mirror(&mut self, room: &RoomName) {
        let key = StreamKey::Room(room.clone());
        if !self.clients.is_occupied(room) && self.watches.watchers(&key).next().is_none() {
            self.mirrors.close(room);
        }
    }

    /// Returns `true` if upcoming ticks have nothing urgent to do.
    pub fn is_idle(&self) -> bool {
        self.mirrors.is_idle()
    }

    /// Retries failed requests, and announces the users who did not reconnect in time. `users` may
    /// have come online or gone offline since the last tick.
    pub fn tick(&mut self, ctx: &Context<'_>, readers: &impl Readership, users: Set<StreamKey>) {
        let reports = self.clients.take_full_reports();
        self.send_reports(ctx, reports);
        self.dedupe.expire(ctx.now);
        // Send gap notices to the nodes whose client watchers have missed changes.
        for (room, node) in self.quotas.tick(ctx.now) {
            let gap = ClientChanges::gap(StreamKey::Room(room));
            self.send_client_changes(ctx, &node, Shared::new(gap));
        }
        let left = self.rosters.expire(ctx.now);
        self.announce(ctx, readers, left);

        // As an owner, send presence watchers the counts that may have changed.
        let rooms = std::mem::take(&mut self.rosters.recounted).into_iter();
        if !(self.watches.is_empty() && self.watchers.is_empty()) {
            for key in users.into_iter().chain(rooms.map(StreamKey::Room)) {
                self.report_presence(ctx, readers, &key, None);
            }
        }
        // Request the rosters of mirrors that are due for a check. If the owner is unreachable,
        // record a failure, which schedules a retry.
        for room in self.mirrors.take_due(ctx.now) {
            let owner = ctx.owner_of(&StreamKey::Room(room.clone()));
            if !ctx.links.is_connected(owner) {
                self.mirrors.reconcile(ctx.now, &room, None);
                continue;
            }
            let request = Request::call(ListAnnouncedUsers(room.clone()));
            let request = PeerRequest::new(ctx, owner, request, Some(Pending::Roster(room)));
            self.effects.push(Effect::Request(request));
        }
        for key in self.watches.take_due(ctx.now) {
            self.subscribe_at_owner(ctx, &key);
        }
    }

    /// Handles a change in cluster membership or partition ownership.
    pub fn follow_cluster(&mut self, ctx: &Context<'_>) {
        // Remove the clients of nodes that have left the cluster or restarted. A node's generation
        // increases when it restarts.
        let lost = self.rosters.retain_nodes(ctx.now, |node, generation| {
            node == ctx.me()
                || ctx
                    .peer(node)
                    .is_some_and(|peer| peer.generation <= generation)
        });
        // A restarted node may be the owner but has no record of its former clients, so the first
        // other holder announces their departure.
        self.announce_clients(ctx, &lost.changes, |room| {
            let mut holders = ctx.roster_nodes(room.as_str()).map(|member| &member.id);
            holders.find(|node| !lost.nodes.contains(*node)) == Some(ctx.me())
        });
        // Holders and owners may have changed, so redirect our reports and subscriptions.
        self.clients.update_holders(|room| holders(ctx, room));
        let reports = self.clients.take_full_reports();
        self.send_reports(ctx, reports);
        self.watchers
            .retain(|(key, node)| ctx.is_live(node) && ctx.is_mine(key));
        self.watches
            .resubscribe(|key, owner| owner != Some(ctx.owner_of(key)));
    }

    /// Handles a peer's reconnect, after which it resends all its reports and subscriptions.
    pub fn handle_peer_reconnect(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        self.rosters.mark_in_doubt(ctx.now, peer);
        // This also cleans up after any unsubscribe request that was lost.
        self.watchers.retain(|(_, node)| node != peer);
    }

    /// Resends all reports and subscriptions to `peer`, which may have lost them.
    pub fn resync_with(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        self.clients.resend_all_to(peer);
        let reports = self.clients.take_full_reports();
        self.send_reports(ctx, reports);
        self.watches.resubscribe(|_, owner| owner == Some(peer));
    }

    // ---- Local sessions in rooms ----------------------------------------------------------------

    /// Adds a session to a room, or updates its profile if it is rejoining. For a new session,
    /// [`Effect::Confirmed`] follows.
    ///
    /// Returns a new client watcher's own join event, which must be sent after the reply to its
    /// `join`.
    pub fn join(
        &mut self,
        ctx: &Context<'_>,
        session: &Arc<S>,
        room: &RoomName,
        requested: JoinPresence,
    ) -> Option<ClientChanges> {
        let is_pushed = || {
            let access = ctx.access.load();
            let options = access.rules.options_of(room.as_str());
            options.is_some_and(|options| options.push_join_leave)
        };
        // Only a session whose protocol exposes clients can be a client watcher. It becomes one if
        // it asks to, or if joins and leaves are pushed to it (by default, per the room's rule).
        let follows = session.needs().sees_clients
            && (requested.wants_join_leave || requested.push.unwrap_or_else(is_pushed));
        // Keep a mirror if the session will be notified of joins and leaves, either as a client
        // watcher or through the native protocol.
        if (follows || !session.needs().sees_clients) && rule_announces(ctx, room.as_str()) {
            self.mirrors.open(room);
        }
        let profile = Profile::from(ProfileFields {
            session_info: session.info(),
            room_info: requested.room_info,
            is_hidden: requested.is_hidden,
            announce: requested.announce,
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

    /// Updates a session's profile, if the session is in the room.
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

    /// Removes a session from a room. The [`PresenceState`] indicates whether its user may
    /// reconnect.
    pub fn leave(
        &mut self,
        ctx: &Context<'_>,
        room: &RoomName,
        id: SessionId,
        state: PresenceState,
    ) {
        let reports = self.clients.remove(room, id, state);
        self.close_unused_mirror(room);
        self.send_reports(ctx, reports);
    }

    fn send_reports(&mut self, ctx: &Context<'_>, reports: impl IntoIterator<Item = Report>) {
        for Report { id, scope, members } in reports {
            // A failure would cause a new full report on every tick, and the next connection starts
            // with one anyway.
            if !ctx.links.is_connected(&id.holder) {
                self.clients.end_chain(&id);
                continue;
            }
            let holder = id.holder.clone();
            let room = id.room.clone();
            let request = Request::Members {
                room,
                extent: scope,
                members,
            };
            let pending = Some(Pending::Report(Box::new(id)));
            self.effects.push(Effect::Request(PeerRequest::new(
                ctx, &holder, request, pending,
            )));
        }
    }

    /// Forwards client changes announced by `owner` to the room's local client watchers.
    pub fn handle_client_changes(
        &mut self,
        ctx: &Context<'_>,
        owner: &NodeId,
        mut changes: Shared<ClientChanges>,
    ) {
        let stream = changes.stream.clone();
        let joined = changes.joined;
        let StreamKey::Room(room) = &stream else {
            return;
        };
        if changes.is_gap() {
            return self.notify_client_watchers_of_gap(room);
        }
        // During a handoff, two owners may announce the same change. Forward it only once.
        let is_new = |client: &&ClientEntry| {
            !self
                .dedupe
                .is_duplicate(owner, room, client.session, joined)
        };
        let clients: Vec<_> = changes.clients.iter().filter(is_new).cloned().collect();
        // A client receives its own join along with the reply to `join`.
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
        let watchers = self.clients.client_watchers(room);
        let others = watchers.filter(|watcher| except != Some(watcher.id()));
        offer_to_all(others, Event::Clients(changes));
        ctx.counters.announcements.inc();
    }

    /// Notifies a room's local client watchers that they may have missed changes.
    pub fn notify_client_watchers_of_gap(&self, room: &RoomName) {
        let gap = ClientChanges::gap(StreamKey::Room(room.clone()));
        offer_to_all(
            self.clients.client_watchers(room),
            Event::Clients(Shared::new(gap)),
        );
    }

    /// Notifies all of a user's sessions that one of them has connected or disconnected, if a rule
    /// enables this.
    pub fn announce_session(&mut self, ctx: &Context<'_>, client: ClientEntry, is_connected: bool) {
        if ctx
            .access
            .load()
            .rules
            .pushes_join_leave(client.user.as_str())
        {
            let inbox = StreamKey::from(&client.user);
            let changes = ClientChanges::one(inbox.clone(), is_connected, client);
            let notice = Envelope::new(inbox, Contents::Clients(Shared::new(changes)));
            self.effects.push(Effect::Notice(notice));
        }
    }

    // ---- Local presence subscriptions -----------------------------------------------------------

    /// Subscribes a session to the presence of a user or room, unless it has unsubscribed in the
    /// meantime.
    pub fn watch(&mut self, ctx: &Context<'_>, session: &Arc<S>, key: &StreamKey) {
        if is_watching(&**session, key)
            && self
                .watches
                .add(ctx.now, key, session.id(), Arc::clone(session))
        {
            if let StreamKey::Room(room) = key {
                self.mirrors.open(room);
            }
            self.subscribe_at_owner(ctx, key);
        }
    }

    /// Ends a subscription, unless the session has resubscribed in the meantime.
    pub fn unwatch(&mut self, ctx: &Context<'_>, session: &S, key: &StreamKey) {
        if !is_watching(session, key) && self.watches.remove(key, session.id()) {
            if let StreamKey::Room(room) = key {
                self.close_unused_mirror(room);
            }
            // If this request is lost, the owner keeps sending changes, which this node ignores.
            let request = Request::call(Watch {
                key: key.clone(),
                ends: true,
            });
            let request = PeerRequest::new(ctx, ctx.owner_of(key), request, None);
            self.effects.push(Effect::Request(request));
        }
    }

    /// Returns the local sessions that subscribe to the presence of a user or room.
    pub fn watchers(&self, key: &StreamKey) -> Vec<Arc<S>> {
        self.watches.watchers(key).cloned().collect()
    }

    fn subscribe_at_owner(&mut self, ctx: &Context<'_>, key: &StreamKey) {
        let owner = ctx.owner_of(key);
        self.watches.set_owner(key, owner.clone());
        let request = Request::call(Watch {
            key: key.clone(),
            ends: false,
        });
        let pending = Some(Pending::Watch(key.clone()));
        self.effects.push(Effect::Request(PeerRequest::new(
            ctx, owner, request, pending,
        )));
    }

    /// Handles an owner's update that `count` users are present. If set, `who` is the user who
    /// joined (`true`) or left the room.
    pub fn handle_presence(
        &mut self,
        ctx: &Context<'_>,
        key: &StreamKey,
        count: u64,
        who: Option<&(UserId, bool)>,
    ) {
        let sessions = self.watches.handle_count(ctx.now, key, count);
        // If only the count changed, there is no join or leave to pass on.
        let (StreamKey::Room(room), Some((user, joined))) = (key, who) else {
            return notify_count(key, count, &sessions);
        };
        self.mirrors.record(room, user, *joined);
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

    // ---- The owner's and holders' side ----------------------------------------------------------

    /// Applies a node's report of its sessions in a room. Returns `NotOwner` if announcing them is
    /// another node's job.
    pub fn handle_report(
        &mut self,
        ctx: &Context<'_>,
        readers: &impl Readership,
        peer: &PeerId,
        room: &RoomName,
        scope: ReportScope,
        members: &[MemberReport],
    ) -> Outcome {
        let key = StreamKey::Room(room.clone());
        let changes = self
            .rosters
            .update(ctx.now, room, ctx.may_serve(&key), peer, scope, members);
        self.announce(ctx, readers, changes);
        if ctx.is_mine(&key) {
            Outcome::Done
        } else {
            Outcome::NotOwner
        }
    }

    /// Subscribes `node` to a key that this node owns, and responds with the current count. If
    /// `ends` is set, unsubscribes it instead.
    pub fn handle_watch(
        &mut self,
        ctx: &Context<'_>,
        readers: &impl Readership,
        node: &NodeId,
        Watch { key, ends }: &Watch,
    ) -> Result<SafeInteger, Outcome> {
        let watcher = (key.clone(), node.clone());
        if *ends {
            self.watchers.swap_remove(&watcher);
            return Ok(SafeInteger(0));
        }
        if !ctx.may_serve(key) {
            return Err(Outcome::NotOwner);
        }
        self.watchers.insert(watcher);
        Ok(SafeInteger(self.presence_count(readers, key)))
    }

    /// Handles an [`Effect::Announce`] that was skipped because the link was full.
    pub fn announcement_skipped(&mut self, ctx: &Context<'_>, node: &NodeId, request: &Request) {
        let Request::Clients(changes) = request else {
            return ctx.counters.announcements_skipped.inc();
        };
        ctx.counters
            .announcements_skipped
            .inc_by(changes.clients.len() as u64);
        // Stop retrying a gap notice once the node is down.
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

    /// Returns up to `max` of a room's users whose IDs sort after `after`.
    pub fn users(&self, room: &RoomName, after: Option<&UserId>, max: u32) -> RosterPage {
        let max = usize::try_from(max.min(ROOM_USERS_MAX)).unwrap_or(usize::MAX);
        self.rosters.page(room, after, max)
    }

    /// See [`Rosters::announced`].
    pub fn announced_users(&self, room: &RoomName) -> RosterPage {
        self.rosters.announced(room)
    }

    /// Counts a room's clients and their users, and lists as many clients as fit in `bytes_max`.
    pub fn clients(&self, room: &RoomName, bytes_max: u32) -> Clients {
        self.rosters.clients(room, bytes_max)
    }

    /// Returns the rooms for which this node holds a roster.
    pub fn held_rooms(&self) -> impl Iterator<Item = &RoomName> {
        self.rosters.rooms()
    }

    /// Returns each held room with its users, and the nodes that each user's clients are on. A user
    /// with no nodes may have left.
    pub fn rosters(&self) -> impl Iterator<Item = (&RoomName, Vec<(UserId, Vec<NodeId>)>)> {
        self.rosters.all()
    }

    /// Returns the number of users in a room. For a user, returns 1 if online and 0 otherwise.
    fn presence_count(&self, readers: &impl Readership, key: &StreamKey) -> u64 {
        match key {
            StreamKey::Inbox(_) => u64::from(readers.is_online(key)),
            StreamKey::Room(room) => self.rosters.count(room),
        }
    }

    /// Announces user and client changes for the rooms that this node owns.
    fn announce(&mut self, ctx: &Context<'_>, readers: &impl Readership, changes: Vec<Change>) {
        self.announce_clients(ctx, &changes, |room| ctx.is_mine(room));
        for Change { room, who, joined } in changes {
            if let Who::User(user) = who {
                self.report_presence(ctx, readers, &StreamKey::Room(room), Some(&(user, joined)));
            }
        }
    }

    /// Sends a presence update to all watching nodes, if this node owns the key. If `who` specifies
    /// a user who joined or left a room, the nodes with listeners in the room are notified as well.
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
        let count = self.presence_count(readers, key);
        self.handle_presence(ctx, key, count, who);
        let listening = if who.is_some() && announces_users(ctx, key, count) {
            readers.other_nodes(key)
        } else {
            Vec::new()
        };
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

    /// Sends client changes to their rooms' client watchers. `is_mine` selects the rooms that this
    /// node is responsible for announcing.
    fn announce_clients(
        &mut self,
        ctx: &Context<'_>,
        changes: &[Change],
        is_mine: impl Fn(&StreamKey) -> bool,
    ) {
        // Leaves are batched, but each join is a separate event because the joining client must not
        // receive it.
        let runs = changes.chunk_by(|a, b| !a.joined && !b.joined && a.room == b.room);
        for run in runs.flat_map(|run| run.chunks(LEAVES_MAX)) {
            let Change { room, joined, .. } = &run[0];
            let watchers = self.rosters.client_watchers(room).to_vec();
            let stream = StreamKey::Room(room.clone());
            if watchers.is_empty() || !is_mine(&stream) {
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
            // If the room has too many users *and* too many client watchers, announce nothing.
            // Otherwise announce within the quota, and record a gap for whatever exceeds it.
            let watcher_count: usize = watchers.iter().map(|(_, count)| count).sum();
            if self.rosters.count(room).min(watcher_count as u64) > RoomConfig::ANNOUNCED_USERS_MAX
            {
                skip(clients.len());
            } else if !clients.is_empty() {
                let is_allowed = self.quotas.spend(room, clients.len(), watcher_count);
                let changes = Shared::new(ClientChanges {
                    stream,
                    joined: *joined,
                    clients,
                });
                for (node, _) in &watchers {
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
            self.handle_client_changes(ctx, node, changes);
        } else {
            let request = Request::Clients(changes);
            self.effects.push(Effect::Announce(node.clone(), request));
        }
    }
}

/// Returns the nodes that hold a room's roster, owner first.
fn holders(ctx: &Context<'_>, room: &RoomName) -> Vec<NodeId> {
    let holders = ctx
        .roster_nodes(room.as_str())
        .map(|member| member.id.clone());
    let holders: Vec<NodeId> = holders.collect();
    if holders.is_empty() {
        // A node that has not joined a ring yet serves every room itself.
        return vec![ctx.me().clone()];
    }
    holders
}

/// Returns whether a session is open and has this presence subscription.
fn is_watching(session: &impl SessionHandle, key: &StreamKey) -> bool {
    session.subscriptions(|all| all.is_watching(key)) && !session.is_gone()
}

/// Returns whether client watchers are notified when a client with this profile joins or leaves.
fn is_announced(ctx: &Context<'_>, room: &RoomName, profile: &Profile) -> bool {
    profile
        .announce
        .unwrap_or_else(|| rule_announces(ctx, room.as_str()))
}

/// Returns whether user joins and leaves are announced in a room with this many users.
fn announces_users(ctx: &Context<'_>, room: &StreamKey, users: u64) -> bool {
    users <= RoomConfig::ANNOUNCED_USERS_MAX && rule_announces(ctx, room.as_str())
}

fn rule_announces(ctx: &Context<'_>, room: &str) -> bool {
    let access = ctx.access.load();
    let options = access.rules.options_of(room);
    options.and_then(|options| options.announce).unwrap_or(true)
}

fn notify_count<S: SessionHandle>(key: &StreamKey, count: u64, sessions: &[Arc<S>]) {
    let online = count > 0;
    let change = match key.clone() {
        StreamKey::Inbox(user) => Event::UserChanged { user, online },
        StreamKey::Room(room) => Event::RoomChanged {
            room,
            count,
            who: None,
        },
    };
    offer_to_all(sessions, change);
}

/// Queues an event for several sessions. Slow sessions miss it.
fn offer_to_all<'a, S: SessionHandle>(
    sessions: impl IntoIterator<Item = &'a Arc<S>>,
    event: Event,
) {
    let event = Shared::new(event);
    for session in sessions {
        session.offer_event(event.clone());
    }
}
