//! Generates traffic between clients, and verifies that every accepted message arrives.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringpost::client::{Client, Event, PendingReceipt, Recipient, SendError, SendOptions};
use tokio::task::JoinHandle;

use super::with_timeout;

/// A client that continuously sends `(name, sequence number)` messages to one recipient.
pub struct Writer {
    pub name: &'static str,
    pub client: Client,
    stop: Arc<AtomicBool>,
    task: JoinHandle<Vec<PendingReceipt>>,
}

impl Writer {
    pub fn start(name: &'static str, client: Client, to: Recipient) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let sender = client.clone();
        let stopped = Arc::clone(&stop);
        let task = tokio::spawn(async move {
            let mut receipts = Vec::new();
            // Throttle the writer, so that the inbox does not fill up while its user reconnects.
            let mut pace = tokio::time::interval(Duration::from_millis(5));
            while !stopped.load(Ordering::Relaxed) {
                let body = (name, receipts.len());
                let receipt = sender.start_send(&to, &body, SendOptions::default());
                receipts.push(receipt.await.unwrap());
                pace.tick().await;
            }
            receipts
        });
        Self {
            name,
            client,
            stop,
            task,
        }
    }

    /// Stops the writer and returns the sequence numbers of its accepted messages. All others
    /// failed definitely.
    pub async fn accepted(self) -> Vec<usize> {
        self.stop.store(true, Ordering::Relaxed);
        let mut numbers = Vec::new();
        let receipts = self.task.await.unwrap();
        for (number, receipt) in receipts.into_iter().enumerate() {
            match with_timeout("a receipt", receipt).await {
                Ok(_) => numbers.push(number),
                Err(SendError::Failed(failure)) if failure.code != "unknown" => {}
                Err(error) => panic!("{number}: {error}"),
            }
        }
        numbers
    }
}

/// A client that records the sequence numbers received from each writer.
pub struct Reader {
    pub client: Client,
    pub received: HashMap<String, Vec<usize>>,
    count: usize,
    /// The nodes that the client has connected to, in order.
    pub nodes: Vec<String>,
}

impl Reader {
    pub fn new(client: Client) -> Self {
        Self {
            client,
            received: HashMap::new(),
            count: 0,
            nodes: Vec::new(),
        }
    }

    /// Handles the next event. This is cancel safe.
    async fn handle_event(&mut self) {
        match self.client.next().await.unwrap() {
            Event::Message(message) => {
                let (name, number) = message.json().unwrap();
                self.received.entry(name).or_default().push(number);
                self.count += 1;
            }
            Event::Connected { node, recovered } => {
                assert_ne!(recovered, Some(false), "unexpected gap in the inbox");
                self.nodes.push(node);
            }
            Event::RoomGap { room } => panic!("unexpected gap in {room}"),
            Event::NotRejoined { failure, .. } => assert!(failure.retry, "{failure:?}"),
            _ => {}
        }
    }

    pub async fn until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        with_timeout(what, async {
            while !done(self) {
                self.handle_event().await;
            }
        })
        .await;
    }

    /// Reads events until `count` more messages have arrived.
    pub async fn read_more(&mut self, count: usize) {
        let target = self.count + count;
        self.until("messages", |reader| reader.count >= target)
            .await;
    }

    /// Reads forever, until the future is dropped.
    pub async fn read_forever(&mut self) {
        loop {
            self.handle_event().await;
        }
    }

    /// Returns the node that the client is connected to.
    pub fn node(&self) -> &str {
        self.nodes.last().expect("the reader is connected")
    }

    /// Stops the writers, and asserts that every accepted message arrives once and in order.
    pub async fn assert_received_all(&mut self, writers: impl IntoIterator<Item = Writer>) {
        for writer in writers {
            let name = writer.name;
            let sent = writer.accepted().await;
            self.assert_received(name, &sent).await;
        }
    }

    /// Asserts that exactly the messages in `sent` arrive from the named writer, in order.
    pub async fn assert_received(&mut self, name: &str, sent: &[usize]) {
        let is_last = |received: &Vec<usize>| received.last() >= sent.last();
        self.until("the last message", |reader| {
            reader.received.get(name).is_some_and(is_last)
        })
        .await;
        assert_eq!(self.received[name], sent, "{name}");
    }
}
