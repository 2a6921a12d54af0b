//! The background task that writes the Raft log and the token file, in submission order.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ringpost_common::rpc::Payload;
use ringpost_engine::router::Router;
use ringpost_net::runtime::supervisor::propagate_panic;
use ringpost_storage::SLOW_WRITE_TIMEOUT;
use ringpost_storage::map_files::{DirectoryIdentity, MapFiles};
use tokio::sync::{mpsc, oneshot};

/// Maximum number of queued writes. Further writers wait, which applies backpressure to Raft.
const QUEUE_MAX: usize = 64;

/// An operation on the map's files. See the corresponding methods of [`MapFiles`].
pub(super) enum Write {
    Append(Vec<Payload>),
    Replace(Vec<Payload>),
    /// Rewrites both files. After a failure, all other writes are rejected until this one succeeds.
    Everything(DirectoryIdentity, Vec<Payload>),
    Identity(DirectoryIdentity),
    /// Checks that the files still exist, without writing.
    Check,
}

/// A queued write.
pub(super) struct Job {
    pub write: Write,
    /// Called once the write is synced or has failed.
    pub done: Box<dyn FnOnce(io::Result<()>) + Send>,
}

fn stopped() -> io::Error {
    io::Error::other("the node is shutting down")
}

/// A handle to the writer task. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Disk {
    jobs: mpsc::Sender<Job>,
    has_failed: Arc<AtomicBool>,
}

impl Disk {
    /// Returns the handle, and the task for the caller to spawn.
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

    /// Reserves a slot in the queue, so that the caller can enqueue a job while holding a lock.
    pub async fn reserve(&self) -> io::Result<mpsc::Permit<'_, Job>> {
        self.jobs.reserve().await.map_err(|_| stopped())
    }

    /// Queues a write without waiting for the result. The write is dropped if the queue is full.
    pub fn try_write(&self, write: Write) {
        let done = Box::new(drop);
        drop(self.jobs.try_send(Job { write, done }));
    }

    /// Performs a write and waits until it is synced. Failures are logged and counted.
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
    let reject = |job: Job| (job.done)(Err(io::Error::other("an earlier write failed")));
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
                    .write_identity(&identity)
                    .and_then(|()| files.replace_log(&records)),
                Write::Identity(identity) => files.write_identity(&identity),
                Write::Check => files.check(),
            };
            (files, written)
        });
        let finished =
            if let Ok(finished) = tokio::time::timeout(SLOW_WRITE_TIMEOUT, &mut writing).await {
                finished.map(|(files, written)| {
                    done(report(written));
                    files
                })
            } else {
                done(report(Err(io::Error::other(format!(
                    "the disk did not respond within {SLOW_WRITE_TIMEOUT:?}"
                )))));
                // The hung write may still complete, so no other write can start until it returns.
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
