//! Many clients of several libraries. Each client keeps writing numbers to the next one, and prints the messages that
//! it receives. The output shows lost, repeated and reordered messages, and how long a client was disconnected.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use ringpost_testkit::wait::{PATIENCE, wait_until, within};
use ringpost_testkit::{http, skipped};
use serde_json::{Value, json};

use super::browser::{Page, chromium};
use super::markdown::{read, root};
use super::sandbox::{Running, Sandbox};
use super::snippets::signed;

/// A client library, and the program that uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The client for Python's `websockets` in `docs/guides/other-languages.md`.
    Websockets,
    /// The client for Node's `ws` in `docs/guides/other-languages.md`.
    Ws,
    /// The JavaScript client in Node.
    Node,
    /// The JavaScript client in Chromium. One page has all users.
    Chromium,
}

impl Kind {
    /// Returns the path and the query of the client's URL.
    const fn path(self) -> &'static str {
        match self {
            Self::Websockets => "/ws",
            // These clients stay on the node that the proxy chooses, like libraries that do not follow redirects.
            Self::Ws => "/ws?redirect=never",
            Self::Node | Self::Chromium => "",
        }
    }

    /// Returns the command without the URL and the users.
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

    /// Returns whether the program can run here. Prints the reason if not.
    pub fn can_run(self) -> bool {
        if self == Self::Chromium && chromium().is_none() {
            skipped("Chromium is not installed (RINGPOST_CHROMIUM)");
            return false;
        }
        Sandbox::can_run(&self.command())
    }
}

enum Program {
    Command(Running),
    Page(Page),
}

/// The parsed output of one client.
#[derive(Debug, Default)]
struct Life {
    /// The node that the client is connected to.
    node: Option<String>,
    /// Time when the connection ended, in milliseconds since the Unix epoch.
    lost_at: Option<u64>,
    breaks: usize,
    longest_break: Duration,
    /// Count of the numbers that the client has written. `None` until it has stopped.
    sent: Option<u64>,
    got: Vec<u64>,
    /// Unexpected lines.
    faults: Vec<String>,
}

impl Life {
    fn read(&mut self, at: u64, text: &str, writer: &str) {
        if let Some(node) = text.strip_prefix("welcome ") {
            self.node = Some(node.to_owned());
            if let Some(lost_at) = self.lost_at.take() {
                let time = Duration::from_millis(at.saturating_sub(lost_at));
                self.longest_break = self.longest_break.max(time);
            }
        } else if text == "lost" {
            self.node = None;
            self.lost_at = Some(at);
            self.breaks += 1;
        } else if let Some(sent) = text.strip_prefix("sent ") {
            self.sent = sent.parse().ok();
        } else if let Some(number) = text.strip_prefix(&format!("message from {writer}: ")) {
            self.got.extend(number.parse::<u64>());
        } else if !["receipt accepted", "message from backend: \"stop\""].contains(&text) {
            self.faults.push(text.to_owned());
        }
    }
}

/// The running clients. One more client, the intruder, sends requests that its token does not allow.
pub struct ManyClients {
    kinds: Vec<Kind>,
    size: usize,
    programs: Vec<Program>,
}

impl ManyClients {
    /// Starts `each` clients of each kind, and waits until all of them have received a message.
    #[track_caller]
    pub fn start(sandbox: &mut Sandbox, url: &str, kinds: &[Kind], each: usize) -> Self {
        for name in [
            "snippet.py",
            "snippet.mjs",
            "ours.js",
            "ours.mjs",
            "index.html",
        ] {
            let text = fs::read_to_string(root().join("tests/nodes/docs/many_clients").join(name));
            sandbox.write(name, &text.expect("a program"));
        }
        for block in read("docs/guides/other-languages.md").blocks {
            if let Some(file) = block.value("file").filter(|file| file.starts_with("with_")) {
                sandbox.write(file, &block.text);
            }
        }
        let secret =
            json!({"from": "backend", "to": {"room": "desk"}, "id": "s", "body": "secret"});
        tell(sandbox, &[secret]);
        let token = signed(json!({"sub": "intruder"}));
        let intruder = json!({"token": token, "victim": name(0), "room": "desk"});
        sandbox.write("intruder.json", &intruder.to_string());
        let size = kinds.len() * each;
        let mut programs = Vec::new();
        for (index, &kind) in kinds.iter().enumerate() {
            let users = (index..size).step_by(kinds.len());
            let users: Vec<_> = users.map(|user| member(user, size)).collect();
            let file = format!("{kind:?}.json");
            sandbox.write(&file, &json!(users).to_string());
            programs.push(if kind == Kind::Chromium {
                Program::Page(open_page(sandbox, url, &file))
            } else {
                let trust = "SSL_CERT_FILE=ca.pem NODE_EXTRA_CA_CERTS=ca.pem";
                let command = format!(
                    "{trust} {} '{url}{}' {file} intruder.json",
                    kind.command(),
                    kind.path()
                );
                Program::Command(sandbox.start(&command))
            });
        }
        let kinds = kinds.to_vec();
        let mut clients = Self {
            kinds,
            size,
            programs,
        };
        wait_until(12 * PATIENCE, "every client has received a message", || {
            clients.lives().0.iter().all(|life| !life.got.is_empty())
        });
        clients
    }

