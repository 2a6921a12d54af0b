//! Nodes with panics and with threads that stand still. No input causes these, so the tests reach into the node.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::thread::{self, JoinHandle};

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::{POISONED, locked};

use super::*;

/// Deadline for every condition. Long enough for a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

async fn start(id: &str, threads: u16, seed: Option<&Node>) -> Node {
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut config = Config::new(NodeId::new(id).unwrap());
    (config.listen, config.peer_listen, config.admin_listen) = (any, any, any);
    (config.insecure_users, config.threads) = (true, Some(threads));
    config
        .seeds
        .extend(seed.map(|seed| seed.ready.peer.clone()));
    Node::start(config).await.unwrap()
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out, expected: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn state_at(observer: &Node, of: &Node) -> Option<MemberState> {
    let topology = observer.handle.router.topology();
    topology
        .view
        .member(&of.ready.id)
        .map(|member| member.state)
}

/// Returns the status of a request to the admin address.
fn status(node: &Node, path: &str) -> u16 {
    let mut stream = TcpStream::connect(&node.ready.admin).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer.split(' ').nth(1).unwrap().parse().unwrap()
}

/// Waits until the node has failed and closed its ports. Returns the task and the message of the failure.
async fn failure_of(node: &Node) -> (&'static str, String) {
    let ended = tokio::time::timeout(PATIENCE, node.wait()).await;
    let Ok(Err(RunError::Panicked { task, message })) = ended else {
        panic!("the node has not failed: {ended:?}");
    };
    assert!(node.why_not_ready().is_some());
    let runtimes = [&node.network, &node.control, &node.gossip];
    let has_ended =
        |threads: &&Threads| threads.owner.as_ref().is_some_and(JoinHandle::is_finished);
    until("the threads have ended", || runtimes.iter().all(has_ended)).await;
    node.drain().await;
    (task, message)
}

#[tokio::test]
async fn a_panic_under_the_lock_of_a_shard_stops_only_that_node() {
    let first = start("n1", 1, None).await;
    let second = start("n2", 1, Some(&first)).await;
    until("n2 is a member", || state_at(&first, &second).is_some()).await;
    // As in a call of a handler, whose panics are caught.
    let router = &second.handle.router;
    let id = router.partitions().next().unwrap();
    let panics = AssertUnwindSafe(|| router.look_at(id, |_| panic!("on purpose")));
    assert!(std::panic::catch_unwind(panics).is_err());
    assert_eq!(failure_of(&second).await.1, POISONED);
    let is_down = || state_at(&first, &second) == Some(MemberState::Down);
    until("n2 is down", is_down).await;
    assert_eq!(first.supervisor.failure(), None);
}

#[tokio::test]
async fn a_panic_in_an_essential_task_or_its_helper_stops_the_node() {
    let node = start("n1", 1, None).await;
    node.tasks.spawn_essential("test", async {
        let helper = tokio::task::spawn_blocking(|| panic!("on purpose"));
        let _: Result<(), _> = crate::runtime::supervisor::propagate_panic(helper.await);
    });
    assert_eq!(failure_of(&node).await, ("test", "on purpose".to_owned()));
}

#[tokio::test]
async fn a_panic_of_a_connection_stops_the_node_only_if_it_has_poisoned_a_lock() {
    let node = start("n1", 1, None).await;
    let panics = || node.handle.router.counters().connection_panics.get();
    node.tasks.spawn(async { panic!("on purpose") });
    until("the panic is counted", || panics() == 1).await;
    assert_eq!(status(&node, "/healthz"), 200);
    let shared = Arc::new(Mutex::new(()));
    for _ in 0..2 {
        let shared = Arc::clone(&shared);
        node.tasks.spawn(async move {
            let _guard = locked(&shared);
            panic!("on purpose");
        });
    }
    assert_eq!(failure_of(&node).await, ("connection", POISONED.to_owned()));
}

#[tokio::test]
async fn a_node_is_unhealthy_and_down_for_as_long_as_a_network_thread_stands_still() {
    let first = start("n1", 1, None).await;
    let stalling = [
        start("n2", 1, Some(&first)).await,
        start("n3", 2, Some(&first)).await,
    ];
    let are_all = |state| {
        stalling
            .iter()
            .all(|node| state_at(&first, node) == Some(state))
    };
    until("all are members", || are_all(MemberState::Alive)).await;
    let holds = stalling.each_ref().map(|node| {
        let (hold, released) = std::sync::mpsc::channel::<()>();
        node.network.handle.spawn(async move { released.recv() });
        hold
    });
    until("both are down", || are_all(MemberState::Down)).await;
    for node in &stalling {
        for path in ["/healthz", "/readyz", "/v1/users/bob"] {
            assert_eq!(status(node, path), 503, "{path}");
        }
    }
    assert_eq!(status(&first, "/healthz"), 200);
    drop(holds);
    until("both are members again", || are_all(MemberState::Alive)).await;
    for node in &stalling {
        assert_eq!(status(node, "/healthz"), 200);
        assert_eq!(node.handle.router.counters().network_stalls.get(), 1);
    }
}

#[tokio::test]
async fn a_network_thread_that_works_for_seconds_is_not_stalled() {
    let node = start("n1", 1, None).await;
    let working = node.network.handle.spawn(async {
        let end = Instant::now() + Duration::from_secs(7);
        while Instant::now() < end {
            thread::yield_now();
        }
    });
    working.await.unwrap();
    assert_eq!(node.handle.router.counters().network_stalls.get(), 0);
}
