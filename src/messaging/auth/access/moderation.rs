//! Moderation: the option `check` of a rule, and the backend's answer about a message.

use ringpost_protocol::client::{BodyError, check_body};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// Maximum length of the reason that a sender is told, in characters. The rest is cut off.
const REASON_CHARS_MAX: usize = 500;

/// Who sees the messages of clients before they are accepted, as a rule names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Check {
    /// The backend at `--access-url`.
    Backend,
}

/// What the backend wants done with a message or an edit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckAnswer {
    /// Send it unchanged.
    Allow,
    /// Send it with this body, a checked JSON value.
    Replace(String),
    /// Refuse it.
    Reject {
        /// The text for the sender, if the backend gives one.
        reason: Option<String>,
    },
}

/// Why the backend's response is not a [`CheckAnswer`]. The message is not sent.
/// The error is logged, so it quotes nothing of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AnswerError {
    /// The text is not JSON, or a field is missing or has a wrong type.
    #[error("it needs \"allow\" as true or false")]
    Malformed,
    /// The replacement is not a valid message body.
    #[error(transparent)]
    Body(#[from] BodyError),
}

#[derive(Deserialize)]
struct AnswerJson<'a> {
    allow: bool,
    #[serde(borrow, default, deserialize_with = "present")]
    body: Option<&'a RawValue>,
    #[serde(borrow)]
    reason: Option<&'a RawValue>,
}

/// Reads `null` as `Some`. If `"body":null` counted as absent, a backend that blanks a message would let the original through.
fn present<'de, D: Deserializer<'de>>(field: D) -> Result<Option<&'de RawValue>, D::Error> {
    Deserialize::deserialize(field).map(Some)
}

impl CheckAnswer {
    /// Parses the body of the backend's response. Unknown fields are ignored.
    pub fn parse(json: &[u8]) -> Result<Self, AnswerError> {
        let answer: AnswerJson<'_> =
            serde_json::from_slice(json).map_err(|_| AnswerError::Malformed)?;
        Ok(match (answer.allow, answer.body) {
            (true, None) => Self::Allow,
            (true, Some(body)) => Self::Replace(check_body(body.get())?.to_owned()),
            (false, _) => Self::Reject {
                // A refusal holds even if its reason is no valid string.
                reason: answer
                    .reason
                    .and_then(|reason| serde_json::from_str::<String>(reason.get()).ok())
                    .map(|reason| reason.chars().take(REASON_CHARS_MAX).collect()),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_yes_without_a_body_lets_the_text_through() {
        let replace = |body: &str| Ok(CheckAnswer::Replace(body.to_owned()));
        let reject = |reason| Ok(CheckAnswer::Reject { reason });
        let long_reason = format!(r#"{{"allow":false,"reason":"{}"}}"#, "é".repeat(501));
        let long_number = format!(r#"{{"allow":true,"body":{}}}"#, "1".repeat(1001));
        for (json, expected) in [
            (r#"{"allow":true,"for_ms":5}"#, Ok(CheckAnswer::Allow)),
            (r#"{"allow":true,"body": [1.0, 2] }"#, replace("[1.0, 2]")),
            (r#"{"allow":true,"body":null}"#, replace("null")),
            (r#"{"allow":false,"body":1,"reason":5}"#, reject(None)),
            (&long_reason, reject(Some("é".repeat(500)))),
            (&long_number, Err(BodyError::LongNumber.into())),
            (r#"{"allow":"yes"}"#, Err(AnswerError::Malformed)),
            ("{}", Err(AnswerError::Malformed)),
        ] {
            assert_eq!(CheckAnswer::parse(json.as_bytes()), expected, "{json}");
        }
    }
}