    /// Returns the parsed output of all clients, and the lines of the intruder.
    fn lives(&mut self) -> (Vec<Life>, BTreeSet<String>) {
        let mut lives: Vec<_> = (0..self.size).map(|_| Life::default()).collect();
        let mut intruder = BTreeSet::new();
        for program in &mut self.programs {
            let output = match program {
                Program::Page(page) => page.printed(),
                Program::Command(running) => {
                    let output = running.output();
                    assert!(running.status().is_none(), "a client has ended:\n{output}");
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
                    let writer = name((user + self.size - 1) % self.size);
                    lives[user].read(at, text, &writer);
                } else {
                    intruder.insert(text.to_owned());
                }
            }
        }
        (lives, intruder)
    }

    /// Waits until all clients that follow redirects are connected to the owners of their users.
    #[track_caller]
    pub fn wait_home(&mut self, sandbox: &Sandbox) {
        let kinds = self.kinds.clone();
        let node = sandbox.cluster.running().next().expect("a node runs");
        let owners = (0..self.size).map(|user| {
            let answer = node.get_admin(&format!("/v1/users/{}", name(user))).json();
            answer["owner"].as_str().map(ToOwned::to_owned)
        });
        let owners: Vec<_> = owners.collect();
        wait_until(
            3 * PATIENCE,
            "all clients are at the owners of their users",
            || {
                let (lives, _) = self.lives();
                let mut clients = lives.iter().zip(&owners).zip(kinds.iter().cycle());
                clients.all(|((life, owner), kind)| life.node == *owner || *kind == Kind::Ws)
            },
        );
    }

    /// Stops the clients, waits until all messages have arrived, and checks the output.
    #[track_caller]
    pub fn finish(mut self, sandbox: &Sandbox, break_max: Duration) {
        let stop = |user| json!({"from": "backend", "to": {"user": name(user)}, "id": name(user), "body": "stop"});
        tell(sandbox, &(0..self.size).map(stop).collect::<Vec<_>>());
        let size = self.size;
        // The checks below report messages that are still missing.
        let _ = within(3 * PATIENCE, || {
            let (lives, _) = self.lives();
            let has_come = |user: usize, sent| lives[(user + 1) % size].got.len() as u64 >= sent;
            let mut users = lives.iter().enumerate();
            users.all(|(user, life)| life.sent.is_some_and(|sent| has_come(user, sent)))
        });
        let (lives, intruder) = self.lives();
        let mut faults = Vec::new();
        for (user, life) in lives.iter().enumerate() {
            faults.extend(life.faults.iter().map(|what| format!("u{user}: {what}")));
            let sent: Vec<_> = (0..life.sent.unwrap_or_default()).collect();
            let got = &lives[(user + 1) % size].got;
            if sent.is_empty() || *got != sent {
                faults.push(format!(
                    "u{user} has sent {} messages, and these arrived: {got:?}",
                    sent.len()
                ));
            }
            if life.longest_break > break_max || life.node.is_none() {
                faults.push(format!("u{user} was disconnected for too long: {life:?}"));
            }
        }
        let tries = ["join", "members", "online", "write", "shout", "broadcast"];
        let rejected = |what| intruder.contains(&format!("{what} not_allowed"));
        let got = |text: &String| text.ends_with(" allowed") || text.starts_with("message");
        if self.kinds.contains(&Kind::Node) && !tries.into_iter().all(rejected)
            || intruder.iter().any(got)
        {
            faults.push(format!("the intruder: {intruder:?}"));
        }
        self.print(&lives);
        assert!(
            faults.is_empty(),
            "{} faults:\n{}",
            faults.len(),
            faults.join("\n")
        );
    }

    fn print(&self, lives: &[Life]) {
        for (index, kind) in self.kinds.iter().enumerate() {
            let lives: Vec<_> = lives.iter().skip(index).step_by(self.kinds.len()).collect();
            let got: usize = lives.iter().map(|life| life.got.len()).sum();
            let breaks: usize = lives.iter().map(|life| life.breaks).sum();
            let longest = lives
                .iter()
                .map(|life| life.longest_break)
                .max()
                .unwrap_or_default();
            println!("{kind:?}: {got} messages, {breaks} disconnects, the longest {longest:?}");
        }
    }
}

fn name(user: usize) -> String {
    format!("u{user}")
}

/// Returns a user with a token that allows messages only to the next user.
fn member(user: usize, size: usize) -> Value {
    let (user, to) = (name(user), name((user + 1) % size));
    let token = signed(json!({"sub": user, "users": {to.as_str(): "w"}}));
    json!({"user": user, "to": to, "token": token, "pause": 1})
}

/// Opens one page for all these users.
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

/// Sends these messages through the backend API.
#[track_caller]
fn tell(sandbox: &Sandbox, messages: &[Value]) {
    let node = sandbox.cluster.running().next().expect("a node runs");
    let body = json!(messages).to_string();
    let answer = http::call(node.admin, ("POST", "/v1/send"), &[], body.as_bytes());
    let receipts = answer.expect("an answer").json();
    let receipts = receipts.as_array().expect("a list");
    let accepted = receipts
        .iter()
        .all(|receipt| receipt["status"] == "accepted");
    assert!(accepted, "{receipts:?}");
}
