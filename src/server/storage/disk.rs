//! The files of a running node: appends to the journal, and replaces it by checkpoints. All calls
//! block.
//!
//! A *compaction* begins a new journal, writes a new checkpoint for each group of partitions that
//! has changed, and then deletes the older journals. It runs in short steps between the commits,
//! and each new checkpoint replaces its group's old file as soon as it is complete. A *repair* is a
//! compaction after records were lost, by damage or by a failure of the disk. Until it has
//! finished, a replay would stop at the missing records, so new changes do not count as written.
//!
//! *Invariant:* a file is deleted only after a manifest without it is on disk. So a crash at any
//! point loses nothing.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringpost_chat::{Journal, JournalRecord};
use ringpost_cluster::ring::PartitionId;
use ringpost_protocol::wire::Wire as _;
use ringpost_protocol::wire::proto::FileHeader;

use super::data_dir::{self, Lock};
use super::manifest::{self, COMPLETE, FileName, Files, GROUPS, MANIFEST, RESTORED, group_of};
use super::record::RecordWriter;
use super::recovery::RecoveredDirectory;
use super::set_aside::SetAside;
use crate::router::Compactions;

const MIB: u64 = 1024 * 1024;
/// Size of the changes at which a commit takes no more.
const COMMIT_BYTES: usize = 4 * 1024 * 1024;
/// The journals are compacted when they are larger than the checkpoints, and than this.
const JOURNAL_BYTES_MIN: u64 = 32 * MIB;
/// Minimum number of bytes that one step of a compaction writes. Commits wait while a step runs. A
/// smaller file also counts as this size, because each file costs a sync.
const STEP_BYTES: u64 = MIB;
/// A compaction writes this many bytes for each byte of new changes, so that it ends before the
/// journal has grown much.
const PACE: u64 = 2;
/// A checkpoint is synced whenever it has so many unsynced bytes, because one long sync would hold
/// up commits.
const UNSYNCED_BYTES_MAX: u64 = 4 * MIB;
/// Shortest time between two periodic checks that no file was deleted.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The node whose copies are written.
pub(super) trait Source {
    /// Returns the wall clock at the time 0 of the node, in milliseconds since the Unix epoch.
    fn clock(&self) -> u64;
    /// Returns the time of the node's own clock.
    fn now(&self) -> Duration;
    /// Returns a checkpoint of a partition.
    fn checkpoint(&self, partition: PartitionId) -> Vec<JournalRecord>;
}

/// What a [`Disk`] needs to know of its node.
#[derive(Debug)]
pub(super) struct Settings {
    pub directory: PathBuf,
    /// Begins each file.
    pub header: FileHeader,
    pub compact_interval: Duration,
    pub journal: Arc<Journal>,
    pub requests: Arc<Compactions>,
}

/// The result of [`Disk::commit`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Commit {
    /// The [`Journal::count`] up to which all changes are on disk. `None` during a repair.
    pub written: Option<u64>,
    /// True if more changes wait.
    pub has_more: bool,
    /// True if [`Disk::compact`] has work.
    pub compacts: bool,
}

/// A file that is being written.
#[derive(Debug)]
struct OpenFile {
    name: FileName,
    writer: RecordWriter,
}

/// A compaction that is under way.
#[derive(Debug)]
struct Compaction {
    /// The last request of an operator that this compaction answers.
    request: Option<u64>,
    /// Bytes to write in the next step, for the changes since the last one.
    debt: u64,
    checkpoint: Option<Checkpoint>,
}

/// The checkpoint file that a compaction is writing.
#[derive(Debug)]
struct Checkpoint {
    file: OpenFile,
    /// The partitions that have not been read yet.
    partitions: Vec<PartitionId>,
    /// The records of the last one that are not written yet.
    records: VecDeque<JournalRecord>,
}

/// An operator's request for a compaction. It is carried out once all changes up to `after_count`
/// are written.
#[derive(Debug, Clone, Copy)]
struct CompactionRequest {
    number: u64,
    after_count: u64,
}

/// The state of the marker file [`COMPLETE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Marker {
    /// It may exist although it must not. Nothing else is written before it is deleted.
    Wrong,
    Absent,
    Present,
}

