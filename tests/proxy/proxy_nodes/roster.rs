//! A key moves only on a proof that its app has ended: in partitions and pauses, and after crashes.

use std::io::Read as _;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::client::is_timeout;
use ringpost_testkit::namespaces::{NODES, directions_where};
use ringpost_testkit::raw_ws::{ClientFrame, TEXT};
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Metrics, Node, Rng, Signal, TIMEOUT, holds_for, scaled, wait_until};

use crate::machines::{Machines, run_isolated, shell};
use crate::pods::{Pods, send, update};
use crate::proxies::{
    POLL_INTERVAL, Proxies, SECOND, assert_echoes, get_admin, holder, remove, ring, wait_for_status,
};
use crate::traffic::{Traffic, keys};

/// A shorter one would leave a busy machine too little time for heartbeats and saves.
const FAILOVER: Duration = Duration::from_secs(9);
const FLAGS: [&str; 2] = ["--failover=9s", "--handoff-delay=100ms"];

fn awaited_nodes(node: &Node) -> Option<u64> {
    Metrics(get_admin(node, "/metrics").text()).get("ringpost_proxy_awaited_nodes")
}

/// Returns the app that a key leads to, unless the request fails or takes more than a second.
fn try_app(proxies: &Proxies, entry: usize, key: &str) -> Option<String> {
    let mut client = proxies.request(entry, key);
    let socket = client.0.get_ref();
    socket.set_read_timeout(Some(SECOND)).expect("it is open");
    let mut response = client.head().ok()?;
    client.body(&mut response).ok()?;
    (response.status() == 200).then_some(response.body)
}

/// Waits until a key is served, and returns the name of its app.
#[track_caller]
fn wait_for_app(proxies: &Proxies, entry: usize, key: &str) -> String {
    retry(POLL_INTERVAL, scaled(4 * TIMEOUT), || {
        try_app(proxies, entry, key).ok_or_else(|| format!("{key} is not served"))
    })
}

#[test]
fn a_node_that_is_cut_off_saves_its_rooms_before_they_move() {
    let test = "roster::a_node_that_is_cut_off_saves_its_rooms_before_they_move";
    run_isolated(test, &[in_a_partition, by_a_one_way_cut, by_a_firewall]);
}

fn in_a_partition() {
    assert_survives(Machines::cut_off, |machines, _| machines.network.heal());
}

fn by_a_one_way_cut() {
    let cut = |machines: &Machines, victim| {
        let outgoing = directions_where(NODES, |from, _| from == victim);
        machines.network.cut(&outgoing);
    };
    assert_survives(cut, |machines, _| machines.network.heal());
}

/// The node can still call the others, and to them it looks like a process that has exited.
fn by_a_firewall() {
    const REJECT: &str = "nft 'add table ip firewall
        add chain ip firewall input { type filter hook input priority 0; }
        add rule ip firewall input tcp dport 7101 reject with tcp reset'";
    assert_survives(
        |machines, victim| shell(&machines.network.runner(victim), REJECT),
        |machines, victim| shell(&machines.network.runner(victim), "nft flush ruleset"),
    );
}

/// Cuts off a node while clients at all nodes update all rooms, until its rooms have moved.
fn assert_survives(cut: fn(&Machines, usize), heal: fn(&Machines, usize)) {
    let mut machines = Machines::reserve(3, &FLAGS).started();
    let traffic = Traffic::start(&machines, &Rng::from_env());
    traffic.wait_served();
    let key = keys().next().expect("there are keys");
    let id = holder(machines.node(0), &key);
    let victim = machines.cluster.index_of(&id.as_str().into());
    let victim = victim.expect("the key has a holder");
    let others = [(victim + 1) % 3, (victim + 2) % 3];

    cut(&machines, victim);
    wait_until(scaled(4 * TIMEOUT), "the room is on another app", || {
        try_app(&machines, others[0], &key).is_some_and(|app| app != id)
    });
    assert_eq!(machines.events(victim, "saved").len(), 1);
    holds_for(4 * SECOND, "the node starts no ring of its own", || {
        !machines.node(victim).is_ready() && machines.events(victim, "start").len() == 1
    });

    heal(&machines, victim);
    machines.wait_ring(&[0, 1, 2]);
    traffic.wait_served();
    let starts = |index| machines.events(index, "start").len();
    assert_eq!((starts(victim), others.map(starts)), (2, [1, 1]));
    traffic.stop_and_check_saves(&mut machines);
}

#[test]
#[ignore = "takes over 15 s; `.ci/run` runs it"]
fn the_rooms_of_a_silent_machine_move_only_if_a_majority_or_the_operator_says_so() {
    let test =
        "roster::the_rooms_of_a_silent_machine_move_only_if_a_majority_or_the_operator_says_so";
    let cases = [
        one_of_three_is_lost,
        a_witness_lets_a_pair_survive,
        a_pair_waits_for_the_operator,
        a_short_outage_of_the_whole_network_restarts_nothing,
        a_seed_that_is_cut_off_blocks_a_start,
    ];
    run_isolated(test, &cases);
}

