//! Tests for what a new feature gets by declaring a [`Table`] and its [`Command`]s.

mod cluster;

use ringpost_common::rpc::Rpc;
use serde::{Deserialize, Serialize};

use self::cluster::Cluster;
use super::*;
use crate::features::erasure::{EraseRoom, EraseUser};
use crate::features::room_index;
use crate::model::limits::Author;
use crate::{COMMANDS, Scope, Table, TableKey, Usage, size_of_row, table};

/// A user's private notes, by title.
struct Notes;

impl Table for Notes {
    const NAME: &'static str = "notes";
    const SCOPE: Scope = Scope::User;
    const ROWS_MAX: usize = 4;
    const VALUE_BYTES_MAX: usize = 4096;
    type Key = String;
    type Value = String;
}

/// A second table in the inbox. Its rows sort right after those of [`Notes`].
struct Visits;

impl Table for Visits {
    const NAME: &'static str = "notes_visits";
    const SCOPE: Scope = Scope::User;
    const ROWS_MAX: usize = 1;
    const VALUE_BYTES_MAX: usize = 9;
    type Key = ();
    type Value = u64;
}

struct Topic;

impl Table for Topic {
    const NAME: &'static str = "topic";
    const SCOPE: Scope = Scope::Room;
    const ROWS_MAX: usize = 1;
    const VALUE_BYTES_MAX: usize = 100;
    type Key = ();
    type Value = String;
}

/// Writes a note, or deletes it if `text` is `None`.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct SetNote {
    user: UserId,
    title: String,
    text: Option<String>,
}

impl Rpc for SetNote {
    const NAME: &'static str = "set_note";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.user).into())
    }
}

impl Command for SetNote {
    const MODE: Mode = Mode::Write;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<(), Outcome> {
        let inbox = StreamKey::from(&self.user);
        match self.text {
            Some(text) => tx.put::<Notes>(&inbox, &self.title, text)?,
            None => _ = tx.delete::<Notes>(&inbox, &self.title),
        }
        Ok(())
    }
}

/// Returns ann's notes as `title=text`.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct ListNotes;

impl Rpc for ListNotes {
    const NAME: &'static str = "list_notes";
    type Reply = Vec<String>;

    fn stream(&self) -> Option<StreamKey> {
        Some(inbox())
    }
}

impl Command for ListNotes {
    const MODE: Mode = Mode::Query;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<Vec<String>, Outcome> {
        Ok(notes(tx.view()))
    }
}

/// Increments ann's visits, which is not idempotent, and replies with their number.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Visit {
    id: u8,
}

impl Rpc for Visit {
    const NAME: &'static str = "visit";
    type Reply = u64;

    fn stream(&self) -> Option<StreamKey> {
        Some(inbox())
    }
}

impl Command for Visit {
    const MODE: Mode = Mode::Write;

    fn id(&self) -> Option<MessageKey> {
        Some(MessageKey([self.id; 16]))
    }

    fn execute(self, tx: &mut Transaction<'_>) -> Result<u64, Outcome> {
        let visits = tx.get::<Visits>(&inbox(), &()).unwrap_or_default();
        if tx.is_retry() {
            return Ok(visits);
        }
        tx.put::<Visits>(&inbox(), &(), visits + 1)?;
        Ok(visits + 1)
    }
}

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn inbox() -> StreamKey {
    StreamKey::Inbox(user("ann"))
}

fn name() -> RoomName {
    RoomName::new("r").unwrap()
}

fn room() -> StreamKey {
    StreamKey::Room(name())
}

fn put(title: &str, text: &str) -> SetNote {
    SetNote {
        user: user("ann"),
        title: title.to_owned(),
        text: Some(text.to_owned()),
    }
}

fn delete(title: &str) -> SetNote {
    SetNote {
        text: None,
        ..put(title, "")
    }
}

fn erase_user() -> EraseUser {
    EraseUser {
        user: user("ann"),
        id: None,
    }
}

fn erase_room() -> EraseRoom {
    EraseRoom {
        room: name(),
        id: None,
    }
}

