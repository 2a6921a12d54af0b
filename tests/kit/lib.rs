//! Support for the integration tests: clusters of real processes, plain HTTP, a low-level WebSocket client, and
//! waiting for conditions.
//!
//! This code is blocking and shares only the settings with the program, so it does not repeat its mistakes.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    clippy::unwrap_used,
    reason = "test code"
)]
// `write!` to a string needs an `expect`, although it cannot fail.
#![allow(clippy::format_push_string)]

pub mod agreed;
pub mod backend;
pub mod client;
pub mod cluster;
pub mod difference;
pub mod frames;
pub mod generated;
pub mod herd;
pub mod http;
pub mod issuer;
pub mod namespaces;
pub mod network;
pub mod node;
pub mod plot;
pub mod postgres;
pub mod process;
pub mod python;
pub mod raw_ws;
pub mod schema;
pub mod stored;
pub mod view;
pub mod wait;

use std::path::{Path, PathBuf};

pub use client::{Client, Event, Handshake};
pub use cluster::Cluster;
pub use http::Response;
pub use node::{Node, Signal};
pub use process::Killed;
pub use stored::Position;
pub use view::View;
pub use wait::{PATIENCE, Turn, holds_for, promised, turn, wait_until, within};

/// Returns the root of the repository.
pub fn repository_root() -> &'static Path {
    let kit = Path::new(env!("CARGO_MANIFEST_DIR"));
    kit.ancestors().nth(2).expect("the kit is in tests/kit")
}

/// Returns the output directory of the current Cargo profile, such as `target/debug`.
fn profile_dir() -> PathBuf {
    let test = std::env::current_exe().expect("the test binary has a path");
    let directory = test.ancestors().nth(2);
    directory.expect("test binaries are in deps/").to_owned()
}

/// Returns `target/tmp`, the scratch directory of tests and benchmarks.
pub fn tmp_dir() -> PathBuf {
    profile_dir().with_file_name("tmp")
}

/// Returns whether a test that cannot run here must fail instead of being skipped (`RINGPOST_INSIST=1`).
pub fn insisting() -> bool {
    std::env::var("RINGPOST_INSIST").is_ok_and(|value| value == "1")
}

/// Prints that a test was skipped, and why.
///
/// # Panics
/// If tests must not be skipped ([`insisting`]).
pub fn skipped(why: &str) {
    assert!(!insisting(), "this test must not be skipped: {why}");
    println!("skipped: {why}");
}
