//! Tests that a room is in its members' indexes for as long as it is active.

use super::*;
use crate::features::erasure::EraseUser;
use crate::features::room_index::{Unindex, UserIndex, WriteIndex};

/// Returns the command that writes bob's current membership to his index.
fn write_index(owner: &Owner) -> WriteIndex {
    let change = room_index::index_change(owner.replica(), &name(), &user("bob")).unwrap();
    WriteIndex {
        active_at: room_index::active_at(owner.replica(), &change),
        user: change.user,
        room: change.room,
        permissions: Some(crate::Permissions::default()),
        version: change.version,
        activated: None,
    }
}

/// Returns the command for bob's index, if the owner has announced a passivation.
fn take_unindex(owner: &mut Owner) -> Option<Unindex> {
    owner.events.drain(..).find_map(|event| match event {
        Event::Passivated(room, _, passivated_at, sequence) => Some(Unindex {
            user: user("bob"),
            room,
            passivated_at,
            sequence,
        }),
        _ => None,
    })
}

fn is_indexed(owner: &Owner) -> bool {
    UserIndex::new(owner.replica(), &user("bob")).has(&name())
}

#[test]
fn a_passive_room_leaves_the_index_without_a_tombstone() {
    let mut owner = Owner::new();
    owner.call(write_index(&owner)).unwrap();
    owner.passivate();
    let unindex = take_unindex(&mut owner).unwrap();

    owner.status.may_advance_horizon = false;
    assert_eq!(owner.call(unindex.clone()), Err(Outcome::Busy));
    owner.status.may_advance_horizon = true;
    owner.call(unindex).unwrap();
    assert!(owner.replica().rows().is_empty());
}

/// Otherwise, a new owner would serve outdated list rows after a rollback of the database.
#[test]
fn every_replica_knows_the_sequence_that_a_deletion_relies_on() {
    let mut owner = Owner::new();
    owner.call(write_index(&owner)).unwrap();
    owner.passivate();
    let unindex = take_unindex(&mut owner).unwrap();
    let mut follower = duplicate(owner.replica());
    owner.log.appended.clear();
    owner.call(unindex.clone()).unwrap();

    for operation in &owner.log.appended {
        follower.apply(5, operation);
    }
    let mut restarted = Replica::new(&Arc::default());
    for part in follower.checkpoint(5, follower.end(), 1) {
        restarted.local_state_mut().load(5, part);
    }
    let mut backfilled = Replica::new(&Arc::default());
    let chunk = crate::Chunk {
        meta: Some(follower.snapshot_meta()),
        ..crate::Chunk::default()
    };
    backfilled.install(5, chunk);

    for replica in [follower, restarted, backfilled] {
        let [(_, sequence)] = replica.unindexed_sequences(5)[..] else {
            panic!("expected exactly one sequence");
        };
        assert_eq!(sequence, unindex.sequence);
        assert_eq!(replica.unindexed_sequences(6), []);
    }
}

#[test]
fn a_passivation_is_announced_only_once_it_has_committed() {
    let mut owner = Owner::new();
    owner.archive();
    owner.sweep();
    owner.archive();
    owner.log.is_stalled = true;
    owner.advance_passivations();
    assert!(owner.is_passive() && take_unindex(&mut owner).is_none());

    owner.log.is_stalled = false;
    owner.log.commit();
    owner.advance_passivations();
    assert!(take_unindex(&mut owner).is_some());
}

#[test]
fn an_activation_wins_against_an_earlier_passivation_in_either_order() {
    for is_unindex_late in [false, true] {
        let mut owner = Owner::new();
        let first_write = write_index(&owner);
        owner.call(first_write.clone()).unwrap();
        owner.passivate();
        let unindex = take_unindex(&mut owner).unwrap();
        if !is_unindex_late {
            owner.call(unindex.clone()).unwrap();
        }
        owner.activate();
        owner.call(write_index(&owner)).unwrap();

        // Duplicates of both earlier commands change nothing.
        owner.call(first_write).unwrap();
        owner.call(unindex).unwrap();
        assert!(is_indexed(&owner));
    }
}

#[test]
fn the_entry_of_an_erased_user_stays_until_the_user_is_expelled() {
    let mut owner = Owner::new();
    owner.call(write_index(&owner)).unwrap();
    owner.passivate();
    let unindex = take_unindex(&mut owner).unwrap();
    let erase = EraseUser {
        user: user("bob"),
        id: None,
    };
    owner.call(erase).unwrap();
    owner.call(unindex).unwrap();
    assert_eq!(room_index::covered(owner.replica(), Offset::MAX).count(), 1);
}
