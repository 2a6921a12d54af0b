//! Fixtures for the storage tests: a temporary data directory and a minimal node.
//!
//! In production, the router changes the replicas (the in-memory state of each partition), each
//! change is queued in the [`Journal`], and a writer task drives the [`Disk`] that persists the
//! queue. The test [`Node`] has no router or writer task. A test changes its replicas directly,
//! advances its clock by hand, and calls [`Node::step`] or [`Node::settle`] to write. It can
//! therefore crash the node between any two steps.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringpost_chat::{Count, EpochId, Journal, JournalRecord, Message, Operation, Replica, Version};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::config::DiskSync;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_engine::router::Compactions;
use ringpost_protocol::wire::proto::FileHeader;
use ringpost_replication::{Durability, Replay};

use crate::data_dir::Lock;
use crate::disk::{Disk, Settings, Source};
use crate::error::FORMAT;
use crate::recovery::{self, LossReason};

/// The test node's `compact_interval`: the time within which removed data must leave the disk.
pub const INTERVAL: Duration = Duration::from_secs(100);

/// A temporary directory that is deleted on drop.
#[derive(Debug)]
pub struct TempDir(pub PathBuf);

impl TempDir {
    pub fn new() -> Self {
        Self::new_in(&std::env::temp_dir())
    }

    /// Creates the directory in `/dev/shm` if available, for tests that sync thousands of times.
    pub fn in_memory() -> Self {
        let tmpfs = Path::new("/dev/shm");
        if tmpfs.is_dir() {
            Self::new_in(tmpfs)
        } else {
            Self::new()
        }
    }

    fn new_in(parent: &Path) -> Self {
        let name = format!("ringpost-storage-{:016x}", rand::random::<u64>());
        let path = parent.join(name);
        fs::create_dir(&path).unwrap();
        Self(path)
    }

