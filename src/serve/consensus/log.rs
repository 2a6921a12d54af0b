//! The in-memory Raft log of one voter in one generation, and its conversion to and from file
//! records.

use std::collections::VecDeque;
use std::sync::Arc;

use openraft::EntryPayload;
use ringpost_common::rpc::{self, DecodeError};
use ringpost_map::MapChange;
use ringpost_map::bootstrap::{AcceptorState, Head, MapSnapshot};
use ringpost_storage::map_files::{Condition, SavedLog};
use serde::{Deserialize, Serialize};

use super::raft_types::{
    Entry, LogId, Payload, Vote, electorate, is_valid_entry, is_valid_vote, log_id, position,
};

/// A snapshot, the entries around it, and the map that results from applying them.
#[derive(Debug, Clone)]
pub(super) struct RaftLog {
    pub vote: Vote,
    pub snapshot: MapSnapshot,
    /// The last entry that was purged. The snapshot covers it.
    pub purged: LogId,
    /// The entries after `purged`, without gaps.
    pub entries: VecDeque<Entry>,
    /// The state after the last entry that is known to be committed.
    pub applied: MapSnapshot,
}

impl RaftLog {
    /// Creates a log that starts from a committed snapshot.
    pub fn from_snapshot(snapshot: MapSnapshot) -> Self {
        let last = snapshot.head.position.clone();
        Self {
            // Raft requires a vote that is not behind the log. Voting for the leader of the last
            // entry is harmless, because that leader already won its term.
            vote: Vote::new(last.term, last.leader.clone()),
            purged: log_id(last),
            entries: VecDeque::new(),
            applied: snapshot.clone(),
            snapshot,
        }
    }

    /// Returns a copy of this log whose snapshot covers all applied entries, as required to restart
    /// Raft.
    pub fn compacted(&self) -> Self {
        let mut log = Self::from_snapshot(self.applied.clone());
        log.entries = self.after(&self.applied).cloned().collect();
        if self.vote > log.vote {
            log.vote = self.vote.clone();
        }
        log
    }

    /// Advances this log to committed state that the node obtained elsewhere. As when Raft installs
    /// a snapshot, the vote and any entries that extend that state are kept.
    pub fn caught_up(mut self, committed: MapSnapshot) -> Self {
        if committed.head.position > self.applied.head.position {
            self.applied = committed;
        }
        self.compacted()
    }

    /// Returns the entries that extend `state`. Right after a snapshot is installed, the log may
    /// also contain conflicting entries, which are skipped.
    fn after(&self, state: &MapSnapshot) -> impl DoubleEndedIterator<Item = &Entry> + use<'_> {
        let last = log_id(state.head.position.clone());
        self.entries
            .iter()
            .filter(move |entry| entry.log_id.index > last.index && entry.log_id > last)
    }

    /// Drops the entries at or after `index`.
    pub fn truncate(&mut self, index: u64) {
        let kept = self
            .entries
            .partition_point(|entry| entry.log_id.index < index);
        self.entries.truncate(kept);
    }

    fn apply_through(&mut self, index: u64) {
        let mut state = self.applied.clone();
        for entry in self
            .after(&self.applied)
            .take_while(|entry| entry.log_id.index <= index)
        {
            apply(&mut state, entry);
        }
        self.applied = state;
    }

    /// Returns the file record that stores the commit index.
    ///
    /// Raft does not need it. Without it, however, a node that starts without a quorum would know
    /// only the members in its snapshot, and an operator could not remove the others.
    pub fn committed_record(&self) -> rpc::Payload {
        Saved::Committed(self.applied.head.position.index).into()
    }

    /// Returns the position of the last entry, and the Raft membership at that position.
    pub fn head(&self) -> Head {
        let mut head = self.applied.head.clone();
        if let Some(last) = self.after(&self.applied).next_back() {
            head.position = position(last.log_id.clone());
        }
        for entry in self.after(&self.applied).rev() {
            if let EntryPayload::Membership(membership) = &entry.payload {
                head.electorate = Arc::new(electorate(membership));
                break;
            }
        }
        head
    }

    /// Returns the state after all entries, committed or not.
    pub fn latest(&self) -> MapSnapshot {
        let mut state = self.applied.clone();
        for entry in self.after(&self.applied) {
            apply(&mut state, entry);
        }
        state
    }
}

