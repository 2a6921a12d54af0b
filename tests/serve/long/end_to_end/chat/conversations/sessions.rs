//! Member sessions: what they receive without a `join`, and when delivery stops.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use ringpost_testkit::client::outcome;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::{Client, Cluster, Node, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::membership::{ok, ok_no_body, send, send_request};

pub(super) fn session_at(node: &Node, user: &str) -> Client {
    Client::welcomed(&format!("{}&redirect=never", node.url(user))).0
}

/// Reads messages up to the one with ID `end`, and returns the IDs before it.
#[track_caller]
fn ids_until_end(client: &mut Client) -> Vec<String> {
    let next = || client.find(3 * TIMEOUT, |message| message["type"] == "message");
    let messages = std::iter::repeat_with(next).map(|message| message.expect("a message"));
    let ids = messages.map(|message| message["id"].as_str().expect("an ID").to_owned());
    ids.take_while(|id| id != "end").collect()
}

#[track_caller]
pub(super) fn event(client: &mut Client, kind: &str) -> Value {
    let found = client.find(6 * TIMEOUT, |message| message["type"] == kind);
    found.unwrap_or_else(|| panic!("no {kind}"))
}

/// Asserts that the client has no unread messages.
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
fn no_message_is_lost_between_a_welcome_or_addition_and_the_subscription() {
    let cluster = Cluster::of(3, &[]);
    cluster.wait_settled(4 * TIMEOUT);
    let backend = &cluster.nodes[0];
    let room = cluster.user_of(0, "room");
    let started = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let mut sessions = Vec::new();
    thread::scope(|scope| {
        scope.spawn(|| {
            // The limit stops this thread if the main thread panics.
            while !stop.load(Ordering::SeqCst) && started.load(Ordering::SeqCst) < 5000 {
                let number = started.fetch_add(1, Ordering::SeqCst);
                send(backend, "shop", &room, &number.to_string());
            }
        });
        for (number, user) in cluster.users_of(1, "user", 6).iter().enumerate() {
            let node = &cluster.nodes[number % 3];
            let open = session_at(node, user);
            ok_no_body(backend, "PUT", &format!("rooms/{room}/members/{user}"));
            sessions.push((open, started.load(Ordering::SeqCst)));
            let mut later = session_at(node, user);
            let first = started.load(Ordering::SeqCst);
            if number >= 3 {
                assert_eq!(
                    send_request(&mut later, json!({"type": "join", "room": room}))["status"],
                    "joined"
                );
            }
            sessions.push((later, first));
        }
        stop.store(true, Ordering::SeqCst);
    });
    send(backend, "shop", &room, "end");
    let end = started.into_inner();
    for (mut session, needed) in sessions {
        let ids = ids_until_end(&mut session);
        let ids: Vec<u64> = ids.iter().map(|id| id.parse().unwrap()).collect();
        let first = ids.first().map_or(needed, |first| needed.min(*first));
        assert_eq!(ids, (first..end).collect::<Vec<_>>());
    }
}

#[test]
fn membership_grants_access_and_its_changes_are_events() {
    let rules = "[[room]]\nname = \"closed\"\njoin = \"nobody\"\n[[room]]\nname = \"*\"\njoin = \"token\"\nsend = \"members\"\n";
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = Cluster::reserve(2).with(&["--jwt-keys", keys.name()]);
    let cluster = cluster.with_rules(rules).started();
    cluster.wait_settled(4 * TIMEOUT);
    let node = &cluster.nodes[0];
    let room = "room".to_owned();
    let without_claims = |node: &Node, user| {
        let token = issuer.sign(&json!({"sub": user, "exp": now() + 600}));
        let address = node.listen;
        Client::welcomed(&format!("ws://{address}/ws?token={token}&redirect=never")).0
    };
    let mut ann = without_claims(&cluster.nodes[1], "ann");
    let mut bob = without_claims(node, "bob");
    let say = |id| json!({"type": "send", "id": id, "to": {"room": room}, "body": 1, "qos": 1});
    let join = json!({"type": "join", "room": room, "since": {"epoch": "0", "offset": 0}});
    let member = |user, is_member| json!({"type": "member", "room": room, "user": user, "member": is_member});
    assert_eq!(
        outcome(&send_request(&mut ann, join.clone())),
        "not_allowed"
    );

    send(node, "shop", &room, "hidden");
    ok_no_body(node, "PUT", &format!("rooms/{room}/members/bob"));
    let added = |client: &mut Client, user, is_own| {
        let mut added = event(client, "member");
        let start = added.as_object_mut().unwrap().remove("start");
        assert_eq!((added, start.is_some()), (member(user, true), is_own));
    };
    added(&mut bob, "bob", true);
    let options = json!({"permissions": "r", "history": false});
    ok(node, "PUT", &format!("rooms/{room}/members/ann"), &options);
    assert_eq!(outcome(&send_request(&mut ann, say("no"))), "not_allowed");
    assert_eq!(outcome(&send_request(&mut ann, join.clone())), "joined");
    assert_eq!(outcome(&send_request(&mut bob, say("q"))), "accepted");
    let message = event(&mut ann, "message");
    assert_eq!(message["from"], "bob");
    let read = json!({"type": "read", "room": room, "epoch": message["epoch"], "offset": message["offset"]});
    assert_eq!(outcome(&send_request(&mut ann, read)), "accepted");
    ok_no_body(node, "DELETE", &format!("rooms/{room}/members/ann"));
    assert_eq!(outcome(&send_request(&mut ann, join)), "not_allowed");
    for (client, is_own) in [(&mut ann, true), (&mut bob, false)] {
        added(client, "ann", is_own);
        let read = &event(client, "read")["reads"][0];
        assert_eq!(
            (&read["user"], &read["offset"]),
            (&json!("ann"), &message["offset"])
        );
        assert_eq!(event(client, "member"), member("ann", false));
    }
    assert_eq!(event(&mut ann, "error")["code"], "not_allowed");

    ok_no_body(node, "PUT", "rooms/closed/members/ann");
    send(node, "shop", "closed", "closed");
    send(node, "shop", &room, "after");
    assert_no_message(node, "ann", &mut ann);
}

