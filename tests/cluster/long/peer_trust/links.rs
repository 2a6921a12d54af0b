//! Links and tunnels between nodes, exercised by a fake peer.

use std::convert::Infallible;
use std::future::ready;
use std::io::{Read as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use ringpost::error::Outcome;
use ringpost::id::UserId;
use ringpost_cluster::ring::view::Member;
use ringpost_net::wire::proto::peer_client::PeerClient;
use ringpost_protocol::link::{CheckOnline, Online, Reply, ReplyBody, Request};
use ringpost_protocol::wire::{Replies, Requests, Wire as _, proto};
use ringpost_testkit::client::send_text;
use ringpost_testkit::{Client, Cluster, Node, Signal, TIMEOUT, holds_for};

use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tonic::{Code, Streaming};

use super::peer::{self, Caller};

async fn call(
    node: &Node,
    batches: impl IntoIterator<Item = proto::RequestBatch, IntoIter: Send + 'static>,
) -> Streaming<proto::ReplyBatch> {
    let link = peer::link(node, None, &Caller::new("n9"), batches).await;
    link.expect("the node accepts the link")
}

#[test]
fn a_link_is_an_ordinary_grpc_call() {
    let cluster = Cluster::of(1, &[]);
    let user = UserId::new("bob").expect("a valid name");
    // Larger than one HTTP/2 frame.
    let query = Request::call(CheckOnline(vec![user; 20_000]));
    let batch = Requests::new(vec![(7, query)]).into_proto();
    let replies = peer::runtime().block_on(async {
        let mut link = call(&cluster.nodes[0], vec![batch]).await;
        tokio::time::timeout(TIMEOUT, link.message()).await
    });
    let replies = replies
        .expect("the node responds")
        .expect("the call stays open");
    let replies = Replies::from_proto(replies.expect("a batch"));
    let replies = replies.expect("a valid batch").items;
    let cpu_us = replies[0].cpu_us;
    assert!(cpu_us > 0, "the node reports the query's CPU time");
    let expected = Reply {
        cpu_us,
        seq: 7,
        outcome: Outcome::Done,
        body: ReplyBody::of::<CheckOnline>(Online(vec![false; 20_000])),
    };
    assert_eq!(replies, [expected]);
}

/// The node discards the first link's state, and the caller only resends that state if it sees the
/// link close.
#[test]
fn a_link_closes_when_the_same_peer_opens_another() {
    let cluster = Cluster::of(1, &[]);
    peer::runtime().block_on(async {
        let mut first = call(&cluster.nodes[0], Vec::new()).await;
        let _second = call(&cluster.nodes[0], Vec::new()).await;
        let closed = async { while let Ok(Some(_)) = first.message().await {} };
        let closed = tokio::time::timeout(TIMEOUT, closed).await;
        closed.expect("the first link closes");
    });
}

/// Otherwise a link could run on the gossip thread, or gossip could queue behind link traffic.
#[test]
fn a_link_needs_a_dedicated_connection() {
    let cluster = Cluster::of(1, &[]);
    let caller = Caller::new("n9");
    peer::runtime().block_on(async {
        let connect = async || {
            peer::connect(&cluster.nodes[0], None)
                .await
                .expect("connected")
        };
        let link = async |channel| peer::link_on(channel, &caller, Vec::new()).await;
        let exchange = async |channel| {
            PeerClient::new(channel)
                .exchange(caller.exchange("n9"))
                .await
        };

        let link_channel = connect().await;
        let _open = link(link_channel.clone()).await.expect("the first call");
        let second = link(link_channel.clone()).await.expect_err("a second link");
        assert_eq!(second.code(), Code::Unimplemented);
        let gossip = exchange(link_channel)
            .await
            .expect_err("gossip on a link connection");
        assert_eq!(gossip.code(), Code::Unimplemented);

        let gossip_channel = connect().await;
        exchange(gossip_channel.clone())
            .await
            .expect("the first call");
        exchange(gossip_channel.clone()).await.expect("more gossip");
        let late = link(gossip_channel)
            .await
            .expect_err("a link on a gossip connection");
        assert_eq!(late.code(), Code::Unimplemented);
    });
}

#[test]
fn tunnels_are_only_opened_between_members() {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const SETTINGS: u8 = 4;
    let cluster = Cluster::of(3, &[]);
    let relay = &cluster.nodes[0];
    let generation = relay.view().and_then(|view| view.generation("n2"));
    let member = Caller::new("n2").with_generation(generation.expect("n2 is a member"));
    let address = cluster.nodes[2].peer.to_string();
    peer::runtime().block_on(async {
        for (caller, target, reason) in [
            (&Caller::new("n9"), "n3", "the caller is not a member"),
            (&Caller::new("n2"), "n3", "the caller is not a member"),
            (&member, "n9", "the target is not a member"),
            (&member, "n1", "the target is not a member"),
            (&member, &address, "the request has no target"),
        ] {
            let rejected = peer::tunnel(relay, caller, target, PREFACE).await;
            assert_eq!(rejected.expect_err(reason).message(), reason);
        }
        let tunnel = peer::tunnel(relay, &member, "n3", PREFACE).await;
        let chunk = tunnel.expect("a tunnel").message().await;
        let chunk = chunk.expect("the tunnel is open").expect("n3 responds");
        assert_eq!(chunk.data[3], SETTINGS);
    });
}

/// Returns batches of 1,000 invalid requests each.
fn invalid(batches: usize) -> impl Iterator<Item = proto::RequestBatch> {
    // A sequence number without a payload.
    let requests = vec![proto::Request { seq: 1, kind: None }; 1000];
    std::iter::repeat_n(proto::RequestBatch { requests }, batches)
}

/// Reads all replies to the requests from [`invalid`].
async fn await_replies(link: &mut Streaming<proto::ReplyBatch>, batches: usize) {
    let mut received = 0;
    while received < batches * 1000 {
        let batch = tokio::time::timeout(TIMEOUT, link.message()).await;
        let batch = batch
            .expect("the node responds")
            .expect("the call stays open");
        received += batch.expect("a batch").replies.len();
    }
}

fn flood(node: &Node, batches: usize) {
    peer::runtime().block_on(async {
        await_replies(&mut call(node, invalid(batches)).await, batches).await;
    });
}

/// Returns the total CPU time of the node's threads with this name, in nanoseconds.
#[cfg(target_os = "linux")]
fn thread_cpu_time(node: &Node, name: &str) -> u64 {
    use std::fs;
    let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).expect("the node runs");
    let time = |thread: fs::DirEntry| {
        let read = |file| fs::read_to_string(thread.path().join(file)).ok();
        read("comm").filter(|command| command.trim_end() == name)?;
        read("schedstat")?.split(' ').next()?.parse::<u64>().ok()
    };
    threads.flatten().filter_map(time).sum()
}

