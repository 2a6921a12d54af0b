//! The tests of `--handoff-path`. Every request must find all of its room's state, unless a process
//! that had it has ended on a machine where the scenario allows that.

use rand::RngExt as _;
use ringpost_proxy::rules::failover::Failover;
use ringpost_proxy::rules::lifecycle::Event;

use crate::machine::{self, Power};
use crate::operations::{all, heal, split, start_cluster};
use crate::scenarios::{any_host, inject_fault, wait};
use crate::settings::{Mode, Settings};
use crate::world::secs;
use crate::{expect, simulate};

fn cooperating(settings: &mut Settings) {
    settings.mode = Mode::Cooperating;
}

#[test]
fn concurrent_stops_and_starts_lose_no_state() {
    let counts = simulate(cooperating, |world| {
        start_cluster(world);
        for _ in 0..4 {
            let kept = world.pick(|world, it| world.machines[it].app.is_some());
            for host in split(world, 0).1 {
                if Some(host) != kept && world.rng.random() {
                    machine::order(world, host, Event::Stop);
                    world.machines[host].restart_delay = Some(world.up_to(secs(3)));
                    let gap = world.up_to_one_of(&[0, 20, 1000]);
                    world.run(gap);
                }
            }
            world.run(secs(30));
            heal(world);
        }
    });
    expect(&counts, &["move", "handoff", "goodbye"]);
}

#[test]
fn apps_that_refuse_even_their_own_state_lose_none() {
    let configure = |settings: &mut Settings| {
        cooperating(settings);
        settings.rebalance = Some(secs(4));
    };
    let counts = simulate(configure, |world| {
        start_cluster(world);
        // A request can time out while its state is stranded.
        world.checker.has_faults = true;
        world.checker.protected.extend(all(world));
        world.settings.refusal_odds = 0.3;
        for _ in 0..8 {
            // This takes a node out of the ring for a while.
            let host = any_host(world);
            if let Some(app) = &mut world.machines[host].app {
                app.fails_until = world.now + secs(8);
            }
            wait(world);
        }
        world.settings.refusal_odds = 0.0;
        world.run(secs(20));
        heal(world);
    });
    expect(
        &counts,
        &[
            "move",
            "refusal",
            "decline",
            "broken call",
            "stranded state",
        ],
    );
}

#[test]
fn a_stop_waits_for_the_removal_of_a_silent_member() {
    let configure = |settings: &mut Settings| {
        cooperating(settings);
        settings.failover = Failover(Some(Failover::DEFAULT));
        (settings.machines, settings.has_witness) = (settings.machines.max(3), false);
    };
    let counts = simulate(configure, |world| {
        start_cluster(world);
        world.checker.has_faults = true;
        let (pair, _) = split(world, 2);
        world.checker.may_lose.insert(pair[0]);
        machine::kill(world, pair[0], Power::Lost);
        let gap = world.up_to_one_of(&[0, 10_000]);
        world.run(gap);
        machine::order(world, pair[1], Event::Stop);
        world.run(secs(40));
        assert_eq!(world.machines[pair[1]].power, Power::Off);
        heal(world);
    });
    expect(&counts, &["expiry", "move", "lost state"]);
}

#[test]
fn only_the_end_of_a_process_that_has_a_state_loses_it() {
    let counts = simulate(cooperating, |world| {
        start_cluster(world);
        world.checker.has_faults = true;
        world.checker.may_lose.extend(all(world));
        for _ in 0..2 {
            world.settings.refusal_odds = 0.1;
            for _ in 0..7 {
                inject_fault(world);
                wait(world);
            }
            world.settings.refusal_odds = 0.0;
            world.network.heal();
            world.run(secs(30));
            heal(world);
        }
    });
    expect(&counts, &["move", "fence", "lost state"]);
}
