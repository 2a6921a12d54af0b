//! Carries a bidirectional gRPC call on an HTTP/2 connection of its own.
//!
//! A single task drives the connection and both streams. With tonic each end of a call has three tasks, and a message is
//! passed from one to the next, which takes about 7 % of a node's processor time at low load. The bytes are the same; see
//! <https://grpc.github.io/grpc/core/md_doc__p_r_o_t_o_c_o_l-_h_t_t_p2.html>.

use std::future::poll_fn;
use std::io::Cursor;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};

use futures_util::future::FutureExt as _;
use h2::{Ping, PingPong, RecvStream, SendStream};
use hyper::header::{CONTENT_TYPE, HeaderValue, TE};
use hyper::{Method, Request, Response, Uri};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::{CONNECTION_WINDOW, FRAME_BYTES_MAX, HEADERS_BYTES_MAX, STREAM_WINDOW};
use super::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, MESSAGE_BYTES_MAX};
use crate::supervisor::propagate_panic;
use crate::wire::{Batch, Fields};

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
/// Each message follows a byte that is 0 without compression, and its length in four bytes.
const PREFIX_BYTES: usize = 5;
/// Minimum capacity of the buffer for a message that is sent.
const USUAL_BYTES: usize = 512;
/// A batch that had to leave items in the queue has at least so many bytes.
const FULL_BYTES_MIN: usize = 1024;

