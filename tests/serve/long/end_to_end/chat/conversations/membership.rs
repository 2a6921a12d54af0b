//! The membership endpoints, the per-user room index, room and member lists, and read positions.

use ringpost_testkit::{Client, Cluster, Node, Response, Signal, TIMEOUT, http, wait_until};
use serde_json::{Value, json};

pub(super) fn call(node: &Node, method: &str, target: &str, body: &Value) -> Response {
    let headers = [("Content-Type", "application/json")];
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let response = http::call(
        node.admin,
        (method, &format!("/v1/{target}")),
        &headers,
        body.as_bytes(),
    );
    response.unwrap_or_else(|error| panic!("{method} {target}: {error}"))
}

#[track_caller]
pub(super) fn ok(node: &Node, method: &str, target: &str, body: &Value) -> Value {
    let response = call(node, method, target, body);
    assert_eq!(
        response.status,
        200,
        "{method} {target}: {}",
        response.text()
    );
    response.json()
}

#[track_caller]
pub(super) fn ok_no_body(node: &Node, method: &str, target: &str) -> Value {
    ok(node, method, target, &Value::Null)
}

#[track_caller]
pub(super) fn send(node: &Node, from: &str, room: &str, id: &str) {
    let message = json!({"from": from, "to": {"room": room}, "id": id, "body": 1});
    assert_eq!(ok(node, "POST", "send", &message)["status"], "accepted");
}

/// Returns one field of each entry of a list.
pub(super) fn pluck(list: &Value, field: &str) -> Value {
    let entries = list.as_array().expect("a list").iter();
    entries.map(|entry| entry[field].clone()).collect()
}

#[track_caller]
fn rooms_of(node: &Node, user: &str) -> Value {
    pluck(
        &ok_no_body(node, "GET", &format!("users/{user}/rooms"))["rooms"],
        "room",
    )
}

#[track_caller]
fn members_of(node: &Node, room: &str) -> Value {
    pluck(
        &ok_no_body(node, "GET", &format!("rooms/{room}/members"))["members"],
        "user",
    )
}

pub(super) fn send_request(client: &mut Client, mut request: Value) -> Value {
    request["id"] = "q".into();
    client.send_json(&request);
    client.reply_to("q", TIMEOUT)
}