fn notes(view: crate::View<'_>) -> Vec<String> {
    let rows = view.scan::<Notes>(&inbox(), None);
    rows.map(|(title, text)| format!("{title}={text}"))
        .collect()
}

const NO_NOTES: [&str; 0] = [];

/// A node that is alone. A user's quota is 10,000 bytes, and tombstones expire after a minute.
struct Node {
    world: World,
    store: TestStore,
}

impl Node {
    fn new() -> Self {
        let mut world = World::new(&["n1"]);
        world.budget = Arc::new(Budget::new(1_000_000, 1));
        world.config.absence_ms = 60_000;
        let store = world.store();
        Self { world, store }
    }

    fn call<C: Command>(&mut self, command: C) -> Result<C::Reply, Outcome> {
        self.store.call(&self.world.context(), command)
    }

    fn view(&self, stream: &StreamKey) -> crate::View<'_> {
        self.store.view_of(&self.world.context(), stream).unwrap()
    }

    fn notes(&mut self) -> Vec<String> {
        self.store.ask(&self.world.context(), ListNotes).unwrap()
    }

    fn add_members(&mut self, names: &[&str]) {
        let add = names.iter().copied().map(user).collect();
        self.call(UpdateMembers {
            add,
            ..empty_update(name())
        })
        .unwrap();
    }

    fn set_topic(&mut self, topic: &str) -> Result<(), Outcome> {
        let ctx = self.world.context();
        self.store.write_to(&ctx, &room(), |tx| {
            tx.put::<Topic>(&room(), &(), topic.to_owned())
        })
    }

    fn topic(&self) -> Option<String> {
        self.view(&room()).get::<Topic>(&room(), &())
    }

    fn backup(&mut self, stream: &StreamKey) -> Vec<SavedStream> {
        let ctx = self.world.context();
        let cursor = Cursor {
            backup: 1,
            content: crate::Content::Memory,
            partition: ctx.partition(stream),
            place: Bookmark::Start,
        };
        let part = self.store.save(&ctx, &cursor).unwrap();
        assert_eq!(part.next, None);
        part.streams
    }

    fn restore(&mut self, streams: &[SavedStream]) {
        let ctx = self.world.context();
        self.store
            .restore(&ctx, ctx.partition(&streams[0].stream), streams.to_vec());
    }

    fn wait(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.world.now += Duration::from_secs(1);
            self.store.tick(&self.world.context());
        }
    }

    /// Returns the memory in ann's quota, in bytes.
    fn charged(&self) -> usize {
        self.world.budget.usage_of(Author::user("ann")).total()
    }
}

#[test]
fn commands_have_distinct_names() {
    let names: BTreeSet<_> = COMMANDS.iter().map(|handler| handler.rpc.name).collect();
    assert_eq!(names.len(), COMMANDS.len());
}

#[test]
fn rows_are_replicated_and_survive_failovers_and_a_backfill() {
    let mut cluster = Cluster::new();
    for command in [put("a", "1"), put("b", "2"), delete("b")] {
        cluster.call(command).unwrap();
    }
    let key = table::key_of::<Notes>(&"a".to_owned());
    let stored =
        |replica: &Replica| table::decode::<Notes>(&replica.rows().get(&inbox(), &key)?.value);
    let copies: Vec<_> = cluster
        .replicas(&inbox())
        .into_iter()
        .filter_map(stored)
        .collect();
    assert_eq!(copies, ["1"; 2]);
    assert_eq!(cluster.backfilled_rows, 0);

    // The follower takes over, and backfills the third node with the row and the tombstone.
    cluster.fail(cluster.owner(&inbox()));
    assert_eq!(notes(cluster.view(&inbox())), ["a=1"]);
    assert_eq!(cluster.backfilled_rows, 2);

    cluster.fail(cluster.owner(&inbox()));
    let view = cluster.view(&inbox());
    assert_eq!(notes(view), ["a=1"]);
    assert!(!view.replica.history().has_loss());
}

