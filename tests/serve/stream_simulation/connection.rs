//! Simulated connections between clients and nodes. Each direction delivers in order, with a random
//! delay of a few milliseconds.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};

use rand::RngExt as _;
use ringpost_testkit::frames;

use super::observer::Observed;
use super::scenario::{MS, SECOND};
use super::socket::{Received, Socket};
use super::world::{Event, Pid, World};

/// A connection from a client to a node.
pub struct Connection {
    pub client: usize,
    /// The node at the other end. Its start number is 0 if no node could be reached.
    pub pid: Pid,
    pub created_at: u64,
    /// `None` until the node accepts the connection, and again once it is closed on the node's
    /// side.
    socket: Option<Socket>,
    to_node: Direction<ToNode>,
    to_client: Direction<Vec<Received>>,
    /// A slow client does not read again until this time.
    next_read: u64,
    /// Whether the client has closed the connection or noticed that it was closed.
    pub has_ended: bool,
    pub observed: Observed,
}

/// Data in flight to a node.
#[derive(Debug)]
enum ToNode {
    /// The HTTP upgrade request.
    Handshake(Vec<u8>),
    Frames(Vec<u8>),
    End,
}

/// The data in flight in one direction.
struct Direction<T> {
    queue: VecDeque<T>,
    /// The arrival time of the last item in the queue.
    last_at: u64,
}

impl<T> Direction<T> {
    fn new() -> Self {
        Self {
            queue: VecDeque::new(),
            last_at: 0,
        }
    }

    /// Queues an item to arrive at `at`, or later if it would otherwise overtake the previous item.
    /// Returns the actual arrival time.
    fn push(&mut self, item: T, at: u64) -> u64 {
        self.queue.push_back(item);
        self.last_at = self.last_at.max(at);
        self.last_at
    }
}

// The client side.
impl World {
    /// Opens a connection to a machine and sends `handshake`. Returns the connection's ID.
    pub fn connect(&mut self, client: usize, machine: usize, handshake: Vec<u8>) -> usize {
        let is_online = self.clients[client].offline_until <= self.now;
        let process = self.machines[machine]
            .process
            .as_ref()
            .filter(|_| is_online);
        let pid = process.map_or(Pid { machine, start: 0 }, |process| process.pid);
        let id = self.connections.len();
        self.connections.push(Connection {
            client,
            pid,
            created_at: self.now,
            socket: None,
            to_node: Direction::new(),
            to_client: Direction::new(),
            next_read: 0,
            has_ended: false,
            observed: Observed::default(),
        });
        self.clients[client].connections.push(id);
        self.trace.log(format_args!(
            "client {client} connects to {pid:?} as connection {id}"
        ));
        self.send_to_node(id, ToNode::Handshake(handshake), 15 * MS);
        id
    }

    /// Writes text frames. Frames written together usually arrive in a single read.
    pub fn write_texts(&mut self, id: usize, texts: &[impl AsRef<[u8]>]) {
        let mut bytes = Vec::new();
        for (index, text) in texts.iter().enumerate() {
            self.trace_text(id, "sends", text.as_ref());
            bytes.extend(frames::encode(true, frames::TEXT, text.as_ref()));
            if index + 1 == texts.len() || self.rng.random_bool(0.3) {
                self.send_to_node(id, ToNode::Frames(std::mem::take(&mut bytes)), 15 * MS);
            }
        }
    }

    /// Closes a connection cleanly with a Close frame.
    pub fn close(&mut self, id: usize) {
        if !self.connections[id].has_ended {
            let close = frames::encode(true, frames::CLOSE, &1000_u16.to_be_bytes());
            self.send_to_node(id, ToNode::Frames(close), 15 * MS);
            self.hang_up(id, 15 * MS);
        }
    }

    /// Breaks a connection. Data in flight may be lost, and the node may take seconds to notice.
    pub fn break_connection(&mut self, id: usize) {
        self.trace.log(format_args!("connection {id} breaks"));
        if self.rng.random_bool(0.5) {
            for in_flight in &mut self.connections[id].to_node.queue {
                *in_flight = ToNode::End;
            }
        }
        let is_silent = self.rng.random_bool(0.3);
        self.hang_up(id, if is_silent { 3 * SECOND } else { 15 * MS });
    }

    fn hang_up(&mut self, id: usize, delay_max: u64) {
        let connection = &mut self.connections[id];
        connection.has_ended = true;
        self.clients[connection.client]
            .connections
            .retain(|other| *other != id);
        self.send_to_node(id, ToNode::End, delay_max);
    }

    fn send_to_node(&mut self, id: usize, sent: ToNode, delay_max: u64) {
        let at = self.now + self.rng.random_range(100..delay_max);
        let at = self.connections[id].to_node.push(sent, at);
        self.after(at - self.now, Event::ReachesNode(id));
    }

    /// Delivers the next batch from the node to the client.
    pub fn reaches_client(&mut self, id: usize) {
        let batch = self.connections[id].to_client.queue.pop_front();
        for received in batch.into_iter().flatten() {
            if self.connections[id].has_ended {
                return;
            }
            match &received {
                Received::Text(text) => self.trace_text(id, "receives", text.as_bytes()),
                other => self
                    .trace
                    .log(format_args!("connection {id} receives {other:?}")),
            }
            match received {
                Received::Upgrade | Received::Text(_) => {}
                Received::Ping => {
                    let pong = frames::encode(true, frames::PONG, b"");
                    self.send_to_node(id, ToNode::Frames(pong), 15 * MS);
                }
                Received::Close(_) => self.close(id),
                Received::Redirect(_) | Received::Rejection { .. } | Received::End => {
                    self.hang_up(id, 15 * MS);
                }
            }
            self.library_receives(id, received);
        }
    }