type Data = Cursor<Vec<u8>>;
/// Reads and writes the frames of a connection. Ready when the connection has ended.
type Connection = Box<dyn FnMut(&mut Context<'_>) -> Poll<Result<(), h2::Error>> + Send>;

/// The caller's or the called node's end of an open call. The connection closes on drop.
pub(super) struct Duplex {
    connection: Connection,
    pings: Option<PingPong>,
    sending: SendStream<Data>,
    receiving: RecvStream,
    /// The beginning of a received message.
    incomplete: Vec<u8>,
    /// Size of the last message that was sent. The next one is probably similar.
    sent_bytes: usize,
}

impl Duplex {
    /// Makes a call. Returns the metadata of the answer, too.
    pub async fn call(
        socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        method: Uri,
        metadata: MetadataMap,
    ) -> Result<(Self, MetadataMap), Status> {
        let handshake = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_header_list_size(HEADERS_BYTES_MAX)
            .enable_push(false)
            .handshake(socket);
        let (mut client, mut connection) = handshake.await?;
        let (mut head, ()) = Request::new(()).into_parts();
        (head.method, head.uri, head.headers) = (Method::POST, method, metadata.into_headers());
        (head.headers).extend([
            (CONTENT_TYPE, GRPC),
            (TE, HeaderValue::from_static("trailers")),
        ]);
        let (mut response, sending) = client.send_request(Request::from_parts(head, ()), false)?;
        let response = poll_fn(|cx| {
            // The end of the connection also ends the response, with the reason.
            let _ = connection.poll_unpin(cx);
            response.poll_unpin(cx)
        });
        let (head, receiving) = response.await?.into_parts();
        if let Some(refusal) = Status::from_header_map(&head.headers) {
            return Err(refusal);
        } else if !head.status.is_success() {
            return Err(Status::unknown(format!("HTTP status {}", head.status)));
        }
        let pings = connection.ping_pong();
        let connection = Box::new(move |cx: &mut Context<'_>| connection.poll_unpin(cx));
        let duplex = Self::new(connection, pings, sending, receiving);
        Ok((duplex, MetadataMap::from_headers(head.headers)))
    }

    /// Answers the first call on a connection. `admit` gets the path of the method and the caller's metadata. It returns
    /// the metadata of the answer and a value of its own, or a refusal, which the caller gets, too.
    pub async fn answer<T>(
        socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        admit: impl FnOnce(&str, MetadataMap) -> Result<(MetadataMap, T), Status>,
    ) -> Result<(Self, T), Status> {
        let handshake = h2::server::Builder::new()
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_header_list_size(HEADERS_BYTES_MAX)
            .max_concurrent_streams(1)
            .handshake(socket);
        let mut connection = handshake.await?;
        let (request, mut response) = connection.accept().await.ok_or_else(closed)??;
        let (head, receiving) = request.into_parts();
        let admitted = admit(head.uri.path(), MetadataMap::from_headers(head.headers));
        let (metadata, value) = match admitted {
            Ok(admitted) => admitted,
            Err(refusal) => {
                response.send_response(refusal.clone().into_http(), true)?;
                // The caller closes the connection when it has read the refusal.
                poll_fn(|cx| connection.poll_closed(cx)).await?;
                return Err(refusal);
            }
        };
        let mut answer = Response::new(());
        *answer.headers_mut() = metadata.into_headers();
        answer.headers_mut().insert(CONTENT_TYPE, GRPC);
        let (sending, pings) = (
            response.send_response(answer, false)?,
            connection.ping_pong(),
        );
        let connection = Box::new(move |cx: &mut Context<'_>| connection.poll_closed(cx));
        Ok((Self::new(connection, pings, sending, receiving), value))
    }

    fn new(
        connection: Connection,
        pings: Option<PingPong>,
        sending: SendStream<Data>,
        receiving: RecvStream,
    ) -> Self {
        Self {
            connection,
            pings,
            sending,
            receiving,
            incomplete: Vec::new(),
            sent_bytes: 0,
        }
    }

    /// Sends the batches of `next` and passes the received ones to `take`, until the call ends. Returns the reason.
    /// `next` is only polled while the peer can take more. Nothing is received while `is_full`, which only `next` may end.
    ///
    /// Both run in a task of their own, which polls no timers and no tokens. If this future is dropped, that task may still
    /// be in its last poll.
    pub async fn run<S: Fields, R: Fields>(
        mut self,
        mut next: impl FnMut(&Context<'_>) -> Poll<Vec<S>> + Send + 'static,
        mut take: impl FnMut(Batch<R>) + Send + 'static,
        is_full: impl Fn() -> bool + Send + 'static,
    ) -> Status {
        let has_heard = Arc::new(AtomicBool::new(false));
        let silence = silence(self.pings.take(), Arc::clone(&has_heard));
        let mut is_deferred = false;
        let traffic = poll_fn(move |cx| {
            let mut has_sent = false;
            while self.poll_send(cx, &mut next)?.is_ready() {
                has_sent = true;
                if self.sent_bytes < FULL_BYTES_MIN {
                    // The queue is empty now. The next poll registers the waker there.
                    cx.waker().wake_by_ref();
                    break;
                }
            }
            // h2 wakes this task for a queued message in any case. So the connection is driven only in that next poll,
            // but never deferred twice.
            is_deferred = has_sent && !is_deferred;
            if is_deferred {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if is_full() {
                return (self.connection)(cx).map_err(Status::from);
            }
            self.poll_receive(cx, &has_heard, &mut take)
        });
        let mut traffic = AbortOnDropHandle::new(tokio::spawn(traffic));
        tokio::select! {
            ended = &mut traffic => match propagate_panic(ended) {
                Ok(ended) => ended.err().unwrap_or_else(closed),
                Err(error) => Status::internal(error.to_string()),
            },
            reason = silence => {
                traffic.abort();
                // The old call must not take a batch that is meant for the next one.
                let _ = propagate_panic(traffic.await);
                reason
            }
        }
    }

    /// Queues the next batch. Ready if there was one.
    fn poll_send<S: Fields>(
        &mut self,
        cx: &mut Context<'_>,
        next: impl FnOnce(&Context<'_>) -> Poll<Vec<S>>,
    ) -> Poll<Result<(), Status>> {
        while self.sending.capacity() == 0 {
            self.sending.reserve_capacity(STREAM_WINDOW as usize);
            ready!(self.sending.poll_capacity(cx)).ok_or_else(closed)??;
        }
        let batch = Batch::new(ready!(next(cx)));
        let mut message = Vec::with_capacity((2 * self.sent_bytes).clamp(USUAL_BYTES, 1 << 16));
        message.extend_from_slice(&[0; PREFIX_BYTES]);
        batch.encode(&mut message);
        self.sent_bytes = message.len() - PREFIX_BYTES;
        message[1..PREFIX_BYTES].copy_from_slice(&length(self.sent_bytes)?.to_be_bytes());
        Poll::Ready(Ok(self.sending.send_data(Cursor::new(message), false)?))
    }

    /// Drives the connection, and takes the batches that have arrived. Ready when the call has ended.
    fn poll_receive<R: Fields>(
        &mut self,
        cx: &mut Context<'_>,
        has_heard: &AtomicBool,
        mut take: impl FnMut(Batch<R>),
    ) -> Poll<Result<(), Status>> {
        let connection = (self.connection)(cx);
        // Data arrives only in the line above, so the stream need not wake this task.
        let without_waker = &mut Context::from_waker(Waker::noop());
        while let Poll::Ready(data) = self.receiving.poll_data(without_waker) {
            let data = match data {
                Some(Ok(data)) => data,
                Some(Err(error)) if connection.is_pending() => Err(error)?,
                _ if connection.is_pending() => Err(closed())?,
                // The connection knows the reason better.
                _ => break,
            };
            has_heard.store(true, Ordering::Relaxed);
            self.receiving.flow_control().release_capacity(data.len())?;
            split(&mut self.incomplete, &data, |message| {
                let batch = Batch::decode(message);
                take(batch.map_err(|error| Status::invalid_argument(error.0))?);
                Ok(())
            })?;
        }
        connection.map_err(Status::from)
    }
}

fn closed() -> Status {
    Status::unavailable("the peer closed it")
}

/// Checks the length of a message.
fn length(bytes: usize) -> Result<u32, Status> {
    let length = u32::try_from(bytes)
        .ok()
        .filter(|_| bytes <= MESSAGE_BYTES_MAX);
    length.ok_or_else(|| Status::out_of_range(format!("a message of {bytes} bytes is too large")))
}

/// Passes each message that `data` completes to `take`, and keeps the rest in `incomplete`.
fn split(
    incomplete: &mut Vec<u8>,
    data: &[u8],
    mut take: impl FnMut(&[u8]) -> Result<(), Status>,
) -> Result<(), Status> {
    let mut joined = std::mem::take(incomplete);
    let mut rest = data;
    if !joined.is_empty() {
        joined.extend_from_slice(data);
        rest = &joined;
    }
    while let Some((&[flags, ref size @ ..], after)) = rest.split_first_chunk::<PREFIX_BYTES>() {
        let size = length(u32::from_be_bytes(*size) as usize)?;
        if flags != 0 {
            return Err(Status::unimplemented("a compressed message"));
        }
        let Some((message, after)) = after.split_at_checked(size as usize) else {
            break;
        };
        take(message)?;
        rest = after;
    }
    // A large message arrives in many pieces, and must not be copied for each of them.
    let is_unchanged = rest.len() == joined.len() && rest.len() > data.len();
    *incomplete = if is_unchanged { joined } else { rest.to_vec() };
    Ok(())
}

/// Returns when the peer neither sends anything nor answers a ping, after 5 to 7 s. A broken network path reports no error.
async fn silence(pings: Option<PingPong>, has_heard: Arc<AtomicBool>) -> Status {
    let mut pings = pings.expect("only this call pings on its connection");
    let is_quiet = || !has_heard.swap(false, Ordering::Relaxed);
    loop {
        sleep(KEEPALIVE_INTERVAL).await;
        if is_quiet() {
            let mut pong = pin!(pings.ping(Ping::opaque()));
            // The answer may wait behind data.
            while timeout(KEEPALIVE_TIMEOUT, &mut pong).await.is_err() {
                if is_quiet() {
                    return Status::unavailable("the peer does not answer a ping");
                }
            }
        }
    }
}

#[cfg(test)]
#[path = "duplex_tests.rs"]
mod tests;
