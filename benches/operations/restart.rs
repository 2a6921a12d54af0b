//! A rolling restart of all nodes at half of the capacity.

use std::thread;
use std::time::Instant;

use ringpost_testkit::Signal;

use crate::deployment::{COPIES, Deployment, NODES, is_ready, poll, wait_for_copies};
use crate::ledger::Ledger;
use crate::metrics::Metrics;
use crate::report::Report;
use crate::senders::{MESSAGE_BYTES, Senders};
use crate::timeline::Timeline;
use crate::{MIB, PATIENCE, Settings};

/// What a node may fetch besides twice what it has missed.
const ALLOWANCE_MIB: f64 = 10.0;

pub fn measure(settings: &Settings, report: &mut Report) {
    let mut deployment = Deployment::start("restart", settings, report);
    let mut senders = Senders::connect(&deployment.urls(), &deployment.senders);
    let capacity = deployment.capacity(&senders, settings, report);
    senders.offer(capacity * settings.load);
    let mut timeline = Timeline::start(&deployment.cluster);
    thread::sleep(settings.seconds(10));
    let first_signal = Instant::now();
    for index in 0..NODES {
        let signalled = Instant::now();
        restart(&mut deployment, index, &senders.ledger, report);
        timeline.shade(signalled);
    }
    thread::sleep(settings.seconds(10));
    let end = senders.finish();

    let ledger = &*senders.ledger;
    let before = ledger.summary(&(timeline.start..first_signal));
    report.note("receipts before the first restart", before.times());
    let sends = ledger.summary(&(first_signal..end));
    report.check_no_failures("failed sends", &sends);
    report.check_receipts("receipts", &sends);
    let timed = ("Time until a message is accepted, ms", ledger);
    timeline.draw(end, &[ledger], timed, &settings.out.join("restart.svg"));
}

/// Restarts one node, and waits until the next one may follow.
fn restart(deployment: &mut Deployment, index: usize, ledger: &Ledger, report: &mut Report) {
    let own = Metrics::of(&deployment.cluster.nodes[index]).fetched_bytes();
    let others_before = deployment.sum(Metrics::fetched_bytes) - own;
    let node = &mut deployment.cluster.nodes[index];
    let (id, signalled) = (node.id.clone(), Instant::now());
    node.signal(Signal::Terminate);
    assert!(node.wait_exit(PATIENCE).success(), "{id} ends with 0");
    let exited = signalled.elapsed();
    node.start_within(PATIENCE);
    poll("the node is ready", || is_ready(node));
    let ready = Instant::now();
    wait_for_copies(node);
    report.note(
        &format!("{id} after SIGTERM"),
        format!(
            "has ended after {exited:.1?}, is ready after {:.1?}, and all have their copies after {:.1?}",
            ready - signalled,
            signalled.elapsed(),
        ),
    );

    let fetched = Metrics::of(node).fetched_bytes() / MIB;
    let messages = ledger.accepted_in(&(signalled..ready));
    let missed = (messages * MESSAGE_BYTES * COPIES / NODES) as f64 / MIB;
    report.check(
        &format!("{id} fetches"),
        format!("{fetched:.1} MiB, having missed {missed:.1} MiB"),
        &format!("at most twice that, and {ALLOWANCE_MIB} MiB"),
        fetched <= 2.0 * missed + ALLOWANCE_MIB,
    );
    let others = (deployment.sum(Metrics::fetched_bytes) - others_before) / MIB - fetched;
    report.check(
        "the other two fetch meanwhile",
        format!("{:.1} MiB", others.abs()),
        &format!("at most {ALLOWANCE_MIB} MiB each"),
        others <= 2.0 * ALLOWANCE_MIB,
    );
}
