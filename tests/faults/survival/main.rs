//! Crashes, restarts, joins and partitions of real processes, under the load of a fleet of clients. No accepted message
//! may be lost, repeated or reordered, and conversations must have one history.
//!
//! `RINGPOST_CHAOS_ROUNDS=N` sets the number of rounds of every scenario. `RINGPOST_CHAOS_SEED=N` repeats the random
//! choices of an earlier run.

mod desks;
mod faults;
mod fleet;
mod ledger;
mod partition;
mod random;
mod scaling;
mod user;

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use fleet::{Fleet, PROBES};
use ledger::Sends;
use random::Random;
use ringpost_testkit::{Client, Cluster, PATIENCE, Signal, promised, turn, wait_until};

/// Maximum time after a crash until messages to the dead node's users are accepted again. Debug builds are slow under
/// this load.
const TAKEN_OVER: Duration = Duration::from_secs(if cfg!(debug_assertions) { 20 } else { 5 });
/// Maximum time until every stream has all its copies again.
const COPIED: Duration = Duration::from_secs(20);
/// Maximum time until a node has ended after a SIGTERM.
const DRAINED: Duration = Duration::from_secs(10);

/// Returns the number of rounds on one cluster.
fn rounds(usual: usize) -> usize {
    let rounds = std::env::var("RINGPOST_CHAOS_ROUNDS");
    rounds.map_or(usual, |rounds| {
        rounds.parse().expect("RINGPOST_CHAOS_ROUNDS is a number")
    })
}

/// Starts a cluster whose inboxes never fill up. Its nodes wait only briefly for clients that refuse to move.
fn cluster_of(nodes: usize) -> Cluster {
    Cluster::of(nodes, &cluster_flags())
}

fn cluster_flags() -> [&'static str; 4] {
    ["--max-inbox-messages", "100000", "--drain-timeout", "4s"]
}

fn fleet_of(cluster: &Cluster, random: &Random) -> Fleet {
    let nodes = cluster.nodes.iter().map(|node| node.listen).collect();
    Fleet::start(nodes, random)
}

/// A sender at one node, and a user that another node owns.
struct Probe {
    sender: Client,
    user: String,
}

impl Probe {
    #[track_caller]
    fn beside(cluster: &Cluster, index: usize) -> Self {
        let number = PROBES.fetch_add(1, Ordering::Relaxed);
        let user = cluster.user_of(index, &format!("probe{number}-"));
        let elsewhere = (index + 1) % cluster.nodes.len();
        let url = cluster.nodes[elsewhere].url("prober") + "&redirect=never";
        let mut sender = Client::connect(&url).expect("the handshake succeeds");
        sender.expect("welcome");
        sender.store_accepted(&user, "before", "1");
        Self { sender, user }
    }

    /// Sends a message and returns the time until its receipt.
    #[track_caller]
    fn taken_over(mut self) -> Duration {
        let start = Instant::now();
        self.sender.store_accepted(&self.user, "after", "2");
        start.elapsed()
    }
}

/// Returns the index of the node that the first one takes for the coordinator.
fn coordinator_of(cluster: &Cluster) -> usize {
    let view = cluster.nodes[0].view().expect("the node answers");
    let mut nodes = cluster.nodes.iter();
    let place = nodes.position(|node| view.0["coordinator"] == node.id.as_str());
    place.unwrap_or_else(|| panic!("no coordinator: {}", view.0))
}

#[test]
fn a_coordinator_that_is_started_again_at_once_is_not_taken_for_a_busy_one() {
    /// A busy coordinator gets 5 s.
    const LIMIT: Duration = Duration::from_millis(4700);
    let mut cluster = cluster_of(3);
    for _ in 0..rounds(1) {
        let index = coordinator_of(&cluster);
        let probe = Probe::beside(&cluster, index);
        cluster.nodes[index].signal(Signal::Kill);
        cluster.nodes[index].start();
        let taken_over = probe.taken_over();
        println!("its users were taken over in {taken_over:?}");
        assert!(taken_over < LIMIT);
        cluster.wait_settled(promised(COPIED));
    }
}

fn survives_kills(nodes: usize, usual: usize) {
    let mut random = Random::seeded();
    let mut cluster = cluster_of(nodes);
    let fleet = fleet_of(&cluster, &random);
    for round in 0..rounds(usual) {
        // A node that stands aside after three crashes has no users to take over.
        let view = cluster.nodes[0].view().expect("the node answers");
        let has_users = |index: &usize| view.0["members"][*index]["share"] != 0.0;
        let mut drawn = std::iter::repeat_with(|| random.below(nodes));
        let index = drawn.find(has_users).expect("some node has users");
        let dead = cluster.nodes[index].id.clone();
        let probe = Probe::beside(&cluster, index);
        cluster.nodes[index].signal(Signal::Kill);
        let probe = thread::spawn(|| probe.taken_over());
        let killed = Instant::now();
        // The rounds restart the node in turn after all others report it as down, at once, and after the first one
        // suspects it.
        let miss = |node: &&ringpost_testkit::Node, state: &dyn Fn(&str) -> bool| {
            node.view().is_some_and(|view| state(view.state(&dead)))
        };
        let others = || cluster.nodes.iter().filter(|node| node.id != dead);
        match round % 3 {
            0 => drop(wait_until(PATIENCE, "all others see the death", || {
                others().all(|node| miss(&node, &|state| state == "down"))
            })),
            1 => {}
            _ => drop(wait_until(PATIENCE, "a node suspects the death", || {
                others().any(|node| miss(&node, &|state| state != "alive"))
            })),
        }
        let pause = killed.elapsed();
        cluster.nodes[index].start();
        let copied = cluster.wait_settled(promised(COPIED));
        let taken_over = probe.join().expect("the probe's message is accepted");
        println!(
            "round {round}: n{} killed, its users taken over in {taken_over:?}; restarted after {pause:?}, \
             all copied in {copied:?}",
            index + 1
        );
        assert!(taken_over < TAKEN_OVER, "{taken_over:?}");
    }
    fleet.finish(Sends::AllAccepted);
}

