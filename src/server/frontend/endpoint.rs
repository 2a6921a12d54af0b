//! The interface between the HTTP server and the client protocols: [`Endpoint`].

use std::sync::Arc;

use bytes::Bytes;
use hyper::Response;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use ringpost_base::config::Compression;
use ringpost_protocol::websocket::frame::Deflate;
use ringpost_protocol::websocket::handshake::{self, Upgrade};

use super::admitted::Admitted;
use super::driver::NewSession;
use super::login::Login;
use super::response::{Body, response};

/// The HTTP paths of one client protocol. An endpoint checks a handshake, and chooses the
/// [`ClientProtocol`](ringpost_protocol::client::ClientProtocol) of the session.
#[async_trait::async_trait]
pub(super) trait Endpoint: Sync {
    /// Returns the paths of the client address that belong to this endpoint.
    fn paths(&self) -> &'static [&'static str];

    /// Returns whether the endpoint exists on a node whose handler has a protocol of its own.
    fn serves_raw_handlers(&self) -> bool {
        false
    }

    /// Answers a request for one of the paths.
    async fn answer(
        &self,
        client: &Arc<Admitted>,
        path: &str,
        head: &Parts,
        body: Incoming,
    ) -> Answer;
}

/// A response, and what follows it.
pub(super) struct Answer {
    pub response: Response<Body>,
    /// `None` unless the connection becomes a WebSocket.
    pub upgraded: Option<Upgraded>,
}

/// A handshake that was answered with status 101.
pub(super) struct Upgraded {
    pub next: AfterUpgrade,
    pub deflate: Option<Deflate>,
}

/// What happens on a new WebSocket.
pub(super) enum AfterUpgrade {
    /// The handshake has authenticated the client.
    Session(NewSession),
    /// The client's first message has to authenticate it.
    Login(Box<dyn Login>),
    /// The client gets these frames and no session. The last one is a Close frame.
    Close(Bytes),
}

impl Answer {
    /// Accepts a WebSocket, with compression if both sides want it.
    pub fn upgrade(client: &Admitted, head: &Parts, upgrade: &Upgrade, next: AfterUpgrade) -> Self {
        let may_compress = client.server.config.compression == Compression::Auto;
        let agreed = may_compress.then(|| handshake::agree_compression(&head.headers));
        let (deflate, extensions) = agreed.flatten().unzip();
        let mut headers = vec![("upgrade", "websocket"), ("connection", "Upgrade")];
        headers.extend(
            upgrade
                .subprotocol
                .map(|name| ("sec-websocket-protocol", name)),
        );
        headers.extend(
            extensions
                .as_deref()
                .map(|names| ("sec-websocket-extensions", names)),
        );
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

impl From<Response<Body>> for Answer {
    fn from(response: Response<Body>) -> Self {
        let upgraded = None;
        Self { response, upgraded }
    }
}
