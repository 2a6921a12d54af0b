//! Tests that all replicas agree on which rooms are passive.

use super::*;
use crate::Chunk;
use crate::testing::state_of;

fn assert_same(one: &Replica, other: &Replica) {
    let content = |replica: &Replica| {
        let mut stream = state_of(replica, 0, &room());
        let entries = stream.iter_mut().flat_map(|stream| &mut stream.entries);
        entries.for_each(|entry| entry.at_ms = 0);
        let rows: Vec<_> = replica.rows().after(None).collect();
        let ids = replica.ids().first(usize::MAX, |_| true);
        (replica.snapshot_meta(), stream, rows, ids)
    };
    assert_eq!(content(one), content(other));
}

/// Sends a replica everything that has changed since it was last complete, as one chunk.
fn backfill(replica: &mut Replica, owner: &Replica) {
    let since = replica.end();
    assert!(since >= owner.horizon(), "the replica would be reset");
    replica.skip_to(owner.history(), owner.end());
    let rows = owner.rows().after(None);
    let chunk = Chunk {
        streams: state_of(owner, 0, &room()).into_iter().collect(),
        rows: rows.filter(|row| row.offset > since).collect(),
        feed: owner.feed_entries(since, None).collect(),
        ids: owner.ids().first(usize::MAX, |(at, _)| *at > since),
        meta: Some(owner.snapshot_meta()),
    };
    replica.install(0, chunk);
}

#[test]
fn checkpoints_preserve_stubs_and_activated_rooms() {
    let mut owner = Owner::new();
    owner.send(message("ann", "1"));
    for step in [Owner::passivate, Owner::activate] {
        step(&mut owner);
        let replica = owner.replica();
        let mut loaded = Replica::new(&Arc::default());
        loaded.set_extent(replica.extent().clone());
        for part in replica.checkpoint(0, replica.end(), 1) {
            loaded.local_state_mut().load(0, part);
        }
        assert_same(&loaded, replica);
    }
}

#[test]
fn a_replica_that_has_missed_an_unloading_is_behind_the_horizon() {
    let resync: fn(&mut Owner) = |owner| {
        owner.open(true);
        owner.sync();
    };
    for unload in [Owner::passivate, resync] {
        let mut owner = Owner::new();
        let complete_through = owner.replica().end();
        unload(&mut owner);
        assert!(owner.is_passive());
        assert!(owner.replica().horizon() > complete_through);
    }
}

#[test]
fn a_replica_that_has_missed_an_activation_catches_up() {
    for is_after_loss in [false, true] {
        let mut owner = Owner::new();
        owner.send(message("ann", "1"));
        owner.passivate();
        if is_after_loss {
            owner.fall_back_to(Replica::new(&owner.world.budget));
            owner.sync();
        }
        let mut behind = duplicate(owner.replica());
        owner.activate();
        backfill(&mut behind, owner.replica());
        assert_same(&behind, owner.replica());
    }
}

/// The database keeps everything that it has received, however little of the log survives.
#[test]
fn a_failover_after_any_operation_loses_nothing() {
    for count in 0.. {
        let mut owner = Owner::new();
        owner.update_members(&["cy"], &[]);
        owner.send(message("ann", "1"));
        owner.update_members(&[], &["cy"]);
        owner.archive();
        let mut follower = duplicate(owner.replica());
        owner.log.appended.clear();
        owner.passivate();
        owner.activate();
        let Some(prefix) = owner.log.appended.get(..count) else {
            break;
        };
        for operation in prefix {
            follower.apply(0, operation);
        }

        owner.log.replica = follower;
        owner.open(false);
        if owner.is_passive() {
            owner.activate();
        }
        owner.confirm_indexes();
        owner.send(message("ann", "2"));
        owner.passivate();
        owner.activate();
        assert_eq!(owner.texts().len(), 2, "after {count} operations");
        assert_eq!([owner.unread("bob"), owner.unread("cy")], [Some(2), None]);
    }
}
