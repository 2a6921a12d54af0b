//! Sequences, fencing and ownership.

use std::time::Duration;

use ringpost_chat::{MessageName, Sequence};
use ringpost_cluster::ring::PartitionId;

use super::fixtures::{
    PARTITION, Store, history, list_query, list_row, messages, name, numbered, page_query, rows,
    save, sorted, stale, stream, tally, write,
};
use crate::batch::{Advance, Batch};
use crate::ownership::Claim;
use crate::store::{ArchiveError, ArchiveResult, Side};

const OTHER: PartitionId = PartitionId(9);

fn sequence(generation: u64, writes: u64) -> Sequence {
    Sequence { generation, writes }
}

fn advance(partition: PartitionId, from: Sequence) -> Advance {
    Advance {
        partition,
        from,
        to: None,
        fencing_token: 0,
        last_offset: 0,
    }
}

async fn commit(store: Store<'_>, partitions: Vec<Advance>) -> ArchiveResult<Vec<Sequence>> {
    let batch = Batch {
        partitions,
        ..Batch::default()
    };
    Ok(store.write(&batch).await?.sequences)
}

/// Returns a partition's sequence and behind flag.
async fn status(store: Store<'_>, partition: PartitionId) -> (Sequence, bool) {
    let all = store.survey().await.unwrap().partitions;
    let found = all.iter().find(|status| status.partition == partition);
    let found = found.map(|status| (status.sequence, status.is_behind));
    found.unwrap_or_default()
}

/// Takes both partitions to their first generation.
async fn start(store: Store<'_>) {
    let known = [PARTITION, OTHER].map(|partition| (partition, Sequence::default()));
    store.fence(&known).await.unwrap();
}

pub async fn a_write_advances_its_partitions(store: Store<'_>) {
    assert_eq!(status(store, PARTITION).await, (sequence(0, 0), false));
    start(store).await;
    let first = sequence(1, 0);
    let one = commit(store, vec![advance(PARTITION, first)]).await;
    assert_eq!(one, Ok(vec![sequence(1, 1)]));
    // The writer has not heard of the first transaction.
    let both = vec![advance(PARTITION, first), advance(OTHER, first)];
    let both = commit(store, both).await;
    assert_eq!(both, Ok(vec![sequence(1, 2), sequence(1, 1)]));
    assert_eq!(status(store, PARTITION).await, (sequence(1, 2), false));
}

pub async fn a_mismatch_fails_the_whole_batch(store: Store<'_>) {
    start(store).await;
    store.fence(&[(OTHER, sequence(1, 0))]).await.unwrap();
    // The writer has been fenced, or the database is behind.
    for from in [sequence(1, 0), sequence(2, 1), sequence(3, 0)] {
        let batch = Batch {
            partitions: vec![advance(PARTITION, sequence(1, 0)), advance(OTHER, from)],
            ..messages("r", numbered([1]))
        };
        assert_eq!(store.write(&batch).await, Err(ArchiveError::Mismatch));
    }
    assert_eq!(status(store, PARTITION).await.0, sequence(1, 0));
    assert_eq!(history(store, "r").await, []);
}

pub async fn a_rewrite_restores_a_sequence_only_once(store: Store<'_>) {
    let rewrite = |from, to| {
        vec![Advance {
            to: Some(to),
            ..advance(PARTITION, from)
        }]
    };
    // The rollback may have removed the partition's row.
    for _ in 0..2 {
        let written = commit(store, rewrite(sequence(0, 0), sequence(2, 3))).await;
        assert_eq!(written, Ok(vec![sequence(2, 3)]));
    }
    let earlier = commit(store, rewrite(sequence(2, 0), sequence(2, 1))).await;
    assert_eq!(earlier, Ok(vec![sequence(2, 3)]));
    let after_gap = commit(store, rewrite(sequence(2, 4), sequence(2, 5))).await;
    assert_eq!(after_gap, Err(ArchiveError::Mismatch));
    let fenced = commit(store, rewrite(sequence(1, 0), sequence(1, 1))).await;
    assert_eq!(fenced, Err(ArchiveError::Mismatch));
}

