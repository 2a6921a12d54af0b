//! The client side of a node: everything between a client's socket and its [`session`](crate::session).
//!
//! | | |
//! | --- | --- |
//! | `server` | what all connections of a node share |
//! | `listener`, `admitted` | a new connection: its limits, its PROXY header, TLS |
//! | `http`, `endpoint`, `checks`, `response` | HTTP requests, each passed to the endpoint of a protocol |
//! | `native` | the endpoint of Ringpost's own protocol; each other protocol has a folder |
//! | `authenticate` | who a client is, for all protocols |
//! | `login`, `unfinished` | clients whose credentials are in their first message, and the memory that they may use until then |
//! | `driver`, `heartbeat`, `writer` | the task of a connection with a session |
//! | `transport`, `socket`, `http_stream` | what carries a session: a WebSocket, or a streaming response, which lasts as long as the session |
//!
//! A new protocol is a folder with an [`Endpoint`](endpoint::Endpoint) and a
//! [`ClientProtocol`](ringpost_protocol::client::ClientProtocol), and an entry in `ENDPOINTS` in `http.rs`.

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
pub(crate) use self::unfinished::budget as unfinished_budget;
