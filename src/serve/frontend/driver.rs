//! The per-connection task, which reads requests, passes them to the session, writes the session's
//! output and runs the heartbeat.
//!
//! A connection normally goes through these steps:
//!
//! 1. `spawn` registers a session. The task reads nothing until the node accepts or rejects it.
//! 2. The task loops in `serve`. On each wakeup it writes what is in the outbox, then reads from
//!    the client, then checks its timer.
//! 3. Frames that were read wait in `unread`. The protocol decodes them one request at a time, and
//!    the session handles each request and queues its reply in the outbox.
//! 4. When either side ends the session, a close message is queued. The task writes it, shuts the
//!    transport down and closes the session.
//!
//! While the session is waiting for a handler or the backend, the task continues to write and ping,
//! but stops reading.
//!
//! # Terms
//!
//! - The *outbox* is the session's queue of output for the client. It is unrelated to the
//!   PostgreSQL outbox. It is *held* until the node accepts or rejects the session.
//! - The *welcome* is the first event that an accepted session sends.
//! - A *slot* is a permit to log in, which limits how many logins a node processes at a time.
//! - An *own request* is one that the protocol generates itself, such as joining the rooms listed
//!   in a Centrifugo token.
//! - An *account* is the user's CPU budget, to which the task *charges* the time it spends.
//!
//! # Memory
//!
//! An idle connection holds no buffers, so it costs only its task, its socket and its router entry.
//! A task is as large as the largest state of its future, which is why large or rarely used futures
//! are boxed throughout this module.
//!
//! # CPU accounting
//!
//! The task charges its user for all CPU time that the client causes: reading, decoding, and
//! handling or rejecting requests. New request types are therefore covered automatically.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ringpost_common::error::{CloseCode, ErrorCode};
use ringpost_engine::handler::{Session as HandlerSession, bind};
use ringpost_engine::router::{Session, SessionConfig, Slot};
use ringpost_engine::session::{BACKPRESSURE_BYTES, ClientSession, welcome_delay};
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{ClientProtocol, Decoded, Input, Outgoing, RawMessage};
use ringpost_protocol::websocket::frame::{Deflate, Deflated, Event, Violation};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::admitted::Admitted;
use super::heartbeat::{Heartbeat, HeartbeatAction};
use super::server::Server;
use super::transport::Transport;
use super::writer::Writer;

/// Timeout for writing the session's close message. It is queued behind earlier output, which the
/// client may never read.
const CLOSE_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for decompressing one message. A normal 64 KB message takes 0.3 ms, but a malicious one
/// can contain a huge number of blocks.
const INFLATE_TIMEOUT: Duration = Duration::from_millis(3);

/// Everything needed to open a session for an authenticated client.
pub struct NewSession {
    pub config: SessionConfig,
    pub protocol: Box<dyn ClientProtocol>,
    /// The protocol name shown to operators.
    pub protocol_name: &'static str,
    pub slot: Slot,
}

/// Opens a session, and spawns a task that serves it until the connection ends.
///
/// The handshake's task is not reused, because it would stay as large as its largest state.
pub fn spawn(
    client: Arc<Admitted>,
    NewSession {
        config,
        mut protocol,
        protocol_name,
        slot,
    }: NewSession,
    mut transport: impl Transport,
    deflate: Option<Deflate>,
) {
    let tasks = client.server.tasks.clone();
    let session = client.server.sessions.permissions.open_session(config);
    session
        .client
        .get_or_init(|| client.take_info(protocol_name));
    tasks.spawn(async move {
        let server = &*client.server;
        let mut slot = Some(slot);
        if let Some(delay) = welcome_delay(&server.sessions, &session) {
            // Release the slot, so that this delay does not hold up other logins.
            slot = None;
            Box::pin(sleep(delay)).await;
        }
        let stage = Stage::Waiting {
            until: Instant::now() + server.config.connections.handshake_timeout,
        };
        let timer = pin!(sleep_until(Instant::now()));
        let mut driver = ConnectionDriver {
            client: &client,
            session: ClientSession::new(&server.sessions, &session, slot),
            unread: VecDeque::new(),
            has_client_closed: false,
            io: ConnectionIo {
                server,
                session: &session,
                transport: &mut transport,
                protocol: &mut *protocol,
                writer: Writer::new(&server.router, &server.compressor, &session, deflate),
                stage,
                timer,
            },
        };
        driver.run().await;
    });
}

