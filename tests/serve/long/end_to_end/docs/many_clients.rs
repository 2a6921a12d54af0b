//! A ring of clients built on several libraries. Each client keeps sending consecutive numbers to
//! the next one, and prints what it receives. The output reveals lost, duplicated and reordered
//! messages, and how long each client was disconnected.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use ringpost_testkit::wait::{TIMEOUT, wait_until, within};
use ringpost_testkit::{http, skipped};
use serde_json::{Value, json};

use super::browser::{Page, chromium};
use super::markdown::{read, root};
use super::sandbox::{Running, Sandbox};
use super::snippets::signed;

/// A client library and its test driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The Python `websockets` client from `docs/guides/other-languages.md`.
    Websockets,
    /// The Node `ws` client from `docs/guides/other-languages.md`.
    Ws,
    /// The JavaScript client, running in Node.
    Node,
    /// The JavaScript client, running in Chromium with all users on one page.
    Chromium,
}

impl Kind {
    /// Returns the path and query to append to the base URL.
    const fn path(self) -> &'static str {
        match self {
            Self::Websockets => "/ws",
            // These clients stay on whichever node the proxy picks, like libraries that cannot
            // follow redirects.
            Self::Ws => "/ws?redirect=never",
            Self::Node | Self::Chromium => "",
        }
    }

    /// Returns the driver's command line, without the URL and user arguments.
    fn command(self) -> String {
        match self {
            Self::Websockets => "python snippet.py with_websockets.py".to_owned(),
            Self::Ws => "node snippet.mjs with_ws.mjs".to_owned(),
            Self::Node => {
                let client = root().join("clients/js/src/index.js");
                format!("node ours.mjs '{}'", client.display())
            }
            Self::Chromium => String::new(),
        }
    }

    /// Returns whether the driver's dependencies are installed, and reports a skip if not.
    pub fn can_run(self) -> bool {
        if self == Self::Chromium && chromium().is_none() {
            skipped("Chromium is not installed (RINGPOST_CHROMIUM)");
            return false;
        }
        Sandbox::can_run(&self.command())
    }
}

enum Driver {
    Command(Running),
    Page(Page),
}

/// One client's parsed output.
#[derive(Debug, Default)]
struct ClientLog {
    /// The node that the client is currently connected to.
    node: Option<String>,
    /// When the connection was lost, in milliseconds since the Unix epoch.
    lost_at: Option<u64>,
    disconnects: usize,
    longest_outage: Duration,
    /// Number of messages that the client sent, or `None` until it has stopped.
    sent: Option<u64>,
    received: Vec<u64>,
    /// Unexpected output lines.
    faults: Vec<String>,
}

impl ClientLog {
    fn read(&mut self, at: u64, text: &str, sender: &str) {
        if let Some(node) = text.strip_prefix("welcome ") {
            self.node = Some(node.to_owned());
            if let Some(lost_at) = self.lost_at.take() {
                let time = Duration::from_millis(at.saturating_sub(lost_at));
                self.longest_outage = self.longest_outage.max(time);
            }
        } else if text == "lost" {
            self.node = None;
            self.lost_at = Some(at);
            self.disconnects += 1;
        } else if let Some(sent) = text.strip_prefix("sent ") {
            self.sent = sent.parse().ok();
        } else if let Some(number) = text.strip_prefix(&format!("message from {sender}: ")) {
            self.received.extend(number.parse::<u64>());
        } else if !["receipt accepted", "message from backend: \"stop\""].contains(&text) {
            self.faults.push(text.to_owned());
        }
    }
}

/// The running clients. An extra client, the intruder, keeps sending requests that its token does
/// not allow.
pub struct ManyClients {
    kinds: Vec<Kind>,
    size: usize,
    drivers: Vec<Driver>,
}

