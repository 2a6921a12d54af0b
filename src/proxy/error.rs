//! The responses that a node gives in place of the app's.

use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL, CONNECTION,
    CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};
use hyper::{Response, StatusCode};
use ringpost_base::id::NodeId;
use ringpost_base::limits::admission::Limit;

use crate::rules::headers::{EVENT_STREAM, EventSource};
use crate::rules::holds::handoff::KEY_BYTES_MAX;
use crate::rules::roster::DismissError;

/// The body of a request or response: either streamed from the previous hop, or our own.
pub type Body = BoxBody<Bytes, hyper::Error>;

/// Why a request got no response from an app. Unless its message says so, no app has seen it.
///
/// The message goes to the client. A [`Cause`] names nodes and addresses, so it goes only to the log.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    BadRequest(&'static str),
    /// It would open its room on whichever instance it arrived at. The field is `--key`.
    #[error("the WebSocket has no key at {0} (--key); if it needs none, set --allow-keyless")]
    Keyless(String),
    #[error("the key has more than {KEY_BYTES_MAX} bytes")]
    KeyTooLong,
    #[error("the request's body is malformed or incomplete; the app may have seen its start")]
    BadBody,
    #[error(
        "the request's body has made no progress for a minute; the app may have seen its start"
    )]
    Stalled,
    #[error("the request's head exceeds --max-header-bytes, or has too many lines")]
    HeadTooLarge,
    #[error("an API key from --api-keys-file is required: send \"Authorization: Bearer KEY\"")]
    Unauthorized,
    #[error("{0}")]
    Forbidden(&'static str),
    #[error(
        "this is a proxy node, whose admin port serves only /v1/keys/KEY/PATH, /v1/all/PATH, \
         /v1/cluster, /v1/cluster/members/ADDRESS, /v1/log-filter, /locate, /metrics, /healthz \
         and /readyz"
    )]
    NotFound,
    #[error("cannot remove {0}: {1}")]
    NotRemoved(String, DismissError),
    #[error("the body has more than {0} bytes")]
    TooLarge(usize),
    #[error("the Content-Type must be application/json")]
    NotJson,
    #[error("this node has too many connections (--max-connections)")]
    NodeFull,
    #[error(
        "too many connections from this address (--max-connections-per-address); if it is a load \
         balancer, add it to --trusted-proxies"
    )]
    AddressOverLimit,
    #[error(
        "too many new connections from this address (--handshake-rate); if it is a load balancer, \
         add it to --trusted-proxies"
    )]
    AddressOverRate,
    #[error("no app is available, and none has seen this request: try again")]
    Unavailable(Cause),
    /// The app may have acted on the request, so only its sender can decide to repeat it.
    #[error("the app may have seen this request, but {0}")]
    Failed(&'static str, Cause),
    /// The client already has the app's status, so its connection is reset instead.
    #[error("the response broke off")]
    Truncated(Cause),
    /// Nobody is left to get a response, so this is only logged.
    #[error("the client gave up")]
    Abandoned(Cause),
}

/// What went wrong, and on the way to which node's app.
#[derive(Debug, Clone)]
pub struct Cause {
    pub node: NodeId,
    pub reason: String,
}

impl Cause {
    pub fn new(node: &NodeId, reason: impl std::fmt::Display) -> Self {
        let (node, reason) = (node.clone(), reason.to_string());
        Self { node, reason }
    }
}

/// Formats an error with its sources, which is where hyper keeps the details.
pub fn with_sources(error: &dyn std::error::Error) -> String {
    let chain = std::iter::successors(Some(error), |error| error.source());
    let messages: Vec<_> = chain.map(ToString::to_string).collect();
    messages.join(": ")
}

impl From<Limit> for Error {
    fn from(limit: Limit) -> Self {
        match limit {
            Limit::Node => Self::NodeFull,
            Limit::Address => Self::AddressOverLimit,
            Limit::Rate => Self::AddressOverRate,
        }
    }
}

impl Error {
    pub fn status(&self) -> StatusCode {
        match self {
            Self::BadRequest(_) | Self::Keyless(_) | Self::KeyTooLong | Self::BadBody => {
                StatusCode::BAD_REQUEST
            }
            Self::Stalled => StatusCode::REQUEST_TIMEOUT,
            Self::HeadTooLarge => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::Unauthorized => StatusCode::UNAUTHORIZED,
            Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::NotRemoved(..) => StatusCode::CONFLICT,
            Self::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::NotJson => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::AddressOverLimit | Self::AddressOverRate => StatusCode::TOO_MANY_REQUESTS,
            Self::NodeFull | Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Failed(..) | Self::Truncated(_) => StatusCode::BAD_GATEWAY,
            // As in nginx's log.
            Self::Abandoned(_) => StatusCode::from_u16(499).expect("it has three digits"),
        }
    }

    pub fn cause(&self) -> Option<&Cause> {
        match self {
            Self::Unavailable(cause)
            | Self::Failed(_, cause)
            | Self::Truncated(cause)
            | Self::Abandoned(cause) => Some(cause),
            _ => None,
        }
    }

    /// Returns a stream without events, after which a browser reconnects.
    fn to_event_stream(&self, source: EventSource) -> Response<Body> {
        // Only the app knows which origins it trusts. So all may read this, and it tells them nothing.
        let comment = match source.origin {
            Some(_) => String::new(),
            None => format!(": ringpost: {self}\n\n"),
        };
        let mut response = respond(StatusCode::OK, EVENT_STREAM, comment);
        let headers = response.headers_mut();
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let Some(origin) = source.origin {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers.insert(
                ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
        }
        response
    }

    /// Returns the response to a request, which may have been from an `EventSource`.
    pub fn to_response(&self, source: Option<EventSource>) -> Response<Body> {
        let status = self.status();
        let mut response = match source {
            Some(source) if status.is_server_error() => self.to_event_stream(source),
            // The prefix tells our errors from the app's.
            _ => text(status, format!("ringpost: {self}\n")),
        };
        let (name, value) = match self {
            Self::Unauthorized => (WWW_AUTHENTICATE, "Bearer"),
            Self::NodeFull | Self::AddressOverLimit | Self::AddressOverRate => {
                (CONNECTION, "close")
            }
            Self::Unavailable(_) => (RETRY_AFTER, "1"),
            _ => return response,
        };
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
        response
    }
}

pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed()
}

/// Returns a body that keeps `value` until it is dropped.
pub fn owning<B>(body: B, value: impl Send + Sync + 'static) -> Body
where
    B: hyper::body::Body<Data = Bytes, Error = hyper::Error> + Send + Sync + 'static,
{
    // Unlike `map_frame`, `map_err` preserves the body's size hint.
    let body = body.map_err(move |error| {
        let _owned_by_the_body = &value;
        error
    });
    body.boxed()
}

pub fn text(status: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    respond(status, "text/plain; charset=utf-8", text)
}

pub fn json(value: &serde_json::Value) -> Response<Body> {
    respond(StatusCode::OK, "application/json", value.to_string())
}

pub fn respond(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let response = Response::builder()
        .status(status)
        .header(CONTENT_TYPE, kind);
    response.body(full(body)).expect("the header is valid")
}
