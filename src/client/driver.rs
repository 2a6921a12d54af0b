//! The tasks behind a client: one for the time, and one for each connection.

use std::fmt::Display;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use hyper::header::HeaderValue;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf, copy, sink, split};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{timeout, timeout_at};

use super::address::Target;
use super::error::Error;
use super::http;
use super::machine::{Attempt, ConnectionId, Input, Machine};
use super::messages::{ServerMessage, parse};
use super::options::{Options, Token};
use crate::net::tls::Socket;
use crate::runtime::tasks::Tasks;
use crate::util::lock::locked_ignoring_poison;
use crate::websocket::frame::{self, Decoder, Event, FrameLimits};

/// Space for a read, in bytes. Unused space is never touched, so an idle connection needs only a page of it.
const READ_BYTES: usize = 16 * 1024;
const FRAGMENTS_MAX: usize = 4096;
/// Maximum time from sending Close to the end of the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Shared {
    machine: Mutex<Machine>,
    /// Notified when the program, or a connection that is not read, may go on.
    news: Notify,
    /// Notified when the next deadline has come closer.
    earlier: Notify,
    /// Has a permit for each request that may be outstanding.
    pub permits: Arc<Semaphore>,
    /// Sent only to the nodes that the program named.
    authorization: Option<HeaderValue>,
    limits: FrameLimits,
    /// Stopped when the program has dropped the client.
    pub tasks: Tasks,
}

pub(super) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

impl Shared {
    pub fn start(nodes: Vec<Target>, options: Options) -> Result<Arc<Self>, Error> {
        let authorization = options.token.as_ref().map(Token::authorization);
        let permits = options.outstanding_max.clamp(1, Semaphore::MAX_PERMITS);
        let shared = Arc::new(Self {
            news: Notify::new(),
            earlier: Notify::new(),
            permits: Arc::new(Semaphore::new(permits)),
            authorization: authorization.transpose()?,
            limits: FrameLimits {
                message_bytes_max: options.message_bytes_max,
                fragments_max: FRAGMENTS_MAX,
            },
            tasks: Tasks::default(),
            machine: Mutex::new(Machine::new(now(), nodes, options, rand::random())),
        });
        shared.tasks.spawn(Arc::clone(&shared).keep_time());
        Ok(shared)
    }

    /// Changes the machine, and wakes all who may have waited for that.
    pub fn with<T>(self: &Arc<Self>, change: impl FnOnce(&mut Machine) -> T) -> T {
        let machine = &mut *locked_ignoring_poison(&self.machine);
        let (news, deadline) = (machine.news(), machine.next_deadline());
        let changed = change(machine);
        if let Some(attempt) = machine.attempt.take() {
            self.tasks.spawn(Arc::clone(self).connect(attempt));
        }
        if machine.news() != news {
            self.news.notify_waiters();
        }
        // After the end there is no deadline, and `None` is the least.
        if machine.next_deadline() < deadline {
            self.earlier.notify_one();
        }
        changed
    }

    /// Waits until `look` returns a value. Calls it again after each change.
    pub async fn until<T>(self: &Arc<Self>, mut look: impl FnMut(&mut Machine) -> Option<T>) -> T {
        loop {
            let news = self.news.notified();
            if let Some(found) = self.with(&mut look) {
                return found;
            }
            news.await;
        }
    }

    async fn keep_time(self: Arc<Self>) {
        while let Some(deadline) = self.with(|machine| machine.tick(now())) {
            // The timeout is the usual end of this.
            let _ = timeout_at(deadline.into(), self.earlier.notified()).await;
        }
    }

