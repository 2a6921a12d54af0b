//! The partition map through bootstrap, crashes, restarts and node removal.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use ringpost::config::DiskSync;
use ringpost::id::NodeId;
use ringpost::{Config, Node};
use ringpost_common::rpc;
use ringpost_map::{Incarnation, MapState, Record};
use ringpost_testkit::client::Client;
use ringpost_testkit::cluster::{Cluster, embedded_configs, log_directory};
use ringpost_testkit::node::Signal;
use ringpost_testkit::stored::Position;
use ringpost_testkit::wait::{
    ClusterPermit, TIMEOUT, cluster_permit, holds_for, scaled, wait_until, within,
};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

/// In-process nodes, whose map state the tests can inspect. Dropping a node simulates a crash.
struct Nodes {
    running: Vec<Option<Node>>,
    configs: Vec<Config>,
    runtime: Runtime,
    directory: PathBuf,
    _permit: ClusterPermit,
}

impl Nodes {
    /// Configures `count` nodes with each other as seeds.
    fn new(count: usize) -> Self {
        let mut configs = embedded_configs(count);
        // These tests do not need replication, and run faster without it.
        for config in &mut configs {
            config.replicas = 1;
        }
        Self {
            _permit: cluster_permit(),
            running: (0..count).map(|_| None).collect(),
            configs,
            runtime: Runtime::new().expect("a runtime"),
            directory: log_directory(),
        }
    }

    fn with_disks(mut self) -> Self {
        for config in &mut self.configs {
            config.data_dir = Some(self.directory.join(config.id.as_str()));
            config.sync = DiskSync::Always;
        }
        self
    }

    fn start(&mut self, indexes: impl IntoIterator<Item = usize>) {
        for index in indexes {
            let starting = Node::start(self.configs[index].clone());
            self.running[index] = Some(self.runtime.block_on(starting).expect("the node starts"));
        }
    }

    fn crash(&mut self, indexes: impl IntoIterator<Item = usize>) {
        for index in indexes {
            self.running[index] = None;
        }
    }

    /// Drains nodes concurrently, with slightly staggered starts.
    fn drain(&mut self, indexes: impl IntoIterator<Item = usize>) {
        let runtime = &self.runtime;
        let running = &mut self.running;
        thread::scope(|scope| {
            for node in indexes
                .into_iter()
                .filter_map(|index| running[index].take())
            {
                scope.spawn(move || runtime.block_on(node.drain()));
                thread::sleep(Duration::from_millis(5));
            }
        });
    }

    fn map_states(&self) -> Vec<MapState> {
        self.running.iter().flatten().map(Node::map_state).collect()
    }

