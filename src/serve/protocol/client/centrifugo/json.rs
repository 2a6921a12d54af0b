//! Serde helpers for the generated Centrifugo types. In the JSON encoding, a protobuf `bytes` field
//! holds an embedded JSON value.

use bytes::Bytes;
use ringpost_base::util::raw_json::OwnedJson;
use serde::{Deserialize, Deserializer, Serializer};

/// Returns `true` for default values, which are omitted from the output.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Serializes an already validated JSON value. It is written verbatim only if the serializer is
/// [`write`](crate::client::json::objects::write).
pub fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Deserializes any JSON value as its raw text.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let value = OwnedJson::deserialize(deserializer)?;
    Ok(Bytes::from(String::from(value)))
}
