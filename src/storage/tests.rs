//! Disks that stall for some seconds, or fail.

use std::io;
use std::time::Instant;

use redb::StorageBackend;
use redb::backends::InMemoryBackend;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::*;
use crate::error::ErrorCode;
use crate::id::{NodeId, StreamKey, UserId};
use crate::protocol::{Qos, Receipt, Recipient, SendRequest};
use crate::router::RouterConfig;
use crate::router::tests::view;
use crate::runtime::clock::SystemClock;
use crate::service::BackendService;

/// A disk in memory. It stalls while the test holds the lock.
#[derive(Debug)]
struct Stalling(InMemoryBackend, Arc<Mutex<()>>);

impl StorageBackend for Stalling {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.0.read(offset, len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self, eventual: bool) -> io::Result<()> {
        drop(locked(&self.1));
        self.0.sync_data(eventual)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
}

/// Returns the only node of a cluster.
fn node(config: &Config) -> Router {
    let settings = RouterConfig::new(config, Arc::default());
    Router::new(view(&["n1"]), settings, 1, Arc::new(SystemClock))
}

fn send(node: &Arc<Router>, id: &str) -> oneshot::Receiver<Receipt> {
    let user = UserId::new("bob").unwrap();
    let message = SendRequest {
        id: id.into(),
        to: Recipient::Stream(StreamKey::from(&user)),
        body: "1".into(),
        qos: Qos::AtLeastOnce,
        notify: false,
        echo: true,
    };
    BackendService::new(Arc::clone(node)).send(&user, &message, None)
}

#[tokio::test]
async fn messages_are_refused_while_the_disk_stalls_and_accepted_afterwards() {
    let mut config = Config::new(NodeId::new("n1").unwrap());
    let directory = std::env::temp_dir().join(format!("ringpost-stall-{}", std::process::id()));
    (config.data_dir, config.sync) = (Some(directory.clone()), DiskSync::Always);
    let (node, journal_writer) = open(node(&config), &config).unwrap();
    let journal_writer = journal_writer.unwrap();
    let (journal, gate) = (
        Arc::clone(&journal_writer.journal),
        Arc::<Mutex<()>>::default(),
    );
    let disk = Stalling(InMemoryBackend::new(), Arc::clone(&gate));
    locked(&journal_writer.disk).database =
        Some(Database::builder().create_with_backend(disk).unwrap());
    let stop = CancellationToken::new();
    let journal_writer = tokio::spawn(journal_writer.run(stop.clone()));
    node.join();
    let ticking = Arc::clone(&node);
    let ticks = tokio::spawn(async move {
        loop {
            ticking.tick();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let before = send(&node, "before").await.unwrap();
    assert!(matches!(before, Receipt::Accepted { .. }), "{before:?}");

    let (stall, go_on) = std::sync::mpsc::channel::<()>();
    let lock = Arc::clone(&gate);
    let stalled = std::thread::spawn(move || {
        let _stalled = locked(&lock);
        let _ = go_on.recv();
    });
    while gate.try_lock().is_ok() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let mut written_late = send(&node, "written late");
    let start = Instant::now();
    while !journal.refuses() {
        assert!(
            start.elapsed() < 3 * SLOW,
            "the node has not noticed the stall"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let refused = send(&node, "refused").await.unwrap();
    let is_refused = matches!(
        refused,
        Receipt::Failed {
            code: ErrorCode::Unreachable,
            ..
        }
    );
    assert!(is_refused, "{refused:?}");
    assert_eq!(written_late.try_recv().unwrap_err(), TryRecvError::Empty);
    drop(stall);
    stalled.join().unwrap();
    let written_late = written_late.await.unwrap();
    assert!(
        matches!(written_late, Receipt::Accepted { .. }),
        "{written_late:?}"
    );
    let after = send(&node, "after").await.unwrap();
    assert!(matches!(after, Receipt::Accepted { .. }), "{after:?}");
    stop.cancel();
    journal_writer.await.unwrap();
    ticks.abort();
    std::fs::remove_dir_all(directory).unwrap();
}

#[tokio::test]
async fn all_copies_are_on_disk_after_a_second_attempt_to_write_them_again() {
    let mut config = Config::new(NodeId::new("n1").unwrap());
    let directory = std::env::temp_dir().join(format!("ringpost-again-{}", std::process::id()));
    config.data_dir = Some(directory.clone());
    let (first, journal_writer) = open(node(&config), &config).unwrap();
    let journal_writer = journal_writer.unwrap();
    first.join();
    first.tick();
    let receipt = send(&first, "m1").await.unwrap();
    assert!(matches!(receipt, Receipt::Accepted { .. }), "{receipt:?}");
    let mut round = journal_writer.journal.round();
    journal_writer.journal.give_up();
    {
        // The first attempt has written some entries before it has failed.
        let mut disk = locked(&journal_writer.disk);
        disk.attempt = Some(disk.next);
        let changes = Changes {
            clock: 0,
            all: Vec::new(),
        };
        (0..100).for_each(|_| disk.write(changes.clone()).unwrap());
    }
    journal_writer.step(&mut round, false).await.unwrap();
    drop(journal_writer);
    let (second, _journal_writer) = open(node(&config), &config).unwrap();
    assert_eq!(second.stream_counts().held, 1);
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_data_directory_of_another_format_is_refused_and_left_as_it_is() {
    let mut config = Config::new(NodeId::new("n1").unwrap());
    let directory = std::env::temp_dir().join(format!("ringpost-format-{}", std::process::id()));
    config.data_dir = Some(directory.clone());
    let (_, writer) = open(node(&config), &config).unwrap();
    {
        let writer = writer.unwrap();
        let mut disk = locked(&writer.disk);
        let downgrade = |transaction: &WriteTransaction| {
            transaction.open_table(ABOUT)?.insert("format", "1")?;
            Ok(())
        };
        disk.change(downgrade).unwrap();
    }
    let at_start = open(node(&config), &config).err().unwrap().to_string();
    let at_check = check(&directory, &config).unwrap_err().to_string();
    for error in [at_start, at_check] {
        let expected = "in format 1, and this version reads only format 2";
        assert!(error.contains(expected), "{error}");
    }
    std::fs::remove_dir_all(directory).unwrap();
}
