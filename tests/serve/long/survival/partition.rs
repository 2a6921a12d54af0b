//! Network partitions and broken links among three nodes under load. Clients can reach every node
//! throughout. The tests are skipped if network namespaces are unavailable.

use std::convert::identity;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::namespaces::{IDS, NODES, Network, directions_where};
use ringpost_testkit::view::agree;
use ringpost_testkit::wait::retry;
use ringpost_testkit::workload::{Conversations, Fleet, Sends};
use ringpost_testkit::{KillOnDrop, Rng, TIMEOUT, View, cluster_permit, scaled, wait_until};

use crate::{REPLICATION_TIME, rounds};

/// Maximum time from the end of a partition until all nodes see each other again.
const HEAL_TIME: Duration = Duration::from_secs(10);
/// Maximum time to detect a partition: the crash detection time plus connection timeouts.
const DETECTION_TIME: Duration = Duration::from_secs(15);
/// Number of messages that each healthy node must accept during a fault.
const MESSAGES_DURING_FAULT: u64 = 100;
/// The environment variable that passes the nodes' addresses to the fleet process.
const NODES_VARIABLE: &str = "RINGPOST_TEST_FLEET_NODES";
const READY: &str = "the fleet is ready";

#[test]
fn only_the_majority_accepts_messages_in_a_partition_and_all_arrive_in_order() {
    // A minority must stop accepting messages even if it would not need a second replica.
    under_load(identity, &["--min-replicas", "1"], |network| {
        let around_n1 = [(0, 1), (1, 0), (0, 2), (2, 0)];
        for round in 0..rounds(1) {
            network.cut(&around_n1);
            let what = "both sides report the other side as down";
            let noticed = wait_until(scaled(DETECTION_TIME), what, || {
                around_n1
                    .iter()
                    .all(|&direction| network.sees_down(direction))
            });
            let accepted = |index| {
                network
                    .metric(index, "ringpost_accepted_total")
                    .unwrap_or(0)
            };
            let before = [0, 1, 2].map(accepted);
            wait_until(3 * TIMEOUT, "n2 and n3 accept messages", || {
                (1..NODES).all(|index| accepted(index) >= before[index] + MESSAGES_DURING_FAULT)
            });
            assert_eq!(accepted(0), before[0], "n1 has accepted messages alone");
            assert!(network.dropped() > 0, "the partition has dropped no frames");
            network.heal();
            let healed = wait_until(scaled(HEAL_TIME), "all nodes see each other again", || {
                network.agreed()
            });
            let replicated = wait_settled(network, scaled(REPLICATION_TIME));
            println!(
                "round {round}: noticed after {noticed:?}, healed in {healed:?}, \
                 replicated after {replicated:?}"
            );
        }
    });
}

#[test]
fn a_third_node_relays_messages_around_a_broken_link() {
    under_load(Network::with_small_send_buffers, &[], |network| {
        let metrics = |name: &str| [0, 1].map(|index| network.metric(index, name));
        for directions in [&[(0, 1), (1, 0)][..], &[(0, 1)]] {
            network.cut(directions);
            let relayed = wait_until(scaled(DETECTION_TIME), "both links are relayed", || {
                metrics("ringpost_links_relayed") == [Some(1); 2]
            });
            let target = metrics("ringpost_accepted_total")
                .map(|count| count.map(|count| count + MESSAGES_DURING_FAULT));
            wait_until(3 * TIMEOUT, "both nodes accept messages", || {
                let accepted = metrics("ringpost_accepted_total");
                accepted[0] >= target[0] && accepted[1] >= target[1]
            });
            network.heal();
            let direct = wait_until(scaled(3 * HEAL_TIME), "both links are direct", || {
                metrics("ringpost_links_relayed") == [Some(0); 2]
            });
            println!("{directions:?}: relayed after {relayed:?}, direct again after {direct:?}");
        }
    });
}

