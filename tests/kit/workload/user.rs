//! One user's client: an independent implementation of the client protocol that reports everything
//! it sees to the ledger.
//!
//! After a redirect, it connects to the new node and resumes from its position. After losing a
//! connection, it waits for a random time and connects to any node. Once welcomed, it retries all
//! pending sends in order before sending anything new.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::frames::{CLOSE, TEXT};
use crate::ledger::{Ledger, Message, SharedLedger, Stream};
use crate::stored::stored_text;
use crate::{Client, Event, Handshake, Position, Rng, TIMEOUT, within};

const PROTOCOL_VIOLATION: &str = "protocol violations";

/// Maximum number of sends awaiting a receipt.
const WINDOW: usize = 8;
/// Mean interval between a user's messages.
const PACE: Duration = Duration::from_millis(100);
/// Maximum delay before reconnecting.
const JITTER: Duration = Duration::from_millis(300);
/// Number of messages per acknowledgment.
const ACK_EVERY: usize = 8;
/// Maximum time that a restless client stays connected.
const STAY_MAX: Duration = Duration::from_secs(3);
/// Maximum interval between checks for whether the fleet has stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How a client chooses which node to connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behavior {
    /// Stays connected and follows redirects.
    Steady,
    /// Disables redirects, so whichever node it reaches must serve it as a guest session.
    Guest,
    /// Disconnects after a random time and reconnects to any node.
    Restless,
}

impl Behavior {
    pub const fn of(user: usize) -> Self {
        match user % 4 {
            0 => Self::Restless,
            1 => Self::Guest,
            _ => Self::Steady,
        }
    }
}

/// State shared by all users of a fleet.
pub struct Shared {
    /// The nodes that clients try first.
    pub nodes: Vec<SocketAddr>,
    pub ledger: SharedLedger,
    pub stats: Stats,
    /// Each user's latest welcome or position, for failure reports.
    progress: Vec<Mutex<String>>,
    /// Whether users should keep sending new messages.
    pub is_sending: AtomicBool,
    pub is_stopped: AtomicBool,
}

impl Shared {
    pub fn new(nodes: Vec<SocketAddr>, users: usize) -> Self {
        Self {
            nodes,
            ledger: SharedLedger::new(Ledger::exactly_once()),
            stats: Stats::default(),
            progress: (0..users).map(|_| Mutex::default()).collect(),
            is_sending: AtomicBool::new(true),
            is_stopped: AtomicBool::new(false),
        }
    }

    pub fn progress(&self, user: usize) -> MutexGuard<'_, String> {
        self.progress[user].lock().expect("not poisoned")
    }
}

/// Counters that show how much the faults disturbed the clients.
#[derive(Debug, Default)]
pub struct Stats {
    connects: AtomicUsize,
    redirects: AtomicUsize,
    deduplicated_retries: AtomicUsize,
}

/// A send that is awaiting its receipt.
struct Pending {
    number: usize,
    to: usize,
    /// Whether it was also sent on an earlier connection. If so, it may have been stored even if
    /// the receipt reports a failure.
    is_retry: bool,
}

pub struct User {
    index: usize,
    shared: Arc<Shared>,
    rng: Rng,
    position: Option<Position>,
    pending: VecDeque<Pending>,
    next_send: Instant,
    unacked: usize,
    /// When a restless client will disconnect.
    leave_at: Option<Instant>,
    /// When and where to follow a redirect.
    redirect: Option<(Instant, String)>,
}

pub fn name(user: usize) -> String {
    format!("u{user}")
}

impl User {
    pub fn new(index: usize, shared: Arc<Shared>, rng: Rng) -> Self {
        Self {
            index,
            shared,
            rng,
            position: None,
            pending: VecDeque::new(),
            next_send: Instant::now(),
            unacked: 0,
            leave_at: None,
            redirect: None,
        }
    }

    /// Runs until the fleet stops.
    pub fn run(mut self) {
        while !self.shared.is_stopped.load(Ordering::Relaxed) {
            if let Some(mut client) = self.connect() {
                while self.step(&mut client).is_some() {}
            } else {
                let is_stopped = || self.shared.is_stopped.load(Ordering::Relaxed);
                let _ = within(self.rng.up_to(JITTER), is_stopped);
            }
        }
    }