#[test]
fn readers_see_writes_and_deletes_only_once_they_commit() {
    let mut cluster = Cluster::new();
    for title in ["changed", "deleted"] {
        cluster.call(put(title, "1")).unwrap();
    }
    let get = |cluster: &Cluster| {
        let view = cluster.view(&inbox());
        ["added", "changed", "deleted"].map(|title| view.get::<Notes>(&inbox(), &title.to_owned()))
    };
    let text = |text: &str| Some(text.to_owned());

    for command in [
        put("added", "1"),
        put("changed", "2"),
        put("changed", "3"),
        delete("deleted"),
    ] {
        cluster.submit(command);
    }
    assert_eq!(get(&cluster), [None, text("1"), text("1")]);
    assert_eq!(notes(cluster.view(&inbox())), ["changed=1", "deleted=1"]);
    cluster.deliver();
    assert_eq!(get(&cluster), [text("1"), text("3"), None]);
    assert_eq!(notes(cluster.view(&inbox())), ["added=1", "changed=3"]);

    cluster.submit(erase_user());
    assert_eq!(notes(cluster.view(&inbox())), ["added=1", "changed=3"]);
    cluster.deliver();
    assert_eq!(notes(cluster.view(&inbox())), NO_NOTES);
}

#[test]
fn a_transaction_sees_uncommitted_writes() {
    let mut cluster = Cluster::new();
    cluster.submit(Visit { id: 1 });
    assert_eq!(cluster.call(Visit { id: 2 }), Ok(2));
}

#[test]
fn a_scan_resumes_after_a_key_and_stays_within_its_table_and_stream() {
    let mut node = Node::new();
    for title in ["b", "", "a"] {
        node.call(put(title, "1")).unwrap();
    }
    node.call(Visit { id: 1 }).unwrap();
    let ctx = node.world.context();
    let mut others = (0..).map(|number| user(&format!("u{number}")));
    let neighbor = others
        .find(|user| ctx.partition(&user.into()) == ctx.partition(&inbox()))
        .unwrap();
    node.call(SetNote {
        user: neighbor,
        ..put("c", "1")
    })
    .unwrap();

    assert_eq!(node.notes(), ["=1", "a=1", "b=1"]);
    let view = node.view(&inbox());
    let rest = view.scan::<Notes>(&inbox(), Some(&"a".to_owned()));
    assert_eq!(rest.map(|(title, _)| title).collect::<Vec<_>>(), ["b"]);
    assert_eq!(
        view.scan::<Visits>(&inbox(), None).collect::<Vec<_>>(),
        [((), 1)]
    );
}

#[test]
fn a_full_table_accepts_only_replacements_until_a_row_is_deleted() {
    let mut node = Node::new();
    node.call(Visit { id: 1 }).unwrap();
    for number in 0..Notes::ROWS_MAX {
        node.call(put(&number.to_string(), "1")).unwrap();
    }
    assert_eq!(node.call(put("more", "1")), Err(Outcome::TooMany));
    node.call(put("0", "2")).unwrap();
    node.call(delete("1")).unwrap();
    node.call(put("more", "1")).unwrap();
    assert_eq!(node.call(put("1", "1")), Err(Outcome::TooMany));
    assert_eq!(node.notes(), ["0=2", "2=1", "3=1", "more=1"]);
}

#[test]
fn oversized_keys_and_values_are_rejected_without_a_write() {
    let mut node = Node::new();
    let title = "t".repeat(TableKey::NAME_BYTES_MAX);
    // The encoding adds a header of three bytes.
    let text = "x".repeat(Notes::VALUE_BYTES_MAX - 3);
    node.call(put(&title, &text)).unwrap();
    let end = node.view(&inbox()).replica.end();
    for command in [
        put(&format!("{title}t"), ""),
        put(&title, &format!("{text}x")),
    ] {
        assert_eq!(node.call(command), Err(Outcome::DataTooLarge));
    }
    assert_eq!(node.view(&inbox()).replica.end(), end);
}

