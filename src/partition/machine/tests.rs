//! Event sequences that once broke a guarantee. Messages arrive at once, and each test sets which nodes see each other.

use crate::store::Count;
use std::collections::VecDeque;

use super::*;
use crate::id::{UserId, ZoneName};
use crate::store::Message;

/// Number by which a sender identifies a message.
type Id = u64;

struct Cluster {
    now: Millis,
    nodes: BTreeMap<u32, (Process, Partition<Id>)>,
    /// Live members that each node sees. The ring prefers the nodes in the order of their ids.
    views: BTreeMap<u32, Vec<Process>>,
    zones: Vec<(Process, ZoneName)>,
    under_way: VecDeque<(Process, Process, ReplicaMessage)>,
    blocked: BTreeSet<(u32, u32)>,
    /// True if chunks of copies are lost.
    copies_nothing: bool,
    /// Nodes whose disks do not answer.
    stalled: BTreeSet<u32>,
    /// Amount of data that nodes have set aside as outdated.
    set_aside: usize,
    min_copies: usize,
    may_lack: bool,
    /// The nodes whose disks are in an unusual state.
    disks: BTreeMap<u32, LocalDisk<'static>>,
    /// Live nodes that the ring leaves out.
    unwanted: BTreeSet<u32>,
    chunk_bytes: usize,
    /// The size of each chunk that was sent, in bytes.
    chunks: Vec<usize>,
    /// Accepted messages, each with the number of copies in its receipt and the time.
    accepted: Vec<(Id, usize, Millis)>,
}

fn inbox() -> StreamKey {
    StreamKey::Inbox(UserId::new("zoe").unwrap())
}

impl Cluster {
    /// Starts a cluster that keeps two copies.
    fn new(nodes: u32) -> Self {
        let mut cluster = Self {
            now: 0,
            nodes: BTreeMap::new(),
            views: BTreeMap::new(),
            zones: Vec::new(),
            under_way: VecDeque::new(),
            blocked: BTreeSet::new(),
            copies_nothing: false,
            stalled: BTreeSet::new(),
            set_aside: 0,
            min_copies: 1,
            may_lack: false,
            disks: BTreeMap::new(),
            unwanted: BTreeSet::new(),
            chunk_bytes: 64 * 1024,
            chunks: Vec::new(),
            accepted: Vec::new(),
        };
        (1..=nodes).for_each(|id| cluster.start(id));
        cluster.see_all();
        cluster.run(5000);
        assert_eq!(cluster.owners(), [1]);
        cluster
    }

    /// Splits a cluster of two nodes that has the messages 1 to 3. Then both nodes get message 4.
    fn split() -> Self {
        let mut cluster = Self::new(2);
        (1..=3).for_each(|id| cluster.send(id));
        cluster.run(100);
        cluster.block(1, 2);
        for id in [1, 2] {
            cluster.views.insert(id, vec![cluster.nodes[&id].0]);
        }
        cluster.run(3000);
        assert_eq!(cluster.owners(), [1, 2]);
        cluster.send(4);
        cluster
    }

    /// Starts three nodes that need two copies, and commits message 1. Then the replica gets nothing, and chunks are lost.
    fn with_silent_replica() -> Self {
        let mut cluster = Self::new(3);
        cluster.min_copies = 2;
        cluster.send(1);
        cluster.run(100);
        cluster.copies_nothing = true;
        cluster.block(1, 2);
        cluster
    }

    fn start(&mut self, id: u32) {
        let me = Process {
            started_ms: self.now,
            id,
        };
        self.nodes
            .insert(id, (me, Partition::new(me, Arc::default())));
    }

    /// Ends a node's process. Returns its copy, as its disk would have it.
    fn stop(&mut self, id: u32) -> PartitionLog {
        let (_, mut partition) = self.nodes.remove(&id).unwrap();
        self.see_all();
        match partition.role {
            Role::Owner(owner) => owner.copy,
            _ => *partition.copy.take().unwrap(),
        }
    }

    /// Starts a node with a copy from its disk.
    fn start_with(&mut self, id: u32, copy: PartitionLog) {
        self.start(id);
        let (_, partition) = self.nodes.get_mut(&id).unwrap();
        partition.promised.round = copy.history().0.last().unwrap().id.round;
        partition.copy = Some(Box::new(copy));
        self.see_all();
    }

    fn kill(&mut self, id: u32) {
        self.nodes.remove(&id);
        self.see_all();
    }

    fn see_all(&mut self) {
        let live: Vec<Process> = self.nodes.values().map(|(node, _)| *node).collect();
        let views = self.nodes.keys().map(|id| (*id, live.clone()));
        self.views = views.collect();
    }

