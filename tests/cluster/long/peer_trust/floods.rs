//! HTTP/2 frame floods and connection floods against the peer and admin ports.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Cluster, Node, TIMEOUT, http, wait_until, within};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpSocket;

use super::files::{secret, set_secrets};
use super::peer;

/// Maximum memory growth during an attack. It allows for HTTP/2 windows and a few buffers.
const GROWTH_KIB_MAX: usize = 64 * 1024;
/// Maximum size of a flood.
const FLOOD_BYTES: usize = 32 * 1024 * 1024;
/// Maximum duration of a flood.
const FLOOD_TIME: Duration = Duration::from_secs(3);
/// Maximum response time for other clients during a flood.
const RESPONSE_TIME_MAX: Duration = TIMEOUT;

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
/// The `END_STREAM` and `END_HEADERS` flags.
const END_FLAGS: u8 = 0x5;
/// `POST http://a/`, encoded with the HPACK static table.
const REQUEST: &[u8] = &[0x83, 0x86, 0x84, 0x41, 0x01, b'a'];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a frame is short");
    let mut frame = length.to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// A flood's name, and a function that generates its nth group of frames.
type Flood = (&'static str, fn(u32) -> Vec<u8>);

const FLOODS: [Flood; 5] = [
    ("rapid reset", |number| {
        let stream = 2 * number + 1;
        let mut frames = frame(HEADERS, END_FLAGS, stream, REQUEST);
        frames.extend(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
        frames
    }),
    ("stalled streams", |number| {
        frame(HEADERS, 0x4, 2 * number + 1, REQUEST)
    }),
    ("pings", |number| {
        frame(PING, 0, 0, &u64::from(number).to_be_bytes())
    }),
    ("settings", |_| frame(SETTINGS, 0, 0, &[0, 4, 0, 1, 0, 0])),
    ("endless header", |number| {
        // A literal field without indexing, with a name of 1 byte and a value of 8,000 bytes.
        let mut field = vec![0, 1, b'x', 0x7f, 0xc1, 0x3d];
        field.resize(6 + 8000, b'y');
        match number {
            0 => frame(HEADERS, 0, 1, REQUEST),
            _ => frame(CONTINUATION, 0, 1, &field),
        }
    }),
];

/// Sends a flood. Returns whether the node closes the connection, either during the flood or before
/// `read_timeout` passes without data afterward.
fn flood(address: SocketAddr, next: fn(u32) -> Vec<u8>, read_timeout: Duration) -> bool {
    let mut stream = TcpStream::connect(address).expect("the node listens");
    stream
        .set_write_timeout(Some(Duration::from_millis(500)))
        .expect("a valid timeout");
    stream
        .set_read_timeout(Some(read_timeout))
        .expect("a valid timeout");
    let mut chunk = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    chunk.extend(frame(SETTINGS, 0, 0, &[]));
    let started_at = Instant::now();
    let mut sent = 0;
    let mut number = 0;
    let mut closed = false;
    while sent < FLOOD_BYTES && started_at.elapsed() < FLOOD_TIME && !closed {
        while chunk.len() < 64 * 1024 {
            chunk.extend(next(number));
            number += 1;
        }
        closed = match stream.write_all(&chunk) {
            Ok(()) => false,
            // A timeout means that the node stopped reading, which also contains the flood.
            Err(error) => !is_timeout(&error),
        };
        sent += chunk.len();
        chunk.clear();
    }
    closed || {
        let mut rest = Vec::new();
        let result = stream.read_to_end(&mut rest);
        result.map_or_else(|error| !is_timeout(&error), |_| true)
    }
}

/// Returns whether the node is required to close the connection in response to this flood.
fn must_close(name: &str) -> bool {
    matches!(name, "rapid reset" | "endless header")
}

fn is_timeout(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut)
}

/// Floods an address over four concurrent connections. Asserts that the node stays responsive,
/// keeps its peer, and bounds its memory. Returns how many of the connections the node closed.
#[track_caller]
fn attack(node: &Node, address: SocketAddr, (name, next): Flood) -> usize {
    let before = node.resident_kib();
    let read_timeout = if must_close(name) {
        TIMEOUT
    } else {
        Duration::from_millis(100)
    };
    let attackers: Vec<_> = (0..4)
        .map(|_| thread::spawn(move || flood(address, next, read_timeout)))
        .collect();
    while attackers.iter().any(|attacker| !attacker.is_finished()) {
        let started_at = Instant::now();
        let response = http::get(node.admin, "/readyz").expect("the node responds");
        assert_eq!(response.status, 200, "{name}");
        assert!(
            started_at.elapsed() < RESPONSE_TIME_MAX,
            "{name}: a response took {:?}",
            started_at.elapsed()
        );
        let view = node.view().expect("the node responds");
        // The flood loads the machine, so a late probe may legitimately make n2 suspect.
        assert_ne!(view.state("n2"), "down", "{name}");
        let growth = node.resident_kib().saturating_sub(before);
        assert!(growth < GROWTH_KIB_MAX, "{name}: {growth} KiB of growth");
    }
    let closed = attackers
        .into_iter()
        .map(|attacker| attacker.join().expect("the flood ends"));
    closed.filter(|closed| *closed).count()
}

#[test]
fn the_peer_and_admin_ports_survive_frame_floods() {
    let cluster = Cluster::of(2, &["--suspicion-timeout", "20s"]);
    let node = &cluster.nodes[0];
    for (port, address) in [("peer", node.peer), ("admin", node.admin)] {
        for flood in FLOODS {
            let closed = attack(node, address, flood);
            println!("{port}: {}: {closed} of 4 closed", flood.0);
            if must_close(flood.0) {
                assert_eq!(closed, 4, "{port}: {}", flood.0);
            }
        }
    }
    cluster.wait_agreed(TIMEOUT);
}

/// Opens idle connections from 127.66.6.7.
async fn open_idle(count: usize, node: SocketAddr) -> Vec<tokio::net::TcpStream> {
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
        set_secrets(&mut cluster, index, &[secret("ours")]);
    }
    cluster.start_in_order(&[0, 1]);
    cluster.wait_agreed(TIMEOUT);
    let before = cluster.nodes[0].resident_kib();
    let runtime = peer::runtime();
    let open = runtime.block_on(open_idle(1000, cluster.nodes[0].peer));
    cluster.nodes[2].start();
    cluster.wait_agreed(TIMEOUT);
    // The new node may have joined via n2 while n1 is still working through its accept queue.
    wait_until(TIMEOUT, "n1 has rejected most of the connections", || {
        cluster.nodes[0].metric("ringpost_peers_rejected_total") >= 900
    });
    let growth = cluster.nodes[0].resident_kib().saturating_sub(before);
    assert!(growth < GROWTH_KIB_MAX, "{growth} KiB of growth");
    runtime.block_on(async {
        for mut stream in open {
            let closed = tokio::time::timeout(TIMEOUT, stream.read(&mut [0])).await;
            assert!(closed.is_ok(), "n1 did not close a connection");
        }
    });
}

