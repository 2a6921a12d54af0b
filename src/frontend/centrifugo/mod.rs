//! Centrifugo's client protocol, version 2, for the client libraries that speak it. [`crate::protocol::centrifugo`] has
//! what it shares with the server API.
//!
//! A channel is a room, and `#USER` is the inbox of a user. A conversation is a server-side subscription, which the router
//! makes for each session of a member. The client's own `subscribe` takes it over.
//!
//! | | |
//! | --- | --- |
//! | `endpoint` | the paths: a WebSocket, two kinds of response without an end, and `/emulation` for their commands |
//! | `connect` | the first command, which authenticates the client |
//! | `protocol` | the [`ClientProtocol`](crate::protocol::ClientProtocol): `commands` become requests, and the `encoder` words what the node has for the client |
//! | `welcome`, `replies`, `subscriptions`, `publications` | the encoder's subjects: the answer to `connect`, those to other commands, the beginning and end of subscriptions, and what happens in a channel |
//! | `history` | the command `history`, which may take several requests |
//! | `client`, `inbox`, `positions` | what has to be remembered of a client: its commands, what it has confirmed, and where it is |
//! | `pause` | the time after `connect` in which a program's own subscriptions take over conversations |
//! | `tag` | the ids of requests |
//! | `proto`, `messages`, `format`, `json` | the messages of the protocol, and their bytes |

mod client;
mod commands;
mod connect;
mod encoder;
mod endpoint;
mod format;
mod history;
mod inbox;
mod json;
mod messages;
mod pause;
mod positions;
mod proto;
mod protocol;
mod publications;
mod replies;
mod subscriptions;
mod tag;
#[cfg(test)]
mod tests;
mod welcome;

pub(super) use self::endpoint::Centrifugo;
