//! Listing the users present in a room.

use ringpost_testkit::stored::RECEIPT_TIMEOUT;
use ringpost_testkit::{Cluster, TIMEOUT, wait_until};
use serde_json::json;

use super::{join, leave, present, send_request, session_at};

#[test]
fn every_node_lists_exactly_the_users_in_a_room() {
    let cluster = Cluster::of(3, &[]);
    for owner in 0..3 {
        let room = cluster.user_of(owner, "room");
        let mut observers = [0, 1, 2].map(|index| session_at(&cluster, index, "eve"));
        let mut assert_present = |expected: &[&str]| {
            for observer in &mut observers {
                assert_eq!(present(observer, &room), expected);
            }
        };
        assert_present(&[]);
        let mut members = Vec::new();
        for (index, user) in [(1, "cyd"), (0, "ann"), (2, "ann"), (2, "bob")] {
            let mut client = session_at(&cluster, index, user);
            join(&mut client, &room);
            members.push(client);
        }
        // A user is listed as soon as their join has a receipt.
        assert_present(&["ann", "bob", "cyd"]);
        leave(&mut members[1], &room);
        assert_present(&["ann", "bob", "cyd"]);
        leave(&mut members[2], &room);
        let mut observer = session_at(&cluster, 0, "eve");
        wait_until(TIMEOUT, "Ann has left", || {
            present(&mut observer, &room) == ["bob", "cyd"]
        });
        members.clear();
        wait_until(TIMEOUT, "all users have left", || {
            present(&mut observer, &room).is_empty()
        });
    }
}

#[test]
fn the_users_of_a_large_room_are_listed_in_pages() {
    // The members are not read for a while, so they would miss heartbeats.
    let cluster = Cluster::of(3, &["--heartbeat-interval", "10m"]);
    let room = cluster.user_of(1, "room");
    let users: Vec<_> = (0..1100).map(|number| format!("u{number:04}")).collect();
    let mut members: Vec<_> = users
        .iter()
        .enumerate()
        .map(|(number, user)| session_at(&cluster, number % 3, user))
        .collect();
    for member in &mut members {
        member.send_json(&json!({"type":"join","id":"join","room":room}));
    }
    for member in &mut members {
        let receipt = member.reply_to("join", RECEIPT_TIMEOUT);
        assert_eq!(receipt["status"], "joined", "{receipt}");
    }
    for index in 0..3 {
        let mut observer = session_at(&cluster, index, "eve");
        let first = send_request(&mut observer, json!({"type":"presence","room":room}));
        assert_eq!(first["count"], 1100, "{first}");
        assert_eq!(first["users"].as_array().map(Vec::len), Some(1000));
        assert_eq!(first["next"], users[999].as_str());
        let rest = json!({"type":"presence","room":room,"after":first["next"]});
        let rest = send_request(&mut observer, rest);
        assert_eq!(rest["count"], 1100, "{rest}");
        assert_eq!(rest["users"], json!(users[1000..]));
        assert!(rest.get("next").is_none(), "{rest}");
        // `after` may name a user who is not in the room, the last user, or a name after all users.
        for (after, left) in [("u1098x", &users[1099..]), ("u1099", &[]), ("v", &[])] {
            let page = json!({"type":"presence","room":room,"after":after});
            assert_eq!(
                send_request(&mut observer, page)["users"],
                json!(left),
                "{after}"
            );
        }
    }
}
