//! The JSON encoding of the generated types. Fields of type `bytes` are JSON values.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

/// Returns true for values that are left out.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Writes the bytes as they are if they are a JSON value, as all checked bodies are. Writes `null` for other bytes.
pub fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    let value: Option<&RawValue> = serde_json::from_slice(bytes).ok();
    value.serialize(serializer)
}

/// Reads any JSON value.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let value = Box::<RawValue>::deserialize(deserializer)?;
    Ok(Bytes::from(String::from(Box::<str>::from(value))))
}
