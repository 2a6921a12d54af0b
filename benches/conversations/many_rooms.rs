//! Measures room list latency and connect time for a user with many conversations.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, Node, TIMEOUT};
use serde_json::{Value, json};

use crate::{Scale, backend, median};

const LIST_MAX: Duration = Duration::from_millis(10);
const CONNECT_MAX: Duration = Duration::from_millis(100);

/// Builds one message with this ID for each of the agent's rooms.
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

/// Starts a cluster in which `agent` shares each room with one other user, and has one unread
/// message in each.
fn support_desk(rooms: usize) -> Cluster {
    // The agent requests its room list back to back, which exceeds the default rate limit.
    let unlimited = ["--message-rate", "1000000", "--message-burst", "1000000"];
    let cluster = Cluster::of(3, &unlimited);
    for number in 0..rooms {
        let members = ["agent".to_owned(), format!("user-{number}")];
        backend::add_members(&cluster.nodes[0], &format!("room-{number}"), &members);
    }
    backend::send(&cluster.nodes[0], &to_each_room(rooms, "first"));
    cluster
}

/// Adds typical room data to every room, and sets the agent's preferences for it.
fn add_data_and_prefs(node: &Node, rooms: usize) {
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

/// Measures the latency of the full room list, including last messages, data and preferences. A
/// `ping` serves as the baseline.
pub fn measure_list(scale: Scale) -> bool {
    let (rooms, rounds) = scale.pick((200, 500), (60, 3));
    let cluster = support_desk(rooms);
    add_data_and_prefs(&cluster.nodes[0], rooms);
    let (mut agent, _) = Client::welcomed(&cluster.nodes[0].url("agent"));
    let mut round_trip = |request: Value| {
        let start = Instant::now();
        agent.send_json(&request);
        let reply = agent.text(TIMEOUT).expect("a reply");
        (start.elapsed(), reply)
    };
    let mut lists = Vec::new();
    let mut pings = Vec::new();
    for _ in 0..rounds {
        let (time, reply) = round_trip(json!({"type": "rooms", "id": "l", "limit": rooms}));
        let list: Value = serde_json::from_str(&reply).expect("JSON");
        assert_eq!(list["unread"], rooms, "{list}");
        let entry = &list["rooms"][rooms - 1];
        assert_eq!(entry["last"]["id"], "first", "{list}");
        assert!(entry["data"]["title"].is_string(), "{entry}");
        assert_eq!(entry["prefs"]["data"]["folder"], "orders", "{entry}");
        lists.push(time);
        pings.push(round_trip(json!({"type": "ping", "id": "p"})).0);
    }
    let list = median(lists);
    let ping = median(pings);
    println!("median latency of a {rooms}-room list: {list:.2?} (target: at most {LIST_MAX:?})");
    println!("median latency of a ping: {ping:.2?}");
    list <= LIST_MAX
}

/// Measures the time from the first TCP connect to `welcome`, with a user who has no rooms as the
/// baseline. A message sent to each room right after `welcome` proves that all rooms are already
/// live.
pub fn measure_connect(scale: Scale) -> bool {
    let (rooms, rounds) = scale.pick((1000, 21), (60, 1));
    let cluster = support_desk(rooms);
    let node = &cluster.nodes[cluster.owner("agent")];
    let roomless = cluster.user_of(cluster.owner("agent"), "stranger");
    let connect = |user: &str| {
        let start = Instant::now();
        let (client, _) = Client::welcomed(&node.url(user));
        (client, start.elapsed())
    };
    let mut welcomes = Vec::new();
    let mut deliveries = Vec::new();
    let mut baselines = Vec::new();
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
        let (roomless, baseline) = connect(&roomless);
        baselines.push(baseline);
        roomless.close();
    }
    let welcome = median(welcomes);
    println!(
        "median time until {rooms} rooms are live: {welcome:.2?} (target: at most {CONNECT_MAX:?})"
    );
    println!(
        "median time until a message from each room arrives: {:.2?}",
        median(deliveries)
    );
    println!("baseline (user with no rooms): {:.2?}", median(baselines));
    welcome <= CONNECT_MAX
}
