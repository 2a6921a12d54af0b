//! The few fields of a message body that the node interprets. Everything else is opaque.

use std::fmt;

use ringpost_base::util::raw_json::RawJson;
use serde::de::{Deserializer as _, MapAccess, Visitor};

/// Splits a list of parts into its elements. Returns `None` unless `json` is a list of objects.
pub(crate) fn parts_of(json: &str) -> Option<Vec<RawJson<'_>>> {
    let parts: Vec<RawJson<'_>> = serde_json::from_str(json).ok()?;
    let are_objects = parts.iter().all(|part| part.get().starts_with('{'));
    are_objects.then_some(parts)
}

/// The interpreted fields of a JSON object, as slices of its text. If a field occurs twice, the
/// last one wins, as in the JSON libraries of clients.
#[derive(Debug, Default)]
pub(crate) struct Part<'a> {
    /// The `type` field.
    pub kind: Option<&'a str>,
    /// The `text` field including its quotes, if it is a string.
    pub text: Option<&'a str>,
    pub parts: Option<&'a str>,
}

impl<'a> Part<'a> {
    /// Scans an object in linear time, without allocating. Other JSON values yield no fields.
    pub fn parse(json: &'a str) -> Self {
        let mut from = serde_json::Deserializer::from_str(json);
        from.deserialize_map(Self::default()).unwrap_or_default()
    }
}

impl<'de> Visitor<'de> for Part<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((field, value)) = map.next_entry::<Field, RawJson<'_>>()? {
            let value = Some(value.get());
            match field {
                Field::Type => self.kind = value,
                Field::Text => self.text = value.filter(|text| text.starts_with('"')),
                Field::Parts => self.parts = value,
                Field::Other => {}
            }
        }
        Ok(self)
    }
}

#[derive(serde::Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum Field {
    Type,
    Text,
    Parts,
    #[serde(other)]
    Other,
}
