//! Operations on raw JSON text that avoid a full parse: unescaping, measuring and truncating.
//!
//! These functions expect valid JSON. On invalid input their results are unspecified, but they do
//! not panic.

use std::borrow::Cow;
use std::ops::Range;

use memchr::{memchr, memchr2};

/// An escape sequence in a JSON string. A surrogate pair counts as a single escape.
#[derive(Debug, Clone, Copy)]
struct Escape {
    start: usize,
    end: usize,
    /// The decoded character, or `None` for an unpaired surrogate.
    ///
    /// Two-character escapes other than `\/` are all reported as a newline. Callers only need to
    /// know that they decode to one byte and must stay escaped.
    character: Option<char>,
}

/// Parses the four-digit `\u` escape at byte offset `at` into a UTF-16 code unit.
fn unit_at(json: &str, at: usize) -> Option<u16> {
    let digits = json.get(at..at + 6)?.strip_prefix("\\u")?;
    u16::from_str_radix(digits, 16).ok()
}

fn escape_at(json: &str, start: usize) -> Escape {
    let Some(first) = unit_at(json, start) else {
        let is_slash = json.as_bytes().get(start + 1) == Some(&b'/');
        return Escape {
            start,
            end: json.len().min(start + 2),
            character: Some(if is_slash { '/' } else { '\n' }),
        };
    };
    let units = [first].into_iter().chain(unit_at(json, start + 6));
    let character = char::decode_utf16(units).next().and_then(Result::ok);
    Escape {
        start,
        end: start + 6 * character.map_or(1, char::len_utf16),
        character,
    }
}

/// Iterates over the escapes from byte offset `at`, which must not be inside an escape.
///
/// There is no need to track string boundaries, because backslashes only occur inside strings.
fn escapes(json: &str, mut at: usize) -> impl Iterator<Item = Escape> {
    std::iter::from_fn(move || {
        let escape = escape_at(json, at + memchr(b'\\', json.as_bytes().get(at..)?)?);
        at = escape.end;
        Some(escape)
    })
}

/// Returns equivalent JSON in which every optional escape is replaced with its UTF-8 character.
pub fn unescaped(json: &str) -> Cow<'_, str> {
    let mut out = String::new();
    let mut copied = 0;
    for escape in escapes(json, 0) {
        if let Some(character) = escape.character
            && !matches!(character, ..' ' | '"' | '\\')
        {
            out.push_str(&json[copied..escape.start]);
            out.push(character);
            copied = escape.end;
        }
    }
    if copied == 0 {
        return Cow::Borrowed(json);
    }
    out.push_str(&json[copied..]);
    Cow::Owned(out)
}

/// Returns the length in bytes that `json` would have if every escape were decoded to UTF-8. An
/// unpaired surrogate counts as two bytes.
pub fn decoded_len(json: &str) -> usize {
    let overhead =
        |escape: Escape| escape.end - escape.start - escape.character.map_or(2, char::len_utf8);
    json.len() - escapes(json, 0).map(overhead).sum::<usize>()
}

/// Returns the offset just past the closing quote of the string whose contents start at `at`.
pub fn string_end(json: &[u8], mut at: usize) -> usize {
    while let Some(next) = json.get(at..).and_then(|rest| memchr2(b'"', b'\\', rest)) {
        at += next + 1;
        if json[at - 1] == b'"' {
            return at;
        }
        at += 1;
    }
    json.len()
}

/// Returns the first `bytes` bytes of `json`, rounded up to a character boundary.
pub fn prefix(json: &str, bytes: usize) -> &str {
    &json[..json.ceil_char_boundary(bytes)]
}

/// Returns the byte range that `slice` occupies in `json`. `slice` must be borrowed from `json`.
pub fn range_within(json: &str, slice: &str) -> Range<usize> {
    let start = slice.as_ptr().addr() - json.as_ptr().addr();
    start..start + slice.len()
}

/// Returns the largest offset, up to `limit`, at which the string whose contents begin at `start`
/// can be cut without splitting a character or an escape.
fn string_cut(json: &str, start: usize, limit: usize) -> usize {
    let straddling = escapes(json, start).find(|escape| escape.end > limit);
    let limit = straddling.map_or(limit, |escape| escape.start.min(limit));
    json.floor_char_boundary(limit).max(start)
}

