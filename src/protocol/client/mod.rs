//! What clients and nodes say to each other, as types, and the protocols that put it into bytes.
//!
//! ```text
//! bytes ─ ClientProtocol::decode ─▶ Request ─▶ session ─▶ router
//! bytes ◀─ ClientProtocol::encode ─ Outgoing ◀─ outbox ◀─ router
//! ```
//!
//! The session and the router know only the types. [`json`] is Ringpost's own protocol, and [`raw`] passes messages to a
//! program's handler. A protocol that also needs endpoints of its own has its folder in `frontend`. [`api`](crate::api) is the JSON
//! of the API for backends.
//!
//! *Invariant:* a body is never decoded and encoded again. It goes from [`Request`] to [`Outgoing`] as the sender wrote it.
//! Only the parts of an open message lose their needless escapes; see `SendRequest::prepare`.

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
pub mod raw;
pub mod redirect;
mod reply;
mod request;
pub mod room;
mod shared;
mod tags;

pub use self::body::within_limits;
pub use self::body::{BODY_DEPTH_MAX, BodyError, check_body};
pub use self::codec::{Abort, ClientProtocol, Decoded, Input};
pub use self::event::{EVENTS_DROPPED, Event, Reason, Subscribed, Welcome};
pub use self::mentions::MentionList;
pub use self::message::{
    Message, RawMessage, Recipient, StoredMessage, StoredMessages, TransientMessages,
};
pub use self::outgoing::{Close, Outgoing};
pub use self::page::{Messages, PAGE_MESSAGES_MAX, Page};
pub use self::reply::{JoinedRoom, Receipt, Reply, RequestId, RequestIds};
pub use self::request::{
    Byline, Call, InvalidRequest, JOIN_DATA_BYTES_MAX, Join, JoinRoom, Qos, REQUEST_ID_BYTES_MAX,
    Request, RequestLimits, SendKind, SendMeta, SendRequest, is_request_id,
};
pub use self::request::{
    check_qos, checked_around, checked_method, checked_reaction, checked_room, checked_target,
    checked_timeout, checked_user,
};
pub use self::shared::Shared;
pub use self::tags::{TAGS_BYTES_MAX, Tags};
