//! Tags, the string key-value pairs that a backend can attach to a message.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringpost_common::error::{ErrorCode, Rejection};

/// Maximum size of a message's tags as a JSON object, in bytes. The value is a judgment call: tags
/// only label a message, and its data belongs in the body.
pub const TAGS_BYTES_MAX: usize = 8 * 1024;

/// The name prefix of the tags that the node adds to describe a change.
pub(super) const RESERVED_PREFIX: &str = "ringpost.";

/// A message's tags. The default is empty, and cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tags(Option<Arc<str>>);

impl Tags {
    /// Validates `tags` and encodes them as JSON.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::TooLarge`] if they exceed [`TAGS_BYTES_MAX`], or
    /// [`ErrorCode::BadRequest`] if a name starts with `ringpost.`.
    pub fn new(tags: &BTreeMap<String, String>) -> Result<Self, Rejection> {
        if tags.is_empty() {
            return Ok(Self::default());
        }
        if tags.keys().any(|name| name.starts_with(RESERVED_PREFIX)) {
            let message = format!("tag names that start with `{RESERVED_PREFIX}` are reserved");
            return Err(Rejection::new(ErrorCode::BadRequest, message));
        }
        let json = serde_json::to_string(tags).expect("a string map always serializes");
        if json.len() > TAGS_BYTES_MAX {
            let message = format!("the tags may have at most {TAGS_BYTES_MAX} bytes");
            return Err(Rejection::new(ErrorCode::TooLarge, message));
        }
        Ok(Self(Some(json.into())))
    }

    /// Returns the tags as a JSON object, or an empty string if there are none.
    pub fn as_str(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_the_encoded_size() {
        let tags = |bytes| Tags::new(&[("a".to_owned(), "v".repeat(bytes))].into());
        assert_eq!(tags(1).unwrap().as_str(), r#"{"a":"v"}"#);
        assert!(tags(TAGS_BYTES_MAX - 8).is_ok());
        let rejection = tags(TAGS_BYTES_MAX - 7).unwrap_err();
        assert_eq!(rejection.code, ErrorCode::TooLarge);
        assert_eq!(Tags::new(&BTreeMap::new()), Ok(Tags::default()));
    }

    #[test]
    fn rejects_reserved_names() {
        let tags = Tags::new(&[("ringpost.type".to_owned(), "changed".to_owned())].into());
        assert_eq!(tags.unwrap_err().code, ErrorCode::BadRequest);
    }
}
