//! The task of one session: reads frames, carries out requests, writes queued frames and sends heartbeats.
//!
//! An idle session keeps no buffer. Reads use one buffer for each thread, and the decoder copies only incomplete
//! frames. So an idle session costs its task, its socket and its entry in the directory.
//!
//! While a handler or the backend is asked, queued frames are written, but nothing is read. So a slow answer delays only
//! the requests of its own session. Rights end on time meanwhile, because [`crate::backend::leases`] ends them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until, timeout};

use super::Server;
use super::admitted::Admitted;
use super::centrifuge::{Step as Command, Times, Translator};
use crate::auth::access::{Access, Action, Basis, Change, Lease, Leased, Question, Subject};
use crate::auth::login::TokenError;
use crate::backend::access::OF_USER_MAX;
use crate::config::millis;
use crate::error::{CloseCode, ErrorCode, Refusal};
use crate::handler::{
    self, Body, Connection, Incoming, Message, Moment, Program, RawSession, SessionError, Verdict,
};
use crate::id::{RoomName, Shown, StreamKey};
use crate::limits::rate::Used;
use crate::limits::work::{self, Work};
use crate::net::tls::poll_write_parts;
use crate::protocol::{
    self, Call, Join, Receipt, Reply, Request, RequestLimits, is_message, not_the_protocol,
};
use crate::router::{
    Batches, Denial, FEED_BYTES, Joining, Session, SessionConfig, TOKEN_CHECK_MAX, Taken, wanted,
};
use crate::store::Position;
use crate::util::hidden::Hidden;
use crate::websocket::frame::{
    self, Decoder, Deflate, Deflated, Event, Events, FrameLimits, Violation,
};

/// While more bytes of replies and stored messages wait to be written to a client, nothing is read from it.
const BACKPRESSURE_BYTES: usize = 64 * 1024;
/// A session with this many bytes of sends without a receipt, or 16 requests for pages without an answer, is not read. An
/// estimate: more than a client needs for full throughput.
const PENDING_BYTES_MAX: usize = 1024 * 1024;
/// Time for a Close frame to be written behind frames that the client does not read.
const CLOSE_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of buffers in one write.
const WRITE_FRAMES: usize = 64;
/// With several buffers or so many bytes in the queue, a write waits for more, up to half of [`BACKPRESSURE_BYTES`].
const BUSY_BYTES: usize = 1024;
/// Maximum number of times that a write is postponed. A higher number gained nothing.
const PUT_OFF_MAX: u8 = 4;
/// The message for a client that sends more than it may.
const TOO_MANY: &str = "too many messages: try again in a second";
/// A session is closed after this many invalid messages in a row.
const STRANGE_MAX: u8 = 10;

/// Opens a session and serves it until its connection ends. `already_read` are the bytes that arrived after the
/// handshake. The session has a task of its own, because a task never shrinks below its largest state.
pub(super) fn spawn<S: Stream>(
    client: Arc<Admitted>,
    config: SessionConfig,
    socket: S,
    already_read: Bytes,
    translator: Option<Box<Translator>>,
    deflate: Option<Deflate>,
) {
    let tasks = client.server.tasks.clone();
    let session = client.server.router.open(config);
    tasks.spawn(async move {
        if let Some(pause) = first_pause(&client.server, &session) {
            Box::pin(tokio::time::sleep(pause)).await;
        }
        let now = Instant::now();
        let mut pump = ConnectionDriver {
            client: &client,
            server: &client.server,
            session: &session,
            connection: None,
            socket,
            already_read,
            decoder: Decoder::of_client(deflate.is_some()),
            unread: VecDeque::new(),
            stage: Stage::Waiting,
            writing: VecDeque::new(),
            translator,
            deflate,
            rewritten: 0,
            put_off: 0,
            close_by: None,
            stalled_at: None,
            ping_at: now + client.server.config.limits.handshake_timeout,
            pinged: None,
            now: client.server.started.elapsed(),
            token_at: None,
            strange: 0,
            paused: false,
            batches: Batches::default(),
            read_at: None,
            ack: None,
            work: Work::default(),
            sent: Used::default(),
            refused: 0,
        };
        pump.run().await;
    });
}

/// Charges a new session to its user. Returns how long the session must wait for its `welcome`, if the user has caused too
/// much work. Otherwise each reconnect would bring a replay of the inbox and a request for free.
fn first_pause(server: &Server, session: &Session) -> Option<Duration> {
    let router = &server.router;
    let pause = router.charge_user(session, work::SESSION);
    if pause < work::PAUSE_MIN {
        return None;
    }
    router.counters().reads_put_off.add();
    let token_left = (session.expires_at()).map(|at| at.saturating_sub(router.unix_ms()));
    Some(pause.min(token_left.map_or(pause, Duration::from_millis)))
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The session is not accepted yet, and nothing is read.
    Waiting,
    Open,
    /// The client has sent its Close frame or violated the protocol, so no frame follows.
    Over,
    /// Our Close frame is in `writing` or written, and ends the connection.
    Ending,
    /// Our Close frame is in `writing` or written, and the client has to answer it with its own.
    Closing,
}

struct ConnectionDriver<'a, S> {
    client: &'a Admitted,
    server: &'a Server,
    session: &'a Arc<Session>,
    /// The session as the program's handler sees it; `None` without a handler, and before the session is open.
    connection: Option<Connection>,
    socket: S,
    already_read: Bytes,
    decoder: Decoder,
    /// Messages that were read, and wait: the session may not cause more work yet.
    unread: VecDeque<Result<Event, Violation>>,
    stage: Stage,
    /// Frames taken from the outbox and not yet written completely.
    writing: VecDeque<Bytes>,
    /// Translates for a client that speaks another protocol.
    translator: Option<Box<Translator>>,
    deflate: Option<Deflate>,
    /// Size of the frames that were translated or compressed, until all of that is written.
    rewritten: usize,
    /// How often the write of the queued frames was postponed.
    put_off: u8,
    /// Deadline for writing a queued Close frame.
    close_by: Option<Instant>,
    /// Set while the socket takes no bytes: the time from which the client counts as not reading at all.
    stalled_at: Option<Instant>,
    /// The next ping; before the session is open, the deadline for that.
    ping_at: Instant,
    /// When the ping was sent that no byte has answered.
    pinged: Option<Instant>,
    /// Time from the server's start to the last read or write. Rate limits use it, so that not each message reads the clock.
    now: Duration,
    /// When to see whether the client needs a warning about its token; `None` if it does not.
    token_at: Option<Instant>,
    /// Invalid messages in a row.
    strange: u8,
    /// Reading is paused: too many sends lack receipts, or too many requests for pages answers.
    paused: bool,
    /// Messages that were read and are not sent yet.
    batches: Batches,
    /// The socket is not read before this time, because the session has caused more work than it may.
    read_at: Option<Instant>,
    /// The latest acknowledgement in the bytes just read. Acks are cumulative, so only the last one is passed on.
    ack: Option<Position>,
    work: Work,
    sent: Used,
    /// Messages over the rate minus accepted ones, at least 0.
    refused: u32,
}

