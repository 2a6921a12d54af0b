//! An empty crate, whose manifest enables every feature that the tests add to the binary's
//! dependencies.
//!
//! Cargo rebuilds a crate, and everything above it, for each set of features. It also unifies the
//! features of all default members, of which this is one. So `cargo run` and `cargo test` agree on
//! the features, and share one build. `tests/structure.rs` checks that.
//!
//! `cargo install` and `cargo build --package ringpost` leave this crate out.

// Otherwise Cargo reports this dependency as unused.
use ringpost_engine as _;
