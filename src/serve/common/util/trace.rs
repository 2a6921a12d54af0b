//! Parsing of the W3C Trace Context (level 1) `traceparent` header.

use std::fmt;

/// The length in bytes of a version 0 `traceparent`.
const LENGTH: usize = "00-".len() + 32 + 1 + 16 + 1 + 2;

/// A valid version 0 `traceparent` value, which identifies a span in a distributed trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceContext([u8; LENGTH]);

impl TraceContext {
    /// Parses a `traceparent` value, returning `None` if it is malformed.
    ///
    /// As the specification requires, a later version is treated as version 0 and its extra fields
    /// are ignored.
    pub fn parse(value: &str) -> Option<Self> {
        let (&(mut fields), rest) = value.as_bytes().split_first_chunk::<LENGTH>()?;
        // The format is `version-traceid-parentid-flags`, with 2, 32, 16 and 2 lowercase hex
        // digits.
        let matches_format = |(index, byte): (usize, &u8)| match index {
            2 | 35 | 52 => *byte == b'-',
            _ => byte.is_ascii_digit() || (b'a'..=b'f').contains(byte),
        };
        let is_zero = |part: &[u8]| part.iter().all(|byte| *byte == b'0');
        // Version ff and all-zero IDs are invalid. Only versions after 00 may have extra fields.
        let is_valid = fields.iter().enumerate().all(matches_format)
            && !fields.starts_with(b"ff")
            && !is_zero(&fields[3..35])
            && !is_zero(&fields[36..52])
            && (rest.is_empty() || rest[0] == b'-' && !fields.starts_with(b"00"));
        fields[..2].copy_from_slice(b"00");
        is_valid.then_some(Self(fields))
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::str::from_utf8(&self.0).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const VALUE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn round_trips_through_display() {
        let context = TraceContext::parse(VALUE).unwrap();
        assert_eq!(context.to_string(), VALUE);
    }

    #[test]
    fn malformed_values_are_rejected() {
        for value in [
            "",
            "00",
            &VALUE[..54],
            &format!("{VALUE}-"),
            &VALUE.to_uppercase(),
            &VALUE.replacen("00-", "ff-", 1),
            &VALUE.replacen("00-", "0-0", 1),
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "00-0af7651916cd43dd8448eb211c80319-0b7ad6b7169203331-01",
            "00-+af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-äf7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        ] {
            assert_eq!(TraceContext::parse(value), None, "{value}");
        }
    }

    #[test]
    fn unknown_fields_of_a_later_version_are_ignored() {
        let later = VALUE.replacen("00-", "01-", 1);
        let context = TraceContext::parse(VALUE);
        assert_eq!(TraceContext::parse(&later), context);
        assert_eq!(TraceContext::parse(&format!("{later}-more")), context);
        assert_eq!(TraceContext::parse(&format!("{later}more")), None);
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(text in ".{0,70}") {
            let _ = TraceContext::parse(&text);
        }
    }
}
