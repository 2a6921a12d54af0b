//! The HTTP paths of the protocol: a WebSocket, and for networks that break WebSockets, two kinds of streaming response.

use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use prost::Message as _;
use ringpost_base::id::NodeId;
use ringpost_protocol::client::query::Query;
use ringpost_protocol::websocket::frame::Event;
use ringpost_protocol::websocket::handshake::{self, HandshakeError};

use super::connect::{Handshake, connect_limits};
use super::format::Format;
use super::proto::EmulationRequest;
use crate::frontend::admitted::Admitted;
use crate::frontend::driver;
use crate::frontend::endpoint::{AfterUpgrade, Answer, Endpoint};
use crate::frontend::http_stream::HttpStream;
use crate::frontend::login::{Login as _, NoFirstMessage};
use crate::frontend::response::{HttpResult, response};
use crate::frontend::unfinished::read_body;
use crate::session::RelayError;

const WEBSOCKET: &str = "/connection/websocket";
const SSE: &str = "/connection/sse";
const HTTP_STREAM: &str = "/connection/http_stream";
/// Takes the commands of clients without a WebSocket.
const EMULATION: &str = "/emulation";

/// The subprotocols that clients may offer. Without one they speak JSON, unless the URL says otherwise.
const SUBPROTOCOLS: [&str; 2] = ["centrifuge-json", "centrifuge-protobuf"];
/// Media type of requests in protobuf. All others are JSON.
const PROTOBUF: &str = "application/octet-stream";
/// The parameter with the first command, for clients that cannot send a body.
const FIRST_COMMAND: &str = "cf_connect";

/// The endpoint for Centrifugo's client libraries.
pub(in crate::frontend) struct Centrifugo;

#[async_trait::async_trait]
impl Endpoint for Centrifugo {
    fn paths(&self) -> &'static [&'static str] {
        &[WEBSOCKET, SSE, HTTP_STREAM, EMULATION]
    }

    async fn answer(
        &self,
        client: &Arc<Admitted>,
        path: &str,
        head: &Parts,
        body: Incoming,
    ) -> Answer {
        if path == WEBSOCKET {
            return websocket(client, head)
                .unwrap_or_else(|rejected| client.reject_handshake(rejected).into());
        }
        let answer = async {
            let answered = plain_http(client, path, head, body).await;
            answered.unwrap_or_else(|rejected| client.reject_handshake(rejected))
        };
        client.with_cors(head, answer).await.into()
    }
}

/// Accepts a WebSocket. Its client is authenticated afterwards.
fn websocket(client: &Admitted, head: &Parts) -> Result<Answer, HandshakeError> {
    let upgrade = handshake::check_upgrade(head, &SUBPROTOCOLS)?;
    let raw_query = head.uri.query().unwrap_or_default();
    let query = Query::parse(raw_query)?;
    client.check_origin(&head.headers)?;
    client.count_handshake()?;
    client.check_serving()?;
    let in_url = ["cf_protocol=protobuf", "format=protobuf"];
    let is_protobuf = upgrade.subprotocol == Some(SUBPROTOCOLS[1])
        || raw_query
            .split('&')
            .any(|parameter| in_url.contains(&parameter));
    let format = if is_protobuf {
        Format::ProtobufWebSocket
    } else {
        Format::JsonWebSocket
    };
    let headers = client.login_headers(&head.headers);
    let handshake = Handshake::new(format, query.user, String::new(), headers);
    Ok(Answer::upgrade(
        client,
        head,
        &upgrade,
        AfterUpgrade::Login(Box::new(handshake)),
    ))
}

/// Answers a client whose network breaks WebSockets.
async fn plain_http(
    client: &Arc<Admitted>,
    path: &str,
    head: &Parts,
    body: Incoming,
) -> HttpResult {
    match head.method.as_str() {
        "OPTIONS" => Ok(client.preflight("GET, POST", "Content-Type")),
        "GET" if path != SSE => Err(HandshakeError::new(405, "only POST is allowed here")),
        "POST" if path == EMULATION => {
            // A request counts as a handshake of its address only if it turns out to name no session, so the commands of a
            // session have no limit but the session's.
            let passed = pass_command(client, head, body).await;
            if passed.as_ref().is_err_and(|rejected| rejected.status < 500) {
                client.count_handshake()?;
            }
            passed.map(|()| response(204, &[], ""))
        }
        "GET" | "POST" => {
            client.count_handshake()?;
            client.check_serving()?;
            open_stream(client, path, head, body).await
        }
        _ => Err(HandshakeError::new(
            405,
            "only GET and POST are allowed here",
        )),
    }
}

