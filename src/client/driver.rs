//! The I/O side of the client.
//!
//! The [`Machine`] makes all decisions but performs no I/O. This module drives it with Tokio tasks:
//! one that runs its timers, and one per connection.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::header::HeaderMap;
use ringpost_base::util::lock::locked_ignoring_poison;
use ringpost_common::error::CloseCode;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, sink, split};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{self, timeout_at};
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::address::Target;
use super::error::Error;
use super::handshake::{self, Handshake};
use super::machine::{Attempt, ConnectionId, Input, Machine};
use super::options::Options;
use super::websocket::{self, Reader, Received};

/// Close codes from RFC 6455, section 7.4.1. `NO_STATUS` stands for a Close frame without a code,
/// and is never sent on the wire.
const NORMAL_CLOSURE: u16 = 1000;
const NO_STATUS: u16 = 1005;
/// The time allowed for each phase of closing: flushing the remaining messages, and then the close
/// handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The client sends an unsolicited pong after receiving this many bytes, at most once per
/// `KEEP_ALIVE_INTERVAL`. By default, a node waits 10 seconds for a response to its ping.
const KEEP_ALIVE_BYTES: usize = 16 * 1024;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// State shared between a client's handles and its tasks.
#[derive(Debug)]
pub(super) struct Shared {
    machine: Mutex<Machine>,
    /// Notified when [`Machine::wake_state`] changes. Wakes the application and any connection that
    /// has paused reading.
    state_changed: Notify,
    /// Notified when the machine's next deadline moves earlier. Wakes the timer task.
    deadline_moved: Notify,
    /// Limits the number of outstanding requests.
    pub permits: Arc<Semaphore>,
    /// Sent only to the configured nodes, never to a redirect target.
    credentials: HeaderMap,
    /// The maximum size of an incoming message.
    message_bytes_max: usize,
    /// Tracks the client's tasks so that [`Client::close`](super::Client::close) can wait for them.
    pub tasks: TaskTracker,
    /// Cancelled when the last handle is dropped, which stops all tasks.
    pub stop: CancellationToken,
}

/// Returns the current time from Tokio's clock, which tests can pause.
pub(super) fn now() -> Instant {
    time::Instant::now().into_std()
}

impl Shared {
    /// Creates the machine and spawns its timer task. Fails if the credentials are not valid in an
    /// HTTP header.
    pub fn start(nodes: Vec<Target>, options: Options) -> Result<Arc<Self>, Error> {
        let credentials = options.credentials()?;
        let permits = options.outstanding_max.clamp(1, Semaphore::MAX_PERMITS);
        let shared = Arc::new(Self {
            state_changed: Notify::new(),
            deadline_moved: Notify::new(),
            permits: Arc::new(Semaphore::new(permits)),
            credentials,
            message_bytes_max: options.message_bytes_max,
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            machine: Mutex::new(Machine::new(now(), nodes, options, rand::random())),
        });
        shared.spawn(Arc::clone(&shared).run_timers());
        Ok(shared)
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Polling a token takes its lock, so use a child token per task to avoid contention.
        let stop = self.stop.child_token();
        // Box the task. Otherwise the wrapper would store the large future inline, and copy it
        // several times.
        self.tasks
            .spawn(stop.run_until_cancelled_owned(Box::pin(task)));
    }

    /// Runs `change` on the locked machine, then starts any connection attempt that it requested
    /// and wakes the affected tasks.
    pub fn with<T>(self: &Arc<Self>, change: impl FnOnce(&mut Machine) -> T) -> T {
        let machine = &mut *locked_ignoring_poison(&self.machine);
        let wake_state = machine.wake_state();
        let deadline = machine.next_deadline();
        let result = change(machine);
        if let Some(attempt) = machine.attempt.take() {
            self.spawn(Arc::clone(self).connect(attempt));
        }
        if machine.wake_state() != wake_state {
            self.state_changed.notify_waiters();
        }
        // A stopped machine has no deadline. `None` sorts before `Some`, so this also wakes the
        // timer task and lets it exit.
        if machine.next_deadline() < deadline {
            self.deadline_moved.notify_one();
        }
        result
    }

    /// Waits until `check` returns `Some`, calling it again whenever the machine's wake state
    /// changes.
    pub async fn until<T>(self: &Arc<Self>, mut check: impl FnMut(&mut Machine) -> Option<T>) -> T {
        loop {
            // Create the future before checking, so that a notification between the check and the
            // wait is not lost.
            let state_changed = self.state_changed.notified();
            if let Some(value) = self.with(&mut check) {
                return value;
            }
            state_changed.await;
        }
    }

    /// Runs the machine's timers until the client stops.
    async fn run_timers(self: Arc<Self>) {
        while let Some(deadline) = self.with(|machine| machine.tick(now())) {
            // Tick again whether the deadline expires or moves.
            let _ = timeout_at(deadline.into(), self.deadline_moved.notified()).await;
        }
    }

