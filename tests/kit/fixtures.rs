//! Opens what each release has stored in `tests/data`, and compares a node's responses with those
//! that the release gave. `tests/data/README.md` describes the files.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use aws_lc_rs::digest::{SHA256, digest};
use serde_json::{Map, Value, json};

use super::node::built_binary;
use super::{Cluster, Node, Signal, TIMEOUT, repository_root, skipped, within};

/// The first release all of whose formats must stay readable.
const FIRST_RELEASE: &str = "0.5.0";
/// The conversations that have one of each kind of data. Each is also the name of a user.
const NAMES: [&str; 2] = ["checkpoint", "journal"];
/// A longer string is recorded as its hash.
const STRING_MAX: usize = 1024;

/// Returns the versions that must have a fixture of every format: this one, and those in the
/// changelog since [`FIRST_RELEASE`].
pub fn releases() -> BTreeSet<String> {
    let changelog = fs::read_to_string(repository_root().join("CHANGELOG.md")).unwrap();
    let headings = changelog.lines().filter_map(|it| it.strip_prefix("## "));
    let versions: Vec<_> = headings.filter(|&it| it != "Unreleased").collect();
    let first = versions.iter().position(|&it| it == FIRST_RELEASE);
    let released = versions[..=first.expect("the changelog has the first release")].iter();
    let all = released.copied().chain([env!("CARGO_PKG_VERSION")]);
    all.map(str::to_owned).collect()
}

/// Returns the path of one of a release's fixtures.
pub fn file(release: &str, name: &str) -> PathBuf {
    repository_root().join(format!("tests/data/{release}/{name}"))
}

/// Unpacks a recorded data directory, and gives it to the cluster's only node.
#[must_use]
pub fn with_directory(cluster: Cluster, release: &str, name: &str) -> Cluster {
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(file(release, name));
    tar.args(["--no-same-owner", "-C"]).arg(&cluster.directory);
    assert!(tar.status().expect("tar starts").success());
    cluster.with_disks("always")
}

/// Returns the SHA-256 of `bytes` in hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    let hash = digest(&SHA256, bytes);
    let digits = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
    digits.collect::<Vec<_>>().concat()
}

/// Asserts that the users get the messages that they had not acknowledged, and no others.
pub fn expect_unread_messages(node: &Node) {
    for name in NAMES {
        let (mut client, _) = super::Client::welcomed(&node.url(name));
        client.expect_messages(&["unread", "unread too"]);
        client.close();
    }
}

/// The responses that a node must give for a fixture.
pub struct Recording {
    /// Identifies the fixture in failures.
    name: String,
    /// The time at which the fixture is opened, since the Unix epoch.
    time: Duration,
    /// Keyed by the path below `/v1/`.
    answers: Map<String, Value>,
    /// Fields that are not compared.
    ignored: Vec<&'static str>,
}

