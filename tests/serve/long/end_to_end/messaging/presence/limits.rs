//! `--max-sessions-per-user`, which must hold exactly even when sessions open concurrently on
//! different nodes.

use std::thread;

use ringpost_testkit::{Client, Cluster, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

/// Concurrently opens ten sessions for `user` across all nodes. Returns the accepted sessions, and
/// the close codes of the rejected ones.
fn race(cluster: &Cluster, user: &str) -> (Vec<Client>, Vec<Option<u16>>) {
    let connect = |index: usize| {
        let url = format!("{}&redirect=never", cluster.nodes[index % 3].url(user));
        let mut client = Client::connect(&url).expect("the handshake succeeds");
        let first = client.text(TIMEOUT).map_or(Value::Null, |text| {
            serde_json::from_str(&text).expect("valid JSON")
        });
        if first["type"] == "welcome" {
            Ok(client)
        } else {
            Err(client.read_to_close(TIMEOUT).1)
        }
    };
    let all: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..10)
            .map(|index| scope.spawn(move || connect(index)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("the client connects"))
            .collect()
    });
    let mut welcomed = Vec::new();
    let mut rejected = Vec::new();
    for result in all {
        match result {
            Ok(client) => welcomed.push(client),
            Err(code) => rejected.push(code),
        }
    }
    (welcomed, rejected)
}

fn session_count(cluster: &Cluster, user: &str) -> usize {
    let user = cluster.nodes[0]
        .get_admin(&format!("/v1/users/{user}"))
        .json();
    user["sessions"]
        .as_array()
        .expect("`sessions` is an array")
        .len()
}

#[test]
fn limit_holds_when_sessions_open_concurrently_on_all_nodes() {
    let cluster = Cluster::of(3, &["--max-sessions-per-user", "3"]);
    for owner in 0..3 {
        let user = cluster.user_of(owner, "racer");
        let (mut welcomed, rejected) = race(&cluster, &user);
        assert_eq!(welcomed.len(), 3, "{rejected:?}");
        assert_eq!(rejected, [Some(4509); 7]);
        for client in &mut welcomed {
            client.assert_quiet_and_alive();
        }
        // Closing a session frees a slot for another.
        welcomed.pop().expect("three sessions").close();
        wait_until(TIMEOUT, "the session is closed", || {
            session_count(&cluster, &user) == 2
        });
        let (more, rejected) = race(&cluster, &user);
        assert_eq!((more.len(), rejected.len()), (1, 9));
    }
    for name in ["sessions_over_limit", "handshakes_rejected"] {
        let rejected: u64 = cluster
            .nodes
            .iter()
            .map(|node| node.metric(&format!("ringpost_{name}_total")))
            .sum();
        assert_eq!(rejected, 3 * (7 + 9), "{name}");
    }
}

#[test]
fn replace_oldest_closes_the_oldest_sessions() {
    let args = [
        "--max-sessions-per-user",
        "2",
        "--at-session-limit",
        "replace-oldest",
    ];
    let cluster = Cluster::of(3, &args);
    for owner in 0..3 {
        let user = cluster.user_of(owner, "racer");
        let mut clients: Vec<_> = (0..4)
            .map(|index| {
                let node = &cluster.nodes[(owner + index) % 3];
                let url = format!("{}&redirect=never", node.url(&user));
                let client = Client::welcomed(&url).0;
                let expected = (index + 1).min(2);
                wait_until(TIMEOUT, "the owner learns of the session", || {
                    session_count(&cluster, &user) == expected
                });
                client
            })
            .collect();
        for client in &mut clients[..2] {
            assert_eq!(client.read_to_close(TIMEOUT).1, Some(4511));
        }
        for client in &mut clients[2..] {
            client.assert_quiet_and_alive();
        }
        assert_eq!(session_count(&cluster, &user), 2);
    }
}

#[test]
fn failover_keeps_sessions_open_and_still_enforces_the_limit() {
    let mut cluster = Cluster::of(3, &["--max-sessions-per-user", "2"]);
    let user = cluster.user_of(0, "user");
    let url = format!("{}&redirect=never", cluster.nodes[1].url(&user));
    let mut clients = [Client::welcomed(&url).0, Client::welcomed(&url).0];
    cluster.nodes[0].signal(Signal::Kill);
    let id = cluster.nodes[0].id.clone();
    cluster.wait_down(&id, TIMEOUT);
    for client in &mut clients {
        client.assert_quiet_and_alive();
    }
    let mut third = Client::connect(&url).expect("the handshake succeeds");
    assert_eq!(third.read_to_close(TIMEOUT).1, Some(4509));
}

