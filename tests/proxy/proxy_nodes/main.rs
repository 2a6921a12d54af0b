//! Tests of `ringpost proxy` with real processes, each beside a small app that runs in this one.
//!
//! Checks that wait for the same timer share a test, which keeps the program short.

mod admin;
mod app;
mod faults;
#[path = "../../cluster/long/peer_trust/files.rs"]
mod files;
mod forwarding;
mod handoff;
mod joining;
mod lifecycle;
mod operations;
mod ports;
mod proxies;
mod reuse;
mod rooms;
mod security;
mod smuggling;
mod traffic;
mod wire;
