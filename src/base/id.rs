//! Strongly typed identifiers for nodes, zones and processes.
//!
//! String IDs are validated on construction, cheap to clone, and compared bytewise.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The maximum length of a node ID, in bytes.
pub const NODE_ID_BYTES_MAX: usize = 64;

/// The error returned for an invalid identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages are self-explanatory")]
pub enum InvalidId {
    #[error("it is empty")]
    Empty,
    #[error("it is longer than {0} bytes")]
    TooLong(usize),
    #[error("it contains the character {0:?}, which is not allowed")]
    Character(char),
}

/// The unique name of a node in its cluster: 1-64 characters from `A-Z a-z 0-9 . _ -`.
///
/// A node's position on the ring depends only on its ID, so a node that restarts with the same ID
/// owns the same keys again.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(Arc<str>);

impl NodeId {
    /// Creates a node ID.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidId`] if `name` is empty, is longer than 64 bytes, or contains a disallowed
    /// character.
    pub fn new(name: &str) -> Result<Self, InvalidId> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        check(name, NODE_ID_BYTES_MAX, allowed)?;
        Ok(Self(name.into()))
    }
}

/// The name of a zone, which is a group of nodes that can fail together. Follows the same rules as
/// [`NodeId`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ZoneName(Arc<str>);

impl ZoneName {
    /// Creates a zone name.
    ///
    /// # Errors
    ///
    /// See [`NodeId::new`].
    pub fn new(zone: &str) -> Result<Self, InvalidId> {
        NodeId::new(zone).map(|name| Self(name.0))
    }
}

/// Formats untrusted text for logging by quoting, escaping and truncating it.
///
/// The output is at most 10 bytes per displayed character, plus 24.
#[derive(Debug, Clone, Copy)]
#[doc(hidden)]
pub struct Quoted<'a> {
    text: &'a str,
    chars_max: usize,
}

impl<'a> Quoted<'a> {
    /// Displays up to 64 characters of `text`, which is enough to recognize a name.
    pub fn new(text: &'a str) -> Self {
        Self::up_to(64, text)
    }

    /// Displays up to `chars_max` characters of `text`.
    pub fn up_to(chars_max: usize, text: &'a str) -> Self {
        Self { text, chars_max }
    }
}

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.text.char_indices().nth(self.chars_max) {
            None => write!(f, "{:?}", self.text),
            Some((index, _)) => write!(
                f,
                "{:?}... ({} bytes)",
                &self.text[..index],
                self.text.len()
            ),
        }
    }
}

/// Checks that `text` has 1 to `bytes_max` bytes, and only `allowed` characters.
///
/// # Errors
///
/// Returns the first rule that `text` breaks.
#[doc(hidden)]
pub fn check(
    text: &str,
    bytes_max: usize,
    allowed: impl Fn(char) -> bool,
) -> Result<(), InvalidId> {
    if text.is_empty() {
        return Err(InvalidId::Empty);
    }
    if text.len() > bytes_max {
        return Err(InvalidId::TooLong(bytes_max));
    }
    match text.chars().find(|&c| !allowed(c)) {
        Some(c) => Err(InvalidId::Character(c)),
        None => Ok(()),
    }
}

/// Distinguishes successive processes that use the same node ID.
///
/// A generation is the process's start time in milliseconds since the Unix epoch, and increases
/// with every restart.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Generation(pub u64);

impl Generation {
    /// The exclusive upper bound, which keeps generations exactly representable in JSON and
    /// JavaScript.
    pub const END: u64 = 1 << 53;

    /// Returns the next generation, or `None` if it would reach [`Self::END`].
    pub fn next(self) -> Option<Self> {
        let next = self.0.checked_add(1)?;
        (next < Self::END).then_some(Self(next))
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// Implements `as_str`, `Borrow<str>`, `Display`, `Debug` and serde for string newtypes.
#[macro_export]
#[doc(hidden)]
macro_rules! impl_string_id {
    ($($name:ident),*) => {$(
        impl $name {
            /// Returns the identifier as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&self.0)
            }
        }
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Debug::fmt(&*self.0, f)
            }
        }
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text: String = serde::Deserialize::deserialize(deserializer)?;
                Self::new(&text).map_err(serde::de::Error::custom)
            }
        }
    )*};
}
impl_string_id!(NodeId, ZoneName);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_generation_has_no_successor() {
        assert_eq!(Generation(7).next(), Some(Generation(8)));
        assert_eq!(Generation(Generation::END - 1).next(), None);
        assert_eq!(Generation(u64::MAX).next(), None);
    }

    #[test]
    fn quoted_text_is_escaped_and_truncated() {
        let quoted = |text: &str| Quoted::new(text).to_string();
        assert_eq!(quoted("Zo\u{eb} 🦀"), "\"Zo\u{eb} 🦀\"");
        assert_eq!(quoted("a\n\u{1b}[31m\""), r#""a\n\u{1b}[31m\"""#);
        assert_eq!(quoted("\u{202e}\u{2028}"), r#""\u{202e}\u{2028}""#);
        let truncated = format!("\"{}\"... (256 bytes)", "x".repeat(64));
        assert_eq!(quoted(&"x".repeat(256)), truncated);
        assert_eq!(quoted(&"x".repeat(64)), format!("\"{}\"", "x".repeat(64)));
        assert!(quoted(&"\u{10ffff}".repeat(64)).len() < 64 * 10 + 24);
    }

    #[test]
    fn node_ids_are_short_and_ascii() {
        assert!(NodeId::new("ringpost-0.eu_west").is_ok());
        assert_eq!(NodeId::new("n 1"), Err(InvalidId::Character(' ')));
        assert_eq!(NodeId::new(&"n".repeat(65)), Err(InvalidId::TooLong(64)));
    }
}
