//! Clients see no difference between active and passive rooms: lists, permissions and delivery.

use ringpost_testkit::client::outcome;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::{Client, Cluster, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::membership::{ok, ok_no_body, pluck, send, send_request};

/// A cluster whose nodes share an SQLite archive.
struct Chat {
    cluster: Cluster,
    /// `None` if users need no token.
    issuer: Option<(Issuer, KeyFile)>,
}

impl Chat {
    /// Starts a cluster in which users may do anything that their membership does not forbid.
    fn open(nodes: usize, passivate_after: &str) -> Self {
        let cluster = Self::reserve(nodes, passivate_after).started();
        let issuer = None;
        Self { cluster, issuer }
    }

    /// Starts a cluster in which tokens grant nothing.
    fn guarded(nodes: usize, rules: &str) -> Self {
        let issuer = Issuer::new("k");
        let keys = KeyFile::of(&[&issuer]);
        let cluster = Self::reserve(nodes, "300ms").with(&["--jwt-keys", keys.name()]);
        Self {
            cluster: cluster.with_rules(rules).started(),
            issuer: Some((issuer, keys)),
        }
    }

    fn reserve(nodes: usize, passivate_after: &str) -> Cluster {
        let cluster = Cluster::reserve(nodes).with_disks("auto");
        let file = cluster.directory.join("archive.db").display().to_string();
        cluster
            .with(&["--archive", "--sqlite-file", &file])
            .with(&["--passivate-after", passivate_after])
    }

    fn add(&self, room: &str, user: &str, options: &Value) {
        let target = format!("rooms/{room}/members/{user}");
        ok(&self.cluster.nodes[0], "PUT", &target, options);
    }

    fn send(&self, room: &str, id: &str) {
        send(&self.cluster.nodes[0], "bot", room, id);
    }

    /// Creates a room in which `ann` has one unread message.
    fn create(&self, room: &str) {
        self.add(room, "ann", &Value::Null);
        self.send(room, "old");
    }

    fn sum(&self, metric: &str) -> u64 {
        let nodes = self.cluster.running();
        nodes.map(|node| node.metric(metric)).sum()
    }

    fn activations(&self) -> u64 {
        self.sum("ringpost_activations_total")
    }

    /// Waits until all rooms are passive and have left the index of `ann`, so that her room list
    /// activates nothing.
    #[track_caller]
    fn wait_passive(&self) {
        wait_until(3 * TIMEOUT, "all rooms are passive", || {
            let before = self.activations();
            self.sum("ringpost_conversations_active") == 0
                && ok_no_body(&self.cluster.nodes[0], "GET", "users/ann/rooms")
                    .get("unavailable")
                    .is_none()
                && self.activations() == before
        });
    }

    fn url(&self, path: &str, user: &str) -> String {
        let address = self.cluster.nodes[0].listen;
        let login = match &self.issuer {
            Some((issuer, _)) if path == "ws" => format!("token={}", bare_token(issuer, user)),
            _ => format!("user={user}"),
        };
        format!("ws://{address}/{path}?redirect=never&{login}")
    }

    fn connect(&self, user: &str) -> Client {
        Client::welcomed(&self.url("ws", user)).0
    }

    /// Connects `ann` with the Centrifugo protocol. Also returns the `subs` of the reply.
    fn connect_centrifugo(&self, subs: &Value) -> (Centrifugo, Value) {
        let url = self.url("connection/websocket", "ann");
        let mut client = Client::connect(&url).expect("the handshake succeeds");
        let token = self.issuer.as_ref().map(|(key, _)| bare_token(key, "ann"));
        let connect = json!({"token": token.unwrap_or_default(), "subs": subs});
        client.send_json(&json!({"id": 1, "connect": connect}));
        let unread = Vec::new();
        let mut client = Centrifugo { client, unread };
        let reply = client.find(|reply| reply["id"] == 1);
        (client, reply["connect"]["subs"].clone())
    }
}

/// Returns a token that grants nothing.
fn bare_token(issuer: &Issuer, user: &str) -> String {
    issuer.sign(&json!({"sub": user, "exp": now() + 600}))
}

struct Centrifugo {
    client: Client,
    /// The replies and pushes that have been received, but not asked for yet.
    unread: Vec<Value>,
}

impl Centrifugo {
    /// Returns the first reply or push that satisfies `is_wanted`.
    #[track_caller]
    fn find(&mut self, is_wanted: impl Fn(&Value) -> bool) -> Value {
        loop {
            if let Some(index) = self.unread.iter().position(&is_wanted) {
                return self.unread.remove(index);
            }
            let text = self.client.text(3 * TIMEOUT);
            let text = text.unwrap_or_else(|| panic!("no reply, only {:?}", self.unread));
            let parse = |line| serde_json::from_str::<Value>(line).expect("valid JSON");
            self.unread.extend(text.lines().map(parse));
        }
    }

    #[track_caller]
    fn next_push(&mut self, channel: &str) -> Value {
        self.find(|reply| reply["push"]["channel"] == channel)["push"].take()
    }
}

fn message(room: &str, id: &str, qos: u8) -> Value {
    json!({"type": "send", "id": id, "to": {"room": room}, "body": 1, "qos": qos})
}

/// Returns all of a client's rooms, and asserts that each page reports `unread`.
#[track_caller]
fn all_pages(client: &mut Client, limit: u32, unread: u64) -> Value {
    let mut request = json!({"type": "rooms", "limit": limit});
    let mut rooms = Vec::new();
    loop {
        let page = send_request(client, request.clone());
        assert_eq!(page["unread"], unread, "{page}");
        assert_eq!((page.get("unavailable"), page.get("partial")), (None, None));
        rooms.extend(page["rooms"].as_array().expect("a list").iter().cloned());
        match page.get("next") {
            Some(next) => request["after"] = next.clone(),
            None => return rooms.into(),
        }
    }
}

#[test]
fn lists_show_passive_rooms_unchanged_and_activate_nothing() {
    let chat = Chat::open(2, "300ms");
    let node = &chat.cluster.nodes[0];
    for room in ["a", "b", "c"] {
        chat.create(room);
    }
    chat.add("empty", "ann", &json!({"permissions": "r"}));
    chat.add("secret", "bob", &Value::Null);
    ok(node, "PATCH", "rooms/b/data", &json!({"title": "Tea"}));
    let list = || ok_no_body(node, "GET", "users/ann/rooms")["rooms"].clone();
    let before = list();
    chat.wait_passive();
    let activations = chat.activations();
    for field in [
        "room",
        "permissions",
        "unread",
        "read",
        "data",
        "added_ts",
        "last",
    ] {
        assert_eq!(pluck(&list(), field), pluck(&before, field));
    }

    let mut ann = chat.connect("ann");
    let rooms = all_pages(&mut ann, 3, 3);
    assert_eq!(pluck(&rooms, "room"), json!(["empty", "c", "b", "a"]));
    assert_eq!(pluck(&rooms, "start"), pluck(&rooms, "top"));
    let named = json!({"type": "rooms", "only": ["a", "secret", "missing"]});
    let named = send_request(&mut ann, named);
    assert_eq!(pluck(&named["rooms"], "room"), json!(["a"]));
    assert_eq!((&named["unread"], named.get("next")), (&json!(1), None));
    assert_eq!(chat.activations(), activations);

    // A client that compares `top` with its position must find nothing to fetch.
    for room in ["a", "empty"] {
        ok_no_body(node, "GET", &format!("rooms/{room}/members"));
    }
    chat.wait_passive();
    assert_eq!(pluck(&list(), "top"), pluck(&rooms, "top"));
}

#[test]
fn pages_interleave_active_and_passive_rooms() {
    let chat = Chat::open(2, "300ms");
    let names = ["a", "b", "c", "d", "e", "f"];
    for room in names {
        chat.create(room);
        // An open message keeps its room active.
        if ["b", "c", "f"].contains(&room) {
            let open = json!({"from": "bot", "to": {"room": room}, "id": "o", "body": "", "open": true, "timeout_s": 600});
            ok(&chat.cluster.nodes[0], "POST", "send", &open);
        }
    }
    wait_until(3 * TIMEOUT, "half of the rooms are passive", || {
        chat.sum("ringpost_conversations_passive") == 3
    });
    let mut ann = chat.connect("ann");
    for limit in [1, 2, 4, 50] {
        let rooms = all_pages(&mut ann, limit, 6);
        assert_eq!(pluck(&rooms, "room"), json!(["f", "e", "d", "c", "b", "a"]));
    }
}

#[test]
fn a_hidden_last_message_does_not_affect_the_order() {
    let chat = Chat::guarded(1, "[[room]]\nname = 'hidden'\nhistory = 'nobody'\n");
    for room in ["first", "hidden", "third"] {
        chat.create(room);
    }
    chat.send("hidden", "newest");
    chat.wait_passive();
    let rooms = all_pages(&mut chat.connect("ann"), 1, 4);
    assert_eq!(pluck(&rooms, "room"), json!(["third", "hidden", "first"]));
    assert_eq!(rooms[1].get("last"), None);
}

#[test]
fn a_member_receives_only_the_activating_message() {
    let mut chat = Chat::open(3, "300ms");
    let rooms = ["a", "b", "c", "d", "e", "f"];
    for room in rooms {
        chat.create(room);
    }
    chat.wait_passive();
    let mut ann = chat.connect("ann");
    let mut expect_only = |chat: &Chat, id: &str| {
        for room in rooms {
            chat.send(room, id);
            assert_eq!(ann.expect("message")["id"], id);
        }
        ann.assert_quiet_and_alive();
    };
    expect_only(&chat, "new");

    // The session now stays subscribed, and its node registers with the new owners.
    chat.wait_passive();
    let activations = chat.activations();
    let lost = chat.cluster.nodes[2].metric("ringpost_activations_total");
    chat.cluster.nodes[2].signal(Signal::Kill);
    let id = chat.cluster.nodes[2].id.clone();
    chat.cluster.wait_down(&id, 3 * TIMEOUT);
    chat.wait_passive();
    assert_eq!(chat.activations(), activations - lost);
    expect_only(&chat, "after failover");
}

#[test]
fn a_passive_membership_grants_its_permissions() {
    let chat = Chat::guarded(2, "room = []");
    for room in [
        "send", "type", "join", "history", "presence", "prefs", "read",
    ] {
        chat.create(room);
    }
    chat.send("late", "hidden");
    chat.add(
        "late",
        "ann",
        &json!({"permissions": "r", "history": false}),
    );
    chat.send("late", "shown");
    chat.add("reader", "ann", &json!({"permissions": "r"}));
    chat.add("secret", "bob", &Value::Null);
    chat.wait_passive();

    let mut ann = chat.connect("ann");
    let reply = send_request(&mut ann, json!({"type": "rooms", "only": ["read"]}));
    let last = &reply["rooms"][0]["last"];
    let read =
        json!({"type": "read", "room": "read", "epoch": last["epoch"], "offset": last["offset"]});
    let requests = [
        (message("send", "", 1), "accepted"),
        (message("type", "", 0), "sent"),
        (json!({"type": "join", "room": "join"}), "joined"),
        (
            json!({"type": "prefs", "room": "prefs", "alerts": "none"}),
            "accepted",
        ),
        (read, "accepted"),
        (message("reader", "", 1), "not_allowed"),
        (message("secret", "", 1), "not_allowed"),
        (json!({"type": "join", "room": "plain"}), "not_allowed"),
    ];
    for (number, (mut request, expected)) in requests.into_iter().enumerate() {
        request["id"] = number.to_string().into();
        assert_eq!(outcome(&ann.request(&request)), expected, "{request}");
    }
    for (room, ids) in [("history", ["old"]), ("late", ["shown"])] {
        let request = json!({"type": "history", "stream": format!("room:{room}")});
        let page = send_request(&mut ann, request);
        assert_eq!(pluck(&page["messages"], "id"), json!(ids), "{page}");
    }
    let presence = send_request(&mut ann, json!({"type": "presence", "room": "presence"}));
    assert_eq!(presence["type"], "presence", "{presence}");

    // The subscription depends on the membership.
    ok_no_body(&chat.cluster.nodes[0], "DELETE", "rooms/join/members/ann");
    let is_revoked = |event: &Value| event["type"] == "error" && event["room"] == "join";
    assert!(ann.find(TIMEOUT, is_revoked).is_some());
}

#[test]
fn a_passive_membership_bars_a_reader_from_an_open_room() {
    let chat = Chat::open(2, "300ms");
    for room in ["stored", "transient"] {
        chat.add(room, "ann", &json!({"permissions": "r"}));
    }
    chat.wait_passive();
    let mut ann = chat.connect("ann");
    for (room, qos, expected) in [
        ("stored", 1, "not_allowed"),
        ("transient", 0, "not_allowed"),
        ("plain", 0, "sent"),
    ] {
        assert_eq!(outcome(&ann.request(&message(room, room, qos))), expected);
    }
}

#[test]
fn a_centrifugo_client_is_subscribed_to_its_recent_and_named_rooms() {
    // The rooms must stay active for as long as the client takes to connect.
    let chat = Chat::open(1, "5s");
    chat.create("named");
    let list = ok_no_body(&chat.cluster.nodes[0], "GET", "users/ann/rooms");
    let mut position = list["rooms"][0]["top"].clone();
    position["recover"] = true.into();
    chat.send("named", "missed");
    chat.create("dormant");
    let recent: Vec<_> = (0..100).map(|number| format!("r{number}")).collect();
    for room in &recent {
        chat.add(room, "ann", &Value::Null);
    }
    chat.add("secret", "bob", &Value::Null);
    chat.wait_passive();
    let activations = chat.activations();

    let subs = json!({"named": position, "secret": position});
    let (mut ann, subs) = chat.connect_centrifugo(&subs);
    // A room that takes more than a second is pushed later.
    for room in recent
        .iter()
        .filter(|room| subs.get(room.as_str()).is_none())
    {
        ann.next_push(room);
    }
    assert_eq!((subs.get("dormant"), subs.get("secret")), (None, None));
    wait_until(TIMEOUT, "only these rooms have been activated", || {
        chat.activations() == activations + 101
    });

    // Another connection must not move on to the next hundred.
    let (_, again) = chat.connect_centrifugo(&json!({}));
    assert_eq!(again.get("dormant"), None);

    chat.send("dormant", "new");
    for kind in ["subscribe", "pub"] {
        let push = ann.next_push("dormant");
        assert!(push.get(kind).is_some(), "{push}");
    }
}

#[test]
fn a_centrifugo_client_recovers_a_message_that_was_passivated_while_it_was_away() {
    let chat = Chat::guarded(2, "room = []");
    chat.create("a");
    chat.wait_passive();
    let list = ok_no_body(&chat.cluster.nodes[0], "GET", "users/ann/rooms");
    let mut position = list["rooms"][0]["top"].clone();
    position["recover"] = true.into();
    chat.send("a", "missed");

    // The reply omits a room that takes more than a second to activate.
    let prompt = (0..20).find_map(|_| {
        chat.wait_passive();
        let (ann, subs) = chat.connect_centrifugo(&json!({"a": position}));
        Some((ann, subs.get("a")?.clone()))
    });
    let (mut ann, received) = prompt.expect("a reply includes the room");
    assert!(received.to_string().contains("missed"), "{received}");

    chat.wait_passive();
    let publish = json!({"id": 2, "publish": {"channel": "a", "data": 1}});
    ann.client.send_json(&publish);
    let reply = ann.find(|reply| reply["id"] == 2);
    assert_eq!(reply.get("error"), None, "{reply}");
}
