//! Random, overlapping faults and operator mistakes on three or five durable nodes.
//!
//! A seed determines the settings, the faults and their order, but not the timing of the processes,
//! so a failure may take several attempts to reproduce. `RINGPOST_SIM_RUNS` is the number of seeds,
//! `RINGPOST_SIM_FIRST` the first one, and `RINGPOST_SIM_SEED` runs a single seed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{env, panic, thread};

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use ringpost_testkit::namespaces::Way;
use ringpost_testkit::node::runner_with_late_clock;
use ringpost_testkit::{Signal, network};

use crate::ledger::{Ledger, all_users};
use crate::rig::{GIVE_UP, ROUND, Rig, except, list, wait};

/// What can happen to one node.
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
    rig: Rig,
    random: StdRng,
    members: Vec<usize>,
    /// The only node of another cluster.
    stranger: usize,
    /// SIGKILL only under `--sync always`: otherwise overlapping crashes may lose unwritten data.
    crash: Signal,
    firewall: network::Fault,
    earlier_clock: Vec<String>,
    /// The faults that are in effect, by node.
    faults: BTreeMap<usize, Fault>,
    /// The directories that nodes have left behind, by node.
    unmounted: BTreeMap<usize, PathBuf>,
    started: Instant,
}

impl Run {
    fn new(seed: u64, earlier_clock: Vec<String>) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let count = pick(&mut random, &[3, 5]);
        let (sync, crash) = if random.random_bool(0.75) {
            ("always", Signal::Kill)
        } else {
            ("100ms", Signal::Terminate)
        };
        let repair = pick(&mut random, &["0s", "1m"]);
        let firewall = pick(&mut random, &[network::Fault::Reject, network::Fault::Drop]);
        println!("{count} nodes, --sync {sync}, --repair-after {repair}, firewall: {firewall:?}");
        let members: Vec<_> = (0..count).collect();
        let rig = Rig::new(count + 1)
            .with("--sync", sync)
            .with("--repair-after", repair)
            .with("--drain-timeout", "10s");
        Self {
            rig: rig.serving(&members),
            random,
            members,
            stranger: count,
            crash,
            firewall,
            earlier_clock,
            faults: BTreeMap::new(),
            unmounted: BTreeMap::new(),
            started: Instant::now(),
        }
    }

    fn execute(mut self) {
        let foreign = Ledger::default();
        self.rig.form_cluster(&[self.stranger]);
        self.rig.store(self.stranger, &foreign);

        self.under_load(Self::overlapping_faults);
        match self.random.random_range(0..4) {
            0 => self.under_load(Self::late_volumes),
            1 => self.mistaken_removal(),
            _ => self.under_load(Self::overlapping_faults),
        }

        // Memory can hide what the faults have done to the disks.
        self.log("restart", &self.members);
        self.rig.signal(&self.members, self.crash);
        self.rig.start(&self.members);
        self.rig.assert_recovers(&self.members);
        self.rig.assert_serves(&[self.stranger], &foreign);
        self.log("passed", &[]);
    }

    /// Runs an episode and the recovery from it, while writing through every member.
    fn under_load(&mut self, episode: fn(&mut Self)) {
        thread::scope(|scope| {
            // Dropping these stops the writers, also after a failed check.
            let mut guards = Vec::new();
            for &node in &self.members {
                let (guard, ended) = mpsc::channel::<()>();
                guards.push(guard);
                let (ledger, admin) = (Arc::clone(&self.rig.ledger), self.rig.node(node).admin);
                scope.spawn(move || {
                    while ended.recv_timeout(2 * ROUND) == Err(RecvTimeoutError::Timeout) {
                        ledger.write(admin, &all_users());
                    }
                });
            }
            episode(self);
            self.recover();
        });
    }

    /// Breaks up to a majority of the nodes, and heals them in another order. Liveness is checked
    /// as soon as a majority is healthy.
    fn overlapping_faults(&mut self) {
        let minority = self.members.len() / 2;
        let count = self.random.random_range(1..=minority + 1);
        let mut victims = self.choose_victims(count);
        // A node without a fault stays in sync, so these inboxes must remain writable. With one
        // victim, that is all of them.
        let writable = self.rig.users_on(&except(&self.members, &victims));
        for &node in &victims {
            // Replacing a majority of the directories is left to `late_volumes`.
            let mut choices = Fault::ALL.to_vec();
            choices.retain(|fault| self.unmounted.len() < minority || !fault.replaces_directory());
            let fault = pick(&mut self.random, &choices);
            self.inject(node, fault);
            self.linger();
        }
        victims.shuffle(&mut self.random);
        // A node on another directory is no voter, so it cannot be the one to restore the quorum.
        victims.sort_by_key(|node| self.faults[node].replaces_directory());
        if count > minority {
            self.rig.assert_safe_for(Duration::ZERO, &self.responsive());
            self.heal(victims.remove(0));
        }
        let healthy = except(&self.members, &victims);
        self.log("check liveness of", &healthy);
        let faulty = except(&self.responsive(), &healthy);
        self.rig.assert_live(&healthy, &faulty, &writable);
        self.rig.assert_safe_for(Duration::ZERO, &self.responsive());
        for node in victims {
            self.heal(node);
            self.linger();
        }
    }

    /// Reboots all nodes, some of them before their volumes are mounted.
    fn late_volumes(&mut self) {
        let count = self.random.random_range(1..self.members.len());
        let late = self.choose_victims(count);
        self.log("reboot all nodes, without the volumes of", &late);
        let signal = pick(&mut self.random, &[self.crash, Signal::Terminate]);
        self.rig.signal(&self.members, signal);
        for &node in &late {
            self.unmounted.insert(node, self.rig.mount_empty(node));
        }
        self.rig.start(&self.members);
        self.rig.assert_safe_for(GIVE_UP, &self.members);
        for node in late {
            self.swap_directory(node);
            self.linger();
        }
    }

    /// Forces out a majority that has only crashed, or is still running behind a network partition.
    fn mistaken_removal(&mut self) {
        let removed = self.choose_victims(self.members.len() / 2 + 1);
        let survivors = except(&self.members, &removed);
        let has_crashed = self.random.random_bool(0.5) && self.crash == Signal::Kill;
        if has_crashed {
            self.log("kill and force out", &removed);
            self.rig.signal(&removed, Signal::Kill);
        } else {
            self.log("cut off and force out", &removed);
            let ways = self.ways(|from, to| removed.contains(&from) != removed.contains(&to));
            self.rig.network.cut(self.firewall, &ways);
        }
        wait("the quorum is lost", || {
            let view = self.rig.view(survivors[0]);
            view["majority"] == false && list(&view["absent"]).len() == removed.len()
        });
        let command = format!("remove --force {}", self.names(&removed));
        let removal = self.rig.command(survivors[0], &command);
        removal.expect("the removal succeeds");
        self.linger();
        if has_crashed {
            self.rig.start(&removed);
        }
        self.rig.network.heal();
        self.rig.assert_out_until_emptied(&removed, &survivors);
    }

    fn inject(&mut self, node: usize, fault: Fault) {
        self.log(&format!("{fault:?}"), &[node]);
        self.faults.insert(node, fault);
        match fault {
            Fault::Crash => self.rig.signal(&[node], self.crash),
            Fault::Stop => self.rig.stop(&[node]),
            Fault::Pause => self.rig.signal(&[node], Signal::Stop),
            Fault::FullDisk => self.rig.set_disk_full(&[node], true),
            Fault::BlockInbound | Fault::BlockOutbound => self.update_firewall(),
            Fault::EarlierClock => {
                self.rig.hosts[node].clock.clone_from(&self.earlier_clock);
                self.restart(node);
            }
            Fault::WrongSeeds => {
                self.rig.set_seeds(&[node], &[self.stranger]);
                self.restart(node);
            }
            Fault::EmptyDirectory => {
                self.unmounted.insert(node, self.rig.mount_empty(node));
                self.restart(node);
            }
            Fault::StaleDirectory => {
                let copy = self.rig.copy_directory(node);
                let admin = self.rig.node(node).admin;
                self.rig.ledger.write(admin, &all_users());
                self.unmounted.insert(node, self.rig.mount(node, copy));
                self.restart(node);
            }
        }
    }

    fn heal(&mut self, node: usize) {
        self.log("heal", &[node]);
        match self.faults.remove(&node).expect("the node has a fault") {
            Fault::Crash | Fault::Stop => self.rig.start(&[node]),
            Fault::Pause => self.rig.signal(&[node], Signal::Continue),
            Fault::FullDisk => self.rig.set_disk_full(&[node], false),
            Fault::BlockInbound | Fault::BlockOutbound => self.update_firewall(),
            Fault::EarlierClock | Fault::WrongSeeds => {
                self.rig.hosts[node].clock.clear();
                self.rig.set_seeds(&[node], &self.members);
                self.restart(node);
            }
            // The old directory returns unasked, by now stale itself, or only in `recover`.
            Fault::EmptyDirectory | Fault::StaleDirectory => {
                if self.random.random_bool(0.5) {
                    self.swap_directory(node);
                }
            }
        }
    }

    /// Acts as an operator who accepts no loss, and mounts each directory that the cluster keeps
    /// asking for. Everything must be served afterwards.
    fn recover(&mut self) {
        const REACTION: Duration = Duration::from_secs(10);
        self.log("recover", &[]);
        let mut last_action = Instant::now();
        wait("the cluster settles with its directories back", || {
            let mut views = self.members.iter().map(|&node| self.rig.view(node));
            let missing = views.find_map(|view| self.rig.index_of(&view["missing_directories"][0]));
            if let Some(node) = missing.filter(|_| last_action.elapsed() > REACTION) {
                self.swap_directory(node);
                last_action = Instant::now();
            }
            self.rig.is_settled(&self.members)
        });
        self.unmounted.clear();
        self.rig.assert_recovers(&self.members);
    }

    fn swap_directory(&mut self, node: usize) {
        self.log("mount the previous directory of", &[node]);
        let directory = self.unmounted.remove(&node);
        let directory = directory.expect("only a replaced directory is reported missing");
        self.unmounted.insert(node, self.rig.mount(node, directory));
        self.rig.stop(&[node]);
        self.rig.start(&[node]);
    }

    fn restart(&mut self, node: usize) {
        let signal = pick(&mut self.random, &[self.crash, Signal::Terminate]);
        self.rig.signal(&[node], signal);
        self.rig.start(&[node]);
    }

    fn update_firewall(&self) {
        let ways = self.ways(|from, to| {
            self.faults.get(&from) == Some(&Fault::BlockOutbound)
                || self.faults.get(&to) == Some(&Fault::BlockInbound)
        });
        self.rig.network.cut(self.firewall, &ways);
    }

    fn ways(&self, is_blocked: impl Fn(usize, usize) -> bool) -> Vec<Way> {
        let count = self.members.len();
        let ways = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
        ways.filter(|&(from, to)| from != to && is_blocked(from, to))
            .collect()
    }

    /// Chooses nodes relative to the coordinator, so that a seed always hits the same roles.
    fn choose_victims(&mut self, count: usize) -> Vec<usize> {
        let mut nodes = self.members.clone();
        nodes.rotate_left(self.rig.coordinator());
        self.log("the coordinator is", &nodes[..1]);
        let starts_with_coordinator = self.random.random_bool(0.3);
        nodes[usize::from(starts_with_coordinator)..].shuffle(&mut self.random);
        nodes.truncate(count);
        nodes
    }

    /// Returns the members whose process is running and not paused.
    fn responsive(&self) -> Vec<usize> {
        let mut nodes = self.members.clone();
        nodes.retain(|node| self.rig.node(*node).is_started());
        nodes.retain(|node| self.faults.get(node) != Some(&Fault::Pause));
        nodes
    }

    /// Lets the next event land before, during or after the failover from the previous one.
    fn linger(&mut self) {
        thread::sleep(Duration::from_millis(self.random.random_range(0..5000)));
    }

    fn names(&self, nodes: &[usize]) -> String {
        let ids = nodes.iter().map(|&node| self.rig.node(node).id.as_str());
        ids.collect::<Vec<_>>().join(" ")
    }

    fn log(&self, event: &str, nodes: &[usize]) {
        let seconds = self.started.elapsed().as_secs_f32();
        println!("{seconds:6.1} s  {event} {}", self.names(nodes));
    }
}

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(random).expect("there is a choice")
}

fn number(variable: &str) -> Option<u64> {
    Some(env::var(variable).ok()?.parse().expect("a number"))
}

#[test]
fn random_faults_and_mistakes_preserve_safety_and_liveness() {
    let Some(clock) = runner_with_late_clock(Duration::from_secs(2 * 3600)) else {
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
