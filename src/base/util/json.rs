//! Helpers for parsing untrusted JSON and for serialization.
//!
//! Always parse untrusted JSON with [`parse_value`] rather than `serde_json::from_*::<Value>`. The
//! latter treats an object whose first key is `$serde_json::private::RawValue` specially, and
//! parses that key's value as nested JSON text. Because users control the keys, valid JSON could be
//! rejected or misinterpreted.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::raw_json::RawJson;

/// Parses any JSON value nested fewer than 128 levels deep. For duplicate keys, the last one wins.
pub fn parse_value(json: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(json).map(|Literal(value)| value)
}

/// Like [`parse_value`], but requires the value to be an object.
pub fn parse_object(json: &[u8]) -> serde_json::Result<Map<String, Value>> {
    match parse_value(json)? {
        Value::Object(fields) => Ok(fields),
        _ => Err(serde_json::Error::custom("expected an object")),
    }
}

/// Serializes `value` as compact JSON.
///
/// # Panics
///
/// Panics if serialization fails, which cannot happen for a derived implementation without maps.
pub fn to_vec(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the value is serializable as JSON")
}

/// Serializes a value as a string, using its `Display` implementation.
pub struct AsText<T>(pub T);

impl<T: fmt::Display> Serialize for AsText<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// Embeds untrusted JSON, byte for byte, in a document that this node will sign.
///
/// The text is validated again here, because bodies read from peers or from disk are not checked.
/// Invalid JSON is logged and replaced with `null`, so it cannot inject fields into the enclosing
/// document.
pub struct Verbatim<'a>(pub &'a str);

impl Serialize for Verbatim<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let json = serde_json::from_str::<RawJson<'_>>(self.0).inspect_err(
            |error| tracing::error!(%error, "a body is not JSON; the backend gets null"),
        );
        json.ok().serialize(serializer)
    }
}

/// A [`Value`] that is deserialized without treating any key specially.
struct Literal(Value);

impl<'de> Deserialize<'de> for Literal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(LiteralVisitor).map(Self)
    }
}

struct LiteralVisitor;

impl<'de> Visitor<'de> for LiteralVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(Literal(item)) = seq.next_element()? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some((key, Literal(value))) = map.next_entry()? {
            fields.insert(key, value);
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verbatim_preserves_bytes_and_prevents_injection() {
        let deep = format!("{}{}", "[".repeat(200), "]".repeat(200));
        let unusual = r#"{ "$serde_json::private::RawValue" : 1.50e400, "a":"\u0041\ud800" }"#;
        for json in [unusual, &deep] {
            assert_eq!(to_vec(&[Verbatim(json)]), format!("[{json}]").as_bytes());
        }
        assert_eq!(to_vec(&[Verbatim("1],[2")]), b"[null]");
    }

    #[test]
    fn no_key_has_a_special_meaning() {
        for json in [
            r#"{"$serde_json::private::RawValue":"rw","lobby":"rw"}"#,
            r#"{"$serde_json::private::RawValue":"{\"sub\":\"admin\"}"}"#,
            r#"[{"a":{"$serde_json::private::Number":"1"}},null,true,-1,1,0.5,"\n"]"#,
        ] {
            assert_eq!(parse_value(json.as_bytes()).unwrap().to_string(), json);
        }
    }

    #[test]
    fn rejects_deep_nesting_and_non_objects() {
        let deep = "[".repeat(100_000) + &"]".repeat(100_000);
        assert!(parse_value(deep.as_bytes()).is_err());
        assert!(parse_object(b"[]").is_err());
    }
}