/// The data directory of a running node. After any error, [`Self::fail`] must be called; the next
/// commit tries a repair.
#[derive(Debug)]
pub(super) struct Disk {
    settings: Settings,
    /// `None` if the disk was too full to create the directory.
    lock: Option<Lock>,
    /// The files that count, as the next manifest will name them.
    files: Files,
    last_number: u64,
    /// The journal that grows. `None` before the first one and after a failure.
    current: Option<OpenFile>,
    /// A journal that has ended, and whose file may be longer than `files` says. It is cut to that
    /// length before the next journal begins.
    unsealed: Option<FileName>,
    /// Files to delete after the next manifest.
    obsolete: Vec<FileName>,
    /// Files that are set aside instead of being deleted or replaced.
    damaged: BTreeSet<String>,
    set_aside: SetAside,
    marker: Marker,
    /// Groups that need a new checkpoint before the older journals can go. The journal knows of
    /// further ones.
    stale: BTreeSet<usize>,
    needs_repair: bool,
    /// Time at which a compaction has to begin, because the files have content that was removed
    /// from the copies.
    erase_at: Option<Duration>,
    /// Time of the next check that no file was deleted.
    check_at: Duration,
    request: Option<CompactionRequest>,
    /// True from the beginning of a compaction until one has finished, also in a later process.
    is_compacting: bool,
    compaction: Option<Compaction>,
}

impl Disk {
    /// Takes over what was found in the directory. The map's files must know of a loss by now.
    pub fn new(
        settings: Settings,
        lock: Option<Lock>,
        found: RecoveredDirectory,
        has_gaps: bool,
    ) -> Self {
        let stays_complete = settings.journal.is_strict && found.loss.is_none();
        let is_new = found.files.is_empty();
        Self {
            lock,
            files: found.files,
            last_number: found.last_number,
            current: None,
            unsealed: found.open_journal,
            obsolete: found.orphans,
            damaged: found.damaged.into_iter().map(|(name, _)| name).collect(),
            set_aside: SetAside::find(&settings.directory),
            marker: if stays_complete && !is_new {
                Marker::Present
            } else {
                Marker::Wrong
            },
            stale: if has_gaps {
                (0..GROUPS).collect()
            } else {
                found.changed
            },
            needs_repair: has_gaps,
            // It is unknown when that content was removed, so compact at once.
            erase_at: found.has_erased.then_some(Duration::ZERO),
            check_at: Duration::ZERO,
            request: None,
            is_compacting: found.has_erased,
            compaction: None,
            settings,
        }
    }

    /// Makes the directory ready for the first commit.
    pub fn start(&mut self, source: &impl Source) -> io::Result<()> {
        let names = self.files.keys().map(FileName::to_string);
        for name in names.chain([COMPLETE.to_owned()]) {
            data_dir::restrict(&self.path(&name));
        }
        if self.needs_repair {
            self.begin_compaction(source, None)
        } else {
            self.begin_journal(source)
        }
    }

    /// Appends the oldest changes that wait, and syncs them.
    pub fn commit(&mut self, source: &impl Source) -> io::Result<Commit> {
        let journal = Arc::clone(&self.settings.journal);
        if self.current.is_none() || journal.is_suspended() {
            self.fail();
            self.begin_compaction(source, None)?;
        }
        if source.now() >= self.check_at {
            self.check_at = source.now() + CHECK_INTERVAL;
            self.check_files()?;
        }
        let number = self.settings.requests.requested.load(Ordering::Acquire);
        if self.request.is_none() && number > self.last_request_begun() {
            let after_count = journal.count();
            self.request = Some(CompactionRequest {
                number,
                after_count,
            });
        }
        let taken = journal.take(COMMIT_BYTES, source.clock());
        if !taken.records.is_empty() {
            self.append(source, taken.records)?;
        }
        let written = (!self.needs_repair).then_some(taken.count);
        if journal.is_strict && written.is_some() {
            self.mark_complete()?;
        }
        let request = self
            .request
            .filter(|request| request.after_count <= taken.count);
        if self.compaction.is_none() && (request.is_some() || self.is_compaction_due(source)) {
            self.check_files()?;
            self.begin_compaction(source, request.map(|request| request.number))?;
            self.request.take_if(|_| request.is_some());
        }
        // Removed text must leave the disk within `--compact-interval`. A damaged file may have
        // text that was removed half an interval before it was set aside, and this check may come a
        // tenth late. That leaves four tenths.
        let (now_s, age_max) = (unix_s(source), self.settings.compact_interval / 10 * 4);
        self.set_aside
            .delete(|at_s| now_s.abs_diff(at_s) >= age_max.as_secs())?;
        Ok(Commit {
            written,
            has_more: taken.has_more,
            compacts: self.compaction.is_some(),
        })
    }

    /// Does a step of the compaction that is under way. Returns true if it has finished.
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

