//! Cluster membership with real processes: starts, crashes, pauses, drains and restarts must take
//! effect within the time limits documented for the default settings.

mod namespaces;

use std::io::Write;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::node::{LateClock, run};
use ringpost_testkit::{
    Client, Cluster, Node, Signal, TIMEOUT, View, holds_for, scaled, wait_until, within,
};

/// Maximum time from the last node listening until all nodes see each other.
const CONVERGENCE_TIME: Duration = Duration::from_secs(2);
/// Maximum time until all other nodes report a killed node as down.
const DETECTION_TIME: Duration = Duration::from_secs(5);
/// Maximum time from SIGTERM until a node is off every ring.
const LEAVE_TIME: Duration = Duration::from_secs(1);
/// Maximum time until all nodes know the new generation of a restarted node.
const REJOIN_TIME: Duration = Duration::from_secs(2);

#[test]
fn nodes_started_in_any_order_see_each_other_within_two_seconds() {
    for order in [vec![0, 1, 2], vec![2, 1, 0], vec![1, 4, 0, 3, 2]] {
        let mut cluster = Cluster::reserve(order.len());
        let listening = cluster.start_in_order(&order);
        let remaining = scaled(CONVERGENCE_TIME).saturating_sub(listening.elapsed());
        cluster.wait_agreed(remaining);
        println!("order {order:?}: agreed after {:?}", listening.elapsed());
    }
}

#[test]
fn nodes_started_one_after_another_see_each_other_within_two_seconds() {
    let mut cluster = Cluster::reserve(3);
    for index in [1, 2, 0] {
        cluster.nodes[index].start();
        let took = cluster.wait_agreed(scaled(CONVERGENCE_TIME));
        println!("n{} joined in {took:?}", index + 1);
    }
}

#[test]
fn the_cluster_endpoint_describes_every_member() {
    let cluster = Cluster::of(3, &[]);
    let (mut client, _) = Client::welcomed(&cluster.nodes[0].url("alice"));
    let owner = cluster.owner("alice");
    for node in &cluster.nodes {
        let mut view = None;
        // On a busy machine, a member may briefly be suspect.
        wait_until(TIMEOUT, "every member is alive", || {
            view = node.view();
            let alive = |view: &View| cluster.nodes.iter().all(|n| view.state(&n.id) == "alive");
            view.as_ref().is_some_and(alive)
        });
        let view = view.expect("the node responds");
        assert_eq!(view.0["node"], node.id.as_str());
        let sessions = view.0["sessions"].as_u64().expect("a number");
        assert_eq!(sessions, u64::from(cluster.nodes[owner].id == node.id));
        let mut shares = 0.0;
        for other in &cluster.nodes {
            let member = view.member(&other.id).expect("a listed node");
            assert_eq!(member["state"], "alive", "{member}");
            assert_eq!(member["draining"], false, "{member}");
            assert_eq!(member["url"], format!("ws://{}", other.listen), "{member}");
            assert_eq!(member["peer"], other.peer.to_string(), "{member}");
            assert_eq!(member["weight"], 1, "{member}");
            assert!(
                view.generation(&other.id).is_some_and(|g| g < 1 << 53),
                "{member}"
            );
            let share = member["share"].as_f64().expect("a number");
            assert!((0.25..0.45).contains(&share), "{member}");
            shares += share;
        }
        assert!((shares - 1.0_f64).abs() < 0.01, "shares add up to {shares}");
        assert_eq!(node.get("/healthz").status, 200);
        assert_eq!(node.get("/readyz").status, 200);
        assert_eq!(node.get_admin("/healthz").status, 200);
        assert_eq!(node.get_admin("/readyz").status, 200);
    }
    client.assert_quiet_and_alive();
}

#[test]
fn a_killed_node_is_down_everywhere_within_five_seconds() {
    let mut cluster = Cluster::of(4, &[]);
    let users = cluster.users_of(1, "u", 20);
    cluster.nodes[1].signal(Signal::Kill);
    let took = cluster.wait_down("n2", scaled(DETECTION_TIME));
    println!("n2 was down everywhere {took:?} after kill -9");
    cluster.wait_agreed(scaled(Duration::from_secs(1)));
    for node in cluster.running() {
        let view = node.view().expect("the node responds");
        assert!(!view.on_ring("n2"), "{view:?}");
        let log = node.wait_for_log("n2 is down");
        // Exclude the lines in which the coordinator cites the crash as its reason for an election.
        let reports = log.matches("n2 is down").count();
        assert_eq!(reports, 1, "{log}");
    }
    for user in &users {
        let owners: Vec<_> = cluster.running().map(|node| node.locate(user)).collect();
        assert_ne!(owners[0], "n2");
        assert!(owners.iter().all(|o| *o == owners[0]), "{user}: {owners:?}");
    }
}