    fn change(&mut self, id: u32, change: impl FnOnce(&mut Partition<Id>, &mut Step<'_, Id>)) {
        let Some((me, partition)) = self.nodes.get_mut(&id) else {
            return;
        };
        let mut preference = self.views[&id].clone();
        preference.retain(|node| !self.unwanted.contains(&node.id));
        let members = Members {
            delays: &[],
            zones: &self.zones,
            clock: Version::at_ms(self.now),
            age_max_ms: Millis::MAX,
            conversation_age_ms: 0,
            now: self.now,
            live: &self.views[&id],
            preference: &preference,
            replicas: 2,
            min_copies: self.min_copies,
            absent: 0,
            may_lack: self.may_lack,
            disk: self.disks.get(&id).copied().unwrap_or_default(),
            chunk_bytes: self.chunk_bytes,
        };
        let (mut step, mut chunks) = (Step::new(members), Step::new(members));
        change(partition, &mut step);
        for output in &step.out {
            if let Output::WantsChunk(from, _) = output {
                partition.next_chunk(&mut chunks, *from);
            }
        }
        for output in step.out.into_iter().chain(chunks.out) {
            if let Output::Send {
                message: ReplicaMessage::Snapshot(chunk),
                ..
            } = &output
            {
                self.chunks.push(chunk.content.size());
            }
            match output {
                Output::Settled {
                    to,
                    copies,
                    outcomes,
                    ..
                } if outcomes == [Outcome::Done] => self.accepted.push((to, copies, self.now)),
                Output::Send { message, .. }
                    if self.copies_nothing && matches!(message, ReplicaMessage::Snapshot(_)) => {}
                Output::Flush {
                    to,
                    attempt,
                    offset,
                } if !self.stalled.contains(&id) => {
                    let message = ReplicaMessage::Flushed { attempt, offset };
                    self.under_way.push_back((*me, to, message));
                }
                Output::SetAside(count) => self.set_aside += count,
                Output::Send { to, message } => self.under_way.push_back((*me, to, message)),
                _ => {}
            }
        }
    }

    fn run(&mut self, length: Millis) {
        for _ in 0..length / 10 {
            self.now += 10;
            if self.now.is_multiple_of(250) {
                for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                    self.change(id, Partition::tick);
                }
            }
            for (from, to, message) in std::mem::take(&mut self.under_way) {
                let is_there = self.nodes.get(&to.id).is_some_and(|(node, _)| *node == to);
                if is_there && !self.blocked.contains(&(from.id, to.id)) {
                    self.change(to.id, |p, step| {
                        p.receive(step, from, message);
                    });
                }
            }
        }
    }

    fn block(&mut self, a: u32, b: u32) {
        self.blocked.extend([(a, b), (b, a)]);
    }

    fn owners(&self) -> Vec<u32> {
        let owners = self.nodes.iter().filter(|(_, (_, p))| p.is_owner());
        owners.map(|(id, _)| *id).collect()
    }

    /// Sends a message to every owner.
    fn send(&mut self, id: Id) {
        self.owners()
            .into_iter()
            .for_each(|owner| self.send_to(owner, id));
    }

    fn send_to(&mut self, owner: u32, id: Id) {
        let from = UserId::new("ann").unwrap();
        let message = Message::new(&from, &id.to_string(), "1", 0, false);
        let operation = Operation::Append {
            stream: inbox(),
            key: message.key(&inbox()),
            message,
            version: Version::at_ms(self.now),
            age_ms: 0,
            count: Count::default(),
            earlier: Vec::new(),
        };
        self.change(owner, |partition, step| {
            let offset = partition.append(step, &operation).unwrap();
            partition.wait(step, id, vec![(offset, Outcome::Done)]);
        });
    }

    /// Lets node 1 change a keyed entry. The change is accepted under `id` when it is on enough disks.
    fn put(&mut self, id: Id, key: Key, value: Value) {
        self.change(1, |partition, step| {
            let (offset, _) = partition.put(step, &inbox(), key, value).unwrap();
            partition.wait_for_disks(step, id, offset);
        });
    }

    fn copy(&self, id: u32) -> &PartitionLog {
        self.nodes[&id].1.copy().unwrap()
    }

    /// Returns the messages that a reader with the position `at` gets, and its `recovered`.
    fn read(&self, at: Position) -> (Vec<Id>, Option<bool>) {
        let partition = &self.nodes[&self.owners()[0]].1;
        let resumed = partition
            .subscribe(&inbox(), Resume::After(at), false)
            .unwrap();
        let (copy, committed) = partition.served().unwrap();
        let entries = copy.stream(&inbox()).into_iter();
        let entries = entries.flat_map(|stream| stream.after(resumed.cursor));
        let entries = entries.filter(|entry| entry.offset <= committed && !resumed.has_seen(entry));
        let ids = entries.map(|entry| entry.message.id().parse().unwrap());
        (ids.collect(), resumed.recovered)
    }

    /// Sends every 50 ms and returns the longest time without an accepted message.
    fn longest_wait(&mut self, length: Millis, mut each: impl FnMut(&mut Self)) -> Millis {
        let (start, mut last, mut longest) = (self.now, self.now, 0);
        while self.now < start + length {
            each(self);
            self.send(self.now);
            self.run(50);
            let accepted = self.accepted.last().map_or(start, |(_, _, at)| *at);
            last = last.max(accepted);
            longest = longest.max(self.now - last);
        }
        longest
    }
}

#[test]
fn an_older_complete_copy_and_a_newer_incomplete_one_are_merged() {
    let mut cluster = Cluster::new(3);
    (1..=3).for_each(|id| cluster.send(id));
    cluster.run(100);
    // The replica n2 is silent. n3 takes its place, but gets no earlier messages.
    cluster.copies_nothing = true;
    cluster.block(1, 2);
    let silent = cluster.nodes[&2].0;
    cluster.change(1, |p, step| p.connected(step, silent));
    cluster.run(4000);
    (4..=6).for_each(|id| cluster.send(id));
    cluster.run(1000);
    assert_eq!(cluster.accepted.len(), 6);
    assert!(cluster.accepted.iter().all(|(_, copies, _)| *copies == 2));
    cluster.copies_nothing = false;
    cluster.kill(1);
    cluster.run(3000);
    let all = (vec![1, 2, 3, 4, 5, 6], Some(true));
    assert_eq!(cluster.read(Position::START), all);
}

