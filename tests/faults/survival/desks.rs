//! Conversations whose state is known exactly at all times, as in the simulation of streams.
//!
//! Each room has one backend, which makes one change after the other at random nodes, and repeats each until it has succeeded.
//! After each change it reads at another random node. A read may fail with `retry`, but an answer must equal the model: an owner
//! that was deposed, or has no past, would give another one. No refusal may be final.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use ringpost_testkit::frames::TEXT;
use ringpost_testkit::{Client, Event, Handshake, PATIENCE, http, wait_until};
use serde_json::{Value, json};

use crate::random::Random;

const ROOMS: usize = 12;
/// Average time between two changes of a room.
const PACE: Duration = Duration::from_millis(150);
/// A backend leaves a call at a node that stands still after this time. `docs/reference/http-api.md` asks for more than 2 s.
const ABANDON: Duration = Duration::from_secs(3);
/// Longest time in which a change may fail. It outlasts every fault of the tests.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// Number of messages in a page that is compared.
const PAGE: usize = 20;

/// What a backend reads of a room.
#[derive(Clone, Copy)]
enum Read {
    /// Its last messages.
    Page,
    Members,
    /// Its item in the list of a member.
    List,
}

const READS: [Read; 3] = [Read::Page, Read::Members, Read::List];

struct Node {
    listen: SocketAddr,
    admin: SocketAddr,
    is_paused: AtomicBool,
}

struct Shared {
    nodes: Vec<Node>,
    changes: AtomicUsize,
    /// Number of reads after a change that were answered.
    reads: AtomicUsize,
    is_over: AtomicBool,
}

/// The rooms, each with a thread. A thread panics at the first answer that is wrong.
pub struct Desks {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Desks {
    /// Starts at nodes with these addresses for clients and for backends.
    pub fn start(nodes: impl Iterator<Item = (SocketAddr, SocketAddr)>, random: &Random) -> Self {
        let node = |(listen, admin)| Node {
            listen,
            admin,
            is_paused: AtomicBool::new(false),
        };
        let shared = Arc::new(Shared {
            nodes: nodes.map(node).collect(),
            changes: AtomicUsize::new(0),
            reads: AtomicUsize::new(0),
            is_over: AtomicBool::new(false),
        });
        let spawn = |number| {
            let desk = Desk::new(number, Arc::clone(&shared), random.fork(1000 + number));
            thread::spawn(|| desk.run())
        };
        let threads = (0..ROOMS).map(spawn).collect();
        let desks = Self { shared, threads };
        desks.wait_changes();
        desks
    }

    /// Tells the backends whether a node stands still. They give up calls there, and go on elsewhere.
    pub fn set_paused(&self, index: usize, is_paused: bool) {
        self.shared.nodes[index]
            .is_paused
            .store(is_paused, Ordering::Relaxed);
    }

    /// Waits for some more changes.
    #[track_caller]
    pub fn wait_changes(&self) {
        let count = || self.shared.changes.load(Ordering::Relaxed);
        let enough = count() + 5 * ROOMS;
        wait_until(3 * PATIENCE, "rooms are changed", || {
            let has_failed = self.threads.iter().any(JoinHandle::is_finished);
            assert!(!has_failed, "a desk has found a fault");
            count() >= enough
        });
    }

    /// Ends the changes, and checks what the sessions have got.
    #[track_caller]
    pub fn finish(mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("the desk has found no fault");
        }
        let changes = self.shared.changes.load(Ordering::Relaxed);
        let reads = self.shared.reads.load(Ordering::Relaxed);
        println!("{ROOMS} rooms: {changes} changes, and {reads} reads that equal the model");
        assert!(3 * reads > changes, "too few reads were answered");
    }
}

impl Drop for Desks {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
    }
}

/// The id and the body of a message. A deleted one has the body `null`.
type Text = (String, Value);

fn text_of(message: &Value) -> Text {
    let id = message["id"].as_str().expect("a message has an id");
    (id.to_owned(), message["body"].clone())
}

/// One room with its backend and its model. The *agent* is always a member and never reads, and the *guest* comes and goes.
struct Desk {
    room: String,
    agent: String,
    guest: String,
    shared: Arc<Shared>,
    random: Random,
    /// The backend removes the messages now and then. Then the subscriber may miss some.
    is_cleared: bool,
    /// Number of calls so far, for their ids.
    calls: usize,
    messages: Vec<Text>,
    has_guest: bool,
    subscriber: Session,
    guest_session: Session,
    /// What the subscriber has got, and where it is.
    seen: Vec<Text>,
    position: Value,
}

