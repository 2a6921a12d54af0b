//! The `info`, `data` and `override` claims, which describe a client or subscription.
//!
//! Their names and meanings follow Centrifugo. A `null` claim is treated as absent.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ringpost_base::util::json::parse_value;
use serde_json::Value;

use super::Claims;

/// Maximum size of an `info` value, in bytes of JSON. It is attached to each of the client's
/// messages and presence entries.
pub const INFO_BYTES_MAX: usize = 2048;

/// Per-subscription options from a subscription token or an entry in the `subs` claim.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SubscriptionOptions {
    /// JSON that others see alongside the client in this channel, up to [`INFO_BYTES_MAX`] bytes.
    pub info: Option<Arc<str>>,
    /// JSON that is returned to the client in the subscribe result.
    pub data: Option<Arc<str>>,
    /// The `override` claim.
    pub overrides: Overrides,
}

/// Per-subscription overrides of a channel's options. `None` keeps the channel's setting.
///
/// `force_recovery` and `force_positioning` are validated but not stored, because both are always
/// enabled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Overrides {
    /// Whether the client appears in the channel's presence.
    pub presence: Option<bool>,
    /// Whether others are notified when the client joins and leaves.
    pub join_leave: Option<bool>,
    /// Whether the client receives join and leave events without requesting them.
    pub force_push_join_leave: Option<bool>,
}

/// An invalid or unsupported claim. The message never includes the claim's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    #[error("the token's {0} must be JSON in base64; binary data is not supported")]
    NotJson(&'static str),
    #[error("the token's info is larger than {INFO_BYTES_MAX} bytes")]
    InfoTooLong,
    #[error(r#"the token's override must look like {{"presence":{{"value":true}}}}"#)]
    Override,
    #[error("the token's subs must be an object with an object for each channel")]
    Subs,
}

impl SubscriptionOptions {
    /// Parses the claims of a subscription token, or an entry in `subs`.
    pub(super) fn from_claims(claims: &Claims) -> Result<Self, OptionError> {
        Ok(Self {
            info: info(claims)?,
            data: json(claims, "data", "b64data")?,
            overrides: present(claims, "override").map_or(Ok(Overrides::default()), overrides)?,
        })
    }
}

/// Returns the `b64info` or `info` claim as JSON.
pub(super) fn info(claims: &Claims) -> Result<Option<Arc<str>>, OptionError> {
    match json(claims, "info", "b64info")? {
        Some(info) if info.len() > INFO_BYTES_MAX => Err(OptionError::InfoTooLong),
        info => Ok(info),
    }
}

/// Returns the channel and options of each `subs` entry that sets any option.
pub(super) fn subs(claims: &Claims) -> Result<Vec<(Box<str>, SubscriptionOptions)>, OptionError> {
    let entries = present(claims, "subs").map(|subs| subs.as_object().ok_or(OptionError::Subs));
    let mut all = Vec::new();
    for (channel, entry) in entries.transpose()?.into_iter().flatten() {
        let options = match entry {
            Value::Object(entry) => SubscriptionOptions::from_claims(entry)?,
            // PHP encodes an empty object as a list.
            Value::Array(list) if list.is_empty() => continue,
            Value::Null => continue,
            _ => return Err(OptionError::Subs),
        };
        if options != SubscriptionOptions::default() {
            all.push((channel.as_str().into(), options));
        }
    }
    Ok(all)
}

/// Returns a claim, unless it is absent or `null`.
pub(super) fn present<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    claims.get(name).filter(|value| !value.is_null())
}

/// Returns the JSON from the base64 claim `encoded` if it is set, and otherwise from the claim
/// `plain`.
fn json(
    claims: &Claims,
    plain: &str,
    encoded: &'static str,
) -> Result<Option<Arc<str>>, OptionError> {
    let Some(text) = present(claims, encoded).filter(|text| *text != "") else {
        return Ok(present(claims, plain).map(|value| value.to_string().into()));
    };
    let bytes = text.as_str().and_then(|text| STANDARD.decode(text).ok());
    // Reserialize the value, because a line break in it would terminate a Centrifugo protocol
    // message.
    let value = bytes.and_then(|bytes| parse_value(&bytes).ok());
    let value = value.ok_or(OptionError::NotJson(encoded))?;
    Ok(Some(value.to_string().into()))
}

fn overrides(claim: &Value) -> Result<Overrides, OptionError> {
    let claim = claim.as_object().ok_or(OptionError::Override)?;
    let flag = |name| match present(claim, name) {
        None => Ok(None),
        // Go backends omit `value` when it is false.
        Some(Value::Object(flag)) => present(flag, "value")
            .map_or(Some(false), Value::as_bool)
            .map(Some)
            .ok_or(OptionError::Override),
        Some(_) => Err(OptionError::Override),
    };
    // These two are only validated, because recovery and positioning are always enabled.
    flag("force_recovery")?;
    flag("force_positioning")?;
    Ok(Overrides {
        presence: flag("presence")?,
        join_leave: flag("join_leave")?,
        force_push_join_leave: flag("force_push_join_leave")?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn options(claims: &Value) -> Result<SubscriptionOptions, OptionError> {
        SubscriptionOptions::from_claims(claims.as_object().unwrap())
    }

    #[test]
    fn the_encoded_claim_wins_and_must_be_json() {
        let info =
            |claims| options(&claims).map(|options| options.info.map(|info| info.to_string()));
        let encoded = STANDARD.encode("{\n\"a\": 1}");
        assert_eq!(info(json!({"info": [1]})), Ok(Some("[1]".into())));
        assert_eq!(info(json!({"info": null, "b64info": ""})), Ok(None));
        assert_eq!(
            info(json!({"info": 1, "b64info": encoded})),
            Ok(Some(r#"{"a":1}"#.into()))
        );
        for invalid in [json!(STANDARD.encode([0xff])), json!("*"), json!(7)] {
            let rejected = info(json!({"b64info": invalid}));
            assert_eq!(rejected, Err(OptionError::NotJson("b64info")));
        }
        let with_size = |bytes: usize| info(json!({"info": "x".repeat(bytes - 2)})).map(drop);
        assert_eq!(with_size(INFO_BYTES_MAX), Ok(()));
        assert_eq!(with_size(INFO_BYTES_MAX + 1), Err(OptionError::InfoTooLong));
    }

    #[test]
    fn an_override_without_a_value_is_false() {
        let overrides =
            |claim| options(&json!({"override": claim})).map(|options| options.overrides);
        let expected = Overrides {
            presence: Some(false),
            join_leave: None,
            force_push_join_leave: Some(true),
        };
        let claim = json!({"presence": {}, "force_push_join_leave": {"value": true}});
        assert_eq!(overrides(claim), Ok(expected));
        for invalid in [
            json!(true),
            json!({"presence": false}),
            json!({"force_recovery": {"value": 1}}),
        ] {
            assert_eq!(overrides(invalid), Err(OptionError::Override));
        }
    }

    #[test]
    fn only_subs_with_options_are_listed() {
        let subs = |claim: Value| subs(json!({"subs": claim}).as_object().unwrap());
        let listed = subs(json!({"a": {}, "b": {"data": 7}, "c": null})).unwrap();
        let data = SubscriptionOptions {
            data: Some("7".into()),
            ..SubscriptionOptions::default()
        };
        assert_eq!(listed, [("b".into(), data)]);
        assert_eq!(subs(json!(["a"])), Err(OptionError::Subs));
        assert_eq!(subs(json!({"a": 1})), Err(OptionError::Subs));
    }
}
