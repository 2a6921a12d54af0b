//! Joining with a position: the client catches up on missed messages, then receives live ones.

use std::thread;

use ringpost_testkit::client::outcome;
use ringpost_testkit::stored::RECEIPT_TIMEOUT;
use ringpost_testkit::{Client, Cluster, Position, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::{
    assert_no_message, beginning, expect_messages, join, join_request, join_since, leave, message,
    send, session_at, to_room,
};

/// Sends messages `m1`, `m2`, … to a room and returns them as a member receives them.
fn history(cluster: &Cluster, room: &str, count: usize) -> Vec<Value> {
    let mut member = session_at(cluster, cluster.owner(room), "member");
    join(&mut member, room);
    for number in 1..=count {
        send(&mut member, room, &format!("m{number}"));
    }
    (0..count).map(|_| message(&mut member)).collect()
}

#[test]
fn a_join_with_a_position_gets_all_later_messages_on_any_node() {
    let cluster = Cluster::of(3, &[]);
    for owner in 0..3 {
        let room = cluster.user_of(owner, "room");
        let messages = history(&cluster, &room, 6);
        let mut sender = session_at(&cluster, 0, "eve");
        for index in 0..3 {
            for known in [1, 4, 6] {
                let mut client = session_at(&cluster, index, "ann");
                let since = Position::of(&messages[known - 1]);
                assert_eq!(join_since(&mut client, &room, &since), (since, true));
                for expected in &messages[known..] {
                    assert_eq!(&message(&mut client), expected);
                }
                let mut transient = to_room(&room, &format!("{owner}-{index}-{known}"), &json!(1));
                transient["qos"] = json!(0);
                sender.send_json(&transient);
                assert_eq!(message(&mut client)["id"], transient["id"]);
            }
            let mut client = session_at(&cluster, index, "ann");
            let (position, recovered) = join_since(&mut client, &room, &beginning());
            // The offset need not be 0: other operations of the partition may have come first.
            assert!(recovered && json!(position.offset) != messages[0]["offset"]);
            for expected in &messages {
                assert_eq!(&message(&mut client), expected);
            }
            assert_no_message(&mut client);
        }
    }
}

#[test]
fn a_client_that_got_no_messages_resumes_from_the_position_of_its_join() {
    let cluster = Cluster::of(3, &[]);
    for owner in 0..3 {
        let room = cluster.user_of(owner, "room");
        let mut sender = session_at(&cluster, 0, "eve");
        for round in 0..2 {
            let mut client = session_at(&cluster, round, "ann");
            let since = join(&mut client, &room);
            leave(&mut client, &room);
            let ids = [1, 2, 3].map(|number| format!("{owner}-{round}-{number}"));
            send(&mut sender, &room, &ids[0]);
            send(&mut sender, &room, &ids[1]);
            drop(client);
            let mut client = session_at(&cluster, 2, "ann");
            assert!(join_since(&mut client, &room, &since).1);
            expect_messages(&mut client, &ids[..2]);
            send(&mut sender, &room, &ids[2]);
            expect_messages(&mut client, &ids[2..]);
            assert_no_message(&mut client);
        }
    }
}

#[test]
fn a_join_from_the_beginning_of_an_unused_room_is_recovered() {
    let cluster = Cluster::of(3, &[]);
    for owner in 0..3 {
        let room = cluster.user_of(owner, "room");
        for index in 0..3 {
            let mut client = session_at(&cluster, index, "ann");
            let (start, recovered) = join_since(&mut client, &room, &beginning());
            assert_eq!((start.offset, recovered), (0, true));
            leave(&mut client, &room);
            assert!(join_since(&mut client, &room, &start).1);
        }
        let mut client = session_at(&cluster, 1, "ann");
        join_since(&mut client, &room, &beginning());
        send(&mut client, &room, "first");
        expect_messages(&mut client, &["first"]);
    }
}

#[test]
fn a_join_with_an_unknown_position_gets_all_messages_and_is_not_recovered() {
    let cluster = Cluster::of(3, &[]);
    let room = cluster.user_of(1, "room");
    let messages = history(&cluster, &room, 3);
    let tip = Position::of(&messages[2]);
    for index in 0..3 {
        let unknown = Position {
            epoch: "somebody_elses-1".to_owned(),
            offset: 2,
        };
        let mut client = session_at(&cluster, index, "ann");
        assert!(!join_since(&mut client, &room, &unknown).1);
        expect_messages(&mut client, &["m1", "m2", "m3"]);
        assert_no_message(&mut client);
        let beyond = Position {
            offset: tip.offset + 1,
            ..tip.clone()
        };
        let mut client = session_at(&cluster, index, "ann");
        assert!(!join_since(&mut client, &room, &beyond).1);
    }
}

#[test]
fn a_join_with_a_position_before_dropped_messages_is_not_recovered() {
    let cluster = Cluster::of(3, &["--max-room-messages", "5"]);
    for owner in 0..3 {
        let room = cluster.user_of(owner, "room");
        let messages = history(&cluster, &room, 12);
        for index in 0..3 {
            for (known, recovered) in [(7, true), (6, false), (1, false), (12, true)] {
                let mut client = session_at(&cluster, index, "ann");
                let since = Position::of(&messages[known - 1]);
                assert_eq!(
                    join_since(&mut client, &room, &since).1,
                    recovered,
                    "m{known}"
                );
                for expected in &messages[known.max(7)..] {
                    assert_eq!(&message(&mut client), expected);
                }
                assert_no_message(&mut client);
            }
        }
    }
}

#[test]
fn a_member_catches_up_over_many_pages_while_others_send() {
    const BEFORE: usize = 120;
    const MEANWHILE: usize = 200;
    let cluster = Cluster::of(3, &["--max-room-bytes", "16777216"]);
    for owner in 0..3 {
        let room = cluster.user_of(owner, "room");
        // About 20 pages of history.
        let body = json!("x".repeat(10_000));
        let mut sender = session_at(&cluster, 0, "eve");
        let ids: Vec<_> = (0..BEFORE + MEANWHILE)
            .map(|n| format!("{owner}-{n}"))
            .collect();
        let (before, meanwhile) = ids.split_at(BEFORE);
        let await_receipts = |sender: &mut Client, ids: &[String]| {
            for id in ids {
                assert_eq!(outcome(&sender.reply_to(id, RECEIPT_TIMEOUT)), "accepted");
            }
        };
        for batch in before.chunks(40) {
            for id in batch {
                sender.send_json(&to_room(&room, id, &body));
            }
            await_receipts(&mut sender, batch);
        }
        let mut clients = [0, 1, 2].map(|index| session_at(&cluster, index, "ann"));
        thread::scope(|scope| {
            scope.spawn(|| {
                for batch in meanwhile.chunks(20) {
                    for id in batch {
                        sender.send_json(&to_room(&room, id, &body));
                    }
                    await_receipts(&mut sender, batch);
                }
            });
            for client in &mut clients {
                scope.spawn(|| {
                    let request = join_request(&room, &beginning());
                    let receipt = super::send_request(client, request);
                    assert_eq!(receipt["recovered"], true, "{receipt}");
                    let mut last = 0;
                    for message in expect_messages(client, &ids) {
                        let offset = Position::of(&message).offset;
                        assert!(offset > last, "{message}");
                        last = offset;
                    }
                    assert_no_message(client);
                });
            }
        });
    }
}

#[test]
fn a_member_that_catches_up_too_slowly_gets_an_error_for_missed_messages() {
    // More than fits in the socket buffers. Otherwise the member would catch up without reading.
    const STORED: usize = 100;
    const ALL: usize = 400;
    let body = json!("x".repeat(60_000));
    let stored = STORED.to_string();
    let flags = [
        "--max-room-messages",
        &stored,
        "--max-room-bytes",
        "16777216",
    ];
    // The slow member is not read for a while, so it would miss heartbeats.
    let flags = [&flags[..], &["--heartbeat-interval", "10m"]].concat();
    let cluster = Cluster::of(2, &flags);
    for owner in 0..2 {
        let room = cluster.user_of(owner, "room");
        let mut sender = session_at(&cluster, 0, "eve");
        let mut accepted = |number: usize| {
            let id = format!("{owner}-{number}");
            sender.send_json(&to_room(&room, &id, &body));
            assert_eq!(outcome(&sender.reply_to(&id, RECEIPT_TIMEOUT)), "accepted");
        };
        (0..STORED).for_each(&mut accepted);
        // After joining, the slow member does not read until new messages have displaced the ones
        // it still needs.
        let mut slow = session_at(&cluster, 0, "ann");
        let mut request = join_request(&room, &beginning());
        request["id"] = json!("join");
        slow.send_json(&request);
        let mut member = session_at(&cluster, 1, "bob");
        wait_until(TIMEOUT, "the slow member has joined", || {
            super::present(&mut member, &room) == ["ann"]
        });
        assert_eq!(slow.reply_to("join", TIMEOUT)["recovered"], true);
        (STORED..ALL).for_each(&mut accepted);
        let mut next = 0;
        let mut gap_reported = false;
        while next < ALL {
            let frame = slow.find(TIMEOUT, |m| m["type"] == "message" || m["type"] == "error");
            let frame = frame.expect("the remaining messages");
            if frame["type"] == "error" {
                assert_eq!(frame["room"], room.as_str(), "{frame}");
                gap_reported = true;
                continue;
            }
            let id = frame["id"].as_str().expect("an ID");
            let number: usize = id
                .rsplit('-')
                .next()
                .and_then(|n| n.parse().ok())
                .expect("an ID ends with a number");
            assert!(
                number == next || gap_reported && number > next,
                "{number} instead of {next}"
            );
            gap_reported &= number == next;
            next = number + 1;
        }
    }
}

/// Reads a page of a room's history. Returns its message IDs, and whether there are more.
fn page(client: &mut Client, room: &str, page: &Value) -> (Vec<String>, bool) {
    let mut request = json!({"type": "history", "id": "h", "stream": format!("room:{room}")});
    let page = page.as_object().expect("an object").clone();
    request.as_object_mut().expect("an object").extend(page);
    let mut reply = Value::Null;
    wait_until(TIMEOUT, "the owner returns the history", || {
        client.send_json(&request);
        reply = client.reply_to("h", TIMEOUT);
        // The request may fail if the owner changes meanwhile.
        reply["error"]["retry"] != true
    });
    assert_eq!(reply["type"], "history", "{reply}");
    let messages = reply["messages"].as_array().expect("a list");
    let ids = messages
        .iter()
        .map(|message| message["id"].as_str().expect("an ID").to_owned());
    (ids.collect(), reply["more"] == true)
}

#[test]
fn history_can_be_paged_on_any_node_and_after_a_crash() {
    let mut cluster = Cluster::of(3, &[]);
    let room = cluster.user_of(1, "room");
    let messages = history(&cluster, &room, 7);
    let at = |number: usize| json!({"epoch": messages[number - 1]["epoch"], "offset": messages[number - 1]["offset"]});
    let ids = |numbers: std::ops::RangeInclusive<usize>| {
        numbers
            .map(|number| format!("m{number}"))
            .collect::<Vec<_>>()
    };
    let read_all = |cluster: &Cluster, index: usize| {
        let mut reader = session_at(cluster, index, "reader");
        let mut read = |query: &Value| page(&mut reader, &room, query);
        assert_eq!(read(&json!({})), (ids(1..=7), false));
        assert_eq!(read(&json!({"limit": 3})), (ids(5..=7), true));
        assert_eq!(
            read(&json!({"limit": 3, "before": at(5)})),
            (ids(2..=4), true)
        );
        assert_eq!(
            read(&json!({"limit": 3, "before": at(2)})),
            (ids(1..=1), false)
        );
        assert_eq!(read(&json!({"limit": 0})), (Vec::new(), true));
        assert_eq!(
            read(&json!({"limit": 2, "since": at(3)})),
            (ids(4..=5), true)
        );
        assert_eq!(read(&json!({"since": at(7)})), (Vec::new(), false));
        // For an unknown position, the page contains the latest messages.
        let unknown = json!({"epoch": "gone", "offset": 3});
        assert_eq!(
            read(&json!({"limit": 1, "before": unknown})),
            (ids(7..=7), true)
        );
    };
    (0..3).for_each(|index| read_all(&cluster, index));
    cluster.nodes[1].signal(Signal::Kill);
    cluster.wait_settled(3 * TIMEOUT);
    read_all(&cluster, 0);
    let url = format!(
        "/v1/rooms/{room}/messages?limit=2&before={}:{}",
        messages[2]["epoch"].as_str().expect("text"),
        messages[2]["offset"]
    );
    let reply = cluster.nodes[2].get_admin(&url).json();
    let found = reply["messages"].as_array().expect("a list").iter();
    let found: Vec<_> = found.map(|message| message["id"].clone()).collect();
    assert_eq!(
        (found, &reply["more"]),
        (vec![json!("m1"), json!("m2")], &json!(false))
    );
}
