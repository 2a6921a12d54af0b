//! The reads of backups, restores and imports.

use std::collections::BTreeMap;

use ringpost_chat::features::backup::recall::{RecallQuery, Recalled};
use ringpost_chat::{Key, MessageName, MessageRecord, PageQuery, SortKey, Value, Version};
use ringpost_common::id::StreamKey;

use super::fixtures::{
    Store, history, load, member, members, message, messages, name, numbered, offsets, page_query,
    removal, removed_member, row, rows, stream, tally, user, write,
};
use crate::batch::Batch;
use crate::store::Side;

fn erasure(name: &str, version: u64) -> Batch {
    Batch {
        erased_users: vec![(user(name), Version(version))],
        ..Batch::default()
    }
}

/// Gives the room `r` and the user `eve` a tombstone of every kind.
async fn write_tombstones(store: Store<'_>) {
    let batches = [
        removal(Some("r"), None, 1),
        removal(Some("r"), Some("bob"), 2),
        removal(None, Some("eve"), 3),
        erasure("eve", 4),
        rows([
            tally("r"),
            row("r", Key::Members, Value::Removed, 5, 5),
            member("r", "ann", 6, 6),
            removed_member("r", "cy", 7, 7),
            removed_member("r", "bob", 8, 8),
        ]),
    ];
    write(store, batches).await;
}

fn tombstones<const N: usize>(all: [(Key, u64); N]) -> BTreeMap<Key, Version> {
    all.map(|(key, version)| (key, Version(version))).into()
}

pub async fn streams_are_listed_whatever_the_archive_has_of_them(store: Store<'_>) {
    let batches = [
        messages("b", numbered(1..=3)),
        rows([tally("b"), tally("Z"), removed_member("é", "ann", 1, 1)]),
        removal(Some("a"), None, 1),
        removal(None, Some("zoe"), 1),
        erasure("eve", 1),
    ];
    write(store, batches).await;
    let inboxes = ["eve", "zoe"].map(|name| StreamKey::Inbox(user(name)));
    let all = [&inboxes[..], &["Z", "a", "b", "é"].map(stream)].concat();
    assert_eq!(store.streams(&[], None, 100).await.unwrap(), all);
    for (index, after) in all.iter().enumerate() {
        let page = store.streams(&[], Some(after), 2).await.unwrap();
        assert_eq!(page, all[index + 1..all.len().min(index + 3)]);
    }
}

pub async fn streams_fit_until_one_reaches_the_size(store: Store<'_>) {
    assert_eq!(store.estimate_messages().await, Ok(0));
    let crowd = (0..100).map(|number| member("crowd", &format!("u{number}"), 1, 1));
    let large = message("ann", "1", &"1".repeat(20_000), 1);
    let batches = [
        messages("short", numbered(1..=3)),
        messages("long", numbered(1..=100)),
        messages("large", [large]),
        rows(crowd),
    ];
    write(store, batches).await;
    assert_eq!(store.estimate_messages().await, Ok(104));
    for room in ["long", "large", "crowd"] {
        let streams = ["short", "unknown", room, "short"].map(stream);
        for (bytes_max, count) in [(1, 1), (10_000, 3), (100_000, 4)] {
            assert_eq!(
                store.fitting(&streams, bytes_max).await,
                Ok(count),
                "{room}"
            );
        }
    }
}

pub async fn pages_of_many_streams_equal_single_pages(store: Store<'_>) {
    let batches = [
        messages("a", numbered(1..=9)),
        messages("b", numbered(1..=6)),
        removal(Some("b"), None, 4),
    ];
    write(store, batches).await;
    let key = |at| SortKey {
        version: Version(at),
        offset: at,
    };
    let starts = [("a", 0), ("unknown", 0), ("b", 0), ("a", 7)];
    for bytes_max in [1, 1000] {
        let all = starts.map(|(room, at)| (stream(room), key(at)));
        let pages = store.pages_after(&[], &all, 3, bytes_max).await.unwrap();
        assert_eq!(pages.len(), starts.len());
        for ((room, at), page) in starts.into_iter().zip(pages) {
            let query = PageQuery {
                is_forward: true,
                bytes_max,
                ..page_query(room, 3)
            };
            assert_eq!(page.0.is_empty(), room == "unknown");
            assert_eq!(
                Ok(page),
                store.page(&[], &query, Side::After(key(at))).await
            );
        }
    }
}

pub async fn the_last_messages_through_an_offset_skip_removed_ones(store: Store<'_>) {
    let batches = [messages("r", numbered(1..=9)), removal(Some("r"), None, 2)];
    write(store, batches).await;
    let ends =
        [("r", 4), ("unknown", 4), ("r", 2), ("r", 100)].map(|(room, at)| (stream(room), at));
    let found = store.last_through(&[], &ends).await.unwrap();
    let found: Vec<_> = found.iter().map(|records| offsets(records)).collect();
    assert_eq!(found, [&[4, 3][..], &[], &[], &[9, 8, 7, 6, 5]]);
}

