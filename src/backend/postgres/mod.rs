//! The operator's PostgreSQL database; see docs/postgres.md. No message of a client waits for it.

mod connection;
mod outbox;
mod schema;

pub(crate) use self::outbox::OutboxRelay;
