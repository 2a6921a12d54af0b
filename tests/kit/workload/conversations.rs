//! The conversation workload: rooms whose exact state is known at all times, as in the stream
//! simulation.
//!
//! Each room has one *driver*, a backend that applies one change at a time through random nodes,
//! retrying until it succeeds. After each change, it reads through another random node. A read may
//! fail with a retryable error, but any result must match the model. This catches an owner that was
//! deposed or is missing history. A non-retryable error fails the test.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::frames::TEXT;
use crate::{Client, Event, Handshake, Rng, TIMEOUT, backend, http, wait_until};

const ROOMS: usize = 12;
/// Mean interval between changes to a room.
const PACE: Duration = Duration::from_millis(150);
/// How long a backend waits for a paused node before it abandons the request.
/// `docs/reference/http-api.md` requires more than 2 s.
const ABANDON_AFTER: Duration = Duration::from_secs(3);
/// How long a change may keep failing. This outlasts every fault in these tests.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// Number of recent messages that a read compares.
const PAGE_SIZE: usize = 20;
/// The pieces in which every response is streamed.
const RESPONSE: [&str; 4] = ["It", " will", " arrive", " today."];
/// Range of the number of changes to a room in a [`Soak`]. An activated room has its last 256
/// messages, so the subscriber can always resume.
const LIFETIME: std::ops::Range<usize> = 20..250;

/// What the soak test adds to the workload. Its nodes have an archive, so rooms also pause for long
/// enough to be passivated, and are regularly erased and replaced.
pub trait Soak: Send + Sync {
    fn rooms(&self) -> usize;
    /// Returns an idle time after which a room has been passivated.
    fn pause(&self) -> Duration;
    fn token(&self, claims: &Value) -> String;
    /// Records a request that failed with a retryable error.
    fn reject(&self, requested_at: Instant, description: &str);
    /// Checks that the webhook and the archive end up with these messages.
    fn audit(&self, room: &str, messages: &[Text]);
}

/// The ways in which a backend reads a room.
#[derive(Clone, Copy)]
enum Read {
    /// The latest page of history.
    Page,
    Members,
    /// The agent's room list.
    List,
    GuestList,
}

const READS: [Read; 4] = [Read::Page, Read::Members, Read::List, Read::GuestList];

struct Node {
    listen: SocketAddr,
    admin: SocketAddr,
    is_paused: AtomicBool,
}

struct Shared {
    nodes: Vec<Node>,
    soak: Option<Arc<dyn Soak>>,
    changes: AtomicUsize,
    /// Number of reads that returned a result.
    reads: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Shared {
    fn reject(&self, requested_at: Instant, description: &str) {
        if let Some(soak) = &self.soak {
            soak.reject(requested_at, description);
        }
    }

    /// Returns a user's credentials as query parameters. Only a subscriber's token has permissions.
    fn login(&self, user: &str, is_subscriber: bool) -> String {
        let mut claims = json!({"sub": user});
        if is_subscriber {
            claims["rooms"] = json!({"*": "rw"});
        }
        match &self.soak {
            Some(soak) => format!("token={}", soak.token(&claims)),
            None => format!("user={user}"),
        }
    }
}

/// Runs one driver thread per room. A driver panics at the first wrong response.
pub struct Conversations {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Conversations {
    /// Starts the drivers, given each node's client and admin address.
    pub fn start(nodes: impl Iterator<Item = (SocketAddr, SocketAddr)>, rng: &Rng) -> Self {
        Self::start_with(nodes, None, rng)
    }

    /// Like [`Self::start`], with the additions of the soak test.
    pub fn start_with(
        nodes: impl Iterator<Item = (SocketAddr, SocketAddr)>,
        soak: Option<Arc<dyn Soak>>,
        rng: &Rng,
    ) -> Self {
        let rooms = soak.as_ref().map_or(ROOMS, |soak| soak.rooms());
        let node = |(listen, admin)| Node {
            listen,
            admin,
            is_paused: AtomicBool::new(false),
        };
        let shared = Arc::new(Shared {
            nodes: nodes.map(node).collect(),
            soak,
            changes: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
            is_stopped: AtomicBool::new(false),
        });
        let spawn = |number| {
            let driver = Driver::new(number, Arc::clone(&shared), rng.fork());
            thread::spawn(|| driver.run())
        };
        let threads = (0..rooms).map(spawn).collect();
        let conversations = Self { shared, threads };
        conversations.wait_changes();
        conversations
    }

