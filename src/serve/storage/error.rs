//! Errors that make a data directory unusable.

use std::io;
use std::path::PathBuf;

use ringpost_protocol::wire::WireError;

/// The version of the on-disk format defined in `proto/ringpost/disk/v1`. Every release must keep
/// reading all versions from 14 on.
pub(super) const FORMAT: u32 = 14;

/// The reason a node must not use a data directory.
///
/// The files are left unchanged, and an operator has to intervene. A full disk and corrupt files
/// are not included, because a node starts despite them.
#[derive(Debug, thiserror::Error)]
pub enum Unusable {
    #[error("it is in use by another process")]
    Locked,
    #[error("it belongs to cluster {0}")]
    OtherCluster(String),
    #[error("it belongs to node {0}")]
    OtherNode(String),
    #[error(
        "it has {stored} partitions, but --partitions is {own}; start the node with --partitions \
         {stored}, or restore a backup into a new cluster to change the count"
    )]
    OtherPartitions { stored: u32, own: u32 },
    #[error(
        "it was written in format {0}, but this version reads only format {FORMAT}; run the \
         version that wrote it, or create a backup with that version, move the files away, and \
         restore the backup"
    )]
    OtherFormat(u32),
    #[error("{file} has {error}; another build may have written it")]
    UnknownContent { file: String, error: WireError },
    #[error("{file} cannot be opened ({error})")]
    File { file: String, error: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// An error opening a data directory.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct OpenError {
    pub path: PathBuf,
    pub reason: Unusable,
}

/// Returns true if the error comes from the disk itself and may be temporary, as opposed to a wrong
/// path or missing permissions.
pub(super) fn is_disk_fault(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    /// `EIO`, which has no `ErrorKind` in the standard library.
    const IO_ERROR: i32 = 5;
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
        || (cfg!(unix) && error.raw_os_error() == Some(IO_ERROR))
}
