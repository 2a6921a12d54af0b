//! Processor time of one node for a ring change: 100 nodes serve 10,000,000 users with a session and a stored message
//! each, and one node dies.
//!
//! ```text
//! cargo bench --bench ring_change
//! ```
//!
//! Runs the router of one node without sockets. The other nodes never answer, so the time for their answers is not
//! included. Fails above 200 ms. With `--test` there are 10,000 users, and no limit is checked.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ringpost::auth::login::Principal;
use ringpost::config::Config;
use ringpost::id::{Generation, NodeId, UserId};
use ringpost::protocol::{Qos, Recipient, SendMeta, SendRequest};
use ringpost::ring::view::{Member, MemberState, View};
use ringpost::ring::{Partitions, Seed};
use ringpost::router::{Recovery, Router, RouterConfig, SessionConfig, TICK};
use ringpost::runtime::clock::Clock;
use ringpost::store::Resume;

const NODES: usize = 100;
const USERS: usize = 10_000_000;
const IN_TEST: usize = 10_000;
const CHANGE_MAX: Duration = Duration::from_millis(200);

/// A clock that the benchmark moves forward.
#[derive(Debug)]
struct Hand(Instant, Mutex<Duration>);

impl Clock for Hand {
    fn now(&self) -> Instant {
        self.0 + *self.1.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn unix_ms(&self) -> u64 {
        1_732_350_000_000
    }
}

/// The view of the first node. The last one may be down.
fn view(last: MemberState) -> Arc<View> {
    let members = (0..NODES).map(|number| Member {
        id: NodeId::new(&format!("node-{number}")).expect("a valid id"),
        generation: Generation(1),
        revision: 0,
        peer: Arc::from("127.0.0.1:7101"),
        url: format!("ws://node-{number}:7001").into(),
        weight: 1,
        zone: None,
        replicas: 2,
        draining: false,
        leaving: false,
        disk: None,
        state: if number + 1 == NODES {
            last
        } else {
            MemberState::Alive
        },
    });
    let me = NodeId::new("node-0").expect("a valid id");
    let seed = Seed::of_cluster("bench");
    let mut view = View::new(me, seed, Partitions::DEFAULT, members.collect());
    view.accepted = true;
    Arc::new(view)
}

fn main() {
    let is_test = std::env::args().any(|argument| argument == "--test");
    let users = if is_test { IN_TEST } else { USERS };
    let clock = Arc::new(Hand(Instant::now(), Mutex::default()));
    let later = |router: &Router, by: Duration| {
        for _ in 0..by.as_millis() / TICK.as_millis() {
            *clock.1.lock().unwrap_or_else(PoisonError::into_inner) += TICK;
            router.tick();
        }
    };
    let mut config = Config::new(NodeId::new("node-0").expect("a valid id"));
    config.replicas = 1;
    let config = RouterConfig::new(&config, Arc::default());
    let router = Router::new(
        view(MemberState::Alive),
        config,
        1,
        Arc::<Hand>::clone(&clock),
    );
    router.apply_view(view(MemberState::Alive));
    // The other nodes never answer. After this time, the node no longer waits for them.
    later(&router, Duration::from_secs(20));

    let names =
        (0..users).map(|number| UserId::new(&format!("user-{number:08}")).expect("a valid id"));
    let mine = names.filter(|user| router.topology().is_mine(user.as_str()));
    let sessions: Vec<_> = mine
        .map(|user| {
            let session = router.open(SessionConfig {
                principal: Principal::believed(user.clone()),
                onward: "".into(),
                is_raw: false,
                sees_clients: false,
                needs_subscriptions: false,
                resume: Resume::Unread,
                may_move: true,
                room_positions: Vec::new(),
                recovery: Recovery::Partial,
            });
            let send = SendRequest {
                id: "m1".into(),
                to: Recipient::from(&user),
                body: "1".into(),
                qos: Qos::AtLeastOnce,
                notify: false,
                echo: true,
                meta: SendMeta::default(),
            };
            router.send(&session, &send);
            session
        })
        .collect();
    assert!(sessions.iter().all(|session| !session.outbox().is_held()));
    later(&router, Duration::from_secs(2));

    let quiet = Instant::now();
    later(&router, Duration::from_secs(1));
    let quiet = quiet.elapsed();
    let change = Instant::now();
    router.apply_view(view(MemberState::Down));
    let published = change.elapsed();
    later(&router, Duration::from_secs(1));
    let change = change.elapsed().saturating_sub(quiet);
    println!(
        "{} sessions and inboxes on this node: {change:.1?} for the loss of a node, {published:.1?} of it at once; \
         a quiet second takes {quiet:.1?}",
        sessions.len()
    );
    assert!(is_test || change <= CHANGE_MAX, "more than {CHANGE_MAX:?}");
}
