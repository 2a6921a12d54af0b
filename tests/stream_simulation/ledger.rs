//! Records of all messages: what their senders were told, and which clients have received them.

use std::collections::BTreeMap;

use ringpost::id::StreamKey;

use super::rooms::room_name;
use super::scenario::SECOND;
use super::server::user_id;
use super::world::Pid;

/// After this time, all replicas have an ack, or copies are missing. Acks are replicated with the next tick.
const ACK_COPIED: u64 = 5 * SECOND;

/// The recipient of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    User(usize),
    Room(usize),
}

impl Target {
    /// Returns the recipient's stream.
    pub fn key(self) -> StreamKey {
        match self {
            Self::User(user) => StreamKey::Inbox(user_id(user)),
            Self::Room(room) => StreamKey::Room(room_name(room)),
        }
    }
}

/// One message with all its attempts.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Sent {
    pub id: String,
    /// The client that sends the message. The order is kept for each client.
    pub client: usize,
    pub from: usize,
    pub to: Target,
    pub notify: bool,
    /// The sending session wants to get its own message to a room.
    pub echo: bool,
    /// Time of the first attempt.
    pub made_at: u64,
    /// The last copy has died, in a scenario that does not wait for copies.
    pub lost: bool,
    /// A backend has asked for a removal that may cover the message.
    pub removable: bool,
    pub attempts: u32,
    pub accepted: bool,
    /// Only one node had the message when it was accepted.
    pub alone: bool,
    /// The sender was told that the message was not stored, and has not sent it again.
    pub refused: bool,
    /// The message was repeated after an `unknown` outcome. So it may be stored after later messages.
    pub unordered: bool,
    /// Clients that have received the message, each with the last time.
    pub received: BTreeMap<usize, u64>,
    /// Time of the first ack from a client.
    pub acked_at: Option<u64>,
    /// The owner whose copy first showed the ack, and the time.
    pub ack_taken: Option<(Pid, u64)>,
    pub delivered: u32,
}

#[derive(Default)]
pub struct Ledger {
    pub messages: Vec<Sent>,
    by_id: BTreeMap<String, usize>,
    /// The first violation.
    pub wrong: Option<String>,
}

impl Ledger {
    pub fn fail(&mut self, text: String) {
        self.wrong.get_or_insert(text);
    }

    pub fn find(&self, id: &str) -> Option<usize> {
        self.by_id.get(id).copied()
    }

    /// Creates a message of a client and returns its number.
    pub fn make(
        &mut self,
        client: usize,
        from: usize,
        to: Target,
        notify: bool,
        now: u64,
    ) -> usize {
        let number = self.messages.len();
        let id = format!("c{client}-{number}");
        self.by_id.insert(id.clone(), number);
        self.messages.push(Sent {
            id,
            client,
            from,
            to,
            notify,
            echo: true,
            made_at: now,
            lost: false,
            removable: false,
            attempts: 0,
            accepted: false,
            alone: false,
            refused: false,
            unordered: false,
            received: BTreeMap::new(),
            acked_at: None,
            ack_taken: None,
            delivered: 0,
        });
        number
    }

    pub fn is_sent(&mut self, number: usize) {
        let message = &mut self.messages[number];
        message.attempts += 1;
        message.refused = false;
    }

    pub fn is_accepted(&mut self, number: usize, copies: u64, replicas: usize) {
        let message = &mut self.messages[number];
        message.accepted = true;
        message.alone |= copies == 1;
        if !(1..=replicas as u64).contains(&copies) {
            self.fail(format!("{} copies of {}", copies, self.messages[number].id));
        }
    }

    /// Records that the sender was told that the message was not stored.
    pub fn is_refused(&mut self, number: usize, code: &str) {
        let message = &mut self.messages[number];
        // With several attempts, an earlier one may have stored the message.
        if message.attempts == 1 {
            message.refused = true;
            if !message.received.is_empty() {
                let text = format!("{} was refused after it was received: {code}", message.id);
                self.fail(text);
            }
        }
    }

    /// Records that a client has received a message. Returns the time when it last got it before, if it did.
    pub fn is_received(
        &mut self,
        number: usize,
        client: usize,
        user: usize,
        body: usize,
        now: u64,
    ) -> Option<u64> {
        let message = &mut self.messages[number];
        let meant = match message.to {
            Target::User(to) => to == user,
            // The reader checks the room.
            Target::Room(_) => true,
        };
        if !meant || body != number || message.attempts == 0 {
            let text = format!("client {client} must not have {}: {message:?}", message.id);
            self.fail(text);
            return None;
        }
        if message.refused {
            let text = format!("{} arrived although it was refused", message.id);
            self.fail(text);
            return None;
        }
        message.received.insert(client, now)
    }

    /// Records that the owner's copy shows the ack.
    pub fn ack_is_taken(&mut self, id: &str, by: Pid, now: u64) {
        if let Some(number) = self.find(id) {
            self.messages[number].ack_taken.get_or_insert((by, now));
        }
    }

    /// Forgets the recent acks at a node that has crashed. Clients do not wait until an ack is replicated.
    pub fn acks_are_lost(&mut self, with: Pid, now: u64) {
        for message in &mut self.messages {
            message.ack_taken =
                (message.ack_taken).filter(|(by, at)| *by != with || at + ACK_COPIED < now);
        }
    }

    pub fn is_delivered(&mut self, id: &str, by: &str) {
        let Some(number) = self.find(id) else {
            return self.fail(format!("a notice of {id}, which no client has sent"));
        };
        let message = &mut self.messages[number];
        message.delivered += 1;
        if !message.notify
            || message.acked_at.is_none()
            || !matches!(message.to, Target::User(to) if by == format!("u{to}"))
        {
            let text = format!("an unexpected notice by {by}: {message:?}");
            self.fail(text);
        }
    }
}
