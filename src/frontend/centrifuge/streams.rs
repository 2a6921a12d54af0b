//! Connections over plain HTTP, for networks that break WebSockets.
//!
//! The replies to a client are one response without an end, and its commands come in other requests, at any node. Behind
//! that the session is the same as on a WebSocket: a task speaks for the client, through a pipe.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Either, Full, StreamBody};
use hyper::Response;
use hyper::body::{Body as _, Frame, Incoming};
use hyper::header::{CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use prost::Message as _;
use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex, split};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::proto::EmulationRequest;
use super::translator::disconnected;
use super::{Encoding, Opening, connect};
use crate::error::{CloseCode, Outcome};
use crate::frontend::admitted::Admitted;
use crate::frontend::pump;
use crate::frontend::unfinished::{EVICTED, Unfinished};
use crate::id::NodeId;
use crate::protocol::query::Query;
use crate::router::Commands;
use crate::websocket::frame::{self, Decoder, Event, FrameLimits};
use crate::websocket::handshake::Rejection;

/// The body of a response: complete, or sent in pieces.
pub type Body = Either<Full<Bytes>, UnsyncBoxBody<Bytes, Infallible>>;
/// The response to a request, or why it is refused.
pub type Answered = Result<Response<Body>, Rejection>;

/// Time after which a client is given up that takes no replies.
const STALLED: Duration = Duration::from_secs(30);
/// Size of the pipe to a session in each direction, in bytes.
const PIPE_BYTES: usize = 16 * 1024;
/// Media type of requests in protobuf. All others are JSON.
const PROTOBUF: &str = "application/octet-stream";
const EVENT_STREAM: &str = "text/event-stream; charset=utf-8";
/// The parameter with the first command, for clients that cannot send a body.
const FIRST_COMMAND: &str = "cf_connect";
/// The node has sent these messages, so they need no limits.
const LIMITS: FrameLimits = FrameLimits {
    message_bytes_max: usize::MAX,
    fragments_max: 1,
};