#[test]
fn rows_count_toward_their_users_quota_until_they_are_deleted() {
    let mut node = Node::new();
    let text = "x".repeat(4000);
    node.call(put("a", &text)).unwrap();
    let key = table::key_of::<Notes>(&"a".to_owned());
    let size = size_of_row(&inbox(), &key, &table::encode::<Notes>(text.clone()));
    assert_eq!(
        (node.charged(), node.world.budget.usage().pinned),
        (size, size)
    );
    node.call(put("b", &text)).unwrap();
    assert_eq!(node.call(put("c", &text)), Err(Outcome::OverNodeQuota));
    node.call(SetNote {
        user: user("bob"),
        ..put("c", &text)
    })
    .unwrap();
    node.call(SetNote {
        user: user("bob"),
        ..delete("c")
    })
    .unwrap();

    // A replacement is charged only for its growth.
    node.call(put("a", &"y".repeat(4000))).unwrap();
    assert_eq!(node.charged(), 2 * size);
    node.call(delete("a")).unwrap();
    node.call(put("c", &text)).unwrap();
    for title in ["b", "c"] {
        node.call(delete(title)).unwrap();
    }
    assert!(node.charged() < 1000, "only the tombstones are left");
    node.wait(120);
    assert_eq!(
        (node.charged(), node.world.budget.usage()),
        (0, Usage::NONE)
    );
}

#[test]
fn a_user_at_the_quota_can_still_shrink_or_rewrite_a_row() {
    let mut node = Node::new();
    for title in ["a", "b"] {
        node.call(put(title, &"x".repeat(4000))).unwrap();
    }
    // Replicas that arrive from other nodes can put a user over the quota.
    let _other = duplicate(node.view(&inbox()).replica);
    assert_eq!(node.call(put("c", "1")), Err(Outcome::OverNodeQuota));
    assert_eq!(node.call(put("a", "1")), Ok(()));
    assert_eq!(node.call(put("b", &"x".repeat(4000))), Ok(()));
    assert_eq!(node.call(put("a", "11")), Err(Outcome::OverNodeQuota));
}

#[test]
fn erasing_a_user_deletes_the_rows_of_all_tables() {
    let mut node = Node::new();
    node.call(put("a", "secret")).unwrap();
    node.call(Visit { id: 1 }).unwrap();
    node.call(erase_user()).unwrap();
    assert_eq!(node.notes(), NO_NOTES);
    assert_eq!(
        node.view(&inbox())
            .replica
            .rows()
            .table_rows(&inbox())
            .count(),
        0
    );
    node.wait(120);
    assert_eq!(
        (node.charged(), node.world.budget.usage()),
        (0, Usage::NONE)
    );
}

#[test]
fn a_retried_erasure_spares_the_rows_written_since() {
    let mut node = Node::new();
    let erase = EraseUser {
        id: Some(MessageKey([1; 16])),
        ..erase_user()
    };
    node.call(put("a", "old")).unwrap();
    node.call(erase.clone()).unwrap();
    node.call(put("a", "new")).unwrap();
    node.call(erase).unwrap();
    assert_eq!(node.notes(), ["a=new"]);
}

#[test]
fn erasing_a_room_deletes_its_rows() {
    let mut node = Node::new();
    assert_eq!(node.set_topic("early"), Err(Outcome::NoMember));
    node.add_members(&["ann"]);
    node.set_topic("secret").unwrap();
    assert_eq!(
        (node.topic().as_deref(), node.charged()),
        (Some("secret"), 0)
    );
    node.call(erase_room()).unwrap();
    assert_eq!(node.set_topic("late"), Err(Outcome::NoMember));
    node.add_members(&["ann"]);
    assert_eq!(node.topic(), None);
}

#[test]
fn a_rooms_rows_outlast_its_last_member() {
    let mut node = Node::new();
    node.add_members(&["ann"]);
    node.set_topic("a").unwrap();
    node.wait(300);
    assert_eq!(node.topic().as_deref(), Some("a"));
    node.call(UpdateMembers {
        remove: vec![user("ann")],
        ..empty_update(name())
    })
    .unwrap();
    node.store.write_to(&node.world.context(), &room(), |tx| {
        let pending: Vec<_> = room_index::pending(tx.replica(), tx.committed()).collect();
        room_index::clear_pending(tx, &pending);
    });
    node.wait(300);
    assert_eq!(node.topic().as_deref(), Some("a"));
}