/// The result of checking the actions of a request, each with its place in the request.
#[derive(Default)]
struct Checked {
    refusals: Vec<(usize, Refusal)>,
    /// The leases that the backend has given.
    leases: Vec<(usize, Lease)>,
}

enum Step {
    /// The session was accepted or refused.
    Opened,
    /// Some bytes were read. Messages may be in `unread`.
    Read,
    Deadline,
    /// The last frame is written.
    Closed,
}

impl<S: Stream> ConnectionDriver<'_, S> {
    async fn run(&mut self) {
        if self.serve().await.is_ok() {
            let (socket, limits) = (&mut self.socket, &self.server.frames);
            if self.stage == Stage::Closing {
                Box::pin(say_goodbye(socket, b"", &mut self.decoder, limits)).await;
            } else {
                end(socket, b"").await;
            }
        }
        (self.server.router).charge_user(self.session, self.work.take_owed_by_user());
        let outbox = self.session.outbox();
        let code = outbox.close_code();
        tracing::debug!(node = %self.server.router.me(), remote = %self.client.address(), ?code,
            user = %Shown::new(self.session.user().as_str()), session = %self.session.id(), "session ended");
        if code == Some(CloseCode::TooSlow.number()) {
            self.server.router.counters().slow_readers.add();
        }
        // The session is closed for others before the handler is told, because the handler may take long.
        outbox.answer_close(None);
        self.server.router.close(self.session);
        if self.connection.is_some() {
            Box::pin(self.tell_close()).await;
        }
    }

    /// Serves the session until the last frame is written. An error means that the connection is of no more use.
    async fn serve(&mut self) -> io::Result<()> {
        let mut timer = pin!(sleep_until(self.deadline()));
        loop {
            match poll_fn(|cx| self.poll_step(cx, timer.as_mut())).await? {
                Step::Opened => self.open().await,
                Step::Read => self.take_events().await,
                Step::Deadline => self.on_deadline()?,
                Step::Closed => return Ok(()),
            }
            let deadline = self.deadline();
            if deadline != timer.deadline() {
                timer.as_mut().reset(deadline);
            }
        }
    }

    /// Begins a session that was accepted. Calls of handlers are boxed, so that others reserve no memory for them.
    async fn open(&mut self) {
        let now = Instant::now();
        self.ping_at = now + self.ping_interval();
        self.token_at = Some(now);
        let first_join = self.translator.as_mut().and_then(|it| it.first_join.take());
        if let Some(join) = first_join {
            Box::pin(self.join_granted(join, Lease::new(Basis::ChannelClaim, None))).await;
        }
        // The handler is not told about a session that was refused.
        if self.server.program.is_some() && !self.session.outbox().is_closing() {
            let (handle, remote) = (self.server.handle.clone(), self.client.address());
            self.connection = Some(Connection::new(Arc::clone(self.session), handle, remote));
            Box::pin(self.tell(Moment::Open)).await;
        }
    }

    fn poll_step(
        &mut self,
        cx: &mut Context<'_>,
        mut timer: Pin<&mut Sleep>,
    ) -> Poll<io::Result<Step>> {
        let outbox = self.session.outbox();
        let (closing, buffers, queued) = outbox.poll_state(cx);
        if self.stage == Stage::Waiting && !outbox.is_held() {
            self.stage = Stage::Open;
            return Poll::Ready(Ok(Step::Opened));
        }
        if closing && self.close_by.is_none() {
            self.close_by = Some(Instant::now() + CLOSE_WRITE_TIMEOUT);
            return Poll::Ready(Ok(Step::Deadline));
        }
        // Each write is a system call, so it waits for the frames that other tasks are about to queue.
        let may_wait = self.writing.is_empty() && buffers > 0;
        let is_busy = may_wait && (buffers > 1 || queued > BUSY_BYTES);
        // A handler may block this thread. Then only a task that another thread can take is sure to run soon.
        let may_yield = self.server.program.is_none() && queued < BACKPRESSURE_BYTES / 2;
        if is_busy && self.put_off == 0 {
            // First run the tasks that are ready.
            self.put_off = 1;
            cx.waker().wake_by_ref();
        } else if is_busy && may_yield && self.put_off < PUT_OFF_MAX {
            // Then also read from all sockets.
            self.put_off += 1;
            let _ = pin!(tokio::task::yield_now()).poll(cx);
        } else {
            self.put_off = 0;
            if self.poll_write(cx)?.is_ready() {
                return Poll::Ready(Ok(Step::Closed));
            }
        }
        if self.may_read(queued) && self.poll_read(cx)?.is_ready() {
            return Poll::Ready(Ok(Step::Read));
        }
        if self.stalled_at.is_some() && self.deadline() < timer.deadline() {
            timer.as_mut().reset(self.deadline());
        }
        timer.poll(cx).map(|()| Ok(Step::Deadline))
    }

    /// Writes queued frames. Ready only when the Close frame is written, or on an error.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut has_compressed = false;
        loop {
            if self.writing.is_empty() {
                if has_compressed {
                    // Others have their turn before the next frames are compressed.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                if self.stage >= Stage::Ending {
                    return Pin::new(&mut self.socket).poll_flush(cx);
                }
                let Poll::Ready((frames, taken)) = self.session.outbox().poll_take(cx) else {
                    // Frees the buffer, because an idle session keeps none.
                    self.writing = VecDeque::new();
                    ready!(Pin::new(&mut self.socket).poll_flush(cx))?;
                    return Poll::Pending;
                };
                self.writing = frames;
                if taken == Taken::Last {
                    self.stage = match self.stage {
                        Stage::Over => Stage::Ending,
                        _ => Stage::Closing,
                    };
                }
                if self.translator.is_some() || self.deflate.is_some() {
                    has_compressed = self.rewrite();
                    continue;
                }
            }
            let mut slices = [IoSlice::new(&[]); WRITE_FRAMES];
            for (slice, frame) in slices.iter_mut().zip(&self.writing) {
                *slice = IoSlice::new(frame);
            }
            let count = self.writing.len().min(WRITE_FRAMES);
            let Poll::Ready(written) = poll_write_parts(&mut self.socket, cx, &slices[..count])?
            else {
                let timeout = self.server.config.limits.heartbeat_timeout;
                self.stalled_at
                    .get_or_insert_with(|| Instant::now() + timeout);
                return Poll::Pending;
            };
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.wrote(written);
        }
    }

    /// Translates and compresses the frames in `writing`, if the client wants that. Returns whether it compressed any.
    fn rewrite(&mut self) -> bool {
        self.rewritten += self.writing.iter().map(Bytes::len).sum::<usize>();
        let mut has_compressed = false;
        let queued = std::mem::take(&mut self.writing);
        let frames = queued.iter().flat_map(|frames| {
            let is_shared = !frames.is_unique();
            frame::each(frames).map(move |frame| (frames.slice_ref(frame), is_shared))
        });
        for (frame, is_shared) in frames {
            let first = self.writing.len();
            // The client has asked for it, and pays for its compression.
            let is_answer = !self.session.is_raw() && !is_message(&frame);
            if let Some(translator) = &mut self.translator {
                // The same holds for the translation of a page.
                let start = (is_answer && frame.len() > BUSY_BYTES).then(Instant::now);
                let times = Times {
                    now: self.server.router.unix_ms(),
                    expires_at: self.session.expires_at(),
                };
                translator.replies(frame, times, &mut self.writing);
                self.work
                    .owe_as_user(start.map_or(0, |start| work::of_time(start.elapsed())));
                if translator.has_failed() && !self.session.outbox().is_closing() {
                    let reason = "a channel of the token cannot be joined now";
                    self.session.outbox().finish(CloseCode::TryLater, reason);
                }
            } else {
                self.writing.push_back(frame);
            }
            let new = self.writing.range_mut(first..);
            for frame in new.filter(|frame| self.deflate.is_some_and(|it| it.allows(frame))) {
                has_compressed = true;
                let start = Instant::now();
                if let Some(smaller) = self.server.compressor.compress(frame, is_shared) {
                    *frame = smaller;
                }
                if is_answer {
                    self.work.owe(work::of_time(start.elapsed()));
                }
            }
        }
        if self.writing.is_empty() {
            // No frame has a translation.
            self.wrote(0);
        }
        has_compressed
    }

    fn wrote(&mut self, written: usize) {
        let mut left = written;
        while left > 0
            && let Some(front) = self.writing.front_mut()
        {
            let part = left.min(front.len());
            front.advance(part);
            left -= part;
            if front.is_empty() {
                self.writing.pop_front();
            }
        }
        let is_holding = self.translator.as_ref().is_some_and(|it| it.held.is_some());
        let taken = match self.rewritten {
            0 => written,
            // Rewritten frames have other sizes, so the original ones count until all are written.
            _ if self.writing.is_empty() && !is_holding => std::mem::take(&mut self.rewritten),
            _ => 0,
        };
        let queued = self.session.outbox().written(taken);
        if queued <= FEED_BYTES / 2 && self.session.take_hungry() {
            self.server.router.feed_session(self.session);
        }
        let has_read = written > 0 && self.stalled_at.take().is_some();
        if has_read || queued > BACKPRESSURE_BYTES {
            // The ping waits behind other frames, or reading is paused. But the write shows that the client is alive.
            self.alive();
        }
    }

    /// Returns whether the client may be read. `queued` are the bytes that waited for it before the write.
    fn may_read(&mut self, queued: usize) -> bool {
        // An answer goes through the outbox, which wakes this task.
        let lacks_answers = self.lacks_answers();
        if lacks_answers && !self.paused {
            self.server.router.counters().sends_paused.add();
        }
        self.paused = lacks_answers;
        self.read_at = self.read_at.filter(|at| Instant::now() < *at);
        if lacks_answers || self.read_at.is_some() {
            // While nothing is read, silence does not mean that the client is gone.
            self.alive();
            return false;
        }
        // Checks the queue again after the write: if it has drained, nothing would wake this task to read.
        let is_full =
            queued > BACKPRESSURE_BYTES && self.session.outbox().bytes() > BACKPRESSURE_BYTES;
        self.stage == Stage::Open && !is_full
    }

    /// Returns whether the session has as many sends and requests for pages without an answer as it may have.
    fn lacks_answers(&self) -> bool {
        let (pending, bytes) = self.session.pending();
        pending >= self.server.config.limits.pending_sends_max || bytes >= PENDING_BYTES_MAX
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            self.now = self.server.started.elapsed();
            return Poll::Ready(Ok(()));
        }
        if !self.already_read.is_empty() {
            let already_read = std::mem::take(&mut self.already_read);
            self.decode(&mut Vec::from(already_read));
            return Poll::Ready(Ok(()));
        }
        BUFFER.with_borrow_mut(|buffer| {
            let read = ready!(poll_fill(&mut self.socket, cx, buffer))?;
            self.decode(read);
            Poll::Ready(Ok(()))
        })
    }

    /// Decodes what was read into `unread`.
    fn decode(&mut self, read: &mut [u8]) {
        self.alive();
        self.work.owe_as_user(work::READ);
        self.unread = self.decoder.decode(&self.server.frames, read).into();
        let frames = std::mem::take(&mut self.decoder.frames);
        self.work.add(work::FRAME * frames);
    }

    /// Returns whether the next message has to wait: for the limit of work, for answers, or until the client has read. One
    /// read may have a thousand requests for pages.
    fn has_to_wait(&self) -> bool {
        self.read_at.is_some()
            || self.lacks_answers()
            || self.session.outbox().bytes() > BACKPRESSURE_BYTES
    }

    async fn take_events(&mut self) {
        let outbox = self.session.outbox();
        while !self.has_to_wait()
            && let Some(event) = self.unread.pop_front()
        {
            self.give_way().await;
            let event = match event {
                Ok(Event::Deflated(message)) => self.inflate(&message),
                event => event,
            };
            match event {
                Ok(Event::Text(text)) => self.take_data(Message::Text(text)).await,
                Ok(Event::Binary(bytes)) => self.take_data(Message::Binary(bytes)).await,
                Ok(Event::Ping(payload)) => {
                    self.work.add(work::PING);
                    self.session.push(frame::pong(&payload));
                }
                Ok(Event::Pong(_) | Event::Deflated(_)) => {}
                Ok(Event::Close(reason)) => {
                    self.flush_batches();
                    self.stage = self.stage.max(Stage::Over);
                    outbox.answer_close(reason.map(|(code, _)| code));
                }
                Err(violation) => {
                    self.flush_batches();
                    self.stage = self.stage.max(Stage::Over);
                    self.server.router.counters().protocol_errors.add();
                    outbox.finish(violation.code, violation.reason);
                    break;
                }
            }
            if self.work.is_due() {
                self.settle_work();
            }
        }
        if self.unread.is_empty() {
            // Frees the buffer, because an idle session keeps none.
            self.unread = VecDeque::new();
        }
        self.flush_batches();
        if let Some(position) = self.ack.take() {
            self.server.router.ack(self.session, position);
        }
        self.settle_work();
        self.give_way().await;
    }

    /// Inflates a message. Few bytes can take much time and become many, so the session is charged for both.
    fn inflate(&mut self, message: &Deflated) -> Result<Event, Violation> {
        let start = Instant::now();
        let event = inflate(message, &self.server.frames);
        self.work.add(work::of_time(start.elapsed()));
        if let Ok(Event::Text(message) | Event::Binary(message)) = &event {
            self.work.owe(work::of_message(message.len()));
        }
        event
    }

    /// Yields to other tasks if this session has used up its turn. Tokio runs all ready tasks and polls all sockets
    /// before it returns to a task that yields.
    async fn give_way(&mut self) {
        if self.work.ends_turn() {
            self.flush_batches();
            tokio::task::yield_now().await;
        }
    }

    fn flush_batches(&mut self) {
        (self.server.router).flush_batches(self.session, &mut self.batches);
    }

    /// Postpones the next read if the session or its user has caused more work than it may.
    fn settle_work(&mut self) {
        let router = &self.server.router;
        let of_user = router.charge_user(self.session, self.work.take_owed_by_user());
        let of_user = Some(of_user).filter(|pause| *pause >= work::PAUSE_MIN);
        if let Some(pause) = self
            .work
            .pause(&self.server.work_rate, self.now)
            .max(of_user)
        {
            (router.counters().reads_put_off).add_many(u64::from(self.read_at.is_none()));
            self.read_at = Some(Instant::now() + pause);
        }
    }

    fn alive(&mut self) {
        self.now = self.server.started.elapsed();
        self.pinged = None;
    }

    /// Returns when to call [`Self::on_deadline`] next.
    fn deadline(&self) -> Instant {
        let answer_by = (self.pinged).map(|at| at + self.server.config.limits.heartbeat_timeout);
        let others = [answer_by, self.token_at, self.read_at, self.stalled_at];
        let others = others.into_iter().flatten();
        (self.close_by).unwrap_or_else(|| others.fold(self.ping_at, Instant::min))
    }

    /// Varies the interval by a tenth, so that clients that connected together are not always pinged together.
    fn ping_interval(&self) -> Duration {
        let interval = self.server.config.limits.heartbeat_interval;
        interval.mul_f64(rand::random_range(0.9..=1.1))
    }

    /// Checks the token and the heartbeat. An error means that the Close frame could not be written in time.
    fn on_deadline(&mut self) -> io::Result<()> {
        let now = Instant::now();
        let counters = self.server.router.counters();
        match self.close_by {
            Some(close_by) if now >= close_by => return Err(io::ErrorKind::TimedOut.into()),
            Some(_) => return Ok(()),
            None => {}
        }
        if self.token_at.is_some_and(|at| now >= at) {
            self.warn_of_expiry(now);
        }
        let timeout = self.server.config.limits.heartbeat_timeout;
        if self.stalled_at.is_some_and(|at| now >= at) {
            self.stalled_at = Some(now + timeout);
            self.session.outbox().close_if_overrun();
        }
        if self.pinged.is_some_and(|at| now >= at + timeout) {
            counters.heartbeats_missed.add();
            let reason = "no answer to a ping within the heartbeat timeout";
            (self.session.outbox()).finish(CloseCode::HeartbeatMissed, reason);
        } else if now >= self.ping_at && self.stage == Stage::Waiting {
            counters.handshakes_refused.add();
            let (code, message) = (ErrorCode::Unreachable, "the user's node cannot be reached");
            self.session.refuse(code, message, CloseCode::TryLater);
        } else if now >= self.ping_at {
            self.ping_at = now + self.ping_interval();
            self.pinged.get_or_insert(now);
            self.session.push(frame::ping(b""));
        }
        Ok(())
    }

    /// Warns the client once before its token expires.
    fn warn_of_expiry(&mut self, now: Instant) {
        self.token_at = None;
        let Some(expires_at) = self.session.expires_at() else {
            return;
        };
        let left = expires_at.saturating_sub(self.server.router.unix_ms());
        let warning = millis(self.server.config.users.expiry_warning);
        if left > warning {
            self.token_at = Some(now + Duration::from_millis(left - warning).min(TOKEN_CHECK_MAX));
        } else if left > 0 {
            self.session.tell(&Reply::TokenExpiring { in_ms: left });
        }
    }

    // ---- requests ----

    async fn take_data(&mut self, message: Message) {
        if self.translator.is_none() {
            return self.take_message(message).await;
        }
        let (Message::Text(mut rest) | Message::Binary(mut rest)) = message;
        while let Some(command) = self.next_command(&mut rest) {
            Box::pin(self.take_command(command)).await;
            self.give_way().await;
            if self.work.is_due() {
                self.settle_work();
            }
            if self.has_to_wait() && !rest.is_empty() {
                return self.unread.push_front(Ok(Event::Binary(rest)));
            }
        }
    }

    /// Takes the next command from a message, and charges for the bytes that its request does not have.
    fn next_command(&mut self, rest: &mut Bytes) -> Option<Command> {
        let before = rest.len();
        let command = self.translator.as_mut()?.next(rest);
        let unused = match &command {
            Some(Command::Request(request)) => (before - rest.len()).saturating_sub(request.len()),
            Some(_) => before - rest.len(),
            None => before,
        };
        self.work.add(work::of_fields(unused));
        command
    }

    async fn take_command(&mut self, command: Command) {
        match command {
            Command::Request(request) => self.take_message(Message::Text(request)).await,
            // An empty text counts as an invalid message, too.
            Command::Invalid => self.take_message(Message::Text(Bytes::new())).await,
            Command::Refuse(id, refusal) => {
                self.work.add(work::MESSAGE);
                let refusal = if self.may_pass() { refusal } else { too_many() };
                self.session.fail(&id, refusal);
            }
            Command::Alive(ack) => {
                self.work.add(work::PING);
                if let Some(ack) = ack {
                    self.take_message(Message::Text(ack)).await;
                }
            }
            Command::Granted {
                id,
                room,
                token,
                request,
            } => match (self.grant(&room, &token), request) {
                (Err(refusal), _) => self.session.fail(&id, refusal),
                (Ok(expires_at), Some(request)) => {
                    let lease = self.subscription_lease(expires_at);
                    self.join_granted(request, lease).await;
                }
                (Ok(expires_at), None) => {
                    if let Ok(room) = RoomName::new(&room) {
                        let lease = self.subscription_lease(expires_at);
                        (self.server.router).set_lease(self.session, &Leased::Room(room), lease);
                    }
                    let expires_at = expires_at.map_or(String::new(), |at| at.to_string());
                    let id = format!("{id}.{expires_at}");
                    self.session.tell(&Reply::Renewed { id: &id });
                }
            },
            Command::Done => {}
        }
    }

    /// Checks the token of a subscription, which names the user and the room. Returns when it expires.
    fn grant(&mut self, room: &str, token: &Hidden) -> Result<Option<u64>, Refusal> {
        // Verifying a signature costs as much as a request for a page.
        self.work.add(work::PAGE);
        if !self.may_pass() {
            return Err(too_many());
        }
        let mut expires_at = None;
        if let Some(tokens) = &self.server.tokens {
            let (wanted, now) = (&self.server.config.users, self.server.router.unix_ms());
            let (keys, subscription) = (tokens.load(), (self.session.user(), room));
            let verified = keys.verify_subscription(token.reveal(), subscription, wanted, now);
            expires_at = verified.map_err(|error| not_allowed(&error))?;
        }
        if let Some(translator) = &mut self.translator {
            translator.grant(room, expires_at);
        }
        Ok(expires_at)
    }

    /// Returns the lease of a subscription token with this expiry, in milliseconds since the Unix epoch.
    fn subscription_lease(&self, expires_at: Option<u64>) -> Lease {
        let ends_at = expires_at.and_then(|at| self.server.router.instant_of(at));
        Lease::new(Basis::SubscriptionToken, ends_at)
    }

    /// Joins the rooms that a token names, without asking the handler. They get `lease`, unless the backend gives one.
    async fn join_granted(&mut self, request: Bytes, lease: Lease) {
        let (session, router) = (self.session, &self.server.router);
        if session.outbox().is_closing() {
            return;
        }
        let message = Message::Text(request);
        let Some(Request::Join(mut join)) = self.read(&message) else {
            return;
        };
        let rules = router.config.access.load_full();
        let actions: Vec<_> = join.rooms.iter().map(|it| Action::Join(&it.room)).collect();
        let Some(checked) = self.check(lease.basis, &actions).await else {
            return;
        };
        let mut leases = vec![lease; join.rooms.len()];
        for (place, given) in checked.leases {
            leases[place] = given.on(lease.basis);
        }
        for (place, refusal) in checked.refusals {
            join.rooms[place].refused = Some(refusal);
        }
        let leases = leases.into_iter().enumerate().collect();
        if let Some(joining) = self.begin_join(join, leases) {
            self.recheck_if_changed(&rules).await;
            self.join(joining).await;
        }
    }

    /// Adds the rooms of a `join` to the session. Those that are not refused get the leases for their places.
    fn begin_join(&self, join: Join<'_>, leases: Vec<(usize, Lease)>) -> Option<Joining> {
        let leases = (leases.into_iter()).map(|(place, lease)| (&join.rooms[place], lease));
        let leases = leases.filter(|(it, _)| it.refused.is_none());
        let leases = leases.map(|(it, lease)| (Leased::Room(it.room.clone()), lease));
        let leases: Vec<_> = leases.collect();
        let joining = self.server.router.begin_join(self.session, join)?;
        for (room, lease) in leases {
            self.server.router.set_lease(self.session, &room, lease);
        }
        Some(joining)
    }

    /// Handles a message. What may wait is boxed, so that an idle session does not reserve memory for it.
    async fn take_message(&mut self, message: Message) {
        let (Message::Text(payload) | Message::Binary(payload)) = &message;
        self.work.step(work::of_message(payload.len()));
        if self.session.outbox().is_closing() {
            return;
        }
        let server = self.server;
        if let Some(Program::Frames(handler)) = &server.program {
            self.work.owe_as_user(work::of_message(payload.len()));
            if let Some(connection) = self.connection.clone().filter(|_| self.may_pass()) {
                let session = RawSession(connection);
                Box::pin(self.call(handler.on_message(&session, message))).await;
            }
            return;
        }
        let Some(request) = self.read(&message) else {
            return;
        };
        if !matches!(request, Request::Send(_)) {
            // Requests are carried out in order.
            self.flush_batches();
        }
        if let Request::Call(call) = request {
            return Box::pin(self.answer_call(call)).await;
        }
        let is_lasting = matches!(
            request,
            Request::Join(_) | Request::Presence { .. } | Request::RoomPresence { .. }
        );
        let rules = is_lasting.then(|| server.router.config.access.load_full());
        // Lists are checked step by step.
        let is_list = wanted(self.session, &request, 1).is_some();
        let action = wanted(self.session, &request, 0);
        let is_allowed = !is_list && action.is_none_or(|it| self.denial(it).is_none());
        let joining = if is_allowed && self.connection.is_none() {
            self.take_request(request)
        } else {
            self.flush_batches();
            Box::pin(self.judge(request)).await
        };
        if let Some(rules) = rules {
            Box::pin(self.recheck_if_changed(&rules)).await;
        }
        if let Some(joining) = joining {
            Box::pin(self.join(joining)).await;
        }
        // A new token changes the rights for the requests that follow.
        if self.session.take_recheck() {
            self.flush_batches();
            Box::pin(self.recheck(Change::Token)).await;
        }
    }

    /// Parses a message. Answers it and returns `None` if it is not a valid request, or exceeds the rate.
    fn read<'m>(&mut self, message: &'m Message) -> Option<Request<'m>> {
        let limits = RequestLimits {
            presence_users_max: self.server.config.limits.presence_users_max,
            rooms_max: self.server.config.room.per_session_max,
        };
        let parsed = match message {
            // The frame decoder has checked that the text is valid UTF-8.
            Message::Text(text) => {
                protocol::parse(std::str::from_utf8(text).unwrap_or_default(), &limits)
            }
            Message::Binary(_) => Err(not_the_protocol("this protocol has no binary messages")),
        };
        let is_malformed = matches!(&parsed, Err(refusal) if refusal.is_malformed);
        let id = (parsed.as_ref()).map_or_else(|it| it.id.as_deref(), Request::id);
        let is_free = parsed.as_ref().is_ok_and(Request::is_free);
        let passes = is_free || self.admit(id);
        let (Message::Text(payload) | Message::Binary(payload)) = message;
        let body_bytes = match &parsed {
            Ok(
                Request::Send(protocol::SendRequest { body, .. })
                | Request::Call(Call { body, .. }),
            ) => body.len(),
            _ => 0,
        };
        self.work
            .add(work::of_fields(payload.len().saturating_sub(body_bytes)));
        if !is_free {
            self.work.owe_as_user(work::of_message(body_bytes));
        }
        let request = match parsed {
            Ok(request) if passes => {
                self.work.owe(work::of_request(&request));
                Some(request)
            }
            Err(refusal) if passes => {
                if refusal.code == ErrorCode::TooLarge {
                    self.server.router.counters().requests_too_large.add();
                }
                self.session.tell(&Reply::from(&refusal));
                None
            }
            _ => None,
        };
        self.strange = if is_malformed { self.strange + 1 } else { 0 };
        if self.strange >= STRANGE_MAX {
            let reason = "ten invalid messages in a row";
            self.flush_batches();
            (self.session.outbox()).finish(CloseCode::NotTheProtocol, reason);
        }
        request
    }

    /// Counts a request, and refuses it if it exceeds the rate. `id` names the answer.
    fn admit(&mut self, id: Option<&str>) -> bool {
        let passes = self.may_pass();
        if !passes {
            let (code, message) = (ErrorCode::RateLimited, TOO_MANY);
            self.session.tell(&match id {
                Some(id) => Reply::Failed { id, code, message },
                None => Reply::Error { code, message },
            });
        }
        passes
    }

    /// Counts a message. Returns false if it exceeds the rate. A client that keeps sending more than twice its rate
    /// is closed, once it is two bursts over. A handler's own protocol has no answer for a refused message, so its
    /// client is closed at once.
    fn may_pass(&mut self) -> bool {
        if self.server.message_rate.take(&mut self.sent, self.now) {
            self.refused = self.refused.saturating_sub(1);
            return true;
        }
        let counters = self.server.router.counters();
        counters.rate_limited.add();
        self.refused = self.refused.saturating_add(1);
        let refused_max = self.server.config.limits.message_burst.saturating_mul(2);
        if self.session.is_raw() || self.refused >= refused_max {
            let reason = "the client keeps sending too many messages";
            self.flush_batches();
            let first = self.session.outbox().finish(CloseCode::RateLimited, reason);
            counters.sessions_over_rate.add_many(u64::from(first));
        }
        false
    }

    fn denial(&mut self, action: Action<'_>) -> Option<Denial> {
        (self.server.router).denial(self.session, Basis::Request, action, &mut self.work)
    }

    /// Checks up to [`OF_USER_MAX`] actions at the same time, and asks the backend where it decides. Returns `None` if the
    /// session loses its rights meanwhile.
    async fn check(&mut self, basis: Basis, actions: &[Action<'_>]) -> Option<Checked> {
        let (session, router) = (self.session, &*self.server.router);
        let backend = self.server.access_backend.as_ref();
        let deadline = Instant::now() + backend.map_or(Duration::ZERO, |it| it.patience());
        let mut checked = Checked::default();
        for (some, first) in actions.chunks(OF_USER_MAX).zip((0..).step_by(OF_USER_MAX)) {
            self.give_way().await;
            let denials = (first..).zip(some).filter_map(|(place, action)| {
                let denial = router.denial(session, basis, *action, &mut self.work)?;
                Some((place, denial))
            });
            let denials: Vec<_> = denials.collect();
            if denials.is_empty() {
                continue;
            }
            // The client is not read meanwhile. So the backend is not asked about the rest of a long list after it
            // failed to answer, or after the deadline.
            let backend = backend.filter(|_| {
                Instant::now() < deadline
                    && !session.outbox().is_closing()
                    && !checked.refusals.iter().any(is_unanswered)
            });
            let answers = denials.into_iter().map(|(place, denial)| async move {
                let answer = match (denial, backend) {
                    (Denial::Ask(question), Some(backend)) => backend.ask(&question).await,
                    (denial, _) => Err(denial.unasked()),
                };
                (place, answer)
            });
            for (place, answer) in self.wait_for_backend(join_all(answers)).await? {
                match answer {
                    Ok(lease) => checked.leases.push((place, lease)),
                    Err(refusal) => checked.refusals.push((place, refusal)),
                }
            }
        }
        if !checked.refusals.is_empty() {
            router.counters().not_allowed.add();
        }
        Some(checked)
    }

    /// Handles a request that the access rules object to or the handler judges. Returns the rooms still to be joined.
    async fn judge(&mut self, mut request: Request<'_>) -> Option<Joining> {
        let (server, session) = (self.server, self.session);
        let Checked { refusals, leases } = {
            let actions = (0..).map_while(|place| wanted(session, &request, place));
            let actions: Vec<_> = actions.collect();
            self.check(Basis::Request, &actions).await?
        };
        if let Some((_, first)) = refusals.first() {
            let Request::Join(join) = &mut request else {
                session.fail(request.id().unwrap_or_default(), first.clone());
                return None;
            };
            for (place, refusal) in refusals {
                join.rooms[place].refused = Some(refusal);
            }
        }
        let program = server.program.as_ref().zip(self.connection.clone());
        let Some((Program::Requests(handler), connection)) = program else {
            return self.take_leased(request, leases);
        };
        let session = handler::Session(connection);
        match request {
            Request::Send(send) => {
                let bytes_max = server.config.limits.message_bytes_max;
                let answer = self.call(handler.on_message(&session, Incoming::of(&send)));
                match answer.await? {
                    Verdict::Pass => return self.take_request(Request::Send(send)),
                    Verdict::Rewrite { body, .. } if body.as_str().len() > bytes_max => {
                        self.session.fail(&send.id, ErrorCode::TooLarge);
                    }
                    Verdict::Rewrite { to, body } => {
                        let body = body.as_str();
                        let send = protocol::SendRequest { to, body, ..send };
                        server.router.send_rewritten(self.session, send);
                    }
                    Verdict::Refuse(refusal) => self.session.fail(&send.id, refusal),
                    Verdict::Taken => self.session.tell_receipt(&send.id, &Receipt::Sent),
                }
                None
            }
            Request::Join(mut join) => {
                for room in join.rooms.iter_mut().filter(|it| it.refused.is_none()) {
                    let answer = self.call(handler.on_join(&session, &room.room));
                    room.refused = answer.await?.err();
                    self.work.step(work::ROOM);
                    self.give_way().await;
                }
                self.begin_join(join, leases)
            }
            request => self.take_leased(request, leases),
        }
    }

    /// Carries out a request. The rooms or subscriptions that it begins get the leases for their places.
    fn take_leased(
        &mut self,
        request: Request<'_>,
        leases: Vec<(usize, Lease)>,
    ) -> Option<Joining> {
        let watched: Vec<_> = match request {
            Request::Join(join) => return self.begin_join(join, leases),
            Request::Presence { ref users, .. } => users.iter().map(StreamKey::from).collect(),
            Request::RoomPresence { ref room, .. } => vec![StreamKey::Room(room.clone())],
            _ => return self.take_request(request),
        };
        self.take_request(request);
        for (place, lease) in leases {
            let key = Leased::Presence(watched[place].clone());
            self.server.router.set_lease(self.session, &key, lease);
        }
        None
    }

    /// Answers a call with the result of the program's handler, or else of the backend.
    async fn answer_call(&mut self, Call { id, method, body }: Call<'_>) {
        let (server, session) = (self.server, self.session);
        let mut result = None;
        let program = server.program.as_ref().zip(self.connection.clone());
        if let Some((Program::Requests(handler), connection)) = program {
            let (caller, argument) = (handler::Session(connection), Body::checked(body));
            let answer = self.call(handler.on_call(&caller, &method, &argument));
            match answer.await {
                None => return,
                Some(answer) => result = answer,
            }
        }
        if let (None, Some(backend)) = (&result, &server.access_backend) {
            let question = {
                let claims = session.claims();
                let subject = Subject::new(session.user(), claims.as_deref());
                Question::call(&subject, &method, body)
            };
            let answer = backend.call(&question);
            result = self.wait_for_backend(Box::pin(answer)).await;
            if result.is_none() {
                return;
            }
        }
        let bytes_max = server.config.limits.message_bytes_max;
        let refusal = match result {
            None => Refusal::new(ErrorCode::Unsupported, "this server has no methods"),
            Some(Err(refusal)) => refusal,
            Some(Ok(body)) if body.as_str().len() > bytes_max => {
                let message = "the result is larger than a message may be";
                Refusal::new(ErrorCode::TooLarge, message)
            }
            Some(Ok(body)) => {
                let body = body.as_str();
                session.tell(&Reply::Result { id: &id, body });
                return;
            }
        };
        let (id, code, message) = (&id, refusal.code, &refusal.message);
        session.tell(&Reply::CallFailed { id, code, message });
    }

    /// Carries out a request. Returns the rooms that are still to be joined.
    fn take_request(&mut self, request: Request<'_>) -> Option<Joining> {
        let router = &self.server.router;
        match request {
            // Calls have been answered before.
            Request::Ack { position: None } | Request::Call(_) => {}
            Request::Ack { position: Some(at) } => match self.ack.replace(at) {
                // Acks may arrive out of order; the highest position counts.
                Some(before) if before.epoch == at.epoch => self.ack = Some(before.max(at)),
                Some(before) => router.ack(self.session, before),
                None => {}
            },
            Request::Send(send) => router.enqueue(self.session, &send, &mut self.batches),
            Request::Join(join) => return router.begin_join(self.session, join),
            Request::Leave { id, room } => router.leave_room(self.session, &id, &room),
            Request::Presence {
                id,
                users,
                subscribe,
            } => {
                let inboxes: Vec<_> = users.iter().map(StreamKey::from).collect();
                if self.watch(&id, &inboxes, subscribe) {
                    router.presence(self.session, &id, users);
                }
            }
            Request::RoomPresence {
                id,
                room,
                after,
                subscribe,
            } => {
                if self.watch(&id, &[StreamKey::Room(room.clone())], subscribe) {
                    router.room_presence(self.session, &id, room, after);
                }
            }
            Request::History { id, room, page } => router.history(self.session, &id, room, page),
            Request::Auth { id, token } => self.renew(&id, &token),
            Request::Ping { id } => {
                self.session.tell(&Reply::Pong { id: id.as_deref() });
            }
        }
        None
    }

    /// Joins the rooms of a list, and yields after each turn's worth of work.
    async fn join(&mut self, mut joining: Joining) {
        while self.server.router.join_next(&mut joining) {
            self.work.step(work::ROOM);
            self.give_way().await;
        }
    }

    /// Subscribes to changes of presence, or unsubscribes, if the request says so. Returns false if that was refused.
    fn watch(&self, id: &str, keys: &[StreamKey], subscribe: Option<bool>) -> bool {
        let watch = |wanted| self.server.router.watch(self.session, keys, wanted);
        let watched = subscribe.map_or(Ok(()), watch);
        watched
            .map_err(|refusal| self.session.fail(id, refusal))
            .is_ok()
    }

    /// Replaces the session's token. If the new token is invalid, the session keeps the old one.
    fn renew(&mut self, id: &str, token: &Hidden) {
        if let Err(refusal) = self.replace_token(token) {
            self.server.router.counters().unauthorized.add();
            return self.session.fail(id, refusal);
        }
        self.token_at = Some(Instant::now());
        self.server.router.check_token(self.session);
        self.session.tell(&Reply::Renewed { id });
    }

    fn replace_token(&self, token: &Hidden) -> Result<(), Refusal> {
        let Some(tokens) = &self.server.tokens else {
            let message = "this node takes no tokens: it runs with --insecure-users";
            return Err(Refusal::new(ErrorCode::Unsupported, message));
        };
        let (wanted, now) = (&self.server.config.users, self.server.router.unix_ms());
        let verified = tokens.load().verify(token.reveal(), wanted, now);
        let principal = verified.map_err(|error| not_allowed(&error))?;
        let refusal = || Refusal::new(ErrorCode::NotAllowed, "the token is another user's");
        self.session.renew(principal).ok_or_else(refusal)
    }

    /// Checks the session's rooms and subscriptions again, and withdraws those that are no longer allowed.
    async fn recheck(&mut self, change: Change) {
        for leased in self.session.leased() {
            let cost = self.server.router.review(self.session, &leased, change);
            self.work.add(cost.max(work::FRAME));
            self.give_way().await;
        }
    }

    /// Checks the session again if the node no longer has the `rules` of a request. The node's check of all sessions
    /// may have come before the request was carried out.
    async fn recheck_if_changed(&mut self, rules: &Arc<Access>) {
        if !Arc::ptr_eq(rules, &self.server.router.config.access.load()) {
            self.recheck(Change::Rules).await;
        }
    }

    /// Tells the handler that the session has ended, with the error if there was one.
    async fn tell_close(&mut self) {
        let by_program = (self.connection.as_ref()).is_some_and(Connection::was_closed_by_program);
        let code = self.session.outbox().close_code().filter(|_| !by_program);
        if let Some(error) = code.and_then(SessionError::of) {
            self.tell(Moment::Error(error)).await;
        }
        self.tell(Moment::Close).await;
    }

    async fn tell(&mut self, moment: Moment) {
        let program = self.server.program.as_ref().zip(self.connection.clone());
        if let Some((program, connection)) = program {
            self.call(Box::pin(program.tell(connection, moment))).await;
        }
    }

    /// Waits for a call of the handler. Returns `None` if the call panicked, which closes the session.
    async fn call<T>(&mut self, call: impl Future<Output = T> + Unpin) -> Option<T> {
        let answer = self.wait_for(AssertUnwindSafe(call).catch_unwind()).await;
        if answer.is_err() {
            let user = Shown::new(self.session.user().as_str());
            tracing::error!(node = %self.server.router.me(), %user,
                "a handler panicked; its session is closed");
            self.server.router.counters().handler_panics.add();
            let reason = "the program that serves this session failed";
            self.session.outbox().finish(CloseCode::Internal, reason);
        }
        answer.ok()
    }

    /// Like [`Self::wait_for`], but returns `None` as soon as the token has expired or a backend has closed the session.
    async fn wait_for_backend<T>(
        &mut self,
        mut answer: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        let outbox = self.session.outbox();
        let ends = [CloseCode::Unauthorized, CloseCode::Disconnected].map(CloseCode::number);
        let answer = poll_fn(|cx| {
            let (is_closing, ..) = outbox.poll_state(cx);
            if is_closing && outbox.close_code().is_some_and(|code| ends.contains(&code)) {
                return Poll::Ready(None);
            }
            answer.poll_unpin(cx).map(Some)
        });
        self.wait_for(answer).await
    }

    /// Waits for an answer while queued frames are written.
    async fn wait_for<T>(&mut self, mut answer: impl Future<Output = T> + Unpin) -> T {
        let mut over = false;
        let answer = poll_fn(|cx| {
            // A result of the write can be ignored: the next write returns it again.
            over = over || self.poll_write(cx).is_ready();
            answer.poll_unpin(cx)
        })
        .await;
        // While nothing is read, silence does not mean that the client is gone.
        self.alive();
        // The timer is not polled while there is input, so a client that always sends more would get no ping and no warning.
        if self.deadline() <= Instant::now() && !self.session.outbox().is_closing() {
            let _ = self.on_deadline();
        }
        answer
    }
}

