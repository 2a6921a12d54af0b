//! An asynchronous client that connects to a Ringpost cluster as a user.
//!
//! A [`Client`] connects through any node, follows the redirect to the node that owns its user, and
//! stays connected from then on. Use [`Client::send`] to send messages, and [`Client::next`] to
//! receive [`Event`]s.
//!
//! # Examples
//!
//! ```no_run
//! # mod ringpost { pub(crate) use ringpost_client as client; }
//! use ringpost::client::{Client, Event, Options, Recipient, SendOptions};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let alice = Client::connect("ws://127.0.0.1:7001", Options::for_user("alice")).await?;
//! let bob = Recipient::user("bob");
//! let receipt = alice.send(&bob, "good morning", SendOptions::default()).await?;
//! println!("stored on {} nodes", receipt.replicas);
//!
//! while let Some(event) = alice.next().await {
//!     if let Event::Message(message) = event {
//!         println!("{}: {}", message.from, message.body);
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Concepts
//!
//! - A *stream* is an ordered sequence of stored messages: either the user's *inbox* or a *room*. A
//!   [`Position`] identifies a point in a stream.
//! - A *stored* message ([`Qos::AtLeastOnce`], the default) is replicated before it is accepted,
//!   and retained for offline recipients. A *transient* message ([`Qos::AtMostOnce`]) reaches only
//!   the sessions that are currently connected.
//! - A *receipt* is a node's reply to a send, and reports whether the send succeeded.
//! - A *conversation* is a room with members. Members receive its messages without joining it.
//!
//! # Failure handling
//!
//! Without any help from the application, the client:
//!
//! - moves to another node when the cluster redirects it, without losing or duplicating messages;
//! - detects unresponsive nodes, and reconnects with exponential backoff and full jitter;
//! - resumes from its last position in the inbox, in each joined room and in each conversation;
//! - retries stored messages that have no receipt, in order and with their original IDs (transient
//!   messages fail with [`SendError::Unknown`] instead);
//! - backs off when a node is overloaded, and then retries the rejected requests;
//! - discards duplicate messages, and acknowledges the messages that the application has consumed.
//!
//! # Backpressure
//!
//! All queues are bounded, and [`Options`] documents what happens at each limit. In particular, the
//! client stops reading from the connection while its event queue is full, which also holds up
//! receipts. To avoid a deadlock, never await a receipt in the loop that calls [`Client::next`].
//!
//! # TLS
//!
//! `wss://` URLs use TLS 1.2 or 1.3. To trust a private certificate authority, set
//! [`Options::root_certificates`].

// Without the feature `websocket`, this is only the HTTP client that the operator commands need.
mod address;
mod error;
#[doc(hidden)]
pub mod http;
mod token;

#[doc(hidden)]
pub use address::percent_encode;
pub use address::{InvalidTarget, Target};
pub use error::Error;
pub use ringpost_base::tls::{InvalidCertificates, RootCertificates};
pub use token::Token;

#[cfg(feature = "websocket")]
mod conversations;
#[cfg(feature = "websocket")]
mod driver;
#[cfg(feature = "websocket")]
mod handle;
#[cfg(feature = "websocket")]
mod handshake;
#[cfg(feature = "websocket")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod machine;
#[cfg(feature = "websocket")]
mod messages;
#[cfg(feature = "websocket")]
mod options;
#[cfg(feature = "websocket")]
mod reads;
#[cfg(feature = "websocket")]
mod requests;
#[cfg(feature = "websocket")]
mod send_error;
#[cfg(feature = "websocket")]
mod text;
#[cfg(feature = "websocket")]
mod websocket;

#[cfg(feature = "websocket")]
pub use {
    conversations::{
        Alerts, Conversation, Conversations, Member, Members, Permissions, Prefs, PrefsPatch,
    },
    handle::{Client, PendingReceipt},
    messages::{
        Appended, Change, Changed, Event, History, Joined, Message, MessageState, Position,
        Reacted, Reaction, Receipt, Recipient, RoomPage, Stats,
    },
    options::{ChangeOptions, Options, Qos, SendOptions},
    send_error::{Failure, SendError},
};
