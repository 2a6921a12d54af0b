//! The state of a simulated cluster, and the queue of its events.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::fmt;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use ringpost_chat::Offset;
use ringpost_server::router::PeerLink;
use ringpost_server::runtime::random;

use super::agreement::Agreement;
use super::client::Client;
use super::clock::VirtualClock;
use super::connection::Connection;
use super::conversations::Chat;
use super::excuses::Excuses;
use super::feed::Backend;
use super::gossip::{Record, Rings};
use super::ledger::{Ledger, Target};
use super::network::{Intake, Stream};
use super::node::{Machine, Process};
use super::order::Order;
use super::removals::Removal;
use super::scenario::{Fault, MS, SECOND, Scenario};
use super::trace::Trace;
use super::transient::Transients;

/// A node, identified by its machine and the number of its start there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pid {
    pub machine: usize,
    pub start: u32,
}

impl fmt::Debug for Pid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "m{}.{}", self.machine, self.start)
    }
}

/// An event in the simulation.
#[derive(Debug, Clone)]
pub enum Event {
    // The cluster.
    Fault(Fault),
    Start(usize),
    Unblock(Vec<(usize, usize)>),
    Quicken(usize, usize),
    Punctual(usize),
    Steady(Pid),
    Detect(usize),
    Removal(usize),
    CheckRemoved,
    NoteWhoIsApart,
    Agree,
    Backend,
    // A node.
    Tick(Pid),
    Flush(Pid),
    Sync(Pid),
    Join(Pid),
    Alone(Pid),
    Exchange(Pid),
    Resume(Pid),
    Drained(Pid),
    Gossip {
        to: Pid,
        from: usize,
        machine: usize,
        record: Record,
    },
    // Streams between nodes.
    Dial(Pid, Arc<PeerLink>),
    Requests(usize),
    Replies(usize),
    GiveUp(usize),
    Silent(usize),
    Lost(usize),
    // Clients.
    Wake(usize),
    Timer(usize),
    // Connections of clients.
    ReachesNode(usize),
    ReachesClient(usize),
}

#[derive(Debug)]
struct Queued {
    at: u64,
    number: u64,
    event: Event,
}

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for Queued {}

impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

pub struct World {
    pub now: u64,
    pub clock: VirtualClock,
    pub rng: StdRng,
    pub scenario: Scenario,
    pub trace: Trace,
    pub machines: Vec<Machine>,
    pub rings: Rings,
    pub agreement: Agreement,
    /// Ways between machines that are blocked.
    pub blocked: BTreeSet<(usize, usize)>,
    /// Ways between machines with their additional latency.
    pub slow: Vec<((usize, usize), u64)>,
    /// Machines that get membership news later, with the delay.
    pub late: Vec<(usize, u64)>,
    /// The end of the last flood.
    pub flood_until: u64,
    pub streams: Vec<Stream>,
    /// One for each machine.
    pub intakes: Vec<Intake>,
    pub clients: Vec<Client>,
    pub connections: Vec<Connection>,
    pub ledger: Ledger,
    pub transients: Transients,
    pub chat: Chat,
    /// One for each consumer of the feed.
    pub backends: [Backend; 2],
    pub removals: Vec<Removal>,
    /// The order of each stream after so many losses.
    pub orders: BTreeMap<(Target, usize), Order>,
    /// How far each stream had dropped messages when the last node ended.
    pub floors: BTreeMap<Target, Offset>,
    /// Last time when a node could not talk to some other running one.
    pub apart_at: BTreeMap<Pid, u64>,
    pub excuses: Excuses,
    /// True after the last fault. Clients then stay connected.
    pub calm: bool,
    /// True when clients send no new messages.
    pub quiet: bool,
    queue: BinaryHeap<Reverse<Queued>>,
    number: u64,
}

impl World {
    pub fn new(scenario: Scenario, seed: u64, trace: Trace) -> Self {
        random::seed_thread(seed);
        let machines = 0..scenario.machines;
        let mut world = Self {
            now: 0,
            clock: VirtualClock::new(),
            rng: StdRng::seed_from_u64(seed ^ 0x5eed),
            trace,
            intakes: machines.clone().map(|_| Intake::default()).collect(),
            machines: machines.map(|_| Machine::default()).collect(),
            rings: Rings {
                partitions: scenario.partitions(),
                replicas: scenario.replicas,
                zones: scenario.zones,
                has_disks: scenario.has_disks,
                views: BTreeMap::new(),
            },
            agreement: Agreement::new(&scenario, seed),
            blocked: BTreeSet::new(),
            slow: Vec::new(),
            late: Vec::new(),
            flood_until: 0,
            streams: Vec::new(),
            clients: Vec::new(),
            connections: Vec::new(),
            ledger: Ledger::default(),
            transients: Transients::default(),
            chat: Chat::default(),
            backends: Default::default(),
            removals: Vec::new(),
            orders: BTreeMap::new(),
            floors: BTreeMap::new(),
            apart_at: BTreeMap::new(),
            excuses: Excuses::new(),
            calm: false,
            quiet: false,
            queue: BinaryHeap::new(),
            number: 0,
            scenario,
        };
        for machine in 0..world.scenario.nodes {
            let after = world.rng.random_range(0..500 * MS);
            world.after(after, Event::Start(machine));
        }
        for (at, fault) in world.scenario.faults.clone() {
            world.after(at, Event::Fault(fault));
        }
        world.after(SECOND, Event::CheckRemoved);
        world.after(SECOND, Event::NoteWhoIsApart);
        world.after(0, Event::Agree);
        world.make_clients();
        world.make_conversations();
        world
    }

