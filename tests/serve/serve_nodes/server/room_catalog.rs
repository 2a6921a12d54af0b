//! `GET /v1/rooms?order=name`, which pages through all rooms.

use ringpost_testkit::backend::{message, send};
use ringpost_testkit::{Cluster, Node, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

/// Follows `next` until the last page, and returns the rooms of all pages.
#[track_caller]
fn all_rooms(node: &Node, limit: u16, query: &str) -> Vec<Value> {
    let mut rooms = Vec::new();
    let mut after = String::new();
    loop {
        let target = format!("/v1/rooms?order=name&limit={limit}{query}{after}");
        let page = node.get_admin(&target).json();
        assert!(page["partial"].is_null(), "{page}");
        rooms.extend(page["rooms"].as_array().expect("a page").iter().cloned());
        match page["next"].as_str() {
            Some(next) => after = format!("&after={next}"),
            None => return rooms,
        }
    }
}

fn names(rooms: &[Value]) -> Vec<&str> {
    let names = rooms.iter().map(|room| room["room"].as_str());
    names.map(|name| name.expect("a name")).collect()
}

fn add_member(node: &Node, room: &str) {
    node.call_admin("PUT", &format!("/v1/rooms/{room}/members/ann"), "{}");
}

#[test]
fn pages_contain_every_room_once_or_say_that_they_are_partial() {
    let mut cluster = Cluster::of(2, &[]);
    let node = &cluster.nodes[0];
    let mut rooms: Vec<_> = (10..21).map(|number| format!("t{number}")).collect();
    for room in rooms.iter().map(String::as_str).chain(["erased"]) {
        add_member(node, room);
    }
    node.call_admin("DELETE", "/v1/rooms/erased", "");
    node.call_admin("DELETE", "/v1/rooms/t10/members/ann", "");
    node.post_numbered(&json!({"room": "weather"}), 0..1);
    assert_eq!(names(&all_rooms(node, 4, "&prefix=t")), rooms);
    rooms.push("weather".to_owned());
    assert_eq!(names(&all_rooms(node, 4, "")), rooms);
    assert_eq!(node.get_admin("/v1/rooms?after=t10").status, 400);

    cluster.nodes[1].signal(Signal::Kill);
    let page = cluster.nodes[0].get_admin("/v1/rooms?order=name").json();
    assert_eq!(page["partial"], true, "{page}");
}

#[test]
fn pages_contain_every_room_of_partitions_that_have_many() {
    let cluster = Cluster::of(1, &["--partitions", "256"]);
    let node = &cluster.nodes[0];
    let rooms: Vec<_> = (1000..4000).map(|number| format!("t{number}")).collect();
    let messages = rooms.iter().map(|room| message("shop", room, "m", "hello"));
    send(node, &messages.collect::<Vec<_>>());
    let list = |query| all_rooms(node, 200, query);
    assert_eq!(names(&list("")), rooms);
    assert_eq!(names(&list("&prefix=t2")), rooms[1000..2000]);
    assert_eq!(names(&list("&prefix=t1234")), ["t1234"]);
    // Some partitions have more of these than fit on a page.
    assert_eq!(names(&all_rooms(node, 1, "&prefix=t12")), rooms[200..300]);
}

#[test]
fn passive_conversations_are_listed_and_counted() {
    let flags = ["--archive", "--passivate-after", "300ms"];
    let cluster = Cluster::reserve(1).with_disks("auto");
    let cluster = cluster.with(&flags).started();
    let node = &cluster.nodes[0];
    let rooms = ["a", "b", "t", "t1", "t2", "t3", "t4", "t5", "u"];
    for room in rooms {
        add_member(node, room);
    }
    node.call_admin("DELETE", "/v1/rooms/t1/members/ann", "");
    wait_until(4 * TIMEOUT, "all conversations are passive", || {
        node.metric("ringpost_conversations_passive") == 9
    });
    assert_eq!(node.metric("ringpost_conversations_active"), 0);

    let activations = node.metric("ringpost_activations_total");
    let listed = all_rooms(node, 4, "");
    assert_eq!(names(&listed), rooms);
    assert!(listed.iter().all(|room| room["passive"] == true));
    assert_eq!(names(&all_rooms(node, 4, "&prefix=t")), rooms[2..8]);
    assert_eq!(node.metric("ringpost_activations_total"), activations);
}