    fn trace_text(&mut self, id: usize, verb: &str, text: &[u8]) {
        // The seed determines neither the order of JSON keys nor the length of a ticket, so hash
        // only the length and skip redirects.
        if !text.starts_with(br#"{"type":"redirect""#) {
            self.trace.bytes(&text.len().to_le_bytes());
        }
        if self.trace.is_verbose() {
            let client = self.connections[id].client;
            let text = String::from_utf8_lossy(text);
            let text: String = text.replace("____", "").chars().take(1500).collect();
            self.trace.log(format_args!(
                "client {client}, connection {id} {verb} {text}"
            ));
        }
    }
}

// The node side.
impl World {
    /// Returns whether the node is still serving a connection's session. The client may not have
    /// noticed yet if it is not.
    pub fn is_served(&self, connection: &Connection) -> bool {
        let process = self.process(connection.pid);
        let mut sessions = process.into_iter().flat_map(|process| {
            process
                .router
                .sessions_by_shard()
                .flatten()
                .map(|(session, _)| session)
        });
        sessions.any(|session| {
            Some(session.id().to_string()) == connection.observed.session
                && !session.outbox().is_closing()
        })
    }

    /// Delivers the client's next bytes, or the end of the connection, to the node.
    pub fn reaches_node(&mut self, id: usize) {
        let connection = &mut self.connections[id];
        let pid = connection.pid;
        match connection.to_node.queue.pop_front() {
            Some(ToNode::Handshake(bytes)) => self.accept(id, &bytes),
            Some(ToNode::Frames(bytes)) => {
                if let Some(socket) = &mut connection.socket {
                    socket.write(&bytes);
                }
            }
            Some(ToNode::End) | None => self.drop_socket(id),
        }
        self.touch(pid);
    }

    fn accept(&mut self, id: usize, handshake: &[u8]) {
        let Connection { client, pid, .. } = self.connections[id];
        let Some(process) = self.process_mut(pid) else {
            return self.send_to_client(id, vec![Received::End], 10 * MS);
        };
        let (mut socket, node_end) = Socket::pair();
        socket.write(handshake);
        // Nodes limit handshakes per address, so give each client its own.
        let address = Ipv4Addr::new(10, 0, 0, u8::try_from(client).expect("few clients"));
        let remote = SocketAddr::from((address, 1));
        process
            .tasks
            .run(|| process.client_side.accept(node_end, remote));
        process.connections.push(id);
        self.connections[id].socket = Some(socket);
    }

    /// Runs a node's tasks and forwards what they wrote to the clients.
    pub fn serve_clients(&mut self, pid: Pid) {
        let Some(process) = self.process(pid) else {
            return;
        };
        process.tasks.run(|| ());
        if process.client_side.has_panicked() {
            return self.ledger.fail(format!("a task on {pid:?} panicked"));
        }
        for id in process.connections.clone() {
            if self.connections[id].next_read <= self.now {
                self.read_from_node(id);
            }
        }
    }

    /// Makes a slow client read its connections now, so that the ledger records the failures that
    /// nodes have already written to them.
    pub fn read_pending_output(&mut self, client: usize) {
        for id in 0..self.connections.len() {
            if self.connections[id].client == client {
                self.read_from_node(id);
            }
        }
    }

    fn read_from_node(&mut self, id: usize) {
        let received = self.read_socket(id);
        let connection = &mut self.connections[id];
        let pid = connection.pid;
        match received.last() {
            None => return,
            Some(Received::End) => self.drop_socket(id),
            // Slow clients read at full speed once sending has stopped, or they could not catch up
            // before the run ends.
            Some(_) if self.quiet => {}
            Some(_) => {
                let pause = self.clients[connection.client].behavior.read_interval;
                connection.next_read = self.now + pause;
            }
        }
        self.send_to_client(id, received, 10 * MS);
        // Reading freed buffer space, so the node may have more to write.
        self.touch(pid);
    }

    fn read_socket(&mut self, id: usize) -> Vec<Received> {
        let socket = self.connections[id].socket.as_mut();
        let received = socket.map_or_default(Socket::read);
        for received in &received {
            if let Received::Text(text) = received {
                self.ledger.record_failure(text);
            }
        }
        received
    }

    /// Closes a connection on the node's side. The node's remaining output never reaches the
    /// client, but the ledger still records any failures in it.
    fn drop_socket(&mut self, id: usize) {
        let pid = self.connections[id].pid;
        while self.connections[id].socket.is_some() {
            if let Some(process) = self.process(pid) {
                process.tasks.run(|| ());
            }
            if let None | Some(Received::End) = self.read_socket(id).last() {
                self.connections[id].socket = None;
            }
        }
        if let Some(process) = self.process_mut(pid) {
            process.connections.retain(|other| *other != id);
        }
    }

    /// Closes the connections of a node that is about to stop. Its clients notice within
    /// `notice_max`.
    pub fn end_connections(&mut self, pid: Pid, notice_max: u64) {
        let connections = self.process(pid).map(|process| process.connections.clone());
        for id in connections.into_iter().flatten() {
            self.drop_socket(id);
            self.send_to_client(id, vec![Received::End], notice_max);
        }
    }

    fn send_to_client(&mut self, id: usize, received: Vec<Received>, delay_max: u64) {
        let at = self.now + self.rng.random_range(100..delay_max);
        let at = self.connections[id].to_client.push(received, at);
        self.after(at - self.now, Event::ReachesClient(id));
    }
}
