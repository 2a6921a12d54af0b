//! Keeps the copies of a node on disk: the journal of their changes, in an embedded database.
//!
//! Each entry of the database has all changes of a short time. When the entries take much more space than the copies,
//! all copies are written again, and the older entries are deleted.

mod data_dir;
pub(crate) mod members;

use std::error::Error;
use std::ops::RangeBounds;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redb::{Database, DatabaseError, TableDefinition, TableError, WriteTransaction};
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64;

use crate::config::{Config, DiskSync};
use crate::router::{JournalHandle, Router};
use crate::runtime::supervisor::{message_of, propagate_panic};
use crate::store::{Changes, Journal, Replay};
use crate::util::lock::locked;
use crate::wire::Wire as _;

/// The name of the database in the data directory.
const FILE: &str = "ringpost.redb";
/// The format of `proto/ringpost/disk/v1/journal.proto`. It is raised when this version could misread an older database.
const FORMAT: &str = "2";
/// The changes by their number, each entry with a checksum of 8 bytes at its end.
const CHANGES: TableDefinition<u64, &[u8]> = TableDefinition::new("changes");
/// The format, the cluster, the node, and how the last process has ended.
const ABOUT: TableDefinition<&str, &str> = TableDefinition::new("about");
/// Key of [`ABOUT`] for the end of the last process. Without [`TIMED`] nothing is missing.
const END: &str = "end";
/// The last process wrote only from time to time, and has not ended properly.
const TIMED: &str = "timed";

/// All copies are written again when the entries take twice as much as after the last time, and this much more.
const SPARE_BYTES: u64 = 64 * 1024 * 1024;
/// Time between two attempts to use a disk that has failed.
const RETRY: Duration = Duration::from_secs(5);
/// A write that takes longer counts as a failure until it is done.
const SLOW: Duration = Duration::from_secs(5);

/// Any error of the database or the file system. Its text is a sentence for operators.
type Failure = Box<dyn Error + Send + Sync>;
type Result<T = (), E = Failure> = std::result::Result<T, E>;

