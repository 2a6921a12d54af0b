//! Unauthenticated clients cannot lock out peers by exhausting the peer port's connection slots.

use std::net::SocketAddr;

use ringpost_testkit::{Cluster, Node, TIMEOUT, wait_until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::runtime::Runtime;

use super::files::{Ca, set_certificate};
use super::peer::{self, Caller};

/// More than the node's connection limit.
const ATTACKERS: usize = 1100;
/// A TLS record header whose payload never arrives.
const PARTIAL_TLS: &[u8] = &[22, 3, 1, 2, 0];
/// The HTTP/2 preface and an empty SETTINGS frame, which complete the handshake without TLS.
const HTTP2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Sends `greeting` and then idles. Reconnects as soon as the node closes the connection.
async fn hold(from: [u8; 4], to: SocketAddr, greeting: &[u8]) {
    loop {
        let socket = TcpSocket::new_v4().expect("the socket opens");
        if socket.bind((from, 0).into()).is_ok()
            && let Ok(mut stream) = socket.connect(to).await
            && stream.write_all(greeting).await.is_ok()
        {
            // A reset leaves no socket in `TIME_WAIT`, which avoids running out of ephemeral ports.
            let _ = stream.set_zero_linger();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
        tokio::task::yield_now().await;
    }
}

/// Fills a node's peer port from `addresses` loopback addresses, starting with the one that peers
/// connect from. The connections are held until the returned runtime is dropped.
fn occupy(node: &Node, addresses: u8, greeting: &'static [u8]) -> Runtime {
    rlimit::increase_nofile_limit(u64::MAX).expect("the limit can be raised");
    let runtime = peer::runtime();
    for host in (1..=addresses).cycle().take(ATTACKERS) {
        runtime.spawn(hold([127, 0, 0, host], node.peer, greeting));
    }
    wait_until(TIMEOUT, "the peer port is full", || {
        node.metric("ringpost_peers_refused_total") > 0
    });
    runtime
}

/// Asserts that a peer can call a node whose port is full. Like a real peer, it may retry.
fn assert_peer_is_served(ca: Option<&Ca>, addresses: u8, greeting: &'static [u8]) {
    let mut cluster = Cluster::reserve(1);
    if let Some(ca) = ca {
        set_certificate(&mut cluster, 0, ca, ca);
    }
    let cluster = cluster.started();
    let node = &cluster.nodes[0];
    let _attackers = occupy(node, addresses, greeting);
    let call = || async {
        let mut client = match ca {
            Some(ca) => peer::with_certificate(node, ca, Some(&ca.issue("n2"))).await?,
            None => peer::plain(node).await?,
        };
        let packet = Caller::new("n2").packet("n2");
        client.gossip(tokio_stream::once(packet)).await
    };
    let runtime = peer::runtime();
    let is_served = (0..3).any(|_| runtime.block_on(call()).is_ok());
    assert!(is_served, "all three attempts failed");
}

#[test]
fn idle_connections_from_many_addresses_do_not_lock_out_a_peer() {
    assert_peer_is_served(Some(&Ca::new("ours")), 100, &[]);
}

#[test]
fn partial_handshakes_from_its_own_address_do_not_lock_out_a_peer() {
    assert_peer_is_served(Some(&Ca::new("ours")), 1, PARTIAL_TLS);
}

#[test]
fn idle_http2_clients_do_not_lock_out_a_plaintext_peer() {
    assert_peer_is_served(None, 100, HTTP2);
}