/// Pauses one of three nodes for a second. Returns the actual duration of the pause, and any
/// unexpected change in membership.
fn pause(paused: usize) -> (Duration, Option<&'static str>) {
    let cluster = Cluster::of(3, &[]);
    let before = cluster.nodes[0].view().expect("the node responds");
    let id = cluster.nodes[paused].id.clone();
    let unchanged = |node: &Node| {
        node.view().is_some_and(|view| {
            ["n1", "n2", "n3"].iter().all(|id| view.state(id) != "down")
                && view.digest() == before.digest()
                && view.generation(&id) == before.generation(&id)
        })
    };
    // Pause from a separate thread, so that slow requests cannot prolong it.
    let pid = cluster.nodes[paused].pid();
    let pause = format!("kill -STOP {pid} && sleep 1; kill -CONT {pid}");
    let pause = thread::spawn(move || {
        let started_at = Instant::now();
        let paused = Command::new("sh").args(["-c", &pause]).status();
        assert!(paused.expect("there is a shell").success(), "not paused");
        started_at.elapsed()
    });
    let changed = within(Duration::from_secs(1), || {
        !cluster.running().filter(|n| n.id != id).all(unchanged)
    });
    let took = pause.join().expect("no panic");
    if changed.is_some() {
        return (took, Some("others have dropped the paused node"));
    }
    let changed = within(Duration::from_secs(4), || !cluster.running().all(unchanged));
    if changed.is_some() {
        return (took, Some("a view has changed after the pause"));
    }
    cluster.wait_agreed(scaled(Duration::from_secs(1)));
    (took, None)
}

#[test]
fn a_pause_of_one_second_changes_nothing() {
    for paused in [2, 1] {
        for attempt in 1..=3 {
            let (took, change) = pause(paused);
            // A busy machine may stretch the pause beyond what the guarantee covers.
            if took < Duration::from_millis(1250) || change.is_none() || attempt == 3 {
                assert_eq!(change, None, "after a pause of {took:?}");
                break;
            }
            println!("trying again after a pause of {took:?}");
        }
    }
}

#[test]
fn a_terminated_node_is_off_the_ring_within_a_second_and_exits_with_0() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.nodes[2].signal(Signal::Terminate);
    let gone = wait_until(scaled(LEAVE_TIME), "n3 is off every other ring", || {
        cluster.nodes[..2]
            .iter()
            .all(|n| n.view().is_some_and(|v| !v.on_ring("n3")))
    });
    println!("n3 was off every ring {gone:?} after SIGTERM");
    // n3 has no clients, so its drain finishes immediately.
    let status = cluster.nodes[2].wait_exit(scaled(Duration::from_secs(5)));
    assert_eq!(status.code(), Some(0));
    cluster.wait_agreed(scaled(LEAVE_TIME));
}

#[test]
fn a_restarted_node_rejoins_immediately_with_a_new_generation() {
    let mut cluster = Cluster::of(3, &[]);
    for signal in [Signal::Kill, Signal::Terminate] {
        let before = cluster.nodes[0].view().and_then(|v| v.generation("n2"));
        let node = &mut cluster.nodes[1];
        node.signal(signal);
        if signal == Signal::Terminate {
            node.wait_exit(TIMEOUT);
        }
        let ready = node.start();
        let newer = |node: &Node| node.view().and_then(|v| v.generation("n2")) > before;
        let remaining = scaled(REJOIN_TIME).saturating_sub(ready.elapsed());
        wait_until(remaining, "all know n2's new generation", || {
            cluster.nodes.iter().all(newer) && cluster.agreed()
        });
        println!("n2 was back {:?} after {signal:?}", ready.elapsed());
        holds_for(Duration::from_secs(3), "n2 stays", || {
            let view = cluster.nodes[0].view();
            view.is_some_and(|v| v.state("n2") != "down" && v.generation("n2") > before)
        });
    }
}

