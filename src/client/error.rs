//! Errors of connections and of requests.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::error::close_means_reconnect;
use serde::Deserialize;

use super::address::Target;

/// Why a connection failed. A client that ends with such an error does not reconnect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the names of the fields say it")]
pub enum Error {
    /// An address or the token is invalid, or the options name no user. No connection was attempted.
    #[error("{0}")]
    Invalid(String),
    /// The TCP connection or the TLS handshake failed.
    #[error("cannot connect to {node}: {reason}")]
    Connect {
        node: Target,
        /// The operating system's error number, if there is one.
        os_error: Option<i32>,
        reason: String,
    },
    /// The node did not send its welcome in time.
    #[error("{node} did not answer within {after:?}")]
    Timeout { node: Target, after: Duration },
    /// The server is not a Ringpost node, speaks another protocol, or redirects without end. This
    /// includes a gateway's own 400, 401 or 403.
    #[error("{node} {reason}")]
    Strange {
        node: Target,
        /// The rest of a sentence that begins with the node.
        reason: String,
    },
    /// The node answered the handshake with an error status.
    #[error("{node} answered {answer}")]
    Rejected {
        node: Target,
        status: u16,
        /// The status and the message in the body, in one line.
        answer: String,
        /// The header `Retry-After`, if it is a number of seconds.
        retry_after: Option<Duration>,
    },
    /// The URL of a redirect is invalid.
    #[error(
        "cannot follow a redirect to {url:?}: it must be a ws://, wss://, http:// or https:// URL"
    )]
    BadRedirect {
        /// The URL without its query, which may contain a ticket.
        url: String,
    },
    /// The server closed the connection.
    #[error("{node} closed the connection with {code}{}{reason}", if .reason.is_empty() { "" } else { ": " })]
    Closed {
        node: Target,
        /// The close code. 1005 stands for a close without one.
        code: u16,
        /// The node's reason; may be empty.
        reason: String,
    },
    /// The connection ended without a close, or the node stopped answering.
    #[error("the connection to {node} broke: {reason}")]
    Broken { node: Target, reason: String },
    /// After a reconnect the node logged the client in as another user. The client's
    /// position and pending requests belong to the previous user, so it ends.
    #[error("{node} has logged the client in as another user")]
    OtherUser { node: Target },
    /// The program closed the client.
    #[error("the client was closed")]
    ByProgram,
}

impl Error {
    /// Returns whether a node has rejected the client, so that a retry would end in the same way.
    pub(super) fn is_final(&self) -> bool {
        match self {
            Self::Rejected { status, .. } => matches!(status, 400 | 401 | 403),
            Self::Closed { code, .. } => !close_means_reconnect(*code),
            _ => false,
        }
    }

    /// Creates the error for an answer that a Ringpost node would never give.
    pub(super) fn strange(node: &Target, reason: impl Into<String>) -> Self {
        let (node, reason) = (node.clone(), reason.into());
        Self::Strange { node, reason }
    }

    /// Creates the error for a connection that ended without a Close frame.
    pub(super) fn broken(node: &Target, reason: impl Display) -> Self {
        let (node, reason) = (node.clone(), reason.to_string());
        Self::Broken { node, reason }
    }
}

/// Why a request did not succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The cluster refused the request. [`Failure::definite`] tells whether the message may still have been delivered.
    #[error("{}: {}{}", .0.code, .0.message, delivery_warning(.0.definite))]
    Failed(Box<Failure>),
    /// The message may have been delivered: the receipt was lost and qos 0 forbids a repeat, or the client has ended.
    #[error("it may or may not have been delivered: {0}")]
    Unknown(Error),
    /// The client has ended. The request was never sent.
    #[error("not sent: {0}")]
    NotSent(Error),
    /// The message is larger than the node's limit.
    #[error("the message has {bytes} bytes, and the node takes {bytes_max}{}", delivery_warning(*.definite))]
    TooLarge {
        /// Bytes of the whole message, envelope included.
        bytes: usize,
        /// The node's limit.
        bytes_max: usize,
        /// True if the message was never sent. Otherwise an earlier node, with a higher limit, may have accepted it.
        definite: bool,
    },
    /// An id must have 1 to 64 bytes. Nothing was sent.
    #[error("an id must have 1 to 64 bytes")]
    InvalidId,
    /// Another request with this id still waits for its receipt. That request is not affected.
    #[error("a request under this id still waits for its receipt")]
    IdInUse,
    /// The body cannot be written as JSON. Nothing was sent.
    #[error("the body cannot be written as JSON: {0}")]
    Body(String),
}

/// A receipt with the status `failed`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Failure {
    /// An error code of the protocol, such as `offline`.
    pub code: String,
    /// Description for people.
    pub message: String,
    /// True if the same request may succeed later, and a repeat does no harm. The client does not repeat it by itself.
    pub retry: bool,
    /// Set if the node is overloaded. It has not carried out the request, and asks the client to send
    /// none for this many milliseconds. The program sees such a failure only if the client could not
    /// repeat the request; see [`Options::wait_out_overload`](super::Options::wait_out_overload).
    pub retry_after_ms: Option<u64>,
    /// With `closed`: the state of the message, which tells a cancel from a timeout. `None` if it is complete.
    pub state: Option<super::MessageState>,
    /// True if certainly nothing was delivered, on any connection. Always false for the code `unknown`.
    #[serde(skip)]
    pub definite: bool,
    /// The receipt as JSON text.
    #[serde(skip)]
    pub json: Arc<str>,
}

impl Failure {
    pub(super) fn retry_after(&self) -> Option<Duration> {
        self.retry_after_ms.map(Duration::from_millis)
    }

    /// Builds the failure from the `error` of a reply and the reply's text. Without an
    /// `error` the reply has the wrong type, which no node should send.
    pub(super) fn new(error: Option<Self>, json: &Arc<str>) -> Self {
        let error = error.unwrap_or_else(|| Self {
            code: "unknown".to_owned(),
            message: "the reply is of another kind than the request".to_owned(),
            ..Self::default()
        });
        Self {
            definite: error.code != "unknown",
            json: Arc::clone(json),
            ..error
        }
    }
}

impl SendError {
    /// Returns true if certainly nothing of this request was delivered. Earlier requests with the same id do not count.
    pub fn is_definite(&self) -> bool {
        match self {
            Self::Failed(failure) => failure.definite,
            Self::TooLarge { definite, .. } => *definite,
            Self::Unknown(_) => false,
            Self::NotSent(_) | Self::InvalidId | Self::IdInUse | Self::Body(_) => true,
        }
    }
}

/// Returns the suffix that warns, in an error message, that the request may have been delivered.
fn delivery_warning(definite: bool) -> &'static str {
    const DOUBT: &str = "; it may have been delivered all the same";
    if definite { "" } else { DOUBT }
}
