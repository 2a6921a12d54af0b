//! A rolling restart of all nodes at half of capacity.

use std::thread;
use std::time::Instant;

use ringpost_testkit::ledger::SharedLedger;

use crate::deployment::{Deployment, FETCHED_BYTES, NODES, REPLICAS, poll, wait_replicated};
use crate::report::Report;
use crate::senders::{MESSAGE_BYTES, Senders};
use crate::summary::{Summary, accepted_in};
use crate::timeline::Timeline;
use crate::{MIB, Settings, WAIT_MAX};

/// How much a node may fetch beyond twice what it missed.
const ALLOWANCE_MIB: f64 = 10.0;

pub fn measure(settings: &Settings, report: &mut Report) {
    let mut deployment = Deployment::start("restart", settings, report);
    let mut senders = Senders::connect(&deployment.urls(), &deployment.senders);
    let capacity = deployment.capacity(&mut senders, settings, report);
    senders.offer(capacity * settings.load);
    let mut timeline = Timeline::start(&deployment.cluster);
    thread::sleep(settings.seconds(10));
    let first_signal = Instant::now();
    for index in 0..NODES {
        let signaled_at = Instant::now();
        restart(&mut deployment, index, &senders.ledger, report);
        timeline.shade(signaled_at);
    }
    thread::sleep(settings.seconds(10));
    let end = senders.finish();

    let ledger = &senders.ledger;
    let before = Summary::of(ledger, &(timeline.start..first_signal));
    report.note("latency before the first restart", before.latencies());
    let sends = Summary::of(ledger, &(first_signal..end));
    report.check_no_failures("failed sends", &sends);
    report.check_latency("latency", &sends);
    timeline.draw(
        end,
        &[ledger],
        "Latency, ms",
        &settings.out.join("restart.svg"),
    );
}

/// Restarts one node, and waits until it is safe to restart the next.
fn restart(deployment: &mut Deployment, index: usize, ledger: &SharedLedger, report: &mut Report) {
    let own = deployment.cluster.nodes[index].metrics().sum(FETCHED_BYTES);
    let others_before = deployment.sum(FETCHED_BYTES) - own;
    let signaled_at = Instant::now();
    let exited = deployment.cluster.drain(&[index], WAIT_MAX);
    let node = &mut deployment.cluster.nodes[index];
    let id = node.id.clone();
    node.start_within(WAIT_MAX);
    poll("the node is ready", || node.is_ready());
    let ready = Instant::now();
    wait_replicated(node);
    report.note(
        &format!("{id} after SIGTERM"),
        format!(
            "exited after {exited:.1?}, ready after {:.1?}, fully replicated after {:.1?}",
            ready - signaled_at,
            signaled_at.elapsed(),
        ),
    );

    let fetched = node.metrics().sum(FETCHED_BYTES) / MIB;
    let messages = accepted_in(ledger, &(signaled_at..ready));
    let missed = (messages * MESSAGE_BYTES * REPLICAS / NODES) as f64 / MIB;
    report.check(
        &format!("fetched by {id}"),
        format!("{fetched:.1} MiB, having missed {missed:.1} MiB"),
        &format!("at most twice that plus {ALLOWANCE_MIB} MiB"),
        fetched <= 2.0 * missed + ALLOWANCE_MIB,
    );
    let others = (deployment.sum(FETCHED_BYTES) - others_before) / MIB - fetched;
    report.check(
        "fetched by the other two",
        format!("{:.1} MiB", others.abs()),
        &format!("at most {ALLOWANCE_MIB} MiB each"),
        others <= 2.0 * ALLOWANCE_MIB,
    );
}
