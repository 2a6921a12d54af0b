//! The backend's response to a client's call.

use std::ops::RangeInclusive;

use ringpost_base::util::raw_json::RawJson;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_protocol::client::{CallError, check_body};
use serde::{Deserialize, Deserializer};

/// The allowed length of an application's error code.
const CODE_BYTES: RangeInclusive<usize> = 1..=64;

#[derive(Deserialize)]
struct Response<'a> {
    #[serde(default, borrow, deserialize_with = "even_if_null")]
    result: Option<RawJson<'a>>,
    error: Option<Error>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Error {
    Message(String),
    Coded {
        code: serde_json::Value,
        #[serde(default)]
        message: String,
    },
}

fn even_if_null<'de, D: Deserializer<'de>>(json: D) -> Result<Option<RawJson<'de>>, D::Error> {
    Deserialize::deserialize(json).map(Some)
}

/// Parses `{"result":…}`, `{"error":"…"}` or `{"error":{"code":…,"message":"…"}}`, and returns the
/// result as validated JSON, or the error. Returns `None` for anything else.
pub fn parse_call_response(body: &[u8]) -> Option<Result<Box<str>, CallError>> {
    // serde would also read a struct from a list.
    let is_object = body.trim_ascii_start().starts_with(b"{");
    let response: Response<'_> = serde_json::from_slice(body).ok().filter(|_| is_object)?;
    let (app_code, message) = match response.error {
        None => return Some(Ok(check_body(response.result?.get()).ok()?.into())),
        Some(Error::Message(message)) => (None, message),
        Some(Error::Coded { code, message }) => (Some(checked_code(&code)?), message),
    };
    let rejection = Rejection::new(ErrorCode::NotAllowed, message);
    Some(Err(CallError {
        rejection,
        app_code,
    }))
}

fn checked_code(code: &serde_json::Value) -> Option<Box<str>> {
    let number = code.as_i64().map(|number| number.to_string());
    let code = code.as_str().or(number.as_deref())?;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    (CODE_BYTES.contains(&code.len()) && code.bytes().all(is_allowed)).then(|| code.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(body: &str) -> Option<String> {
        Some(match parse_call_response(body.as_bytes())? {
            Ok(result) => result.into(),
            Err(error) => format!("{:?} {}", error.app_code, error.rejection.message),
        })
    }

    #[test]
    fn a_response_has_a_result_or_an_error() {
        for (body, expected) in [
            (r#"{"result":null}"#, "null"),
            (r#"{"result":[1.0],"error":null}"#, "[1.0]"),
            (r#"{"result":1,"error":"no"}"#, "None no"),
            (
                r#"{"error":{"code":"a.b","message":"no"}}"#,
                r#"Some("a.b") no"#,
            ),
            (r#"{"error":{"code":409}}"#, r#"Some("409") "#),
        ] {
            assert_eq!(outcome(body).as_deref(), Some(expected), "{body}");
        }
    }

    #[test]
    fn anything_else_is_invalid() {
        let long = format!(r#"{{"error":{{"code":"{}"}}}}"#, "a".repeat(65));
        for body in [
            "",
            "{}",
            "[1,null]",
            r#"{"error":1}"#,
            r#"{"error":{"message":"no"}}"#,
            r#"{"error":{"code":"two words"}}"#,
            &long,
        ] {
            assert_eq!(outcome(body), None, "{body}");
        }
    }
}
