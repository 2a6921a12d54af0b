//! The client of one user. It follows the protocol and records the results.
//!
//! After a redirect, the client connects to the new node with its position. After a lost connection, it waits for a
//! random time and connects to any node. After the welcome, it first repeats all sends without a receipt, in order, and
//! then sends new messages. It drops repeated messages by sender and id.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ringpost_testkit::frames::{CLOSE, TEXT};
use ringpost_testkit::stored::stored_text;
use ringpost_testkit::{Client, Event, Handshake, PATIENCE, Position, within};
use serde_json::Value;

use crate::ledger::{Ledger, Record};
use crate::random::Random;

/// Maximum number of messages without a receipt.
const WINDOW: usize = 8;
/// Average time between two messages of a user.
const PACE: Duration = Duration::from_millis(100);
/// Maximum wait before another attempt to connect.
const JITTER: Duration = Duration::from_millis(300);
/// Number of messages for each ack.
const ACK_EVERY: usize = 8;
/// Maximum time that a restless client stays connected.
const STAY: Duration = Duration::from_secs(3);
/// Maximum time between two checks whether the fleet is over.
const LOOK: Duration = Duration::from_millis(50);

/// How a client chooses its nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Habit {
    /// Stays connected and follows redirects.
    Steady,
    /// Forbids redirects, so any node has to serve it.
    Guest,
    /// Leaves after a random time and connects to any node.
    Restless,
}

impl Habit {
    pub const fn of(user: usize) -> Self {
        match user % 4 {
            0 => Self::Restless,
            1 => Self::Guest,
            _ => Self::Steady,
        }
    }
}

/// State that all users of a fleet share.
pub struct Shared {
    /// Nodes to which clients connect without a redirect.
    pub nodes: Vec<SocketAddr>,
    pub ledger: Ledger,
    pub users: usize,
    /// True while the users send new messages.
    pub sending: AtomicBool,
    pub over: AtomicBool,
}

/// A message without a receipt.
struct Pending {
    number: u64,
    to: usize,
    /// True if the message was also sent on an earlier connection. Then it may be stored even if a receipt says that it
    /// failed.
    before: bool,
}

pub struct User {
    me: usize,
    shared: Arc<Shared>,
    random: Random,
    position: Option<Position>,
    pending: VecDeque<Pending>,
    next_number: u64,
    next_send: Instant,
    to_ack: usize,
    /// Time when a restless client leaves.
    stays_until: Option<Instant>,
    /// Time and URL of a redirect.
    onward: Option<(Instant, String)>,
}

pub fn name(user: usize) -> String {
    format!("u{user}")
}

impl User {
    pub fn new(me: usize, shared: Arc<Shared>, random: &Random) -> Self {
        Self {
            me,
            shared,
            random: random.fork(me),
            position: None,
            pending: VecDeque::new(),
            next_number: 0,
            next_send: Instant::now(),
            to_ack: 0,
            stays_until: None,
            onward: None,
        }
    }

    /// Runs until the fleet is over.
    pub fn run(mut self) {
        while !self.shared.over.load(Ordering::Relaxed) {
            if let Some(mut client) = self.connect() {
                while self.step(&mut client).is_some() {}
            } else {
                let over = || self.shared.over.load(Ordering::Relaxed);
                let _ = within(self.random.up_to(JITTER), over);
            }
        }
    }

    fn record(&self, change: impl FnOnce(&mut Record)) {
        change(&mut self.shared.ledger.of(self.me));
    }

    fn wrong(&self, what: String) {
        self.record(|record| record.wrong.push(what));
    }

    /// Connects, waits for the welcome and repeats all sends without a receipt.
    fn connect(&mut self) -> Option<Client> {
        let nodes = &self.shared.nodes;
        let anywhere = nodes[self.random.below(nodes.len())];
        let how = match Habit::of(self.me) {
            Habit::Guest => "&redirect=never",
            Habit::Steady | Habit::Restless => "",
        };
        let start = self.onward.take().map_or_else(
            || format!("ws://{anywhere}/ws?user={}{how}", name(self.me)),
            |(_, url)| url,
        );
        let mut url = start
            + &self
                .position
                .as_ref()
                .map(Position::query)
                .unwrap_or_default();
        let mut client = loop {
            match Handshake::to(&url).try_connect().ok()? {
                Ok(client) => break client,
                Err(rejection) if rejection.status == 307 => {
                    rejection.header("location")?.clone_into(&mut url);
                }
                Err(_) => return None,
            }
        };
        let welcome = match client.event(2 * PATIENCE)? {
            Event::Text(text) => serde_json::from_str::<Value>(&text).expect("the welcome is JSON"),
            _ => return None,
        };
        match welcome["type"].as_str() {
            Some("welcome") => {}
            // The server refuses the session for now. A Close with the same reason follows.
            Some("error") => return None,
            _ => {
                self.wrong(format!("expected a welcome, got {welcome}"));
                return None;
            }
        }
        self.record(|record| {
            record.connects += 1;
            record.last = welcome.to_string();
            record.gaps += u64::from(welcome["recovered"] == false);
        });
        // While the inbox is unavailable, the welcome has no position, and the client keeps its own.
        if welcome.get("epoch").is_some() {
            if welcome.get("recovered").is_some() != self.position.is_some() {
                self.wrong(format!("resumed from {:?}, got {welcome}", self.position));
            }
            self.position = Some(Position::of(&welcome));
        }
        if Habit::of(self.me) == Habit::Restless {
            self.stays_until = Some(Instant::now() + self.random.up_to(STAY));
        }
        for index in 0..self.pending.len() {
            self.pending[index].before = true;
            self.send(&mut client, index)?;
        }
        Some(client)
    }

