//! The clients of `docs/guides/other-languages.md` follow the protocol, with and without tokens. They follow redirects, get receipts
//! and send acks. After a crash of the owner, they resume from their position, and later return to the restarted owner.

use std::fs;
use std::time::Duration;

use ringpost_testkit::client::Client;
use ringpost_testkit::issuer;
use ringpost_testkit::wait::{PATIENCE, wait_until, within};
use ringpost_testkit::{Cluster, Signal};
use ringpost_testkit::{http, skipped};
use serde_json::{Value, json};

use super::browser;
use super::markdown::{read, root};
use super::sandbox::Sandbox;
use super::stub_server::{self, UNAUTHORIZED};

/// Returns the output of a client so far. Panics if the client is a command that has ended.
type Printed<'a> = dyn FnMut() -> String + 'a;

const PROGRAMS: [&str; 4] = [
    "python with_websockets.py",
    "python with_aiohttp.py",
    "node with_ws.mjs",
    "go run with_gorilla.go",
];

/// The secret that signs the tokens.
pub const SECRET: &str = "0123456789abcdef0123456789abcdef";

/// Returns a token that allows messages to all users.
fn token(user: &str) -> String {
    signed(json!({"sub": user, "users": {"*": "rw"}}))
}

/// Returns a token with these claims, which is valid for an hour.
pub fn signed(mut claims: Value) -> String {
    claims["exp"] = json!(issuer::now() + 3600);
    issuer::sign_with_secret(SECRET, &claims)
}

/// Starts nodes that accept the tokens of [`signed`].
fn with_tokens(nodes: usize) -> Cluster {
    taking_tokens(Cluster::reserve(nodes)).started()
}

/// Makes nodes accept the tokens of [`signed`] from their next start.
pub fn taking_tokens(cluster: Cluster) -> Cluster {
    let file = cluster.directory.join("jwt-secret");
    fs::write(&file, SECRET).expect("a writable file");
    let file = file.to_str().expect("UTF-8").to_owned();
    cluster.with(&["--jwt-secret-file", &file])
}

/// Returns a user that this node owns. Looks up owners with tokens, because the nodes require them.
fn user_with_a_token(cluster: &Cluster, node: usize, prefix: &str) -> String {
    let owner = |user: &String| {
        let bearer = format!("Bearer {}", token(user));
        let headers = [("Authorization", bearer.as_str())];
        let answer = http::get_with(cluster.nodes[0].listen, "/locate", &headers);
        answer.expect("an answer").json()["node"].clone()
    };
    let mut names = (0..10_000).map(|number| format!("{prefix}{number}"));
    let found = names.find(|user| owner(user) == cluster.nodes[node].id.as_str());
    found.expect("each node owns users")
}

/// Three nodes and two users. The client connects to the first node. The second node owns the client's user, and the
/// test kills it. The first node owns the friend, to whom the client writes.
struct Scene {
    sandbox: Sandbox,
    user: String,
    friend: String,
    tokens: bool,
}

