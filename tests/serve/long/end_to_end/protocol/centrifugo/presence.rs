//! Client IDs, client info, presence, and join and leave events, tested with the JavaScript SDK.

use std::fs;

use ringpost_testkit::wait::{TIMEOUT, wait_until};
use ringpost_testkit::{Cluster, Signal};

use crate::docs::markdown::root;
use crate::docs::sandbox::{Running, Sandbox};
use crate::docs::snippets::{SECRET, accepting_tokens};

const RULES: &str = r#"
[[room]]
name = "pushed*"
join = "anyone"
push_join_leave = true

[[room]]
name = "quiet"
join = "anyone"
announce = false

[[room]]
name = "*"
join = "anyone"
send = "members"

[[user]]
name = "alice"
presence = "anyone"
push_join_leave = true
"#;

/// Starts three nodes and one scenario from `presence.mjs`.
fn start(scenario: &str) -> Option<(Sandbox, Running)> {
    if !Sandbox::can_run("node presence.mjs") {
        return None;
    }
    let cluster = accepting_tokens(Cluster::reserve(3)).with_rules(RULES);
    let mut sandbox = Sandbox::new(cluster.started());
    let script = fs::read_to_string(
        root().join("tests/serve/long/end_to_end/protocol/centrifugo/presence.mjs"),
    );
    sandbox.write("presence.mjs", &script.expect("the script exists"));
    let nodes: Vec<_> = sandbox
        .cluster
        .nodes
        .iter()
        .map(|node| node.listen.to_string())
        .collect();
    let nodes = nodes.join(" ");
    let running = sandbox.start(&format!("node presence.mjs {scenario} '{SECRET}' {nodes}"));
    Some((sandbox, running))
}

/// Asserts that a scenario prints `expected`, failing early on the first unexpected line.
#[track_caller]
fn assert_prints(mut running: Running, expected: &str) {
    wait_until(3 * TIMEOUT, "the client has exited", || {
        running.status().is_some() || !expected.starts_with(&running.output())
    });
    assert_eq!(running.output(), expected);
}

#[test]
fn each_connection_has_its_own_id_info_presence_and_events() {
    let Some((_sandbox, running)) = start("tabs") else {
        return;
    };
    let expected = r#"own inbox ["join first/alice/Alice"]
another tab ["join second/alice"]
inbox ["first/alice/Alice","second/alice"]
own join ["join first/alice/Alice"]
second tab ["join second/alice/guest"]
publication "second/alice/guest"
history ["second/alice/guest","first/alice/Alice"]
presence ["bob/bob/Robert/regular","first/alice/Alice","second/alice/guest"]
stats {"numUsers":2,"numClients":3}
unsubscribed [["leave bob/bob/Robert/regular"],["leave bob/bob/Robert/regular"]]
not requested []
closed [["leave second/alice/guest"],["leave second/alice"]]
by rules [["join first/alice/Alice","join bob/bob/Robert"],[]]
"#;
    assert_prints(running, expected);
}

#[test]
fn a_dead_nodes_clients_leave_once_and_failover_causes_no_events() {
    kill_and_restart(true);
}

/// The restarted process owns rooms whose clients it has never seen.
#[test]
fn a_quickly_restarted_nodes_clients_leave_once() {
    kill_and_restart(false);
}

fn kill_and_restart(wait_for_detection: bool) {
    let Some((mut sandbox, running)) = start("owners") else {
        return;
    };
    wait_until(3 * TIMEOUT, "the clients have joined", || {
        !running.output().is_empty()
    });
    let cluster = &mut sandbox.cluster;
    cluster.nodes[2].signal(Signal::Kill);
    if wait_for_detection {
        cluster.wait_down("n3", TIMEOUT);
    }
    cluster.nodes[2].start();
    cluster.wait_settled(3 * TIMEOUT);
    sandbox.write("restarted", "");
    let expected = r#"ready
present {"stays/s/S":16,"watcher/w":16}
meanwhile {"leave dies/d/D":16}
afterwards {"leave stays/s/S":16}
"#;
    assert_prints(running, expected);
}