/// Opens a session. The response has its replies, and ends with it.
pub async fn open(client: &Arc<Admitted>, path: &str, head: &Parts, body: Incoming) -> Answered {
    let (encoding, media_type, around) = match path {
        "/connection/sse" => (Encoding::Json, EVENT_STREAM, ["data: ", "\n\n"]),
        _ if is_binary(head) => (Encoding::Protobuf, PROTOBUF, ["", ""]),
        _ => (Encoding::Json, "application/json", ["", "\n"]),
    };
    let raw_query = head.uri.query().unwrap_or_default();
    let first = match head.method.as_str() {
        "GET" => {
            // Any page can make a browser send this request. It may open a session, and nothing else.
            let first = Query::parameter(raw_query, FIRST_COMMAND)?.unwrap_or_default();
            let mut rest = first.clone();
            let command = Encoding::Json.next(&mut rest);
            let connects = matches!(command, Some(Ok(command)) if command.connect.is_some());
            if !connects || !rest.trim_ascii().is_empty() {
                let message = "`cf_connect` must be one connect command";
                return Err(Rejection::new(400, message));
            }
            first
        }
        _ => read(client, body).await?,
    };
    let user = Query::parse(raw_query)?.user;
    let server = &client.server;
    let commands = server.router.take_commands();
    let opening = Opening {
        encoding,
        user,
        session: commands.name(),
    };
    let (here, there) = duplex(PIPE_BYTES);
    let (replies, body) = mpsc::channel(1);
    let session = connect(Arc::clone(client), opening, there, Bytes::new(), None);
    server.tasks.spawn(session);
    let over = CancellationToken::new();
    let (token, guard) = (over.clone(), over.drop_guard());
    server.tasks.spawn(async move {
        speak(here, encoding, around, first, commands, replies).await;
        drop(guard);
    });
    let body = ReceiverStream::new(body).map(|reply| Ok(Frame::data(reply)));
    let mut response = Response::new(Either::Right(StreamBody::new(body).boxed_unsync()));
    // The connection may stay open until the session has ended.
    response.extensions_mut().insert(token);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    // nginx would hold the replies back.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

fn is_binary(head: &Parts) -> bool {
    let content_type = head.headers.get(CONTENT_TYPE);
    content_type.is_some_and(|it| it.as_bytes().starts_with(PROTOBUF.as_bytes()))
}

/// Reads a request that is not much larger than a message may be. JSON text in JSON text takes up to twice the space.
async fn read(client: &Admitted, mut body: Incoming) -> Result<Bytes, Rejection> {
    let bytes_max = 2 * client.server.frames.message_bytes_max;
    let reading = async {
        let (mut read, mut unfinished) = (Vec::new(), Unfinished::new(client));
        while !body.is_end_stream() {
            let next = unfinished.wait(read.capacity(), body.frame()).await;
            let Some(frame) = next.ok_or_else(|| Rejection::new(429, EVICTED))? else {
                break;
            };
            let frame = frame.map_err(|_| Rejection::new(400, "the request has broken off"))?;
            let data = frame.into_data().unwrap_or_default();
            if read.len() + data.len() > bytes_max {
                return Err(Rejection::new(413, format!("more than {bytes_max} bytes")));
            }
            read.extend_from_slice(&data);
        }
        Ok(read.into())
    };
    let read = timeout(client.server.config.limits.handshake_timeout, reading).await;
    read.map_err(|_| Rejection::new(408, "the request did not arrive in time"))?
}

/// Passes a client's command on to its session. A request counts as a handshake of its address only if it turns out to
/// name no session, so the commands of a session have no limit but the session's. [`Unfinished`] bounds what a request
/// holds until then.
pub async fn post(client: &Admitted, head: &Parts, body: Incoming) -> Result<(), Rejection> {
    let passed = pass_on(client, head, body).await;
    if passed.as_ref().is_err_and(|it| it.status < 500) {
        client.count_handshake()?;
    }
    passed
}

async fn pass_on(client: &Admitted, head: &Parts, body: Incoming) -> Result<(), Rejection> {
    let request = parse(is_binary(head), &read(client, body).await?);
    let bad = || Rejection::new(400, "this is no request with session, node and data");
    let EmulationRequest {
        node,
        session,
        data,
    } = request.ok_or_else(bad)?;
    let node = NodeId::new(&node).map_err(|_| bad())?;
    let passed = client.server.router.pass_command(&node, &session, data);
    let (status, message) = match passed.await {
        Outcome::Done => return Ok(()),
        // The client connects again.
        Outcome::Offline => (404, "there is no such session"),
        Outcome::Busy => (503, "too many commands wait for the session"),
        _ => (503, "the node of the session did not answer"),
    };
    Err(Rejection::new(status, message))
}

fn parse(is_binary: bool, posted: &[u8]) -> Option<EmulationRequest> {
    if is_binary {
        return EmulationRequest::decode(posted).ok();
    }
    let mut request: EmulationRequest = serde_json::from_slice(posted).ok()?;
    // Client libraries send the command as a string.
    let text = serde_json::from_slice(&request.data).map(String::into_bytes);
    request.data = text.map_or(request.data, Bytes::from);
    Some(request)
}

/// Speaks with a session for a client, until one of them has gone. Each reply stands between `before` and `after`.
async fn speak(
    pipe: DuplexStream,
    encoding: Encoding,
    [before, after]: [&'static str; 2],
    first: Bytes,
    mut commands: Commands,
    replies: mpsc::Sender<Bytes>,
) {
    let (mut reader, mut writer) = split(pipe);
    let write = async {
        let mut next = Some(first);
        while let Some(command) = next {
            let frame = encoding.frame_of(&command);
            let frame = frame::masked(&frame, rand::random());
            if writer.write_all(&frame).await.is_err() {
                // The last replies are still to be read.
                break;
            }
            next = commands.next().await;
        }
        std::future::pending::<()>().await;
    };
    let read = async {
        let mut decoder = Decoder::of_server();
        while let Ok(events) = pump::read(&mut reader, &mut decoder, &LIMITS).await {
            for event in events {
                let (reply, is_last) = match event {
                    Ok(Event::Text(reply) | Event::Binary(reply)) => (reply, false),
                    Ok(Event::Close(reason)) => {
                        let normal = (CloseCode::Normal.number(), String::new());
                        let (code, reason) = reason.unwrap_or(normal);
                        // A WebSocket tells this in its Close frame.
                        let last = disconnected(code.into(), reason);
                        (encoding.bytes(&last).into(), true)
                    }
                    Ok(_) => continue,
                    Err(error) => {
                        tracing::debug!(%error, "a session without a WebSocket has broken off");
                        return;
                    }
                };
                let reply = [before.as_bytes(), &reply, after.as_bytes()].concat();
                let sent = replies.send_timeout(reply.into(), STALLED).await;
                if sent.is_err() || is_last {
                    return;
                }
            }
        }
    };
    tokio::select! {
        () = write => {}
        () = read => {}
        () = replies.closed() => {}
    }
}
