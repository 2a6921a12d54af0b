//! Tests for how a node handles panics and stalled threads. No external input can trigger either,
//! so the tests inject them through the node's internals.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::thread::{self, JoinHandle};

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::{POISONED, locked};
use ringpost_cluster::ring::view::MemberState;

use super::*;

/// Timeout for every wait, generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a node with `threads` network threads. If `seed` is given, the node joins its cluster.
async fn start_node(id: &str, threads: u16, seed: Option<&Node>) -> Node {
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut config = Config::new(NodeId::new(id).unwrap());
    config.listen = any_port;
    config.peer_listen = any_port;
    config.admin_listen = any_port;
    config.insecure_users = true;
    config.threads = Some(threads);
    config
        .seeds
        .extend(seed.map(|seed| seed.ready.peer.clone()));
    Node::start(config).await.unwrap()
}

async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting until {description}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the state of `node` in the membership view of `observer`.
fn state_seen_by(observer: &Node, node: &Node) -> Option<MemberState> {
    let topology = observer.parts.router.topology();
    topology
        .view
        .member(&node.ready.id)
        .map(|member| member.state)
}

/// Sends a `GET` request to the admin port, and returns the response status.
fn admin_status(node: &Node, path: &str) -> u16 {
    let mut stream = TcpStream::connect(&node.ready.admin).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Waits until the node has failed and closed its ports. Returns the name of the failed task and
/// its panic message.
async fn wait_for_failure(node: &Node) -> (&'static str, String) {
    let ended = tokio::time::timeout(TIMEOUT, node.wait()).await;
    let Ok(Err(RunError::Panicked { task, message })) = ended else {
        panic!("the node has not failed: {ended:?}");
    };
    assert!(node.why_not_ready().is_some());
    let runtimes = [&node.network, &node.control, &node.gossip];
    let has_ended =
        |threads: &&Threads| threads.owner.as_ref().is_some_and(JoinHandle::is_finished);
    wait_until("the threads have ended", || runtimes.iter().all(has_ended)).await;
    node.drain().await;
    (task, message)
}

#[tokio::test]
async fn panic_under_a_shard_lock_stops_only_that_node() {
    let first = start_node("n1", 1, None).await;
    let second = start_node("n2", 1, Some(&first)).await;
    wait_until("n2 is a member", || {
        state_seen_by(&first, &second).is_some()
    })
    .await;
    // Catch the panic, as the node does when it calls a handler.
    let router = &second.parts.router;
    let id = router.partitions().next().unwrap();
    let panics = AssertUnwindSafe(|| router.inspect_partition(id, |_| panic!("on purpose")));
    assert!(std::panic::catch_unwind(panics).is_err());
    assert_eq!(wait_for_failure(&second).await.1, POISONED);
    let is_down = || state_seen_by(&first, &second) == Some(MemberState::Down);
    wait_until("n2 is down", is_down).await;
    assert_eq!(first.supervisor.failure(), None);
}

#[tokio::test]
async fn panic_in_an_essential_task_or_its_helper_stops_the_node() {
    let node = start_node("n1", 1, None).await;
    node.tasks.spawn_essential("test", async {
        let helper = tokio::task::spawn_blocking(|| panic!("on purpose"));
        let _: Result<(), _> = ringpost_net::runtime::supervisor::propagate_panic(helper.await);
    });
    assert_eq!(
        wait_for_failure(&node).await,
        ("test", "on purpose".to_owned())
    );
}

#[tokio::test]
async fn connection_panic_stops_the_node_only_if_it_poisons_a_lock() {
    let node = start_node("n1", 1, None).await;
    // A panic that holds no lock is counted, and the node stays healthy.
    let panics = || node.parts.router.counters().shared.connection_panics.get();
    node.tasks.spawn(async { panic!("on purpose") });
    wait_until("the panic is counted", || panics() == 1).await;
    assert_eq!(admin_status(&node, "/healthz"), 200);
    // The first task poisons the lock, and the second one finds it poisoned.
    let shared = Arc::new(Mutex::new(()));
    for _ in 0..2 {
        let shared = Arc::clone(&shared);
        node.tasks.spawn(async move {
            let _guard = locked(&shared);
            panic!("on purpose");
        });
    }
    assert_eq!(
        wait_for_failure(&node).await,
        ("connection", POISONED.to_owned())
    );
}

#[tokio::test]
async fn node_is_unhealthy_and_down_while_a_network_thread_is_stalled() {
    let first = start_node("n1", 1, None).await;
    let stalling = [
        start_node("n2", 1, Some(&first)).await,
        start_node("n3", 2, Some(&first)).await,
    ];
    let all_in_state = |state| {
        stalling
            .iter()
            .all(|node| state_seen_by(&first, node) == Some(state))
    };
    wait_until("all are members", || all_in_state(MemberState::Alive)).await;
    // Block one network thread on each node until `holds` is dropped. This is the only thread of
    // n2, and one of two on n3.
    let holds = stalling.each_ref().map(|node| {
        let (hold, released) = std::sync::mpsc::channel::<()>();
        node.network.handle.spawn(async move { released.recv() });
        hold
    });
    wait_until("both are down", || all_in_state(MemberState::Down)).await;
    for node in &stalling {
        for path in ["/healthz", "/readyz", "/v1/users/bob"] {
            assert_eq!(admin_status(node, path), 503, "{path}");
        }
    }
    assert_eq!(admin_status(&first, "/healthz"), 200);
    drop(holds);
    wait_until("both are members again", || {
        all_in_state(MemberState::Alive)
    })
    .await;
    for node in &stalling {
        assert_eq!(admin_status(node, "/healthz"), 200);
        assert_eq!(node.parts.router.counters().network_stalls.get(), 1);
    }
}

#[tokio::test]
async fn busy_network_thread_is_not_reported_as_stalled() {
    let node = start_node("n1", 1, None).await;
    let working = node.network.handle.spawn(async {
        let end = Instant::now() + Duration::from_secs(7);
        while Instant::now() < end {
            thread::yield_now();
        }
    });
    working.await.unwrap();
    assert_eq!(node.parts.router.counters().network_stalls.get(), 0);
}
