//! Crashes, restarts, joins and network partitions of real processes under client load. No accepted
//! message may be lost, duplicated or reordered ([`Fleet`]), and no conversation's history may fork
//! ([`ringpost_testkit::workload::Conversations`]).
//!
//! `RINGPOST_CHAOS_ROUNDS=N` sets the number of rounds in every scenario. `RINGPOST_CHAOS_SEED=N`
//! replays the random choices of an earlier run.

mod faults;
mod partition;
mod scaling;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::workload::{Fleet, Sends};
use ringpost_testkit::{
    Client, Cluster, Node, Rng, Signal, TIMEOUT, cluster_permit, env_or, scaled, wait_until,
};

/// Maximum time from a crash until messages to that node's users are accepted again. Debug builds
/// are slow under this load.
const FAILOVER_TIME: Duration = Duration::from_secs(if cfg!(debug_assertions) { 20 } else { 5 });
/// Maximum time until every partition is fully replicated again.
const REPLICATION_TIME: Duration = Duration::from_secs(20);
/// Maximum time from SIGTERM until a node exits.
const DRAIN_TIME: Duration = Duration::from_secs(10);

/// Returns how many rounds a scenario runs on the same cluster.
fn rounds(default_rounds: usize) -> usize {
    env_or("RINGPOST_CHAOS_ROUNDS", default_rounds)
}

/// Keeps inboxes from filling up, and shortens the wait for clients that ignore a drain's redirect.
const FLAGS: [&str; 4] = ["--max-inbox-messages", "100000", "--drain-timeout", "4s"];

fn fleet_of(cluster: &Cluster, rng: &Rng) -> Fleet {
    let nodes = cluster.nodes.iter().map(|node| node.listen).collect();
    Fleet::start(nodes, rng)
}

/// Measures failover time, by sending through one node to a user that another node owns.
struct Probe {
    sender: Client,
    user: String,
}

impl Probe {
    #[track_caller]
    fn for_owner(cluster: &Cluster, index: usize) -> Self {
        static PROBES: AtomicUsize = AtomicUsize::new(0);
        let number = PROBES.fetch_add(1, Ordering::Relaxed);
        let user = cluster.user_of(index, &format!("probe{number}-"));
        let elsewhere = (index + 1) % cluster.nodes.len();
        let url = cluster.nodes[elsewhere].url("prober") + "&redirect=never";
        let mut sender = Client::connect(&url).expect("the handshake succeeds");
        sender.expect("welcome");
        sender.store_accepted(&user, "before", "1");
        Self { sender, user }
    }

    /// Sends a message and returns the time until it is accepted.
    #[track_caller]
    fn measure(mut self) -> Duration {
        let start = Instant::now();
        self.sender.store_accepted(&self.user, "after", "2");
        start.elapsed()
    }
}

#[test]
fn a_quickly_restarted_coordinator_is_not_mistaken_for_a_slow_one() {
    /// A coordinator that is merely slow gets 5 s to respond.
    const LIMIT: Duration = Duration::from_millis(4700);
    let mut cluster = Cluster::of(3, &FLAGS);
    for _ in 0..rounds(1) {
        let index = cluster.coordinator().expect("there is a coordinator");
        let probe = Probe::for_owner(&cluster, index);
        cluster.nodes[index].signal(Signal::Kill);
        cluster.nodes[index].start();
        let failover = probe.measure();
        println!("failover took {failover:?}");
        assert!(failover < LIMIT);
        cluster.wait_settled(scaled(REPLICATION_TIME));
    }
}

