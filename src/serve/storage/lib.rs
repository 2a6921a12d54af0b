//! The data directory: persists a node's replicas as checkpoints, plus a journal of later changes.
//!
//! This crate deals only with files. `ringpost_chat` defines what the records mean, and
//! `proto/ringpost/disk/v1/files.proto` specifies the format. At startup, [`open`] replays the
//! directory into the router and returns the [`JournalWriter`] that keeps it up to date.
//!
//! - `recovery` reads the directory at startup and detects corrupt or missing files, which
//!   `set_aside` keeps for inspection.
//! - `writer` drives `tail` and `disk`, and notifies the router when changes are durable.
//! - `tail` appends to the journal.
//! - `disk` syncs the journal, compacts it, and repairs the files after a failure.
//! - `record` implements checksummed record files, and `manifest` tracks which of them are live.
//! - `data_dir` handles permissions, locking and free space.
//! - `map_files` stores the Raft log, cluster ID and directory tokens, and `reserve` holds back
//!   disk space for them.
//! - `keys` caches identity providers' keys.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

mod data_dir;
mod disk;
mod error;
pub mod keys;
mod manifest;
pub mod map_files;
mod record;
mod recovery;
mod reserve;
mod set_aside;
mod tail;
mod writer;

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use self::data_dir::Lock;
use self::disk::{Disk, Settings};
pub use self::error::OpenError;
use self::error::{FORMAT, Unusable, is_disk_fault};
use self::recovery::RecoveredDirectory;
pub use self::writer::{JournalWriter, SLOW_WRITE_TIMEOUT};
use ringpost_base::util::lock::locked;
use ringpost_chat::Journal;
use ringpost_common::config::{Config, DiskSync};
use ringpost_engine::router::{JournalHandle, Router};
use ringpost_protocol::wire::proto::FileHeader;

/// Maximum time until removed and expired messages are erased from the data directory.
const COMPACT_INTERVAL: Duration = Duration::from_secs(3600);

/// Returns the header that starts each of this node's files.
fn header(config: &Config, partitions: usize) -> FileHeader {
    FileHeader {
        format: FORMAT,
        cluster: config.cluster.clone(),
        node: config.id.to_string(),
        partitions: u32::try_from(partitions).unwrap_or(u32::MAX),
        ..FileHeader::default()
    }
}

/// Checks that this node could use a data directory, without leaving any files behind.
///
/// The check passes even if the directory is locked, because operators validate new settings while
/// the node is running.
pub fn check(directory: &Path, config: &Config) -> Result<(), Unusable> {
    data_dir::check_writable(directory)?;
    recovery::check(
        directory,
        &header(config, config.ring_partitions().all().len()),
    )
}

/// Opens the data directory, if one is configured, and loads its replicas into `router`.
///
/// Corrupt files and a temporarily unwritable disk are logged and counted, but do not prevent the
/// node from starting.
pub fn open(
    router: Router,
    config: &Config,
) -> Result<(Arc<Router>, Option<JournalWriter>), OpenError> {
    let Some(path) = &config.data_dir else {
        if config.sync == DiskSync::Always {
            tracing::warn!(node = %config.id, "--sync has no effect without a data directory");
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
    let journal = Arc::new(Journal::new(config.sync));
    let boot_id = manifest::boot_id();
    let mut replay = router.replay(&journal);
    // Replay the files, and report any damage or loss.
    let lock = lock(path)?;
    let recovered = match lock {
        Some(_) => recovery::read(path, &header, boot_id.as_deref(), &mut replay)?,
        None => RecoveredDirectory::default(),
    };
    for (file, damage) in &recovered.damaged {
        tracing::error!(node = %config.id, file = %path.join(file).display(), %damage,
            "the data directory is damaged: keeping the readable part of this file, setting the \
             file aside, and fetching the rest from other nodes if they have it");
        router.counters().disk_errors.inc();
    }
    if let Some(reason) = recovered.loss {
        tracing::warn!(node = %config.id, path = %path.display(), %reason,
            "the data directory may be missing messages; clients will receive recovered:false \
             unless another node has a complete replica");
    }
    // Hand the recovered replicas to the router, and connect it to the disk through the journal.
    let handle = JournalHandle::new(Arc::clone(&journal));
    let settings = Settings {
        directory: path.to_owned(),
        header,
        boot_id,
        compact_interval: COMPACT_INTERVAL,
        journal,
        requests: Arc::clone(&handle.compactions),
    };
    let has_gaps = replay.needs_checkpoints();
    let replicas = replay.finish();
    let had_replicas = !replicas.is_empty();
    let router = router.with_journal(handle.clone(), replicas);
    let is_new = recovered.files.is_empty();
    // Persist any loss before the disk starts, because a repair removes the evidence.
    let recorded = map_files::record_loss(path, recovered.loss, recovered.coverage());
    let coverage = recovered.coverage();
    let may_be_stale = recovered
        .loss
        .is_some_and(recovery::LossReason::may_be_stale);
    let disk = Disk::new(settings, lock, recovered, has_gaps);
    let writer = JournalWriter {
        had_replicas,
        coverage,
        may_be_stale,
        router: Arc::new(router),
        handle,
        tail: Arc::clone(&disk.tail),
        disk: Arc::new(Mutex::new(disk)),
    };
    let started = recorded.and_then(|()| locked(&writer.disk).start(&*writer.router));
    if let Err(error) = started {
        // The kernel remounts a file system as read-only when its disk fails, so treat that like
        // any other disk failure. An empty read-only directory, however, was mounted that way by
        // mistake.
        let was_writable = error.kind() == io::ErrorKind::ReadOnlyFilesystem && !is_new;
        if !is_disk_fault(&error) && !was_writable {
            return Err(error.into());
        }
        locked(&writer.disk).fail();
        writer.report(&error);
    }
    Ok(writer)
}

/// Creates and locks the directory. Returns `None` if the disk has no room to create it.
fn lock(path: &Path) -> Result<Option<Lock>, Unusable> {
    match data_dir::create(path) {
        Err(error) if is_disk_fault(&error) && matches!(path.try_exists(), Ok(false)) => {
            return Ok(None);
        }
        created => created?,
    }
    match Lock::acquire(path) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(Unusable::Locked),
        result => Ok(Some(result?)),
    }
}

#[cfg(test)]
mod tests;
