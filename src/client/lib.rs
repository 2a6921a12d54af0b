//! A client for programs that act as users of a cluster.
//!
//! A [`Client`] starts at any node and finds the owner of its user. The client
//!
//! - follows redirects, and moves to another node when the cluster asks for it, without losing or repeating a message;
//! - reconnects with full jitter, and resumes at its last position in the inbox, in each room that it has joined, and in
//!   each room of which the user is a member;
//! - then sends requests without a receipt again, in order and under the same ids (qos 1), or reports that their outcome
//!   is unknown (qos 0);
//! - waits when a node is overloaded, and then repeats the requests that it has refused;
//! - drops repeated messages, acknowledges messages, and leaves a server that does not answer.
//!
//! Every queue is bounded; [`Options`] describes each limit and the behaviour at the limit. `wss://` is TLS 1.2 or 1.3;
//! see [`Options::root_certificates`].
//!
//! ```no_run
//! # mod ringpost { pub use ringpost_client as client; }
//! use ringpost::client::{Client, Event, Options, Recipient, SendOptions};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let alice = Client::connect("ws://127.0.0.1:7001", Options::for_user("alice")).await?;
//! let bob = Recipient::user("bob");
//! let receipt = alice.send(&bob, "good morning", SendOptions::default()).await?;
//! println!("{} nodes store it", receipt.copies);
//! while let Some(event) = alice.next().await {
//!     if let Event::Message(message) = event {
//!         println!("{}: {}", message.from, message.body);
//!     }
//! }
//! # Ok(())
//! # }
//! ```

mod address;
mod conversations;
mod driver;
mod error;
mod handle;
#[doc(hidden)]
pub mod http;
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod machine;
mod messages;
mod options;
mod requests;
mod text;
mod websocket;

#[doc(hidden)]
pub use address::encoded;
pub use address::{InvalidTarget, Target};
pub use conversations::{
    Alerts, Conversation, Conversations, Member, Members, Permissions, Prefs, PrefsPatch,
};
pub use error::{Error, Failure, SendError};
pub use handle::{Client, PendingReceipt};
pub use messages::{
    Appended, Change, Changed, Event, History, Joined, Message, MessageState, Position, Reacted,
    Reaction, Receipt, Recipient, RoomPage, Stats,
};
pub use options::{ChangeOptions, Options, Qos, SendOptions, Token};
pub use ringpost_base::tls::{InvalidCertificates, RootCertificates};