    fn send(&self, client: &mut Client, index: usize) -> Option<()> {
        let Pending { number, to, .. } = &self.pending[index];
        let text = stored_text(&name(*to), &number.to_string(), &number.to_string());
        client.try_send_frame(true, TEXT, text.as_bytes()).ok()
    }

    /// Sends the next message or handles the next event. Returns `None` if the connection has ended.
    fn step(&mut self, client: &mut Client) -> Option<()> {
        let now = Instant::now();
        let sent_away = self.onward.as_ref().is_some_and(|(at, _)| *at <= now);
        let leaves = self.stays_until.take_if(|until| *until <= now).is_some();
        if sent_away || leaves || self.shared.over.load(Ordering::Relaxed) {
            let _ = client.try_send_frame(true, CLOSE, &1000_u16.to_be_bytes());
            return None;
        }
        let may_send = self.pending.len() < WINDOW && self.shared.sending.load(Ordering::Relaxed);
        if may_send && self.next_send <= now {
            self.send_new(client)?;
        }
        let mut until = now + LOOK;
        if may_send {
            until = until.min(self.next_send);
        }
        if let Some((at, _)) = &self.onward {
            until = until.min(*at);
        }
        match client.event(until.saturating_duration_since(now)) {
            None | Some(Event::Ping(_) | Event::Pong(_)) => Some(()),
            Some(Event::Text(text)) => {
                let message = serde_json::from_str(&text).expect("the message is JSON");
                self.take(client, &message)
            }
            Some(Event::Close(code, reason)) => {
                // The client may reconnect after these codes.
                if !matches!(code, Some(1001 | 1006 | 1012 | 1013 | 4000..4500)) {
                    self.wrong(format!("closed with {code:?}, {reason:?}"));
                }
                None
            }
            Some(Event::End(_)) => None,
            Some(other) => {
                self.wrong(format!("unexpected event {other:?}"));
                None
            }
        }
    }

    fn send_new(&mut self, client: &mut Client) -> Option<()> {
        self.next_send = Instant::now() + self.random.up_to(2 * PACE);
        let to = self.random.below(self.shared.users);
        self.pending.push_back(Pending {
            number: self.next_number,
            to,
            before: false,
        });
        self.next_number += 1;
        self.record(|record| record.pending += 1);
        self.send(client, self.pending.len() - 1)
    }

    fn take(&mut self, client: &mut Client, message: &Value) -> Option<()> {
        match message["type"].as_str() {
            Some("message") => self.take_message(client, message),
            Some("receipt") => {
                self.take_receipt(message);
                Some(())
            }
            Some("redirect") => {
                let after = message["after_ms"].as_u64().unwrap_or_default();
                let at = Instant::now() + Duration::from_millis(after);
                let url = message["url"].as_str().expect("a URL").to_owned();
                self.onward = Some((at, url));
                self.record(|record| record.redirects += 1);
                Some(())
            }
            _ => {
                self.wrong(format!("unexpected message {message}"));
                Some(())
            }
        }
    }

    fn take_message(&mut self, client: &mut Client, message: &Value) -> Option<()> {
        let position = Position::of(message);
        if let Some(last) = &self.position
            && last.epoch == position.epoch
            && last.offset >= position.offset
        {
            self.wrong(format!("the position is not above {last:?}: {message}"));
        }
        self.position = Some(position.clone());
        self.record(|record| record.last = format!("{position:?} at {}", client.url));
        let from = message["from"]
            .as_str()
            .and_then(|from| from.strip_prefix('u'));
        let from = from.and_then(|from| from.parse().ok()).expect("a user");
        let number = message["body"].as_u64().expect("the body is a number");
        if message["id"].as_str() != Some(number.to_string().as_str()) {
            self.wrong(format!("the id differs from the body: {message}"));
        }
        self.record(|record| {
            if record.seen.insert((from, number)) {
                record.received.push((from, number));
            } else {
                record.repeats += 1;
            }
        });
        self.to_ack += 1;
        if self.to_ack < ACK_EVERY {
            return Some(());
        }
        self.to_ack = 0;
        let ack = position.ack().to_string();
        client.try_send_frame(true, TEXT, ack.as_bytes()).ok()
    }

    fn take_receipt(&mut self, receipt: &Value) {
        let number = receipt["id"].as_str().and_then(|id| id.parse::<u64>().ok());
        let place = self.pending.iter().position(|p| Some(p.number) == number);
        let Some(pending) = place.and_then(|place| self.pending.remove(place)) else {
            return self.wrong(format!("no send waits for this receipt: {receipt}"));
        };
        let Pending { number, to, before } = pending;
        self.record(|record| {
            record.pending -= 1;
            if receipt["status"] == "accepted" {
                record.accepted.push((number, to));
                record.duplicates += u64::from(receipt["duplicate"] == true);
            } else {
                let code = receipt["error"]["code"]
                    .as_str()
                    .unwrap_or("none")
                    .to_owned();
                let certain = code != "unknown" && !before;
                record.failed.push((number, to, code, certain));
            }
        });
    }
}