/// The state of a connection's task.
struct ConnectionDriver<'a, T> {
    client: &'a Admitted,
    session: ClientSession<'a>,
    /// Events that have been read but not yet processed, because the session is throttled.
    unread: VecDeque<Result<Event, Violation>>,
    /// Whether the client has sent a Close frame or violated the protocol, which ends its input.
    has_client_closed: bool,
    io: ConnectionIo<'a, T>,
}

/// The half of a connection that writes and pings. It is a separate struct so that it stays usable
/// while a pending request borrows the [`ClientSession`].
struct ConnectionIo<'a, T> {
    server: &'a Server,
    session: &'a Arc<Session>,
    /// Borrowed from the task's `async` block. Moving it here would make the task reserve space for
    /// it twice.
    transport: &'a mut T,
    protocol: &'a mut dyn ClientProtocol,
    writer: Writer<'a>,
    stage: Stage,
    timer: Pin<&'a mut Sleep>,
}

/// A connection's lifecycle stage. Each stage has its own deadline.
enum Stage {
    /// Waiting for the node to accept or reject the session. Nothing is read yet.
    Waiting {
        until: Instant,
    },
    Open(Heartbeat),
    /// The close message is queued, and must be written by `until`.
    Closing {
        until: Instant,
    },
}

/// The reason that the task woke up.
enum Wakeup {
    /// The session was accepted or rejected.
    Opened,
    /// A read completed, and may have added events to `unread`.
    Read,
    Deadline,
    /// The close message has been written.
    Closed,
}

