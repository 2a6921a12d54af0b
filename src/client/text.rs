//! Decodes the text of an open message, which grows by appends. A sender may cut the text between the two
//! halves of a UTF-16 surrogate pair. JSON can express such a lone surrogate, and a [`String`] cannot.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Visitor};

/// A part of a text. Lone surrogates at its two ends are kept in `ends`; those in the middle have become U+FFFD.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TextPiece {
    pub text: String,
    pub ends: LoneSurrogates,
}

/// The lone surrogates at the ends of a [`TextPiece`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoneSurrogates {
    /// The second half of a character, before the text.
    pub low: Option<u16>,
    /// The first half of a character, after the text.
    pub high: Option<u16>,
}

/// Returns the surrogate that these three bytes encode in WTF-8.
fn surrogate(bytes: &[u8]) -> Option<u16> {
    let &[0xED, second @ 0xA0..=0xBF, third] = bytes else {
        return None;
    };
    Some(0xD000 | (u16::from(second & 0x3F) << 6) | u16::from(third & 0x3F))
}

/// Returns the character of a surrogate pair, or U+FFFD for each half that is alone.
pub(super) fn joined(high: Option<u16>, low: Option<u16>) -> impl Iterator<Item = char> {
    char::decode_utf16(high.into_iter().chain(low))
        .map(|decoded| decoded.unwrap_or(char::REPLACEMENT_CHARACTER))
}

impl TextPiece {
    fn from_wtf8(mut bytes: &[u8]) -> Self {
        let low = bytes
            .get(..3)
            .and_then(surrogate)
            .filter(|unit| *unit >= 0xDC00);
        if low.is_some() {
            bytes = &bytes[3..];
        }
        let last = bytes.len().saturating_sub(3);
        let high = surrogate(&bytes[last..]).filter(|unit| *unit < 0xDC00);
        if high.is_some() {
            bytes = &bytes[..last];
        }
        let mut text = String::with_capacity(bytes.len());
        for chunk in bytes.utf8_chunks() {
            text.push_str(chunk.valid());
            // The three bytes of a surrogate come as three invalid chunks. Only the first one becomes U+FFFD.
            if chunk.invalid() == [0xED] {
                text.push(char::REPLACEMENT_CHARACTER);
            }
        }
        let ends = LoneSurrogates { low, high };
        Self { text, ends }
    }
}

impl<'de> Deserialize<'de> for TextPiece {
    fn deserialize<D: Deserializer<'de>>(text: D) -> Result<Self, D::Error> {
        struct Wtf8;

        impl Visitor<'_> for Wtf8 {
            type Value = TextPiece;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<TextPiece, E> {
                Ok(TextPiece::from_wtf8(bytes))
            }
        }

        // `serde_json` allows lone surrogates only in a string that is read as bytes.
        text.deserialize_bytes(Wtf8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halves_at_the_ends_are_kept_and_others_are_replaced() {
        let (low, high) = (Some(0xDE00), Some(0xD83D));
        for (json, low, text, high) in [
            (r#""""#, None, "", None),
            (r#""\ud83d\ude00 한\n""#, None, "😀 한\n", None),
            (r#""\ud83d""#, None, "", high),
            (r#""\ude00""#, low, "", None),
            (r#""\ude00a\uD83D""#, low, "a", high),
            (r#""\ud83da\ude00""#, None, "\u{FFFD}a\u{FFFD}", None),
            (r#""\ud83d\ud83d""#, None, "\u{FFFD}", high),
            (r#""\\ud83d""#, None, r"\ud83d", None),
        ] {
            let piece: TextPiece = serde_json::from_str(json).unwrap();
            let expected = (text, LoneSurrogates { low, high });
            assert_eq!((&*piece.text, piece.ends), expected, "{json}");
        }
        assert!(serde_json::from_str::<TextPiece>("1").is_err());
    }
}
