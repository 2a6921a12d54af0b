//! Why a node could not start.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use ringpost_base::config::ConfigError;

use crate::storage;

/// Why a node could not start. Nothing keeps running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An address could not be bound.
    #[error("cannot listen on {address} (--{key}): {error}{}", advice(.error))]
    Bind {
        /// The name of the setting's flag.
        key: &'static str,
        /// The configured address.
        address: SocketAddr,
        /// The operating system's error.
        error: io::Error,
    },
    /// The data directory cannot be used.
    #[error("cannot use {} (--data-dir): {reason}", .path.display())]
    DataDir {
        /// The directory.
        path: PathBuf,
        /// The reason, as a sentence.
        reason: String,
    },
    /// The threads could not be created.
    #[error("cannot start the node's threads: {0}")]
    Threads(io::Error),
}

impl StartError {
    /// Converts the storage's error, which is not public.
    pub(super) fn of_data_dir(storage::OpenError { path, reason }: storage::OpenError) -> Self {
        let reason = reason.to_string();
        Self::DataDir { path, reason }
    }
}

/// Advice that ends the message about an address that could not be bound.
fn advice(error: &io::Error) -> &'static str {
    use io::ErrorKind::{AddrInUse, AddrNotAvailable, PermissionDenied};
    match error.kind() {
        AddrInUse => "; another process has this port: stop it, or choose another port",
        AddrNotAvailable => "; this machine does not have this address",
        PermissionDenied => "; choose a port from 1024 on, or allow CAP_NET_BIND_SERVICE",
        _ => "",
    }
}
