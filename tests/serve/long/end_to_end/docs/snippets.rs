//! Checks that the clients in `docs/guides/other-languages.md` implement the protocol, with and
//! without tokens. They must follow redirects, handle receipts, send acks, resume from their
//! position after the owner crashes, and move back once it restarts.

use std::fs;
use std::time::Duration;

use ringpost_testkit::client::Client;
use ringpost_testkit::issuer;
use ringpost_testkit::wait::{TIMEOUT, wait_until, within};
use ringpost_testkit::{Cluster, Signal};
use ringpost_testkit::{http, skipped};
use serde_json::{Value, json};

use super::browser;
use super::markdown::{read, root};
use super::sandbox::Sandbox;
use super::stub_server::{self, UNAUTHORIZED};

/// Returns a client's output so far. Panics if the client is a process that has exited.
type Printed<'a> = dyn FnMut() -> String + 'a;

const PROGRAMS: [&str; 4] = [
    "python with_websockets.py",
    "python with_aiohttp.py",
    "node with_ws.mjs",
    "go run with_gorilla.go",
];

/// The secret that test tokens are signed with.
pub const SECRET: &str = "0123456789abcdef0123456789abcdef";

/// Returns a token that allows sending to any user.
fn token(user: &str) -> String {
    signed(json!({"sub": user, "users": {"*": "rw"}}))
}

/// Signs a token with `claims` that is valid for an hour.
pub fn signed(mut claims: Value) -> String {
    claims["exp"] = json!(issuer::now() + 3600);
    issuer::sign_with_secret(SECRET, &claims)
}

/// Starts a cluster that accepts tokens from [`signed`].
fn with_tokens(nodes: usize) -> Cluster {
    accepting_tokens(Cluster::reserve(nodes)).started()
}

/// Configures `cluster` to accept tokens from [`signed`] the next time its nodes start.
pub fn accepting_tokens(cluster: Cluster) -> Cluster {
    let file = cluster.directory.join("jwt-secret");
    fs::write(&file, SECRET).expect("a writable file");
    let file = file.to_str().expect("UTF-8").to_owned();
    cluster.with(&["--jwt-secret-file", &file])
}

/// Returns a user that is owned by the given node, on a cluster where lookups require a token.
fn user_with_a_token(cluster: &Cluster, node: usize, prefix: &str) -> String {
    let owner = |user: &String| {
        let bearer = format!("Bearer {}", token(user));
        let headers = [("Authorization", bearer.as_str())];
        let response = http::get_with(cluster.nodes[0].listen, "/locate", &headers);
        response.expect("a response").json()["node"].clone()
    };
    let mut names = (0..10_000).map(|number| format!("{prefix}{number}"));
    let found = names.find(|user| owner(user) == cluster.nodes[node].id.as_str());
    found.expect("each node owns users")
}

/// Three nodes and two users. The client under test connects to the first node and is redirected to
/// the second, which owns its user and is later killed. It exchanges messages with a friend, who is
/// owned by the first node.
struct Fixture {
    sandbox: Sandbox,
    user: String,
    friend: String,
    tokens: bool,
}

impl Fixture {
    /// Starts a cluster that does not require tokens.
    fn new() -> Self {
        let cluster = Cluster::of(3, &[]);
        let user = cluster.user_of(1, "alice");
        let friend = cluster.user_of(0, "bob");
        Self::of(cluster, user, friend, false)
    }

    fn with_tokens() -> Self {
        let cluster = with_tokens(3);
        let user = user_with_a_token(&cluster, 1, "alice");
        let friend = user_with_a_token(&cluster, 0, "bob");
        Self::of(cluster, user, friend, true)
    }

    fn of(cluster: Cluster, user: String, friend: String, tokens: bool) -> Self {
        let sandbox = Sandbox::new(cluster);
        for block in read("docs/guides/other-languages.md").blocks {
            if let Some(file) = block.value("file") {
                sandbox.write(file, &block.text);
            }
        }
        Self {
            sandbox,
            user,
            friend,
            tokens,
        }
    }

    /// Returns the client's arguments: the URL, the friend's ID, and a token if one is required.
    fn arguments(&self) -> String {
        let node = &self.sandbox.cluster.nodes[0];
        if self.tokens {
            let token = token(&self.user);
            return format!("'ws://{}/ws' {} {token}", node.listen, self.friend);
        }
        format!("'{}' {}", node.url(&self.user), self.friend)
    }

