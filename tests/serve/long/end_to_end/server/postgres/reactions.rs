//! Reactions and mentions in archived messages.

use ringpost_testkit::client::outcome;
use ringpost_testkit::postgres::wait_archived;
use ringpost_testkit::{Client, Cluster, TIMEOUT};
use serde_json::{Value, json};

use super::archive::{change, post, small_cluster};
use super::connect;
use super::partitions::partition;
use crate::chat::conversations::around::around;

const FIRST: &str = "SELECT body, reactions FROM ringpost_messages WHERE id = '0'";

/// Builds a reaction to one of `ann`'s messages.
fn reaction(target: u64, name: &str, is_on: bool) -> Value {
    json!({"type": "react", "id": format!("{target}{name}{is_on}"), "to": {"room": "r"},
        "author": "ann", "target": target.to_string(), "name": name, "on": is_on})
}

fn react_as(cluster: &Cluster, user: &str, target: u64, name: &str) {
    let mut request = reaction(target, name, true);
    request["from"] = user.into();
    let receipt = cluster.nodes[0].call_admin("POST", "/v1/send", &request.to_string());
    assert_eq!(outcome(&receipt), "accepted");
}

fn fetch_message(client: &mut Client, id: u64) -> Value {
    around(client, id, 1)["messages"][0].take()
}

#[test]
fn archived_pages_include_reactions_and_mentions() {
    let Some((cluster, database)) = small_cluster(1, &[]) else {
        return;
    };
    let message = json!({"from": "ann", "to": {"room": "r"}, "id": "0", "body": 0, "mentions": ["bob", "cy"], "silent": true});
    cluster.nodes[0].call_admin("POST", "/v1/send", &message.to_string());
    for number in 0..25 {
        react_as(&cluster, &format!("u{number}"), 0, "👍");
    }
    let mut reader = connect(&cluster, "u23");
    let in_memory = fetch_message(&mut reader, 0);
    post(&cluster, 1..9);
    wait_archived(&cluster);
    let archived = fetch_message(&mut reader, 0);
    assert_eq!(archived, in_memory);
    let thumbs = &archived["reactions"]["👍"];
    assert_eq!(
        json!([
            archived["mentions"],
            archived["silent"],
            thumbs["count"],
            thumbs["users"][20]
        ]),
        json!([["bob", "cy"], true, 25, "u23"])
    );
    let mut sql = database.session();
    let users = "SELECT json_array_length(reactions::json #> '{👍,users}') FROM ringpost_messages WHERE reactions IS NOT NULL";
    assert_eq!(sql.run(users), ["25"]);

    // A corrupt column neither hides the message nor blocks a removal.
    sql.run("UPDATE ringpost_messages SET reactions = '{' WHERE id = '0'");
    let broken = fetch_message(&mut reader, 0);
    assert_eq!(
        json!([broken["body"], broken["reactions"]]),
        json!([0, null])
    );
    cluster.nodes[0].call_admin("DELETE", "/v1/users/u1/sent", "");
    sql.wait_for(FIRST, &["0|"]);
}

