//! The Centrifugo HTTP endpoint. It offers a WebSocket transport and two fallbacks for networks
//! that block WebSockets: server-sent events and HTTP streaming.

use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use prost::Message as _;
use ringpost_base::id::NodeId;
use ringpost_engine::session::RelayError;
use ringpost_frontend::admitted::Admitted;
use ringpost_frontend::driver;
use ringpost_frontend::endpoint::{AfterUpgrade, Endpoint, EndpointResponse};
use ringpost_frontend::http_stream::HttpStream;
use ringpost_frontend::login::{FirstMessageError, Login as _};
use ringpost_frontend::response::{HttpResult, response};
use ringpost_frontend::unfinished::read_body;
use ringpost_protocol::client::centrifugo::proto::EmulationRequest;
use ringpost_protocol::client::query::Query;
use ringpost_protocol::websocket::frame::Event;
use ringpost_protocol::websocket::handshake::{self, HandshakeError};

use super::connect::{Handshake, connect_limits};
use super::format::Format;

const WEBSOCKET: &str = "/connection/websocket";
const SSE: &str = "/connection/sse";
const HTTP_STREAM: &str = "/connection/http_stream";
/// The path to which clients on the fallback transports post their commands.
const EMULATION: &str = "/emulation";

/// The supported WebSocket subprotocols. A client that offers neither speaks JSON, unless its URL
/// selects protobuf.
const SUBPROTOCOLS: [&str; 2] = ["centrifuge-json", "centrifuge-protobuf"];
/// The media type of protobuf requests. Any other type is treated as JSON.
const PROTOBUF: &str = "application/octet-stream";
/// The query parameter that carries the first command, for clients that cannot send a body.
const FIRST_COMMAND: &str = "cf_connect";

/// The endpoint for Centrifugo SDKs.
pub struct Centrifugo;

#[async_trait::async_trait]
impl Endpoint for Centrifugo {
    fn paths(&self) -> &'static [&'static str] {
        &[WEBSOCKET, SSE, HTTP_STREAM, EMULATION]
    }

    async fn handle(
        &self,
        client: &Arc<Admitted>,
        path: &str,
        head: &Parts,
        body: Incoming,
    ) -> EndpointResponse {
        if path == WEBSOCKET {
            return websocket(client, head)
                .unwrap_or_else(|rejected| client.reject_handshake(rejected).into());
        }
        let respond = async {
            let result = plain_http(client, path, head, body).await;
            result.unwrap_or_else(|rejected| client.reject_handshake(rejected))
        };
        client.with_cors(head, respond).await.into()
    }
}

/// Accepts a WebSocket upgrade. The client authenticates later, with its `connect` command.
fn websocket(client: &Admitted, head: &Parts) -> Result<EndpointResponse, HandshakeError> {
    let upgrade = handshake::check_upgrade(head, &SUBPROTOCOLS)?;
    let raw_query = head.uri.query().unwrap_or_default();
    let query = Query::parse(raw_query)?;
    client.check_origin(&head.headers)?;
    client.count_handshake()?;
    client.check_serving()?;
    let protobuf_parameters = ["cf_protocol=protobuf", "format=protobuf"];
    let is_protobuf = upgrade.subprotocol == Some(SUBPROTOCOLS[1])
        || raw_query
            .split('&')
            .any(|parameter| protobuf_parameters.contains(&parameter));
    let format = if is_protobuf {
        Format::ProtobufWebSocket
    } else {
        Format::JsonWebSocket
    };
    let headers = client.login_headers(&head.headers);
    let handshake = Handshake::new(format, query.user, String::new(), headers);
    Ok(EndpointResponse::upgrade(
        client,
        head,
        &upgrade,
        AfterUpgrade::Login(Box::new(handshake)),
    ))
}

/// Handles a request for one of the fallback transports.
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
            // Count the request against its address's handshake limit only if it does not match a
            // session. Valid commands are subject only to their session's limits.
            let relayed = relay_command(client, head, body).await;
            if relayed
                .as_ref()
                .is_err_and(|rejected| rejected.status < 500)
            {
                client.count_handshake()?;
            }
            relayed.map(|()| response(204, &[], ""))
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

/// Opens a session whose replies and pushes are sent in a streaming response. The response ends
/// when the session does.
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
    let server = &client.server;
    let user = Query::parse(raw_query)?.user;
    let commands = server.relay.register();
    let headers = client.login_headers(&head.headers);
    let handshake = Handshake::new(format, user, commands.name(), headers);
    let accepted = match Event::message(format.is_json(), first.clone(), &limits) {
        Ok(message) => handshake
            .accept(client, first)
            .await
            .map(|session| (session, message)),
        Err(violation) => {
            Err(handshake.reject(FirstMessageError::Closed(violation.code, violation.reason)))
        }
    };
    match accepted {
        Ok((session, first)) => {
            let (stream, response) = HttpStream::open(first, commands, media_type);
            driver::spawn(Arc::clone(client), session, stream, None);
            Ok(response)
        }
        Err(final_bytes) => {
            server.router.counters().handshakes_rejected.inc();
            Ok(response(
                200,
                &[("content-type", media_type), ("connection", "close")],
                final_bytes,
            ))
        }
    }
}

/// Extracts the `connect` command from the URL. Any website can make a browser send this request,
/// so no other command is allowed.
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

/// Relays a posted command to the client's session, which may be on another node.
async fn relay_command(
    client: &Admitted,
    head: &Parts,
    body: Incoming,
) -> Result<(), HandshakeError> {
    // Escaping JSON inside a JSON string can double its size.
    let posted = read_body(client, body, 2 * client.server.frames.message_bytes_max).await?;
    let request = parse_emulation(is_protobuf(head), &posted);
    let bad_request =
        || HandshakeError::new(400, "the request must contain session, node and data");
    let EmulationRequest {
        node,
        session,
        data,
    } = request.ok_or_else(bad_request)?;
    let node = NodeId::new(&node).map_err(|_| bad_request())?;
    let server = &client.server;
    let relayed = server
        .relay
        .pass(&server.router, &node, &session, data)
        .await;
    relayed.map_err(|error| {
        // A 404 makes the client reconnect.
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
    // The SDKs send the command as a JSON string, so unescape it.
    let text = serde_json::from_slice(&request.data).map(String::into_bytes);
    request.data = text.map_or(request.data, Bytes::from);
    Some(request)
}

fn is_protobuf(head: &Parts) -> bool {
    let content_type = head.headers.get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(PROTOBUF.as_bytes()))
}
