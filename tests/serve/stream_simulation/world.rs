//! The complete state of a simulation, and its event loop.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::fmt;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use ringpost_chat::Offset;
use ringpost_engine::router::PeerLink;
use ringpost_net::runtime::random;

use super::client::Client;
use super::clock::VirtualClock;
use super::connection::Connection;
use super::consensus::Consensus;
use super::conversations::Chat;
use super::database::{Database, DatabaseEvent};
use super::exemptions::ExemptionCounts;
use super::feed::Backend;
use super::gossip::{Record, Rings};
use super::ledger::{Ledger, Target};
use super::network::{Ingress, Stream};
use super::node::{Machine, Process};
use super::order::Order;
use super::removals::Removal;
use super::scenario::{Fault, MS, SECOND, Scenario};
use super::trace::Trace;
use super::transient::Transients;

/// Identifies a node process by its machine and by how many times that machine has been started.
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

/// A scheduled event.
#[derive(Debug, Clone)]
pub enum Event {
    // Cluster-wide events.
    Fault(Fault),
    Start(usize),
    Unblock(Vec<(usize, usize)>),
    EndSlow(usize, usize),
    EndLate(usize),
    EndUnstable(Pid),
    Detect(usize),
    Removal(usize),
    CheckRemoved,
    RecordCutOffNodes,
    StepConsensus,
    Backend,
    Database(DatabaseEvent),
    // Events on one node.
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
    // RPC streams between nodes.
    Dial(Pid, Arc<PeerLink>),
    Requests(usize),
    Replies(usize),
    ConnectTimeout(usize),
    PingTimeout(usize),
    Lost(usize),
    // Apps and their libraries.
    Wake(usize),
    Timer(usize),
    // Client connections.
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
    pub consensus: Consensus,
    /// Blocked routes, as `(from, to)` pairs of machines.
    pub blocked: BTreeSet<(usize, usize)>,
    /// Slow routes, each with its extra latency.
    pub slow: Vec<((usize, usize), u64)>,
    /// Machines whose incoming gossip is delayed, each with its delay.
    pub late: Vec<(usize, u64)>,
    /// When the latest flood ends.
    pub flood_until: u64,
    pub streams: Vec<Stream>,
    /// Indexed by machine.
    pub ingress_queues: Vec<Ingress>,
    pub clients: Vec<Client>,
    pub connections: Vec<Connection>,
    pub ledger: Ledger,
    pub transients: Transients,
    pub chat: Chat,
    /// Indexed by feed consumer.
    pub backends: [Backend; 2],
    pub database: Database,
    pub removals: Vec<Removal>,
    /// The observed message order, by stream and by number of preceding losses.
    pub orders: BTreeMap<(Target, usize), Order>,
    /// Each stream's low watermark as of the last time that a node stopped or a room was saved.
    pub low_watermarks: BTreeMap<Target, Offset>,
    /// When each node was last unable to communicate with some other running node.
    pub cut_off_at: BTreeMap<Pid, u64>,
    pub exemptions: ExemptionCounts,
    /// Set once faults have ended. From then on, clients stay connected.
    pub calm: bool,
    /// Set once clients have stopped sending new messages.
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
            ingress_queues: machines.clone().map(|_| Ingress::default()).collect(),
            machines: machines.map(|_| Machine::default()).collect(),
            rings: Rings {
                partitions: scenario.partitions(),
                replicas: scenario.replicas,
                zones: scenario.zones,
                has_disks: scenario.has_disks,
                views: BTreeMap::new(),
            },
            consensus: Consensus::new(&scenario, seed),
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
            database: Database::default(),
            removals: Vec::new(),
            orders: BTreeMap::new(),
            low_watermarks: BTreeMap::new(),
            cut_off_at: BTreeMap::new(),
            exemptions: ExemptionCounts::new(),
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
        world.after(SECOND, Event::RecordCutOffNodes);
        world.after(0, Event::StepConsensus);
        if world.scenario.has_feed {
            world.after(0, Event::Database(DatabaseEvent::Step));
        }
        world.make_clients();
        world.make_conversations();
        world
    }

    /// Schedules an event to happen after a delay of `time`.
    pub fn after(&mut self, time: u64, event: Event) {
        self.number += 1;
        self.queue.push(Reverse(Queued {
            at: self.now + time,
            number: self.number,
            event,
        }));
    }

    /// Runs until `end`, or until a check fails.
    pub fn run_until(&mut self, end: u64) {
        while self.ledger.violation.is_none() {
            let Reverse(next) = self
                .queue
                .pop()
                .expect("periodic events keep the queue from emptying");
            if next.at > end {
                self.queue.push(Reverse(next));
                self.now = end;
                return self.clock.set(end);
            }
            self.now = self.now.max(next.at);
            self.clock.set(self.now);
            self.trace.step(self.now);
            self.dispatch(next.event);
        }
    }

    fn dispatch(&mut self, event: Event) {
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
            Event::Fault(fault) => self.inject(fault),
            Event::Start(machine) => self.start(machine),
            Event::Unblock(routes) => self.unblock(&routes),
            Event::EndSlow(from, to) => self.slow.retain(|(route, _)| *route != (from, to)),
            Event::EndLate(machine) => self.late.retain(|(late, _)| *late != machine),
            Event::EndUnstable(pid) => self.announce_unstable(pid, false),
            Event::Detect(machine) => self.detect(machine),
            Event::Removal(index) => self.continue_removal(index),
            Event::CheckRemoved => {
                self.check_removed();
                self.after(SECOND, Event::CheckRemoved);
            }
            Event::RecordCutOffNodes => {
                self.record_cut_off_nodes();
                self.after(250 * MS, Event::RecordCutOffNodes);
            }
            Event::StepConsensus => self.step_consensus(),
            Event::Backend => self.run_backends(),
            Event::Database(event) => self.handle_database_event(event),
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
                    self.receive_record(to, machine, record);
                }
            }
            Event::Dial(pid, link) => self.dial(pid, &link),
            Event::Requests(stream) => self.requests(stream),
            Event::Replies(stream) => self.replies(stream),
            Event::ConnectTimeout(stream) => self.handle_connect_timeout(stream),
            Event::PingTimeout(stream) => self.end_if_silent(stream),
            Event::Lost(stream) => self.stream_lost(stream),
            Event::Wake(client) => self.wake(client),
            Event::Timer(client) => self.run_library(client),
            Event::ReachesNode(connection) => self.reaches_node(connection),
            Event::ReachesClient(connection) => self.reaches_client(connection),
        }
    }

    /// Returns the node that handles an event, if any. Such events are deferred while the node is
    /// paused.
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
            | Event::EndUnstable(pid)
            | Event::Dial(pid, _) => Some(*pid),
            Event::Gossip { to, .. } => Some(*to),
            Event::Requests(stream) => Some(self.streams[*stream].to),
            Event::Replies(stream) | Event::ConnectTimeout(stream) | Event::Lost(stream) => {
                Some(self.streams[*stream].from)
            }
            // If the node has stopped, the event must still run so that the client notices.
            Event::ReachesNode(connection) => {
                Some(self.connections[*connection].pid).filter(|pid| self.process(*pid).is_some())
            }
            Event::Fault(_)
            | Event::Start(_)
            | Event::Unblock(_)
            | Event::EndSlow(..)
            | Event::EndLate(_)
            | Event::Detect(_)
            | Event::Removal(_)
            | Event::CheckRemoved
            | Event::RecordCutOffNodes
            | Event::StepConsensus
            | Event::Backend
            | Event::Database(_)
            | Event::PingTimeout(_)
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
