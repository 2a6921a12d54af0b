//! Membership under network partitions of every shape, one-way loss and heavy loss. The tests are
//! skipped if network namespaces are unavailable.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use ringpost_testkit::namespaces::{Direction, NODES, Network, directions_where};
use ringpost_testkit::{KillOnDrop, TIMEOUT, holds_for, scaled, wait_until};

/// Maximum time from the end of a fault until all nodes see each other again.
const HEAL_TIME: Duration = Duration::from_secs(10);
/// Maximum time to detect a partition: the crash detection time plus connection timeouts.
const DETECTION_TIME: Duration = Duration::from_secs(15);

/// Starts three nodes and waits until they see each other.
fn start() -> Option<Network> {
    let mut network = Network::create()?;
    network.start_nodes(|_| {});
    wait_agreed(&network, TIMEOUT);
    Some(network)
}

#[track_caller]
fn wait_agreed(network: &Network, deadline: Duration) -> Duration {
    wait_until(
        deadline,
        "all nodes see each other and the same ring",
        || network.agreed(),
    )
}

fn all_directions() -> Vec<Direction> {
    directions_where(NODES, |_, _| true)
}

/// The shape of a partition: the directions to cut, and which nodes must then see which as down.
struct Shape {
    name: &'static str,
    cut: Vec<Direction>,
    down: Vec<Direction>,
}

fn shapes() -> Vec<Shape> {
    let both = |directions: &[Direction]| -> Vec<Direction> {
        directions
            .iter()
            .flat_map(|&(a, b)| [(a, b), (b, a)])
            .collect()
    };
    vec![
        Shape {
            name: "n1 | n2 n3",
            cut: both(&[(0, 1), (0, 2)]),
            down: both(&[(0, 1), (0, 2)]),
        },
        Shape {
            name: "n1 n2 | n3, and only frames from n3 are lost",
            cut: vec![(2, 0), (2, 1)],
            down: vec![(0, 2), (1, 2)],
        },
        Shape {
            name: "n1 n2 | n3, and only frames to n3 are lost",
            cut: vec![(0, 2), (1, 2)],
            down: vec![(0, 2), (1, 2)],
        },
        Shape {
            name: "n1 | n2 | n3",
            cut: all_directions(),
            down: all_directions(),
        },
    ]
}

#[test]
fn a_partition_of_any_shape_heals_within_ten_seconds() {
    let Some(network) = start() else {
        return;
    };
    for shape in shapes() {
        network.cut(&shape.cut);
        let what = format!("{} is noticed", shape.name);
        let noticed = wait_until(scaled(DETECTION_TIME), &what, || {
            shape
                .down
                .iter()
                .all(|&direction| network.sees_down(direction))
        });
        // Long enough for backoffs to grow and connections to time out.
        holds_for(Duration::from_secs(6), "the node stays down", || {
            network.sees_down(shape.down[0])
        });
        assert!(network.dropped() > 0, "no frame was dropped");
        network.heal();
        let healed = wait_agreed(&network, scaled(HEAL_TIME));
        println!(
            "{}: noticed after {noticed:?}, healed in {healed:?}",
            shape.name
        );
    }
}

#[test]
fn a_broken_link_between_two_nodes_does_not_partition_a_cluster_of_three() {
    let Some(network) = start() else {
        return;
    };
    for cut in [vec![(0, 1), (1, 0)], vec![(0, 1)]] {
        network.cut(&cut);
        // Indirect probes go through n3. A node may briefly be suspect, but the ring must not
        // change.
        holds_for(Duration::from_secs(10), "no node is down", || {
            all_directions()
                .into_iter()
                .all(|direction| !network.sees_down(direction))
        });
        assert!(network.dropped() > 0, "no frame was dropped");
        network.heal();
        let healed = wait_agreed(&network, scaled(HEAL_TIME));
        println!("{cut:?} dead: agreed again after {healed:?}");
    }
}

#[test]
fn views_agree_again_within_ten_seconds_after_heavy_loss() {
    let Some(network) = start() else {
        return;
    };
    let one_way: Vec<Direction> = vec![(0, 1), (0, 2)];
    for (percent, directions) in [(20, all_directions()), (50, one_way)] {
        network.lose(percent, &directions);
        let start = Instant::now();
        let mut checks = 0;
        let mut agreed = 0;
        while start.elapsed() < Duration::from_secs(15) {
            checks += 1;
            if network.agreed() {
                agreed += 1;
            }
        }
        let dropped = network.dropped();
        assert!(dropped > 0, "no frame was dropped");
        network.heal();
        let healed = wait_agreed(&network, scaled(HEAL_TIME));
        println!(
            "{percent} % lost on {directions:?} ({dropped} frames): \
             agreed in {agreed} of {checks} checks, and again {healed:?} after healing"
        );
    }
}

/// Tests the fault injection itself, using a plain TCP connection between namespaces.
#[test]
fn namespaces_pass_and_drop_frames_as_configured() {
    let Some(network) = Network::create() else {
        return;
    };
    let runner = network.runner(1);
    // The server is this test binary, running in n2's namespace.
    let test_binary = std::env::current_exe().expect("the test binary has a path");
    let server = Command::new(&runner[0])
        .args(&runner[1..])
        .arg(test_binary)
        .args([
            "--exact",
            "namespaces::echo_server",
            "--ignored",
            "--nocapture",
        ])
        .stdout(Stdio::null())
        .spawn()
        .expect("the server starts");
    let _server = KillOnDrop(server);
    let reaches = |from: usize| {
        let runner = network.runner(from);
        let script = "exec 3<>/dev/tcp/10.77.0.2/7 && echo hello >&3 && read -r -u 3 reply";
        let status = Command::new(&runner[0])
            .args(&runner[1..])
            .args(["timeout", "3", "bash", "-c", script])
            .stderr(Stdio::null())
            .status();
        status.expect("the command starts").success()
    };
    wait_until(TIMEOUT, "n1 reaches n2", || reaches(0));
    wait_until(TIMEOUT, "n3 reaches n2", || reaches(2));
    network.cut(&[(0, 1), (1, 0)]);
    assert!(!reaches(0), "n1 still reaches n2");
    wait_until(TIMEOUT, "n3 still reaches n2", || reaches(2));
    assert!(network.dropped() > 0, "no dropped frames are counted");
    network.cut(&[(1, 0)]);
    assert!(!reaches(0), "n1 reaches n2 without a return path");
    network.cut(&[(2, 1)]);
    wait_until(TIMEOUT, "n1 reaches n2 again", || reaches(0));
    assert!(!reaches(2), "n3 still reaches n2");
    network.lose(50, &[(2, 1)]);
    // Each attempt takes up to 3 s and fails if too many of its frames are lost, so allow many.
    wait_until(12 * TIMEOUT, "half of the frames are lost, not all", || {
        reaches(2) && network.dropped() > 0
    });
    network.heal();
    wait_until(TIMEOUT, "both reach n2 again", || reaches(0) && reaches(2));
}

#[test]
#[ignore = "a helper that the test above runs; it never exits"]
fn echo_server() {
    let listener = TcpListener::bind("10.77.0.2:7").expect("an address in the namespace");
    for stream in listener.incoming() {
        let mut stream = stream.expect("a connection");
        let mut line = [0; 6];
        let _ = stream
            .read_exact(&mut line)
            .and_then(|()| stream.write_all(&line));
    }
}
