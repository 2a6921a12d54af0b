//! What every node needs in order to be part of a ring: listeners, TLS, peer authentication and the
//! gossip driver. This crate knows nothing about messages, replication or chat.
//!
//! - [`peer`] serves the peer port, dials other nodes and runs gossip. The node plugs in through
//!   [`peer::Host`] and [`peer::Services`].
//! - [`wire`] defines gossip's protobuf messages.
//! - [`listen`] binds sockets, accepts connections and bounds the unauthenticated ones.
//! - [`credentials`] loads keys and certificates, and reloads them when their files change.
//! - [`runtime`] provides clocks, randomness, task supervision and non-blocking logging.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

pub mod credentials;
pub mod listen;
pub mod peer;
pub mod runtime;
pub mod wire;
