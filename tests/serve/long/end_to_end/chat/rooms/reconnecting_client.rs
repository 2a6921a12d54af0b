//! Well-behaved clients for fault tests. Members rejoin from their last position, and senders retry
//! messages that have no receipt.

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use ringpost_testkit::frames::TEXT;
use ringpost_testkit::{Client, Event, Handshake, Position, TIMEOUT, within};
use serde_json::{Value, json};

use super::{beginning, join_request, to_room};

/// Maximum number of in-flight messages per sender.
const WINDOW: usize = 8;
/// How long a client waits for a frame before it checks whether to stop.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Deadline for outstanding receipts, and for the delivery of all messages.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// What a member has received so far.
#[derive(Debug, Default)]
struct MemberLog {
    joins: usize,
    order: Vec<String>,
    seen: HashSet<String>,
    last: HashMap<String, u64>,
    violations: Vec<String>,
    /// The most recent event and when it happened, for failure messages.
    state: Option<(String, Instant)>,
}

impl MemberLog {
    fn record(&mut self, state: &str) {
        self.state = Some((state.to_owned(), Instant::now()));
    }

    fn state(&self) -> String {
        let state = self.state.as_ref();
        state.map_or_else(String::new, |(state, since)| {
            format!(
                "{state} {:?} ago, joined {} times",
                since.elapsed(),
                self.joins
            )
        })
    }
}

/// Which of a sender's messages have receipts.
#[derive(Debug, Default)]
struct SenderLog {
    accepted: Vec<String>,
    pending: usize,
}

/// The members and senders of a room, each with its own thread.
pub struct ReconnectingClients {
    members: Vec<Arc<Mutex<MemberLog>>>,
    senders: Vec<Arc<Mutex<SenderLog>>>,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    nodes: Vec<SocketAddr>,
    room: String,
    sending: AtomicBool,
    stopped: AtomicBool,
}

