//! Joining one or many rooms, and the per-session room limit.

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Cluster, Position, TIMEOUT};
use serde_json::{Value, json};

use super::{
    assert_no_message, beginning, expect_messages, join, leave, message, present, send,
    send_request, session_at, to_room,
};

#[track_caller]
fn join_many(client: &mut Client, rooms: &[Value]) -> Value {
    send_request(client, json!({"type":"join","rooms":rooms}))
}

fn named(names: &[&str]) -> Vec<Value> {
    names.iter().map(|name| json!({"room":name})).collect()
}

#[test]
fn transient_messages_arrive_immediately_after_a_multi_room_join() {
    let cluster = Cluster::of(3, &[]);
    let mut sender = session_at(&cluster, 0, "eve");
    for round in 0..6 {
        let rooms: Vec<_> = (0..4).map(|room| format!("r{round}-{room}")).collect();
        let names: Vec<_> = rooms.iter().map(String::as_str).collect();
        let mut member = session_at(&cluster, round % 3, &format!("ann{round}"));
        join_many(&mut member, &named(&names));
        for room in &rooms {
            let mut message = to_room(room, room, &json!(1));
            message["qos"] = json!(0);
            sender.send_json(&message);
        }
        let mut received: Vec<_> = rooms
            .iter()
            .map(|_| member.expect("message")["id"].as_str().unwrap().to_owned())
            .collect();
        received.sort_unstable();
        assert_eq!(received, rooms);
    }
}

#[test]
fn one_request_joins_many_rooms_with_one_reply() {
    let cluster = Cluster::of(3, &[]);
    let rooms: Vec<_> = (0..60).map(|number| format!("room{number}")).collect();
    let mut sender = session_at(&cluster, 0, "eve");
    for room in &rooms[..20] {
        send(&mut sender, room, &format!("before-{room}"));
    }
    let mut clients = [0, 1, 2].map(|index| session_at(&cluster, index, &format!("u{index}")));
    for client in &mut clients {
        let requested = rooms.iter().enumerate().map(|(number, room)| {
            let since = beginning();
            if number < 10 {
                json!({"room":room,"since":{"epoch":since.epoch,"offset":since.offset}})
            } else {
                json!({"room":room})
            }
        });
        let requested: Vec<_> = requested.collect();
        let receipt = join_many(client, &requested);
        assert_eq!(outcome(&receipt), "joined", "{receipt}");
        let entries = receipt["rooms"].as_array().expect("a list");
        assert_eq!(entries.len(), rooms.len(), "{receipt}");
        for (number, (entry, room)) in entries.iter().zip(&rooms).enumerate() {
            assert_eq!(entry["room"], room.as_str(), "{receipt}");
            assert_eq!(
                entry["recovered"].as_bool(),
                (number < 10).then_some(true),
                "{entry}"
            );
            Position::of(entry);
        }
        let mut before: Vec<_> = (0..10).map(|_| super::message(client)).collect();
        before.sort_by_key(|m| m["id"].as_str().map(str::to_owned));
        let mut ids: Vec<_> = rooms[..10]
            .iter()
            .map(|room| format!("before-{room}"))
            .collect();
        ids.sort();
        assert!(before.iter().map(|m| &m["id"]).eq(ids.iter()), "{before:?}");
    }
    for room in &rooms {
        let id = format!("to-{room}");
        send(&mut sender, room, &id);
        for client in &mut clients {
            expect_messages(client, &[&id]);
        }
    }
}

#[test]
fn a_session_may_join_a_limited_number_of_rooms() {
    let cluster = Cluster::of(2, &["--max-rooms-per-session", "3"]);
    let mut client = session_at(&cluster, 0, "ann");
    join(&mut client, "a");
    join(&mut client, "b");
    let rejected = join_many(&mut client, &named(&["c", "d"]));
    assert_eq!(outcome(&rejected), "not_allowed", "{rejected}");
    // A join is all-or-nothing, and rooms that the session is already in are not counted twice.
    assert!(present(&mut client, "c").is_empty());
    let receipt = join_many(&mut client, &named(&["a", "b", "c"]));
    assert_eq!(outcome(&receipt), "joined", "{receipt}");
    let rejected = send_request(&mut client, json!({"type":"join","room":"d"}));
    assert_eq!(outcome(&rejected), "not_allowed", "{rejected}");
    leave(&mut client, "b");
    join(&mut client, "d");
    for (room, is_joined) in [("a", true), ("b", false), ("c", true), ("d", true)] {
        assert_eq!(!present(&mut client, room).is_empty(), is_joined, "{room}");
    }
    // The limit is per session.
    join(&mut session_at(&cluster, 0, "ann"), "e");
    let rejected = join_many(&mut client, &named(&["a", "b", "c", "d"]));
    assert_eq!(outcome(&rejected), "too_large", "{rejected}");
}

