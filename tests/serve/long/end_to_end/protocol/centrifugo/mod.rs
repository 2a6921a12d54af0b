//! Compatibility tests that run unmodified Centrifugo SDKs against Ringpost.

mod claims;
mod conversations;
mod login;
mod presence;
mod recovery;
mod server_api;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use ringpost_testkit::issuer;
use ringpost_testkit::wait::{TIMEOUT, wait_until};
use ringpost_testkit::{Client, Cluster, Signal, http};
use serde_json::json;

use crate::docs::markdown::root;
use crate::docs::sandbox::{Running, Sandbox};
use crate::docs::snippets::{SECRET, accepting_tokens, signed};

/// Scheme and last path segment of a URL.
const WEBSOCKET: (&str, &str) = ("ws", "websocket");

/// The parsed output of a client.
#[derive(Debug, Default)]
struct ClientOutput {
    /// Numbers received, keyed by channel and sender.
    received: BTreeMap<(String, String), Vec<u64>>,
    /// The channel and number of each publish that was retried.
    retried: BTreeSet<(String, u64)>,
    /// Number of messages published per channel, which the client prints when it stops.
    sent: BTreeMap<String, u64>,
    /// Unexpected lines.
    unexpected: Vec<String>,
}

impl ClientOutput {
    fn parse(running: &Running) -> Self {
        let mut parsed = Self::default();
        // The last line may be incomplete.
        let output = running.output();
        let (lines, _) = output.rsplit_once('\n').unwrap_or_default();
        for line in lines.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            match words[..] {
                ["got", .., "stop"] | ["subscribed" | "error", ..] => {}
                ["got", channel, from, number] => {
                    let key = (channel.to_owned(), from.to_owned());
                    parsed
                        .received
                        .entry(key)
                        .or_default()
                        .push(number.parse().expect("a number"));
                }
                ["again", channel, number, ..] => {
                    let number = number.parse().expect("a number");
                    parsed.retried.insert((channel.to_owned(), number));
                }
                ["sent", channel, count] => {
                    let count = count.parse().expect("a number");
                    parsed.sent.insert(channel.to_owned(), count);
                }
                _ => parsed.unexpected.push(line.to_owned()),
            }
        }
        parsed
    }

    fn count(&self) -> usize {
        self.received.values().map(Vec::len).sum()
    }
}

/// Two clients of the same SDK that publish to each other and to a room.
struct Traffic {
    sandbox: Sandbox,
    users: [Running; 2],
}

impl Traffic {
    const USERS: [&str; 2] = ["alice", "bob"];

    /// Starts both clients. `urls` has the scheme and the last path segment of each client's URL.
    fn start(command: &str, file: &str, urls: [(&str, &str); 2]) -> Option<Self> {
        if !Sandbox::can_run(command) {
            return None;
        }
        let cluster = accepting_tokens(Cluster::reserve(3)).with(&["--compression", "auto"]);
        let mut sandbox = Sandbox::new(cluster.started());
        let script = fs::read_to_string(
            root()
                .join("tests/serve/long/end_to_end/protocol/centrifugo")
                .join(file),
        );
        sandbox.write(file, &script.expect("the script exists"));
        let mut start = |index: usize, encoding| {
            let user = Self::USERS[index];
            let peer = Self::USERS[1 - index];
            let permissions = json!({"sub": user, "rooms": {"talk": "rw"}, "users": {peer: "w"}});
            let address = sandbox.cluster.nodes[index].listen;
            let url = format!("{}://{address}/connection/{}", urls[index].0, urls[index].1);
            sandbox.start(&format!(
                "{command} {url} {} {peer} {encoding}",
                signed(permissions)
            ))
        };
        let users = [start(0, "json"), start(1, "protobuf")];
        let mut traffic = Self { sandbox, users };
        traffic.wait_for_more();
        Some(traffic)
    }

    /// Waits until both clients have received more than 100 new messages.
    #[track_caller]
    fn wait_for_more(&mut self) {
        let before = self
            .users
            .each_ref()
            .map(|user| ClientOutput::parse(user).count());
        wait_until(6 * TIMEOUT, "both clients receive messages", || {
            let more = self.users.iter().zip(before);
            more.into_iter()
                .all(|(user, before)| ClientOutput::parse(user).count() > before + 100)
        });
    }