impl Recording {
    pub fn load(release: &str, name: &str) -> Self {
        let text = fs::read_to_string(file(release, name));
        let text = text.unwrap_or_else(|error| panic!("{release}/{name}: {error}"));
        // The API renamed this field in 0.6.0.
        let text = text.replace(r#""rights":"#, r#""permissions":"#);
        let recording: Value = serde_json::from_str(&text).unwrap();
        Self {
            name: format!("{release}/{name}"),
            time: Duration::from_secs(recording["unix_seconds"].as_u64().unwrap() + 60),
            answers: normalized(recording["answers"].as_object().unwrap()),
            // A restart begins a new epoch, under which the old messages are listed too.
            ignored: vec!["epoch"],
        }
    }

    /// Lets messages have new positions, as after a restore or an import.
    #[must_use]
    pub fn with_new_positions(mut self) -> Self {
        self.ignored.push("offset");
        self
    }

    /// Expects the messages that were open to have timed out with their text, as after an import. A
    /// node also ends them when it starts on a copy of a directory, which may lack appends.
    #[must_use]
    pub fn with_open_messages_ended(mut self) -> Self {
        let add = |count: &mut Value, more: usize| {
            *count = (count.as_u64().unwrap() + more as u64).into();
        };
        let ends_open = |room: &Value| room["last"]["state"] == "open";
        for answer in self.answers.values_mut() {
            // A message becomes unread when it ends.
            visit(answer, &mut |value| {
                if let Some(rooms) = value["rooms"].as_array() {
                    let ended = rooms.iter().filter(|room| ends_open(room)).count();
                    add(&mut value["unread"], ended);
                } else if ends_open(value) {
                    add(&mut value["unread"], 1);
                } else if value["state"] == "open" {
                    value["state"] = "timed_out".into();
                }
            });
        }
        self
    }

    /// Leaves out the responses that show an open message.
    #[must_use]
    pub fn without_open_messages(mut self) -> Self {
        let is_open = |answer: &Value| answer.to_string().contains(r#""state":"open""#);
        self.answers.retain(|_, answer| !is_open(answer));
        self
    }

    /// Leaves out the inboxes and the plain rooms.
    #[must_use]
    pub fn only_conversations(mut self) -> Self {
        self.answers.retain(|path, _| {
            path.ends_with("/rooms") || path.starts_with("rooms/") && !path.contains("/plain:")
        });
        self
    }

    /// Opens the fixture this much later than a minute after it was recorded.
    #[must_use]
    pub fn later(mut self, time: Duration) -> Self {
        self.time += time;
        self
    }

    /// Reserves a node whose clock shows the fixture's time, whatever today's date. Skips the test
    /// if faketime is not installed.
    pub fn reserve_node(&self) -> Option<Cluster> {
        let args = ["-f", "+0d", "printenv", "LD_PRELOAD"];
        let Ok(output) = Command::new("faketime").args(args).output() else {
            skipped("faketime is not installed");
            return None;
        };
        let library = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        let mut cluster = Cluster::reserve(1).with(&["--partitions", "256"]);
        let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
        let ahead = self.time.as_secs().cast_signed() - now.cast_signed();
        let node = &mut cluster.nodes[0];
        // A release binary is static, and cannot preload a library.
        built_binary().clone_into(&mut node.binary);
        node.env.extend([
            ("LD_PRELOAD", library),
            ("FAKETIME", format!("{ahead:+}")),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ]);
        Some(cluster)
    }

    /// Waits until the node gives the recorded responses. Room lists are rebuilt with a delay.
    #[track_caller]
    pub fn check(&self, node: &Node) {
        assert!(!self.answers.is_empty(), "{} has no answers", self.name);
        let mut differences = Vec::new();
        within(3 * TIMEOUT, || {
            let get = |path: &String| (path.clone(), node.get_admin(&format!("/v1/{path}")).json());
            let found = normalized(&self.answers.keys().map(get).collect());
            differences.clear();
            for (path, recorded) in &self.answers {
                self.compare(path, &found[path], recorded, &mut differences);
            }
            differences.is_empty()
        });
        let differences = differences.join("\n");
        assert!(differences.is_empty(), "{}:\n{differences}", self.name);
    }

    /// Runs [`Self::check`], adds a message to the conversations, kills and restarts the node, and
    /// checks the old data together with the new.
    #[track_caller]
    pub fn check_across_a_restart(mut self, cluster: &mut Cluster) {
        let node = &mut cluster.nodes[0];
        self.check(node);
        for room in NAMES {
            let message = json!({"from": "shop", "to": {"room": room}, "id": "new", "body": "new"});
            node.call_admin("POST", "/v1/send", &message.to_string());
            for (path, answer) in &mut self.answers {
                if path.starts_with(&format!("rooms/{room}/messages")) {
                    let messages = answer["messages"].as_array_mut().unwrap();
                    messages.push(message.clone());
                }
            }
        }
        // The new messages change these in room lists, and their order.
        self.answers.retain(|path, _| path != "users/ann/rooms");
        self.ignored.extend(["unread", "last"]);
        self.name += ", after a restart";

        node.signal(Signal::Kill);
        node.start();
        node.wait_ready();
        self.check(node);
    }

    /// Collects the differences. `found` may have fields that a later version added.
    fn compare(&self, path: &str, found: &Value, recorded: &Value, differences: &mut Vec<String>) {
        match (found, recorded) {
            (Value::Object(fields), Value::Object(expected)) if !fields.contains_key("error") => {
                for (name, value) in expected {
                    if !self.ignored.contains(&name.as_str()) {
                        self.compare(&format!("{path}.{name}"), &found[name], value, differences);
                    }
                }
            }
            (Value::Array(items), Value::Array(expected)) if items.len() == expected.len() => {
                for (index, (item, value)) in items.iter().zip(expected).enumerate() {
                    self.compare(&format!("{path}[{index}]"), item, value, differences);
                }
            }
            _ if found == recorded => {}
            _ => differences.push(format!("{path} is {found}, but was {recorded}")),
        }
    }
}

/// Calls `change` on a value and on everything in it.
fn visit(value: &mut Value, change: &mut impl FnMut(&mut Value)) {
    change(value);
    match value {
        Value::Object(fields) => fields.values_mut().for_each(|it| visit(it, change)),
        Value::Array(items) => items.iter_mut().for_each(|it| visit(it, change)),
        _ => {}
    }
}

/// Puts responses into a form that is the same for the same data. A read position becomes the number
/// of messages that it covers, which holds even if they have moved.
fn normalized(answers: &Map<String, Value>) -> Map<String, Value> {
    let count_read = |room: &Value, read: &Value| {
        let page = answers.get(&format!("rooms/{}/messages", room.as_str()?))?;
        let messages = page["messages"].as_array()?.iter();
        let is_read = |message: &&Value| message["offset"].as_u64() <= read["offset"].as_u64();
        Some(messages.filter(is_read).count())
    };
    let mut result = answers.clone();
    for answer in result.values_mut() {
        let mut room = Value::Null;
        visit(answer, &mut |value| match value {
            Value::String(text) if text.len() > STRING_MAX => {
                *text = format!("sha256:{}", sha256(text.as_bytes()));
            }
            Value::Object(fields) => {
                if let Some(name) = fields.get("room") {
                    room = name.clone();
                }
                if let Some(read) = fields.get_mut("read") {
                    *read = count_read(&room, read).into();
                }
                // The end of a stream advances without any change to its messages.
                fields.remove("top");
                if fields.contains_key("messages") {
                    fields.remove("offset");
                    // A full page has this even if the archive has nothing older.
                    fields.remove("more");
                }
            }
            _ => {}
        });
    }
    result
}
