//! A node either redirects users that it does not own, or serves them as guests.

use std::time::{Duration, Instant};

use ringpost_testkit::http::exchange;
use ringpost_testkit::{Client, Cluster, Event, Handshake, Response, Signal, TIMEOUT, holds_for};
use serde_json::Value;

use super::{assert_is_owners_url, remote_user, upgrade};

/// Checks a 307 response and returns its `Location`.
#[track_caller]
fn check_redirect(rejection: &Response, cluster: &Cluster, user: &str, owner: usize) -> String {
    assert_eq!(rejection.status, 307, "{rejection:?}");
    let cache = rejection.header("cache-control").unwrap_or_default();
    assert!(cache.contains("no-store"), "{rejection:?}");
    let body = rejection.json();
    let owner = &cluster.nodes[owner];
    assert_eq!(body["node"], owner.id.as_str());
    let url = body["url"].as_str().expect("a URL");
    let location = rejection.header("location").expect("a Location");
    assert_eq!(url, format!("ws:{location}"));
    assert_is_owners_url(url, owner.listen, user);
    location.to_owned()
}

#[test]
fn a_thousand_users_reach_their_owners_through_every_node() {
    // This test is slow. The long suspicion timeout keeps a lagging node in the cluster.
    let cluster = Cluster::of(3, &["--suspicion-timeout", "30s"]);
    let mut per_node = [0; 3];
    for number in 0..1_000 {
        let user = format!("user-{number}");
        let owner = cluster.owner(&user);
        per_node[owner] += 1;
        for (index, node) in cluster.nodes.iter().enumerate() {
            let first = Client::connect(&format!("{}&redirect=http", node.url(&user)));
            let mut client = match first {
                Ok(client) => {
                    assert_eq!(index, owner, "{user} is not redirected to its owner");
                    client
                }
                Err(rejection) => {
                    assert_ne!(index, owner, "{user} is redirected by its owner");
                    let location = check_redirect(&rejection, &cluster, &user, owner);
                    Client::connect(&location).expect("a connection")
                }
            };
            let welcome = client.expect("welcome");
            assert_eq!(welcome["node"], cluster.nodes[owner].id.as_str());
            assert_eq!(welcome["user"], user.as_str());
        }
    }
    println!("users per node: {per_node:?}");
    assert!(per_node.iter().all(|&users| users > 200), "{per_node:?}");
}

#[test]
fn a_redirect_keeps_the_query_and_ignores_client_headers() {
    let cluster = Cluster::of(3, &[]);
    let (at, owner, user) = remote_user(&cluster);
    let own = "&colour=red&epoch=0&offset=0";
    let url = format!("{}{own}&redirect=http", cluster.nodes[at].url(&user));
    let rejection = Client::connect(&url).expect_err("a redirect");
    let location = check_redirect(&rejection, &cluster, &user, owner);
    assert!(location.contains(own), "{location}");

    for header in [
        ("Host", "203.0.113.9"),
        ("X-Forwarded-Host", "evil.example"),
        ("X-Forwarded-Proto", "https"),
        ("X-Forwarded-For", "192.0.2.1"),
        ("Forwarded", "host=evil.example;proto=https"),
    ] {
        let handshake = Handshake::to(&url).header(header.0, header.1);
        let rejection = handshake.connect().expect_err("a redirect");
        check_redirect(&rejection, &cluster, &user, owner);
    }
    let target = format!("GET http://evil.example/ws?user={user}");
    let request = upgrade(&cluster, at).replace("GET /ws?user=alice&hop=1", &target);
    if let Ok(response) = exchange(cluster.nodes[at].listen, request.as_bytes()) {
        let rejected = (400..500).contains(&response.status);
        assert!(!response.text().contains("evil"), "{response:?}");
        if !rejected {
            check_redirect(&response, &cluster, &user, owner);
        }
    }
}