impl<T: Transport> ConnectionDriver<'_, T> {
    async fn run(&mut self) {
        let server = self.io.server;
        let session = self.io.session;
        let clock = server.router.clock();
        if self.serve().await.is_ok() {
            let end = self
                .io
                .transport
                .end(self.has_client_closed, &server.frames);
            clock
                .charge_polls(session.cpu(), Box::pin(end).as_mut())
                .await;
        }
        if tracing::enabled!(tracing::Level::DEBUG) {
            let remote = self.client.address();
            let code = session.outbox().close_code();
            self.session
                .span()
                .in_scope(|| tracing::debug!(%remote, ?code, "session ended"));
        }
        clock
            .charge_polls(session.cpu(), Box::pin(self.session.close()).as_mut())
            .await;
    }

    /// Serves the session until its close message has been written. After an error, the connection
    /// is unusable.
    async fn serve(&mut self) -> io::Result<()> {
        let clock = self.io.server.router.clock();
        let account = self.io.session.cpu();
        loop {
            match poll_fn(|cx| self.poll_wakeup(cx)).await? {
                Wakeup::Opened => {
                    let mut open = Box::pin(self.open());
                    clock.charge_polls(account, open.as_mut()).await;
                }
                Wakeup::Read => {
                    clock
                        .charge_polls(account, pin!(self.process_unread()))
                        .await;
                }
                Wakeup::Deadline => self.on_deadline(Instant::now())?,
                Wakeup::Closed => return Ok(()),
            }
        }
    }

    /// Writes pending output until something else needs the task's attention.
    fn poll_wakeup(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Wakeup>> {
        let io = &mut self.io;
        let limits = &self.client.server.config.limits;
        let outbox = io.session.outbox().poll_state(cx);
        self.session.release_slot_if_done();
        // Advance the stage if the session has been accepted, rejected or closed.
        match io.stage {
            Stage::Waiting { .. } if !outbox.is_held => {
                io.stage = Stage::Open(Heartbeat::start(Instant::now(), limits));
                return Poll::Ready(Ok(Wakeup::Opened));
            }
            Stage::Open(_) if outbox.is_closing => {
                let until = Instant::now() + CLOSE_WRITE_TIMEOUT;
                io.stage = Stage::Closing { until };
            }
            _ => {}
        }
        // Write. `poll_write` is ready only once the close message is out.
        let has_handler = io.server.handler.is_some();
        if !io.writer.should_postpone(cx, &outbox, has_handler) && io.poll_write(cx)?.is_ready() {
            return Poll::Ready(Ok(Wakeup::Closed));
        }
        // Read, unless the session is throttled or the client is behind on its output.
        if self.may_read(outbox.bytes) {
            if self.poll_read(cx)?.is_ready() {
                return Poll::Ready(Ok(Wakeup::Read));
            }
            self.session.on_no_input();
        }
        // There is no input, so sleep until the earliest deadline.
        let deadline = self.deadline();
        self.io
            .poll_timer(cx, deadline)
            .map(|()| Ok(Wakeup::Deadline))
    }

    /// Starts the session once the node has accepted or rejected it.
    async fn open(&mut self) {
        let server = self.io.server;
        let session = self.io.session;
        self.session.open();
        self.io
            .protocol
            .add_conversations(session.first_conversations());
        self.take_own_request().await;
        // The handler never sees a rejected session.
        if let Some(handler) = &server.handler
            && !session.outbox().is_closing()
        {
            let handle = server.handle.clone();
            let remote = self.client.address();
            let session = HandlerSession::new(Arc::clone(session), handle, remote);
            let hooks = bind(Arc::clone(handler), session);
            self.io.wait_for(self.session.attach(hooks).boxed()).await;
        }
    }

    /// Returns whether to read from the client. `queued` is the size of the outbox before the
    /// latest write, in bytes.
    fn may_read(&mut self, queued: usize) -> bool {
        if self.session.is_paused() || self.io.protocol.delays_requests() {
            // We are not reading, so the client's silence must not count against it.
            self.io.mark_alive();
            return false;
        }
        // Check the outbox again, because the write may have drained it, in which case nothing else
        // would wake this task to resume reading.
        let outbox = self.io.session.outbox();
        let is_full = queued > BACKPRESSURE_BYTES && outbox.bytes() > BACKPRESSURE_BYTES;
        let is_finished = self.has_client_closed || self.io.writer.is_ending();
        !(is_full || is_finished || matches!(self.io.stage, Stage::Waiting { .. }))
    }

    /// Reads events into `unread`, unless input is already waiting to be processed.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty()
            && !self.io.protocol.has_own_request()
            && !self.session.has_released_request()
        {
            let server = self.io.server;
            let transport = &mut *self.io.transport;
            let receive = || transport.poll_receive(cx, &server.frames);
            let (received, cpu_time) = server.router.clock().measure(receive);
            // Only charge for reads that return something. The task also polls here when it wakes
            // up to deliver another user's message.
            self.unread = ready!(received)?.into();
            self.session.charge_read(cpu_time);
            self.io.mark_alive();
        }
        Poll::Ready(Ok(()))
    }

    /// Processes pending input until it runs out or the session is throttled.
    async fn process_unread(&mut self) {
        self.session.begin_read();
        while !self.session.must_wait() {
            if self.session.has_released_request() {
                if let Some(waiting) = self.session.execute_released() {
                    self.io.wait_for(waiting).await;
                }
            } else if self.io.protocol.has_own_request() {
                Box::pin(self.take_own_request()).await;
            } else if let Some(event) = self.unread.pop_front() {
                let is_compressed = matches!(event, Ok(Event::Deflated(_)));
                let batched = self.session.batched();
                if let Some(message) = self.process_event(event) {
                    self.process_message(&message).await;
                }
                // Batching a message costs little more than reading the clock would, so the turn is
                // checked once per batch.
                if self.session.batched() > batched && !is_compressed {
                    continue;
                }
            } else {
                break;
            }
            self.session.yield_if_due().await;
        }
        if self.unread.is_empty() {
            // Free the buffer, since idle sessions must not hold one.
            self.unread = VecDeque::new();
        }
        // Complete the joins that these requests started before reading any more.
        if let Some(waiting) = self.session.finish_joins() {
            self.io.wait_for(waiting).await;
        }
        self.session.end_read();
        if let Some(waiting) = self.session.release_held() {
            self.io.wait_for(waiting).await;
        }
        self.session.yield_if_due().await;
    }

    /// Passes the next protocol-generated request, if any, to the session.
    async fn take_own_request(&mut self) {
        if let Some(request) = self.io.protocol.take_own_request()
            && !self.io.session.outbox().is_closing()
            && let Some(waiting) = self.session.handle(Input::Request(request))
        {
            self.io.wait_for(waiting).await;
        }
    }

    /// Returns the message in a data event. Control frames and violations are handled here.
    fn process_event(&mut self, event: Result<Event, Violation>) -> Option<RawMessage> {
        let session = self.io.session;
        match event {
            Ok(Event::Text(text)) => return Some(RawMessage::Text(text)),
            Ok(Event::Binary(bytes)) => return Some(RawMessage::Binary(bytes)),
            Ok(Event::Deflated(message)) => {
                let inflated = self.inflate(&message);
                return self.process_event(inflated);
            }
            Ok(Event::Ping(payload)) => _ = session.push(Outgoing::Pong(payload)),
            Ok(Event::Pong(_)) => {}
            Ok(Event::Close(reason)) => {
                self.stop_reading();
                session.outbox().echo_close(reason.map(|(code, _)| code));
            }
            Err(violation) => {
                self.stop_reading();
                self.io.server.router.counters().protocol_errors.inc();
                session.outbox().finish(violation.code, violation.reason);
            }
        }
        None
    }

    fn stop_reading(&mut self) {
        self.session.flush();
        self.unread.clear();
        self.has_client_closed = true;
    }

    fn inflate(&self, message: &Deflated) -> Result<Event, Violation> {
        let start = Instant::now();
        let is_late = || start.elapsed() > INFLATE_TIMEOUT;
        message.inflate(self.io.server.frames.message_bytes_max, is_late)
    }

    /// Passes the first request in `message` to the session, and puts the remainder back in
    /// `unread`.
    async fn process_message(&mut self, message: &RawMessage) {
        if let Some(waiting) =
            begin_request(&mut self.session, &mut self.io, message, &mut self.unread)
        {
            self.io.wait_for(waiting).await;
        }
    }

    /// Returns when [`Self::on_deadline`] should next be called.
    fn deadline(&self) -> Instant {
        let io_deadline = self.io.deadline();
        match (&self.io.stage, self.session.deadline()) {
            (Stage::Open(_), Some(session_deadline)) => io_deadline.min(session_deadline),
            _ => io_deadline,
        }
    }

    /// Handles an expired deadline. Fails if the close message could not be written in time.
    fn on_deadline(&mut self, now: Instant) -> io::Result<()> {
        match self.io.stage {
            Stage::Waiting { .. } => {
                self.io.server.router.counters().handshakes_rejected.inc();
                let code = ErrorCode::Unreachable;
                let message = "the user's node cannot be reached";
                self.io.session.reject(code, message, CloseCode::TryLater);
            }
            Stage::Open(_) => {
                self.session.on_deadline(now);
                self.io.keep_alive(now);
            }
            Stage::Closing { .. } => return Err(io::ErrorKind::TimedOut.into()),
        }
        Ok(())
    }
}

