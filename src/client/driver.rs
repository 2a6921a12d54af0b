//! The tasks that drive a client's state machine: one for its timers, and one for each connection.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::header::HeaderMap;
use ringpost_base::error::CloseCode;
use ringpost_base::util::lock::locked_ignoring_poison;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, sink, split};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{self, timeout_at};
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::address::Target;
use super::error::Error;
use super::http;
use super::machine::{Attempt, ConnectionId, Input, Machine};
use super::options::Options;
use super::websocket::{self, Reader, Received};

/// Close codes of RFC 6455, 7.4.1. `NO_STATUS` reports a Close frame that had no code; it is never sent.
const NORMAL_CLOSURE: u16 = 1000;
const NO_STATUS: u16 = 1005;
/// Maximum time to write the last texts, and again from sending Close to the end of the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The client sends an unsolicited pong once it has received this many bytes, and at most once in
/// this interval. A node waits 10 s for a sign of life by default.
const KEEP_ALIVE_BYTES: usize = 16 * 1024;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// The state machine of a client, which its handles and its tasks share.
#[derive(Debug)]
pub(super) struct Shared {
    machine: Mutex<Machine>,
    /// Notified when [`Machine::wake_state`] changes. Wakes the program, and any connection whose reading is paused.
    woken: Notify,
    /// Notified when the machine's next deadline has moved earlier. Wakes the timer task.
    deadline_moved: Notify,
    /// Has one permit for each request that may be outstanding.
    pub permits: Arc<Semaphore>,
    /// Sent only to the nodes that the program named, never to the target of a redirect.
    credentials: HeaderMap,
    /// Maximum size of a received message.
    message_bytes_max: usize,
    /// All tasks of the client. [`Client::close`](super::Client::close) waits for them.
    pub tasks: TaskTracker,
    /// Ends all tasks. It is cancelled when the program has dropped the client.
    pub stop: CancellationToken,
}

/// Reads Tokio's clock, which tests can pause.
pub(super) fn now() -> Instant {
    time::Instant::now().into_std()
}

