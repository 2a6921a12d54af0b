//! One simulation run, from its seed to the last check.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::conversations::Checks;
use super::excuses::Excuses;
use super::scenario::{MODEST, SECOND, Scenario, Workload};
use super::trace::Trace;
use super::world::World;

/// Time after the last fault until an operator starts the absent members, if the cluster still waits for them.
const OPERATOR: u64 = 8 * SECOND;
/// Time after the last fault in which all partitions must be open again. A map in doubt waits 15 s for the end of all leases.
const RECOVERY: u64 = 45 * SECOND;
/// Time from then on until everything must have settled.
pub const CALM: u64 = 19 * SECOND;
/// Clients stop sending this long before the end of [`CALM`].
const QUIET: u64 = 8 * SECOND;
/// Maximum delivery time of a message without faults.
const FINAL_PACKETS_TIME: u64 = 3 * SECOND;

/// The result of a run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Run {
    pub hash: u64,
    pub messages: usize,
    pub accepted: usize,
    /// Deliveries of transient messages.
    pub transients: u64,
    pub checks: Checks,
    pub excuses: Excuses,
}

impl Run {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: Self) {
        self.messages += other.messages;
        self.accepted += other.accepted;
        self.transients += other.transients;
        self.checks.add(other.checks);
        for (excuse, count) in other.excuses {
            *self.excuses.entry(excuse).or_default() += count;
        }
    }
}

/// Runs one seed.
///
/// # Errors
/// Describes the first violation and its scenario.
pub fn run(workload: Workload, seed: u64, shown: bool) -> Result<Run, String> {
    let mut scenario = Scenario::random(workload, &mut StdRng::seed_from_u64(seed));
    scenario.has_feed = seed % 2 == 1;
    if seed.is_multiple_of(3) {
        scenario.bandwidth = MODEST;
    }
    if shown {
        println!("{scenario}");
    }
    let text = scenario.to_string();
    let caught = catch_unwind(AssertUnwindSafe(|| {
        finish(World::new(scenario, seed, Trace::new(shown)))
    }));
    caught
        .unwrap_or_else(|_| Err("a panic".to_owned()))
        .map_err(|wrong| {
            format!(
                "{wrong}\n  with {text}\n  to repeat: RINGPOST_SIM_SEED={seed} cargo test --test \
                 stream_simulation -- --nocapture"
            )
        })
}

/// A change or check of the world.
type Step = fn(&mut World);

/// Ends all faults, and runs until all partitions are open.
fn recover(world: &mut World) {
    world.calm_down();
    let start = world.now;
    world.scenario.end = start + RECOVERY;
    while world.ledger.wrong.is_none() {
        world.run_until(world.now + SECOND);
        if world.has_recovered() {
            break;
        } else if world.now >= start + RECOVERY {
            let map = world.agreement.log.map();
            world
                .ledger
                .fail(format!("the cluster does not recover: {map:?}"));
        } else if world.now >= start + OPERATOR {
            world.start_absent_members();
        }
    }
    world.scenario.end = world.now;
}

/// Runs a world through the rest of its scenario, and checks it.
///
/// # Errors
/// Describes the first violation.
pub fn finish(mut world: World) -> Result<Run, String> {
    world.run_until(world.scenario.end);
    recover(&mut world);
    let end = world.scenario.end;
    let steps: [(u64, Step); 7] = [
        (end + CALM - QUIET, |world| world.quiet = true),
        (end + CALM, World::check_settled),
        (end + CALM, World::last_words),
        (end + CALM, World::list_all),
        (end + CALM + SECOND, World::read_and_send),
        (end + CALM + 2 * SECOND, World::list_all),
        (end + CALM + FINAL_PACKETS_TIME, |world| {
            world.check_last_words();
            world.check_received();
            world.check_transients(world.now - FINAL_PACKETS_TIME);
            world.check_conversations(world.now - SECOND);
            world.check_feed();
            world.check_archive_pages();
            world.check_copies_are_equal();
            world.check_memory();
        }),
    ];
    for (at, step) in steps {
        world.run_until(at);
        if world.ledger.wrong.is_none() {
            step(&mut world);
        }
        if let Some(wrong) = world.ledger.wrong {
            return Err(format!("at {} ms: {wrong}", world.now / 1000));
        }
    }
    let accepted = world.ledger.messages.iter().filter(|m| m.accepted);
    let (sent, confirmed) = world.chat.messages();
    Ok(Run {
        hash: world.trace.hash(),
        accepted: accepted.count() + confirmed,
        messages: world.ledger.messages.len() + sent,
        transients: world.transients.deliveries,
        checks: world.chat.checks,
        excuses: world.excuses,
    })
}
