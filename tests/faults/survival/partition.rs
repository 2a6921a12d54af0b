//! A network partition and a broken link among three nodes under load, in network namespaces. The clients reach all nodes
//! all the time. The tests are skipped where network namespaces are not available.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::cluster::log_directory;
use ringpost_testkit::namespaces::{NODES, Network, Way};
use ringpost_testkit::view::agree;
use ringpost_testkit::{PATIENCE, View, promised, skipped, turn, wait_until};

use crate::desks::Desks;
use crate::fleet::Fleet;
use crate::ledger::Sends;
use crate::random::Random;
use crate::rounds;

const IDS: [&str; NODES] = ["n1", "n2", "n3"];
/// Maximum time after a partition until all nodes see each other again.
const HEALED: Duration = Duration::from_secs(10);
/// Maximum time until all nodes notice the partition: the time for a crash, and timeouts of connections.
const NOTICED: Duration = Duration::from_secs(15);
/// Maximum time until the node that was cut off has its partitions and copies again.
const COPIED: Duration = Duration::from_secs(20);
/// Number of messages that each working node accepts before a fault ends.
const MEANWHILE: u64 = 100;
/// Environment variable with the nodes' addresses, for the process of the fleet.
const NODES_VARIABLE: &str = "RINGPOST_TEST_FLEET_NODES";
const READY: &str = "the fleet is in";

#[test]
fn only_the_majority_accepts_messages_in_a_partition_and_all_arrive_in_order() {
    // Not even a node that needs no second copy may go on alone.
    under_load(Network::new, &["--min-copies", "1"], |network| {
        let one_and_two: Vec<Way> = vec![(0, 1), (1, 0), (0, 2), (2, 0)];
        for round in 0..rounds(1) {
            network.cut(&one_and_two);
            let what = "both sides report the other side as down";
            let noticed = wait_until(promised(NOTICED), what, || {
                let down = |by: usize, of: &str| {
                    let view = network.view(by);
                    view.is_some_and(|view| view.state(of) == "down")
                };
                down(0, "n2") && down(0, "n3") && down(1, "n1") && down(2, "n1")
            });
            let accepted = |index| {
                network
                    .metric(index, "ringpost_accepted_total")
                    .unwrap_or(0)
            };
            let before = [0, 1, 2].map(accepted);
            wait_until(3 * PATIENCE, "n2 and n3 accept messages", || {
                (1..NODES).all(|index| accepted(index) >= before[index] + MEANWHILE)
            });
            assert_eq!(accepted(0), before[0], "n1 has accepted messages alone");
            assert!(network.dropped() > 0, "the partition has dropped no frames");
            network.heal();
            let healed = wait_until(promised(HEALED), "all nodes see each other again", || {
                agree(&network.views(), &IDS)
            });
            let copied = wait_settled(network, promised(COPIED));
            println!(
                "round {round}: noticed after {noticed:?}, healed in {healed:?}, copied after {copied:?}"
            );
        }
    });
}

#[test]
fn messages_go_through_the_third_node_while_the_frames_between_two_are_dropped() {
    under_load(Network::with_small_send_buffers, &[], |network| {
        let metrics = |name: &str| [0, 1].map(|index| network.metric(index, name));
        for ways in [&[(0, 1), (1, 0)][..], &[(0, 1)]] {
            network.cut(ways);
            let relayed = wait_until(promised(NOTICED), "both links are relayed", || {
                metrics("ringpost_links_relayed") == [Some(1); 2]
            });
            let enough = metrics("ringpost_accepted_total")
                .map(|count| count.map(|count| count + MEANWHILE));
            wait_until(3 * PATIENCE, "both nodes accept messages", || {
                let accepted = metrics("ringpost_accepted_total");
                accepted[0] >= enough[0] && accepted[1] >= enough[1]
            });
            network.heal();
            let direct = wait_until(promised(3 * HEALED), "both links are direct", || {
                metrics("ringpost_links_relayed") == [Some(0); 2]
            });
            println!("{ways:?}: relayed after {relayed:?}, direct again after {direct:?}");
        }
    });
}

