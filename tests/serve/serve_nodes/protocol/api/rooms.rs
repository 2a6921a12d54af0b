//! Sending to rooms, broadcasting, and listing a room's users via the HTTP API.

use ringpost_testkit::{Client, Cluster, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::{call, send};

fn member(cluster: &Cluster, index: usize, user: &str) -> Client {
    let url = format!("{}&redirect=never", cluster.nodes[index].url(user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    client.expect("welcome");
    client
}

fn join(client: &mut Client, room: &str) {
    client.send_json(&json!({"type":"join","id":"j","room":room}));
    assert_eq!(client.reply_to("j", TIMEOUT)["status"], "joined");
}

fn next_message(client: &mut Client) -> Value {
    let message = client.find(TIMEOUT, |message| message["type"] == "message");
    message.expect("a message")
}

#[test]
fn a_backend_reaches_a_room_and_everyone_from_any_node() {
    let cluster = Cluster::of(3, &[]);
    let mut members: Vec<_> = (0..3)
        .map(|index| member(&cluster, index, &format!("member-{index}")))
        .collect();
    let mut other = member(&cluster, 0, "other");
    for client in &mut members {
        join(client, "lobby");
    }
    for (index, node) in cluster.nodes.iter().enumerate() {
        let stored = format!("kept-{index}");
        let transient = format!("unkept-{index}");
        let to = json!({"room":"lobby"});
        let request = json!({"from":"shop","to":to,"id":stored,"body":index});
        assert_eq!(send(node, &request).1["status"], "accepted");
        assert_eq!(send(node, &request).1["duplicate"], true);
        let request = json!({"from":"shop","to":to,"id":transient,"body":index,"qos":0});
        assert_eq!(send(node, &request).1["status"], "sent");
        for client in &mut members {
            let mut ids = [
                next_message(client)["id"].clone(),
                next_message(client)["id"].clone(),
            ];
            ids.sort_by_key(ToString::to_string);
            assert_eq!(ids, [json!(stored), json!(transient)]);
        }
        let request = json!({"from":"shop","to":"everyone","id":"all","body":index});
        assert_eq!(
            send(node, &request),
            (200, json!({"type":"receipt","id":"all","status":"sent"}))
        );
        for client in members.iter_mut().chain([&mut other]) {
            let message = next_message(client);
            assert_eq!(
                (&message["stream"], &message["to"], &message["body"]),
                (&json!("everyone"), &json!("everyone"), &json!(index))
            );
        }
    }
    other.assert_quiet_and_alive();
}

#[test]
fn every_node_lists_the_users_of_a_room_in_pages() {
    let cluster = Cluster::of(3, &[]);
    let room = |index: usize, query: &str| {
        let response = call(
            &cluster.nodes[index],
            "GET",
            &format!("/v1/rooms/a%2Fb{query}"),
            "",
        );
        assert_eq!(response.status, 200);
        response.json()
    };
    assert_eq!(room(0, ""), json!({"room":"a/b","count":0,"users":[]}));
    let mut clients: Vec<_> = (0..6)
        .map(|number| member(&cluster, number % 3, &format!("user-{number}")))
        .collect();
    for client in &mut clients {
        join(client, "a/b");
    }
    let all: Vec<_> = (0..6).map(|number| format!("user-{number}")).collect();
    for index in 0..3 {
        assert_eq!(room(index, ""), json!({"room":"a/b","count":6,"users":all}));
        let first = room(index, "?limit=4");
        assert_eq!(
            (&first["users"], &first["next"]),
            (&json!(all[..4]), &json!("user-3"))
        );
        let last = room(index, "?limit=4&after=user-3");
        assert_eq!((&last["users"], last.get("next")), (&json!(all[4..]), None));
    }
    // `user-0` has a second session, but only the first has joined the room.
    let second = member(&cluster, 0, "user-0");
    clients.remove(5).close();
    clients.remove(0).close();
    second.close();
    wait_until(TIMEOUT, "two users left", || room(1, "")["count"] == 4);
    let invalid = call(&cluster.nodes[0], "GET", "/v1/rooms/a%2Fb?limit=0", "");
    assert_eq!(
        (invalid.status, &invalid.json()["error"]["code"]),
        (400, &json!("bad_request"))
    );
}