/// A busy link on the gossip thread would make a healthy node look dead.
#[test]
#[cfg(target_os = "linux")]
fn links_run_on_the_network_threads() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let times = || ["ringpost-net", "ringpost-gossip"].map(|name| thread_cpu_time(node, name));
    let before = times();
    flood(node, 500);
    let after = times();
    let network = after[0] - before[0];
    let gossip = after[1] - before[1];
    assert!(
        network > 2 * gossip,
        "network: {network} ns, gossip: {gossip} ns"
    );
}

#[test]
fn a_flood_of_invalid_requests_gets_replies_without_flooding_the_log() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    flood(node, 500);
    let log = node.wait_for_log("an invalid request");
    let warnings = log.matches("an invalid request").count();
    assert!((1..100).contains(&warnings), "{warnings} warnings");
}

#[test]
fn a_peer_that_does_not_read_replies_gets_backpressure() {
    // Far more than fits in both flow control windows and the reply queue.
    const BATCHES: usize = 1500;
    let cluster = Cluster::of(1, &[]);
    let sent = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&sent);
    let batches = invalid(BATCHES).inspect(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
    });
    peer::runtime().block_on(async {
        let mut link = call(&cluster.nodes[0], batches).await;
        let mut before = usize::MAX;
        while before != sent.load(Ordering::Relaxed) {
            before = sent.load(Ordering::Relaxed);
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        assert!(before < BATCHES, "the node has read all requests");
        await_replies(&mut link, BATCHES).await;
    });
}

/// The stopped process simulates a broken network path: neither produces an error.
#[test]
fn a_link_to_a_silent_peer_closes_while_it_is_still_a_member() {
    let mut cluster = Cluster::of(2, &["--suspicion-timeout", "10m"]);
    cluster.nodes[0].wait_for_log("link is up");
    cluster.nodes[1].signal(Signal::Stop);
    let log = cluster.nodes[0].wait_for_log("link has closed");
    assert!(!log.contains("n2 is down"), "{log}");
}

/// Makes `node` believe that its cluster has a hundred more members, so that it pings each idle link
/// only once in 100 s.
fn add_unreachable_members(node: &Node) {
    let others = (0..100).map(|number| Caller::identity(&format!("far{number}")));
    let exchange = Caller::new("n9").exchange_with(Caller::identity("n9"), others.collect());
    peer::runtime().block_on(async {
        let mut client = peer::plain(node).await.expect("connected");
        let response = client.exchange(exchange).await;
        response.expect("the node accepts the members");
    });
}