#[test]
fn a_node_that_only_hears_or_only_speaks_leaves_one_history() {
    under_load(Network::new, &[], |network| {
        let mut random = Random::seeded();
        for round in 0..2 * rounds(1) {
            let node = random.below(NODES);
            let others = (0..NODES).filter(|other| *other != node);
            let way = |other| [(node, other), (other, node)][round % 2];
            let ways: Vec<Way> = others.map(way).collect();
            network.cut(&ways);
            let time = Duration::from_secs(1) + random.up_to(NOTICED);
            thread::sleep(time);
            network.heal();
            let settled = wait_settled(network, promised(HEALED + COPIED));
            println!("round {round}: {ways:?} cut for {time:?}, settled after {settled:?}");
        }
    });
}

/// Starts three nodes with these flags and a fleet of clients, lets `faults` act on the network, and has the fleet check
/// what it has received.
fn under_load(network: fn() -> Network, flags: &[&str], faults: impl FnOnce(&Network)) {
    let _turn = turn();
    if let Some(why) = Network::impossible() {
        skipped(&why);
        return;
    }
    let network = network();
    let directory = log_directory();
    let mut nodes = network.nodes(&directory);
    for node in &mut nodes {
        node.args.extend(flags.iter().map(ToString::to_string));
        // The backend of the desks calls from the bridge's namespace.
        node.admin.set_ip([0, 0, 0, 0].into());
        node.start();
    }
    wait_settled(&network, 3 * PATIENCE);
    let mut fleet = FleetProcess::start(&network.hub_runner());
    faults(&network);
    fleet.finish();
    drop(nodes);
    let _ = std::fs::remove_dir_all(&directory);
}

/// Waits until all nodes see each other and report no missing copies.
#[track_caller]
fn wait_settled(network: &Network, deadline: Duration) -> Duration {
    let start = Instant::now();
    loop {
        let views = network.views();
        if agree(&views, &IDS) && views.iter().flatten().all(copied) {
            return start.elapsed();
        }
        let late = start.elapsed() >= deadline;
        assert!(!late, "not settled after {deadline:?}: {views:#?}");
    }
}

/// Returns whether no member lacks copies.
fn copied(view: &View) -> bool {
    let members = view.0["members"].as_array().expect("a list of members");
    members.iter().all(|member| member["under_replicated"] == 0)
}

/// A fleet in a process of its own, which runs in the network namespace of the bridge.
struct FleetProcess(Child);

impl FleetProcess {
    #[track_caller]
    fn start(runner: &[String]) -> Self {
        let program = std::env::current_exe().expect("the test program has a path");
        let nodes = (1..=NODES).map(|number| format!("10.77.0.{number}:7001"));
        let mut child = Command::new(&runner[0])
            .args(&runner[1..])
            .arg(program)
            .args(["--exact", "partition::fleet", "--ignored", "--nocapture"])
            .env(NODES_VARIABLE, nodes.collect::<Vec<_>>().join(","))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the fleet's process starts");
        let stdout = child.stdout.take().expect("standard output is a pipe");
        let fleet = Self(child);
        let (sender, ready) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                println!("fleet: {line}");
                if line.ends_with(READY) {
                    let _ = sender.send(());
                }
            }
        });
        ready.recv_timeout(3 * PATIENCE).expect(READY);
        fleet
    }

    #[track_caller]
    fn finish(&mut self) {
        let mut stdin = self.0.stdin.take().expect("standard input is a pipe");
        stdin.write_all(b"finish\n").expect("the fleet is running");
        let status = self.0.wait().expect("the fleet's process ends");
        assert!(status.success(), "the fleet found faults: {status}");
    }
}

impl Drop for FleetProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "the test above starts this fleet in another namespace"]
fn fleet() {
    let nodes = std::env::var(NODES_VARIABLE).expect("the test above sets this variable");
    let nodes = nodes
        .split(',')
        .map(|node| node.parse::<SocketAddr>().expect("an address of a node"));
    let (nodes, random): (Vec<_>, _) = (nodes.collect(), Random::seeded());
    let admin = |listen: &SocketAddr| (*listen, SocketAddr::new(listen.ip(), 7201));
    let desks = Desks::start(nodes.iter().map(admin), &random);
    let fleet = Fleet::start(nodes, &random);
    println!("{READY}");
    let mut line = String::new();
    let read = std::io::stdin().read_line(&mut line);
    assert_eq!(read.ok().zip(Some(line.as_str())), Some((7, "finish\n")));
    desks.finish();
    fleet.finish(Sends::MayFail);
}