#[test]
fn members_list_their_rooms_and_advance_their_read_positions() {
    let cluster = Cluster::of(3, &[]);
    cluster.wait_settled(4 * TIMEOUT);
    let [one, two, three] = &cluster.nodes[..] else {
        unreachable!()
    };
    send(one, "shop", "a", "before");
    for room in ["a", "b", "c"] {
        let added = ok(
            one,
            "PATCH",
            &format!("rooms/{room}/members"),
            &json!({"add": ["ann", "bob"]}),
        );
        assert_eq!(added["count"], 2);
    }
    ok(
        two,
        "PUT",
        "rooms/a/members/cy",
        &json!({"permissions": "r", "history": false}),
    );
    ok_no_body(three, "PUT", "rooms/a/members/cy");
    let hidden = &ok_no_body(two, "GET", "users/cy/rooms")["rooms"][0];
    assert_eq!(
        (&hidden["permissions"], &hidden["last"]),
        (&json!("r"), &Value::Null)
    );
    for (room, id) in [("a", "a1"), ("a", "a2"), ("b", "b1")] {
        send(one, "bob", room, id);
    }
    assert_eq!(ok_no_body(two, "GET", "users/bob/rooms")["unread"], 0);

    let mut ann = Client::connect_following(&two.url("ann"));
    let first = send_request(&mut ann, json!({"type": "rooms", "limit": 2}));
    assert_eq!(
        (&first["type"], &first["unread"]),
        (&json!("rooms"), &json!(3))
    );
    assert_eq!(pluck(&first["rooms"], "room"), json!(["b", "a"]));
    assert_eq!(pluck(&first["rooms"], "unread"), json!([1, 2]));
    let second = send_request(&mut ann, json!({"type": "rooms", "after": first["next"]}));
    assert_eq!(pluck(&second["rooms"], "room"), json!(["c"]));

    let last = &first["rooms"][1]["last"];
    let read = |room, offset: &Value| json!({"type": "read", "room": room, "epoch": last["epoch"], "offset": offset});
    for offset in [&last["offset"], &first["rooms"][1]["read"]["offset"]] {
        assert_eq!(
            send_request(&mut ann, read("a", offset))["status"],
            "accepted"
        );
        assert_eq!(ok_no_body(three, "GET", "users/ann/rooms")["unread"], 1);
    }
    assert_eq!(
        send_request(&mut ann, read("a", &json!(1_000_000)))["error"]["code"],
        "bad_request"
    );
    let page = send_request(
        &mut ann,
        json!({"type": "members", "room": "a", "limit": 2}),
    );
    assert_eq!((&page["count"], &page["next"]), (&json!(3), &json!("bob")));
    assert_eq!(page["members"][0]["read"]["offset"], last["offset"]);

    ok_no_body(three, "DELETE", "rooms/a/members/ann");
    assert_eq!(rooms_of(one, "ann"), json!(["b", "c"]));
    for request in [
        read("a", &last["offset"]),
        json!({"type": "members", "room": "a"}),
    ] {
        assert_eq!(
            send_request(&mut ann, request)["error"]["code"],
            "not_allowed"
        );
    }
    assert_eq!(ok_no_body(one, "DELETE", "rooms/b")["removed"], 1);
    assert_eq!(rooms_of(two, "ann"), json!(["c"]));
    assert_eq!(ok_no_body(two, "DELETE", "users/bob")["removed"], 2);
    assert_eq!(
        (members_of(one, "a"), members_of(one, "c")),
        (json!(["cy"]), json!(["ann"]))
    );
    ok_no_body(three, "PUT", "rooms/c/members/bob");
    assert_eq!(rooms_of(one, "bob"), json!(["c"]));
}

#[test]
fn a_change_that_exceeds_a_limit_is_rejected_atomically() {
    let limits = ["--max-rooms-per-user", "1", "--max-room-members", "1000"];
    let cluster = Cluster::of(2, &limits);
    cluster.wait_settled(4 * TIMEOUT);
    let node = &cluster.nodes[0];
    let users: Vec<_> = (0..1000).map(|number| format!("user{number}")).collect();
    assert_eq!(
        ok(node, "PATCH", "rooms/full/members", &json!({"add": users}))["count"],
        1000
    );
    for (room, add) in [("full", json!(["ann"])), ("other", json!(["ann", "user7"]))] {
        let rejected = call(
            node,
            "PATCH",
            &format!("rooms/{room}/members"),
            &json!({"add": add}),
        );
        assert_eq!(rejected.status, 413, "{}", rejected.text());
    }
    assert_eq!(members_of(node, "other"), json!([]));
    // Rejected requests must not hold on to a slot, and erasing a room frees its slots.
    ok_no_body(node, "DELETE", "rooms/full");
    ok(
        node,
        "PATCH",
        "rooms/third/members",
        &json!({"add": ["ann", "user7"]}),
    );
}

#[test]
fn an_addition_delayed_by_a_paused_owner_does_not_undo_a_later_removal() {
    let mut cluster = Cluster::of(3, &["--request-timeout", "1s"]);
    cluster.wait_settled(4 * TIMEOUT);
    let room = cluster.user_of(2, "room");
    // The user's owner must be responsive, or the addition is never sent to the room's owner.
    let user = cluster.user_of(0, "user");
    let member = format!("rooms/{room}/members/{user}");
    let succeeds = |node: &Node, method| call(node, method, &member, &Value::Null).status == 200;
    cluster.nodes[2].signal(Signal::Stop);
    for method in ["PUT", "DELETE"] {
        wait_until(8 * TIMEOUT, method, || succeeds(&cluster.nodes[0], method));
    }
    cluster.nodes[2].signal(Signal::Continue);
    cluster.wait_settled(8 * TIMEOUT);
    for node in &cluster.nodes {
        assert_eq!(
            (members_of(node, &room), rooms_of(node, &user)),
            (json!([]), json!([]))
        );
    }
}

