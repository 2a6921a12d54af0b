//! Why a data directory cannot be used.

use std::io;
use std::path::PathBuf;

use crate::wire::WireError;

/// The format of `proto/ringpost/disk/v1`. It is raised when this version could misread older files.
pub(super) const FORMAT: u32 = 3;
/// The only file of the formats 1 and 2.
pub(super) const OLD_DATABASE: &str = "ringpost.redb";

/// Why a node must not use a directory. Its files are as they were, and only the operator can help. A disk that is full
/// and files that are damaged are no such reasons.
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
         use that version, or move the files away and start without their messages"
    )]
    OtherFormat(u32),
    #[error(
        "an earlier version has written {OLD_DATABASE}, which this version does not read; \
         use that version, or move the file away and start without its messages"
    )]
    OldDatabase,
    #[error("{file} has {error}; a newer version may have written it")]
    Newer { file: String, error: WireError },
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

/// Returns true for an error of the disk itself, which may pass, as against a wrong path or missing rights.
pub(super) fn is_fault_of_disk(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    /// `EIO`, for which the standard library has no kind.
    const IO_ERROR: i32 = 5;
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
        || (cfg!(unix) && error.raw_os_error() == Some(IO_ERROR))
}
