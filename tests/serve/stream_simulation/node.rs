//! Simulated machines, and the lifecycle of the node processes that run on them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use ringpost::config::{Config, Quotas};
use ringpost::error::CloseCode;
use ringpost::id::{Generation, StreamKey};
use ringpost_chat::{Journal, PartitionConfig, StreamLimits};
use ringpost_engine::router::{PeerLink, Router, RouterConfig, TICK};
use ringpost_map::MapState;
use ringpost_messaging::auth::login::TicketKey;
use ringpost_partition_simulation::consensus::registration;
use ringpost_server::ClientSide;

use super::database::Driver;
use super::disks::Disk;
use super::feed;
use super::gossip::{Known, Record, machine_of, node_id};
use super::permissions::SECRET_FILE;
use super::scenario::{MS, SECOND, Scenario};
use super::tasks::Tasks;
use super::world::{Event, Pid, World};

/// How long a node looks for peers before it serves clients on its own.
const BOOTSTRAP_GRACE: u64 = 5 * SECOND;

/// How long the clients of a draining node have to follow their redirects.
const MOVE_TIME: u64 = 5 * SECOND;

#[derive(Default)]
pub struct Machine {
    pub process: Option<Process>,
    pub starts: u32,
    /// Unused in diskless scenarios.
    pub disk: Disk,
}

/// One run of a node, from start to exit.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Process {
    pub pid: Pid,
    pub router: Arc<Router>,
    pub client_side: ClientSide,
    pub tasks: Tasks,
    pub journal: Option<Arc<Journal>>,
    pub webhook: feed::Sender,
    /// `None` if the scenario has no archive.
    pub driver: Option<Driver>,
    /// Whether a disk write is scheduled.
    pub is_syncing: bool,
    pub known: Known,
    /// The node's current view of the partition map.
    pub map_state: MapState,
    /// Whether the node has joined a cluster through gossip, or started one of its own.
    pub joined: bool,
    /// Whether the process is paused. Its events queue up in `deferred`.
    pub paused: bool,
    pub deferred: Vec<Event>,
    /// Whether a flush is scheduled.
    pub flushing: bool,
    pub dialers: Vec<Dialer>,
    /// Streams that other nodes have opened to this node.
    pub incoming: Vec<usize>,
    /// Number of streams that each machine has opened to this node. Only the newest is served.
    pub newest: BTreeMap<usize, u64>,
    /// The open client connections that this node has accepted.
    pub connections: Vec<usize>,
    /// When the drain redirected this node's sessions.
    redirected_at: Option<u64>,
    /// The delay between this node's exit and the next start on its machine, if there is one.
    pub restart: Option<u64>,
}

/// The dialing state of one outgoing link.
pub struct Dialer {
    pub link: Arc<PeerLink>,
    pub machine: usize,
    /// The stream that is open or being opened.
    pub stream: Option<usize>,
    pub failures: u32,
}

impl Process {
    pub fn me(&self) -> Record {
        self.known[&self.pid.machine]
    }

    pub fn dialer(&mut self, link: &Arc<PeerLink>) -> Option<&mut Dialer> {
        self.dialers
            .iter_mut()
            .find(|dialer| Arc::ptr_eq(&dialer.link, link))
    }
}

const LIMITS: StreamLimits = StreamLimits {
    unread_max: 1000,
    unread_bytes_max: 64 * 1024 * 1024,
    read_max: 1000,
    read_bytes_max: 64 * 1024 * 1024,
    age_max_ms: 3_600_000,
    ids_max: 100_000,
    when_full: ringpost_chat::WhenFull::Reject,
};

/// Returns a node's ticket key, which peers receive when they connect.
pub fn ticket_key(pid: Pid) -> TicketKey {
    TicketKey(
        [pid.machine.to_le_bytes()[0], pid.start.to_le_bytes()[0]]
            .repeat(16)
            .try_into()
            .expect("32 bytes"),
    )
}

