//! Tells sessions which clients join and leave a room or their user's inbox; see [`crate::protocol::presence`].
//!
//! The roster knows the followers of a room on each node, so changes go only to nodes and sessions that want them. The
//! changes of an inbox are notices to it. All changes are sent at most once. Followers that miss some of a room, because
//! there are too many or the link is busy, are told of the gap.

use std::time::Duration;

use super::session::Session;
use super::state::Router;
use super::state::shard::{LocalRoom, Shard};
use crate::config::RoomConfig;
use crate::id::{NodeId, RoomName, StreamKey};
use crate::link::{Contents, Envelope, Request};
use crate::protocol::presence::{ClientChanges, ClientEntry, JoinPresence, Profile, ProfileFields};
use crate::protocol::{Event, Shared};
use crate::subscriptions::roster::{Change, Who};

/// Maximum number of clients in one event. Those of a dead node leave together, and should not each wake every follower.
const LEAVES_MAX: usize = 32;

impl Router {
    /// Returns the profile with which a session joins a room.
    pub(super) fn profile(&self, session: &Session, room: &RoomName, it: JoinPresence) -> Profile {
        let is_pushed = || {
            let access = self.config.access.load();
            let options = access.rules.options_of(room.as_str());
            options.is_some_and(|options| options.push_join_leave)
        };
        Profile::from(ProfileFields {
            session_info: session.info(),
            room_info: it.room_info,
            is_hidden: it.is_hidden,
            announce: it.announce,
            follows: session.sees_clients && (it.asks || it.push.unwrap_or_else(is_pushed)),
        })
    }

    /// Returns whether followers are told when a client with this profile joins or leaves a room.
    pub(super) fn is_announced(&self, room: &RoomName, profile: &Profile) -> bool {
        profile.announce.unwrap_or_else(|| {
            let access = self.config.access.load();
            let options = access.rules.options_of(room.as_str());
            options.and_then(|it| it.announce).unwrap_or(true)
        })
    }

    /// Sends the changes of clients to the followers of their rooms. `is_mine` says for which rooms that is this node's task.
    pub(super) fn announce_clients(
        &self,
        shard: &mut Shard,
        changes: &[Change],
        is_mine: impl Fn(&StreamKey) -> bool,
    ) {
        // Each join is an event of its own, because the client that has joined does not get it.
        let runs = changes.chunk_by(|a, b| !a.joined && !b.joined && a.room == b.room);
        for run in runs.flat_map(|run| run.chunks(LEAVES_MAX)) {
            let Change { room, joined, .. } = &run[0];
            let (followers, stream) = (
                shard.rosters.followers(room).to_vec(),
                StreamKey::Room(room.clone()),
            );
            if followers.is_empty() || !is_mine(&stream) {
                continue;
            }
            let clients = run.iter().filter_map(|change| match &change.who {
                Who::Client(it) if self.is_announced(room, &it.profile) => Some(it.clone()),
                Who::Client(_) | Who::User(_) => None,
            });
            let clients: Vec<_> = clients.collect();
            let all: usize = followers.iter().map(|(_, count)| count).sum();
            if shard.rosters.count(room).min(all as u64) > RoomConfig::ANNOUNCED_USERS_MAX {
                (self.counters.announcements_skipped).add_many(clients.len() as u64);
            } else if !clients.is_empty() {
                let is_allowed = shard.quotas.spend(room, clients.len(), all);
                let changes = Shared::new(ClientChanges {
                    stream,
                    joined: *joined,
                    clients,
                });
                for (node, _) in &followers {
                    if !(is_allowed && self.send_client_changes(shard, node, &changes)) {
                        (self.counters.announcements_skipped)
                            .add_many(changes.clients.len() as u64);
                        shard.quotas.add_gap(room, node);
                    }
                }
            }
        }
    }

