//! A sans-I/O implementation of the server side of the WebSocket protocol (RFC 6455): the
//! handshake, framing and compression.

pub mod frame;
pub mod handshake;
