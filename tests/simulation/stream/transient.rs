//! Transient messages (`qos` 0). A fault may lose them, so the checks are about what must not happen: none comes twice, to
//! somebody who may not have it, or after its sender was told that it has failed, and no user who is there is called offline.
//! After the last fault, each must arrive.

use std::collections::BTreeSet;

use ringpost::client::SendError;
use ringpost::client::machine::RequestKind;
use serde_json::{Value, json};

use super::client::{Call, code_of};
use super::excuses::{CATCH_UP, Excuse};
use super::ledger::{Target, number_in};
use super::observer::Delivery;
use super::rooms::Subscription;
use super::world::World;

/// All transient messages of a run. The id of each is `t` and its index.
#[derive(Default)]
pub struct Transients {
    messages: Vec<Transient>,
    /// Number of times that a program has got one.
    pub deliveries: u64,
}

#[derive(Debug)]
struct Transient {
    client: usize,
    to: Target,
    made_at: u64,
    /// The sender was told that it is sent.
    is_sent: bool,
    /// The sender was told that nobody has got it.
    is_rejected: bool,
    /// A node has written it to some client.
    was_delivered: bool,
    /// The clients whose program has got it since its start.
    received: BTreeSet<usize>,
}

impl Transients {
    /// Notes that the program of a client has ended. Its next session may still get a message that was on its way.
    pub fn forget_received(&mut self, client: usize) {
        for message in &mut self.messages {
            message.received.remove(&client);
        }
    }
}

impl World {
    /// Lets a client send a transient message. It types only while it is connected.
    pub fn send_transient(&mut self, client: usize, to: Target) {
        if self.welcomed_connection(client).is_none() {
            return;
        }
        let number = self.transients.messages.len();
        self.transients.messages.push(Transient {
            client,
            to,
            made_at: self.now,
            is_sent: false,
            is_rejected: false,
            was_delivered: false,
            received: BTreeSet::new(),
        });
        let id = format!("t{number}");
        let request = json!({"type": "send", "id": id, "to": to.json(), "qos": 0, "body": number});
        self.request(
            client,
            Call::SendTransient(number),
            RequestKind::AtMostOnce,
            &request,
        );
    }

    /// Checks the outcome that the sender gets.
    pub fn take_transient_outcome(&mut self, number: usize, error: Option<&SendError>) {
        let message = &mut self.transients.messages[number];
        (message.is_sent, message.is_rejected) =
            (error.is_none(), error.is_some_and(SendError::is_definite));
        let Transient {
            client,
            to,
            made_at,
            is_rejected,
            was_delivered,
            ..
        } = *message;
        let rests_on_membership = self.scenario.conversations > 0 && !self.may_send(client, to);
        let is_right = match (error.map(code_of), to) {
            _ if is_rejected && was_delivered => false,
            (Some("unknown" | "not sent" | "unreachable" | "rate_limited"), _) => true,
            (Some("offline"), Target::User(user)) => self.may_be_offline(user, made_at),
            (None, Target::Room(room)) if rests_on_membership => {
                self.may_be_member(client, room, made_at)
            }
            (Some("not_allowed"), Target::Room(room)) if rests_on_membership => {
                self.may_be_rejected(client, room, made_at)
            }
            (None, _) => self.may_send(client, to),
            (Some("not_allowed"), _) => !self.may_send(client, to),
            (Some(_), _) => false,
        };
        if !is_right {
            let message = &self.transients.messages[number];
            self.wrong_at(
                client,
                &format!("t{number} ends with {error:?}: {message:?}"),
            );
        }
    }

    /// Returns whether a user may count as offline: no session of it was open all the time from `since` on.
    fn may_be_offline(&mut self, user: usize, since: u64) -> bool {
        let of_user = self.clients.iter().filter(|client| client.user == user);
        let connections = of_user.flat_map(|client| &client.connections);
        let nodes: Vec<_> = connections
            .map(|id| &self.connections[*id])
            .filter(|connection| {
                connection.observed.welcomed_at < since && self.is_served(connection)
            })
            .map(|connection| connection.pid)
            .collect();
        self.note_who_is_apart();
        let since = since.saturating_sub(CATCH_UP);
        let were_apart = nodes.iter().all(|pid| self.was_apart(*pid, since));
        nodes.is_empty() || self.excuse(Excuse::OfflineWhileApart, were_apart)
    }

