//! Connects simulated clients to the sessions of nodes, as sockets would.

use std::borrow::Cow;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use rand::RngExt as _;
use ringpost::auth::login::Principal;
use ringpost::id::UserId;
use ringpost::protocol::json;
use ringpost::protocol::{Qos, Recipient, SendMeta, SendRequest};
use ringpost::router::{Batches, PACED_BYTES, Recovery, Router, Session, SessionConfig, Taken};
use ringpost::store::Resume;
use ringpost::websocket::frame;

use super::client::Say;
use super::reader::parse;
use super::rooms::room_name;
use super::scenario::MS;
use super::world::{Event, Pid, World};

/// What a session charges its user for a message.
const MESSAGE_WORK: u32 = 64;

pub fn user_id(user: usize) -> UserId {
    UserId::new(&format!("u{user}")).expect("a valid name")
}

/// Returns the frames that a node writes.
fn frames_of(taken: Taken) -> Vec<Bytes> {
    let batch = taken
        .into_outgoing()
        .map(|outgoing| json::encode(&outgoing));
    let batch: Vec<Bytes> = batch.collect();
    let frames =
        (batch.iter()).flat_map(|some| frame::each(some).map(|frame| some.slice_ref(frame)));
    frames.collect()
}

impl World {
    /// Handles the next message of a client at its node.
    pub fn said(&mut self, id: usize) {
        let Some(say) = self.next_said(id) else {
            return;
        };
        let pid = self.connections[id].pid;
        self.trace
            .say(format_args!("connection {id} at {pid:?}: {say:?}"));
        let Some(process) = self.process(pid) else {
            if matches!(say, Say::Hello) {
                self.after(MS, Event::Dropped(id));
            }
            return;
        };
        let router = Arc::clone(&process.router);
        match say {
            Say::Hello => self.open(id),
            Say::Send(number) => self.send(id, &router, number),
            Say::Ack(position) => {
                if let Some(session) = &self.connections[id].session {
                    router.ack(session, position);
                }
            }
            Say::Join(name, rooms) => self.ask_to_join(id, &router, &name, rooms),
            Say::Leave(name, room) => {
                if let Some(session) = &self.connections[id].session
                    && !session.outbox().is_closing()
                {
                    router.leave_room(session, &name, &room_name(room));
                }
            }
            Say::Chat(name, ask) => self.chat_request(id, &router, &name, ask),
            Say::Bye => self.close(id),
        }
        self.touch(pid);
    }

    /// Sends a message of a client, and perhaps also the next ones, because one read of a socket may have several.
    fn send(&mut self, id: usize, router: &Router, first: usize) {
        let (mut batches, mut next) = (Batches::default(), Some(first));
        while let Some(number) = next {
            let message = &self.ledger.messages[number];
            let padding = if number.is_multiple_of(self.scenario.large_one_in) {
                self.scenario.large_bytes
            } else {
                number % 40
            };
            let body = format!("{{\"n\":{number},\"pad\":\"{}\"}}", "x".repeat(padding));
            let send = SendRequest {
                id: Cow::Borrowed(&message.id),
                to: Recipient::Stream(message.to.key()),
                body: body.as_str().into(),
                qos: Qos::AtLeastOnce,
                notify: message.notify,
                echo: message.echo,
                meta: SendMeta::default(),
            };
            if let Some(session) = &self.connections[id].session
                && !session.outbox().is_closing()
            {
                router.charge_user(session, MESSAGE_WORK);
                if router.door.refuses(&router.topology(), session, &send) {
                    router.door.shed(session, &send);
                } else {
                    router.enqueue(session, &send, &mut batches);
                }
            }
            next = self.next_send(id);
        }
        if let Some(session) = &self.connections[id].session {
            router.flush(session, &mut batches);
        }
    }

    /// Notes the messages that a node has given up. Their sender may never hear of that.
    fn note_failures(&mut self, frames: &[Bytes]) {
        const RECEIPT_BYTES_MAX: usize = 500;
        let short = frames
            .iter()
            .filter(|frame| frame.len() < RECEIPT_BYTES_MAX);
        let failed = short.filter(|frame| memchr::memmem::find(frame, b"\"failed\"").is_some());
        for receipt in failed.filter_map(parse) {
            if let Some(number) = receipt["id"].as_str().and_then(|id| self.ledger.find(id)) {
                self.ledger.messages[number].has_failed = true;
            }
        }
    }

