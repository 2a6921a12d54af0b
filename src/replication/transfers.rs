//! Flow control for backfills: decides when this node requests the next snapshot chunk.
//!
//! Chunks share the connection and the network with new messages. All partitions therefore share
//! one *window* per peer, which limits the bytes that have been requested but not yet received. The
//! window is the amount that the peer delivered during its last round trip plus [`QUEUE_MS`]. It
//! grows while the network has spare capacity, and a new message queues behind at most about
//! [`QUEUE_MS`] of chunks, however many peers are sending. LEDBAT (RFC 6817) yields to other
//! traffic in the same way.
//!
//! The combined rate of all windows is capped by `--repair-rate`, because a backfill also costs CPU
//! time and disk writes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ringpost_chat::{Millis, Process};
use ringpost_cluster::ring::PartitionId;

use super::message::ReplicaMessage;

/// Size of a chunk, in bytes: 10 ms at 50 Mbit/s.
pub(super) const CHUNK_BYTES: usize = 64 * 1024;
/// Time for which chunks may queue in the network.
const QUEUE_MS: Millis = 50;
/// A longer round trip is assumed to come from a queue and not from distance, so it does not
/// enlarge the window.
const ROUND_TRIP_MAX_MS: Millis = 250;
/// The smallest window, in bytes: one chunk travels while the one before it is applied. That is 21
/// ms at 50 Mbit/s.
const WINDOW_BYTES_MIN: usize = 2 * CHUNK_BYTES;
/// The largest window, in bytes. Flow control lets no more than this be under way on a link.
const WINDOW_BYTES_MAX: usize = 1024 * 1024;
/// After a pause, as much may arrive at once as `--repair-rate` allows in this time. It is two
/// ticks, because only a tick ends a wait for the rate.
const BURST_MS: Millis = 100;
/// The transfers from a node are given up when it has owed a chunk, and has sent none at all, for
/// this long.
const STALLED_MS: Millis = 10_000;

/// Returns the size of a transfer's first chunk. Most transfers are small, and many of these fit
/// into a window at once.
pub(super) const fn first_chunk_bytes(chunk_bytes: usize) -> usize {
    chunk_bytes / 16
}

/// The priority of a partition's next chunk. The smallest value is served first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkPriority {
    /// Number of live replicas that are in sync. The partition that is closest to a loss goes
    /// first.
    pub in_sync_count: usize,
    /// False for the first chunk of a transfer. That is small, so a replica that lacks little does
    /// not wait for large ones.
    pub has_started: bool,
}

impl ChunkPriority {
    /// Returns the size of the chunk, in bytes. A single large message may exceed it.
    fn bytes(self) -> usize {
        if self.has_started {
            CHUNK_BYTES
        } else {
            first_chunk_bytes(CHUNK_BYTES)
        }
    }
}

/// A request for a chunk that counts in the window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkRequest {
    pub from: Process,
    pub partition: PartitionId,
    /// The bytes that it takes in the window.
    pub bytes: usize,
    sent_ms: Millis,
}

/// The transfers from one node.
#[derive(Debug)]
struct Window {
    /// The partitions that want a chunk, with at most a few entries for each. Among equal
    /// priorities the lowest partition goes first, so that replicas become complete one after the
    /// other.
    waiting: BTreeSet<(ChunkPriority, PartitionId)>,
    /// The requests without an answer, the oldest first.
    in_flight: VecDeque<ChunkRequest>,
    /// Time and size of the chunks that count for the size of the window, the oldest first.
    arrived: VecDeque<(Millis, usize)>,
    /// The shortest time that an answer has taken.
    round_trip_ms: Millis,
    /// Time of the last answer.
    last_response_ms: Millis,
}

impl Window {
    fn new() -> Self {
        Self {
            waiting: BTreeSet::new(),
            in_flight: VecDeque::new(),
            arrived: VecDeque::new(),
            round_trip_ms: ROUND_TRIP_MAX_MS,
            last_response_ms: 0,
        }
    }

    /// Returns the bytes that may still be asked for.
    fn free_bytes(&mut self, now: Millis) -> usize {
        let period_ms = self.round_trip_ms + QUEUE_MS;
        let old = self
            .arrived
            .partition_point(|(at, _)| at + period_ms <= now);
        self.arrived.drain(..old);
        let size: usize = self.arrived.iter().map(|(_, bytes)| bytes).sum();
        let in_flight: usize = self.in_flight.iter().map(|request| request.bytes).sum();
        size.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
            .saturating_sub(in_flight)
    }

    fn is_stalled(&self, now: Millis) -> bool {
        let oldest = self.in_flight.front();
        oldest.is_some_and(|oldest| now >= oldest.sent_ms.max(self.last_response_ms) + STALLED_MS)
    }
}

/// The transfers of replicas to this node, for all its partitions. Times are those of the node's
/// own clock.
#[derive(Debug)]
pub struct Transfers {
    /// `--repair-rate`, in bytes a second.
    rate: u64,
    /// The time until which the chunks so far use up that rate, in microseconds.
    used_until_us: u64,
    /// Only for the nodes from which a chunk is wanted.
    windows: BTreeMap<Process, Window>,
}

