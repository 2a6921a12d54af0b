//! The checks that run after the last fault, once the cluster should have converged.

use std::collections::BTreeSet;

use super::exemptions::Exemption;
use super::gossip::node_id;
use super::ledger::{Sent, Target, user_id};
use super::node::Process;
use super::world::World;

impl World {
    /// Checks that all nodes agree, and that every partition is on the nodes that the ring assigns.
    pub fn check_settled(&mut self) {
        let violation = self.unsettled();
        if let Some(violation) = violation {
            self.ledger.fail(format!("not settled: {violation}"));
        }
    }

    fn unsettled(&self) -> Option<String> {
        if !self.has_gossip_converged() {
            return Some("not all nodes see each other".to_owned());
        }
        if let Some(violation) = self.misplaced_replica().or_else(|| self.zone_violation()) {
            return Some(violation);
        }
        let mut digests = Vec::new();
        for pid in self.pids() {
            let router = &self.process(pid)?.router;
            digests.push(router.topology().view.ring.digest);
            // The counter cannot distinguish messages that are waiting on a full stream from the
            // rest. `check_received` examines each one.
            let mut open = self
                .ledger
                .messages
                .iter()
                .filter(|message| !message.accepted && !message.is_rejected());
            let pending = router.stats().pending_sends();
            let may_wait = pending > 0 && open.any(|message| self.is_full(message.to));
            let counts = [
                ("under-replicated streams", router.under_replicated()),
                (
                    "unresolved messages",
                    if may_wait { 0 } else { pending as u64 },
                ),
            ];
            for (what, count) in counts {
                if count > 0 {
                    return Some(format!("{pid:?} has {count} {what}"));
                }
            }
        }
        digests.dedup();
        if digests.len() != 1 {
            return Some(format!("{} different rings", digests.len()));
        }
        // `presence_mismatch` tracks only sessions that joined a room, not members.
        let has_members = self.scenario.conversations > 0;
        self.guest_mismatch()
            .or_else(|| self.presence_mismatch().filter(|_| !has_members))
    }

    /// Checks that every node over its memory limit has evicted its history.
    pub fn check_memory(&mut self) {
        let limit = self.scenario.memory;
        for process in self
            .machines
            .iter()
            .filter_map(|machine| machine.process.as_ref())
        {
            let usage = process.router.stats().memory();
            // Allow some slack for messages that arrived after the last eviction.
            if usage.total() > limit && usage.history > limit / 8 {
                let text = format!(
                    "{:?} retains history beyond its memory limit: {usage:?}",
                    process.pid
                );
                return self.ledger.fail(text);
            }
        }
    }

    /// Returns whether a message may still be pending at the end of the run.
    fn may_wait(&mut self, number: usize) -> bool {
        let is_full = self.is_full(self.ledger.messages[number].to);
        self.exempt(Exemption::PendingWhileFull, is_full)
    }

    /// Compares the number of guest sessions with the number that owners have registered, and
    /// describes any difference.
    fn guest_mismatch(&self) -> Option<String> {
        let mut guests = Vec::new();
        let mut known = 0;
        for pid in self.pids() {
            let process = self.process(pid)?;
            known += process.router.stats().guest_count();
            let topology = process.router.topology();
            let away = process.connections.iter().filter(|id| {
                let client = &self.clients[self.connections[**id].client];
                !topology.is_mine(user_id(client.user).as_str())
            });
            guests.extend(away.copied());
        }
        let violation = guests.len() != known;
        violation.then(|| format!("the owners registered {known} guests, but there are {guests:?}"))
    }

    /// Compares the placement of all replicas with the ring, and describes the first difference.
    pub fn misplaced_replica(&self) -> Option<String> {
        let mut violation = None;
        for pid in self.pids() {
            let router = &self.process(pid)?.router;
            let view = router.topology().view.clone();
            for id in router.partitions() {
                router.inspect_partition(id, |machine| {
                    let wanted = view.preference_indexes(id).take(self.scenario.replicas);
                    let mut places = wanted.map(|place| &view.members[place].id);
                    let place = places.position(|node| *node == node_id(pid.machine));
                    let is_valid = match place {
                        None => machine.replica().is_none(),
                        Some(place) => {
                            machine.replica().is_some() && machine.is_owner() == (place == 0)
                        }
                    };
                    if !is_valid {
                        violation.get_or_insert(format!(
                            "{pid:?} should have rank {place:?} in {id:?}: {:?}",
                            machine.entry()
                        ));
                    }
                    let rooms = machine.replica().filter(|_| machine.is_owner()).into_iter();
                    let mut rooms = rooms
                        .flat_map(|replica| replica.streams().iter())
                        .filter(|(key, _)| key.is_room());
                    if let Some((room, _)) = rooms.find(|(_, stream)| stream.unread().messages > 0)
                    {
                        violation.get_or_insert(format!("{room:?} has undelivered messages"));
                    }
                });
            }
        }
        violation
    }

