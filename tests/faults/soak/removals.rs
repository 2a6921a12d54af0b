//! The backend: removes messages by all three calls, and searches the stored history for those that are removed.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use ringpost::client::Recipient;
use ringpost_testkit::{Cluster, Position, http};
use serde_json::Value;

use crate::ledger::{Scope, SharedLedger, Stream};
use crate::load::{Load, Names, message};

/// Time between two removals.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time between two attempts of a removal.
const RETRY: Duration = Duration::from_millis(200);

/// Calls the admin addresses of all nodes.
pub struct Remover {
    nodes: Vec<SocketAddr>,
    names: Arc<Names>,
    ledger: SharedLedger,
    /// Times of the last two audits after a fault, the older one first.
    audited: Mutex<[Option<Instant>; 2]>,
}

impl Remover {
    /// Creates the backend for these users.
    pub fn new(cluster: &Cluster, load: &Load) -> Self {
        Self {
            nodes: cluster.nodes.iter().map(|node| node.admin).collect(),
            names: Arc::clone(&load.names),
            ledger: load.ledger.clone(),
            audited: Mutex::default(),
        }
    }

    /// Removes messages until the run is over, in faults too. A call that fails is repeated at any node.
    pub fn run(&self, is_over: &AtomicBool) {
        for turn in 0usize.. {
            thread::sleep(INTERVAL);
            let user = rand::random_range(0..self.names.count());
            let scope = match turn % 3 {
                0 => Scope::AllIn(Stream::Inbox(user)),
                1 => Scope::AllIn(Stream::room_of(user)),
                _ => Scope::SentBy(user),
            };
            let path = match scope {
                Scope::AllIn(stream) => self.path_of(stream),
                Scope::SentBy(user) => format!("/v1/users/{}/sent", self.names.user(user)),
            };
            let below = loop {
                if is_over.load(Ordering::Relaxed) {
                    return;
                }
                let below = self.ledger.lock().begin_removal(scope);
                if self.call("DELETE", &path).is_some() {
                    break below;
                }
                thread::sleep(RETRY);
            };
            self.ledger.lock().end_removal(below, Instant::now());
            self.audit([scope]);
        }
    }

    /// Searches the streams of the removals before and in the last two faults. The disk or the memory of a node may have
    /// brought their messages back.
    pub fn audit_recent(&self) {
        let mut audited = self.audited.lock().expect("no audit has panicked");
        let scopes = self.ledger.lock().removals_since(audited[0]);
        *audited = [audited[1], Some(Instant::now())];
        self.audit(scopes);
    }

    /// Searches the streams of all removals.
    pub fn audit_all(&self) {
        let scopes = self.ledger.lock().removals_since(None);
        self.audit(scopes);
    }

    fn audit(&self, scopes: impl IntoIterator<Item = Scope>) {
        let streams = scopes.into_iter().flat_map(|scope| match scope {
            Scope::AllIn(stream) => vec![stream],
            Scope::SentBy(user) => self.names.targets(user).to_vec(),
        });
        for stream in streams.collect::<BTreeSet<_>>() {
            self.search(stream);
        }
    }

    /// Reads all that a stream stores. Gives up in a fault, in which a node may not know of a removal yet.
    fn search(&self, stream: Stream) {
        let (asked, mut before) = (Instant::now(), String::new());
        while !self.ledger.lock().had_fault_since(asked) {
            let path = format!("{}?limit=1000{before}", self.path_of(stream));
            let Some(page) = self.call("GET", &path) else {
                return;
            };
            let mut ledger = self.ledger.lock();
            if ledger.had_fault_since(asked) {
                return;
            }
            let messages = page["messages"].as_array().expect("a list");
            for stored in messages {
                let [from, id] =
                    ["from", "id"].map(|field| stored[field].as_str().expect("a text"));
                ledger.find_stored(message(from, id, stream), asked, "the history");
            }
            let Some(first) = messages.first().filter(|_| page["more"] == true) else {
                ledger.findings.audits += 1;
                return;
            };
            let Position { epoch, offset } = Position::of(first);
            before = format!("&before={epoch}:{offset}");
        }
    }

    fn path_of(&self, stream: Stream) -> String {
        match self.names.recipient(stream) {
            Recipient::User(user) => format!("/v1/users/{user}/messages"),
            Recipient::Room(room) => format!("/v1/rooms/{room}/messages"),
            Recipient::Everyone => unreachable!("a stream has a name"),
        }
    }

    /// Calls a random node. Returns the body of a 200, and records any other outcome as a refusal.
    fn call(&self, method: &str, path: &str) -> Option<Value> {
        let (node, asked) = (rand::random_range(0..self.nodes.len()), Instant::now());
        let why = match http::call(self.nodes[node], (method, path), &[], b"") {
            Ok(answer) if answer.status == 200 => return Some(answer.json()),
            Ok(answer) => answer.text(),
            Err(error) => error.to_string(),
        };
        let what = format!("{method} {path} at n{}: {why}", node + 1);
        self.ledger.lock().reject(asked, &what);
        None
    }
}