/// What happens to a node's sessions while it is unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sessions {
    StayOpen,
    /// The node detects that it has lost quorum and closes them. Their clients reconnect to it.
    Reconnect,
}

/// Removes one member and adds another while their node is unreachable, then checks what each
/// receives. `away` injects the fault and `back` clears it.
fn change_members_while_away(
    cluster: &mut Cluster,
    sessions: Sessions,
    away: impl FnOnce(&mut Cluster),
    back: impl FnOnce(&mut Cluster),
) {
    cluster.wait_settled(4 * TIMEOUT);
    let room = cluster.user_of(0, "room");
    let users = cluster.users_of(2, "user", 3);
    let [removed, kept, new] = &users[..] else {
        unreachable!()
    };
    let members = format!("rooms/{room}/members");
    ok(
        &cluster.nodes[0],
        "PATCH",
        &members,
        &json!({"add": [removed, kept]}),
    );
    let mut clients = [removed, kept, new].map(|user| session_at(&cluster.nodes[2], user));
    away(cluster);
    if sessions == Sessions::Reconnect {
        for (client, user) in clients.iter_mut().zip(&users) {
            assert_eq!(client.read_to_close(2 * TIMEOUT).1, Some(1013));
            *client = session_at(&cluster.nodes[2], user);
        }
    }
    let node = &cluster.nodes[0];
    let id = &cluster.nodes[2].id;
    wait_until(
        6 * TIMEOUT,
        "the other nodes have taken it off the ring",
        || {
            cluster.nodes[..2]
                .iter()
                .all(|node| node.view().is_some_and(|view| !view.on_ring(id)))
        },
    );
    ok(
        node,
        "PATCH",
        &members,
        &json!({"add": [new], "remove": [removed]}),
    );
    send(node, "shop", &room, "after");
    back(cluster);
    cluster.wait_settled(8 * TIMEOUT);
    let node = &cluster.nodes[0];
    send(node, "shop", &room, "end");
    for client in &mut clients[1..] {
        assert_eq!(ids_until_end(client), ["after"]);
    }
    if sessions == Sessions::StayOpen {
        let is_own = |event: &Value| event["type"] == "member" && event["user"] == **removed;
        let removal = clients[0].find(3 * TIMEOUT, is_own);
        assert_eq!(removal.expect("the event")["member"], false);
    }
    assert_no_message(node, removed, &mut clients[0]);
}

#[test]
fn after_a_pause_a_node_delivers_to_new_members_but_not_removed_ones() {
    change_members_while_away(
        &mut Cluster::of(3, &[]),
        Sessions::StayOpen,
        |cluster| cluster.nodes[2].signal(Signal::Stop),
        |cluster| cluster.nodes[2].signal(Signal::Continue),
    );
}

#[test]
#[cfg(target_os = "linux")]
fn after_isolation_a_node_delivers_to_new_members_but_not_removed_ones() {
    use ringpost_testkit::network::{Fault, Network};

    let mut cluster = Cluster::reserve(3);
    let network = Network::between(&mut cluster);
    network.start(&mut cluster, &[0, 1, 2]);
    let cut = |cluster: &mut Cluster| {
        network.cut(Fault::Reject, &[(0, 2), (2, 0), (1, 2), (2, 1)]);
        cluster.nodes[2].wait_cut_off();
    };
    change_members_while_away(&mut cluster, Sessions::Reconnect, cut, |_| network.heal());
}

#[test]
fn many_sessions_of_one_member_subscribe_list_and_unsubscribe_hundreds_of_rooms() {
    // The production defaults, which other tests override.
    let cluster = Cluster::of(1, &["--message-rate", "200", "--message-burst", "1000"]);
    let node = &cluster.nodes[0];
    for number in 0..300 {
        ok_no_body(node, "PUT", &format!("rooms/chat{number}/members/busy"));
    }
    let mut sessions: Vec<_> = (0..60).map(|_| session_at(node, "busy")).collect();
    let listeners = || node.metric("ringpost_member_listeners");
    wait_until(TIMEOUT, "all sessions are subscribed", || {
        listeners() == 60 * 300
    });
    for session in &mut sessions {
        session.send_text(r#"{"type":"rooms","id":"r","limit":1}"#);
    }
    for session in &mut sessions {
        assert!(event(session, "rooms")["rooms"][0].is_object());
    }
    drop(sessions);
    wait_until(TIMEOUT, "all sessions are unsubscribed", || {
        listeners() == 0
    });
}
