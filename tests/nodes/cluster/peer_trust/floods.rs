//! Floods of frames and of connections to the peer address and the admin address.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Cluster, Node, PATIENCE, http, wait_until, within};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpSocket;

use super::files::{give_secrets, secret};
use super::peer;

/// Maximum growth of a node's memory in an attack, for HTTP/2 windows and a few buffers.
const MEMORY_KIB: usize = 64 * 1024;
/// Maximum size of a flood.
const FLOOD_BYTES: usize = 32 * 1024 * 1024;
/// Maximum duration of a flood.
const FLOOD_TIME: Duration = Duration::from_secs(3);
/// Maximum time for an answer to another client during a flood.
const SOON: Duration = PATIENCE;

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
/// `END_STREAM` and `END_HEADERS`.
const WHOLE: u8 = 0x5;
/// `POST http://a/`, encoded with the static table of HPACK.
const REQUEST: &[u8] = &[0x83, 0x86, 0x84, 0x41, 0x01, b'a'];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a frame is short");
    let mut frame = length.to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// The name of a flood, and a function that returns its next frames by their number.
type Flood = (&'static str, fn(u32) -> Vec<u8>);

const FLOODS: [Flood; 5] = [
    ("streams that are reset", |number| {
        let stream = 2 * number + 1;
        let mut frames = frame(HEADERS, WHOLE, stream, REQUEST);
        frames.extend(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
        frames
    }),
    ("streams that wait", |number| {
        frame(HEADERS, 0x4, 2 * number + 1, REQUEST)
    }),
    ("pings", |number| {
        frame(PING, 0, 0, &u64::from(number).to_be_bytes())
    }),
    ("settings", |_| frame(SETTINGS, 0, 0, &[0, 4, 0, 1, 0, 0])),
    ("a header without an end", |number| {
        // A literal field without indexing, with a name of 1 byte and a value of 8,000 bytes.
        let mut field = vec![0, 1, b'x', 0x7f, 0xc1, 0x3d];
        field.resize(6 + 8000, b'y');
        match number {
            0 => frame(HEADERS, 0, 1, REQUEST),
            _ => frame(CONTINUATION, 0, 1, &field),
        }
    }),
];

/// Sends a flood. Returns whether the node ends the connection, at the latest when it is silent for `patience` after
/// the flood.
fn flood(address: SocketAddr, next: fn(u32) -> Vec<u8>, patience: Duration) -> bool {
    let mut stream = TcpStream::connect(address).expect("the node listens");
    stream
        .set_write_timeout(Some(Duration::from_millis(500)))
        .expect("a valid timeout");
    stream
        .set_read_timeout(Some(patience))
        .expect("a valid timeout");
    let mut chunk = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    chunk.extend(frame(SETTINGS, 0, 0, &[]));
    let (began, mut sent, mut number) = (Instant::now(), 0, 0);
    let mut ended = false;
    while sent < FLOOD_BYTES && began.elapsed() < FLOOD_TIME && !ended {
        while chunk.len() < 64 * 1024 {
            chunk.extend(next(number));
            number += 1;
        }
        ended = match stream.write_all(&chunk) {
            Ok(()) => false,
            // The node has stopped reading, which limits the flood as well.
            Err(error) => !is_timeout(&error),
        };
        sent += chunk.len();
        chunk.clear();
    }
    ended || {
        let mut rest = Vec::new();
        let end = stream.read_to_end(&mut rest);
        end.map_or_else(|error| !is_timeout(&error), |_| true)
    }
}

/// Returns whether a node must end the connection of this flood.
fn must_end(name: &str) -> bool {
    matches!(name, "streams that are reset" | "a header without an end")
}

fn is_timeout(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut)
}

/// Floods an address from four connections at once. Asserts that the node still answers, sees its peer and does not
/// grow. Returns the number of connections that the node has ended.
#[track_caller]
fn attack(node: &Node, address: SocketAddr, (name, next): Flood) -> usize {
    let before = node.resident_kib();
    let patience = if must_end(name) {
        PATIENCE
    } else {
        Duration::from_millis(100)
    };
    let attackers: Vec<_> = (0..4)
        .map(|_| thread::spawn(move || flood(address, next, patience)))
        .collect();
    while attackers.iter().any(|attacker| !attacker.is_finished()) {
        let began = Instant::now();
        let response = http::get(node.admin, "/readyz").expect("the node answers");
        assert_eq!(response.status, 200, "{name}");
        assert!(
            began.elapsed() < SOON,
            "{name}: an answer took {:?}",
            began.elapsed()
        );
        let view = node.view().expect("the node answers");
        // The floods keep the machine busy, so a probe may be late and n2 may be suspect.
        assert_ne!(view.state("n2"), "down", "{name}");
        let grown = node.resident_kib().saturating_sub(before);
        assert!(grown < MEMORY_KIB, "{name}: {grown} KiB more");
    }
    let ended = attackers
        .into_iter()
        .map(|attacker| attacker.join().expect("the flood ends"));
    ended.filter(|ended| *ended).count()
}

#[test]
fn a_node_survives_floods_of_frames_on_its_peer_and_admin_addresses() {
    let cluster = Cluster::of(2, &["--suspicion-timeout", "20s"]);
    let node = &cluster.nodes[0];
    for (at, address) in [("peer", node.peer), ("admin", node.admin)] {
        for flood in FLOODS {
            let ended = attack(node, address, flood);
            println!("{at}: {}: {ended} of 4 ended", flood.0);
            if must_end(flood.0) {
                assert_eq!(ended, 4, "{at}: {}", flood.0);
            }
        }
    }
    cluster.wait_agreed(PATIENCE);
}

/// Opens silent connections that come from 127.66.6.7.
async fn silent(count: usize, node: SocketAddr) -> Vec<tokio::net::TcpStream> {
    let mut open = Vec::new();
    for _ in 0..count {
        let socket = TcpSocket::new_v4().expect("the socket opens");
        socket
            .bind(([127, 66, 6, 7], 0).into())
            .expect("a loopback address");
        open.extend(socket.connect(node).await);
    }
    open
}

#[test]
fn unfinished_handshakes_do_not_prevent_a_node_from_joining() {
    let mut cluster = Cluster::reserve(3);
    for index in 0..3 {
        give_secrets(&mut cluster, index, &[secret("ours")]);
    }
    cluster.start_in_order(&[0, 1]);
    cluster.wait_agreed(PATIENCE);
    let before = cluster.nodes[0].resident_kib();
    let runtime = peer::runtime();
    let open = runtime.block_on(silent(1000, cluster.nodes[0].peer));
    cluster.nodes[2].start();
    cluster.wait_agreed(PATIENCE);
    // The new node may have joined through n2 before n1 has accepted all connections.
    wait_until(PATIENCE, "n1 has refused most of the connections", || {
        cluster.nodes[0].metric("ringpost_peers_refused_total") >= 900
    });
    let grown = cluster.nodes[0].resident_kib().saturating_sub(before);
    assert!(grown < MEMORY_KIB, "{grown} KiB more");
    runtime.block_on(async {
        for mut stream in open {
            let ended = tokio::time::timeout(PATIENCE, stream.read(&mut [0])).await;
            assert!(ended.is_ok(), "n1 did not close a connection");
        }
    });
}

#[test]
fn the_peer_address_closes_connections_that_do_not_use_http_2() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let mut stream = TcpStream::connect(node.peer).expect("the node listens");
    stream
        .set_read_timeout(Some(PATIENCE))
        .expect("a valid timeout");
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        .expect("the node reads");
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    assert!(answer.is_empty(), "{answer:?}");
    assert_eq!(node.metric("ringpost_peers_refused_total"), 1);
}

