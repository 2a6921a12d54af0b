//! Checks after the last fault.

use ringpost::store::PartitionLog;

use super::gossip::node_id;
use super::ledger::Target;
use super::server::user_id;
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
        if let Some(wrong) = self.wrong_copies() {
            return Some(wrong);
        }
        let mut digests = Vec::new();
        for pid in self.pids() {
            let router = &self.process(pid)?.router;
            digests.push(router.topology().view.ring.digest);
            let counts = [
                ("under-replicated streams", router.under_replicated()),
                (
                    "unresolved messages",
                    self.overdue(router.pending_sends()) as u64,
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
        self.lost_guests().or_else(|| self.wrong_rooms())
    }

    /// Returns how many of the `unresolved` messages should have an outcome. With small inboxes, none: a message may be
    /// in a lost copy and find the inbox full ever since. Then it waits for its deadline.
    fn overdue(&self, unresolved: usize) -> usize {
        if self.scenario.inbox_max > 1000 {
            unresolved
        } else {
            0
        }
    }

    /// Compares the guests with those that the owners know. Describes a difference.
    fn lost_guests(&self) -> Option<String> {
        let mut guests = Vec::new();
        let mut known = 0;
        for pid in self.pids() {
            let process = self.process(pid)?;
            known += process.router.guest_count();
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
    fn wrong_copies(&self) -> Option<String> {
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
                            machine.config()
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

    /// Checks that every client has its accepted messages, and that no sender waits for a receipt.
    pub fn check_received(&mut self) {
        for id in 0..self.clients.len() {
            let client = &self.clients[id];
            let Some(connection) = client.connection else {
                return self.ledger.fail(format!("client {id} is not connected"));
            };
            let waiting = &self.connections[connection].waiting;
            let waiting = waiting.iter().find(|(_, count)| **count > 0);
            if let Some((name, _)) = waiting.filter(|_| self.overdue(1) > 0) {
                return self.ledger.fail(format!("{name} has no receipt"));
            }
        }
        if !self.scenario.careful {
            return;
        }
        for (number, message) in self.ledger.messages.iter().enumerate() {
            if !message.accepted {
                continue;
            }
            let devices = self.clients.iter().enumerate();
            let to = match message.to {
                Target::User(user) => user,
                Target::Room(room) => {
                    if let Some(missing) = self.who_misses(room, number) {
                        let text = format!("accepted, but not received by {missing}: {message:?}");
                        return self.ledger.fail(text);
                    }
                    continue;
                }
            };
            let devices: Vec<_> = devices.filter(|(_, c)| c.user == to).collect();
            let missing = (devices.iter())
                .find(|(id, c)| !c.may_miss(number, message) && !message.received.contains(id));
            if let Some((missing, _)) = missing {
                let text = format!("accepted, but not received by client {missing}: {message:?}");
                return self.ledger.fail(text);
            }
        }
    }

    /// Lets every client send one more message.
    pub fn last_words(&mut self) {
        for client in 0..self.clients.len() {
            if let Some(id) = self.clients[client].connection
                && self.connections[id].welcomed
            {
                let to = (self.clients[client].user + 1) % self.scenario.users;
                self.send_new(client, id, Target::User(to));
                if self.scenario.rooms > 0 {
                    self.send_new(client, id, Target::Room(client % self.scenario.rooms));
                }
                self.clients[client].said_last = true;
            }
        }
    }

    pub fn check_last_words(&mut self) {
        for (id, client) in self.clients.iter().enumerate() {
            if !client.said_last {
                return self
                    .ledger
                    .fail(format!("client {id} could not send at the end"));
            }
            if self.scenario.inbox_max > 1000 && !client.pending.is_empty() {
                let text = format!("client {id} still waits for {:?}", client.pending);
                return self.ledger.fail(text);
            }
        }
    }
}
