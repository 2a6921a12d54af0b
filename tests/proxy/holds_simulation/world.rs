//! The virtual clock, the network and the trace.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use ringpost_proxy::rules::holds::Timing;

use crate::checker::Checker;
use crate::clients::Clients;
use crate::node::{Node, address, machine_of};

/// An index into [`World::nodes`]. A restarted node is a new process.
pub type Pid = usize;
/// A node ID with its host. A second process runs there, on another port, only while the first stops.
pub type Machine = usize;

type Action = Box<dyn FnOnce(&mut World)>;

pub const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub fn one_of<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(rng).expect("a choice")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    /// Has connections and a thread of its own, so load does not delay it.
    Gossip,
    /// Questions, offers and requests.
    Calls,
}

#[derive(Debug)]
pub struct Settings {
    pub machines: usize,
    /// The addresses of the first few machines.
    pub seeds: Vec<String>,
    pub timing: Timing,
    pub drain_timeout: Duration,
    pub latency_max: Duration,
}

pub struct World {
    pub now: Duration,
    pub rng: StdRng,
    pub settings: Settings,
    pub nodes: Vec<Node>,
    pub clients: Clients,
    pub checker: Checker,
    /// The pairs in which the first machine cannot call the second.
    pub cuts: BTreeSet<(Machine, Machine)>,
    /// The longest that load holds up a call, its response or a view.
    pub stall_max: Duration,
    /// What has happened, and the room that it concerns, if any.
    pub trace: Vec<(Option<usize>, String)>,
    events: BTreeMap<(Duration, u64), (Pid, Action)>,
    /// The calls that each process has yet to handle, with their caller and what fails them.
    resets: BTreeMap<(Pid, u64), (Pid, Action)>,
    last_id: u64,
}

impl World {
    pub fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let machines = rng.random_range(2..=6);
        let rebalances = [None, None, Some(0), Some(4), Some(30), Some(120)];
        let settings = Settings {
            machines,
            seeds: (0..rng.random_range(1..=machines)).map(address).collect(),
            timing: Timing {
                handoff_delay: ms(one_of(&mut rng, &[0, 500, 3000, 3000, 12_000])),
                rebalance: one_of(&mut rng, &rebalances).map(secs),
                // Otherwise, the nodes are sidecars.
                awaits_exit: rng.random(),
            },
            drain_timeout: secs(one_of(&mut rng, &[0, 0, 3])),
            latency_max: ms(one_of(&mut rng, &[1, 5, 25])),
        };
        Self {
            now: Duration::ZERO,
            rng,
            settings,
            nodes: Vec::new(),
            clients: Clients::default(),
            checker: Checker::default(),
            cuts: BTreeSet::new(),
            stall_max: Duration::ZERO,
            trace: Vec::new(),
            events: BTreeMap::new(),
            resets: BTreeMap::new(),
            last_id: 0,
        }
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn up_to(&mut self, max: Duration) -> Duration {
        max.mul_f64(self.rng.random())
    }

    /// Returns how long load holds something up, which is usually not at all.
    pub fn stall(&mut self) -> Duration {
        let is_stalled = self.rng.random_ratio(1, 5);
        self.up_to(self.stall_max * u32::from(is_stalled))
    }

    pub fn running(&self) -> impl Iterator<Item = Pid> {
        (0..self.nodes.len()).filter(|&pid| self.nodes[pid].is_running)
    }

    pub fn process_at(&self, address: &str) -> Option<Pid> {
        self.running()
            .find(|&it| *self.nodes[it].membership.identity().peer == *address)
    }

    /// Returns the oldest process on a machine.
    pub fn process_on(&self, machine: Machine) -> Option<Pid> {
        self.running().find(|&it| self.nodes[it].machine == machine)
    }

    /// Picks one of the running processes that meet a condition.
    pub fn pick(&mut self, is_eligible: impl Fn(&Node) -> bool) -> Option<Pid> {
        let eligible = self.running().filter(|&it| is_eligible(&self.nodes[it]));
        eligible.collect::<Vec<_>>().choose(&mut self.rng).copied()
    }