/// Truncates a JSON value to at most `bytes_max` bytes while keeping it valid.
///
/// A string may be cut between characters, and any enclosing arrays and objects are closed. Keys
/// and numbers are either kept intact or omitted. Returns `null` if nothing fits.
pub fn truncate_json(json: &str, bytes_max: usize) -> String {
    // Scan one extra byte, which is enough to detect that a value does not fit.
    let bytes = &json.as_bytes()[..json.len().min(bytes_max + 1)];
    // Invariant: `json[..cut]` followed by `closers` in reverse order is valid JSON.
    let mut at = 0;
    let mut cut = 0;
    let mut closers = Vec::new();
    let mut is_key = false;
    while let Some(&byte) = bytes.get(at) {
        let limit = bytes_max.saturating_sub(closers.len());
        at = match byte {
            b',' | b':' => {
                is_key = byte == b',' && closers.last() == Some(&'}');
                at + 1
            }
            b'"' if is_key => string_end(bytes, at + 1),
            _ if byte.is_ascii_whitespace() => at + 1,
            b'[' | b'{' if at + 2 <= limit => {
                is_key = byte == b'{';
                closers.push(if is_key { '}' } else { ']' });
                cut = at + 1;
                cut
            }
            b']' | b'}' if at <= limit => {
                closers.pop();
                cut = at + 1;
                cut
            }
            b'"' if at + 2 <= limit => {
                cut = string_end(bytes, at + 1);
                if cut > limit {
                    cut = string_cut(json, at + 1, limit - 1);
                    closers.push('"');
                    break;
                }
                cut
            }
            b'[' | b'{' | b']' | b'}' | b'"' => break,
            _ => {
                let length = bytes[at..].iter().position(|byte| b",]}".contains(byte));
                let end = length.map_or(bytes.len(), |length| at + length);
                if end > limit {
                    break;
                }
                cut = end;
                cut
            }
        };
    }
    let kept = json.get(..cut).filter(|kept| !kept.is_empty());
    kept.map_or("null".to_owned(), |kept| {
        kept.chars().chain(closers.into_iter().rev()).collect()
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    #[test]
    fn keeps_only_required_escapes() {
        for (json, expected, length) in [
            (r#""plain""#, r#""plain""#, 7),
            (r#""\u0441\u006c\/""#, r#""сl/""#, 6),
            (r#""\ud83d\ude00""#, r#""😀""#, 6),
            (r#""\ude00\ud83d""#, r#""\ude00\ud83d""#, 6),
            (r#""\ud83d\u0041""#, r#""\ud83dA""#, 5),
            (
                r#""\n\u0000\u0022\\u0041""#,
                r#""\n\u0000\u0022\\u0041""#,
                11,
            ),
            (r#"[{"te\u0078t":"\u00e9"}]"#, r#"[{"text":"é"}]"#, 15),
        ] {
            assert_eq!(unescaped(json), expected);
            assert_eq!([json, expected].map(decoded_len), [length; 2], "{json}");
        }
    }

    #[test]
    fn truncates_between_characters_and_closes_containers() {
        let parts = r#"[{"a":[12,true],"text":"é\ud83d\ude00\n"}, {}]"#;
        for (bytes_max, expected) in [
            (1, "null"),
            (8, "[{}]"),
            (12, r#"[{"a":[12]}]"#),
            (26, r#"[{"a":[12,true]}]"#),
            (28, r#"[{"a":[12,true],"text":""}]"#),
            (40, r#"[{"a":[12,true],"text":"é"}]"#),
            (42, r#"[{"a":[12,true],"text":"é\ud83d\ude00"}]"#),
            (parts.len(), parts),
        ] {
            assert_eq!(truncate_json(parts, bytes_max), expected, "{bytes_max}");
        }
    }

    fn values() -> impl Strategy<Value = Value> {
        let text = || "[a\"\\\\\n\u{1}é😀,:\\]}]{0,12}";
        let leaf = prop_oneof![
            any::<i32>().prop_map(Value::from),
            text().prop_map(Value::from)
        ];
        leaf.prop_recursive(4, 24, 4, move |inner| {
            let fields = prop::collection::vec((text(), inner.clone()), 0..4);
            prop_oneof![
                prop::collection::vec(inner, 0..4).prop_map(Value::from),
                fields.prop_map(Value::from_iter),
            ]
        })
    }

    proptest! {
        #[test]
        fn truncated_json_is_valid_and_within_the_limit(
            value in values(),
            bytes_max in 4..200_usize,
        ) {
            for json in [value.to_string(), format!("{value:#}")] {
                let cut = truncate_json(&json, bytes_max);
                prop_assert!(cut.len() <= bytes_max, "{cut}");
                prop_assert!(serde_json::from_str::<Value>(&cut).is_ok(), "{cut}");
                prop_assert!(json.len() > bytes_max || cut == json, "{cut}");
            }
        }

        #[test]
        fn arbitrary_input_does_not_panic(
            text in "[\"\\\\u0d8+é\\[\\]{},: ]{0,24}",
            bytes_max in 0..24_usize,
        ) {
            let _ = (unescaped(&text), decoded_len(&text), truncate_json(&text, bytes_max));
        }
    }
}
