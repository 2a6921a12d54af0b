//! Rows, saves and loads.

use ringpost_chat::{ArchivedRoom, Key, Row, Value, Version};
use ringpost_cluster::ring::PartitionId;

use super::fixtures::{
    PARTITION, Store, large_body, list, list_row, listed, load, member, members, message, messages,
    name, numbered, offsets, purge, reactions, removal, removed_member, row, rows, save, sorted,
    stale, tally, touch, user, write,
};
use crate::batch::Batch;
use crate::store::{LOAD_BYTES_MAX, LOAD_MESSAGES_MAX, LOAD_TOMBSTONES_MAX};

fn checkpoint(offset: u64) -> Vec<u8> {
    offset.to_be_bytes().to_vec()
}

async fn row_of(store: Store<'_>, key: &Key) -> Row {
    let rows = load(store, "r").await.rows;
    rows.into_iter().find(|row| row.key == *key).unwrap()
}

pub async fn a_row_keeps_its_highest_version_and_offset(store: Store<'_>) {
    write(store, [rows([tally("r")])]).await;
    let table = Key::Table(ringpost_chat::TableKey::new("pins", "a\0b"));
    let live = |key: &Key, version, offset: u64| {
        if let Key::Member(user) = key {
            member("r", user.as_str(), version, offset)
        } else {
            let value = Value::Encoded(offset.to_be_bytes().into());
            row("r", key.clone(), value, version, offset)
        }
    };
    for key in [table, Key::Member(user("ann"))] {
        let tombstone = row("r", key.clone(), Value::Removed, 6, 1);
        for (written, expected) in [
            (live(&key, 5, 5), live(&key, 5, 5)),
            (live(&key, 5, 4), live(&key, 5, 5)),
            (live(&key, 4, 9), live(&key, 5, 5)),
            (live(&key, 5, 6), live(&key, 5, 6)),
            (live(&key, 6, 2), live(&key, 6, 2)),
            (tombstone.clone(), tombstone.clone()),
            (live(&key, 6, 9), tombstone.clone()),
            (live(&key, 7, 1), live(&key, 7, 1)),
        ] {
            write(store, [rows([written])]).await;
            assert_eq!(row_of(store, &key).await, expected);
        }
    }
}

pub async fn a_room_is_a_conversation_while_it_has_a_tally(store: Store<'_>) {
    assert_eq!(load(store, "unknown").await, ArchivedRoom::default());
    assert!(ArchivedRoom::default().is_missing());
    let batches = [
        rows(["é", "b", "B", "a", "erased"].map(tally)),
        rows([row("erased", Key::Tally, Value::Removed, 2, 2)]),
        rows([tally("erased")]),
        messages("plain", numbered([1])),
        touch("plain", 1),
    ];
    write(store, batches).await;
    let all = ["B", "a", "b", "é"].map(name);
    assert_eq!(store.rooms(None, 9).await.unwrap(), all);
    assert_eq!(store.rooms(Some(&all[0]), 2).await.unwrap(), all[1..3]);

    let mut again = tally("erased");
    again.state.version = Version(3);
    write(store, [rows([again])]).await;
    let next = store.rooms(Some(&all[2]), 1).await.unwrap();
    assert_eq!(next, [name("erased")]);
}

pub async fn a_members_tombstone_ends_earlier_memberships_in_any_order(store: Store<'_>) {
    let batches = [
        save("r", 3, 1, vec![list_row("ann", 1)]),
        rows([member("r", "later", 6, 6)]),
        rows([row("r", Key::Members, Value::Removed, 5, 5)]),
        rows([member("r", "delayed", 5, 4)]),
    ];
    write(store, batches).await;
    assert_eq!(members(store, "r").await, ["later"]);
    for removed in ["ann", "delayed"] {
        let list = list(store, removed).await;
        assert_eq!(
            (list.rooms, list.unlisted, list.unread),
            (vec![], vec![], 0)
        );
    }
}

pub async fn a_save_lasts_until_a_later_change(store: Store<'_>) {
    let saved = |offset| save("r", offset, 1, vec![list_row("ann", offset)]);
    for (batch, expected) in [
        (saved(10), Some(10)),
        (touch("r", 10), Some(10)),
        (saved(9), Some(10)),
        (touch("r", 11), None),
        (saved(10), None),
        (touch("r", 20), None),
        // The change has overtaken this one.
        (saved(15), None),
        (saved(21), Some(21)),
    ] {
        write(store, [batch]).await;
        assert_eq!(load(store, "r").await.checkpoint, expected.map(checkpoint));
        let list = list(store, "ann").await;
        let listed = list.rooms.first().map(|room| room.key.recency_ms);
        assert_eq!(listed, expected);
        assert_eq!(list.unlisted.is_empty(), expected.is_some());
    }
}