    /// Waits until all running nodes agree on the map and hold a lease, and as many as possible are
    /// voters. Returns the first node's map state.
    #[track_caller]
    fn settled(&self) -> MapState {
        let running = self.running.iter().flatten();
        let ids: BTreeSet<&NodeId> = running.map(|node| &node.ready().id).collect();
        let is_settled = || {
            let map_states = self.map_states();
            map_states.iter().all(|state| {
                let voters = state.voters.iter().filter(|voter| ids.contains(voter));
                let has_lease = state.incarnation.is_some() && !state.lease_until.is_zero();
                let has_coordinator = state
                    .coordinator
                    .as_ref()
                    .is_some_and(|id| ids.contains(id));
                let agrees = state.map == map_states[0].map;
                has_lease && has_coordinator && agrees && voters.count() == ids.len().min(5)
            })
        };
        let after = within(scaled(TIMEOUT), is_settled);
        let after = after.unwrap_or_else(|| panic!("not settled: {:#?}", self.map_states()));
        println!("{} nodes have settled after {after:?}", ids.len());
        self.map_states().remove(0)
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.running.clear();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn incarnations(map_state: &MapState) -> Vec<Incarnation> {
    map_state
        .map
        .members
        .values()
        .map(|member| member.incarnation)
        .collect()
}

/// Returns, for each member, whether its incarnation is the same in both maps.
fn same_incarnations(before: &MapState, after: &MapState) -> Vec<bool> {
    let pairs = incarnations(before).into_iter().zip(incarnations(after));
    pairs.map(|(before, after)| before == after).collect()
}

fn generation(map_state: &MapState) -> u32 {
    map_state.map.stamp.map.generation
}

#[test]
fn seeds_bootstrap_one_map_and_voters_replace_a_killed_coordinator() {
    let mut cluster = Cluster::reserve(3);
    cluster.start_in_order(&[0, 1, 2]);
    let coordinator = |cluster: &Cluster| {
        let views: Vec<Value> = cluster
            .running()
            .map(|node| node.view().unwrap().0)
            .collect();
        let agrees = |view: &Value| {
            view["coordinator"] == views[0]["coordinator"]
                && view["voters"] == json!(["n1", "n2", "n3"])
        };
        let reported = cluster
            .nodes
            .iter()
            .position(|node| views[0]["coordinator"] == node.id);
        reported.filter(|index| views.iter().all(agrees) && cluster.nodes[*index].is_started())
    };
    let has_quorum = |node: &ringpost_testkit::node::Node| node.metric("ringpost_has_quorum") == 1;
    let is_bootstrapped = || coordinator(&cluster).is_some() && cluster.running().all(has_quorum);
    let bootstrap_time = wait_until(
        scaled(Duration::from_secs(2)),
        "the cluster has bootstrapped",
        is_bootstrapped,
    );
    let first = coordinator(&cluster).unwrap();
    assert_eq!(cluster.nodes[first].metric("ringpost_is_coordinator"), 1);
    assert!(cluster.nodes[first].metric("ringpost_map_changes_total") >= 3);

    cluster.nodes[first].signal(Signal::Kill);
    let is_elected = || coordinator(&cluster).is_some();
    let election_time = wait_until(
        scaled(Duration::from_secs(2)),
        "a new coordinator is elected",
        is_elected,
    );
    println!("bootstrapped after {bootstrap_time:?}, elected after {election_time:?}");
    for node in &cluster.nodes {
        assert!(!node.log_text().contains("openraft"), "{}", node.log_text());
    }
}

#[test]
fn losing_quorum_closes_sessions_once_and_still_admits_reconnects() {
    let mut cluster = Cluster::of(3, &[]);
    let user = cluster.user_of(0, "bob");
    let url = cluster.nodes[0].url(&user);
    let (mut bob, welcome) = Client::welcomed(&url);
    let url = url + &Position::of(&welcome).query();
    bob.store_accepted(&user, "stored", "1");

    for node in &mut cluster.nodes[1..] {
        node.signal(Signal::Stop);
    }
    assert_eq!(bob.read_to_close(scaled(3 * TIMEOUT)).1, Some(1013));
    let (mut bob, welcome) = Client::welcomed(&url);
    assert!(
        welcome["epoch"].is_null() && welcome["recovered"].is_null(),
        "{welcome}"
    );
    assert_eq!(bob.deliver(&user, "transient", "2"), "sent");
    assert_eq!(bob.expect("message")["id"], "transient");
    assert_eq!(
        cluster.nodes[0].metric("ringpost_sessions_cut_off_total"),
        1
    );

    for node in &mut cluster.nodes[1..] {
        node.signal(Signal::Continue);
    }
    let stored = bob.find(scaled(3 * TIMEOUT), |frame| frame["id"] == "stored");
    assert!(stored.is_some(), "the stored message did not arrive");
}

#[test]
fn intact_disks_preserve_incarnations_and_voters() {
    let mut nodes = Nodes::new(3).with_disks();
    nodes.start(0..3);
    let before = nodes.settled();
    for count in 1..=3 {
        nodes.crash(0..count);
        nodes.start(0..count);
        let after = nodes.settled();
        assert_eq!(after.map.stamp.map, before.map.stamp.map);
        assert_eq!(incarnations(&after), incarnations(&before));
    }
}

#[test]
fn a_former_coordinator_that_restarts_does_not_depose_its_successor() {
    let mut nodes = Nodes::new(3).with_disks();
    nodes.start(0..3);
    // Within a term, Raft prefers the vote for the higher ID. Repeat until that is the old one.
    loop {
        let former = nodes.settled().coordinator.expect("a coordinator");
        let index = nodes.configs.iter().position(|config| config.id == former);
        nodes.crash(index);
        let survivors: Vec<_> = (0..3).filter(|other| Some(*other) != index).collect();
        let coordinators = |nodes: &Nodes| {
            let coordinator =
                |index: &usize| nodes.running[*index].as_ref()?.map_state().coordinator;
            survivors.iter().map(coordinator).collect::<Vec<_>>()
        };
        wait_until(scaled(TIMEOUT), "the others elect a successor", || {
            let reported = coordinators(&nodes);
            reported[0] == reported[1] && reported[0].as_ref().is_some_and(|id| *id != former)
        });
        let elected = coordinators(&nodes);
        nodes.start(index);
        holds_for(Duration::from_secs(1), "the successor stays", || {
            coordinators(&nodes) == elected
        });
        if elected[0] < Some(former) {
            break;
        }
    }
}

#[test]
fn snapshots_compact_the_log_and_a_lagging_node_catches_up() {
    let mut nodes = Nodes::new(3).with_disks();
    nodes.start(0..3);
    let before = nodes.settled();
    nodes.crash([2]);
    let node = nodes.running[0].as_ref().unwrap();
    let mut submitted = 0;
    wait_until(scaled(2 * TIMEOUT), "600 records are applied", || {
        let applied = node.map_state().map.stamp.index;
        // Submit at least one per round, because records can be lost during an election.
        for _ in 0..(applied + 50).saturating_sub(submitted).max(1) {
            node.submit(Record::LeasesOver { index: 0 });
            submitted += 1;
        }
        applied >= 600
    });
    nodes.start([2]);
    let map = nodes.settled().map;
    let index = map.stamp.index;
    // A log entry takes about 145 bytes, and the snapshot is as large as the map.
    let bytes_max = 45_000 + rpc::encode(&*map).len() as u64;
    let is_small = || fs::metadata(nodes.directory.join("n1/map")).unwrap().len() < bytes_max;
    wait_until(TIMEOUT, "the log is compacted", is_small);
    nodes.crash(0..3);
    nodes.start(1..3);
    let after = nodes.settled();
    assert!(after.map.stamp.index > index);
    assert_eq!(incarnations(&after), incarnations(&before));
}

#[test]
fn restored_directories_bootstrap_again_and_wait_for_old_leases() {
    let mut nodes = Nodes::new(2).with_disks();
    nodes.start(0..2);
    let before = nodes.settled();
    nodes.crash(0..2);
    for config in &nodes.configs {
        fs::write(config.data_dir.as_ref().unwrap().join("restored"), "").unwrap();
    }
    nodes.start(0..2);
    let after = nodes.settled();
    assert_eq!(
        (after.map.cluster, generation(&after)),
        (before.map.cluster, 2)
    );
    assert_eq!(same_incarnations(&before, &after), [false, false]);
    assert!(after.map.awaits_leases.is_some());
}

#[test]
fn a_voter_with_an_unwritable_log_follows_the_map_and_votes_once_it_recovers() {
    let mut nodes = Nodes::new(3).with_disks();
    nodes.start(0..3);
    let before = nodes.settled();
    nodes.crash([0]);
    let obstacle = nodes.directory.join("n1/map.new");
    fs::create_dir(&obstacle).unwrap();
    nodes.start([0]);
    assert!(nodes.settled().blockers.has_failed_log);

    nodes.crash([2]);
    let has_no_coordinator = || nodes.map_states()[1].coordinator.is_none();
    wait_until(scaled(TIMEOUT), "n2 has no quorum", has_no_coordinator);
    holds_for(
        Duration::from_secs(3),
        "n1 does not vote",
        has_no_coordinator,
    );
    fs::remove_dir(&obstacle).unwrap();
    let after = nodes.settled();
    assert_eq!(after.map.stamp.map, before.map.stamp.map);
    assert_eq!(incarnations(&after), incarnations(&before));
}

#[test]
fn diskless_nodes_rejoin_as_new_incarnations_without_an_operator() {
    let mut nodes = Nodes::new(3);
    nodes.start(0..3);
    let first = nodes.settled();
    nodes.crash([0]);
    nodes.start([0]);
    let second = nodes.settled();
    assert_eq!(same_incarnations(&first, &second), [false, true, true]);
    assert_eq!(
        (second.map.stamp.map, second.map.awaits_leases),
        (first.map.stamp.map, None)
    );

    nodes.crash(1..3);
    nodes.start(1..3);
    let third = nodes.settled();
    assert_eq!(same_incarnations(&second, &third), [true, false, false]);
    assert_eq!(
        (third.map.cluster, generation(&third)),
        (first.map.cluster, 2)
    );

    nodes.crash(0..3);
    nodes.start(0..3);
    assert_ne!(nodes.settled().map.cluster, first.map.cluster);
}

#[test]
fn a_dead_voter_is_replaced_by_a_learner_and_removed_after_max_absence() {
    let mut nodes = Nodes::new(6);
    for config in &mut nodes.configs {
        config.max_absence = Some(scaled(Duration::from_secs(1)));
    }
    nodes.start(0..6);
    let before = nodes.settled();
    let is_voter = |config: &Config| before.voters.contains(&config.id);
    let voter = nodes.configs.iter().position(is_voter).unwrap();
    nodes.crash([voter]);
    let is_removed = || nodes.map_states()[0].map.members.len() == 5;
    wait_until(scaled(TIMEOUT), "the dead node is removed", is_removed);
    let after = nodes.settled();
    assert!(after.voters.iter().eq(after.map.members.keys()));
    assert!(after.map.awaits_leases.is_some());
}

#[test]
fn a_cluster_drains_down_to_one_node() {
    let mut nodes = Nodes::new(4);
    nodes.start(0..4);
    let before = nodes.settled();
    let coordinator = |config: &Config| Some(&config.id) == before.coordinator.as_ref();
    let first = nodes.configs.iter().position(coordinator).unwrap();
    let others: Vec<usize> = (0..4).filter(|index| *index != first).collect();
    nodes.drain([first]);
    assert_eq!(nodes.settled().map.members.len(), 3);
    nodes.drain(others[..2].iter().copied());
    let after = nodes.settled();
    assert_eq!((after.voters.len(), after.map.members.len()), (1, 1));
    assert_eq!(
        (after.map.stamp.map, after.map.awaits_leases),
        (before.map.stamp.map, None)
    );
}

#[test]
fn the_map_survives_draining_all_nodes() {
    let mut nodes = Nodes::new(3).with_disks();
    nodes.start(0..3);
    let before = nodes.settled();
    nodes.drain(0..3);
    nodes.start(0..3);
    let after = nodes.settled();
    assert_eq!(after.map.stamp.map, before.map.stamp.map);
    assert_eq!(incarnations(&after), incarnations(&before));
}

#[test]
fn a_seedless_node_that_lost_its_state_rejoins_its_cluster() {
    let mut nodes = Nodes::new(2);
    nodes.configs[0].seeds.clear();
    nodes.configs[1].seeds.truncate(1);
    nodes.start(0..2);
    let before = nodes.settled();
    nodes.crash([0]);
    // On a new address, n1 bootstraps its own cluster before the old one can find it.
    let moved = embedded_configs(1).remove(0);
    nodes.configs[0].peer_listen = moved.peer_listen;
    nodes.start([0]);
    let has_map = || nodes.map_states()[0].incarnation.is_some();
    wait_until(TIMEOUT, "n1 has bootstrapped its own map", has_map);
    assert_ne!(nodes.map_states()[0].map.cluster, before.map.cluster);

    let mut bridge = embedded_configs(3).remove(2);
    bridge.seeds = vec![
        moved.seeds[0].clone(),
        nodes.configs[1].peer_listen.to_string(),
    ];
    nodes.configs.push(bridge);
    nodes.running.push(None);
    nodes.start([2]);
    let after = nodes.settled();
    assert_eq!(after.map.cluster, before.map.cluster);
    assert_eq!(same_incarnations(&before, &after), [false, true]);
    assert_eq!(
        (after.maps_abandoned, nodes.map_states()[1].maps_abandoned),
        (1, 0)
    );
}

#[test]
fn forced_removal_restores_quorum_on_the_last_node_even_after_a_restart() {
    let mut nodes = Nodes::new(2).with_disks();
    nodes.start(0..2);
    nodes.settled();
    nodes.crash([1, 0]);
    nodes.start([0]);
    let last = nodes.running[0].as_ref().unwrap();
    let knows_both = || last.map_state().map.members.len() == 2;
    wait_until(TIMEOUT, "n1 knows its members", knows_both);
    wait_until(scaled(TIMEOUT), "n2 is removed", || {
        if last.map_state().coordinator.is_none() {
            last.force_removal([nodes.configs[1].id.clone()]);
        }
        last.map_state().map.members.len() == 1
    });
    assert_eq!(generation(&nodes.settled()), 2);
}
