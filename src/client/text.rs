//! Decodes JSON strings that may contain unpaired UTF-16 surrogates.
//!
//! The text of an open message arrives in chunks, and a sender may split it in the middle of a
//! surrogate pair. JSON can represent the resulting lone surrogates but a [`String`] cannot, so
//! they are kept separately until the other half arrives.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Visitor};

/// A chunk of text. Lone surrogates at either end are stored in `ends`, and any others are replaced
/// with U+FFFD.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TextChunk {
    pub text: String,
    pub ends: LoneSurrogates,
}

/// The lone surrogates at the start and end of a text chunk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoneSurrogates {
    /// A low surrogate that precedes the text, and completes the previous chunk's last character.
    pub low: Option<u16>,
    /// A high surrogate that follows the text, to be completed by the next chunk.
    pub high: Option<u16>,
}

/// Decodes a three-byte WTF-8 sequence, if it encodes a surrogate.
fn surrogate(bytes: &[u8]) -> Option<u16> {
    let &[0xED, second @ 0xA0..=0xBF, third] = bytes else {
        return None;
    };
    Some(0xD000 | (u16::from(second & 0x3F) << 6) | u16::from(third & 0x3F))
}

/// Decodes a surrogate pair. If only one half is present, yields U+FFFD.
pub(super) fn decode_pair(high: Option<u16>, low: Option<u16>) -> impl Iterator<Item = char> {
    char::decode_utf16(high.into_iter().chain(low))
        .map(|decoded| decoded.unwrap_or(char::REPLACEMENT_CHARACTER))
}

impl TextChunk {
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
            // A surrogate's three bytes appear as three invalid chunks. Emit U+FFFD only for the
            // first.
            if chunk.invalid() == [0xED] {
                text.push(char::REPLACEMENT_CHARACTER);
            }
        }
        let ends = LoneSurrogates { low, high };
        Self { text, ends }
    }
}

impl<'de> Deserialize<'de> for TextChunk {
    fn deserialize<D: Deserializer<'de>>(text: D) -> Result<Self, D::Error> {
        struct Wtf8;

        impl Visitor<'_> for Wtf8 {
            type Value = TextChunk;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<TextChunk, E> {
                Ok(TextChunk::from_wtf8(bytes))
            }
        }

        // `serde_json` accepts lone surrogates only when a string is deserialized as bytes.
        text.deserialize_bytes(Wtf8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_lone_surrogates_only_at_the_ends() {
        let low = Some(0xDE00);
        let high = Some(0xD83D);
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
            let piece: TextChunk = serde_json::from_str(json).unwrap();
            let expected = (text, LoneSurrogates { low, high });
            assert_eq!((&*piece.text, piece.ends), expected, "{json}");
        }
        assert!(serde_json::from_str::<TextChunk>("1").is_err());
    }
}
