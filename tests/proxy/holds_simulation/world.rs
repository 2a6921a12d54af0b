//! The virtual clock, and everything that runs on it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::checker::Checker;
use crate::clients::{self, Clients};
use crate::machine::{self, Machine};
use crate::network::Network;
use crate::node::Node;
use crate::settings::Settings;

/// How often machines and processes look at what they are waiting for, as the real ones do.
const POLL_INTERVAL: Duration = ms(20);

/// An index into [`World::nodes`]. A restarted node is a new process.
pub type Pid = usize;
/// An index into [`World::machines`].
pub type Host = usize;
/// How often each kind of thing has happened.
pub type Counts = BTreeMap<&'static str, u64>;

type Action = Box<dyn FnOnce(&mut World)>;

pub const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub struct World {
    /// The true time. Each machine has a clock of its own.
    pub now: Duration,
    pub rng: StdRng,
    pub settings: Settings,
    pub machines: Vec<Machine>,
    pub nodes: Vec<Node>,
    pub network: Network,
    pub clients: Clients,
    pub checker: Checker,
    pub counts: Counts,
    pub is_tracing: bool,
    events: BTreeMap<(Duration, u64), (Option<Pid>, Action)>,
    last_id: u64,
}

impl World {
    pub fn new(seed: u64, configure: impl Fn(&mut Settings)) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut settings = Settings::new(seed, &mut rng);
        configure(&mut settings);
        let machines = (0..settings.machines).map(|host| Machine::new(host, &settings, &mut rng));
        Self {
            now: Duration::ZERO,
            machines: machines.collect(),
            rng,
            nodes: Vec::new(),
            network: Network::default(),
            clients: Clients::default(),
            checker: Checker::default(),
            counts: Counts::new(),
            is_tracing: false,
            settings,
            events: BTreeMap::new(),
            last_id: 0,
        }
    }

    pub fn hosts(&self) -> Range<Host> {
        0..self.machines.len()
    }

    pub fn node_on(&self, host: Host) -> Option<&Node> {
        self.machines[host].node.map(|pid| &self.nodes[pid])
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn up_to(&mut self, max: Duration) -> Duration {
        max.mul_f64(self.rng.random())
    }

    /// Returns a time up to one of these limits, so that short ones are common too.
    pub fn up_to_one_of(&mut self, limits_ms: &[u64]) -> Duration {
        let max = ms(*limits_ms.choose(&mut self.rng).expect("a limit"));
        self.up_to(max)
    }

    /// Picks one of the machines that meet a condition.
    pub fn pick(&mut self, is_eligible: impl Fn(&Self, Host) -> bool) -> Option<Host> {
        let eligible: Vec<_> = self.hosts().filter(|it| is_eligible(self, *it)).collect();
        eligible.choose(&mut self.rng).copied()
    }

    pub fn log(&self, host: Host, text: impl Display) {
        if self.is_tracing {
            println!("{:9.3} n{host} {text}", self.now.as_secs_f64());
        }
    }

    /// Logs and counts something that a test may insist on.
    pub fn note(&mut self, host: Host, what: &'static str) {
        self.log(host, what);
        *self.counts.entry(what).or_default() += 1;
    }

    /// Runs an action in a process: late if that is paused, and never if it has exited. Without a
    /// process, it always runs.
    pub fn after(
        &mut self,
        delay: Duration,
        pid: impl Into<Option<Pid>>,
        action: impl FnOnce(&mut Self) + 'static,
    ) {
        let key = (self.now + delay, self.next_id());
        self.events.insert(key, (pid.into(), Box::new(action)));
    }

    /// Lets time pass, while clients arrive.
    pub fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.run_events(end.min(self.now + POLL_INTERVAL));
            self.hosts().for_each(|host| machine::poll(self, host));
            if self.rng.random_ratio(1, 12) {
                clients::arrive(self);
            }
        }
    }

    fn run_events(&mut self, end: Duration) {
        while let Some(event) = self.events.first_entry().filter(|it| it.key().0 <= end) {
            let ((at, _), (pid, action)) = event.remove_entry();
            self.now = at;
            match pid.map(|pid| &self.nodes[pid]) {
                Some(node) if self.machines[node.host].node != pid => {}
                Some(node) if at < node.resumes_at => {
                    // Threads resume in any order.
                    let delay = node.resumes_at.saturating_sub(at) + self.up_to(ms(5));
                    self.after(delay, pid, action);
                }
                _ => action(self),
            }
        }
        self.now = end;
    }
}
