//! Flow control for backfills: decides when this node requests the next snapshot chunk.
//!
//! Chunks share the connection and the network with new operations. All partitions therefore share
//! one *window* per peer, which limits the bytes that have been requested but not yet received. The
//! window is the amount that the peer delivered during its last round trip plus [`QUEUE_MS`]. It
//! grows while the network has spare capacity, and a new operation queues behind at most about
//! [`QUEUE_MS`] of chunks, however many peers are sending. LEDBAT (RFC 6817) yields to other
//! traffic in the same way.
//!
//! The combined rate of all windows is capped by [`REPAIR_RATE`], because a backfill also costs CPU
//! time and disk writes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ringpost_cluster::ring::PartitionId;
use ringpost_map::epoch::Process;

use crate::message::ReplicaMessage;
use crate::snapshot::first_chunk_bytes;
use crate::state_machine::{Chunk, Millis, Operation};

/// Maximum rate at which a node fetches replica data, in bytes per second.
pub const REPAIR_RATE: usize = 64 * 1024 * 1024;
/// Target size of a chunk, which takes 10 ms at 50 Mbit/s.
pub(super) const CHUNK_BYTES: usize = 64 * 1024;
/// Target queueing delay of chunks in the network.
const QUEUE_MS: Millis = 50;
/// A longer round trip is attributed to queueing rather than distance, and does not grow the
/// window.
const ROUND_TRIP_MAX_MS: Millis = 250;
/// Keeps one chunk in flight while the previous one is installed. It takes 21 ms at 50 Mbit/s.
const WINDOW_BYTES_MIN: usize = 2 * CHUNK_BYTES;
/// The most that a link's own flow control allows in flight.
const WINDOW_BYTES_MAX: usize = 1024 * 1024;
/// After a pause, a burst may use this much of the rate. It is two ticks, because throttled
/// transfers resume only on a tick.
const BURST_MS: Millis = 100;
/// A peer's transfers are aborted once it has sent no chunk for this long despite an outstanding
/// request.
const STALLED_MS: Millis = 10_000;

/// The priority of a partition's next chunk. The smallest value is served first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkPriority {
    /// The number of live, in-sync replicas. The partition closest to data loss goes first.
    pub in_sync_count: usize,
    /// `false` for a transfer's first chunk, which is small. A replica that is only slightly behind
    /// thus does not wait for large transfers.
    pub has_started: bool,
}

impl ChunkPriority {
    /// Returns the expected size of the chunk. A single large item may exceed it.
    fn bytes(self) -> usize {
        if self.has_started {
            CHUNK_BYTES
        } else {
            first_chunk_bytes(CHUNK_BYTES)
        }
    }
}

/// A chunk request that occupies part of a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkRequest {
    pub from: Process,
    pub partition: PartitionId,
    /// Its share of the window.
    pub bytes: usize,
    sent_ms: Millis,
}

/// The transfers from one peer.
#[derive(Debug)]
struct Window {
    /// The partitions that need a chunk, with at most a few entries each. Ties go to the lowest
    /// partition, so that replicas complete one at a time.
    waiting: BTreeSet<(ChunkPriority, PartitionId)>,
    /// Oldest first.
    in_flight: VecDeque<ChunkRequest>,
    /// The arrival time and size of the chunks that determine the window size, oldest first.
    arrived: VecDeque<(Millis, usize)>,
    /// The shortest response time observed.
    round_trip_ms: Millis,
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

    /// Returns the number of bytes that may still be requested.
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

/// The incoming transfers of all of a node's partitions.
#[derive(Debug)]
pub struct Transfers {
    /// The limit, in bytes per second.
    rate: u64,
    /// The time through which the chunks received so far have used up that rate.
    used_until_us: u64,
    /// Only for the peers from which a chunk is needed.
    windows: BTreeMap<Process, Window>,
}

impl Transfers {
    /// `rate` limits all transfers combined, in bytes per second.
    pub fn new(rate: usize) -> Self {
        Self {
            rate: rate.max(1) as u64,
            used_until_us: 0,
            windows: BTreeMap::new(),
        }
    }

    /// Handles [`Output::WantsChunk`](crate::Output::WantsChunk).
    pub fn want(&mut self, from: Process, partition: PartitionId, priority: ChunkPriority) {
        let window = self.windows.entry(from).or_insert_with(Window::new);
        window.waiting.insert((priority, partition));
    }

    /// Takes a request that may be sent now. Call
    /// [`Partition::next_chunk`](crate::Partition::next_chunk) for it, and then [`Self::withdraw`]
    /// if the partition no longer needs the chunk.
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

    /// Removes an unsent request from its window.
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

    /// Accounts for a [response](ReplicaMessage::is_fetch_response), and removes its request from
    /// the window.
    pub fn handle_response<O: Operation, C: Chunk>(
        &mut self,
        now: Millis,
        from: Process,
        partition: PartitionId,
        response: &ReplicaMessage<O, C>,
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

    /// Forgets the transfers from a node that has reconnected. Call this before
    /// [`Partition::connected`](crate::Partition::connected), which may request chunks again.
    pub fn connected(&mut self, node: Process) {
        self.windows.remove(&node);
    }

    /// Removes and returns the transfers from stalled peers. Call
    /// [`Partition::abort_transfer`](crate::Partition::abort_transfer) for each.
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
    use super::*;
    use crate::SnapshotChunk;
    use crate::testing::Payload;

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

    fn full_chunk() -> ReplicaMessage<Payload, Payload> {
        let chunk = SnapshotChunk {
            content: Payload(CHUNK_BYTES),
            ..SnapshotChunk::default()
        };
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
