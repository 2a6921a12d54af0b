//! Request errors.

use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;

use super::error::Error;

/// The reason a request failed.
///
/// A failed request may still have taken effect. Use [`SendError::is_definite`] to find out whether
/// that is possible.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The cluster rejected the request. Unless [`Failure::definite`] is `true`, the message may
    /// still have been delivered.
    #[error("{}: {}{}", .0.code, .0.message, delivery_warning(.0.definite))]
    Failed(Box<Failure>),
    /// The message may or may not have been delivered. Either the connection dropped before the
    /// receipt for a transient message arrived, or the client stopped.
    #[error("the message may or may not have been delivered: {0}")]
    Unknown(Error),
    /// The client stopped before the request was sent.
    #[error("not sent: {0}")]
    NotSent(Error),
    /// The message exceeds the node's size limit.
    #[error("the message is {bytes} bytes, but the node's limit is {bytes_max}{}", delivery_warning(*.definite))]
    TooLarge {
        /// The size of the encoded request in bytes, including the envelope.
        bytes: usize,
        /// The node's limit in bytes.
        bytes_max: usize,
        /// `true` if the message was never sent. Otherwise, a previous node with a higher limit may
        /// have accepted it.
        definite: bool,
    },
    /// The ID is not 1-64 bytes long. Nothing was sent.
    #[error("the ID must be 1-64 bytes long")]
    InvalidId,
    /// Another request with the same ID is still awaiting its receipt. That request is unaffected.
    #[error("a request with this ID is already in flight")]
    IdInUse,
    /// The body could not be serialized as JSON. Nothing was sent.
    #[error("cannot serialize the body as JSON: {0}")]
    Body(String),
}

/// The details of a receipt whose status is `failed`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Failure {
    /// The protocol error code, such as `offline`.
    pub code: String,
    /// A human-readable description.
    pub message: String,
    /// `true` if the request is safe to retry and may succeed later. Retrying is up to the
    /// application.
    pub retry: bool,
    /// Set if the node is overloaded. The request was not executed, and the node wants no further
    /// requests for this many milliseconds.
    ///
    /// The application sees such a failure only if the client could not retry the request itself.
    /// See [`Options::wait_out_overload`](super::Options::wait_out_overload).
    pub retry_after_ms: Option<u64>,
    /// For the error code `closed`, the state of the target message, which distinguishes a
    /// cancellation from a timeout. `None` if the message completed normally.
    pub state: Option<super::MessageState>,
    /// `true` if the message is known not to have been delivered on any connection. Always `false`
    /// for the error code `unknown`.
    #[serde(skip)]
    pub definite: bool,
    /// The raw JSON of the receipt.
    #[serde(skip)]
    pub json: Arc<str>,
}

impl Failure {
    pub(super) fn retry_after(&self) -> Option<Duration> {
        self.retry_after_ms.map(Duration::from_millis)
    }

    /// Builds a failure from a reply's `error` field and its raw JSON. A missing `error` means that
    /// the reply had the wrong type, which should never happen.
    pub(super) fn new(error: Option<Self>, json: &Arc<str>) -> Self {
        let error = error.unwrap_or_else(|| Self {
            code: "unknown".to_owned(),
            message: "the reply type does not match the request".to_owned(),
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
    /// Returns `true` if this request is known not to have been delivered.
    ///
    /// This says nothing about earlier requests that used the same ID.
    pub fn is_definite(&self) -> bool {
        match self {
            Self::Failed(failure) => failure.definite,
            Self::TooLarge { definite, .. } => *definite,
            Self::Unknown(_) => false,
            Self::NotSent(_) | Self::InvalidId | Self::IdInUse | Self::Body(_) => true,
        }
    }
}

/// Returns the error message suffix that warns of a possible delivery.
fn delivery_warning(definite: bool) -> &'static str {
    const WARNING: &str = "; it may still have been delivered";
    if definite { "" } else { WARNING }
}