    /// Returns the URL that the friend connects to.
    fn friend_url(&self) -> String {
        let node = &self.sandbox.cluster.nodes[0];
        if self.tokens {
            return format!("ws://{}/ws?token={}", node.listen, token(&self.friend));
        }
        node.url(&self.friend)
    }

    /// Sends a message to the client and waits until the client acknowledges it.
    fn send_and_await_ack(&self, friend: &mut Client, id: &str) {
        let send = json!({"type": "send", "id": id, "to": {"user": self.user}, "body": id, "notify": true});
        friend.send_json(&send);
        // The receipt and the delivery notice can arrive in either order. An earlier message's
        // notice may be sent again, because a crash can lose its ack.
        let mut accepted = false;
        let mut delivered = false;
        while !(accepted && delivered) {
            // The client may still be backing off before it reconnects.
            let frame = friend.recv_json(3 * TIMEOUT);
            accepted |= frame["id"] == id && frame["status"] == "accepted";
            delivered |= frame["id"] == id && frame["type"] == "delivered";
            assert_ne!(frame["status"], "failed", "{frame}");
        }
    }

    /// Exercises the client before its node crashes, while the node is down, and after it restarts.
    fn run_crash_scenario(&mut self, printed: &mut Printed<'_>) {
        let (mut friend, _) = Client::welcomed(&self.friend_url());
        // Allow time for a compiler or browser to start.
        let greeting: Value = friend.recv_json(12 * TIMEOUT);
        assert_eq!(greeting["type"], "message", "{greeting}");
        assert_eq!(greeting["body"], "good morning", "{greeting}");
        assert_eq!(greeting["from"], self.user.as_str(), "{greeting}");
        wait_for(printed, "welcome n2", 1);
        wait_for(printed, "receipt accepted", 1);
        self.send_and_await_ack(&mut friend, "one");
        wait_for(printed, &line(&self.friend, "one"), 1);

        let cluster = &mut self.sandbox.cluster;
        cluster.nodes[1].signal(Signal::Kill);
        cluster.wait_down("n2", 3 * TIMEOUT);
        self.send_and_await_ack(&mut friend, "two");
        wait_for(printed, &line(&self.friend, "two"), 1);

        let cluster = &mut self.sandbox.cluster;
        cluster.nodes[1].start();
        cluster.wait_settled(3 * TIMEOUT);
        wait_for(printed, "welcome n2", 2);
        self.send_and_await_ack(&mut friend, "three");
        wait_for(printed, &line(&self.friend, "three"), 1);
        let output = printed();
        for line in ["one", "two", "three"].map(|body| line(&self.friend, body)) {
            assert_eq!(count(&output, &line), 1, "{output}");
        }
        assert_eq!(count(&output, "receipt accepted"), 1, "{output}");
    }
}

fn line(from: &str, body: &str) -> String {
    format!("message from {from}: \"{body}\"")
}

fn count(output: &str, line: &str) -> usize {
    output.lines().filter(|actual| *actual == line).count()
}

#[track_caller]
fn wait_for(printed: &mut Printed<'_>, line: &str, times: usize) {
    wait_with_timeout(3 * TIMEOUT, printed, line, times);
}

/// Waits for a client's first line of output, allowing time for a compiler or browser to start.
#[track_caller]
fn wait_for_start(printed: &mut Printed<'_>, line: &str) {
    wait_with_timeout(12 * TIMEOUT, printed, line, 1);
}

#[track_caller]
fn wait_with_timeout(timeout: Duration, printed: &mut Printed<'_>, line: &str, times: usize) {
    let result = within(timeout, || count(&printed(), line) >= times);
    assert!(
        result.is_some(),
        "expected `{line}` {times} times in:\n{}",
        printed()
    );
}

/// Runs [`Fixture::run_crash_scenario`] against the client that `command` starts.
fn assert_survives_a_crash(command: &str, fixture: fn() -> Fixture) {
    if !Sandbox::can_run(command) {
        return;
    }
    let mut fixture = fixture();
    let line = format!("{command} {}", fixture.arguments());
    let mut running = fixture.sandbox.start(&line);
    fixture.run_crash_scenario(&mut || {
        assert!(
            running.status().is_none(),
            "the client exited:\n{}",
            running.output()
        );
        running.output()
    });
    fixture.sandbox.end(running);
}

#[test]
fn client_without_a_token_survives_a_crash() {
    assert_survives_a_crash("python with_websockets.py", Fixture::new);
}

#[test]
fn websockets_client_survives_a_crash() {
    assert_survives_a_crash("python with_websockets.py", Fixture::with_tokens);
}

