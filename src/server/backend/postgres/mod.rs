//! The operator's PostgreSQL database; see docs/guides/postgres.md. No message of a client waits for it.
//!
//! *Invariant:* nothing outlives a transaction in a session of the server: no setting, lock, listener or named statement. A
//! pooler gives that session to the operator's application next.

mod archive;
mod connection;
mod failures;
mod outbox;
mod pool;
mod schema;

pub(crate) use self::archive::Archive;
pub(crate) use self::outbox::OutboxRelay;
pub(crate) use self::schema::Database;
use ringpost_base::id::{Generation, NodeId};

/// Returns the name by which the tables know one run of a node.
fn process_name(node: &NodeId, generation: Generation) -> String {
    format!("{node}@{}", generation.0)
}
