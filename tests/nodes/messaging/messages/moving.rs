//! Redirects of connected clients, when their owner changes and when their node drains.

use std::time::{Duration, Instant};

use ringpost_testkit::herd::{assert_no_herd, closes};
use ringpost_testkit::{Client, Cluster, Handshake, PATIENCE, Signal, promised, wait_until};

use super::session_at;

#[test]
fn clients_are_redirected_to_a_new_owner_and_miss_no_messages() {
    let mut cluster = Cluster::of(2, &["--rebalance-rate", "100"]);
    let users: Vec<_> = (0..30).map(|n| format!("user{n}")).collect();
    let mut clients: Vec<_> = users
        .iter()
        .map(|user| Client::welcomed(&cluster.nodes[0].url(user)).0)
        .collect();
    let staying = &users[0];
    let mut guest = session_at(&cluster, 1 - cluster.owner(staying), staying);
    let mut alices = session_at(&cluster, 0, "alice");
    let third = cluster.add();
    cluster.nodes[third].seeds = cluster.seeds();
    cluster.nodes[third].start();
    cluster.wait_settled(3 * PATIENCE);
    for (number, user) in users.iter().enumerate() {
        let id = format!("m{number}");
        wait_until(PATIENCE, "the owner knows the session", || {
            alices.deliver(user, &id, "1") == "sent"
        });
    }
    let mut moved = 0;
    for (user, client) in users.iter().zip(&mut clients) {
        let owner = cluster.owner(user);
        let message = client.find(PATIENCE, |m| m["type"] == "message");
        assert!(message.is_some(), "{user} got no message");
        if owner != third {
            client.assert_quiet_and_alive();
            continue;
        }
        moved += 1;
        let redirect = client.find(PATIENCE, |m| m["type"] == "redirect");
        let redirect = redirect.unwrap_or_else(|| panic!("{user} got no redirect"));
        assert_eq!(redirect["reason"], "moved", "{redirect}");
        assert!(redirect["after_ms"].is_u64(), "{redirect}");
        client.assert_quiet_and_alive();
        let url = redirect["url"].as_str().expect("a redirect has a URL");
        let mut next = Client::connect(url).expect("the new owner accepts the client");
        assert_eq!(
            next.expect("welcome")["node"],
            cluster.nodes[third].id.as_str()
        );
        assert_eq!(alices.deliver(user, "both", "2"), "sent");
        next.expect("message");
        client.expect("message");
    }
    println!("{moved} of {} users moved", users.len());
    assert!((2..=20).contains(&moved), "{moved} users moved");
    guest.expect("message");
    while let Some(text) = guest.text(Duration::from_millis(500)) {
        assert!(
            !text.contains("redirect"),
            "a client with `redirect=never` got {text}"
        );
    }
}

#[test]
fn a_drain_redirects_clients_and_closes_those_that_stay() {
    // With these settings, clients that ignore the redirect are served for ten seconds.
    let flags = ["--drain-timeout", "12s", "--rebalance-rate", "2"];
    let mut cluster = Cluster::of(3, &flags);
    let users = cluster.users_of(0, "u", 10);
    let mut clients: Vec<_> = users
        .iter()
        .map(|user| Client::welcomed(&cluster.nodes[0].url(user)).0)
        .collect();
    let other = cluster.user_of(1, "guest");
    let mut guest = session_at(&cluster, 0, &other);
    let mut alices = session_at(&cluster, 2, "alice");
    cluster.nodes[0].signal(Signal::Terminate);
    let asked = Instant::now();
    for (user, client) in users.iter().zip(&mut clients) {
        let redirect = client.find(Duration::from_secs(12), |m| m["type"] == "redirect");
        let redirect = redirect.unwrap_or_else(|| panic!("{user} got no redirect"));
        assert_eq!(redirect["reason"], "drain", "{redirect}");
        assert!(redirect["after_ms"].is_u64(), "{redirect}");
        let url = redirect["url"].as_str().expect("a redirect has a URL");
        let away = cluster.nodes[1..]
            .iter()
            .any(|n| url.contains(&n.listen.to_string()));
        assert!(away, "{redirect}");
        assert!(
            asked.elapsed() < Duration::from_secs(12),
            "{:?}",
            asked.elapsed()
        );
    }
    // The first client leaves. The others stay, and the node serves them until it closes their connections.
    clients.remove(0).close();
    wait_until(PATIENCE, "the last user is still served", || {
        alices.deliver(&users[9], "late", "1") == "sent"
    });
    clients[8].expect("message");
    for client in &mut clients {
        let (_, code) = client.read_to_close(2 * PATIENCE);
        assert_eq!(code, Some(4307));
    }
    assert_eq!(guest.read_to_close(2 * PATIENCE).1, Some(1012));
    let status = cluster.nodes[0].wait_exit(Duration::from_secs(12));
    println!("the drain took {:?}", asked.elapsed());
    assert_eq!(status.code(), Some(0));
    assert!(
        asked.elapsed() < Duration::from_secs(24),
        "{:?}",
        asked.elapsed()
    );
}

#[test]
fn a_drain_ends_early_when_all_clients_have_left() {
    let mut cluster = Cluster::of(2, &["--drain-timeout", "30s"]);
    let user = cluster.user_of(0, "u");
    let url = cluster.nodes[0].url(&user) + "&colour=red&epoch=0&offset=0";
    let (mut client, _) = Client::welcomed(&url);
    cluster.nodes[0].signal(Signal::Terminate);
    let redirect = client.expect("redirect");
    let url = redirect["url"].as_str().expect("a redirect has a URL");
    // The URL has the client's query without the position, which is outdated. The client adds the current one.
    assert!(url.contains("&colour=red&"), "{url}");
    assert!(!url.contains("epoch") && !url.contains("offset"), "{url}");
    let mut next = Handshake::to(url)
        .connect()
        .expect("the other node accepts the client");
    assert_eq!(next.expect("welcome")["node"], "n2");
    client.close();
    let status = cluster.nodes[0].wait_exit(promised(Duration::from_secs(5)));
    assert_eq!(status.code(), Some(0));
    next.assert_quiet_and_alive();
}

#[test]
fn a_drain_closes_clients_that_it_cannot_redirect_one_after_the_other() {
    let mut cluster = Cluster::of(2, &["--rebalance-rate", "25"]);
    let users = (0..100).map(|n| format!("user{n}"));
    let clients = users.map(|user| session_at(&cluster, 0, &user)).collect();
    cluster.nodes[0].signal(Signal::Terminate);
    let closes = closes(clients, 2 * PATIENCE);
    assert_no_herd(&closes, Duration::from_secs(4));
    // No client was redirected, so the node does not wait for clients to move.
    let status = cluster.nodes[0].wait_exit(promised(Duration::from_secs(3)));
    assert_eq!(status.code(), Some(0));
}

#[test]
fn a_drain_with_few_clients_that_it_cannot_redirect_ends_at_once() {
    let mut cluster = Cluster::of(2, &[]);
    let mut guest = session_at(&cluster, 0, &cluster.user_of(1, "u"));
    cluster.nodes[0].signal(Signal::Terminate);
    let (_, code) = guest.read_to_close(promised(Duration::from_secs(2)));
    assert_eq!(code, Some(1012));
    let status = cluster.nodes[0].wait_exit(promised(Duration::from_secs(3)));
    assert_eq!(status.code(), Some(0));
}
