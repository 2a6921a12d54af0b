//! The simulated cluster: its processes and links, and what each process knows about the others.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::sync::Arc;

use ringpost::partition::{
    ChunkWish, Configuration, Members, Output, Partition, Purpose, ReplicaMessage, Step, Transfers,
};
use ringpost::store::{
    Budget, Changes, Journal, Operation, Position, Process as Id, Retention, Value, Version,
};

use super::clients::{Asker, Client, MessageId, Reader, Sent, Stored};
use super::disks::{Copies, partition_id};
use super::excuses::Division;
use super::keyed::{Place, Write};

/// Microseconds of simulated time.
pub type Micros = u64;

pub const PARTITIONS: usize = 3;
pub const STREAMS: u64 = 3;
const TICK: Micros = 250_000;
/// An age that nothing reaches.
const NEVER: Micros = 1 << 50;
/// A history with more events has nodes that answer each other without end. Usual ones have fewer than 200,000.
const EVENTS_MAX: u64 = 1_000_000;
/// A node that has drained for this long gets no more copies, even if there are too few other nodes.
pub const DRAIN: Micros = 10_000_000;
/// After this time without news, other nodes consider a member dead.
const DEAD: Micros = 2_000_000;

/// The times of a history.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// Time of the last fault.
    pub calm: Micros,
    /// Time when clients stop sending.
    pub quiet: Micros,
    pub end: Micros,
    /// Maximum length of a split or pause.
    pub fault_max: Micros,
    /// Owners forget what has reached the ages below, and all is forgotten by the end.
    pub is_long: bool,
    /// Maximum age of a message.
    pub age: Micros,
    /// Time for which ids are remembered.
    pub ids: Micros,
    /// `--max-absence`.
    pub absence: Micros,
}

impl Plan {
    const USUAL: Self = Self {
        calm: 60_000_000,
        quiet: 65_000_000,
        end: 110_000_000,
        fault_max: 12_000_000,
        is_long: false,
        age: NEVER,
        ids: NEVER,
        absence: NEVER,
    };

    /// Returns a history of many ages, in which some nodes are absent for longer than `--max-absence`.
    fn long(rng: &mut Rng) -> Self {
        let calm = rng.pick(&[90, 150, 300]).expect("not empty") * 1_000_000;
        Self {
            calm,
            quiet: calm + 30_000_000,
            end: calm + 140_000_000,
            fault_max: 30_000_000,
            is_long: true,
            age: rng.pick(&[8_000_000, 25_000_000]).expect("not empty"),
            ids: 12_000_000,
            absence: rng.pick(&[8_000_000, 15_000_000]).expect("not empty"),
        }
    }
}

pub struct Rng(u64);