#[test]
fn a_cluster_name_mismatch_is_rejected_and_logged() {
    let mut cluster = Cluster::reserve(3);
    for (node, name) in cluster.nodes.iter_mut().zip(["blue", "blue", "green"]) {
        node.args = vec!["--cluster".into(), name.into()];
    }
    cluster.start_in_order(&[2, 0, 1]);
    let sees = |node: &Node, count: usize| {
        node.view()
            .is_some_and(|view| view.members().count() == count)
    };
    let nodes = &cluster.nodes;
    wait_until(
        scaled(CONVERGENCE_TIME),
        "the blue nodes see each other",
        || sees(&nodes[0], 2) && sees(&nodes[1], 2),
    );
    wait_until(TIMEOUT, "a log line names both clusters", || {
        nodes.iter().any(|node| {
            let log = node.log_text();
            log.lines()
                .any(|l| l.contains("cluster") && l.contains("green") && l.contains("blue"))
        })
    });
    holds_for(Duration::from_secs(3), "neither side joins", || {
        sees(&nodes[0], 2) && sees(&nodes[1], 2) && sees(&nodes[2], 1)
    });
}

#[test]
fn a_seed_may_be_a_host_name() {
    let mut cluster = Cluster::reserve_at(Ipv4Addr::LOCALHOST.into(), 2);
    let seed = format!("localhost:{}", cluster.nodes[0].peer.port());
    for node in &mut cluster.nodes {
        node.seeds.clone_from(&seed);
    }
    cluster.start_in_order(&[1, 0]);
    cluster.wait_agreed(scaled(CONVERGENCE_TIME));
}

#[test]
fn unreachable_seeds_are_retried_and_members_need_not_be_seeds() {
    let mut cluster = Cluster::reserve(3);
    let seed = cluster.nodes[2].peer.to_string();
    for node in &mut cluster.nodes {
        node.seeds.clone_from(&seed);
    }
    cluster.start_in_order(&[0, 1]);
    // Long enough for the backoff to grow.
    holds_for(Duration::from_secs(6), "each node is alone", || {
        cluster
            .running()
            .all(|node| node.view().is_some_and(|view| view.members().count() <= 1))
    });
    let listening = cluster.nodes[2].start();
    cluster.wait_agreed(scaled(CONVERGENCE_TIME).saturating_sub(listening.elapsed()));
    println!("agreed {:?} after the seed listened", listening.elapsed());
}

#[test]
fn a_node_that_reaches_no_seed_logs_the_reason_for_each_one() {
    let mut cluster = Cluster::reserve(1);
    let node = &mut cluster.nodes[0];
    // A closed port, an unknown host, and a client port instead of a peer port.
    let closed = node.admin.ip().to_string() + ":1";
    let seeds = [
        (closed.as_str(), "refused"),
        ("no-such-host.invalid:7101", "cannot be resolved"),
        (&node.listen.to_string(), "--peer-listen"),
    ];
    let names = seeds.map(|(seed, _)| seed);
    node.seeds = format!("{},{}", node.peer, names.join(","));
    node.start();
    node.wait_cut_off();
    let ready = node.get_admin("/readyz").text();
    assert!(
        !ready.contains(&closed),
        "a public endpoint reveals a seed: {ready}"
    );
    let status = ["status", "--node", &format!("http://{}", node.admin)];
    let (status, _) = run(&status);
    assert!(status.contains("n1 is alone"), "{status}");
    let log = node.log_text();
    for (seed, reason) in seeds {
        for text in [&log, &status] {
            let mut lines = text.lines();
            let has_reason = |line: &str| line.contains(seed) && line.contains(reason);
            assert!(lines.any(has_reason), "{seed}, {reason}: {text}");
        }
        let warned = log.matches(&format!("seed=\"{seed}\"")).count();
        assert_eq!(warned, 1, "{log}");
    }
}

#[test]
fn a_node_is_not_ready_while_its_clock_is_days_behind() {
    let Some(late) = LateClock::new(Duration::from_hours(3 * 24)) else {
        return;
    };
    let mut cluster = Cluster::reserve(3);
    cluster.nodes[2].clock = Some(late);
    cluster.start_in_order(&[0, 1, 2]);
    let why = "clocks differ by more than a day";
    wait_until(TIMEOUT, "n3 reports its wrong clock", || {
        cluster.nodes[2].get_admin("/readyz").text().contains(why)
    });
    // Longer than a node without peers waits before it starts serving alone.
    holds_for(
        Duration::from_secs(6),
        "n3 serves no clients and is down for the others",
        || {
            let status = |index: usize| cluster.nodes[index].get_admin("/readyz").status;
            status(2) == 503 && cluster.nodes[2].get("/locate?user=a").status == 503 && {
                let view = cluster.nodes[0].view().expect("the node responds");
                view.state("n3") == "down"
            }
        },
    );
    for index in [0, 2] {
        cluster.nodes[index].wait_for_log("the clock of n3 is more than");
    }
    cluster.nodes[2].signal(Signal::Kill);
    cluster.nodes[2].clock = None;
    cluster.nodes[2].start();
    cluster.wait_settled(2 * TIMEOUT);
}