impl Transfers {
    /// Begins without a transfer. All of them together fetch at most `rate` bytes a second.
    pub fn new(rate: usize) -> Self {
        Self {
            rate: rate.max(1) as u64,
            used_until_us: 0,
            windows: BTreeMap::new(),
        }
    }

    /// Handles [`super::Output::WantsChunk`].
    pub fn want(&mut self, from: Process, partition: PartitionId, priority: ChunkPriority) {
        let window = self.windows.entry(from).or_insert_with(Window::new);
        window.waiting.insert((priority, partition));
    }

    /// Takes a request that may be sent now. The caller calls [`super::Partition::next_chunk`], and
    /// [`Self::withdraw`] if the partition no longer wants the chunk.
    pub fn next_request(&mut self, now: Millis) -> Option<ChunkRequest> {
        if self.used_until_us > (now + BURST_MS) * 1000 {
            return None;
        }
        let possible = self.windows.iter_mut().filter_map(|(&from, window)| {
            let &(priority, partition) = window.waiting.first()?;
            (priority.bytes() <= window.free_bytes(now))
                .then_some((priority, partition, from, window))
        });
        let (priority, partition, from, window) =
            possible.min_by_key(|(priority, partition, ..)| (*priority, *partition))?;
        window.waiting.pop_first();
        let request = ChunkRequest {
            from,
            partition,
            bytes: priority.bytes(),
            sent_ms: now,
        };
        window.in_flight.push_back(request);
        Some(request)
    }

    /// Takes a request that was not sent out of the window.
    pub fn withdraw(&mut self, request: ChunkRequest) {
        if let Some(window) = self.windows.get_mut(&request.from)
            && let Some(index) = window
                .in_flight
                .iter()
                .rposition(|in_flight| *in_flight == request)
        {
            window.in_flight.remove(index);
        }
    }

    /// Takes the request that a message answers out of the window; see
    /// [`ReplicaMessage::is_fetch_response`].
    pub fn handle_response(
        &mut self,
        now: Millis,
        from: Process,
        partition: PartitionId,
        response: &ReplicaMessage,
    ) {
        let cost_us = response.size() as u64 * 1_000_000 / self.rate;
        self.used_until_us = self.used_until_us.max(now * 1000) + cost_us;
        let Some(window) = self.windows.get_mut(&from) else {
            return;
        };
        let index = window
            .in_flight
            .iter()
            .position(|request| request.partition == partition);
        if let Some(request) = index.and_then(|index| window.in_flight.remove(index)) {
            let taken_ms = now.saturating_sub(request.sent_ms);
            window.round_trip_ms = window.round_trip_ms.min(taken_ms);
            window.last_response_ms = window.last_response_ms.max(now);
            window
                .arrived
                .push_back((window.last_response_ms, response.size()));
        }
    }

    /// Forgets the transfers from a node, because there is a new connection. Call it before
    /// [`super::Partition::connected`], after which the partitions may ask for chunks again.
    pub fn connected(&mut self, node: Process) {
        self.windows.remove(&node);
    }

    /// Forgets the transfers from the nodes that have stalled, and returns them. The caller calls
    /// [`super::Partition::abort_transfer`] for each.
    pub fn take_stalled(&mut self, now: Millis) -> Vec<(Process, PartitionId)> {
        let mut stalled = Vec::new();
        self.windows.retain(|&from, window| {
            if window.is_stalled(now) {
                let in_flight = window.in_flight.drain(..).map(|request| request.partition);
                let waiting = std::mem::take(&mut window.waiting).into_iter();
                let all = in_flight.chain(waiting.map(|(_, partition)| partition));
                stalled.extend(all.map(|partition| (from, partition)));
            }
            !window.in_flight.is_empty() || !window.waiting.is_empty()
        });
        stalled
    }
}

#[cfg(test)]
mod tests {
    use ringpost_chat::{SnapshotMeta, StreamHash};

    use super::*;
    use crate::SnapshotChunk;

    const FIRST: ChunkPriority = ChunkPriority {
        in_sync_count: 1,
        has_started: false,
    };
    const NEXT: ChunkPriority = ChunkPriority {
        in_sync_count: 1,
        has_started: true,
    };

    fn node(id: u32) -> Process {
        Process { started_ms: 0, id }
    }

    fn full_chunk() -> ReplicaMessage {
        let mut chunk = SnapshotChunk::default();
        chunk.content.meta = Some(SnapshotMeta {
            streams: vec![StreamHash(0); CHUNK_BYTES / 8],
            ..SnapshotMeta::default()
        });
        ReplicaMessage::Snapshot(Some(chunk.into()))
    }

    fn requested(transfers: &mut Transfers, now: Millis) -> Vec<u16> {
        let requests = std::iter::from_fn(|| transfers.next_request(now));
        requests.map(|request| request.partition.0).collect()
    }

