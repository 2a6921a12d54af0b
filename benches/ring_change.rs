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

use ringpost::config::Config;
use ringpost::id::{Generation, NodeId, UserId};
use ringpost_chat::Resume;
use ringpost_cluster::map::{
    Applicant, Coordinator, EntryChangeKind, EntryChanges, ExclusiveResources, PartitionMap,
    ProposedCopy, Record, Standing, Token,
};
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_cluster::ring::{Partitions, Seed};
use ringpost_messaging::auth::login::Principal;
use ringpost_protocol::client::{Qos, Recipient, SendMeta, SendRequest};
use ringpost_server::router::{Recovery, Router, RouterConfig, SessionConfig, TICK};
use ringpost_server::runtime::clock::Clock;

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
        replicas: 1,
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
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

/// Applies the elections that the coordinator makes in a view.
fn elect(map: &mut PartitionMap, view: &View) {
    for record in Coordinator::new(None).decide(Duration::ZERO, 1, map, view, |_| true) {
        map.apply(&record);
    }
}

/// Returns the map of a settled cluster. Only the partitions of the last node have a second copy, because the first node cannot
/// commit with a replica that never answers.
fn settled_map(view: &View) -> PartitionMap {
    let mut map = PartitionMap::founded(1);
    for (member, token) in view.members.iter().zip(1..) {
        let applicant = Applicant {
            node: member.id.clone(),
            process: member.generation,
            token: Token(token),
            inherited: Vec::new(),
            resources: ExclusiveResources {
                peer: Arc::clone(&member.peer),
                directory: None,
            },
            has_disk: false,
            had_copies: false,
            is_leaving: false,
            has_drained: false,
        };
        map.apply(&applicant.next_record(&map).expect("it has to join"));
    }
    elect(&mut map, view);
    let rebuilt = EntryChangeKind::Rebuilt { is_loss: false };
    let all = view
        .partitions
        .all()
        .map(|id| map.entries.of(id).change(id, rebuilt.clone()))
        .collect();
    map.apply(&Record::Entries(EntryChanges { unix_us: 1, all }));
    let with_second_copy = |id| {
        let copies = view.home(id).take(2).map(|place| ProposedCopy {
            incarnation: map.members[&view.members[place].id].incarnation,
            first: 0,
        });
        let is_of_last = view.home(id).next() == Some(NODES - 1);
        is_of_last.then(|| {
            map.entries
                .of(id)
                .change(id, EntryChangeKind::Name(copies.collect()))
        })
    };
    let all = view.partitions.all().filter_map(with_second_copy).collect();
    map.apply(&Record::Entries(EntryChanges { unix_us: 1, all }));
    map
}

/// Returns the standing of the first node, which is the only voter.
fn standing(router: &Router, map: &PartitionMap) -> Standing {
    Standing {
        map: Arc::new(map.clone()),
        incarnation: Some(map.members[router.me()].incarnation),
        lease_until: Duration::from_secs(3600),
        coordinator: Some(router.me().clone()),
        voters: vec![router.me().clone()],
        ..Standing::default()
    }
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
    let mut map = settled_map(&view(MemberState::Alive));
    router.apply_standing(standing(&router, &map));
    // The other nodes never answer. After this time, the node no longer waits for them.
    later(&router, Duration::from_secs(20));

    let names =
        (0..users).map(|number| UserId::new(&format!("user-{number:08}")).expect("a valid id"));
    let mine = names.filter(|user| router.topology().is_mine(user.as_str()));
    let sessions: Vec<_> = mine
        .map(|user| {
            let session = router.open(SessionConfig {
                principal: Principal::without_token(user.clone()),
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
    elect(&mut map, &view(MemberState::Down));
    let after_failover = standing(&router, &map);
    let change = Instant::now();
    router.apply_view(view(MemberState::Down));
    router.apply_standing(after_failover);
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