#[derive(Debug, Default)]
struct Disk {
    file: PathBuf,
    /// Format, cluster and node, as in [`ABOUT`].
    about: [(&'static str, String); 3],
    /// Value of [`END`], which the next process will read.
    end: &'static str,
    /// `None` after an error. Only a database that is opened again can be used then.
    database: Option<Database>,
    next: u64,
    bytes: u64,
    /// Size of all entries when all copies were written the last time.
    live_bytes: u64,
    /// First entry of an unfinished attempt to write all copies again after a failure.
    attempt: Option<u64>,
}

impl Disk {
    /// Opens or creates the database, and repeats its changes. Also returns whether the last messages may be missing, and
    /// whether the database was damaged.
    fn open(directory: &Path, config: &Config, replay: &mut Replay) -> Result<(Self, bool, bool)> {
        data_dir::create(directory)?;
        let is_strict = config.sync == DiskSync::Always;
        let mut disk = Self {
            file: directory.join(FILE),
            about: about(config),
            end: if is_strict { "always" } else { TIMED },
            ..Self::default()
        };
        let has_loss = disk.claim()?;
        let is_damaged = disk.replay(replay)?;
        Ok((disk, has_loss, is_damaged))
    }

    /// Writes whose database this is. Returns whether the last messages may be missing.
    fn claim(&mut self) -> Result<bool> {
        let (about, end) = (self.about.clone(), self.end);
        self.change(|transaction| {
            transaction.open_table(CHANGES)?;
            let mut table = transaction.open_table(ABOUT)?;
            for (what, here) in about {
                // An error aborts the transaction, and with it this insert.
                let there = table.insert(what, here.as_str())?;
                let there = there.map(|there| there.value().to_owned());
                if let Some(there) = there.filter(|there| *there != here) {
                    return Err(foreign(what, &there));
                }
            }
            let before = table.insert(END, end)?;
            Ok(before.is_some_and(|before| before.value() == TIMED))
        })
    }

    fn database(&mut self) -> Result<&Database> {
        if self.database.is_none() {
            let mut builder = Database::builder();
            // Pages are read only at the start.
            builder.set_cache_size(16 * 1024 * 1024);
            let file = data_dir::open_file(&self.file)?;
            self.database = Some(builder.create_file(file).map_err(|error| match error {
                DatabaseError::DatabaseAlreadyOpen => "another process uses it".into(),
                error => Failure::from(error),
            })?);
        }
        Ok(self.database.as_ref().ok_or("it is closed")?)
    }

    /// Repeats all changes. After a damaged entry the rest is deleted: without that one it makes no sense. Returns
    /// whether that was necessary.
    fn replay(&mut self, replay: &mut Replay) -> Result<bool> {
        let (mut next, mut size, mut is_damaged) = (0, 0, false);
        let transaction = self.database()?.begin_read()?;
        for entry in transaction.open_table(CHANGES)?.range::<u64>(..)? {
            let (number, bytes) = entry?;
            let (number, bytes) = (number.value(), bytes.value());
            let Some(changes) = checked(bytes) else {
                is_damaged = true;
                break;
            };
            let changes = Changes::decode(changes).map_err(|error| {
                format!("entry {number} has {error}; a newer version may have written it")
            })?;
            replay.repeat(changes);
            (next, size) = (number + 1, size + bytes.len() as u64);
        }
        drop(transaction);
        if is_damaged {
            self.delete(next..)?;
        }
        (self.next, self.bytes) = (next, size);
        Ok(is_damaged)
    }

    /// Changes the database. When this returns, the change is on disk.
    fn change<T>(&mut self, change: impl FnOnce(&WriteTransaction) -> Result<T>) -> Result<T> {
        let transaction = self.database()?.begin_write()?;
        let changed = if self.file.exists() {
            change(&transaction)
        } else {
            self.bytes = 0;
            Err("its file was deleted".into())
        };
        let result = changed.and_then(|done| Ok(transaction.commit().map(|()| done)?));
        if result.is_err() {
            self.database = None;
        }
        result
    }

    fn write(&mut self, changes: Changes) -> Result {
        let mut entry = changes.encode_to_vec();
        entry.extend(xxh3_64(&entry).to_le_bytes());
        let next = self.next;
        self.change(|transaction| {
            (transaction.open_table(CHANGES)?).insert(next, entry.as_slice())?;
            Ok(())
        })?;
        self.next += 1;
        self.bytes += entry.len() as u64;
        Ok(())
    }

    fn delete(&mut self, entries: impl RangeBounds<u64>) -> Result {
        let mut gone = 0;
        self.change(|transaction| {
            (transaction.open_table(CHANGES)?).retain_in(entries, |_, entry| {
                gone += entry.len() as u64;
                false
            })?;
            Ok(())
        })?;
        self.bytes = self.bytes.saturating_sub(gone);
        Ok(())
    }

    /// Begins to write all copies again after a failure. Deletes what an earlier attempt has left.
    fn begin_again(&mut self) -> Result {
        // The file may be a new one.
        self.claim()?;
        let first = *self.attempt.get_or_insert(self.next);
        self.delete(first..)?;
        self.next = first;
        Ok(())
    }

    /// Deletes the entries before this one, because all copies were written again since.
    fn forget(&mut self, first: u64) -> Result {
        self.delete(..first)?;
        self.live_bytes = self.bytes;
        self.attempt = None;
        Ok(())
    }

    /// Records that nothing is missing.
    fn end(&mut self) -> Result {
        self.end = "complete";
        self.claim().map(drop)
    }
}

/// Returns the format, the cluster and the node, as in [`ABOUT`].
fn about(config: &Config) -> [(&'static str, String); 3] {
    [
        ("format", FORMAT.to_owned()),
        ("cluster", config.cluster.clone()),
        ("node", config.id.to_string()),
    ]
}

/// Returns the error for a database whose row `what` of [`ABOUT`] has the value `there`.
fn foreign(what: &str, there: &str) -> Failure {
    match what {
        "format" => format!(
            "another version has written it in format {there}, and this version reads only format {FORMAT}; \
             use that version, or move {FILE} away and start without its messages"
        ),
        _ => format!("it belongs to the {what} {there}"),
    }
    .into()
}

/// Reads a database that an earlier process has left. redb panics on some damaged files, such as truncated ones.
fn unless_unreadable<T>(read: impl FnOnce() -> Result<T>) -> Result<T> {
    catch_unwind(AssertUnwindSafe(read)).unwrap_or_else(|panic| {
        let reason = message_of(&panic);
        Err(format!("{FILE} is damaged ({reason}); move it away, and the node gets its copies from the others").into())
    })
}

/// Checks that this node could use a data directory. Creates nothing that lasts. A database that a process uses passes:
/// operators check new settings while the node runs.
pub(crate) fn check(directory: &Path, config: &Config) -> Result {
    data_dir::check_writable(directory)?;
    let file = directory.join(FILE);
    // An empty file becomes a new database.
    if !file.exists() || file.is_file() && file.metadata()?.len() == 0 {
        return Ok(());
    }
    unless_unreadable(|| {
        let database = match Database::open(&file) {
            Err(DatabaseError::DatabaseAlreadyOpen) => return Ok(()),
            opened => opened?,
        };
        let table = match database.begin_read()?.open_table(ABOUT) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(()),
            opened => opened?,
        };
        for (what, here) in about(config) {
            if let Some(there) = table.get(what)?.filter(|there| there.value() != here) {
                return Err(foreign(what, there.value()));
            }
        }
        Ok(())
    })
}

/// Returns the content of an entry, unless it is damaged.
fn checked(entry: &[u8]) -> Option<&[u8]> {
    let (content, sum) = entry.split_last_chunk()?;
    (xxh3_64(content).to_le_bytes() == *sum).then_some(content)
}

/// Why the data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct OpenError {
    pub path: PathBuf,
    /// The reason, as a sentence.
    pub reason: Failure,
}

/// Opens the data directory, if there is one, and gives the node the copies that it had before.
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
    let journal = Arc::new(Journal::new(config.sync == DiskSync::Always));
    let mut replay = router.replay(&journal);
    let opened = unless_unreadable(|| Disk::open(path, config, &mut replay));
    let (mut disk, has_loss, is_damaged) = opened.map_err(|reason| OpenError {
        path: path.clone(),
        reason,
    })?;
    if is_damaged {
        tracing::error!(node = %config.id, path = %path.display(),
            "the data directory is damaged: its last messages are missing, unless other nodes have them");
        router.counters().disk_errors.add();
    }
    let copies = replay.end();
    let urgent = Arc::<Notify>::default();
    let handle = JournalHandle {
        journal: Arc::clone(&journal),
        urgent: Arc::clone(&urgent),
    };
    let router = router.with_journal(handle, copies, has_loss || is_damaged);
    // Entries of copies that have ended do not count.
    disk.live_bytes = disk.bytes.min(router.memory().total() as u64);
    let router = Arc::new(router);
    let journal_writer = JournalWriter {
        router: Arc::clone(&router),
        journal,
        urgent,
        disk: Arc::new(Mutex::new(disk)),
    };
    Ok((router, Some(journal_writer)))
}