pub async fn a_deposed_owner_cannot_write_after_its_successor(store: Store<'_>) {
    let write = async |fencing_token, from, to| {
        let advance = Advance {
            to,
            fencing_token,
            ..advance(PARTITION, from)
        };
        commit(store, vec![advance]).await.map(drop)
    };
    let token = async || {
        let all = store.survey().await.unwrap().partitions;
        let found = all.iter().find(|status| status.partition == PARTITION);
        found.unwrap().fencing_token
    };
    start(store).await;
    let first = sequence(1, 0);
    for fencing_token in [1, 2, 2] {
        assert_eq!(write(fencing_token, first, None).await, Ok(()));
    }
    assert_eq!(write(1, first, None).await, Err(ArchiveError::Mismatch));

    // A rewrite is never fenced, and restores its token only together with its sequence.
    assert_eq!(write(1, first, Some(sequence(1, 1))).await, Ok(()));
    assert_eq!(token().await, 2);
    assert_eq!(write(3, first, Some(sequence(1, 4))).await, Ok(()));
    assert_eq!(token().await, 3);

    store.fence(&[(PARTITION, sequence(1, 4))]).await.unwrap();
    assert_eq!(write(1, sequence(2, 0), None).await, Ok(()));
}

pub async fn a_fence_starts_a_generation_and_lists_the_conversations(store: Store<'_>) {
    start(store).await;
    for last_offset in [40, 30] {
        let advance = Advance {
            last_offset,
            ..advance(PARTITION, sequence(1, 0))
        };
        commit(store, vec![advance]).await.unwrap();
    }
    let mut elsewhere = rows([tally("elsewhere")]);
    elsewhere.rows[0].partition = OTHER;
    let passive = save("passive", 5, 1, vec![list_row("ann", 1)]);
    let plain = messages("plain", numbered([1]));
    write(store, [rows([tally("active")]), passive, plain, elsewhere]).await;
    let behind = [(PARTITION, Some(sequence(9, 0)))];
    store.set_behind(&behind).await.unwrap();

    let late = store.fence(&[(PARTITION, sequence(1, 1))]).await;
    assert_eq!(late, Ok(vec![None]));
    let known = [(PARTITION, sequence(1, 2)), (OTHER, sequence(1, 1))];
    let fences = store.fence(&known).await.unwrap();
    let [Some(fence), None] = &fences[..] else {
        panic!("{fences:?}");
    };
    assert_eq!(fence.previous, sequence(1, 2));
    assert_eq!(fence.sequence, sequence(2, 0));
    assert_eq!((fence.last_offset, fence.is_loss_accepted), (40, false));
    assert_eq!(sorted(&fence.rooms), ["active", "passive"]);
    assert_eq!(stale(store).await, [name("active")]);
    assert_eq!(store.stale_rooms(&[OTHER], 9).await, Ok(vec![]));
    assert_eq!(status(store, PARTITION).await, (sequence(2, 0), false));
    assert_eq!(status(store, OTHER).await, (sequence(1, 0), false));
}

pub async fn every_read_checks_the_expected_sequences(store: Store<'_>) {
    start(store).await;
    let (room, page) = (stream("r"), page_query("r", 1));
    let target = MessageName::new("ann", "1");
    for (expected, error) in [
        ((OTHER, sequence(0, 9)), None),
        ((OTHER, sequence(1, 0)), None),
        ((OTHER, sequence(1, 1)), Some(ArchiveError::Mismatch)),
        ((PartitionId(1), sequence(0, 0)), None),
        (
            (PartitionId(1), sequence(1, 0)),
            Some(ArchiveError::Mismatch),
        ),
    ] {
        let expected = [(PARTITION, sequence(1, 0)), expected];
        let errors = [
            store.load(&expected, &[(&name("r")).into()]).await.err(),
            store.list(&expected, &list_query("ann", 1)).await.err(),
            store.page(&expected, &page, Side::Before(None)).await.err(),
            store.near(&expected, &room, 0, 1).await.err(),
            store.find(&expected, &room, &target).await.err(),
            store.pages_after(&expected, &[], 1, 1).await.err(),
            store.last_through(&expected, &[]).await.err(),
            store.tombstones(&expected, &[], 1).await.err(),
        ];
        assert!(errors.iter().all(|one| *one == error), "{errors:?}");
    }
}

