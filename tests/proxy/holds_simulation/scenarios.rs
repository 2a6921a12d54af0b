//! The tests. Whatever else each one checks, no key may ever be on two running apps.

use std::time::Duration;

use rand::RngExt as _;
use ringpost_proxy::rules::failover::Failover;
use ringpost_proxy::rules::roster::DismissError;

use crate::machine::{self, DNS_LAG_MAX, Power, Role};
use crate::operations::{
    all, change, crash, crash_node, dismiss, heal, partition, pause, settle, split, start_cluster,
};
use crate::settings::{DRIFT_MAX, Mode, Settings};
use crate::world::{Host, World, ms, secs};
use crate::{checker, expect, run_seeds, simulate};

fn any_settings(_: &mut Settings) {}

/// For the times that the documentation states.
fn default_times(settings: &mut Settings) {
    settings.failover = Failover(Some(Failover::DEFAULT));
    (settings.rebalance, settings.stall_max) = (None, ms(0));
}

pub fn any_host(world: &mut World) -> Host {
    world.rng.random_range(world.hosts())
}

/// Lets some time pass, often so little that steps overlap.
pub fn wait(world: &mut World) {
    let gap = world.up_to_one_of(&[0, 50, 1000, 5000, 20_000, 30_000]);
    world.run(gap);
}

#[test]
fn planned_changes_serve_every_request() {
    let counts = simulate(any_settings, |world| {
        start_cluster(world);
        for _ in 0..12 {
            let host = any_host(world);
            change(world, host);
            wait(world);
        }
        heal(world);
    });
    expect(
        &counts,
        &[
            "join",
            "goodbye",
            "handoff",
            "rebalancing",
            "failing checks",
        ],
    );
}

#[test]
fn every_key_serves_again_after_crashes() {
    let counts = simulate(any_settings, |world| {
        start_cluster(world);
        world.checker.has_faults = true;
        for _ in 0..2 {
            for _ in 0..6 {
                let host = any_host(world);
                let step = if world.rng.random_ratio(1, 4) {
                    change
                } else {
                    crash
                };
                step(world, host);
                wait(world);
            }
            heal(world);
        }
    });
    expect(
        &counts,
        &[
            "app crash",
            "node crash",
            "keeper crash",
            "killed container",
        ],
    );
    expect(
        &counts,
        &[
            "lost machine",
            "second signal",
            "restart by the keeper",
            "successor",
        ],
    );
}

#[test]
fn every_key_serves_again_after_all_nodes_have_crashed() {
    let counts = simulate(any_settings, |world| {
        start_cluster(world);
        world.checker.has_faults = true;
        for host in world.hosts() {
            // A sidecar's app outlives it.
            if world.machines[host].role == Role::Sidecar {
                crash_node(world, host);
            } else {
                machine::kill(world, host, Power::Off);
            }
            world.machines[host].restart_delay = Some(world.up_to_one_of(&[0, 8000]));
        }
        world.run(secs(8));
        heal(world);
    });
    expect(&counts, &["node crash", "killed container", "new ring"]);
}

#[test]
fn every_key_serves_again_after_overlapping_faults() {
    let counts = simulate(any_settings, |world| {
        start_cluster(world);
        world.checker.has_faults = true;
        for _ in 0..2 {
            world.network.is_rejecting = world.rng.random_ratio(1, 5);
            for _ in 0..7 {
                inject_fault(world);
                wait(world);
            }
            heal(world);
        }
    });
    expect(
        &counts,
        &[
            "partition",
            "one-way partition",
            "partial partition",
            "pause",
        ],
    );
    expect(
        &counts,
        &[
            "fence",
            "fence by the keeper",
            "expiry",
            "hearsay",
            "forgetting",
        ],
    );
    expect(&counts, &["DNS outage", "failed request"]);
}

pub fn inject_fault(world: &mut World) {
    let host = any_host(world);
    // A seed that starts afresh finds a ring only if that is at a seed's address and is not refused,
    // or if it calls. Otherwise it starts a second one.
    let seeds = world.settings.seeds;
    let may_start_afresh =
        host >= seeds || seeds == world.machines.len() && !world.network.is_rejecting;
    match world.rng.random_range(0..10) {
        0 | 1 if may_start_afresh => crash(world, host),
        2 if may_start_afresh => change(world, host),
        0..=2 if world.machines[host].role == Role::Command => crash_node(world, host),
        3 | 4 => pause(world, host),
        5 => {
            world.note(host, "repaired links");
            world.network.cuts.clear();
        }
        6 if world.settings.has_name => {
            world.note(host, "DNS outage");
            let hosts = if world.rng.random() {
                all(world)
            } else {
                vec![host]
            };
            world.network.dns_outages.extend(hosts);
        }
        _ => {
            let count = world.rng.random_range(1..world.machines.len());
            let (near, far) = split(world, count);
            partition(world, &near, &far);
        }
    }
}

