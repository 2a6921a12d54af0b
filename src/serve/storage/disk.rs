//! Blocking I/O for a running node: appends to the journal, and compacts it into checkpoints.
//!
//! In normal operation, the writer task alternates between `Disk::commit` and `Disk::compact`. A
//! *commit* syncs the journal, to which the `Tail` appends in the meantime. Journals only grow, so
//! from time to time a *compaction* replaces them:
//!
//! 1. Start a new journal, which receives all further changes.
//! 2. For each group of partitions that has changed, write a new checkpoint. It replaces the
//!    group's old file as soon as it is complete.
//! 3. Delete the older journals, whose changes are now all in checkpoints.
//!
//! A compaction runs in short steps between commits, so that commits never wait long.
//!
//! A *repair* is a compaction that follows a loss of records through corruption or a disk failure.
//! Until it finishes, a replay would stop at the missing records, so new changes are not reported
//! as written.
//!
//! *Invariant:* a file is deleted only after a manifest that omits it is on disk, so a crash at any
//! point loses nothing.
//!
//! # Terms
//!
//! - A *journal* file lists changes in order. The `Journal` type is the in-memory queue of changes
//!   that are waiting to be written. While it is *suspended*, it drops changes, so only a repair
//!   can bring the disk up to date.
//! - A *checkpoint* is a snapshot of the replicas in one *group* of partitions.
//! - The *manifest* lists the *live* files, which are the ones that recovery reads.
//! - A journal is *sealed* once the manifest records its final length.
//! - The `complete` *marker* is a file whose presence tells the next process that everything this
//!   node acknowledged was synced. It exists after a clean shutdown, and under `--sync always`.
//! - A corrupt file is *set aside*: kept for inspection for a limited time instead of being
//!   deleted.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringpost_chat::{Journal, JournalRecord};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::config::DiskSync;
use ringpost_engine::router::Compactions;
use ringpost_protocol::wire::Wire as _;
use ringpost_protocol::wire::proto::FileHeader;

use super::data_dir::{self, Lock};
use super::manifest::{self, COMPLETE, FileName, Files, GROUPS, MANIFEST, RESTORED, group_of};
use super::record::RecordWriter;
use super::recovery::RecoveredDirectory;
use super::set_aside::SetAside;
use super::tail::{Synced, Tail};

const MIB: u64 = 1024 * 1024;
/// Compaction starts when the journals exceed both this size and the total size of the checkpoints.
const JOURNAL_BYTES_MIN: u64 = 32 * MIB;
/// Minimum number of bytes written per compaction step. Commits wait while a step runs. A smaller
/// file counts as this size, because every file costs a sync.
const STEP_BYTES: u64 = MIB;
/// Bytes that a compaction writes per byte of new changes, so that it finishes before the journal
/// has grown much.
const COMPACTION_PACE: u64 = 2;
/// A checkpoint is synced whenever this many bytes are unsynced, because one long sync at the end
/// would stall commits.
const UNSYNCED_BYTES_MAX: u64 = 4 * MIB;
/// Minimum interval between periodic checks for deleted files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Supplies the clocks and replica state that a [`Disk`] needs. Implemented by the router, and by a
/// fake in tests.
pub(super) trait Source {
    /// Returns the wall-clock time at which [`Self::now`] was zero, in milliseconds since the Unix
    /// epoch.
    fn clock(&self) -> u64;
    /// Returns the time on the node's monotonic clock.
    fn now(&self) -> Duration;
    /// Serializes a partition's replicas as checkpoint records.
    fn checkpoint(&self, partition: PartitionId) -> Vec<JournalRecord>;
}

/// The configuration of a [`Disk`], and the state that it shares with the node.
#[derive(Debug)]
pub(super) struct Settings {
    pub directory: PathBuf,
    /// Written at the start of every file.
    pub header: FileHeader,
    /// See [`manifest::boot_id`].
    pub boot_id: Option<String>,
    pub compact_interval: Duration,
    pub journal: Arc<Journal>,
    pub requests: Arc<Compactions>,
}

