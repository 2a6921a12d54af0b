//! Subscriptions to presence. Owners report changes to the nodes of subscribed sessions, and joins and leaves to the
//! listeners of a room.

use std::sync::Arc;

use super::session::{Session, WATCHED_MAX};
use super::state::Router;
use super::state::join::JoinTicket;
use super::state::origin::Origin;
use super::state::shard::{Shard, other_subscriptions};
use crate::auth::access::Rules;
use crate::config::RoomConfig;
use crate::error::{ErrorCode, Outcome, Refusal};
use crate::id::{NodeId, StreamKey, UserId};
use crate::link::{Answer, Request};
use crate::partition::Context;
use crate::protocol::{Event, Shared};
use crate::store::share;
use crate::subscriptions::roster::{Change, Who};

/// Memory for a room with one member on all nodes together, in bytes. Measured with three nodes. A presence
/// subscription counts as much.
pub(super) const ROOM_BYTES: usize = 4096;

impl Router {
    /// Subscribes a client to changes of presence, or unsubscribes it. Refuses, without any change, if the session or
    /// its user would have too many subscriptions.
    pub fn watch(
        &self,
        session: &Arc<Session>,
        keys: &[StreamKey],
        wanted: bool,
    ) -> Result<(), Refusal> {
        if !wanted {
            for key in keys.iter().filter(|key| session.unwatch(key)) {
                self.unwatch(session, key);
            }
            return Ok(());
        }
        (self.add_watched(session, keys)).inspect_err(|_| self.counters.rooms_over_limit.add())?;
        for key in keys {
            self.with_shard(key, |shard, ctx, _| {
                let handle = Arc::clone(session);
                // Another thread may have ended the subscription meanwhile.
                if session.is_watching(key) && shard.watches.add(ctx.now, key, session.id(), handle)
                {
                    self.ask_owner(shard, ctx, key);
                }
            });
        }
        Ok(())
    }

    /// Adds all keys to the session, or none. They count in the user's share together with the rooms.
    fn add_watched(&self, session: &Session, keys: &[StreamKey]) -> Result<(), Refusal> {
        self.subscribe_anonymous(
            session,
            keys.iter().filter(|it| !session.is_watching(it)).count(),
        )?;
        // This lock prevents other sessions of the user from subscribing meanwhile.
        let shard = self.shard(&session.inbox);
        let others = other_subscriptions(&shard, session);
        let rooms = others.rooms + session.subscriptions().rooms;
        // The limit for a user is never below that for one session.
        let of_user = self
            .subscriptions_max()
            .saturating_sub(rooms)
            .max(WATCHED_MAX);
        let left = of_user.saturating_sub(others.watched);
        if session.watch(keys, WATCHED_MAX.min(left)) {
            return Ok(());
        }
        let message = if left < WATCHED_MAX {
            format!(
                "at most {of_user} presence subscriptions in all sessions of one user at a node"
            )
        } else {
            format!("at most {WATCHED_MAX} presence subscriptions")
        };
        Err(Refusal::new(ErrorCode::NotAllowed, message))
    }

    /// Returns the user's share: the number of rooms and presence subscriptions of all its sessions on this node.
    pub(super) fn subscriptions_max(&self) -> usize {
        let streams = &self.config.streams;
        share(streams.node_bytes_max, streams.shares.user_of_node) / ROOM_BYTES
    }

    /// Removes a session's subscription to a key, and that of this node if it was the last one.
    pub(crate) fn unwatch(&self, session: &Session, key: &StreamKey) {
        self.with_shard(key, |shard, _, topology| {
            // The session may have subscribed again meanwhile.
            let last = !session.is_watching(key) && shard.watches.remove(key, session.id());
            if last && let Some(owner) = topology.owner_elsewhere(key.as_str()) {
                // If this request is lost, the owner sends changes that this node ignores.
                let (key, ends) = (key.clone(), true);
                let _ = self.push_to(&owner.id, Request::Watch { key, ends }, None);
            }
        });
    }

    fn ask_owner(&self, shard: &mut Shard, ctx: &Context<'_>, key: &StreamKey) {
        let Some(owner) = ctx.owner_elsewhere(ctx.partition(key)) else {
            shard.watches.asking(key, self.me.clone());
            let count = ctx.may_serve(key).then(|| present(shard, key));
            return self.take_count(shard, ctx, key, count);
        };
        shard.watches.asking(key, owner.id.clone());
        let origin = Origin::Watch(key.clone());
        let request = Request::Watch {
            key: key.clone(),
            ends: false,
        };
        if self.push_to(&owner.id, request, Some(origin)).is_err() {
            self.take_count(shard, ctx, key, None);
        }
    }

    /// Handles the owner's answer to [`Self::ask_owner`]. The caller holds no shard's lock.
    pub(super) fn watch_answered(&self, key: &StreamKey, answer: &Answer) {
        let count = match *answer {
            Answer::Count(count) => Some(count),
            _ => None,
        };
        self.with_shard(key, |shard, ctx, _| self.take_count(shard, ctx, key, count));
    }

