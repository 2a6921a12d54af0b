//! Storage tests that use a real file system.
//!
//! The tests in this file call [`open`] as a starting node does. It replays the data directory into
//! a router and returns the [`JournalWriter`], the task that writes later changes to disk. The
//! submodules use a hand-stepped node instead (see `node`) to cover `compaction`, `damage` and the
//! on-disk `format`.

mod compaction;
mod damage;
mod format;
mod node;

use std::time::{Duration, Instant};

use ringpost_base::id::NodeId;
use ringpost_common::error::ErrorCode;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_engine::router::BackendReceipt;
use ringpost_engine::router::RouterConfig;
use ringpost_engine::router::testing::{bootstrap, view};
use ringpost_engine::service::BackendService;
use ringpost_net::runtime::clock::SystemClock;
use ringpost_protocol::client::{Qos, Receipt, Recipient, SendMeta, SendRequest};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio_util::sync::CancellationToken;

use self::node::TempDir;
use super::record::RecordWriter;
use super::writer::SLOW_WRITE_TIMEOUT;
use super::*;

/// Returns the router of a single-node cluster.
fn new_router(config: &Config) -> Router {
    let settings = RouterConfig::new(config, Arc::default());
    Router::new(view(&["n1"]), settings, 1, Arc::new(SystemClock))
}

/// Sends a message with the given ID to bob's inbox, and returns a receiver for its receipt.
fn send(node: &Arc<Router>, id: &str) -> oneshot::Receiver<BackendReceipt> {
    let user = UserId::new("bob").unwrap();
    let message = SendRequest {
        id: id.into(),
        to: Recipient::Stream(StreamKey::from(&user)),
        body: "1".into(),
        qos: Qos::AtLeastOnce,
        notify: false,
        echo: true,
        meta: SendMeta::default(),
    };
    BackendService::new(Arc::clone(node)).send(&user, &message, None)
}

#[tokio::test]
async fn rejects_messages_only_while_the_disk_is_stalled() {
    let mut config = Config::new(NodeId::new("n1").unwrap());
    // By default, a waiting message times out just as the stall is detected.
    config.limits.request_timeout = 4 * SLOW_WRITE_TIMEOUT;
    let directory = TempDir::new();
    config.data_dir = Some(directory.0.clone());
    let (node, journal_writer) = open(new_router(&config), &config).unwrap();
    let journal_writer = journal_writer.unwrap();
    let journal = Arc::clone(&journal_writer.handle.journal);
    // Holding this lock simulates a disk whose syncs stall. The only replica must wait for them.
    let disk = Arc::clone(&journal_writer.disk);
    let stop = CancellationToken::new();
    let appends = tokio::spawn(journal_writer.clone().append());
    let journal_writer = tokio::spawn(journal_writer.run(stop.clone()));
    bootstrap(&node);
    let ticking = Arc::clone(&node);
    let ticks = tokio::spawn(async move {
        loop {
            ticking.tick();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let before = send(&node, "before").await.unwrap().receipt;
    assert!(matches!(before, Receipt::Accepted { .. }), "{before:?}");

    // Stall the disk until `stall` is dropped.
    let (stall, resume) = std::sync::mpsc::channel::<()>();
    let (has_stalled, stall_started) = oneshot::channel();
    let lock_holder = std::thread::spawn(move || {
        let _stalled = locked(&disk);
        has_stalled.send(()).unwrap();
        let _ = resume.recv();
    });
    stall_started.await.unwrap();
    // A message sent before the node detects the stall waits. One sent afterward is rejected.
    let mut written_late = send(&node, "written late");
    let start = Instant::now();
    while !journal.has_failed() {
        assert!(
            start.elapsed() < 3 * SLOW_WRITE_TIMEOUT,
            "the node did not detect the stall"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let rejected = send(&node, "rejected").await.unwrap().receipt;
    let is_rejected = matches!(
        rejected,
        Receipt::Failed {
            code: ErrorCode::Unreachable,
            ..
        }
    );
    assert!(is_rejected, "{rejected:?}");
    assert_eq!(written_late.try_recv().unwrap_err(), TryRecvError::Empty);
    // Once the disk resumes, both the waiting message and new ones are accepted.
    drop(stall);
    lock_holder.join().unwrap();
    let written_late = written_late.await.unwrap().receipt;
    assert!(
        matches!(written_late, Receipt::Accepted { .. }),
        "{written_late:?}"
    );
    let after = send(&node, "after").await.unwrap().receipt;
    assert!(matches!(after, Receipt::Accepted { .. }), "{after:?}");
    stop.cancel();
    journal_writer.await.unwrap();
    ticks.abort();
    appends.abort();
}

#[tokio::test]
async fn reports_and_replaces_a_deleted_file_at_shutdown() {
    let mut config = Config::new(NodeId::new("n1").unwrap());
    let directory = TempDir::new();
    config.data_dir = Some(directory.0.clone());
    let (first, journal_writer) = open(new_router(&config), &config).unwrap();
    std::fs::remove_file(directory.0.join(&directory.names("journal")[0])).unwrap();
    // The token is already canceled, so the writer shuts down immediately.
    let stop = CancellationToken::new();
    stop.cancel();
    journal_writer.unwrap().run(stop).await;
    assert_eq!(first.counters().disk_errors.get(), 1);
    // The next start finds nothing missing.
    let (_, journal_writer) = open(new_router(&config), &config).unwrap();
    assert_eq!(
        journal_writer.unwrap().coverage,
        ringpost_map::Coverage::Complete
    );
}

#[test]
fn rejects_another_format_without_modifying_the_directory() {
    let mut config = Config::new(NodeId::new("n1").unwrap());
    let directory = TempDir::new();
    config.data_dir = Some(directory.0.clone());
    let assert_rejected = |expected: &str| {
        let before = directory.contents();
        let at_start = open(new_router(&config), &config)
            .err()
            .unwrap()
            .to_string();
        let at_check = check(&directory.0, &config).unwrap_err().to_string();
        for error in [at_start, at_check] {
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(directory.contents(), before);
    };
    for format in [FORMAT - 1, FORMAT + 1] {
        let other = FileHeader {
            format,
            ..FileHeader::default()
        };
        let manifest = RecordWriter::create(&directory.0.join("manifest"), 0, &other);
        manifest.unwrap().sync().unwrap();
        assert_rejected(&format!(
            "in format {format}, but this version reads only format {FORMAT}"
        ));
    }
}

#[test]
fn syncs_every_directory_that_gains_an_entry() {
    let directory = TempDir::new();
    let parent = directory.0.join("a");
    let new = directory.0.join("a/b");
    assert_eq!(data_dir::parents_of_missing(&new), [&parent, &directory.0]);
    data_dir::create(&new).unwrap();
    assert!(data_dir::parents_of_missing(&new).is_empty());
    let relative = data_dir::parents_of_missing(Path::new("no such directory"));
    assert_eq!(relative, [Path::new(".")]);
}
