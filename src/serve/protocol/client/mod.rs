//! The requests, replies and events exchanged between clients and a node, and the codecs that
//! serialize them.
//!
//! ```text
//! bytes ─ ClientProtocol::decode ─▶ Request ─▶ session ─▶ router
//! bytes ◀─ ClientProtocol::encode ─ Outgoing ◀─ outbox ◀─ router
//! ```
//!
//! The session and the router see only the types, never an encoding. The *outbox* is the session's
//! bounded queue of [`Outgoing`] items.
//!
//! [`json`] implements Ringpost's native protocol. Protocols that need their own endpoints, such as
//! Centrifugo's, are implemented in `ringpost-centrifugo`.
//!
//! *Invariant:* a message body is never decoded and re-encoded. It travels from [`Request`] to
//! [`Outgoing`] exactly as the sender wrote it. The one exception is that [`SendRequest::prepare`]
//! removes unnecessary escapes from the content of an open message.

mod body;
pub mod centrifugo;
mod codec;
pub mod conversation;
mod event;
pub mod json;
mod mentions;
mod message;
mod outgoing;
mod page;
pub mod presence;
pub mod query;
pub mod redirect;
mod reply;
mod request;
pub mod room;
mod shared;
mod tags;

pub use ringpost_chat::{BODY_DEPTH_MAX, BodyError, check_body, check_body_limits};

pub(crate) use self::body::optional_info;
pub use self::codec::{Abort, ClientProtocol, Decoded, Input};
pub use self::event::{EVENTS_DROPPED, Event, Reason, Subscribed, Welcome};
pub use self::mentions::MentionList;
pub use self::message::{
    Message, RawMessage, Recipient, StoredMessage, StoredMessages, TransientMessages,
};
pub use self::outgoing::{Close, Outgoing};
pub use self::page::{Messages, PAGE_MESSAGES_MAX, Page};
pub use self::reply::{CallError, JoinedRoom, Receipt, Reply, RequestId, RequestIds};
pub use self::request::{
    Byline, Call, InvalidRequest, JOIN_DATA_BYTES_MAX, Join, JoinRoom, Qos, REQUEST_ID_BYTES_MAX,
    Request, RequestLimits, SendKind, SendMeta, SendRequest, bad, check_qos, checked_around,
    checked_method, checked_reaction, checked_room, checked_target, checked_timeout, checked_user,
    is_request_id,
};
pub use self::shared::Shared;
pub use self::tags::{TAGS_BYTES_MAX, Tags};