impl<S> Drop for ConnectionDriver<'_, S> {
    fn drop(&mut self) {
        self.server.router.close(self.session);
    }
}

fn too_many() -> Refusal {
    Refusal::new(ErrorCode::RateLimited, TOO_MANY)
}

fn not_allowed(error: &TokenError) -> Refusal {
    Refusal::new(ErrorCode::NotAllowed, error.to_string())
}

fn is_unanswered((_, refusal): &(usize, Refusal)) -> bool {
    refusal.code == ErrorCode::Unreachable
}

// ---- sockets of clients, also before a session ---------------------------------------------------

/// Most bytes that one read returns.
const READ_BYTES: usize = 64 * 1024;
/// Time for inflating a message, if it has many blocks. A normal one of 64 KB takes 0.3 ms.
const INFLATE_TIMEOUT: Duration = Duration::from_millis(3);
/// Time for the client to read the last bytes and to end the connection.
const END_TIMEOUT: Duration = Duration::from_secs(2);

thread_local! {
    /// The read buffer of all connections of a thread.
    static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into());
}

/// A client's transport: TCP, or TLS over TCP.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for S {}

/// Reads available bytes and passes them to `take`, which must copy what it needs, because the next connection uses
/// the same buffer. The end of the connection is an error.
pub(super) fn poll_read<T>(
    socket: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
    take: impl FnOnce(&mut [u8]) -> T,
) -> Poll<io::Result<T>> {
    BUFFER.with_borrow_mut(|buffer| poll_fill(socket, cx, buffer).map_ok(take))
}

