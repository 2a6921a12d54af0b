//! Room data, member data, and per-member preferences.

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Cluster, Node, TIMEOUT, http};
use serde_json::{Value, json};

use super::chat::{
    add_members, entry, expect_accepted, frames_so_far, reply, request_outcome, with_defaults,
};
use super::membership::{call, ok, ok_no_body, pluck};
use super::sessions::{event, session_at};

const DATA: &str = "rooms/r/data";
const PREFS: &str = "rooms/r/members/ann/prefs";

/// Returns an object whose JSON encoding is exactly `bytes` long.
fn object_of(bytes: usize) -> Value {
    json!({"k": "x".repeat(bytes - r#"{"k":""}"#.len())})
}

/// Makes a request and returns its HTTP status and error code, such as `404 not_found`.
fn rejection(node: &Node, method: &str, target: &str, body: &Value) -> String {
    let response = call(node, method, target, body);
    let code = response.json()["error"]["code"].take();
    format!("{} {}", response.status, code.as_str().unwrap_or_default())
}

#[track_caller]
fn patch_with_key(node: &Node, target: &str, key: &str, body: &Value) -> Value {
    let target = format!("/v1/{target}");
    let body = body.to_string();
    let headers = [("Idempotency-Key", key)];
    let response = http::call(node.admin, ("PATCH", &target), &headers, body.as_bytes());
    let response = response.expect("a response");
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

/// Waits for the `expected` event, discarding earlier events of the same type.
#[track_caller]
fn skip_to(client: &mut Client, expected: &Value) {
    let kind = expected["type"].as_str().expect("a type");
    while event(client, kind) != *expected {}
}

#[test]
fn room_data_is_patched_by_key_and_kept_until_the_room_is_erased() {
    let cluster = Cluster::of(2, &[]);
    let one = &cluster.nodes[0];
    let two = &cluster.nodes[1];
    let title = json!({"title": "Tea"});
    assert_eq!(rejection(one, "PATCH", DATA, &title), "404 not_found");
    assert_eq!(rejection(two, "GET", DATA, &Value::Null), "404 not_found");
    add_members(one, &["ann"]);
    assert_eq!(entry(two, "ann")["data"], json!({}));
    let mut sessions = [session_at(one, "ann"), session_at(two, "ann")];
    let mut non_member = session_at(one, "eve");
    assert_eq!(
        request_outcome(&mut non_member, json!({"type": "join"})),
        "joined"
    );

    let first = json!({"title": "Tea", "pins": {"a": 1}, "icon": 7});
    let second = json!({"pins": {"b": null}, "icon": null, "absent": null});
    let data = json!({"title": "Tea", "pins": {"b": null}});
    let response = json!({"room": "r", "data": data});
    for (node, key, patch, all) in [(one, "1", &first, &first), (two, "2", &second, &data)] {
        assert_eq!(patch_with_key(node, DATA, key, patch)["data"], *all);
        for session in &mut sessions {
            let expected = json!({"type": "room", "room": "r", "data": all});
            assert_eq!(event(session, "room"), expected);
        }
    }

    // Late retries, no-op patches and rejected patches produce no events.
    assert_eq!(patch_with_key(two, DATA, "1", &first), response);
    assert_eq!(ok(one, "PATCH", DATA, &title), response);
    for node in [one, two] {
        let too_large = object_of(8192);
        assert_eq!(rejection(node, "PATCH", DATA, &too_large), "413 too_large");
        assert_eq!(
            rejection(node, "PATCH", DATA, &json!([])),
            "400 bad_request"
        );
        assert_eq!(ok_no_body(node, "GET", DATA), response);
    }
    for session in sessions.iter_mut().chain([&mut non_member]) {
        assert_eq!(json!(frames_so_far(one, session)), json!([]));
    }
    let list = sessions[0].request(&json!({"type": "rooms", "id": "list"}));
    assert_eq!(list["rooms"][0]["data"], data);

    ok(one, "PATCH", DATA, &json!({"title": null, "pins": null}));
    assert_eq!(call(one, "PATCH", DATA, &object_of(8193)).status, 413);
    ok(one, "PATCH", DATA, &object_of(8192));
    ok_no_body(one, "DELETE", "rooms/r/members/ann");
    add_members(two, &["bob"]);
    assert_eq!(entry(one, "bob")["data"], object_of(8192));
    ok_no_body(one, "DELETE", "rooms/r");
    add_members(two, &["bob"]);
    assert_eq!(entry(one, "bob")["data"], json!({}));
}

#[test]
fn member_data_is_replaced_whole_and_removed_with_the_membership() {
    let cluster = Cluster::of(2, &[]);
    let one = &cluster.nodes[0];
    let two = &cluster.nodes[1];
    let member = "rooms/r/members/bob";
    let guest = json!({"role": "guest"});
    let update = json!({"add": ["bob", "cy"], "data": guest});
    ok(one, "PATCH", "rooms/r/members", &update);
    add_members(two, &["ann", "cy"]);
    let mut sessions = [session_at(one, "ann"), session_at(two, "ann")];
    let all = |client: &mut Client| {
        let page = reply(client, json!({"type": "members"}));
        pluck(&page["members"], "data")
    };
    assert_eq!(all(&mut sessions[0]), json!([{}, guest, guest]));

    let data = object_of(1024);
    ok(two, "PUT", member, &json!({"data": data}));
    for session in &mut sessions {
        let expected = json!({"type": "member", "room": "r", "user": "bob", "member": true});
        assert_eq!(event(session, "member"), expected);
    }
    for (invalid, expected) in [
        (object_of(1025), "413 too_large"),
        (json!("Bob"), "400 bad_request"),
    ] {
        let options = json!({"permissions": "r", "data": invalid});
        assert_eq!(rejection(one, "PUT", member, &options), expected);
        let update = json!({"add": ["dan"], "remove": ["cy"], "data": invalid});
        assert_eq!(
            rejection(one, "PATCH", "rooms/r/members", &update),
            expected
        );
    }
    assert_eq!(entry(one, "bob")["permissions"], "rw");
    ok(one, "PUT", member, &json!({"permissions": "r"}));
    assert_eq!(all(&mut sessions[1]), json!([{}, data, guest]));

    ok(one, "PUT", "rooms/r/members/cy", &json!({"data": {}}));
    ok_no_body(one, "DELETE", member);
    ok_no_body(two, "PUT", member);
    assert_eq!(all(&mut sessions[0]), json!([{}, {}, {}]));
}

#[test]
fn prefs_are_ordered_private_and_removed_with_the_membership() {
    let cluster = Cluster::of(2, &[]);
    let one = &cluster.nodes[0];
    let two = &cluster.nodes[1];
    add_members(one, &["bob"]);
    ok(
        one,
        "PUT",
        "rooms/r/members/ann",
        &json!({"permissions": "r"}),
    );
    let defaults = json!({"alerts": "all", "data": {}});
    assert_eq!(entry(one, "ann")["prefs"], defaults);
    let mut sessions = [session_at(one, "ann"), session_at(two, "ann")];
    let mut others = [session_at(one, "bob"), session_at(two, "bob")];

    // One of the two sessions is not on the room's owner.
    let draft = |id: &str| with_defaults(json!({"type": "prefs", "id": id, "data": {"draft": id}}));
    for (session, prefix) in sessions.iter_mut().zip(["a", "b"]) {
        let ids: Vec<_> = (0..30).map(|number| format!("{prefix}{number}")).collect();
        let texts: Vec<_> = ids.iter().map(|id| draft(id).to_string()).collect();
        session.send_texts(&texts);
        for id in &ids {
            assert_eq!(outcome(&session.reply_to(id, TIMEOUT)), "accepted");
        }
        assert_eq!(entry(one, "ann")["prefs"]["data"]["draft"], ids[29]);
    }
    let muted = json!({"alerts": "none", "data": {"pinned": 1}});
    patch_with_key(one, PREFS, "mute", &muted);
    let patch = json!({"type": "prefs", "alerts": "mentions", "data": {"pinned": null}});
    expect_accepted(&mut sessions[1], patch);
    let data = json!({"draft": "b29"});
    for session in &mut sessions {
        let expected = json!({"type": "prefs", "room": "r", "alerts": "mentions", "data": data});
        skip_to(session, &expected);
    }

    // Late retries, no-op patches and rejected patches produce no events.
    let response = json!({"room": "r", "user": "ann", "alerts": "mentions", "data": data});
    assert_eq!(reply(&mut sessions[1], draft("a3"))["duplicate"], true);
    assert_eq!(patch_with_key(two, PREFS, "mute", &muted), response);
    expect_accepted(&mut sessions[0], json!({"type": "prefs", "data": data}));
    for (mut patch, status, code) in [
        (
            json!({"alerts": "all", "data": object_of(1024)}),
            413,
            "too_large",
        ),
        (json!({"alerts": "all", "data": []}), 400, "bad_request"),
        (
            json!({"alerts": "some", "data": {"k": 1}}),
            400,
            "bad_request",
        ),
    ] {
        let expected = format!("{status} {code}");
        assert_eq!(rejection(one, "PATCH", PREFS, &patch), expected);
        patch["type"] = "prefs".into();
        assert_eq!(request_outcome(&mut sessions[0], patch), code);
    }
    assert_eq!(
        request_outcome(&mut session_at(one, "eve"), draft("e")),
        "not_allowed"
    );
    let for_non_member = rejection(two, "PATCH", "rooms/r/members/eve/prefs", &muted);
    assert_eq!(for_non_member, "404 not_found");
    for session in sessions.iter_mut().chain(&mut others) {
        assert_eq!(json!(frames_so_far(one, session)), json!([]));
    }
    let members = reply(&mut others[0], json!({"type": "members"})).to_string();
    assert!(members.contains("ann") && !members.contains("draft"));
    assert_eq!(entry(one, "bob")["prefs"], defaults);

    let options = json!({"permissions": "rw", "data": {"name": "Ann"}});
    ok(two, "PUT", "rooms/r/members/ann", &options);
    assert_eq!(ok(two, "PATCH", PREFS, &json!({})), response);
    ok_no_body(one, "DELETE", "rooms/r/members/ann");
    assert_eq!(
        request_outcome(&mut sessions[0], draft("late")),
        "not_allowed"
    );
    add_members(two, &["ann"]);
    assert_eq!(entry(one, "ann")["prefs"], defaults);
    ok(one, "PATCH", PREFS, &json!({"data": object_of(1024)}));
}
