//! The end of the journal: the one file that grows while the node runs.
//!
//! Two threads share it. One hands changes to the kernel as soon as an operation waits for them.
//! The other syncs the file and replaces it (see `disk`), and holds the lock only while it writes,
//! so that no acknowledgment waits for a sync that it does not need.

use std::io;
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;
use ringpost_chat::Journal;
use ringpost_common::config::DiskSync;
use ringpost_protocol::wire::Wire as _;
use ringpost_replication::Durability;

use super::record::RecordWriter;

/// A write stops taking changes once it reaches this size.
const WRITE_BYTES: usize = 4 * 1024 * 1024;
/// With this many bytes unsynced, further changes wait for a sync. A slow disk thus backs up into
/// the [`Journal`], which throttles senders, instead of into the page cache.
const UNSYNCED_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// The journal file that is being appended to, if there is one.
#[derive(Debug)]
pub(super) struct Tail {
    journal: Arc<Journal>,
    file: Mutex<Option<OpenJournal>>,
}

#[derive(Debug)]
struct OpenJournal {
    writer: RecordWriter,
    condition: Condition,
    /// The file's length after the last write that succeeded.
    written_bytes: u64,
    /// Whether a change since the last sync may have removed data.
    has_erased: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    Sound,
    /// Earlier records are missing, so a replay would not reach these. They do not count as
    /// written.
    Repairing,
    /// A write or a sync has failed, and nothing more may be appended.
    Broken,
}

/// The result of [`Tail::sync`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Synced {
    /// The [`Journal::count`] through which all changes have left the queue.
    pub count: u64,
    /// Whether a replay would reach those changes.
    pub is_sound: bool,
    /// Whether more changes are queued.
    pub has_more: bool,
    /// The number of bytes that this call has synced.
    pub bytes: u64,
    /// Whether those bytes may remove data that earlier records contain.
    pub has_erased: bool,
}

impl Tail {
    pub fn new(journal: Arc<Journal>) -> Self {
        let file = Mutex::default();
        Self { journal, file }
    }

    /// Starts appending to a file, which must be synced and listed in the manifest.
    pub fn open(&self, writer: RecordWriter, needs_repair: bool) {
        *locked(&self.file) = Some(OpenJournal {
            written_bytes: writer.bytes(),
            writer,
            condition: if needs_repair {
                Condition::Repairing
            } else {
                Condition::Sound
            },
            has_erased: false,
        });
        // A write that was requested while no file was open has done nothing.
        self.journal.request(Durability::Written);
    }

    /// Notes that checkpoints have replaced all records that were missing before this file.
    pub fn end_repair(&self) {
        if let Some(file) = &mut *locked(&self.file)
            && file.condition == Condition::Repairing
        {
            file.condition = Condition::Sound;
        }
    }

    /// Returns the file's length, or 0 if none is open.
    pub fn bytes(&self) -> u64 {
        locked(&self.file)
            .as_ref()
            .map_or(0, |file| file.written_bytes)
    }

    /// Stops appending. Returns the length at which to seal the file, and whether the file is known
    /// to be synced at exactly that length.
    pub fn close(&self) -> Option<(u64, bool)> {
        let file = locked(&self.file).take()?;
        let synced = file.writer.synced_bytes();
        Some(match file.condition {
            // The rest may never reach the disk, and no acknowledgment rests on it.
            Condition::Broken if self.journal.sync == DiskSync::Always => (synced, false),
            Condition::Broken => (file.written_bytes, false),
            Condition::Sound | Condition::Repairing => {
                (file.written_bytes, file.written_bytes == synced)
            }
        })
    }

    /// Hands the oldest queued changes to the kernel, and advances [`Durability::Written`].
    /// Requests the next write or a sync if one is due.
    ///
    /// `clock` is as for [`Journal::take`]. After an error, the journal is suspended.
    pub fn write(&self, clock: u64) -> io::Result<()> {
        let journal = &*self.journal;
        let mut file = locked(&self.file);
        let Some(file) = file
            .as_mut()
            .filter(|file| file.condition == Condition::Sound)
        else {
            return Ok(());
        };
        if file.unsynced_bytes() < UNSYNCED_BYTES_MAX
            && file.attempt(journal, |file| file.append(journal, clock))?.1
        {
            journal.request(Durability::Written);
        }
        if file.unsynced_bytes() >= UNSYNCED_BYTES_MAX / 4 {
            journal.request(Durability::Synced);
        }
        Ok(())
    }

    /// Writes the oldest queued changes, and syncs everything that has been written.
    pub fn sync(&self, clock: u64) -> io::Result<Synced> {
        let journal = &*self.journal;
        let (synced, unsynced) = self.with_file(|file| {
            let (count, has_more) = file.append(journal, clock)?;
            let synced = Synced {
                count,
                is_sound: file.condition == Condition::Sound,
                has_more,
                bytes: file.unsynced_bytes(),
                has_erased: std::mem::take(&mut file.has_erased),
            };
            let length = (synced.bytes > 0).then(|| file.writer.begin_commit());
            let handle = Arc::clone(file.writer.file());
            Ok((synced, length.transpose()?.map(|length| (handle, length))))
        })?;
        if let Some((handle, length)) = unsynced {
            let result = handle.sync_data();
            self.with_file(|file| result.and_then(|()| file.writer.end_commit(length)))?;
        }
        Ok(synced)
    }

    fn with_file<T>(&self, work: impl FnOnce(&mut OpenJournal) -> io::Result<T>) -> io::Result<T> {
        match &mut *locked(&self.file) {
            Some(file) if file.condition != Condition::Broken => file.attempt(&self.journal, work),
            _ => Err(io::Error::other("an earlier write to its journal failed")),
        }
    }
}

impl OpenJournal {
    fn unsynced_bytes(&self) -> u64 {
        self.written_bytes - self.writer.synced_bytes()
    }

    /// Calls `work`, and gives up the file if it fails.
    fn attempt<T>(
        &mut self,
        journal: &Journal,
        work: impl FnOnce(&mut Self) -> io::Result<T>,
    ) -> io::Result<T> {
        work(self).inspect_err(|_| {
            self.condition = Condition::Broken;
            journal.suspend();
        })
    }

    /// Writes one batch. Returns the [`Journal::count`] after it, and whether more is queued.
    fn append(&mut self, journal: &Journal, clock: u64) -> io::Result<(u64, bool)> {
        let batch = journal.take(WRITE_BYTES, clock);
        for record in batch.records {
            self.has_erased |= record.all.iter().any(|(_, change)| change.may_erase());
            self.writer.append(&record.into_proto())?;
        }
        self.writer.flush()?;
        self.written_bytes = self.writer.bytes();
        if self.condition == Condition::Sound {
            journal.set_reached(Durability::Written, batch.count);
        }
        Ok((batch.count, batch.has_more))
    }
}