    /// Makes a connection, and reads and writes until the node or the machine closes it.
    async fn connect(self: Arc<Self>, mut attempt: Attempt) {
        let (id, node, texts) = (attempt.id, &attempt.node, &mut attempt.texts);
        let tell = |input| self.with(|machine| machine.handle(now(), id, input));
        let authorization = self.authorization.clone().filter(|_| attempt.given);
        let handshake = tokio::select! {
            // In a box, because the connection outlives it by far.
            handshake = Box::pin(http::upgrade(node, &attempt.path, authorization)) => handshake,
            // The machine writes nothing before the welcome, so the queue has ended.
            _ = texts.recv() => return,
        };
        let (socket, received) = match handshake {
            Ok(Ok(open)) => open,
            Ok(Err(to)) => {
                return tell(Input::Text(Ok(ServerMessage::Redirect(to)), String::new()));
            }
            Err(error) => {
                tracing::debug!(%error, "a client could not connect");
                return tell(Input::Ended(error));
            }
        };
        let (mut reader, mut writer) = split(socket);
        let (pings, pinged) = watch::channel(Bytes::new());
        let mut unsent = BytesMut::new();
        let close = tokio::select! {
            (error, close) = self.read(id, node, &mut reader, received.into(), pings) => {
                tell(Input::Ended(error));
                close
            }
            written = write(&mut writer, &mut unsent, texts, pinged) => match written {
                Ok(()) => frame::close(Some(1000), ""),
                Err(error) => return tell(Input::Ended(Error::broken(node, error))),
            }
        };
        let goodbye = async {
            unsent.extend_from_slice(&frame::masked(&close, rand::random()));
            writer.write_all_buf(&mut unsent).await?;
            writer.flush().await?;
            // The node closes the connection when it has our Close.
            copy(&mut reader, &mut sink()).await?;
            writer.shutdown().await
        };
        // After the timeout the socket is closed anyway.
        let _ = timeout(CLOSE_TIMEOUT, goodbye).await;
    }

    /// Reads and handles messages until the connection has ended. Returns the reason, and our Close.
    async fn read(
        self: &Arc<Self>,
        id: ConnectionId,
        node: &Target,
        socket: &mut ReadHalf<Socket>,
        mut received: BytesMut,
        pings: watch::Sender<Bytes>,
    ) -> (Error, Bytes) {
        let mut decoder = Decoder::of_server();
        let broken = |reason: &dyn Display| (Error::broken(node, reason), frame::close(None, ""));
        loop {
            let mut inputs = Vec::new();
            if received.is_empty() {
                received.reserve(READ_BYTES);
                match socket.read_buf(&mut received).await {
                    Ok(0) => return broken(&"it ended without a Close"),
                    Ok(_) => inputs.push(Input::Heard),
                    Err(error) => return broken(&error),
                }
            }
            // These bytes wait here, and others at the node, while the program has not taken enough events.
            let may_read = self.until(|machine| machine.may_read(id).then_some(()));
            may_read.await;
            let mut end = None;
            for event in decoder.decode(&self.limits, &mut received) {
                match event {
                    Ok(Event::Text(text)) => {
                        // The decoder has checked that it is UTF-8.
                        let text = String::from_utf8(text.into()).unwrap_or_default();
                        inputs.push(Input::Text(parse(&text), text));
                    }
                    Ok(Event::Ping(payload)) => _ = pings.send_replace(payload),
                    Ok(Event::Close(said)) => {
                        let answer = frame::close(said.as_ref().map(|(code, _)| *code), "");
                        let (code, reason) = said.unwrap_or((1005, String::new()));
                        let node = node.clone();
                        end = Some((Error::Closed { node, code, reason }, answer));
                    }
                    // This subprotocol has no binary messages, and this client agrees to no compression.
                    Ok(Event::Binary(_) | Event::Deflated(_) | Event::Pong(_)) => {}
                    Err(violation) => {
                        let reason = format!("it broke the WebSocket protocol: {violation}");
                        let close = frame::close(Some(violation.code.number()), violation.reason);
                        end = Some((Error::broken(node, reason), close));
                    }
                }
            }
            received.clear();
            self.with(|machine| {
                for input in inputs {
                    machine.handle(now(), id, input);
                }
            });
            if let Some(end) = end {
                return end;
            }
        }
    }
}

/// Writes texts until their queue has ended, and answers pings. `unsent` has the rest if the future is dropped.
async fn write(
    socket: &mut WriteHalf<Socket>,
    unsent: &mut BytesMut,
    texts: &mut UnboundedReceiver<Bytes>,
    mut pings: watch::Receiver<Bytes>,
) -> io::Result<()> {
    loop {
        let mut next = tokio::select! {
            text = texts.recv() => match text {
                Some(text) => Some(frame::text(&text)),
                None => return Ok(()),
            },
            // A node that pings faster than it reads gets one answer to many pings.
            Ok(()) = pings.changed() => Some(frame::pong(&pings.borrow_and_update())),
        };
        while let Some(frame) = next {
            unsent.extend_from_slice(&frame::masked(&frame, rand::random()));
            next = texts.try_recv().ok().map(|text| frame::text(&text));
        }
        socket.write_all_buf(unsent).await?;
        socket.flush().await?;
        // Frees the memory of large messages.
        *unsent = BytesMut::new();
    }
}
