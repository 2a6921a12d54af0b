//! The simulated world: machines, the network between them, and the event queue.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ringpost::id::{Generation, NodeId};
use ringpost_cluster::membership::{Exchange, Input, Output, Target};
use ringpost_cluster::ring::view::{MemberState, View};
use ringpost_net::wire::proto::MemberList;

use super::process::{Process, ProcessParams, peer};

/// The wall clock time at the start of the simulation, in milliseconds. Generations are based on
/// it.
const BOOT_MS: u64 = 1_000_000_000;
/// Exchange responses that take longer than this are discarded.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// An event to be delivered to a process.
enum Event {
    Packet(Bytes),
    Request {
        from: Destination,
        exchange: Exchange,
        sent: Duration,
    },
    Response {
        response: Exchange,
        sent: Duration,
    },
    Timer,
}

impl Event {
    /// Returns the encoded size, without gRPC framing and the caller's metadata.
    fn size_bytes(&self) -> usize {
        match self {
            Self::Packet(packet) => packet.len(),
            Self::Request { exchange, .. }
            | Self::Response {
                response: exchange, ..
            } => MemberList::from(exchange.clone()).encoded_len(),
            Self::Timer => 0,
        }
    }
}

/// What one machine has sent. Each exchange request and response counts as a packet.
#[derive(Clone, Copy, Default)]
pub struct Traffic {
    pub packets: usize,
    pub bytes: usize,
}

/// The destination of an event: a machine, and a specific process on it. If `run` is `None`, the
/// event goes to whichever process is running.
#[derive(Clone, Copy)]
struct Destination {
    machine: usize,
    run: Option<u32>,
}

struct Entry {
    at: Duration,
    number: u64,
    to: Destination,
    event: Event,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}
impl Eq for Entry {}
impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Entry {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

#[derive(Default)]
struct Machine {
    process: Option<Process>,
    run: u32,
    /// Buffers incoming events while the process is paused.
    paused: Option<Vec<(Destination, Event)>>,
}

/// A false alarm: a view marked a running node as down.
pub struct FalseDown {
    at: Duration,
    by: usize,
    about: NodeId,
}

impl fmt::Display for FalseDown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "m{} about {} at {:?}", self.by, self.about, self.at)
    }
}

pub struct World {
    pub now: Duration,
    /// The probability that a packet, request or response is lost, from 0 to 1.
    pub loss: f64,
    /// The `(from, to)` machine pairs whose traffic is dropped.
    pub blocked: BTreeSet<(usize, usize)>,
    pub false_downs: Vec<FalseDown>,
    /// The number of exchange responses that carried member records.
    pub full_responses: u64,
    /// The number of processes that were replaced by a duplicate.
    pub replaced: u32,
    /// What each machine has sent. Traffic is only counted for the machines in this map.
    pub traffic: BTreeMap<usize, Traffic>,
    seeds: Vec<usize>,
    machines: Vec<Machine>,
    by_address: BTreeMap<String, usize>,
    queue: BinaryHeap<Reverse<Entry>>,
    next_number: u64,
    /// Increases whenever a process starts, stops or changes its identity, which invalidates
    /// [`Process::agrees`].
    version: u64,
    changed: bool,
    rng: StdRng,
}

impl World {
    /// Creates idle machines, of which the first `seeds` are the seeds of every node.
    pub fn new(machines: usize, seeds: usize, random: u64) -> Self {
        Self {
            now: Duration::ZERO,
            loss: 0.0,
            blocked: BTreeSet::new(),
            false_downs: Vec::new(),
            full_responses: 0,
            replaced: 0,
            traffic: BTreeMap::new(),
            seeds: (0..seeds).collect(),
            machines: (0..machines).map(|_| Machine::default()).collect(),
            by_address: (0..machines).map(|m| (peer(m), m)).collect(),
            queue: BinaryHeap::new(),
            next_number: 0,
            version: 1,
            changed: true,
            rng: StdRng::seed_from_u64(random),
        }
    }

    // ---- Actions ----

