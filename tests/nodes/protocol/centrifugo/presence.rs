//! Client ids, infos, presence, joins and leaves, as the JavaScript library shows them to a program.

use std::fs;

use ringpost_testkit::wait::{PATIENCE, wait_until};
use ringpost_testkit::{Cluster, Signal};

use crate::docs::markdown::root;
use crate::docs::sandbox::{Running, Sandbox};
use crate::docs::snippets::{SECRET, taking_tokens};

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

/// Starts three nodes, and one scene of `presence.mjs`.
fn start(scene: &str) -> Option<(Sandbox, Running)> {
    if !Sandbox::can_run("node presence.mjs") {
        return None;
    }
    let cluster = taking_tokens(Cluster::reserve(3)).with_rules(RULES);
    let mut sandbox = Sandbox::new(cluster.started());
    let program = fs::read_to_string(root().join("tests/nodes/protocol/centrifugo/presence.mjs"));
    sandbox.write("presence.mjs", &program.expect("a program"));
    let nodes = sandbox.cluster.nodes.iter();
    let nodes: Vec<_> = nodes.map(|node| node.listen.to_string()).collect();
    let nodes = nodes.join(" ");
    let running = sandbox.start(&format!("node presence.mjs {scene} '{SECRET}' {nodes}"));
    Some((sandbox, running))
}

/// Waits for the end of a scene, or for its first unexpected line.
#[track_caller]
fn assert_prints(mut running: Running, expected: &str) {
    wait_until(3 * PATIENCE, "the client has ended", || {
        running.status().is_some() || !expected.starts_with(&running.output())
    });
    assert_eq!(running.output(), expected);
}

#[test]
fn each_connection_has_its_own_id_infos_presence_join_and_leave() {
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
not asked []
closed [["leave second/alice/guest"],["leave second/alice"]]
by rules [["join first/alice/Alice","join bob/bob/Robert"],[]]
"#;
    assert_prints(running, expected);
}

#[test]
fn the_clients_of_a_dead_node_leave_once_and_new_owners_cause_no_events() {
    kill_and_restart(true);
}

/// The new process is the home of rooms whose clients it has never seen.
#[test]
fn the_clients_of_a_node_that_is_restarted_at_once_leave_once() {
    kill_and_restart(false);
}

fn kill_and_restart(is_noticed: bool) {
    let Some((mut sandbox, running)) = start("owners") else {
        return;
    };
    wait_until(3 * PATIENCE, "the clients have joined", || {
        !running.output().is_empty()
    });
    let cluster = &mut sandbox.cluster;
    cluster.nodes[2].signal(Signal::Kill);
    if is_noticed {
        cluster.wait_down("n3", PATIENCE);
    }
    cluster.nodes[2].start();
    cluster.wait_settled(3 * PATIENCE);
    sandbox.write("restarted", "");
    let expected = r#"ready
present {"stays/s/S":16,"watcher/w":16}
meanwhile {"leave dies/d/D":16}
afterwards {"leave stays/s/S":16}
"#;
    assert_prints(running, expected);
}
