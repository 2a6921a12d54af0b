//! Client, backend and peer messages, and WebSocket framing.

pub mod api;
pub mod client;
pub mod inspect;
pub mod link;
pub mod websocket;
pub mod wire;
