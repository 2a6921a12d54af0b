//! Deserializers for JSON values that must be within the limits of a message body.

use std::sync::Arc;

use ringpost_chat::{Meta, check_body};
use ringpost_common::rpc::{checked, invalid};
use serde::Deserializer;

/// Deserializes an optional JSON value that is forwarded to clients verbatim.
pub(super) fn optional_json<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<str>>, D::Error> {
    checked(deserializer, "JSON value", |json: &Option<Box<str>>| {
        json.as_deref().is_none_or(|json| check_body(json).is_ok())
    })
}

/// Like [`optional_json`], for a client's `info`, which must also fit in a message's [`Meta`].
pub(crate) fn optional_info<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Arc<str>>, D::Error> {
    match optional_json(deserializer)? {
        Some(info) if info.len() > Meta::TEXT_BYTES_MAX => Err(invalid("info length")),
        info => Ok(info.map(Arc::from)),
    }
}
