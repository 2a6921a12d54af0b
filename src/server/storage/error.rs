//! Why a data directory cannot be used.

use std::io;
use std::path::PathBuf;

use ringpost_protocol::wire::WireError;

/// The format of `proto/ringpost/disk/v1`. A node refuses a directory with another one.
pub(super) const FORMAT: u32 = 10;

/// Why a node must not use a directory. The node has not changed its files, and only the operator
/// can help. A full disk and damaged files are not among the reasons: the node starts in spite of
/// them.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unusable {
    #[error("another process uses it")]
    Locked,
    #[error("it belongs to the cluster {0}")]
    OtherCluster(String),
    #[error("it belongs to the node {0}")]
    OtherNode(String),
    #[error("a build with {0} partitions has written it")]
    OtherPartitions(u32),
    #[error(
        "another version has written it in format {0}, and this version reads only format {FORMAT}; \
         make a backup with that version, move the files away, and restore the backup"
    )]
    OtherFormat(u32),
    #[error("{file} has {error}; another build may have written it")]
    UnknownContent { file: String, error: WireError },
    #[error("{file} cannot be opened ({error})")]
    File { file: String, error: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The data directory that cannot be used, and why.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct OpenError {
    pub path: PathBuf,
    pub reason: Unusable,
}

/// Returns true for an error of the disk itself, which may go away, and false for a wrong path or
/// missing rights.
pub(super) fn is_fault_of_disk(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    /// `EIO`, for which the standard library has no kind.
    const IO_ERROR: i32 = 5;
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
        || (cfg!(unix) && error.raw_os_error() == Some(IO_ERROR))
}