    /// Marks a node as paused or resumed. Drivers abandon requests to a paused node and retry
    /// elsewhere.
    pub fn set_paused(&self, index: usize, is_paused: bool) {
        self.shared.nodes[index]
            .is_paused
            .store(is_paused, Ordering::Relaxed);
    }

    /// Waits until the drivers have made further progress.
    #[track_caller]
    pub fn wait_changes(&self) {
        let count = || self.shared.changes.load(Ordering::Relaxed);
        let target = count() + 5 * ROOMS;
        wait_until(3 * TIMEOUT, "rooms are changed", || {
            let has_failed = self.threads.iter().any(JoinHandle::is_finished);
            assert!(!has_failed, "a driver has panicked");
            count() >= target
        });
    }

    /// Stops the drivers, which then run their final checks.
    #[track_caller]
    pub fn finish(mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("the driver's checks pass");
        }
        let changes = self.shared.changes.load(Ordering::Relaxed);
        let reads = self.shared.reads.load(Ordering::Relaxed);
        println!("conversations: {changes} changes, and {reads} reads that match the model");
        assert!(3 * reads > changes, "too few reads succeeded");
    }
}

impl Drop for Conversations {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// A message's ID, body and state. The body of a deleted message is `null`, and so is the state of
/// a complete, unedited one.
pub type Text = (String, Value, Value);

fn text_of(message: &Value) -> Text {
    let id = message["id"].as_str().expect("a message has an ID");
    (
        id.to_owned(),
        message["body"].clone(),
        message["state"].clone(),
    )
}

fn items<'a>(result: &'a Value, name: &str) -> impl DoubleEndedIterator<Item = &'a Value> {
    result[name].as_array().into_iter().flatten()
}

/// Drives one room and holds its model. The *agent* is a permanent member, and the *guest* is
/// repeatedly added and removed.
struct Driver {
    number: usize,
    room: String,
    agent: String,
    guest: String,
    shared: Arc<Shared>,
    rng: Rng,
    /// Whether the driver occasionally erases the history, in which case the subscriber may miss
    /// messages.
    erases_history: bool,
    /// Number of changes so far, from which request IDs are derived.
    sequence: usize,
    messages: Vec<Text>,
    /// Number of messages that the agent has read.
    read_count: usize,
    /// While the guest is a member, the number of messages that are hidden from it.
    hidden_count: Option<usize>,
    subscriber: Session,
    guest_session: Session,
    /// The messages that the subscriber has received.
    seen: Vec<Text>,
    position: Value,
}

impl Driver {
    fn new(number: usize, shared: Arc<Shared>, rng: Rng) -> Self {
        Self {
            number,
            room: format!("desk{number}"),
            agent: format!("agent{number}"),
            guest: format!("guest{number}"),
            shared,
            rng,
            erases_history: number.is_multiple_of(3),
            sequence: 0,
            messages: Vec::new(),
            read_count: 0,
            hidden_count: None,
            subscriber: Session::default(),
            guest_session: Session::default(),
            seen: Vec::new(),
            position: json!({"epoch": "0", "offset": 0}),
        }
    }

    fn run(mut self) {
        let Some(soak) = self.shared.soak.clone() else {
            return self.drive(usize::MAX);
        };
        let mut erased = Vec::new();
        while !self.shared.is_stopped.load(Ordering::Relaxed) {
            self.room = format!("desk{}-{}", self.number, erased.len());
            self.drive(self.rng.range(LIFETIME));
            let room = self.room.clone();
            assert_eq!(self.history(&room), self.messages, "{room}");
            soak.audit(&room, &self.messages);
            self.call_until_success("DELETE", &format!("/v1/rooms/{room}"), &Value::Null);
            self.check_erased(&room, &*soak);
            erased.push(room);
            // A node that has returned since then may have brought an older room back.
            self.check_erased(self.rng.pick(&erased).as_str(), &*soak);
            self = Self {
                sequence: self.sequence,
                guest_session: self.guest_session,
                ..Self::new(self.number, self.shared, self.rng)
            };
        }
        for room in &erased {
            self.check_erased(room, &*soak);
        }
    }

