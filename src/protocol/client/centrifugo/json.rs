//! The JSON encoding of the generated types. Fields of type `bytes` are JSON values.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serializer};
use serde_json::value::RawValue;

/// Returns true for values that are left out.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Passes on a checked JSON value. Only [`write`](crate::client::json::objects::write) writes it as it is.
pub fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Reads any JSON value.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let value = Box::<RawValue>::deserialize(deserializer)?;
    Ok(Bytes::from(String::from(Box::<str>::from(value))))
}
