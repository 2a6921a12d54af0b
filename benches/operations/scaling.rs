//! Scales from three nodes to six and back, at half the capacity of three nodes.

use std::ops::Range;
use std::thread;
use std::time::Instant;

use ringpost_testkit::ledger::SharedLedger;
use ringpost_testkit::node;

use crate::deployment::{
    Deployment, FETCHED_BYTES, NODES, NODES_MAX, REPLICAS, STORED_BYTES, poll, wait_replicated,
};
use crate::report::Report;
use crate::senders::{MESSAGE_BYTES, Senders};
use crate::summary::{Summary, accepted_in};
use crate::timeline::Timeline;
use crate::{MIB, Settings, WAIT_MAX};

/// The target for the ratio of bytes fetched to bytes that had to move.
const EXCESS_MAX: f64 = 1.3;

/// The bytes fetched during a membership change, and the minimum that had to move.
#[derive(Default)]
struct Moved {
    fetched: f64,
    needed: f64,
}

impl Moved {
    fn check(&self, what: &str, time: &Range<Instant>, report: &mut Report) {
        let excess = self.fetched / self.needed;
        report.check(
            what,
            format!(
                "{:.0} MiB in {:.0?}, {excess:.2}x the {:.0} MiB that had to move",
                self.fetched / MIB,
                time.end - time.start,
                self.needed / MIB,
            ),
            &format!("at most {EXCESS_MAX}x"),
            excess <= EXCESS_MAX,
        );
    }
}

pub fn measure(settings: &Settings, report: &mut Report) {
    let created = Instant::now();
    let mut deployment = Deployment::start("scaling", settings, report);
    let mut senders = Senders::connect(&deployment.urls(), &deployment.senders);
    let capacity = deployment.capacity(&mut senders, settings, report);
    senders.offer(capacity * settings.load);
    let mut timeline = Timeline::start(&deployment.cluster);
    let volume = Volume {
        preloaded_bytes: deployment.preloaded_bytes,
        ledger: &senders.ledger,
        created,
    };
    thread::sleep(settings.seconds(10));

    let start = Instant::now();
    let moved = grow(&mut deployment, &volume);
    moved.check("moved for 3 → 6 nodes", &timeline.shade(start), report);
    thread::sleep(settings.seconds(10));

    let start = Instant::now();
    let mut moved = Moved::default();
    for index in (NODES..NODES_MAX).rev() {
        let step = remove(&mut deployment, index, &volume);
        moved.fetched += step.fetched;
        moved.needed += step.needed;
    }
    moved.check(
        "moved for 6 → 5 → 4 → 3 nodes",
        &timeline.shade(start),
        report,
    );
    thread::sleep(settings.seconds(10));
    let end = senders.finish();

    let ledger = &senders.ledger;
    let sends = Summary::of(ledger, &(timeline.start..end));
    report.check_no_failures("failed sends", &sends);
    report.note("latency", sends.latencies());
    timeline.draw(
        end,
        &[ledger],
        "Latency, ms",
        &settings.out.join("scaling.svg"),
    );
}

/// Estimates the data volume from what was sent. The nodes' own memory metrics would overstate a
/// transfer, because they include indexes.
struct Volume<'a> {
    preloaded_bytes: usize,
    ledger: &'a SharedLedger,
    created: Instant,
}

impl Volume<'_> {
    /// Returns the size of all replicas halfway between `start` and now. The data keeps growing
    /// during a change, and each partition moves with whatever it holds at that point.
    fn bytes_since(&self, start: Instant) -> f64 {
        let middle = start + start.elapsed() / 2;
        let new_bytes = accepted_in(self.ledger, &(self.created..middle)) * MESSAGE_BYTES;
        ((self.preloaded_bytes + new_bytes) * REPLICAS) as f64
    }
}

/// Returns the fraction of all stored data that these nodes hold.
fn fraction_on(deployment: &Deployment, indexes: Range<usize>) -> f64 {
    let held: f64 = deployment.cluster.nodes[indexes]
        .iter()
        .map(|node| node.metrics().sum(STORED_BYTES))
        .sum();
    held / deployment.sum(STORED_BYTES)
}

/// Starts all additional nodes together. Whatever they end up holding had to move.
fn grow(deployment: &mut Deployment, volume: &Volume) -> Moved {
    let before = deployment.sum(FETCHED_BYTES);
    let start = Instant::now();
    let cluster = &mut deployment.cluster;
    cluster.start_in_order(&(NODES..NODES_MAX).collect::<Vec<_>>());
    poll("six nodes have settled", || cluster.settled());
    Moved {
        fetched: deployment.sum(FETCHED_BYTES) - before,
        needed: fraction_on(deployment, NODES..NODES_MAX) * volume.bytes_since(start),
    }
}

/// Removes a node with `ringpost remove`. Whatever it holds has to move.
fn remove(deployment: &mut Deployment, index: usize, volume: &Volume) -> Moved {
    let fraction = fraction_on(deployment, index..index + 1);
    let own = deployment.cluster.nodes[index].metrics().sum(FETCHED_BYTES);
    let before = deployment.sum(FETCHED_BYTES) - own;
    let start = Instant::now();
    let admin = format!("http://{}", deployment.cluster.nodes[0].admin);
    let leaving = &mut deployment.cluster.nodes[index];
    let (output, is_removed) = node::run(&["remove", "--node", &admin, &leaving.id]);
    assert!(is_removed, "{} was not removed: {output}", leaving.id);
    assert!(
        leaving.wait_exit(WAIT_MAX).success(),
        "the node exits cleanly"
    );
    deployment.cluster.running().for_each(wait_replicated);
    Moved {
        fetched: deployment.sum(FETCHED_BYTES) - before,
        needed: fraction * volume.bytes_since(start),
    }
}