    /// Applies up to `changes_max` changes to a new room, and then runs the final checks.
    fn drive(&mut self, changes_max: usize) {
        let agent = format!("/v1/rooms/{}/members/{}", self.room, self.agent);
        self.call_until_success("PUT", &agent, &json!({}));
        for _ in 0..changes_max {
            if self.shared.is_stopped.load(Ordering::Relaxed) {
                break;
            }
            self.change();
            self.shared.changes.fetch_add(1, Ordering::Relaxed);
            if let Some(soak) = self.shared.soak.as_ref().filter(|_| self.rng.chance(0.02)) {
                thread::sleep(soak.pause());
            }
            let read = *self.rng.pick(&READS);
            if self.check(read) {
                self.shared.reads.fetch_add(1, Ordering::Relaxed);
            }
            self.poll_sessions();
            thread::sleep(self.rng.up_to(2 * PACE));
        }
        for read in READS {
            wait_until(OUTAGE_MAX, "the room is read", || self.check(read));
        }
        let start = Instant::now();
        while !self.erases_history && self.seen != self.messages {
            let mut indexes = 0..=self.seen.len();
            let first = indexes.find(|&index| self.seen.get(index) != self.messages.get(index));
            let pair = first.map(|index| (self.seen.get(index), self.messages.get(index)));
            let room = &self.room;
            assert!(
                start.elapsed() < OUTAGE_MAX,
                "the subscriber of {room} differs: {pair:?}"
            );
            self.poll_sessions();
        }
    }

    fn change(&mut self) {
        self.sequence += 1;
        let target = self.messages.len().checked_sub(self.rng.range(1..=10));
        let target = target.filter(|index| !self.messages[*index].1.is_null());
        let body = json!(format!("text {}", self.label()));
        match (self.rng.range(0..24), target) {
            (0..4, Some(index)) => {
                let id = self.messages[index].0.clone();
                self.send(json!({"type": "edit", "target": id, "body": body}));
                self.messages[index] = (id, body, json!("edited"));
            }
            (4..6, Some(index)) => {
                let id = self.messages[index].0.clone();
                self.send(json!({"type": "delete", "target": id}));
                self.messages[index] = (id, Value::Null, json!("deleted"));
            }
            (6..9, _) => {
                let path = format!("/v1/rooms/{}/members/{}", self.room, self.guest);
                if self.hidden_count.take().is_some() {
                    self.call_until_success("DELETE", &path, &Value::Null);
                } else {
                    self.call_until_success("PUT", &path, &json!({"history": false}));
                    self.hidden_count = Some(self.messages.len());
                }
            }
            (9, _) if self.erases_history => {
                let path = format!("/v1/rooms/{}/messages", self.room);
                self.call_until_success("DELETE", &path, &Value::Null);
                self.messages.clear();
                self.read_count = 0;
                self.hidden_count = self.hidden_count.and(Some(0));
            }
            (10..12, _) => self.stream_response(),
            (roll, _) => {
                let id = self.send(json!({"body": body}));
                self.messages.push((id, body, Value::Null));
                // Most rooms are read only once, so that a later read cannot hide a lost position.
                if roll >= 21 && (self.erases_history || self.read_count == 0) {
                    self.mark_read();
                }
            }
        }
    }

