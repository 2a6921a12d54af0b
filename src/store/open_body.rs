//! The body of an open message, and what an append adds to it.
//!
//! Such a body is a string, or a list of *parts*. A part is a JSON object, of which only the field `text` means something here:
//! an append adds parts, and then extends the `text` of the last one. All of this works on the JSON text, so two halves of a
//! surrogate pair may come in two appends.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::util::json_text::decoded_len;

/// Returns what is between the quotes of a string, or between the brackets of a list.
fn inside(json: &str) -> &str {
    json.get(1..json.len().saturating_sub(1))
        .unwrap_or_default()
}

/// Returns the parts of a list, or `None` if the JSON is no list of objects.
fn parts_of(json: &str) -> Option<Vec<&RawValue>> {
    let parts: Vec<&RawValue> = serde_json::from_str(json).ok()?;
    (parts.iter().all(|part| part.get().starts_with('{'))).then_some(parts)
}

/// Returns true if a JSON value can be the body of an open message.
pub(crate) fn can_grow(body: &str) -> bool {
    Tail::of(body).is_some()
}

/// What an append adds. The body of an append is its `text` alone, or an object with `parts` and perhaps `text`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Addition<'a> {
    /// A JSON list of parts.
    pub parts: Option<&'a str>,
    /// A JSON string.
    pub text: Option<&'a str>,
}

impl<'a> Addition<'a> {
    /// Reads the body of an append. If it has another form, the result is not [valid](Self::is_valid).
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
    fn some_parts(self) -> Option<&'a str> {
        self.parts.filter(|parts| !inside(parts).trim().is_empty())
    }

    fn bare_text(self) -> &'a str {
        self.text.map_or("", inside)
    }

    /// Returns the bytes that this adds to a body, by a measure such as [`str::len`]. Parts count with a comma.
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
    /// Number of bytes from the quote that ends the last text to the end of the body. `None` if the last part has no text.
    after_text: Option<usize>,
}

impl Tail {
    /// Returns `None` for a body that cannot grow. Takes linear time for a list.
    fn of(body: &str) -> Option<Self> {
        if body.len() >= 2 && body.starts_with('"') && body.ends_with('"') {
            let (is_list, after_text) = (false, Some(1));
            return Some(Self {
                is_list,
                after_text,
            });
        }
        let after_text = parts_of(body)?.last().and_then(|part| {
            // Of two fields with one name the map keeps the last, as the JSON libraries of clients do.
            let fields: BTreeMap<String, &RawValue> = serde_json::from_str(part.get()).ok()?;
            let text = fields.get("text")?.get();
            let start = text.as_ptr().addr() - body.as_ptr().addr();
            text.starts_with('"')
                .then(|| body.len() + 1 - start - text.len())
        });
        let is_list = true;
        body.ends_with(']').then_some(Self {
            is_list,
            after_text,
        })
    }

    /// Returns the tail after an append, or `None` if the append does not fit this one. An empty text fits every body.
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
    /// The size that counts against the limit, in bytes: that of the text or of the parts, with each escape as its UTF-8.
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
        Some(Self {
            size: self.size + addition.measured(decoded_len),
            tail: Some(self.tail?.after(addition)?),
        })
    }
}

/// A body to which appends are applied.
#[derive(Debug)]
pub(super) struct OpenBody {
    pub json: String,
    /// Found by the first append.
    tail: Option<Tail>,
}

impl OpenBody {
    pub fn new(json: &str) -> Self {
        let (json, tail) = (json.to_owned(), None);
        Self { json, tail }
    }

    /// Applies an append. One that does not fit changes nothing; an owner accepts none of those.
    pub fn append(&mut self, addition: Addition<'_>) {
        self.tail = self.tail.or_else(|| Tail::of(&self.json));
        let Some(after) = self.tail.and_then(|tail| tail.after(addition)) else {
            return;
        };
        if let Some(parts) = addition.some_parts().and_then(|parts| parts.get(1..)) {
            let is_first = inside(&self.json).trim().is_empty();
            self.json.pop();
            self.json.extend([if is_first { "" } else { "," }, parts]);
        }
        if let Some(after_text) = after.after_text {
            (self.json).insert_str(self.json.len() - after_text, addition.bare_text());
        }
        self.tail = Some(after);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies the bodies of appends. Returns `None` if one of them does not fit.
    fn grown(body: &str, appends: &[&str]) -> Option<String> {
        let (mut growth, mut body) = (Growth::of(body), OpenBody::new(body));
        for append in appends {
            growth = growth.after(Addition::of(append))?;
            body.append(Addition::of(append));
            let measured = Growth::of(&body.json);
            assert_eq!(growth.tail, measured.tail);
            assert!(
                (0..=1).contains(&(growth.size - measured.size)),
                "a comma before the first part"
            );
        }
        Some(body.json)
    }

    #[test]
    fn parts_are_added_and_then_the_text_of_the_last_one_grows() {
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
    fn an_append_must_fit_the_form_of_the_body() {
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
    fn only_strings_and_lists_of_objects_grow() {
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
        let wrong = [
            "1",
            "{}",
            r#"{"parts":{}}"#,
            r#"{"parts":[1]}"#,
            r#"{"parts":[],"text":1}"#,
        ];
        assert!(!wrong.into_iter().any(is_valid));
    }
}