fn one_of_three_is_lost() {
    assert_rooms_return(Machines::reserve(3, &FLAGS).started());
}

fn a_witness_lets_a_pair_survive() {
    let mut machines = Machines::reserve(3, &FLAGS);
    let args = &mut machines.cluster.nodes[2].args;
    args.truncate(args.iter().position(|it| it == "--").expect("a command"));
    args.push("--witness".to_owned());
    machines.cluster.start_in_order(&[0, 1, 2]);
    machines.wait_ring(&[0, 1]);
    assert_rooms_return(machines);
}

/// Loses n2, and asks for one of its rooms at n3. A room on n1 must not notice.
fn assert_rooms_return(mut machines: Machines) {
    let [kept, lost] = [0, 1].map(|index| machines.key_of(index));
    let mut bystander = machines.websocket(2, &kept, 0);
    update(&mut machines.websocket(2, &lost, 1), "unsaved");
    let start = Instant::now();
    machines.lose(1);
    let app = wait_for_app(&machines, 2, &lost);
    // Its app could have run for this long, if the machine were only cut off.
    assert!(start.elapsed() > FAILOVER * 2 / 3, "{:?}", start.elapsed());
    assert_eq!(wait_for_app(&machines, 0, &lost), app);
    assert_echoes(&mut bystander);

    machines.network.heal();
    machines.cluster.nodes[1].start();
    wait_until(scaled(2 * TIMEOUT), "n2 is back", || {
        let mut nodes = machines.cluster.running();
        nodes.all(|node| ring(node).iter().any(|id| id == "n2"))
    });
    assert_eq!(wait_for_app(&machines, 1, &lost), app);
    assert_echoes(&mut bystander);
    machines.assert_no_overlap();
}

fn a_pair_waits_for_the_operator() {
    let mut machines = Machines::reserve(2, &FLAGS).started();
    let [kept, lost] = [0, 1].map(|index| machines.key_of(index));
    let mut bystander = machines.websocket(0, &kept, 0);
    update(&mut machines.websocket(0, &lost, 1), "unsaved");
    let address = machines.node(1).peer.to_string();
    for name in [&*address, "n2"] {
        let error = remove(machines.node(0), name).expect_err("n2 is running");
        assert!(error.contains("still running"), "{error}");
    }
    assert_eq!(awaited_nodes(machines.node(0)), Some(0));
    machines.node(0).wait_for_log("can be a --witness");

    machines.lose(1);
    let n1 = machines.node(0);
    holds_for(FAILOVER * 3 / 2, "only the lost room waits", || {
        assert_echoes(&mut bystander);
        n1.is_ready() && try_app(&machines, 0, &lost).is_none()
    });
    let readiness = n1.get_admin("/readyz").text();
    for words in ["waiting for n2", &format!("`ringpost remove {address}`")] {
        assert!(readiness.contains(words), "{readiness}");
        wait_for_status(n1, words);
        n1.wait_for_log(words);
    }
    assert_eq!(awaited_nodes(n1), Some(1));

    assert_eq!(remove(n1, &address), Ok(()));
    assert_eq!(wait_for_app(&machines, 0, &lost), "n1");
    assert_eq!(n1.get_admin("/readyz").text(), "ready\n");
    assert_eq!(awaited_nodes(n1), Some(0));
    assert_echoes(&mut bystander);
    assert_eq!(n1.log_text().matches("can be a --witness").count(), 1);
}

fn a_short_outage_of_the_whole_network_restarts_nothing() {
    let machines = Machines::reserve(3, &[]).started();
    let open = |app| machines.websocket((app + 1) % 3, &machines.key_of(app), app);
    let mut sockets = [0, 1, 2].map(open);
    let is_undisturbed = || {
        let has_one_app = |index| machines.events(index, "start").len() == 1;
        (0..3).all(|index| machines.node(index).is_ready() && has_one_app(index))
    };
    machines.network.cut(&directions_where(NODES, |_, _| true));
    holds_for(5 * SECOND, "the nodes stay ready", is_undisturbed);
    assert!(machines.network.dropped() > 0);
    machines.network.heal();
    // This outlasts the default failover.
    holds_for(11 * SECOND, "no app restarts", is_undisturbed);
    sockets.iter_mut().for_each(assert_echoes);
    (0..3).for_each(|index| machines.assert_history(index, &["start"]));
}

/// For all that n1 knows, n2 is serving. Only its machine's refusal proves that it is not.
fn a_seed_that_is_cut_off_blocks_a_start() {
    let mut machines = Machines::reserve(2, &FLAGS);
    machines.cut_off(1);
    machines.cluster.nodes[0].start();
    holds_for(FAILOVER * 3 / 2, "n1 starts no app", || {
        !machines.node(0).is_ready() && machines.log().is_empty()
    });
    let reason = machines.node(0).check_ready().expect_err("it is waiting");
    let advice = format!("`ringpost remove {}`", machines.node(1).peer);
    assert!(reason.contains(&advice), "{reason}");
    machines.network.heal();
    machines.wait_ring(&[0]);
}

