//! The task that writes the files of the map, in the order in which it is asked to.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ringpost_protocol::wire::proto::map::Saved;
use tokio::sync::{mpsc, oneshot};

use crate::router::Router;
use crate::runtime::supervisor::propagate_panic;
use crate::storage::SLOW;
use crate::storage::map_files::{DirectoryIdentity, MapFiles};

/// Maximum number of queued writes. Further ones wait, which slows Raft down.
const QUEUE_MAX: usize = 64;

/// A write to the files of the map; see the methods of [`MapFiles`].
pub(super) enum Write {
    Append(Vec<Saved>),
    Replace(Vec<Saved>),
    /// Replaces both files. After a failure, no other write is tried until this one succeeds.
    Everything(DirectoryIdentity, Vec<Saved>),
    Identity(DirectoryIdentity),
    /// Only checks that the files still exist.
    Check,
}

/// A queued write.
pub(super) struct Job {
    pub write: Write,
    /// Called when the write is synced, or has failed.
    pub done: Box<dyn FnOnce(io::Result<()>) + Send>,
}

fn stopped() -> io::Error {
    io::Error::other("the node stops")
}

/// The handle of the task. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Disk {
    jobs: mpsc::Sender<Job>,
    has_failed: Arc<AtomicBool>,
}

impl Disk {
    /// Returns the handle, and the task.
    pub fn new(files: MapFiles, router: Arc<Router>) -> (Self, impl Future<Output = ()>) {
        let (jobs, queue) = mpsc::channel(QUEUE_MAX);
        let has_failed = Arc::<AtomicBool>::default();
        let task = run(files, queue, Arc::clone(&has_failed), router);
        (Self { jobs, has_failed }, task)
    }

    /// Returns true if a write has failed or hung since the last [`Write::Everything`].
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// Waits for space in the queue. With it, a caller can queue its job under a lock.
    pub async fn reserve(&self) -> io::Result<mpsc::Permit<'_, Job>> {
        self.jobs.reserve().await.map_err(|_| stopped())
    }

    /// Queues a write that nobody waits for, unless the queue is full.
    pub fn try_write(&self, write: Write) {
        let done = Box::new(drop);
        drop(self.jobs.try_send(Job { write, done }));
    }

    /// Waits until a write is synced. A failure is logged and counted.
    pub async fn write(&self, write: Write) -> io::Result<()> {
        let (sender, written) = oneshot::channel();
        let done = Box::new(|result| drop(sender.send(result)));
        self.reserve().await?.send(Job { write, done });
        written.await.map_err(|_| stopped())?
    }
}

async fn run(
    mut files: MapFiles,
    mut queue: mpsc::Receiver<Job>,
    has_failed: Arc<AtomicBool>,
    router: Arc<Router>,
) {
    let reject = |job: Job| (job.done)(Err(io::Error::other("an earlier write has failed")));
    let report = |result: io::Result<()>| {
        match (&result, has_failed.swap(result.is_err(), Ordering::AcqRel)) {
            (Err(error), false) => {
                router.counters().disk_errors.inc();
                tracing::error!(node = %router.me(), %error, "cannot write the Raft log: this node stops voting until it can");
            }
            (Ok(()), true) => tracing::info!(node = %router.me(), "the Raft log is writable again"),
            _ => {}
        }
        result
    };
    while let Some(job) = queue.recv().await {
        if has_failed.load(Ordering::Acquire) && !matches!(job.write, Write::Everything(..)) {
            reject(job);
            continue;
        }
        let Job { write, done } = job;
        let mut writing = tokio::task::spawn_blocking(move || {
            let written = match write {
                Write::Append(records) => files.append(&records),
                Write::Replace(records) => files.replace_log(&records),
                Write::Everything(identity, records) => files
                    .write_identity(identity)
                    .and_then(|()| files.replace_log(&records)),
                Write::Identity(identity) => files.write_identity(identity),
                Write::Check => files.check(),
            };
            (files, written)
        });
        let finished = if let Ok(finished) = tokio::time::timeout(SLOW, &mut writing).await {
            finished.map(|(files, written)| {
                done(report(written));
                files
            })
        } else {
            done(report(Err(io::Error::other(format!(
                "the disk has hung for {SLOW:?}"
            )))));
            // The hung write may still land, so no later one can start before it returns.
            loop {
                tokio::select! {
                    finished = &mut writing => break finished.map(|(files, _)| files),
                    Some(job) = queue.recv() => reject(job),
                }
            }
        };
        let Ok(returned) = propagate_panic(finished) else {
            return;
        };
        files = returned;
    }
}