/// The result of [`Disk::commit`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Commit {
    /// The [`Journal::count`] up to which all changes are synced. `None` during a repair.
    pub synced: Option<u64>,
    /// Whether more changes are waiting to be committed.
    pub has_more: bool,
    /// Whether [`Disk::compact`] has work to do.
    pub is_compaction_running: bool,
}

/// A file that is open for writing.
#[derive(Debug)]
struct OpenFile {
    name: FileName,
    writer: RecordWriter,
}

/// The state of a compaction in progress.
#[derive(Debug)]
struct Compaction {
    /// The latest operator request that this compaction satisfies.
    request: Option<u64>,
    /// Bytes that the next step must write to keep pace with the changes committed since the last
    /// step.
    debt: u64,
    checkpoint: Option<Checkpoint>,
}

/// The checkpoint file that a compaction is currently writing.
#[derive(Debug)]
struct Checkpoint {
    file: OpenFile,
    /// The partitions that have not been serialized yet.
    partitions: Vec<PartitionId>,
    /// The current partition's records that have not been written yet.
    records: VecDeque<JournalRecord>,
}

/// An operator's compaction request. It runs once all changes up to `after_count` are written.
#[derive(Debug, Clone, Copy)]
struct CompactionRequest {
    number: u64,
    after_count: u64,
}

/// The state of the [`COMPLETE`] marker file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Marker {
    /// The marker may exist but would be untrue. It must be deleted before anything else is
    /// written.
    Invalid,
    Absent,
    Present,
}

/// Writes the data directory of a running node.
///
/// After any error, the caller must call [`Self::fail`]. The next commit then attempts a repair.
#[derive(Debug)]
pub(super) struct Disk {
    settings: Settings,
    /// `None` if the disk was too full to create the directory.
    lock: Option<Lock>,
    /// The live files, as the next manifest will list them.
    files: Files,
    last_number: u64,
    /// The journal being appended to. `None` before the first one is created and after a failure.
    current: Option<FileName>,
    /// The open file of `current`.
    pub tail: Arc<Tail>,
    /// A closed journal whose file may be unsynced, or longer than `files` records. It is truncated
    /// to that length and synced before the next journal starts.
    unsealed: Option<FileName>,
    /// Files to delete once the next manifest is written.
    obsolete: Vec<FileName>,
    /// Corrupt files, which are set aside instead of being deleted or overwritten.
    damaged: BTreeSet<String>,
    set_aside: SetAside,
    marker: Marker,
    /// Groups that need a new checkpoint before the older journals can be deleted. The [`Journal`]
    /// tracks any that have changed since.
    stale: BTreeSet<usize>,
    needs_repair: bool,
    /// When a compaction must start in order to erase data that was removed from the replicas but
    /// is still on disk.
    erase_at: Option<Duration>,
    /// When to next check for deleted files.
    check_at: Duration,
    request: Option<CompactionRequest>,
    /// Set when a compaction starts and cleared when one finishes. It is persisted in the manifest,
    /// so it survives a restart.
    is_compacting: bool,
    compaction: Option<Compaction>,
}

impl Disk {
    /// Takes over the files found during recovery. Any loss must already have been recorded with
    /// [`record_loss`](super::map_files::record_loss).
    pub fn new(
        settings: Settings,
        lock: Option<Lock>,
        recovered: RecoveredDirectory,
        has_gaps: bool,
    ) -> Self {
        let stays_complete = settings.journal.sync == DiskSync::Always && recovered.loss.is_none();
        let is_new = recovered.files.is_empty();
        Self {
            lock,
            files: recovered.files,
            last_number: recovered.last_number,
            current: None,
            tail: Arc::new(Tail::new(Arc::clone(&settings.journal))),
            unsealed: recovered.open_journal,
            obsolete: recovered.orphans,
            damaged: recovered
                .damaged
                .into_iter()
                .map(|(name, _)| name)
                .collect(),
            set_aside: SetAside::find(&settings.directory),
            marker: if stays_complete && !is_new {
                Marker::Present
            } else {
                Marker::Invalid
            },
            stale: if has_gaps {
                (0..GROUPS).collect()
            } else {
                recovered.changed
            },
            needs_repair: has_gaps,
            // It is unknown when the data was removed, so compact immediately.
            erase_at: recovered.has_erased.then_some(Duration::ZERO),
            check_at: Duration::ZERO,
            request: None,
            is_compacting: recovered.has_erased,
            compaction: None,
            settings,
        }
    }