    /// Streams a response, and then completes, cancels or abandons it.
    fn stream_response(&mut self) {
        let is_abandoned = self.rng.chance(0.2);
        let timeout_s = if is_abandoned { 1 } else { 3600 };
        let id = self.send(json!({"body": RESPONSE[0], "open": true, "timeout_s": timeout_s}));
        let (pieces, state) = if is_abandoned {
            wait_until(OUTAGE_MAX, "the response times out", || {
                thread::sleep(PACE);
                self.last_message()["state"] != "open"
            });
            (1, json!("timed_out"))
        } else {
            for text in &RESPONSE[1..3] {
                thread::sleep(self.rng.up_to(PACE));
                self.send(json!({"type": "append", "target": id, "text": text}));
            }
            if self.rng.chance(0.3) {
                self.send(json!({"type": "cancel", "target": id}));
                (3, json!("cancelled"))
            } else {
                self.send(
                    json!({"type": "append", "target": id, "text": RESPONSE[3], "done": true}),
                );
                (4, Value::Null)
            }
        };
        self.messages
            .push((id, json!(RESPONSE[..pieces].concat()), state));
    }

    /// Has the agent read the room to its end, on a new connection.
    fn mark_read(&mut self) {
        let last = self.last_message();
        let request = json!({
            "type": "read", "id": "r", "room": self.room,
            "epoch": last["epoch"], "offset": last["offset"],
        });
        let login = self.shared.login(&self.agent, false);
        let mut session = Session::default();
        let mut requested_at = Instant::now();
        wait_until(OUTAGE_MAX, "the room is marked as read", || {
            for frame in session.read(self.rng.pick(&self.shared.nodes), &login) {
                match frame["type"].as_str() {
                    Some("welcome") => {
                        requested_at = Instant::now();
                        session.send(&request);
                    }
                    Some("receipt") if frame["status"] == "accepted" => return true,
                    Some("receipt") => {
                        assert_eq!(frame["error"]["retry"], true, "{request}: {frame}");
                        self.shared
                            .reject(requested_at, &format!("{request}: {frame}"));
                        session.0 = None;
                        thread::sleep(PACE);
                    }
                    _ => {}
                }
            }
            false
        });
        self.read_count = self.messages.len();
    }

    /// Returns a label for the current ID or text, which encodes whether the guest may see it.
    fn label(&self) -> String {
        let kind = if self.hidden_count.is_some() {
            "open"
        } else {
            "secret"
        };
        format!("{:06}-{kind}", self.sequence)
    }

    /// Sends a message or a change, and returns its ID.
    fn send(&mut self, mut message: Value) -> String {
        let id = self.label();
        self.sequence += 1;
        (message["id"], message["from"]) = (json!(id), json!("customer"));
        message["to"] = json!({"room": self.room});
        self.call_until_success("POST", "/v1/send", &message);
        id
    }

    fn last_message(&self) -> Value {
        let path = format!("/v1/rooms/{}/messages?limit=1", self.room);
        self.call_until_success("GET", &path, &Value::Null)["messages"][0].take()
    }

    /// Returns a room's full history, oldest first.
    fn history(&self, room: &str) -> Vec<Text> {
        let mut messages = Vec::new();
        let mut older = Some(String::new());
        while let Some(before) = older {
            let path = format!("/v1/rooms/{room}/messages?limit=1000{before}");
            let page = self.call_until_success("GET", &path, &Value::Null);
            messages.extend(items(&page, "messages").rev().map(text_of));
            older = backend::older_page(&page);
        }
        messages.reverse();
        messages
    }

    fn check_erased(&self, room: &str, soak: &dyn Soak) {
        let path = format!("/v1/rooms/{room}/members");
        let result = self.call_until_success("GET", &path, &Value::Null);
        assert_eq!(items(&result, "members").next(), None, "{room} was erased");
        assert_eq!(self.history(room), [], "{room} was erased");
        soak.audit(room, &[]);
    }

    fn call_until_success(&self, method: &str, path: &str, body: &Value) -> Value {
        let start = Instant::now();
        loop {
            if let Some(result) = self.call(method, path, body) {
                return result;
            }
            assert!(
                start.elapsed() < OUTAGE_MAX,
                "{method} {path} {body} never succeeds"
            );
            thread::sleep(self.rng.up_to(PACE));
        }
    }

