//! WebSocket conformance of the echo server in `examples/echo.rs`, over a real socket.
//!
//! The cases follow sections 1 to 7, 9 and 10 of the Autobahn test suite, and add masks, forms of the length and
//! limits. Each case is data: bytes to send, expected answers, and the expected end of the connection.

mod case;
mod closing;
mod fragments;
mod headers;
mod messages;
use ringpost_testkit::raw_ws;
mod utf8;