/// Writes the changes of all copies until the node stops.
pub(crate) struct JournalWriter {
    router: Arc<Router>,
    journal: Arc<Journal>,
    /// Notified when something must be written at once.
    urgent: Arc<Notify>,
    disk: Arc<Mutex<Disk>>,
}

impl JournalWriter {
    /// Ends after the last write, when the node has stopped.
    pub async fn run(self, stop: CancellationToken) {
        // Urgent changes are written at once.
        let mut ticks = tokio::time::interval(match self.router.config.node.sync {
            DiskSync::Always => RETRY,
            DiskSync::Within(time) => time,
        });
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut round = self.journal.round();
        loop {
            tokio::select! {
                () = self.urgent.notified() => {}
                _ = ticks.tick() => {}
                () = stop.cancelled() => {}
            }
            let is_last = stop.is_cancelled();
            let result = self.step(&mut round, is_last).await;
            self.journal.set_failed(result.is_err());
            if let Err(error) = &result {
                tracing::error!(node = %self.router.me(), %error,
                    refuses_messages = self.journal.is_strict, "the data directory cannot be written");
                self.router.counters().disk_errors.add();
                self.journal.give_up();
                if !self.journal.is_strict {
                    // Copies on other nodes must not wait for this disk.
                    self.journal.set_written(self.journal.count());
                    self.router.changes_written();
                }
            }
            if is_last {
                // Copies that end with this process stay on disk.
                self.journal.close();
                if result.is_ok() {
                    let _ = self.with_disk(Disk::end).await;
                }
                return;
            }
            if result.is_err() {
                let _ = tokio::time::timeout(RETRY, stop.cancelled()).await;
            }
        }
    }

    /// Writes what waits. Writes all copies again if changes were given up, or if the old ones take too much space.
    async fn step(&self, round: &mut u32, is_last: bool) -> Result {
        let current = self.journal.round();
        let is_long = {
            let disk = locked(&self.disk);
            disk.bytes > 2 * disk.live_bytes + SPARE_BYTES
        };
        if *round == current && (is_last || !is_long) {
            return self.write(current).await;
        }
        if *round != current {
            // Also shows whether the disk works, before all copies are read.
            self.with_disk(Disk::begin_again).await?;
            tracing::warn!(node = %self.router.me(),
                "the data directory was too slow or had failed: all messages are written again");
        }
        // Not before: another attempt begins where the failed one has begun.
        let first = locked(&self.disk).next;
        let all: Vec<_> = self.router.partitions().collect();
        // Up to 64 partitions share an entry.
        for some in all.chunks(64) {
            for id in some {
                self.router.record_again(*id);
                if self.journal.is_long() {
                    self.write(*round).await?;
                }
            }
            self.write(*round).await?;
        }
        *round = current;
        if self.journal.round() == current {
            self.with_disk(move |disk| disk.forget(first)).await?;
        }
        self.write(current).await
    }

    /// Writes what waits. Nothing counts as written if changes were given up after `round`.
    async fn write(&self, round: u32) -> Result {
        let (all, count, taken_in) = self.journal.take();
        if !all.is_empty() {
            let clock = self.router.wall_clock_at_zero();
            let changes = Changes { clock, all };
            self.with_disk(move |disk| disk.write(changes)).await?;
        }
        if taken_in == round && self.journal.written() != count {
            self.journal.set_written(count);
            self.router.changes_written();
        }
        Ok(())
    }

    /// Uses the disk on a thread that may wait.
    async fn with_disk(&self, work: impl FnOnce(&mut Disk) -> Result + Send + 'static) -> Result {
        let disk = Arc::clone(&self.disk);
        let mut done = tokio::task::spawn_blocking(move || work(&mut locked(&disk)));
        if let Ok(done) = tokio::time::timeout(SLOW, &mut done).await {
            return propagate_panic(done)?;
        }
        tracing::warn!(node = %self.router.me(), "the data directory has not answered for {SLOW:?}");
        self.journal.set_failed(true);
        propagate_panic(done.await)?
    }
}

#[cfg(test)]
mod tests;
