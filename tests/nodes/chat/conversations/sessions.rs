//! The sessions of members: what they get without a `join`, and when that ends.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use ringpost_testkit::client::outcome;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::{Client, Cluster, Node, PATIENCE, Signal, wait_until};
use serde_json::{Value, json};

use super::calls::{ask, bare, ok, send};

pub(super) fn session_at(node: &Node, user: &str) -> Client {
    Client::welcomed(&format!("{}&redirect=never", node.url(user))).0
}

/// Returns the ids of the messages before the one with the id `end`.
#[track_caller]
fn ids_until_end(client: &mut Client) -> Vec<String> {
    let next = || client.find(3 * PATIENCE, |message| message["type"] == "message");
    let messages = std::iter::repeat_with(next).map(|message| message.expect("a message"));
    let ids = messages.map(|message| message["id"].as_str().expect("an id").to_owned());
    ids.take_while(|id| id != "end").collect()
}

#[track_caller]
pub(super) fn event(client: &mut Client, kind: &str) -> Value {
    let found = client.find(6 * PATIENCE, |message| message["type"] == kind);
    found.unwrap_or_else(|| panic!("no {kind}"))
}

/// Checks that a client has got no message so far.
#[track_caller]
fn assert_no_message(node: &Node, user: &str, client: &mut Client) {
    ok(
        node,
        "POST",
        "send",
        &json!({"from": "shop", "to": {"user": user}, "id": "end", "body": 1}),
    );
    assert_eq!(ids_until_end(client), [""; 0]);
}

#[test]
fn no_message_falls_between_a_welcome_or_an_addition_and_the_subscription() {
    let cluster = Cluster::of(3, &[]);
    cluster.wait_settled(4 * PATIENCE);
    let (backend, room) = (&cluster.nodes[0], cluster.user_of(0, "room"));
    let (begun, stops) = (AtomicU64::new(0), AtomicBool::new(false));
    let mut sessions = Vec::new();
    thread::scope(|scope| {
        scope.spawn(|| {
            // The limit ends this thread if the other one panics.
            while !stops.load(Ordering::SeqCst) && begun.load(Ordering::SeqCst) < 5000 {
                let number = begun.fetch_add(1, Ordering::SeqCst);
                send(backend, "shop", &room, &number.to_string());
            }
        });
        for (number, user) in cluster.users_of(1, "user", 6).iter().enumerate() {
            let node = &cluster.nodes[number % 3];
            let open = session_at(node, user);
            bare(backend, "PUT", &format!("rooms/{room}/members/{user}"));
            sessions.push((open, begun.load(Ordering::SeqCst)));
            let mut later = session_at(node, user);
            let first = begun.load(Ordering::SeqCst);
            if number >= 3 {
                assert_eq!(
                    ask(&mut later, json!({"type": "join", "room": room}))["status"],
                    "joined"
                );
            }
            sessions.push((later, first));
        }
        stops.store(true, Ordering::SeqCst);
    });
    send(backend, "shop", &room, "end");
    let end = begun.into_inner();
    for (mut session, needed) in sessions {
        let ids = ids_until_end(&mut session);
        let ids: Vec<u64> = ids.iter().map(|id| id.parse().unwrap()).collect();
        let first = ids.first().map_or(needed, |first| needed.min(*first));
        assert_eq!(ids, (first..end).collect::<Vec<_>>());
    }
}

#[test]
fn a_membership_is_a_right_and_its_changes_are_events() {
    let rules = "[[room]]\nname = \"closed\"\njoin = \"nobody\"\n[[room]]\nname = \"*\"\njoin = \"token\"\nsend = \"members\"\n";
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = Cluster::reserve(2).with(&["--jwt-keys", keys.name()]);
    let cluster = cluster.with_rules(rules).started();
    cluster.wait_settled(4 * PATIENCE);
    let (node, room) = (&cluster.nodes[0], "room".to_owned());
    let without_claims = |node: &Node, user| {
        let token = issuer.sign(&json!({"sub": user, "exp": now() + 600}));
        let address = node.listen;
        Client::welcomed(&format!("ws://{address}/ws?token={token}&redirect=never")).0
    };
    let mut ann = without_claims(&cluster.nodes[1], "ann");
    let mut bob = without_claims(node, "bob");
    let say = |id| json!({"type": "send", "id": id, "to": {"room": room}, "body": 1, "qos": 1});
    let join = json!({"type": "join", "room": room, "since": {"epoch": "0", "offset": 0}});
    let member = |user, is| json!({"type": "member", "room": room, "user": user, "member": is});
    assert_eq!(outcome(&ask(&mut ann, join.clone())), "not_allowed");

    send(node, "shop", &room, "hidden");
    bare(node, "PUT", &format!("rooms/{room}/members/bob"));
    let added = |client: &mut Client, user, is_own| {
        let mut added = event(client, "member");
        let start = added.as_object_mut().unwrap().remove("start");
        assert_eq!((added, start.is_some()), (member(user, true), is_own));
    };
    added(&mut bob, "bob", true);
    let terms = json!({"rights": "r", "history": false});
    ok(node, "PUT", &format!("rooms/{room}/members/ann"), &terms);
    assert_eq!(outcome(&ask(&mut ann, say("no"))), "not_allowed");
    assert_eq!(outcome(&ask(&mut ann, join.clone())), "joined");
    assert_eq!(outcome(&ask(&mut bob, say("q"))), "accepted");
    let message = event(&mut ann, "message");
    assert_eq!(message["from"], "bob");
    let read = json!({"type": "read", "room": room, "epoch": message["epoch"], "offset": message["offset"]});
    assert_eq!(outcome(&ask(&mut ann, read)), "accepted");
    bare(node, "DELETE", &format!("rooms/{room}/members/ann"));
    assert_eq!(outcome(&ask(&mut ann, join)), "not_allowed");
    for (client, is_own) in [(&mut ann, true), (&mut bob, false)] {
        added(client, "ann", is_own);
        let read = event(client, "read");
        assert_eq!(
            (&read["user"], &read["offset"]),
            (&json!("ann"), &message["offset"])
        );
        assert_eq!(event(client, "member"), member("ann", false));
    }
    assert_eq!(event(&mut ann, "error")["code"], "not_allowed");

    bare(node, "PUT", "rooms/closed/members/ann");
    send(node, "shop", "closed", "closed");
    send(node, "shop", &room, "after");
    assert_no_message(node, "ann", &mut ann);
}

