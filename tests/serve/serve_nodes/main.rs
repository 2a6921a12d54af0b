//! Tests against real `ringpost serve` processes that run as part of `cargo test`. The slow ones
//! are in `../long/end_to_end/`.
//!
//! The folders mirror `src/`. They share one test binary because that builds faster than one each.
//! To run a single area: `cargo test --test serve_nodes protocol::api::`.

mod chat {
    pub mod costs;
    pub mod passivation;
    pub mod positions;
    pub mod retention;
}
mod cli {
    pub mod dev;
    pub mod variables;
}
mod cluster {
    pub mod map;
}
mod features;
mod formats;
mod kit;
mod messaging {
    pub mod messages;
}
mod protocol {
    pub mod api;
    pub mod compression;
    pub mod handshake;
    pub mod ws_conformance;
}
mod replication {
    mod durability;
}
mod server {
    pub mod dashboard;
    pub mod inspection;
    pub mod room_catalog;
}
mod reference {
    mod configuration;
    mod metrics;
    mod wrap;
}
