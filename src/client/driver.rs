//! The tasks behind a client: one for the time, and one for each connection.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::header::HeaderMap;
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
use crate::error::CloseCode;
use crate::util::lock::locked_ignoring_poison;

/// Close codes of RFC 6455, 7.4.1. The second one stands for a Close without a code, and is never sent.
const NORMAL_CLOSURE: u16 = 1000;
const NO_STATUS: u16 = 1005;
/// Maximum time to write the last texts, and again from sending Close to the end of the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state machine of a client, which its handles and its tasks share.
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
    credentials: HeaderMap,
    message_bytes_max: usize,
    /// All tasks, to wait for them.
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
            news: Notify::new(),
            earlier: Notify::new(),
            permits: Arc::new(Semaphore::new(permits)),
            credentials,
            message_bytes_max: options.message_bytes_max,
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            machine: Mutex::new(Machine::new(now(), nodes, options, rand::random())),
        });
        shared.spawn(Arc::clone(&shared).keep_time());
        Ok(shared)
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Each poll of a token takes its lock, so each task gets a token of its own.
        let stop = self.stop.child_token();
        // Boxed, because the future around a large one would hold and copy it several times.
        self.tasks
            .spawn(stop.run_until_cancelled_owned(Box::pin(task)));
    }

    /// Changes the machine, and wakes all who may have waited for that.
    pub fn with<T>(self: &Arc<Self>, change: impl FnOnce(&mut Machine) -> T) -> T {
        let machine = &mut *locked_ignoring_poison(&self.machine);
        let (news, deadline) = (machine.news(), machine.next_deadline());
        let changed = change(machine);
        if let Some(attempt) = machine.attempt.take() {
            self.spawn(Arc::clone(self).connect(attempt));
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
        let credentials = attempt.given.then_some(&self.credentials);
        let handshake = tokio::select! {
            // In a box, because the connection outlives it by far.
            handshake = Box::pin(http::upgrade(node, &attempt.path, credentials)) => handshake,
            // The machine writes nothing before the welcome, so the queue has ended.
            _ = texts.recv() => return,
        };
        let (socket, received) = match handshake {
            Ok(Ok(open)) => open,
            Ok(Err(url)) => return tell(Input::redirect(url)),
            Err(error) => {
                tracing::debug!(%error, "a client could not connect");
                return tell(Input::Ended(error));
            }
        };
        let (mut incoming, mut outgoing) = split(socket);
        let halves = (&mut incoming, &mut outgoing);
        if let Some(close_by) = self.converse(&mut attempt, received, halves).await {
            // The node closes the connection when it has our Close. After the timeout the socket is closed anyway.
            let _ = timeout_at(close_by, async {
                copy(&mut incoming, &mut sink()).await?;
                outgoing.shutdown().await
            })
            .await;
        }
    }

    /// Reads and writes frames, beginning with the bytes that were `received` with the handshake. If it ends with our
    /// Close, returns the time until which the node may take to close the connection.
    async fn converse(
        self: &Arc<Self>,
        attempt: &mut Attempt,
        received: Bytes,
        (incoming, outgoing): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    ) -> Option<time::Instant> {
        let (id, node, texts) = (attempt.id, &attempt.node, &mut attempt.texts);
        let tell = |input| self.with(|machine| machine.handle(now(), id, input));
        // A large message may take long, so any bytes show that the node lives.
        let heard = InspectReader::new(received.as_ref().chain(incoming), |bytes: &[u8]| {
            if !bytes.is_empty() {
                tell(Input::Heard);
            }
        });
        let (reader, writer) = websocket::halves(heard, outgoing, self.message_bytes_max);
        let (pings, pinged) = watch::channel(Bytes::new());
        // Pinned, so that it can finish its frame when the reader has ended.
        let mut writing = pin!(writer.run(texts, pinged));
        let overdue = async {
            let _ = (&mut attempt.dropped).await;
            time::sleep(CLOSE_TIMEOUT).await;
        };
        let (writer, code) = tokio::select! {
            (error, code) = self.read(id, node, reader, pings) => {
                tell(Input::Ended(error));
                (None, code)
            }
            written = &mut writing => match written {
                Ok(writer) => (Some(writer), Some(NORMAL_CLOSURE)),
                Err(error) => { tell(Input::Ended(Error::broken(node, error))); return None; }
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

    /// Reads and handles messages until the connection has ended. Returns the reason, and the code of our Close.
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
            // The message waits here, and the rest at the node, while the program has not taken enough events.
            let handle = |machine: &mut Machine| {
                let input = input.take_if(|_| machine.may_read(id))?;
                machine.handle(now(), id, input);
                Some(())
            };
            self.until(handle).await;
        }
    }
}
