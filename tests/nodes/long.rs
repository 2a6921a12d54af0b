//! Tests with real processes: the areas that take too long for `cargo test`, or need other programs.
//!
//! `.ci/run tools long` runs all of them, and `cargo test --test nodes_long rooms::` one folder.

mod backup;
mod broken_links;
mod centrifugo;
mod cli;
mod clients;
mod conversations;
mod copies;
mod demo;
mod deploy;
mod disk;
mod docs;
mod formats;
mod generated;
mod handlers;
mod inbox;
mod leaks;
mod lifecycle;
mod limits;
mod log_spans;
mod metrics;
mod peer_trust;
#[cfg(feature = "postgres")]
mod postgres;
mod presence;
mod removals;
mod rooms;
mod rust_client;
#[path = "../support/mod.rs"]
mod support;
mod terminal;
mod tls;
mod tokens;
mod unstable;
mod webhooks;
mod zones;