    /// Prepares the directory for the first commit.
    pub fn start(&mut self, source: &impl Source) -> io::Result<()> {
        let names = self.files.keys().map(FileName::to_string);
        for name in names.chain([COMPLETE.to_owned()]) {
            data_dir::restrict(&self.path(&name));
        }
        if self.needs_repair {
            return self.begin_compaction(source, None);
        }
        let writer = self.begin_journal(source)?;
        self.tail.open(writer, false);
        Ok(())
    }

    /// Appends the oldest pending changes to the journal and syncs it. Also starts a compaction if
    /// one is due.
    pub fn commit(&mut self, source: &impl Source) -> io::Result<Commit> {
        let journal = Arc::clone(&self.settings.journal);
        // After a failure, changes are missing from the disk. Start a repair, which also opens a
        // new journal.
        if self.current.is_none() || journal.is_suspended() {
            self.fail();
            self.begin_compaction(source, None)?;
        }
        if source.now() >= self.check_at {
            self.check_at = source.now() + CHECK_INTERVAL;
            self.check_files()?;
        }
        // Pick up a new compaction request from an operator. It must cover every change made so
        // far, so remember how many there are.
        let number = self.settings.requests.requested.load(Ordering::Acquire);
        if self.request.is_none() && number > self.last_started_request() {
            let after_count = journal.count();
            self.request = Some(CompactionRequest {
                number,
                after_count,
            });
        }
        let synced = self.sync(source)?;
        if journal.sync == DiskSync::Always && synced.is_sound {
            self.mark_complete()?;
        }
        // Start a compaction if one is due, or if the changes that a request waits for are written.
        let request = self
            .request
            .filter(|request| request.after_count <= synced.count);
        if self.compaction.is_none() && (request.is_some() || self.is_compaction_due(source)) {
            self.check_files()?;
            self.begin_compaction(source, request.map(|request| request.number))?;
            self.request.take_if(|_| request.is_some());
        }
        // Delete old set-aside files, because removed data must leave the disk within
        // `compact_interval`. Such a file may hold data that was removed half an interval before
        // it was set aside, and this check may run a tenth of an interval late. We can therefore
        // keep the file for the remaining four tenths.
        let now_s = unix_s(source);
        let age_max = self.settings.compact_interval / 10 * 4;
        self.set_aside
            .delete(|at_s| now_s.abs_diff(at_s) >= age_max.as_secs())?;
        Ok(Commit {
            synced: synced.is_sound.then_some(synced.count),
            has_more: synced.has_more,
            is_compaction_running: self.compaction.is_some(),
        })
    }

    /// Runs one step of the current compaction, if any. Returns true if that step finished it.
    pub fn compact(&mut self, source: &impl Source) -> io::Result<bool> {
        let Some(mut compaction) = self.compaction.take() else {
            return Ok(false);
        };
        let result = self.advance(source, &mut compaction);
        if !matches!(result, Ok(true)) {
            self.compaction = Some(compaction);
        }
        result
    }

    /// Handles a disk failure by abandoning the open files and suspending the journal.
    pub fn fail(&mut self) {
        self.settings.journal.suspend();
        self.abandon_compaction();
        if let Some(name) = self.close_journal()
            && self.needs_repair
        {
            // Nothing in this journal was reported as written, so discard it. Otherwise, a disk
            // that stays full would gain another file with every attempt.
            self.files.remove(&name);
            self.obsolete.push(name);
        }
        self.needs_repair = true;
    }