/// Decodes the first request in `message` and passes it to [`ClientSession::handle`].
///
/// This is not an `async fn`, so that the task's future does not reserve space for a decoded
/// request.
fn begin_request<'s, T>(
    session: &'s mut ClientSession<'_>,
    io: &mut ConnectionIo<'_, T>,
    message: &'s RawMessage,
    unread: &mut VecDeque<Result<Event, Violation>>,
) -> Option<BoxFuture<'s, ()>> {
    if io.session.outbox().is_closing() {
        return None;
    }
    let limits = io.server.sessions.request_limits();
    let Decoded { input, rest } = io.protocol.decode(message, &limits);
    if let Some(rest) = rest {
        unread.push_front(Ok(match rest {
            RawMessage::Text(text) => Event::Text(text),
            RawMessage::Binary(bytes) => Event::Binary(bytes),
        }));
    }
    session.handle(input)
}

impl<T: Transport> ConnectionIo<'_, T> {
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Another thread can open the outbox at any time, but the protocol needs the session's
        // conversations before it encodes the welcome. Leave the outbox alone until this task has
        // observed the opening.
        let may_take = !matches!(self.stage, Stage::Waiting { .. });
        let written = self
            .writer
            .poll_write(cx, self.protocol, self.transport.output(), may_take);
        if self.writer.take_sign_of_life() {
            self.mark_alive();
        }
        written
    }

    /// Cancels the heartbeat timeout for the outstanding ping.
    fn mark_alive(&mut self) {
        if let Stage::Open(heartbeat) = &mut self.stage {
            heartbeat.mark_alive();
        }
    }

    fn deadline(&self) -> Instant {
        match &self.stage {
            Stage::Waiting { until } | Stage::Closing { until } => *until,
            Stage::Open(heartbeat) => {
                let protocol_deadline = self.protocol.deadline().map(Instant::from_std);
                let others = self.writer.deadline().into_iter().chain(protocol_deadline);
                others.fold(heartbeat.deadline(), Instant::min)
            }
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>, deadline: Instant) -> Poll<()> {
        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(cx)
    }

    /// Sends a ping if one is due, and closes the session if the client has stopped responding or
    /// reading.
    fn keep_alive(&mut self, now: Instant) {
        let Stage::Open(heartbeat) = &mut self.stage else {
            return;
        };
        self.writer.on_deadline(now);
        if self.protocol.on_deadline(now.into_std()) {
            self.session.push(Outgoing::Ping);
        }
        match heartbeat.on_deadline(now, &self.server.config.limits) {
            None => {}
            Some(HeartbeatAction::Ping) => _ = self.session.push(Outgoing::Ping),
            Some(HeartbeatAction::Missed) => {
                self.server.router.counters().heartbeats_missed.inc();
                let reason = "no response to a ping within the heartbeat timeout";
                self.session
                    .outbox()
                    .finish(CloseCode::HeartbeatMissed, reason);
            }
        }
    }

    /// Drives `waiting` to completion while continuing to write and ping. Nothing is read in the
    /// meantime, so the client's silence does not count against it.
    async fn wait_for(&mut self, mut waiting: BoxFuture<'_, ()>) {
        // Write results can be ignored here, because the next write reports an error or the end of
        // the session again. The writes are exempt from the request's CPU accounting, since the
        // writer charges for replies itself.
        let clock = self.server.router.clock();
        poll_fn(|cx| {
            if self.server.handler.is_some() {
                // Write first, because the handler may block this thread.
                let _ = clock.exempt(|| self.poll_write(cx));
            }
            let progress = waiting.poll_unpin(cx);
            self.mark_alive();
            // If a client always has more input, `poll_wakeup` never reaches the timer, so the
            // heartbeat has to run here as well.
            self.keep_alive(Instant::now());
            if progress.is_pending() {
                let _ = clock.exempt(|| self.poll_write(cx));
                if matches!(self.stage, Stage::Open(_))
                    && self.poll_timer(cx, self.deadline()).is_ready()
                {
                    cx.waker().wake_by_ref();
                }
            }
            progress
        })
        .await;
    }
}