pub async fn a_save_removes_the_members_that_its_image_lacks(store: Store<'_>) {
    let before = || rows([member("r", "gone", 3, 3), member("r", "later", 11, 11)]);
    let image = save("r", 10, 1, vec![list_row("ann", 1)]);
    write(store, [before(), image, before()]).await;
    assert_eq!(members(store, "r").await, ["ann", "later"]);
    let gone = row_of(store, &Key::Member(user("gone"))).await;
    assert!(gone.state.value.is_tombstone());
    assert_eq!(list(store, "gone").await.unlisted, []);
}

pub async fn a_load_returns_the_window_and_the_removals(store: Store<'_>) {
    let batches = [
        messages("r", numbered(1..=6)),
        removal(Some("r"), None, 1),
        removal(Some("r"), Some("bob"), 2),
        removal(Some("other"), None, 9),
        removal(None, Some("cy"), 9),
        save("r", 10, 4, vec![list_row("ann", 1)]),
    ];
    write(store, batches).await;
    let room = load(store, "r").await;
    assert_eq!(offsets(&room.messages), [4, 5, 6]);
    assert!(!room.is_truncated);
    let state = |row: &Row| (row.key.clone(), row.state.clone());
    let expected = [
        row("r", Key::Messages, Value::Removed, 1, 0),
        row("r", Key::MessagesFrom(user("bob")), Value::Removed, 2, 0),
        tally("r"),
        member("r", "ann", 2, 2),
    ];
    let found: Vec<_> = room.rows.iter().map(state).collect();
    assert_eq!(found, expected.each_ref().map(state));

    write(store, [touch("r", 11)]).await;
    assert_eq!(offsets(&load(store, "r").await.messages), [2, 3, 4, 5, 6]);
}

pub async fn a_load_is_limited_but_includes_the_last_numbered_message(store: Store<'_>) {
    let count = LOAD_MESSAGES_MAX as u64;
    let mut unnumbered = numbered(11..11 + count);
    for record in &mut unnumbered {
        record.count.number = 0;
    }
    let tallies = rows(["r", "large"].map(tally));
    write(store, [tallies, messages("r", unnumbered)]).await;
    let room = load(store, "r").await;
    assert_eq!(room.messages.len(), LOAD_MESSAGES_MAX);
    assert!(!room.is_truncated);

    write(store, [messages("r", numbered(1..=3))]).await;
    let room = load(store, "r").await;
    assert!(room.is_truncated);
    let expected: Vec<_> = [3].into_iter().chain(11..11 + count).collect();
    assert_eq!(offsets(&room.messages), expected);

    let body = large_body(LOAD_BYTES_MAX * 2 / 5);
    let large = (1..=4).map(|at| message("ann", &at.to_string(), &body, at));
    write(store, [messages("large", large)]).await;
    let room = load(store, "large").await;
    assert_eq!(offsets(&room.messages), [2, 3, 4]);
    assert!(room.is_truncated);
}

pub async fn a_load_returns_only_the_newest_member_tombstones(store: Store<'_>) {
    let versions = 3..=LOAD_TOMBSTONES_MAX as u64 + 3;
    let removed = versions.map(|version| removed_member("r", &format!("u{version}"), version, 1));
    let live = [tally("r"), member("r", "ann", 2, 2)];
    write(store, [rows(removed.chain(live))]).await;
    let rows = load(store, "r").await.rows;
    assert_eq!(rows.len(), LOAD_TOMBSTONES_MAX + 2);
    assert!(rows.iter().all(|row| row.state.version != Version(3)));
}

pub async fn purging_a_message_makes_a_room_stale(store: Store<'_>) {
    for (room, window_start) in [("inside", 2), ("outside", 3), ("expired", 1)] {
        let from = if room == "expired" { "ann" } else { "bob" };
        let at = if room == "expired" { 1 } else { 2 };
        let records = [message(from, "m", "0", at), message("ann", "n", "0", 3)];
        let saved = save(room, 10, window_start, vec![list_row("ann", 1)]);
        write(store, [messages(room, records), saved]).await;
    }
    let other = save("other", 10, 1, vec![list_row("ann", 1)]);
    write(store, [messages("other", numbered([3])), other]).await;
    write(store, [removal(None, Some("bob"), 9)]).await;
    purge(store, Some(Version(2))).await;

    assert_eq!(
        sorted(&stale(store).await),
        ["expired", "inside", "outside"]
    );
    let list = list(store, "ann").await;
    assert_eq!(listed(&list), ["other"]);
    assert_eq!(sorted(&list.unlisted), ["expired", "inside", "outside"]);
    assert_eq!(load(store, "inside").await.checkpoint, Some(checkpoint(10)));
}