#[test]
fn the_admin_address_limits_its_connections_and_recovers_afterwards() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let mut open: Vec<TcpStream> = (0..1100)
        .map(|_| TcpStream::connect(node.admin).expect("the node listens"))
        .collect();
    let last = open.last_mut().expect("there are connections");
    // Less than the time after which the node closes any silent connection.
    last.set_read_timeout(Some(Duration::from_secs(9)))
        .expect("a valid timeout");
    let read = last.read(&mut [0]);
    assert!(read.as_ref().is_ok_and(|count| *count == 0) || read.is_err_and(|e| !is_timeout(&e)));
    drop(open);
    let again = within(PATIENCE, || {
        http::get(node.admin, "/healthz").is_ok_and(|response| response.status == 200)
    });
    assert!(again.is_some());
    // The node notices the end of the connections one by one, so it may refuse this one, too.
    wait_until(PATIENCE, "the refused connections are counted", || {
        let Ok(metrics) = http::get(node.admin, "/metrics") else {
            return false;
        };
        let name = "ringpost_admin_connections_over_limit_total ";
        let text = metrics.text();
        let count = text.lines().find_map(|line| line.strip_prefix(name));
        count.is_some_and(|count| count.parse::<u64>().is_ok_and(|count| count >= 76))
    });
}