impl Rng {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        hash(self.0)
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    pub fn index(&mut self, bound: usize) -> usize {
        usize::try_from(self.below(bound as u64)).expect("small")
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn pick<T: Copy>(&mut self, items: &[T]) -> Option<T> {
        items.get(self.index(items.len().max(1))).copied()
    }
}

fn hash(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[derive(Clone, Copy, Debug)]
pub struct Gossip {
    beats: u64,
    pub draining_since: Option<Micros>,
    pub replicas: usize,
}

#[derive(Debug)]
pub enum Item {
    Tick,
    Connected(Id),
    Gossip(BTreeMap<Id, Gossip>),
    Message(usize, Id, ReplicaMessage),
    Send(MessageId),
    Apply(usize, Operation),
    Put(Place, Value),
    WantsChunk(usize, Id, ChunkWish),
    /// Everything up to this position is on disk.
    Written(usize, Position),
}

pub enum Event {
    Arrive {
        from: u32,
        to: Id,
        connection: u64,
        item: Item,
    },
    Run(Id),
    Tick(Id),
    Outcome {
        id: MessageId,
        copies: Option<usize>,
    },
    Client(usize),
    Reader(usize),
    Backend,
    Fault,
    Check,
    Start(u32),
    Kill(u32),
    /// Pauses a node for this time.
    Pause(u32, Micros),
    Reconnect(u32, u32),
    Unblock(u32, u32),
    Enqueue(Id, Item),
    /// This many changes of the process are on its disk.
    Written(Id, usize),
}

/// The live members, and the ring's order for each partition.
#[derive(Default, Clone, PartialEq, Eq, Debug)]
pub struct View {
    pub live: Vec<Id>,
    pub preference: Vec<Vec<Id>>,
    pub replicas: usize,
    /// See [`Members::absent`].
    absent: usize,
    /// See [`Members::may_lack`].
    may_lack: bool,
}

pub struct Process {
    pub id: Id,
    pub journal: Arc<Journal>,
    pub budget: Arc<Budget>,
    pub retention: Vec<Retention>,
    /// The wall clock is ahead by this time.
    clock_ahead: Micros,
    age_max: Micros,
    disk: Disk,
    pub partitions: Vec<Partition<Asker>>,
    transfers: Transfers,
    inbox: VecDeque<Item>,
    is_scheduled: bool,
    pub busy_until: Micros,
    /// Until this time, each step takes 20 times as long.
    pub slow_until: Micros,
    members: BTreeMap<Id, (Gossip, Micros)>,
    pub me: Gossip,
    has_joined: bool,
    ticked: Micros,
    pub view: View,
    min_copies: usize,
    chunk_bytes: usize,
    /// See [`Plan::calm`].
    calm: Micros,
}

impl Disk {
    fn is_done(&self) -> bool {
        self.unwritten.is_empty() && self.waiting.is_empty()
    }

    fn wait(&mut self, partition: usize, what: Unwritten) {
        self.waiting.push_back((self.count, partition, what));
    }
}

impl Process {
    pub fn is_responsive(&self, now: Micros) -> bool {
        self.busy_until <= now + 100_000 && self.inbox.len() < 5
    }

    pub fn members(&self, now: Micros, partition: usize) -> Members<'_> {
        Members {
            delays: &[],
            zones: &[],
            now: now / 1000,
            clock: Version::at_ms((now + self.clock_ahead) / 1000),
            age_max_ms: self.age_max / 1000,
            conversation_age_ms: 0,
            live: &self.view.live,
            preference: self
                .view
                .preference
                .get(partition)
                .map_or(&[], Vec::as_slice),
            replicas: self.view.replicas.max(1),
            min_copies: self.min_copies,
            absent: self.view.absent,
            may_lack: self.view.may_lack,
            disk: ringpost::partition::LocalDisk::Usual,
            // With one message in each round trip, the last copies would not be complete by the end.
            chunk_bytes: if now < self.calm {
                self.chunk_bytes
            } else {
                self.chunk_bytes.max(4096)
            },
        }
    }
}

/// Changes that a process has not written to its disk yet.
#[derive(Default)]
struct Disk {
    unwritten: VecDeque<Changes>,
    /// Number of all changes so far.
    count: usize,
    /// Acks and positions that must wait for the disk, each with the number of changes before it and its partition.
    waiting: VecDeque<(usize, usize, Unwritten)>,
    is_writing: bool,
}

enum Unwritten {
    Acked(Id, ReplicaMessage),
    Own(Position),
    /// The answer to a node, perhaps this one, that wants an operation on disk.
    Flushed(Id, ReplicaMessage),
}

/// How nodes write to disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sync {
    Always,
    /// Everything is on disk after this time.
    Within(Micros),
}

#[derive(Default)]
pub struct Link {
    last_arrival: Micros,
    connection: u64,
    pub is_blocked: bool,
    /// Only gossip passes before this time, because one of the two processes has just started.
    pub opens_at: Micros,
}

pub struct Outcome {
    pub result: Result<(), String>,
    pub counts: BTreeMap<&'static str, u64>,
}

