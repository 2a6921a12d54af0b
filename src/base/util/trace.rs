//! Trace contexts by the W3C recommendation "Trace Context", level 1.

use std::fmt;

/// Bytes of a value of version 0.
const LENGTH: usize = "00-".len() + 32 + 1 + 16 + 1 + 2;

/// A span of a trace: a valid value of `traceparent`, version 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceContext([u8; LENGTH]);

impl TraceContext {
    /// Reads a value; `None` if it is malformed. Fields of later versions are ignored, as the recommendation demands.
    pub fn parse(value: &str) -> Option<Self> {
        let (&(mut known), more) = value.as_bytes().split_first_chunk::<LENGTH>()?;
        // The layout is `version-trace id-parent id-flags`, with 2, 32, 16 and 2 hexadecimal digits.
        let is_in_place = |(at, byte): (usize, &u8)| match at {
            2 | 35 | 52 => *byte == b'-',
            _ => byte.is_ascii_digit() || (b'a'..=b'f').contains(byte),
        };
        let is_zero = |part: &[u8]| part.iter().all(|byte| *byte == b'0');
        // Version ff and ids of all zeros are invalid. Only versions after 00 may have more fields.
        let is_valid = known.iter().enumerate().all(is_in_place)
            && !known.starts_with(b"ff")
            && !is_zero(&known[3..35])
            && !is_zero(&known[36..52])
            && (more.is_empty() || more[0] == b'-' && !known.starts_with(b"00"));
        known[..2].copy_from_slice(b"00");
        is_valid.then_some(Self(known))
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
    fn parsing_and_formatting_preserve_a_context() {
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
        fn no_text_causes_a_panic(text in ".{0,70}") {
            let _ = TraceContext::parse(&text);
        }
    }
}