pub async fn tombstones_are_paged_by_member(store: Store<'_>) {
    write_tombstones(store).await;
    let page = async |stream: &StreamKey, after: Option<&str>| -> BTreeMap<_, _> {
        let starts = [
            (self::stream("other"), None),
            (stream.clone(), after.map(user)),
        ];
        let [other, page] = store
            .tombstones(&[], &starts, 1)
            .await
            .unwrap()
            .try_into()
            .unwrap();
        assert_eq!(other, []);
        page.into_iter().collect()
    };
    let first = tombstones([
        (Key::Messages, 1),
        (Key::MessagesFrom(user("bob")), 2),
        (Key::Members, 5),
        (Key::Member(user("bob")), 8),
    ]);
    assert_eq!(page(&stream("r"), None).await, first);
    let second = tombstones([(Key::Member(user("cy")), 7)]);
    assert_eq!(page(&stream("r"), Some("bob")).await, second);
    assert_eq!(page(&stream("r"), Some("cy")).await, tombstones([]));
    let erased = tombstones([(Key::Sent, 3), (Key::Rooms, 4)]);
    assert_eq!(page(&StreamKey::Inbox(user("eve")), None).await, erased);
    assert_eq!(page(&stream("eve"), None).await, tombstones([]));
}

pub async fn a_recall_finds_the_named_messages_and_users(store: Store<'_>) {
    write_tombstones(store).await;
    let reused = message("ann", "10", "0", 5_000_000);
    write(
        store,
        [messages("r", numbered(10..=11).into_iter().chain([reused]))],
    )
    .await;
    let in_room = RecallQuery {
        stream: stream("r"),
        messages: ["10", "12"].map(|id| MessageName::new("ann", id)).into(),
        users: ["ann", "cy", "eve"].map(user).into(),
        changed_after: Version::default(),
    };
    let in_inbox = RecallQuery {
        stream: StreamKey::Inbox(user("eve")),
        users: [].into(),
        ..in_room.clone()
    };
    let results = store.recall(&[], &[in_inbox, in_room]).await.unwrap();
    let [of_inbox, recalled] = results.try_into().unwrap();
    let mut versions: Vec<_> = recalled.messages.iter().map(|it| it.version.0).collect();
    versions.sort_unstable();
    assert_eq!(
        (versions, recalled.has_changes),
        (vec![10, 5_000_000], true)
    );
    let expected = tombstones([
        (Key::Messages, 1),
        (Key::MessagesFrom(user("eve")), 3),
        (Key::Members, 5),
        (Key::Member(user("cy")), 7),
        (Key::Member(user("eve")), 4),
    ]);
    assert_eq!(recalled.tombstones, expected);

    let expected = Recalled {
        tombstones: tombstones([(Key::Rooms, 4)]),
        ..Recalled::default()
    };
    assert_eq!(of_inbox, expected);
}

pub async fn a_recall_finds_a_change_to_any_message(store: Store<'_>) {
    let edited = MessageRecord {
        revision: Version(50),
        ..message("ann", "old", "1", 1)
    };
    write(
        store,
        [messages("r", numbered(10..=20).into_iter().chain([edited]))],
    )
    .await;
    let queries = [49, 50].map(|version| RecallQuery {
        changed_after: Version(version),
        ..RecallQuery::new(stream("r"))
    });
    let results = store.recall(&[], &queries).await.unwrap();
    let found: Vec<_> = results.iter().map(|it| it.has_changes).collect();
    assert_eq!(found, [true, false]);
}

pub async fn a_discard_leaves_only_tombstones(store: Store<'_>) {
    write_tombstones(store).await;
    let other = rows([tally("other"), member("other", "ann", 6, 6)]);
    let [in_room, in_other] = ["r", "other"].map(|room| messages(room, numbered(10..=11)));
    write(store, [other, in_room, in_other]).await;
    let starts = [(stream("r"), None)];
    let before = store.tombstones(&[], &starts, 10).await;

    let replacement = Batch {
        discarded: vec![name("r")],
        messages: messages("r", numbered([12])).messages,
        ..rows([
            row("r", Key::Tally, tally("r").state.value, 6, 13),
            member("r", "dee", 6, 13),
        ])
    };
    write(store, [replacement]).await;
    assert_eq!(offsets(&history(store, "r").await), [12]);
    assert_eq!(members(store, "r").await, ["dee"]);
    assert_eq!(store.tombstones(&[], &starts, 10).await, before);
    assert_eq!(members(store, "other").await, ["ann"]);
    assert_eq!(load(store, "other").await.messages.len(), 2);
}
