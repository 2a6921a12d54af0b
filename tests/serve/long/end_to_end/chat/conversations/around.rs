//! History pages centered on one message (`around`).

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Cluster};
use serde_json::{Value, json};

/// Requests the page around one of ann's messages in room `r`.
pub fn around(client: &mut Client, id: u64, limit: u64) -> Value {
    let name = json!({"from": "ann", "id": id.to_string()});
    client.request(
        &json!({"type": "history", "id": "h", "stream": "room:r", "around": name, "limit": limit}),
    )
}

/// Returns a page's message IDs as numbers, and whether older and newer messages exist.
#[track_caller]
pub fn outline(page: &Value) -> (Vec<u64>, bool, bool) {
    let messages = page["messages"]
        .as_array()
        .unwrap_or_else(|| panic!("{page}"));
    let ids = messages
        .iter()
        .map(|message| message["id"].as_str().expect("an ID"))
        .map(|id| id.parse().expect("a number"));
    (ids.collect(), page["more"] == true, page["newer"] == true)
}

/// Checks the pages around every message in `0..count`.
#[track_caller]
pub fn assert_all_pages(client: &mut Client, count: u64) {
    for (id, limit) in (0..count).flat_map(|id| [1, 4, 9].map(|limit| (id, limit))) {
        let end = count.min(id + 1 + limit / 2);
        let start = end.saturating_sub(limit);
        let expected = ((start..end).collect(), start > 0, end < count);
        assert_eq!(
            outline(&around(client, id, limit)),
            expected,
            "{limit} around {id}"
        );
    }
    assert_eq!(outcome(&around(client, count, 5)), "not_found");
}

/// Sends eight messages of half a page each, and asserts that a reader can page past each one.
pub fn assert_large_messages_are_passed(cluster: &Cluster, client: &mut Client, wait: impl Fn()) {
    for id in 0..8 {
        let message = json!({"from": "ann", "to": {"room": "r"}, "id": id.to_string(), "body": "x".repeat(40_000)});
        cluster.nodes[0].call_admin("POST", "/v1/send", &message.to_string());
    }
    wait();
    for id in 0..7 {
        assert_eq!(
            outline(&around(client, id, 50)),
            (vec![id, id + 1], id > 0, id < 6)
        );
    }
}

#[test]
fn a_page_is_centered_on_its_message_on_any_node() {
    let cluster = Cluster::of(2, &[]);
    cluster.nodes[0].post_numbered(&json!({"room": "r"}), 0..12);
    for (index, node) in cluster.nodes.iter().enumerate() {
        let mut client = Client::welcomed(&node.url(&cluster.user_of(index, "u"))).0;
        assert_all_pages(&mut client, 12);
        let target = "/v1/rooms/r/messages?limit=3&around_from=ann&around_id=";
        assert_eq!(
            outline(&node.get_admin(&format!("{target}5")).json()),
            (vec![4, 5, 6], true, true)
        );
        assert_eq!(node.get_admin(&format!("{target}12")).status, 404);
    }
}

#[test]
fn large_messages_neither_displace_the_target_nor_block_paging() {
    let cluster = Cluster::of(1, &[]);
    let mut bob = Client::welcomed(&cluster.nodes[0].url("bob")).0;
    assert_large_messages_are_passed(&cluster, &mut bob, || ());
}

#[test]
fn a_deleted_message_is_shown_and_a_hidden_one_is_not_found() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let room = json!({"room": "r"});
    node.post_numbered(&room, 0..3);
    node.call_admin("PUT", "/v1/rooms/r/members/bob", r#"{"history":false}"#);
    node.post_numbered(&room, 3..6);
    let delete = json!({"type": "delete", "from": "ann", "to": room, "id": "d", "target": "3"});
    node.call_admin("POST", "/v1/send", &delete.to_string());
    let mut bob = Client::welcomed(&node.url("bob")).0;
    assert_eq!(outcome(&around(&mut bob, 2, 5)), "not_found");
    let page = around(&mut bob, 3, 3);
    assert_eq!(outline(&page), (vec![3, 4], false, true));
    assert_eq!(page["messages"][0]["state"], "deleted");
}