    pub fn log(&mut self, pid: Pid, room: Option<usize>, text: impl Display) {
        let (now, machine) = (self.now.as_secs_f64(), self.nodes[pid].machine);
        let prefix = room.map_or(String::new(), |room| format!("room {room}: "));
        let line = format!("{now:9.3} n{machine} (pid {pid}) {prefix}{text}");
        self.trace.push((room, line));
    }

    /// Runs an action in a process: late if that is paused, and never if it has exited.
    pub fn after(&mut self, delay: Duration, pid: Pid, action: impl FnOnce(&mut Self) + 'static) {
        let key = (self.now + delay, self.next_id());
        self.events.insert(key, (pid, Box::new(action)));
    }

    pub fn advance(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(event) = self.events.first_entry().filter(|it| it.key().0 <= end) {
            let ((at, _), (pid, action)) = event.remove_entry();
            self.now = at;
            let pause = self.nodes[pid].resumes_at.saturating_sub(at);
            if !pause.is_zero() {
                // Threads resume in any order.
                let delay = pause + self.up_to(ms(5));
                self.after(delay, pid, action);
            } else if self.nodes[pid].is_running {
                action(self);
            }
        }
        self.now = end;
    }

    fn latency(&mut self, traffic: Traffic) -> Duration {
        let latency = ms(1) / 10 + self.up_to(self.settings.latency_max);
        match traffic {
            Traffic::Gossip => latency,
            Traffic::Calls => latency + self.stall(),
        }
    }

    /// Sends a message, which is lost if the link is cut.
    pub fn send(
        &mut self,
        traffic: Traffic,
        (from, to): (Pid, Pid),
        deliver: impl FnOnce(&mut Self) + 'static,
    ) {
        let link = (self.nodes[from].machine, self.nodes[to].machine);
        if !self.cuts.contains(&link) {
            let latency = self.latency(traffic);
            self.after(latency, to, deliver);
        }
    }

    /// Runs `handle` in the process at an address, and passes its result to `finish` in the caller,
    /// or `None` if the call fails. A call that has timed out may still arrive.
    pub fn call<T: 'static>(
        &mut self,
        traffic: Traffic,
        (from, to): (Pid, &str),
        timeout: Duration,
        handle: impl FnOnce(&mut Self, Pid) -> T + 'static,
        finish: impl FnOnce(&mut Self, Option<T>) + 'static,
    ) {
        let finish = Rc::new(Cell::new(Some(finish)));
        let finish = move |world: &mut Self, result| {
            if let Some(finish) = finish.take() {
                finish(world, result);
            }
        };
        let callee = self.process_at(to);
        let link = (self.nodes[from].machine, machine_of(to));
        let is_refused = callee.is_none() && !self.cuts.contains(&link);
        let fails_after = if is_refused { ms(1) } else { timeout };
        let fail = finish.clone();
        self.after(fails_after, from, move |world| fail(world, None));
        let Some(callee) = callee else { return };
        // The connections of a process that exits are reset.
        let fail = finish.clone();
        let id = self.next_id();
        let reset: Action = Box::new(move |world| fail(world, None));
        self.resets.insert((callee, id), (from, reset));
        self.send(traffic, (from, callee), move |world| {
            world.resets.remove(&(callee, id));
            let result = handle(world, callee);
            let latency = world.latency(traffic);
            world.after(latency, from, move |world| finish(world, Some(result)));
        });
    }

    /// Ends a process, and fails the calls that it has yet to handle.
    pub fn exit(&mut self, pid: Pid) {
        self.nodes[pid].is_running = false;
        for ((callee, id), (from, reset)) in std::mem::take(&mut self.resets) {
            if callee == pid {
                self.after(ms(1), from, reset);
            } else {
                self.resets.insert((callee, id), (from, reset));
            }
        }
    }
}
