//! A backend that erases messages through all three endpoints, and searches stored history for
//! erased messages that have reappeared.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use ringpost::client::Recipient;
use ringpost_testkit::ledger::{Scope, SharedLedger, Stream};
use ringpost_testkit::{Cluster, Rng, backend, http};
use serde_json::Value;

use crate::load::{Load, Names, message};

/// Interval between erasures.
const INTERVAL: Duration = Duration::from_secs(2);
/// Delay before retrying a failed erasure.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Issues erasures and audits them, through random nodes.
pub struct Eraser {
    nodes: Vec<SocketAddr>,
    names: Arc<Names>,
    ledger: SharedLedger,
    rng: Rng,
    /// When the last two post-fault audits ran, oldest first.
    audited: Mutex<[Option<Instant>; 2]>,
}

impl Eraser {
    pub fn new(cluster: &Cluster, load: &Load, rng: Rng) -> Self {
        Self {
            nodes: cluster.nodes.iter().map(|node| node.admin).collect(),
            names: Arc::clone(&load.names),
            ledger: load.ledger.clone(),
            rng,
            audited: Mutex::default(),
        }
    }

    /// Erases messages until the run stops, including during faults. Failed requests are retried.
    pub fn run(&self, is_stopped: &AtomicBool) {
        for round in 0usize.. {
            thread::sleep(INTERVAL);
            let user = self.rng.range(0..self.names.count());
            let scope = match round % 3 {
                0 => Scope::AllIn(Stream::Inbox(user)),
                1 => Scope::AllIn(Stream::room_of(user)),
                _ => Scope::SentBy(user),
            };
            let path = match scope {
                Scope::AllIn(stream) => self.path_of(stream),
                Scope::SentBy(user) => format!("/v1/users/{}/sent", self.names.user(user)),
            };
            let below = loop {
                if is_stopped.load(Ordering::Relaxed) {
                    return;
                }
                let below = self.ledger.lock().begin_erasure(scope);
                if self.call("DELETE", &path).is_some() {
                    break below;
                }
                thread::sleep(RETRY_DELAY);
            };
            self.ledger.lock().end_erasure(below, Instant::now());
            self.audit([scope]);
        }
    }

    /// Audits the erasures made before and during the last two faults, in case a returning node has
    /// restored their messages from memory or disk.
    pub fn audit_recent(&self) {
        let mut audited = self.audited.lock().expect("no audit has panicked");
        let scopes = self.ledger.lock().erasures_since(audited[0]);
        *audited = [audited[1], Some(Instant::now())];
        self.audit(scopes);
    }

    /// Audits every erasure of the run.
    pub fn audit_all(&self) {
        let scopes = self.ledger.lock().erasures_since(None);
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

    /// Searches a stream's entire history. Aborts during a fault, when a node may not know about an
    /// erasure yet.
    fn search(&self, stream: Stream) {
        let requested_at = Instant::now();
        let mut before = String::new();
        while !self.ledger.lock().had_fault_since(requested_at) {
            let path = format!("{}?limit=1000{before}", self.path_of(stream));
            let Some(page) = self.call("GET", &path) else {
                return;
            };
            let mut ledger = self.ledger.lock();
            if ledger.had_fault_since(requested_at) {
                return;
            }
            let messages = page["messages"].as_array().expect("a list");
            for stored in messages {
                let [from, id] =
                    ["from", "id"].map(|field| stored[field].as_str().expect("a string"));
                ledger.check_erased(message(from, id, stream), requested_at, "the history");
            }
            let Some(older) = backend::older_page(&page) else {
                ledger.findings.audits += 1;
                return;
            };
            before = older;
        }
    }

    fn path_of(&self, stream: Stream) -> String {
        match self.names.recipient(stream) {
            Recipient::User(user) => format!("/v1/users/{user}/messages"),
            Recipient::Room(room) => format!("/v1/rooms/{room}/messages"),
            Recipient::Everyone => unreachable!("the load sends no broadcasts"),
        }
    }

    /// Sends a request to a random node. Returns the body of a 200, and records anything else as a
    /// rejection.
    fn call(&self, method: &str, path: &str) -> Option<Value> {
        let node = self.rng.range(0..self.nodes.len());
        let requested_at = Instant::now();
        let reason = match http::call(self.nodes[node], (method, path), &[], b"") {
            Ok(response) if response.status == 200 => return Some(response.json()),
            Ok(response) => response.text(),
            Err(error) => error.to_string(),
        };
        let what = format!("{method} {path} at n{}: {reason}", node + 1);
        self.ledger.lock().reject(requested_at, what);
        None
    }
}