    /// Checks a transient message on a connection.
    pub fn observe_transient(&mut self, id: usize, delivery: &Delivery<'_>, value: &Value) {
        let (client, pid) = (self.connections[id].client, self.connections[id].pid);
        let number = number_in(delivery.id, "t");
        let Some(number) = number.filter(|number| *number < self.transients.messages.len()) else {
            return self.wrong(id, "a transient message that no client has sent", value);
        };
        let message = &mut self.transients.messages[number];
        message.was_delivered = true;
        let made_at = message.made_at;
        if message.to != delivery.stream
            || number_in(delivery.from, "u") != Some(self.clients[message.client].user)
            || *delivery.body != number
        {
            self.wrong(id, "a message with a wrong stream, sender or body", value);
        } else if message.is_rejected {
            self.wrong(id, "a message that was refused", value);
        } else if !self.connections[id].observed.transients.insert(number) {
            self.wrong(id, "a repeat", value);
        } else if !self.has_token_for(client, pid, made_at) {
            self.wrong(id, "a message after the end of the token", value);
        } else if let Target::Room(room) = delivery.stream {
            if self.scenario.conversations == 0 {
                self.observe_in_room(id, room, None, value);
            } else if !self.right(client, room).may_read()
                && !self.may_be_member(client, room, made_at)
            {
                self.wrong(id, "a message for somebody who is no member", value);
            }
        }
    }

    /// Handles a transient message at a program. While the client moves, both of its connections may bring it.
    pub fn take_transient(&mut self, client: usize, id: &str) {
        let message =
            number_in(id, "t").and_then(|number| self.transients.messages.get_mut(number));
        let is_new = message.is_some_and(|message| message.received.insert(client));
        self.transients.deliveries += 1;
        // Centrifugo's libraries drop no repeats, and the next session may get what was still on its way to another node.
        if !is_new && !self.clients[client].habits.speaks_centrifugo {
            self.wrong_at(client, &format!("gets {id} again"));
        }
    }

    /// Returns whether a client has connected, or subscribed to a room, from `since` on. A node makes Centrifugo's clients do that
    /// at the first stored message of a new epoch, and they miss transient messages meanwhile.
    fn has_begun_again(&self, client: usize, stream: Target, since: u64) -> bool {
        let program = &self.clients[client];
        let mut connections = program.connections.iter().map(|id| &self.connections[*id]);
        program.habits.speaks_centrifugo && connections.any(|connection| {
            let subscription = match stream {
                Target::Room(room) => connection.observed.rooms.get(&room),
                Target::User(_) => None,
            };
            connection.made_at >= since || matches!(subscription, Some(Subscription::In { since: began, .. }) if *began >= since)
        })
    }

    /// Checks that the messages which were sent from `since` on, in a cluster without faults, have reached all their readers.
    pub fn check_transients(&mut self, since: u64) {
        let messages = self.transients.messages.iter().enumerate();
        for (number, message) in messages.filter(|(_, message)| message.made_at >= since) {
            let is_reader = |client: &usize| match message.to {
                Target::User(user) => self.clients[*client].user == user,
                Target::Room(room) if self.scenario.conversations > 0 => {
                    self.right(*client, room).may_read()
                        || self.is_known_member(*client, room, since)
                }
                Target::Room(room) => self.clients[*client].rooms.contains_key(&room),
            };
            let mut readers = (0..self.clients.len())
                .filter(is_reader)
                .filter(|client| !self.has_begun_again(*client, message.to, since));
            let is_complete =
                message.is_sent && readers.all(|client| message.received.contains(&client));
            if self.may_send(message.client, message.to) && !is_complete {
                return self
                    .ledger
                    .fail(format!("t{number} has not arrived: {message:?}"));
            }
        }
    }
}