    /// Gives up the files that are being written, and suspends the journal.
    pub fn fail(&mut self) {
        self.settings.journal.suspend();
        self.abandon_compaction();
        if let Some(name) = self.end_journal()
            && self.needs_repair
        {
            // Nothing in this journal has counted as written, so drop it. Otherwise a disk that
            // stays full would get another file with each attempt.
            self.files.remove(&name);
            self.obsolete.push(name);
        }
        self.needs_repair = true;
    }

    /// Records the exact length of the journal, and that nothing is missing. All changes must be
    /// written.
    pub fn close(&mut self, source: &impl Source) -> io::Result<()> {
        self.check_files()?;
        self.abandon_compaction();
        self.end_journal();
        self.write_manifest(source)?;
        self.mark_complete()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.settings.directory.join(name)
    }

    // ---- the journal -----------------------------------------------------------------------------

    fn append(&mut self, source: &impl Source, records: Vec<JournalRecord>) -> io::Result<()> {
        let mut changes = records.iter().flat_map(|record| &record.all);
        if changes.any(|(_, change)| change.may_erase()) {
            // The other half of the interval is for the compaction itself.
            let latest = source.now() + self.settings.compact_interval / 2;
            self.erase_at.get_or_insert(latest);
        }
        let current = self.current.as_mut().expect("a commit begins a journal");
        let before = current.writer.bytes();
        for record in records {
            current.writer.append(&record.into_proto())?;
        }
        current.writer.commit()?;
        if let Some(compaction) = &mut self.compaction {
            compaction.debt += PACE * (current.writer.bytes() - before);
        }
        // A write to a deleted file succeeds, so check that the file still exists.
        let name = current.name.to_string();
        self.check_file(&name)
    }

    /// Ends the present journal at its synced length, and returns its name.
    fn end_journal(&mut self) -> Option<FileName> {
        let OpenFile { name, writer } = self.current.take()?;
        self.files.insert(name, Some(writer.synced_bytes()));
        if writer.bytes() > writer.synced_bytes() {
            self.unsealed = Some(name);
        }
        Some(name)
    }

    /// Ends the present journal, if there is one, and begins a new one that the manifest names.
    fn begin_journal(&mut self, source: &impl Source) -> io::Result<()> {
        let directory = self.settings.directory.clone();
        if let Some(lock) = &mut self.lock {
            lock.renew(&directory)?;
        } else {
            data_dir::create(&directory)?;
            self.lock = Some(Lock::take(&directory)?);
        }
        self.withdraw_marker()?;
        self.end_journal();
        if let Some(name) = self.unsealed.take()
            && let Some(Some(bytes)) = self.files.get(&name)
            && data_dir::cut(&self.path(&name.to_string()), *bytes).is_err()
        {
            // The end of that file may not be on disk, so later changes must not depend on it.
            // Suspending the journal forces a repair.
            self.settings.journal.suspend();
        }
        if self.files.is_empty() || !self.obsolete.is_empty() {
            // Write the manifest first in two cases. In a new directory, a journal without a
            // manifest would look like damage. And on a full disk, obsolete files have to be
            // deleted before there is space for a new one.
            self.write_manifest(source)?;
        }
        let mut file = self.create(|number| FileName::Journal { number })?;
        // If the first write fails, the file stays in `obsolete`, and is deleted with the next
        // manifest.
        self.obsolete.push(file.name);
        file.writer.commit()?;
        self.obsolete.pop();
        self.files.insert(file.name, None);
        self.current = Some(file);
        self.write_manifest(source)
    }

    // ---- compaction ------------------------------------------------------------------------------

    fn last_request_begun(&self) -> u64 {
        let begun = self
            .compaction
            .as_ref()
            .and_then(|compaction| compaction.request);
        begun.unwrap_or_else(|| self.settings.requests.done.load(Ordering::Acquire))
    }

    fn is_compaction_due(&self, source: &impl Source) -> bool {
        let growing = self.current.as_ref().map_or(0, |file| file.writer.bytes());
        let (mut journals, mut checkpoints) = (growing, 0);
        for (name, bytes) in &self.files {
            match (name, bytes) {
                (FileName::Checkpoint { .. }, Some(bytes)) => checkpoints += bytes,
                // Each journal counts with a minimum size, so that restarts do not leave ever more
                // small files.
                (FileName::Journal { .. }, Some(bytes)) => journals += STEP_BYTES.max(*bytes),
                (_, None) => {}
            }
        }
        // A compaction needs space for a second copy of what is only in the journals. So compact
        // early if the disk is filling up.
        let is_short = |free: u64| journals > free / 2;
        self.erase_at.is_some_and(|at| at <= source.now())
            || journals > checkpoints.max(JOURNAL_BYTES_MIN)
            || (growing > STEP_BYTES
                && data_dir::free_bytes(&self.settings.directory).is_some_and(is_short))
    }