#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct World {
    pub rng: Rng,
    pub now: Micros,
    pub plan: Plan,
    queue: BTreeMap<(Micros, u64), Event>,
    events: u64,
    pub processes: BTreeMap<u32, Process>,
    /// The last killed processes. Their copies still count for receipts.
    pub buried: Vec<Process>,
    /// How nodes write to disk, if they have disks.
    pub sync: Option<Sync>,
    /// Changes on the disk of each node. A process that dies loses its other changes.
    pub disks: BTreeMap<u32, Vec<Changes>>,
    /// The copies on the disks of nodes that have died and not started again.
    pub shelves: BTreeMap<u32, Copies>,
    /// Earlier states of disks.
    pub old_disks: BTreeMap<u32, Vec<Changes>>,
    /// Nodes may start from old or damaged disks.
    pub has_bad_disks: bool,
    /// Nodes that have started from such a disk since the copies were last complete.
    pub spoilt: BTreeSet<u32>,
    /// The last time when a disk has lost copies: it was spoilt, or its node has left for good.
    pub disk_lost_at: Option<Micros>,
    /// Nodes that have left by a drain.
    pub departed: BTreeSet<u32>,
    /// The last time when data of each partition was set aside as outdated.
    pub set_aside_at: [Option<Micros>; PARTITIONS],
    /// Maximum difference between two wall clocks.
    pub skew: Micros,
    pub writes: Vec<Write>,
    pub stored: BTreeMap<MessageId, Stored>,
    nodes: u32,
    pub divisions: [Division; PARTITIONS],
    /// Times when processes were killed.
    pub deaths: Vec<Micros>,
    pub links: BTreeMap<(u32, u32), Link>,
    pub clients: Vec<Client>,
    pub readers: Vec<Reader>,
    pub accepted: BTreeMap<MessageId, Sent>,
    /// Messages that an owner has dropped, some before their receipt.
    pub dropped: HashSet<MessageId>,
    /// All copies have been made again since the last death.
    pub is_restored: bool,
    /// There are faults that divide partitions: splits, long pauses, and nodes that are away with their disks.
    pub has_splits: bool,
    pub rivals: BTreeMap<(usize, Id, Id), Micros>,
    pub unserved: Vec<Micros>,
    failure: Option<String>,
    pub counts: BTreeMap<&'static str, u64>,
    is_traced: bool,
    pub replicas: usize,
    pub min_copies: usize,
    /// Maximum usual delay of a message.
    pub latency: Micros,
    /// Maximum wait for a part of a copy while other partitions are copied.
    copying: Micros,
    chunk_bytes: usize,
    /// One in this many messages drops all earlier ones of its stream, so that streams become empty and fill again.
    pub drops: Option<u64>,
}

pub fn run(seed: u64, is_traced: bool) -> Outcome {
    let mut rng = Rng(hash(seed));
    let nodes = 3 + u32::try_from(rng.below(3)).expect("small");
    let latency = rng.pick(&[1500, 1500, 20_000, 200_000]).expect("not empty");
    let copying = rng.pick(&[2000, 100_000, 3_000_000]).expect("not empty");
    let min_copies = rng.pick(&[1, 1, 2]).expect("not empty");
    let chunk_bytes = rng.pick(&[50, 500, 65_536]).expect("not empty");
    let mut world = World {
        latency,
        copying,
        chunk_bytes,
        drops: rng.pick(&[None, None, None, Some(1), Some(5)]).flatten(),
        has_splits: rng.one_in(2),
        rng,
        now: 0,
        queue: BTreeMap::new(),
        events: 0,
        processes: BTreeMap::new(),
        buried: Vec::new(),
        sync: None,
        disks: BTreeMap::new(),
        plan: Plan::USUAL,
        shelves: BTreeMap::new(),
        old_disks: BTreeMap::new(),
        has_bad_disks: false,
        spoilt: BTreeSet::new(),
        disk_lost_at: None,
        departed: BTreeSet::new(),
        set_aside_at: Default::default(),
        skew: 0,
        writes: Vec::new(),
        stored: BTreeMap::new(),
        nodes,
        divisions: Default::default(),
        deaths: Vec::new(),
        links: BTreeMap::new(),
        clients: Vec::new(),
        readers: Vec::new(),
        accepted: BTreeMap::new(),
        dropped: HashSet::new(),
        is_restored: false,
        rivals: BTreeMap::new(),
        unserved: vec![0; PARTITIONS],
        failure: None,
        counts: BTreeMap::new(),
        is_traced,
        replicas: 2,
        min_copies,
    };
    if world.rng.one_in(3) {
        world.has_bad_disks = world.rng.one_in(2);
        let times = [Sync::Always, Sync::Always, Sync::Within(100_000)];
        (world.sync, world.has_splits) = (world.rng.pick(&times), true);
    }
    if world.rng.one_in(6) {
        world.plan = Plan::long(&mut world.rng);
    }
    world.skew = world.rng.pick(&[0, 50_000, 1_000_000]).expect("not empty");
    // A removal excuses the loss of all that came before it, so some histories have none.
    if !world.rng.one_in(3) {
        world.after(2_000_000, Event::Backend);
    }
    (1..=nodes).for_each(|id| world.start(id));
    world.add_clients(nodes);
    world.after(10_000_000, Event::Fault);
    world.after(100_000, Event::Check);
    while let Some(((at, _), event)) = world.queue.pop_first() {
        if at > world.plan.end || world.failure.is_some() {
            break;
        }
        world.now = at;
        world.handle(event);
        if world.events > EVENTS_MAX {
            world.fail("endless exchange of messages".to_owned());
        }
    }
    (world.counts).insert("longest history, events", world.events);
    if world.failure.is_none() {
        world.check_end();
        world.check_budgets();
    }
    if let Some(failure) = &world.failure {
        world.log(|| format!("FAILED seed {seed}: {failure}"));
    }
    Outcome {
        result: world.failure.map_or(Ok(()), Err),
        counts: world.counts,
    }
}