#[test]
fn the_older_of_two_processes_with_the_same_id_exits_and_both_log_it() {
    let mut cluster = Cluster::of(2, &[]);
    let new = cluster.add();
    cluster.nodes[new].id = "n1".into();
    cluster.nodes[new].log.set_file_name("second-n1.log");
    cluster.nodes[new].start();
    let status = cluster.nodes[0].wait_exit(TIMEOUT);
    assert_eq!(status.code(), Some(1));
    cluster.wait_settled(3 * TIMEOUT);
    for (index, other, word) in [
        (0, new, "this one is exiting"),
        (new, 0, "started earlier and will exit"),
    ] {
        let log = cluster.nodes[index].log_text();
        let other = cluster.nodes[other].peer.to_string();
        let mut lines = log.lines();
        let named = |line: &str| line.contains(&other) && line.contains(word);
        assert!(lines.any(named), "{other}: {log}");
        let warnings = log.lines().filter(|line| line.contains("WARN"));
        assert!(warnings.count() <= 5, "{log}");
    }
}

#[test]
fn port_0_binds_and_advertises_a_free_port() {
    let mut cluster = Cluster::of(1, &[]);
    let index = cluster.add();
    let node = &mut cluster.nodes[index];
    for address in [&mut node.listen, &mut node.peer, &mut node.admin] {
        address.set_port(0);
    }
    node.start();
    let ports = [node.listen, node.peer, node.admin].map(|a| a.port());
    assert!(!ports.contains(&0), "{ports:?}");
    cluster.wait_agreed(scaled(CONVERGENCE_TIME));
    let view = cluster.nodes[0].view().expect("the node responds");
    let member = view.member("n2").expect("a listed node");
    assert_eq!(
        member["url"],
        format!("ws://{}", cluster.nodes[index].listen)
    );
    assert_eq!(member["peer"], cluster.nodes[index].peer.to_string());
}

#[test]
fn a_draining_node_is_not_ready_and_exits_immediately_on_a_second_signal() {
    let mut cluster = Cluster::of(3, &["--drain-timeout", "30s"]);
    let user = cluster.user_of(1, "u");
    let (mut client, _) = Client::welcomed(&cluster.nodes[1].url(&user));
    cluster.nodes[1].signal(Signal::Terminate);
    wait_until(scaled(LEAVE_TIME), "others see that n2 drains", || {
        [0, 2].iter().all(|&index| {
            let view = cluster.nodes[index].view();
            view.is_some_and(|v| {
                v.member("n2").is_none_or(|m| m["draining"] == true) && !v.on_ring("n2")
            })
        })
    });
    wait_until(scaled(LEAVE_TIME), "a draining node is not ready", || {
        cluster.nodes[1].get_admin("/readyz").status == 503
    });
    assert_eq!(cluster.nodes[1].get_admin("/healthz").status, 200);
    assert_ne!(cluster.nodes[0].locate(&user), "n2");
    let redirect = client.expect("redirect");
    assert_eq!(redirect["reason"], "drain", "{redirect}");
    client.assert_quiet_and_alive();
    let second = Instant::now();
    cluster.nodes[1].signal(Signal::Terminate);
    cluster.nodes[1].wait_exit(scaled(Duration::from_secs(1)));
    println!("n2 exited {:?} after the second signal", second.elapsed());
}

#[test]
fn a_node_becomes_ready_with_min_members_and_then_stays_ready() {
    let mut cluster = Cluster::reserve(3).with(&["--min-members", "3"]);
    cluster.start_in_order(&[0, 1]);
    let readyz_is = |node: &Node, status: u16, what: &str| {
        let response = node.get_admin("/readyz");
        response.status == status && String::from_utf8_lossy(&response.body).contains(what)
    };
    wait_until(TIMEOUT, "the node waits for members", || {
        readyz_is(&cluster.nodes[0], 503, "--min-members")
    });
    cluster.start_in_order(&[2]);
    cluster.wait_settled(3 * TIMEOUT);
    cluster.nodes[1].signal(Signal::Kill);
    cluster.wait_down("n2", scaled(DETECTION_TIME));
    assert!(readyz_is(&cluster.nodes[0], 200, ""), "no longer ready");
}

