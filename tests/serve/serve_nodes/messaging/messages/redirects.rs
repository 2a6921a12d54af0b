//! Redirects for connected clients, after an ownership change or during a drain.

use std::time::{Duration, Instant};

use ringpost_testkit::herd::{assert_no_herd, closes};
use ringpost_testkit::{Client, Cluster, Handshake, Signal, TIMEOUT, scaled, wait_until};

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
    let mut alice_client = session_at(&cluster, 0, "alice");
    let third = cluster.add();
    cluster.nodes[third].seeds = cluster.seeds();
    cluster.nodes[third].start();
    cluster.wait_settled(3 * TIMEOUT);
    for (number, user) in users.iter().enumerate() {
        let id = format!("m{number}");
        wait_until(TIMEOUT, "the owner learns of the session", || {
            alice_client.deliver(user, &id, "1") == "sent"
        });
    }
    let mut moved = 0;
    for (user, client) in users.iter().zip(&mut clients) {
        let owner = cluster.owner(user);
        let message = client.find(TIMEOUT, |m| m["type"] == "message");
        assert!(message.is_some(), "{user} got no message");
        if owner != third {
            client.assert_quiet_and_alive();
            continue;
        }
        moved += 1;
        let redirect = client.find(TIMEOUT, |m| m["type"] == "redirect");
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
        assert_eq!(alice_client.deliver(user, "both", "2"), "sent");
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
fn drain_redirects_clients_and_closes_those_that_stay() {
    // With these settings, the node keeps serving clients that ignore the redirect for 10 seconds.
    let flags = ["--drain-timeout", "12s", "--rebalance-rate", "2"];
    let mut cluster = Cluster::of(3, &flags);
    let users = cluster.users_of(0, "u", 10);
    let mut clients: Vec<_> = users
        .iter()
        .map(|user| Client::welcomed(&cluster.nodes[0].url(user)).0)
        .collect();
    let other = cluster.user_of(1, "guest");
    let mut guest = session_at(&cluster, 0, &other);
    let mut alice_client = session_at(&cluster, 2, "alice");
    cluster.nodes[0].signal(Signal::Terminate);
    let started_at = Instant::now();
    for (user, client) in users.iter().zip(&mut clients) {
        let redirect = client.find(Duration::from_secs(12), |m| m["type"] == "redirect");
        let redirect = redirect.unwrap_or_else(|| panic!("{user} got no redirect"));
        assert_eq!(redirect["reason"], "drain", "{redirect}");
        assert!(redirect["after_ms"].is_u64(), "{redirect}");
        let url = redirect["url"].as_str().expect("a redirect has a URL");
        let is_another_node = cluster.nodes[1..]
            .iter()
            .any(|n| url.contains(&n.listen.to_string()));
        assert!(is_another_node, "{redirect}");
        assert!(
            started_at.elapsed() < Duration::from_secs(12),
            "{:?}",
            started_at.elapsed()
        );
    }
    // The first client leaves. The rest stay, and are served until the node closes their
    // connections.
    clients.remove(0).close();
    wait_until(TIMEOUT, "the last user is still served", || {
        alice_client.deliver(&users[9], "late", "1") == "sent"
    });
    clients[8].expect("message");
    for client in &mut clients {
        let (_, code) = client.read_to_close(2 * TIMEOUT);
        assert_eq!(code, Some(4307));
    }
    assert_eq!(guest.read_to_close(2 * TIMEOUT).1, Some(1012));
    let status = cluster.nodes[0].wait_exit(Duration::from_secs(12));
    println!("the drain took {:?}", started_at.elapsed());
    assert_eq!(status.code(), Some(0));
    assert!(
        started_at.elapsed() < Duration::from_secs(24),
        "{:?}",
        started_at.elapsed()
    );
}

#[test]
fn drain_ends_early_once_all_clients_have_left() {
    let mut cluster = Cluster::of(2, &["--drain-timeout", "30s"]);
    let user = cluster.user_of(0, "u");
    let url = cluster.nodes[0].url(&user) + "&color=red&epoch=0&offset=0";
    let (mut client, _) = Client::welcomed(&url);
    cluster.nodes[0].signal(Signal::Terminate);
    let redirect = client.expect("redirect");
    let url = redirect["url"].as_str().expect("a redirect has a URL");
    // The URL preserves the client's query, except for the stale position. The client adds its
    // current one.
    assert!(url.contains("&color=red&"), "{url}");
    assert!(!url.contains("epoch") && !url.contains("offset"), "{url}");
    let mut next = Handshake::to(url)
        .connect()
        .expect("the other node accepts the client");
    assert_eq!(next.expect("welcome")["node"], "n2");
    client.close();
    let status = cluster.nodes[0].wait_exit(scaled(Duration::from_secs(5)));
    assert_eq!(status.code(), Some(0));
    next.assert_quiet_and_alive();
}

#[test]
fn drain_staggers_the_closes_of_clients_it_cannot_redirect() {
    let mut cluster = Cluster::of(2, &["--rebalance-rate", "25"]);
    let users = (0..100).map(|n| format!("user{n}"));
    let clients = users.map(|user| session_at(&cluster, 0, &user)).collect();
    cluster.nodes[0].signal(Signal::Terminate);
    let closes = closes(clients, 2 * TIMEOUT);
    assert_no_herd(&closes, Duration::from_secs(4));
    // All sessions have ended, so the node has no reason to wait.
    let status = cluster.nodes[0].wait_exit(scaled(Duration::from_secs(3)));
    assert_eq!(status.code(), Some(0));
}

#[test]
fn drain_soon_closes_a_client_that_ignores_a_redirect_without_a_url() {
    let mut cluster = Cluster::of(2, &[]);
    let mut guest = session_at(&cluster, 0, &cluster.user_of(1, "u"));
    cluster.nodes[0].signal(Signal::Terminate);
    let (_, code) = guest.read_to_close(scaled(Duration::from_secs(4)));
    assert_eq!(code, Some(1012));
    let status = cluster.nodes[0].wait_exit(scaled(Duration::from_secs(3)));
    assert_eq!(status.code(), Some(0));
}
