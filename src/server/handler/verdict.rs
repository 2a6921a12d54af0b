//! Messages that a handler judges, their bodies, and its verdicts.

use std::borrow::Cow;
use std::fmt;

use clap::ValueEnum as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use ringpost_base::error::Rejection;
use ringpost_base::error::{CloseCode, ErrorCode};
pub use ringpost_protocol::client::SendKind;
use ringpost_protocol::client::{Qos, Recipient, SendRequest, check_body};

/// A JSON value as text. A `&str` or a `String` becomes a JSON string.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Body(Box<str>);

/// Error for a body that cannot be written as JSON, or that common JSON libraries refuse.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidBody(String);

impl Body {
    /// Serializes a value.
    ///
    /// # Errors
    /// [`InvalidBody`] if the value cannot be serialized, or for the reasons of [`Self::from_json_text`].
    pub fn json(value: &(impl Serialize + ?Sized)) -> Result<Self, InvalidBody> {
        let text = serde_json::to_string(value).map_err(|error| InvalidBody(error.to_string()))?;
        Self::from_json_text(&text)
    }

    /// Checks a JSON text.
    ///
    /// # Errors
    /// [`InvalidBody`] if the text is not JSON, is nested more than 126 deep, has a number of more than 1,000 digits,
    /// or a field name of more than 50,000 bytes.
    pub fn from_json_text(text: &str) -> Result<Self, InvalidBody> {
        let text = check_body(text).map_err(|error| InvalidBody(error.to_string()))?;
        Ok(Self(text.trim_ascii().into()))
    }

    /// Wraps the body of a request, which is checked already.
    pub(crate) fn checked(text: &str) -> Self {
        Self(text.into())
    }

    /// Returns the JSON text without a copy.
    pub(crate) fn into_text(self) -> Box<str> {
        self.0
    }

    /// The JSON text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The value, if it is a string.
    pub fn text(&self) -> Option<String> {
        serde_json::from_str(&self.0).ok()
    }

    /// Deserializes the value. Prefer a type of your own: `serde_json::Value` misreads an object whose first key is
    /// `$serde_json::private::RawValue`, and the sender chooses the keys.
    ///
    /// # Errors
    /// [`serde_json::Error`] if the value is not a `T`.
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

/// A message that a client wants to send, or a change of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incoming {
    /// The id that the client chose. Id and sender together identify the message. Empty if a message with qos 0 has none.
    pub id: Box<str>,
    /// The recipient.
    pub to: Recipient,
    /// Whether this is a message or a change.
    pub kind: SendKind,
    /// The body: the new one for an edit, the text for an append, the name for a reaction, and `null` for a delete or a cancel.
    pub body: Body,
    /// Delivery guarantee.
    pub qos: Qos,
}

impl Incoming {
    pub(crate) fn of(send: &SendRequest<'_>) -> Self {
        Self {
            id: Box::from(&*send.id),
            to: send.to.clone(),
            kind: send.meta.kind.clone(),
            body: Body::checked(&send.body),
            qos: send.qos,
        }
    }
}

/// A handler's decision about a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Send the message unchanged.
    Pass,
    /// Send this message instead, with the same id and receipt. To everyone it has qos 0, regardless of the original.
    Rewrite {
        /// The new recipient.
        to: Recipient,
        /// The new body.
        body: Body,
    },
    /// Refuse the message. The sender gets the receipt `failed`.
    Reject(Rejection),
    /// The handler has dealt with the message itself. The sender gets the receipt `sent`.
    Taken,
}

impl Verdict {
    /// Refuses a message with `not_allowed` and this text.
    pub fn reject(message: impl Into<Cow<'static, str>>) -> Self {
        Self::Reject(Rejection::new(ErrorCode::NotAllowed, message))
    }

    /// Replaces the body, the recipient or both.
    pub fn rewrite(to: impl Into<Recipient>, body: impl Into<Body>) -> Self {
        let (to, body) = (to.into(), body.into());
        Self::Rewrite { to, body }
    }
}

/// The error that ended a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SessionError {
    /// The client broke the WebSocket protocol or its limits: 1002, 1007 or 1009.
    Violation(CloseCode),
    /// The client sent ten invalid messages in a row: 4500.
    NotTheProtocol,
    /// The client kept exceeding its rate limit: 4429.
    RateLimited,
    /// The client read too slowly: 4413.
    TooSlow,
    /// The client sent nothing within the heartbeat time: 4408.
    HeartbeatMissed,
    /// The user's owner was unreachable, so the session got no welcome: 1013.
    Unreachable,
    /// A call of the handler for this session panicked: 1011.
    Panicked,
}

impl SessionError {
    /// The error behind a close code that a node has sent.
    pub(crate) fn of(code: u16) -> Option<Self> {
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
    fn a_text_becomes_a_json_string_and_json_text_stays_unchanged() {
        assert_eq!(Body::from("a \"b\"\n").as_str(), r#""a \"b\"\n""#);
        assert_eq!(Body::from("x").text().as_deref(), Some("x"));
        let object = Body::from_json_text(r#" {"a": 1.0} "#).unwrap();
        assert_eq!(object.as_str(), r#"{"a": 1.0}"#);
        assert_eq!(object.text(), None);
        let list = Body::json(&[1, 2]).unwrap();
        assert_eq!(list.parse::<Vec<u8>>().unwrap(), [1, 2]);
    }

    #[test]
    fn invalid_or_deeply_nested_json_is_rejected() {
        assert!(Body::from_json_text("{").is_err());
        assert!(Body::from_json_text("1 2").is_err());
        let nested = |levels: usize| [vec!["["; levels], vec!["]"; levels]].concat().concat();
        assert!(Body::from_json_text(&nested(126)).is_ok());
        assert!(Body::from_json_text(&nested(127)).is_err());
    }
}
