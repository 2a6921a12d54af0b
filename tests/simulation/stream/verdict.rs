//! Checks after the last fault.

use std::collections::BTreeSet;

use ringpost_chat::PartitionLog;

use super::excuses::Excuse;
use super::gossip::node_id;
use super::ledger::user_id;
use super::ledger::{Sent, Target};
use super::node::Process;
use super::world::World;

impl World {
    /// Checks that all nodes agree and that every stream is on the right nodes.
    pub fn check_settled(&mut self) {
        let wrong = self.unsettled();
        if let Some(wrong) = wrong {
            self.ledger.fail(format!("not settled: {wrong}"));
        }
    }

    fn unsettled(&self) -> Option<String> {
        if !self.all_see_all() {
            return Some("not all nodes see each other".to_owned());
        }
        if let Some(wrong) = self.wrong_copies().or_else(|| self.wrong_zones()) {
            return Some(wrong);
        }
        let mut digests = Vec::new();
        for pid in self.pids() {
            let router = &self.process(pid)?.router;
            digests.push(router.topology().view.ring.digest);
            // A message that waits for a full stream cannot be told from others here. `check_received` looks at each.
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
        // `wrong_rooms` knows only the listeners that have joined.
        let has_members = self.scenario.conversations > 0;
        self.lost_guests()
            .or_else(|| self.wrong_rooms().filter(|_| !has_members))
    }

    /// Checks that history has given way on every node whose memory is short.
    pub fn check_memory(&mut self) {
        let limit = self.scenario.memory;
        for process in self
            .machines
            .iter()
            .filter_map(|machine| machine.process.as_ref())
        {
            let usage = process.router.stats().memory();
            // The last messages may have come after the last eviction.
            if usage.total() > limit && usage.history > limit / 8 {
                let text = format!(
                    "{:?} keeps history beyond its memory: {usage:?}",
                    process.pid
                );
                return self.ledger.fail(text);
            }
        }
    }

    /// Returns whether a message may still lack its outcome at the end.
    fn may_wait(&mut self, number: usize) -> bool {
        let is_full = self.is_full(self.ledger.messages[number].to);
        self.excuse(Excuse::WaitsWhileFull, is_full)
    }

    /// Compares the guests with those that the owners know. Describes a difference.
    fn lost_guests(&self) -> Option<String> {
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
        let wrong = guests.len() != known;
        wrong.then(|| format!("the owners know {known} guests, but there are {guests:?}"))
    }

    /// Compares the copies of all partitions with the ring. Describes the first difference.
    pub fn wrong_copies(&self) -> Option<String> {
        let mut wrong = None;
        for pid in self.pids() {
            let router = &self.process(pid)?.router;
            let view = router.topology().view.clone();
            for id in router.partitions() {
                router.look_at(id, |machine| {
                    let wanted = view.home(id).take(self.scenario.replicas);
                    let mut places = wanted.map(|place| &view.members[place].id);
                    let place = places.position(|node| *node == node_id(pid.machine));
                    let is_right = match place {
                        None => machine.copy().is_none(),
                        Some(place) => {
                            machine.copy().is_some() && machine.is_owner() == (place == 0)
                        }
                    };
                    if !is_right {
                        wrong.get_or_insert(format!(
                            "{pid:?} should have place {place:?} in {id:?}: {:?}",
                            machine.entry()
                        ));
                    }
                    let rooms = machine.copy().filter(|_| machine.is_owner()).into_iter();
                    let mut rooms = rooms
                        .flat_map(PartitionLog::streams)
                        .filter(|(key, _)| key.is_room());
                    if let Some((room, _)) = rooms.find(|(_, stream)| stream.waiting().messages > 0)
                    {
                        wrong.get_or_insert(format!("{room:?} has undelivered messages"));
                    }
                });
            }
        }
        wrong
    }

    /// Describes a partition whose copies are in fewer zones than they could be.
    fn wrong_zones(&self) -> Option<String> {
        let zone = |process: &Process| process.pid.machine % self.scenario.zones.max(1);
        let all: BTreeSet<_> = self.processes().map(zone).collect();
        let mut partitions = self.processes().next()?.router.partitions();
        partitions.find_map(|id| {
            let has_copy = |process: &&Process| {
                process
                    .router
                    .look_at(id, |partition| partition.copy().is_some())
            };
            let zones: BTreeSet<_> = self.processes().filter(has_copy).map(zone).collect();
            let is_narrow = zones.len() < all.len().min(self.scenario.replicas);
            is_narrow.then(|| format!("{id:?} has copies only in the zones {zones:?}"))
        })
    }

    /// Checks that every client has its accepted messages, and that no sender waits for a receipt.
    pub fn check_received(&mut self) {
        for id in 0..self.clients.len() {
            let [connection] = self.clients[id].connections[..] else {
                let connections = &self.clients[id].connections;
                return self
                    .ledger
                    .fail(format!("client {id} has the connections {connections:?}"));
            };
            let unanswered = self.connections[connection].observed.unanswered.keys();
            for name in unanswered.cloned().collect::<Vec<_>>() {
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
                if self.lacks(id, number) && !self.may_lack(id, number) {
                    let message = &self.ledger.messages[number];
                    let text = format!("accepted, but not received by client {id}: {message:?}");
                    return self.ledger.fail(text);
                }
            }
        }
    }

    /// Returns true if a message is meant for a client that has not got it.
    fn lacks(&self, id: usize, number: usize) -> bool {
        let (client, message) = (&self.clients[id], &self.ledger.messages[number]);
        let is_meant = match message.to {
            Target::User(user) => user == client.user,
            Target::Room(room) => {
                client
                    .rooms
                    .get(&room)
                    .is_some_and(|wanted| wanted.from <= number)
                    && (message.echo || message.client != id)
            }
        };
        is_meant && !message.received.contains_key(&id)
    }

    fn may_lack(&mut self, id: usize, number: usize) -> bool {
        let (client, message) = (&self.clients[id], &self.ledger.messages[number]);
        let Sent {
            to,
            made_at,
            removable,
            ..
        } = *message;
        let is_acked = client.may_miss(number, message);
        let mut losses = self.losses(to).iter().map(|loss| loss.decided_at);
        let is_announced = losses
            .any(|lost_at| made_at <= lost_at && client.began_anew.get(&to) >= Some(&lost_at));
        self.excuse(Excuse::MissedAcked, is_acked)
            || self.excuse(Excuse::MissedRemoved, removable)
            || self.excuse(Excuse::MissedLost, is_announced)
    }

    /// Lets every client that can send do so once more, to a user and to a room, stored and transient.
    pub fn last_words(&mut self) {
        for client in 0..self.clients.len() {
            if self.welcomed_connection(client).is_none() {
                return self
                    .ledger
                    .fail(format!("client {client} is not connected"));
            } else if self.clients[client].habits.speaks_centrifugo {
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

    pub fn check_last_words(&mut self) {
        for id in 0..self.clients.len() {
            let pending = self.clients[id].pending.clone();
            if !pending.iter().all(|number| self.may_wait(*number)) {
                let text = format!("client {id} still waits for {pending:?}");
                return self.ledger.fail(text);
            }
        }
    }
}