#[test]
fn a_session_may_join_a_thousand_rooms_by_default() {
    let cluster = Cluster::of(3, &[]);
    let rooms: Vec<_> = (0..1000).map(|number| format!("room{number}")).collect();
    let mut client = session_at(&cluster, 0, "ann");
    let mut receipt = join_many(
        &mut client,
        &rooms
            .iter()
            .map(|room| json!({"room":room}))
            .collect::<Vec<_>>(),
    );
    let joined = receipt["rooms"].take();
    assert_eq!(joined.as_array().map(Vec::len), Some(1000));
    assert!(
        joined
            .as_array()
            .into_iter()
            .flatten()
            .all(|room| room["offset"].is_u64()),
        "{joined}"
    );
    let rejected = send_request(&mut client, json!({"type":"join","room":"one more"}));
    assert_eq!(outcome(&rejected), "not_allowed", "{rejected}");
    let mut sender = session_at(&cluster, 1, "eve");
    for room in &rooms {
        sender.send_json(&to_room(room, room, &json!(1)));
    }
    let messages = rooms.iter().map(|_| message(&mut client)["id"].clone());
    let mut received: Vec<_> = messages
        .filter_map(|id| id.as_str().map(str::to_owned))
        .collect();
    received.sort();
    let mut sent = rooms.clone();
    sent.sort();
    assert_eq!(received, sent);
}

#[test]
fn invalid_requests_are_rejected_without_effect() {
    let cluster = Cluster::of(1, &[]);
    let mut client = session_at(&cluster, 0, "ann");
    let long = "x".repeat(257);
    let requests = [
        json!({"type":"join"}),
        json!({"type":"join","room":""}),
        json!({"type":"join","room":"a\n"}),
        json!({"type":"join","room":long}),
        json!({"type":"join","room":1}),
        json!({"type":"join","room":"a","since":{"epoch":"0"}}),
        json!({"type":"join","room":"a","since":{"epoch":"a b","offset":1}}),
        json!({"type":"join","room":"a","rooms":[{"room":"b"}]}),
        json!({"type":"join","rooms":[]}),
        json!({"type":"join","rooms":["a"]}),
        json!({"type":"join","rooms":[{"room":"a"},{"room":"a"}]}),
        json!({"type":"join","rooms":[{"room":"a"},{"room":""}]}),
        json!({"type":"leave"}),
    ];
    for request in requests {
        let rejected = send_request(&mut client, request);
        assert_eq!(outcome(&rejected), "bad_request", "{rejected}");
    }
    assert!(present(&mut client, "a").is_empty());
    join(&mut client, &long[1..]);
}

#[test]
fn a_session_that_joins_a_room_twice_gets_each_message_once() {
    let cluster = Cluster::of(3, &[]);
    for owner in 0..3 {
        let room = cluster.user_of(owner, "room");
        let mut client = session_at(&cluster, 0, "ann");
        let first = join(&mut client, &room);
        send(&mut client, &room, &format!("1-{owner}"));
        expect_messages(&mut client, &[format!("1-{owner}")]);
        assert!(join(&mut client, &room).offset > first.offset);
        send(&mut client, &room, &format!("2-{owner}"));
        expect_messages(&mut client, &[format!("2-{owner}")]);
        assert_no_message(&mut client);
        leave(&mut client, &room);
        send(&mut client, &room, &format!("3-{owner}"));
        assert_no_message(&mut client);
    }
}

#[test]
fn pipelined_joins_of_the_same_room_both_succeed() {
    let cluster = Cluster::of(3, &[]);
    for owner in 0..3 {
        let room = cluster.user_of(owner, "room");
        let mut client = session_at(&cluster, 0, "ann");
        let join = |id| json!({"type":"join","id":id,"room":room}).to_string();
        client.send_texts(&[join("1"), join("2")]);
        for id in ["1", "2"] {
            assert_eq!(outcome(&client.reply_to(id, TIMEOUT)), "joined");
        }
        send(&mut client, &room, "m");
        expect_messages(&mut client, &["m".to_owned()]);
        assert_no_message(&mut client);
    }
}