    /// Sends a request to a random node. Returns the response body, or `None` if the request can be
    /// retried.
    fn call(&self, method: &str, path: &str, body: &Value) -> Option<Value> {
        let requested_at = Instant::now();
        let is_complete =
            |list: &Value| list["partial"] != true && list["unavailable"][0].is_null();
        let reason = match self.exchange(method, path, body) {
            Some((200, result)) if is_complete(&result) => return Some(result),
            Some((_, result)) => result.to_string(),
            None => "no response".to_owned(),
        };
        self.shared
            .reject(requested_at, &format!("{method} {path}: {reason}"));
        None
    }

    /// Returns the status and body of a random node's response, if it sends one.
    fn exchange(&self, method: &str, path: &str, body: &Value) -> Option<(u16, Value)> {
        let node = self.rng.pick(&self.shared.nodes);
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let mut head = format!("{method} {path} HTTP/1.1\r\nHost: {}\r\n", node.admin);
        if method == "DELETE" && path.ends_with("/messages") {
            head = format!("{head}Idempotency-Key: {}\r\n", self.sequence);
        }
        let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
        let mut stream = TcpStream::connect_timeout(&node.admin, ABANDON_AFTER).ok()?;
        stream.write_all(request.as_bytes()).ok()?;
        stream.set_read_timeout(Some(ABANDON_AFTER)).ok()?;
        // Keep waiting as long as the node is running. Abandon the request only if the node was
        // paused at two consecutive checks, and therefore for long enough.
        let start = Instant::now();
        let mut was_paused = node.is_paused.load(Ordering::Relaxed);
        while stream
            .peek(&mut [0])
            .is_err_and(|error| crate::client::is_timeout(&error))
        {
            let is_paused = node.is_paused.load(Ordering::Relaxed);
            if was_paused && is_paused {
                // Keep the connection open, as a proxy would, so that the node sees the stale
                // request when it resumes.
                thread::spawn(move || {
                    let _ = stream.set_read_timeout(Some(OUTAGE_MAX));
                    let _ = http::read_response(&mut stream);
                });
                return None;
            }
            was_paused = is_paused;
            assert!(
                start.elapsed() < OUTAGE_MAX,
                "{method} {path} {body} got no response"
            );
        }
        let (response, _) = http::read_response(&mut stream).ok()?;
        let result = response.json();
        assert!(
            response.status == 200 || result["error"]["retry"] == true,
            "{method} {path} {body} got a non-retryable error from {}: {result}",
            node.admin
        );
        Some((response.status, result))
    }

    /// Compares a read with the model. Returns `false` if the room was unavailable.
    fn check(&self, read: Read) -> bool {
        let path = match read {
            Read::Page => format!("/v1/rooms/{}/messages?limit={PAGE_SIZE}", self.room),
            Read::Members => format!("/v1/rooms/{}/members", self.room),
            Read::List => format!("/v1/users/{}/rooms", self.agent),
            Read::GuestList => format!("/v1/users/{}/rooms", self.guest),
        };
        let Some(result) = self.call("GET", &path, &Value::Null) else {
            return false;
        };
        match read {
            Read::Page => {
                let page: Vec<_> = items(&result, "messages").map(text_of).collect();
                let last = &self.messages[self.messages.len().saturating_sub(PAGE_SIZE)..];
                assert_eq!(page, last, "{path}");
            }
            Read::Members => {
                let members: Vec<_> = items(&result, "members")
                    .map(|member| &member["user"])
                    .collect();
                let mut expected = vec![self.agent.as_str()];
                if self.hidden_count.is_some() {
                    expected.push(&self.guest);
                }
                assert_eq!(members, expected, "{path}");
            }
            Read::List => self.check_list(&result, 0, self.read_count),
            Read::GuestList => match self.hidden_count {
                Some(hidden_count) => self.check_list(&result, hidden_count, hidden_count),
                None => assert_eq!(items(&result, "rooms").next(), None, "{path}"),
            },
        }
        true
    }

    /// Checks the room list of a member who cannot see, or has read, this many messages.
    fn check_list(&self, list: &Value, hidden_count: usize, read_count: usize) {
        let name = &self.room;
        let names: Vec<_> = items(list, "rooms").map(|room| &room["room"]).collect();
        assert_eq!(names, [name.as_str()], "{list}");
        let unread = self.messages[read_count..].iter();
        let unread = unread.filter(|text| !text.1.is_null()).count();
        let room = &list["rooms"][0];
        assert_eq!([&room["unread"], &list["unread"]], [unread; 2], "{list}");
        let preview = room.get("last").map(text_of);
        assert_eq!(
            preview.as_ref(),
            self.messages[hidden_count..].last(),
            "{list}"
        );
    }

