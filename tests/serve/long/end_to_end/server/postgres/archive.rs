//! Archive rows, and history that continues from memory into the archive.

use std::ops::Range;

use ringpost_testkit::client::outcome;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::node::run;
use ringpost_testkit::postgres::{Postgres, wait_archive_state, wait_archived, with_archive};
use ringpost_testkit::{Client, Cluster, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::{connect, remove, try_remove};
use crate::chat::conversations::around::{
    around, assert_all_pages, assert_large_messages_are_passed, outline,
};

/// Starts a cluster with an archive, whose rooms keep only five messages in memory.
pub(super) fn small_cluster(count: usize, flags: &[&str]) -> Option<(Cluster, Postgres)> {
    let limits = ["--max-room-messages=5", "--max-conversation-messages=5"];
    with_archive(Cluster::reserve(count).with(&limits).with(flags))
}

pub(super) fn post(cluster: &Cluster, numbers: Range<u64>) {
    cluster.nodes[0].post_numbered(&json!({"room": "r"}), numbers);
}

/// Requests one page of history, optionally ending before a given message.
fn page(client: &mut Client, limit: usize, before: Option<&Value>) -> Value {
    let mut request = json!({"type": "history", "id": "h", "stream": "room:r", "limit": limit});
    if let Some(message) = before {
        request["before"] = json!({"epoch": message["epoch"], "offset": message["offset"]});
    }
    client.request(&request)
}

/// Pages through the whole history and returns its messages, oldest first.
#[track_caller]
fn history(client: &mut Client, limit: usize) -> Vec<Value> {
    let mut all = Vec::new();
    loop {
        let page = page(client, limit, all.first());
        let messages = page["messages"]
            .as_array()
            .unwrap_or_else(|| panic!("{page}"));
        assert!(page["recovered"] != false && all.len() < 1000, "{page}");
        all.splice(..0, messages.clone());
        if page["more"] == false {
            return all;
        }
    }
}

fn bodies(messages: &[Value]) -> Value {
    messages
        .iter()
        .map(|message| message["body"].clone())
        .collect()
}

pub(super) fn change(client: &mut Client, kind: &str, id: &str, target: &str) -> String {
    let mut request = json!({"type": kind, "id": id, "to": {"room": "r"}, "target": target});
    if kind == "edit" {
        request["body"] = id.into();
    }
    outcome(&client.request(&request))
}

#[test]
fn pages_contain_each_message_once_even_while_the_archive_lags() {
    let Some((cluster, database)) = small_cluster(2, &[]) else {
        return;
    };
    post(&cluster, 0..20);
    wait_archived(&cluster);
    let mut sql = database.session();
    sql.run("BEGIN; LOCK ringpost_messages IN SHARE MODE");
    post(&cluster, 20..40);
    for node in 0..2 {
        let mut client = connect(&cluster, &cluster.user_of(node, "u"));
        for limit in [1, 5, 7, 100] {
            assert_eq!(
                bodies(&history(&mut client, limit)),
                (0..40).collect::<Value>(),
                "{limit}"
            );
        }
    }
    assert_eq!(
        sql.run("SELECT count(*) FROM ringpost_messages; COMMIT"),
        ["20"]
    );
    sql.wait_for(
        "SELECT stream, sender, count(*) FROM ringpost_messages GROUP BY 1, 2",
        &["room:r|ann|40"],
    );
    let page = cluster.nodes[1].call_admin("GET", "/v1/rooms/r/messages", "");
    assert_eq!(page["messages"][0]["body"], 0);
}

#[test]
fn page_around_a_message_spans_the_archive_the_feed_and_memory() {
    let Some((cluster, database)) = small_cluster(2, &[]) else {
        return;
    };
    post(&cluster, 0..8);
    wait_archived(&cluster);
    let mut sql = database.session();
    sql.run("BEGIN; LOCK ringpost_messages IN SHARE MODE");
    post(&cluster, 8..18);
    for node in 0..2 {
        assert_all_pages(&mut connect(&cluster, &cluster.user_of(node, "u")), 18);
    }
    let mut ann = connect(&cluster, "ann");
    assert_eq!(change(&mut ann, "delete", "d", "1"), "accepted");
    assert_eq!(around(&mut ann, 1, 1)["messages"][0]["state"], "deleted");
    sql.run("COMMIT");
    wait_archived(&cluster);
    // The locks keep the rows from being deleted, but readers must no longer see them.
    sql.run("BEGIN; SELECT FROM ringpost_messages FOR UPDATE");
    cluster.nodes[0].call_admin("DELETE", "/v1/users/ann/sent", "");
    assert_eq!(outcome(&around(&mut ann, 2, 5)), "not_found");
}

#[test]
fn large_rows_neither_displace_the_target_message_nor_block_paging() {
    let Some((cluster, _database)) = small_cluster(1, &[]) else {
        return;
    };
    let mut bob = connect(&cluster, "bob");
    assert_large_messages_are_passed(&cluster, &mut bob, || wait_archived(&cluster));
}

#[test]
fn history_and_positions_survive_restarting_a_diskless_cluster() {
    let Some((mut cluster, _database)) = small_cluster(1, &[]) else {
        return;
    };
    post(&cluster, 0..20);
    let old = history(&mut connect(&cluster, "bob"), 100);
    cluster.nodes[0].signal(Signal::Terminate);
    cluster.nodes[0].wait_exit(6 * TIMEOUT);
    cluster.nodes[0].start();
    wait_archive_state(&cluster, "ok");
    post(&cluster, 20..40);
    let mut bob = connect(&cluster, "bob");
    assert_eq!(bodies(&history(&mut bob, 3)), (0..40).collect::<Value>());
    assert_eq!(
        page(&mut bob, 2, Some(&old[18]))["messages"],
        json!(old[16..18])
    );
    // Centrifugo clients only know a message's offset and the latest epoch.
    let mixed = json!({"epoch": page(&mut bob, 1, None)["epoch"], "offset": old[5]["offset"]});
    assert_eq!(page(&mut bob, 9, Some(&mixed))["messages"], json!(old[..5]));
}

#[test]
fn history_after_a_restore_includes_messages_newer_than_the_backup() {
    let Some((mut cluster, _database)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    let file = cluster.directory.join("backup").display().to_string();
    let url = format!("http://{}", cluster.nodes[0].admin);
    post(&cluster, 0..5);
    assert!(run(&["backup", "--node", &url, "--to", &file]).1);
    post(&cluster, 5..7);
    assert_eq!(
        change(&mut connect(&cluster, "ann"), "delete", "d", "3"),
        "accepted"
    );
    wait_archived(&cluster);
    cluster.nodes[0].signal(Signal::Kill);
    cluster.nodes[0].start();
    cluster.wait_settled(6 * TIMEOUT);
    wait_archive_state(&cluster, "ok");
    assert!(run(&["restore", "--node", &url, "--from", &file]).1);
    post(&cluster, 7..8);
    assert_eq!(
        bodies(&history(&mut connect(&cluster, "bob"), 2)),
        json!([0, 1, 2, null, 4, 5, 6, 7])
    );
}

#[test]
fn edits_and_deletes_reach_rows_and_readers() {
    let Some((cluster, database)) = small_cluster(2, &[]) else {
        return;
    };
    post(&cluster, 0..9);
    wait_archived(&cluster);
    let [mut ann, mut bob] = ["ann", "bob"].map(|user| connect(&cluster, user));
    bob.request(&json!({"type": "join", "id": "j", "room": "r"}));
    for (kind, id, target) in [
        ("edit", "old", "0"),
        ("delete", "d", "1"),
        ("edit", "new", "8"),
    ] {
        assert_eq!(change(&mut ann, kind, id, target), "accepted");
        assert_eq!(bob.expect("changed")["message"]["id"], target);
    }
    assert_eq!(change(&mut ann, "delete", "d", "1"), "accepted", "a retry");
    assert_eq!(change(&mut ann, "edit", "again", "1"), "not_found");
    assert_eq!(change(&mut bob, "delete", "foreign", "2"), "not_found");
    assert_eq!(
        bodies(&history(&mut bob, 4)),
        json!(["old", null, 2, 3, 4, 5, 6, 7, "new"])
    );
    database.session().wait_for(
        "SELECT id, state, body FROM ringpost_messages WHERE state IS NOT NULL ORDER BY id",
        &[r#"0|edited|"old""#, "1|deleted|null", r#"8|edited|"new""#],
    );
}

#[test]
fn permissions_and_hidden_history_apply_to_the_archive() {
    let cluster =
        Cluster::reserve(1).with(&["--max-conversation-messages=5", "--max-room-messages=5"]);
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster.with(&["--jwt-keys", keys.name()]);
    let Some((cluster, _database)) = with_archive(cluster) else {
        return;
    };
    cluster.nodes[0].post_numbered(&json!({"room": "secret"}), 0..10);
    post(&cluster, 0..10);
    cluster.nodes[0].call_admin("PUT", "/v1/rooms/r/members/bob", r#"{"history":false}"#);
    post(&cluster, 10..20);
    wait_archived(&cluster);
    let token = issuer.sign(&json!({"sub": "bob", "exp": now() + 600}));
    let mut bob = Client::welcomed(&format!("{}&token={token}", cluster.nodes[0].url("bob"))).0;
    assert_eq!(bodies(&history(&mut bob, 3)), (10..20).collect::<Value>());
    assert_eq!(outcome(&around(&mut bob, 9, 5)), "not_found");
    assert_eq!(
        outline(&around(&mut bob, 10, 5)),
        (vec![10, 11, 12], false, true)
    );
    let rejection = bob.request(&json!({"type": "history", "id": "s", "stream": "room:secret"}));
    assert!(rejection.to_string().contains("not_allowed"), "{rejection}");
}

#[test]
fn erasing_a_user_or_room_succeeds_only_after_a_database_outage_and_deletes_rows() {
    let Some((cluster, database)) = small_cluster(2, &[]) else {
        return;
    };
    let node = &cluster.nodes[0];
    post(&cluster, 0..2500);
    for to in [
        json!({"user": "ann"}),
        json!({"room": "gone"}),
        json!({"room": "r"}),
    ] {
        let message = |n: u8| json!({"from": "bob", "to": to, "id": n.to_string(), "body": n});
        node.call_admin(
            "POST",
            "/v1/send",
            &(0..8).map(message).collect::<Value>().to_string(),
        );
    }
    wait_archived(&cluster);
    database.crash();
    node.post_numbered(&json!({"room": "late"}), 0..10);
    assert!(!try_remove(node, "/v1/rooms/gone"));
    database.start();
    remove(node, "/v1/users/ann");
    remove(node, "/v1/rooms/gone");
    node.post_numbered(&json!({"room": "gone"}), 0..1);
    let counts = "SELECT stream, sender, count(*) FROM ringpost_messages GROUP BY 1, 2 ORDER BY 1";
    wait_archived(&cluster);
    database
        .session()
        .wait_for(counts, &["room:gone|ann|1", "room:r|bob|8"]);
}

#[test]
fn database_outage_only_makes_old_history_unavailable() {
    let Some((cluster, database)) = small_cluster(1, &[]) else {
        return;
    };
    post(&cluster, 0..10);
    wait_archived(&cluster);
    database.crash();
    post(&cluster, 10..20);
    let node = &cluster.nodes[0];
    let mut ann = connect(&cluster, "ann");
    let recent = page(&mut ann, 5, None);
    assert_eq!(
        (&recent["messages"][0]["body"], &recent["more"]),
        (&json!(15), &json!(true))
    );
    let rejection = page(&mut ann, 50, Some(&recent["messages"][0]));
    assert!(rejection.to_string().contains("unreachable"), "{rejection}");
    assert_eq!(node.get_admin("/v1/rooms/r/messages").status, 503);
    assert_eq!(change(&mut ann, "delete", "d", "0"), "unreachable");
    assert_eq!(
        change(&mut ann, "edit", "e", "10"),
        "accepted",
        "the message is still in the feed"
    );
    node.wait_for_log("the database cannot be used for the archive");
    assert!(node.metric("ringpost_archive_reads_failed_total") >= 3);
    database.start();
    database.session().wait_for(
        "SELECT count(*), count(state) FROM ringpost_messages",
        &["20|1"],
    );
    assert_eq!(change(&mut ann, "delete", "d", "0"), "accepted");
}

#[test]
fn arbitrary_bodies_and_ids_round_trip() {
    let Some((cluster, _database)) = small_cluster(1, &[]) else {
        return;
    };
    let mut ann = connect(&cluster, "ann");
    let deep = "[".repeat(120) + &"]".repeat(120);
    let texts = [r#""\u0000 \ud800 é'""#, r#"{"a":1e999, "a":1.0}"#, &deep];
    for (id, body) in [r"\u0000", r"\u00010", "'"].into_iter().zip(texts) {
        ann.send_text(&format!(
            r#"{{"type":"send","to":{{"room":"r"}},"id":"{id}","body":{body}}}"#
        ));
        assert_eq!(ann.expect("receipt")["status"], "accepted");
    }
    post(&cluster, 0..10);
    wait_archived(&cluster);
    let page = cluster.nodes[0].get_admin("/v1/rooms/r/messages").text();
    for text in texts
        .into_iter()
        .chain([r#""id":"\u0000""#, r#""id":"\u00010""#])
    {
        assert!(page.contains(text), "{text:.40}");
    }
}

#[test]
fn id_reused_after_the_dedupe_window_adds_a_row_and_a_delete_covers_both() {
    let Some((cluster, database)) =
        small_cluster(1, &["--dedupe-window=4s", "--request-timeout=2s"])
    else {
        return;
    };
    let mut ann = connect(&cluster, "ann");
    let mut sql = database.session();
    post(&cluster, 0..10);
    let again = json!({"type": "send", "id": "0", "to": {"room": "r"}, "body": 99});
    wait_until(3 * TIMEOUT, "the ID leaves the dedupe window", || {
        ann.request(&again)["duplicate"] != true
    });
    let rows = "SELECT body FROM ringpost_messages WHERE id = '0' ORDER BY version";
    sql.wait_for(rows, &["0", "99"]);
    assert_eq!(change(&mut ann, "delete", "d", "0"), "accepted");
    sql.wait_for(rows, &["null", "null"]);
}

#[test]
fn a_rejected_row_waits_and_blocks_only_its_stream() {
    let Some((cluster, database)) = small_cluster(1, &[]) else {
        return;
    };
    let node = &cluster.nodes[0];
    let mut sql = database.session();
    sql.run(
        "ALTER TABLE ringpost_messages ADD CONSTRAINT own CHECK (id <> '3');
         CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
         CREATE TRIGGER fail BEFORE INSERT ON ringpost_messages EXECUTE FUNCTION fail()",
    );
    post(&cluster, 0..6);
    node.post_numbered(&json!({"user": "bob"}), 0..6);
    node.wait_for_log("disk_full");
    sql.run("DROP TRIGGER fail ON ringpost_messages");
    let ids = "SELECT stream, string_agg(id, '' ORDER BY id) FROM ringpost_messages
               WHERE stream <> 'room:other' GROUP BY 1 ORDER BY 1";
    sql.wait_for(ids, &["inbox:bob|012", "room:r|012"]);

    // Each row is rejected more often than a webhook's event would be, while others are accepted.
    let errors = || node.metric("ringpost_postgres_errors_total");
    let before = errors();
    let mut sent = 0;
    wait_until(6 * TIMEOUT, "the rows are rejected repeatedly", || {
        node.post_numbered(&json!({"room": "other"}), 10 + sent..11 + sent);
        sent += 1;
        errors() > before + 24
    });
    let others = "SELECT count(*) FROM ringpost_messages WHERE stream = 'room:other'";
    sql.wait_for(others, &[&sent.to_string()]);
    sql.run("ALTER TABLE ringpost_messages DROP CONSTRAINT own");
    sql.wait_for(ids, &["inbox:bob|012345", "room:r|012345"]);
    assert_eq!(sql.run("SELECT count(*) FROM ringpost_gaps"), ["0"]);
}

#[test]
fn archiving_a_message_reads_no_tombstones_of_other_users() {
    let Some((cluster, database)) = small_cluster(1, &[]) else {
        return;
    };
    post(&cluster, 0..1);
    wait_archived(&cluster);
    let mut sql = database.session();
    // With these statistics, the planner would rather search by stream alone.
    sql.run(
        "INSERT INTO ringpost_removals
         SELECT '', 'user-' || n, 1, now() FROM generate_series(1, 80) n
         UNION ALL SELECT 'room:' || n, '', 1, now() FROM generate_series(1, 800) n",
    );
    sql.run("ANALYZE ringpost_removals");
    sql.run("BEGIN; SET LOCAL enable_seqscan = off");
    sql.run(
        "SELECT ringpost_write_messages(array_agg(ROW(
            stream, sender, id, body, state, 0, epoch, \"offset\", version, revision, meta, number,
            is_caught_up, is_from_backend, key, reactions, reactors)::ringpost_message_write), 1)
         FROM ringpost_messages",
    );
    let reads = sql.run(
        "SELECT idx_scan > 0, idx_tup_fetch + seq_tup_read FROM pg_stat_xact_user_tables
         WHERE relname = 'ringpost_removals'",
    );
    assert_eq!(reads, ["t|0"]);

    let plan = sql.run("EXPLAIN SELECT * FROM ringpost_removed_through('room:1', 'ann')");
    let is_inlined = !plan.iter().any(|line| line.contains("Function Scan"));
    assert!(is_inlined, "{plan:#?}");
}