impl ManyClients {
    /// Starts `each` clients of every kind, and waits until all of them have received a message.
    #[track_caller]
    pub fn start(sandbox: &mut Sandbox, url: &str, kinds: &[Kind], each: usize) -> Self {
        for name in [
            "snippet.py",
            "snippet.mjs",
            "ours.js",
            "ours.mjs",
            "index.html",
        ] {
            let text = fs::read_to_string(
                root()
                    .join("tests/serve/long/end_to_end/docs/many_clients")
                    .join(name),
            );
            sandbox.write(name, &text.expect("a driver"));
        }
        for block in read("docs/guides/other-languages.md").blocks {
            if let Some(file) = block.value("file").filter(|file| file.starts_with("with_")) {
                sandbox.write(file, &block.text);
            }
        }
        let secret =
            json!({"from": "backend", "to": {"room": "desk"}, "id": "s", "body": "secret"});
        send_from_backend(sandbox, &[secret]);
        let token = signed(json!({"sub": "intruder"}));
        let intruder = json!({"token": token, "victim": name(0), "room": "desk"});
        sandbox.write("intruder.json", &intruder.to_string());
        let size = kinds.len() * each;
        let mut drivers = Vec::new();
        for (index, &kind) in kinds.iter().enumerate() {
            let users = (index..size).step_by(kinds.len());
            let users: Vec<_> = users.map(|user| member(user, size)).collect();
            let file = format!("{kind:?}.json");
            sandbox.write(&file, &json!(users).to_string());
            drivers.push(if kind == Kind::Chromium {
                Driver::Page(open_page(sandbox, url, &file))
            } else {
                let trust = "SSL_CERT_FILE=ca.pem NODE_EXTRA_CA_CERTS=ca.pem";
                let command = format!(
                    "{trust} {} '{url}{}' {file} intruder.json",
                    kind.command(),
                    kind.path()
                );
                Driver::Command(sandbox.start(&command))
            });
        }
        let kinds = kinds.to_vec();
        let mut clients = Self {
            kinds,
            size,
            drivers,
        };
        wait_until(12 * TIMEOUT, "every client has received a message", || {
            clients.logs().0.iter().all(|log| !log.received.is_empty())
        });
        clients
    }

    /// Returns each client's parsed output, and the intruder's distinct output lines.
    fn logs(&mut self) -> (Vec<ClientLog>, BTreeSet<String>) {
        let mut logs: Vec<_> = (0..self.size).map(|_| ClientLog::default()).collect();
        let mut intruder = BTreeSet::new();
        for driver in &mut self.drivers {
            let output = match driver {
                Driver::Page(page) => page.printed(),
                Driver::Command(running) => {
                    let output = running.output();
                    assert!(running.status().is_none(), "a client exited:\n{output}");
                    output
                }
            };
            for line in output.lines() {
                let mut words = line.splitn(3, ' ');
                let at = words.next().and_then(|at| at.parse().ok());
                let (Some(at), Some(user), Some(text)) = (at, words.next(), words.next()) else {
                    continue;
                };
                let user = user
                    .strip_prefix('u')
                    .and_then(|user| user.parse::<usize>().ok());
                if let Some(user) = user {
                    let sender = name((user + self.size - 1) % self.size);
                    logs[user].read(at, text, &sender);
                } else {
                    intruder.insert(text.to_owned());
                }
            }
        }
        (logs, intruder)
    }

    /// Waits until every client that follows redirects is connected to its user's owner.
    #[track_caller]
    pub fn wait_until_on_owners(&mut self, sandbox: &Sandbox) {
        let kinds = self.kinds.clone();
        let node = sandbox.cluster.running().next().expect("a running node");
        let owners = (0..self.size).map(|user| {
            let response = node.get_admin(&format!("/v1/users/{}", name(user))).json();
            response["owner"].as_str().map(ToOwned::to_owned)
        });
        let owners: Vec<_> = owners.collect();
        wait_until(
            3 * TIMEOUT,
            "every client is connected to its user's owner",
            || {
                let (logs, _) = self.logs();
                let mut clients = logs.iter().zip(&owners).zip(kinds.iter().cycle());
                clients.all(|((log, owner), kind)| log.node == *owner || *kind == Kind::Ws)
            },
        );
    }

