//! The body of an open message, and how appends extend it.
//!
//! An open body is either a string or a list of *parts*. A part is a JSON object, of which only the
//! `text` field is interpreted here. An append first adds its parts and then extends the `text` of
//! the last one. Everything operates on raw JSON, so the two halves of a surrogate pair can arrive
//! in separate appends.

use std::borrow::Cow;
use std::ops::Range;

use ringpost_base::util::raw_json::RawJson;
use ringpost_common::util::json_text::{decoded_len, prefix, range_within};
use serde::Deserialize;

use super::part::{Part, parts_of};

/// Strips the quotes from a string, or the brackets from a list.
fn inside(json: &str) -> &str {
    json.get(1..json.len().saturating_sub(1))
        .unwrap_or_default()
}

/// Returns whether a JSON value can be the body of an open message.
pub fn can_grow(body: &str) -> bool {
    Tail::of(body).is_some()
}

/// The content of an append. Its body is either a string, or an object with `parts` and an optional
/// `text`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Addition<'a> {
    /// A JSON list of parts.
    pub parts: Option<&'a str>,
    /// A JSON string.
    pub text: Option<&'a str>,
}

impl<'a> Addition<'a> {
    /// Parses the body of an append. A malformed body yields an [invalid](Self::is_valid) result.
    pub fn of(body: &'a str) -> Self {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct WithParts<'a> {
            #[serde(borrow)]
            parts: RawJson<'a>,
            #[serde(borrow)]
            text: Option<RawJson<'a>>,
        }
        if !body.starts_with('{') {
            let text = Some(body);
            return Self { parts: None, text };
        }
        serde_json::from_str(body).map_or(Self::default(), |WithParts { parts, text }| Self {
            parts: Some(parts.get()),
            text: text.map(RawJson::get),
        })
    }

    /// Returns whether the addition consists of a list of objects, a string, or both.
    pub fn is_valid(self) -> bool {
        self != Self::default()
            && self.parts.is_none_or(|parts| parts_of(parts).is_some())
            && self.text.is_none_or(|text| text.starts_with('"'))
    }

    /// The inverse of [`Self::of`].
    pub fn body(self) -> Cow<'a, str> {
        match (self.parts, self.text) {
            (None, text) => text.unwrap_or("\"\"").into(),
            (Some(parts), None) => format!(r#"{{"parts":{parts}}}"#).into(),
            (Some(parts), Some(text)) => format!(r#"{{"parts":{parts},"text":{text}}}"#).into(),
        }
    }

    /// Returns the list of parts, unless it is empty.
    pub(crate) fn some_parts(self) -> Option<&'a str> {
        self.parts.filter(|parts| !inside(parts).trim().is_empty())
    }

    /// Returns the text without its quotes, still escaped.
    pub(crate) fn bare_text(self) -> &'a str {
        self.text.map_or("", inside)
    }

    /// Returns how many bytes this adds to a body according to `measure`, including a comma before
    /// the parts.
    fn measured(self, measure: impl Fn(&str) -> usize) -> usize {
        let parts = self.some_parts();
        parts.map_or(0, |parts| measure(inside(parts)) + 1) + measure(self.bare_text())
    }

    /// Returns an upper bound on the bytes that this adds to a body's JSON.
    pub(crate) fn len(self) -> usize {
        self.measured(str::len)
    }
}

/// The shape of the end of an open body, which determines what an append may add, and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Tail {
    is_list: bool,
    has_parts: bool,
    /// Number of bytes from the last text's closing quote to the end of the body, or `None` if the
    /// last part has no text.
    after_text: Option<usize>,
}

impl Tail {
    /// Returns `None` for a body that cannot grow. Takes linear time for a list.
    fn of(body: &str) -> Option<Self> {
        if body.len() >= 2 && body.starts_with('"') && body.ends_with('"') {
            return Some(Self {
                is_list: false,
                has_parts: false,
                after_text: Some(1),
            });
        }
        let parts = parts_of(body)?;
        let text = parts.last().and_then(|part| Part::parse(part.get()).text);
        body.ends_with(']').then(|| Self {
            is_list: true,
            has_parts: !parts.is_empty(),
            after_text: text.map(|text| body.len() + 1 - range_within(body, text).end),
        })
    }

    /// Returns the tail after an append, or `None` if the append does not match this shape. Empty
    /// text matches any body.
    fn after(self, addition: Addition<'_>) -> Option<Self> {
        if addition.parts.is_some() && !self.is_list {
            return None;
        }
        let after = addition.some_parts().map_or(Some(self), Self::of)?;
        (after.after_text.is_some() || addition.bare_text().is_empty()).then_some(after)
    }
}

/// A body's size and shape, cached so that validating an append does not require scanning the body.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Growth {
    /// Size of the text or parts in bytes, as counted toward the limit. Escapes count as the UTF-8
    /// that they decode to.
    pub size: usize,
    tail: Option<Tail>,
}

impl Growth {
    pub fn of(body: &str) -> Self {
        Self {
            size: decoded_len(inside(body)),
            tail: Tail::of(body),
        }
    }

    /// Returns the result of an append, or `None` if it does not match the body's shape.
    pub fn after(self, addition: Addition<'_>) -> Option<Self> {
        let tail = self.tail?;
        // No comma precedes the first part.
        let is_first_part = !tail.has_parts && addition.some_parts().is_some();
        Some(Self {
            size: self.size + addition.measured(decoded_len) - usize::from(is_first_part),
            tail: Some(tail.after(addition)?),
        })
    }
}

