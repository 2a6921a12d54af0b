//! Room data, member data and member settings: small JSON objects that the node stores without
//! interpreting.
//!
//! A patch to room data or settings is sent as a change, like an edit. It goes through the sender's
//! send queue, which preserves its order and retries it, and the owner deduplicates the retries.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringpost_base::util::raw_json::RawJson;
use ringpost_common::error::Outcome;
use ringpost_common::rpc::invalid;
use ringpost_common::util::json_text::unescaped;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::ToSchema;

/// Maximum size of a room's data as JSON, in bytes.
pub const ROOM_DATA_BYTES_MAX: usize = 8 * 1024;
/// Maximum size of a member's data as JSON, in bytes. It applies separately to [`Prefs::data`].
pub const MEMBER_DATA_BYTES_MAX: usize = 1024;

type Fields<'a> = BTreeMap<String, RawJson<'a>>;

/// A cheaply cloneable JSON object. The default is the empty object, which does not allocate.
///
/// Keys are sorted and unnecessary escapes are removed, so the size does not depend on the library
/// that produced the JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, ToSchema)]
#[schema(
    value_type = BTreeMap<String, serde_json::Value>,
    description = "A JSON object that the node stores without interpreting it."
)]
pub struct Data(Option<Arc<str>>);

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?)
            .filter(|data| data.size() <= ROOM_DATA_BYTES_MAX)
            .ok_or_else(|| invalid("data"))
    }
}

impl Data {
    /// Parses a JSON object, or returns `None` for anything else. The last duplicate key wins.
    pub fn parse(json: &str) -> Option<Self> {
        Some(Self::of(&serde_json::from_str(json).ok()?))
    }

    fn of(fields: &Fields<'_>) -> Self {
        let json = serde_json::to_string(fields).expect("the fields were read from JSON");
        Self((!fields.is_empty()).then(|| unescaped(&json).into()))
    }

    fn fields(&self) -> Fields<'_> {
        serde_json::from_str(self.as_str()).expect("`Data` always holds a JSON object")
    }

    /// Returns the object as JSON.
    pub fn as_str(&self) -> &str {
        self.0.as_deref().unwrap_or("{}")
    }

    /// Returns the length of the JSON in bytes, or 0 for the empty object.
    pub fn size(&self) -> usize {
        self.0.as_deref().map_or(0, str::len)
    }

    /// Returns a copy in which each field of `patch` replaces the existing field, or removes it if
    /// the value is `null`. Unlike in RFC 7396, nested objects are not merged.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::DataTooLarge`] if the result exceeds `bytes_max` bytes.
    pub(crate) fn patched(&self, patch: &Self, bytes_max: usize) -> Result<Self, Outcome> {
        let mut fields = self.fields();
        for (key, value) in patch.fields() {
            match value.get() {
                "null" => fields.remove(&key),
                _ => fields.insert(key, value),
            };
        }
        let result = Self::of(&fields);
        (result.size() <= bytes_max)
            .then_some(result)
            .ok_or(Outcome::DataTooLarge)
    }
}

/// Which of a room's unread messages count toward the total and trigger the `unread` event.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Alerts {
    /// Every unread message.
    #[default]
    All,
    /// Only messages that mention the member.
    Mentions,
    /// The room is muted.
    None,
}

impl Alerts {
    /// Returns a room's contribution to the unread total.
    pub fn count(self, unread: u64, mentions: u64) -> u64 {
        match self {
            Self::All => unread,
            Self::Mentions => mentions,
            Self::None => 0,
        }
    }
}

/// A member's private settings for a room.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Prefs {
    pub alerts: Alerts,
    /// Application-defined settings, up to [`MEMBER_DATA_BYTES_MAX`] bytes.
    pub data: Data,
}

/// A partial update to [`Prefs`]. The default changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, ToSchema)]
#[schema(description = "An update to a member's preferences.")]
#[serde(deny_unknown_fields)]
pub struct PrefsPatch {
    /// Which unread messages count toward the user's total and trigger `unread` events. Unchanged
    /// if omitted.
    pub alerts: Option<Alerts>,
    /// Private data for the member, limited to 1 KiB in total. Each key replaces the existing
    /// value, and `null` removes the key.
    #[schema(value_type = Option<Data>)]
    pub data: Data,
}

impl PrefsPatch {
    /// Returns the body of the change that carries this patch.
    pub fn body(&self) -> String {
        let alerts =
            serde_json::to_string(&self.alerts).expect("a unit variant serializes to JSON");
        format!("[{alerts},{}]", self.data.as_str())
    }

    /// The inverse of [`Self::body`].
    pub(crate) fn from_body(body: &str) -> Option<Self> {
        let (alerts, data): (_, RawJson<'_>) = serde_json::from_str(body).ok()?;
        let data = Data::parse(data.get())?;
        Some(Self { alerts, data })
    }

    /// Returns the patched settings, or [`Outcome::DataTooLarge`] if their data exceeds the limit.
    pub(crate) fn apply(&self, prefs: &Prefs) -> Result<Prefs, Outcome> {
        Ok(Prefs {
            alerts: self.alerts.unwrap_or(prefs.alerts),
            data: prefs.data.patched(&self.data, MEMBER_DATA_BYTES_MAX)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(json: &str) -> Data {
        Data::parse(json).unwrap()
    }

    #[test]
    fn patch_affects_only_its_own_keys() {
        let before = data(r#"{"title":"a","pins":{"x":1},"n":1.50}"#);
        let after = before.patched(&data(r#"{"title":null,"pins":{"y":null}}"#), 100);
        assert_eq!(after.unwrap().as_str(), r#"{"n":1.50,"pins":{"y":null}}"#);
        let nothing = data(r#"{"a":1}"#).patched(&data(r#"{"a":null,"b":null}"#), 0);
        assert_eq!(nothing, Ok(Data::default()));
    }

    #[test]
    fn size_limit_applies_to_the_utf8_result() {
        let patch = data(r#"{ "\u0434": "\u0434\u0430" }"#);
        assert_eq!(patch.as_str(), r#"{"д":"да"}"#);
        assert_eq!(Data::default().patched(&patch, 13), Ok(patch.clone()));
        assert_eq!(
            Data::default().patched(&patch, 12),
            Err(Outcome::DataTooLarge)
        );
    }

    #[test]
    fn rejects_non_objects() {
        for invalid in ["null", "[]", "1", "{", r#"{"\ud800":1}"#] {
            assert_eq!(Data::parse(invalid), None, "{invalid}");
        }
    }
}
