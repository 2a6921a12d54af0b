//! Version 2 of Centrifugo's client protocol, which lets Centrifugo SDKs connect to Ringpost. The
//! parts shared with the server API are in [`ringpost_protocol::client::centrifugo`].
//!
//! # Terminology
//!
//! - A client sends *commands*. The server responds with *replies*, and also sends unsolicited
//!   *pushes*.
//! - A *channel* is a room, or a user's inbox if its name has the form `#USER`.
//! - A *server-side subscription* is one that the client did not request. It exists because the
//!   token lists the room, a backend subscribed the client, or the user is a member of the room (a
//!   *conversation*).
//!
//! A client *recovers* a channel by presenting the position of the last message it received, and
//! the reply carries the messages that it missed. *Joins and leaves* are the presence notifications
//! that a client receives when other clients enter or exit a channel.
//!
//! # Structure
//!
//! `endpoint` serves the HTTP paths, and `connect` authenticates the client. From then on, `client`
//! implements [`ClientProtocol`](ringpost_protocol::client::ClientProtocol) for the connection, and
//! is the best place to start reading. It delegates to these modules:
//!
//! - `subscriptions`, `inbox` and `positions` track the client's channels and its position in each.
//! - `pending` and `history` track commands that are awaiting a reply.
//! - `greeting` builds the `connect` reply, and `pause` briefly holds back output after it.
//! - `commands`, `replies` and `errors` contain the stateless translations.
//! - `messages` builds replies and pushes, `format` encodes them, and `output` sends or holds them.
//! - `sdk` describes the differences between SDKs.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

mod client;
mod commands;
mod connect;
mod endpoint;
mod errors;
mod format;
mod greeting;
mod history;
mod inbox;
mod messages;
mod output;
mod pause;
mod pending;
mod positions;
mod replies;
mod sdk;
mod subscriptions;
#[cfg(test)]
mod tests;

pub use self::endpoint::Centrifugo;
