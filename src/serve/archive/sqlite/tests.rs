//! What only SQLite has to get right. The conformance suite covers the rest.

use std::fs;
use std::path::PathBuf;

use ringpost_chat::{Key, TableKey, Value, Version};
use rusqlite::{Connection, StatementStatus};

use super::lists::{PAGE, UNLISTED, UNREAD};
use super::{Database, SqliteStore};
use crate::conformance::fixtures::{
    history, list_query, list_row, message, messages, name, numbered, purge, reactions, removal,
    row, rows, save, tally, write,
};
use crate::store::ArchiveStore as _;

/// A store in a directory that is deleted on drop.
pub(crate) struct TempStore {
    pub store: SqliteStore,
    file: PathBuf,
}

impl TempStore {
    pub fn new() -> Self {
        let name = format!("ringpost-archive-{:016x}", rand::random::<u64>());
        let directory = std::env::temp_dir().join(name);
        fs::create_dir(&directory).unwrap();
        let file = directory.join("archive.sqlite");
        let store = SqliteStore::open(&file).unwrap();
        Self { store, file }
    }

    /// Returns whether any of the database's files contains `text`.
    fn contains(&self, text: &str) -> bool {
        let mut files = fs::read_dir(self.file.parent().unwrap()).unwrap();
        files.any(|file| {
            let bytes = fs::read(file.unwrap().path()).unwrap();
            memchr::memmem::find(&bytes, text.as_bytes()).is_some()
        })
    }
}

impl Drop for TempStore {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(self.file.parent().unwrap());
    }
}

#[tokio::test]
async fn stores_that_share_a_file_have_the_same_id_and_data() {
    let temp = TempStore::new();
    let second = SqliteStore::open(&temp.file).unwrap();
    assert_eq!(second.file_id(), temp.store.file_id());
    assert_ne!(second.file_id(), TempStore::new().store.file_id());

    let each = |offsets: [u64; 3]| offsets.map(|offset| messages("r", numbered([offset])));
    tokio::join!(
        write(&temp.store, each([1, 3, 5])),
        write(&second, each([2, 4, 6]))
    );
    assert_eq!(history(&second, "r").await, numbered(1..=6));
}

#[tokio::test]
async fn a_changed_reaction_writes_only_its_own_index_row() {
    let temp = TempStore::new();
    let names: Vec<_> = (0..100).map(|number| format!("u{number}")).collect();
    let reacted = |users: &[String], revision| {
        let all: Vec<_> = users.iter().map(|user| (user.as_str(), 2)).collect();
        let mut record = message("ann", "1", "1", 1);
        (record.reactions, record.revision) = (reactions(&all), Version(revision));
        [messages("r", [record])]
    };
    write(&temp.store, reacted(&names[..99], 2)).await;
    let observer = Connection::open(&temp.file).unwrap();
    let log = "CREATE TABLE log (user);
        CREATE TRIGGER added AFTER INSERT ON reactors BEGIN INSERT INTO log VALUES (new.user); END;
        CREATE TRIGGER kept AFTER UPDATE ON reactors BEGIN INSERT INTO log VALUES (new.user); END;
        CREATE TRIGGER gone AFTER DELETE ON reactors BEGIN INSERT INTO log VALUES (old.user); END";
    observer.execute_batch(log).unwrap();
    write(&temp.store, reacted(&names[1..], 3)).await;
    let written = observer.query_row("SELECT group_concat(user) FROM log", [], |row| row.get(0));
    assert_eq!(written, Ok("u0,u99".to_owned()));
}

#[test]
fn a_file_that_is_not_an_archive_is_rejected_and_left_alone() {
    let temp = TempStore::new();
    let foreign = temp.file.with_file_name("foreign");
    let create = "CREATE TABLE orders (id)";
    Connection::open(&foreign)
        .unwrap()
        .execute(create, [])
        .unwrap();
    let before = fs::read(&foreign).unwrap();
    let error = |path| SqliteStore::open(path).unwrap_err().to_string();
    assert_eq!(error(&foreign), "it is another application's database");
    assert_eq!(fs::read(&foreign).unwrap(), before);

    let newer = Connection::open(&temp.file).unwrap();
    newer.pragma_update(None, "user_version", 99).unwrap();
    assert_eq!(error(&temp.file), "another version of Ringpost wrote it");
}

#[cfg(unix)]
#[test]
fn other_users_cannot_read_the_files() {
    use std::os::unix::fs::PermissionsExt as _;

    let temp = TempStore::new();
    for file in fs::read_dir(temp.file.parent().unwrap()).unwrap() {
        let mode = file.unwrap().metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0);
    }
}

#[tokio::test]
async fn the_purge_leaves_no_removed_or_deleted_text_in_the_files() {
    let temp = TempStore::new();
    let store = &temp.store;
    let removed = message("ann", "1", r#""first secret""#, 1);
    let mut deleted = message("bob", "2", r#""second secret""#, 2);
    write(store, [messages("r", [removed, deleted.clone()])]).await;
    purge(store, None).await;
    assert!(temp.contains("first secret"));

    write(store, [removal(None, Some("ann"), 1)]).await;
    purge(store, None).await;
    assert!(!temp.contains("first secret"));

    (deleted.message, deleted.revision) = (deleted.message.deleted(), Version(3));
    write(store, [messages("r", [deleted])]).await;
    purge(store, None).await;
    assert!(!temp.contains("second secret"));

    let table = || Key::Table(TableKey::new("pins", "a"));
    let value = Value::Encoded(b"third secret".as_slice().into());
    write(store, [rows([row("r", table(), value, 1, 1)])]).await;
    assert!(temp.contains("third secret"));
    write(store, [rows([row("r", table(), Value::Removed, 2, 2)])]).await;
    purge(store, None).await;
    assert!(!temp.contains("third secret"));
}

#[test]
fn a_snapshot_is_independent_and_can_be_restored() {
    let mut database = Database::in_memory(1).unwrap();
    database.write(&rows([tally("a")])).unwrap();
    let snapshot = database.snapshot().unwrap();
    database.write(&rows([tally("b")])).unwrap();
    assert_eq!(snapshot.rooms(None, 9), Ok(vec![name("a")]));
    database.restore(&snapshot).unwrap();
    assert_eq!(database.rooms(None, 9), Ok(vec![name("a")]));
}

#[test]
fn the_cost_of_a_list_does_not_grow_with_the_rooms_that_it_omits() {
    // Returns the number of instructions that SQLite executes for the first page.
    let cost = |rooms: u64| {
        let mut database = Database::in_memory(1).unwrap();
        for number in 0..rooms {
            let mut row = list_row("ann", number);
            row.alerting = u64::from(number < 3);
            let batch = save(&format!("r{number}"), 10, 1, vec![row]);
            database.write(&batch).unwrap();
        }
        let list = database.list(&[], &list_query("ann", 5)).unwrap();
        assert_eq!((list.rooms.len(), list.unread), (5, 3));
        let steps = database.reading(&[], |sql| {
            let steps = [UNREAD, UNLISTED, PAGE].map(|query| {
                let statement = sql.0.prepare_cached(query).unwrap();
                statement.get_status(StatementStatus::VmStep)
            });
            Ok(steps)
        });
        steps.unwrap()
    };
    assert!(cost(10).iter().all(|steps| *steps > 0));
    assert_eq!(cost(10), cost(200));
}