#[test]
fn the_peer_port_closes_connections_that_are_not_http2() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let mut stream = TcpStream::connect(node.peer).expect("the node listens");
    stream
        .set_read_timeout(Some(TIMEOUT))
        .expect("a valid timeout");
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        .expect("the node reads");
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    assert!(response.is_empty(), "{response:?}");
    assert_eq!(node.metric("ringpost_peers_rejected_total"), 1);
}

#[test]
fn the_admin_port_limits_connections_and_recovers() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let mut open: Vec<TcpStream> = (0..1100)
        .map(|_| TcpStream::connect(node.admin).expect("the node listens"))
        .collect();
    let last = open.last_mut().expect("there are connections");
    // Shorter than the idle timeout, so only the connection limit can cause the close.
    last.set_read_timeout(Some(Duration::from_secs(9)))
        .expect("a valid timeout");
    let read = last.read(&mut [0]);
    assert!(read.as_ref().is_ok_and(|count| *count == 0) || read.is_err_and(|e| !is_timeout(&e)));
    drop(open);
    let recovered = within(TIMEOUT, || {
        http::get(node.admin, "/healthz").is_ok_and(|response| response.status == 200)
    });
    assert!(recovered.is_some());
    // The node notices the closed connections one at a time, so it may still reject this request.
    wait_until(TIMEOUT, "the rejected connections are counted", || {
        let Ok(metrics) = http::get(node.admin, "/metrics") else {
            return false;
        };
        let name = "ringpost_admin_connections_over_limit_total ";
        let text = metrics.text();
        let count = text.lines().find_map(|line| line.strip_prefix(name));
        count.is_some_and(|count| count.parse::<u64>().is_ok_and(|count| count >= 76))
    });
}