    /// Takes the session of a connection that has ended at its node, with what that has not written.
    pub fn take_session(&mut self, id: usize) -> Option<Arc<Session>> {
        let session = self.connections[id].session.take()?;
        let cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(taken) = session.outbox().poll_take(&cx) {
            let is_last = taken.is_last;
            session.outbox().written(taken.bytes);
            self.note_failures(&frames_of(taken));
            if is_last {
                break;
            }
        }
        Some(session)
    }

    fn open(&mut self, id: usize) {
        let pid = self.connections[id].pid;
        let Some(process) = self.process(pid) else {
            return;
        };
        let router = Arc::clone(&process.router);
        if router.is_draining() || !router.has_joined() {
            self.after(5 * MS, Event::Dropped(id));
            return;
        }
        let connection = &self.connections[id];
        let client = &self.clients[connection.client];
        let config = SessionConfig {
            principal: Principal::believed(user_id(client.user)),
            onward: "user=u".into(),
            is_raw: false,
            sees_clients: false,
            needs_subscriptions: false,
            resume: connection.came_with.map_or(Resume::Unread, Resume::After),
            may_move: client.moves,
            room_positions: Vec::new(),
            recovery: Recovery::Partial,
        };
        let session = router.open(config);
        self.connections[id].session = Some(session);
        if let Some(process) = self.process_mut(pid) {
            process.connections.push(id);
        }
    }

    fn close(&mut self, id: usize) {
        let pid = self.connections[id].pid;
        let Some(session) = self.take_session(id) else {
            return;
        };
        if let Some(process) = self.process_mut(pid) {
            process.connections.retain(|known| *known != id);
            process.router.close(&session);
        }
        self.connections[id].hears.clear();
        self.after(MS, Event::Dropped(id));
        self.touch(pid);
    }

    /// Writes the queued frames of all clients of a node.
    pub fn write_clients(&mut self, pid: Pid) {
        let Some(process) = self.process(pid) else {
            return;
        };
        for id in process.connections.clone() {
            self.write_client(id);
        }
    }

    fn write_client(&mut self, id: usize) {
        let cx = Context::from_waker(Waker::noop());
        loop {
            let connection = &mut self.connections[id];
            let Some(session) = connection.session.clone() else {
                return;
            };
            if connection.next_read > self.now {
                return;
            }
            let Poll::Ready(taken) = session.outbox().poll_take(&cx) else {
                return;
            };
            let reads_every = self.clients[connection.client].reads_every;
            // A slow client cannot read many large messages in the time that is left at the end, so it hurries then.
            // Nor can it wait for one reply after the other.
            let hurries =
                self.quiet && (self.scenario.has_large_bodies() || self.scenario.conversations > 0);
            connection.next_read = self.now + if hurries { 0 } else { reads_every };
            let is_last = taken.is_last;
            let queued = session.outbox().written(taken.bytes);
            let pid = connection.pid;
            if queued <= PACED_BYTES / 2
                && session.take_delivery_paused()
                && let Some(process) = self.process(pid)
            {
                process.router.resume_delivery(&session);
                self.touch(pid);
            }
            self.deliver(id, frames_of(taken));
            if is_last {
                self.end(id);
                return;
            }
        }
    }

    fn deliver(&mut self, id: usize, frames: Vec<Bytes>) {
        self.note_failures(&frames);
        let at = self.now + self.rng.random_range(100..10 * MS);
        let connection = &mut self.connections[id];
        connection.heard_at = connection.heard_at.max(at);
        connection.hears.push_back(frames);
        let after = connection.heard_at - self.now;
        self.after(after, Event::Heard(id));
    }

    /// Closes the session after the node has written its Close frame.
    fn end(&mut self, id: usize) {
        let pid = self.connections[id].pid;
        if let Some(session) = self.connections[id].session.take()
            && let Some(process) = self.process_mut(pid)
        {
            process.connections.retain(|known| *known != id);
            process.router.close(&session);
        }
    }
}
