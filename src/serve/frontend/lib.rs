//! The client-facing side of a node: everything between a client's socket and its
//! [`session`](ringpost_engine::session).
//!
//! A connection passes through these modules in order:
//!
//! - `listener` accepts it and handles its PROXY header and TLS, and `admitted` applies the
//!   connection limits.
//! - `http` routes its requests to a protocol's `endpoint`, with help from `checks` and `response`.
//!   Ringpost's own protocol is in `native`, and Centrifugo's is in the `ringpost-centrifugo` crate.
//! - `authenticate` identifies the client. If the credentials are in the first message, `login`
//!   reads that message, and `unfinished` bounds the memory used until then.
//! - `driver` runs the session's task, using `heartbeat` and `writer`. It talks to the client
//!   through a `transport`, which is either a WebSocket (`socket`) or a streaming HTTP response
//!   (`http_stream`).
//!
//! State shared by all connections is in `server`.
//!
//! To add a protocol, implement [`Endpoint`](endpoint::Endpoint) and
//! [`ClientProtocol`](ringpost_protocol::client::ClientProtocol), and register it in `ENDPOINTS` in
//! `src/serve/server/node/parts.rs`.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

pub mod admitted;
pub mod authenticate;
mod checks;
pub mod driver;
pub mod endpoint;
mod heartbeat;
mod http;
pub mod http_stream;
mod listener;
pub mod login;
mod native;
pub mod response;
mod server;
mod socket;
mod transport;
pub mod unfinished;
mod writer;

pub use self::http::client_paths;
pub use self::native::Native;
pub use self::server::Server;
pub use self::socket::WebSocket;
pub use self::transport::Transport;
pub use self::unfinished::pre_auth_budget;