#[test]
fn requests_before_the_welcome_are_queued_and_dropped_on_rejection() {
    // Keep the other node from marking the paused one as down.
    let flags = ["--max-sessions-per-user", "1", "--suspicion-timeout", "30s"];
    let mut cluster = Cluster::of(2, &flags);
    let full = cluster.user_of(0, "full");
    let free = cluster.user_of(0, "free");
    let mut first = Client::welcomed(&cluster.nodes[0].url(&full)).0;
    let mut bob = Client::welcomed(&cluster.nodes[1].url(&cluster.user_of(1, "bob"))).0;
    let room = cluster.user_of(1, "room");
    bob.send_json(&json!({"type":"join","id":"k","room":room}));
    assert_eq!(bob.reply_to("k", TIMEOUT)["status"], "joined");
    // Pause the node that owns both users.
    cluster.nodes[0].signal(Signal::Stop);
    let mut guests = [&full, &free].map(|user| {
        let url = format!("{}&redirect=never", cluster.nodes[1].url(user));
        let mut guest = Client::connect(&url).expect("the handshake succeeds");
        let join = json!({"type":"join","id":"j","room":room});
        let send = json!({"type":"send","id":"m","to":{"room":room},"body":1,"qos":0});
        guest.send_json(&join);
        guest.send_json(&send);
        guest
    });
    bob.assert_quiet_and_alive();
    bob.assert_quiet_and_alive();
    cluster.nodes[0].signal(Signal::Continue);
    let (texts, code) = guests[0].read_to_close(TIMEOUT);
    assert_eq!(code, Some(4509), "{texts:?}");
    assert_eq!(texts.len(), 1, "more than an error: {texts:?}");
    guests[1].expect("welcome");
    assert_eq!(guests[1].reply_to("j", TIMEOUT)["status"], "joined");
    assert_eq!(guests[1].reply_to("m", TIMEOUT)["status"], "sent");
    // Only the accepted session's requests reach the room.
    assert_eq!(bob.expect("joined")["user"], free.as_str());
    assert_eq!(bob.expect("message")["from"], free.as_str());
    bob.assert_quiet_and_alive();
    first.assert_quiet_and_alive();
}

/// Waits for a redirect and follows it. Closes the old session only after the new one is welcomed.
#[track_caller]
fn follow(client: &mut Client, reason: &str) {
    let redirect = client.find(2 * TIMEOUT, |message| message["type"] == "redirect");
    let redirect = redirect.expect("a redirect arrives");
    assert_eq!(redirect["reason"], reason);
    let mut moved = Client::connect(redirect["url"].as_str().expect("a redirect has a URL"))
        .expect("the handshake succeeds");
    moved.expect("welcome");
    std::mem::replace(client, moved).close();
}

#[test]
fn rolling_restart_does_not_reject_users_at_their_limit() {
    for limit in [1, 2] {
        let mut cluster = Cluster::of(3, &["--max-sessions-per-user", &limit.to_string()]);
        let users: Vec<_> = (0..3).map(|owner| cluster.user_of(owner, "user")).collect();
        let mut devices: Vec<Vec<Client>> = users
            .iter()
            .enumerate()
            .map(|(owner, user)| {
                let url = cluster.nodes[owner].url(user);
                (0..limit).map(|_| Client::welcomed(&url).0).collect()
            })
            .collect();
        for (index, devices) in devices.iter_mut().enumerate() {
            // A draining node can only redirect to nodes that it has a link to.
            cluster.wait_settled(3 * TIMEOUT);
            let node = &mut cluster.nodes[index];
            node.signal(Signal::Terminate);
            for device in devices.iter_mut() {
                follow(device, "drain");
            }
            node.wait_exit(TIMEOUT);
            node.start();
            for device in devices {
                follow(device, "moved");
            }
        }
        cluster.wait_settled(3 * TIMEOUT);
        for (user, devices) in users.iter().zip(&mut devices) {
            // An old session may briefly outlive its connection.
            wait_until(TIMEOUT, "only the current sessions are left", || {
                session_count(&cluster, user) == limit
            });
            let (more, rejected) = race(&cluster, user);
            assert_eq!((more.len(), rejected), (0, vec![Some(4509); 10]));
            for device in devices {
                device.send_text(r#"{"type":"ping","id":"p"}"#);
                assert_eq!(device.reply_to("p", TIMEOUT)["type"], "pong");
            }
        }
    }
}