/// Where to insert the bytes of an append. It is computed on write, so that reads can assemble the
/// body without parsing it. The default is a no-op.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Splice {
    /// The new parts within the append, from after `[` through `]`.
    parts: Range<u32>,
    /// The new text within the append, without its quotes.
    text: Range<u32>,
    needs_comma: bool,
    /// Number of bytes that follow the insertion point of the text in the resulting body.
    after_text: u32,
}

impl Splice {
    /// Describes an append that takes a body from `before` to `after`. `addition` must be parsed
    /// from `append`.
    pub fn new(append: &str, addition: Addition<'_>, before: Growth, after: Growth) -> Self {
        let narrow = |index: usize| u32::try_from(index).expect("bodies are below 4 GiB");
        let locate = |piece: &str| {
            let range = range_within(append, piece);
            narrow(range.start)..narrow(range.end)
        };
        let text = Some(addition.bare_text()).filter(|text| !text.is_empty());
        Self {
            parts: addition
                .some_parts()
                .map_or(0..0, |list| locate(&list[1..])),
            text: text.map_or(0..0, locate),
            needs_comma: before.tail.is_some_and(|tail| tail.has_parts),
            after_text: narrow(after.tail.and_then(|tail| tail.after_text).unwrap_or(1)),
        }
    }
}

/// Assembles a body from its appends by copying each byte once.
#[derive(Debug)]
pub(crate) struct Assembler<'a> {
    /// The body up to the insertion point of the last append.
    head: String,
    /// The rest of the body.
    rest: &'a str,
    bytes_max: usize,
}

impl<'a> Assembler<'a> {
    /// Starts with `body`. Bytes beyond `bytes_max` are skipped, leaving the JSON unterminated.
    pub fn new(body: &'a str, bytes_max: usize) -> Self {
        Self {
            head: String::new(),
            rest: body,
            bytes_max,
        }
    }

    /// Applies an append, given its precomputed splice.
    pub fn append(&mut self, append: &'a str, splice: &Splice) {
        let piece = |range: &Range<u32>| &append[range.start as usize..range.end as usize];
        if !splice.parts.is_empty() {
            self.advance_to_last("]".len());
            self.push(if splice.needs_comma { "," } else { "" });
            self.rest = piece(&splice.parts);
        }
        if !splice.text.is_empty() {
            self.advance_to_last(splice.after_text as usize);
            self.push(piece(&splice.text));
        }
    }

    pub fn finish(mut self) -> String {
        self.push(self.rest);
        self.head
    }

    /// Moves all but the last `bytes` of `rest` to `head`.
    fn advance_to_last(&mut self, bytes: usize) {
        let (passed, rest) = self.rest.split_at(self.rest.len() - bytes);
        self.push(passed);
        self.rest = rest;
    }

    fn push(&mut self, json: &str) {
        let space = self.bytes_max.saturating_sub(self.head.len());
        self.head.push_str(prefix(json, space));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies `appends` to `body`. Returns `None` if any of them is rejected.
    fn grown(body: &str, appends: &[&str]) -> Option<String> {
        let mut growth = Growth::of(body);
        let [mut full, mut bounded] = [usize::MAX, 9].map(|max| Assembler::new(body, max));
        for append in appends {
            let addition = Addition::of(append);
            let before = growth;
            growth = growth.after(addition)?;
            let splice = Splice::new(append, addition, before, growth);
            full.append(append, &splice);
            bounded.append(append, &splice);
        }
        let json = full.finish();
        assert_eq!(bounded.finish(), prefix(&json, 9));
        assert_eq!(growth, Growth::of(&json));
        Some(json)
    }

    #[test]
    fn append_adds_parts_then_extends_the_last_text() {
        let parts =
            r#"{"parts":[{"name":"track"},{"text":"It","n":{"text":"x"}} ],"text":" arrives"}"#;
        assert_eq!(
            grown(
                "[ ]",
                &[
                    parts,
                    r#"" to\"day""#,
                    r#"{"parts":[]}"#,
                    r#"{"parts":[{}]}"#,
                    r#""""#
                ]
            )
            .unwrap(),
            r#"[ {"name":"track"},{"text":"It arrives to\"day","n":{"text":"x"}} ,{}]"#
        );
        assert_eq!(
            grown(r#""\ud83d""#, &[r#""\ude00""#]).unwrap(),
            r#""\ud83d\ude00""#
        );
    }

    #[test]
    fn rejects_appends_that_do_not_match_the_body_shape() {
        for (body, append) in [
            (r#""a""#, r#"{"parts":[{}]}"#),
            ("[]", r#""a""#),
            (r#"[{"text":""},{}]"#, r#""a""#),
            (r#"[{"text":1}]"#, r#""a""#),
            (
                r#"[{"text":""}]"#,
                r#"{"parts":[{"a":{"text":""}}],"text":"a"}"#,
            ),
        ] {
            assert_eq!(grown(body, &[append]), None, "{body} {append}");
        }
    }

    #[test]
    fn only_strings_and_object_lists_can_grow() {
        assert!(["\"\"", "[]", "[{},{}]"].into_iter().all(can_grow));
        assert!(
            !["1", "{}", "null", "[1]", "[{},[]]", "\""]
                .into_iter()
                .any(can_grow)
        );
        let is_valid = |body| Addition::of(body).is_valid();
        assert!(
            [r#""""#, r#"{"parts":[]}"#, r#"{"parts":[{}],"text":""}"#]
                .into_iter()
                .all(is_valid)
        );
        let invalid = [
            "1",
            "{}",
            r#"{"parts":{}}"#,
            r#"{"parts":[1]}"#,
            r#"{"parts":[],"text":1}"#,
        ];
        assert!(!invalid.into_iter().any(is_valid));
    }
}
