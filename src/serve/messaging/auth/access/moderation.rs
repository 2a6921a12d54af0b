//! Moderation: the `check` rule option, and the backend's response to a moderation callback.

use ringpost_base::util::raw_json::RawJson;
use ringpost_protocol::client::{BodyError, check_body};
use serde::{Deserialize, Deserializer};

/// Maximum length of the rejection reason passed to the sender, in characters. Longer reasons are
/// truncated.
const REASON_CHARS_MAX: usize = 500;

/// The value of a rule's `check` option, which selects who reviews client messages before they are
/// accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Check {
    /// The backend at `--access-url`.
    Backend,
    /// No one, even if a later rule has `check = "backend"`.
    #[serde(rename = "none")]
    Exempt,
}

/// The backend's decision about a message or edit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModerationResponse {
    /// Send it unchanged.
    Allow,
    /// Send it with this body instead. The body has been validated as JSON.
    Replace(String),
    /// Reject it.
    Reject {
        /// An optional explanation for the sender.
        reason: Option<String>,
    },
}

/// An invalid response to a moderation callback. The message is not sent.
///
/// This error is logged, so it never includes any part of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ModerationResponseError {
    /// The response is not JSON, or a field is missing or has the wrong type.
    #[error("\"allow\" must be true or false")]
    Malformed,
    /// The replacement is not a valid message body.
    #[error(transparent)]
    Body(#[from] BodyError),
}

#[derive(Deserialize)]
struct ResponseJson<'a> {
    allow: bool,
    #[serde(borrow, default, deserialize_with = "present")]
    body: Option<RawJson<'a>>,
    #[serde(borrow)]
    reason: Option<RawJson<'a>>,
}

/// Deserializes `null` as `Some`. If `"body":null` were treated as absent, a backend that tried to
/// blank a message would let the original through.
fn present<'de, D: Deserializer<'de>>(field: D) -> Result<Option<RawJson<'de>>, D::Error> {
    Deserialize::deserialize(field).map(Some)
}

impl ModerationResponse {
    /// Parses the body of the backend's response. Unknown fields are ignored.
    pub fn parse(json: &[u8]) -> Result<Self, ModerationResponseError> {
        let response: ResponseJson<'_> =
            serde_json::from_slice(json).map_err(|_| ModerationResponseError::Malformed)?;
        Ok(match (response.allow, response.body) {
            (true, None) => Self::Allow,
            (true, Some(body)) => Self::Replace(check_body(body.get())?.to_owned()),
            (false, _) => Self::Reject {
                // The rejection stands even if its reason is not a valid string.
                reason: response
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
    fn only_an_approval_without_a_body_keeps_the_original() {
        let replace = |body: &str| Ok(ModerationResponse::Replace(body.to_owned()));
        let reject = |reason| Ok(ModerationResponse::Reject { reason });
        let long_reason = format!(r#"{{"allow":false,"reason":"{}"}}"#, "é".repeat(501));
        let long_number = format!(r#"{{"allow":true,"body":{}}}"#, "1".repeat(1001));
        for (json, expected) in [
            (
                r#"{"allow":true,"for_ms":5}"#,
                Ok(ModerationResponse::Allow),
            ),
            (r#"{"allow":true,"body": [1.0, 2] }"#, replace("[1.0, 2]")),
            (r#"{"allow":true,"body":null}"#, replace("null")),
            (r#"{"allow":false,"body":1,"reason":5}"#, reject(None)),
            (&long_reason, reject(Some("é".repeat(500)))),
            (&long_number, Err(BodyError::LongNumber.into())),
            (
                r#"{"allow":"yes"}"#,
                Err(ModerationResponseError::Malformed),
            ),
            ("{}", Err(ModerationResponseError::Malformed)),
        ] {
            assert_eq!(
                ModerationResponse::parse(json.as_bytes()),
                expected,
                "{json}"
            );
        }
    }
}
