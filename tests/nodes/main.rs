//! Tests with real processes.
//!
//! All folders are one program, because this builds faster than a program for each folder and runs all tests in
//! parallel. `cargo test --test nodes rooms::` runs one folder.

mod api;
mod centrifugo;
mod cli;
mod clients;
mod compression;
mod dashboard;
mod demo;
mod deploy;
mod disk;
mod docs;
mod handlers;
mod handshake;
mod inbox;
mod leaks;
mod lifecycle;
mod limits;
mod log_spans;
mod messages;
mod metrics;
mod peer_trust;
mod presence;
mod rooms;
mod rust_client;
#[path = "../support/mod.rs"]
mod support;
mod tls;
mod tokens;
mod webhooks;
mod ws_conformance;