impl Scene {
    /// Starts nodes that need no tokens.
    fn new() -> Self {
        let cluster = Cluster::of(3, &[]);
        let (user, friend) = (cluster.user_of(1, "alice"), cluster.user_of(0, "bob"));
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

    /// Returns the arguments of the client: the URL, the friend, and the token if the nodes need one.
    fn arguments(&self) -> String {
        let node = &self.sandbox.cluster.nodes[0];
        if self.tokens {
            let token = token(&self.user);
            return format!("'ws://{}/ws' {} {token}", node.listen, self.friend);
        }
        format!("'{}' {}", node.url(&self.user), self.friend)
    }

    /// Returns the URL to which the friend connects.
    fn url_of_friend(&self) -> String {
        let node = &self.sandbox.cluster.nodes[0];
        if self.tokens {
            return format!("ws://{}/ws?token={}", node.listen, token(&self.friend));
        }
        node.url(&self.friend)
    }

    /// Sends a message to the client, and waits until the client has acknowledged it.
    fn talk(&self, friend: &mut Client, id: &str) {
        let send = json!({"type": "send", "id": id, "to": {"user": self.user}, "body": id, "notify": true});
        friend.send_json(&send);
        // The receipt and the delivery notice may arrive in any order. The notice of an earlier message may come again,
        // because a crash can lose its ack.
        let (mut accepted, mut delivered) = (false, false);
        while !(accepted && delivered) {
            // The client may still wait before its next attempt to connect.
            let told = friend.recv_json(3 * PATIENCE);
            accepted |= told["id"] == id && told["status"] == "accepted";
            delivered |= told["id"] == id && told["type"] == "delivered";
            assert_ne!(told["status"], "failed", "{told}");
        }
    }

    /// Checks the client before a crash of its node, during the failure, and after the restart.
    fn play(&mut self, printed: &mut Printed<'_>) {
        let (mut friend, _) = Client::welcomed(&self.url_of_friend());
        // A compiler or a browser may have to start first.
        let greeting: Value = friend.recv_json(12 * PATIENCE);
        assert_eq!(greeting["type"], "message", "{greeting}");
        assert_eq!(greeting["body"], "good morning", "{greeting}");
        assert_eq!(greeting["from"], self.user.as_str(), "{greeting}");
        wait_for(printed, "welcome n2", 1);
        wait_for(printed, "receipt accepted", 1);
        self.talk(&mut friend, "one");
        wait_for(printed, &line(&self.friend, "one"), 1);

        let cluster = &mut self.sandbox.cluster;
        cluster.nodes[1].signal(Signal::Kill);
        cluster.wait_down("n2", 3 * PATIENCE);
        self.talk(&mut friend, "two");
        wait_for(printed, &line(&self.friend, "two"), 1);

        let cluster = &mut self.sandbox.cluster;
        cluster.nodes[1].start();
        cluster.wait_settled(3 * PATIENCE);
        wait_for(printed, "welcome n2", 2);
        self.talk(&mut friend, "three");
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
    output.lines().filter(|there| *there == line).count()
}

#[track_caller]
fn wait_for(printed: &mut Printed<'_>, line: &str, times: usize) {
    wait_longer_for(3 * PATIENCE, printed, line, times);
}

/// Waits for the first line. A compiler or a browser may have to start before.
#[track_caller]
fn wait_for_start(printed: &mut Printed<'_>, line: &str) {
    wait_longer_for(12 * PATIENCE, printed, line, 1);
}

#[track_caller]
fn wait_longer_for(deadline: Duration, printed: &mut Printed<'_>, line: &str, times: usize) {
    let there = within(deadline, || count(&printed(), line) >= times);
    assert!(
        there.is_some(),
        "`{line}` is not {times} times in:\n{}",
        printed()
    );
}

/// Runs [`Scene::play`] with the client that this command starts.
fn survives_a_crash(command: &str, scene: fn() -> Scene) {
    if !Sandbox::can_run(command) {
        return;
    }
    let mut scene = scene();
    let line = format!("{command} {}", scene.arguments());
    let mut running = scene.sandbox.start(&line);
    scene.play(&mut || {
        assert!(
            running.status().is_none(),
            "the client has ended:\n{}",
            running.output()
        );
        running.output()
    });
    scene.sandbox.end(running);
}

#[test]
fn a_client_without_a_token_survives_a_crash() {
    survives_a_crash("python with_websockets.py", Scene::new);
}

#[test]
fn the_websockets_client_survives_a_crash() {
    survives_a_crash("python with_websockets.py", Scene::with_tokens);
}

#[test]
fn the_aiohttp_client_survives_a_crash() {
    survives_a_crash("python with_aiohttp.py", Scene::with_tokens);
}

#[test]
fn the_ws_client_survives_a_crash() {
    survives_a_crash("node with_ws.mjs", Scene::with_tokens);
}

#[test]
fn the_gorilla_client_survives_a_crash() {
    survives_a_crash("go run with_gorilla.go", Scene::with_tokens);
}

#[test]
fn the_browser_client_survives_a_crash() {
    let Some(chromium) = browser::chromium() else {
        return skipped("Chromium is not installed (RINGPOST_CHROMIUM)");
    };
    let mut scene = Scene::with_tokens();
    let token = token(&scene.user);
    let query = format!("?user={}&to={}&token={token}", scene.user, scene.friend);
    let files = ["index.html", "page.js"].map(|name| (name, scene.sandbox.path(name)));
    let page = browser::Page::open(&chromium, scene.sandbox.cluster.ip, &files, &query);
    scene.play(&mut || page.printed());
}

#[test]
fn clients_give_up_after_a_rejection() {
    let mut scene = Scene::new();
    let nobody = scene.sandbox.cluster.nodes[0].url("");
    for command in PROGRAMS {
        if Sandbox::can_run(command) {
            let mut running = scene.sandbox.start(&format!("{command} '{nobody}' bob"));
            let what = format!("{command} gives up");
            wait_until(12 * PATIENCE, &what, || running.status().is_some());
            let status = running.status().expect("an exit status");
            assert!(!status.success(), "{command}: {}", running.output());
        }
    }
}

#[test]
fn clients_retry_after_a_broken_handshake_and_after_an_expired_ticket() {
    let mut scene = Scene::new();
    let node = scene.sandbox.cluster.nodes[1].url(&scene.user);
    let owner = format!(
        "HTTP/1.1 307 Temporary Redirect\r\nLocation: {}\r\n",
        node.trim_start_matches("ws:")
    );
    for command in PROGRAMS {
        if Sandbox::can_run(command) {
            let stub = stub_server::open(scene.sandbox.cluster.ip, &["", UNAUTHORIZED, &owner]);
            let line = format!("{command} 'ws://{stub}/ws' {}", scene.friend);
            let mut running = scene.sandbox.start(&line);
            wait_for_start(&mut || running.output(), "welcome n2");
            assert!(running.status().is_none(), "{}", running.output());
            scene.sandbox.end(running);
        }
    }
}

#[test]
fn the_browser_client_asks_for_a_new_url_after_an_expired_ticket() {
    let Some(chromium) = browser::chromium() else {
        return skipped("Chromium is not installed (RINGPOST_CHROMIUM)");
    };
    let scene = Scene::of(with_tokens(1), "alice".into(), "bob".into(), true);
    let (node, sandbox) = (&scene.sandbox.cluster.nodes[0], &scene.sandbox);
    let located = |proof: &str| {
        let url = json!({"url": format!("ws://{}/ws?hop=1&{proof}", node.listen)});
        format!("HTTP/1.1 200 OK\r\nAccess-Control-Allow-Origin: *\r\n\r\n{url}")
    };
    let good = format!("token={}", token("alice"));
    let answers = [located("ticket=late"), located(&good)];
    let stub = stub_server::open(sandbox.cluster.ip, &answers.each_ref().map(String::as_str));
    let page = fs::read_to_string(sandbox.path("page.js")).expect("a page");
    let page = page.replace(&node.listen.to_string(), &stub.to_string());
    sandbox.write("page.js", &page);
    let files = ["index.html", "page.js"].map(|name| (name, sandbox.path(name)));
    let page = browser::Page::open(&chromium, sandbox.cluster.ip, &files, "?user=alice&to=bob");
    wait_for_start(&mut || page.printed(), "welcome n1");
}

#[test]
fn the_document_has_all_snippets() {
    let document = read("docs/guides/other-languages.md");
    let files: Vec<_> = document
        .blocks
        .iter()
        .filter_map(|block| block.value("file"))
        .collect();
    let wanted = [
        "with_websockets.py",
        "with_aiohttp.py",
        "with_ws.mjs",
        "with_gorilla.go",
        "index.html",
        "page.js",
    ];
    assert_eq!(files, wanted, "{}", root().display());
}