#[test]
fn messages_that_went_to_a_dead_replica_do_not_wait_for_the_old_data_of_the_next_one() {
    let mut cluster = Cluster::with_silent_replica();
    (2..=3).for_each(|id| cluster.send(id));
    cluster.kill(2);
    cluster.run(400);
    let accepted = cluster
        .accepted
        .iter()
        .map(|(id, copies, _)| (*id, *copies));
    assert_eq!(accepted.collect::<Vec<_>>(), [(1, 2), (2, 2), (3, 2)]);
    assert!(!cluster.copy(3).is_complete());
    cluster.copies_nothing = false;
    cluster.kill(1);
    cluster.run(3000);
    assert_eq!(cluster.read(Position::START).0, [2, 3]);
}

#[test]
fn a_change_that_went_to_a_dead_replica_is_not_accepted_while_the_next_one_lacks_its_message() {
    let mut cluster = Cluster::with_silent_replica();
    let target = cluster.copy(1).messages(&inbox()).next().unwrap();
    let change = target.cancelling(&inbox());
    cluster.change(1, |partition, step| {
        let offset = partition.append(step, &change).unwrap();
        partition.wait(step, 2, vec![(offset, Outcome::Done)]);
    });
    cluster.send(3);
    cluster.kill(2);
    cluster.run(400);
    let accepted = cluster.accepted.iter().map(|(id, ..)| *id);
    assert_eq!(accepted.collect::<Vec<_>>(), [1, 3]);
}

#[test]
fn a_partition_recovers_if_the_node_that_takes_over_dies() {
    let mut cluster = Cluster::new(4);
    cluster.send(1);
    cluster.run(100);
    // n4 does not answer, so n2 campaigns and waits.
    cluster.blocked.insert((4, 2));
    cluster.kill(1);
    cluster.run(500);
    assert!(cluster.owners().is_empty());
    // n2 has the last copy. Another one must exist before n2 dies, too.
    cluster.run(9000);
    cluster.kill(2);
    cluster.run(3000);
    assert_eq!(cluster.read(Position::START), (vec![1], Some(true)));
}

#[test]
fn a_new_node_waits_for_existing_copies_before_it_becomes_owner() {
    let mut cluster = Cluster::new(3);
    cluster.send(1);
    cluster.run(100);
    // A new node campaigns before the others notice that the owner is dead.
    cluster.nodes.remove(&1);
    cluster.start(1);
    let live: Vec<Process> = cluster.nodes.values().map(|(node, _)| *node).collect();
    cluster.views.insert(1, live);
    cluster.run(1000);
    assert!(cluster.owners().is_empty());
    cluster.see_all();
    cluster.run(1000);
    assert_eq!(cluster.read(Position::START), (vec![1], Some(true)));
}

#[test]
fn a_member_that_notices_the_death_of_the_owner_later_is_asked_again() {
    let mut cluster = Cluster::new(3);
    cluster.send(1);
    cluster.run(100);
    // n3 has no copy. It campaigns while n2, which has one, still takes the owner for alive.
    cluster.nodes.remove(&1);
    let live = cluster.nodes.values().map(|(node, _)| *node).collect();
    cluster.views.insert(3, live);
    cluster.change(3, Partition::campaign);
    cluster.run(100);
    cluster.see_all();
    cluster.run(1000);
    assert_eq!(cluster.owners(), [2]);
    assert_eq!(cluster.read(Position::START), (vec![1], Some(true)));
}

#[test]
fn readers_miss_nothing_if_a_new_owner_dies_right_after_the_hand_over() {
    let mut cluster = Cluster::new(3);
    cluster.kill(1);
    cluster.run(3000);
    cluster.send(1);
    cluster.start(1);
    cluster.see_all();
    while cluster.owners() != [1] {
        assert!(cluster.now < 60_000, "n1 should get the partition back");
        cluster.run(10);
    }
    cluster.kill(1);
    cluster.run(1000);
    assert_eq!(cluster.read(Position::START), (vec![1], Some(true)));
}

#[test]
fn a_new_node_does_not_start_an_empty_partition_while_it_connects() {
    let mut cluster = Cluster::new(3);
    cluster.send(1);
    cluster.run(100);
    cluster.start(1);
    cluster.see_all();
    cluster.block(1, 2);
    cluster.block(1, 3);
    cluster.run(4000);
    assert_eq!(cluster.owners(), [2]);
}

#[test]
fn a_higher_ballot_on_one_disk_does_not_delay_a_restart_of_all_nodes() {
    let mut cluster = Cluster::new(3);
    (1..=3).for_each(|id| cluster.start(id));
    cluster.see_all();
    let (member, partition) = cluster.nodes.get_mut(&3).unwrap();
    partition.promised = Ballot::after(50, *member);
    cluster.run(1000);
    assert_eq!(cluster.owners(), [1]);
}

#[test]
fn a_replica_that_followed_another_owner_starts_over() {
    let mut cluster = Cluster::new(3);
    let [owner, other] = [1, 3].map(|id| cluster.nodes[&id].0);
    let replica = &mut cluster.nodes.get_mut(&2).unwrap().1;
    replica.copy = Some(Box::new(PartitionLog::new(other, &Arc::default())));
    // The owner learns of a higher ballot and announces itself again.
    cluster.nodes.get_mut(&3).unwrap().1.promised = Ballot::after(50, other);
    cluster.change(1, |partition, step| partition.connected(step, other));
    cluster.run(1000);
    assert_eq!(cluster.copy(2).owner, owner);
    assert!(cluster.copy(2).is_complete());
}

#[test]
fn one_broken_connection_does_not_stop_a_partition() {
    let mut cluster = Cluster::new(4);
    cluster.block(1, 2);
    let wait = cluster.longest_wait(60_000, |_| ());
    assert!(wait <= 2500, "nothing was accepted for {wait} ms");
    let alone = cluster.accepted.iter().filter(|(_, copies, _)| *copies < 2);
    let alone = alone.count();
    assert!(alone <= 60, "{alone} messages had no second copy");
}