#[test]
fn a_client_that_used_the_owners_url_is_not_redirected_to_it_again() {
    // Mid-rollout, some nodes already advertise the load balancer's URL while others do not.
    let cluster = Cluster::of(2, &[]);
    let (at, owner, user) = remote_user(&cluster);
    let balanced = cluster.nodes[owner].listen.to_string();
    let handshake = Handshake::to(&cluster.nodes[at].url(&user)).header("Host", &balanced);
    let mut client = handshake.connect().expect("the handshake succeeds");
    assert_eq!(
        client.expect("welcome")["node"],
        cluster.nodes[at].id.as_str()
    );
    // Other guests would be redirected after two seconds.
    holds_for(Duration::from_secs(4), "no redirect arrives", || {
        client.assert_quiet_and_alive();
        true
    });
}

#[test]
fn nodes_sharing_a_host_serve_under_their_advertised_paths() {
    // A proxy would route by path, and forward the path unchanged.
    let mut cluster = Cluster::reserve(2);
    for node in &mut cluster.nodes {
        let url = format!("ws://{}/{}", node.listen, node.id);
        node.args.extend(["--advertise-url".to_owned(), url]);
    }
    let cluster = cluster.started();
    let (at, owner, user) = remote_user(&cluster);
    let rejection = Client::connect(&cluster.nodes[at].url(&user)).expect_err("a redirect");
    let location = rejection.header("location").expect("a Location");
    let owner = &cluster.nodes[owner];
    let prefix = format!("//{}/{}/ws?", owner.listen, owner.id);
    assert!(location.starts_with(&prefix), "{location}");
    let mut client = Client::connect(location).expect("a connection");
    assert_eq!(client.expect("welcome")["node"], owner.id.as_str());

    for (target, status) in [
        ("/healthz", 200),
        ("/n2/healthz", 200),
        ("/n1/healthz", 404),
        ("/n20/healthz", 404),
        ("/n2healthz", 404),
        ("/n2", 404),
    ] {
        assert_eq!(owner.get(target).status, status, "{target}");
    }
}

#[test]
fn a_browser_is_redirected_by_a_message_and_a_close() {
    let cluster = Cluster::of(3, &[]);
    let (at, owner, user) = remote_user(&cluster);
    let plain = cluster.nodes[at].url(&user);
    let origin = format!("http://{}:8000", cluster.ip);
    let explicit = format!("{plain}&redirect=frame");
    for handshake in [
        Handshake::to(&explicit),
        Handshake::to(&plain).header("Origin", &origin),
        Handshake::to(&plain).header("Sec-Fetch-Mode", "websocket"),
    ] {
        let mut client = handshake.connect().expect("the handshake succeeds");
        let (texts, code) = client.read_to_close(TIMEOUT);
        assert_eq!(code, Some(4307));
        let [redirect] = texts.as_slice() else {
            panic!("expected one message: {texts:?}");
        };
        let start = r#"{"type":"redirect","url":"ws://"#;
        assert!(redirect.starts_with(start), "{redirect}");
        let redirect: Value = serde_json::from_str(redirect).expect("valid JSON");
        assert_eq!(redirect["reason"], "not_owner");
        let url = redirect["url"].as_str().expect("a URL");
        assert_is_owners_url(url, cluster.nodes[owner].listen, &user);
        let mut next = Client::connect(url).expect("a connection");
        assert_eq!(next.expect("welcome")["user"], user.as_str());
    }
    // The `redirect` parameter takes precedence over browser headers.
    let http = Handshake::to(&format!("{plain}&redirect=http")).header("Origin", &origin);
    let rejection = http.connect().expect_err("a redirect");
    check_redirect(&rejection, &cluster, &user, owner);
    // The owner never redirects.
    let at_owner = format!("{}&redirect=frame", cluster.nodes[owner].url(&user));
    let mut client = Client::connect(&at_owner).expect("the handshake succeeds");
    client.expect("welcome");
}

