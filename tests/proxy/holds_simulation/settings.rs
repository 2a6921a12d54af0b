//! How a run's cluster is set up.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use ringpost_proxy::rules::failover::Failover;
use ringpost_proxy::rules::holds::Timing;

use crate::world::{ms, secs};

/// How far a clock's rate may be from the true one.
pub const DRIFT_MAX: f64 = 0.03;

/// What the operator has said about the app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A command without flags, which keeps its keys until it exits.
    Command,
    /// A command with `--handoff-delay`.
    Declared,
    /// `--upstream` with `--handoff-delay`.
    Sidecar,
    /// A command with `--handoff-path`, which has its rooms only in memory.
    Cooperating,
    /// A command with `--stateless`.
    Stateless,
}

#[derive(Debug)]
pub struct Settings {
    pub machines: usize,
    /// How many of the first machines are seeds.
    pub seeds: usize,
    /// Whether the seeds are one name in DNS, rather than addresses.
    pub has_name: bool,
    /// Whether the last machine is a witness, if there are three or more.
    pub has_witness: bool,
    /// Whether the first two machines have the same `--id`.
    pub has_duplicate_id: bool,
    pub mode: Mode,
    pub failover: Failover,
    pub handoff_delay: Duration,
    pub rebalance: Option<Duration>,
    pub drain_timeout: Duration,
    pub latency_max: Duration,
    /// The longest that load holds up a view, a question or an offer. Heartbeats have their own thread.
    pub stall_max: Duration,
    /// How likely an app is to refuse a call to its handoff route, and to break one.
    pub refusal_odds: f64,
}

impl Settings {
    /// The modes and the rarer options take turns, so that a few seeds cover them all.
    pub fn new(seed: u64, rng: &mut StdRng) -> Self {
        let machines = rng.random_range(2..=7);
        let seeds = rng.random_range(1..=2 * machines).min(machines);
        let mut one_of = |choices: &[u64]| *choices.choose(rng).expect("a choice");
        Self {
            machines,
            seeds,
            has_name: one_of(&[0, 1]) == 1,
            has_witness: seed.is_multiple_of(3),
            has_duplicate_id: seed.is_multiple_of(5),
            mode: match seed % 4 {
                1 => Mode::Command,
                2 => Mode::Sidecar,
                3 => Mode::Declared,
                _ => Mode::Stateless,
            },
            failover: Failover((!seed.is_multiple_of(7)).then(|| secs(one_of(&[15, 15, 15, 6])))),
            handoff_delay: ms(one_of(&[500, 3000, 3000, 12_000])),
            rebalance: Some(secs(one_of(&[0, 0, 4, 30]))).filter(|it| !it.is_zero()),
            drain_timeout: secs(one_of(&[0, 0, 3])),
            latency_max: ms(one_of(&[1, 5, 15])),
            stall_max: ms(one_of(&[0, 50, 300])),
            refusal_odds: 0.0,
        }
    }

    pub fn timing(&self) -> Timing {
        Timing {
            handoff_delay: self.handoff_delay * u32::from(self.mode != Mode::Stateless),
            rebalance: self.rebalance.filter(|_| self.mode != Mode::Command),
            awaits_exit: matches!(
                self.mode,
                Mode::Command | Mode::Declared | Mode::Cooperating
            ),
            has_handoff_path: self.mode == Mode::Cooperating,
        }
    }

    /// Returns how long the holds of a node with an app outlast its removal.
    pub fn linger(&self) -> Duration {
        self.handoff_delay * u32::from(self.mode == Mode::Sidecar)
    }
}