#[test]
fn a_node_that_restarts_again_and_again_does_not_stop_a_partition() {
    let mut cluster = Cluster::new(3);
    cluster.kill(2);
    cluster.run(5000);
    cluster.block(1, 2);
    cluster.block(3, 2);
    let wait = cluster.longest_wait(60_000, |cluster| {
        if cluster.now.is_multiple_of(3000) {
            cluster.start(2);
            cluster.see_all();
        }
    });
    assert!(wait <= 1000, "nothing was accepted for {wait} ms");
}

#[test]
fn a_transfer_of_ownership_to_an_unreachable_node_is_reverted() {
    let mut cluster = Cluster::new(3);
    cluster.send(1);
    cluster.kill(1);
    cluster.run(3000);
    assert_eq!(cluster.owners(), [2]);
    cluster.start(1);
    cluster.see_all();
    while cluster.owners() == [2] {
        cluster.run(10);
        cluster.change(2, Partition::tick);
    }
    assert!(
        cluster.owners().is_empty(),
        "n1 does not know that it is the owner"
    );
    cluster.block(1, 2);
    assert!(cluster.longest_wait(10_000, |_| {}) < 9000);
    assert_eq!(cluster.owners(), [2]);
    cluster.blocked.clear();
    cluster.run(10_000);
    assert_eq!(cluster.owners(), [1]);
}

#[test]
fn both_sides_of_a_network_split_continue_and_are_merged() {
    let mut cluster = Cluster::split();
    cluster.run(1000);
    let position = |id| {
        let (copy, committed) = cluster.nodes[&id].1.served().unwrap();
        copy.history().position(committed)
    };
    let positions = [1, 2].map(position);
    // Only the losing side learns that the user has read everything.
    let config = |id| cluster.nodes[&id].1.config().unwrap();
    let loser = if config(1).beats(config(2)) { 2 } else { 1 };
    let through = cluster.copy(loser).end();
    cluster.change(loser, |partition, step| {
        let stream = inbox();
        let _ = partition.append(step, &Operation::Read { stream, through });
    });
    cluster.run(100);
    cluster.blocked.clear();
    cluster.see_all();
    cluster.run(8000);
    assert_eq!(cluster.owners(), [1]);
    assert_eq!(
        cluster.read(Position::START),
        (vec![1, 2, 3, 4], Some(true))
    );
    for position in positions {
        assert_eq!(cluster.read(position), (vec![], Some(true)));
        // The same holds for the new position that the reader gets.
        let partition = &cluster.nodes[&1].1;
        let resumed = partition.subscribe(&inbox(), Resume::After(position), false);
        let next = partition.copy().unwrap().history();
        let next = next.position(resumed.unwrap().cursor);
        assert_eq!(cluster.read(next), (vec![], Some(true)));
    }
    for id in [1, 2] {
        let stream = cluster.copy(id).stream(&inbox()).unwrap();
        assert_eq!(stream.waiting().messages, 0, "{stream:?}");
    }
}

#[test]
fn a_replica_keeps_its_earlier_copy_until_the_new_one_is_complete() {
    let mut cluster = Cluster::split();
    cluster.run(100);
    cluster.blocked.clear();
    cluster.see_all();
    // The loser has a history of its own, so it begins with an empty copy.
    let loser = loop {
        cluster.run(10);
        assert!(cluster.now < 60_000, "no replica begins anew");
        let mut nodes = [1, 2].into_iter();
        if let Some(loser) = nodes.find(|id| !cluster.copy(*id).is_complete()) {
            break loser;
        }
    };
    cluster.kill(3 - loser);
    cluster.run(5000);
    assert_eq!(cluster.read(Position::START).0, [1, 2, 3, 4]);
}

#[test]
fn a_merge_that_a_replica_has_only_partly_is_repeated() {
    let mut cluster = Cluster::new(4);
    for (a, b) in [(1, 3), (1, 4), (2, 3), (2, 4)] {
        cluster.block(a, b);
    }
    let sides = [[1, 2], [3, 4]].map(|side| side.map(|id| cluster.nodes[&id].0).to_vec());
    for id in 1..=4 {
        let side = usize::from(id > 2);
        cluster.views.insert(id, sides[side].clone());
    }
    cluster.run(5000);
    assert_eq!(cluster.owners(), [1, 3]);
    let sent: Vec<Id> = (1..=100).collect();
    for id in &sent {
        cluster.send_to(3, *id);
    }
    cluster.run(100);
    assert_eq!(cluster.accepted.len(), sent.len());
    assert!(cluster.accepted.iter().all(|(_, copies, _)| *copies == 2));
    cluster.blocked.clear();
    cluster.kill(4);
    // The owner merges the copy of n3 and dies when its replica has only the first operations.
    let is_merged = |(from, to, message): &(Process, Process, ReplicaMessage)| {
        let is_new = match message {
            ReplicaMessage::Append { operations, .. } => operations[0].stream().is_some(),
            _ => false,
        };
        is_new && (from.id, to.id) == (1, 2)
    };
    let first = loop {
        cluster.run(10);
        assert!(cluster.now < 60_000, "no operation was merged");
        if let Some(first) = cluster.under_way.iter().position(is_merged) {
            break first;
        }
    };
    cluster.under_way.truncate(first + 1);
    cluster.kill(1);
    cluster.run(5000);
    assert_eq!(cluster.read(Position::START).0, sent);
}

/// Returns the messages `Remove` and `Follow` of an owner with these branches.
fn remove_and_follow(ballot: Ballot, known: Vec<Branch>, whole: Offset) -> [ReplicaMessage; 2] {
    let remove = ReplicaMessage::Remove {
        ballot,
        known: known.clone(),
    };
    let follow = ReplicaMessage::Follow {
        forgotten: 0,
        ballot,
        known,
        whole,
    };
    [remove, follow]
}