    /// Stops the clients, waits for all messages to arrive, and checks the output.
    #[track_caller]
    pub fn finish(mut self, sandbox: &Sandbox, outage_max: Duration) {
        let stop = |user| json!({"from": "backend", "to": {"user": name(user)}, "id": name(user), "body": "stop"});
        send_from_backend(sandbox, &(0..self.size).map(stop).collect::<Vec<_>>());
        let size = self.size;
        // On timeout, the checks below report which messages are missing.
        let _ = within(3 * TIMEOUT, || {
            let (logs, _) = self.logs();
            let has_arrived =
                |user: usize, sent| logs[(user + 1) % size].received.len() as u64 >= sent;
            let mut users = logs.iter().enumerate();
            // A node may close a connection at any time while it rebalances.
            logs.iter().all(|log| log.node.is_some())
                && users.all(|(user, log)| log.sent.is_some_and(|sent| has_arrived(user, sent)))
        });
        let (logs, intruder) = self.logs();
        let mut faults = Vec::new();
        for (user, log) in logs.iter().enumerate() {
            faults.extend(log.faults.iter().map(|what| format!("u{user}: {what}")));
            let sent: Vec<_> = (0..log.sent.unwrap_or_default()).collect();
            let received = &logs[(user + 1) % size].received;
            if sent.is_empty() || *received != sent {
                faults.push(format!(
                    "u{user} sent {} messages, but these arrived: {received:?}",
                    sent.len()
                ));
            }
            if log.longest_outage > outage_max || log.node.is_none() {
                faults.push(format!("u{user} was disconnected for too long: {log:?}"));
            }
        }
        let attempts = ["join", "members", "online", "write", "shout", "broadcast"];
        let rejected = |what| intruder.contains(&format!("{what} not_allowed"));
        let is_breach = |text: &String| text.ends_with(" allowed") || text.starts_with("message");
        if self.kinds.contains(&Kind::Node) && !attempts.into_iter().all(rejected)
            || intruder.iter().any(is_breach)
        {
            faults.push(format!("the intruder: {intruder:?}"));
        }
        self.print(&logs);
        assert!(
            faults.is_empty(),
            "{} faults:\n{}",
            faults.len(),
            faults.join("\n")
        );
    }

    fn print(&self, logs: &[ClientLog]) {
        for (index, kind) in self.kinds.iter().enumerate() {
            let logs: Vec<_> = logs.iter().skip(index).step_by(self.kinds.len()).collect();
            let received: usize = logs.iter().map(|log| log.received.len()).sum();
            let disconnects: usize = logs.iter().map(|log| log.disconnects).sum();
            let longest = logs
                .iter()
                .map(|log| log.longest_outage)
                .max()
                .unwrap_or_default();
            println!(
                "{kind:?}: {received} messages, {disconnects} disconnects, the longest {longest:?}"
            );
        }
    }
}

fn name(user: usize) -> String {
    format!("u{user}")
}

/// Returns a client's settings, with a token that only allows sending to the next user.
fn member(user: usize, size: usize) -> Value {
    let (user, to) = (name(user), name((user + 1) % size));
    let token = signed(json!({"sub": user, "users": {to.as_str(): "w"}}));
    json!({"user": user, "to": to, "token": token, "pause": 1})
}

/// Opens one browser page that runs every user listed in the file `users`.
fn open_page(sandbox: &Sandbox, url: &str, users: &str) -> Page {
    let source = root().join("clients/js/src");
    let modules = fs::read_dir(&source).expect("a directory").flatten();
    let modules = modules.filter(|module| module.path().is_file());
    let modules = modules.map(|module| {
        let name = module.file_name().into_string().expect("UTF-8");
        (format!("src/{name}"), module.path())
    });
    let own = ["index.html", "ours.js"].map(|name| (name.to_owned(), sandbox.path(name)));
    let users = ("users.json".to_owned(), sandbox.path(users));
    let files: Vec<_> = modules.chain(own).chain([users]).collect();
    let files: Vec<_> = files
        .iter()
        .map(|(name, path)| (name.as_str(), path.clone()))
        .collect();
    let chromium = chromium().expect("a browser");
    Page::open(
        &chromium,
        sandbox.cluster.ip,
        &files,
        &format!("?url={url}"),
    )
}

/// Sends `messages` through the HTTP API.
#[track_caller]
fn send_from_backend(sandbox: &Sandbox, messages: &[Value]) {
    let node = sandbox.cluster.running().next().expect("a running node");
    let body = json!(messages).to_string();
    let response = http::call(node.admin, ("POST", "/v1/send"), &[], body.as_bytes());
    let receipts = response.expect("a response").json();
    let receipts = receipts.as_array().expect("a list");
    let accepted = receipts
        .iter()
        .all(|receipt| receipt["status"] == "accepted");
    assert!(accepted, "{receipts:?}");
}
