//! PostgreSQL integration: the archive and the transactional outbox. See `docs/guides/postgres.md`.
//! Sending a message never waits for the database.
//!
//! *Invariant:* no session state outlives a transaction, whether a setting, lock, listener or
//! prepared statement. A connection pooler may hand the same session to the operator's application
//! next. Instead, every statement runs in a transaction that applies the settings it needs and
//! verifies that the tables belong to this cluster. Only `index` needs statements that cannot run
//! in a transaction, and it undoes its settings in the same round trip.

mod connection;
mod failures;
mod hosts;
mod index;
mod login;
mod outbox;
mod pool;
mod schema;
mod store;
mod tls;

pub use self::login::PostgresLogin;
pub use self::outbox::OutboxRelay;
pub use self::schema::Database;
pub use self::store::PostgresStore;
use ringpost_base::id::{Generation, NodeId};

/// Returns the name that identifies one run of a node in the database.
fn process_name(node: &NodeId, generation: Generation) -> String {
    format!("{node}@{}", generation.0)
}