    fn report_violation(&self, what: &str) {
        let example = format!("{}: {what}", name(self.index));
        self.shared
            .ledger
            .lock()
            .report(PROTOCOL_VIOLATION, example);
    }

    /// Connects, waits for the welcome, and retries all pending sends.
    fn connect(&mut self) -> Option<Client> {
        let node = self.rng.pick(&self.shared.nodes);
        let options = match Behavior::of(self.index) {
            Behavior::Guest => "&redirect=never",
            Behavior::Steady | Behavior::Restless => "",
        };
        let mut url = match self.redirect.take() {
            Some((_, url)) => url,
            None => format!("ws://{node}/ws?user={}{options}", name(self.index)),
        };
        if let Some(position) = &self.position {
            url += &position.query();
        }
        let mut client = loop {
            match Handshake::to(&url).try_connect().ok()? {
                Ok(client) => break client,
                Err(rejection) if rejection.status == 307 => {
                    rejection.header("location")?.clone_into(&mut url);
                }
                Err(_) => return None,
            }
        };
        let welcome = match client.event(2 * TIMEOUT)? {
            Event::Text(text) => serde_json::from_str::<Value>(&text).expect("the welcome is JSON"),
            _ => return None,
        };
        match welcome["type"].as_str() {
            Some("welcome") => {}
            // The server rejects the session for now. A Close frame with the same reason follows.
            Some("error") => return None,
            _ => {
                self.report_violation(&format!("expected a welcome, got {welcome}"));
                return None;
            }
        }
        self.shared.stats.connects.fetch_add(1, Ordering::Relaxed);
        *self.shared.progress(self.index) = welcome.to_string();
        if welcome["recovered"] == false {
            self.shared
                .ledger
                .lock()
                .announce_gap(self.index, Instant::now());
        }
        // While the inbox is unavailable, the welcome carries no position and the client keeps its
        // own.
        if welcome.get("epoch").is_some() {
            if welcome.get("recovered").is_some() != self.position.is_some() {
                self.report_violation(&format!("resumed from {:?}, got {welcome}", self.position));
            }
            self.position = Some(Position::of(&welcome));
        }
        if Behavior::of(self.index) == Behavior::Restless {
            self.leave_at = Some(Instant::now() + self.rng.up_to(STAY_MAX));
        }
        for index in 0..self.pending.len() {
            self.pending[index].is_retry = true;
            self.send(&mut client, index)?;
        }
        Some(client)
    }

    fn send(&self, client: &mut Client, index: usize) -> Option<()> {
        let Pending { number, to, .. } = &self.pending[index];
        let text = stored_text(&name(*to), &number.to_string(), &number.to_string());
        client.try_send_frame(true, TEXT, text.as_bytes()).ok()
    }

    /// Sends the next message or handles the next event. Returns `None` once the connection is
    /// closed.
    fn step(&mut self, client: &mut Client) -> Option<()> {
        let now = Instant::now();
        let is_redirect_due = self.redirect.as_ref().is_some_and(|(at, _)| *at <= now);
        let is_leaving = self.leave_at.take_if(|until| *until <= now).is_some();
        if is_redirect_due || is_leaving || self.shared.is_stopped.load(Ordering::Relaxed) {
            let _ = client.try_send_frame(true, CLOSE, &1000_u16.to_be_bytes());
            return None;
        }
        let may_send =
            self.pending.len() < WINDOW && self.shared.is_sending.load(Ordering::Relaxed);
        if may_send && self.next_send <= now {
            self.send_new(client)?;
        }
        let mut until = now + POLL_INTERVAL;
        if may_send {
            until = until.min(self.next_send);
        }
        if let Some((at, _)) = &self.redirect {
            until = until.min(*at);
        }
        match client.event(until.saturating_duration_since(now)) {
            None | Some(Event::Ping(_) | Event::Pong(_)) => Some(()),
            Some(Event::Text(text)) => {
                let message = serde_json::from_str(&text).expect("the message is JSON");
                self.on_frame(client, &message)
            }
            Some(Event::Close(code, reason)) => {
                // Only these codes allow the client to reconnect.
                if !matches!(code, Some(1001 | 1006 | 1012 | 1013 | 4000..4500)) {
                    self.report_violation(&format!("closed with {code:?}, {reason:?}"));
                }
                None
            }
            Some(Event::End(_)) => None,
            Some(other) => {
                self.report_violation(&format!("unexpected event {other:?}"));
                None
            }
        }
    }

