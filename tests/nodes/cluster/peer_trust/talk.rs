//! Two users at two nodes, one of whom sends messages to the other all the time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, PATIENCE, wait_until};

/// Pause between two messages, which keeps the writer well below the message rate of a session.
const PAUSE: Duration = Duration::from_millis(20);

/// A conversation between users of two nodes.
pub struct Talk {
    writer: JoinHandle<Duration>,
    reader: JoinHandle<()>,
    sent: Arc<AtomicUsize>,
    read: Arc<AtomicUsize>,
    /// Tells the writer to stop.
    over: Arc<AtomicBool>,
    /// Tells the reader to stop, because it has read all messages.
    heard: Arc<AtomicBool>,
}

impl Talk {
    /// Starts a conversation from a user of one node to a user of another.
    pub fn begin(cluster: &Cluster, from: usize, to: usize) -> Self {
        let [mut writer, mut reader] = [from, to].map(|index| {
            let user = cluster.user_of(index, &format!("talker{index}-"));
            let (client, _) = Client::welcomed(&cluster.nodes[index].url(&user));
            (user, client)
        });
        let zero = || Arc::new(AtomicUsize::new(0));
        let no = || Arc::new(AtomicBool::new(false));
        let (sent, read, over, heard) = (zero(), zero(), no(), no());
        let (counted, stop) = (Arc::clone(&sent), Arc::clone(&over));
        let recipient = reader.0;
        let writer = thread::spawn(move || {
            let mut longest = Duration::ZERO;
            while !stop.load(Ordering::Relaxed) {
                let number = counted.load(Ordering::Relaxed);
                let began = Instant::now();
                let body = number.to_string();
                writer
                    .1
                    .store_accepted(&recipient, &format!("m{number}"), &body);
                longest = longest.max(began.elapsed());
                counted.store(number + 1, Ordering::Relaxed);
                thread::sleep(PAUSE);
            }
            longest
        });
        let (counted, stop) = (Arc::clone(&read), Arc::clone(&heard));
        let reader = thread::spawn(move || {
            // Each message must arrive once, and in order.
            while let Some(message) = next(&mut reader.1, &stop) {
                let number = counted.load(Ordering::Relaxed);
                assert_eq!(message["body"], number, "{message}");
                reader.1.ack(&message);
                counted.store(number + 1, Ordering::Relaxed);
            }
        });
        Self {
            writer,
            reader,
            sent,
            read,
            over,
            heard,
        }
    }

    /// Waits until a message is accepted that was sent after this call.
    #[track_caller]
    pub fn goes_on(&self) {
        let before = self.sent.load(Ordering::Relaxed);
        wait_until(PATIENCE, "another message is accepted", || {
            self.sent.load(Ordering::Relaxed) > before + 1
        });
    }

    /// Ends the conversation after all messages are read. Returns their number, and the longest time for a receipt.
    #[track_caller]
    pub fn end(self) -> (usize, Duration) {
        self.over.store(true, Ordering::Relaxed);
        let longest = self.writer.join().expect("the writer gets all receipts");
        let sent = self.sent.load(Ordering::Relaxed);
        wait_until(PATIENCE, "all messages are read", || {
            self.read.load(Ordering::Relaxed) == sent
        });
        self.heard.store(true, Ordering::Relaxed);
        self.reader.join().expect("the reader gets all messages");
        (sent, longest)
    }
}

/// Returns the next message, or `None` if the reader is told to stop.
fn next(reader: &mut Client, heard: &AtomicBool) -> Option<serde_json::Value> {
    loop {
        let text = reader.text(Duration::from_secs(1));
        match text {
            Some(text) => return serde_json::from_str(&text).ok(),
            None if heard.load(Ordering::Relaxed) => return None,
            None => {}
        }
    }
}
