//! Unauthenticated clients cannot lock out peers by exhausting the peer port's connection slots.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use ringpost_net::wire::proto::peer_client::PeerClient;
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Cluster, TIMEOUT, wait_until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tonic::Status;

use super::files::{Ca, set_certificate};
use super::peer::{self, Caller};

/// More than the node's connection limit.
const ATTACKERS: u16 = 1100;
/// Just under the 512 that it takes to evict a peer from the same address.
const CONNECTIONS_DURING_HANDSHAKE: u16 = 500;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// An attempt can hang if it is evicted just before it sends its request.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// A TLS record header whose payload never arrives.
const PARTIAL_TLS: &[u8] = &[22, 3, 1, 2, 0];
/// The HTTP/2 preface and an empty SETTINGS frame, which complete the handshake without TLS.
const HTTP2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Connects from 127.0.0.`host` and sends `greeting`.
async fn connect(host: u8, to: SocketAddr, greeting: &[u8]) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(([127, 0, 0, host], 0).into())?;
    let mut stream = socket.connect(to).await?;
    // A reset leaves no socket in `TIME_WAIT`, which avoids running out of ephemeral ports.
    stream.set_zero_linger()?;
    stream.write_all(greeting).await?;
    Ok(stream)
}

/// Keeps an idle connection open, and reconnects as soon as the node closes it.
async fn hold(host: u8, to: SocketAddr, greeting: &[u8]) {
    loop {
        if let Ok(mut stream) = connect(host, to, greeting).await {
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
        tokio::task::yield_now().await;
    }
}

/// Asserts that a peer can call a node whose port is full. The attackers use `addresses` loopback
/// addresses, starting with the one that peers connect from.
fn assert_peer_is_served(ca: Option<&Ca>, addresses: u8, greeting: &'static [u8]) {
    rlimit::increase_nofile_limit(u64::MAX).expect("the limit can be raised");
    let mut cluster = Cluster::reserve(1);
    if let Some(ca) = ca {
        set_certificate(&mut cluster, 0, ca, ca);
    }
    let cluster = cluster.started();
    let node = &cluster.nodes[0];
    let runtime = peer::runtime();
    let hosts = |count: u16| (1..=addresses).cycle().take(usize::from(count));
    let evicted = || node.metric("ringpost_peers_rejected_total");
    let open = |host, greeting| {
        let stream = runtime.block_on(connect(host, node.peer, greeting));
        stream.expect("the node accepts connections")
    };
    let attack = |count| -> Vec<_> { hosts(count).map(|host| open(host, greeting)).collect() };
    let wait_for_evictions = |opened: u16| {
        let limit = if addresses == 1 { 512 } else { 1024 };
        wait_until(TIMEOUT, "the excess connections are evicted", || {
            evicted() >= u64::from(opened - limit)
        });
    };
    let call = async |socket| {
        let tls = ca.map(|ca| peer::tls(ca, Some(&ca.issue("n2"))));
        let mut client = PeerClient::new(peer::connect_over(socket, node, tls).await?);
        let packet = Caller::new("n2").packet("n2");
        client.gossip(tokio_stream::once(packet)).await
    };

    // A slow peer survives a bounded number of newer connections.
    let older = attack(ATTACKERS);
    wait_for_evictions(ATTACKERS);
    let socket = open(1, &[]);
    let newer = attack(CONNECTIONS_DURING_HANDSHAKE);
    wait_for_evictions(ATTACKERS + 1 + CONNECTIONS_DURING_HANDSHAKE);
    let result = runtime.block_on(call(Some(socket)));
    result.expect("the first attempt succeeds");
    drop((older, newer));

    // An unbounded flood evicts any handshake that is too slow, so retry as a real peer does.
    let before = evicted();
    let attackers = peer::runtime();
    for host in hosts(ATTACKERS) {
        attackers.spawn(hold(host, node.peer, greeting));
    }
    wait_until(TIMEOUT, "the flood has started", || {
        evicted() - before > u64::from(ATTACKERS)
    });
    retry(RETRY_INTERVAL, 3 * TIMEOUT, || {
        let attempt = runtime.block_on(async { timeout(ATTEMPT_TIMEOUT, call(None)).await });
        attempt.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))
    });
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
