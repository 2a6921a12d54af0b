//! A node without a router or a task: tests change its copies, and drive its disk step by step.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringpost_base::id::{StreamKey, UserId};
use ringpost_chat::{
    Count, EpochId, Journal, JournalRecord, Message, Operation, PartitionLog, Replay, Version,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_protocol::wire::proto::FileHeader;

use crate::router::Compactions;
use crate::storage::data_dir::Lock;
use crate::storage::disk::{Disk, Settings, Source};
use crate::storage::error::FORMAT;
use crate::storage::recovery::{self, LossReason};

pub const INTERVAL: Duration = Duration::from_secs(100);

/// A directory that is deleted at the end of its test.
#[derive(Debug)]
pub struct Scratch(pub PathBuf);

impl Scratch {
    pub fn new() -> Self {
        Self::below(&std::env::temp_dir())
    }

    /// Returns a directory in memory if the system has such a place, for a test that syncs
    /// thousands of times.
    pub fn quick() -> Self {
        let memory = Some(Path::new("/dev/shm")).filter(|path| path.is_dir());
        memory.map_or_else(Self::new, Self::below)
    }

    fn below(parent: &Path) -> Self {
        let name = format!("ringpost-storage-{:016x}", rand::random::<u64>());
        let path = parent.join(name);
        fs::create_dir(&path).unwrap();
        Self(path)
    }

    /// Returns all files by their names.
    pub fn contents(&self) -> BTreeMap<String, Vec<u8>> {
        let entries = fs::read_dir(&self.0).unwrap().map(Result::unwrap);
        let read = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().unwrap();
            (name, fs::read(entry.path()).unwrap())
        };
        entries.map(read).collect()
    }

    pub fn names(&self, prefix: &str) -> Vec<String> {
        let names = self.contents().into_keys();
        names.filter(|name| name.starts_with(prefix)).collect()
    }

    pub fn has_text(&self, text: &str) -> bool {
        let has = |bytes: &Vec<u8>| memchr::memmem::find(bytes, text.as_bytes()).is_some();
        self.contents().values().any(has)
    }

    pub fn bytes(&self) -> u64 {
        let entries = fs::read_dir(&self.0).unwrap().map(Result::unwrap);
        entries.map(|entry| entry.metadata().unwrap().len()).sum()
    }

    /// Returns a copy, as `cp -r` makes it.
    pub fn copy(&self) -> Self {
        let copy = Self::new();
        for (name, bytes) in self.contents() {
            fs::write(copy.0.join(name), bytes).unwrap();
        }
        copy
    }

    /// Changes a file in its place.
    pub fn edit(&self, name: &str, edit: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = fs::read(self.0.join(name)).unwrap();
        edit(&mut bytes);
        fs::write(self.0.join(name), bytes).unwrap();
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// The copies of a node, each with one inbox.
#[derive(Debug)]
pub struct Copies {
    pub journal: Arc<Journal>,
    pub all: BTreeMap<PartitionId, PartitionLog>,
    pub now: Duration,
}

impl Source for Copies {
    fn clock(&self) -> u64 {
        0
    }

    fn now(&self) -> Duration {
        self.now
    }

    fn checkpoint(&self, partition: PartitionId) -> Vec<JournalRecord> {
        let copies = self.all.get(&partition).into_iter();
        self.journal.checkpoint(partition, copies, 1000, 0, 1024)
    }
}

/// To drop it is to kill it.
#[derive(Debug)]
pub struct Node {
    pub copies: Copies,
    pub disk: Disk,
    requests: Arc<Compactions>,
    pub loss: Option<LossReason>,
    pub damaged: Vec<String>,
}

/// Returns the header of these nodes' files. It is the same in all builds.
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
    /// Starts a node with `--sync always`.
    pub fn start(directory: &Scratch) -> Self {
        Self::start_with(directory, true)
    }

    pub fn start_with(directory: &Scratch, is_strict: bool) -> Self {
        let header = header();
        let journal = Arc::new(Journal::new(is_strict));
        let mut replay = Replay::new(&journal, &Arc::default(), 0);
        let found = recovery::read(&directory.0, &header, &mut replay).unwrap();
        let (loss, has_gaps) = (found.loss, replay.needs_checkpoints());
        let damaged = found.damaged.iter().map(|(name, _)| name.clone()).collect();
        let all = replay.end().into_iter();
        let all: BTreeMap<_, _> = all.map(|(id, mut copies)| (id, copies.remove(0))).collect();
        let requests = Arc::<Compactions>::default();
        let settings = Settings {
            directory: directory.0.clone(),
            header,
            compact_interval: INTERVAL,
            journal: Arc::clone(&journal),
            requests: Arc::clone(&requests),
        };
        let lock = Lock::take(&directory.0).unwrap();
        let mut disk = Disk::new(settings, Some(lock), found, has_gaps);
        let now = Duration::ZERO;
        let copies = Copies { journal, all, now };
        disk.start(&copies).unwrap();
        Self {
            copies,
            disk,
            requests,
            loss,
            damaged,
        }
    }

    fn apply(&mut self, partition: u16, operation: impl FnOnce(u64) -> Operation) {
        let (partition, journal) = (PartitionId(partition), &self.copies.journal);
        let copy = self.copies.all.entry(partition).or_insert_with(|| {
            let mut copy = PartitionLog::new(&Arc::default());
            copy.record(0, journal, partition);
            copy.open(EpochId::numbered(1), false);
            copy
        });
        let offset = copy.apply(0, &operation(copy.end()));
        copy.commit(offset);
    }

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

    /// Removes all messages of a partition but the last `kept` ones.
    pub fn remove(&mut self, partition: u16, kept: usize) {
        let copy = &self.copies.all[&PartitionId(partition)];
        let entries = copy.stream(&inbox()).unwrap().after(0).rev().skip(kept);
        let mut offsets: Vec<u64> = entries.map(|entry| entry.offset).collect();
        offsets.reverse();
        let stream = inbox();
        self.apply(partition, |_| Operation::Evict { stream, offsets });
    }

    /// Returns the bodies in each partition that has some.
    pub fn bodies(&self) -> BTreeMap<u16, Vec<String>> {
        let of = |(id, copy): (&PartitionId, &PartitionLog)| {
            let entries = copy.stream(&inbox())?.after(0);
            Some((
                id.0,
                entries.map(|entry| entry.message.body().into()).collect(),
            ))
        };
        self.copies.all.iter().filter_map(of).collect()
    }

    /// Commits, and does a step of a compaction. Returns true if there is more to do.
    pub fn step(&mut self) -> bool {
        let commit = self.disk.commit(&self.copies).unwrap();
        self.copies.journal.set_written(commit.written.unwrap_or(0));
        self.disk.compact(&self.copies).unwrap();
        commit.has_more || commit.compacts
    }

    pub fn settle(&mut self) {
        while self.step() {}
        assert_eq!(self.copies.journal.written(), self.copies.journal.count());
    }

    pub fn request_compaction(&self) -> u64 {
        self.requests.requested.fetch_add(1, Ordering::AcqRel) + 1
    }

    pub fn compact(&mut self) {
        let request = self.request_compaction();
        while self.requests.done.load(Ordering::Acquire) < request {
            assert!(self.step(), "the request was forgotten");
        }
    }

    pub fn stop(mut self) {
        self.settle();
        self.disk.close(&self.copies).unwrap();
    }
}
