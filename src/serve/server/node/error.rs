//! Node startup errors.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use ringpost_base::config::ConfigError;
use ringpost_net::listen::addresses::{BindError, bind_hint};
use ringpost_storage as storage;

/// The error returned when a node fails to start. No threads or tasks are left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A listener could not be bound to its address.
    #[error("cannot listen on {address} (--{key}): {error}{}", bind_hint(.error))]
    Bind {
        /// The flag that specifies the address, without the leading dashes.
        key: &'static str,
        /// The configured address.
        address: SocketAddr,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The data directory cannot be used.
    #[error("cannot use {} (--data-dir): {reason}", .path.display())]
    DataDir {
        /// The path of the data directory.
        path: PathBuf,
        /// A human-readable description of the problem.
        reason: String,
    },
    /// The archive's SQLite database cannot be used.
    #[error("cannot use {} (--sqlite-file): {reason}", .path.display())]
    Sqlite {
        /// The path of the database.
        path: PathBuf,
        /// A human-readable description of the problem.
        reason: String,
    },
    /// The node's threads could not be spawned.
    #[error("cannot start the node's threads: {0}")]
    Threads(io::Error),
}

#[doc(hidden)]
impl From<BindError> for StartError {
    fn from(
        BindError {
            key,
            address,
            error,
        }: BindError,
    ) -> Self {
        Self::Bind {
            key,
            address,
            error,
        }
    }
}

impl StartError {
    /// Converts a storage error. This is not a `From` impl because that type is private.
    pub(super) fn from_storage(storage::OpenError { path, reason }: storage::OpenError) -> Self {
        let reason = reason.to_string();
        Self::DataDir { path, reason }
    }
}