    /// Opens a connection and runs it until the node or the machine closes it.
    async fn connect(self: Arc<Self>, mut attempt: Attempt) {
        let id = attempt.id;
        let node = &attempt.node;
        let texts = &mut attempt.texts;
        let report = |input| self.with(|machine| machine.handle(now(), id, input));
        let credentials = attempt.is_configured.then_some(&self.credentials);
        let handshake = tokio::select! {
            // Boxed so that the handshake state does not enlarge the task for the lifetime of the
            // connection.
            handshake = Box::pin(handshake::upgrade(node, &attempt.path, credentials)) => handshake,
            // The machine sends nothing before the welcome, so this completes only if it abandons
            // the attempt.
            _ = texts.recv() => return,
        };
        let (socket, buffered) = match handshake {
            Ok(Handshake::Upgraded { socket, buffered }) => (socket, buffered),
            Ok(Handshake::Redirected { url }) => return report(Input::redirect(url)),
            Err(error) => {
                tracing::debug!(%error, "connection attempt failed");
                return report(Input::Ended(error));
            }
        };
        let (mut incoming, mut outgoing) = split(socket);
        let close_by = self
            .exchange_frames(&mut attempt, buffered, &mut incoming, &mut outgoing)
            .await;
        if let Some(close_by) = close_by {
            // The node closes the connection once it reads our Close frame. If it does not do so in
            // time, drop the socket.
            let _ = timeout_at(close_by, async {
                copy(&mut incoming, &mut sink()).await?;
                outgoing.shutdown().await
            })
            .await;
        }
    }

    /// Reads and writes frames until the connection ends. `buffered` contains any bytes that were
    /// read along with the handshake response.
    ///
    /// If a Close frame was sent, returns the deadline for the node to close the connection.
    async fn exchange_frames(
        self: &Arc<Self>,
        attempt: &mut Attempt,
        buffered: Bytes,
        incoming: impl AsyncRead + Unpin,
        outgoing: impl AsyncWrite + Unpin,
    ) -> Option<time::Instant> {
        let id = attempt.id;
        let node = &attempt.node;
        let texts = &mut attempt.texts;
        let report = |input| self.with(|machine| machine.handle(now(), id, input));
        let (ping_tx, ping_rx) = watch::channel(Bytes::new());
        let keep_alive = ping_tx.clone();
        let mut bytes_since_pong = 0;
        let mut last_pong_at = now();
        // A large message can take a long time to arrive, so treat any bytes as proof that the
        // connection is alive.
        let monitored =
            InspectReader::new(buffered.as_ref().chain(incoming), move |bytes: &[u8]| {
                if !bytes.is_empty() {
                    report(Input::Activity);
                }
                // On a slow link, the node's ping is stuck behind the backlog. Send an unsolicited
                // pong instead of waiting for it (RFC 6455, section 5.5.3).
                bytes_since_pong += bytes.len();
                if bytes_since_pong >= KEEP_ALIVE_BYTES
                    && now() >= last_pong_at + KEEP_ALIVE_INTERVAL
                {
                    bytes_since_pong = 0;
                    last_pong_at = now();
                    keep_alive.send_modify(|_| {});
                }
            });
        let (reader, writer) =
            websocket::reader_and_writer(monitored, outgoing, self.message_bytes_max);
        // Pinned outside the `select!` so that the writer can finish its current frame after the
        // reader stops.
        let mut writing = pin!(writer.run(texts, ping_rx));
        // The writer can block forever on a node that has stopped reading. Abandon it
        // `CLOSE_TIMEOUT` after the machine drops the connection.
        let write_timeout = async {
            let _ = (&mut attempt.dropped).await;
            time::sleep(CLOSE_TIMEOUT).await;
        };
        let (writer, code) = tokio::select! {
            (error, code) = self.read(id, node, reader, ping_tx) => {
                report(Input::Ended(error));
                (None, code)
            }
            written = &mut writing => match written {
                Ok(writer) => (Some(writer), Some(NORMAL_CLOSURE)),
                Err(error) => {
                    report(Input::Ended(Error::broken(node, error)));
                    return None;
                }
            },
            () = write_timeout => return None,
        };
        let send_close = async {
            let writer = match writer {
                Some(writer) => writer,
                None => writing.await?,
            };
            writer.close(code).await
        };
        let close_by = time::Instant::now() + CLOSE_TIMEOUT;
        let closed = timeout_at(close_by, send_close).await;
        matches!(closed, Ok(Ok(()))).then_some(close_by)
    }

    /// Feeds incoming messages to the machine until the connection ends. Returns the cause, and the
    /// code to send in our Close frame.
    async fn read(
        self: &Arc<Self>,
        id: ConnectionId,
        node: &Target,
        mut reader: Reader<impl AsyncRead + Unpin>,
        ping_tx: watch::Sender<Bytes>,
    ) -> (Error, Option<u16>) {
        loop {
            let received = match reader.next().await {
                Ok(received) => received,
                Err(error) => {
                    let code = error.close_code().map(CloseCode::number);
                    return (Error::broken(node, error), code);
                }
            };
            let mut input = match received {
                Received::Text(text) => Some(Input::text(text)),
                Received::Ping(payload) => {
                    ping_tx.send_replace(payload);
                    continue;
                }
                Received::Close { code: sent, reason } => {
                    self.until(|machine| machine.may_read(id).then_some(()))
                        .await;
                    let node = node.clone();
                    let code = sent.unwrap_or(NO_STATUS);
                    return (Error::Closed { node, code, reason }, sent);
                }
            };
            // Apply backpressure: while the event queue is full, hold this message and leave the
            // rest unread.
            let handle = |machine: &mut Machine| {
                let input = input.take_if(|_| machine.may_read(id))?;
                machine.handle(now(), id, input);
                Some(())
            };
            self.until(handle).await;
        }
    }
}