    /// Queues an event that happens after `time`.
    pub fn after(&mut self, time: u64, event: Event) {
        self.number += 1;
        self.queue.push(Reverse(Queued {
            at: self.now + time,
            number: self.number,
            event,
        }));
    }

    /// Runs until `end` or until the first violation.
    pub fn run_until(&mut self, end: u64) {
        while self.ledger.wrong.is_none() {
            let Reverse(next) = self.queue.pop().expect("some events repeat for ever");
            if next.at > end {
                self.queue.push(Reverse(next));
                self.now = end;
                return self.clock.set(end);
            }
            self.now = self.now.max(next.at);
            self.clock.set(self.now);
            self.trace.step(self.now);
            self.happen(next.event);
        }
    }

    fn happen(&mut self, event: Event) {
        if let Some(pid) = self.runs_at(&event) {
            match self.process_mut(pid) {
                None => return,
                Some(process) if process.paused && !matches!(event, Event::Resume(_)) => {
                    process.deferred.push(event);
                    return;
                }
                Some(_) => {}
            }
        }
        match event {
            Event::Fault(fault) => self.strike(fault),
            Event::Start(machine) => self.start(machine),
            Event::Unblock(ways) => self.unblock(&ways),
            Event::Quicken(from, to) => self.slow.retain(|(way, _)| *way != (from, to)),
            Event::Punctual(machine) => self.late.retain(|(late, _)| *late != machine),
            Event::Steady(pid) => self.announce_unstable(pid, false),
            Event::Detect(machine) => self.detect(machine),
            Event::Removal(index) => self.continue_removal(index),
            Event::CheckRemoved => {
                self.check_removed();
                self.after(SECOND, Event::CheckRemoved);
            }
            Event::NoteWhoIsApart => {
                self.note_who_is_apart();
                self.after(250 * MS, Event::NoteWhoIsApart);
            }
            Event::Agree => self.agree(),
            Event::Backend => self.run_backends(),
            Event::Sync(pid) => self.sync(pid),
            Event::Tick(pid) => self.tick(pid),
            Event::Flush(pid) => self.flush(pid),
            Event::Join(pid) => self.find_seed(pid),
            Event::Alone(pid) => self.serve_alone(pid),
            Event::Exchange(pid) => {
                self.exchange(pid);
                let after = self.rng.random_range(SECOND..2 * SECOND);
                self.after(after, Event::Exchange(pid));
            }
            Event::Resume(pid) => self.resume(pid),
            Event::Drained(pid) => self.leave_if_drained(pid),
            Event::Gossip {
                to,
                from,
                machine,
                record,
            } => {
                if self.reaches(from, to.machine) {
                    self.hear(to, machine, record);
                }
            }
            Event::Dial(pid, link) => self.dial(pid, &link),
            Event::Requests(stream) => self.requests(stream),
            Event::Replies(stream) => self.replies(stream),
            Event::GiveUp(stream) => self.give_up(stream),
            Event::Silent(stream) => self.is_it_silent(stream),
            Event::Lost(stream) => self.stream_lost(stream),
            Event::Wake(client) => self.wake(client),
            Event::Timer(client) => self.run_library(client),
            Event::ReachesNode(connection) => self.reaches_node(connection),
            Event::ReachesClient(connection) => self.reaches_client(connection),
        }
    }

    /// Returns the node at which the event happens. A paused node handles its events later.
    fn runs_at(&self, event: &Event) -> Option<Pid> {
        match event {
            Event::Tick(pid)
            | Event::Flush(pid)
            | Event::Sync(pid)
            | Event::Join(pid)
            | Event::Alone(pid)
            | Event::Exchange(pid)
            | Event::Resume(pid)
            | Event::Drained(pid)
            | Event::Steady(pid)
            | Event::Dial(pid, _) => Some(*pid),
            Event::Gossip { to, .. } => Some(*to),
            Event::Requests(stream) => Some(self.streams[*stream].to),
            Event::Replies(stream) | Event::GiveUp(stream) | Event::Lost(stream) => {
                Some(self.streams[*stream].from)
            }
            // If the node has ended, the client has to notice that now.
            Event::ReachesNode(connection) => {
                Some(self.connections[*connection].pid).filter(|pid| self.process(*pid).is_some())
            }
            Event::Fault(_)
            | Event::Start(_)
            | Event::Unblock(_)
            | Event::Quicken(..)
            | Event::Punctual(_)
            | Event::Detect(_)
            | Event::Removal(_)
            | Event::CheckRemoved
            | Event::NoteWhoIsApart
            | Event::Agree
            | Event::Backend
            | Event::Silent(_)
            | Event::Wake(_)
            | Event::Timer(_)
            | Event::ReachesClient(_) => None,
        }
    }

    pub fn process(&self, pid: Pid) -> Option<&Process> {
        let process = self.machines[pid.machine].process.as_ref();
        process.filter(|process| process.pid == pid)
    }

    pub fn process_mut(&mut self, pid: Pid) -> Option<&mut Process> {
        let process = self.machines[pid.machine].process.as_mut();
        process.filter(|process| process.pid == pid)
    }

    pub fn is_paused(&self, pid: Pid) -> bool {
        self.process(pid).is_some_and(|process| process.paused)
    }

    /// Returns all running nodes.
    pub fn processes(&self) -> impl Iterator<Item = &Process> {
        self.machines
            .iter()
            .filter_map(|machine| machine.process.as_ref())
    }

    pub fn pids(&self) -> Vec<Pid> {
        self.processes().map(|process| process.pid).collect()
    }
}
