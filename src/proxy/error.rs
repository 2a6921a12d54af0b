//! The responses that a node gives in place of the app's.

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};
use hyper::{Response, StatusCode};
use ringpost_base::limits::admission::Limit;

use crate::rules::headers::EVENT_STREAM;

/// The body of a request or response: either streamed from the previous hop, or our own.
pub type Body = BoxBody<Bytes, hyper::Error>;

/// Why a request got no response from an app. Unless it is [`Self::Failed`], no app has seen it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    BadRequest(&'static str),
    #[error("an API key from --api-keys-file is required: send \"Authorization: Bearer KEY\"")]
    Unauthorized,
    #[error("{0}")]
    Forbidden(&'static str),
    #[error(
        "this is the admin port: it serves /v1/keys/KEY/PATH, /v1/all/PATH, /v1/cluster, /locate, \
         /metrics, /healthz and /readyz"
    )]
    NotFound,
    #[error("the body has more than {0} bytes")]
    TooLarge(usize),
    #[error("this node has too many connections (--max-connections)")]
    NodeFull,
    #[error(
        "too many connections from this address; if it is a load balancer, add it to \
         --trusted-proxies"
    )]
    AddressOverLimit,
    #[error("no app is available, and none has seen this request: try again")]
    Unavailable,
    #[error("the node for this key holds too many keys, and no app has seen this request")]
    TooManyKeys,
    /// The app may have acted on the request, so only its sender can decide to repeat it.
    #[error("the app may have seen this request, but {0}")]
    Failed(&'static str),
}

impl From<Limit> for Error {
    fn from(limit: Limit) -> Self {
        match limit {
            Limit::Node => Self::NodeFull,
            Limit::Address | Limit::Rate => Self::AddressOverLimit,
        }
    }
}

impl Error {
    /// Returns the response to a request, which may have been for an event stream.
    pub fn into_response(self, wants_event_stream: bool) -> Response<Body> {
        let (status, header) = match self {
            Self::BadRequest(_) => (StatusCode::BAD_REQUEST, None),
            Self::Unauthorized => (StatusCode::UNAUTHORIZED, Some((WWW_AUTHENTICATE, "Bearer"))),
            Self::Forbidden(_) => (StatusCode::FORBIDDEN, None),
            Self::NotFound => (StatusCode::NOT_FOUND, None),
            Self::TooLarge(_) => (StatusCode::PAYLOAD_TOO_LARGE, None),
            Self::NodeFull => (StatusCode::SERVICE_UNAVAILABLE, Some((CONNECTION, "close"))),
            Self::AddressOverLimit => (StatusCode::TOO_MANY_REQUESTS, Some((CONNECTION, "close"))),
            Self::Unavailable | Self::TooManyKeys => {
                (StatusCode::SERVICE_UNAVAILABLE, Some((RETRY_AFTER, "1")))
            }
            Self::Failed(_) => (StatusCode::BAD_GATEWAY, None),
        };
        // The prefix tells our errors from the app's.
        let mut response = if wants_event_stream && status.is_server_error() {
            // A browser reconnects after a stream that holds only a comment, but never after an
            // error status.
            let comment = format!(": ringpost: {self}\n\n");
            let mut response = respond(StatusCode::OK, EVENT_STREAM, comment);
            let no_store = HeaderValue::from_static("no-store");
            response.headers_mut().insert(CACHE_CONTROL, no_store);
            response
        } else {
            text(status, format!("ringpost: {self}\n"))
        };
        let header = header.map(|(name, value)| (name, HeaderValue::from_static(value)));
        response.headers_mut().extend(header);
        response
    }
}

pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed()
}

pub fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    respond(status, "text/plain; charset=utf-8", text)
}

pub fn respond(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let response = Response::builder()
        .status(status)
        .header(CONTENT_TYPE, kind);
    response.body(full(body)).expect("the header is valid")
}