#[test]
fn an_invalid_configuration_is_rejected_at_start_with_a_reason() {
    let cluster = Cluster::reserve(1);
    let node = &cluster.nodes[0];
    let rejected = |command: &mut Command, expected: &[&str]| {
        let output = command.output().expect("ringpost starts");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{command:?}");
        assert!(output.stdout.is_empty(), "{output:?}");
        for name in expected {
            assert!(stderr.contains(name), "{name} is not in: {stderr}");
        }
    };
    let mut secure = Command::new(ringpost_testkit::node::built_binary());
    rejected(
        secure.args([
            "serve",
            "--id=n1",
            "--data-dir=none",
            "--listen",
            "127.0.0.1:0",
        ]),
        &["insecure-users"],
    );
    rejected(
        node.command().args(["--advertise-url", "http://x"]),
        &["advertise-url"],
    );
    rejected(node.command().arg("--no-such-flag"), &["--no-such-flag"]);
    let mut wildcard = Command::new(ringpost_testkit::node::built_binary());
    wildcard.args(["serve", "--id=n1", "--data-dir=none", "--insecure-users"]);
    wildcard.args([
        "--peer-listen",
        "127.0.0.1:0",
        "--admin-listen",
        "127.0.0.1:0",
    ]);
    rejected(wildcard.args(["--listen", "0.0.0.0:0"]), &["advertise-url"]);

    let file = cluster.directory.join("config.toml");
    let mut config = std::fs::File::create(&file).expect("a writable file");
    writeln!(config, "no_such_key = 1").expect("a writable file");
    rejected(node.command().arg("--config").arg(&file), &["no_such_key"]);
    let check = node.command().arg("--check").output();
    let check = check.expect("ringpost starts");
    assert!(check.status.success(), "{check:?}");
}

#[test]
fn the_commands_work_with_a_running_cluster() {
    let cluster = Cluster::of(2, &[]);
    let user = cluster.user_of(1, "u");
    let clients = format!("http://{}", cluster.nodes[0].listen);
    let (text, ok) = run(&["locate", "--node", &clients, &user]);
    assert!(ok && text.contains(&user) && text.contains("n2"), "{text}");

    let admin = format!("http://{}", cluster.nodes[0].admin);
    let (text, ok) = run(&["status", "--node", &admin]);
    assert!(ok && text.contains("n1") && text.contains("n2"), "{text}");
    let (text, ok) = run(&["status", "--json", "--node", &admin]);
    assert!(ok, "{text}");
    let status: serde_json::Value = serde_json::from_str(&text).expect("valid JSON");
    let view = cluster.nodes[0].view().expect("the node responds");
    assert_eq!(status["digest"], view.digest());

    let (mut client, _) = Client::welcomed(&cluster.nodes[0].url(&user));
    let send = [
        "send", "--node", &clients, "--from", "carol", "--to", &user, "hello",
    ];
    let (text, ok) = run(&send);
    assert!(ok && text.contains("accepted"), "{text}");
    let message = client.expect("message");
    assert_eq!(
        (&message["from"], &message["body"]),
        (&"carol".into(), &"hello".into())
    );
    client.close();
    let (text, ok) = run(&[&send[..], &["--qos", "0"]].concat());
    assert!(!ok && text.contains("offline"), "{text}");
}

#[test]
fn a_crash_looping_node_does_not_stall_the_others() {
    /// Maximum time to connect and send a message, which normally takes milliseconds. If the
    /// crashed node was the coordinator, a message to one of its partitions waits for a 1.5 s
    /// election.
    const CONNECT_TIME: Duration = Duration::from_secs(3);
    let mut cluster = Cluster::of(3, &[]);
    let users = [1, 2].map(|owner| cluster.user_of(owner, "bob"));
    let urls = [1, 2].map(|n: usize| cluster.nodes[n].url(&users[n - 1]));
    let is_done = AtomicBool::new(false);
    let served = AtomicUsize::new(0);
    let longest = thread::scope(|scope| {
        let connects = scope.spawn(|| {
            let mut longest = Duration::ZERO;
            for number in 0.. {
                if is_done.load(Ordering::Relaxed) {
                    break;
                }
                for (url, user) in urls.iter().zip(&users) {
                    let start = Instant::now();
                    let (mut client, _) = Client::welcomed(&format!("{url}&redirect=never"));
                    client.store_accepted(user, &format!("m{number}"), "1");
                    longest = longest.max(start.elapsed());
                }
                served.store(number, Ordering::Relaxed);
            }
            longest
        });
        for _ in 0..10 {
            cluster.nodes[0].signal(Signal::Kill);
            cluster.nodes[0].start();
            let before = served.load(Ordering::Relaxed);
            wait_until(TIMEOUT, "ten more clients are served", || {
                served.load(Ordering::Relaxed) >= before + 10
            });
        }
        is_done.store(true, Ordering::Relaxed);
        connects.join().expect("every client is served")
    });
    println!("the longest connect took {longest:?}");
    assert!(longest < scaled(CONNECT_TIME), "{longest:?}");
}