#[test]
fn aiohttp_client_survives_a_crash() {
    assert_survives_a_crash("python with_aiohttp.py", Fixture::with_tokens);
}

#[test]
fn ws_client_survives_a_crash() {
    assert_survives_a_crash("node with_ws.mjs", Fixture::with_tokens);
}

#[test]
fn gorilla_client_survives_a_crash() {
    assert_survives_a_crash("go run with_gorilla.go", Fixture::with_tokens);
}

#[test]
fn browser_client_survives_a_crash() {
    let Some(chromium) = browser::chromium() else {
        return skipped("Chromium is not installed (RINGPOST_CHROMIUM)");
    };
    let mut fixture = Fixture::with_tokens();
    let token = token(&fixture.user);
    let query = format!("?user={}&to={}&token={token}", fixture.user, fixture.friend);
    let files = ["index.html", "page.js"].map(|name| (name, fixture.sandbox.path(name)));
    let page = browser::Page::open(&chromium, fixture.sandbox.cluster.ip, &files, &query);
    fixture.run_crash_scenario(&mut || page.printed());
}

#[test]
fn clients_exit_after_a_permanent_rejection() {
    let mut fixture = Fixture::new();
    let nobody = fixture.sandbox.cluster.nodes[0].url("");
    for command in PROGRAMS {
        if Sandbox::can_run(command) {
            let mut running = fixture.sandbox.start(&format!("{command} '{nobody}' bob"));
            let what = format!("{command} exits");
            wait_until(12 * TIMEOUT, &what, || running.status().is_some());
            let status = running.status().expect("an exit status");
            assert!(!status.success(), "{command}: {}", running.output());
        }
    }
}

#[test]
fn clients_retry_after_a_broken_handshake_or_an_expired_ticket() {
    let mut fixture = Fixture::new();
    let node = fixture.sandbox.cluster.nodes[1].url(&fixture.user);
    let owner = format!(
        "HTTP/1.1 307 Temporary Redirect\r\nLocation: {}\r\n",
        node.trim_start_matches("ws:")
    );
    for command in PROGRAMS {
        if Sandbox::can_run(command) {
            let stub = stub_server::open(fixture.sandbox.cluster.ip, &["", UNAUTHORIZED, &owner]);
            let line = format!("{command} 'ws://{stub}/ws' {}", fixture.friend);
            let mut running = fixture.sandbox.start(&line);
            wait_for_start(&mut || running.output(), "welcome n2");
            assert!(running.status().is_none(), "{}", running.output());
            fixture.sandbox.end(running);
        }
    }
}

#[test]
fn browser_client_requests_a_new_url_after_an_expired_ticket() {
    let Some(chromium) = browser::chromium() else {
        return skipped("Chromium is not installed (RINGPOST_CHROMIUM)");
    };
    let fixture = Fixture::of(with_tokens(1), "alice".into(), "bob".into(), true);
    let node = &fixture.sandbox.cluster.nodes[0];
    let sandbox = &fixture.sandbox;
    let located = |credential: &str| {
        let url = json!({"url": format!("ws://{}/ws?hop=1&{credential}", node.listen)});
        format!("HTTP/1.1 200 OK\r\nAccess-Control-Allow-Origin: *\r\n\r\n{url}")
    };
    let good = format!("token={}", token("alice"));
    let responses = [located("ticket=late"), located(&good)];
    let stub = stub_server::open(
        sandbox.cluster.ip,
        &responses.each_ref().map(String::as_str),
    );
    let page = fs::read_to_string(sandbox.path("page.js")).expect("a page");
    let page = page.replace(&node.listen.to_string(), &stub.to_string());
    sandbox.write("page.js", &page);
    let files = ["index.html", "page.js"].map(|name| (name, sandbox.path(name)));
    let page = browser::Page::open(&chromium, sandbox.cluster.ip, &files, "?user=alice&to=bob");
    wait_for_start(&mut || page.printed(), "welcome n1");
}

#[test]
fn guide_contains_all_snippets() {
    let document = read("docs/guides/other-languages.md");
    let files: Vec<_> = document
        .blocks
        .iter()
        .filter_map(|block| block.value("file"))
        .collect();
    let expected = [
        "with_websockets.py",
        "with_aiohttp.py",
        "with_ws.mjs",
        "with_gorilla.go",
        "index.html",
        "page.js",
        "Connect.java",
    ];
    assert_eq!(files, expected, "{}", root().display());
}