#[test]
fn a_replica_refuses_to_continue_a_copy_that_was_removed() {
    let mut cluster = Cluster::new(2);
    cluster.send(1);
    cluster.run(100);
    let (owner, ballot) = (
        cluster.nodes[&1].0,
        cluster.nodes[&1].1.config().unwrap().ballot,
    );
    let known: Vec<Branch> = cluster.copy(1).known().cloned().collect();
    for message in remove_and_follow(ballot, known, 1) {
        cluster.change(2, |partition, step| {
            partition.receive(step, owner, message);
        });
        assert!(cluster.nodes[&2].1.copy().is_none());
    }
    cluster.run(3000);
    assert!(cluster.copy(2).is_complete());
}

#[test]
fn a_replica_acknowledges_several_operations_at_once() {
    let mut cluster = Cluster::new(2);
    (1..=3).for_each(|id| cluster.send(id));
    let operations = std::mem::take(&mut cluster.under_way);
    assert_eq!(operations.len(), 3);
    cluster.change(2, |partition, step| {
        for (owner, _, operation) in operations {
            partition.receive(step, owner, operation);
        }
    });
    let answers = cluster.under_way.make_contiguous();
    let [(.., ReplicaMessage::Acked { offset, .. })] = answers else {
        panic!("not a single acknowledgement: {answers:?}");
    };
    let offset = *offset;
    assert_eq!(offset, cluster.copy(1).end());
    cluster.run(100);
    assert_eq!(cluster.accepted.len(), 3);
}

#[test]
fn a_transfer_restarts_if_its_source_becomes_complete() {
    let mut cluster = Cluster::new(1);
    cluster.chunk_bytes = 1;
    cluster.send(1);
    cluster.run(100);
    (2..=3).for_each(|id| cluster.start(id));
    cluster.see_all();
    let copy = |cluster: &Cluster| {
        cluster.nodes[&2]
            .1
            .copy()
            .map(|copy| (copy.is_complete(), copy.streams().len()))
    };
    while copy(&cluster) != Some((false, 1)) {
        cluster.run(10);
    }
    cluster.copies_nothing = true;
    cluster.send(2);
    cluster.run(50);
    cluster.copies_nothing = false;
    let other = cluster.nodes[&3].0;
    let fetch = |cluster: &mut Cluster, known| {
        let message = ReplicaMessage::Fetch {
            id: 1,
            known,
            resume: None,
        };
        cluster.change(2, |p, step| p.receive(step, other, message));
        cluster.under_way.pop_back().unwrap().2
    };
    let first = fetch(&mut cluster, vec![Branch::default()]);
    assert!(matches!(first, ReplicaMessage::Snapshot(chunk) if !chunk.is_last));
    let owner = cluster.nodes[&1].0;
    cluster.change(2, |partition, _| partition.give_up_transfer(owner));
    while copy(&cluster) != Some((true, 1)) {
        cluster.run(10);
    }
    let second = fetch(&mut cluster, Vec::new());
    assert!(matches!(second, ReplicaMessage::Report(report) if report.is_refusal));
}

#[test]
fn a_replica_keeps_its_copy_if_the_owner_lacks_its_messages() {
    let mut cluster = Cluster::new(2);
    cluster.send(1);
    cluster.run(100);
    let rival = Process {
        started_ms: 0,
        id: 3,
    };
    let mut known = Branch::default();
    known.history.open(Ballot::after(0, rival), true);
    let (ballot, known) = (Ballot::after(100, rival), vec![known]);
    for message in remove_and_follow(ballot, known, 0) {
        cluster.change(2, |partition, step| {
            partition.receive(step, rival, message);
        });
        assert!(cluster.copy(2).stream(&inbox()).is_some());
    }
}

#[test]
fn messages_need_min_copies_but_reads_do_not() {
    let mut cluster = Cluster::new(2);
    cluster.min_copies = 2;
    cluster.send(1);
    cluster.run(100);
    cluster.kill(1);
    cluster.run(3000);
    assert_eq!(cluster.read(Position::START), (vec![1], Some(true)));
    cluster.send(2);
    cluster.run(3000);
    assert_eq!(cluster.accepted.len(), 1);
    cluster.start(1);
    cluster.see_all();
    cluster.run(3000);
    cluster.send(3);
    cluster.run(100);
    assert_eq!(
        cluster
            .accepted
            .last()
            .map(|(id, copies, _)| (*id, *copies)),
        Some((3, 2))
    );
}

#[test]
fn a_replica_becomes_complete_even_if_messages_are_replaced_meanwhile() {
    let mut cluster = Cluster::new(2);
    cluster.chunk_bytes = 1;
    cluster.kill(2);
    cluster.send(1);
    cluster.start(2);
    cluster.see_all();
    for id in 2..300 {
        cluster.send(id);
        let through = cluster.copy(1).end() - 1;
        cluster.change(1, |partition, step| {
            let stream = inbox();
            let drop = Operation::Drop { stream, through };
            partition.append(step, &drop);
        });
        cluster.run(10);
    }
    assert!(cluster.copy(2).is_complete());
}

/// Returns a cluster whose only node has one inbox with 3,000 messages, and whose second node has just started.
fn with_large_inbox_and_new_node() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.chunk_bytes = 4000;
    (1..=3000).for_each(|id| cluster.send(id));
    cluster.start(2);
    cluster.see_all();
    cluster
}