    /// Describes a partition whose replicas span fewer zones than they could.
    fn zone_violation(&self) -> Option<String> {
        let zone = |process: &Process| process.pid.machine % self.scenario.zones.max(1);
        let all: BTreeSet<_> = self.processes().map(zone).collect();
        let mut partitions = self.processes().next()?.router.partitions();
        partitions.find_map(|id| {
            let has_replica = |process: &&Process| {
                process
                    .router
                    .inspect_partition(id, |partition| partition.replica().is_some())
            };
            let zones: BTreeSet<_> = self.processes().filter(has_replica).map(zone).collect();
            let has_too_few_zones = zones.len() < all.len().min(self.scenario.replicas);
            has_too_few_zones.then(|| format!("{id:?} has replicas only in zones {zones:?}"))
        })
    }

    /// Checks that every client received all accepted messages addressed to it, and that no request
    /// is still waiting for a reply.
    pub fn check_received(&mut self) {
        for id in 0..self.clients.len() {
            let [connection] = self.clients[id].connections[..] else {
                let connections = &self.clients[id].connections;
                return self
                    .ledger
                    .fail(format!("client {id} has the connections {connections:?}"));
            };
            let pending_requests = self.connections[connection]
                .observed
                .pending_requests
                .keys();
            for name in pending_requests.cloned().collect::<Vec<_>>() {
                if !self
                    .ledger
                    .find(&name)
                    .is_some_and(|number| self.may_wait(number))
                {
                    return self
                        .ledger
                        .fail(format!("{name} of client {id} has no reply"));
                }
            }
        }
        for number in 0..self.ledger.messages.len() {
            if !self.ledger.messages[number].accepted {
                continue;
            }
            for id in 0..self.clients.len() {
                if self.is_missing(id, number) && !self.may_be_missing(id, number) {
                    let message = &self.ledger.messages[number];
                    let text = format!("accepted, but not received by client {id}: {message:?}");
                    return self.ledger.fail(text);
                }
            }
        }
    }

    /// Returns whether a client is a recipient of a message but has not received it.
    fn is_missing(&self, id: usize, number: usize) -> bool {
        let client = &self.clients[id];
        let message = &self.ledger.messages[number];
        let is_recipient = match message.to {
            Target::User(user) => user == client.user,
            Target::Room(room) => {
                client
                    .rooms
                    .get(&room)
                    .is_some_and(|wanted| wanted.from <= number)
                    && (message.echo || message.client != id)
            }
        };
        is_recipient && !message.received.contains_key(&id)
    }

    fn may_be_missing(&mut self, id: usize, number: usize) -> bool {
        let client = &self.clients[id];
        let message = &self.ledger.messages[number];
        let Sent {
            to,
            created_at,
            removable,
            ..
        } = *message;
        let is_acked = client.may_miss(number, message);
        let mut losses = self.losses(to).iter().map(|loss| loss.decided_at);
        let is_announced = losses
            .any(|lost_at| created_at <= lost_at && client.reset_at.get(&to) >= Some(&lost_at));
        self.exempt(Exemption::MissedAcked, is_acked)
            || self.exempt(Exemption::MissedRemoved, removable)
            || self.exempt(Exemption::MissedLost, is_announced)
    }

    /// Makes every client that can send do so one last time, with stored and transient messages to
    /// a user and to a room.
    pub fn send_final_messages(&mut self) {
        for client in 0..self.clients.len() {
            if self.welcomed_connection(client).is_none() {
                return self
                    .ledger
                    .fail(format!("client {client} is not connected"));
            } else if self.clients[client].behavior.uses_centrifugo {
                continue;
            }
            let user = Target::User((self.clients[client].user + 1) % self.scenario.users);
            let room = client.checked_rem(self.scenario.rooms).map(Target::Room);
            for to in [user].into_iter().chain(room) {
                self.send_transient(client, to);
                if self.scenario.conversations == 0 {
                    self.send_new(client, to);
                }
            }
            self.run_rust_client(client);
        }
    }

    pub fn check_no_pending_sends(&mut self) {
        for id in 0..self.clients.len() {
            let pending = self.clients[id].pending.clone();
            if !pending.iter().all(|number| self.may_wait(*number)) {
                let text = format!("client {id} is still waiting for {pending:?}");
                return self.ledger.fail(text);
            }
        }
    }
}
