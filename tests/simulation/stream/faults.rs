//! Applies faults to the simulated cluster.

use rand::RngExt as _;

use super::gossip::machine_of;
use super::node::Process;
use super::scenario::{DiskFate, Fault, MS, SECOND};
use super::world::{Event, Pid, World};

/// Minimum number of nodes that must stay on the ring.
const LEFT_MIN: usize = 2;

/// Returns true if a node has joined gossip and the map, and does not drain.
fn stays(process: &Process) -> bool {
    process.joined && process.standing.incarnation.is_some() && !process.me().draining
}

impl World {
    pub fn strike(&mut self, fault: Fault) {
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
                self.crash(fault, &hit, (silent, disk), restart);
            }
            Fault::CoordinatorCrash {
                is_deciding,
                restart,
            } => {
                if is_deciding {
                    self.agreement.crash_at_decision = Some(restart);
                } else {
                    self.crash_coordinator(restart);
                }
            }
            Fault::Pause { machine, time } => {
                if let Some(pid) = self.pid_of(machine) {
                    self.trace.say(format_args!("== {fault}"));
                    self.pause_for(pid, time);
                }
            }
            Fault::Break { from, to } => {
                let broken: Vec<usize> = self.streams_between(|a, b| (a, b) == (from, to));
                for stream in broken {
                    self.trace.say(format_args!("== {fault}"));
                    self.end_stream(stream);
                }
            }
            Fault::Slow {
                from,
                to,
                latency,
                time,
            } => {
                self.trace.say(format_args!("== {fault}"));
                self.slow.push(((from, to), latency));
                self.after(time, Event::Quicken(from, to));
            }
            Fault::Block { ways, time } => {
                self.trace.say(format_args!("== {fault}"));
                self.block(ways, time);
            }
            Fault::ZoneFails { zone, restart } => {
                let mut hit = self.pids();
                hit.retain(|pid| pid.machine % self.scenario.zones == zone);
                self.crash(fault, &hit, (true, DiskFate::Intact), Some(restart));
            }
            Fault::PowerCut => self.cut_power(),
            Fault::Removal => self.begin_removal(),
            Fault::FalseDown { machine } => self.slander(machine),
            Fault::Start { machine } => self.start(machine),
            Fault::Drain { machine, restart } => {
                if let Some(pid) = self.pid_of(machine)
                    && self.process(pid).is_some_and(stays)
                    && self.may_lose(&[pid])
                {
                    self.trace.say(format_args!("== {fault}"));
                    self.drain(pid, restart);
                }
            }
            Fault::Unstable { machine, time } => {
                if let Some(pid) = self.pid_of(machine).filter(|pid| !self.is_paused(*pid)) {
                    self.trace.say(format_args!("== {fault}"));
                    self.announce_unstable(pid, true);
                    self.after(time, Event::Steady(pid));
                }
            }
            Fault::Flood { time } => {
                self.trace.say(format_args!("== {fault}"));
                self.flood_until = self.now + time;
            }
            Fault::Late { machine, by, time } => {
                self.trace.say(format_args!("== {fault}"));
                self.late.push((machine, by));
                self.after(time, Event::Punctual(machine));
            }
        }
    }

    fn pid_of(&self, machine: usize) -> Option<Pid> {
        self.machines[machine].process.as_ref().map(|p| p.pid)
    }

    /// Returns whether enough nodes stay without these.
    fn may_lose(&self, hit: &[Pid]) -> bool {
        let others = self
            .processes()
            .filter(|process| !hit.contains(&process.pid));
        others.filter(|process| stays(process)).count() >= LEFT_MIN
    }

    /// Ends some nodes at once. In a careful scenario that waits until the others can do without them.
    fn crash(
        &mut self,
        fault: Fault,
        hit: &[Pid],
        (silent, disk): (bool, DiskFate),
        restart: Option<u64>,
    ) {
        if hit.is_empty() || !self.may_lose(hit) {
            return;
        }
        let are_gone = !self.scenario.has_disks || disk != DiskFate::Intact;
        if self.scenario.careful && !self.does_without(hit, are_gone) {
            return self.after(250 * MS, Event::Fault(fault));
        }
        self.trace.say(format_args!("== {fault}"));
        for &pid in hit {
            self.kill(pid, silent, restart);
            self.change_disk(pid.machine, disk);
        }
    }

    pub fn crash_coordinator(&mut self, restart: u64) {
        if let Some(machine) = self.agreement.log.coordinator().map(machine_of) {
            self.strike(Fault::Crash {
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

    fn streams_between(&self, mut wanted: impl FnMut(usize, usize) -> bool) -> Vec<usize> {
        let streams = self.streams.iter().enumerate();
        streams
            .filter(|(_, s)| !s.dead && wanted(s.from.machine, s.to.machine))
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

    fn watch_streams(&mut self, wanted: impl FnMut(usize, usize) -> bool) {
        for stream in self.streams_between(wanted) {
            let after = self.rng.random_range(2 * SECOND..5 * SECOND);
            self.after(after, Event::Silent(stream));
        }
    }

    fn block(&mut self, ways: Vec<(usize, usize)>, time: u64) {
        self.blocked.extend(ways.iter().copied());
        let touched = ways.clone();
        self.watch_streams(|a, b| touched.contains(&(a, b)) || touched.contains(&(b, a)));
        if time >= 2 * SECOND {
            for machine in 0..self.machines.len() {
                for _ in 0..2 {
                    let after = self.rng.random_range(2 * SECOND..4 * SECOND);
                    self.after(after, Event::Detect(machine));
                }
            }
        }
        self.after(time, Event::Unblock(ways));
    }

    pub fn unblock(&mut self, ways: &[(usize, usize)]) {
        self.note_who_is_apart();
        self.blocked.retain(|way| !ways.contains(way));
    }

    fn slander(&mut self, machine: usize) {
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
                .say(format_args!("== {by:?} reports m{machine} as down"));
            self.declare_down(by, machine, known);
        }
    }

    /// Starts the members of the map that do not run, as an operator would when the cluster waits for them.
    pub fn start_absent_members(&mut self) {
        let log = &self.agreement.log;
        let members = log.map().members.keys().chain(log.voters());
        for machine in members.map(machine_of).collect::<Vec<_>>() {
            self.start(machine);
        }
    }

    /// Ends all faults: unblocks all ways and resumes paused nodes.
    pub fn calm_down(&mut self) {
        self.calm = true;
        self.agreement.log.is_unreliable = false;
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