fn config(scenario: &Scenario, pid: Pid) -> RouterConfig {
    let mut settings = Config::new(node_id(0));
    settings.limits.request_timeout = Duration::from_micros(scenario.request_timeout);
    settings.users.jwt_secrets = vec![SECRET_FILE.into()];
    settings.users.leeway = Duration::ZERO;
    settings.users.expiry_warning = Duration::from_secs(2);
    // Otherwise the host's core count would determine how many logins a node admits concurrently.
    settings.threads = Some(1);
    let mut config = RouterConfig::new(&settings, Arc::default());
    config.ticket_key = Some(ticket_key(pid));
    config.streams = PartitionConfig {
        feed: feed::config(scenario),
        replication: ringpost_replication::Config {
            min_replicas: scenario.min_replicas,
            repair_after_ms: Some(scenario.repair_after / MS),
        },
        rooms: StreamLimits {
            unread_max: if scenario.room_max < 1000 { 30 } else { 1000 },
            read_max: scenario.room_max,
            ..LIMITS
        },
        conversations: StreamLimits {
            unread_max: if scenario.room_max < 1000 { 30 } else { 1000 },
            read_max: scenario.room_max,
            ..LIMITS
        },
        room_members_max: 100,
        inboxes: StreamLimits {
            unread_max: scenario.inbox_max,
            read_max: scenario.inbox_max,
            ..LIMITS
        },
        user_rooms_max: scenario.user_rooms_max,
        passivate_after_ms: scenario.passivate_after.unwrap_or(3600 * SECOND) / MS,
        archive_age_ms: None,
        request_timeout: settings.limits.request_timeout,
        ids_ms: 600_000,
        absence_ms: 30 * 24 * 3_600_000,
        node_bytes_max: scenario.memory,
        message_bytes_max: 64 * 1024,
        open_bytes_max: 512 * 1024,
        quotas: Quotas {
            node_percent: 100,
            inbox_percent: 100,
        },
    };
    // Fan out to one member at a time, so that other events can interleave.
    config.fan_out_work = 3;
    config
}

impl World {
    pub fn start(&mut self, number: usize) {
        if self.machines[number].process.is_some() {
            return;
        }
        let machine = &mut self.machines[number];
        machine.starts += 1;
        let pid = Pid {
            machine: number,
            start: machine.starts,
        };
        let me = Record::new(pid, self.now);
        let known = Known::from([(number, me)]);
        let view = self.rings.view(number, &known, false);
        let first_session = self.rng.random_range(0..1 << 40);
        let tasks = Tasks::new(&self.clock);
        let config = config(&self.scenario, pid);
        let clock = Arc::clone(&tasks.clock);
        let mut router = Router::new(view, config, first_session, clock);
        let mut journal = None;
        let directory = self
            .scenario
            .has_disks
            .then_some(machine.disk.number << 8 | number as u64);
        let mut registration = registration(&node_id(number), Generation(me.generation), directory);
        if self.scenario.has_disks {
            let opened = machine.disk.open(router, self.scenario.sync);
            (router, journal, registration.had_replicas) = (opened.0, Some(opened.1), opened.2);
            registration.inherited = std::mem::take(&mut machine.disk.tokens);
            machine.disk.tokens = registration.tokens();
        }
        let clock_zero = Duration::from_millis(router.wall_clock_at_zero());
        self.consensus.log.start(registration, clock_zero);
        let (router, archive_requests) = router.with_archive();
        let router = Arc::new(router);
        let client_side = tasks.run(|| ClientSide::start(Arc::clone(&router)));
        let start_driver =
            || Driver::start(&tasks, &router, archive_requests, self.trace.is_verbose());
        let driver = self.scenario.has_feed.then(start_driver);
        self.machines[number].process = Some(Process {
            pid,
            webhook: feed::Sender::new(&router),
            router,
            client_side: client_side.expect("the secret can be read"),
            tasks,
            journal,
            driver,
            is_syncing: false,
            known,
            map_state: MapState::default(),
            joined: false,
            paused: false,
            deferred: Vec::new(),
            flushing: false,
            dialers: Vec::new(),
            incoming: Vec::new(),
            newest: BTreeMap::new(),
            connections: Vec::new(),
            redirected_at: None,
            restart: None,
        });
        self.trace.log(format_args!("{pid:?} starts"));
        self.cut_off_at.insert(pid, self.now);
        let first_tick = self.rng.random_range(0..50 * MS);
        self.after(first_tick, Event::Tick(pid));
        let join_delay = self.rng.random_range(10 * MS..600 * MS);
        self.after(join_delay, Event::Join(pid));
        self.after(BOOTSTRAP_GRACE, Event::Alone(pid));
        self.after(SECOND, Event::Exchange(pid));
    }

    /// Joins the cluster by merging a seed's gossip records into the new node's and announcing the
    /// node.
    pub fn find_seed(&mut self, pid: Pid) {
        let mut seeds: Vec<Pid> = self
            .pids()
            .into_iter()
            .filter(|seed| seed.machine != pid.machine && !self.is_paused(*seed))
            .filter(|seed| self.reaches(pid.machine, seed.machine))
            .filter(|seed| self.reaches(seed.machine, pid.machine))
            .collect();
        // A real node contacts all its seeds, so it finds a serving node if there is one.
        let serves = |seed: &Pid| self.process(*seed).is_some_and(|process| process.joined);
        if seeds.iter().any(serves) {
            seeds.retain(serves);
        }
        if seeds.is_empty() {
            self.after(300 * MS, Event::Join(pid));
            return;
        }
        let seed = seeds[self.rng.random_range(0..seeds.len())];
        let Some(mut theirs) = self.process(seed).map(|seed| seed.known.clone()) else {
            return;
        };
        let Some(process) = self.process_mut(pid) else {
            return;
        };
        let me = process.me();
        theirs.insert(pid.machine, me);
        for (machine, record) in &mut process.known {
            let other = theirs.entry(*machine).or_insert(*record);
            *other = (*other).max(*record);
        }
        process.known = theirs;
        process.joined = true;
        self.publish(pid);
        self.receive_record(seed, pid.machine, me);
        self.spread(pid.machine, pid.machine, me);
    }

