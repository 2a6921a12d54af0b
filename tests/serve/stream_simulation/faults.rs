//! Injects faults into the simulated cluster.

use rand::RngExt as _;

use super::gossip::machine_of;
use super::node::Process;
use super::scenario::{DiskFate, Fault, MS, SECOND};
use super::world::{Event, Pid, World};

/// Minimum number of nodes that must remain on the ring.
const REMAINING_NODES_MIN: usize = 2;

/// Returns whether a node has joined both gossip and the map, and is not draining.
fn is_active_member(process: &Process) -> bool {
    process.joined && process.map_state.incarnation.is_some() && !process.me().draining
}

impl World {
    pub fn inject(&mut self, fault: Fault) {
        if self.calm {
            return;
        }
        match fault.clone() {
            Fault::Crash {
                machine,
                silent,
                disk,
                restart,
            } => {
                let hit = Vec::from_iter(self.pid_of(machine));
                self.crash(fault, &hit, silent, disk, restart);
            }
            Fault::CoordinatorCrash {
                is_deciding,
                restart,
            } => {
                if is_deciding {
                    self.consensus.crash_at_decision = Some(restart);
                } else {
                    self.crash_coordinator(restart);
                }
            }
            Fault::Pause { machine, time } => {
                if let Some(pid) = self.pid_of(machine) {
                    self.trace.log(format_args!("== {fault}"));
                    self.pause_for(pid, time);
                }
            }
            Fault::Break { from, to } => {
                let broken: Vec<usize> = self.streams_between(|a, b| (a, b) == (from, to));
                for stream in broken {
                    self.trace.log(format_args!("== {fault}"));
                    self.end_stream(stream);
                }
            }
            Fault::Slow {
                from,
                to,
                latency,
                time,
            } => {
                self.trace.log(format_args!("== {fault}"));
                self.slow.push(((from, to), latency));
                self.after(time, Event::EndSlow(from, to));
            }
            Fault::Block { routes, time } => {
                self.trace.log(format_args!("== {fault}"));
                self.block(routes, time);
            }
            Fault::ZoneFails { zone, restart } => {
                let mut hit = self.pids();
                hit.retain(|pid| pid.machine % self.scenario.zones == zone);
                self.crash(fault, &hit, true, DiskFate::Intact, Some(restart));
            }
            Fault::KillAll => self.kill_all(),
            Fault::Removal => self.begin_removal(),
            Fault::FalseDown { machine } => self.report_false_down(machine),
            Fault::Start { machine } => self.start(machine),
            Fault::Drain { machine, restart } => {
                if let Some(pid) = self.pid_of(machine)
                    && self.process(pid).is_some_and(is_active_member)
                    && self.may_lose(&[pid])
                {
                    self.trace.log(format_args!("== {fault}"));
                    self.drain(pid, restart);
                }
            }
            Fault::Unstable { machine, time } => {
                if let Some(pid) = self.pid_of(machine).filter(|pid| !self.is_paused(*pid)) {
                    self.trace.log(format_args!("== {fault}"));
                    self.announce_unstable(pid, true);
                    self.after(time, Event::EndUnstable(pid));
                }
            }
            Fault::Flood { time } => {
                self.trace.log(format_args!("== {fault}"));
                self.flood_until = self.now + time;
            }
            Fault::Late { machine, by, time } => {
                self.trace.log(format_args!("== {fault}"));
                self.late.push((machine, by));
                self.after(time, Event::EndLate(machine));
            }
        }
    }

    fn pid_of(&self, machine: usize) -> Option<Pid> {
        self.machines[machine].process.as_ref().map(|p| p.pid)
    }

    /// Returns whether enough nodes would remain without those in `hit`.
    fn may_lose(&self, hit: &[Pid]) -> bool {
        let others = self
            .processes()
            .filter(|process| !hit.contains(&process.pid));
        others.filter(|process| is_active_member(process)).count() >= REMAINING_NODES_MIN
    }