    /// Starts a process on `machine` with the node ID of machine `id_from`, and with its wall clock
    /// set back by `behind`.
    pub fn start(&mut self, machine: usize, id_from: usize, behind: Duration) {
        let ms = |time: Duration| u64::try_from(time.as_millis()).expect("a short simulation");
        let generation = BOOT_MS + ms(self.now) - ms(behind);
        let params = ProcessParams {
            id: id_of(id_from),
            machine,
            generation,
            seeds: self.seeds.iter().map(|&seed| peer(seed)).collect(),
            random: self.rng.random(),
        };
        let slot = &mut self.machines[machine];
        slot.run += 1;
        slot.paused = None;
        slot.process = Some(Process::new(self.now, &params));
        self.mark_changed();
        self.flush(machine);
    }

    pub fn crash(&mut self, machine: usize) {
        self.machines[machine].process = None;
        self.machines[machine].paused = None;
        self.mark_changed();
    }

    /// Makes a process leave the cluster. It exits after sending its final messages.
    pub fn leave(&mut self, machine: usize) {
        let now = self.now;
        let Some(process) = &mut self.machines[machine].process else {
            return;
        };
        process.has_exited = true;
        process
            .membership
            .handle(process.local_time(now), Input::Leave);
        self.mark_changed();
        self.flush(machine);
    }

    pub fn drain(&mut self, machine: usize) {
        let now = self.now;
        let Some(process) = &mut self.machines[machine].process else {
            return;
        };
        process.draining = true;
        let local_now = process.local_time(now);
        process.membership.handle(
            local_now,
            Input::Drain {
                is_leaving: false,
                restarts: false,
            },
        );
        self.mark_changed();
        self.flush(machine);
    }

    pub fn pause(&mut self, machine: usize) {
        self.machines[machine].paused.get_or_insert_default();
    }

    /// Resumes a paused process. All of its missed timers and packets arrive together, in no
    /// particular order relative to each other.
    pub fn resume(&mut self, machine: usize) {
        let mut missed = Duration::ZERO;
        for (to, event) in self.machines[machine].paused.take().unwrap_or_default() {
            let delay = if matches!(event, Event::Timer) {
                self.jitter(0, 5)
            } else {
                // Preserve the order of network events, as a connection would.
                missed += self.jitter(0, 1) / 4;
                missed
            };
            self.push(delay, to, event);
        }
    }

    /// Advances time while each of `machines` alternates between running and being paused. All of
    /// them are running at the end.
    pub fn stutter(
        &mut self,
        machines: &[usize],
        run_ms: &RangeInclusive<u64>,
        pause_ms: &RangeInclusive<u64>,
        time: Duration,
    ) {
        let end = self.now + time;
        let mut turns = BTreeSet::new();
        for machine in machines {
            turns.insert((self.now + self.jitter(0, *pause_ms.end()), *machine));
        }
        while let Some((at, machine)) = turns.pop_first().filter(|(at, _)| *at < end) {
            self.run_until(at);
            let next_ms = if self.machines[machine].paused.is_some() {
                self.resume(machine);
                run_ms
            } else {
                self.pause(machine);
                pause_ms
            };
            turns.insert((at + self.jitter(*next_ms.start(), *next_ms.end()), machine));
        }
        self.run_until(end);
        for machine in machines {
            self.resume(*machine);
        }
    }

    /// Processes all events up to `until`.
    pub fn run_until(&mut self, until: Duration) {
        while self.step(until) {}
        self.now = until;
    }

    /// Returns true if any view or process has changed since the last call.
    pub fn has_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    fn mark_changed(&mut self) {
        self.version += 1;
        self.changed = true;
    }

    /// Processes the next event. Returns false if there is none up to `until`.
    pub fn step(&mut self, until: Duration) -> bool {
        if self.queue.peek().is_none_or(|next| next.0.at > until) {
            return false;
        }
        let Some(Reverse(Entry { at, to, event, .. })) = self.queue.pop() else {
            return false;
        };
        self.now = at;
        self.deliver(to, event);
        true
    }

    // ---- Observations ----

    /// Returns the processes that are running and have not left, with their machine indexes.
    pub fn running(&self) -> impl Iterator<Item = (usize, &Process)> {
        self.machines.iter().enumerate().filter_map(|(at, slot)| {
            let process = slot.process.as_ref()?;
            (!process.has_exited).then_some((at, process))
        })
    }