    /// Bootstraps a single-node cluster if the node has not found any peers.
    pub fn serve_alone(&mut self, pid: Pid) {
        if let Some(process) = self.process_mut(pid)
            && !process.joined
        {
            process.joined = true;
            process.router.cluster.bootstrap();
            self.touch(pid);
        }
    }

    /// Applies a new view after a node's gossip records have changed, and updates its links to
    /// match.
    pub fn publish(&mut self, pid: Pid) {
        let Some(process) = &mut self.machines[pid.machine].process else {
            return;
        };
        let view = self.rings.view(pid.machine, &process.known, process.joined);
        self.trace
            .log(format_args!("{pid:?} sees {:?}", process.known));
        let topology = process.router.apply_view(view);
        let mut ended = Vec::new();
        process.dialers.retain(|dialer| {
            let gone = dialer.link.gone.is_cancelled();
            ended.extend(dialer.stream.filter(|_| gone));
            !gone
        });
        let mut dials = Vec::new();
        for link in topology.links() {
            if process.dialer(link).is_none() {
                let machine = machine_of(link.node());
                process.dialers.push(Dialer {
                    link: Arc::clone(link),
                    machine,
                    stream: None,
                    failures: 0,
                });
                dials.push(Arc::clone(link));
            }
        }
        for link in dials {
            let after = self.rng.random_range(0..10 * MS);
            self.after(after, Event::Dial(pid, link));
        }
        for stream in ended {
            self.end_stream(stream);
        }
        self.touch(pid);
    }

    pub fn tick(&mut self, pid: Pid) {
        if let Some(process) = self.process_mut(pid) {
            process.router.tick();
        }
        self.send_feed(pid);
        let late = self.rng.random_range(0..5 * MS);
        let tick = u64::try_from(TICK.as_micros()).unwrap_or(u64::MAX);
        self.after(tick + late, Event::Tick(pid));
        self.touch(pid);
    }

    /// Schedules a disk write and a flush after anything that may have produced output on a node.
    pub fn touch(&mut self, pid: Pid) {
        self.record_orders(pid);
        self.begin_sync(pid);
        if let Some(process) = self.process_mut(pid)
            && !process.flushing
        {
            process.flushing = true;
            let after = self.rng.random_range(10..800);
            self.after(after, Event::Flush(pid));
        }
    }

    pub fn flush(&mut self, pid: Pid) {
        let Some(process) = self.process_mut(pid) else {
            return;
        };
        process.flushing = false;
        if process.router.fan_out_next() {
            self.touch(pid);
        }
        self.serve_clients(pid);
        self.send_queries(pid);
        self.record_orders(pid);
        self.begin_sync(pid);
        self.submit_proposals(pid);
        self.send_requests(pid);
        self.send_replies(pid);
    }

    pub fn pause(&mut self, pid: Pid, time: u64) {
        if let Some(process) = self.process_mut(pid)
            && !process.paused
        {
            process.paused = true;
            self.after(time, Event::Resume(pid));
        }
    }

    /// Resumes a paused node. All deferred events run immediately, with ticks randomly placed first
    /// or last.
    pub fn resume(&mut self, pid: Pid) {
        self.record_cut_off_nodes();
        let Some(process) = self.process_mut(pid) else {
            return;
        };
        process.paused = false;
        let mut deferred = std::mem::take(&mut process.deferred);
        let ticks_last = self.rng.random_bool(0.5);
        deferred.sort_by_key(|event| matches!(event, Event::Tick(_)) == ticks_last);
        for event in deferred {
            self.after(0, event);
        }
    }

    /// Stops a node and closes its connections. If `silent`, peers and clients take seconds to
    /// notice.
    pub fn end_process(&mut self, pid: Pid, silent: bool) {
        self.save_low_watermarks();
        self.end_connections(pid, if silent { 3 * SECOND } else { 50 * MS });
        let Some(process) = self.machines[pid.machine].process.take() else {
            return;
        };
        self.chat.checks.count_moves(&process.router);
        self.database.node_stopped_at = self.now;
        self.consensus.log.stop(&node_id(pid.machine));
        self.trace.log(format_args!("{pid:?} stops"));
        let streams = 0..self.streams.len();
        let touched: Vec<usize> = streams
            .filter(|id| {
                let stream = &self.streams[*id];
                !stream.dead && (stream.from == pid || stream.to == pid)
            })
            .collect();
        for stream in touched {
            self.streams[stream].dead = true;
            let notice = if silent {
                self.rng.random_range(2 * SECOND..5 * SECOND)
            } else {
                self.rng.random_range(0..10 * MS)
            };
            self.after(notice, Event::Lost(stream));
        }
        // Client data that queued up during a pause must now find the node gone.
        for event in process.deferred {
            if matches!(event, Event::ReachesNode(_)) {
                self.after(0, event);
            }
        }
    }

