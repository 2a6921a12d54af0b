//! Measures the CPU time that one node spends on a ring change, when one of 100 nodes dies. The
//! cluster has 10,000,000 users, each with a session and a stored message.
//!
//! ```text
//! cargo bench --bench ring_change
//! ```
//!
//! The benchmark runs a single node's router without sockets. The other nodes never respond, so the
//! cost of handling their responses is not included. Fails above 200 ms. Pass `--test` for a quick
//! smoke test with 10,000 users and no limit.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ringpost::config::Config;
use ringpost::id::{Generation, NodeId, UserId};
use ringpost_chat::Resume;
use ringpost_cluster::map::{
    Coordinator, EntryChangeKind, EntryChanges, ExclusiveResources, MapState, PartitionMap,
    ProposedReplica, Record, Registration, Token,
};
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_cluster::ring::{Partitions, Seed};
use ringpost_messaging::auth::login::Principal;
use ringpost_protocol::client::{Qos, Recipient, SendMeta, SendRequest};
use ringpost_server::router::{Recovery, Router, RouterConfig, SessionConfig, TICK};
use ringpost_server::runtime::clock::Clock;

const NODES: usize = 100;
const USERS: usize = 10_000_000;
const USERS_IN_TEST: usize = 10_000;
const CHANGE_MAX: Duration = Duration::from_millis(200);

/// A clock that only advances when the benchmark moves it.
#[derive(Debug)]
struct ManualClock(Instant, Mutex<Duration>);

impl Clock for ManualClock {
    fn now(&self) -> Instant {
        self.0 + *self.1.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn unix_ms(&self) -> u64 {
        1_732_350_000_000
    }
}

/// Returns the first node's view of the cluster, in which the last node has the given state.
fn view(last: MemberState) -> Arc<View> {
    let members = (0..NODES).map(|number| Member {
        id: NodeId::new(&format!("node-{number}")).expect("a valid ID"),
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
    let me = NodeId::new("node-0").expect("a valid ID");
    let seed = Seed::for_cluster("bench");
    let mut view = View::new(me, seed, Partitions::DEFAULT, members.collect());
    view.accepted = true;
    Arc::new(view)
}

/// Applies the owner elections that a coordinator would make for this view.
fn elect(map: &mut PartitionMap, view: &View) {
    for record in Coordinator::new(None).decide(Duration::ZERO, 1, map, view, |_| true) {
        map.apply(&record);
    }
}

/// Builds the partition map of a settled cluster. Only the last node's partitions have a second
/// replica, because the first node could not commit with a follower that never responds.
fn settled_map(view: &View) -> PartitionMap {
    let mut map = PartitionMap::initial(1);
    for (member, token) in view.members.iter().zip(1..) {
        let registration = Registration {
            node: member.id.clone(),
            process: member.generation,
            token: Token(token),
            inherited: Vec::new(),
            resources: ExclusiveResources {
                peer: Arc::clone(&member.peer),
                directory: None,
            },
            has_disk: false,
            had_replicas: false,
            is_leaving: false,
            has_drained: false,
        };
        map.apply(
            &registration
                .next_record(&map)
                .expect("a new node must join"),
        );
    }
    elect(&mut map, view);
    let rebuilt = EntryChangeKind::Rebuilt { is_loss: false };
    let all = view
        .partitions
        .all()
        .map(|id| map.entries.of(id).change(id, rebuilt.clone()))
        .collect();
    map.apply(&Record::Entries(EntryChanges { unix_us: 1, all }));
    let with_follower = |id| {
        let copies = view
            .preference_indexes(id)
            .take(2)
            .map(|index| ProposedReplica {
                incarnation: map.members[&view.members[index].id].incarnation,
                first: 0,
            });
        let is_owned_by_last = view.preference_indexes(id).next() == Some(NODES - 1);
        is_owned_by_last.then(|| {
            map.entries
                .of(id)
                .change(id, EntryChangeKind::SetReplicas(copies.collect()))
        })
    };
    let all = view.partitions.all().filter_map(with_follower).collect();
    map.apply(&Record::Entries(EntryChanges { unix_us: 1, all }));
    map
}

/// Returns the first node's map state, with itself as the only voter.
fn map_state(router: &Router, map: &PartitionMap) -> MapState {
    MapState {
        map: Arc::new(map.clone()),
        incarnation: Some(map.members[router.me()].incarnation),
        lease_until: Duration::from_secs(3600),
        coordinator: Some(router.me().clone()),
        voters: vec![router.me().clone()],
        ..MapState::default()
    }
}

fn main() {
    let is_test = std::env::args().any(|argument| argument == "--test");
    let users = if is_test { USERS_IN_TEST } else { USERS };
    let clock = Arc::new(ManualClock(Instant::now(), Mutex::default()));
    let advance = |router: &Router, by: Duration| {
        for _ in 0..by.as_millis() / TICK.as_millis() {
            *clock.1.lock().unwrap_or_else(PoisonError::into_inner) += TICK;
            router.tick();
        }
    };
    let mut config = Config::new(NodeId::new("node-0").expect("a valid ID"));
    config.replicas = 1;
    let config = RouterConfig::new(&config, Arc::default());
    let router = Router::new(
        view(MemberState::Alive),
        config,
        1,
        Arc::<ManualClock>::clone(&clock),
    );
    router.apply_view(view(MemberState::Alive));
    let mut map = settled_map(&view(MemberState::Alive));
    router.apply_map_state(map_state(&router, &map));
    // Advance far enough that the node stops waiting for its peers, which never respond.
    advance(&router, Duration::from_secs(20));

    let names =
        (0..users).map(|number| UserId::new(&format!("user-{number:08}")).expect("a valid ID"));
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
    advance(&router, Duration::from_secs(2));

    let idle = Instant::now();
    advance(&router, Duration::from_secs(1));
    let idle = idle.elapsed();
    elect(&mut map, &view(MemberState::Down));
    let after_failover = map_state(&router, &map);
    let change = Instant::now();
    router.apply_view(view(MemberState::Down));
    router.apply_map_state(after_failover);
    let published = change.elapsed();
    advance(&router, Duration::from_secs(1));
    let change = change.elapsed().saturating_sub(idle);
    println!(
        "{} local sessions and inboxes: a node failure costs {change:.1?} ({published:.1?} up \
         front); an idle second costs {idle:.1?}",
        sessions.len()
    );
    assert!(is_test || change <= CHANGE_MAX, "more than {CHANGE_MAX:?}");
}
