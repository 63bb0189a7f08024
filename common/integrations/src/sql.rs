//! Tables in SQLite and Postgres, in which the rows of one key are replaced together.
//!
//! Values are passed as text. SQLite converts them to the column's type, and Postgres reads them
//! with `COPY`, its fastest way to load rows.

mod database;
mod postgres;
mod sqlite;

use std::io;
use std::time::Duration;

use dagmar_common::error::Error;
pub use database::{Database, InvalidDatabase};

/// Why rows could not be replaced.
#[derive(Debug, thiserror::Error)]
pub enum SqlError {
    /// The [`RowSource`] has failed.
    #[error(transparent)]
    Rows(Error),
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error("{path}: {error}")]
    InFile { path: String, error: Box<SqlError> },
    #[error("{}", postgres::describe_error(.0))]
    Postgres(tokio_postgres::Error),
    #[error(transparent)]
    Runtime(io::Error),
    #[error(transparent)]
    Tls(rustls::Error),
    #[error("timed out after {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error("no response within {} s", .0.as_secs())]
    NoResponse(Duration),
}

/// A table whose first column is the key.
#[derive(Clone, Copy, Debug)]
pub struct Table {
    pub name: &'static str,
    pub columns: &'static [(&'static str, ColumnType)],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnType {
    Text,
    Integer,
    Real,
    /// An RFC 3339 timestamp.
    Time,
}

/// The values of a row in the order of the columns.
pub type Row = Vec<Option<String>>;

/// Stores one row.
pub type RowSink<'a> = &'a mut dyn FnMut(Row) -> Result<(), SqlError>;

/// Emits all rows of a table.
pub type RowSource<'a> = &'a dyn Fn(&Table, RowSink<'_>) -> Result<(), SqlError>;

/// Replaces the rows of a key in all tables in one transaction, creating missing tables.
pub fn replace(
    database: &Database,
    tables: &[Table],
    key: &str,
    rows: RowSource<'_>,
) -> Result<(), SqlError> {
    match database {
        Database::Sqlite(path) => sqlite::replace(path, tables, key, rows),
        Database::Postgres(config) => postgres::replace(config, tables, key, rows),
    }
}

impl Table {
    /// `type_name` maps a column type to the SQL dialect.
    fn create_statement(&self, type_name: fn(ColumnType) -> &'static str) -> String {
        let columns = self
            .columns
            .iter()
            .map(|(name, column_type)| format!("\"{name}\" {}", type_name(*column_type)))
            .collect::<Vec<_>>()
            .join(", ");
        format!("CREATE TABLE IF NOT EXISTS \"{}\" ({columns})", self.name)
    }

    fn key_column(&self) -> &'static str {
        self.columns.first().map_or("", |(name, _)| name)
    }

    /// An index on the key, without which each replacement would read the whole table.
    fn index_statement(&self) -> String {
        let name = self.name;
        let key = self.key_column();
        format!("CREATE INDEX IF NOT EXISTS \"{name}_{key}\" ON \"{name}\" (\"{key}\")")
    }

    fn delete_statement(&self, placeholder: &str) -> String {
        format!(
            "DELETE FROM \"{}\" WHERE \"{}\" = {placeholder}",
            self.name,
            self.key_column()
        )
    }
}
