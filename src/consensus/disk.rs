//! The task that writes the files of the map, in the order in which it is asked to.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::map::Token;
use crate::router::Router;
use crate::runtime::supervisor::propagate_panic;
use crate::storage::map_files::MapFiles;
use crate::wire::proto::map::Saved;

/// Maximum number of queued writes. Further ones wait, which slows Raft down.
const QUEUE_MAX: usize = 64;
/// A disk that needs longer for one write counts as failed. The time is long, because becoming a
/// new voter costs the cluster more than a slow write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// A write to the files of the map; see the methods of [`MapFiles`].
pub(super) enum Write {
    Append(Vec<Saved>),
    Replace(Vec<Saved>),
    Tokens(Vec<Token>),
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
    has_lost_log: Arc<AtomicBool>,
}

impl Disk {
    /// Returns the handle, and the task.
    pub fn new(files: MapFiles, router: Arc<Router>) -> (Self, impl Future<Output = ()>) {
        let (jobs, queue) = mpsc::channel(QUEUE_MAX);
        let has_lost_log = Arc::<AtomicBool>::default();
        let task = run(files, queue, Arc::clone(&has_lost_log), router);
        (Self { jobs, has_lost_log }, task)
    }

    /// Returns true once a write to the log has failed. All later ones fail, too.
    pub fn has_lost_log(&self) -> bool {
        self.has_lost_log.load(Ordering::Acquire)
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
    files: MapFiles,
    mut queue: mpsc::Receiver<Job>,
    has_lost_log: Arc<AtomicBool>,
    router: Arc<Router>,
) {
    // Each write takes the files to a blocking thread. If it times out, they never come back, and
    // all later writes fail.
    let mut files = Some(files);
    while let Some(Job { write, done }) = queue.recv().await {
        let is_log = !matches!(write, Write::Tokens(_));
        let is_hopeless = is_log && has_lost_log.load(Ordering::Acquire);
        let Some(mut taken) = files.take_if(|_| !is_hopeless) else {
            has_lost_log.store(true, Ordering::Release);
            done(Err(io::Error::other("an earlier write has failed")));
            continue;
        };
        let writing = tokio::task::spawn_blocking(move || {
            let written = match write {
                Write::Append(records) => taken.append(&records),
                Write::Replace(records) => taken.replace_log(&records),
                Write::Tokens(tokens) => taken.write_tokens(tokens),
            };
            (taken, written)
        });
        let written = match tokio::time::timeout(WRITE_TIMEOUT, writing)
            .await
            .map(propagate_panic)
        {
            Ok(Ok((returned, written))) => {
                files = Some(returned);
                written
            }
            Ok(Err(_)) => return,
            Err(_) => Err(io::Error::other(format!("no answer for {WRITE_TIMEOUT:?}"))),
        };
        if let Err(error) = &written {
            router.counters().disk_errors.add();
            has_lost_log.fetch_or(is_log, Ordering::AcqRel);
            let consequence = if is_log {
                "until its next start this node keeps the partition map in memory, as a new voter"
            } else {
                "at its next start this node joins as a new holder"
            };
            tracing::error!(node = %router.me(), %error, "the partition map cannot be written to the data directory: {consequence}");
        }
        done(written);
    }
}
