//! A temporary copy of the lines, which returns them room by room and in order.
//!
//! It is an SQLite database without a name, which sorts on disk, and disappears with the process.
//! The input is therefore read only once, and what is imported is what was checked.

use ringpost_chat::features::import::lines::Item;
use ringpost_chat::features::import::{Entry, Order};
use rusqlite::{CachedStatement, Connection, Row};

/// The copy cannot be written or read.
#[derive(Debug, thiserror::Error)]
#[error("the temporary copy of the lines failed: {0}; set TMPDIR to a directory with enough space")]
pub struct SpoolError(#[from] rusqlite::Error);

impl From<SpoolError> for String {
    fn from(error: SpoolError) -> Self {
        error.to_string()
    }
}

/// A line that is about to be sent.
#[derive(Debug)]
pub struct Line {
    /// Counting from 1.
    pub number: u64,
    pub text: String,
    pub is_message: bool,
    pub is_member: bool,
}

/// A line that may have the [name](Item::name) of another.
#[derive(Debug)]
pub struct Named {
    pub room: usize,
    name: String,
    pub number: u64,
    /// See [`Entry::ts_ms`].
    pub ts_ms: u64,
    /// See [`Entry::latest_ms`].
    pub latest_ms: u64,
}

#[derive(Debug)]
pub struct Spool(Connection);

/// Converts a number for SQLite, whose integers are signed.
fn signed(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

fn unsigned(row: &Row<'_>, column: usize) -> rusqlite::Result<u64> {
    row.get(column).map(i64::unsigned_abs)
}

impl Spool {
    pub fn new() -> Result<Self, SpoolError> {
        let connection = Connection::open("")?;
        connection.execute_batch(
            "BEGIN;
             CREATE TABLE lines (number INTEGER PRIMARY KEY, room, name, ts_ms, latest_ms,
                 is_anchored, is_message, is_member, text)",
        )?;
        Ok(Self(connection))
    }

    pub fn add(&self, number: u64, entry: &Entry<'_>) -> Result<(), SpoolError> {
        let insert = "INSERT INTO lines VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)";
        self.0.prepare_cached(insert)?.execute((
            signed(number),
            signed(entry.room),
            entry.item.name(),
            signed(entry.ts_ms),
            signed(entry.latest_ms),
            entry.is_anchored,
            matches!(entry.item, Item::Message { .. }),
            matches!(entry.item, Item::Member(_)),
            entry.text,
        ))?;
        Ok(())
    }

    /// Prepares for reading, once all lines have been added.
    pub fn finish(&self) -> Result<(), SpoolError> {
        let index = "CREATE INDEX rooms ON lines (room); COMMIT";
        Ok(self.0.execute_batch(index)?)
    }

    pub fn in_order(&self, order: Order) -> Result<Reader<'_>, SpoolError> {
        let columns = match order {
            Order::Exported => "number",
            Order::Written => "is_anchored, number",
            Order::Sorted => "ts_ms, number",
            Order::Reversed => "ts_ms, number DESC",
        };
        Ok(Reader(self.0.prepare_cached(&format!(
            "SELECT number, text, is_message, is_member FROM lines WHERE room = ? ORDER BY {columns}"
        ))?))
    }

    pub fn text(&self, number: u64) -> Result<String, SpoolError> {
        let query = "SELECT text FROM lines WHERE number = ?";
        let mut query = self.0.prepare_cached(query)?;
        Ok(query.query_row([signed(number)], |row| row.get(0))?)
    }

    /// Visits each line that repeats a name in its room, after the one that is next before it in
    /// time.
    pub fn for_each_repeat(
        &self,
        mut visit: impl FnMut(&Named, &Named) -> Result<(), SpoolError>,
    ) -> Result<(), SpoolError> {
        let mut query = self.0.prepare(
            "SELECT room, name, number, ts_ms, latest_ms FROM lines NOT INDEXED
             ORDER BY room, name, ts_ms, number",
        )?;
        let all = query.query_map([], |row| {
            Ok(Named {
                room: row.get::<_, u32>(0)? as usize,
                name: row.get(1)?,
                number: unsigned(row, 2)?,
                ts_ms: unsigned(row, 3)?,
                latest_ms: unsigned(row, 4)?,
            })
        })?;
        let mut previous: Option<Named> = None;
        for line in all {
            let line = line?;
            if let Some(first) = previous.filter(|it| it.room == line.room && it.name == line.name)
            {
                visit(&first, &line)?;
            }
            previous = Some(line);
        }
        Ok(())
    }
}

/// Reads a room's lines in one [`Order`].
pub struct Reader<'a>(CachedStatement<'a>);

impl Reader<'_> {
    pub fn lines(
        &mut self,
        room: usize,
    ) -> Result<impl Iterator<Item = Result<Line, SpoolError>>, SpoolError> {
        let lines = self.0.query_map([signed(room)], |row| {
            Ok(Line {
                number: unsigned(row, 0)?,
                text: row.get(1)?,
                is_message: row.get(2)?,
                is_member: row.get(3)?,
            })
        })?;
        Ok(lines.map(|line| line.map_err(SpoolError)))
    }
}