    /// Records a clean shutdown: seals the journal at its exact length and marks the directory as
    /// complete. All changes must already be written.
    pub fn close(&mut self, source: &impl Source) -> io::Result<()> {
        self.check_files()?;
        self.abandon_compaction();
        self.close_journal();
        self.write_manifest(source)?;
        self.mark_complete()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.settings.directory.join(name)
    }

    /// Writes the next batch, syncs the journal, and accounts for what that has added to it.
    fn sync(&mut self, source: &impl Source) -> io::Result<Synced> {
        let synced = self.tail.sync(source.clock())?;
        if synced.has_erased {
            // The other half of the interval is left for the compaction itself.
            let latest = source.now() + self.settings.compact_interval / 2;
            self.erase_at.get_or_insert(latest);
        }
        if let Some(compaction) = &mut self.compaction {
            compaction.debt += COMPACTION_PACE * synced.bytes;
        }
        // Writes to a deleted file succeed, so check that the file still exists.
        if let Some(name) = self.current.filter(|_| synced.bytes > 0) {
            self.check_file(&name.to_string())?;
        }
        Ok(synced)
    }

    /// Closes the current journal, and returns its name.
    fn close_journal(&mut self) -> Option<FileName> {
        let (name, (bytes, is_synced)) = self.current.take().zip(self.tail.close())?;
        self.files.insert(name, Some(bytes));
        if !is_synced {
            self.unsealed = Some(name);
        }
        Some(name)
    }

    /// Closes the current journal, if any, then creates a new one and adds it to the manifest. The
    /// caller must pass the returned file to [`Tail::open`].
    fn begin_journal(&mut self, source: &impl Source) -> io::Result<RecordWriter> {
        let directory = self.settings.directory.clone();
        // Make sure that the directory exists and that we hold its lock.
        if let Some(lock) = &mut self.lock {
            lock.renew(&directory)?;
        } else {
            data_dir::create(&directory)?;
            self.lock = Some(Lock::acquire(&directory)?);
        }
        self.clear_invalid_marker()?;
        self.close_journal();
        // Make the previous journal durable at exactly its recorded length.
        if let Some(name) = self.unsealed.take()
            && let Some(Some(bytes)) = self.files.get(&name)
            && data_dir::truncate(&self.path(&name.to_string()), *bytes).is_err()
        {
            // The end of that file may not be durable, so later changes must not depend on it.
            // Suspending the journal forces a repair.
            self.settings.journal.suspend();
        }
        if self.files.is_empty() || !self.obsolete.is_empty() {
            // Two cases need the manifest written first. In a new directory, a journal without a
            // manifest would look like corruption. On a full disk, obsolete files must be deleted
            // to make room for a new one.
            self.write_manifest(source)?;
        }
        let mut file = self.create(|number| FileName::Journal { number })?;
        // If the first write fails, the file stays in `obsolete` and is deleted after the next
        // manifest is written.
        self.obsolete.push(file.name);
        file.writer.commit()?;
        self.obsolete.pop();
        self.files.insert(file.name, None);
        if let Err(error) = self.write_manifest(source) {
            self.retire(|name| name == file.name);
            return Err(error);
        }
        self.current = Some(file.name);
        Ok(file.writer)
    }

    fn last_started_request(&self) -> u64 {
        let started = self
            .compaction
            .as_ref()
            .and_then(|compaction| compaction.request);
        started.unwrap_or_else(|| self.settings.requests.done.load(Ordering::Acquire))
    }

    fn is_compaction_due(&self, source: &impl Source) -> bool {
        let current_bytes = self.tail.bytes();
        let mut journals = current_bytes;
        let mut checkpoints = 0;
        for (name, bytes) in &self.files {
            match (name, bytes) {
                (FileName::Checkpoint { .. }, Some(bytes)) => checkpoints += bytes,
                // Count each journal with a minimum size, so that restarts do not accumulate small
                // files.
                (FileName::Journal { .. }, Some(bytes)) => journals += STEP_BYTES.max(*bytes),
                (_, None) => {}
            }
        }
        // Compaction needs room to duplicate the data that exists only in the journals, so start
        // early if the disk is filling up.
        let is_low_on_space = |free: u64| journals > free / 2;
        self.erase_at.is_some_and(|at| at <= source.now())
            || journals > checkpoints.max(JOURNAL_BYTES_MIN)
            || (current_bytes > STEP_BYTES
                && data_dir::free_bytes(&self.settings.directory).is_some_and(is_low_on_space))
    }