#[test]
fn archived_messages_accept_reactions_and_keep_them_until_deleted() {
    let Some((cluster, database)) = small_cluster(2, &[]) else {
        return;
    };
    post(&cluster, 0..9);
    wait_archived(&cluster);
    let [mut ann, mut bob, mut cy] = ["ann", "bob", "cy"].map(|user| connect(&cluster, user));
    ann.request(&json!({"type": "join", "id": "j", "room": "r"}));
    bob.send_json(&reaction(0, "a", true));
    cy.send_json(&reaction(0, "a", true));
    for (count, client) in [(1, &mut bob), (2, &mut cy)] {
        assert_eq!(outcome(&client.reply_to("0atrue", TIMEOUT)), "accepted");
        let event = ann.expect("reacted");
        assert_eq!(
            json!([
                event["author"],
                event["target"],
                event["name"],
                event["on"],
                event["count"]
            ]),
            json!(["ann", "0", "a", true, count])
        );
    }
    assert_eq!(outcome(&bob.request(&reaction(0, "a", false))), "accepted");
    assert_eq!(ann.expect("reacted")["on"], false);
    let mut sql = database.session();
    let cy_only = r#"{"a":{"count":1,"users":["cy"]}}"#;
    sql.wait_for(FIRST, &[&format!("0|{cy_only}")]);

    assert_eq!(change(&mut ann, "edit", "new", "0"), "accepted");
    assert_eq!(
        ann.expect("changed")["message"]["reactions"].to_string(),
        cy_only
    );
    sql.wait_for(FIRST, &[&format!(r#""new"|{cy_only}"#)]);
    assert_eq!(change(&mut ann, "delete", "d", "0"), "accepted");
    sql.wait_for(FIRST, &["null|"]);
    assert_eq!(outcome(&bob.request(&reaction(0, "b", true))), "not_found");
    assert_eq!(
        sql.run("SELECT count(reactors) FROM ringpost_messages"),
        ["0"]
    );
}

#[test]
fn erasing_a_user_removes_their_reactions_from_a_partitioned_table() {
    const ALL: &str =
        "SELECT id, reactions FROM ringpost_messages WHERE reactors IS NOT NULL ORDER BY id";
    const REMAINING: &str =
        r#"0|{"z":{"count":2,"users":["dan","cy"]},"a\"":{"count":1,"users":["cy"]}}"#;
    let Some((cluster, database)) = small_cluster(1, &[]) else {
        return;
    };
    post(&cluster, 0..9);
    wait_archived(&cluster);
    let mut sql = database.session();
    partition(&cluster, &mut sql);
    for (user, target, name) in [
        ("dan", 0, "z"),
        ("bob", 0, "z"),
        ("cy", 0, "z"),
        ("bob", 0, "m"),
        ("cy", 0, "a\""),
        ("bob", 1, "a"),
    ] {
        react_as(&cluster, user, target, name);
    }
    wait_archived(&cluster);
    assert_eq!(sql.run(ALL).len(), 2);
    // Add more rows than a single statement updates.
    sql.run(
        "INSERT INTO ringpost_messages (stream, sender, id, body, ts, epoch, \"offset\", version, revision, key, first_version, reactions, reactors)
         SELECT 'room:copies', sender, id, body, ts, epoch, n, version, revision, md5(n::text)::uuid, first_version, reactions, reactors
         FROM ringpost_messages, generate_series(1, 250) n WHERE id = '1'",
    );
    // Save the rows that a lagging node would write later.
    sql.run(
        "CREATE TABLE late AS SELECT ROW(
            stream, sender, id, body, state, 0, epoch, \"offset\", version, revision, meta, number,
            is_caught_up, is_from_backend, key, reactions, reactors)::ringpost_message_write AS message
         FROM ringpost_messages WHERE stream = 'room:r'",
    );
    cluster.nodes[0].call_admin("DELETE", "/v1/users/bob", "");
    let mut cy = connect(&cluster, "cy");
    assert_eq!(
        fetch_message(&mut cy, 0)["reactions"]["z"]["users"],
        json!(["dan", "cy"])
    );
    sql.wait_for(
        "SELECT bool_and(done_at IS NOT NULL) FROM ringpost_removals",
        &["t"],
    );
    sql.wait_for(ALL, &[REMAINING]);
    sql.run("SELECT ringpost_write_messages(array_agg(message), 1) FROM late");
    assert_eq!(sql.run(ALL), [REMAINING]);

    // The erasure only covers earlier reactions.
    let mut again = reaction(1, "b", true);
    again["id"] = "again".into();
    assert_eq!(
        outcome(&connect(&cluster, "bob").request(&again)),
        "accepted"
    );
    sql.wait_for(ALL, &[REMAINING, r#"1|{"b":{"count":1,"users":["bob"]}}"#]);
}

#[test]
fn one_users_lookup_backlog_is_not_mistaken_for_overload() {
    let Some((cluster, _database)) = small_cluster(1, &["--overload-delay", "100ms"]) else {
        return;
    };
    let mut mallory = connect(&cluster, "mallory");
    let mut alice = connect(&cluster, "alice");
    // Each reaction waits for an archive lookup and a retry, and later messages queue behind it.
    let to = json!({"room": "own"});
    let mut rounds = (0..).map(|round| {
        let react = json!({"type": "react", "id": "r", "to": to, "target": "none", "name": "x"});
        let send = json!({"type": "send", "id": round.to_string(), "to": to, "body": 1});
        [react.to_string(), send.to_string()]
    });
    mallory.send_texts(&rounds.by_ref().take(400).flatten().collect::<Vec<_>>());
    // Keep Mallory's backlog growing, so that hers are the only receipts that the node measures.
    for round in rounds.take(60) {
        mallory.send_texts(&[round.clone(), round].concat());
        let receipt = mallory.find(TIMEOUT, |receipt| receipt["id"] != "r");
        assert_eq!(outcome(&receipt.expect("a receipt")), "accepted");
    }
    let send = json!({"type": "send", "id": "m", "to": {"room": "team"}, "body": "hello"});
    assert_eq!(outcome(&alice.request(&send)), "accepted");
    assert_eq!(cluster.nodes[0].metric("ringpost_requests_shed_total"), 0);
}
