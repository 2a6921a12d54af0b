//! Previews: the shortened bodies that room lists show.
//!
//! A preview is normally the start of the body. That is useless if the text comes late, as in an AI
//! response that begins with reasoning or a tool call. Finding such text takes a scan of the whole
//! body, so it is extracted on write, as an [`Excerpt`]. A read only copies a bounded prefix of the
//! excerpt or the body, and closes its brackets.

use std::sync::Arc;

use ringpost_common::util::json_text::{prefix, range_within, truncate_json};

use super::open_body::Addition;
use super::part::{Part, parts_of};

/// Maximum size of a preview, in bytes of JSON.
pub(crate) const PREVIEW_BYTES: usize = 512;
/// A preview depends only on this many leading bytes of a body. The margin covers an escaped
/// surrogate pair that straddles the cut.
pub(crate) const PREFIX_BYTES: usize = PREVIEW_BYTES + 12;
/// An object whose `text` starts within this many bytes needs no excerpt.
const EARLY_TEXT_BYTES: usize = PREVIEW_BYTES / 4;
/// Maximum number of parts to search for text. Every replica does this while holding a lock, and a
/// body can have tens of thousands of parts.
const PARTS_MAX: usize = 1024;

/// The JSON that precedes an excerpt's text, for each shape of body. A preview keeps the shape.
const IN_LIST: &str = r#"[{"type":"text","text":""#;
const IN_PARTS: &str = r#"{"parts":[{"type":"text","text":""#;
const IN_TEXT: &str = r#"{"text":""#;

/// Returns the preview of a body over [`PREVIEW_BYTES`], from its first [`PREFIX_BYTES`].
pub(crate) fn preview(body_prefix: &str, excerpt: Option<&Excerpt>) -> String {
    match excerpt.filter(|excerpt| !excerpt.text.is_empty()) {
        Some(Excerpt { opening, text, .. }) => {
            truncate_json(&format!("{opening}{text}\""), PREVIEW_BYTES)
        }
        None => truncate_json(body_prefix, PREVIEW_BYTES),
    }
}

/// The start of a body's readable text, as defined by `textOf` in the JavaScript client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Excerpt {
    opening: &'static str,
    /// A [`prefix`] of the text, still escaped. It may end inside an escape, beyond the cut.
    text: String,
    /// Number of parts scanned so far, up to [`PARTS_MAX`].
    parts: usize,
    /// Length of `text` at the last `start-step`. A `reset-step` truncates it to this length.
    step_start: usize,
    /// Whether the next text starts a new paragraph.
    at_paragraph_start: bool,
    /// Whether the last part is readable text, so that appends to it extend the excerpt.
    is_in_text: bool,
}

