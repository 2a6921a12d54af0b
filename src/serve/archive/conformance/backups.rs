//! The reads of backups, restores and imports.

use std::collections::BTreeMap;

use ringpost_chat::features::backup::recall::{RecallQuery, Recalled};
use ringpost_chat::{Key, MessageName, MessageRecord, Value, Version};
use ringpost_common::id::StreamKey;

use super::fixtures::{
    Store, history, load, member, members, message, messages, name, numbered, offsets, removal,
    removed_member, row, rows, stream, tally, user, write,
};
use crate::batch::Batch;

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

pub async fn tombstones_are_paged_by_member(store: Store<'_>) {
    write_tombstones(store).await;
    let page = async |stream: &StreamKey, after: Option<&str>| -> BTreeMap<_, _> {
        let after = after.map(user);
        let page = store.tombstones(&[], stream, after.as_ref(), 1).await;
        page.unwrap().into_iter().collect()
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
    let before = store.tombstones(&[], &stream("r"), None, 10).await;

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
    assert_eq!(store.tombstones(&[], &stream("r"), None, 10).await, before);
    assert_eq!(members(store, "other").await, ["ann"]);
    assert_eq!(load(store, "other").await.messages.len(), 2);
}