    #[track_caller]
    fn finish(mut self) {
        let stop =
            |user| json!({"from": "backend", "to": {"user": user}, "id": user, "body": "stop"});
        let stop = json!(Self::USERS.map(stop)).to_string();
        let admin = self.sandbox.cluster.nodes[0].admin;
        let response = http::call(admin, ("POST", "/v1/send"), &[], stop.as_bytes());
        assert_eq!(response.expect("a response").status, 200);
        wait_until(3 * TIMEOUT, "both clients have stopped writing", || {
            self.users
                .iter_mut()
                .all(|user| ClientOutput::parse(user).sent.len() == 2)
        });
        // Messages in flight may still arrive.
        let parse_outputs = || self.users.each_ref().map(ClientOutput::parse);
        let is_complete = || {
            let outputs = parse_outputs();
            let last = |index: usize, channel: &str, from: usize| {
                let key = (channel.to_owned(), Self::USERS[from].to_owned());
                let last = outputs[index].received.get(&key).and_then(|all| all.last());
                last.map(|last| last + 1) == outputs[from].sent.get(channel).copied()
            };
            let inbox = |user: usize| format!("#{}", Self::USERS[user]);
            (0..2).all(|user| {
                last(user, &inbox(user), 1 - user) && last(user, "talk", 0) && last(user, "talk", 1)
            })
        };
        wait_until(TIMEOUT, "all messages have arrived", is_complete);
        let outputs = parse_outputs();
        for (user, output) in outputs.iter().enumerate() {
            assert!(output.unexpected.is_empty(), "{:?}", output.unexpected);
            for ((channel, from), received) in &output.received {
                let sender = if from == Self::USERS[0] {
                    &outputs[0]
                } else {
                    &outputs[1]
                };
                // The sender may have published to the room before this client joined.
                let mut next = if channel == "talk" { received[0] } else { 0 };
                for number in received {
                    let may_be_duplicate = sender.retried.contains(&(channel.clone(), *number));
                    assert!(
                        *number == next || *number < next && may_be_duplicate,
                        "user {user} got {number} from {from} in {channel} instead of {next}"
                    );
                    next = next.max(number + 1);
                }
                println!(
                    "{from} to {channel}: {} messages, {} retried",
                    received.len(),
                    sender.retried.len()
                );
            }
        }
    }
}

/// Kills a node without clients and then one with a client, and finishes with a rolling restart.
fn survives_crashes_and_restarts(command: &str, file: &str, urls: [(&str, &str); 2]) {
    let Some(mut traffic) = Traffic::start(command, file, urls) else {
        return;
    };
    for (node, signal) in [
        (2, Signal::Kill),
        (0, Signal::Kill),
        (0, Signal::Terminate),
        (1, Signal::Terminate),
        (2, Signal::Terminate),
    ] {
        let cluster = &mut traffic.sandbox.cluster;
        cluster.nodes[node].signal(signal);
        if signal == Signal::Terminate {
            cluster.nodes[node].wait_exit(3 * TIMEOUT);
        }
        cluster.nodes[node].start();
        cluster.wait_settled(3 * TIMEOUT);
        traffic.wait_for_more();
    }
    traffic.finish();
}

#[test]
fn a_subscription_token_cannot_open_or_refresh_a_connection() {
    let cluster = accepting_tokens(Cluster::reserve(1)).started();
    let url = format!("ws://{}/connection/websocket", cluster.nodes[0].listen);
    let connect = |token: &str| {
        let mut client = Client::connect(&url).expect("the handshake succeeds");
        client.send_json(&json!({"id": 1, "connect": {"token": token}}));
        client
    };
    let subscription = signed(json!({"sub": "alice", "channel": "a"}));
    let (_, code) = connect(&subscription).read_to_close(TIMEOUT);
    assert_eq!(code, Some(3500));
    let mut client = connect(&signed(json!({"sub": "alice"})));
    let connected = client.recv_json(TIMEOUT);
    assert_eq!(connected["connect"]["expires"], true, "{connected}");
    client.send_json(&json!({"id": 2, "refresh": {"token": subscription}}));
    assert_eq!(client.recv_json(TIMEOUT)["error"]["code"], 103);
    client.send_json(&json!({"id": 3, "refresh": {"token": signed(json!({"sub": "alice"}))}}));
    assert_eq!(client.recv_json(TIMEOUT)["refresh"]["expires"], true);
}

