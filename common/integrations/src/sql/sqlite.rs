//! The SQLite backend.

use std::time::Duration;

use rusqlite::{Connection, Transaction, TransactionBehavior, params_from_iter};

use super::{ColumnType, RowSource, SqlError, Table};

/// How long to wait for other writers.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);

pub fn replace(
    path: &str,
    tables: &[Table],
    key: &str,
    rows: RowSource<'_>,
) -> Result<(), SqlError> {
    replace_in_transaction(path, tables, key, rows).map_err(|error| SqlError::InFile {
        path: path.to_owned(),
        error: Box::new(error),
    })
}

fn replace_in_transaction(
    path: &str,
    tables: &[Table],
    key: &str,
    rows: RowSource<'_>,
) -> Result<(), SqlError> {
    let mut database = Connection::open(path)?;
    database.busy_timeout(BUSY_TIMEOUT)?;

    let transaction = database.transaction_with_behavior(TransactionBehavior::Immediate)?;
    for table in tables {
        replace_rows(&transaction, table, key, rows)?;
    }
    transaction.commit()?;
    Ok(())
}

fn replace_rows(
    transaction: &Transaction<'_>,
    table: &Table,
    key: &str,
    rows: RowSource<'_>,
) -> Result<(), SqlError> {
    transaction.execute(&table.create_statement(type_name), [])?;
    transaction.execute(&table.index_statement(), [])?;
    transaction.execute(&table.delete_statement("?1"), [key])?;

    let names: Vec<_> = table
        .columns
        .iter()
        .map(|(name, _)| format!("\"{name}\""))
        .collect();
    let placeholders = vec!["?"; names.len()].join(", ");
    let names = names.join(", ");
    let insert = format!(
        "INSERT INTO \"{}\" ({names}) VALUES ({placeholders})",
        table.name
    );
    let mut insert = transaction.prepare(&insert)?;
    rows(table, &mut |row| {
        insert.execute(params_from_iter(row))?;
        Ok(())
    })
}

fn type_name(column_type: ColumnType) -> &'static str {
    match column_type {
        ColumnType::Text | ColumnType::Time => "TEXT",
        ColumnType::Integer => "INTEGER",
        ColumnType::Real => "REAL",
    }
}
