//! The fuzz targets. Each one accepts arbitrary bytes, and panics if an invariant is violated.
//!
//! This module is included both by the fuzzer (`tests/fuzz/`) and by the test that replays its
//! corpus, so it can use only items that the crates export.

mod api;
mod config;
mod credentials;
mod frame;
mod handshake;
mod membership;
mod origin;
mod peer;
mod peer_wire;
mod proxy;
mod requests;

pub use api::api;
pub use config::config;
pub use credentials::{ticket, token};
pub use frame::frame;
pub use handshake::handshake;
pub use membership::membership;
pub use origin::origin;
pub use peer::peer;
pub use peer_wire::peer_wire;
pub use proxy::{proxy_frames, proxy_request};
pub use requests::json_request;

/// A corpus name and its target function.
pub type Target = (&'static str, fn(&[u8]));

/// Every fuzz target.
pub const TARGETS: [Target; 13] = [
    ("api", api),
    ("config", config),
    ("frame", frame),
    ("handshake", handshake),
    ("json_request", json_request),
    ("membership", membership),
    ("origin", origin),
    ("peer", peer),
    ("peer_wire", peer_wire),
    ("proxy_frames", proxy_frames),
    ("proxy_request", proxy_request),
    ("ticket", ticket),
    ("token", token),
];
