//! Runs cached statements, and converts their columns and errors.

use ringpost_common::id::{RoomName, UserId};
use rusqlite::types::FromSqlError;
use rusqlite::{Connection, ErrorCode, Params, Row};

use crate::columns::{InvalidRow, from_bigint};
use crate::store::{ArchiveError, ArchiveResult};

impl From<rusqlite::Error> for ArchiveError {
    fn from(error: rusqlite::Error) -> Self {
        let reason = format!("SQLite: {error}");
        match error.sqlite_error_code() {
            Some(ErrorCode::ConstraintViolation | ErrorCode::TooBig) => Self::Rejected(reason),
            code => Self::Unavailable {
                kind: format!("{code:?}"),
                reason,
            },
        }
    }
}

impl From<FromSqlError> for ArchiveError {
    fn from(_: FromSqlError) -> Self {
        InvalidRow.into()
    }
}

/// A connection with an open transaction.
#[derive(Clone, Copy)]
pub(super) struct Sql<'a>(pub &'a Connection);

impl Sql<'_> {
    /// Runs a statement, and returns the number of rows that it changed.
    pub fn run(self, statement: &str, params: impl Params) -> ArchiveResult<usize> {
        Ok(self.0.prepare_cached(statement)?.execute(params)?)
    }

    /// Visits a query's rows until `visit` returns `false`. Later rows are never computed.
    pub fn each(
        self,
        query: &str,
        params: impl Params,
        mut visit: impl FnMut(&Row<'_>) -> ArchiveResult<bool>,
    ) -> ArchiveResult<()> {
        let mut statement = self.0.prepare_cached(query)?;
        let mut rows = statement.query(params)?;
        while let Some(row) = rows.next()?
            && visit(row)?
        {}
        Ok(())
    }

    /// Reads all of a query's rows.
    pub fn all<T>(
        self,
        query: &str,
        params: impl Params,
        mut read: impl FnMut(&Row<'_>) -> ArchiveResult<T>,
    ) -> ArchiveResult<Vec<T>> {
        let mut all = Vec::new();
        self.each(query, params, |row| {
            all.push(read(row)?);
            Ok(true)
        })?;
        Ok(all)
    }

    /// Reads a query's first row.
    pub fn first<T>(
        self,
        query: &str,
        params: impl Params,
        read: impl FnOnce(&Row<'_>) -> ArchiveResult<T>,
    ) -> ArchiveResult<Option<T>> {
        let mut statement = self.0.prepare_cached(query)?;
        let mut rows = statement.query(params)?;
        rows.next()?.map(read).transpose()
    }

    /// Returns whether a query has any row.
    pub fn exists(self, query: &str, params: impl Params) -> ArchiveResult<bool> {
        Ok(self.0.prepare_cached(query)?.exists(params)?)
    }
}

/// Reads an offset, version, time or count.
pub(super) fn number(row: &Row<'_>, index: usize) -> ArchiveResult<u64> {
    Ok(from_bigint(row.get(index)?)?)
}

pub(super) fn text<'a>(row: &'a Row<'_>, index: usize) -> ArchiveResult<&'a str> {
    Ok(row.get_ref(index)?.as_str()?)
}

pub(super) fn room_name(row: &Row<'_>, index: usize) -> ArchiveResult<RoomName> {
    Ok(RoomName::new(text(row, index)?).map_err(|_| InvalidRow)?)
}

pub(super) fn user_id(row: &Row<'_>, index: usize) -> ArchiveResult<UserId> {
    Ok(UserId::new(text(row, index)?).map_err(|_| InvalidRow)?)
}
