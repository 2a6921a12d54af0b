use std::sync::Arc;

use ringpost_base::id::UserId;

use super::*;
use crate::{Count, EpochId, Key, Message, Version, Versioned, WhenFull};

const POLICY: RetentionPolicy = RetentionPolicy {
    ids_ms: 4000,
    low_watermarks_ms: 8000,
    marks_ms: 40_000,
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
    copy: PartitionLog,
    now: Millis,
    round: u32,
}

impl Aging {
    fn new() -> Self {
        let copy = PartitionLog::new(&Arc::default());
        Self {
            copy,
            now: 0,
            round: 0,
        }
    }

    /// Lets a new owner accept a message, and sweep for 5 s.
    fn next_owner(&mut self, may_forget_marks: bool) {
        let copy = &mut self.copy;
        copy.open(EpochId::numbered(self.round + 1), false);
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
            version: copy.next_version(Version(0)),
            age_ms: 0,
            count: Count::default(),
            is_restored: false,
        };
        copy.apply(self.now, &append);
        let limits = |_: &StreamKey| StreamLimits {
            waiting_max: 100,
            waiting_bytes_max: 1 << 20,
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
                copy,
                copy.end(),
                &POLICY,
                may_forget_marks,
                limits,
            );
            sweep
                .operations
                .iter()
                .for_each(|operation| _ = copy.apply(self.now, operation));
        }
    }

    fn remove(&mut self) {
        let mark = Versioned::removed(self.copy.next_version(Version(0)));
        let operation = self
            .copy
            .put_if_newer_operation(inbox(), Key::Messages, &mark);
        self.copy.apply(self.now, &operation.unwrap());
    }

    fn has_mark(&self) -> bool {
        self.copy.keyed(&inbox(), &Key::Messages).is_some()
    }
}

#[test]
fn a_mark_is_kept_for_its_time_through_changes_of_owner_and_stops_of_all_nodes() {
    let mut aging = Aging::new();
    aging.next_owner(true);
    aging.remove();
    let mut running_ms = 0;
    while aging.has_mark() {
        // All nodes are stopped for an hour.
        aging.now += 3_600_000;
        aging.next_owner(true);
        running_ms += 5000;
        assert!(running_ms < 2 * POLICY.marks_ms, "the mark stays");
    }
    assert!(running_ms >= POLICY.marks_ms, "{running_ms}");
    assert!(aging.copy.forgotten.offset > 0);
}

#[test]
fn the_history_does_not_grow_and_has_the_epochs_of_all_stored_messages() {
    let mut aging = Aging::new();
    for _ in 0..100 {
        aging.next_owner(true);
        let history = aging.copy.history();
        assert!(history.0.len() <= 6, "{history:?}");
        let mut messages = aging.copy.messages(&inbox());
        assert!(messages.all(|entry| history.operation(entry.offset).is_some()));
    }
}

#[test]
fn no_mark_is_forgotten_while_another_copy_may_need_it() {
    let mut aging = Aging::new();
    aging.next_owner(true);
    aging.remove();
    (0..30).for_each(|_| aging.next_owner(false));
    assert!(aging.has_mark());
    aging.next_owner(true);
    assert!(!aging.has_mark());
}
