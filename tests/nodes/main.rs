//! Tests with real processes: the areas that `cargo test` runs. `long.rs` has the others.
//!
//! Many folders are one program, because this builds faster than a program for each folder.
//! `cargo test --test nodes api::` runs one folder.

mod api;
mod compression;
mod dashboard;
mod handshake;
mod inspecting;
mod map;
mod messages;
#[path = "../support/mod.rs"]
mod support;
mod ws_conformance;
