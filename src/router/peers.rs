//! What happens on the links: connections begin and end, and requests and replies arrive.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::state::Router;
use super::state::origin::Waiter;
use super::state::peer_link::PeerLink;
use super::state::replies::{ReplyQueue, ReplyTo};
use super::state::reports::UnderReplicated;
use super::state::senders::TransientSender;
use super::state::shard::Shard;
use crate::config::millis;
use crate::error::Outcome;
use crate::id::{NodeId, StreamKey};
use crate::link::{Answer, PeerId, Reply, Request};
use crate::partition::ReplicaMessage;
use crate::ring::PartitionId;
use crate::store::Process;
use crate::util::lock::locked;

impl Router {
    /// Handles a new connection from a peer, which registers everything again. So the peer's earlier readers and
    /// presence subscriptions are removed, and its listeners of rooms are in doubt. The peer may have removed those of this node, too.
    pub fn peer_opened(&self, peer: &NodeId) {
        let now = self.clock.since_start();
        for shard in &self.shards {
            let shard = &mut **locked(shard);
            for room in shard.directory.retain_nodes(|node| node != peer) {
                shard.await_listeners(now, room);
            }
            shard.rosters.doubt(now, peer);
            // The peer subscribes again to what it still needs. This also corrects a lost request to end one.
            shard.watchers.retain(|(_, node)| node != peer);
        }
        self.register_again(peer);
    }

    /// Handles a new connection to a peer.
    pub fn link_connected(&self, link: &Arc<PeerLink>) {
        // The registrations below replace these requests.
        let outdated = link.lock().connected();
        drop(outdated);
        self.repeat_missed(link);
        self.send_sent_marks(link);
        self.register_again(link.node());
    }

    /// Handles a broken connection to a peer. The requests in flight get the outcome `Unknown`.
    pub fn link_disconnected(&self, link: &Arc<PeerLink>) {
        let sent = link.lock().disconnected();
        for origin in sent {
            self.settle(Some(origin), Outcome::Unknown, Some(link.node()));
        }
    }

    /// Registers this node's readers, listeners of rooms and presence subscriptions again after a new connection in either
    /// direction, and repeats replication messages, because earlier ones may be lost.
    fn register_again(&self, peer: &NodeId) {
        self.with_each_shard(|shard, ctx, _| {
            for (key, id) in (shard.directory).readers_of(|_, owner| owner == Some(peer)) {
                self.register(shard, ctx, &key, id);
            }
            shard.rooms.forgotten_by(peer);
            self.send_reports(shard, ctx);
            (shard.watches).ask_again(|_, owner| owner == Some(peer));
        });
        self.report_registered(peer);
        let Some(process) = self.topology.load().view.member(peer).map(Process::from) else {
            return;
        };
        locked(&self.transfers).connected(process);
        self.with_each_shard(|shard, ctx, _| {
            // The measured operation may never be acknowledged.
            shard.timed_append = None;
            shard.streams.connected(ctx, process);
        });
    }

    /// Handles a batch of requests from a peer. The replies go to `replies`, now or later.
    pub fn peer_requests(
        &self,
        peer: &PeerId,
        batch: impl IntoIterator<Item = (u64, Request)>,
        replies: &Arc<ReplyQueue>,
    ) {
        let mut copies = BTreeMap::new();
        for (seq, request) in batch {
            if let Request::Replica(partition, message) = request {
                let messages: &mut Vec<_> = copies.entry(partition).or_default();
                messages.push(*message);
            } else {
                self.replicate(peer, &mut copies);
                self.peer_request(peer, seq, request, replies);
            }
        }
        self.replicate(peer, &mut copies);
        if self.topology.load().link(&peer.node).is_none() {
            self.has_heard_down_node.store(true, Ordering::Relaxed);
        }
        self.request_chunks();
        self.run_jobs();
    }

    /// Handles and removes these replication messages. Each partition gets all of its messages at once, so it answers many
    /// operations with one acknowledgement.
    fn replicate(&self, peer: &PeerId, copies: &mut BTreeMap<PartitionId, Vec<ReplicaMessage>>) {
        while let Some((partition, messages)) = copies.pop_first() {
            let from = Process::new(&peer.node, peer.generation);
            self.with_locked(self.mutex_of(partition), |shard, ctx, _| {
                self.time_replication(shard, (from, partition), &messages);
                for answer in messages.iter().filter(|message| message.answers_fetch()) {
                    self.counters.fetched_bytes.add_many(answer.size() as u64);
                    locked(&self.transfers).answered(millis(ctx.now), from, partition, answer);
                }
                shard.streams.receive(ctx, from, partition, messages);
            });
        }
    }

    /// Records the replication time when a replica acknowledges the measured operation.
    fn time_replication(
        &self,
        shard: &mut Shard,
        by: (Process, PartitionId),
        new: &[ReplicaMessage],
    ) {
        let Some(timed) = shard.timed_append else {
            return;
        };
        let has_acked = |message: &ReplicaMessage| matches!(message, ReplicaMessage::Acked { offset, .. } if *offset >= timed.offset);
        if (timed.replica, timed.partition) == by && new.iter().any(has_acked) {
            self.timings
                .replication
                .record(self.clock.since(timed.sent));
            shard.timed_append = None;
        }
    }