    /// Returns the contents of every file, by name.
    pub fn contents(&self) -> BTreeMap<String, Vec<u8>> {
        let entries = fs::read_dir(&self.0).unwrap().map(Result::unwrap);
        let read = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().unwrap();
            (name, fs::read(entry.path()).unwrap())
        };
        entries.map(read).collect()
    }

    /// Returns the sorted names of the files that start with `prefix`.
    pub fn names(&self, prefix: &str) -> Vec<String> {
        let names = self.contents().into_keys();
        names.filter(|name| name.starts_with(prefix)).collect()
    }

    /// Returns true if any file contains `text`.
    pub fn contains_text(&self, text: &str) -> bool {
        let contains = |bytes: &Vec<u8>| memchr::memmem::find(bytes, text.as_bytes()).is_some();
        self.contents().values().any(contains)
    }

    /// Returns the total size of all files.
    pub fn bytes(&self) -> u64 {
        let entries = fs::read_dir(&self.0).unwrap().map(Result::unwrap);
        entries.map(|entry| entry.metadata().unwrap().len()).sum()
    }

    /// Copies the directory, like `cp -r`.
    pub fn copy(&self) -> Self {
        let copy = Self::new();
        for (name, bytes) in self.contents() {
            fs::write(copy.0.join(name), bytes).unwrap();
        }
        copy
    }

    /// Modifies a file in place.
    pub fn edit(&self, name: &str, edit: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = fs::read(self.0.join(name)).unwrap();
        edit(&mut bytes);
        fs::write(self.0.join(name), bytes).unwrap();
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A node's replicas, each of which holds a single inbox.
#[derive(Debug)]
pub struct Replicas {
    pub journal: Arc<Journal>,
    pub all: BTreeMap<PartitionId, Replica>,
    /// The monotonic clock. It starts at zero and moves only when a test advances it.
    pub now: Duration,
}

impl Source for Replicas {
    fn clock(&self) -> u64 {
        0
    }

    fn now(&self) -> Duration {
        self.now
    }

    fn checkpoint(&self, partition: PartitionId) -> Vec<JournalRecord> {
        let replicas = self.all.get(&partition).into_iter();
        ringpost_replication::checkpoint(&self.journal, partition, replicas, 1000, 0, 1024)
    }
}

/// Dropping a node simulates a crash. Use [`Node::stop`] for a clean shutdown.
#[derive(Debug)]
pub struct Node {
    pub replicas: Replicas,
    pub disk: Disk,
    requests: Arc<Compactions>,
    /// Why the previous run may have lost data, as determined by recovery when this node started.
    pub loss: Option<LossReason>,
    /// The names of the files that recovery found damaged when this node started.
    pub damaged: Vec<String>,
}

/// Returns the file header for test nodes, which is the same in every build.
pub fn header() -> FileHeader {
    FileHeader {
        format: FORMAT,
        cluster: "ringpost".to_owned(),
        node: "n1".to_owned(),
        partitions: 128,
        ..FileHeader::default()
    }
}

fn inbox() -> StreamKey {
    StreamKey::Inbox(UserId::new("bob").unwrap())
}

impl Node {
    /// Starts a node with `--sync always`, after a reboot.
    pub fn start(directory: &TempDir) -> Self {
        Self::start_with(directory, DiskSync::Always, None)
    }

    /// Recovers `directory` and starts a node on it.
    pub fn start_with(directory: &TempDir, sync: DiskSync, boot_id: Option<&str>) -> Self {
        let header = header();
        let journal = Arc::new(Journal::new(sync));
        let mut replay = Replay::new(&journal, &Arc::default(), 0);
        let found = recovery::read(&directory.0, &header, boot_id, &mut replay).unwrap();
        let loss = found.loss;
        let has_gaps = replay.needs_checkpoints();
        let damaged = found.damaged.iter().map(|(name, _)| name.clone()).collect();
        let all: BTreeMap<_, _> = replay
            .finish()
            .into_iter()
            .map(|(id, mut replicas)| (id, replicas.remove(0)))
            .collect();
        let requests = Arc::<Compactions>::default();
        let settings = Settings {
            directory: directory.0.clone(),
            header,
            boot_id: boot_id.map(str::to_owned),
            compact_interval: INTERVAL,
            journal: Arc::clone(&journal),
            requests: Arc::clone(&requests),
        };
        let lock = Lock::acquire(&directory.0).unwrap();
        let mut disk = Disk::new(settings, Some(lock), found, has_gaps);
        let now = Duration::ZERO;
        let replicas = Replicas { journal, all, now };
        disk.start(&replicas).unwrap();
        Self {
            replicas,
            disk,
            requests,
            loss,
            damaged,
        }
    }

    /// Applies an operation to a partition, creating its replica if needed. `operation` receives
    /// the end offset of the log.
    fn apply(&mut self, partition: u16, operation: impl FnOnce(u64) -> Operation) {
        let partition = PartitionId(partition);
        let journal = &self.replicas.journal;
        let replica = self.replicas.all.entry(partition).or_insert_with(|| {
            let mut replica = Replica::new(&Arc::default());
            replica.record(0, journal, partition);
            replica.open(EpochId::numbered(1), false);
            replica
        });
        let offset = replica.apply(0, &operation(replica.end()));
        replica.commit(offset);
    }

    /// Appends a message to a partition in memory. A later step writes it to disk.
    pub fn send(&mut self, partition: u16, body: &str) {
        self.apply(partition, |end| {
            let from = UserId::new("alice").unwrap();
            let message = Message::new(&from, &end.to_string(), body, 0, false);
            Operation::Append {
                reactions: ringpost_chat::Reactions::default(),
                stream: inbox(),
                key: message.key(&inbox()),
                message,
                version: Version::default(),
                age_ms: 0,
                count: Count::default(),
                is_restored: false,
            }
        });
    }

    /// Removes all but the last `kept` messages from a partition.
    pub fn remove(&mut self, partition: u16, kept: usize) {
        let replica = &self.replicas.all[&PartitionId(partition)];
        let entries = replica.stream(&inbox()).unwrap().after(0).rev().skip(kept);
        let mut offsets: Vec<u64> = entries.map(|entry| entry.offset).collect();
        offsets.reverse();
        let stream = inbox();
        self.apply(partition, |_| Operation::Evict { stream, offsets });
    }

    /// Returns the message bodies in each nonempty partition.
    pub fn bodies(&self) -> BTreeMap<u16, Vec<String>> {
        let partition_bodies = |(id, replica): (&PartitionId, &Replica)| {
            let entries = replica.stream(&inbox())?.after(0);
            Some((
                id.0,
                entries.map(|entry| entry.message.body().into()).collect(),
            ))
        };
        self.replicas
            .all
            .iter()
            .filter_map(partition_bodies)
            .collect()
    }

    /// Runs one commit and one compaction step. Returns true if there is more to do.
    pub fn step(&mut self) -> bool {
        let commit = self.disk.commit(&self.replicas).unwrap();
        self.replicas
            .journal
            .set_reached(Durability::Synced, commit.synced.unwrap_or(0));
        self.disk.compact(&self.replicas).unwrap();
        commit.has_more || commit.is_compaction_running
    }

    /// Steps until every change is on disk and no compaction is running.
    pub fn settle(&mut self) {
        while self.step() {}
        assert!(self.replicas.journal.is_all(Durability::Synced));
    }

    /// Hands all pending changes to the kernel, without syncing them.
    pub fn write(&self) {
        self.disk.tail.write(0).unwrap();
        assert!(self.replicas.journal.is_all(Durability::Written));
    }

    /// Requests a compaction as an operator would, without running it. Returns the request number.
    pub fn request_compaction(&self) -> u64 {
        self.requests.requested.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Requests a compaction and steps until it has finished.
    pub fn compact(&mut self) {
        let request = self.request_compaction();
        while self.requests.done.load(Ordering::Acquire) < request {
            assert!(self.step(), "the compaction request was lost");
        }
    }

    /// Writes all pending changes and shuts down cleanly.
    pub fn stop(mut self) {
        self.settle();
        self.disk.close(&self.replicas).unwrap();
    }
}
