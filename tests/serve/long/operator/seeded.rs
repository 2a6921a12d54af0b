//! Random, overlapping faults and operator mistakes on three or five durable nodes.
//!
//! A seed determines the settings, the faults and their order, but not the timing of the processes,
//! so a failure may take several attempts to reproduce. `RINGPOST_SIM_RUNS` is the number of seeds,
//! `RINGPOST_SIM_FIRST` the first one, and `RINGPOST_SIM_SEED` runs a single seed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{env, panic, thread};

use ringpost_testkit::namespaces::directions_where;
use ringpost_testkit::node::LateClock;
use ringpost_testkit::{Rng, Signal, network};

use crate::inboxes::{Inboxes, all_users};
use crate::scenario::{ABANDON_TIME, ROUND, Scenario, except, list, wait};

/// A fault that affects one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Crash,
    Stop,
    Pause,
    FullDisk,
    BlockInbound,
    BlockOutbound,
    /// A restart with the clock set back.
    EarlierClock,
    /// A restart with the seeds of another cluster.
    WrongSeeds,
    /// A restart on an empty directory.
    EmptyDirectory,
    /// A restart on an outdated copy of the directory.
    StaleDirectory,
}

impl Fault {
    const ALL: [Self; 10] = [
        Self::Crash,
        Self::Stop,
        Self::Pause,
        Self::FullDisk,
        Self::BlockInbound,
        Self::BlockOutbound,
        Self::EarlierClock,
        Self::WrongSeeds,
        Self::EmptyDirectory,
        Self::StaleDirectory,
    ];

    fn replaces_directory(self) -> bool {
        matches!(self, Self::EmptyDirectory | Self::StaleDirectory)
    }
}

struct Run {
    scenario: Scenario,
    rng: Rng,
    members: Vec<usize>,
    /// The only node of a second, unrelated cluster.
    outsider: usize,
    firewall: network::Fault,
    earlier_clock: LateClock,
    /// Active faults, by node.
    faults: BTreeMap<usize, Fault>,
    /// The directory that each node used before its current one.
    unmounted: BTreeMap<usize, PathBuf>,
    started: Instant,
}

impl Run {
    fn new(seed: u64, earlier_clock: LateClock) -> Self {
        let rng = Rng::new(seed);
        let count = *rng.pick(&[3, 5]);
        let sync = *rng.pick(&["auto", "always"]);
        let repair = *rng.pick(&["0s", "1m"]);
        let firewall = *rng.pick(&[network::Fault::Reject, network::Fault::Drop]);
        println!("{count} nodes, --sync {sync}, --repair-after {repair}, firewall: {firewall:?}");
        let members: Vec<_> = (0..count).collect();
        let scenario = Scenario::new(count + 1)
            .with("--sync", sync)
            .with("--repair-after", repair)
            .with("--drain-timeout", "10s");
        Self {
            scenario: scenario.serving(&members),
            rng,
            members,
            outsider: count,
            firewall,
            earlier_clock,
            faults: BTreeMap::new(),
            unmounted: BTreeMap::new(),
            started: Instant::now(),
        }
    }

    fn execute(mut self) {
        let foreign = Inboxes::new();
        self.scenario.form_cluster(&[self.outsider]);
        self.scenario.store(self.outsider, &foreign);

        self.under_load(Self::overlapping_faults);
        match self.rng.range(0..4) {
            0 => self.under_load(Self::late_volumes),
            1 => self.mistaken_removal(),
            _ => self.under_load(Self::overlapping_faults),
        }

        // Restart everything, because state in memory can hide damage on disk.
        self.log("restart", &self.members);
        self.scenario.signal(&self.members, Signal::Kill);
        self.scenario.start(&self.members);
        self.scenario.assert_recovers(&self.members);
        self.scenario.assert_serves(&[self.outsider], &foreign);
        self.log("passed", &[]);
    }

    /// Runs an episode and the recovery from it, while writing through every member.
    fn under_load(&mut self, episode: fn(&mut Self)) {
        thread::scope(|scope| {
            // Dropping the guards stops the writers, even if a check panics.
            let mut guards = Vec::new();
            for &node in &self.members {
                let (guard, stopped) = mpsc::channel::<()>();
                guards.push(guard);
                let inboxes = self.scenario.inboxes.clone();
                let admin = self.scenario.node(node).admin;
                scope.spawn(move || {
                    while stopped.recv_timeout(2 * ROUND) == Err(RecvTimeoutError::Timeout) {
                        inboxes.write(admin, &all_users());
                    }
                });
            }
            episode(self);
            self.recover();
        });
    }