    fn send_new(&mut self, client: &mut Client) -> Option<()> {
        self.next_send = Instant::now() + self.rng.up_to(2 * PACE);
        let to = self.rng.range(0..self.shared.progress.len());
        let message = self
            .shared
            .ledger
            .lock()
            .send(self.index, Stream::Inbox(to), Instant::now());
        self.pending.push_back(Pending {
            number: message.number,
            to,
            is_retry: false,
        });
        self.send(client, self.pending.len() - 1)
    }

    fn on_frame(&mut self, client: &mut Client, message: &Value) -> Option<()> {
        match message["type"].as_str() {
            Some("message") => self.on_message(client, message),
            Some("receipt") => {
                self.on_receipt(message);
                Some(())
            }
            // Without a URL, wait for the node to close the session.
            Some("redirect") if message["url"].is_null() => Some(()),
            Some("redirect") => {
                let after = message["after_ms"].as_u64().unwrap_or_default();
                let at = Instant::now() + Duration::from_millis(after);
                let url = message["url"].as_str().expect("a URL").to_owned();
                self.redirect = Some((at, url));
                self.shared.stats.redirects.fetch_add(1, Ordering::Relaxed);
                Some(())
            }
            _ => {
                self.report_violation(&format!("unexpected message {message}"));
                Some(())
            }
        }
    }

    fn on_message(&mut self, client: &mut Client, message: &Value) -> Option<()> {
        let position = Position::of(message);
        if let Some(last) = &self.position
            && last.epoch == position.epoch
            && last.offset >= position.offset
        {
            self.report_violation(&format!(
                "the position does not advance past {last:?}: {message}"
            ));
        }
        self.position = Some(position.clone());
        *self.shared.progress(self.index) = format!("{position:?} at {}", client.url);
        let from = message["from"]
            .as_str()
            .and_then(|from| from.strip_prefix('u'));
        let from = from.and_then(|from| from.parse().ok()).expect("a user");
        let number = message["body"]
            .as_u64()
            .and_then(|number| number.try_into().ok());
        let number: usize = number.expect("the body is a number");
        if message["id"].as_str() != Some(number.to_string().as_str()) {
            self.report_violation(&format!("the ID differs from the body: {message}"));
        }
        let to = Stream::Inbox(self.index);
        let now = Instant::now();
        self.shared
            .ledger
            .lock()
            .deliver(Message { number, from, to }, self.index, now, now);
        self.unacked += 1;
        if self.unacked < ACK_EVERY {
            return Some(());
        }
        self.unacked = 0;
        let ack = position.ack().to_string();
        client.try_send_frame(true, TEXT, ack.as_bytes()).ok()
    }

    fn on_receipt(&mut self, receipt: &Value) {
        let number = receipt["id"]
            .as_str()
            .and_then(|id| id.parse::<usize>().ok());
        let index = self.pending.iter().position(|p| Some(p.number) == number);
        let Some(pending) = index.and_then(|index| self.pending.remove(index)) else {
            return self.report_violation(&format!("receipt without a pending send: {receipt}"));
        };
        if receipt["duplicate"] == true {
            self.shared
                .stats
                .deduplicated_retries
                .fetch_add(1, Ordering::Relaxed);
        }
        let mut ledger = self.shared.ledger.lock();
        if receipt["status"] == "accepted" {
            ledger.accept(pending.number, Instant::now());
        } else {
            let code = receipt["error"]["code"].as_str().unwrap_or("none");
            let is_definite = code != "unknown" && !pending.is_retry;
            ledger.fail(pending.number, code, is_definite, Instant::now());
        }
    }
}
