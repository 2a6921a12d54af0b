//! A JSON value that is kept as the text that its author wrote.
//!
//! Use these types instead of `serde_json`'s `RawValue`, which rejects any object whose first key is
//! `MARKER`. Users choose their keys, and what has been stored must stay readable. They ask
//! `serde_json` for a value's text as `RawValue` does, but do not scan that text a second time.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Error as _, IgnoredAny, MapAccess, Visitor};
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The type name for which `serde_json` reads and writes a value's text.
const MARKER: &str = "$serde_json::private::RawValue";

/// One valid JSON value, without surrounding whitespace. It works only with `serde_json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Raw<T>(T);

/// JSON that is borrowed from the input.
pub type RawJson<'a> = Raw<&'a str>;
/// JSON that owns its text.
pub type OwnedJson = Raw<Box<str>>;

impl<'a> RawJson<'a> {
    pub const NULL: Self = Self("null");

    pub fn get(self) -> &'a str {
        self.0
    }
}

impl OwnedJson {
    /// Serializes a value.
    pub fn of(value: &(impl Serialize + ?Sized)) -> serde_json::Result<Self> {
        serde_json::to_string(value).map(|json| Self(json.into()))
    }

    pub fn get(&self) -> &str {
        &self.0
    }
}

impl From<OwnedJson> for String {
    fn from(json: OwnedJson) -> Self {
        json.0.into()
    }
}

impl<T: AsRef<str>> Serialize for Raw<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut raw = serializer.serialize_struct(MARKER, 1)?;
        raw.serialize_field(MARKER, self.0.as_ref())?;
        raw.end()
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Raw<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_newtype_struct(MARKER, Text(PhantomData))
    }
}

/// Receives a value's text, which `serde_json` presents as the only entry of a map.
struct Text<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for Text<T> {
    type Value = Raw<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any valid JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Raw<T>, A::Error> {
        let entry = map.next_entry::<IgnoredAny, T>()?;
        let (_, text) = entry.ok_or_else(|| A::Error::missing_field(MARKER))?;
        Ok(Raw(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_valid_json_is_read_and_written_as_it_is() {
        let marked = format!(r#"{{"{MARKER}":"1"}}"#);
        let nested = r#"[{"a":{"\u0024serde_json::private::RawValue":{}}}]"#;
        for json in [&*marked, nested, "1.50e400", r#"{ "a" : "\ud800" }"#] {
            let list = format!("[ {json} ,null]");
            let borrowed: [RawJson<'_>; 2] = serde_json::from_str(&list).unwrap();
            assert_eq!(borrowed.map(RawJson::get), [json, "null"]);
            let owned: [OwnedJson; 2] = serde_json::from_reader(list.as_bytes()).unwrap();
            assert_eq!(
                OwnedJson::of(&owned).unwrap().get(),
                format!("[{json},null]")
            );
        }
    }

    #[test]
    fn invalid_json_is_rejected() {
        for json in ["", "{", "1],[2", "[1,]", r#"{"a"}"#, "\"\n\""] {
            assert!(serde_json::from_str::<RawJson<'_>>(json).is_err(), "{json}");
        }
    }
}
