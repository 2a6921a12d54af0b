//! Shared support for Ringpost's integration tests, simulations and benchmarks.
//!
//! - [`Cluster`] and [`Node`] start, signal, drain and inspect real `ringpost` processes.
//!   [`network`] and [`namespaces`] inject faults between them.
//! - [`Client`], [`raw_ws`] and [`http`] are small blocking clients. They share no protocol code
//!   with the server, so that a bug cannot cancel itself out on both ends.
//! - [`ledger`] checks a workload against the delivery guarantees, and [`Rng`] makes its choices
//!   reproducible. [`workload`] has ready-made ones for fault tests.
//! - [`answers`] compares reads from memory with reads from the archive.
//! - [`fixtures`] opens what earlier releases have stored.
//! - [`wait`] polls for conditions with deadlines.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    clippy::unwrap_used,
    reason = "test code"
)]
// The alternative, `write!` to a `String`, needs an `expect` even though it cannot fail.
#![allow(clippy::format_push_string)]

pub mod answers;
pub mod backend;
pub mod client;
pub mod cluster;
pub mod difference;
pub mod fixtures;
pub mod frames;
pub mod generated;
pub mod herd;
pub mod http;
pub mod issuer;
pub mod ledger;
pub mod metrics;
pub mod namespaces;
pub mod network;
pub mod node;
pub mod plot;
pub mod postgres;
pub mod process;
pub mod python;
pub mod random;
pub mod raw_ws;
pub mod schema;
pub mod stored;
pub mod view;
pub mod violations;
pub mod wait;
pub mod workload;

use std::path::{Path, PathBuf};
use std::str::FromStr;

use tokio::runtime::{Builder, Runtime};

pub use client::{Client, Event, Handshake};
pub use cluster::Cluster;
pub use http::Response;
pub use metrics::Metrics;
pub use node::{Node, Signal};
pub use process::KillOnDrop;
pub use random::Rng;
pub use stored::Position;
pub use view::View;
pub use wait::{ClusterPermit, TIMEOUT, cluster_permit, holds_for, scaled, wait_until, within};

/// Returns the repository root.
pub fn repository_root() -> &'static Path {
    let kit = Path::new(env!("CARGO_MANIFEST_DIR"));
    kit.ancestors().nth(2).expect("the kit is in tests/kit")
}

/// Returns `target/tmp`, the scratch directory of tests and benchmarks.
pub fn tmp_dir() -> PathBuf {
    let profile = Path::new(node::built_binary()).parent();
    profile.expect("the path is absolute").with_file_name("tmp")
}

/// Parses an environment variable, or returns `default` if it is unset.
///
/// # Panics
/// If the value is invalid.
pub fn env_or<T: FromStr>(name: &str, default: T) -> T {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("invalid {name}: {text}")),
        Err(_) => default,
    }
}

/// Creates a runtime whose tasks run on one dedicated thread, while the caller keeps blocking.
pub fn background_runtime() -> Runtime {
    Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("the runtime starts")
}

/// Returns whether a test whose prerequisites are missing must fail rather than be skipped
/// (`RINGPOST_INSIST=1`).
pub fn is_skipping_forbidden() -> bool {
    std::env::var("RINGPOST_INSIST").is_ok_and(|value| value == "1")
}

/// Reports that the current test is skipped.
///
/// # Panics
/// If skipping is forbidden (see [`is_skipping_forbidden`]).
pub fn skipped(reason: &str) {
    assert!(
        !is_skipping_forbidden(),
        "this test must not be skipped: {reason}"
    );
    println!("skipped: {reason}");
}