#[test]
fn a_request_reveals_a_silent_peer_promptly_in_a_large_cluster() {
    let mut cluster = Cluster::of(2, &["--suspicion-timeout", "10m"]);
    let (mut client, _) = Client::welcomed(&(cluster.nodes[0].url("ann") + "&redirect=never"));
    let recipient = cluster.user_of(1, "bob");
    add_unreachable_members(&cluster.nodes[0]);
    // The ping that was scheduled for a cluster of two is sent during this time.
    holds_for(Duration::from_secs(5), "the link stays up", || {
        !cluster.nodes[0].log_text().contains("link has closed")
    });
    cluster.nodes[1].signal(Signal::Stop);
    client.send_text(&send_text(&recipient, "m1", "1"));
    cluster.nodes[0].wait_for_log("link has closed");
}

/// In a large cluster, only the kernel watches an idle link's path closely.
#[test]
#[cfg(target_os = "linux")]
fn both_ends_of_a_link_use_tcp_keepalive() {
    let cluster = Cluster::of(2, &[]);
    let std::net::SocketAddr::V4(peer) = cluster.nodes[1].peer else {
        panic!("the nodes listen on IPv4");
    };
    let ip = u32::from_ne_bytes(peer.ip().octets());
    let address = format!("{ip:08X}:{:04X}", peer.port());
    ringpost_testkit::wait_until(TIMEOUT, "two sockets run a keepalive timer", || {
        let sockets = std::fs::read_to_string("/proc/net/tcp").expect("/proc is mounted");
        // The columns are the slot, both addresses, the state, the queues, and the active timer with
        // its remaining time in hundredths of a second.
        let has_keepalive = |line: &&str| {
            let columns: Vec<_> = line.split_whitespace().collect();
            let remaining = columns[5].strip_prefix("02:");
            let remaining = remaining.and_then(|time| u32::from_str_radix(time, 16).ok());
            columns[1..=2].contains(&address.as_str()) && remaining.is_some_and(|time| time <= 200)
        };
        sockets.lines().filter(has_keepalive).count() == 2
    });
}

/// Fails every call with status details that are not valid base64, in either the headers or the
/// trailers. Reports each `Link` call on `links`.
async fn fail_calls(listener: TcpListener, in_trailers: bool, links: mpsc::UnboundedSender<()>) {
    let service = service_fn(move |call: hyper::Request<Incoming>| {
        if call.uri().path().ends_with("/Link") {
            let _ = links.send(());
        }
        let mut status = HeaderMap::new();
        status.insert("grpc-status", HeaderValue::from_static("2"));
        status.insert("grpc-status-details-bin", HeaderValue::from_static("!"));
        let trailers = in_trailers.then(|| Ok(std::mem::take(&mut status)));
        let mut response =
            hyper::Response::new(Empty::<Bytes>::new().with_trailers(ready(trailers)));
        *response.headers_mut() = status;
        ready(Ok::<_, Infallible>(response))
    });
    while let Ok((stream, _)) = listener.accept().await {
        let server = http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
    }
}

#[test]
fn a_node_redials_after_a_status_with_invalid_details() {
    let cluster = Cluster::of(1, &["--suspicion-timeout", "10m"]);
    peer::runtime().block_on(async {
        for (id, in_trailers) in [("n8", false), ("n9", true)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            let member = Member {
                peer: listener
                    .local_addr()
                    .expect("an address")
                    .to_string()
                    .into(),
                ..Caller::identity(id)
            };
            let (links, mut called) = mpsc::unbounded_channel();
            tokio::spawn(fail_calls(listener, in_trailers, links));
            let mut client = peer::plain(&cluster.nodes[0]).await.expect("connected");
            let joined = client.exchange(Caller::new(id).exchange_with(member, Vec::new()));
            joined.await.expect("the node accepts the member");
            for _ in 0..3 {
                let call = tokio::time::timeout(TIMEOUT, called.recv()).await;
                call.expect("the node opens a link");
            }
        }
    });
}

/// On a slow path, a ping's ACK can be stuck behind data.
#[test]
fn a_peer_that_ignores_pings_stays_connected_until_it_goes_silent() {
    const EMPTY_SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    // A frame of an unknown type, which the node ignores (RFC 9113, section 5.5).
    const FILLER: &[u8] = &[0, 0, 0, 0xee, 0, 0, 0, 0, 0];
    let cluster = Cluster::of(1, &[]);
    let mut stream = std::net::TcpStream::connect(cluster.nodes[0].peer).expect("connected");
    let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", EMPTY_SETTINGS].concat();
    stream.write_all(&preface).expect("the node reads");
    // Keep sending for much longer than a silent peer would stay connected.
    for _ in 0..40 {
        std::thread::sleep(Duration::from_millis(250));
        stream.write_all(FILLER).expect("the connection is open");
    }
    stream
        .set_read_timeout(Some(TIMEOUT))
        .expect("a valid timeout");
    let closed = stream.read_to_end(&mut Vec::new());
    closed.expect("the node closes the connection");
}
