//! The WebSocket protocol (RFC 6455) without a socket: the handshake, frames and their compression.

#[cfg(feature = "server")]
pub mod frame;
#[cfg(feature = "server")]
pub mod handshake;
pub(crate) mod upgrade;