    /// Crashes several nodes simultaneously. In a lossless scenario, the crash is postponed until
    /// the cluster can survive it.
    fn crash(
        &mut self,
        fault: Fault,
        hit: &[Pid],
        silent: bool,
        disk: DiskFate,
        restart: Option<u64>,
    ) {
        if hit.is_empty() || !self.may_lose(hit) {
            return;
        }
        let loses_data = !self.scenario.has_disks
            || disk != DiskFate::Intact
            || (silent && self.has_unsynced_acks());
        if self.scenario.lossless && !self.survives_without(hit, loses_data) {
            return self.after(250 * MS, Event::Fault(fault));
        }
        self.trace.log(format_args!("== {fault}"));
        for &pid in hit {
            self.kill(pid, silent, restart);
            if silent {
                self.lose_power(pid.machine);
            }
            self.change_disk(pid.machine, disk);
        }
    }

    pub fn crash_coordinator(&mut self, restart: u64) {
        if let Some(machine) = self.consensus.log.coordinator().map(machine_of) {
            self.inject(Fault::Crash {
                machine,
                silent: false,
                disk: DiskFate::Intact,
                restart: Some(restart),
            });
        }
    }

    pub fn kill(&mut self, pid: Pid, silent: bool, restart: Option<u64>) {
        let machine = pid.machine;
        self.end_process(pid, silent);
        let noticed = self.rng.random_range(1500 * MS..3500 * MS);
        self.after(noticed, Event::Detect(machine));
        if let Some(after) = restart {
            self.after(after, Event::Start(machine));
        }
    }

    fn streams_between(&self, mut is_selected: impl FnMut(usize, usize) -> bool) -> Vec<usize> {
        let streams = self.streams.iter().enumerate();
        streams
            .filter(|(_, s)| !s.dead && is_selected(s.from.machine, s.to.machine))
            .map(|(id, _)| id)
            .collect()
    }

    fn pause_for(&mut self, pid: Pid, time: u64) {
        self.pause(pid, time);
        if time < 2 * SECOND {
            return;
        }
        let noticed = self.rng.random_range(2 * SECOND..4 * SECOND);
        self.after(noticed, Event::Detect(pid.machine));
        self.watch_streams(|a, b| a == pid.machine || b == pid.machine);
    }

    fn watch_streams(&mut self, is_selected: impl FnMut(usize, usize) -> bool) {
        for stream in self.streams_between(is_selected) {
            let after = self.rng.random_range(2 * SECOND..5 * SECOND);
            self.after(after, Event::PingTimeout(stream));
        }
    }

    fn block(&mut self, routes: Vec<(usize, usize)>, time: u64) {
        self.blocked.extend(routes.iter().copied());
        let touched = routes.clone();
        self.watch_streams(|a, b| touched.contains(&(a, b)) || touched.contains(&(b, a)));
        if time >= 2 * SECOND {
            for machine in 0..self.machines.len() {
                for _ in 0..2 {
                    let after = self.rng.random_range(2 * SECOND..4 * SECOND);
                    self.after(after, Event::Detect(machine));
                }
            }
        }
        self.after(time, Event::Unblock(routes));
    }

    pub fn unblock(&mut self, routes: &[(usize, usize)]) {
        self.record_cut_off_nodes();
        self.blocked.retain(|route| !routes.contains(route));
    }

    fn report_false_down(&mut self, machine: usize) {
        let others: Vec<Pid> = self
            .pids()
            .into_iter()
            .filter(|p| p.machine != machine)
            .collect();
        if others.is_empty() {
            return;
        }
        let by = others[self.rng.random_range(0..others.len())];
        let known = self
            .process(by)
            .and_then(|p| p.known.get(&machine).copied());
        if let Some(known) = known.filter(|known| !known.down)
            && !self.is_paused(by)
        {
            self.trace
                .log(format_args!("== {by:?} reports m{machine} as down"));
            self.declare_down(by, machine, known);
        }
    }

    /// Starts every stopped member of the map, as an operator would if the cluster were waiting for
    /// them. This includes removed nodes whose data directory an unavailable partition still needs.
    pub fn start_absent_members(&mut self) {
        let log = &self.consensus.log;
        let members = log.map().members.keys().chain(log.voters());
        let nodes = members.chain(self.awaited_nodes());
        for machine in nodes.map(machine_of).collect::<Vec<_>>() {
            self.start(machine);
        }
    }

    /// Ends all faults: restores the network and resumes paused nodes.
    pub fn heal(&mut self) {
        self.calm = true;
        self.consensus.log.is_unreliable = false;
        self.blocked.clear();
        self.slow.clear();
        self.late.clear();
        for pid in self.pids() {
            if self.is_paused(pid) {
                self.resume(pid);
            }
        }
    }
}
