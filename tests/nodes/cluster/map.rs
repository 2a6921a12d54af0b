//! The partition map: nodes found it, keep it through deaths and restarts, and leave it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use ringpost::config::DiskSync;
use ringpost::id::NodeId;
use ringpost::{Config, Node};
use ringpost_cluster::map::{Incarnation, Record, Standing};
use ringpost_protocol::wire::Wire;
use ringpost_testkit::client::Client;
use ringpost_testkit::cluster::{Cluster, embedded_configs, log_directory};
use ringpost_testkit::node::Signal;
use ringpost_testkit::stored::Position;
use ringpost_testkit::wait::{PATIENCE, Turn, holds_for, promised, turn, wait_until, within};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

/// Nodes in this process, whose standings can be read. Dropping a node is its crash.
struct Nodes {
    running: Vec<Option<Node>>,
    configs: Vec<Config>,
    runtime: Runtime,
    directory: PathBuf,
    _turn: Turn,
}

impl Nodes {
    /// Prepares nodes that have each other as seeds.
    fn new(count: usize) -> Self {
        let mut configs = embedded_configs(count);
        // Copies would only take time here.
        for config in &mut configs {
            config.replicas = 1;
        }
        Self {
            _turn: turn(),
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

    /// Drains nodes at the same time, but each a little after the one before.
    fn drain(&mut self, indexes: impl IntoIterator<Item = usize>) {
        let (runtime, running) = (&self.runtime, &mut self.running);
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

    fn standings(&self) -> Vec<Standing> {
        self.running.iter().flatten().map(Node::standing).collect()
    }

    /// Waits until all running nodes have one map and a lease, and as many of them vote as can. Returns the first standing.
    #[track_caller]
    fn settled(&self) -> Standing {
        let running = self.running.iter().flatten();
        let ids: BTreeSet<&NodeId> = running.map(|node| &node.ready().id).collect();
        let is_settled = || {
            let standings = self.standings();
            standings.iter().all(|one| {
                let voters = one.voters.iter().filter(|voter| ids.contains(voter));
                let has_lease = one.incarnation.is_some() && !one.lease_until.is_zero();
                let is_led = one.coordinator.as_ref().is_some_and(|id| ids.contains(id));
                let agrees = one.map == standings[0].map;
                has_lease && is_led && agrees && voters.count() == ids.len().min(5)
            })
        };
        let after = within(promised(PATIENCE), is_settled);
        let after = after.unwrap_or_else(|| panic!("not settled: {:#?}", self.standings()));
        println!("{} nodes have settled after {after:?}", ids.len());
        self.standings().remove(0)
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.running.clear();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn incarnations(standing: &Standing) -> Vec<Incarnation> {
    let members = standing.map.members.values();
    members.map(|member| member.incarnation).collect()
}

/// Returns for each member whether it is the same incarnation in both maps.
fn same_incarnations(before: &Standing, after: &Standing) -> Vec<bool> {
    let pairs = incarnations(before).into_iter().zip(incarnations(after));
    pairs.map(|(before, after)| before == after).collect()
}

fn generation(standing: &Standing) -> u32 {
    standing.map.stamp.map.generation
}

#[test]
fn seeds_found_one_map_and_the_voters_replace_a_coordinator_that_is_killed() {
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
        let named = cluster
            .nodes
            .iter()
            .position(|node| views[0]["coordinator"] == node.id);
        named.filter(|index| views.iter().all(agrees) && cluster.nodes[*index].is_started())
    };
    let has_majority =
        |node: &ringpost_testkit::node::Node| node.metric("ringpost_has_majority") == 1;
    let is_founded = || coordinator(&cluster).is_some() && cluster.running().all(has_majority);
    let founded = wait_until(promised(Duration::from_secs(2)), "a map", is_founded);
    let first = coordinator(&cluster).unwrap();
    assert_eq!(cluster.nodes[first].metric("ringpost_is_coordinator"), 1);
    assert!(cluster.nodes[first].metric("ringpost_map_changes_total") >= 3);

    cluster.nodes[first].signal(Signal::Kill);
    let is_elected = || coordinator(&cluster).is_some();
    let elected = wait_until(
        promised(Duration::from_secs(2)),
        "another coordinator",
        is_elected,
    );
    println!("founded after {founded:?}, elected after {elected:?}");
    for node in &cluster.nodes {
        assert!(!node.log_text().contains("openraft"), "{}", node.log_text());
    }
}

#[test]
fn a_node_without_a_majority_closes_its_sessions_once_and_admits_those_that_return() {
    let mut cluster = Cluster::of(3, &[]);
    let user = cluster.user_of(0, "bob");
    let url = cluster.nodes[0].url(&user);
    let (mut bob, welcome) = Client::welcomed(&url);
    let url = url + &Position::of(&welcome).query();
    bob.store_accepted(&user, "stored", "1");

    for node in &mut cluster.nodes[1..] {
        node.signal(Signal::Stop);
    }
    assert_eq!(bob.read_to_close(promised(3 * PATIENCE)).1, Some(1013));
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
    let stored = bob.find(promised(3 * PATIENCE), |frame| frame["id"] == "stored");
    assert!(stored.is_some(), "the stored message has not come");
}

#[test]
fn nodes_with_intact_disks_stay_the_same_incarnations_and_voters() {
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
fn the_log_is_cut_at_snapshots_and_a_node_that_has_missed_them_catches_up() {
    let mut nodes = Nodes::new(3).with_disks();
    nodes.start(0..3);
    let before = nodes.settled();
    nodes.crash([2]);
    let node = nodes.running[0].as_ref().unwrap();
    let mut submitted = 0;
    wait_until(promised(2 * PATIENCE), "600 records are applied", || {
        let applied = node.standing().map.stamp.index;
        // Each round adds one, because records get lost during an election.
        for _ in 0..(applied + 50).saturating_sub(submitted).max(1) {
            node.submit(Record::LeasesOver { index: 0 });
            submitted += 1;
        }
        applied >= 600
    });
    nodes.start([2]);
    let map = nodes.settled().map;
    let index = map.stamp.index;
    // An entry of the log takes about 55 bytes, and the snapshot as much as the map.
    let bytes_max = 20_000 + Wire::encode_to_vec((*map).clone()).len() as u64;
    let is_small = || fs::metadata(nodes.directory.join("n1/map")).unwrap().len() < bytes_max;
    wait_until(PATIENCE, "the file has only the last entries", is_small);
    nodes.crash(0..3);
    nodes.start(1..3);
    let after = nodes.settled();
    assert!(after.map.stamp.index > index);
    assert_eq!(incarnations(&after), incarnations(&before));
}

#[test]
fn restored_directories_found_their_map_again_in_doubt() {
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
fn a_voter_that_cannot_write_its_log_follows_the_map_and_votes_again_when_it_can() {
    let mut nodes = Nodes::new(3).with_disks();
    nodes.start(0..3);
    let before = nodes.settled();
    nodes.crash([0]);
    let obstacle = nodes.directory.join("n1/map.new");
    fs::create_dir(&obstacle).unwrap();
    nodes.start([0]);
    assert!(nodes.settled().obstacles.has_failed_log);

    nodes.crash([2]);
    let has_no_coordinator = || nodes.standings()[1].coordinator.is_none();
    wait_until(promised(PATIENCE), "n2 has no quorum", has_no_coordinator);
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
fn nodes_without_disks_return_as_new_incarnations_and_need_no_operator() {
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
fn a_learner_takes_the_vote_of_a_dead_node_which_is_removed_after_its_absence() {
    let mut nodes = Nodes::new(6);
    for config in &mut nodes.configs {
        config.max_absence = Some(promised(Duration::from_secs(1)));
    }
    nodes.start(0..6);
    let before = nodes.settled();
    let is_voter = |config: &Config| before.voters.contains(&config.id);
    let voter = nodes.configs.iter().position(is_voter).unwrap();
    nodes.crash([voter]);
    let is_removed = || nodes.standings()[0].map.members.len() == 5;
    wait_until(promised(PATIENCE), "the dead node is removed", is_removed);
    let after = nodes.settled();
    assert!(after.voters.iter().eq(after.map.members.keys()));
    assert!(after.map.awaits_leases.is_some());
}

#[test]
fn a_cluster_shrinks_to_one_node_by_drains() {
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
fn nodes_that_all_drain_keep_their_map() {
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
fn a_node_without_seeds_that_has_forgotten_its_cluster_returns_to_it() {
    let mut nodes = Nodes::new(2);
    nodes.configs[0].seeds.clear();
    nodes.configs[1].seeds.truncate(1);
    nodes.start(0..2);
    let before = nodes.settled();
    nodes.crash([0]);
    // At another address, it founds a cluster before the old one finds it.
    let moved = embedded_configs(1).remove(0);
    nodes.configs[0].peer_listen = moved.peer_listen;
    nodes.start([0]);
    let has_map = || nodes.standings()[0].incarnation.is_some();
    wait_until(PATIENCE, "n1 has a map of its own", has_map);
    assert_ne!(nodes.standings()[0].map.cluster, before.map.cluster);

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
        (after.maps_given_up, nodes.standings()[1].maps_given_up),
        (1, 0)
    );
}

#[test]
fn a_forced_removal_gives_the_last_node_a_map_again_also_after_its_restart() {
    let mut nodes = Nodes::new(2).with_disks();
    nodes.start(0..2);
    nodes.settled();
    nodes.crash([1, 0]);
    nodes.start([0]);
    let last = nodes.running[0].as_ref().unwrap();
    let knows_both = || last.standing().map.members.len() == 2;
    wait_until(PATIENCE, "n1 knows its members", knows_both);
    wait_until(promised(PATIENCE), "n2 is removed", || {
        if last.standing().coordinator.is_none() {
            last.force_removal([nodes.configs[1].id.clone()]);
        }
        last.standing().map.members.len() == 1
    });
    assert_eq!(generation(&nodes.settled()), 2);
}
