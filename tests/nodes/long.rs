//! Tests against real node processes that are too slow for `cargo test`, or need other software.
//!
//! `.ci/run tools long` runs all of them, and `cargo test --test nodes_long chat::rooms::` one area.

mod chat {
    pub mod answers;
    pub mod conversations;
    pub mod inbox;
    pub mod removals;
    pub mod rooms;
}
mod cli {
    pub mod commands;
    pub mod demo;
    pub mod deploy;
    pub mod terminal;
}
mod client {
    pub mod python_clients;
    pub mod rust_client;
}
mod cluster {
    pub mod broken_links;
    pub mod lifecycle;
    pub mod peer_trust;
    pub mod rebalance;
    pub mod unstable;
    pub mod zones;
}
mod messaging {
    pub mod limits;
    pub mod presence;
    pub mod tokens;
    pub mod webhooks;
}
mod protocol {
    pub mod centrifugo;
    pub mod generated;
}
mod replication {
    pub mod archived_backup;
    pub mod backup;
    pub mod disk;
    pub mod formats;
    pub mod replicas;
}
mod server {
    pub mod archive_owner;
    pub mod handlers;
    pub mod leaks;
    pub mod log_spans;
    pub mod metrics;
    #[cfg(feature = "postgres")]
    pub mod postgres;
    pub mod tls;
}
mod docs;