pub async fn accepting_a_loss_moves_only_the_flagged_partitions(store: Store<'_>) {
    start(store).await;
    let (cleared, missing) = (PartitionId(1), PartitionId(2));
    let flags = [
        (cleared, Some(sequence(1, 1))),
        (missing, Some(sequence(1, 1))),
        (PARTITION, Some(sequence(4, 2))),
        (OTHER, Some(sequence(1, 0))),
    ];
    store.set_behind(&flags).await.unwrap();
    store.set_behind(&[(cleared, None)]).await.unwrap();
    assert_eq!(status(store, PARTITION).await, (sequence(1, 0), true));
    assert_eq!(status(store, OTHER).await, (sequence(1, 0), false));

    assert_eq!(store.accept_loss().await, Ok(2));
    assert_eq!(store.accept_loss().await, Ok(0));
    assert_eq!(status(store, PARTITION).await, (sequence(5, 0), false));
    assert_eq!(status(store, missing).await, (sequence(2, 0), false));
    assert_eq!(status(store, cleared).await, (sequence(0, 0), false));

    let is_loss_accepted = async || {
        let current = status(store, PARTITION).await.0;
        let fences = store.fence(&[(PARTITION, current)]).await.unwrap();
        fences[0].as_ref().unwrap().is_loss_accepted
    };
    // The first owner to sync may crash before it has written anything.
    assert!(is_loss_accepted().await);
    assert!(is_loss_accepted().await);
    let written = commit(store, vec![advance(PARTITION, sequence(7, 0))]).await;
    assert!(written.is_ok());
    assert!(!is_loss_accepted().await);
}

fn claim(id: u64) -> Claim {
    Claim {
        id,
        // PostgreSQL stores the name of the node that creates its tables, which has the default.
        name: "ringpost".into(),
        partitions: 16_384,
        is_durable: false,
    }
}

pub async fn a_claim_replaces_only_the_expected_owner(store: Store<'_>) {
    assert_eq!(store.owner().await, Ok(None));
    assert_eq!(store.claim(Some(1), &claim(2)).await, Ok(false));
    assert_eq!(store.claim(None, &claim(u64::MAX)).await, Ok(true));
    assert_eq!(store.claim(None, &claim(2)).await, Ok(false));
    assert_eq!(store.claim(Some(1), &claim(2)).await, Ok(false));
    let renewed = Claim {
        is_durable: true,
        ..claim(u64::MAX)
    };
    assert_eq!(store.claim(None, &renewed).await, Ok(true));
    let owner = store.owner().await.unwrap().unwrap();
    assert_eq!(owner.claim, renewed);
    assert!(owner.age < Duration::from_secs(60), "{owner:?}");

    assert_eq!(store.claim(Some(u64::MAX), &claim(2)).await, Ok(true));
    assert_eq!(store.owner().await.unwrap().unwrap().claim, claim(2));
}

pub async fn only_the_owner_can_use_the_archive(store: Store<'_>) {
    let errors = async || {
        [
            store.write(&Batch::default()).await.err(),
            store.fence(&[(OTHER, sequence(0, 0))]).await.err(),
            store.survey().await.err(),
            store.load(&[], &[(&name("r")).into()]).await.err(),
            store.rooms(None, 1).await.err(),
            store.purge(None).await.err(),
        ]
    };
    let is_unavailable =
        |error: &Option<_>| matches!(error, Some(ArchiveError::Unavailable { .. }));
    assert!(errors().await.iter().all(Option::is_none));
    store.claim(None, &claim(1)).await.unwrap();
    assert!(errors().await.iter().all(is_unavailable));
    store.set_cluster(1);
    assert!(errors().await.iter().all(Option::is_none));
    store.claim(Some(1), &claim(2)).await.unwrap();
    assert!(errors().await.iter().all(is_unavailable));
}

pub async fn an_exact_batch_cannot_follow_a_later_one(store: Store<'_>) {
    start(store).await;
    let exact = Batch {
        partitions: vec![advance(PARTITION, sequence(1, 0))],
        is_exact: true,
        ..Batch::default()
    };
    assert_eq!(
        store.write(&exact).await.unwrap().sequences,
        [sequence(1, 1)]
    );
    assert_eq!(store.write(&exact).await, Err(ArchiveError::Mismatch));
}
