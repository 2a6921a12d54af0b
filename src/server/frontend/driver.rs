//! The task of one client's connection: it reads, has the session carry out requests, writes, and keeps the heartbeat.
//!
//! An idle connection keeps no buffer, so it costs only its task, its socket and its entry in the router. A task is as large as
//! the largest state of its future. That is why rare or large futures are boxed here.
//!
//! While the session waits for a handler or the backend, the task writes and pings, but reads nothing.
//!
//! The task charges its user for the CPU time of all that the client causes: reading, decoding, and
//! handling or rejecting requests. A new kind of request is covered without further code.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ringpost_base::error::{CloseCode, ErrorCode};
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::{ClientProtocol, Decoded, Input, Outgoing, RawMessage};
use ringpost_protocol::websocket::frame::{Deflate, Deflated, Event, Violation};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::admitted::Admitted;
use super::heartbeat::{Heartbeat, HeartbeatAction};
use super::server::Server;
use super::transport::Transport;
use super::writer::Writer;
use crate::handler::Connection;
use crate::router::{Session, SessionConfig, Slot};
use crate::session::{BACKPRESSURE_BYTES, ClientSession, welcome_delay};

/// Time to write the end of a session. It waits behind earlier bytes, which the client may never read.
const CLOSE_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to decompress a message. A hostile one can have very many blocks; a normal one of 64 KB takes 0.3 ms.
const INFLATE_TIMEOUT: Duration = Duration::from_millis(3);

/// An authenticated client that is about to get its session.
pub(super) struct NewSession {
    pub config: SessionConfig,
    pub protocol: Box<dyn ClientProtocol>,
    /// What operators see as the protocol.
    pub protocol_name: &'static str,
    pub slot: Slot,
}

/// Opens a session and serves it until its connection ends. The session gets a new task, because the task of the
/// handshake would keep the size of its largest state.
pub(super) fn spawn(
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
            // Other logins must not wait for this one meanwhile.
            slot = None;
            Box::pin(sleep(delay)).await;
        }
        let stage = Stage::Waiting {
            until: Instant::now() + server.config.limits.handshake_timeout,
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
    /// What was read and waits, because the session may not cause more work yet.
    unread: VecDeque<Result<Event, Violation>>,
    /// The client has sent its Close frame or violated the protocol, so nothing follows.
    has_client_closed: bool,
    io: ConnectionIo<'a, T>,
}

/// The part of a connection that writes and pings. It is separate so that it can go on while a waiting request borrows the
/// [`ClientSession`].
struct ConnectionIo<'a, T> {
    server: &'a Server,
    session: &'a Arc<Session>,
    /// Borrowed from the task's `async` block. If it were moved here, the task would keep space for both copies.
    transport: &'a mut T,
    protocol: &'a mut dyn ClientProtocol,
    writer: Writer<'a>,
    stage: Stage,
    timer: Pin<&'a mut Sleep>,
}

/// How far a connection has come. Each stage has its own deadline.
enum Stage {
    /// The node has neither accepted nor refused the session, and nothing is read.
    Waiting {
        until: Instant,
    },
    Open(Heartbeat),
    /// The end of the session is queued, and must be written in time.
    Closing {
        until: Instant,
    },
}

/// Why the task has woken up.
enum Wakeup {
    /// The session was accepted or refused.
    Opened,
    /// Something was read. It may have added to `unread`.
    Read,
    Deadline,
    /// The end of the session is written.
    Closed,
}

