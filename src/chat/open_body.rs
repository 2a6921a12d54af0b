//! The body of an open message, and how appends extend it.
//!
//! An open body is either a string or a list of *parts*. A part is a JSON object, of which only the
//! `text` field is interpreted here. An append first adds its parts and then extends the `text` of
//! the last one. Everything operates on raw JSON, so the two halves of a surrogate pair can arrive
//! in separate appends.

use std::borrow::Cow;
use std::ops::Range;

use ringpost_base::util::json_text::{decoded_len, prefix, range_within};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::part::{Part, parts_of};

/// Returns what is between the quotes of a string, or between the brackets of a list.
fn inside(json: &str) -> &str {
    json.get(1..json.len().saturating_sub(1))
        .unwrap_or_default()
}

/// Returns true if a JSON value can be the body of an open message.
pub fn can_grow(body: &str) -> bool {
    Tail::of(body).is_some()
}

/// What an append adds. The body of an append is its `text` alone, or an object with `parts` and
/// perhaps `text`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Addition<'a> {
    /// A JSON list of parts.
    pub parts: Option<&'a str>,
    /// A JSON string.
    pub text: Option<&'a str>,
}

impl<'a> Addition<'a> {
    /// Reads the body of an append. If it has another form, the result is not
    /// [valid](Self::is_valid).
    pub fn of(body: &'a str) -> Self {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct WithParts<'a> {
            #[serde(borrow)]
            parts: &'a RawValue,
            #[serde(borrow)]
            text: Option<&'a RawValue>,
        }
        if !body.starts_with('{') {
            let text = Some(body);
            return Self { parts: None, text };
        }
        serde_json::from_str(body).map_or(Self::default(), |WithParts { parts, text }| Self {
            parts: Some(parts.get()),
            text: text.map(RawValue::get),
        })
    }

    /// Returns true if the addition has a list of objects, a string, or both.
    pub fn is_valid(self) -> bool {
        self != Self::default()
            && self.parts.is_none_or(|parts| parts_of(parts).is_some())
            && self.text.is_none_or(|text| text.starts_with('"'))
    }

    /// Returns the body of the append.
    pub fn body(self) -> Cow<'a, str> {
        match (self.parts, self.text) {
            (None, text) => text.unwrap_or("\"\"").into(),
            (Some(parts), None) => format!(r#"{{"parts":{parts}}}"#).into(),
            (Some(parts), Some(text)) => format!(r#"{{"parts":{parts},"text":{text}}}"#).into(),
        }
    }

    /// Returns the list of parts, unless it is empty.
    pub(super) fn some_parts(self) -> Option<&'a str> {
        self.parts.filter(|parts| !inside(parts).trim().is_empty())
    }

    /// Returns the text without its quotes, still escaped.
    pub(super) fn bare_text(self) -> &'a str {
        self.text.map_or("", inside)
    }

    /// Returns the bytes that this adds to a body, by a measure such as [`str::len`]. Parts count
    /// with a comma.
    fn measured(self, measure: impl Fn(&str) -> usize) -> usize {
        let parts = self.some_parts();
        parts.map_or(0, |parts| measure(inside(parts)) + 1) + measure(self.bare_text())
    }

    /// Returns the bytes that this adds to the JSON of a body, at most.
    pub(super) fn len(self) -> usize {
        self.measured(str::len)
    }
}

/// How an open body ends, which decides what an append may add and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Tail {
    is_list: bool,
    has_parts: bool,
    /// Number of bytes from the quote that ends the last text to the end of the body. `None` if the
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

    /// Returns the tail after an append, or `None` if the append does not fit this one. An empty
    /// text fits every body.
    fn after(self, addition: Addition<'_>) -> Option<Self> {
        if addition.parts.is_some() && !self.is_list {
            return None;
        }
        let after = addition.some_parts().map_or(Some(self), Self::of)?;
        (after.after_text.is_some() || addition.bare_text().is_empty()).then_some(after)
    }
}

/// What the checks of an append need to know of a body, so that they take no longer for a long one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Growth {
    /// The size that counts against the limit, in bytes: that of the text or of the parts, with
    /// each escape as its UTF-8.
    pub size: usize,
    tail: Option<Tail>,
}

impl Growth {
    /// Measures an open body.
    pub fn of(body: &str) -> Self {
        Self {
            size: decoded_len(inside(body)),
            tail: Tail::of(body),
        }
    }

    /// Returns the result of an append, or `None` if that does not fit the form of the body.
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

/// Where the bytes of an append go. It is computed when the append is written, so that a read can
/// assemble the body without parsing it. The default changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Splice {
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
pub(super) struct Assembler<'a> {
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

    /// Applies an append with the splice that was computed for it.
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

    /// Returns the body.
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

    /// Applies the bodies of appends. Returns `None` if one of them does not fit.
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