#[test]
fn a_restore_brings_back_rows_but_keeps_newer_writes_and_deletes() {
    let mut old = Node::new();
    for title in ["a", "b", "c"] {
        old.call(put(title, "1")).unwrap();
    }
    old.add_members(&["ann"]);
    old.set_topic("t").unwrap();
    let backups = [inbox(), room()].map(|stream| old.backup(&stream));

    let mut new = Node::new();
    for backup in &backups {
        new.restore(backup);
    }
    assert_eq!(new.notes(), ["a=1", "b=1", "c=1"]);
    assert_eq!((new.topic(), new.charged()), (old.topic(), old.charged()));

    new.call(put("b", "2")).unwrap();
    new.call(delete("c")).unwrap();
    new.restore(&backups[0]);
    assert_eq!(new.notes(), ["a=1", "b=2"]);
}

#[test]
fn a_backup_from_before_an_erasure_does_not_resurrect_rows() {
    let mut old = Node::new();
    old.call(put("a", "secret")).unwrap();
    old.add_members(&["ann"]);
    old.set_topic("secret").unwrap();
    let before = [inbox(), room()].map(|stream| old.backup(&stream));

    // The second node never had the rows, so it has no tombstones for them.
    let mut empty = Node::new();
    empty.wait(1);
    for mut node in [old, empty] {
        node.call(erase_user()).unwrap();
        node.call(erase_room()).unwrap();
        let after = [inbox(), room()].map(|stream| node.backup(&stream));
        for backup in &before {
            node.restore(backup);
        }
        assert_eq!((node.notes(), node.topic()), (Vec::new(), None));

        for backups in [[&before, &after], [&after, &before]] {
            let mut new = Node::new();
            for backup in backups.into_iter().flatten() {
                new.restore(backup);
            }
            assert_eq!((new.notes(), new.topic()), (Vec::new(), None));
        }
    }
}

#[test]
fn a_command_with_an_id_runs_once_even_across_a_failover() {
    let mut cluster = Cluster::new();
    let replies = [1, 1, 2, 1].map(|id| cluster.call(Visit { id }).unwrap());
    assert_eq!(replies, [1, 1, 2, 2]);
    cluster.fail(cluster.owner(&inbox()));
    let replies = [2, 3].map(|id| cluster.call(Visit { id }).unwrap());
    assert_eq!(replies, [2, 3]);
}

#[test]
fn a_retry_does_not_extend_the_dedupe_window() {
    let mut node = Node::new();
    let replies = [0, 35, 25].map(|seconds| {
        node.wait(seconds);
        node.call(Visit { id: 1 }).unwrap()
    });
    assert_eq!(replies, [1, 1, 2]);
}

#[test]
fn a_deposed_owner_does_not_acknowledge_a_write_that_changes_nothing() {
    let mut cluster = Cluster::new();
    cluster.call(put("a", "1")).unwrap();
    let end = cluster.view(&inbox()).replica.end();
    assert_eq!(cluster.call(put("a", "1")), Ok(()));
    assert_eq!(
        cluster.view(&inbox()).replica.end(),
        end,
        "nothing was written"
    );

    let deposed = cluster.owner(&inbox());
    cluster.fail(deposed);
    cluster.call(put("a", "2")).unwrap();

    // The old owner resumes, and still has the old map and the old value.
    let node = &mut cluster.nodes[deposed];
    node.is_down = false;
    let ctx = node.world.context();
    assert!(node.store.view_of(&ctx, &inbox()).unwrap().is_accepting());
    let end = |store: &TestStore| store.view_of(&ctx, &inbox()).unwrap().replica.end();
    let before = end(&node.store);
    node.store.submit(&ctx, put("a", "1"));
    assert_eq!(end(&node.store), before, "nothing was written");
    cluster.deliver();
    cluster.run();
    let [(Some(_), outcome)] = &cluster.nodes[deposed].settled[..] else {
        panic!("the command must run, and have one outcome");
    };
    assert_eq!(*outcome, Outcome::Busy);
}
