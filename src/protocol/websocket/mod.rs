//! The WebSocket protocol (RFC 6455) without a socket: the handshake, frames and their compression.

pub mod frame;
pub mod handshake;