    fn begin_compaction(&mut self, source: &impl Source, request: Option<u64>) -> io::Result<()> {
        self.is_compacting = true;
        self.begin_journal(source)?;
        self.needs_repair |= self.settings.journal.resume();
        let changed = self.settings.journal.take_changed();
        self.stale.extend(changed.into_iter().map(group_of));
        let is_gone = |name: &&FileName| !self.path(&name.to_string()).exists();
        let gone: Vec<FileName> = self.files.keys().filter(is_gone).copied().collect();
        self.stale
            .extend(gone.into_iter().filter_map(FileName::group));
        self.erase_at = None;
        self.compaction = Some(Compaction {
            request,
            debt: 0,
            checkpoint: None,
        });
        Ok(())
    }

    /// Writes checkpoints until the step has done its share. Returns true if the compaction has
    /// finished.
    fn advance(&mut self, source: &impl Source, compaction: &mut Compaction) -> io::Result<bool> {
        let mut left = std::mem::take(&mut compaction.debt).max(STEP_BYTES);
        while left > 0 {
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
            if let Some(record) = checkpoint.records.pop_front() {
                let before = writer.bytes();
                writer.append(&record.into_proto())?;
                left = left.saturating_sub(writer.bytes() - before);
                if writer.bytes() - writer.synced_bytes() >= UNSYNCED_BYTES_MAX {
                    writer.sync()?;
                }
            } else if let Some(partition) = checkpoint.partitions.pop() {
                checkpoint.records = source.checkpoint(partition).into();
            } else {
                writer.sync()?;
                let (name, bytes) = (checkpoint.file.name, writer.bytes());
                compaction.checkpoint = None;
                self.retire(|old| old.group() == name.group());
                self.files.insert(name, Some(bytes));
                self.stale.retain(|group| Some(*group) != name.group());
                self.write_manifest(source)?;
                left = left.saturating_sub(STEP_BYTES.saturating_sub(bytes));
            }
        }
        Ok(false)
    }

    /// Deletes the older journals, whose changes are all in checkpoints now.
    fn finish(&mut self, source: &impl Source, request: Option<u64>) -> io::Result<()> {
        let current = self.current.as_ref().map(|file| file.name);
        self.retire(|name| name.group().is_none() && Some(name) != current);
        self.is_compacting = false;
        self.write_manifest(source)?;
        if request.is_some() {
            self.set_aside.delete(|_| true)?;
        }
        data_dir::sync(&self.settings.directory)?;
        self.needs_repair = false;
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
            // No manifest has named it, and a full disk needs the space for the next one.
            let name = checkpoint.file.name;
            drop(checkpoint);
            if data_dir::remove(&self.path(&name.to_string())).is_err() {
                self.obsolete.push(name);
            }
        }
    }

    // ---- files -----------------------------------------------------------------------------------

    fn create(&mut self, name: impl FnOnce(u64) -> FileName) -> io::Result<OpenFile> {
        self.last_number += 1;
        let name = name(self.last_number);
        let path = self.path(&name.to_string());
        let writer = RecordWriter::create(&path, name.number(), &self.settings.header)?;
        Ok(OpenFile { name, writer })
    }

    /// Fails if a file that counts was deleted. During a repair some are known to be missing.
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

    /// Takes files off the list. They are deleted after the next manifest is written.
    fn retire(&mut self, goes: impl Fn(FileName) -> bool) {
        let names = self.files.keys().copied();
        self.obsolete.extend(names.filter(|name| goes(*name)));
        self.files.retain(|name, _| !goes(*name));
    }

    /// Writes the manifest, and then deletes or sets aside the files that it no longer names.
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

    /// Deletes the marker [`COMPLETE`] if this process cannot guarantee what it says. The next
    /// process then assumes a loss in any case, so the file [`RESTORED`] is deleted, too, but only
    /// afterwards.
    fn withdraw_marker(&mut self) -> io::Result<()> {
        if self.marker == Marker::Wrong {
            for name in [COMPLETE, RESTORED] {
                let path = self.path(name);
                if path.try_exists()? {
                    self.settings.journal.require_disk(name == COMPLETE);
                    data_dir::remove(&path)?;
                    data_dir::sync(&self.settings.directory)?;
                }
                self.settings.journal.require_disk(false);
            }
            self.marker = Marker::Absent;
        } else if !self.path(COMPLETE).exists() {
            // The directory may be a new one.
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

/// Returns the Unix time in seconds.
fn unix_s(source: &impl Source) -> u64 {
    (Duration::from_millis(source.clock()) + source.now()).as_secs()
}
