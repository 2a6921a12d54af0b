//! The phases of one run: fault injection, recovery, settling, and the final checks.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::conversations::Checks;
use super::exemptions::ExemptionCounts;
use super::scenario::{BANDWIDTH_MODEST, SECOND, Scenario, Workload};
use super::trace::Trace;
use super::world::World;

/// How long after the last fault an operator starts any absent members that the cluster is still
/// waiting for.
const OPERATOR_DELAY: u64 = 8 * SECOND;
/// Deadline for all partitions to reopen after the last fault. It allows for an in-doubt map, which
/// waits 15 s for leases to expire.
const RECOVERY: u64 = 45 * SECOND;
/// Deadline for the cluster to settle once it has recovered.
pub const CALM: u64 = 19 * SECOND;
/// Clients stop sending this long before the end of [`CALM`].
const QUIET: u64 = 8 * SECOND;
/// Maximum time to deliver a message in the absence of faults.
const DELIVERY_MAX: u64 = 3 * SECOND;

/// The result of a run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Run {
    pub hash: u64,
    pub messages: usize,
    pub accepted: usize,
    /// Number of transient message deliveries.
    pub transients: u64,
    pub checks: Checks,
    pub exemptions: ExemptionCounts,
}

impl Run {
    /// Adds another run's counts to this one.
    pub fn add(&mut self, other: Self) {
        self.messages += other.messages;
        self.accepted += other.accepted;
        self.transients += other.transients;
        self.checks.add(other.checks);
        for (exemption, count) in other.exemptions {
            *self.exemptions.entry(exemption).or_default() += count;
        }
    }
}

/// Runs one seed.
///
/// # Errors
/// Returns a description of the first violation, with its scenario and a command to reproduce it.
pub fn run(workload: Workload, seed: u64, verbose: bool) -> Result<Run, String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut scenario = Scenario::random(workload, &mut rng);
    if seed % 2 == 1 {
        scenario.use_feed(&mut rng);
    }
    if seed.is_multiple_of(3) {
        scenario.bandwidth = BANDWIDTH_MODEST;
    }
    if verbose {
        println!("{scenario}");
    }
    let text = scenario.to_string();
    let caught = catch_unwind(AssertUnwindSafe(|| {
        finish(World::new(scenario, seed, Trace::new(verbose)))
    }));
    caught
        .unwrap_or_else(|_| Err("a panic".to_owned()))
        .map_err(|violation| {
            format!(
                "{violation}\n  with {text}\n  to reproduce: RINGPOST_SIM_SEED={seed} cargo test --test \
                 stream_simulation -- --nocapture"
            )
        })
}

/// An action or check in the final phase of a run.
type Step = fn(&mut World);

/// Ends all faults and runs until every partition is open.
fn recover(world: &mut World) {
    world.heal();
    let start = world.now;
    world.scenario.end = start + RECOVERY;
    while world.ledger.violation.is_none() {
        world.run_until(world.now + SECOND);
        if world.has_recovered() {
            break;
        } else if world.now >= start + RECOVERY {
            let map = world.consensus.log.map();
            world
                .ledger
                .fail(format!("the cluster did not recover: {map:?}"));
        } else if world.now >= start + OPERATOR_DELAY {
            world.start_absent_members();
        }
    }
    world.scenario.end = world.now;
}

/// Runs the rest of a world's scenario, followed by the final checks.
///
/// # Errors
/// Returns a description of the first violation.
pub fn finish(mut world: World) -> Result<Run, String> {
    world.run_until(world.scenario.end);
    recover(&mut world);
    let end = world.scenario.end;
    let steps: [(u64, Step); 7] = [
        (end + CALM - QUIET, |world| world.quiet = true),
        (end + CALM, World::check_settled),
        (end + CALM, World::send_final_messages),
        (end + CALM, World::list_all),
        (end + CALM + SECOND, World::read_and_send),
        (end + CALM + 2 * SECOND, World::list_all),
        (end + CALM + DELIVERY_MAX, |world| {
            world.check_no_pending_sends();
            world.check_received();
            world.check_transients(world.now - DELIVERY_MAX);
            world.check_conversations(world.now - SECOND);
            world.await_passivations();
            world.check_feed();
            world.check_archive();
            world.check_archive_pages();
            world.check_replicas_are_equal();
            world.check_memory();
        }),
    ];
    for (at, step) in steps {
        world.run_until(at);
        if world.ledger.violation.is_none() {
            step(&mut world);
        }
        if let Some(violation) = world.ledger.violation {
            return Err(format!("at {} ms: {violation}", world.now / 1000));
        }
    }
    for process in world.machines.iter().flat_map(|machine| &machine.process) {
        world.chat.checks.count_moves(&process.router);
    }
    let accepted = world.ledger.messages.iter().filter(|m| m.accepted);
    let (sent, confirmed) = world.chat.messages();
    Ok(Run {
        hash: world.trace.hash(),
        accepted: accepted.count() + confirmed,
        messages: world.ledger.messages.len() + sent,
        transients: world.transients.deliveries,
        checks: world.chat.checks,
        exemptions: world.exemptions,
    })
}
