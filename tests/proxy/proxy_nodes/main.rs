//! Tests of `ringpost proxy` with real processes. A node is either the sidecar of a small app that
//! runs in this process ([`proxies`]), or runs an app as its command ([`pods`]).
//!
//! Checks that wait for the same timer share a test, which keeps the program short.

mod admin;
mod app;
mod commands;
mod cooperation;
mod defaults;
mod events;
mod exits;
mod faults;
#[path = "../../cluster/long/peer_trust/files.rs"]
mod files;
mod forwarding;
mod handoff;
mod health;
mod joining;
mod lifecycle;
mod machines;
mod operations;
mod pod_app;
mod pods;
mod ports;
mod proxies;
mod reuse;
mod rooms;
mod roster;
mod security;
mod seeds;
mod smuggling;
mod traffic;
mod wire;
