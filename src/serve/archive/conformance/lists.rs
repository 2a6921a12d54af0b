//! Room lists.

use ringpost_chat::{Key, ListQuery, ListRow, ListSelection, TableKey, Value, Version};

use super::fixtures::{
    Store, large_body, list, list_query, list_row, listed, member, message, messages, name,
    numbered, removal, row, rows, save, sorted, tally, write,
};
use crate::batch::Batch;
use crate::store::LIST_BYTES_MAX;

/// The order of the rooms that [`fill`] creates.
const ORDER: [&str; 5] = ["newest", "tie", "B", "a", "oldest"];

/// Gives ann five passive rooms with 15 unread messages, and one unlisted room.
async fn fill(store: Store<'_>) {
    let keys = [(30, 1), (20, 2), (20, 1), (20, 1), (10, 9)];
    for ((room, (recency_ms, version)), alerting) in ORDER.into_iter().zip(keys).zip(1..) {
        let ann = ListRow {
            recency_version: Version(version),
            alerting,
            ..list_row("ann", recency_ms)
        };
        write(store, [save(room, 10, 1, vec![ann, list_row("bob", 1)])]).await;
    }
    let unlisted = [tally("unlisted"), member("unlisted", "ann", 9, 9)];
    write(store, [rows(unlisted)]).await;
}

fn with_last(room: &str, last_offset: u64) -> Batch {
    let row = ListRow {
        last_offset,
        ..list_row("ann", 1)
    };
    save(room, 10, 1, vec![row])
}

pub async fn a_list_is_sorted_and_paged(store: Store<'_>) {
    fill(store).await;
    for limit in [1, 2, 5] {
        let mut after = None;
        let mut pages = ORDER.chunks(limit as usize).peekable();
        while let Some(expected) = pages.next() {
            let query = ListQuery {
                selection: ListSelection::Page { after, limit },
                ..list_query("ann", limit)
            };
            let list = store.list(&[], &query).await.unwrap();
            assert_eq!(listed(&list), expected);
            assert_eq!(list.has_more, pages.peek().is_some());
            assert_eq!(list.unread, 15);
            assert_eq!(list.unlisted, [name("unlisted")]);
            after = list.rooms.last().map(|room| room.key.clone());
        }
    }
}

pub async fn a_list_excludes_active_and_erased_memberships(store: Store<'_>) {
    fill(store).await;
    let query = ListQuery {
        active: ["newest", "oldest", "unlisted"].map(name).into(),
        ..list_query("ann", 3)
    };
    let list = store.list(&[], &query).await.unwrap();
    assert_eq!(listed(&list), ["tie", "B", "a"]);
    assert_eq!((list.has_more, list.unread), (false, 9));
    assert_eq!(list.unlisted, []);

    for (erased, unlisted) in [(2, 1), (9, 0)] {
        let query = ListQuery {
            erased: Version(erased),
            ..list_query("ann", 9)
        };
        let list = store.list(&[], &query).await.unwrap();
        assert_eq!((list.rooms.len(), list.unread), (0, 0));
        assert_eq!(list.unlisted.len(), unlisted);
    }
}

pub async fn a_list_has_each_rooms_data_and_last_message(store: Store<'_>) {
    let key = Key::Table(TableKey::new("room_data", ""));
    let data = row("a", key, Value::Encoded([1, 2].into()), 3, 3);
    let batches = [
        messages("a", numbered(4..=6)),
        messages("b", numbered([4])),
        rows([data.clone()]),
        with_last("a", 5),
        with_last("b", 4),
        with_last("c", 0),
        removal(None, Some("ann"), 4),
    ];
    write(store, batches).await;
    let list = list(store, "ann").await;
    let [a, b, c] = &list.rooms[..] else {
        panic!("{list:?}");
    };
    assert_eq!((a.alerting, &a.summary[..]), (1, &b"ann"[..]));
    assert_eq!((&a.data, &a.last), (&Some(data), &numbered([5]).pop()));
    assert_eq!((&b.data, &b.last, &c.last), (&None, &None, &None));

    let query = ListQuery {
        is_brief: true,
        ..list_query("ann", 9)
    };
    let brief = store.list(&[], &query).await.unwrap();
    assert_eq!(listed(&brief), ["a", "b", "c"]);
    let a = &brief.rooms[0];
    assert_eq!(
        (&a.summary[..], &a.data, &a.last),
        (&b"ann"[..], &None, &None)
    );
}

pub async fn a_selection_by_name_covers_only_those_rooms(store: Store<'_>) {
    fill(store).await;
    let other = [tally("other"), member("other", "ann", 9, 9)];
    write(store, [rows(other)]).await;
    let named = ["a", "unknown", "B", "newest", "unlisted", "tie"];
    let query = ListQuery {
        selection: ListSelection::Named(named.map(name).into()),
        active: vec![name("tie")],
        ..list_query("ann", 0)
    };
    let list = store.list(&[], &query).await.unwrap();
    assert_eq!(listed(&list), ["newest", "B", "a"]);
    assert_eq!(sorted(&list.unlisted), ["unlisted"]);
    assert_eq!((list.has_more, list.unread), (false, 8));
}

pub async fn large_messages_end_a_list_early(store: Store<'_>) {
    let body = large_body(LIST_BYTES_MAX / 2);
    for (room, body) in [("a", &*body), ("b", &*body), ("c", "0")] {
        let last = messages(room, [message("ann", "m", body, 4)]);
        write(store, [last, with_last(room, 4)]).await;
    }
    let list = list(store, "ann").await;
    assert_eq!(listed(&list), ["a", "b"]);
    assert_eq!((list.has_more, list.unread), (true, 3));
}