    fn peer_request(&self, peer: &PeerId, seq: u64, request: Request, replies: &Arc<ReplyQueue>) {
        let (mut outcome, mut answer) = (Outcome::Done, Answer::None);
        let reply_to = || ReplyTo::Peer(Arc::clone(replies), seq);
        match request {
            Request::Envelope(envelope) => {
                return self.route(
                    envelope,
                    (seq != 0).then(|| TransientSender::Peer(reply_to())),
                );
            }
            Request::Append(append) => {
                return self.with_shard(&append.to.clone(), |shard, ctx, _| {
                    self.append(shard, ctx, append, Waiter::ReplyTo(reply_to()));
                });
            }
            Request::Remove {
                remove,
                not_after_ms,
            } => return self.remove_here(remove, not_after_ms, reply_to()),
            Request::Steps(steps) => return self.take_steps(steps, reply_to()),
            Request::Reindex(partitions) => self.reindex(partitions),
            Request::Inspect(it) => answer = Answer::Inspected(self.inspect(it)),
            Request::Clock => answer = Answer::Count(self.unix_ms()),
            Request::SentMarks(marks) => self.take_sent_marks(&marks),
            Request::Save(cursor) => return self.save_here(&cursor, reply_to()),
            Request::Restore(partition, streams) => {
                return self.restore_here(partition, streams, reply_to());
            }
            Request::Replica(..) => unreachable!("`peer_requests` handles these"),
            Request::Register(registration) => {
                let key = registration.key.clone();
                (outcome, answer) = self.with_shard(&key, |shard, ctx, _| {
                    // Deliver messages on the next tick, when the reader's node has this answer.
                    shard.to_deliver.insert(key.clone());
                    self.register_subscriber(shard, ctx, &peer.node, registration)
                });
            }
            Request::Unregister(key, session) => {
                Self::unregister(&mut self.shard(&key), &peer.node, key, session);
            }
            Request::Deliver(delivery) => {
                outcome = self.with_shard(&delivery.key, |shard, ctx, _| {
                    self.take_delivery(shard, ctx, &delivery)
                });
            }
            Request::Ack(user, position) => {
                let inbox = StreamKey::Inbox(user);
                self.with_shard(&inbox, |shard, ctx, _| {
                    shard.streams.ack(ctx, &inbox, position);
                });
            }
            Request::Evict(eviction) => {
                let shard = self.mutex_of(eviction.partition);
                self.with_locked(shard, |shard, ctx, _| Self::evict(shard, ctx, &eviction));
            }
            Request::Registered(routing) => self.reports.registered(&peer.node, routing),
            Request::UnderReplicated(streams, ring) => {
                self.reports
                    .receive(&peer.node, UnderReplicated { streams, ring });
            }
            Request::Members {
                room,
                extent,
                members,
            } => {
                let key = StreamKey::Room(room.clone());
                outcome = self.with_shard(&key, |shard, ctx, _| {
                    self.take_report(shard, ctx, peer, &room, (extent, &members))
                });
            }
            Request::Clients(changes) => {
                let shard = &mut self.shard(&changes.stream);
                self.take_client_changes(shard, &peer.node, changes);
            }
            Request::Watch { key, ends } => {
                (outcome, answer) = self.take_watch(&peer.node, &key, ends);
            }
            Request::Presence { key, count, who } => self.with_shard(&key, |shard, ctx, _| {
                self.take_presence(shard, ctx, (&key, count), who.as_ref());
            }),
            Request::Command(key, command) => {
                let sink = self.hooks.commands.as_ref();
                outcome = sink.map_or(Outcome::Offline, |it| it.deliver(&key, command.into()));
            }
            Request::Compact(number) => (outcome, answer) = self.compact(number),
            Request::Broadcast(messages) => self.take_broadcast(&messages),
            Request::Ask(question) => return self.answer_to(question, reply_to()),
            Request::TrimFeed(trim) => self.take_feed_trim(&trim),
            Request::Replace(user, session) => {
                let inbox = StreamKey::Inbox(user);
                self.shard(&inbox).replace_session(&inbox, session);
            }
            Request::Announce(it) => return self.take_announcement(&it, reply_to()),
            Request::Order(order) => return self.take_order(*order, reply_to()),
        }
        replies.push(seq, outcome, answer);
    }

    /// Handles a peer's reply to a request of this node.
    pub fn link_reply(&self, link: &Arc<PeerLink>, reply: Reply) {
        let origin = link.with_window(|link| link.reply(reply.seq));
        if let Some(origin) = origin {
            self.settle_with(origin, reply.outcome, reply.answer, Some(link.node()));
        }
        self.run_jobs();
    }

    /// Gives every pending request an outcome, so that its origin is told before the node stops.
    pub fn abandon(&self) {
        self.abandon_held();
        for link in self.topology.load().links() {
            self.link_disconnected(link);
            // Do not inline this into the `for` loop, which would hold the lock.
            let unsent = link.lock().take_unsent();
            for (_, origin) in unsent {
                self.settle(origin, Outcome::Unreachable, Some(link.node()));
            }
        }
    }
}