fn assert_replica_is_equal(cluster: &Cluster) {
    let contents = |id| {
        let copy = cluster.copy(id);
        let entries = copy.messages(&inbox());
        let entries: Vec<_> = entries
            .map(|entry| (entry.offset, &entry.message))
            .collect();
        let waiting = copy.stream(&inbox()).map(crate::store::Stream::waiting);
        let (ids, memory) = (copy.first_ids(usize::MAX, |_| true), copy.budget.usage());
        (entries, waiting, copy.floor(&inbox()), ids, memory)
    };
    assert!(cluster.copy(2).is_complete());
    assert!(contents(1) == contents(2));
}

#[test]
fn a_large_stream_and_its_ids_go_in_bounded_chunks_while_it_changes() {
    let mut cluster = with_large_inbox_and_new_node();
    for round in 1..300 {
        cluster.send(3000 + round);
        let read = Operation::Read {
            stream: inbox(),
            through: 9 * round,
        };
        let evict = Operation::Evict {
            stream: inbox(),
            offsets: vec![round, 3000 - round],
        };
        cluster.change(1, |partition, step| {
            partition.append_all(step, &[read, evict]);
        });
        cluster.run(10);
    }
    assert_replica_is_equal(&cluster);
    let largest = cluster.chunks.iter().max().unwrap();
    assert!(*largest <= cluster.chunk_bytes + 100, "{largest}");
}

#[test]
fn a_transfer_resumes_in_the_middle_of_a_stream_after_each_broken_connection() {
    let mut cluster = with_large_inbox_and_new_node();
    // No connection lasts for more than a few chunks.
    let has_all = |cluster: &Cluster| {
        let copy = cluster.nodes[&2].1.copy();
        copy.is_some_and(|copy| copy.messages(&inbox()).count() == 3000)
    };
    while !has_all(&cluster) {
        assert!(cluster.now < 60_000, "the transfer does not end");
        cluster.run(200);
        cluster.under_way.clear();
        for (id, other) in [(1, 2), (2, 1)] {
            let other = cluster.nodes[&other].0;
            cluster.change(id, |partition, step| partition.connected(step, other));
        }
    }
    cluster.run(2000);
    assert_replica_is_equal(&cluster);
}

#[test]
fn a_transfer_restarts_if_its_source_gets_ids() {
    let mut cluster = with_large_inbox_and_new_node();
    let run_until = |cluster: &mut Cluster, is_there: fn(&PartitionLog) -> bool| {
        while !cluster.nodes[&2].1.copy().is_some_and(is_there) {
            assert!(cluster.now < 60_000, "the transfer does not get there");
            cluster.run(10);
        }
    };
    let fetch = |cluster: &mut Cluster, known| {
        let (rival, resume) = (Process::default(), None);
        let message = ReplicaMessage::Fetch {
            id: 1,
            known,
            resume,
        };
        cluster.change(2, |partition, step| partition.receive(step, rival, message));
        cluster.under_way.pop_back().unwrap().2
    };
    // A node forgets the transfers to those that are not live.
    cluster.views.get_mut(&2).unwrap().push(Process::default());
    run_until(&mut cluster, |copy| copy.messages(&inbox()).count() > 100);
    // Only this operation is news for the rival: the copy does not claim what chunks have brought.
    cluster.send(3001);
    run_until(&mut cluster, |copy| copy.end() == 3001);
    let first = fetch(&mut cluster, vec![Branch::default()]);
    assert!(matches!(first, ReplicaMessage::Snapshot(chunk) if !chunk.is_last));
    run_until(&mut cluster, |copy| copy.first_ids(2, |_| true).len() == 2);
    assert!(!cluster.copy(2).is_complete());
    let second = fetch(&mut cluster, Vec::new());
    assert!(matches!(second, ReplicaMessage::Report(report) if report.is_refusal));
}

#[test]
fn a_resumed_transfer_repeats_a_stream_that_has_changed_meanwhile() {
    let mut cluster = with_large_inbox_and_new_node();
    while cluster.chunks.len() < 5 {
        cluster.run(10);
    }
    cluster.block(1, 2);
    let (stream, offsets) = (inbox(), vec![2]);
    let evict = Operation::Evict { stream, offsets };
    cluster.change(1, |partition, step| _ = partition.append(step, &evict));
    cluster.run(2000);
    assert!(
        cluster
            .copy(2)
            .messages(&inbox())
            .any(|entry| entry.offset == 2)
    );
    cluster.blocked.clear();
    cluster.run(12_000);
    assert_replica_is_equal(&cluster);
}

#[test]
fn an_owner_outbids_a_rival_that_members_may_know() {
    outbids_after(|config| {
        let known = Vec::new();
        ReplicaMessage::Owner { config, known }
    });
    // The rival has stopped, and reports its last ballot.
    outbids_after(|config| {
        ReplicaMessage::Report(Report {
            promised: config.ballot,
            newest: None,
            branch: None,
            has_more: false,
            is_refusal: false,
        })
    });
}

/// Checks that the owner announces itself again after this news of a rival that another member follows.
fn outbids_after(news: impl Fn(Configuration) -> ReplicaMessage) {
    let mut cluster = Cluster::new(5);
    let ballot = |cluster: &Cluster, id| cluster.nodes[&id].1.config().unwrap().ballot;
    cluster.block(1, 3);
    cluster.block(1, 4);
    cluster.kill(2);
    // The owner raises its ballot for the next replica, which does not answer, and does not announce that ballot.
    while ballot(&cluster, 5) == ballot(&cluster, 1) {
        cluster.run(10);
        assert!(cluster.now < 20_000);
    }
    let own = ballot(&cluster, 1);
    let rival = Process {
        started_ms: 0,
        id: 0,
    };
    let rival = Configuration {
        ballot: Ballot {
            round: own.round,
            owner: rival,
        },
        root: own,
        replicas: Vec::new(),
    };
    assert!(ballot(&cluster, 5) < rival.ballot && rival.ballot < own);
    let (config, known) = (rival.clone(), Vec::new());
    let announcement = ReplicaMessage::Owner { config, known };
    let (from, member) = (rival.ballot.owner, cluster.nodes[&3].0);
    cluster.change(5, |it, step| it.receive(step, from, announcement));
    cluster.change(1, |it, step| it.receive(step, member, news(rival.clone())));
    cluster.run(50);
    assert!(ballot(&cluster, 5) > rival.ballot);
    assert_eq!(cluster.owners(), [1]);
}