impl Shared {
    /// Creates the machine and starts its tasks. Fails if the credentials cannot be sent in a header.
    pub fn start(nodes: Vec<Target>, options: Options) -> Result<Arc<Self>, Error> {
        let credentials = options.credentials()?;
        let permits = options.outstanding_max.clamp(1, Semaphore::MAX_PERMITS);
        let shared = Arc::new(Self {
            woken: Notify::new(),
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
        // Each poll of a token takes its lock, so each task gets a token of its own.
        let stop = self.stop.child_token();
        // Boxed: otherwise the wrapping future would contain the large inner future, and copy it several times.
        self.tasks
            .spawn(stop.run_until_cancelled_owned(Box::pin(task)));
    }

    /// Runs `change` on the machine. Then starts the connection that the machine asks
    /// for, and wakes the tasks that the change concerns.
    pub fn with<T>(self: &Arc<Self>, change: impl FnOnce(&mut Machine) -> T) -> T {
        let machine = &mut *locked_ignoring_poison(&self.machine);
        let (wake_state, deadline) = (machine.wake_state(), machine.next_deadline());
        let changed = change(machine);
        if let Some(attempt) = machine.attempt.take() {
            self.spawn(Arc::clone(self).connect(attempt));
        }
        if machine.wake_state() != wake_state {
            self.woken.notify_waiters();
        }
        // A machine that has ended has no deadline. `None` sorts first, so the timer task then wakes and ends, too.
        if machine.next_deadline() < deadline {
            self.deadline_moved.notify_one();
        }
        changed
    }

    /// Waits until `check` returns a value. Calls it again after each change of the machine.
    pub async fn until<T>(self: &Arc<Self>, mut check: impl FnMut(&mut Machine) -> Option<T>) -> T {
        loop {
            // Created before the check, so that a change between the check and the wait is not missed.
            let woken = self.woken.notified();
            if let Some(found) = self.with(&mut check) {
                return found;
            }
            woken.await;
        }
    }

    /// Runs the machine's timers until the client has ended.
    async fn run_timers(self: Arc<Self>) {
        while let Some(deadline) = self.with(|machine| machine.tick(now())) {
            // Both ends of this wait, the deadline and the notification, lead to the next tick.
            let _ = timeout_at(deadline.into(), self.deadline_moved.notified()).await;
        }
    }

    /// Makes a connection, and reads and writes until the node or the machine closes it.
    async fn connect(self: Arc<Self>, mut attempt: Attempt) {
        let (id, node, texts) = (attempt.id, &attempt.node, &mut attempt.texts);
        let report = |input| self.with(|machine| machine.handle(now(), id, input));
        let credentials = attempt.given.then_some(&self.credentials);
        let handshake = tokio::select! {
            // Boxed, so that the handshake's state does not enlarge the task for the whole life of the connection.
            handshake = Box::pin(http::upgrade(node, &attempt.path, credentials)) => handshake,
            // The machine writes nothing before the welcome. So this returns only if it has dropped the attempt.
            _ = texts.recv() => return,
        };
        let (socket, received) = match handshake {
            Ok(Ok(open)) => open,
            Ok(Err(url)) => return report(Input::redirect(url)),
            Err(error) => {
                tracing::debug!(%error, "a client could not connect");
                return report(Input::Ended(error));
            }
        };
        let (mut incoming, mut outgoing) = split(socket);
        let halves = (&mut incoming, &mut outgoing);
        if let Some(close_by) = self.exchange_frames(&mut attempt, received, halves).await {
            // The node closes the connection when it has read our Close frame. After the timeout we close the socket ourselves.
            let _ = timeout_at(close_by, async {
                copy(&mut incoming, &mut sink()).await?;
                outgoing.shutdown().await
            })
            .await;
        }
    }

    /// Reads and writes frames, beginning with the bytes that were `received` with the handshake. If
    /// we have sent a Close frame, returns the deadline by which the node should close the connection.
    async fn exchange_frames(
        self: &Arc<Self>,
        attempt: &mut Attempt,
        received: Bytes,
        (incoming, outgoing): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    ) -> Option<time::Instant> {
        let (id, node, texts) = (attempt.id, &attempt.node, &mut attempt.texts);
        let report = |input| self.with(|machine| machine.handle(now(), id, input));
        let (pings, pinged) = watch::channel(Bytes::new());
        let (keep_alive, mut unanswered_bytes, mut answered_at) = (pings.clone(), 0, now());
        // A large message may take long to arrive, so any bytes count as a sign of life.
        let heard = InspectReader::new(received.as_ref().chain(incoming), move |bytes: &[u8]| {
            if !bytes.is_empty() {
                report(Input::Heard);
            }
            // On a slow link the node's ping waits behind a backlog, so answer it in advance
            // (RFC 6455, 5.5.3).
            unanswered_bytes += bytes.len();
            if unanswered_bytes >= KEEP_ALIVE_BYTES && now() >= answered_at + KEEP_ALIVE_INTERVAL {
                (unanswered_bytes, answered_at) = (0, now());
                keep_alive.send_modify(|_| {});
            }
        });
        let (reader, writer) =
            websocket::reader_and_writer(heard, outgoing, self.message_bytes_max);
        // Pinned, so that it can finish its frame when the reader has ended.
        let mut writing = pin!(writer.run(texts, pinged));
        // The writer may be blocked on a node that reads nothing. Give up on it a while
        // after the machine has dropped the connection.
        let overdue = async {
            let _ = (&mut attempt.dropped).await;
            time::sleep(CLOSE_TIMEOUT).await;
        };
        let (writer, code) = tokio::select! {
            (error, code) = self.read(id, node, reader, pings) => {
                report(Input::Ended(error));
                (None, code)
            }
            written = &mut writing => match written {
                Ok(writer) => (Some(writer), Some(NORMAL_CLOSURE)),
                Err(error) => { report(Input::Ended(Error::broken(node, error))); return None; }
            },
            () = overdue => return None,
        };
        let goodbye = async {
            let writer = match writer {
                Some(writer) => writer,
                None => writing.await?,
            };
            writer.close(code).await
        };
        let close_by = time::Instant::now() + CLOSE_TIMEOUT;
        let closed = timeout_at(close_by, goodbye).await;
        matches!(closed, Ok(Ok(()))).then_some(close_by)
    }

    /// Reads and handles messages until the connection ends. Returns why it ended, and the code for our Close frame.
    async fn read(
        self: &Arc<Self>,
        id: ConnectionId,
        node: &Target,
        mut reader: Reader<impl AsyncRead + Unpin>,
        pings: watch::Sender<Bytes>,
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
                    pings.send_replace(payload);
                    continue;
                }
                Received::Close { code: sent, reason } => {
                    self.until(|machine| machine.may_read(id).then_some(()))
                        .await;
                    let (node, code) = (node.clone(), sent.unwrap_or(NO_STATUS));
                    return (Error::Closed { node, code, reason }, sent);
                }
            };
            // Backpressure: while the program's queue of events is full, this message waits here and later ones wait at the node.
            let handle = |machine: &mut Machine| {
                let input = input.take_if(|_| machine.may_read(id))?;
                machine.handle(now(), id, input);
                Some(())
            };
            self.until(handle).await;
        }
    }
}