/// What becomes of the sessions of a node while it is away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sessions {
    Stay,
    /// The node notices that it has no majority and closes them. Their clients come back to it.
    Return,
}

/// Removes one member and adds another while their node is `away`, and checks what they get when it is `back`.
fn change_members_while_away(
    cluster: &mut Cluster,
    sessions: Sessions,
    away: impl FnOnce(&mut Cluster),
    back: impl FnOnce(&mut Cluster),
) {
    cluster.wait_settled(4 * PATIENCE);
    let room = cluster.user_of(0, "room");
    let users = cluster.users_of(2, "user", 3);
    let [gone, stays, new] = &users[..] else {
        unreachable!()
    };
    let members = format!("rooms/{room}/members");
    ok(
        &cluster.nodes[0],
        "PATCH",
        &members,
        &json!({"add": [gone, stays]}),
    );
    let mut clients = [gone, stays, new].map(|user| session_at(&cluster.nodes[2], user));
    away(cluster);
    if sessions == Sessions::Return {
        for (client, user) in clients.iter_mut().zip(&users) {
            assert_eq!(client.read_to_close(2 * PATIENCE).1, Some(1013));
            *client = session_at(&cluster.nodes[2], user);
        }
    }
    let (node, id) = (&cluster.nodes[0], &cluster.nodes[2].id);
    wait_until(6 * PATIENCE, "the others go on alone", || {
        cluster.nodes[..2]
            .iter()
            .all(|node| node.view().is_some_and(|view| !view.on_ring(id)))
    });
    ok(
        node,
        "PATCH",
        &members,
        &json!({"add": [new], "remove": [gone]}),
    );
    send(node, "shop", &room, "after");
    back(cluster);
    cluster.wait_settled(8 * PATIENCE);
    let node = &cluster.nodes[0];
    send(node, "shop", &room, "end");
    for client in &mut clients[1..] {
        assert_eq!(ids_until_end(client), ["after"]);
    }
    if sessions == Sessions::Stay {
        let is_own = |event: &Value| event["type"] == "member" && event["user"] == **gone;
        let removal = clients[0].find(3 * PATIENCE, is_own);
        assert_eq!(removal.expect("the event")["member"], false);
    }
    assert_no_message(node, gone, &mut clients[0]);
}

#[test]
fn a_node_that_was_frozen_gives_messages_to_new_members_and_none_to_removed_ones() {
    change_members_while_away(
        &mut Cluster::of(3, &[]),
        Sessions::Stay,
        |cluster| cluster.nodes[2].signal(Signal::Stop),
        |cluster| cluster.nodes[2].signal(Signal::Continue),
    );
}

#[test]
#[cfg(target_os = "linux")]
fn a_node_that_was_cut_off_gives_messages_to_new_members_and_none_to_removed_ones() {
    use ringpost_testkit::network::{Fault, Network};

    let mut cluster = Cluster::reserve(3);
    let network = Network::between(&mut cluster);
    network.start(&mut cluster, &[0, 1, 2]);
    let cut = |cluster: &mut Cluster| {
        network.cut(Fault::Reject, &[(0, 2), (2, 0), (1, 2), (2, 1)]);
        cluster.nodes[2].wait_cut_off();
    };
    change_members_while_away(&mut cluster, Sessions::Return, cut, |_| network.heal());
}

#[test]
fn many_sessions_of_a_member_enter_and_list_their_rooms_in_turn_and_leave_them_all() {
    // The defaults, which the nodes of other tests do not have.
    let cluster = Cluster::of(1, &["--message-rate", "200", "--message-burst", "1000"]);
    let node = &cluster.nodes[0];
    for number in 0..300 {
        bare(node, "PUT", &format!("rooms/chat{number}/members/busy"));
    }
    let mut sessions: Vec<_> = (0..60).map(|_| session_at(node, "busy")).collect();
    let listeners = || node.metric("ringpost_member_listeners");
    wait_until(PATIENCE, "all listen", || listeners() == 60 * 300);
    for session in &mut sessions {
        session.send_text(r#"{"type":"rooms","id":"r","limit":1}"#);
    }
    for session in &mut sessions {
        assert!(event(session, "rooms")["rooms"][0].is_object());
    }
    drop(sessions);
    wait_until(PATIENCE, "all have left", || listeners() == 0);
}