#[test]
fn the_stand_in_for_a_silent_replica_is_in_another_zone_than_the_owner() {
    let mut cluster = Cluster::new(4);
    let zones = ["a", "b", "a", "b"].map(|zone| ZoneName::new(zone).unwrap());
    cluster.zones = cluster.views[&1].iter().copied().zip(zones).collect();
    cluster.block(1, 2);
    cluster.send(1);
    cluster.run(3000);
    // The whole zone of the owner fails.
    cluster.blocked.clear();
    cluster.kill(1);
    cluster.kill(3);
    cluster.run(10_000);
    assert_eq!(cluster.accepted.len(), 1);
    assert_eq!(
        cluster.copy(2).stream(&inbox()).map(|it| it.last > 0),
        Some(true)
    );
}

#[test]
fn a_removal_is_answered_only_when_enough_disks_have_it() {
    for (stalled, is_answered) in [(None, true), (Some(1), false), (Some(2), false)] {
        let mut cluster = Cluster::new(2);
        cluster.min_copies = 2;
        cluster.stalled.extend(stalled);
        cluster.put(7, Key::Messages, Value::Removed);
        cluster.send(8);
        cluster.run(6000);
        let has = |id| cluster.accepted.iter().any(|(it, ..)| *it == id);
        assert_eq!((has(7), has(8)), (is_answered, true), "{stalled:?}");
    }
}

#[test]
fn a_node_that_has_missed_a_removal_shows_no_message_once_it_meets_the_other_side() {
    let mut cluster = Cluster::new(2);
    cluster.send(1);
    cluster.run(100);
    cluster.may_lack = true;
    cluster.block(1, 2);
    for id in [1, 2] {
        cluster.views.insert(id, vec![cluster.nodes[&id].0]);
    }
    cluster.run(3000);
    cluster.put(2, Key::Messages, Value::Removed);
    let shows_it = |cluster: &Cluster| {
        let partition = &cluster.nodes[&2].1;
        let is_open = partition.subscribe(&inbox(), Resume::Unread, false).is_ok();
        is_open && cluster.copy(2).stream(&inbox()).is_some()
    };
    assert!(shows_it(&cluster));
    cluster.may_lack = false;
    cluster.see_all();
    // The connection comes a while after the membership.
    for step in 0..100 {
        cluster.change(2, Partition::tick);
        assert!(!shows_it(&cluster), "at {step}");
        if step == 20 {
            cluster.blocked.clear();
            for (id, other) in [(1, 2), (2, 1)] {
                let other = cluster.nodes[&other].0;
                cluster.change(id, |partition, step| partition.connected(step, other));
            }
        }
        cluster.run(100);
    }
    assert_eq!(cluster.read(Position::START).0, [0; 0]);
}

#[test]
fn an_owner_whose_transfer_was_cut_short_keeps_the_marks_and_its_replicas_get_them() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, Key::Named("member".into()), Value::Maximum(1));
    cluster.send(2);
    cluster.run(100);
    cluster.block(1, 2);
    cluster.unwanted.insert(3);
    cluster.put(3, Key::Named("member".into()), Value::Maximum(2));
    cluster.put(4, Key::Named("other".into()), Value::Maximum(1));
    cluster.run(2000);
    // The replica gets a chunk that has only the first entry.
    cluster.chunk_bytes = 1;
    cluster.blocked.clear();
    let key = Key::Named("member".into());
    let value = |cluster: &Cluster, id| Some(cluster.copy(id).keyed(&inbox(), &key)?.value.clone());
    while value(&cluster, 2) != Some(Value::Maximum(2)) {
        assert!(cluster.now < 60_000, "the replica has got no chunk");
        cluster.run(10);
    }
    assert!(!cluster.copy(2).is_complete());
    cluster.unwanted.clear();
    cluster.kill(1);
    cluster.run(8000);
    for id in [2, 3] {
        assert_eq!(value(&cluster, id), Some(Value::Maximum(2)));
    }
}

#[test]
fn a_new_replica_gets_keyed_entries_in_many_chunks() {
    let mut cluster = Cluster::new(2);
    cluster.chunk_bytes = 500;
    for number in 0..20 {
        cluster.put(
            number,
            Key::Named(number.to_string().into()),
            Value::Maximum(number),
        );
    }
    cluster.start(2);
    cluster.see_all();
    cluster.run(2000);
    let entries = |id| cluster.copy(id).keyed_entries(None).collect::<Vec<_>>();
    assert_eq!((entries(2).len(), entries(2)), (20, entries(1)));
}

#[test]
fn a_replica_that_has_missed_forgotten_marks_begins_anew() {
    let mut cluster = Cluster::new(2);
    let key = || Key::Named("member".into());
    cluster.put(1, key(), Value::Maximum(1));
    cluster.run(100);
    cluster.block(1, 2);
    cluster.put(2, key(), Value::Removed);
    cluster.run(2000);
    let forget = Operation::ForgetMarks(cluster.copy(1).end());
    cluster.change(1, |partition, step| _ = partition.append(step, &forget));
    cluster.blocked.clear();
    cluster.run(12_000);
    assert_eq!(cluster.copy(2).end(), cluster.copy(1).end());
    assert_eq!(
        (cluster.copy(2).keyed(&inbox(), &key()), cluster.set_aside),
        (None, 1)
    );
}

