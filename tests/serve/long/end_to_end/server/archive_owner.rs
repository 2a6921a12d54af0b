//! Which cluster and which nodes may use an archive. The rules are the same for both databases, so
//! these tests use SQLite.

use ringpost_testkit::client::outcome;
use ringpost_testkit::node::run;
use ringpost_testkit::postgres::wait_archived;
use ringpost_testkit::{Client, Cluster, Node, Position, Signal, TIMEOUT, wait_until};
use serde_json::json;

/// Makes the nodes share an archive but gives them no seeds, so that each forms its own cluster.
fn separate(cluster: Cluster) -> Cluster {
    let file = cluster.directory.join("archive.db").display().to_string();
    let mut cluster = cluster.with(&["--archive", "--sqlite-file", &file]);
    for node in &mut cluster.nodes {
        node.seeds.clear();
    }
    cluster
}

#[track_caller]
fn wait_state(node: &Node, state: &str) {
    wait_until(6 * TIMEOUT, &format!("the archive is {state}"), || {
        node.get_admin("/v1/cluster").json()["archive"]["state"] == state
    });
}

/// Runs a command against a node, and returns its output and whether it succeeded.
fn command(node: &Node, args: &[&str]) -> (String, bool) {
    run(&[args, &["--node", &format!("http://{}", node.admin)]].concat())
}

/// Sends a message to the room `r`, and returns the outcome.
fn send(node: &Node, id: &str) -> String {
    let request = json!({"type": "send", "id": id, "to": {"room": "r"}, "body": id});
    let mut client = Client::welcomed(&node.url("ann")).0;
    client.send_json(&request);
    outcome(&client.reply_to(id, 3 * TIMEOUT))
}

/// Sends a message with retries, because the partitions sync with the archive after a takeover.
#[track_caller]
fn send_after_takeover(node: &Node, id: &str) {
    let mut result = String::new();
    wait_until(6 * TIMEOUT, "the room is reachable", || {
        result = send(node, id);
        result != "unreachable"
    });
    assert_eq!(result, "accepted");
}

fn history(node: &Node) -> Vec<String> {
    let page = node.call_admin("GET", "/v1/rooms/r/messages", "");
    let messages = page["messages"].as_array().expect("a list").iter();
    let ids = messages.filter_map(|message| message["id"].as_str());
    ids.map(str::to_owned).collect()
}

/// Starts the first node, and gives it a conversation with one archived message.
fn start_first(cluster: &mut Cluster) {
    let node = &mut cluster.nodes[0];
    node.start();
    node.wait_ready();
    node.call_admin("PUT", "/v1/rooms/r/members/ann", "{}");
    assert_eq!(send(node, "first"), "accepted");
    wait_archived(cluster);
}

/// Starts both nodes, of which the first owns the archive.
fn start_rivals(mut cluster: Cluster) -> Cluster {
    start_first(&mut cluster);
    cluster.nodes[1].start();
    cluster.nodes[1].wait_ready();
    wait_state(&cluster.nodes[1], "other_cluster");
    cluster
}

#[test]
fn a_cluster_with_disks_is_displaced_only_by_an_operator_and_keeps_its_data() {
    let cluster = start_rivals(separate(Cluster::reserve(2).with_disks("auto")));
    let (old, new) = (&cluster.nodes[0], &cluster.nodes[1]);
    assert_eq!(send(new, "early"), "unreachable");
    let status = command(new, &["status"]).0;
    let safe = status.find("\nhelp ").expect("a safe action");
    assert!(status[safe..].contains("--from-archive"), "{status}");

    assert!(command(new, &["bootstrap", "--from-archive"]).1);
    send_after_takeover(new, "second");
    wait_archived(&cluster);
    wait_state(old, "other_cluster");
    assert_eq!(send(old, "displaced"), "unreachable");

    // Taking the archive back merges the two histories.
    assert!(command(old, &["bootstrap", "--from-archive"]).1);
    send_after_takeover(old, "third");
    assert_eq!(history(old), ["first", "second", "third"]);
}

