//! The archive: a real PostgreSQL, whose rows are compared with the ledgers.
//!
//! An hour of the load would fill more than 10 GB. So its rows expire soon, and each is checked as it goes. The rows of a
//! conversation stay until its room is erased.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use ringpost::client::{MessageState, Recipient};
use ringpost_testkit::postgres::{Postgres, Psql};
use ringpost_testkit::{Cluster, promised, within};

use crate::ledger::{FEED_TIME, Message, Scope, SharedLedger, Sink};
use crate::load::{BODY_BYTES, Load, Names, message, stream};

/// Time between two rounds of expiry.
const INTERVAL: Duration = Duration::from_secs(10);
/// Age at which a row of the load expires. Until then a removal finds it.
const AGE: Duration = Duration::from_secs(30);
/// The database never crashes, and shares its disk with the nodes. Vacuum has to keep up with the expiry.
const SETTINGS: &str = "fsync = off\nfull_page_writes = off\nwal_level = minimal\nmax_wal_senders = 0\n\
    shared_buffers = 512MB\nautovacuum_naptime = 30s\nautovacuum_vacuum_cost_delay = 0";
/// What is read of a row of the load.
const COLUMNS: &str = "stream, sender, id, octet_length(body)";

/// Starts a database for the archive of a cluster. Without PostgreSQL the test is skipped.
pub fn beside(cluster: Cluster) -> Option<(Cluster, Postgres)> {
    let database = Postgres::beside(&cluster)?;
    database.configure(SETTINGS);
    database.start();
    let cluster = database.as_database_of(cluster.with(&["--archive"]), "disable");
    Some((cluster, database))
}

/// The id, the text and the state of an archived message.
pub type Row = (String, Option<String>, Option<MessageState>);

/// Reads the rows of conversations, one room at a time.
#[derive(Clone)]
pub struct RoomReader(Arc<Mutex<Psql>>);

impl RoomReader {
    /// Waits until the nodes have created the tables.
    pub fn new(database: &Postgres) -> Self {
        let mut session = database.session();
        session.wait_for("SELECT to_regclass('ringpost_messages') IS NULL", &["f"]);
        Self(Arc::new(Mutex::new(session)))
    }

    /// Returns the rows of a room, the oldest first.
    pub async fn rows(&self, room: &str) -> Vec<Row> {
        let session = Arc::clone(&self.0);
        let query = format!(
            "SELECT json_build_array(id, body::json, state) FROM ringpost_messages WHERE stream = 'room:{room}' ORDER BY version"
        );
        let run = move || session.lock().expect("no query has failed").run(&query);
        let rows = tokio::task::spawn_blocking(run).await;
        let parse = |row: &String| serde_json::from_str(row).expect("the row is documented");
        rows.expect("the query works").iter().map(parse).collect()
    }
}

/// Expires the rows of the load, and reports them to the ledger.
pub struct Expiry {
    session: Psql,
    names: Arc<Names>,
    ledger: SharedLedger,
}

impl Expiry {
    /// Opens a session for the messages of these users.
    pub fn new(database: &Postgres, load: &Load) -> Self {
        Self {
            session: database.session(),
            names: Arc::clone(&load.names),
            ledger: load.ledger.clone(),
        }
    }

    /// Expires rows until the run is over.
    pub fn run(&mut self, is_over: &AtomicBool) {
        while !is_over.load(Ordering::Relaxed) {
            thread::sleep(INTERVAL);
            self.expire(AGE, Instant::now().checked_sub(FEED_TIME));
        }
    }

    /// Waits until the nodes have deleted the rows of the last removals.
    pub fn wait_for_removals(&mut self) {
        let covered = self.covered_since(None);
        let query = format!("SELECT {COLUMNS} FROM ringpost_messages WHERE {covered}");
        // The next expiry reports the rows that are left.
        within(promised(FEED_TIME), || {
            let rows = self.session.run(&query);
            let ledger = self.ledger.lock();
            rows.iter()
                .all(|row| ledger.removed_at(parse(row).0).is_none())
        });
    }

    /// Expires all rows. None of them may belong to a removed message.
    pub fn expire_all(&mut self) {
        self.expire(Duration::ZERO, Some(Instant::now()));
    }

    /// Expires the rows of this age. The nodes must have carried out the removals before `due`. The streams and senders of
    /// later ones are left alone, because the expiry would hide that the nodes fail to delete their rows.
    fn expire(&mut self, age: Duration, due: Option<Instant>) {
        let (seconds, spared) = (age.as_secs(), self.covered_since(due));
        // Waiting for a row that a node has locked could end in a deadlock.
        let rows = self.session.run(&format!(
            "DELETE FROM ringpost_messages WHERE ctid = ANY (ARRAY(SELECT ctid FROM ringpost_messages \
             WHERE sender LIKE 'u%' AND ts < now() - interval '{seconds} s' AND NOT ({spared}) FOR UPDATE SKIP LOCKED)) \
             RETURNING {COLUMNS}"
        ));
        for (message, has_body) in rows.iter().map(|row| parse(row)) {
            let mut ledger = self.ledger.lock();
            ledger.reach(message.number, Sink::Archive, has_body);
            if let Some(due) = due {
                ledger.find_stored(message, due, "the archive");
            }
        }
    }

    /// Returns the condition for the rows in the scopes of all removals since this time, or ever.
    fn covered_since(&self, time: Option<Instant>) -> String {
        let (mut streams, mut senders) = (Vec::new(), Vec::new());
        for scope in self.ledger.lock().removals_since(time) {
            match scope {
                Scope::SentBy(user) => senders.push(self.names.user(user)),
                Scope::AllIn(stream) => streams.push(match self.names.recipient(stream) {
                    Recipient::User(user) => format!("inbox:{user}"),
                    Recipient::Room(room) => format!("room:{room}"),
                    Recipient::Everyone => unreachable!("a stream has a name"),
                }),
            }
        }
        let (streams, senders) = (streams.join(","), senders.join(","));
        format!("stream = ANY ('{{{streams}}}') OR sender = ANY ('{{{senders}}}')")
    }
}

/// Returns the message of a row with the [`COLUMNS`], and whether its body is complete.
fn parse(row: &str) -> (Message, bool) {
    let [name, sender, id, length] = row.split('|').collect::<Vec<_>>()[..] else {
        panic!("not four columns: {row}");
    };
    let has_body = length.parse() == Ok(BODY_BYTES);
    (message(sender, id, stream(name)), has_body)
}
