//! Measures how long each peer takes to respond, so that timeouts can be extended for slow ones.

use std::collections::BTreeMap;

use ringpost_cluster::ring::PartitionId;
use ringpost_map::epoch::Process;

use crate::message::ReplicaMessage;
use crate::state_machine::{Chunk, Millis};

/// How long a probe may be outstanding before it is abandoned.
const PROBE_MS: Millis = 10_000;

/// The response times of a shard's peers. One request per peer, the *probe*, is timed at a time.
#[derive(Debug, Default)]
pub(crate) struct Delays {
    latest: Vec<(Process, Millis)>,
    /// The partition and send time of each peer's probe.
    probes: BTreeMap<Process, (PartitionId, Millis)>,
}

impl Delays {
    /// Returns each peer's most recent response time.
    pub fn latest(&self) -> &[(Process, Millis)] {
        &self.latest
    }

    /// Records an outgoing message, which becomes the peer's probe if there is none.
    pub fn sent<O, C: Chunk>(
        &mut self,
        now: Millis,
        to: Process,
        partition: PartitionId,
        message: &ReplicaMessage<O, C>,
    ) {
        let expects_response = match message {
            ReplicaMessage::Append { operations, .. } => !operations.is_empty(),
            ReplicaMessage::Follow(_) => true,
            _ => false,
        };
        if expects_response {
            let probe = self.probes.entry(to).or_insert((partition, now));
            // An old probe will never get a response, probably because its partition has moved.
            if now > probe.1 + PROBE_MS {
                *probe = (partition, now);
            }
        }
    }

    /// Records incoming messages, which may include the response to the peer's probe.
    pub fn received<O, C: Chunk>(
        &mut self,
        now: Millis,
        from: Process,
        partition: PartitionId,
        messages: &[ReplicaMessage<O, C>],
    ) {
        use ReplicaMessage::{Acked, Rejected, Report, Snapshot};

        let is_response = |message| {
            matches!(
                message,
                &Report(_) | &Snapshot(_) | &Rejected { .. } | &Acked { .. }
            )
        };
        if let Some(&(probed, sent_ms)) = self.probes.get(&from)
            && probed == partition
            && messages.iter().any(is_response)
        {
            self.probes.remove(&from);
            let delay = now.saturating_sub(sent_ms);
            // A response that is later than this probably belongs to another request.
            if delay <= PROBE_MS {
                self.latest.retain(|(node, _)| *node != from);
                self.latest.push((from, delay));
            }
        }
    }

    /// Abandons a peer's probe, which may have been lost with the previous connection.
    pub fn reconnected(&mut self, node: Process) {
        self.probes.remove(&node);
    }

    /// Forgets the peers that are no longer members.
    pub fn retain(&mut self, is_member: impl Fn(Process) -> bool) {
        self.latest.retain(|(node, _)| is_member(*node));
        self.probes.retain(|node, _| is_member(*node));
    }
}
