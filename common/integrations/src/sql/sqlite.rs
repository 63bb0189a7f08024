//! Implements [`SqlTransaction`] for SQLite, to write ended runs to a database file.

use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, Transaction, TransactionBehavior, params_from_iter};

use super::{ColumnType, RowSource, SqlError, SqlTransaction, Table, TransactionBody};

/// How long to wait for other writers.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `body` in a transaction that holds the write lock, and commits if it succeeds.
pub fn transact(path: &Path, body: TransactionBody<'_>) -> Result<(), SqlError> {
    open_and_transact(path, body).map_err(|error| match error {
        SqlError::Rows(_) => error,
        _ => SqlError::InFile {
            path: path.display().to_string(),
            error: Box::new(error),
        },
    })
}

fn open_and_transact(path: &Path, body: TransactionBody<'_>) -> Result<(), SqlError> {
    let mut database = Connection::open(path)?;
    database.busy_timeout(BUSY_TIMEOUT)?;

    let transaction = database.transaction_with_behavior(TransactionBehavior::Immediate)?;
    body(&transaction)?;
    transaction.commit()?;
    Ok(())
}

impl SqlTransaction for Transaction<'_> {
    fn query(&self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, SqlError> {
        let mut statement = self.prepare(statement)?;
        let rows = statement.query_map(params_from_iter(parameters), |row| row.get(0))?;
        Ok(rows.collect::<Result<_, _>>()?)
    }

    fn column_names(&self, table: &str) -> Result<Vec<String>, SqlError> {
        self.query("SELECT name FROM pragma_table_info($1)", &[table])
    }

    fn insert(&self, table: &Table, rows: RowSource<'_>) -> Result<(), SqlError> {
        let columns = table.quoted_columns();
        let placeholders = vec!["?"; columns.len()].join(", ");
        let columns = columns.join(", ");
        let name = table.name;
        let statement = format!("INSERT INTO {name} ({columns}) VALUES ({placeholders})");
        let mut insert = self.prepare(&statement)?;
        rows(&mut |row| {
            insert.execute(params_from_iter(row))?;
            Ok(())
        })
    }

    fn type_name(&self, column_type: ColumnType) -> &'static str {
        match column_type {
            ColumnType::Text | ColumnType::Time => "TEXT",
            ColumnType::Integer => "INTEGER",
            ColumnType::Real => "REAL",
        }
    }
}
