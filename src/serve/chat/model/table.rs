//! [`Table`], which declares a new kind of stored data.

use std::borrow::Cow;

use ringpost_common::id::RoomName;
use ringpost_common::rpc::{Payload, Portable};

use crate::model::row::{Key, TableKey, Value};

/// A typed key-value table in each inbox or in each room.
///
/// Implementing this trait is all it takes to store new data. Rows are replicated, persisted,
/// backed up and restored like everything else, and [`Self::SCOPE`] determines who pays for them
/// and what deletes them. Write rows with [`Transaction::put`](crate::Transaction::put), and read
/// them with [`View::get`](crate::View::get) and [`View::scan`](crate::View::scan).
///
/// Nodes store rows in encoded form, so one that does not know a table still preserves it.
pub trait Table {
    /// Identifies the table on disk and in backups. It must be unique, must never change, and
    /// must consist of 1 to 64 characters from `a-z`, `0-9` and `_`.
    const NAME: &'static str;

    const SCOPE: Scope;

    /// Maximum number of rows per inbox or room.
    const ROWS_MAX: usize;

    /// Maximum size of an encoded value, in bytes. It cannot exceed [`VALUE_BYTES_LIMIT`].
    const VALUE_BYTES_MAX: usize;

    /// Identifies a row within its stream. Use `()` for a table with a single row.
    type Key: RowKey;

    /// The content of a row. It follows the compatibility rules of [`ringpost_common::rpc`].
    type Value: Portable;
}

/// Upper bound on [`Table::VALUE_BYTES_MAX`]. It keeps a row within one snapshot chunk.
pub const VALUE_BYTES_LIMIT: usize = 64 * 1024;

/// Where a table's rows are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// In a user's inbox. Rows count toward the user's memory quota, and are deleted when the user
    /// is erased. Use this scope for all personal data.
    User,
    /// In a conversation. Rows count toward the node's memory limit, and are deleted when the room
    /// is erased or the conversation expires.
    Room,
}

/// A type that can identify a row. Rows are sorted by name, which may have up to
/// [`TableKey::NAME_BYTES_MAX`] bytes.
pub trait RowKey: Sized {
    fn to_name(&self) -> Cow<'_, str>;

    /// The inverse of [`Self::to_name`].
    fn from_name(name: &str) -> Option<Self>;
}

impl RowKey for () {
    fn to_name(&self) -> Cow<'_, str> {
        "".into()
    }

    fn from_name(name: &str) -> Option<Self> {
        name.is_empty().then_some(())
    }
}

impl RowKey for String {
    fn to_name(&self) -> Cow<'_, str> {
        self.into()
    }

    fn from_name(name: &str) -> Option<Self> {
        Some(name.to_owned())
    }
}

impl RowKey for RoomName {
    fn to_name(&self) -> Cow<'_, str> {
        self.as_str().into()
    }

    fn from_name(name: &str) -> Option<Self> {
        Self::new(name).ok()
    }
}

/// Returns the key under which a row of `T` is stored.
pub fn key_of<T: Table>(key: &T::Key) -> Key {
    Key::Table(TableKey::new(T::NAME, &key.to_name()))
}

/// Returns the stored form of a value of `T`.
pub fn encode<T: Table>(value: T::Value) -> Value {
    Value::Encoded(Payload::new(value).to_bytes().into())
}

/// Returns the value of a row of `T`, or `None` if the row is a tombstone or is not a valid value.
pub fn decode<T: Table>(value: &Value) -> Option<T::Value> {
    match value {
        Value::Encoded(bytes) => ringpost_common::rpc::decode(bytes).ok(),
        _ => None,
    }
}
