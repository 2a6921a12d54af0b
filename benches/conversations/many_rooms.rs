//! A user with many conversations: the time of its list, and of its connect.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, Node, PATIENCE};
use serde_json::{Value, json};

use crate::{Scale, backend, median};

const LIST_MAX: Duration = Duration::from_millis(10);
const CONNECT_MAX: Duration = Duration::from_millis(100);

/// Returns a message with this id to each of the agent's rooms.
fn to_each_room(rooms: usize, id: &str) -> Vec<Value> {
    let body = "x".repeat(128);
    let message = |number| {
        backend::message(
            &format!("user-{number}"),
            &format!("room-{number}"),
            id,
            &body,
        )
    };
    (0..rooms).map(message).collect()
}

/// Starts a cluster in which `agent` shares each room with another user, and has one unread message there.
fn support_desk(rooms: usize) -> Cluster {
    // The agent asks for its list without a pause, which a client may not.
    let unlimited = ["--message-rate", "1000000", "--message-burst", "1000000"];
    let cluster = Cluster::of(3, &unlimited);
    for number in 0..rooms {
        let members = ["agent".to_owned(), format!("user-{number}")];
        backend::add_members(&cluster.nodes[0], &format!("room-{number}"), &members);
    }
    backend::send(&cluster.nodes[0], &to_each_room(rooms, "first"));
    cluster
}

/// Gives each room the data of a usual chat, and the agent settings for it.
fn add_data_and_settings(node: &Node, rooms: usize) {
    for number in 0..rooms {
        let room = format!("/v1/rooms/room-{number}");
        let data = json!({
            "title": format!("Where is my order {number}?"),
            "avatar": format!("https://example.com/avatars/{number:032}.png"),
            "pins": [{"from": format!("user-{number}"), "id": "first"}],
        });
        node.call_admin("PATCH", &format!("{room}/data"), &data.to_string());
        let prefs = json!({"data": {"folder": "orders", "draft": "x".repeat(64)}});
        node.call_admin(
            "PATCH",
            &format!("{room}/members/agent/prefs"),
            &prefs.to_string(),
        );
    }
}

/// The whole list with all last messages, data and settings, against a `ping`.
pub fn measure_list(scale: Scale) -> bool {
    let (rooms, rounds) = scale.pick((200, 500), (60, 3));
    let cluster = support_desk(rooms);
    add_data_and_settings(&cluster.nodes[0], rooms);
    let (mut agent, _) = Client::welcomed(&cluster.nodes[0].url("agent"));
    let mut ask = |request: Value| {
        let start = Instant::now();
        agent.send_json(&request);
        let reply = agent.text(PATIENCE).expect("a reply");
        (start.elapsed(), reply)
    };
    let (mut lists, mut pings) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let (time, reply) = ask(json!({"type": "rooms", "id": "l", "limit": rooms}));
        let list: Value = serde_json::from_str(&reply).expect("JSON");
        assert_eq!(list["unread"], rooms, "{list}");
        let entry = &list["rooms"][rooms - 1];
        assert_eq!(entry["last"]["id"], "first", "{list}");
        assert!(entry["data"]["title"].is_string(), "{entry}");
        assert_eq!(entry["prefs"]["data"]["folder"], "orders", "{entry}");
        lists.push(time);
        pings.push(ask(json!({"type": "ping", "id": "p"})).0);
    }
    let (list, ping) = (median(lists), median(pings));
    println!(
        "median time of a list of {rooms} conversations with data and settings: {list:.2?} (at most {LIST_MAX:?})"
    );
    println!("of a ping: {ping:.2?}");
    list <= LIST_MAX
}

/// From the first TCP connect to the `welcome`, against a user without rooms. A message that is sent to each room right
/// after the `welcome` shows that all of them are live by then.
pub fn measure_connect(scale: Scale) -> bool {
    let (rooms, rounds) = scale.pick((1000, 21), (60, 1));
    let cluster = support_desk(rooms);
    let node = &cluster.nodes[cluster.owner("agent")];
    let stranger = cluster.user_of(cluster.owner("agent"), "stranger");
    let connect = |user: &str| {
        let start = Instant::now();
        let (client, _) = Client::welcomed(&node.url(user));
        (client, start.elapsed())
    };
    let (mut welcomes, mut deliveries, mut floors) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..rounds {
        let messages = to_each_room(rooms, &format!("m{round}"));
        let start = Instant::now();
        let (mut agent, welcome) = connect("agent");
        backend::send(node, &messages);
        let senders = (0..rooms).map(|_| agent.expect("message")["from"].to_string());
        assert_eq!(senders.collect::<HashSet<_>>().len(), rooms);
        deliveries.push(start.elapsed());
        welcomes.push(welcome);
        agent.close();
        let (stranger, floor) = connect(&stranger);
        floors.push(floor);
        stranger.close();
    }
    let welcome = median(welcomes);
    println!("median time until {rooms} rooms are live: {welcome:.2?} (at most {CONNECT_MAX:?})");
    println!(
        "until a new message from each has come: {:.2?}",
        median(deliveries)
    );
    println!("welcome of a user without rooms: {:.2?}", median(floors));
    welcome <= CONNECT_MAX
}