#[test]
fn repeated_kills_of_one_node_in_three_lose_no_message() {
    survives_kills(3, 2);
}

#[test]
fn repeated_kills_of_one_node_in_five_lose_no_message() {
    survives_kills(5, 1);
}

/// Kills all nodes at the same moment. Each node has its messages on disk.
#[test]
fn killing_all_nodes_at_once_loses_no_accepted_message() {
    // The nodes write to disk all the time. On a slow machine, a second turn lets fewer clusters run beside them.
    let _alone = (promised(COPIED) > COPIED).then(turn);
    let random = Random::seeded();
    let cluster = Cluster::reserve(3).with(&cluster_flags());
    let cluster = cluster.with(&["--min-members", "3"]);
    let mut cluster = cluster.with_disks("always").started();
    let fleet = fleet_of(&cluster, &random);
    for round in 0..rounds(1) {
        let accepted = fleet.wait_accepted(300);
        for node in &mut cluster.nodes {
            node.signal(Signal::Kill);
        }
        for node in &mut cluster.nodes {
            node.start();
        }
        let settled = cluster.wait_settled(promised(COPIED));
        println!(
            "round {round}: all nodes killed after {accepted} messages, settled after {settled:?}"
        );
    }
    fleet.finish(Sends::AllAccepted);
}

/// Restarts one node after another. Each node drains first.
#[track_caller]
fn restart_all(cluster: &mut Cluster) {
    for index in 0..cluster.nodes.len() {
        let start = Instant::now();
        cluster.nodes[index].signal(Signal::Terminate);
        let status = cluster.nodes[index].wait_exit(promised(DRAINED));
        assert_eq!(status.code(), Some(0));
        let drained = start.elapsed();
        cluster.nodes[index].start();
        let copied = cluster.wait_settled(promised(COPIED));
        println!(
            "n{} drained in {drained:?}, copied in {copied:?}",
            index + 1
        );
    }
}

#[test]
fn clients_do_not_notice_a_rolling_restart() {
    let random = Random::seeded();
    let mut cluster = cluster_of(3);
    let fleet = fleet_of(&cluster, &random);
    for _ in 0..rounds(1) {
        restart_all(&mut cluster);
    }
    fleet.finish(Sends::AllAccepted);
}

#[test]
fn a_rolling_restart_changes_the_number_of_copies() {
    let random = Random::seeded();
    let flags = [&cluster_flags()[..], &["--replicas", "2"]].concat();
    let mut cluster = Cluster::of(3, &flags);
    let fleet = fleet_of(&cluster, &random);
    for copies in [3, 2] {
        for node in &mut cluster.nodes {
            *node.args.last_mut().expect("the node has flags") = copies.to_string();
        }
        restart_all(&mut cluster);
        let url = cluster.nodes[0].url("sender") + "&redirect=never";
        let mut sender = Client::connect(&url).expect("the handshake succeeds");
        sender.expect("welcome");
        let id = format!("{copies}-copies");
        assert_eq!(sender.store_accepted("away", &id, "1"), copies);
    }
    fleet.finish(Sends::AllAccepted);
}

#[test]
fn nodes_join_and_leave_under_load() {
    let random = Random::seeded();
    let mut cluster = cluster_of(2);
    let fleet = fleet_of(&cluster, &random);
    let joining = cluster.add();
    for round in 0..rounds(1) {
        cluster.nodes[joining].start();
        let joined = cluster.wait_settled(promised(COPIED));
        let owned = Fleet::steady().filter(|user| cluster.owner(user) == joining);
        let owned = owned.count() as u64;
        let what = "the users of the new node have moved to it";
        let moved = wait_until(promised(COPIED), what, || {
            let view = cluster.nodes[joining].view().expect("the node answers").0;
            view["sessions"]
                .as_u64()
                .is_some_and(|sessions| sessions >= owned)
        });
        cluster.nodes[joining].signal(Signal::Terminate);
        cluster.nodes[joining].wait_exit(promised(DRAINED));
        let left = cluster.wait_settled(promised(COPIED));
        println!(
            "round {round}: joined in {joined:?}, {owned} users moved in {moved:?}, left in {left:?}"
        );
    }
    fleet.finish(Sends::AllAccepted);
}
