//! OpenAPI schemas for bodies that have no Rust type of their own.
//!
//! `Message` and its parts describe the input of the client protocol's hand-written parser, which
//! is on the hot path: it never decodes a message's body, and it reports errors in a fixed order.
//! The other types are unions of schemas, or binary content.

#![expect(dead_code, reason = "only the schemas of these types are used")]

use ringpost_protocol::api::reply::ErrorBody;
use ringpost_protocol::client::json::receipts::{AnyReceipt, FailedReceipt, SuccessReceipt};
use ringpost_protocol::client::json::schemas::Name;
use serde_json::Value;
use utoipa::ToSchema;
use utoipa::openapi::schema::{ObjectBuilder, Type};

#[derive(ToSchema)]
#[serde(untagged)]
pub(super) enum SendBody {
    One(Box<Message>),
    Many(#[schema(inline)] MessageList),
}

#[derive(ToSchema)]
#[schema(max_items = 1000)]
pub(super) struct MessageList(Vec<Message>);

/// A new message, or a change to an existing one. Fields that do not apply to the `type` are
/// rejected.
// No field declares a `default`, because generated clients would then send it with every type.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Message {
    /// The sender, as shown to the recipient. Can be any name.
    from: Name,
    /// Apply the permissions, moderation, message rate and quotas of `from`, as for a client whose
    /// token grants nothing and may have any claims.
    as_user: Option<bool>,
    /// The recipient.
    to: Target,
    /// The message ID, such as a UUID or an event name. Must be 1-64 bytes, and must never be
    /// reused for the same `from` and recipient. Required even if `qos` is 0.
    #[schema(min_length = 1, max_length = 64)]
    id: String,
    /// The message content: any JSON value, delivered verbatim. Required for `send` and `edit`, and
    /// not allowed otherwise.
    body: Option<Value>,
    #[schema(schema_with = qos)]
    qos: Option<u8>,
    /// For `send`: deliver a `delivered` event to the sessions of `from` when the recipient
    /// acknowledges the message. Requires `qos` 1.
    notify: Option<bool>,
    /// The operation. The default, `send`, creates a message. The others change the message that
    /// `target` identifies, and require `qos` 1.
    #[schema(inline)]
    r#type: Option<MessageType>,
    /// Set to `false` to keep a room message from being sent to `session`.
    echo: Option<bool>,
    /// The session that caused this message, as given in its `call` callback or its `welcome`.
    #[schema(pattern = "^[0-9a-f]{16}$")]
    session: Option<String>,
    /// For `send`: create an open message, which later `append` requests can extend. The body must
    /// be a string or an array of parts.
    open: Option<bool>,
    /// For an open message: how many seconds it can go without an append before it becomes
    /// `timed_out`. Defaults to 60.
    #[schema(minimum = 1, maximum = 3600)]
    timeout_s: Option<u16>,
    /// The `id` of the message to change, which `from` must have sent unless `author` is set.
    /// Required for every type except `send`.
    #[schema(min_length = 1, max_length = 64)]
    target: Option<String>,
    /// For `append`: JSON objects to add to a body that is an array.
    #[schema(value_type = Option<Vec<std::collections::BTreeMap<String, Value>>>)]
    parts: Option<Value>,
    /// For `append`: text to add to a string body, or to the `text` field of the last part.
    /// Required unless `parts` is present or `done` is true.
    text: Option<String>,
    /// For `append`: mark the message as complete.
    done: Option<bool>,
    /// For `cancel` and `react`: the sender of the target message. Defaults to `from`.
    author: Option<Name>,
    /// For `send` and `edit`: the users that the message mentions. An edit that omits this field
    /// keeps the existing mentions.
    #[schema(max_items = 50)]
    mentions: Option<Vec<Name>>,
    /// For `send`: the message never counts as unread, never becomes a room's `last` message, and
    /// triggers no `unread` event.
    silent: Option<bool>,
    /// For `react`, where it is required: the reaction's name, as 1-64 bytes without control
    /// characters.
    #[schema(min_length = 1, max_length = 64, pattern = r"^[^\x00-\x1f\x7f-\x9f]*$")]
    name: Option<String>,
    /// For `react`: set to false to remove the reaction. Defaults to true.
    on: Option<bool>,
}

fn qos() -> ObjectBuilder {
    let description = "The delivery guarantee. With 1, the message is stored until the recipient \
                       acknowledges it. With 0, it is delivered only to sessions that are \
                       currently connected. Defaults to 1, or to 0 for `everyone`.";
    ObjectBuilder::new()
        .schema_type(Type::Integer)
        .enum_values(Some([0, 1]))
        .description(Some(description))
}

#[derive(ToSchema)]
#[serde(rename_all = "lowercase")]
enum MessageType {
    Send,
    Edit,
    Delete,
    Append,
    Cancel,
    React,
}

/// The recipient of a message: one user, several users, a room, or everyone.
#[derive(ToSchema)]
#[serde(untagged)]
enum Target {
    #[serde(deny_unknown_fields)]
    User {
        /// The recipient's user ID.
        user: Name,
    },
    /// Shorthand for one message per user, each with its own receipt. Each recipient sees only
    /// their own ID in `to`. Every user counts toward the limit of 1,000 messages per request.
    #[serde(deny_unknown_fields)]
    Users {
        /// The recipients' user IDs.
        #[schema(max_items = 1000)]
        users: Vec<String>,
    },
    #[serde(deny_unknown_fields)]
    Room {
        /// The room name.
        room: Name,
    },
    /// Every session in the cluster. Always uses `qos` 0.
    Everyone(#[schema(inline)] ToEveryone),
}

#[derive(ToSchema)]
#[serde(rename_all = "lowercase")]
enum ToEveryone {
    Everyone,
}

#[derive(ToSchema)]
#[serde(untagged)]
pub(super) enum Receipts {
    One(SuccessReceipt<'static>),
    Many(#[schema(inline)] Vec<AnyReceipt<'static>>),
}

#[derive(ToSchema)]
#[serde(untagged)]
pub(super) enum SendFailure {
    OfMessage(FailedReceipt<'static>),
    OfRequest(ErrorBody<'static>),
}

#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
pub(super) struct Protobuf(Vec<u8>);
