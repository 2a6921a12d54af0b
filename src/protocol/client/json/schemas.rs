//! Schemas for `api/openapi.json`, covering the values that this module serializes by hand or as
//! plain strings. The types exist only to derive their schemas.

#![expect(dead_code, reason = "only the schemas of these types are used")]

use clap::ValueEnum as _;
use ringpost_base::error::ErrorCode;
use utoipa::openapi::schema::{ObjectBuilder, Type};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

/// A user ID or a room name in a request.
pub struct Name(());

impl PartialSchema for Name {
    fn schema() -> RefOr<Schema> {
        let description =
            "A user ID or a room name: 1 to 256 bytes of UTF-8 without control characters.";
        ObjectBuilder::new()
            .schema_type(Type::String)
            .description(Some(description))
            .min_length(Some(1))
            .max_length(Some(256))
            .pattern(Some(r"^[^\x00-\x1f\x7f-\x9f]*$"))
            .into()
    }
}

impl ToSchema for Name {}

/// A member's permissions: `rw` to read and send, or `r` for read-only access.
#[derive(ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Rights)]
pub enum Permissions {
    Rw,
    R,
}

/// The recipient of a message. Contains either `user` or `room`.
#[derive(ToSchema)]
pub struct Recipient {
    user: Option<String>,
    room: Option<String>,
}

#[derive(ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MessageState {
    Open,
    Cancelled,
    Edited,
    Deleted,
    TimedOut,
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