#[test]
fn a_new_replica_keeps_what_it_has_acknowledged_when_it_follows_again() {
    let mut cluster = Cluster::new(2);
    cluster.put(1, Key::Messages, Value::Removed);
    cluster.run(100);
    let forget = Operation::ForgetMarks(cluster.copy(1).end());
    cluster.change(1, |partition, step| _ = partition.append(step, &forget));
    cluster.copies_nothing = true;
    cluster.start(2);
    cluster.see_all();
    cluster.run(1000);
    cluster.send(2);
    cluster.run(100);
    assert_eq!(cluster.accepted.last().map(|it| (it.0, it.1)), Some((2, 2)));
    let replica = cluster.nodes[&2].0;
    cluster.change(1, |partition, step| partition.connected(step, replica));
    cluster.run(6000);
    cluster.kill(1);
    cluster.run(8000);
    assert_eq!(
        (cluster.read(Position::START).0, cluster.set_aside),
        (vec![2], 0)
    );
}

#[test]
fn a_copy_from_a_disk_recovers_nobody_while_absent_nodes_may_have_more() {
    /// What the other nodes know when the copy comes back.
    #[derive(Debug, Clone, Copy)]
    enum Others {
        Nothing,
        TheConfiguration,
        AnEmptyPartition,
    }
    use Others::{AnEmptyPartition, Nothing, TheConfiguration};
    for others in [Nothing, TheConfiguration, AnEmptyPartition] {
        for may_lack in [false, true] {
            let mut cluster = Cluster::new(3);
            cluster.send(1);
            cluster.run(100);
            let position = cluster.copy(1).history().position(cluster.copy(1).end());
            let copy = cluster.stop(2);
            cluster.kill(1);
            cluster.may_lack = may_lack;
            if !matches!(others, TheConfiguration) {
                cluster.start(3);
                cluster.see_all();
            }
            if matches!(others, AnEmptyPartition) {
                cluster.run(1000);
            }
            cluster.start_with(2, copy);
            cluster.run(10_000);
            assert_eq!(cluster.read(position).1, Some(!may_lack), "{others:?}");
        }
    }
}

#[test]
fn a_node_that_drains_keeps_its_copy_unless_enough_other_disks_have_one() {
    for (nodes, disks, keeps) in [(2, 2, true), (3, 2, true), (3, 3, false)] {
        let mut cluster = Cluster::new(nodes);
        cluster.send(1);
        let disks = cluster.views[&1][..disks].to_vec().leak();
        cluster.disks.insert(1, LocalDisk::Draining { disks });
        cluster.unwanted.insert(1);
        cluster.run(5000);
        let (_, partition) = &cluster.nodes[&1];
        assert!(!partition.is_needed(), "the drain can end");
        assert_eq!(partition.copy().is_some(), keeps, "{nodes} {disks:?}");
    }
}

#[test]
fn an_owner_whose_disk_has_failed_hands_over_and_does_not_count_its_own_copy() {
    let mut cluster = Cluster::new(3);
    // The next owner waits for a disk that never writes.
    let (_, partition) = cluster.nodes.get_mut(&2).unwrap();
    partition.journal = Some((Arc::new(Journal::new(true)), PartitionId(0)));
    cluster.kill(1);
    cluster.run(1000);
    cluster.send(1);
    cluster.run(1000);
    assert_eq!((cluster.owners(), cluster.accepted.len()), (vec![2], 0));
    cluster.disks.insert(2, LocalDisk::Refusing);
    cluster.unwanted.insert(2);
    cluster.run(5000);
    assert_eq!((cluster.owners(), cluster.accepted[0].1), (vec![3], 1));
}

#[test]
fn a_disk_whose_copy_is_removed_does_not_count_for_a_removal() {
    let mut cluster = Cluster::new(2);
    cluster.min_copies = 2;
    let (owner, replica) = (cluster.nodes[&1].0, cluster.nodes[&2].0);
    cluster.change(1, |_, step| {
        let mut flushes = crate::partition::flush::Flushes::default();
        flushes.add(step.now, 7, 1);
        flushes.advance(step, owner, None, |_| vec![(replica, 1)]);
        flushes.flushed(owner, 0, 1);
        flushes.flushed(replica, 1, 1);
        flushes.forget(replica);
        // A late answer does not count either.
        flushes.flushed(replica, 1, 1);
        flushes.advance(step, owner, Some(1), |_| Vec::new());
    });
    assert_eq!(cluster.accepted, []);
}

#[test]
fn an_owner_that_began_empty_after_a_restart_gives_way_to_a_past_from_a_later_round() {
    let mut cluster = Cluster::new(1);
    cluster.kill(1);
    cluster.start(2);
    // Two candidates have met when the cluster was new.
    cluster.nodes.get_mut(&2).unwrap().1.promised.round = 1;
    cluster.see_all();
    cluster.run(5000);
    cluster.send(1);
    cluster.run(100);
    let past = cluster.stop(2);
    let root = past.history().root();

    cluster.may_lack = true;
    cluster.start(1);
    cluster.see_all();
    cluster.run(5000);
    cluster.send(2);
    cluster.start_with(2, past);
    cluster.run(10_000);
    let copy = cluster.stop(1);
    assert_eq!(copy.history().root(), root);
    assert_eq!(copy.messages(&inbox()).count(), 2);
}