#[test]
fn a_redirected_browser_that_ignores_the_close_is_disconnected() {
    let cluster = Cluster::of(2, &[]);
    let (at, _, user) = remote_user(&cluster);
    let url = format!("{}&redirect=frame", cluster.nodes[at].url(&user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    client.expect("redirect");
    let closed = Instant::now();
    assert!(matches!(
        client.event(TIMEOUT),
        Some(Event::Close(Some(4307), _))
    ));
    let end = client.event(TIMEOUT);
    assert!(matches!(end, Some(Event::End(_))), "{end:?}");
    println!(
        "the connection ended {:?} after its Close",
        closed.elapsed()
    );
}

#[test]
fn a_client_that_may_not_be_redirected_is_served_as_a_guest() {
    let cluster = Cluster::of(3, &[]);
    let (at, _, user) = remote_user(&cluster);
    for query in [
        "&redirect=never",
        "&hop=1",
        "&hop=1&redirect=http",
        "&hop=1&redirect=frame",
    ] {
        let url = format!("{}{query}", cluster.nodes[at].url(&user));
        let mut client = Client::connect(&url).expect("the handshake succeeds");
        let welcome = client.expect("welcome");
        assert_eq!(welcome["node"], cluster.nodes[at].id.as_str(), "{query}");
        assert_eq!(welcome["user"], user.as_str());
        client.send_text(r#"{"type":"ping","id":"alive?"}"#);
        let mut reply = client.recv_json(TIMEOUT);
        // After two seconds, the node redirects guests that allow a redirect.
        if reply["type"] == "redirect" && !query.contains("never") {
            reply = client.recv_json(TIMEOUT);
        }
        assert_eq!(reply["type"], "pong", "{query}: {reply}");
        client.close();
    }
}

#[test]
fn with_redirect_never_nodes_serve_all_clients_until_a_drain_closes_them() {
    let mut cluster = Cluster::of(2, &["--redirect", "never"]);
    let (at, owner, user) = remote_user(&cluster);
    let node = &cluster.nodes[at];
    let located = node.get(&format!("/locate?user={user}")).json();
    assert_eq!(located["node"], cluster.nodes[owner].id.as_str());
    assert_eq!(located["url"], Value::Null, "nodes do not redirect");
    let origin = format!("http://{}:8000", cluster.ip);
    let url = node.url(&user);
    let mut clients: Vec<_> = ["", "&redirect=http", "&redirect=frame", "&hop=1"]
        .map(|query| Handshake::to(&format!("{url}{query}")))
        .into_iter()
        .chain([Handshake::to(&url).header("Origin", &origin)])
        .map(|handshake| {
            let mut client = handshake.connect().expect("the handshake succeeds");
            assert_eq!(client.expect("welcome")["node"], node.id.as_str());
            client
        })
        .collect();
    // Without this setting, the node would redirect guests after two seconds.
    holds_for(Duration::from_secs(3), "no redirect arrives", || {
        for client in &mut clients {
            client.assert_quiet_and_alive();
        }
        true
    });
    cluster.nodes[at].signal(Signal::Terminate);
    for client in &mut clients {
        let (texts, code) = client.read_to_close(3 * TIMEOUT);
        assert_eq!(
            texts,
            [r#"{"type":"redirect","reason":"drain","after_ms":0}"#]
        );
        assert_eq!(code, Some(1012));
    }
}

/// These guests result from a stale redirect (`hop=1`), so no ring change will move them.
#[test]
fn a_guest_is_redirected_to_its_owner_later_unless_it_forbids_redirects() {
    let cluster = Cluster::of(3, &[]);
    let (at, owner, user) = remote_user(&cluster);
    let [mut pinned, mut movable] = ["&redirect=never", "&hop=1"].map(|query| {
        let url = format!("{}{query}", cluster.nodes[at].url(&user));
        let mut client = Client::connect(&url).expect("the handshake succeeds");
        client.expect("welcome");
        client
    });
    let redirect = movable.expect("redirect");
    assert_eq!(redirect["reason"], "moved");
    let url = redirect["url"].as_str().expect("a URL");
    assert!(
        url.starts_with(&format!("ws://{}/ws?", cluster.nodes[owner].listen)),
        "{url}"
    );
    movable.assert_quiet_and_alive();
    pinned.assert_quiet_and_alive();
}