/// Returns the numeric suffix of a message ID.
fn number_of(id: &str) -> u64 {
    let number = id.rsplit('-').next().and_then(|number| number.parse().ok());
    number.expect("an ID ends with a number")
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ReconnectingClients {
    /// Starts the members, waits until all have joined the room, and starts the senders.
    #[track_caller]
    pub fn start(nodes: Vec<SocketAddr>, room: &str, members: usize, senders: usize) -> Self {
        let shared = Arc::new(Shared {
            nodes,
            room: room.to_owned(),
            sending: AtomicBool::new(true),
            stopped: AtomicBool::new(false),
        });
        let mut clients = Self {
            members: Vec::new(),
            senders: Vec::new(),
            shared: Arc::clone(&shared),
            threads: Vec::new(),
        };
        for number in 0..members {
            let member = Arc::new(Mutex::new(MemberLog::default()));
            clients.members.push(Arc::clone(&member));
            let shared = Arc::clone(&shared);
            clients
                .threads
                .push(thread::spawn(move || shared.run_member(number, &member)));
        }
        let all_joined = || {
            clients
                .members
                .iter()
                .all(|member| locked(member).joins > 0)
        };
        assert!(
            within(TIMEOUT, all_joined).is_some(),
            "not all members have joined"
        );
        for number in 0..senders {
            let sender = Arc::new(Mutex::new(SenderLog::default()));
            clients.senders.push(Arc::clone(&sender));
            let shared = Arc::clone(&shared);
            clients
                .threads
                .push(thread::spawn(move || shared.run_sender(number, &sender)));
        }
        clients
    }

    /// Waits until every sender has `count` more accepted messages.
    #[track_caller]
    pub fn wait_for_more(&self, count: usize) {
        let accepted = |sender: &Arc<Mutex<SenderLog>>| locked(sender).accepted.len();
        let targets: Vec<_> = self
            .senders
            .iter()
            .map(|sender| accepted(sender) + count)
            .collect();
        let all = || {
            self.senders
                .iter()
                .zip(&targets)
                .all(|(sender, n)| accepted(sender) >= *n)
        };
        assert!(
            within(SETTLE_TIMEOUT, all).is_some(),
            "the senders stopped receiving receipts"
        );
    }

    /// Stops the senders and asserts that every member received all accepted messages, in the same
    /// order and without gaps. Members deduplicate by ID.
    #[track_caller]
    pub fn finish(mut self) {
        self.shared.sending.store(false, Ordering::Relaxed);
        let is_drained = || {
            self.senders
                .iter()
                .all(|sender| locked(sender).pending == 0)
        };
        assert!(
            within(SETTLE_TIMEOUT, is_drained).is_some(),
            "a sender is still waiting for receipts"
        );
        let accepted: HashSet<String> = self
            .senders
            .iter()
            .flat_map(|sender| locked(sender).accepted.clone())
            .collect();
        let all = || {
            self.members
                .iter()
                .all(|member| locked(member).seen.is_superset(&accepted))
        };
        let _ = within(SETTLE_TIMEOUT, all);
        let states: Vec<_> = self
            .members
            .iter()
            .map(|member| locked(member).state())
            .collect();
        self.stop();
        let first = locked(&self.members[0]);
        for (number, member) in self.members.iter().enumerate().skip(1) {
            let member = locked(member);
            let missing: Vec<_> = accepted.difference(&member.seen).collect();
            assert!(
                missing.is_empty(),
                "member {number} ({}) is missing {missing:?}",
                states[number]
            );
            assert!(
                member.violations.is_empty(),
                "member {number}: {:?}",
                member.violations
            );
            assert_eq!(member.order, first.order, "members 0 and {number}");
        }
        assert!(
            first.violations.is_empty(),
            "member 0: {:?}",
            first.violations
        );
        for sender in &self.senders {
            // Sort into send order: a retried message may get its receipt after the next message.
            let mut sent = locked(sender).accepted.clone();
            sent.sort_by_key(|id| number_of(id));
            let indexes = sent
                .iter()
                .map(|id| first.order.iter().position(|known| known == id));
            assert!(
                indexes.is_sorted_by(|a, b| a.is_some() && a < b),
                "out of order: {sent:?}"
            );
        }
        drop(first);
        let joins: usize = self.members.iter().map(|member| locked(member).joins).sum();
        println!(
            "{} messages to {} members with {joins} joins",
            accepted.len(),
            self.members.len()
        );
    }

    fn stop(&mut self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let result = thread.join();
            assert!(result.is_ok() || thread::panicking(), "a client panicked");
        }
    }
}

impl Drop for ReconnectingClients {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    /// Opens a session and reads its `welcome`. `attempt` selects the node and whether redirects
    /// are allowed.
    fn connect(&self, user: &str, attempt: usize) -> Option<Client> {
        let node = self.nodes[attempt % self.nodes.len()];
        let never = if attempt.is_multiple_of(2) {
            "&redirect=never"
        } else {
            ""
        };
        let mut url = format!("ws://{node}/ws?user={user}{never}");
        let mut client = loop {
            match Handshake::to(&url).try_connect().ok()? {
                Ok(client) => break client,
                Err(rejection) if rejection.status == 307 => {
                    rejection.header("location")?.clone_into(&mut url);
                }
                Err(_) => return None,
            }
        };
        match next(&mut client, TIMEOUT) {
            Some(Some(welcome)) if welcome["type"] == "welcome" => Some(client),
            _ => None,
        }
    }

    /// Calls `step` until it returns `None`, then reconnects, until the clients are stopped. The
    /// second argument of `step` is true on the first call for each connection.
    fn run_with_reconnects(
        &self,
        user: &str,
        first: usize,
        mut step: impl FnMut(&mut Client, bool) -> Option<()>,
    ) {
        let stopped = || self.stopped.load(Ordering::Relaxed);
        let mut attempt = first;
        while !stopped() {
            if let Some(mut client) = self.connect(user, attempt) {
                let mut is_new = true;
                while !stopped() && step(&mut client, std::mem::take(&mut is_new)).is_some() {}
            } else {
                let _ = within(POLL_INTERVAL * 20, stopped);
            }
            attempt += 1;
        }
    }