#[test]
fn a_one_way_partition_does_not_fork_history() {
    under_load(identity, &[], |network| {
        let rng = Rng::from_env();
        for round in 0..2 * rounds(1) {
            let node = rng.range(0..NODES);
            let is_outbound = round % 2 == 0;
            let directions = directions_where(NODES, |from, to| {
                node == if is_outbound { from } else { to }
            });
            network.cut(&directions);
            let time = Duration::from_secs(1) + rng.up_to(DETECTION_TIME);
            thread::sleep(time);
            network.heal();
            let settled = wait_settled(network, scaled(HEAL_TIME + REPLICATION_TIME));
            println!("round {round}: {directions:?} cut for {time:?}, settled after {settled:?}");
        }
    });
}

/// Starts three nodes with `flags` and both workloads, runs `faults`, and then checks the
/// workloads.
fn under_load(tune: fn(Network) -> Network, flags: &[&str], faults: impl FnOnce(&Network)) {
    let _permit = cluster_permit();
    let Some(mut network) = Network::create().map(tune) else {
        return;
    };
    network.start_nodes(|node| {
        node.args.extend(flags.iter().map(ToString::to_string));
        // The conversation drivers connect from the hub namespace.
        node.admin.set_ip([0, 0, 0, 0].into());
    });
    wait_settled(&network, 3 * TIMEOUT);
    let mut fleet = FleetProcess::start(&network.hub_runner());
    faults(&network);
    fleet.finish();
}

/// Waits until all nodes see each other and report full replication.
#[track_caller]
fn wait_settled(network: &Network, deadline: Duration) -> Duration {
    let start = Instant::now();
    retry(Duration::ZERO, deadline, || {
        let views = network.views();
        if agree(&views, &IDS) && views.iter().flatten().all(View::is_replicated) {
            Ok(start.elapsed())
        } else {
            Err(format!("not settled: {views:#?}"))
        }
    })
}

/// The workloads, running as a child process in the hub namespace.
struct FleetProcess(KillOnDrop);

impl FleetProcess {
    #[track_caller]
    fn start(runner: &[String]) -> Self {
        let test_binary = std::env::current_exe().expect("the test binary has a path");
        let nodes = (1..=NODES).map(|number| format!("10.77.0.{number}:7001"));
        let mut child = Command::new(&runner[0])
            .args(&runner[1..])
            .arg(test_binary)
            .args(["--exact", "partition::fleet", "--ignored", "--nocapture"])
            .env(NODES_VARIABLE, nodes.collect::<Vec<_>>().join(","))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the fleet's process starts");
        let stdout = child.stdout.take().expect("standard output is a pipe");
        let fleet = Self(KillOnDrop(child));
        let (sender, ready) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                println!("fleet: {line}");
                if line.ends_with(READY) {
                    let _ = sender.send(());
                }
            }
        });
        ready.recv_timeout(3 * TIMEOUT).expect(READY);
        fleet
    }

    #[track_caller]
    fn finish(&mut self) {
        let KillOnDrop(child) = &mut self.0;
        let mut stdin = child.stdin.take().expect("standard input is a pipe");
        stdin.write_all(b"finish\n").expect("the fleet is running");
        let status = child.wait().expect("the fleet process exits");
        assert!(status.success(), "the fleet found violations: {status}");
    }
}

#[test]
#[ignore = "a helper that the other tests run in the hub namespace"]
fn fleet() {
    let nodes = std::env::var(NODES_VARIABLE).expect("the parent test sets this variable");
    let nodes = nodes
        .split(',')
        .map(|node| node.parse::<SocketAddr>().expect("an address of a node"));
    let (nodes, rng): (Vec<_>, _) = (nodes.collect(), Rng::from_env());
    let admin = |listen: &SocketAddr| (*listen, SocketAddr::new(listen.ip(), 7201));
    let conversations = Conversations::start(nodes.iter().map(admin), &rng);
    let fleet = Fleet::start(nodes, &rng);
    println!("{READY}");
    let mut line = String::new();
    std::io::stdin()
        .read_line(&mut line)
        .expect("standard input is readable");
    assert_eq!(line, "finish\n");
    conversations.finish();
    fleet.finish(Sends::MayFail);
}
