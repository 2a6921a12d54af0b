//! Tests against real `ringpost serve` processes that are too slow for `cargo test`, or need other
//! software.
//!
//! To run a single area: `cargo test --test end_to_end chat::rooms::`.

mod chat {
    pub mod answers;
    pub mod conversations;
    pub mod inbox;
    pub mod removals;
    pub mod rooms;
}
mod cluster {
    pub mod broken_links;
    pub mod lifecycle;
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
