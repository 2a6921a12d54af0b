//! The changes of all copies, for the disk. The same changes in the same order make the same copies again.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::history::{Branch, Fork, Process};
use super::limits::Millis;
use super::operation::Operation;
use super::snapshot::Chunk;
use crate::ring::PartitionId;
use crate::util::lock::locked;

/// Identifies a copy among all that a node has ever had.
pub type CopyId = u64;

/// One change of one copy: a record of the journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The copy begins. It is empty.
    Begin(PartitionId),
    /// The copy has another owner, branch or merged branches.
    Head {
        owner: Process,
        branch: Branch,
        forks: Vec<Fork>,
    },
    /// The copy has applied an operation at this time.
    Apply(Millis, Operation),
    /// The copy has got a chunk of another one.
    Add {
        /// Time when the chunk arrived.
        now: Millis,
        chunk: Chunk,
        /// True if ids and merged branches belong to the chunk.
        has_all: bool,
    },
    End,
}

/// Changes that are written to the disk together.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Changes {
    /// Wall clock at the time 0 of the node, in milliseconds since the Unix epoch.
    pub clock: u64,
    /// The changes in their order, each with its copy.
    pub all: Vec<(CopyId, Change)>,
}

impl Change {
    /// Returns the approximate size in memory and on disk, in bytes.
    fn size(&self) -> usize {
        const FIXED: usize = 64;
        let content = match self {
            Self::Apply(_, operation) => operation.size(),
            Self::Add { chunk, .. } => chunk.size(),
            _ => 0,
        };
        FIXED + content
    }
}

/// Changes are written at once when so many bytes wait.
const URGENT_BYTES: usize = 16 * 1024 * 1024;
/// Maximum size of the changes that wait for a slow disk, in bytes.
const WAITING_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Collects the changes of all copies of a node until they are written. If the disk fails or is too slow, the changes
/// are given up, and the copies are recorded again from their state at that time.
#[derive(Debug, Default)]
pub struct Journal {
    waiting: Mutex<Waiting>,
    /// Highest id that a copy has got.
    pub(super) last_copy: AtomicU64,
    /// Number of changes so far. This and `round` change only under the lock of `waiting`.
    count: AtomicU64,
    written: AtomicU64,
    /// Number of times that changes were given up. Copies that were recorded before are ignored from then on.
    round: AtomicU32,
    /// True if messages are accepted only when they are on disk.
    pub is_strict: bool,
    is_urgent: AtomicBool,
    has_failed: AtomicBool,
}

#[derive(Debug, Default)]
struct Waiting {
    changes: Vec<(CopyId, Change)>,
    bytes: usize,
    is_closed: bool,
}

impl Journal {
    /// Creates an empty journal. See [`Self::is_strict`].
    pub fn new(is_strict: bool) -> Self {
        Self {
            is_strict,
            ..Self::default()
        }
    }

    /// Returns the changes that wait, the number of all changes up to them, and [`Self::round`].
    pub fn take(&self) -> (Vec<(CopyId, Change)>, u64, u32) {
        let mut waiting = locked(&self.waiting);
        waiting.bytes = 0;
        let changes = std::mem::take(&mut waiting.changes);
        (changes, self.count(), self.round())
    }

    /// Returns the number of changes so far. What waits for the disk remembers it, and compares it with [`Self::written`].
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    /// Returns the [`Self::count`] up to which the changes are on disk.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Records that the changes up to this count, from [`Self::take`], are on disk.
    pub fn set_written(&self, count: u64) {
        self.written.store(count, Ordering::Release);
    }

    /// Returns how often changes were given up. When it rises, all copies have to be recorded again.
    pub fn round(&self) -> u32 {
        self.round.load(Ordering::Acquire)
    }

    /// Returns true if so many bytes wait that they should be written before more are added.
    pub fn is_long(&self) -> bool {
        locked(&self.waiting).bytes > URGENT_BYTES
    }

    /// Asks for the waiting changes to be written at once; see [`Self::take_urgency`].
    pub fn hurry(&self) {
        self.is_urgent.store(true, Ordering::Release);
    }

    /// Returns true if the changes that wait must be written at once.
    pub fn take_urgency(&self) -> bool {
        let is_awaited = self.is_strict && self.count() > self.written();
        let is_urgent = self.is_urgent.load(Ordering::Relaxed);
        is_awaited || (is_urgent && self.is_urgent.swap(false, Ordering::AcqRel))
    }

    /// Records whether the disk has failed; see [`Self::refuses`].
    pub fn set_failed(&self, has_failed: bool) {
        self.has_failed.store(has_failed, Ordering::Release);
    }

    /// Returns true if the disk has failed, so that [`Self::written`] proves nothing.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// Returns true if no message can be accepted, because the disk has failed.
    pub fn refuses(&self) -> bool {
        self.is_strict && self.has_failed.load(Ordering::Acquire)
    }

    /// Drops the changes that wait. All copies have to be recorded again.
    pub fn give_up(&self) {
        self.drop_waiting(&mut locked(&self.waiting));
    }

    /// Ignores all later changes, because the node ends. What its copies lose from now on stays on disk.
    pub fn close(&self) {
        let mut waiting = locked(&self.waiting);
        self.drop_waiting(&mut waiting);
        waiting.is_closed = true;
    }

    fn drop_waiting(&self, waiting: &mut Waiting) {
        (waiting.changes, waiting.bytes) = (Vec::new(), 0);
        // Changes that were given up must not count as written.
        self.count.fetch_add(1, Ordering::Release);
        self.round.fetch_add(1, Ordering::Release);
    }

    /// Adds changes. Returns the round, or `None` if the node ends. Nothing is added if the round is not `only_in`.
    fn add(
        &self,
        only_in: Option<u32>,
        changes: impl IntoIterator<Item = (CopyId, Change)>,
    ) -> Option<u32> {
        let mut waiting = locked(&self.waiting);
        let round = self.round();
        if waiting.is_closed || only_in.is_some_and(|only| only != round) {
            return None;
        }
        for (copy, change) in changes {
            waiting.bytes += change.size();
            waiting.changes.push((copy, change));
            self.count.fetch_add(1, Ordering::Release);
        }
        if waiting.bytes > WAITING_BYTES_MAX {
            self.drop_waiting(&mut waiting);
        } else if waiting.bytes > URGENT_BYTES {
            self.hurry();
        }
        Some(round)
    }
}

/// The handle by which one copy writes to the journal.
#[derive(Debug)]
pub(crate) struct Recorder {
    pub(super) journal: Arc<Journal>,
    pub(super) copy: CopyId,
    /// The [`Journal::round`] in which the copy's records begin. In later rounds its changes are ignored.
    pub(super) round: u32,
}

impl Recorder {
    /// Records a copy from its present state on. `before` are its records so far, which end.
    pub fn begin(
        journal: &Arc<Journal>,
        partition: PartitionId,
        state: [Change; 2],
        before: Option<&Self>,
    ) -> Self {
        let copy = journal.last_copy.fetch_add(1, Ordering::Relaxed) + 1;
        let begin = std::iter::once(Change::Begin(partition)).chain(state);
        let end = before.map(|recorder| (recorder.copy, Change::End));
        let changes = begin.map(|change| (copy, change)).chain(end);
        Self {
            round: journal.add(None, changes).unwrap_or_default(),
            journal: Arc::clone(journal),
            copy,
        }
    }

    /// Adds a change of the copy to the journal.
    pub fn add(&self, change: Change) {
        self.journal.add(Some(self.round), [(self.copy, change)]);
    }
}