    fn begin_compaction(&mut self, source: &impl Source, request: Option<u64>) -> io::Result<()> {
        self.is_compacting = true;
        let writer = self.begin_journal(source)?;
        self.needs_repair |= self.settings.journal.resume();
        self.tail.open(writer, self.needs_repair);
        // A group needs a new checkpoint if it has changed or its file has been deleted.
        let changed = self.settings.journal.take_changed();
        self.stale.extend(changed.into_iter().map(group_of));
        let is_missing = |name: &&FileName| !self.path(&name.to_string()).exists();
        let missing: Vec<FileName> = self.files.keys().filter(is_missing).copied().collect();
        self.stale
            .extend(missing.into_iter().filter_map(FileName::group));
        self.erase_at = None;
        self.compaction = Some(Compaction {
            request,
            debt: 0,
            checkpoint: None,
        });
        Ok(())
    }

    /// Writes checkpoints until this step's byte budget is spent. Returns true if the compaction
    /// has finished.
    fn advance(&mut self, source: &impl Source, compaction: &mut Compaction) -> io::Result<bool> {
        let mut budget = std::mem::take(&mut compaction.debt).max(STEP_BYTES);
        while budget > 0 {
            // If no checkpoint is open, start one for the next stale group, or finish if none is
            // left.
            let Some(checkpoint) = &mut compaction.checkpoint else {
                let Some(&group) = self.stale.first() else {
                    return self.finish(source, compaction.request).map(|()| true);
                };
                let all = (0..self.settings.header.partitions).rev();
                let all = all.filter_map(|id| u16::try_from(id).ok().map(PartitionId));
                compaction.checkpoint = Some(Checkpoint {
                    file: self.create(|number| FileName::Checkpoint { group, number })?,
                    partitions: all.filter(|id| group_of(*id) == group).collect(),
                    records: VecDeque::new(),
                });
                continue;
            };
            let writer = &mut checkpoint.file.writer;
            // Do one unit of work: write a record, serialize the next partition, or complete the
            // file.
            if let Some(record) = checkpoint.records.pop_front() {
                let before = writer.bytes();
                writer.append(&record.into_proto())?;
                budget = budget.saturating_sub(writer.bytes() - before);
                if writer.bytes() - writer.synced_bytes() >= UNSYNCED_BYTES_MAX {
                    writer.sync()?;
                }
            } else if let Some(partition) = checkpoint.partitions.pop() {
                checkpoint.records = source.checkpoint(partition).into();
            } else {
                writer.sync()?;
                let name = checkpoint.file.name;
                let bytes = writer.bytes();
                compaction.checkpoint = None;
                // The checkpoint is durable, so swap it for the group's old file in the manifest.
                self.retire(|old| old.group() == name.group());
                self.files.insert(name, Some(bytes));
                self.stale.retain(|group| Some(*group) != name.group());
                self.write_manifest(source)?;
                // Charge a small file as `STEP_BYTES`, to account for its sync.
                budget = budget.saturating_sub(STEP_BYTES.saturating_sub(bytes));
            }
        }
        Ok(false)
    }

    /// Completes a compaction by deleting the older journals, whose changes are now all in
    /// checkpoints.
    fn finish(&mut self, source: &impl Source, request: Option<u64>) -> io::Result<()> {
        let current = self.current;
        self.retire(|name| name.group().is_none() && Some(name) != current);
        self.is_compacting = false;
        self.write_manifest(source)?;
        if request.is_some() {
            self.set_aside.delete(|_| true)?;
        }
        data_dir::sync(&self.settings.directory)?;
        self.needs_repair = false;
        self.tail.end_repair();
        let done = &self.settings.requests.done;
        done.fetch_max(request.unwrap_or(0), Ordering::AcqRel);
        Ok(())
    }