#[test]
fn a_cluster_without_disks_is_replaced_once_it_has_stopped() {
    let mut cluster = start_rivals(separate(Cluster::reserve(2)));
    cluster.nodes[0].signal(Signal::Kill);
    wait_state(&cluster.nodes[1], "ok");
    wait_until(6 * TIMEOUT, "the room is reachable", || {
        cluster.nodes[1].get_admin("/v1/rooms/r/messages").status != 503
    });
    assert_eq!(history(&cluster.nodes[1]), ["first"]);
}

#[test]
fn a_cluster_with_another_name_cannot_take_over() {
    let mut cluster = separate(Cluster::reserve(2));
    cluster.nodes[1].args.push("--cluster=staging".into());
    let cluster = start_rivals(cluster);
    assert!(!command(&cluster.nodes[1], &["bootstrap", "--from-archive"]).1);
    let output = command(&cluster.nodes[1], &["archive"]).0;
    assert!(output.contains("--cluster ringpost"), "{output}");
}

#[test]
fn a_node_with_another_partition_count_than_its_sqlite_archive_does_not_start() {
    let mut cluster = separate(Cluster::reserve(2).with_disks("auto"));
    cluster.nodes[0].args.push("--partitions=512".into());
    start_first(&mut cluster);
    cluster.nodes[0].signal(Signal::Kill);

    let output = cluster.nodes[1].command().arg("--partitions=256").output();
    let output = output.expect("the binary starts");
    let error = String::from_utf8_lossy(&output.stderr);
    let expected = "the archive has 512 partitions, but --partitions is 256";
    assert!(
        !output.status.success() && error.contains(expected),
        "{error}"
    );

    // The failed start has not stored its count in the new data directory.
    let node = &mut cluster.nodes[1];
    node.args.push("--partitions=512".into());
    node.start();
    node.wait_ready();
    assert!(command(node, &["bootstrap", "--from-archive"]).1);
    send_after_takeover(node, "second");
    assert_eq!(history(node), ["first", "second"]);
}

#[test]
fn forward_pages_advance_through_the_messages_of_an_earlier_cluster() {
    const IDS: [&str; 3] = ["a", "b", "c"];
    let mut cluster = separate(Cluster::reserve(2).with_disks("auto"));
    start_first(&mut cluster);
    for to in [json!({"room": "plain"}), json!({"user": "bob"})] {
        let batch = IDS.map(|id| json!({"from": "ann", "to": to, "id": id, "body": id}));
        cluster.nodes[0].call_admin("POST", "/v1/send", &json!(batch).to_string());
    }
    wait_archived(&cluster);
    cluster.nodes[0].signal(Signal::Kill);

    let node = &mut cluster.nodes[1];
    node.start();
    node.wait_ready();
    assert!(command(node, &["bootstrap", "--from-archive"]).1);
    send_after_takeover(node, "second");
    for stream in ["rooms/plain", "users/bob"] {
        let mut since = "0:0".to_owned();
        for id in IDS {
            let path = format!("/v1/{stream}/messages?limit=1&since={since}");
            wait_until(6 * TIMEOUT, &format!("{path} returns {id}"), || {
                let page = node.get_admin(&path).json();
                let epoch = page["epoch"].as_str().unwrap_or_default();
                since = format!("{epoch}:{}", page["offset"]);
                page["messages"][0]["id"] == id
            });
        }

        // Only the position of a message says where to continue.
        let page = |query: &str| {
            let path = format!("/v1/{stream}/messages?{query}");
            node.get_admin(&path).json()
        };
        let Position { epoch, offset } = Position::of(&page("")["messages"][1]);
        for (offset, first) in [(offset, "c"), (offset + 1000, "a")] {
            let page = page(&format!("since={epoch}:{offset}"));
            assert_eq!(page["messages"][0]["id"], first, "{stream}: {page}");
            assert_eq!(page["recovered"], false, "{stream}: {page}");
        }
    }
}