    fn run_member(&self, number: usize, member: &Mutex<MemberLog>) {
        let mut position = beginning();
        self.run_with_reconnects(&format!("member{number}"), number, |client, is_new| {
            if is_new {
                let mut join = join_request(&self.room, &position);
                join["id"] = json!("join");
                client
                    .try_send_frame(true, TEXT, join.to_string().as_bytes())
                    .ok()?;
                locked(member).record(&format!("sent its join to {}", client.url));
            }
            let Some(polled) = next(client, POLL_INTERVAL) else {
                locked(member).record("lost the connection");
                return None;
            };
            let Some(frame) = polled else {
                return Some(());
            };
            let mut member = locked(member);
            member.record(&frame.to_string());
            match frame["type"].as_str() {
                Some("receipt") if frame["status"] == "joined" => {
                    member.joins += 1;
                    position = Position::of(&frame);
                    if frame["recovered"] != true {
                        member.violations.push(frame.to_string());
                    }
                }
                Some("message") => {
                    position = Position::of(&frame);
                    let id = frame["id"].as_str().unwrap_or_default().to_owned();
                    let last = member.last.insert(position.epoch.clone(), position.offset);
                    if last.is_some_and(|last| last >= position.offset) {
                        member
                            .violations
                            .push(format!("offset not above {last:?}: {frame}"));
                    }
                    if member.seen.insert(id.clone()) {
                        member.order.push(id);
                    }
                }
                Some("joined" | "left") => {}
                // The member was redirected, or its join failed. Reconnect.
                Some("redirect" | "receipt") => return None,
                _ => member.violations.push(frame.to_string()),
            }
            Some(())
        });
    }

    fn run_sender(&self, number: usize, sender: &Mutex<SenderLog>) {
        let mut pending: VecDeque<String> = VecDeque::new();
        let mut count = 0;
        let send = |client: &mut Client, id: &str| {
            let text = to_room(&self.room, id, &json!(number)).to_string();
            client.try_send_frame(true, TEXT, text.as_bytes()).ok()
        };
        self.run_with_reconnects(&format!("sender{number}"), number, |client, is_new| {
            if is_new {
                for id in &pending {
                    send(client, id)?;
                }
            }
            if self.sending.load(Ordering::Relaxed) && pending.len() < WINDOW {
                pending.push_back(format!("{number}-{count}"));
                count += 1;
                locked(sender).pending += 1;
                send(client, &pending[pending.len() - 1])?;
            }
            let Some(frame) = next(client, POLL_INTERVAL)? else {
                return Some(());
            };
            match frame["type"].as_str() {
                Some("receipt") if frame["status"] == "accepted" => {
                    let id = frame["id"].as_str().unwrap_or_default();
                    pending.retain(|sent| sent != id);
                    let mut sender = locked(sender);
                    sender.pending = pending.len();
                    sender.accepted.push(id.to_owned());
                    Some(())
                }
                // After a failure, reconnect and retry all pending messages.
                _ => None,
            }
        });
    }
}

/// Returns the next frame, `Some(None)` after the timeout, or `None` if the connection has ended.
#[expect(
    clippy::option_option,
    reason = "the end of a connection differs from a timeout"
)]
fn next(client: &mut Client, timeout: Duration) -> Option<Option<Value>> {
    match client.event(timeout) {
        None | Some(Event::Ping(_) | Event::Pong(_)) => Some(None),
        Some(Event::Text(text)) => Some(Some(
            serde_json::from_str(&text).expect("a text frame is JSON"),
        )),
        Some(Event::Close(..) | Event::End(_) | Event::Binary(_)) => None,
    }
}