#[test]
#[ignore = "takes over 15 s; `.ci/run` runs it"]
fn a_node_that_is_paused_or_killed_leaves_no_second_copy() {
    let pods = Pods::reserve(3, &FLAGS);
    let paused = Proxies::reserve(3, &FLAGS);
    let restarted = Proxies::reserve(2, &[]);
    let expired = Proxies::reserve(3, &FLAGS);
    thread::scope(|scope| {
        scope.spawn(|| the_keeper_ends_the_app_of_a_paused_node(pods));
        scope.spawn(|| a_paused_sidecar_passes_no_byte_on_waking(paused));
        scope.spawn(|| assert_holds_outlast_a_kill(restarted, 8 * SECOND, true));
        scope.spawn(|| assert_holds_outlast_a_kill(expired, 14 * SECOND, false));
    });
}

fn the_keeper_ends_the_app_of_a_paused_node(pods: Pods) {
    let pods = pods.started();
    let key = pods.key_of(1);
    let mut socket = pods.websocket(1, &key, 1);
    update(&mut socket, "kept");
    let node = pods.wait_for(1, "start").parent;
    send(node, rustix::process::Signal::STOP);
    wait_for_app(&pods, 0, &key);
    let updates = pods.connect(0).get(&format!("/updates?room={key}"), "");
    assert_eq!(updates.body, "kept");
    let end = socket.read_frame_within(scaled(TIMEOUT));
    assert!(!end.is_err_and(|it| is_timeout(&it)), "the socket is open");
    pods.wait_ring(&[0, 1, 2]);
    pods.assert_history(1, &["start", "sigterm", "saved", "start"]);
    pods.assert_no_overlap();
}

fn a_paused_sidecar_passes_no_byte_on_waking(proxies: Proxies) {
    let mut proxies = proxies.started();
    let key = proxies.key_of(1);
    let tunnels = [0, 1].map(|entry| proxies.tunnel((entry, &key, 1)));
    let (mut upload, mut uploaded) = proxies.manual((1, &key, 1), "PUT", "Content-Length: 4\r\n");
    let mut idle = proxies.connect(1);
    assert_eq!(idle.get(&format!("/?room={key}"), "").body, "n2");

    // All of this waits in the node's sockets.
    proxies.cluster.signal(&[1], Signal::Stop);
    let tunnels = tunnels.map(|(mut client, app)| {
        client.send(ClientFrame::text("late").encode());
        (client, app)
    });
    upload.send("late");
    idle.request(&format!("GET /late?room={key}"), "");
    assert_ne!(wait_for_app(&proxies, 0, &key), "n2");
    proxies.cluster.signal(&[1], Signal::Continue);

    for (_client, mut app) in tunnels {
        match app.frame(true) {
            Ok((opcode, _)) => assert_ne!(opcode, TEXT, "the app got a late message"),
            Err(error) => assert!(!is_timeout(&error), "the socket is open"),
        }
    }
    let mut body = Vec::new();
    let end = uploaded.0.read_to_end(&mut body);
    assert!(body.is_empty() && !end.is_err_and(|it| is_timeout(&it)));
    proxies.node(1).wait_for_log("fenced");
    proxies.wait_ring(&[0, 1, 2]);
    assert_ne!(wait_for_app(&proxies, 1, &key), "n2");
    let requests = proxies.apps[1].state().requests.clone();
    assert!(!requests.iter().any(|it| it.line.contains("/late")));
}

/// The app of a killed sidecar lives on, and saves within its delay. The proof that the sidecar has
/// ended, which is its successor or its expiry, comes sooner than that.
fn assert_holds_outlast_a_kill(mut proxies: Proxies, delay: Duration, is_restarted: bool) {
    // The others must go by the delay that n2 has announced, and not by their own.
    let args = &mut proxies.cluster.nodes[1].args;
    args.retain(|arg| !arg.starts_with("--handoff-delay"));
    args.push(format!("--handoff-delay={}s", delay.as_secs()));
    let mut proxies = proxies.started();
    let key = proxies.key_of(1);
    let _socket = proxies.websocket(0, &key, 1);
    let start = Instant::now();
    proxies.cluster.signal(&[1], Signal::Kill);
    if is_restarted {
        // The successor may own the key, so it needs another app.
        let other = proxies.apps[0].address.to_string();
        proxies.set_upstream(1, &other);
        proxies.cluster.nodes[1].start();
    }
    assert_ne!(wait_for_app(&proxies, 0, &key), "n2");
    assert!(start.elapsed() >= delay, "{:?}", start.elapsed());
}