impl Desk {
    fn new(number: usize, shared: Arc<Shared>, random: Random) -> Self {
        Self {
            room: format!("desk{number}"),
            agent: format!("agent{number}"),
            guest: format!("guest{number}"),
            shared,
            random,
            is_cleared: number.is_multiple_of(3),
            calls: 0,
            messages: Vec::new(),
            has_guest: false,
            subscriber: Session::default(),
            guest_session: Session::default(),
            seen: Vec::new(),
            position: json!({"epoch": "0", "offset": 0}),
        }
    }

    fn run(mut self) {
        let agent = format!("/v1/rooms/{}/members/{}", self.room, self.agent);
        self.insist("PUT", &agent, &json!({}));
        while !self.shared.is_over.load(Ordering::Relaxed) {
            self.change();
            self.shared.changes.fetch_add(1, Ordering::Relaxed);
            let read = READS[self.random.below(READS.len())];
            if self.check(read) {
                self.shared.reads.fetch_add(1, Ordering::Relaxed);
            }
            self.listen();
            thread::sleep(self.random.up_to(2 * PACE));
        }
        for read in READS {
            wait_until(3 * PATIENCE, "the room is read", || self.check(read));
        }
        let start = Instant::now();
        while !self.is_cleared && self.seen != self.messages {
            let mut places = 0..=self.seen.len();
            let first = places.find(|&place| self.seen.get(place) != self.messages.get(place));
            let pair = first.map(|place| (self.seen.get(place), self.messages.get(place)));
            let room = &self.room;
            assert!(
                start.elapsed() < 3 * PATIENCE,
                "the subscriber of {room} differs: {pair:?}"
            );
            self.listen();
        }
    }

    // ---- changes --------------------------------------------------------------------------------

    fn change(&mut self) {
        self.calls += 1;
        let target = self.messages.len().checked_sub(1 + self.random.below(10));
        let target = target.filter(|place| !self.messages[*place].1.is_null());
        let body = json!(format!("text {}", self.calls));
        match (self.random.below(20), target) {
            (0..4, Some(place)) => {
                let id = self.messages[place].0.clone();
                self.send(json!({"type": "edit", "target": id, "body": body}));
                self.messages[place].1 = body;
            }
            (4..6, Some(place)) => {
                let id = self.messages[place].0.clone();
                self.send(json!({"type": "delete", "target": id}));
                self.messages[place].1 = Value::Null;
            }
            (6..9, _) => {
                let path = format!("/v1/rooms/{}/members/{}", self.room, self.guest);
                if self.has_guest {
                    self.insist("DELETE", &path, &Value::Null);
                } else {
                    self.insist("PUT", &path, &json!({"history": false}));
                }
                self.has_guest ^= true;
            }
            (9, _) if self.is_cleared => {
                let path = format!("/v1/rooms/{}/messages", self.room);
                self.insist("DELETE", &path, &Value::Null);
                self.messages.clear();
            }
            _ => {
                let id = self.send(json!({"body": body}));
                self.messages.push((id, body));
            }
        }
    }

    /// Sends a message or a change, and returns its id. That says whether the guest may see it.
    fn send(&mut self, mut message: Value) -> String {
        let kind = if self.has_guest { "open" } else { "secret" };
        let id = format!("{:06}-{kind}", self.calls);
        (message["id"], message["from"]) = (json!(id), json!("customer"));
        message["to"] = json!({"room": self.room});
        self.insist("POST", "/v1/send", &message);
        id
    }

    fn insist(&mut self, method: &str, path: &str, body: &Value) {
        let start = Instant::now();
        while self.call(method, path, body).is_none() {
            assert!(
                start.elapsed() < OUTAGE_MAX,
                "{method} {path} {body} never succeeds"
            );
            thread::sleep(self.random.up_to(PACE));
        }
    }

    /// Calls a random node. Returns the answer, or `None` if the call may be repeated.
    fn call(&mut self, method: &str, path: &str, body: &Value) -> Option<Value> {
        let node = &self.shared.nodes[self.random.below(self.shared.nodes.len())];
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let mut head = format!("{method} {path} HTTP/1.1\r\nHost: {}\r\n", node.admin);
        if method == "DELETE" && path.ends_with("/messages") {
            head = format!("{head}Idempotency-Key: {}\r\n", self.calls);
        }
        let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
        let mut stream = TcpStream::connect_timeout(&node.admin, ABANDON).ok()?;
        stream.write_all(request.as_bytes()).ok()?;
        stream.set_read_timeout(Some(ABANDON)).ok()?;
        // A node that runs is given all the time that it takes. One that was paused at two looks in a row has stood still long enough.
        let (start, mut was_paused) = (Instant::now(), node.is_paused.load(Ordering::Relaxed));
        while stream
            .peek(&mut [0])
            .is_err_and(|error| ringpost_testkit::client::is_timeout(&error))
        {
            let is_paused = node.is_paused.load(Ordering::Relaxed);
            if was_paused && is_paused {
                // The connection stays open, as behind a proxy, so the node finds the call when it wakes.
                thread::spawn(move || {
                    let _ = stream.set_read_timeout(Some(OUTAGE_MAX));
                    let _ = http::read_response(&mut stream);
                });
                return None;
            }
            was_paused = is_paused;
            assert!(
                start.elapsed() < OUTAGE_MAX,
                "{method} {path} {body} has no answer"
            );
        }
        let (response, _) = http::read_response(&mut stream).ok()?;
        let answer = response.json();
        assert!(
            response.status == 200 || answer["error"]["retry"] == true,
            "{method} {path} {body} got a final refusal at {}: {answer}",
            node.admin
        );
        (response.status == 200).then_some(answer)
    }