fn survives_kills(nodes: usize, default_rounds: usize) {
    let rng = Rng::from_env();
    let mut cluster = Cluster::of(nodes, &FLAGS);
    let fleet = fleet_of(&cluster, &rng);
    for round in 0..rounds(default_rounds) {
        // A node that stands aside after three crashes has no users to fail over.
        let view = cluster.nodes[0].view().expect("the node responds");
        let candidates = (0..nodes).filter(|&index| view.0["members"][index]["share"] != 0.0);
        let index = rng.choose(candidates).expect("some node has users");
        let dead = cluster.nodes[index].id.clone();
        let probe = Probe::for_owner(&cluster, index);
        cluster.nodes[index].signal(Signal::Kill);
        let probe = thread::spawn(|| probe.measure());
        let killed_at = Instant::now();
        // Rotate between restarting the node once all others see it as down, immediately, and as
        // soon as one suspects it.
        if round % 3 == 0 {
            cluster.wait_down(&dead, TIMEOUT);
        } else if round % 3 == 2 {
            wait_until(TIMEOUT, "a node suspects the crash", || {
                cluster
                    .running()
                    .filter_map(Node::view)
                    .any(|view| view.state(&dead) != "alive")
            });
        }
        let downtime = killed_at.elapsed();
        cluster.nodes[index].start();
        let replicated = cluster.wait_settled(scaled(REPLICATION_TIME));
        let failover = probe.join().expect("the probe's message is accepted");
        println!(
            "round {round}: n{} killed, failed over in {failover:?}, restarted after {downtime:?}, \
             replicated in {replicated:?}",
            index + 1
        );
        assert!(failover < FAILOVER_TIME, "{failover:?}");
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

#[test]
fn killing_all_nodes_at_once_loses_no_accepted_message() {
    // These nodes write to disk constantly. On a slow machine, take a second permit so that fewer
    // clusters run alongside.
    let _extra_permit = (scaled(REPLICATION_TIME) > REPLICATION_TIME).then(cluster_permit);
    let rng = Rng::from_env();
    let cluster = Cluster::reserve(3).with(&FLAGS);
    let cluster = cluster.with(&["--min-members", "3"]);
    let mut cluster = cluster.with_disks("always").started();
    let fleet = fleet_of(&cluster, &rng);
    for round in 0..rounds(1) {
        let accepted = fleet.wait_accepted(300);
        cluster.signal(&cluster.all(), Signal::Kill);
        for node in &mut cluster.nodes {
            node.start();
        }
        let settled = cluster.wait_settled(scaled(REPLICATION_TIME));
        println!(
            "round {round}: all nodes killed after {accepted} messages, settled after {settled:?}"
        );
    }
    fleet.finish(Sends::AllAccepted);
}

/// Drains and restarts one node at a time.
#[track_caller]
fn rolling_restart(cluster: &mut Cluster) {
    for index in 0..cluster.nodes.len() {
        let drained = cluster.drain(&[index], scaled(DRAIN_TIME));
        cluster.nodes[index].start();
        let replicated = cluster.wait_settled(scaled(REPLICATION_TIME));
        println!(
            "n{} drained in {drained:?}, replicated in {replicated:?}",
            index + 1
        );
    }
}

#[test]
fn clients_do_not_notice_a_rolling_restart() {
    let rng = Rng::from_env();
    let mut cluster = Cluster::of(3, &FLAGS);
    let fleet = fleet_of(&cluster, &rng);
    for _ in 0..rounds(1) {
        rolling_restart(&mut cluster);
    }
    fleet.finish(Sends::AllAccepted);
}

#[test]
fn a_rolling_restart_changes_the_replication_factor() {
    let rng = Rng::from_env();
    let flags = [&FLAGS[..], &["--replicas", "2"]].concat();
    let mut cluster = Cluster::of(3, &flags);
    let fleet = fleet_of(&cluster, &rng);
    for copies in [3, 2] {
        for node in &mut cluster.nodes {
            *node.args.last_mut().expect("the node has flags") = copies.to_string();
        }
        rolling_restart(&mut cluster);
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
    let rng = Rng::from_env();
    let mut cluster = Cluster::of(2, &FLAGS);
    let fleet = fleet_of(&cluster, &rng);
    let joining = cluster.add();
    for round in 0..rounds(1) {
        cluster.nodes[joining].start();
        let joined = cluster.wait_settled(scaled(REPLICATION_TIME));
        let owned = Fleet::steady().filter(|user| cluster.owner(user) == joining);
        let owned = owned.count() as u64;
        let what = "the new node's users have moved to it";
        let moved = wait_until(scaled(REPLICATION_TIME), what, || {
            let view = cluster.nodes[joining].view().expect("the node responds").0;
            view["sessions"]
                .as_u64()
                .is_some_and(|sessions| sessions >= owned)
        });
        cluster.stop(&[joining], scaled(DRAIN_TIME));
        let left = cluster.wait_settled(scaled(REPLICATION_TIME));
        println!(
            "round {round}: joined in {joined:?}, {owned} moved in {moved:?}, left in {left:?}"
        );
    }
    fleet.finish(Sends::AllAccepted);
}
