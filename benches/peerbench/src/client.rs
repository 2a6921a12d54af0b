//! Client connections. Each has a reader task that records incoming messages in the ledger.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io::{self, Cursor};
use std::net::SocketAddrV4;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fastwebsockets::{FragmentCollectorRead, OpCode, Role, after_handshake_split};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Chain};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{sleep, timeout};

use crate::error::Error;
use crate::handshake;
use crate::ledger::Ledger;
use crate::payload::{Payload, User};
use crate::protocol::{Event, Frames, Protocol, ProtocolName};
use crate::transport::{Input, Output, Transport};

/// Maximum number of concurrent handshakes.
const CONCURRENT_CONNECTS: usize = 200;
/// Total time allowed for one user to connect, including retries.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

type Reader = FragmentCollectorRead<Chain<Cursor<Vec<u8>>, Input>>;

/// State shared by all connections.
pub struct Clients {
    pub nodes: Vec<SocketAddrV4>,
    pub ledger: RefCell<Ledger>,
    /// Each sender's window in a closed loop. Every delivery returns one permit to its sender.
    pub windows: RefCell<HashMap<User, Arc<Semaphore>>>,
    pub transport: Transport,
    protocol: ProtocolName,
    /// Login tokens, indexed by user, if the servers require them.
    tokens: Option<Vec<String>>,
    started: Instant,
}

/// A user's connection, which stays open until the process exits.
pub struct Connection {
    pub user: User,
    /// The node that serves this user, after any redirects.
    pub node: SocketAddrV4,
    protocol: RefCell<Box<dyn Protocol>>,
    writer: Mutex<Output>,
}

impl Clients {
    pub fn new(
        protocol: ProtocolName,
        nodes: Vec<SocketAddrV4>,
        transport: Transport,
        tokens: Option<Vec<String>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            nodes,
            ledger: RefCell::new(Ledger::new()),
            windows: RefCell::default(),
            protocol,
            transport,
            tokens,
            started: Instant::now(),
        })
    }

    /// Converts a time to the ledger's clock.
    pub fn clock_us(&self, time: Instant) -> u64 {
        u64::try_from((time - self.started).as_micros()).unwrap_or(u64::MAX)
    }

    /// Connects all users and waits until they are ready to receive. The result is sorted by user.
    pub async fn connect_all(
        self: &Rc<Self>,
        users: impl Iterator<Item = User>,
    ) -> Result<Vec<Rc<Connection>>, Error> {
        let connects = stream::iter(users).map(|user| self.connect(user));
        let mut connections: Vec<_> = connects
            .buffer_unordered(CONCURRENT_CONNECTS)
            .try_collect()
            .await?;
        connections.sort_by_key(|connection| connection.user);
        Ok(connections)
    }

    /// Connects one user, trying the nodes round-robin as a load balancer would.
    async fn connect(self: &Rc<Self>, user: User) -> Result<Rc<Connection>, Error> {
        let mut last_error = Error::Timeout("a handshake");
        let attempts = async {
            let mut attempt = user as usize;
            loop {
                match self
                    .connect_to(user, self.nodes[attempt % self.nodes.len()])
                    .await
                {
                    Ok(connection) => return connection,
                    Err(error) => last_error = error,
                }
                attempt += 1;
                sleep(RECONNECT_DELAY).await;
            }
        };
        timeout(CONNECT_TIMEOUT, attempts)
            .await
            .map_err(|_| last_error)
    }

    async fn connect_to(
        self: &Rc<Self>,
        user: User,
        node: SocketAddrV4,
    ) -> Result<Rc<Connection>, Error> {
        let protocol = self.protocol.for_user(user, self.token(user)?);
        let upgraded = handshake::open(&self.transport, user, node, protocol.path()).await?;
        let input = Cursor::new(upgraded.leftover).chain(upgraded.input);
        // Use `Frames` instead of the library's writer, which makes one system call per frame.
        let (mut reader, _) = after_handshake_split(input, tokio::io::sink(), Role::Client);
        reader.set_auto_close(false);
        reader.set_auto_pong(false);
        let mut reader = Reader::new(reader);

        let mut greeting = Frames::default();
        protocol.greet(&mut greeting);
        let connection = Rc::new(Connection {
            user,
            node: upgraded.node,
            protocol: RefCell::new(protocol),
            writer: Mutex::new(upgraded.output),
        });
        connection.write(&greeting).await?;
        while !connection.protocol.borrow().is_ready() {
            self.read_frame(&connection, &mut reader).await?;
        }
        tokio::task::spawn_local(Rc::clone(self).read_to_end(Rc::clone(&connection), reader));
        Ok(connection)
    }

    fn token(&self, user: User) -> Result<Option<String>, Error> {
        let Some(tokens) = &self.tokens else {
            return Ok(None);
        };
        let token = tokens.get(user as usize).ok_or(Error::NoToken(user))?;
        Ok(Some(token.clone()))
    }

    async fn read_to_end(self: Rc<Self>, connection: Rc<Connection>, mut reader: Reader) {
        loop {
            if let Err(error) = self.read_frame(&connection, &mut reader).await {
                let count = &mut self.ledger.borrow_mut().faults.disconnected;
                count_fault(count, "broken connection", &error);
                return;
            }
        }
    }

    async fn read_frame(&self, connection: &Connection, reader: &mut Reader) -> Result<(), Error> {
        let frame = reader
            .read_frame(&mut |_| async { io::Result::Ok(()) })
            .await?;
        let mut replies = Frames::default();
        match frame.opcode {
            OpCode::Close => return Err(Error::Closed),
            OpCode::Ping => replies.push(OpCode::Pong, &[&frame.payload]),
            OpCode::Pong => {}
            OpCode::Text | OpCode::Binary | OpCode::Continuation => {
                let mut protocol = connection.protocol.borrow_mut();
                protocol.receive(&frame.payload, &mut replies, &mut |event| {
                    self.record(connection.user, event);
                })?;
            }
        }
        connection.write(&replies).await
    }

    fn record(&self, user: User, event: Event) {
        let mut ledger = self.ledger.borrow_mut();
        match event {
            Event::Message(body) => {
                if let Some(sender) = ledger.receive(user, body, self.clock_us(Instant::now()))
                    && let Some(window) = self.windows.borrow().get(&sender)
                {
                    window.add_permits(1);
                }
            }
            Event::Rejection(reply) => {
                count_fault(
                    &mut ledger.faults.rejected,
                    "rejection",
                    &Error::unexpected(reply),
                );
            }
        }
    }
}

impl Connection {
    /// Sends each message as a separate frame, batched into a single write.
    pub async fn send(&self, payloads: impl IntoIterator<Item = Payload>) -> Result<(), Error> {
        let mut frames = Frames::default();
        for payload in payloads {
            self.protocol
                .borrow_mut()
                .send(payload.to, &payload.encode(), &mut frames);
        }
        self.write(&frames).await
    }

    async fn write(&self, frames: &Frames) -> Result<(), Error> {
        if !frames.bytes().is_empty() {
            let mut writer = self.writer.lock().await;
            writer.write_all(frames.bytes()).await?;
            writer.flush().await?;
        }
        Ok(())
    }
}

/// Counts a fault. Only the first of each kind is logged, because there may be millions.
fn count_fault(count: &mut u64, kind: &str, cause: &Error) {
    if *count == 0 {
        eprintln!("peerbench: first {kind}: {cause}");
    }
    *count += 1;
}