    /// Fetches without end from three nodes, through one network that takes `chunk_ms` for a chunk.
    /// Returns the percentage of the time in which the network was used, and the longest time for
    /// which a chunk has waited in it.
    fn fetch_through(chunk_ms: Millis, round_trip_ms: Millis) -> (Millis, Millis) {
        const END_MS: Millis = 60_000;
        let mut transfers = Transfers::new(usize::MAX);
        let chunk = full_chunk();
        for partition in 0..300 {
            let from = node(u32::from(partition % 3));
            transfers.want(from, PartitionId(partition), NEXT);
        }
        let mut in_transit: VecDeque<(Millis, ChunkRequest)> = VecDeque::new();
        let mut free_at = 0;
        let mut used_ms = 0;
        let mut longest_ms = 0;
        for now in 0..END_MS {
            while let Some(&(_, request)) = in_transit.front().filter(|(at, _)| *at <= now) {
                in_transit.pop_front();
                transfers.handle_response(now, request.from, request.partition, &chunk);
                transfers.want(request.from, request.partition, NEXT);
                used_ms += chunk_ms;
            }
            while let Some(request) = transfers.next_request(now) {
                let start = free_at.max(now);
                longest_ms = longest_ms.max(start - now);
                free_at = start + chunk_ms;
                in_transit.push_back((free_at + round_trip_ms, request));
            }
            assert_eq!(transfers.take_stalled(now), []);
        }
        (100 * used_ms / END_MS, longest_ms)
    }

    #[test]
    fn chunks_saturate_the_network_with_little_queueing() {
        // About 500, 50 and 5 Mbit/s nearby, and 100 Mbit/s far away.
        for (chunk_ms, round_trip_ms) in [(1, 1), (10, 1), (100, 1), (5, 100)] {
            let (used, longest_ms) = fetch_through(chunk_ms, round_trip_ms);
            assert!(used >= 95, "{used} % with {chunk_ms} ms for a chunk");
            let smallest_windows_ms = 6 * chunk_ms;
            assert!(
                longest_ms <= (2 * QUEUE_MS).max(smallest_windows_ms),
                "{longest_ms} ms with {chunk_ms} ms for a chunk"
            );
        }
    }

    #[test]
    fn prioritizes_first_chunks_and_completes_replicas_one_at_a_time() {
        let mut transfers = Transfers::new(usize::MAX);
        for partition in 1..=3 {
            transfers.want(node(1), PartitionId(partition), NEXT);
        }
        transfers.want(node(1), PartitionId(8), FIRST);
        assert_eq!(requested(&mut transfers, 0), [8, 1]);
        transfers.handle_response(1000, node(1), PartitionId(8), &full_chunk());
        assert_eq!(requested(&mut transfers, 2000), [2]);
        transfers.handle_response(3000, node(1), PartitionId(1), &full_chunk());
        transfers.want(node(1), PartitionId(1), NEXT);
        assert_eq!(requested(&mut transfers, 3000), [1]);
    }

    #[test]
    fn prioritizes_the_partition_with_the_fewest_replicas_across_peers() {
        let mut transfers = Transfers::new(usize::MAX);
        transfers.want(
            node(1),
            PartitionId(1),
            ChunkPriority {
                in_sync_count: 2,
                ..FIRST
            },
        );
        transfers.want(node(2), PartitionId(2), NEXT);
        assert_eq!(requested(&mut transfers, 0), [2, 1]);
    }

    #[test]
    fn transfers_share_the_rate_limit() {
        const RATE: usize = 10 * CHUNK_BYTES;
        let mut transfers = Transfers::new(RATE);
        let chunk = full_chunk();
        for partition in 0..3 {
            transfers.want(node(partition.into()), PartitionId(partition), NEXT);
        }
        let mut fetched = 0;
        for now in (0..20_000).step_by(50) {
            while let Some(request) = transfers.next_request(now) {
                transfers.handle_response(now, request.from, request.partition, &chunk);
                transfers.want(request.from, request.partition, NEXT);
                fetched += chunk.size();
            }
        }
        assert!((19 * RATE..21 * RATE).contains(&fetched), "{fetched}");
    }

    #[test]
    fn aborts_transfers_only_if_the_peer_sends_nothing() {
        let mut transfers = Transfers::new(usize::MAX);
        for partition in 1..=3 {
            transfers.want(node(1), PartitionId(partition), NEXT);
        }
        assert_eq!(requested(&mut transfers, 0), [1, 2]);
        let last_response_ms = STALLED_MS - 1;
        transfers.handle_response(last_response_ms, node(1), PartitionId(1), &full_chunk());
        assert_eq!(
            transfers.take_stalled(last_response_ms + STALLED_MS - 1),
            []
        );
        let stalled = transfers.take_stalled(last_response_ms + STALLED_MS);
        assert_eq!(stalled, [2, 3].map(|id| (node(1), PartitionId(id))));
        assert!(transfers.windows.is_empty());
    }
}