    /// Returns the latest process on a machine, unless it has crashed.
    pub fn process(&self, machine: usize) -> Option<&Process> {
        self.machines[machine].process.as_ref()
    }

    pub fn is_paused(&self, machine: usize) -> bool {
        self.machines[machine].paused.is_some()
    }

    /// Checks that every view contains exactly the running processes. The error describes the first
    /// view that does not.
    pub fn all_agree(&mut self) -> Result<(), String> {
        for at in 0..self.machines.len() {
            let Some(process) = &self.machines[at].process else {
                continue;
            };
            if process.has_exited {
                continue;
            }
            let agrees = match process.agrees {
                Some((version, agrees)) if version == self.version => agrees,
                _ => self.find_mismatch(&process.view).is_none(),
            };
            let version = self.version;
            if let Some(process) = &mut self.machines[at].process {
                process.agrees = Some((version, agrees));
            }
            let process = self.machines[at].process.as_ref();
            if let (false, Some(Process { view, .. })) = (agrees, process) {
                let mismatch = self.find_mismatch(view).unwrap_or_default();
                return Err(format!("m{at} ({}) {mismatch}", view.me));
            }
        }
        Ok(())
    }

    fn find_mismatch(&self, view: &View) -> Option<String> {
        let mut truth: BTreeMap<&NodeId, (Generation, bool)> = self
            .running()
            .map(|(_, process)| {
                let identity = process.membership.identity();
                (&identity.id, (identity.generation, identity.draining))
            })
            .collect();
        for member in view.members.iter().filter(|m| m.state != MemberState::Down) {
            match truth.remove(&member.id) {
                None => return Some(format!("sees {}, which is not running", member.id)),
                Some(actual) if actual != (member.generation, member.draining) => {
                    return Some(format!("has a stale record of {}", member.id));
                }
                Some(_) => {}
            }
        }
        truth.keys().next().map(|id| format!("does not see {id}"))
    }

    /// Returns the number of distinct membership digests.
    pub fn distinct_digests(&self) -> usize {
        let all: BTreeSet<u64> = self.running().map(|(_, p)| p.membership.digest()).collect();
        all.len()
    }

    /// Describes a suspicion held by a running node, if there is one.
    pub fn suspicion(&self) -> Option<String> {
        self.running().find_map(|(_, process)| {
            let suspect = process
                .view
                .members
                .iter()
                .find(|member| member.state == MemberState::Suspect)?;
            Some(format!("{} suspects {}", process.view.me, suspect.id))
        })
    }

    /// Returns the ID, generation and revision of every running node.
    pub fn revisions(&self) -> Vec<(NodeId, Generation, u32)> {
        self.running()
            .map(|(_, p)| (p.view.me.clone(), p.generation(), p.revision()))
            .collect()
    }

    // ---- Event processing ----

    fn deliver(&mut self, to: Destination, event: Event) {
        let slot = &mut self.machines[to.machine];
        if slot.process.is_none() || to.run.is_some_and(|run| run != slot.run) {
            return;
        }
        if let Some(missed) = &mut slot.paused {
            missed.push((to, event));
            return;
        }
        let now = self.now;
        let Some(process) = &mut slot.process else {
            return;
        };
        let local_now = process.local_time(now);
        match event {
            Event::Packet(packet) => process.membership.handle(local_now, Input::Packet(packet)),
            Event::Request {
                from,
                exchange,
                sent,
            } => {
                let response = process.membership.handle_exchange(local_now, exchange);
                if process.has_exited {
                    // Its server has shut down, so no response is sent.
                    return;
                }
                if !response.members.is_empty() {
                    self.full_responses += 1;
                }
                let reply = Event::Response { response, sent };
                self.transmit(to.machine, from, reply);
            }
            Event::Response { response, sent } => {
                if now.abs_diff(sent) <= RESPONSE_TIMEOUT {
                    let input = Input::ExchangeResponse(response);
                    process.membership.handle(local_now, input);
                }
            }
            Event::Timer => {
                process.timer = None;
                if process.deadline().is_some_and(|deadline| deadline <= now) {
                    process.membership.on_timeout(local_now);
                }
            }
        }
        self.flush(to.machine);
    }