    /// Breaks up to a majority of the nodes, and heals them in a different order. Liveness is
    /// checked as soon as a majority is healthy.
    fn overlapping_faults(&mut self) {
        let minority = self.members.len() / 2;
        let count = self.rng.range(1..=minority + 1);
        let mut victims = self.choose_victims(count);
        // A node without a fault stays in sync, so these inboxes must remain writable. With one
        // victim, that is all of them.
        let writable = self.scenario.users_on(&except(&self.members, &victims));
        for &node in &victims {
            // Replacing a majority of the directories is left to `late_volumes`.
            let mut choices = Fault::ALL.to_vec();
            choices.retain(|fault| self.unmounted.len() < minority || !fault.replaces_directory());
            let fault = *self.rng.pick(&choices);
            self.inject(node, fault);
            self.linger();
        }
        self.rng.shuffle(&mut victims);
        // A node on a different directory is not a voter, so healing it cannot restore the quorum.
        victims.sort_by_key(|node| self.faults[node].replaces_directory());
        if count > minority {
            self.scenario
                .assert_safe_for(Duration::ZERO, &self.responsive());
            self.heal(victims.remove(0));
        }
        let healthy = except(&self.members, &victims);
        self.log("check liveness of", &healthy);
        let faulty = except(&self.responsive(), &healthy);
        self.scenario.assert_live(&healthy, &faulty, &writable);
        self.scenario
            .assert_safe_for(Duration::ZERO, &self.responsive());
        for node in victims {
            self.heal(node);
            self.linger();
        }
    }

    /// Reboots all nodes, some of them before their volumes are mounted.
    fn late_volumes(&mut self) {
        let count = self.rng.range(1..self.members.len());
        let late = self.choose_victims(count);
        self.log("reboot all nodes, without the volumes of", &late);
        let signal = *self.rng.pick(&[Signal::Kill, Signal::Terminate]);
        self.scenario.signal(&self.members, signal);
        for &node in &late {
            self.unmounted.insert(node, self.scenario.mount_empty(node));
        }
        self.scenario.start(&self.members);
        self.scenario.assert_safe_for(ABANDON_TIME, &self.members);
        for node in late {
            self.swap_directory(node);
            self.linger();
        }
    }

    /// Forces out a majority that has only crashed, or is still running behind a network partition.
    fn mistaken_removal(&mut self) {
        let removed = self.choose_victims(self.members.len() / 2 + 1);
        let survivors = except(&self.members, &removed);
        let has_crashed = self.rng.chance(0.5);
        if has_crashed {
            self.log("kill and force out", &removed);
            self.scenario.signal(&removed, Signal::Kill);
        } else {
            self.log("cut off and force out", &removed);
            let directions = directions_where(self.members.len(), |from, to| {
                removed.contains(&from) != removed.contains(&to)
            });
            self.scenario.network.cut(self.firewall, &directions);
        }
        wait("the quorum is lost", || {
            let view = self.scenario.view(survivors[0]);
            view["quorum"] == false && list(&view["absent"]).len() == removed.len()
        });
        let command = format!("remove --force {}", self.names(&removed));
        let removal = self.scenario.command(survivors[0], &command);
        removal.expect("the removal succeeds");
        self.linger();
        if has_crashed {
            self.scenario.start(&removed);
        }
        self.scenario.network.heal();
        self.scenario.assert_out_until_emptied(&removed, &survivors);
    }

    fn inject(&mut self, node: usize, fault: Fault) {
        self.log(&format!("{fault:?}"), &[node]);
        self.faults.insert(node, fault);
        match fault {
            Fault::Crash => self.scenario.signal(&[node], Signal::Kill),
            Fault::Stop => self.scenario.stop(&[node]),
            Fault::Pause => self.scenario.signal(&[node], Signal::Stop),
            Fault::FullDisk => self.scenario.set_disk_full(&[node], true),
            Fault::BlockInbound | Fault::BlockOutbound => self.update_firewall(),
            Fault::EarlierClock => {
                self.scenario.hosts[node].clock = Some(self.earlier_clock.clone());
                self.restart(node);
            }
            Fault::WrongSeeds => {
                self.scenario.set_seeds(&[node], &[self.outsider]);
                self.restart(node);
            }
            Fault::EmptyDirectory => {
                self.unmounted.insert(node, self.scenario.mount_empty(node));
                self.restart(node);
            }
            Fault::StaleDirectory => {
                let copy = self.scenario.copy_directory(node);
                let admin = self.scenario.node(node).admin;
                self.scenario.inboxes.write(admin, &all_users());
                self.unmounted.insert(node, self.scenario.mount(node, copy));
                self.restart(node);
            }
        }
    }

