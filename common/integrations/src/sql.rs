//! Tables in SQLite and Postgres, behind one kind of transaction.
//!
//! Values are passed as text. SQLite converts them to the column's type, and Postgres reads them
//! with `COPY`, its fastest way to load rows.

mod database;
mod postgres;
mod sqlite;

use std::io;
use std::time::Duration;

use dagmar_types::error::Error;
pub use database::{Database, InvalidDatabase};

/// Why rows could not be written.
#[derive(Debug, thiserror::Error)]
pub enum SqlError {
    /// The [`RowSource`] has failed.
    #[error(transparent)]
    Rows(Error),
    #[error("the table {table} has no column {column}; rename it, or use another database")]
    MissingColumn {
        table: &'static str,
        column: &'static str,
    },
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

/// A table with an index on its first column.
#[derive(Clone, Copy, Debug)]
pub struct Table {
    pub(crate) name: &'static str,
    pub(crate) columns: &'static [(&'static str, ColumnType)],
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
pub type RowSource<'a> = &'a dyn Fn(RowSink<'_>) -> Result<(), SqlError>;

/// A transaction that excludes all others of Dagmar. Parameters are `$1`, `$2` and so on, and must
/// first appear in that order.
pub trait SqlTransaction {
    /// Executes a statement, and returns the first column of its result, which must be text.
    fn query(&self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, SqlError>;

    /// Empty if the table does not exist.
    fn column_names(&self, table: &str) -> Result<Vec<String>, SqlError>;

    fn insert(&self, table: &Table, rows: RowSource<'_>) -> Result<(), SqlError>;

    fn type_name(&self, column_type: ColumnType) -> &'static str;
}

pub type TransactionBody<'a> = &'a dyn Fn(&dyn SqlTransaction) -> Result<(), SqlError>;

/// Commits the changes of `body` if it succeeds.
pub fn transact(database: &Database, body: TransactionBody<'_>) -> Result<(), SqlError> {
    match database {
        Database::Sqlite(path) => sqlite::transact(path, body),
        Database::Postgres(config) => postgres::transact(config, body),
    }
}

impl Table {
    /// Creates the table. An existing one is only checked, so that users other than its owner can
    /// write to it.
    pub fn prepare(&self, transaction: &dyn SqlTransaction) -> Result<(), SqlError> {
        let name = self.name;
        let existing = transaction.column_names(name)?;
        if existing.is_empty() {
            return self.create(transaction);
        }
        for (column, _) in self.columns {
            if !existing.iter().any(|known| known == column) {
                return Err(SqlError::MissingColumn {
                    table: name,
                    column,
                });
            }
        }
        Ok(())
    }

    fn create(&self, transaction: &dyn SqlTransaction) -> Result<(), SqlError> {
        let name = self.name;
        let mut columns = Vec::new();
        for (column, column_type) in self.columns {
            let type_name = transaction.type_name(*column_type);
            columns.push(format!("\"{column}\" {type_name}"));
        }
        let columns = columns.join(", ");
        transaction.query(&format!("CREATE TABLE {name} ({columns})"), &[])?;

        if let Some((key, _)) = self.columns.first() {
            let index = format!("CREATE INDEX IF NOT EXISTS {name}_{key} ON {name} ({key})");
            transaction.query(&index, &[])?;
        }
        Ok(())
    }

    fn quoted_columns(&self) -> Vec<String> {
        let names = self.columns.iter().map(|(name, _)| name);
        names.map(|name| format!("\"{name}\"")).collect()
    }
}