    // ---- checks ---------------------------------------------------------------------------------

    /// Compares a read with the model. Returns false if it has failed.
    fn check(&mut self, read: Read) -> bool {
        let path = match read {
            Read::Page => format!("/v1/rooms/{}/messages?limit={PAGE}", self.room),
            Read::Members => format!("/v1/rooms/{}/members", self.room),
            Read::List => format!("/v1/users/{}/rooms", self.agent),
        };
        let Some(answer) = self.call("GET", &path, &Value::Null) else {
            return false;
        };
        let items = |name: &str| answer[name].as_array().into_iter().flatten();
        match read {
            Read::Page => {
                let page: Vec<_> = items("messages").map(text_of).collect();
                let last = &self.messages[self.messages.len().saturating_sub(PAGE)..];
                assert_eq!(page, last, "{path}");
            }
            Read::Members => {
                let members: Vec<_> = items("members").map(|member| &member["user"]).collect();
                let all = [&self.agent, &self.guest].map(String::as_str);
                assert_eq!(members, all[..=usize::from(self.has_guest)], "{path}");
            }
            Read::List if items("unavailable").next().is_some() => return false,
            Read::List => {
                let counted = self.messages.iter().filter(|(_, body)| !body.is_null());
                let room = &answer["rooms"][0];
                assert_eq!(room["unread"], counted.count(), "{path}: {answer}");
                let last = room.get("last").map(text_of);
                assert_eq!(last.as_ref(), self.messages.last(), "{path}: {answer}");
            }
        }
        true
    }

    /// Takes what both sessions have got.
    fn listen(&mut self) {
        let node = &self.shared.nodes[self.random.below(self.shared.nodes.len())];
        for frame in self.guest_session.read(node, &self.guest) {
            let is_secret = frame.to_string().contains("-secret");
            assert!(!is_secret, "{} was no member: {frame}", self.guest);
        }
        for frame in self
            .subscriber
            .read(node, &format!("watcher-of-{}", self.room))
        {
            self.take(&frame);
        }
    }

    fn take(&mut self, frame: &Value) {
        let room = &self.room;
        match frame["type"].as_str() {
            Some("welcome") => {
                let join = json!({"type": "join", "id": "j", "room": room, "since": self.position});
                return self.subscriber.send(&join);
            }
            Some("receipt") if frame["status"] == "failed" => {
                assert_eq!(frame["error"]["retry"], true, "{room}: {frame}");
                return self.subscriber.0 = None;
            }
            Some("receipt" | "error") => {
                let has_gap = frame["recovered"] == false || frame["code"] == "unknown";
                return assert!(!has_gap || self.is_cleared, "{room}: {frame}");
            }
            Some("message") => {
                let (text, last) = (text_of(frame), self.seen.last());
                assert!(
                    last.is_none_or(|last| last.0 < text.0),
                    "{frame} after {last:?}"
                );
                self.seen.push(text);
            }
            Some("changed") => {
                let text = text_of(&frame["message"]);
                if let Some(known) = self.seen.iter_mut().rfind(|known| known.0 == text.0) {
                    *known = text;
                }
            }
            _ => return,
        }
        self.position = json!({"epoch": frame["epoch"], "offset": frame["offset"]});
    }
}

/// A connection at any node, which is made again when it has ended.
#[derive(Default)]
struct Session(Option<Client>);

impl Session {
    /// Returns the frames that have arrived. Without a connection it first tries this node.
    fn read(&mut self, node: &Node, user: &str) -> Vec<Value> {
        if self.0.is_none() && !node.is_paused.load(Ordering::Relaxed) {
            let url = format!("ws://{}/ws?user={user}&redirect=never", node.listen);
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
        let text = frame.to_string();
        self.0
            .take_if(|client| client.try_send_frame(true, TEXT, text.as_bytes()).is_err());
    }
}
