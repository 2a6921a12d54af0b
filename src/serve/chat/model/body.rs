//! Limits on message bodies, which ensure that common JSON libraries can parse every message.
//!
//! Without these limits, a single message could block an inbox. A recipient that cannot parse the
//! message never acknowledges it, and so receives it again on every reconnect.

use ringpost_base::util::raw_json::RawJson;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::util::json_text::string_end;

/// Maximum nesting depth of arrays and objects in a body. `serde_json` parses up to 127 levels, and
/// the enclosing message uses one of them.
pub const BODY_DEPTH_MAX: usize = 126;
/// Maximum number of digits in a number, including its fraction and exponent. This is Jackson's
/// limit. Python's is 4,300.
const NUMBER_DIGITS_MAX: usize = 1000;
/// Maximum length of a field name in bytes, before unescaping. This is Jackson's limit.
const NAME_BYTES_MAX: usize = 50_000;

/// The reason that a message body is invalid. Retrying with the same body will fail again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    #[error("the body is not JSON")]
    NotJson,
    #[error("the body has a number of more than {NUMBER_DIGITS_MAX} digits")]
    LongNumber,
    #[error("the body is nested deeper than {BODY_DEPTH_MAX} levels")]
    TooDeep,
    #[error("the body has a field name of more than {NAME_BYTES_MAX} bytes")]
    LongName,
}

impl From<BodyError> for Rejection {
    fn from(error: BodyError) -> Self {
        Self::new(ErrorCode::BadRequest, error.to_string())
    }
}

/// Checks that `body` is a single JSON value within the limits, and returns it with surrounding
/// whitespace trimmed.
pub fn check_body(body: &str) -> Result<&str, BodyError> {
    let value: RawJson<'_> = serde_json::from_str(body).map_err(|_| BodyError::NotJson)?;
    check_body_limits(value.get())
}

/// Checks `body` against the limits. It must already be known to be valid JSON.
pub fn check_body_limits(body: &str) -> Result<&str, BodyError> {
    // Each nesting level takes two brackets, so a body this short cannot exceed any limit.
    if body.len() <= 2 * BODY_DEPTH_MAX {
        return Ok(body);
    }
    let mut rest = body.as_bytes();
    let mut depth = 0_usize;
    let mut digits = 0;
    let mut string_bytes = 0;
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        match byte {
            b'0'..=b'9' if digits == NUMBER_DIGITS_MAX => return Err(BodyError::LongNumber),
            b'0'..=b'9' => digits += 1,
            // Consecutive numbers are always separated by a comma, so nothing else has to reset the
            // count.
            b',' => digits = 0,
            b'[' | b'{' if depth == BODY_DEPTH_MAX => return Err(BodyError::TooDeep),
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            b'"' => {
                let end = string_end(rest, 0);
                (string_bytes, rest) = (end.saturating_sub(1), &rest[end..]);
            }
            b':' if string_bytes > NAME_BYTES_MAX => return Err(BodyError::LongName),
            _ => {}
        }
    }
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digit_limit_includes_fraction_and_exponent() {
        let forms = ["#", "-#", "[1,#,2]", r#"{"a":#,"b":2}"#];
        for (form, fixed_digits) in forms
            .map(|form| (form, 0))
            .into_iter()
            .chain([("0.#", 1), ("1.5e-#", 2)])
        {
            let body = |digits: usize| form.replace('#', &"7".repeat(digits - fixed_digits));
            assert!(check_body_limits(&body(1000)).is_ok(), "{form}");
            assert!(check_body_limits(&body(1001)).is_err(), "{form}");
        }
    }

    #[test]
    fn digits_and_brackets_in_strings_do_not_count() {
        let text = "7".repeat(2000) + &"[".repeat(200);
        for form in [
            r##""#""##,
            r##"["\"#"]"##,
            r##"["\\","#"]"##,
            r##"{"\\\"#":1}"##,
        ] {
            assert!(
                check_body_limits(&form.replace('#', &text)).is_ok(),
                "{form}"
            );
        }
        let after_a_backslash = format!(r#"["\\",{}]"#, "7".repeat(1001));
        assert!(check_body_limits(&after_a_backslash).is_err());
    }

    #[test]
    fn sibling_values_add_no_depth() {
        assert!(check_body_limits(&format!("[{}1]", "[{}],".repeat(500))).is_ok());
    }

    #[test]
    fn limits_field_names_but_not_string_values() {
        let object =
            |name, value| format!(r#"{{"{}" : "{}"}}"#, "n".repeat(name), "v".repeat(value));
        assert!(check_body_limits(&object(50_000, 60_000)).is_ok());
        assert!(check_body_limits(&object(50_001, 1)).is_err());
    }
}
