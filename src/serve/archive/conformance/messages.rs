//! Messages, their reactions and their removals.

use ringpost_chat::{
    Count, Mentions, Message, MessageRecord, MessageState, Meta, PageQuery, Sender, SortKey,
    Version,
};
use ringpost_common::id::SessionId;

use super::fixtures::{
    DEDUPE_MS, Store, find, history, large_body, load, message, messages, numbered, offsets,
    page_query, position, purge, reactions, removal, rows, stream, tally, write,
};
use crate::batch::{Batch, GapRow};
use crate::store::{NUMBERS_MAX, Side};

/// Returns a revision of ann's message `m` at offset 1.
fn edited(body: &str, revision: u64) -> MessageRecord {
    MessageRecord {
        revision: Version(revision),
        ..message("ann", "m", body, 1)
    }
}

fn deleted(record: MessageRecord) -> MessageRecord {
    MessageRecord {
        message: record.message.deleted(),
        ..record
    }
}

async fn bodies(store: Store<'_>, room: &str) -> Vec<String> {
    let body = |record: MessageRecord| record.message.body().to_owned();
    history(store, room).await.into_iter().map(body).collect()
}

pub async fn a_message_is_read_as_it_was_written(store: Store<'_>) {
    let meta = Meta {
        session: Some(SessionId(5)),
        session_info: r#"{"a":1}"#,
        tags: r#"{"b":"c"}"#,
        is_silent: true,
        mentions: Some(Mentions("bob\ncy")),
        state: Some(MessageState::Cancelled),
        ..Meta::default()
    };
    let (id, body) = ("nul\0'id", r#"{ "n": 1.0e0, "s": "\u0000é" }"#);
    let mut record = MessageRecord {
        message: Message::joined("ann", id, meta, body, 1_550_000_000_001, false),
        revision: Version(9),
        reactions: reactions(&[("cy", 7), ("bob", 8)]),
        count: Count {
            number: 2,
            sender: Sender::Behind,
        },
        ..message("ann", id, body, 3)
    };
    record.message.set_from_backend();
    let gap = GapRow {
        id: "gap".into(),
        stream: None,
        count: 1,
        first_ts: 1,
        last_ts: 2,
    };
    let batch = Batch {
        gaps: vec![gap],
        ..messages("r", [record.clone()])
    };
    write(store, [rows([tally("r")]), batch.clone(), batch]).await;

    assert_eq!(find(store, "r", "ann", id).await.as_ref(), Some(&record));
    assert_eq!(find(store, "other", "ann", id).await, None);
    assert_eq!(find(store, "r", "bob", id).await, None);
    let expected = [record];
    assert_eq!(history(store, "r").await, expected);
    assert_eq!(load(store, "r").await.messages, expected);
}

pub async fn the_newest_revision_wins_and_a_delete_is_final(store: Store<'_>) {
    let each = |records: Vec<MessageRecord>| records.into_iter().map(|one| messages("r", [one]));
    let revisions = vec![edited("1", 0), edited("3", 3), edited("2", 2)];
    write(store, each(revisions)).await;
    assert_eq!(history(store, "r").await, [edited("3", 3)]);

    write(store, each(vec![deleted(edited("0", 2)), edited("9", 9)])).await;
    assert_eq!(history(store, "r").await, [deleted(edited("0", 2))]);
}

pub async fn a_retry_moves_a_message_and_keeps_its_first_position(store: Store<'_>) {
    let mut first = edited("2", 2);
    first.count.sender = Sender::CaughtUp;
    let retry = message("ann", "m", "1", 50);
    write(
        store,
        [first.clone(), retry.clone()].map(|one| messages("r", [one])),
    )
    .await;

    let mut expected = retry;
    (expected.message, expected.revision) = (first.message, first.revision);
    expected.count.sender = Sender::CaughtUp;
    assert_eq!(history(store, "r").await, [expected]);
    for offset in [1, 50] {
        let found = store.near(&[], &stream("r"), offset, offset).await.unwrap();
        let [(at, record)] = &found[..] else {
            panic!("{found:?}");
        };
        assert_eq!((*at, record.position), (position(offset), position(50)));
    }
}

pub async fn a_reused_id_names_a_new_message_whose_delete_reaches_the_old_one(store: Store<'_>) {
    let window = Version::at_ms(DEDUPE_MS).0;
    let [old, new, newest] =
        [1, 2, 3].map(|number| message("ann", "m", &number.to_string(), number * window));
    write(store, [messages("r", [old.clone(), new.clone(), newest])]).await;
    assert_eq!(bodies(store, "r").await, ["1", "2", "3"]);
    let found = find(store, "r", "ann", "m").await.unwrap();
    assert_eq!(found.message.body(), "3");

    write(store, [deleted(new), old].map(|one| messages("r", [one]))).await;
    assert_eq!(bodies(store, "r").await, ["null", "null", "3"]);
    assert!(history(store, "r").await[0].message.is_deleted());
}

pub async fn removals_hide_messages_before_and_after_the_purge(store: Store<'_>) {
    let all = || {
        let senders = ["ann", "bob", "cy", "ann", "bob", "cy"].into_iter();
        senders
            .zip(1..)
            .map(|(from, at)| message(from, &at.to_string(), "0", at))
    };
    let rooms = ["cleared", "muted", "untouched"];
    write(store, [rows(rooms.map(tally))]).await;
    write(store, rooms.map(|room| messages(room, all()))).await;
    let removals = [
        removal(Some("cleared"), None, 4),
        removal(Some("cleared"), None, 2),
        removal(Some("muted"), Some("ann"), 4),
        removal(None, Some("cy"), 3),
    ];
    write(store, removals).await;

    for step in ["hidden", "purged", "written late"] {
        let expected = [&[5, 6][..], &[2, 5, 6], &[1, 2, 4, 5, 6]];
        for (room, expected) in rooms.into_iter().zip(expected) {
            assert_eq!(offsets(&history(store, room).await), expected, "{step}");
            assert_eq!(offsets(&load(store, room).await.messages), expected);
            assert_eq!(find(store, room, "cy", "3").await, None);
            // Only this read shows which rows exist.
            let stored = store.near(&[], &stream(room), 0, 9).await.unwrap();
            assert!(step == "hidden" || stored.len() == expected.len(), "{step}");
        }
        match step {
            "hidden" => purge(store, None).await,
            _ => write(store, rooms.map(|room| messages(room, all()))).await,
        }
    }
}

pub async fn a_retry_after_a_removal_does_not_restore_the_removed_text(store: Store<'_>) {
    let batches = [
        messages("r", [edited(r#""secret""#, 2)]),
        removal(Some("r"), None, 3),
        messages("r", [message("ann", "m", "4", 4)]),
    ];
    write(store, batches).await;
    assert_eq!(bodies(store, "r").await, ["4"]);
    purge(store, None).await;
    assert_eq!(bodies(store, "r").await, ["4"]);
}

pub async fn removing_a_sender_removes_its_reactions(store: Store<'_>) {
    let reacted = |all: &[_], revision| MessageRecord {
        reactions: reactions(all),
        ..edited("1", revision)
    };
    let all = [("bob", 2), ("cy", 3), ("dan", 9)];
    let batches = [
        messages("r", [reacted(&all, 9)]),
        messages("other", [reacted(&all, 9)]),
        removal(Some("r"), Some("bob"), 5),
        removal(None, Some("cy"), 5),
        removal(None, Some("dan"), 5),
    ];
    write(store, batches).await;
    purge(store, None).await;
    assert_eq!(history(store, "r").await, [reacted(&[("dan", 9)], 9)]);
    let kept = [("bob", 2), ("dan", 9)];
    assert_eq!(history(store, "other").await, [reacted(&kept, 9)]);

    write(store, [messages("r", [reacted(&all, 10)])]).await;
    assert_eq!(history(store, "r").await, [reacted(&[("dan", 9)], 10)]);
}

pub async fn pages_run_from_a_key_in_both_directions(store: Store<'_>) {
    let mut records = numbered(1..=9);
    // The offset breaks ties.
    records[4].version = Version(4);
    write(store, [messages("r", records)]).await;
    let key = |version, offset| SortKey {
        version: Version(version),
        offset,
    };
    let query = |count, visible_from, bytes_max| PageQuery {
        visible_from: Version(visible_from),
        bytes_max,
        ..page_query("r", count)
    };
    let before = |version, offset| Side::Before(Some(key(version, offset)));
    let after = |version, offset| Side::After(key(version, offset));
    let any = usize::MAX;
    for (query, side, expected, more) in [
        (query(2, 0, any), Side::Before(None), &[9, 8, 7][..], true),
        (query(2, 0, any), before(4, 5), &[4, 3, 2], true),
        (query(2, 0, any), before(3, 3), &[2, 1], false),
        (query(9, 4, any), before(7, 7), &[6, 5, 4], false),
        (query(9, 0, 2), Side::Before(None), &[9, 8], true),
        (query(4, 0, any), after(4, 4), &[5, 6, 7], true),
        (query(4, 0, any), after(7, 7), &[8, 9], false),
        (query(4, 8, any), after(1, 1), &[8, 9], false),
    ] {
        let (records, has_more) = store.page(&[], &query, side).await.unwrap();
        assert_eq!((&offsets(&records)[..], has_more), (expected, more));
    }
}

pub async fn near_returns_the_lowest_offsets_without_content(store: Store<'_>) {
    write(store, [messages("r", numbered(1..=120))]).await;
    for (first, last, expected) in [(10, u64::MAX, 10..=109), (3, 5, 3..=5)] {
        let mut found = store.near(&[], &stream("r"), first, last).await.unwrap();
        found.sort_by_key(|(at, _)| at.offset);
        assert!(found.iter().map(|(at, _)| at.offset).eq(expected));
        assert!(found.iter().all(|(_, one)| one.message.body() == "null"));
    }
}

pub async fn numbers_are_those_of_the_first_and_the_newest_messages(store: Store<'_>) {
    let numbers = async || {
        let mut numbers = store.numbers(&[], &stream("r")).await.unwrap();
        numbers.sort_unstable();
        numbers
    };
    assert_eq!(numbers().await.len(), 0);
    let mut records = numbered(1..=4);
    records[0].count.number = 0;
    records[2].message = records[2].message.deleted();
    write(store, [messages("r", records)]).await;
    assert_eq!(numbers().await, [2, 2, 4]);

    let newest = 5..5 + NUMBERS_MAX as u64;
    write(store, [messages("r", numbered(newest.clone()))]).await;
    assert!(
        numbers()
            .await
            .into_iter()
            .eq([2].into_iter().chain(newest))
    );
}

pub async fn the_purge_deletes_expired_messages(store: Store<'_>) {
    assert_eq!(store.purge(Some(Version(9))).await, Ok(false));
    let large = message("ann", "large", &large_body(100_000), 1);
    write(
        store,
        [messages("r", [large]), messages("r", numbered(2..=4))],
    )
    .await;
    assert_eq!(store.purge(None).await, Ok(false));
    assert_eq!(store.purge(Some(Version(3))).await, Ok(true));
    purge(store, Some(Version(3))).await;
    assert_eq!(offsets(&history(store, "r").await), [3, 4]);
}
