//! Sends and checks transient messages (`"qos":0`).
//!
//! Faults may drop transient messages, so most checks are about what must not happen. A message
//! must not arrive twice, reach a client without permission, or arrive despite a definitive
//! failure, and a connected user must not be reported as offline. After the last fault, every
//! message must arrive.

use std::collections::BTreeSet;

use ringpost::client::SendError;
use ringpost::client::machine::RequestKind;
use serde_json::{Value, json};

use super::client::{Call, code_of};
use super::exemptions::{CATCH_UP, Exemption};
use super::ledger::{Target, number_in};
use super::observer::Delivery;
use super::rooms::Subscription;
use super::world::World;

/// All transient messages in a run. Each one's ID is `t` followed by its index.
#[derive(Default)]
pub struct Transients {
    messages: Vec<Transient>,
    /// Number of deliveries to apps.
    pub deliveries: u64,
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
struct Transient {
    client: usize,
    to: Target,
    created_at: u64,
    /// Whether the sender received a `sent` receipt.
    is_sent: bool,
    /// Whether the sender received a definitive failure.
    is_rejected: bool,
    /// Whether that failure was `offline`.
    is_offline: bool,
    /// Whether any node wrote it to a client.
    was_delivered: bool,
    /// The clients whose app has received it since the app last started.
    received: BTreeSet<usize>,
}

impl Transients {
    /// Clears what a stopped app had received, because its next session may receive a message that
    /// was still in flight.
    pub fn forget_received(&mut self, client: usize) {
        for message in &mut self.messages {
            message.received.remove(&client);
        }
    }
}

impl World {
    /// Sends a transient message from a client. Like a typing indicator, it is sent only while the
    /// client is connected.
    pub fn send_transient(&mut self, client: usize, to: Target) {
        if self.welcomed_connection(client).is_none() {
            return;
        }
        let number = self.transients.messages.len();
        self.transients.messages.push(Transient {
            client,
            to,
            created_at: self.now,
            is_sent: false,
            is_rejected: false,
            is_offline: false,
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

    /// Checks the outcome reported to the sender.
    pub fn handle_transient_outcome(&mut self, number: usize, error: Option<&SendError>) {
        let message = &mut self.transients.messages[number];
        (message.is_sent, message.is_rejected) =
            (error.is_none(), error.is_some_and(SendError::is_definite));
        message.is_offline = error.map(code_of) == Some("offline");
        let Transient {
            client,
            to,
            created_at,
            is_rejected,
            was_delivered,
            ..
        } = *message;
        let needs_membership = self.scenario.conversations > 0 && !self.may_send(client, to);
        let is_valid = match (error.map(code_of), to) {
            _ if is_rejected && was_delivered => false,
            (Some("unknown" | "not sent" | "unreachable" | "rate_limited"), _) => true,
            (Some("offline"), Target::User(user)) => self.may_be_offline(user, created_at),
            (None, Target::Room(room)) if needs_membership => {
                self.may_be_member(client, room, created_at)
            }
            (Some("not_allowed"), Target::Room(room)) if needs_membership => {
                self.may_be_rejected(client, room, created_at)
            }
            (None, _) => self.may_send(client, to),
            (Some("not_allowed"), _) => !self.may_send(client, to),
            (Some(_), _) => false,
        };
        if !is_valid {
            let message = &self.transients.messages[number];
            self.fail_client(
                client,
                &format!("t{number} completed with {error:?}: {message:?}"),
            );
        }
    }

    /// Returns whether a user may be reported as offline, which normally requires that none of
    /// their sessions has been open continuously since `since`.
    fn may_be_offline(&mut self, user: usize, since: u64) -> bool {
        let devices = self.clients.iter().filter(|client| client.user == user);
        let connections = devices.flat_map(|client| &client.connections);
        let nodes: Vec<_> = connections
            .map(|id| &self.connections[*id])
            .filter(|connection| {
                connection.observed.welcomed_at < since && self.is_served(connection)
            })
            .map(|connection| connection.pid)
            .collect();
        self.record_cut_off_nodes();
        let since = since.saturating_sub(CATCH_UP);
        let were_cut_off = nodes.iter().all(|pid| self.was_cut_off(*pid, since));
        nodes.is_empty() || self.exempt(Exemption::OfflineWhileCutOff, were_cut_off)
    }

    /// Checks a transient message that a node sent on a connection.
    pub fn observe_transient(&mut self, id: usize, delivery: &Delivery<'_>, value: &Value) {
        let client = self.connections[id].client;
        let pid = self.connections[id].pid;
        let number = number_in(delivery.id, "t");
        let Some(number) = number.filter(|number| *number < self.transients.messages.len()) else {
            return self.fail_connection(id, "a transient message that no client sent", value);
        };
        let message = &mut self.transients.messages[number];
        message.was_delivered = true;
        let created_at = message.created_at;
        if message.to != delivery.stream
            || number_in(delivery.from, "u") != Some(self.clients[message.client].user)
            || *delivery.body != number
        {
            self.fail_connection(id, "a message with a wrong stream, sender or body", value);
        } else if message.is_rejected {
            self.fail_connection(id, "a message that was rejected", value);
        } else if !self.connections[id].observed.transients.insert(number) {
            self.fail_connection(id, "a duplicate", value);
        } else if !self.has_token_for(client, pid, created_at) {
            self.fail_connection(id, "a message after the token expired", value);
        } else if let Target::Room(room) = delivery.stream {
            if self.scenario.conversations == 0 {
                self.observe_in_room(id, room, None, value);
            } else if !self.permission(client, room).may_read()
                && !self.may_be_member(client, room, created_at)
            {
                self.fail_connection(id, "a message for a non-member", value);
            }
        }
    }

    /// Handles a transient message delivered to an app. During a redirect, the library may have
    /// received it on both connections.
    pub fn handle_transient(&mut self, client: usize, id: &str) {
        let message =
            number_in(id, "t").and_then(|number| self.transients.messages.get_mut(number));
        let is_new = message.is_some_and(|message| message.received.insert(client));
        self.transients.deliveries += 1;
        // Centrifugo SDKs do not deduplicate, and a new session can receive a message that was
        // still in flight to its node.
        if !is_new && !self.clients[client].behavior.uses_centrifugo {
            self.fail_client(client, &format!("received {id} twice"));
        }
    }

    /// Returns whether a Centrifugo client has reconnected or resubscribed since `since`. Nodes
    /// force this at the first stored message of a new epoch, and the client misses transient
    /// messages in the meantime.
    fn has_resubscribed(&self, client: usize, stream: Target, since: u64) -> bool {
        let app = &self.clients[client];
        let mut connections = app.connections.iter().map(|id| &self.connections[*id]);
        app.behavior.uses_centrifugo
            && connections.any(|connection| {
                let subscription = match stream {
                    Target::Room(room) => connection.observed.rooms.get(&room),
                    Target::User(_) => None,
                };
                let has_rejoined = matches!(subscription,
                    Some(Subscription::In { since: joined_at, .. }) if *joined_at >= since);
                connection.created_at >= since || has_rejoined
            })
    }

    /// Checks that every message sent since `since`, when the cluster was free of faults, reached
    /// all its readers.
    pub fn check_transients(&mut self, since: u64) {
        let messages = self.transients.messages.iter().enumerate();
        for (number, message) in messages.filter(|(_, message)| message.created_at >= since) {
            let is_reader = |client: &usize| match message.to {
                Target::User(user) => self.clients[*client].user == user,
                Target::Room(room) if self.scenario.conversations > 0 => {
                    self.permission(*client, room).may_read()
                        || self.is_known_member(*client, room, since)
                }
                Target::Room(room) => self.clients[*client].rooms.contains_key(&room),
            };
            let mut readers = (0..self.clients.len())
                .filter(is_reader)
                .filter(|client| !self.has_resubscribed(*client, message.to, since));
            // A user is offline while all their devices are reconnecting.
            let is_complete = if message.is_offline {
                readers.next().is_none()
            } else {
                message.is_sent && readers.all(|client| message.received.contains(&client))
            };
            if self.may_send(message.client, message.to) && !is_complete {
                return self
                    .ledger
                    .fail(format!("t{number} did not arrive: {message:?}"));
            }
        }
    }
}
