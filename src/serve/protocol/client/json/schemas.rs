//! OpenAPI schemas for `ringpost-base` types that cannot derive their own.

use clap::ValueEnum as _;
use ringpost_common::error::ErrorCode;
use utoipa::ToSchema;
use utoipa::openapi::schema::{ObjectBuilder, Type};

/// A user ID or a room name: 1 to 256 bytes of UTF-8 without control characters.
// `UserId` and `RoomName` share this schema, whereas a derive would give each its own component.
#[derive(ToSchema)]
#[schema(
    min_length = 1,
    max_length = 256,
    pattern = r"^[^\x00-\x1f\x7f-\x9f]*$"
)]
#[expect(dead_code, reason = "only the schema is used")]
pub struct Name(String);

/// Returns the schema of an error's `code` field.
pub(super) fn error_code() -> ObjectBuilder {
    let codes = ErrorCode::value_variants().iter().map(|code| code.as_str());
    ObjectBuilder::new()
        .schema_type(Type::String)
        .enum_values(Some(codes))
}