#[test]
fn only_a_subscription_with_a_token_expires() {
    let cluster = accepting_tokens(Cluster::reserve(1)).started();
    let url = format!("ws://{}/connection/websocket", cluster.nodes[0].listen);
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let token = signed(json!({"sub": "alice", "rooms": {"a": "r"}}));
    client.send_json(&json!({"id": 1, "connect": {"token": token}}));
    let token = signed(json!({"sub": "alice", "channel": "a"}));
    let with_token = json!({"id": 2, "subscribe": {"channel": "a", "token": token}});
    let unsubscribe = json!({"id": 3, "unsubscribe": {"channel": "a"}});
    let without_token = json!({"id": 4, "subscribe": {"channel": "a"}});
    let subscribed = |client: &mut Client, id: u32| loop {
        let reply = client.recv_json(TIMEOUT);
        if reply["id"] == id {
            assert!(reply["subscribe"].is_object(), "{reply}");
            break reply["subscribe"].clone();
        }
    };
    client.send_text(&format!("{with_token}\n{unsubscribe}\n{without_token}"));
    assert_ne!(subscribed(&mut client, 4)["expires"], true);
    client.send_json(&unsubscribe);
    client.send_json(&json!({"id": 5, "subscribe": with_token["subscribe"]}));
    assert_eq!(subscribed(&mut client, 5)["expires"], true);
}

#[test]
fn the_admin_port_tells_clients_that_they_have_the_wrong_port() {
    let cluster = Cluster::of(1, &[]);
    for path in ["/ws", "/locate", "/connection/websocket", "/emulation"] {
        let response = cluster.nodes[0].get_admin(path);
        assert_eq!(response.status, 404, "{path}");
        assert!(
            response.text().contains("this is the admin address"),
            "{path}"
        );
    }
}

#[test]
fn emulation_requests_need_an_existing_session() {
    let cluster = Cluster::of(2, &[]);
    let listen = cluster.nodes[0].listen;
    let status = |method, path, body: &str| {
        let response = http::call(listen, (method, path), &[], body.as_bytes());
        response.expect("a response").status
    };
    for node in ["n1", "n2"] {
        let command = json!({"session": "0123", "node": node, "data": "{}"}).to_string();
        assert_eq!(status("POST", "/emulation", &command), 404, "{node}");
    }
    assert_eq!(status("POST", "/emulation", "{}"), 400);
    assert_eq!(status("GET", "/emulation", ""), 405);
    assert_eq!(status("OPTIONS", "/connection/http_stream", ""), 204);
    let oversized = "x".repeat(1024 * 1024);
    assert_eq!(status("POST", "/emulation", &oversized), 413);
}

#[test]
fn the_javascript_client_can_do_what_its_tokens_allow() {
    if !Sandbox::can_run("node features.mjs") {
        return;
    }
    let cluster = accepting_tokens(Cluster::reserve(1)).started();
    let mut sandbox = Sandbox::new(cluster);
    let script = fs::read_to_string(
        root().join("tests/serve/long/end_to_end/protocol/centrifugo/features.mjs"),
    );
    sandbox.write("features.mjs", &script.expect("the script exists"));
    let address = sandbox.cluster.nodes[0].listen;
    let permissions = json!({"sub": "alice", "rooms": {"open": "rw"}, "channels": ["news"], "subs": {"team": {}}});
    let expired = issuer::sign_with_secret(
        SECRET,
        &json!({"sub": "alice", "exp": issuer::now() - 3600}),
    );
    let subscription = signed(json!({"sub": "alice", "channel": "private"}));
    let mut running = sandbox.start(&format!(
        "node features.mjs ws://{address}/connection/websocket {} {expired} {subscription}",
        signed(permissions)
    ));
    wait_until(6 * TIMEOUT, "the client has exited", || {
        running.status().is_some()
    });
    let expected = r##"server-side ["#alice","news","team"]
closed unsubscribed 103
private unsubscribed 103
private "subscribed"
publish {}
received [{"n":1},"alice","string"]
publish to another user "error 103"
history [1,2]
latest [3,2]
since [2,3]
unknown position "error 112"
top [0,true]
another inbox "error 103"
presence ["alice"]
stats {"numUsers":1,"numClients":1}
rpc "error 108"
open unsubscribed 0
empty [{"clients":{}},{"numUsers":0,"numClients":0}]
"##;
    assert_eq!(running.output(), expected);
}

#[test]
fn the_javascript_client_survives_crashes_and_restarts() {
    // The second client uses HTTP streaming.
    let urls = [WEBSOCKET, ("http", "http_stream")];
    survives_crashes_and_restarts("node talk.mjs", "talk.mjs", urls);
}

#[test]
fn the_python_client_survives_crashes_and_restarts() {
    survives_crashes_and_restarts("python talk.py", "talk.py", [WEBSOCKET; 2]);
}