    /// Subscribes a node to a key that this node owns, or `ends` its subscription.
    pub(super) fn take_watch(
        &self,
        node: &NodeId,
        key: &StreamKey,
        ends: bool,
    ) -> (Outcome, Answer) {
        self.with_shard(key, |shard, ctx, _| {
            let watcher = (key.clone(), node.clone());
            if ends {
                shard.watchers.swap_remove(&watcher);
                return (Outcome::Done, Answer::None);
            }
            if !ctx.may_serve(key) {
                return (Outcome::NotOwner, Answer::None);
            }
            shard.watchers.insert(watcher);
            (Outcome::Done, Answer::Count(present(shard, key)))
        })
    }

    /// Reports users and clients that have joined or left rooms.
    pub(super) fn announce(&self, shard: &mut Shard, ctx: &Context<'_>, changes: Vec<Change>) {
        self.announce_clients(shard, &changes, |room| ctx.is_mine(room));
        for Change { room, who, joined } in changes {
            if let Who::User(user) = who {
                self.report_presence(shard, ctx, &StreamKey::Room(room), Some(&(user, joined)));
            }
        }
    }

    /// Reports a changed presence to all subscribed sessions and nodes, if this node owns the key. If a user has joined
    /// or left a room, `who` names the user, and the members of the room are told, too.
    fn report_presence(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        key: &StreamKey,
        who: Option<&(UserId, bool)>,
    ) {
        if !ctx.is_mine(key) {
            return;
        }
        let count = present(shard, key);
        self.take_presence(shard, ctx, (key, count), who);
        let mut nodes = Vec::new();
        if who.is_some() && announces(&self.config.access.load().rules, key, count) {
            nodes = shard.directory.guest_nodes(key);
        }
        for link in self.topology.load().links() {
            let node = link.node();
            if nodes.contains(node) || shard.watchers.contains(&(key.clone(), node.clone())) {
                let request = Request::Presence {
                    key: key.clone(),
                    count,
                    who: who.cloned(),
                };
                if who.is_none() {
                    let _ = self.push_to(node, request, None);
                } else if !self.push_announcement(node, request) {
                    self.counters.announcements_skipped.add();
                }
            }
        }
    }

    /// Handles a report of a key's owner; see [`Self::report_presence`].
    pub(super) fn take_presence(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        (key, count): (&StreamKey, u64),
        who: Option<&(UserId, bool)>,
    ) {
        let changed = shard.watches.heard(ctx.now, key, count);
        let (StreamKey::Room(room), Some((user, joined))) = (key, who) else {
            return self.send_count(key, count, &changed);
        };
        let change = Event::RoomChanged {
            room: room.clone(),
            count,
            who: who.cloned(),
        };
        self.offer_to_all(shard.watches.watchers(key), change);
        if let Some(known) = shard.rooms.by_name.get(room)
            && announces(&self.config.access.load().rules, key, count)
        {
            let others = known
                .joined(JoinTicket::let_in)
                .filter(|session| !session.sees_clients && session.user() != user);
            self.offer_to_all(
                others,
                Event::Member {
                    room: room.clone(),
                    user: user.clone(),
                    joined: *joined,
                },
            );
            self.counters.announcements.add();
        }
    }

    /// Reports users and rooms whose presence has changed. Then asks owners about the keys that are due.
    pub(super) fn tick_watches(&self, shard: &mut Shard, ctx: &Context<'_>) {
        let wanted = !(shard.watches.is_empty() && shard.watchers.is_empty());
        let users = std::mem::take(&mut shard.directory.turned);
        let rooms = std::mem::take(&mut shard.rosters.recounted).into_iter();
        let changed = users.into_iter().chain(rooms.map(StreamKey::Room));
        for key in changed.filter(|_| wanted) {
            self.report_presence(shard, ctx, &key, None);
        }
        for key in shard.watches.due(ctx.now) {
            self.ask_owner(shard, ctx, &key);
        }
    }

    /// Handles an owner's answer; `count` is `None` if the question has failed.
    fn take_count(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        key: &StreamKey,
        count: Option<u64>,
    ) {
        let changed = shard.watches.answered(ctx.now, key, count);
        self.send_count(key, count.unwrap_or_default(), &changed);
    }

    fn send_count(&self, key: &StreamKey, count: u64, sessions: &[Arc<Session>]) {
        let (online, who) = (count > 0, None);
        let change = match key.clone() {
            StreamKey::Inbox(user) => Event::UserChanged { user, online },
            StreamKey::Room(room) => Event::RoomChanged { room, count, who },
        };
        self.offer_to_all(sessions, change);
    }

    /// Queues an event for several sessions. Those that read too slowly miss it.
    pub(super) fn offer_to_all<'a>(
        &self,
        sessions: impl IntoIterator<Item = &'a Arc<Session>>,
        event: Event,
    ) {
        let event = Shared::new(event);
        for session in sessions {
            session.offer_event(event.clone(), &self.counters);
        }
    }
}

/// Returns whether members are told who joins and leaves a room with this number of users.
fn announces(rules: &Rules, room: &StreamKey, users: u64) -> bool {
    let options = rules.options_of(room.as_str());
    let wanted = options.and_then(|options| options.announce);
    users <= RoomConfig::ANNOUNCED_USERS_MAX && wanted.unwrap_or(true)
}

/// Returns the number of users in a room, or 1 for a user who is online. This node must be the owner.
fn present(shard: &Shard, key: &StreamKey) -> u64 {
    match key {
        StreamKey::Inbox(_) => u64::from(shard.directory.is_online(key)),
        StreamKey::Room(room) => shard.rosters.count(room),
    }
}
