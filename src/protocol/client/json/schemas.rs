//! Schemas for `api/openapi.json`, covering names and the values that `ringpost-chat` defines. That
//! crate does not depend on utoipa, and stores data and reactions as JSON text.

#![expect(dead_code, reason = "only the schemas of these types are used")]

use clap::ValueEnum as _;
use ringpost_base::error::ErrorCode;
use utoipa::ToSchema;
use utoipa::openapi::schema::{ObjectBuilder, Type};

/// A user ID or a room name: 1 to 256 bytes of UTF-8 without control characters.
#[derive(ToSchema)]
#[schema(
    min_length = 1,
    max_length = 256,
    pattern = r"^[^\x00-\x1f\x7f-\x9f]*$"
)]
pub struct Name(String);

/// A member's permissions: `rw` to read and send, or `r` for read-only access.
#[derive(ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Rights)]
pub enum Permissions {
    Rw,
    R,
}

/// Returns the schema of an error's `code` field.
pub(super) fn error_code() -> ObjectBuilder {
    let codes = ErrorCode::value_variants().iter().map(|code| code.as_str());
    ObjectBuilder::new()
        .schema_type(Type::String)
        .enum_values(Some(codes))
}

/// A JSON object that the node stores without interpreting it.
#[derive(ToSchema)]
#[schema(value_type = std::collections::BTreeMap<String, serde_json::Value>)]
pub struct Data(());

/// Which of a room's unread messages count toward the total and trigger the `unread` event.
#[derive(ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Alerts {
    All,
    Mentions,
    None,
}

/// The users who reacted to a message with the same reaction.
#[derive(ToSchema)]
pub struct Reaction {
    /// The total number of users.
    count: u64,
    /// The first 20 users. In a page fetched by a client, this also includes the client's own user
    /// if they reacted later.
    users: Vec<String>,
}
