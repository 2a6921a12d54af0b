//! The values that a handler receives and returns: messages, bodies, verdicts and errors.

use std::borrow::Cow;
use std::fmt;

use clap::ValueEnum as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use ringpost_common::error::Rejection;
use ringpost_common::error::{CloseCode, ErrorCode};
pub use ringpost_protocol::client::SendKind;
use ringpost_protocol::client::{Qos, Recipient, SendRequest, check_body};

/// A message body: a single JSON value, stored as text.
///
/// Converting from a `&str` or `String` produces a JSON *string*. For any other value, use
/// [`Body::json`] or [`Body::from_json_text`].
///
/// # Examples
///
/// ```
/// # mod ringpost { pub use ringpost_engine::handler::*; }
/// use ringpost::Body;
///
/// assert_eq!(Body::from("hello").as_str(), r#""hello""#);
/// assert_eq!(Body::json(&[1, 2]).unwrap().as_str(), "[1,2]");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Body(Box<str>);

/// The error returned when a body is not valid JSON, or exceeds the limits of common JSON
/// libraries.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidBody(String);

impl Body {
    /// Creates a body by serializing `value` as JSON.
    ///
    /// # Errors
    /// Returns [`InvalidBody`] if serialization fails, or if the result exceeds the limits listed
    /// for [`Self::from_json_text`].
    pub fn json(value: &(impl Serialize + ?Sized)) -> Result<Self, InvalidBody> {
        let text = serde_json::to_string(value).map_err(|error| InvalidBody(error.to_string()))?;
        Self::from_json_text(&text)
    }

    /// Creates a body from JSON text, after validating it.
    ///
    /// # Errors
    /// Returns [`InvalidBody`] if the text is not valid JSON, is nested more than 126 levels deep,
    /// or contains a number with more than 1,000 digits or a key longer than 50,000 bytes.
    pub fn from_json_text(text: &str) -> Result<Self, InvalidBody> {
        let text = check_body(text).map_err(|error| InvalidBody(error.to_string()))?;
        Ok(Self(text.trim_ascii().into()))
    }

    /// Wraps JSON text that has already been validated, such as a request body.
    pub(crate) fn from_validated(text: &str) -> Self {
        Self(text.into())
    }

    /// Converts the body into its JSON text without copying.
    pub(crate) fn into_text(self) -> Box<str> {
        self.0
    }

    /// Returns the JSON text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the decoded string if the body is a JSON string, and `None` otherwise.
    pub fn text(&self) -> Option<String> {
        serde_json::from_str(&self.0).ok()
    }

    /// Deserializes the body into a `T`.
    ///
    /// Prefer a concrete type over `serde_json::Value`. The sender controls the object keys, and
    /// `Value` misinterprets an object whose first key is `$serde_json::private::RawValue`.
    ///
    /// # Errors
    /// Returns a [`serde_json::Error`] if the body cannot be deserialized as a `T`.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_str(&self.0)
    }
}

impl<T: AsRef<str>> From<T> for Body {
    fn from(text: T) -> Self {
        Self(serde_json::Value::from(text.as_ref()).to_string().into())
    }
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A message, or a change to one, that a client has asked to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incoming {
    /// The client-chosen ID, which identifies the message together with its sender. Empty if a QoS
    /// 0 message was sent without one.
    pub id: Box<str>,
    /// The recipient.
    pub to: Recipient,
    /// Whether this is a new message or a change to an existing one.
    pub kind: SendKind,
    /// The message body. For a change, this is the new body of an edit, the text of an append, the
    /// name of a reaction, or `null` for a delete or cancel.
    pub body: Body,
    /// The requested delivery guarantee.
    pub qos: Qos,
}

impl Incoming {
    pub(crate) fn from_request(send: &SendRequest<'_>) -> Self {
        Self {
            id: Box::from(&*send.id),
            to: send.to.clone(),
            kind: send.meta.kind.clone(),
            body: Body::from_validated(&send.body),
            qos: send.qos,
        }
    }
}

/// A handler's decision on an [`Incoming`] message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Send the message unchanged.
    Pass,
    /// Send a different message in its place, with the same ID and receipt. A message readdressed
    /// to everyone always uses QoS 0.
    Rewrite {
        /// The new recipient.
        to: Recipient,
        /// The new body.
        body: Body,
    },
    /// Reject the message. The sender receives a `failed` receipt.
    Reject(Rejection),
    /// Do not send the message, because the handler has consumed it. The sender receives a `sent`
    /// receipt.
    Handled,
}

impl Verdict {
    /// Returns a verdict that rejects the message with the code `not_allowed` and the given error
    /// message.
    pub fn reject(message: impl Into<Cow<'static, str>>) -> Self {
        Self::Reject(Rejection::new(ErrorCode::NotAllowed, message))
    }

    /// Returns a verdict that sends `body` to `to` in place of the original message.
    pub fn rewrite(to: impl Into<Recipient>, body: impl Into<Body>) -> Self {
        let to = to.into();
        let body = body.into();
        Self::Rewrite { to, body }
    }
}

/// The error that ended a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SessionError {
    /// The client violated the WebSocket protocol or a size limit (close code 1002, 1007 or 1009).
    Violation(CloseCode),
    /// The client sent ten invalid messages in a row (close code 4500).
    NotTheProtocol,
    /// The client persistently exceeded its rate limit (close code 4429).
    RateLimited,
    /// The client read too slowly (close code 4413).
    TooSlow,
    /// The client sent nothing within the heartbeat timeout (close code 4408).
    HeartbeatMissed,
    /// The user's owner was unreachable, so the session never received its `welcome` (close code
    /// 1013).
    Unreachable,
    /// A handler method panicked while serving this session (close code 1011).
    Panicked,
}

impl SessionError {
    /// Maps a close code sent by the node to an error, or to `None` if it does not indicate one.
    pub(crate) fn from_close_code(code: u16) -> Option<Self> {
        let codes = CloseCode::value_variants();
        let code = *codes.iter().find(|known| known.number() == code)?;
        Some(match code {
            CloseCode::Protocol | CloseCode::InvalidUtf8 | CloseCode::TooBig => {
                Self::Violation(code)
            }
            CloseCode::NotTheProtocol => Self::NotTheProtocol,
            CloseCode::RateLimited => Self::RateLimited,
            CloseCode::TooSlow => Self::TooSlow,
            CloseCode::HeartbeatMissed => Self::HeartbeatMissed,
            CloseCode::TryLater => Self::Unreachable,
            CloseCode::Internal => Self::Panicked,
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_strings_and_preserves_json_text() {
        assert_eq!(Body::from("a \"b\"\n").as_str(), r#""a \"b\"\n""#);
        assert_eq!(Body::from("x").text().as_deref(), Some("x"));
        let object = Body::from_json_text(r#" {"a": 1.0} "#).unwrap();
        assert_eq!(object.as_str(), r#"{"a": 1.0}"#);
        assert_eq!(object.text(), None);
        let list = Body::json(&[1, 2]).unwrap();
        assert_eq!(list.parse::<Vec<u8>>().unwrap(), [1, 2]);
    }

    #[test]
    fn rejects_invalid_or_deeply_nested_json() {
        assert!(Body::from_json_text("{").is_err());
        assert!(Body::from_json_text("1 2").is_err());
        let nested = |levels: usize| [vec!["["; levels], vec!["]"; levels]].concat().concat();
        assert!(Body::from_json_text(&nested(126)).is_ok());
        assert!(Body::from_json_text(&nested(127)).is_err());
    }
}
