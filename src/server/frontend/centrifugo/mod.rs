//! Centrifugo's client protocol, version 2, for the client libraries that speak it. [`ringpost_protocol::client::centrifugo`] has
//! what it shares with the server API.
//!
//! The protocol has its own words. A client sends *commands*; the server sends *replies* to them, and *pushes* of its own
//! accord. A *channel* is one of our rooms, or the inbox of a user if it is named `#USER`. A *server-side subscription* is one
//! that the client has not asked for: its token names the room, a backend has ordered it, or its user is a member of the
//! room (a *conversation*).
//!
//! Start with `client`, which passes each command and each message to the part that it concerns.
//!
//! | | |
//! | --- | --- |
//! | `endpoint` | the HTTP paths: a WebSocket, two kinds of streaming response, and `/emulation` for their commands |
//! | `connect` | the first command, which authenticates the client |
//! | `client` | the [`ClientProtocol`](ringpost_protocol::client::ClientProtocol) of one connection. It owns the parts in the next four lines |
//! | `subscriptions` | the state of the client's subscription to each room |
//! | `inbox` | the client's position in its user's inbox, and what it has confirmed |
//! | `pending`, `history` | the commands that wait for their replies |
//! | `greeting`, `pause` | the reply to `connect` while it is put together, and the short pause after it |
//! | `library` | what each client library can do |
//! | `commands`, `replies`, `errors` | the translations that need no state: of commands to requests, and of the node's replies |
//! | `positions` | when a client's position must be replaced, and how many positions it can send |
//! | `output` | passes encoded replies and pushes to the connection, or holds them back |
//! | `messages`, `format` | the messages of the protocol, and their bytes |

mod client;
mod commands;
mod connect;
mod endpoint;
mod errors;
mod format;
mod greeting;
mod history;
mod inbox;
mod library;
mod messages;
mod output;
mod pause;
mod pending;
mod positions;
mod replies;
mod subscriptions;
#[cfg(test)]
mod tests;

use ringpost_protocol::client::centrifugo::proto;

pub(super) use self::endpoint::Centrifugo;