impl Excerpt {
    /// Extracts an excerpt, unless the start of the body suffices as a preview. An open list always
    /// gets one, because it may grow.
    pub fn of(body: &str, is_open: bool) -> Option<Arc<Self>> {
        let is_growing_list = is_open && body.starts_with('[');
        let has_text = || memchr::memmem::find(body.as_bytes(), br#""text""#).is_some();
        if !is_growing_list && (body.len() <= PREVIEW_BYTES || body.starts_with('"') || !has_text())
        {
            return None;
        }
        let mut excerpt = Self {
            opening: IN_LIST,
            text: String::new(),
            parts: 0,
            step_start: 0,
            at_paragraph_start: false,
            is_in_text: false,
        };
        let Part { text, parts, .. } = Part::parse(body);
        if let Some(parts) = parts {
            excerpt.opening = IN_PARTS;
            excerpt.push_parts(parts);
        } else {
            excerpt.push_parts(body);
        }
        if excerpt.text.is_empty()
            && let Some(text) = text
            && range_within(body, text).start >= EARLY_TEXT_BYTES
        {
            excerpt.opening = IN_TEXT;
            excerpt.push_text(&text[1..text.len() - 1]);
        }
        (is_growing_list || !excerpt.text.is_empty()).then(|| Arc::new(excerpt))
    }

    /// Returns the excerpt after an append, or `None` if the append does not change it.
    pub fn after(&self, addition: Addition<'_>) -> Option<Arc<Self>> {
        let mut next = self.clone();
        if let Some(parts) = addition.some_parts() {
            next.push_parts(parts);
        }
        if next.is_in_text {
            next.push_text(addition.bare_text());
        }
        (next != *self).then(|| Arc::new(next))
    }

    /// Returns the memory usage in bytes, including the `Arc`'s reference counts.
    pub fn size(&self) -> usize {
        2 * size_of::<usize>() + size_of::<Self>() + self.text.len()
    }

    /// Adds the text parts of a list. The part types are the AI SDK's. Untyped parts count as text.
    fn push_parts(&mut self, list: &str) {
        for part in parts_of(list).unwrap_or_default() {
            if self.parts == PARTS_MAX {
                self.is_in_text = false;
                break;
            }
            self.parts += 1;
            let Part { kind, text, .. } = Part::parse(part.get());
            match kind {
                Some(r#""start-step""#) => self.step_start = self.text.len(),
                Some(r#""reset-step""#) => self.text.truncate(self.step_start),
                _ => {}
            }
            let starts_paragraph = matches!(kind, None | Some(r#""text""# | r#""text-start""#));
            self.at_paragraph_start |= starts_paragraph;
            self.is_in_text = starts_paragraph || kind == Some(r#""text-delta""#);
            if let Some(text) = text.filter(|_| self.is_in_text) {
                self.push_text(&text[1..text.len() - 1]);
            }
        }
    }

    fn push_text(&mut self, text: &str) {
        if text.is_empty() {
            return;
        }
        let has_break = std::mem::take(&mut self.at_paragraph_start) && !self.text.is_empty();
        for piece in [if has_break { r"\n\n" } else { "" }, text] {
            let piece = prefix(piece, PREVIEW_BYTES.saturating_sub(self.text.len()));
            self.text.reserve_exact(piece.len());
            self.text.push_str(piece);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;
    use crate::model::open_body::{Assembler, Growth, Splice};

    fn preview_of(body: &str) -> String {
        let excerpt = Excerpt::of(body, false);
        preview(prefix(body, PREFIX_BYTES), excerpt.as_deref())
    }

    #[test]
    fn preview_keeps_the_body_shape_and_skips_to_the_text() {
        let filler = "x".repeat(2000);
        let text = |text: &str| json!([{"type": "text", "text": text}]);
        for (body, expected) in [
            (json!(filler), json!(filler[..510])),
            (
                json!({"id": 7, "text": filler}),
                json!({"id": 7, "text": filler[..494]}),
            ),
            (json!({"file": filler, "text": "Hi"}), json!({"text": "Hi"})),
            (json!({"file": filler}), json!({"file": filler[..501]})),
            (
                json!({"parts": [{"type": "file", "url": filler}, {"type": "text", "text": "Hi"}]}),
                json!({"parts": text("Hi")}),
            ),
            (
                json!([
                    {"type": "reasoning-delta", "text": filler},
                    {"type": "text-start", "id": "0"},
                    {"type": "text-delta", "id": "0", "signature": filler, "text": "It "},
                    {"type": "text-delta", "id": "0", "text": "is."},
                    {"type": "text", "text": "Bye"},
                ]),
                text("It is.\n\nBye"),
            ),
            (
                json!({"text": "", "parts": [
                    {"type": "start-step"},
                    {"type": "text", "text": filler},
                    {"type": "reset-step"},
                    {"type": "text", "text": "Again"},
                ]}),
                json!({"parts": text("Again")}),
            ),
        ] {
            let preview: Value = serde_json::from_str(&preview_of(&body.to_string())).unwrap();
            assert_eq!(preview, expected);
        }
    }

    #[test]
    fn scans_a_bounded_number_of_parts() {
        let after = |parts| format!(r#"[{}{{"text":"Hi"}}]"#, "{},".repeat(parts));
        assert!(preview_of(&after(PARTS_MAX - 1)).contains("Hi"));
        assert_eq!(Excerpt::of(&after(PARTS_MAX), false), None);
    }

    fn appends() -> impl Strategy<Value = Vec<String>> {
        let text = || r"(a|é|😀|\\n|\\\\|\\ud83d|\\ude00|\\ud83d\\ude00){0,30}";
        let part = (
            "text|text-start|text-delta|reasoning|start-step|reset-step",
            text(),
        )
            .prop_map(|(kind, text)| format!(r#"{{"text":"{text}","type":"{kind}"}}"#));
        let append = (prop::collection::vec(part, 0..3), text()).prop_map(|(parts, text)| {
            format!(r#"{{"parts":[{}],"text":"{text}"}}"#, parts.join(","))
        });
        prop::collection::vec(append, 1..20)
    }

    proptest! {
        #[test]
        fn streamed_and_complete_bodies_have_the_same_valid_preview(appends in appends()) {
            const START: &str = r#"[{"type":"reasoning","text":""}]"#;
            let mut growth = Growth::of(START);
            let mut excerpt = Excerpt::of(START, true).unwrap();
            let mut body = Assembler::new(START, usize::MAX);
            for append in &appends {
                let addition = Addition::of(append);
                let before = growth;
                growth = growth.after(addition).unwrap();
                body.append(append, &Splice::new(append, addition, before, growth));
                excerpt = excerpt.after(addition).unwrap_or(excerpt);
            }
            let body = body.finish();
            // A replica that receives the body in a snapshot must derive the same state.
            prop_assert_eq!(growth, Growth::of(&body));
            prop_assert_eq!(&excerpt, &Excerpt::of(&body, true).unwrap());
            let streamed = preview(&body, Some(&excerpt));
            prop_assert!(streamed.len() <= PREVIEW_BYTES);
            prop_assert!(parts_of(&streamed).is_some(), "{streamed}");
        }
    }
}
