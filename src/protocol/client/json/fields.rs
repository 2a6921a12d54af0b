//! The fields of a JSON object, each as the text that the sender wrote.

use std::borrow::Cow;
use std::fmt;

use ringpost_base::error::Rejection;
use ringpost_base::id::Quoted;
use serde::Deserialize;
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use smallvec::SmallVec;

use crate::client::request::bad;

/// A string, borrowed unless it has escapes.
#[derive(Deserialize)]
pub(super) struct Text<'a>(#[serde(borrow)] pub Cow<'a, str>);

/// The text of a JSON string; `None` for any other value. `raw` is valid JSON.
pub(super) fn text_of(raw: &str) -> Option<Cow<'_, str>> {
    let text = raw.strip_prefix('"')?.strip_suffix('"')?;
    if !text.contains('\\') {
        return Some(Cow::Borrowed(text));
    }
    let text = serde_json::from_str::<Text<'_>>(raw).ok();
    text.map(|text| text.0)
}

/// The fields of a JSON object, in their order. `null` is a value like any other. Nearly all requests have few enough to
/// need no allocation.
#[derive(Default)]
pub(super) struct Fields<'a>(SmallVec<[(Cow<'a, str>, &'a str); 8]>);

impl<'a> Fields<'a> {
    /// Reads an object. Its values are checked to be JSON.
    pub fn of(json: &'a str) -> serde_json::Result<Self> {
        let mut fields = Self::default();
        let mut from = serde_json::Deserializer::from_str(json);
        from.deserialize_map(&mut fields)?;
        from.end()?;
        Ok(fields)
    }

    /// Returns the JSON of a field, and fails if the field occurs twice. Inlined,
    /// because a comparison with a constant name is fast.
    #[inline]
    pub fn get(&self, name: &str) -> Result<Option<&'a str>, Rejection> {
        let mut found = None;
        for (other, value) in &self.0 {
            if other == name && found.replace(*value).is_some() {
                return Err(bad(format!("the field `{name}` is given twice")));
            }
        }
        Ok(found)
    }

    /// Returns the number of fields.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Refuses the first field that is not one of `known`.
    pub fn allow_only(&self, known: &[&str]) -> Result<(), Rejection> {
        let mut names = self.0.iter().map(|(name, _)| &**name);
        let Some(name) = names.find(|name| !known.contains(name)) else {
            return Ok(());
        };
        let (name, known) = (Quoted::new(name), known.join(", "));
        Err(bad(format!("unknown field {name}; the fields are {known}")))
    }

    /// The JSON of a field that must be there.
    pub fn required(&self, name: &str) -> Result<&'a str, Rejection> {
        let value = self.get(name)?;
        value.ok_or_else(|| bad(format!("`{name}` is missing")))
    }

    /// The text of a field that must be a string.
    pub fn string(&self, name: &str) -> Result<Cow<'a, str>, Rejection> {
        let text = text_of(self.required(name)?);
        text.ok_or_else(|| bad(format!("`{name}` must be a string")))
    }

    /// The value of a field that must be `true` or `false`, or absent.
    pub fn flag(&self, name: &str) -> Result<Option<bool>, Rejection> {
        match self.get(name)? {
            None => Ok(None),
            Some("true") => Ok(Some(true)),
            Some("false") => Ok(Some(false)),
            Some(_) => Err(bad(format!("`{name}` must be true or false"))),
        }
    }
}

impl<'de> Visitor<'de> for &mut Fields<'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some((Text(name), value)) = map.next_entry::<_, &'de RawValue>()? {
            self.0.push((name, value.get()));
        }
        Ok(())
    }
}