impl World {
    pub fn after(&mut self, delay: Micros, event: Event) {
        self.events += 1;
        self.queue.insert((self.now + delay, self.events), event);
    }

    #[expect(clippy::cast_precision_loss, reason = "only printed")]
    pub fn log(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{:>10.3} {}", self.now as f64 / 1e6, text());
        }
    }

    pub fn fail(&mut self, text: String) {
        self.failure.get_or_insert(text);
    }

    pub fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    pub fn ids(&self) -> Vec<u32> {
        self.processes.keys().copied().collect()
    }

    fn start(&mut self, id: u32) {
        let id = Id {
            started_ms: self.now / 1000,
            id,
        };
        self.log(|| format!("{id:?} starts"));
        self.departed.remove(&id.id);
        let me = Gossip {
            beats: 0,
            draining_since: None,
            replicas: self.replicas,
        };
        let is_strict = self.sync == Some(Sync::Always);
        let journal = Arc::new(Journal::new(is_strict));
        let budget = Arc::<Budget>::default();
        let mut partitions: Vec<Partition<Asker>> = (0..PARTITIONS)
            .map(|_| Partition::new(id, Arc::clone(&budget)))
            .collect();
        if self.sync.is_some() {
            let (mut copies, has_loss) = self.read_disk(id.id, &journal, &budget);
            for (number, partition) in partitions.iter_mut().enumerate() {
                let copies = copies.remove(&partition_id(number)).unwrap_or_default();
                partition.attach_journal(&journal, partition_id(number), copies, has_loss);
            }
        }
        let process = Process {
            id,
            partitions,
            transfers: Transfers::default(),
            journal,
            budget,
            retention: (0..PARTITIONS).map(|_| Retention::default()).collect(),
            clock_ahead: self.rng.below(self.skew + 1),
            age_max: self.plan.age,
            disk: Disk::default(),
            inbox: VecDeque::new(),
            is_scheduled: false,
            busy_until: 0,
            slow_until: 0,
            members: BTreeMap::new(),
            me,
            has_joined: false,
            ticked: self.now,
            view: View::default(),
            min_copies: self.min_copies,
            chunk_bytes: self.chunk_bytes,
            calm: self.plan.calm,
        };
        self.processes.insert(id.id, process);
        for other in self.ids() {
            // Late connections at time 0 would create several clusters.
            let is_late = self.now > 0 && self.rng.one_in(3);
            let longest = if is_late { 3_000_000 } else { 50_000 };
            let delay = self.rng.below(longest);
            for link in [(id.id, other), (other, id.id)] {
                self.links.entry(link).or_default().opens_at = self.now + delay;
            }
            self.after(delay, Event::Reconnect(id.id, other));
        }
        let delay = self.rng.below(TICK);
        self.after(delay, Event::Tick(id));
    }

    pub fn process(&mut self, id: Id) -> Option<&mut Process> {
        self.processes
            .get_mut(&id.id)
            .filter(|process| process.id == id)
    }

    pub fn transmit(&mut self, from: u32, to: Id, item: Item) {
        let longest = if self.rng.one_in(50) {
            40_000
        } else {
            self.latency
        };
        let delay = 100 + self.rng.below(longest);
        let link = self.links.entry((from, to.id)).or_default();
        let is_closed = self.now < link.opens_at && !matches!(item, Item::Gossip(_));
        if link.is_blocked || is_closed {
            return;
        }
        link.last_arrival = link.last_arrival.max(self.now + delay) + 1;
        let (delay, connection) = (link.last_arrival - self.now, link.connection);
        self.after(
            delay,
            Event::Arrive {
                from,
                to,
                connection,
                item,
            },
        );
    }

    fn enqueue(&mut self, to: Id, item: Item) {
        let now = self.now;
        let Some(process) = self.process(to) else {
            return;
        };
        process.inbox.push_back(item);
        if !process.is_scheduled {
            process.is_scheduled = true;
            let delay = process.busy_until.saturating_sub(now);
            self.after(delay, Event::Run(to));
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrive {
                from,
                to,
                connection,
                item,
            } => {
                let link = self.links.get(&(from, to.id));
                if link.is_none_or(|link| link.connection == connection) {
                    self.enqueue(to, item);
                }
            }
            Event::Run(id) => self.run_next(id),
            Event::Tick(id) => {
                if self.process(id).is_some() {
                    self.enqueue(id, Item::Tick);
                    self.after(TICK, Event::Tick(id));
                }
            }
            Event::Enqueue(id, item) => self.enqueue(id, item),
            Event::Written(id, count) => self.written(id, count),
            Event::Outcome { id, copies } => self.outcome(id, copies),
            Event::Client(client) => self.send(client),
            Event::Reader(reader) => {
                self.read(reader);
                let delay = 50_000 + self.rng.below(3_000_000);
                self.after(delay, Event::Reader(reader));
            }
            Event::Backend => self.backend(),
            Event::Fault => {
                if self.now < self.plan.calm {
                    self.fault();
                    let delay = self.rng.below(6_000_000);
                    self.after(delay, Event::Fault);
                }
            }
            Event::Check => {
                self.check();
                self.after(100_000, Event::Check);
            }
            Event::Start(id) => {
                if !self.processes.contains_key(&id) {
                    self.start(id);
                }
            }
            Event::Kill(id) => self.kill(id),
            Event::Reconnect(a, b) => self.reconnect(a, b),
            Event::Pause(id, length) => {
                self.log(|| format!("n{id} stands still for {length} µs"));
                let until = self.now + length;
                if let Some(process) = self.processes.get_mut(&id) {
                    process.busy_until = until;
                }
            }
            Event::Unblock(a, b) => {
                self.log(|| format!("link n{a} to n{b} works again"));
                self.links.entry((a, b)).or_default().is_blocked = false;
                self.reconnect(a, b);
            }
        }
    }

    /// Breaks the connections between two nodes, or only the one from `a` to `b`. Messages on their way are lost. Both
    /// nodes are told about the new connection.
    pub fn reconnect(&mut self, a: u32, b: u32) {
        self.links.entry((a, b)).or_default().connection += 1;
        if self.rng.one_in(2) {
            self.links.entry((b, a)).or_default().connection += 1;
        }
        for (from, to) in [(a, b), (b, a)] {
            let ids = (self.processes.get(&from), self.processes.get(&to));
            if let (Some(from), Some(to)) = ids {
                let (from, to) = (from.id, to.id);
                self.enqueue(to, Item::Connected(from));
            }
        }
    }

    fn run_next(&mut self, id: Id) {
        let now = self.now;
        let Some(process) = self.process(id) else {
            return;
        };
        if process.busy_until > now {
            let delay = process.busy_until - now;
            return self.after(delay, Event::Run(id));
        }
        let Some(item) = process.inbox.pop_front() else {
            process.is_scheduled = false;
            return;
        };
        let mut cost = match &item {
            Item::Message(_, _, ReplicaMessage::Snapshot(_)) => 2000,
            Item::Tick => 200,
            _ => 20,
        };
        if process.slow_until > now {
            cost *= 20;
        }
        process.busy_until = now + cost;
        self.step(id, item);
        self.after(cost, Event::Run(id));
    }

    fn step(&mut self, id: Id, item: Item) {
        let now = self.now;
        match item {
            Item::Tick => self.tick(id),
            Item::Gossip(members) => {
                let Some(process) = self.process(id) else {
                    return;
                };
                for (member, gossip) in members {
                    let known = process.members.get(&member);
                    if member != id && known.is_none_or(|(known, _)| known.beats < gossip.beats) {
                        process.members.insert(member, (gossip, now));
                    }
                }
            }
            Item::Connected(peer) => {
                if let Some(process) = self.process(id) {
                    process.transfers.connected(peer);
                }
                for partition in 0..PARTITIONS {
                    self.change(id, partition, |p, step| {
                        p.connected(step, peer);
                    });
                }
            }
            Item::Message(partition, from, message) => {
                let mut messages = vec![message];
                if let Some(process) = self.process(id) {
                    // Nodes handle what they get together about a partition in one step.
                    while let Some(Item::Message(of, by, _)) = process.inbox.front()
                        && (*of, *by) == (partition, from)
                        && let Some(Item::Message(.., next)) = process.inbox.pop_front()
                    {
                        messages.push(next);
                    }
                    for answer in messages.iter().filter(|message| message.answers_fetch()) {
                        let partition = partition_id(partition);
                        (process.transfers).answered(now / 1000, from, partition, answer);
                    }
                }
                self.log(|| format!("p{partition} {from:?} -> {id:?} {messages:?}"));
                self.change(id, partition, |p, step| {
                    for message in messages {
                        p.receive(step, from, message);
                    }
                });
            }
            Item::WantsChunk(partition, from, wish) => {
                if let Some(process) = self.process(id) {
                    process.transfers.want(from, partition_id(partition), wish);
                }
            }
            Item::Written(partition, through) => {
                self.change(id, partition, |p, step| {
                    p.written(step, through);
                });
            }
            Item::Put(place, value) => self.put(id, place, value),
            Item::Send(message) => self.take_message(id, message),
            Item::Apply(partition, operation) => self.apply(id, partition, &operation),
        }
        self.request_chunks(id);
    }

    /// Gives up the transfers that have stalled, and goes on with the others, as the router does.
    fn request_chunks(&mut self, id: Id) {
        let now = self.now / 1000;
        let stalled = (self.process(id)).map(|process| process.transfers.take_stalled(now));
        for (from, partition) in stalled.into_iter().flatten() {
            self.change(id, partition.0.into(), |p, _| p.give_up_transfer(from));
        }
        while let Some(process) = self.process(id)
            && let Some(request) = process.transfers.next_request(now, Purpose::Replica)
        {
            let mut is_sent = false;
            self.change(id, request.partition.0.into(), |p, step| {
                is_sent = p.next_chunk(step, request.from);
            });
            if !is_sent && let Some(process) = self.process(id) {
                process.transfers.withdraw(request);
            }
        }
    }

    fn tick(&mut self, id: Id) {
        let now = self.now;
        let Some(process) = self.process(id) else {
            return;
        };
        process.me.beats += 1;
        let paused = now - process.ticked;
        process.ticked = now;
        if paused > 1_000_000 && id.id.is_multiple_of(2) {
            // Some nodes notice their own pause. The others consider all other nodes dead.
            process
                .members
                .values_mut()
                .for_each(|(_, heard)| *heard += paused);
        }
        let known = process
            .members
            .iter()
            .map(|(&id, &(gossip, _))| (id, gossip));
        let mut gossip: BTreeMap<Id, Gossip> = known.collect();
        gossip.insert(id, process.me);
        let newest = |node: u32| gossip.keys().filter(|id| id.id == node).max().copied();
        let is_live = |member: &Id| {
            let heard = process.members.get(member).map(|(_, heard)| *heard);
            let is_heard = heard.is_some_and(|at| at + DEAD > now);
            *member == id || (is_heard && newest(member.id) == Some(*member))
        };
        let live: Vec<Id> = gossip.keys().copied().filter(is_live).collect();
        process.has_joined |= live.len() > 1 || now / 1000 > id.started_ms + 5000;
        let has_joined = process.has_joined;
        let replicas = live.iter().map(|id| gossip[id].replicas).max().unwrap_or(1);
        for to in 1..=9 {
            let to = self.processes.get(&to).map(|process| process.id);
            if let Some(to) = to.filter(|to| *to != id) {
                self.transmit(id.id, to, Item::Gossip(gossip.clone()));
            }
        }
        if !has_joined {
            return;
        }
        let preference = (0..PARTITIONS as u64).map(|partition| {
            let since = |id: &Id| gossip[id].draining_since;
            let stay = |id: &Id| since(id).is_none_or(|since| now < since + DRAIN);
            let mut order: Vec<Id> = live.iter().copied().filter(stay).collect();
            order.sort_by_key(|id| {
                let place = hash(u64::from(id.id) * 1000 + partition);
                (since(id).is_some(), place)
            });
            order
        });
        let (absent, may_lack) = self.census(id, &live);
        let view = View {
            absent,
            may_lack,
            preference: preference.collect(),
            live,
            replicas,
        };
        let process = self.process(id).expect("checked above");
        let has_changed = process.view != view;
        let newcomers = view
            .live
            .iter()
            .filter(|it| **it != id && !process.view.live.contains(it));
        let newcomers: Vec<Id> = newcomers.copied().collect();
        process.view = view;
        // A node connects to each member of which it learns.
        for member in newcomers {
            self.enqueue(id, Item::Connected(member));
        }
        if has_changed {
            self.log(|| format!("{id:?} sees {:?}", self.processes[&id.id].view));
        }
        for partition in 0..PARTITIONS {
            self.change(id, partition, |p, step| {
                p.tick(step);
            });
        }
        // The last operations must have reached all copies when they are compared.
        if self.plan.is_long && now + 3_000_000 < self.plan.end {
            self.sweep(id);
        }
        if self.sync.is_some() && self.rng.one_in(20) {
            self.write_again(id);
        }
        let process = &self.processes[&id.id];
        let is_empty = process.partitions.iter().all(|p| p.copy().is_none());
        if process.me.draining_since.is_some() && is_empty {
            self.leave(id);
        }
    }

    /// Returns the number of absent nodes, as a node knows it, and whether they may have messages that no live disk has.
    fn census(&self, id: Id, live: &[Id]) -> (usize, bool) {
        let members = &self.processes[&id.id].members;
        let heard = |node: &u32| {
            let processes = members.iter().filter(|(member, _)| member.id == *node);
            processes.map(|(_, (_, at))| *at).max()
        };
        let is_away =
            |node: &u32| !live.iter().any(|it| it.id == *node) && !self.departed.contains(node);
        let counts =
            |node: &u32| self.now < heard(node).unwrap_or(id.started_ms * 1000) + self.plan.absence;
        let away = (1..=self.nodes).filter(is_away);
        // A node that this process has never met may have more, however long it stays away.
        let missing = away
            .clone()
            .filter(|node| counts(node) || heard(node).is_none());
        // A node that has come back without its data does not replace the process that this one is waiting for.
        let is_first_met = |it: &Id| !members.keys().any(|old| old.id == it.id && old < it);
        let spoilt = live.iter().filter(|it| self.spoilt.contains(&it.id));
        let spoilt = spoilt.filter(|it| **it == id || is_first_met(it));
        (
            away.filter(counts).count(),
            self.sync.is_some() && missing.count() + spoilt.count() >= self.min_copies,
        )
    }

    /// Changes a partition of a node and handles the outputs.
    pub fn change(
        &mut self,
        id: Id,
        partition: usize,
        change: impl FnOnce(&mut Partition<Asker>, &mut Step<'_, Asker>),
    ) {
        let now = self.now;
        let Some(process) = self.process(id) else {
            return;
        };
        let mut machine = std::mem::replace(
            &mut process.partitions[partition],
            Partition::new(id, Arc::default()),
        );
        let owned =
            |machine: &Partition<Asker>| machine.config().filter(|_| machine.is_owner()).cloned();
        let before = owned(&machine);
        let mut step = Step::new(process.members(now, partition));
        change(&mut machine, &mut step);
        let outputs = step.out;
        let after = owned(&machine);
        let awaited = machine.next_awaited();
        process.partitions[partition] = machine;
        let records = process.journal.take(usize::MAX, 0).records;
        process.disk.count += records.len();
        process.disk.unwritten.extend(records);
        if let Some(through) = awaited {
            process.disk.wait(partition, Unwritten::Own(through));
        }
        self.write(id);
        self.log_owner((id, partition), before.as_ref(), after.as_ref());
        if before.is_some() != after.is_some() {
            self.look_for_division(partition);
        }
        for output in outputs {
            match output {
                Output::Send { to, message } => {
                    let is_ack = matches!(message, ReplicaMessage::Acked { .. });
                    let waits = is_ack && self.sync == Some(Sync::Always);
                    let process = self.process(id).filter(|process| !process.disk.is_done());
                    match process.filter(|_| waits) {
                        Some(process) => {
                            process.disk.wait(partition, Unwritten::Acked(to, message));
                        }
                        None => self.transmit(id.id, to, Item::Message(partition, id, message)),
                    }
                }
                Output::WantsChunk(from, wish) => {
                    // Partitions without an owner are copied first, and a copy that has begun is completed before others go
                    // on. They wait only for chunks that are already on their way.
                    let has_owner = self.processes[&id.id].partitions[partition]
                        .owner()
                        .is_some();
                    let longest = if has_owner && !wish.has_begun {
                        self.copying()
                    } else {
                        50_000
                    };
                    let delay = self.rng.below(longest);
                    self.after(
                        delay,
                        Event::Enqueue(id, Item::WantsChunk(partition, from, wish)),
                    );
                }
                Output::Settled {
                    to,
                    copies,
                    outcomes,
                    ..
                } => {
                    let is_accepted = outcomes == [ringpost::error::Outcome::Done];
                    match to {
                        Asker::Client(message) => {
                            if is_accepted {
                                self.check_receipt(id, partition, message, copies);
                            }
                            self.answer(id, message, is_accepted.then_some(copies));
                        }
                        Asker::Backend(write) if is_accepted => {
                            self.check_written(id, write, copies);
                        }
                        Asker::Backend(_) => self.count("writes with an unknown outcome"),
                    }
                }
                Output::Flush {
                    to,
                    attempt,
                    offset,
                } => {
                    let answer =
                        Unwritten::Flushed(to, ReplicaMessage::Flushed { attempt, offset });
                    self.process(id)
                        .expect("running")
                        .disk
                        .wait(partition, answer);
                    self.write(id);
                }
                Output::SetAside(count) => {
                    self.log(|| format!("p{partition} {id:?} SETS ASIDE {count}"));
                    self.count("copies set aside");
                    self.set_aside_at[partition] = Some(now);
                }
                Output::Committed(_) | Output::Serving | Output::Silent(_) => {}
            }
        }
    }

    /// Returns the maximum wait for a chunk. The longest ones end with the messages, so that all copies are made in time.
    fn copying(&self) -> Micros {
        if self.now > self.plan.quiet {
            self.copying.min(500_000)
        } else {
            self.copying
        }
    }

    /// Starts to write the waiting changes, unless a write is in progress.
    fn write(&mut self, id: Id) {
        let longest = match self.sync {
            // A change may have to wait for the previous write, too.
            Some(Sync::Within(time)) => time / 2,
            // Some disks stall, but not so late that the cluster cannot settle.
            _ if self.rng.one_in(2000) && self.now < self.plan.quiet => 8_000_000,
            _ => 5000,
        };
        let delay = self.rng.below(longest);
        let Some(process) = self.process(id) else {
            return;
        };
        if !process.disk.is_writing && !process.disk.is_done() {
            process.disk.is_writing = true;
            let count = process.disk.count;
            self.after(delay, Event::Written(id, count));
        }
    }

    /// Handles the end of a write. The first `count` changes of the process are on disk, so other nodes may rely on
    /// them.
    fn written(&mut self, id: Id, count: usize) {
        let Some(process) = self.processes.get_mut(&id.id).filter(|it| it.id == id) else {
            return;
        };
        let disk = &mut process.disk;
        disk.is_writing = false;
        let done = count.saturating_sub(disk.count - disk.unwritten.len());
        let changes = disk.unwritten.drain(..done);
        self.disks.entry(id.id).or_default().extend(changes);
        let ready = disk
            .waiting
            .iter()
            .take_while(|(after, ..)| *after <= count);
        let ready = ready.count();
        for (_, partition, what) in disk.waiting.drain(..ready).collect::<Vec<_>>() {
            match what {
                Unwritten::Flushed(to, message) if to == id => {
                    self.enqueue(id, Item::Message(partition, id, message));
                }
                Unwritten::Acked(to, message) | Unwritten::Flushed(to, message) => {
                    self.transmit(id.id, to, Item::Message(partition, id, message));
                }
                Unwritten::Own(through) => self.enqueue(id, Item::Written(partition, through)),
            }
        }
        self.write(id);
    }

    /// Writes a random number of the waiting changes of a process that dies. The others are lost.
    pub fn forget(&mut self, process: &mut Process) {
        let unwritten = &mut process.disk.unwritten;
        let done = self.rng.below(unwritten.len() as u64 + 1);
        let changes = unwritten.drain(..usize::try_from(done).expect("small"));
        if self.sync.is_some() {
            self.disks.entry(process.id.id).or_default().extend(changes);
        }
    }

    /// Writes checkpoints of a node in small parts, and deletes the old contents of its disk, or stops in the middle. The
    /// changes that wait are written afterwards, although the checkpoints have them.
    fn write_again(&mut self, id: Id) {
        const PART_BYTES: usize = 300;
        let now = self.now / 1000;
        let partitions = self.process(id).expect("running").partitions.iter();
        let checkpoints = partitions.flat_map(|it| it.checkpoint(now, 0, PART_BYTES));
        let mut parts: Vec<Changes> = checkpoints.collect();
        let done = usize::try_from(self.rng.below(2 * parts.len() as u64 + 1)).expect("small");
        let disk = self.disks.entry(id.id).or_default();
        if done < parts.len() {
            parts.truncate(done);
        } else {
            disk.clear();
        }
        disk.extend(parts);
    }

    fn log_owner(
        &self,
        (id, partition): (Id, usize),
        before: Option<&Configuration>,
        after: Option<&Configuration>,
    ) {
        if before != after {
            self.log(|| match after {
                Some(config) => format!("p{partition} {id:?} OWNS {config:?}"),
                None => format!("p{partition} {id:?} STOPS owning"),
            });
        }
    }

    pub fn live_ids(&self) -> BTreeSet<Id> {
        self.processes.values().map(|process| process.id).collect()
    }
}
