//! Guards what messages, pages and backups cost the database. The bounds hold however slow the
//! machine is.

// Clippy allows `unwrap` in test functions, but not in their helpers.
#![allow(clippy::unwrap_used)]

use std::fmt::Write as _;
use std::process::Command;
use std::time::Duration;

use ringpost_testkit::backend::{add_members, message, send};
use ringpost_testkit::client::Client;
use ringpost_testkit::issuer::{now, sign_with_secret};
use ringpost_testkit::node::built_binary;
use ringpost_testkit::postgres::{Postgres, wait_archived, with_archive};
use ringpost_testkit::workload::Readers;
use ringpost_testkit::{Cluster, Node, TIMEOUT, scaled, wait_until};
use serde_json::json;

fn log_statements(database: &Postgres) {
    let mut sql = database.session();
    sql.run("ALTER SYSTEM SET log_statement = 'all'");
    sql.run("SELECT pg_reload_conf()");
}

/// Returns how many queries have read messages for a page, a load or a backup.
fn message_reads(database: &Postgres) -> usize {
    database.log().matches("AS last_epoch").count()
}

/// Runs a command, and returns its standard output and its standard error.
fn ringpost(node: &Node, args: &[&str]) -> [String; 2] {
    let mut command = Command::new(built_binary());
    let command = command
        .args(args)
        .arg(format!("--node=http://{}", node.admin));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap())
}

#[test]
fn a_message_that_20_members_read_takes_one_statement_and_one_event() {
    const MESSAGES: usize = 20;
    let Some((cluster, database)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    let mut readers = Readers::connect(&cluster, 1, 20, Node::url);
    wait_archived(&cluster);
    log_statements(&database);
    let events = || cluster.nodes[0].metric("ringpost_archive_written_total");
    let before = events();
    readers.chat(MESSAGES, Duration::from_millis(100));
    wait_archived(&cluster);

    // Read positions add an event every 45 s.
    let allowed = 1..=MESSAGES + 3;
    let statements = database.log().matches("SELECT ringpost_write(").count();
    assert!(allowed.contains(&statements), "{statements} statements");
    let events = usize::try_from(events() - before).unwrap();
    assert!(allowed.contains(&events), "{events} events");
}

#[test]
fn a_short_chat_is_read_from_the_database_only_once() {
    let Some((cluster, database)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    log_statements(&database);
    let node = &cluster.nodes[0];
    add_members(node, "r", &["ann".into()]);
    for count in 1..=10 {
        send(node, &[message("ann", "r", &count.to_string(), "hello")]);
        let page = node.call_admin("GET", "/v1/rooms/r/messages?limit=50", "");
        assert_eq!(page["messages"].as_array().unwrap().len(), count);
        assert_ne!(page["more"], true);
    }
    assert_eq!(message_reads(&database), 1);
}

#[test]
fn catching_up_loads_many_passive_rooms_at_once_and_is_not_rate_limited() {
    const ROOMS: usize = 80;
    const SECRET: &str = "a secret of at least thirty-two bytes";
    let cluster = Cluster::reserve(1);
    let secret = cluster.directory.join("secret").display().to_string();
    std::fs::write(&secret, SECRET).unwrap();
    let flags = ["--jwt-secret-file", &secret, "--passivate-after=300ms"];
    let cluster = cluster.with(&["--message-rate=1", "--message-burst=40"]);
    let Some((cluster, database)) = with_archive(cluster.with(&flags)) else {
        return;
    };
    let node = &cluster.nodes[0];
    let mut requests = Vec::new();
    for number in 0..ROOMS {
        let room = format!("r{number}");
        let member = if number == 0 { "bob" } else { "ann" };
        add_members(node, &room, &[member.into()]);
        let rooms = format!("/v1/rooms/{room}/messages");
        let since = node.call_admin("GET", &rooms, "")["top"].take();
        send(node, &[message("shop", &room, "missed", "hello")]);
        let request = json!({"type": "history", "id": room, "stream": format!("room:{room}"),
            "since": since, "changes": true});
        requests.push(request.to_string());
    }
    wait_until(scaled(TIMEOUT), "all rooms are passive", || {
        node.metric("ringpost_conversations_active") == 0
    });
    let token = sign_with_secret(SECRET, &json!({"sub": "ann", "exp": now() + 3600}));
    let (mut ann, _) = Client::welcomed(&format!("ws://{}/ws?token={token}", node.listen));
    log_statements(&database);

    ann.send_texts(&requests);
    let mut answered = 0;
    while answered < ROOMS {
        let reply = ann.find(scaled(TIMEOUT), |it| it["id"].is_string());
        match reply.unwrap() {
            // On a slow machine, an activation can time out.
            reply if reply["error"]["code"] == "unreachable" => {
                let number: usize = reply["id"].as_str().unwrap()[1..].parse().unwrap();
                ann.send_text(&requests[number]);
                continue;
            }
            reply if reply["id"] == "r0" => assert_eq!(reply["error"]["code"], "not_allowed"),
            reply => assert_eq!(reply["messages"][0]["id"], "missed", "{reply}"),
        }
        answered += 1;
    }
    // Loading a room by itself takes two.
    let reads = message_reads(&database);
    assert!((1..ROOMS).contains(&reads), "{reads}");
}

#[test]
fn a_backup_and_an_export_read_many_conversations_at_once() {
    const ROOMS: usize = 300;
    let Some((cluster, database)) = with_archive(Cluster::reserve(2)) else {
        return;
    };
    let node = &cluster.nodes[0];
    let mut lines = String::new();
    for number in 0..ROOMS {
        let room = format!("r{number}");
        let member = json!({"type": "member", "room": room, "user": "ann"});
        writeln!(lines, "{member}").unwrap();
        // One conversation takes several parts, and the backup several pages.
        for id in 0..if number == 150 { 600 } else { 2 } {
            let message = json!({"type": "message", "room": room, "from": "bot",
                "id": id.to_string(), "ts": 1_550_000_000_000_u64 + id, "body": "x".repeat(1500)});
            writeln!(lines, "{message}").unwrap();
        }
    }
    let file = cluster.directory.join("lines").display().to_string();
    std::fs::write(&file, &lines).unwrap();
    ringpost(node, &["import", &file]);
    log_statements(&database);

    let backup = cluster.directory.join("backup").display().to_string();
    for command in [&["backup", "--to", &backup][..], &["export"]] {
        let before = message_reads(&database);
        let [_, progress] = ringpost(node, command);
        // Reading a conversation by itself takes three.
        let reads = message_reads(&database) - before;
        assert!((1..ROOMS / 2).contains(&reads), "{command:?}: {reads}");
        let (first, last) = (
            progress.lines().next().unwrap(),
            progress.lines().last().unwrap(),
        );
        assert!(first.contains('%') && !first.contains("100%"), "{progress}");
        assert!(
            last.contains("1198 messages, 300 memberships"),
            "{progress}"
        );
    }
}