    /// Executes a process's outputs and schedules its next timer.
    fn flush(&mut self, machine: usize) {
        let Some(process) = &mut self.machines[machine].process else {
            return;
        };
        for output in process.outputs() {
            self.execute(machine, output);
        }
        let run = self.machines[machine].run;
        let Some(process) = &mut self.machines[machine].process else {
            return;
        };
        let Some(deadline) = process.deadline().filter(|_| !process.has_exited) else {
            return;
        };
        if process.timer.is_none_or(|timer| deadline < timer) {
            process.timer = Some(deadline);
            // Simulate scheduler latency.
            let delay = deadline.saturating_sub(self.now) + self.jitter(0, 2);
            let to = Destination {
                machine,
                run: Some(run),
            };
            self.push(delay, to, Event::Timer);
        }
    }

    fn execute(&mut self, machine: usize, output: Output) {
        match output {
            Output::Send(to, packet) => self.send(machine, &to, Event::Packet(packet)),
            Output::Exchange(target, exchange) => {
                let from = Destination {
                    machine,
                    run: Some(self.machines[machine].run),
                };
                let request = Event::Request {
                    from,
                    exchange,
                    sent: self.now,
                };
                let address = match target {
                    Target::Seed(seed) => peer(self.seeds[seed]).into(),
                    Target::Peer(address) => address,
                };
                self.send(machine, &address, request);
            }
            Output::ViewChanged(view) => self.update_view(machine, view),
            Output::Replaced { .. } => {
                if let Some(process) = &mut self.machines[machine].process {
                    if !process.has_exited {
                        process.has_exited = true;
                        self.replaced += 1;
                    }
                    self.mark_changed();
                }
            }
        }
    }

    fn update_view(&mut self, machine: usize, view: Arc<View>) {
        for member in view.members.iter().filter(|m| m.state == MemberState::Down) {
            let Some(observer) = &self.machines[machine].process else {
                return;
            };
            let known = observer.state_of(&member.id, member.generation) == Some(MemberState::Down);
            let is_same_process = |(_, process): (usize, &Process)| {
                process.membership.identity().id == member.id
                    && process.generation() == member.generation
            };
            if !known && self.running().any(is_same_process) {
                self.false_downs.push(FalseDown {
                    at: self.now,
                    by: machine,
                    about: member.id.clone(),
                });
            }
        }
        self.changed = true;
        let Some(process) = &mut self.machines[machine].process else {
            return;
        };
        let own = |view: &View| view.me().map(|me| (me.generation, me.draining));
        let own_changed = own(&process.view) != own(&view);
        process.view = view;
        process.agrees = None;
        if own_changed {
            self.mark_changed();
        }
    }

    fn send(&mut self, from: usize, address: &str, event: Event) {
        let Some(machine) = self.by_address.get(address) else {
            return;
        };
        let to = Destination {
            machine: *machine,
            run: None,
        };
        self.transmit(from, to, event);
    }

    fn transmit(&mut self, from: usize, to: Destination, event: Event) {
        if let Some(traffic) = self.traffic.get_mut(&from) {
            traffic.packets += 1;
            traffic.bytes += event.size_bytes();
        }
        let lost = self.rng.random_bool(self.loss);
        if from != to.machine && (lost || self.blocked.contains(&(from, to.machine))) {
            return;
        }
        let mut delay = Duration::from_micros(self.rng.random_range(200..5_000));
        // One message in a hundred is delayed by queueing.
        if self.rng.random_bool(0.01) {
            delay += self.jitter(0, 50);
        }
        self.push(delay, to, event);
    }

    fn jitter(&mut self, from_ms: u64, to_ms: u64) -> Duration {
        Duration::from_micros(self.rng.random_range(from_ms * 1000..=to_ms * 1000))
    }

    fn push(&mut self, delay: Duration, to: Destination, event: Event) {
        let entry = Entry {
            at: self.now + delay,
            number: self.next_number,
            to,
            event,
        };
        self.next_number += 1;
        self.queue.push(Reverse(entry));
    }
}

/// Returns the default node ID for a machine.
pub fn id_of(machine: usize) -> NodeId {
    NodeId::new(&format!("n{machine:03}")).expect("a valid node ID")
}
