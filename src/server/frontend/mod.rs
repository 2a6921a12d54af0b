//! The client-facing side of a node: everything between a client's socket and its
//! [`session`](crate::session).
//!
//! A connection passes through these modules in order:
//!
//! - `listener` accepts it and handles its PROXY header and TLS, and `admitted` applies the
//!   connection limits.
//! - `http` routes its requests to a protocol's `endpoint`, with help from `checks` and `response`.
//!   Ringpost's own protocol is in `native`, and Centrifugo's is in `centrifugo`.
//! - `authenticate` identifies the client. If the credentials are in the first message, `login`
//!   reads that message, and `unfinished` bounds the memory used until then.
//! - `driver` runs the session's task, using `heartbeat` and `writer`. It talks to the client
//!   through a `transport`, which is either a WebSocket (`socket`) or a streaming HTTP response
//!   (`http_stream`).
//!
//! State shared by all connections is in `server`.
//!
//! To add a protocol, create a module that implements [`Endpoint`](endpoint::Endpoint) and
//! [`ClientProtocol`](ringpost_protocol::client::ClientProtocol), and register it in `ENDPOINTS` in
//! `http.rs`.

mod admitted;
mod authenticate;
mod centrifugo;
mod checks;
mod driver;
mod endpoint;
mod heartbeat;
mod http;
mod http_stream;
mod listener;
mod login;
mod native;
mod response;
mod server;
mod socket;
mod transport;
mod unfinished;
mod writer;

pub use self::http::client_paths;
pub(crate) use self::server::Server;
pub(crate) use self::unfinished::pre_auth_budget;
