//! Describes for `api/openapi.json` the values that the objects of this folder write as plain strings or by hand.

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

/// A member with `r` may not send.
#[derive(ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Permissions)]
pub enum Permissions {
    Rw,
    R,
}

/// Has either `user` or `room`.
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

/// Returns the schema of the `code` of an error.
pub(super) fn error_code() -> ObjectBuilder {
    let codes = ErrorCode::value_variants().iter().map(|code| code.as_str());
    ObjectBuilder::new()
        .schema_type(Type::String)
        .enum_values(Some(codes))
}

/// A JSON object that the node stores and does not interpret.
#[derive(ToSchema)]
#[schema(value_type = std::collections::BTreeMap<String, serde_json::Value>)]
pub struct Data(());

/// Which unread messages of a room count in the total, and cause the event `unread`.
#[derive(ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Alerts {
    All,
    Mentions,
    None,
}

/// The users who have one reaction.
#[derive(ToSchema)]
pub struct Reaction {
    /// Their number.
    count: u64,
    /// The first 20 of them. A client's page also has the client's own user, if that is a later one.
    users: Vec<String>,
}
