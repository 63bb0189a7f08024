//! The SQLite backend.

use std::time::Duration;

use rusqlite::{Connection, Transaction, TransactionBehavior, params_from_iter};

use super::{ColumnType, RowSource, Table};

/// How long to wait for other writers.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);

pub fn replace(path: &str, tables: &[Table], key: &str, rows: RowSource<'_>) -> Result<(), String> {
    let describe = |error: rusqlite::Error| format!("{path}: {error}");
    let mut database = Connection::open(path).map_err(describe)?;
    database.busy_timeout(BUSY_TIMEOUT).map_err(describe)?;
    let transaction = database.transaction_with_behavior(TransactionBehavior::Immediate);
    let transaction = transaction.map_err(describe)?;
    for table in tables {
        replace_rows(&transaction, table, key, rows)
            .map_err(|reason| format!("{path}: {reason}"))?;
    }
    transaction.commit().map_err(describe)
}

fn replace_rows(
    transaction: &Transaction<'_>,
    table: &Table,
    key: &str,
    rows: RowSource<'_>,
) -> Result<(), String> {
    let describe = |error: rusqlite::Error| error.to_string();
    transaction
        .execute(&table.create_statement(type_name), [])
        .map_err(describe)?;
    transaction
        .execute(&table.index_statement(), [])
        .map_err(describe)?;
    transaction
        .execute(&table.delete_statement("?1"), [key])
        .map_err(describe)?;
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
    let mut insert = transaction.prepare(&insert).map_err(describe)?;
    rows(table, &mut |row| {
        insert
            .execute(params_from_iter(row))
            .map(|_| ())
            .map_err(describe)
    })
}

fn type_name(column_type: ColumnType) -> &'static str {
    match column_type {
        ColumnType::Text | ColumnType::Time => "TEXT",
        ColumnType::Integer => "INTEGER",
        ColumnType::Real => "REAL",
    }
}
