//! Background traffic that shows whether the link between two nodes keeps working.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, TIMEOUT, wait_until};

/// Delay between messages, which keeps the writer well below the session rate limit.
const PAUSE: Duration = Duration::from_millis(20);

/// A continuous stream of stored messages from a user on one node to a user on another.
pub struct Traffic {
    writer: JoinHandle<Duration>,
    reader: JoinHandle<()>,
    sent: Arc<AtomicUsize>,
    read: Arc<AtomicUsize>,
    /// Stops the writer.
    stop_writer: Arc<AtomicBool>,
    /// Stops the reader. Set once it has read every message.
    stop_reader: Arc<AtomicBool>,
}

impl Traffic {
    /// Starts sending from a user of node `from` to a user of node `to`.
    pub fn start(cluster: &Cluster, from: usize, to: usize) -> Self {
        let [(_, mut writer), (recipient, mut reader)] = [from, to].map(|index| {
            let user = cluster.user_of(index, &format!("talker{index}-"));
            let (client, _) = Client::welcomed(&cluster.nodes[index].url(&user));
            (user, client)
        });
        let sent = Arc::new(AtomicUsize::new(0));
        let read = Arc::new(AtomicUsize::new(0));
        let stop_writer = Arc::new(AtomicBool::new(false));
        let stop_reader = Arc::new(AtomicBool::new(false));
        let counter = Arc::clone(&sent);
        let stop = Arc::clone(&stop_writer);
        let writer = thread::spawn(move || {
            let mut longest = Duration::ZERO;
            while !stop.load(Ordering::Relaxed) {
                let number = counter.load(Ordering::Relaxed);
                let started_at = Instant::now();
                let body = number.to_string();
                writer.store_accepted(&recipient, &format!("m{number}"), &body);
                longest = longest.max(started_at.elapsed());
                counter.store(number + 1, Ordering::Relaxed);
                thread::sleep(PAUSE);
            }
            longest
        });
        let counter = Arc::clone(&read);
        let stop = Arc::clone(&stop_reader);
        let reader = thread::spawn(move || {
            // Each message must arrive once, and in order.
            while let Some(message) = next(&mut reader, &stop) {
                let number = counter.load(Ordering::Relaxed);
                assert_eq!(message["body"], number, "{message}");
                reader.ack(&message);
                counter.store(number + 1, Ordering::Relaxed);
            }
        });
        Self {
            writer,
            reader,
            sent,
            read,
            stop_writer,
            stop_reader,
        }
    }

    /// Waits until a message sent after this call is accepted.
    #[track_caller]
    pub fn wait_for_progress(&self) {
        let before = self.sent.load(Ordering::Relaxed);
        wait_until(TIMEOUT, "another message is accepted", || {
            self.sent.load(Ordering::Relaxed) > before + 1
        });
    }

    /// Stops the traffic and waits until every message is read. Returns the message count and the
    /// highest receipt latency.
    #[track_caller]
    pub fn finish(self) -> (usize, Duration) {
        self.stop_writer.store(true, Ordering::Relaxed);
        let longest = self.writer.join().expect("the writer gets all receipts");
        let sent = self.sent.load(Ordering::Relaxed);
        wait_until(TIMEOUT, "all messages are read", || {
            self.read.load(Ordering::Relaxed) == sent
        });
        self.stop_reader.store(true, Ordering::Relaxed);
        self.reader.join().expect("the reader gets all messages");
        (sent, longest)
    }
}

/// Returns the next message, or `None` once `stop_reader` is set.
fn next(reader: &mut Client, stop_reader: &AtomicBool) -> Option<serde_json::Value> {
    loop {
        let text = reader.text(Duration::from_secs(1));
        match text {
            Some(text) => return serde_json::from_str(&text).ok(),
            None if stop_reader.load(Ordering::Relaxed) => return None,
            None => {}
        }
    }
}
