//! The differential test of the archive: every read has one answer, wherever its data is.
//!
//! [`check`] runs one random history against a node that keeps its rooms in memory, and against one
//! that passivates them after every step. The latter is also rebuilt from its archive, and exported
//! and imported into a third. Only public interfaces are used.

use std::fs;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Map, Value, json};

use crate::backend::{message, older_page, try_send};
use crate::node::built_binary;
use crate::postgres::{Postgres, wait_archive_state, wait_archived};
use crate::wait::retry;
use crate::{Client, Cluster, Node, Position, Rng, Signal, TIMEOUT, http, scaled, wait_until};

const USERS: [&str; 5] = ["ann", "bob", "cy", "dee", "eve"];
const ROOMS: usize = 4;
/// Number of messages in a burst. It exceeds what an activation loads, plus the dropped messages
/// whose positions a room remembers.
const BURST: usize = 400;
/// The first room starts with one message for each of this many days before now.
const OLD_DAYS: u64 = 500;
const DAY_MS: u64 = 24 * 3600 * 1000;
const PAGE: usize = 150;
/// The pause before a retry.
const INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Database {
    Sqlite,
    Postgres,
}

/// A request that has the same meaning in every cluster.
#[derive(Debug)]
enum Action {
    Call(&'static str, String, Value),
    Send(Vec<Value>),
    /// Reads up to a message, which is given by its sender and ID, or else everything.
    Read(String, &'static str, Option<Name>),
}

type Name = (&'static str, String);

/// Generates the history. It needs no model, because a request that fails must fail everywhere.
struct History {
    rng: Rng,
    /// The messages of each room.
    sent: [Vec<Name>; ROOMS],
    /// The room and user of each read that may have stopped within a streamed message.
    interrupted: Vec<(String, &'static str)>,
    /// The streamed messages, and those that were sent before one ended.
    during_streams: Vec<Name>,
    ids: usize,
}

impl History {
    fn id(&mut self, prefix: &str) -> String {
        self.ids += 1;
        format!("{prefix}{}", self.ids)
    }

    fn user(&self) -> &'static str {
        self.rng.pick::<&'static str>(&USERS)
    }

    /// Returns a file to import, which gives the first room a past that can expire.
    fn past(&mut self) -> String {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let ts = |days| now.as_secs() * 1000 - days * DAY_MS + DAY_MS / 2;
        let mut lines = String::new();
        for (user, days) in [("ann", OLD_DAYS), ("bob", 450), ("cy", 20)] {
            let line = json!({"type": "member", "room": "r0", "user": user, "read": ts(days)});
            lines += &format!("{line}\n");
        }
        for days in (1..=OLD_DAYS).rev() {
            let (from, id) = (USERS[3 + usize::from(days % 50 == 0)], self.id("m"));
            let line = json!({"type": "message", "room": "r0", "from": from, "id": id,
                "ts": ts(days), "body": id});
            lines += &format!("{line}\n");
            self.sent[0].push((from, id));
        }
        lines
    }

    /// Returns a message, which may follow a silent one. An export does not say whether a new
    /// member has skipped a silent message, so a room may not end with one.
    fn message(&mut self, room: usize, from: &'static str) -> Vec<Value> {
        let (name, id) = (format!("r{room}"), self.id("m"));
        let mut request = message(from, &name, &id, &id);
        if self.rng.chance(0.03) {
            request["mentions"] = json!([self.user()]);
        }
        self.sent[room].push((from, id));
        let mut silent = message(from, &name, &self.id("q"), "notice");
        silent["silent"] = true.into();
        let silent = self.rng.chance(0.05).then_some(silent);
        silent.into_iter().chain([request]).collect()
    }

    fn change(&mut self, room: usize, from: &str, target: &str, mut request: Value) -> Action {
        (request["from"], request["target"]) = (from.into(), target.into());
        (request["id"], request["to"]) = (self.id("c").into(), json!({"room": format!("r{room}")}));
        Action::Send(vec![request])
    }

    /// Returns one of a room's last `reach` messages.
    fn target(&self, room: usize, reach: usize) -> Name {
        let sent = &self.sent[room];
        let recent = &sent[sent.len().saturating_sub(reach)..];
        self.rng.pick(recent).clone()
    }

    fn add_member(&mut self, room: usize, user: &str) -> Action {
        let options = json!({
            "permissions": self.rng.pick(&["rw", "r"]),
            "history": self.rng.chance(0.7),
            "data": {"name": self.id("name")},
        });
        Action::Call("PUT", format!("rooms/r{room}/members/{user}"), options)
    }

    /// Returns a streamed message, of which a member may read only the beginning.
    fn stream(&mut self, room: usize) -> Vec<Action> {
        let (from, id) = (self.user(), self.id("s"));
        let mut open = message(from, &format!("r{room}"), &id, "a");
        open["open"] = true.into();
        let ending = if self.rng.chance(0.8) {
            json!({"type": "append", "text": "c", "done": true})
        } else {
            json!({"type": "cancel"})
        };
        let reader = self.user();
        self.interrupted.push((format!("r{room}"), reader));
        self.sent[room].push((from, id.clone()));
        // Sending a message marks the room as read.
        let sender = self.user();
        self.interrupted.push((format!("r{room}"), sender));
        let between = self.message(room, sender);
        let sent = self.sent[room].iter().rev();
        self.during_streams.extend(sent.take(2).cloned());
        vec![
            Action::Send(vec![open]),
            self.change(room, from, &id, json!({"type": "append", "text": "b"})),
            Action::Send(between),
            Action::Read(format!("r{room}"), reader, None),
            self.change(room, from, &id, ending),
        ]
    }

    /// Returns messages that push all earlier ones out of a passive room's checkpoint. They come in
    /// runs by sender, because a room tracks a limited number of runs.
    fn burst(&mut self, room: usize) -> Vec<Action> {
        let run = |_| {
            let from = self.user();
            Action::Send(
                (0..BURST / 4)
                    .flat_map(|_| self.message(room, from))
                    .collect(),
            )
        };
        (0..4).map(run).collect()
    }

    fn actions(&mut self, room: usize) -> Vec<Action> {
        let (name, user) = (format!("r{room}"), self.user());
        // Half of the changes are likely to be for a message that only the archive has.
        let (author, target) = self.target(room, *self.rng.pick(&[20, usize::MAX]));
        let member = format!("rooms/{name}/members/{user}");
        let action = match self.rng.range(0..40) {
            0..8 => Action::Send(self.message(room, user)),
            8..13 => return self.stream(room),
            13..16 => {
                let edit = json!({"type": "edit", "body": self.id("text"), "mentions": [user]});
                self.change(room, author, &target, edit)
            }
            16..19 => self.change(room, author, &target, json!({"type": "delete"})),
            19..23 => {
                let react = json!({"type": "react", "author": author,
                    "name": self.rng.pick(&["+", "-"]), "on": self.rng.chance(0.8)});
                self.change(room, user, &target, react)
            }
            23..30 => {
                let target = self.target(room, usize::MAX);
                if self.during_streams.contains(&target) {
                    self.interrupted.push((name.clone(), user));
                }
                Action::Read(name, user, Some(target))
            }
            30 => Action::Read(name, user, None),
            31..35 => self.add_member(room, user),
            35 => Action::Call("DELETE", member, Value::Null),
            36..39 => {
                let prefs = json!({"alerts": self.rng.pick(&["all", "mentions", "none"]),
                    "data": {"draft": self.id("draft")}});
                Action::Call("PATCH", format!("{member}/prefs"), prefs)
            }
            _ => {
                let data = json!({"title": self.id("title")});
                Action::Call("PATCH", format!("rooms/{name}/data"), data)
            }
        };
        vec![action]
    }

    fn step(&mut self, number: usize) -> Vec<Action> {
        let mut actions = Vec::new();
        for room in 0..ROOMS {
            if number == 0 {
                actions.extend(USERS[1..].iter().map(|user| self.add_member(room, user)));
                actions.push(Action::Send(self.message(room, "ann")));
                actions.extend(self.stream(room));
            }
            if number.is_multiple_of(4) && room == 1 + number / 4 % (ROOMS - 1) {
                actions.extend(self.burst(room));
            }
            for _ in 0..6 {
                actions.extend(self.actions(room));
            }
        }
        // This comes last, because it reaches the counts of archived messages only after a delay.
        if number % 2 == 1 {
            let (user, room) = (self.user(), self.rng.range(1..ROOMS));
            let target = match number / 2 % 6 {
                1 | 4 => format!("users/{user}/sent"),
                3 => format!("rooms/r{room}/messages"),
                5 => format!("rooms/r{room}"),
                _ => format!("users/{user}"),
            };
            actions.push(Action::Call("DELETE", target, Value::Null));
        }
        actions
    }
}

/// One node with an archive of its own.
struct Variant {
    cluster: Cluster,
    _database: Option<Postgres>,
    /// When the node was last rebuilt, in ms since the Unix epoch, or 0.
    rebuilt_ms: u64,
    /// The plain rooms that it has imported, which turned them into conversations without data.
    converted: Vec<String>,
}

impl Variant {
    /// Returns `None` if the database is not installed.
    fn start(database: Database, passivate_after: &str) -> Option<Self> {
        let cluster = Cluster::reserve(1).with_disks("auto").with(&[
            "--archive",
            "--max-conversation-messages=100000",
            "--conversation-age=1000d",
            &format!("--passivate-after={passivate_after}"),
        ]);
        let (cluster, server) = if database == Database::Postgres {
            let server = Postgres::for_cluster(&cluster)?;
            server.start();
            (server.as_database_of(cluster, "disable"), Some(server))
        } else {
            let file = cluster.directory.join("archive.sqlite");
            (cluster.with(&["--sqlite-file", file.to_str()?]), None)
        };
        let cluster = cluster.started();
        wait_archive_state(&cluster, "ok");
        Some(Self {
            cluster,
            _database: server,
            rebuilt_ms: 0,
            converted: Vec::new(),
        })
    }

    fn node(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn command(&self, args: &[&str]) -> String {
        let output = self.try_command(args);
        output.unwrap_or_else(|error| panic!("{args:?}: {error}"))
    }

    /// Runs a command, and returns its standard output, or its standard error if it fails.
    fn try_command(&self, args: &[&str]) -> Result<String, String> {
        let mut command = Command::new(built_binary());
        let node = format!("--node=http://{}", self.node().admin);
        let output = command.args(args).arg(node).output().unwrap();
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        Ok(String::from_utf8(output.stdout).unwrap())
    }

    fn import(&self, lines: &str) {
        let file = self.cluster.directory.join("import.jsonl");
        fs::write(&file, lines).unwrap();
        self.command(&["import", file.to_str().unwrap()]);
    }

    /// Imports all rooms of another node. A plain room, such as one that was erased, must be
    /// exported by name.
    fn copy(&mut self, from: &Self) {
        let mut lines = from.command(&["export"]);
        for room in (0..ROOMS).map(|room| format!("r{room}")) {
            if lines.contains(&format!(r#"{{"type":"room","room":"{room}""#)) {
                continue;
            }
            let plain = match from.try_command(&["export", "--room", &room]) {
                Err(error) if error.contains("there is no room") => continue,
                plain => plain.unwrap(),
            };
            assert!(!plain.contains(r#""type":"room""#), "{room} is missing");
            self.converted.push(room);
            lines += &plain;
        }
        self.import(&lines);
    }

    fn wait_passive(&self) {
        wait_until(6 * TIMEOUT, "no conversation is active", || {
            self.node().metric("ringpost_conversations_active") == 0
        });
    }

    /// Replaces the node with an empty one, which takes over its archive.
    fn rebuild(&mut self) {
        wait_archived(&self.cluster);
        self.cluster.nodes[0].signal(Signal::Kill);
        self.set("--passivate-after", "200ms");
        fs::remove_dir_all(self.cluster.data_dir(0)).unwrap();
        self.cluster.nodes[0].start();
        self.node().wait_ready();
        self.command(&["bootstrap", "--from-archive"]);
        self.rebuilt_ms = now_ms();
        wait_archive_state(&self.cluster, "ok");
    }

    /// Sets a flag for the next start.
    fn set(&mut self, flag: &str, value: &str) {
        let args = &mut self.cluster.nodes[0].args;
        args.retain(|arg| !arg.starts_with(flag));
        args.push(format!("{flag}={value}"));
    }

    fn restart_with(&mut self, flag: &str, value: &str) {
        self.cluster.drain(&[0], scaled(3 * TIMEOUT));
        self.set(flag, value);
        self.cluster.nodes[0].start();
        self.node().wait_ready();
    }

    /// Calls the HTTP API until the result is not a temporary failure.
    fn call(&self, method: &str, target: &str, body: &Value) -> Value {
        let body = Some(body).filter(|body| !body.is_null());
        let body = body.map_or_default(Value::to_string);
        let (path, headers) = (
            format!("/v1/{target}"),
            [("Content-Type", "application/json")],
        );
        retry(INTERVAL, scaled(3 * TIMEOUT), || {
            let response = http::call(
                self.node().admin,
                (method, &path),
                &headers,
                body.as_bytes(),
            );
            let response = response.expect("the node responds");
            (response.status < 500)
                .then(|| response.json())
                .ok_or_else(|| response.text())
        })
    }

    fn get(&self, target: &str) -> Value {
        self.call("GET", target, &Value::Null)
    }

    /// Makes a request as a client, until the result is not a temporary failure.
    fn ask(&self, user: &str, mut request: Value) -> Value {
        let mut client = Client::welcomed(&self.node().url(user)).0;
        request["id"] = "q".into();
        retry(INTERVAL, scaled(3 * TIMEOUT), || {
            client.send_json(&request);
            let reply = client.reply_to("q", scaled(TIMEOUT));
            if reply["error"]["retry"] == true {
                Err(reply)
            } else {
                Ok(reply)
            }
        })
    }

    /// Performs an action, and returns its errors.
    fn perform(&self, action: &Action) -> Vec<Value> {
        let replies = match action {
            Action::Call(method, target, body) => vec![self.call(method, target, body)],
            Action::Send(requests) => retry(INTERVAL, scaled(3 * TIMEOUT), || {
                let failed = try_send(self.node(), requests);
                let temporary = failed
                    .iter()
                    .find(|receipt| receipt["error"]["retry"] == true);
                temporary.cloned().map_or(Ok(failed), Err)
            }),
            Action::Read(room, user, name) => {
                let around = |(from, id): &Name| format!("&around_from={from}&around_id={id}");
                let around = name.as_ref().map_or_default(around);
                let page = self.get(&format!("rooms/{room}/messages?limit=1{around}"));
                if page["error"].is_null() {
                    let at = if name.is_some() {
                        &page["messages"][0]
                    } else {
                        &page["top"]
                    };
                    let request = json!({"type": "read", "room": room,
                        "epoch": at["epoch"], "offset": at["offset"]});
                    vec![self.ask(user, request)]
                } else {
                    vec![page]
                }
            }
        };
        let codes = replies.iter().map(|reply| reply["error"]["code"].clone());
        codes.filter(|code| !code.is_null()).collect()
    }

    /// Returns the results of all reads by name, or a contradiction between them.
    fn answers(&self) -> Result<Value, String> {
        // The lists come first, because every other read activates its room.
        let mut lists = USERS.map(|user| self.get(&format!("users/{user}/rooms")));
        let mut answers = Map::new();
        for room in (0..ROOMS).map(|room| format!("r{room}")) {
            let (messages, mut answer) = self.messages(&room)?;
            let read_count = |read: &Value| read_part(&messages, read).len();
            answer["data"] = self.get(&format!("rooms/{room}/data"));
            answer["members"] = self.get(&format!("rooms/{room}/members"));
            for member in answer["members"]["members"].as_array_mut().unwrap() {
                member["read"] = read_count(&member["read"]).into();
                member["hidden_through_ts"] = member["hidden_through_ts"].is_u64().into();
            }
            for (user, list) in USERS.iter().zip(&mut lists) {
                let mut entries = list["rooms"].as_array_mut().unwrap().iter_mut();
                let Some(entry) = entries.find(|entry| entry["room"] == room) else {
                    continue;
                };
                check_unread(user, entry, &messages)?;
                let page = |since| {
                    let stream = format!("room:{room}");
                    let request =
                        json!({"type": "history", "stream": stream, "since": since, "limit": 3});
                    self.ask(user, request)
                };
                answer[user] = json!({
                    "first visible": page(json!({"epoch": "0", "offset": 0})),
                    "first unread": page(entry["read"].clone())["messages"].take(),
                });
                entry["read"] = read_count(&entry["read"]).into();
            }
            answers.insert(room, answer);
        }
        answers.extend(USERS.map(String::from).into_iter().zip(lists));
        Ok(portable(answers.into()))
    }

    /// Returns a room's messages, and the pages of all kinds.
    fn messages(&self, room: &str) -> Result<(Vec<Value>, Value), String> {
        let page = |query: &str| self.get(&format!("rooms/{room}/messages?limit={PAGE}{query}"));
        let mut backward = vec![page("")];
        while let Some(query) = older_page(&backward[0]) {
            backward.insert(0, page(&query));
        }
        let since = |at: &Value| {
            let Position { epoch, offset } = Position::of(at);
            page(&format!("&since={epoch}:{offset}"))
        };
        let mut forward = vec![page("&since=0:0")];
        while let Some(last) = forward.last().filter(|page| page["more"] == true) {
            forward.push(since(last));
        }
        let messages = concatenated(&backward);
        let [one, other] = [&backward, &forward].map(|pages| portable(concatenated(pages).into()));
        if let Some(difference) = difference(&one, &other) {
            return Err(format!(
                "{room} differs backward and forward at {difference}"
            ));
        }

        let sample = messages.get(messages.len() / 5).map(|message| {
            let [from, id] = ["from", "id"].map(|field| message[field].as_str().unwrap());
            let mut after = since(message);
            // A plain room's messages keep their positions in a rebuild, and no position from before
            // a loss may count as recovered. Such a page must report the opposite of the original.
            let is_old = message["ts"].as_u64().unwrap() < self.rebuilt_ms;
            if is_old && message["epoch"] != after["top"]["epoch"] {
                after["recovered"] = (after["recovered"] == false).into();
            }
            [after, page(&format!("&around_from={from}&around_id={id}"))]
        });
        let pages = json!({"backward": backward, "forward": forward, "sample": sample});
        Ok((messages, pages))
    }
}

fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(now.as_millis()).unwrap()
}

fn concatenated(pages: &[Value]) -> Vec<Value> {
    let lists = pages
        .iter()
        .map(|page| page["messages"].as_array().unwrap());
    lists.flatten().cloned().collect()
}

/// Returns the messages up to a read position.
fn read_part<'a>(messages: &'a [Value], read: &Value) -> &'a [Value] {
    let read = Position::of(read).offset;
    &messages[..messages.partition_point(|message| Position::of(message).offset <= read)]
}

fn counts_for(user: &str, message: &Value) -> bool {
    message["from"] != user && message["silent"] != true && message["state"] != "deleted"
}

/// Checks a list entry against the room's messages, since all variants could share a mistake.
fn check_unread(user: &str, entry: &Value, messages: &[Value]) -> Result<(), String> {
    let counts = |message: &&Value| counts_for(user, message);
    let (read, unread) = messages.split_at(read_part(messages, &entry["read"]).len());
    let least = unread.iter().filter(counts).count();
    // A page does not tell whether a streamed message ended after the read position.
    let is_streamed = |message: &&Value| message["id"].as_str().unwrap().starts_with('s');
    let most = least + read.iter().filter(counts).filter(is_streamed).count();
    let count = usize::try_from(entry["unread"].as_u64().unwrap()).unwrap();
    let is_valid = (least..=most).contains(&count);
    is_valid
        .then_some(())
        .ok_or_else(|| format!("{user} should have {least} to {most} unread in {entry}"))
}

/// Removes the positions and times, which each cluster assigns by itself.
fn portable(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            for name in ["epoch", "offset", "top", "ts", "added_ts"] {
                fields.remove(name);
            }
            fields
                .values_mut()
                .for_each(|one| *one = portable(one.take()));
        }
        Value::Array(all) => all.iter_mut().for_each(|one| *one = portable(one.take())),
        _ => {}
    }
    value
}

/// Returns the path to the first difference, and the two values there.
fn difference(one: &Value, other: &Value) -> Option<String> {
    match (one, other) {
        _ if one == other => None,
        (Value::Object(left), Value::Object(right)) => {
            let mut names = left.keys().chain(right.keys());
            names.find_map(|name| Some(format!("/{name}{}", difference(&one[name], &other[name])?)))
        }
        (Value::Array(left), Value::Array(right)) => (0..left.len().max(right.len()))
            .find_map(|at| Some(format!("/{at}{}", difference(&one[at], &other[at])?))),
        _ => Some(format!(": {one} and {other}")),
    }
}

#[track_caller]
fn perform(in_memory: &Variant, other: &Variant, action: &Action) {
    assert_eq!(
        in_memory.perform(action),
        other.perform(action),
        "{action:?}"
    );
}

/// Waits until both give the same answers, because erasure and expiry complete in the background.
#[track_caller]
fn compare(in_memory: &Variant, other: &Variant, stage: &str) {
    println!("comparing {stage}");
    retry(INTERVAL, scaled(3 * TIMEOUT), || {
        let mut expected = in_memory
            .answers()
            .map_err(|error| format!("in memory, {error}"))?;
        for room in &other.converted {
            expected[room]["data"] = json!({"room": room, "data": {}});
        }
        other.wait_passive();
        difference(&expected, &other.answers()?).map_or(Ok(()), Err)
    });
}

/// Runs `rounds` rounds of `steps` steps each. Every round ends with retention, a rebuild, and an
/// export and import. Skips the test if the database is not installed.
pub fn check(database: Database, rounds: usize, steps: usize) {
    let mut history = History {
        rng: Rng::from_env(),
        sent: Default::default(),
        interrupted: Vec::new(),
        during_streams: Vec::new(),
        ids: 0,
    };
    let start = |passivate_after| Variant::start(database, passivate_after);
    let Some((mut in_memory, mut archived)) = start("1h").zip(start("200ms")) else {
        return;
    };
    let past = history.past();
    in_memory.import(&past);
    archived.import(&past);

    for round in 0..rounds {
        for step in round * steps..(round + 1) * steps {
            archived.wait_passive();
            for action in history.step(step) {
                perform(&in_memory, &archived, &action);
            }
            compare(&in_memory, &archived, &format!("after step {step}"));
        }

        let days = 420 / (round + 1);
        for variant in [&mut in_memory, &mut archived] {
            variant.restart_with("--archive-age", &format!("{days}d"));
            wait_until(3 * TIMEOUT, "the old messages have expired", || {
                let oldest = variant.get("rooms/r0/messages?since=0:0&limit=1");
                let age_ms = |ts| now_ms().saturating_sub(ts);
                let age_ms = oldest["messages"][0]["ts"].as_u64().map_or(0, age_ms);
                age_ms < days as u64 * DAY_MS
            });
        }
        compare(&in_memory, &archived, "after retention");
        // Half of the rooms are lost while they are active, and so have no checkpoint.
        archived.wait_passive();
        archived.restart_with("--passivate-after", "1h");
        for room in (round % 2..ROOMS).step_by(2) {
            let send = Action::Send(history.message(room, history.user()));
            perform(&in_memory, &archived, &send);
        }
        archived.rebuild();
        compare(&in_memory, &archived, "after a rebuild");

        // An export cannot say that a member has read only the beginning of a message.
        for (room, user) in history.interrupted.drain(..) {
            perform(&in_memory, &archived, &Action::Read(room, user, None));
        }
        let mut imported = start("200ms").expect("the database is installed");
        imported.copy(&archived);
        compare(&in_memory, &imported, "after an export and import");
    }

    for variant in [&mut in_memory, &mut archived] {
        variant.restart_with("--archive-age", "1s");
        wait_until(3 * TIMEOUT, "all messages have expired", || {
            let page = |room| variant.get(&format!("rooms/r{room}/messages?limit=1"));
            (0..ROOMS).all(|room| page(room)["messages"] == json!([]))
        });
    }
    compare(&in_memory, &archived, "after everything has expired");
}
