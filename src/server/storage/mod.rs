//! Keeps the copies of a node on disk: checkpoints of whole copies, and a journal of their changes
//! since.
//!
//! `proto/ringpost/disk/v1/files.proto` describes the files. What the records say is the subject of
//! `store`.
//!
//! | | |
//! | --- | --- |
//! | `data_dir` | the directory: its modes, its lock, its free space |
//! | `record`, `manifest` | files of checksummed records, and the list of those that count |
//! | `recovery`, `set_aside` | reading at the start: what is damaged or missing, and where a damaged file goes |
//! | `disk` | appending to the journal, compaction, and the repair after a failure |
//! | `map_files`, `reserve` | the Raft log and the space reserved for it; the cluster ID and tokens |
//! | `keys` | the files with the last keys of identity providers |
//! | `archive` | the file with the counts of the archive's writers |
//! | `writer` | the task that drives `disk`, and tells the router what is written |

#[cfg(feature = "postgres")]
pub(crate) mod archive;
mod data_dir;
mod disk;
mod error;
pub(crate) mod keys;
mod manifest;
pub(crate) mod map_files;
mod record;
mod recovery;
mod reserve;
mod set_aside;
mod writer;

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use self::data_dir::Lock;
use self::disk::{Disk, Settings};
pub(crate) use self::error::OpenError;
use self::error::{FORMAT, Unusable, is_fault_of_disk};
use self::recovery::RecoveredDirectory;
pub(crate) use self::writer::{JournalWriter, SLOW};
use ringpost_base::config::{Config, DiskSync};
use ringpost_base::util::lock::locked;
use ringpost_chat::Journal;
use ringpost_cluster::ring::Partitions;
use ringpost_protocol::wire::proto::FileHeader;

use crate::router::{JournalHandle, Router};

/// Returns the header of a node's files.
fn header(config: &Config, partitions: usize) -> FileHeader {
    FileHeader {
        format: FORMAT,
        cluster: config.cluster.clone(),
        node: config.id.to_string(),
        partitions: u32::try_from(partitions).unwrap_or(u32::MAX),
        ..FileHeader::default()
    }
}

/// Checks that this node could use a data directory, and leaves no files behind. The check passes
/// even if a process has locked the directory, because operators check new settings while the node
/// runs.
pub(crate) fn check(directory: &Path, config: &Config) -> Result<(), Unusable> {
    data_dir::check_writable(directory)?;
    recovery::check(directory, &header(config, Partitions::DEFAULT.all().len()))
}

/// Opens the data directory, if there is one, and gives the node the copies that it had before. A
/// node starts in spite of damaged files and of a disk that cannot be written for now; both are
/// logged and counted.
pub(crate) fn open(
    router: Router,
    config: &Config,
) -> Result<(Arc<Router>, Option<JournalWriter>), OpenError> {
    let Some(path) = &config.data_dir else {
        if config.sync == DiskSync::Always {
            tracing::warn!(node = %config.id, "--sync has no effect without --data-dir");
        }
        return Ok((Arc::new(router), None));
    };
    let writer = open_directory(router, config, path).map_err(|reason| OpenError {
        path: path.clone(),
        reason,
    })?;
    Ok((Arc::clone(&writer.router), Some(writer)))
}

fn open_directory(router: Router, config: &Config, path: &Path) -> Result<JournalWriter, Unusable> {
    let header = header(config, router.partitions().count());
    let journal = Arc::new(Journal::new(config.sync == DiskSync::Always));
    let mut replay = router.replay(&journal);
    let lock = lock(path)?;
    let found = match lock {
        Some(_) => recovery::read(path, &header, &mut replay)?,
        None => RecoveredDirectory::default(),
    };
    for (file, damage) in &found.damaged {
        tracing::error!(node = %config.id, file = %path.join(file).display(), %damage,
            "the data directory is damaged: the node keeps what it can read of this file, sets it aside, and gets the \
             rest from other nodes if they have it");
        router.counters().disk_errors.inc();
    }
    if let Some(reason) = found.loss {
        tracing::warn!(node = %config.id, path = %path.display(), %reason,
            "the data directory may lack messages; clients hear recovered:false unless another node has everything");
    }
    let handle = JournalHandle::new(Arc::clone(&journal));
    let settings = Settings {
        directory: path.to_owned(),
        header,
        compact_interval: config.compact_interval,
        journal: Arc::clone(&journal),
        requests: Arc::clone(&handle.compactions),
    };
    let (urgent, has_gaps) = (Arc::clone(&handle.urgent), replay.needs_checkpoints());
    let copies = replay.end();
    let had_copies = !copies.is_empty();
    let router = router.with_journal(handle, copies);
    let is_new = found.files.is_empty();
    let noted = map_files::note_loss(path, found.loss, found.coverage());
    let writer = JournalWriter {
        had_copies,
        coverage: found.coverage(),
        may_be_old: found.loss.is_some_and(recovery::LossReason::may_be_old),
        router: Arc::new(router),
        journal,
        urgent,
        disk: Arc::new(Mutex::new(Disk::new(settings, lock, found, has_gaps))),
    };
    let started = noted.and_then(|()| locked(&writer.disk).start(&*writer.router));
    if let Err(error) = started {
        // The kernel makes a file system read-only when its disk fails, so the node starts as with
        // any failed disk. But a read-only directory without files was mounted that way by mistake.
        let was_writable = error.kind() == io::ErrorKind::ReadOnlyFilesystem && !is_new;
        if !is_fault_of_disk(&error) && !was_writable {
            return Err(error.into());
        }
        locked(&writer.disk).fail();
        writer.report(&error);
    }
    Ok(writer)
}

/// Creates and locks the directory. Returns `None` if the disk has no space for it.
fn lock(path: &Path) -> Result<Option<Lock>, Unusable> {
    match data_dir::create(path) {
        Err(error) if is_fault_of_disk(&error) && matches!(path.try_exists(), Ok(false)) => {
            return Ok(None);
        }
        created => created?,
    }
    match Lock::take(path) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(Unusable::Locked),
        taken => Ok(Some(taken?)),
    }
}

#[cfg(test)]
mod tests;
