//! Checks the rows of the PostgreSQL archive.
//!
//! An hour of steady load would fill more than 10 GB, so its rows expire quickly and each is
//! checked as it is deleted. A conversation's rows remain until its room is erased.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use ringpost::client::Recipient;
use ringpost_testkit::ledger::{Message, Scope, SharedLedger, Sink};
use ringpost_testkit::postgres::{Postgres, Psql};
use ringpost_testkit::workload::Text;
use ringpost_testkit::{Cluster, scaled, within};

use crate::FEED_TIME;
use crate::load::{BODY_BYTES, Load, Names, message, stream};

/// Interval between expiry passes.
const INTERVAL: Duration = Duration::from_secs(10);
/// Age at which a row from the steady load expires. Until then, an erasure can still hit it.
const AGE: Duration = Duration::from_secs(30);
/// The database never crashes and shares its disk with the nodes, so trade durability for speed.
/// Autovacuum must keep up with the expiry. Slow statements and lock waits are logged, because they
/// can delay a removal until it times out.
const SETTINGS: &str = "\
fsync = off
full_page_writes = off
wal_level = minimal
max_wal_senders = 0
shared_buffers = 512MB
autovacuum_naptime = 30s
autovacuum_vacuum_cost_delay = 0
log_min_duration_statement = 500ms
log_autovacuum_min_duration = 500ms
log_lock_waits = on
log_parameter_max_length = 80";
/// The columns that [`parse`] expects.
const COLUMNS: &str = "stream, sender, id, octet_length(body)";

/// Starts a database and configures it as the cluster's archive. Skips the test if PostgreSQL is
/// not installed.
pub fn for_cluster(cluster: Cluster) -> Option<(Cluster, Postgres)> {
    let database = Postgres::for_cluster(&cluster)?;
    database.configure(SETTINGS);
    database.start();
    let cluster = database.as_database_of(cluster.with(&["--archive"]), "disable");
    Some((cluster, database))
}

/// Reads the archived messages of conversations.
pub struct RoomReader(Mutex<Psql>);

impl RoomReader {
    /// Opens a session, and waits until the nodes have created the tables.
    pub fn new(database: &Postgres) -> Self {
        let mut session = database.session();
        session.wait_for("SELECT to_regclass('ringpost_messages') IS NULL", &["f"]);
        Self(Mutex::new(session))
    }

    /// Returns a room's rows, oldest first.
    pub fn rows(&self, room: &str) -> Vec<Text> {
        let query = format!(
            "SELECT json_build_array(id, body::json, state) FROM ringpost_messages \
             WHERE stream = 'room:{room}' ORDER BY version"
        );
        let rows = self.0.lock().expect("no query has failed").run(&query);
        let parse =
            |row: &String| serde_json::from_str(row).expect("the row has the documented format");
        rows.iter().map(parse).collect()
    }
}

/// Expires the rows of the steady load and reports them to the ledger.
pub struct Expiry {
    session: Psql,
    names: Arc<Names>,
    ledger: SharedLedger,
}

impl Expiry {
    pub fn new(database: &Postgres, load: &Load) -> Self {
        Self {
            session: database.session(),
            names: Arc::clone(&load.names),
            ledger: load.ledger.clone(),
        }
    }

    /// Expires rows periodically until the run stops.
    pub fn run(&mut self, is_stopped: &AtomicBool) {
        while !is_stopped.load(Ordering::Relaxed) {
            thread::sleep(INTERVAL);
            self.expire(AGE, Instant::now().checked_sub(FEED_TIME));
        }
    }

    /// Waits until the nodes have deleted the rows covered by the final erasures.
    pub fn wait_for_erasures(&mut self) {
        let covered = self.erased_since(None);
        let query = format!("SELECT {COLUMNS} FROM ringpost_messages WHERE {covered}");
        // On timeout, the next expiry pass reports the remaining rows.
        within(scaled(FEED_TIME), || {
            let rows = self.session.run(&query);
            let ledger = self.ledger.lock();
            rows.iter()
                .all(|row| ledger.erased_at(parse(row).0).is_none())
        });
    }

    /// Expires all rows, none of which may belong to an erased message.
    pub fn expire_all(&mut self) {
        self.expire(Duration::ZERO, Some(Instant::now()));
    }

    /// Expires the rows older than `age`, checking that erasures confirmed before `due` have been
    /// applied.
    ///
    /// Streams and senders with a more recent erasure are skipped. Expiring their rows would hide a
    /// node's failure to delete them.
    fn expire(&mut self, age: Duration, due: Option<Instant>) {
        let seconds = age.as_secs();
        let skipped = self.erased_since(due);
        // Skip locked rows, because waiting for a node's lock could deadlock.
        let rows = self.session.run(&format!(
            "DELETE FROM ringpost_messages WHERE ctid = ANY (ARRAY(\
             SELECT ctid FROM ringpost_messages \
             WHERE sender LIKE 'u%' AND ts < now() - interval '{seconds} s' AND NOT ({skipped}) \
             FOR UPDATE SKIP LOCKED)) \
             RETURNING {COLUMNS}"
        ));
        for (message, has_body) in rows.iter().map(|row| parse(row)) {
            let mut ledger = self.ledger.lock();
            ledger.deliver_to_sink(message.number, Sink::Archive, has_body);
            if let Some(due) = due {
                ledger.check_erased(message, due, "the archive");
            }
        }
    }

    /// Returns an SQL condition matching the scopes of all erasures since `time`, or ever if it is
    /// `None`.
    fn erased_since(&self, time: Option<Instant>) -> String {
        let mut streams = Vec::new();
        let mut senders = Vec::new();
        for scope in self.ledger.lock().erasures_since(time) {
            match scope {
                Scope::SentBy(user) => senders.push(self.names.user(user)),
                Scope::AllIn(stream) => streams.push(match self.names.recipient(stream) {
                    Recipient::User(user) => format!("inbox:{user}"),
                    Recipient::Room(room) => format!("room:{room}"),
                    Recipient::Everyone => unreachable!("the load sends no broadcasts"),
                }),
            }
        }
        let streams = streams.join(",");
        let senders = senders.join(",");
        format!("stream = ANY ('{{{streams}}}') OR sender = ANY ('{{{senders}}}')")
    }
}

/// Parses a row into its message and whether the body is intact.
fn parse(row: &str) -> (Message, bool) {
    let [name, sender, id, length] = row.split('|').collect::<Vec<_>>()[..] else {
        panic!("expected four columns: {row}");
    };
    let has_body = length.parse() == Ok(BODY_BYTES);
    (message(sender, id, stream(name)), has_body)
}
