use std::sync::Arc;

use ringpost_common::id::UserId;

use super::*;
use crate::{Count, EpochId, Key, Message, Version, Versioned, WhenFull};

const POLICY: RetentionPolicy = RetentionPolicy {
    ids_ms: 4000,
    low_watermarks_ms: 8000,
    tombstones_ms: 40_000,
    longest_ms: 8000,
    shortest_ms: 4000,
    node_bytes_max: usize::MAX,
    partitions: 1,
};

fn inbox() -> StreamKey {
    StreamKey::Inbox(UserId::new("bob").unwrap())
}

/// A partition whose owner changes again and again.
struct Aging {
    replica: Replica,
    now: Millis,
    round: u32,
}

impl Aging {
    fn new() -> Self {
        let replica = Replica::new(&Arc::default());
        Self {
            replica,
            now: 0,
            round: 0,
        }
    }

    /// Lets a new owner accept a message, and sweep for 5 s.
    fn next_owner(&mut self, may_purge_tombstones: bool) {
        let replica = &mut self.replica;
        replica.open(EpochId::numbered(self.round + 1), false);
        self.round += 1;
        let message = Message::new(
            &UserId::new("ann").unwrap(),
            &self.round.to_string(),
            "1",
            0,
            false,
        );
        let append = Operation::Append {
            reactions: crate::Reactions::default(),
            stream: inbox(),
            key: message.key(&inbox()),
            message,
            version: replica.next_version(Version(0)),
            age_ms: 0,
            count: Count::default(),
            is_restored: false,
        };
        replica.apply(self.now, &append);
        let limits = |_: &StreamKey| StreamLimits {
            unread_max: 100,
            unread_bytes_max: 1 << 20,
            read_max: 100,
            read_bytes_max: 1 << 20,
            age_max_ms: POLICY.longest_ms,
            ids_max: 100,
            when_full: WhenFull::Reject,
        };
        let mut retention = Retention::default();
        for _ in 0..20 {
            self.now += 250;
            let sweep = retention.sweep(
                self.now,
                replica,
                replica.end(),
                &POLICY,
                may_purge_tombstones,
                limits,
            );
            sweep
                .operations
                .iter()
                .for_each(|operation| _ = replica.apply(self.now, operation));
        }
    }

    fn remove(&mut self) {
        let tombstone = Versioned::removed(self.replica.next_version(Version(0)));
        let end = self.replica.end();
        let operation = self
            .replica
            .put_if_newer(&inbox(), Key::Messages, &tombstone, end);
        self.replica.apply(self.now, &operation.unwrap());
    }

    fn has_tombstone(&self) -> bool {
        self.replica.rows().get(&inbox(), &Key::Messages).is_some()
    }
}

#[test]
fn tombstone_ttl_survives_failovers_and_cluster_downtime() {
    let mut aging = Aging::new();
    aging.next_owner(true);
    aging.remove();
    let mut running_ms = 0;
    while aging.has_tombstone() {
        // All nodes are stopped for an hour.
        aging.now += 3_600_000;
        aging.next_owner(true);
        running_ms += 5000;
        assert!(
            running_ms < 2 * POLICY.tombstones_ms,
            "the tombstone never expired"
        );
    }
    assert!(running_ms >= POLICY.tombstones_ms, "{running_ms}");
    assert!(aging.replica.expired().offset > 0);
}

#[test]
fn history_stays_bounded_and_covers_all_stored_messages() {
    let mut aging = Aging::new();
    for _ in 0..100 {
        aging.next_owner(true);
        let history = aging.replica.history();
        assert!(history.0.len() <= 6, "{history:?}");
        let mut messages = aging.replica.streams().messages(&inbox());
        assert!(messages.all(|entry| history.operation(entry.offset).is_some()));
    }
}

#[test]
fn keeps_tombstones_while_a_replica_may_need_them() {
    let mut aging = Aging::new();
    aging.next_owner(true);
    aging.remove();
    (0..30).for_each(|_| aging.next_owner(false));
    assert!(aging.has_tombstone());
    aging.next_owner(true);
    assert!(!aging.has_tombstone());
}