#[test]
fn a_lost_index_is_rebuilt_from_the_rooms() {
    let mut cluster = Cluster::of(3, &["--replicas", "1"]);
    cluster.wait_settled(4 * TIMEOUT);
    let room = cluster.user_of(0, "room");
    let user = cluster.user_of(2, "user");
    ok_no_body(
        &cluster.nodes[0],
        "PUT",
        &format!("rooms/{room}/members/{user}"),
    );
    cluster.nodes[2].signal(Signal::Kill);
    // The partition is unavailable until the node that held its only replica returns, empty.
    cluster.nodes[2].start();
    wait_until(8 * TIMEOUT, "the index has the room again", || {
        let list = call(
            &cluster.nodes[1],
            "GET",
            &format!("users/{user}/rooms"),
            &Value::Null,
        );
        list.status == 200 && pluck(&list.json()["rooms"], "room") == json!([room])
    });
}

#[test]
fn a_removal_reaches_the_index_even_if_its_request_failed() {
    let mut cluster = Cluster::of(3, &["--request-timeout", "1s", "--max-rooms-per-user", "1"]);
    cluster.wait_settled(4 * TIMEOUT);
    let room = cluster.user_of(0, "room");
    let user = cluster.user_of(2, "user");
    ok_no_body(
        &cluster.nodes[0],
        "PUT",
        &format!("rooms/{room}/members/{user}"),
    );
    cluster.nodes[2].signal(Signal::Kill);
    // This request is never retried. The user's only slot is freed once the index is updated.
    call(
        &cluster.nodes[0],
        "DELETE",
        &format!("rooms/{room}/members/{user}"),
        &Value::Null,
    );
    wait_until(8 * TIMEOUT, "the user has a free slot again", || {
        let other = format!("rooms/other/members/{user}");
        call(&cluster.nodes[1], "PUT", &other, &Value::Null).status == 200
    });
}

#[test]
fn member_endpoints_return_counts_and_pages() {
    let cluster = Cluster::of(1, &["--max-room-members", "2"]);
    let node = &cluster.nodes[0];
    let update = |add: &[&str], remove: &[&str]| {
        let body = json!({"add": add, "remove": remove, "permissions": "r", "history": false});
        call(node, "PATCH", "rooms/a/members", &body)
    };
    send(node, "shop", "a", "hidden");
    assert_eq!(update(&["ann", "bob"], &[]).json()["count"], 2);
    assert_eq!(update(&["ann"], &["ann"]).status, 400);
    assert_eq!(update(&["cy"], &[]).status, 413);

    let first = ok_no_body(node, "GET", "rooms/a/members?limit=1");
    assert_eq!(first["count"], 2);
    assert_eq!(pluck(&first["members"], "permissions"), json!(["r"]));
    let next = first["next"].as_str().expect("another page");
    let second = ok_no_body(
        node,
        "GET",
        &format!("rooms/a/members?limit=1&after={next}"),
    );
    assert_eq!(pluck(&second["members"], "user"), json!(["bob"]));
    assert_eq!(second.get("next"), None);

    let list = ok_no_body(node, "GET", "users/bob/rooms");
    assert_eq!(list["unread"], 0);
    assert_eq!(list["rooms"][0].get("last"), None);
    send(node, "cy", "a", "new");
    let list = ok_no_body(node, "GET", "users/bob/rooms");
    assert_eq!(list["unread"], 1);
    assert_eq!(list["rooms"][0]["room"], "a");
    assert_eq!(list["rooms"][0]["last"]["id"], "new");

    assert_eq!(update(&[], &["ann"]).json()["count"], 1);
    assert_eq!(ok_no_body(node, "DELETE", "users/cy")["removed"], 1);
    assert_eq!(ok_no_body(node, "DELETE", "rooms/a")["removed"], 1);
    assert_eq!(rooms_of(node, "bob"), json!([]));
}