/// Applies the next entry to `state`.
pub(super) fn apply(state: &mut MapSnapshot, entry: &Entry) -> Option<MapChange> {
    state.head.position = position(entry.log_id.clone());
    match &entry.payload {
        EntryPayload::Blank => None,
        EntryPayload::Normal(Payload(record)) => Arc::make_mut(&mut state.map).apply(record),
        EntryPayload::Membership(membership) => {
            state.head.electorate = Arc::new(electorate(membership));
            None
        }
    }
}

/// A record in the `map` file, which consists of a `Start` record and subsequent changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Saved {
    Start {
        acceptor: AcceptorState,
        /// `None` if the node has no map.
        log: Option<(MapSnapshot, Vote)>,
    },
    /// Replaces any entries at or after its index.
    Entry(Entry),
    Vote(Vote),
    /// Drops the entries at or after this index.
    Truncate(u64),
    /// The entries up to this index are committed. Later entries may be committed as well.
    Committed(u64),
}

impl Saved {
    /// Returns true if a decoded record is within bounds and consistent.
    fn is_valid(&self) -> bool {
        match self {
            Self::Start { acceptor, log } => {
                let id = log.as_ref().map(|(snapshot, _)| snapshot.map.stamp.map);
                acceptor.is_valid()
                    && id == acceptor.lineage.as_ref().map(|lineage| lineage.id)
                    && log
                        .iter()
                        .all(|(snapshot, vote)| snapshot.is_valid() && is_valid_vote(vote))
            }
            Self::Entry(entry) => is_valid_entry(entry),
            Self::Vote(vote) => is_valid_vote(vote),
            Self::Truncate(_) | Self::Committed(_) => true,
        }
    }
}

impl From<Saved> for rpc::Payload {
    fn from(record: Saved) -> Self {
        Self::new(record)
    }
}

/// Returns the records for a freshly written log file.
pub(super) fn to_file(acceptor: &AcceptorState, log: Option<&RaftLog>) -> Vec<rpc::Payload> {
    let start = Saved::Start {
        acceptor: acceptor.clone(),
        log: log.map(|log| (log.snapshot.clone(), log.vote.clone())),
    };
    let entries = log
        .into_iter()
        .flat_map(|log| log.after(&log.snapshot))
        .map(|entry| Saved::Entry(entry.clone()));
    let has_applied = |log: &&RaftLog| log.applied.head.position > log.snapshot.head.position;
    let committed = log.filter(has_applied).map(RaftLog::committed_record);
    let records = [start].into_iter().chain(entries).map(rpc::Payload::from);
    records.chain(committed).collect()
}

/// The state recovered from the log file at startup.
#[derive(Debug, Default)]
pub(super) struct RecoveredLog {
    pub acceptor: Option<AcceptorState>,
    pub log: Option<RaftLog>,
    pub condition: Condition,
}

impl RecoveredLog {
    /// Replays a file's records, stopping at the first invalid one.
    pub fn from_file(file: SavedLog) -> Self {
        let mut recovered = Self {
            condition: file.condition,
            ..Self::default()
        };
        let mut records = file.records.into_iter();
        if records
            .try_for_each(|record| recovered.replay(record.into_value()?))
            .is_err()
        {
            recovered.condition = Condition::Damaged;
        }
        recovered.log = recovered.log.as_ref().map(RaftLog::compacted);
        recovered
    }

    fn replay(&mut self, record: Saved) -> Result<(), DecodeError> {
        if !record.is_valid() {
            return Err(DecodeError);
        }
        match (record, &mut self.log) {
            (Saved::Start { acceptor, log }, None) => {
                self.acceptor = Some(acceptor);
                self.log = log.map(|(snapshot, vote)| RaftLog {
                    vote,
                    ..RaftLog::from_snapshot(snapshot)
                });
            }
            (Saved::Entry(entry), Some(log)) => {
                log.truncate(entry.log_id.index);
                if entry.log_id.index > log.purged.index {
                    let last = log.entries.back().map_or(&log.purged, |last| &last.log_id);
                    if entry.log_id.index != last.index + 1 {
                        return Err(DecodeError);
                    }
                    log.entries.push_back(entry);
                }
            }
            (Saved::Vote(vote), Some(log)) => log.vote = vote,
            (Saved::Truncate(index), Some(log)) => log.truncate(index),
            (Saved::Committed(index), Some(log)) => log.apply_through(index),
            (Saved::Start { .. }, Some(_)) | (_, None) => return Err(DecodeError),
        }
        Ok(())
    }
}