    /// Renews the quotas of a shard's rooms, and tells followers that they have missed changes.
    pub(super) fn announce_gaps(&self, shard: &mut Shard, now: Duration) {
        for (room, node) in shard.quotas.tick(now) {
            let gap = Shared::new(ClientChanges::gap(StreamKey::Room(room.clone())));
            // A node that is gone needs no further try.
            if !self.send_client_changes(shard, &node, &gap)
                && self.topology.load().link(&node).is_some()
            {
                shard.quotas.add_gap(&room, &node);
            }
        }
    }

    /// Returns whether the changes are on their way to the followers on a node.
    fn send_client_changes(
        &self,
        shard: &mut Shard,
        node: &NodeId,
        changes: &Shared<ClientChanges>,
    ) -> bool {
        if *node == self.me {
            self.take_client_changes(shard, node, changes.clone());
            return true;
        }
        self.push_announcement(node, Request::Clients(changes.clone()))
    }

    /// Queues a join or leave for a node, and returns whether it could. Half of the queue stays free for registrations and
    /// deliveries, which matter more during a failover.
    pub(super) fn push_announcement(&self, node: &NodeId, request: Request) -> bool {
        let topology = self.topology.load();
        let link = topology.link(node).filter(|link| link.lock().has_room());
        link.is_some_and(|link| link.push(request, None, self.deadline()).is_ok())
    }

    /// Gives the changes that an owner has announced to the room's followers on this node. A client gets its own join with
    /// the answer to `join`.
    pub(super) fn take_client_changes(
        &self,
        shard: &mut Shard,
        owner: &NodeId,
        mut changes: Shared<ClientChanges>,
    ) {
        let (stream, joined) = (changes.stream.clone(), changes.joined);
        let StreamKey::Room(room) = &stream else {
            return;
        };
        if changes.is_gap() {
            return self.offer_gap(shard, room);
        }
        let is_new =
            |client: &&ClientEntry| !(shard.repeats).is_repeat(owner, room, client.session, joined);
        let clients: Vec<_> = changes.clients.iter().filter(is_new).cloned().collect();
        let subject = match &clients[..] {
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
        let event = Shared::new(Event::Clients(changes));
        let followers = shard.rooms.by_name.get(room).into_iter();
        for session in followers.flat_map(LocalRoom::followers) {
            if subject != Some(session.id()) {
                session.offer_event(event.clone(), &self.counters);
            }
        }
        self.counters.announcements.add();
    }

    /// Tells the followers of a room on this node that they may have missed changes.
    pub(super) fn offer_gap(&self, shard: &Shard, room: &RoomName) {
        let gap = ClientChanges::gap(StreamKey::Room(room.clone()));
        let followers = shard.rooms.by_name.get(room).into_iter();
        self.offer_to_all(
            followers.flat_map(LocalRoom::followers),
            Event::Clients(Shared::new(gap)),
        );
    }

    /// Tells all sessions of a user that one of them has begun or ended, if a rule says so. `shard` is that of the user.
    pub(super) fn announce_session(&self, shard: &mut Shard, session: &Session, joined: bool) {
        if (self.config.access.load().rules).pushes_join_leave(session.user().as_str()) {
            shard.notices.push(notice(session.entry(), joined));
        }
    }

    /// Like [`Self::announce_session`], at the owners of users, for the sessions on nodes that have died.
    pub(super) fn announce_lost_sessions(
        &self,
        shard: &mut Shard,
        is_live: impl Fn(&NodeId) -> bool,
    ) {
        let access = self.config.access.load();
        for (user, subscriber) in shard.directory.guests() {
            if !is_live(&subscriber.node) && access.rules.pushes_join_leave(user.as_str()) {
                let client = ClientEntry {
                    user: user.clone(),
                    session: subscriber.session,
                    profile: Profile::default(),
                };
                shard.notices.push(notice(client, false));
            }
        }
    }
}

/// Returns the notice for a user that one of its sessions has begun or ended.
fn notice(client: ClientEntry, joined: bool) -> Envelope {
    let inbox = StreamKey::from(&client.user);
    let changes = ClientChanges::one(inbox.clone(), joined, client);
    Envelope::new(inbox, Contents::Clients(Shared::new(changes)))
}