    /// Processes the frames that both sessions have received.
    fn poll_sessions(&mut self) {
        let node = self.rng.pick(&self.shared.nodes);
        let login = self.shared.login(&self.guest, false);
        for frame in self.guest_session.read(node, &login) {
            let is_secret = frame.to_string().contains("-secret");
            assert!(!is_secret, "{} was not a member: {frame}", self.guest);
        }
        let login = self
            .shared
            .login(&format!("watcher-of-{}", self.room), true);
        for frame in self.subscriber.read(node, &login) {
            self.on_frame(&frame);
        }
    }

    fn on_frame(&mut self, frame: &Value) {
        let room = &self.room;
        match frame["type"].as_str() {
            Some("welcome") => {
                let join = json!({"type": "join", "id": "j", "room": room, "since": self.position});
                self.subscriber.send(&join);
                return;
            }
            Some("receipt") if frame["status"] == "failed" => {
                assert_eq!(frame["error"]["retry"], true, "{room}: {frame}");
                self.subscriber.0 = None;
                return;
            }
            Some("receipt" | "error") => {
                let has_gap = frame["recovered"] == false || frame["code"] == "unknown";
                // A room that has been passivated may not vouch for its very start. The final check
                // still requires every message.
                let is_first_join = self.shared.soak.is_some() && self.seen.is_empty();
                let is_excused = self.erases_history || is_first_join;
                assert!(!has_gap || is_excused, "{room}: {frame}");
                return;
            }
            Some("message") => {
                let text = text_of(frame);
                let last = self.seen.last();
                assert!(
                    last.is_none_or(|last| last.0 < text.0),
                    "{frame} after {last:?}"
                );
                self.seen.push(text);
            }
            Some("changed") => {
                let text = text_of(&frame["message"]);
                if let Some(known) = self.seen.iter_mut().rfind(|known| known.0 == text.0) {
                    let is_restored = known.1.is_null() && !text.1.is_null();
                    assert!(!is_restored, "{frame} after its deletion");
                    *known = text;
                }
            }
            Some("appended") => {
                if let Some(known) = self
                    .seen
                    .iter_mut()
                    .rfind(|known| frame["target"] == known.0)
                {
                    let pieces = [&known.1, &frame["text"]];
                    let text: String = pieces.into_iter().filter_map(Value::as_str).collect();
                    assert!(
                        RESPONSE.concat().starts_with(&text),
                        "{frame} after {known:?}"
                    );
                    known.1 = json!(text);
                }
            }
            _ => return,
        }
        self.position = json!({"epoch": frame["epoch"], "offset": frame["offset"]});
    }
}

/// A connection to any node, which is reestablished when it closes.
#[derive(Default)]
struct Session(Option<Client>);

impl Session {
    /// Returns the frames received so far. If disconnected, first tries to connect to `node`.
    fn read(&mut self, node: &Node, login: &str) -> Vec<Value> {
        if self.0.is_none() && !node.is_paused.load(Ordering::Relaxed) {
            let url = format!("ws://{}/ws?{login}&redirect=never", node.listen);
            self.0 = Handshake::to(&url).try_connect().ok().and_then(Result::ok);
        }
        let mut frames = Vec::new();
        while let Some(event) = self.0.as_mut().and_then(|client| client.event(PACE / 30)) {
            match event {
                Event::Text(text) => frames.push(serde_json::from_str(&text).expect("JSON")),
                Event::Close(..) | Event::End(_) => self.0 = None,
                _ => {}
            }
        }
        frames
    }

    fn send(&mut self, frame: &Value) {
        if let Some(client) = &mut self.0
            && client
                .try_send_frame(true, TEXT, frame.to_string().as_bytes())
                .is_err()
        {
            self.0 = None;
        }
    }
}