    fn abandon_compaction(&mut self) {
        if let Some(checkpoint) = self
            .compaction
            .take()
            .and_then(|compaction| compaction.checkpoint)
        {
            // No manifest lists this file, so delete it now. A full disk needs the space for the
            // next attempt.
            let name = checkpoint.file.name;
            drop(checkpoint);
            if data_dir::remove(&self.path(&name.to_string())).is_err() {
                self.obsolete.push(name);
            }
        }
    }

    fn create(&mut self, name: impl FnOnce(u64) -> FileName) -> io::Result<OpenFile> {
        self.last_number += 1;
        let name = name(self.last_number);
        let path = self.path(&name.to_string());
        let writer = RecordWriter::create(&path, name.number(), &self.settings.header)?;
        Ok(OpenFile { name, writer })
    }

    /// Fails if a live file has been deleted. Skipped during a repair, when some files are known to
    /// be missing.
    fn check_files(&self) -> io::Result<()> {
        if self.needs_repair {
            return Ok(());
        }
        let names = self.files.keys().map(FileName::to_string);
        names
            .chain([MANIFEST.to_owned()])
            .try_for_each(|name| self.check_file(&name))
    }

    fn check_file(&self, name: &str) -> io::Result<()> {
        if self.path(name).try_exists()? {
            Ok(())
        } else {
            Err(io::Error::other(format!("its file was deleted: {name}")))
        }
    }

    /// Removes the matching files from the live set. They are deleted after the next manifest is
    /// written.
    fn retire(&mut self, is_obsolete: impl Fn(FileName) -> bool) {
        let names = self.files.keys().copied();
        self.obsolete
            .extend(names.filter(|name| is_obsolete(*name)));
        self.files.retain(|name, _| !is_obsolete(*name));
    }

    /// Writes the manifest, then deletes or sets aside the files that it no longer lists.
    fn write_manifest(&mut self, source: &impl Source) -> io::Result<()> {
        let directory = &self.settings.directory;
        if self.damaged.contains(MANIFEST) {
            self.set_aside.add(directory, MANIFEST, unix_s(source))?;
            self.damaged.remove(MANIFEST);
        }
        manifest::write(
            directory,
            &self.settings.header,
            &self.files,
            self.is_compacting,
            self.settings.boot_id.as_deref(),
        )?;
        while let Some(name) = self.obsolete.last().map(FileName::to_string) {
            if self.damaged.contains(&name) {
                self.set_aside.add(directory, &name, unix_s(source))?;
            } else {
                data_dir::remove(&directory.join(name))?;
            }
            self.obsolete.pop();
        }
        Ok(())
    }

    /// Deletes the [`COMPLETE`] marker if this process cannot guarantee that it is true.
    ///
    /// The [`RESTORED`] file goes with it, because the loss that it declares has been recorded.
    fn clear_invalid_marker(&mut self) -> io::Result<()> {
        if self.marker == Marker::Invalid {
            for name in [COMPLETE, RESTORED] {
                let path = self.path(name);
                if path.try_exists()? {
                    data_dir::remove(&path)?;
                    data_dir::sync(&self.settings.directory)?;
                }
            }
            self.marker = Marker::Absent;
        } else if !self.path(COMPLETE).exists() {
            // The directory may have been recreated.
            self.marker = Marker::Absent;
        }
        Ok(())
    }

    fn mark_complete(&mut self) -> io::Result<()> {
        if self.marker != Marker::Present {
            data_dir::open_file(&self.path(COMPLETE))?;
            data_dir::sync(&self.settings.directory)?;
            self.marker = Marker::Present;
        }
        Ok(())
    }
}

/// Returns the current Unix time in seconds.
fn unix_s(source: &impl Source) -> u64 {
    (Duration::from_millis(source.clock()) + source.now()).as_secs()
}
