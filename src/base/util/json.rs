//! Reads foreign JSON into a tree, and has helpers for types that derive `Serialize`.
//!
//! Use [`parse_value`] instead of `serde_json::from_*::<Value>`. The latter gives a special meaning to
//! an object whose first key is `$serde_json::private::RawValue`: it parses the key's value as JSON
//! text, or fails. Users choose the keys, so valid JSON would be refused or read as something else.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

/// Parses any JSON value that is nested less than 128 levels deep. Of repeated keys the last one counts.
pub fn parse_value(json: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(json).map(|Literal(value)| value)
}

/// Like [`parse_value`], for a value that must be an object.
pub fn parse_object(json: &[u8]) -> serde_json::Result<Map<String, Value>> {
    match parse_value(json)? {
        Value::Object(fields) => Ok(fields),
        _ => Err(serde_json::Error::custom("expected an object")),
    }
}

/// Returns the compact JSON of a value whose serialization cannot fail, such as a derived one without maps.
pub fn to_vec(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the value has a JSON form, and writing to a Vec cannot fail")
}

/// Serializes as the string that the value's `Display` writes.
pub struct AsText<T>(pub T);

impl<T: fmt::Display> Serialize for AsText<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&self.0)
    }
}

/// Serializes foreign JSON byte for byte, in a document that this node signs.
///
/// The text is checked again, because links and the disk do not check bodies. A text that is not JSON
/// is logged as an error and becomes `null`, so it cannot inject fields into the document around it.
pub struct Verbatim<'a>(pub &'a str);

impl Serialize for Verbatim<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let json = serde_json::from_str::<&RawValue>(self.0).inspect_err(
            |error| tracing::error!(%error, "a body is not JSON; the backend gets null"),
        );
        json.ok().serialize(to)
    }
}

/// A value in which no key has a special meaning.
struct Literal(Value);

impl<'de> Deserialize<'de> for Literal {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(LiteralVisitor).map(Self)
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

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(Literal(item)) = from.next_element()? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some((key, Literal(value))) = from.next_entry()? {
            fields.insert(key, value);
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verbatim_json_keeps_its_bytes_and_cannot_escape_its_place() {
        let deep = format!("{}{}", "[".repeat(200), "]".repeat(200));
        let odd = r#"{ "$serde_json::private::RawValue" : 1.50e400, "a":"\u0041\ud800" }"#;
        for json in [odd, &deep] {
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
    fn deep_nesting_and_other_values_than_objects_are_errors() {
        let deep = "[".repeat(100_000) + &"]".repeat(100_000);
        assert!(parse_value(deep.as_bytes()).is_err());
        assert!(parse_object(b"[]").is_err());
    }
}
