//! Calls between machines, the links that they take, and DNS.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt as _;
use ringpost_proxy::rules::member::Address;
use ringpost_proxy::rules::roster::seeds::SeedList;

use crate::machine::Power;
use crate::world::{Host, Pid, World, ms};

/// TCP's first retransmission, after which the pause doubles.
const RETRANSMIT_AFTER: Duration = ms(200);
/// How often a call is checked on while the callee has yet to take it.
const BACKLOG_INTERVAL: Duration = ms(100);

#[derive(Default)]
pub struct Network {
    /// The pairs in which the first machine cannot call the second.
    pub cuts: BTreeSet<(Host, Host)>,
    /// Whether a cut is a firewall that refuses connections, rather than silence.
    pub is_rejecting: bool,
    /// The machines that the seeds' name resolves to.
    pub listed: BTreeSet<Host>,
    /// The machines whose resolver fails.
    pub dns_outages: BTreeSet<Host>,
}

impl Network {
    /// Stops the calls from one group to another.
    pub fn cut(&mut self, from: &[Host], to: &[Host]) {
        let links = from.iter().flat_map(|&a| to.iter().map(move |&b| (a, b)));
        self.cuts.extend(links.filter(|(a, b)| a != b));
    }

    pub fn separate(&mut self, a: &[Host], b: &[Host]) {
        self.cut(a, b);
        self.cut(b, a);
    }

    pub fn heal(&mut self) {
        self.cuts.clear();
        self.dns_outages.clear();
        self.is_rejecting = false;
    }
}

pub fn address(host: Host) -> Address {
    format!("n{host}.internal:7101").into()
}

pub fn host_at(address: &str) -> Host {
    let (number, _) = address[1..].split_once('.').expect("a machine's address");
    number.parse().expect("a number")
}

/// Looks up the seeds. While the resolver fails, a process keeps its `previous` addresses.
pub fn resolve(world: &World, host: Host, previous: &SeedList) -> SeedList {
    let has_names = world.settings.has_name;
    if has_names && world.network.dns_outages.contains(&host) {
        return SeedList {
            has_names,
            addresses: previous.addresses.clone(),
            unresolved: [("seeds".to_owned(), "SERVFAIL".to_owned())].into(),
        };
    }
    let seeds =
        (0..world.settings.seeds).filter(|it| !has_names || world.network.listed.contains(it));
    SeedList {
        has_names,
        addresses: seeds.map(|it| (address(it), true)).collect(),
        ..SeedList::default()
    }
}

/// Returns how long load holds something up, which is usually not at all.
pub fn stall(world: &mut World) -> Duration {
    let is_stalled = world.rng.random_ratio(1, 5);
    world.up_to(world.settings.stall_max * u32::from(is_stalled))
}

#[derive(Debug, Clone, Copy)]
pub enum Failure {
    Refused,
    Silent,
}

#[derive(Clone, Copy)]
pub struct Call {
    pub from: Pid,
    pub to: Host,
    pub timeout: Duration,
    /// Whether it shares its threads with the clients.
    pub may_stall: bool,
}

impl Call {
    /// Runs `handle` in whichever process takes the call, and then `finish` in the caller.
    pub fn send<T: 'static>(
        self,
        world: &mut World,
        handle: impl FnOnce(&mut World, Pid) -> T + 'static,
        finish: impl FnOnce(&mut World, Result<T, Failure>) + 'static,
    ) {
        let finish = Rc::new(Cell::new(Some(finish)));
        let finish = move |world: &mut World, result| {
            if let Some(finish) = finish.take() {
                finish(world, result);
            }
        };
        let (expire, deadline) = (finish.clone(), world.now + self.timeout);
        world.after(self.timeout, self.from, move |world| {
            expire(world, Err(Failure::Silent));
        });
        let respond = move |world: &mut World, callee: Result<Pid, Failure>| {
            let result = callee.map(|pid| handle(world, pid));
            let is_lost = result.is_ok() && self.is_cut(world);
            if !is_lost {
                let latency = self.latency(world);
                world.after(latency, self.from, move |world| finish(world, result));
            }
        };
        let latency = self.latency(world);
        world.after(latency, None, move |world| {
            self.arrive(world, deadline, RETRANSMIT_AFTER, Box::new(respond));
        });
    }

    fn is_cut(self, world: &World) -> bool {
        let link = (world.nodes[self.from].host, self.to);
        world.network.cuts.contains(&link)
    }

    fn latency(self, world: &mut World) -> Duration {
        let latency = ms(1) / 10 + world.up_to(world.settings.latency_max);
        if self.may_stall {
            latency + stall(world)
        } else {
            latency
        }
    }

    fn arrive(self, world: &mut World, deadline: Duration, backoff: Duration, respond: Respond) {
        let (is_cut, machine) = (self.is_cut(world), &world.machines[self.to]);
        let (pause, backoff) = match (machine.power, machine.node) {
            _ if is_cut && world.network.is_rejecting => {
                return respond(world, Err(Failure::Refused));
            }
            (power, _) if is_cut || power == Power::Lost => (backoff, 2 * backoff),
            (Power::Off, _) => return respond(world, Err(Failure::Refused)),
            (_, Some(pid)) if world.now >= world.nodes[pid].resumes_at => {
                return respond(world, Ok(pid));
            }
            // A paused process reads the call later, even if the caller has given up by then.
            (_, Some(pid)) => {
                return world.after(Duration::ZERO, pid, move |world| respond(world, Ok(pid)));
            }
            // The keeper holds the port for the next node.
            (_, None) => (BACKLOG_INTERVAL, backoff),
        };
        if world.now + pause < deadline {
            world.after(pause, None, move |world| {
                self.arrive(world, deadline, backoff, respond);
            });
        }
    }
}

type Respond = Box<dyn FnOnce(&mut World, Result<Pid, Failure>)>;
