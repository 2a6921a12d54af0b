//! Message latency histograms.

use ringpost_base::metrics::exposition::Exposition;
use ringpost_base::metrics::histogram::Histogram;

/// A node's latency histograms. Every duration starts and ends on the same node, so clock skew has
/// no effect.
#[derive(Debug, Default)]
pub struct Timings {
    /// Delivery latency when this node has both the sender and the recipient's owner. Ends when the
    /// message is queued for the recipient's sessions, or stored for an offline user.
    pub local: Histogram,
    /// Delivery latency when the sender is on this node and the owner is not. Ends when the owner
    /// confirms that the message is queued or stored.
    pub hop: Histogram,
    /// Delivery latency from the owner on this node to a session on another node. Ends when that
    /// node responds. Stored messages are recorded once per batch.
    pub guest: Histogram,
    /// Time from receiving a message to its receipt, whether successful or not, indexed by `qos`.
    /// Excludes broadcasts, and messages rejected up front because of their rate, permissions or
    /// ID.
    pub receipts: [Histogram; 2],
    /// Time from sending an operation to a replica until it is acknowledged.
    pub replication: Histogram,
}

impl Timings {
    /// Adds every histogram to `exposition`.
    pub fn expose(&self, exposition: &mut Exposition) {
        exposition.histogram(
            "ringpost_delivery_seconds",
            "Time in seconds from receiving a message until it is queued for its recipients \
             (`local`), or until that is confirmed by the owner (`hop`) or by a guest session's \
             node (`guest`).",
            &[
                (&[("path", "local")], &self.local),
                (&[("path", "hop")], &self.hop),
                (&[("path", "guest")], &self.guest),
            ],
        );
        exposition.histogram(
            "ringpost_receipt_seconds",
            "Time in seconds from receiving a message to its receipt, whether successful or not. \
             Excludes broadcasts, and messages rejected up front because of their rate, \
             permissions or ID.",
            &[
                (&[("qos", "0")], &self.receipts[0]),
                (&[("qos", "1")], &self.receipts[1]),
            ],
        );
        exposition.histogram(
            "ringpost_replication_seconds",
            "Time in seconds from sending messages to a replica until they are acknowledged.",
            &[(&[], &self.replication)],
        );
    }
}