    /// Starts a graceful shutdown. The node leaves the ring and keeps running until the map no
    /// longer needs it.
    pub fn drain(&mut self, pid: Pid, restart: Option<u64>) {
        let Some(process) = self
            .process_mut(pid)
            .filter(|process| !process.me().draining)
        else {
            return;
        };
        process.restart = restart;
        process.router.start_draining();
        self.announce_drain(pid, false);
        self.after(200 * MS, Event::Drained(pid));
    }

    fn announce_drain(&mut self, pid: Pid, leaving: bool) {
        // Most nodes with disks expect to restart, as after SIGTERM. Every third machine leaves
        // permanently instead, as after `ringpost remove`.
        let restarts = self.rings.has_disks && !pid.machine.is_multiple_of(3);
        if let Some(registration) = self.consensus.log.registration_mut(&node_id(pid.machine)) {
            registration.is_leaving = !restarts;
        }
        let Some(process) = self.process_mut(pid) else {
            return;
        };
        let me = Record {
            restarts,
            draining: true,
            leaving,
            ..process.me()
        };
        self.announce(pid, me);
    }

    /// Makes a node announce whether it is unstable and should be excluded from the ring.
    pub fn announce_unstable(&mut self, pid: Pid, unstable: bool) {
        if let Some(me) = self.process(pid).map(Process::me) {
            self.announce(pid, Record { unstable, ..me });
        }
    }

    /// Gossips a new revision of a node's own record.
    fn announce(&mut self, pid: Pid, mut me: Record) {
        let Some(process) = self.process_mut(pid) else {
            return;
        };
        me.revision += 1;
        process.known.insert(pid.machine, me);
        self.publish(pid);
        self.spread(pid.machine, pid.machine, me);
    }

    /// Redirects the sessions of a draining node, and closes those that cannot move or have not
    /// moved in time.
    fn move_sessions(&mut self, pid: Pid) {
        let now = self.now;
        let Some(process) = self.process_mut(pid) else {
            return;
        };
        let first_redirect_at = *process.redirected_at.get_or_insert(now);
        for (session, _) in process.router.sessions_by_shard().flatten() {
            let must_close = if first_redirect_at == now {
                !process.router.move_session(&session)
            } else {
                now > first_redirect_at + MOVE_TIME
            };
            if must_close {
                session
                    .outbox()
                    .finish(CloseCode::Restart, "the node stops");
            }
        }
        self.touch(pid);
    }

    /// Returns a stream's owner according to the node `pid`.
    pub fn owner_by(&self, pid: Pid, stream: &StreamKey) -> Option<Pid> {
        let topology = self.process(pid)?.router.topology();
        let Some(owner) = topology.remote_owner(stream.as_str()) else {
            return Some(pid);
        };
        let process = self.machines[machine_of(&owner.id)].process.as_ref();
        process.map(|process| process.pid)
    }

    pub fn leave_if_drained(&mut self, pid: Pid) {
        let Some(process) = self.process(pid) else {
            return;
        };
        let node = node_id(pid.machine);
        let sessions = process.router.stats().session_count();
        // A node that was removed after `--max-absence` has nothing to hand off.
        let is_needed =
            process.map_state.map.members.contains_key(&node) && process.router.is_needed();
        let under_replicated = process.router.under_replicated();
        let leaving = process.me().leaving;
        let restarts = process.me().restarts;
        let is_done = sessions == 0 && !is_needed;
        if sessions > 0 {
            self.move_sessions(pid);
        } else if is_needed && under_replicated == 0 && !leaving {
            self.announce_drain(pid, true);
        }
        if let Some(registration) = self.consensus.log.registration_mut(&node) {
            registration.has_drained = is_done && !restarts;
        }
        let log = &self.consensus.log;
        if !(log.has_left(&node) || (is_done && restarts)) {
            return self.after(100 * MS, Event::Drained(pid));
        }
        let Some(process) = self.process_mut(pid) else {
            return;
        };
        let restart = process.restart;
        process.router.abandon();
        let me = Record {
            down: true,
            ..process.me()
        };
        self.send_replies(pid);
        self.serve_clients(pid);
        self.spread(pid.machine, pid.machine, me);
        self.sync(pid);
        self.end_process(pid, false);
        if let Some(after) = restart {
            self.after(after, Event::Start(pid.machine));
        }
    }
}
