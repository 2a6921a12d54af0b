//! How long messages take.

use super::exposition::Exposition;
use super::histogram::Histogram;

/// Durations of messages. Each duration starts and ends on the same node, so clocks of two nodes are never compared.
#[derive(Debug, Default)]
pub struct Timings {
    /// Deliveries if the sender and the user's owner are on this node. Ends when the message is in the sessions'
    /// queues, or is stored for an offline user.
    pub local: Histogram,
    /// Deliveries if the sender is on this node and the owner on another. Ends when the owner's answer arrives, which
    /// says that the message is queued for sessions or stored.
    pub hop: Histogram,
    /// Deliveries from the owner on this node to a session on another, until that node's answer. Stored messages count
    /// once per batch.
    pub guest: Histogram,
    /// Time from accepting a message to its receipt, for `qos` 0 and `qos` 1, whether good or bad. Messages that were
    /// refused before they were sent (for rate, rights or id) and messages to everyone do not count.
    pub receipts: [Histogram; 2],
    /// Time from sending an operation to a replica to its acknowledgement.
    pub replication: Histogram,
}

impl Timings {
    /// Adds all histograms.
    pub fn expose(&self, to: &mut Exposition) {
        to.histogram(
            "ringpost_delivery_seconds",
            "Time from accepting a message until it is in the recipients' queues (local), or until the owner (hop) or \
             the guest's node (guest) has confirmed that.",
            &[
                (&[("path", "local")], &self.local),
                (&[("path", "hop")], &self.hop),
                (&[("path", "guest")], &self.guest),
            ],
        );
        to.histogram(
            "ringpost_receipt_seconds",
            "Time from accepting a message to its receipt, successful or not; without messages to everyone, and \
             without those refused at once for their rate, their rights or their id.",
            &[(&[("qos", "0")], &self.receipts[0]), (&[("qos", "1")], &self.receipts[1])],
        );
        to.histogram(
            "ringpost_replication_seconds",
            "Time from sending messages to a replica to its acknowledgement.",
            &[(&[], &self.replication)],
        );
    }
}
