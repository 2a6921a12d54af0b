//! Describes the bodies that have no Rust type of their own.
//!
//! Requests are parsed field by field, by the parser that also serves clients, so that the body of a message is never decoded.
//! Receipts are written by the code that writes them for clients, whose type has statuses that no backend gets.

#![expect(dead_code, reason = "only the schemas of these types are used")]

use ringpost_protocol::api::reply::ErrorBody;
use ringpost_protocol::client::json::objects::ErrorFields;
use ringpost_protocol::client::json::schemas::{Alerts, Data, Name, Permissions};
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

/// A message or a change. A field that does not belong to its `type` is refused. That is why no field has a `default` here:
/// generated clients would send it with every type.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Message {
    /// The sender that the recipient sees. It can be any name.
    from: Name,
    to: Target,
    /// 1 to 64 bytes, unique for ever for this `from` and recipient: a UUID, or the name of an event.
    #[schema(min_length = 1, max_length = 64)]
    id: String,
    /// Any JSON value, passed on byte for byte. Required for `send` and `edit`, and refused otherwise.
    body: Option<Value>,
    #[schema(schema_with = qos)]
    qos: Option<u8>,
    /// With `send`: the sessions of `from` get a `delivered` when the recipient has acknowledged the message. Needs qos 1.
    notify: Option<bool>,
    /// `send` makes a message, and so does a request without a `type`. The others change the message `target` of `from`, and
    /// need qos 1.
    #[schema(inline)]
    r#type: Option<MessageType>,
    /// Changes nothing: a backend has no session that the message could come back to.
    echo: Option<bool>,
    /// With `send`: the body is a string or a list of parts, which appends will make longer.
    open: Option<bool>,
    /// With `open`: the seconds for which the message may be without an append. Then it is `timed_out`. Without it: 60.
    #[schema(minimum = 1, maximum = 3600)]
    timeout_s: Option<u16>,
    /// Required for a change: the `id` of the message.
    #[schema(min_length = 1, max_length = 64)]
    target: Option<String>,
    /// With `append`: JSON objects that are added to a body that is a list.
    #[schema(value_type = Option<Vec<std::collections::BTreeMap<String, Value>>>)]
    parts: Option<Value>,
    /// With `append`: extends a string, or the field `text` of the last part. Required without `parts`, unless `done` is true.
    text: Option<String>,
    /// With `append`: the message is complete.
    done: Option<bool>,
    /// With `cancel` and `react`: the sender of the message, if that is not `from`.
    author: Option<Name>,
    /// With `send` and `edit`: the users that the message mentions. An edit without it keeps them.
    #[schema(max_items = 50)]
    mentions: Option<Vec<Name>>,
    /// With `send`: the message is never unread, never `last`, and causes no event `unread`.
    silent: Option<bool>,
    /// Required for `react`: the name of the reaction, 1 to 64 bytes without control characters.
    #[schema(min_length = 1, max_length = 64, pattern = r"^[^\x00-\x1f\x7f-\x9f]*$")]
    name: Option<String>,
    /// With `react`: false takes the reaction off. Without it: true.
    on: Option<bool>,
}

fn qos() -> ObjectBuilder {
    let description = "1: the message is stored until the recipient has acknowledged it. 0: it is only given to sessions that \
                       are there now. Without it: 1, and 0 to everyone.";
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

#[derive(ToSchema)]
#[serde(untagged)]
enum Target {
    User(#[schema(inline)] ToUser),
    /// Short for a list of single messages, one for each user, with a receipt for each. Each user sees only itself in `to`. A
    /// request has at most 1,000 messages, counted in this way.
    Users(#[schema(inline)] ToUsers),
    Room(#[schema(inline)] ToRoom),
    /// Every session of the cluster. Always qos 0.
    Everyone(#[schema(inline)] ToEveryone),
}

#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
struct ToUser {
    user: Name,
}

#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
struct ToUsers {
    #[schema(max_items = 1000)]
    users: Vec<String>,
}

#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
struct ToRoom {
    room: Name,
}

#[derive(ToSchema)]
#[serde(rename_all = "lowercase")]
enum ToEveryone {
    Everyone,
}

#[derive(ToSchema)]
#[serde(untagged)]
pub(super) enum Receipts {
    One(Receipt),
    Many(#[schema(inline)] Vec<AnyReceipt>),
}

#[derive(ToSchema)]
#[serde(untagged)]
pub(super) enum AnyReceipt {
    Succeeded(Receipt),
    Failed(FailedReceipt),
}

#[derive(ToSchema)]
#[serde(untagged)]
pub(super) enum SendFailure {
    OfMessage(FailedReceipt),
    OfRequest(ErrorBody<'static>),
}

#[derive(ToSchema)]
pub(super) struct Receipt {
    #[schema(inline)]
    r#type: ReceiptType,
    id: String,
    /// `accepted`: stored (qos 1). `sent`: given to at least one session (qos 0).
    #[schema(inline)]
    status: Success,
    /// With `accepted`: how many nodes have stored the message.
    copies: Option<u8>,
    #[schema(schema_with = duplicate)]
    duplicate: Option<bool>,
}

fn duplicate() -> ObjectBuilder {
    let description =
        "With `accepted`: the message was accepted before, and is not delivered again.";
    ObjectBuilder::new()
        .schema_type(Type::Boolean)
        .enum_values(Some([true]))
        .description(Some(description))
}

#[derive(ToSchema)]
pub(super) struct FailedReceipt {
    #[schema(inline)]
    r#type: ReceiptType,
    /// Absent if the message had no valid one.
    id: Option<String>,
    #[schema(inline)]
    status: Failure,
    error: ErrorFields<'static>,
}

#[derive(ToSchema)]
#[serde(rename_all = "lowercase")]
enum ReceiptType {
    Receipt,
}

#[derive(ToSchema)]
#[serde(rename_all = "lowercase")]
enum Success {
    Accepted,
    Sent,
}

#[derive(ToSchema)]
#[serde(rename_all = "lowercase")]
enum Failure {
    Failed,
}

#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct MemberOptions {
    /// Without it a member keeps its rights, and a new one gets rw.
    #[serde(rename = "rights")]
    permissions: Option<Permissions>,
    /// false hides the messages from before the membership. Without it a member keeps what it has, and a new one sees them.
    history: Option<bool>,
    /// For all members, such as a name: up to 1 KiB. It replaces the old data as a whole. Without it a member keeps what it has.
    data: Option<Data>,
}

#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct MemberUpdate {
    /// Users to add. `rights`, `history` and `data` apply to all of them.
    #[schema(max_items = 1000)]
    add: Option<Vec<Name>>,
    /// Users to remove. None may be in `add`.
    #[schema(max_items = 1000)]
    remove: Option<Vec<Name>>,
    /// Without it a member keeps its rights, and a new one gets rw.
    #[serde(rename = "rights")]
    permissions: Option<Permissions>,
    /// false hides the messages from before the membership. Without it a member keeps what it has, and a new one sees them.
    history: Option<bool>,
    /// For all members, such as a name: up to 1 KiB. It replaces the old data as a whole. Without it a member keeps what it has.
    data: Option<Data>,
}

#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PrefsPatch {
    /// Without it the member keeps what it has.
    alerts: Option<Alerts>,
    /// Each key replaces the old one, and `null` removes it.
    data: Option<Data>,
}

#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
pub(super) struct Protobuf(Vec<u8>);