#[test]
fn a_healthy_majority_is_never_fenced() {
    let counts = simulate(any_settings, |world| {
        start_cluster(world);
        world.checker.has_faults = true;
        // Exactly half is enough.
        let count = world.rng.random_range(1..=world.machines.len() / 2);
        let (minority, majority) = split(world, count);
        world.checker.protected.extend(&majority);
        for _ in 0..6 {
            let host = minority[world.rng.random_range(0..count)];
            match world.rng.random_range(0..6) {
                0 => pause(world, host),
                1 if world.machines[host].role == Role::Command => crash_node(world, host),
                2 => world.network.cuts.clear(),
                3 => partition(world, &[host], &all(world)),
                _ => partition(world, &minority, &majority),
            }
            wait(world);
        }
        heal(world);
    });
    expect(&counts, &["fence", "expiry", "pause"]);
}

#[test]
fn a_five_second_outage_of_the_whole_network_restarts_nothing() {
    let counts = simulate(default_times, |world| {
        start_cluster(world);
        world.checker.has_faults = true;
        let (all, processes) = (all(world), world.nodes.len());
        world.checker.protected.extend(&all);
        let phase = world.up_to(secs(1));
        world.run(phase);
        world.note(0, "outage");
        world.network.separate(&all, &all);
        world.run(secs(5));
        world.network.heal();
        world.run(secs(15));
        settle(world, &all);
        assert_eq!(world.nodes.len(), processes);
    });
    expect(&counts, &["outage", "request"]);
}

/// Loses or isolates this many machines, and checks the time until their keys serve again.
fn lose_minority(world: &mut World, count: usize, limit: Duration) {
    world.checker.has_faults = true;
    let (minority, mut majority) = split(world, count);
    world.checker.protected.extend(&majority);
    let phase = world.up_to(secs(1));
    world.run(phase);
    if world.rng.random() {
        world.note(minority[0], "partition");
        world.network.separate(&minority, &majority);
    } else {
        for host in minority {
            machine::kill(world, host, Power::Lost);
        }
    }
    // A sidecar's holds outlast it by its delay, on a clock that may be slow.
    let limit = limit + world.settings.linger().mul_f64(1.0 + 2.0 * DRIFT_MAX);
    let patience = ms(200);
    world.run(limit.saturating_sub(patience));
    majority.truncate(7);
    checker::probe(world, &majority, patience);
}

#[test]
fn the_keys_of_a_lost_minority_serve_again_within_sixteen_seconds() {
    let configure = |settings: &mut Settings| {
        default_times(settings);
        settings.machines = settings.machines.max(3);
    };
    let counts = simulate(configure, |world| {
        start_cluster(world);
        let count = world.rng.random_range(1..=(world.machines.len() - 1) / 2);
        lose_minority(world, count, secs(16));
        heal(world);
    });
    expect(
        &counts,
        &["lost machine", "partition", "expiry", "fence", "handoff"],
    );
}

#[test]
fn dns_or_the_operator_ends_the_wait_for_half_or_more() {
    let counts = simulate(any_settings, |world| {
        start_cluster(world);
        world.checker.has_faults = true;
        assert_eq!(dismiss(world, 0, 1), Err(DismissError::Running));
        // Only an address that DNS has listed can leave it.
        world.run(DNS_LAG_MAX + secs(2));
        // The first machine is a seed with an app, so the rest can start a ring.
        let size = world.machines.len();
        let (mut lost, mut rest) = split(world, size);
        lost.retain(|it| *it != 0);
        rest.extend(lost.split_off(world.rng.random_range(size.div_ceil(2)..size)));
        rest.push(0);
        for &host in &lost {
            machine::kill(world, host, Power::Lost);
        }
        world.run(secs(30));
        let settings = &world.settings;
        if settings.has_name && settings.seeds == size && settings.failover.0.is_some() {
            world.note(0, "delisting");
            world.network.listed.retain(|it| !lost.contains(it));
        } else {
            for (&at, &target) in rest
                .iter()
                .flat_map(|at| lost.iter().map(move |it| (at, it)))
            {
                assert_ne!(dismiss(world, at, target), Err(DismissError::Running));
            }
        }
        settle(world, &rest);
        heal(world);
    });
    expect(&counts, &["delisting", "dismissal", "fence"]);
}

#[test]
#[ignore = "takes minutes in a debug build; `.ci/run simulation` runs it"]
fn two_hundred_nodes_form_a_ring_and_survive_the_loss_of_a_third() {
    let configure = |settings: &mut Settings| {
        default_times(settings);
        (settings.machines, settings.seeds, settings.mode) = (200, 3, Mode::Command);
    };
    let counts = run_seeds(1..=1, configure, |world| {
        world.hosts().for_each(|host| machine::start(world, host));
        settle(world, &all(world));
        // In a cluster of this size, heartbeats are never early, and views are 2 s apart.
        lose_minority(world, 66, secs(19));
        heal(world);
    });
    expect(&counts, &["expiry", "handoff"]);
}
