//! Faults in the simulated cluster.

use super::world::{DRAIN, Event, Micros, PARTITIONS, World};
use ringpost::store::Process as Id;

impl World {
    pub fn fault(&mut self) {
        let ids = self.ids();
        let (Some(a), Some(b)) = (self.rng.pick(&ids), self.rng.pick(&ids)) else {
            return;
        };
        let longest = if self.rng.one_in(3) {
            self.plan.fault_max
        } else {
            2_500_000
        };
        let length = 200_000 + self.rng.below(longest);
        if self.rng.one_in(3) {
            // A node may die during another fault.
            let (delay, id) = (self.rng.below(5_000_000), self.rng.pick(&ids).unwrap_or(a));
            self.after(delay, Event::Kill(id));
        }
        if self.has_bad_disks && self.rng.one_in(3) {
            self.copy_disk(b);
        }
        if self.sync.is_some() && self.rng.one_in(6) {
            self.log(|| "the power fails".to_owned());
            for id in ids {
                self.kill(id);
            }
            return;
        }
        match self.rng.below(10) {
            0 => self.kill(a),
            1 => {
                self.log(|| format!("connections of n{a} break"));
                ids.iter()
                    .filter(|id| **id != a)
                    .for_each(|&b| self.reconnect(a, b));
            }
            2 if self.has_splits && self.rng.one_in(2) => self.strike_owner(),
            2 => self.strike_after_silence(),
            3 if a != b => {
                self.log(|| format!("connection n{a} n{b} breaks"));
                self.reconnect(a, b);
            }
            4 => self.drain(a),
            5 => {
                self.replicas = 2 + usize::from(self.rng.one_in(2));
                self.log(|| format!("n{a} has --replicas {}", self.replicas));
                self.processes
                    .values_mut()
                    .for_each(|process| process.me.replicas = self.replicas);
            }
            6 => {
                self.log(|| format!("n{a} is slow for {length} µs"));
                let until = self.now + length;
                self.processes.get_mut(&a).expect("running").slow_until = until;
            }
            7 if self.has_splits => self.after(0, Event::Pause(a, length)),
            8 if self.has_splits => self.split(&ids, length),
            9 if self.has_splits && a != b => {
                self.log(|| format!("link n{a} to n{b} is broken for {length} µs"));
                self.block(a, b, length);
            }
            _ => {}
        }
    }

    fn split(&mut self, ids: &[u32], length: Micros) {
        let side: Vec<u32> = ids.iter().copied().filter(|_| self.rng.one_in(2)).collect();
        self.log(|| format!("split: {side:?} apart for {length} µs"));
        let is_one_way = self.rng.one_in(4);
        for &a in &side {
            for b in (1..=9).filter(|b| !side.contains(b)) {
                self.block(a, b, length);
                if !is_one_way {
                    self.block(b, a, length);
                }
            }
        }
    }

    fn drain(&mut self, id: u32) {
        let stay = self
            .processes
            .values()
            .filter(|process| process.me.draining_since.is_none())
            .count();
        let process = self.processes.get_mut(&id).expect("running");
        if stay > 2 && process.me.draining_since.is_none() {
            process.me.draining_since = Some(self.now);
            self.log(|| format!("n{id} drains"));
        }
    }

    pub fn leave(&mut self, id: Id) {
        self.log(|| format!("{id:?} leaves"));
        let process = self.processes.remove(&id.id).expect("running");
        self.bury(process);
        self.disks.remove(&id.id);
        self.old_disks.remove(&id.id);
        self.departed.insert(id.id);
        self.disk_lost_at = self.disk_lost_at.max(self.sync.map(|_| self.now));
        // During a split, one side may now have single copies.
        self.is_restored = false;
        self.count("drained");
        let delay = 1_000_000 + self.rng.below(8_000_000);
        if self.now < self.plan.calm {
            self.after(delay, Event::Start(id.id));
        }
    }

