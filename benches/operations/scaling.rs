//! From three nodes to six and back, at half of the capacity of three.

use std::ops::Range;
use std::thread;
use std::time::Instant;

use ringpost_testkit::node;

use crate::deployment::{COPIES, Deployment, NODES, NODES_MAX, poll, wait_for_copies};
use crate::ledger::Ledger;
use crate::metrics::Metrics;
use crate::report::Report;
use crate::senders::{MESSAGE_BYTES, Senders};
use crate::timeline::Timeline;
use crate::{MIB, PATIENCE, Settings};

const EXCESS_MAX: f64 = 1.3;

/// The bytes that the nodes have fetched for a change, and those that had to move for it.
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
                "{:.0} MiB in {:.0?}, which is {excess:.2} times the {:.0} MiB that have to move",
                self.fetched / MIB,
                time.end - time.start,
                self.needed / MIB,
            ),
            &format!("at most {EXCESS_MAX} times"),
            excess <= EXCESS_MAX,
        );
    }
}

pub fn measure(settings: &Settings, report: &mut Report) {
    let created = Instant::now();
    let mut deployment = Deployment::start("scaling", settings, report);
    let mut senders = Senders::connect(&deployment.urls(), &deployment.senders);
    let capacity = deployment.capacity(&senders, settings, report);
    senders.offer(capacity * settings.load);
    let mut timeline = Timeline::start(&deployment.cluster);
    let data = Data {
        old_bytes: deployment.old_bytes,
        ledger: &senders.ledger,
        created,
    };
    thread::sleep(settings.seconds(10));

    let start = Instant::now();
    let moved = grow(&mut deployment, &data);
    moved.check("moved for 3 → 6 nodes", &timeline.shade(start), report);
    thread::sleep(settings.seconds(10));

    let (start, mut moved) = (Instant::now(), Moved::default());
    for index in (NODES..NODES_MAX).rev() {
        let step = remove(&mut deployment, index, &data);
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

    let ledger = &*senders.ledger;
    let sends = ledger.summary(&(timeline.start..end));
    report.check_no_failures("failed sends", &sends);
    report.note("receipts", sends.times());
    let timed = ("Time until a message is accepted, ms", ledger);
    timeline.draw(end, &[ledger], timed, &settings.out.join("scaling.svg"));
}

/// All that was sent to the cluster. The nodes' own count of it is no measure for a transfer, because it includes their indexes.
struct Data<'a> {
    old_bytes: usize,
    ledger: &'a Ledger,
    created: Instant,
}

impl Data<'_> {
    /// Returns the bytes of all copies in the middle of the time since `start`. They grow while a change goes on, and a partition
    /// takes along what it has when its turn comes.
    fn bytes_since(&self, start: Instant) -> f64 {
        let middle = start + start.elapsed() / 2;
        let new_bytes = self.ledger.accepted_in(&(self.created..middle)) * MESSAGE_BYTES;
        ((self.old_bytes + new_bytes) * COPIES) as f64
    }
}

/// Returns the part of all copies that these nodes hold.
fn share_of(deployment: &Deployment, indexes: Range<usize>) -> f64 {
    let nodes = deployment.cluster.nodes[indexes].iter();
    let held: f64 = nodes.map(|node| Metrics::of(node).stored_bytes()).sum();
    held / deployment.sum(Metrics::stored_bytes)
}

/// Starts all further nodes at once. What they hold in the end had to move.
fn grow(deployment: &mut Deployment, data: &Data) -> Moved {
    let (before, start) = (deployment.sum(Metrics::fetched_bytes), Instant::now());
    let cluster = &mut deployment.cluster;
    cluster.start_in_order(&(NODES..NODES_MAX).collect::<Vec<_>>());
    poll("six nodes have settled", || cluster.settled());
    Moved {
        fetched: deployment.sum(Metrics::fetched_bytes) - before,
        needed: share_of(deployment, NODES..NODES_MAX) * data.bytes_since(start),
    }
}

/// Takes a node out with `ringpost remove`. What it holds has to move.
fn remove(deployment: &mut Deployment, index: usize, data: &Data) -> Moved {
    let share = share_of(deployment, index..index + 1);
    let own = Metrics::of(&deployment.cluster.nodes[index]).fetched_bytes();
    let (before, start) = (deployment.sum(Metrics::fetched_bytes) - own, Instant::now());
    let admin = format!("http://{}", deployment.cluster.nodes[0].admin);
    let leaving = &mut deployment.cluster.nodes[index];
    let (output, is_removed) = node::run(&["remove", "--node", &admin, &leaving.id]);
    assert!(is_removed, "{} was not removed: {output}", leaving.id);
    assert!(leaving.wait_exit(PATIENCE).success(), "it ends with 0");
    deployment.cluster.running().for_each(wait_for_copies);
    Moved {
        fetched: deployment.sum(Metrics::fetched_bytes) - before,
        needed: share * data.bytes_since(start),
    }
}