/// Reads available bytes into a buffer, and returns them. The end of the connection is an error.
fn poll_fill<'b>(
    socket: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
    buffer: &'b mut [u8],
) -> Poll<io::Result<&'b mut [u8]>> {
    let mut filled = ReadBuf::new(buffer);
    ready!(Pin::new(socket).poll_read(cx, &mut filled))?;
    let count = filled.filled().len();
    Poll::Ready(match count {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(&mut buffer[..count]),
    })
}

/// Waits for frames, and decodes them.
pub(super) async fn read(
    socket: &mut (impl AsyncRead + Unpin),
    decoder: &mut Decoder,
    limits: &FrameLimits,
) -> io::Result<Events> {
    poll_fn(|cx| poll_read(socket, cx, |read| decoder.decode(limits, read))).await
}

/// Sends the last frames, and waits for the client's Close frame before it ends the connection. Some proxies drop what is
/// under way to the client as soon as this side ends the connection.
pub(super) async fn say_goodbye(
    socket: &mut impl Stream,
    last: &[u8],
    decoder: &mut Decoder,
    limits: &FrameLimits,
) {
    let goodbye = async {
        socket.write_all(last).await?;
        socket.flush().await?;
        loop {
            let events = read(socket, decoder, limits).await?;
            if let Some(Ok(Event::Close(_)) | Err(_)) = events.last() {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
    };
    let _: Result<io::Result<()>, _> = timeout(END_TIMEOUT, goodbye).await;
    end(socket, b"").await;
}

/// Sends the last bytes, and waits until the client has ended the connection. Closing a socket with unread input resets the
/// connection, and the client might never see the last bytes. So the input is read and discarded.
pub(super) async fn end(socket: &mut impl Stream, last: &[u8]) {
    let goodbye = async {
        socket.write_all(last).await?;
        socket.shutdown().await?;
        loop {
            poll_fn(|cx| poll_read(socket, cx, |_| ())).await?;
            // Other tasks get their turn, however much the client sends.
            tokio::task::yield_now().await;
        }
    };
    // After the timeout the socket is closed anyway.
    let _: Result<io::Result<()>, _> = timeout(END_TIMEOUT, goodbye).await;
}

/// Inflates a message, for a few milliseconds at most.
fn inflate(message: &Deflated, limits: &FrameLimits) -> Result<Event, Violation> {
    let start = Instant::now();
    let is_late = || start.elapsed() > INFLATE_TIMEOUT;
    message.inflate(limits.message_bytes_max, is_late)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::poll;
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn the_connection_stays_open_until_the_client_has_answered_the_close() {
        let (mut socket, mut client) = duplex(1024);
        let limits = FrameLimits {
            message_bytes_max: 1024,
            fragments_max: 1,
        };
        let (mut decoder, start) = (Decoder::of_client(false), Instant::now());
        let mut goodbye = pin!(say_goodbye(&mut socket, b"last", &mut decoder, &limits));
        assert!(poll!(&mut goodbye).is_pending());
        let mut last = [0; 4];
        client.read_exact(&mut last).await.unwrap();
        assert_eq!(&last, b"last");
        client.write_all(b"\x88\x80\0\0\0\0").await.unwrap();
        drop(client);
        goodbye.await;
        assert!(start.elapsed() < END_TIMEOUT);
    }
}