    fn heal(&mut self, node: usize) {
        self.log("heal", &[node]);
        match self.faults.remove(&node).expect("the node has a fault") {
            Fault::Crash | Fault::Stop => self.scenario.start(&[node]),
            Fault::Pause => self.scenario.signal(&[node], Signal::Continue),
            Fault::FullDisk => self.scenario.set_disk_full(&[node], false),
            Fault::BlockInbound | Fault::BlockOutbound => self.update_firewall(),
            Fault::EarlierClock | Fault::WrongSeeds => {
                self.scenario.hosts[node].clock = None;
                self.scenario.set_seeds(&[node], &self.members);
                self.restart(node);
            }
            // The old directory, by now stale itself, either returns unprompted or waits for
            // `recover`.
            Fault::EmptyDirectory | Fault::StaleDirectory => {
                if self.rng.chance(0.5) {
                    self.swap_directory(node);
                }
            }
        }
    }

    /// Acts as an operator who accepts no loss, and mounts each directory that the cluster reports
    /// as missing. Everything must be served afterwards.
    fn recover(&mut self) {
        const REACTION: Duration = Duration::from_secs(10);
        self.log("recover", &[]);
        let mut last_action = Instant::now();
        wait("the cluster settles with its directories back", || {
            let mut views = self.members.iter().map(|&node| self.scenario.view(node));
            let missing = views.find_map(|view| {
                self.scenario
                    .cluster
                    .index_of(&view["missing_directories"][0])
            });
            if let Some(node) = missing.filter(|_| last_action.elapsed() > REACTION) {
                self.swap_directory(node);
                last_action = Instant::now();
            }
            self.scenario.is_settled(&self.members)
        });
        self.unmounted.clear();
        self.scenario.assert_recovers(&self.members);
    }

    fn swap_directory(&mut self, node: usize) {
        self.log("mount the previous directory of", &[node]);
        let directory = self.unmounted.remove(&node);
        let directory = directory.expect("only a replaced directory is reported missing");
        self.unmounted
            .insert(node, self.scenario.mount(node, directory));
        self.scenario.stop(&[node]);
        self.scenario.start(&[node]);
    }

    fn restart(&mut self, node: usize) {
        let signal = *self.rng.pick(&[Signal::Kill, Signal::Terminate]);
        self.scenario.signal(&[node], signal);
        self.scenario.start(&[node]);
    }

    fn update_firewall(&self) {
        let directions = directions_where(self.members.len(), |from, to| {
            self.faults.get(&from) == Some(&Fault::BlockOutbound)
                || self.faults.get(&to) == Some(&Fault::BlockInbound)
        });
        self.scenario.network.cut(self.firewall, &directions);
    }

    /// Chooses nodes relative to the coordinator, so that a seed always hits the same roles.
    fn choose_victims(&self, count: usize) -> Vec<usize> {
        let mut nodes = self.members.clone();
        nodes.rotate_left(self.scenario.coordinator());
        self.log("the coordinator is", &nodes[..1]);
        if self.rng.chance(0.3) {
            // Keep the coordinator as the first victim.
            self.rng.shuffle(&mut nodes[1..]);
        } else {
            self.rng.shuffle(&mut nodes);
        }
        nodes.truncate(count);
        nodes
    }

    /// Returns the members whose process is running and not paused.
    fn responsive(&self) -> Vec<usize> {
        let mut nodes = self.members.clone();
        nodes.retain(|node| self.scenario.node(*node).is_started());
        nodes.retain(|node| self.faults.get(node) != Some(&Fault::Pause));
        nodes
    }

    /// Sleeps so that the next event lands before, during or after the failover from the previous
    /// one.
    fn linger(&self) {
        thread::sleep(Duration::from_millis(self.rng.range(0..5000)));
    }

    fn names(&self, nodes: &[usize]) -> String {
        let ids = nodes
            .iter()
            .map(|&node| self.scenario.node(node).id.as_str());
        ids.collect::<Vec<_>>().join(" ")
    }

    fn log(&self, event: &str, nodes: &[usize]) {
        let seconds = self.started.elapsed().as_secs_f32();
        println!("{seconds:6.1} s  {event} {}", self.names(nodes));
    }
}

fn number(variable: &str) -> Option<u64> {
    Some(env::var(variable).ok()?.parse().expect("a number"))
}

#[test]
fn random_faults_and_mistakes_preserve_safety_and_liveness() {
    let Some(clock) = LateClock::new(Duration::from_hours(2)) else {
        return;
    };
    let only = number("RINGPOST_SIM_SEED");
    let first = only.or(number("RINGPOST_SIM_FIRST")).unwrap_or(1);
    let runs = only.map_or(number("RINGPOST_SIM_RUNS").unwrap_or(1), |_| 1);
    let mut failed = Vec::new();
    for seed in first..first + runs {
        let command =
            format!("RINGPOST_SIM_SEED={seed} cargo test --profile checked --test operator seeded");
        println!("{command}");
        if panic::catch_unwind(|| Run::new(seed, clock.clone()).execute()).is_err() {
            failed.push(command);
        }
    }
    assert!(failed.is_empty(), "failed seeds:\n{}", failed.join("\n"));
}