impl<T: Transport> ConnectionDriver<'_, T> {
    async fn run(&mut self) {
        let (server, session) = (self.io.server, self.io.session);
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
            let (remote, code) = (self.client.address(), session.outbox().close_code());
            self.session
                .span()
                .in_scope(|| tracing::debug!(%remote, ?code, "session ended"));
        }
        clock
            .charge_polls(session.cpu(), Box::pin(self.session.close()).as_mut())
            .await;
    }

    /// Serves the session until its end is written. An error means that the connection is of no more use.
    async fn serve(&mut self) -> io::Result<()> {
        let (clock, account) = (self.io.server.router.clock(), self.io.session.cpu());
        loop {
            match poll_fn(|cx| self.poll_wakeup(cx)).await? {
                Wakeup::Opened => {
                    let mut open = Box::pin(self.open());
                    clock.charge_polls(account, open.as_mut()).await;
                }
                Wakeup::Read => clock.charge_polls(account, pin!(self.take_unread())).await,
                Wakeup::Deadline => self.on_deadline(Instant::now())?,
                Wakeup::Closed => return Ok(()),
            }
        }
    }

    /// Writes what there is to write, until something else has to be done.
    fn poll_wakeup(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Wakeup>> {
        let (io, limits) = (&mut self.io, &self.client.server.config.limits);
        let outbox = io.session.outbox().poll_state(cx);
        self.session.release_slot_if_done();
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
        let has_handler = io.server.program.is_some();
        if !io.writer.postpones(cx, &outbox, has_handler) && io.poll_write(cx)?.is_ready() {
            return Poll::Ready(Ok(Wakeup::Closed));
        }
        if self.may_read(outbox.bytes) {
            if self.poll_read(cx)?.is_ready() {
                return Poll::Ready(Ok(Wakeup::Read));
            }
            self.session.on_no_input();
        }
        let deadline = self.deadline();
        self.io
            .poll_timer(cx, deadline)
            .map(|()| Ok(Wakeup::Deadline))
    }

    /// Begins a session that was accepted or refused.
    async fn open(&mut self) {
        let (server, session) = (self.io.server, self.io.session);
        self.session.open();
        self.io
            .protocol
            .add_conversations(session.first_conversations());
        self.take_own_request().await;
        // The handler is not told about a session that was refused.
        if let Some(program) = &server.program
            && !session.outbox().is_closing()
        {
            let (handle, remote) = (server.handle.clone(), self.client.address());
            let hooks = program.bind(Connection::new(Arc::clone(session), handle, remote));
            self.io.wait_for(self.session.attach(hooks).boxed()).await;
        }
    }

    /// Returns whether the client may be read. `queued` are the bytes that waited for it before the write.
    fn may_read(&mut self, queued: usize) -> bool {
        if self.session.is_paused() || self.io.protocol.delays_requests() {
            // While nothing is read, silence does not mean that the client is gone.
            self.io.alive();
            return false;
        }
        // Checks the outbox again after the write: if it has drained, nothing would wake this task to read.
        let outbox = self.io.session.outbox();
        let is_full = queued > BACKPRESSURE_BYTES && outbox.bytes() > BACKPRESSURE_BYTES;
        let is_over = self.has_client_closed || self.io.writer.is_ending();
        !(is_full || is_over || matches!(self.io.stage, Stage::Waiting { .. }))
    }

    /// Reads into `unread`, unless a request waits already.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() && !self.io.protocol.has_own_request() {
            let (server, transport) = (self.io.server, &mut *self.io.transport);
            let receive = || transport.poll_receive(cx, &server.frames);
            let (received, cpu_time) = server.router.clock().measure(receive);
            // The task also polls when it wakes for someone else's message. That is free.
            self.unread = ready!(received)?.into();
            self.session.charge_read(cpu_time);
            self.io.alive();
        }
        Poll::Ready(Ok(()))
    }

    /// Handles what was read, as far as the session's limits allow.
    async fn take_unread(&mut self) {
        self.session.begin_read();
        while !self.session.has_to_wait() {
            if self.io.protocol.has_own_request() {
                Box::pin(self.take_own_request()).await;
            } else if let Some(event) = self.unread.pop_front() {
                if let Some(message) = self.take_event(event) {
                    self.take_message(&message).await;
                }
            } else {
                break;
            }
            self.session.yield_if_due().await;
        }
        if self.unread.is_empty() {
            // Frees the buffer, because an idle session keeps none.
            self.unread = VecDeque::new();
        }
        if let Some(waiting) = self.session.finish_joins() {
            self.io.wait_for(waiting).await;
        }
        self.session.end_read();
        self.session.yield_if_due().await;
    }

    /// Has the session carry out the next request of the protocol itself, if there is one.
    async fn take_own_request(&mut self) {
        if let Some(request) = self.io.protocol.take_own_request()
            && !self.io.session.outbox().is_closing()
            && let Some(waiting) = self.session.handle(Input::Request(request))
        {
            self.io.wait_for(waiting).await;
        }
    }

    /// Handles a control frame or a violation, or returns a message.
    fn take_event(&mut self, event: Result<Event, Violation>) -> Option<RawMessage> {
        let session = self.io.session;
        match event {
            Ok(Event::Text(text)) => return Some(RawMessage::Text(text)),
            Ok(Event::Binary(bytes)) => return Some(RawMessage::Binary(bytes)),
            Ok(Event::Deflated(message)) => {
                let inflated = self.inflate(&message);
                return self.take_event(inflated);
            }
            Ok(Event::Ping(payload)) => _ = session.push(Outgoing::Pong(payload)),
            Ok(Event::Pong(_)) => {}
            Ok(Event::Close(reason)) => {
                self.stop_reading();
                session.outbox().answer_close(reason.map(|(code, _)| code));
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

    /// Has the session carry out the first request in a message. The rest of the message returns to `unread`.
    async fn take_message(&mut self, message: &RawMessage) {
        if let Some(waiting) =
            begin_request(&mut self.session, &mut self.io, message, &mut self.unread)
        {
            self.io.wait_for(waiting).await;
        }
    }

    /// Returns when to call [`Self::on_deadline`] next.
    fn deadline(&self) -> Instant {
        let of_io = self.io.deadline();
        match (&self.io.stage, self.session.deadline()) {
            (Stage::Open(_), Some(of_session)) => of_io.min(of_session),
            _ => of_io,
        }
    }

    /// Does what is due. An error means that the end of the session could not be written in time.
    fn on_deadline(&mut self, now: Instant) -> io::Result<()> {
        match self.io.stage {
            Stage::Waiting { .. } => {
                self.io.server.router.counters().handshakes_refused.inc();
                let (code, message) = (ErrorCode::Unreachable, "the user's node cannot be reached");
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

/// Decodes the first request in a message and gives it to the session; see [`ClientSession::handle`]. This is not an
/// `async fn`, so that the task reserves no memory for a decoded request.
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
        // Another thread may open the outbox at any moment. The protocol must learn the session's conversations before it
        // encodes the welcome, so nothing is taken until this task has seen that.
        let may_take = !matches!(self.stage, Stage::Waiting { .. });
        let written = self
            .writer
            .poll_write(cx, self.protocol, self.transport.output(), may_take);
        if self.writer.take_sign_of_life() {
            self.alive();
        }
        written
    }

    /// Tells the heartbeat not to give the client up.
    fn alive(&mut self) {
        if let Stage::Open(heartbeat) = &mut self.stage {
            heartbeat.alive();
        }
    }

    fn deadline(&self) -> Instant {
        match &self.stage {
            Stage::Waiting { until } | Stage::Closing { until } => *until,
            Stage::Open(heartbeat) => {
                let of_protocol = self.protocol.deadline().map(Instant::from_std);
                let others = self.writer.deadline().into_iter().chain(of_protocol);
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

    /// Pings the client if that is due, and closes a session whose client does not answer or does not read.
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
                let reason = "no answer to a ping within the heartbeat timeout";
                self.session
                    .outbox()
                    .finish(CloseCode::HeartbeatMissed, reason);
            }
        }
    }

    /// Waits for the session, and writes and pings meanwhile. Nothing is read, so silence does not mean that the client is
    /// gone.
    async fn wait_for(&mut self, mut waiting: BoxFuture<'_, ()>) {
        // The results of these writes are ignored. After an error or the end of the session, the next write returns the same.
        // They are not part of the request: the writer charges the user for replies by itself.
        let clock = self.server.router.clock();
        poll_fn(|cx| {
            if self.server.program.is_some() {
                // Write first, because the handler may block this thread.
                let _ = clock.exempt(|| self.poll_write(cx));
            }
            let progress = waiting.poll_unpin(cx);
            self.alive();
            // If a client always has more to read, `poll_wakeup` never gets to the timer. Such a client is pinged from here.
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
