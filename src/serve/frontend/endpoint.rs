//! [`Endpoint`], the interface between the HTTP server and the client protocols.

use std::sync::Arc;

use bytes::Bytes;
use hyper::Response;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use ringpost_common::config::Compression;
use ringpost_protocol::websocket::frame::Deflate;
use ringpost_protocol::websocket::handshake::{self, Upgrade};

use super::admitted::Admitted;
use super::driver::NewSession;
use super::login::Login;
use super::response::{Body, response};

/// The HTTP entry point of one client protocol. An endpoint validates the handshake and selects the
/// session's [`ClientProtocol`](ringpost_protocol::client::ClientProtocol).
#[async_trait::async_trait]
pub trait Endpoint: Sync {
    /// Returns the paths that this endpoint serves on the client port.
    fn paths(&self) -> &'static [&'static str];

    /// Handles a request for one of this endpoint's paths.
    async fn handle(
        &self,
        client: &Arc<Admitted>,
        path: &str,
        head: &Parts,
        body: Incoming,
    ) -> EndpointResponse;
}

/// The endpoints of all client protocols.
pub type Endpoints = &'static [&'static dyn Endpoint];

/// An HTTP response, along with the next step if it upgrades the connection.
pub struct EndpointResponse {
    pub response: Response<Body>,
    /// `Some` if the connection becomes a WebSocket.
    pub upgraded: Option<Upgraded>,
}

/// The outcome of a handshake that ended with status 101.
pub struct Upgraded {
    pub next: AfterUpgrade,
    pub deflate: Option<Deflate>,
}

/// What to do with a newly upgraded WebSocket.
pub enum AfterUpgrade {
    /// Open a session, because the handshake has already authenticated the client.
    Session(NewSession),
    /// Authenticate the client from its first message.
    Login(Box<dyn Login>),
    /// Send these frames, which end with a Close frame, without opening a session.
    Close(Bytes),
}

impl EndpointResponse {
    /// Accepts a WebSocket upgrade, enabling compression if both sides support it.
    pub fn upgrade(client: &Admitted, head: &Parts, upgrade: &Upgrade, next: AfterUpgrade) -> Self {
        let may_compress = client.server.config.compression == Compression::Auto;
        let agreed = may_compress.then(|| handshake::negotiate_compression(&head.headers));
        let (deflate, extensions) = agreed.flatten().unzip();
        let mut headers = vec![("upgrade", "websocket"), ("connection", "Upgrade")];
        if let Some(name) = upgrade.subprotocol {
            headers.push(("sec-websocket-protocol", name));
        }
        if let Some(names) = extensions.as_deref() {
            headers.push(("sec-websocket-extensions", names));
        }
        let mut response = response(101, &headers, Bytes::new());
        response
            .headers_mut()
            .insert("sec-websocket-accept", upgrade.accept());
        Self {
            response,
            upgraded: Some(Upgraded { next, deflate }),
        }
    }
}

impl From<Response<Body>> for EndpointResponse {
    fn from(response: Response<Body>) -> Self {
        Self {
            response,
            upgraded: None,
        }
    }
}