    /// Returns the owner of a random partition, and its replicas.
    fn pick_owner(&mut self) -> Option<(u32, Vec<u32>)> {
        let partition = usize::try_from(self.rng.below(3)).expect("small");
        let mut machines = self
            .processes
            .values()
            .map(|process| &process.partitions[partition]);
        let config = machines.find(|machine| machine.is_owner())?.config()?;
        let replicas = config.replicas.iter().map(|replica| replica.node.id);
        Some((config.ballot.owner.id, replicas.collect()))
    }

    /// Breaks an owner's connections to its replicas and pauses the owner until another node takes over. Then the old
    /// owner accepts the messages that have waited, and dies. Without sealed copies, the new owner would miss them.
    fn strike_owner(&mut self) {
        let Some((owner, replicas)) = self.pick_owner() else {
            return;
        };
        for &replica in &replicas {
            self.reconnect(owner, replica);
        }
        let start = self.latency * 4 + self.rng.below(200_000);
        let length = 1_900_000 + self.rng.below(1_200_000);
        self.after(start, Event::Pause(owner, length));
        let death = start + length + self.rng.below(2 * self.latency + 20_000);
        self.after(death, Event::Kill(owner));
    }

    /// Silences a replica until another node has replaced it and has new messages. Then breaks the owner's connections to
    /// the other nodes, and kills the owner. Now the old messages are on one node, and the new ones on another.
    fn strike_after_silence(&mut self) {
        let Some((owner, replicas)) = self.pick_owner() else {
            return;
        };
        let Some(replica) = self.rng.pick(&replicas) else {
            return;
        };
        let length = 3_500_000 + self.rng.below(4_000_000);
        if self.has_splits {
            self.after(0, Event::Pause(replica, length));
        } else if self.is_restored && self.links.values().all(|link| link.opens_at <= self.now) {
            // Gossip still passes, so there is no second owner. With two such faults the next owner might miss a member.
            self.links.entry((owner, replica)).or_default().opens_at = self.now + length;
            self.after(length, Event::Reconnect(owner, replica));
        }
        let again = 2_500_000 + self.rng.below(1_500_000);
        for other in self
            .ids()
            .into_iter()
            .filter(|id| *id != owner && *id != replica)
        {
            self.after(again, Event::Reconnect(owner, other));
        }
        let longest = if self.rng.one_in(2) {
            50_000
        } else {
            3_000_000
        };
        let death = again + self.rng.below(longest);
        self.after(death, Event::Kill(owner));
    }

    fn block(&mut self, a: u32, b: u32, length: Micros) {
        self.links.entry((a, b)).or_default().is_blocked = true;
        self.after(length, Event::Unblock(a, b));
    }

    /// Kills a node, unless this would be a second death that loses messages with two copies. A node with a disk may
    /// always die.
    pub fn kill(&mut self, id: u32) {
        // The operator waits for a node that is about to leave, because its copies go even if no other node can take
        // them.
        let is_leaving = |process: &super::world::Process| {
            let since = process.me.draining_since;
            since.is_some_and(|since| self.now > since + DRAIN - 2_000_000)
        };
        let may = (self.sync.is_some() || (self.is_restored && self.processes.len() >= 3))
            && self.now <= self.plan.calm
            && !self.processes.values().any(is_leaving);
        if !may || !self.processes.contains_key(&id) {
            return;
        }
        (0..PARTITIONS).for_each(|partition| self.look_for_division(partition));
        self.is_restored = false;
        self.deaths.push(self.now);
        self.count("killed");
        let mut process = self.processes.remove(&id).expect("checked above");
        self.log(|| format!("{:?} is KILLED", process.id));
        self.forget(&mut process);
        self.shelve(id);
        self.note_stranded(&process);
        self.bury(process);
        let longest = if self.plan.is_long && self.rng.one_in(4) {
            self.plan.fault_max
        } else {
            10_000_000
        };
        let delay = self.rng.below(longest);
        self.after(delay, Event::Start(id));
        self.check_stored();
    }
}