/// Opens a session over a streaming response, which carries all replies and pushes, and ends with the session.
async fn open_stream(
    client: &Arc<Admitted>,
    path: &str,
    head: &Parts,
    body: Incoming,
) -> HttpResult {
    let (format, media_type) = match path {
        SSE => (Format::EventStream, "text/event-stream; charset=utf-8"),
        _ if is_protobuf(head) => (Format::ProtobufStream, PROTOBUF),
        _ => (Format::JsonLines, "application/json"),
    };
    let raw_query = head.uri.query().unwrap_or_default();
    let limits = connect_limits(&client.server.frames);
    let first = match head.method.as_str() {
        "GET" => connect_in_url(raw_query)?,
        _ => read_body(client, body, limits.message_bytes_max).await?,
    };
    let (server, user) = (&client.server, Query::parse(raw_query)?.user);
    let commands = server.relay.register();
    let headers = client.login_headers(&head.headers);
    let handshake = Handshake::new(format, user, commands.name(), headers);
    let accepted = match Event::message(format.is_json(), first.clone(), &limits) {
        Ok(message) => handshake
            .accept(client, first)
            .await
            .map(|session| (session, message)),
        Err(violation) => {
            Err(handshake.reject(NoFirstMessage::Closed(violation.code, violation.reason)))
        }
    };
    match accepted {
        Ok((session, first)) => {
            let (stream, response) = HttpStream::open(first, commands, media_type);
            driver::spawn(Arc::clone(client), session, stream, None);
            Ok(response)
        }
        Err(last) => {
            server.router.counters().handshakes_refused.inc();
            Ok(response(
                200,
                &[("content-type", media_type), ("connection", "close")],
                last,
            ))
        }
    }
}

/// Returns the command in the URL. Any page can make a browser send this request, so it may open a session and nothing else.
fn connect_in_url(raw_query: &str) -> Result<Bytes, HandshakeError> {
    let first = Query::parameter(raw_query, FIRST_COMMAND)?.unwrap_or_default();
    let mut rest = first.clone();
    match Format::EventStream.next_command(&mut rest) {
        Some(Ok(command)) if command.connect.is_some() && rest.is_empty() => Ok(first),
        _ => Err(HandshakeError::new(
            400,
            "`cf_connect` must be one connect command",
        )),
    }
}

/// Passes a client's command on to its session.
async fn pass_command(
    client: &Admitted,
    head: &Parts,
    body: Incoming,
) -> Result<(), HandshakeError> {
    // JSON text in JSON text takes up to twice the space.
    let posted = read_body(client, body, 2 * client.server.frames.message_bytes_max).await?;
    let request = parse_emulation(is_protobuf(head), &posted);
    let bad = || HandshakeError::new(400, "this is no request with session, node and data");
    let EmulationRequest {
        node,
        session,
        data,
    } = request.ok_or_else(bad)?;
    let node = NodeId::new(&node).map_err(|_| bad())?;
    let server = &client.server;
    let passed = server
        .relay
        .pass(&server.router, &node, &session, data)
        .await;
    passed.map_err(|error| {
        // After 404 the client connects again.
        let status = if error == RelayError::NoSession {
            404
        } else {
            503
        };
        HandshakeError::new(status, error.to_string())
    })
}

fn parse_emulation(is_protobuf: bool, posted: &[u8]) -> Option<EmulationRequest> {
    if is_protobuf {
        return EmulationRequest::decode(posted).ok();
    }
    let mut request: EmulationRequest = serde_json::from_slice(posted).ok()?;
    // Client libraries send the command as a string.
    let text = serde_json::from_slice(&request.data).map(String::into_bytes);
    request.data = text.map_or(request.data, Bytes::from);
    Some(request)
}

fn is_protobuf(head: &Parts) -> bool {
    let content_type = head.headers.get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(PROTOBUF.as_bytes()))
}