#[test]
fn a_node_with_its_own_sqlite_file_is_rejected() {
    let cluster = Cluster::reserve(2).with_seeds(1).with_disks("auto");
    let mut cluster = cluster.with(&["--archive"]);
    cluster.start_in_order(&[0, 1]);
    cluster.nodes[0].wait_ready();
    cluster.nodes[1].wait_for_log("move to PostgreSQL");
    assert!(!cluster.nodes[1].is_ready());
}

#[test]
fn a_node_with_passive_rooms_does_not_start_without_its_archive() {
    let cluster = Cluster::reserve(1).with_disks("auto");
    let flags = cluster.nodes[0].args.clone();
    let mut cluster = separate(cluster).with(&["--passivate-after=300ms"]);
    start_first(&mut cluster);
    let node = &mut cluster.nodes[0];
    wait_until(3 * TIMEOUT, "the conversation is passive", || {
        node.metric("ringpost_conversations_active") == 0
    });
    node.signal(Signal::Terminate);
    node.wait_exit(6 * TIMEOUT);

    let with_archive = std::mem::replace(&mut node.args, flags);
    let output = node.command().output().expect("the binary starts");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("start the node with --archive"), "{error}");
    node.args = with_archive;
    node.start();
    node.wait_ready();
    assert_eq!(history(node), ["first"]);
}

#[test]
fn a_node_without_the_archive_cannot_join_a_cluster_with_passive_rooms() {
    let mut cluster = Cluster::reserve(2).with_seeds(1);
    let file = cluster.directory.join("archive.db").display().to_string();
    let flags = [
        "--archive",
        "--sqlite-file",
        &file,
        "--passivate-after=300ms",
    ];
    cluster.nodes[0].args.extend(flags.map(str::to_owned));
    start_first(&mut cluster);
    wait_until(3 * TIMEOUT, "the conversation is passive", || {
        cluster.nodes[0].metric("ringpost_conversations_active") == 0
    });
    cluster.nodes[1].start();
    cluster.nodes[1].wait_for_log("start it with --archive");
    assert!(!cluster.nodes[1].is_ready());
}

#[test]
fn nothing_is_written_to_a_file_that_has_been_moved_away() {
    let mut cluster = separate(Cluster::reserve(1));
    start_first(&mut cluster);
    let node = &cluster.nodes[0];
    let [file, moved] = ["archive.db", "moved.db"].map(|name| cluster.directory.join(name));
    std::fs::rename(&file, &moved).expect("the file exists");
    node.wait_for_log("was deleted, moved or replaced");
    assert_eq!(send(node, "second"), "accepted");
    assert_eq!(node.metric("ringpost_conversations_active"), 1);

    std::fs::rename(&moved, &file).expect("the file exists");
    wait_state(node, "ok");
    wait_archived(&cluster);
    assert_eq!(history(node), ["first", "second"]);
}

#[test]
fn syncing_with_the_archive_does_not_keep_an_unused_cluster_from_joining_another() {
    let cluster = Cluster::reserve(2).with_disks("auto");
    let (seeds, flags) = (cluster.seeds(), cluster.nodes[0].args.len());
    let mut cluster = separate(cluster);
    // Only the unused cluster has an archive.
    cluster.nodes[0].args.truncate(flags);
    cluster.start_in_order(&[0, 1]);
    for node in &cluster.nodes {
        node.wait_ready();
    }
    assert_eq!(send(&cluster.nodes[0], "first"), "accepted");
    let unused = &mut cluster.nodes[1];
    wait_until(3 * TIMEOUT, "a partition has synced", || {
        unused.get_admin("/v1/rooms/r/messages").status == 200
    });
    unused.signal(Signal::Terminate);
    unused.wait_exit(6 * TIMEOUT);
    unused.seeds = seeds;
    unused.start();
    cluster.wait_agreed(6 * TIMEOUT);
}