pub async fn purging_a_reaction_makes_a_room_stale(store: Store<'_>) {
    for (room, reactor) in [("erased", "bob"), ("other", "cy")] {
        let mut records = numbered(1..=2);
        records[0].reactions = reactions(&[(reactor, 3)]);
        let saved = save(room, 10, 1, vec![list_row("ann", 1)]);
        write(store, [messages(room, records), saved]).await;
    }
    write(store, [removal(None, Some("bob"), 9)]).await;
    purge(store, None).await;
    assert_eq!(stale(store).await, [name("erased")]);
}

pub async fn erasing_a_user_reaches_passive_rooms(store: Store<'_>) {
    let both = || vec![list_row("ann", 1), list_row("bob", 1)];
    let erasure = |version| Batch {
        erased_users: vec![(user("bob"), Version(version))],
        ..Batch::default()
    };
    let batches = [
        save("shared", 10, 1, both()),
        save("alone", 10, 1, vec![list_row("ann", 1)]),
        rows([tally("rejoined"), member("rejoined", "bob", 6, 6)]),
        erasure(5),
        erasure(1),
    ];
    write(store, batches).await;
    for _ in ["before the purge", "after it"] {
        let room = load(store, "shared").await;
        assert_eq!(room.erased_users, [(user("bob"), Version(5))]);
        assert_eq!(room.checkpoint, Some(checkpoint(10)));
        assert_eq!(load(store, "alone").await.erased_users, []);
        let list = list(store, "bob").await;
        assert_eq!((list.rooms.len(), list.unread), (0, 0));
        assert_eq!(list.unlisted, [name("rejoined")]);
        purge(store, None).await;
    }
    assert_eq!(stale(store).await, [name("shared")]);
    assert_eq!(list(store, "ann").await.unlisted, [name("shared")]);
}

pub async fn stale_rooms_are_selected_by_partition(store: Store<'_>) {
    let other = PartitionId(9);
    let mut batch = rows(["c", "a", "b"].map(tally));
    batch.rows[0].partition = other;
    write(store, [batch, touch("plain", 1)]).await;
    let has_stale_rooms = async || store.survey().await.unwrap().has_stale_rooms;
    assert!(!has_stale_rooms().await);

    let all = ["a", "b", "c", "plain", "unknown"].map(name);
    store.set_stale(&all, true).await.unwrap();
    assert!(has_stale_rooms().await);
    assert_eq!(sorted(&stale(store).await), ["a", "b"]);
    for (limit, expected) in [(2, 2), (9, 3)] {
        let found = store.stale_rooms(&[other, PARTITION], limit).await;
        assert_eq!(found.unwrap().len(), expected);
    }
    store.set_stale(&all[..3], false).await.unwrap();
    assert!(!has_stale_rooms().await);
}

pub async fn batches_give_the_same_data_in_any_order(store: Store<'_>) {
    let batches = |room: &str| {
        let mut edit = message("ann", "3", "33", 3);
        edit.revision = Version(6);
        let changed = |batch, offset| Batch {
            touched: touch(room, offset).touched,
            ..batch
        };
        let members = ["ann", "bob"].map(|user| member(room, user, 2, 2));
        [
            changed(rows(members.into_iter().chain([tally(room)])), 2),
            changed(messages(room, numbered(3..=4)), 4),
            save(room, 5, 3, vec![list_row("ann", 5), list_row("bob", 5)]),
            changed(messages(room, [edit]), 6),
            changed(rows([removed_member(room, "bob", 7, 7)]), 7),
            save(room, 8, 3, vec![list_row("ann", 8)]),
        ]
    };
    let orders: [&[usize]; 4] = [
        &[0, 1, 2, 3, 4, 5],
        &[5, 4, 3, 2, 1, 0],
        &[0, 1, 2, 3, 4, 5, 0, 1, 2, 3, 4],
        &[3, 4, 2, 2, 5, 1, 0],
    ];
    for (order, room) in orders.into_iter().zip(["a", "b", "c", "d"]) {
        let all = batches(room);
        let ordered: Vec<_> = order.iter().map(|index| all[*index].clone()).collect();
        write(store, ordered).await;
        let loaded = load(store, room).await;
        assert_eq!(loaded.checkpoint, Some(checkpoint(8)), "{order:?}");
        assert_eq!(loaded.messages[0].message.body(), "33", "{order:?}");
        assert_eq!(members(store, room).await, ["ann"], "{order:?}");
    }
    let ann = list(store, "ann").await;
    assert_eq!(listed(&ann), ["a", "b", "c", "d"]);
    assert!(ann.rooms.iter().all(|room| room.key.recency_ms == 8));
    let bob = list(store, "bob").await;
    assert_eq!((bob.rooms, bob.unlisted), (vec![], vec![]));
}
