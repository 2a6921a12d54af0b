//! WebSocket conformance tests against `tests/autobahn/echo.rs`, over a real socket.
//!
//! The cases follow sections 1 to 7, 9 and 10 of the Autobahn test suite, and add coverage of
//! masking, length encodings and size limits. Each case lists the bytes to send, the expected
//! replies, and how the connection must end.

mod case;
mod closing;
mod fragments;
mod headers;
mod messages;
mod utf8;

use ringpost_testkit::raw_ws;
