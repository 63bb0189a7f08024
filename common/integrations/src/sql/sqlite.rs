//! A file of SQLite.

use std::time::Duration;

use rusqlite::{Connection, Transaction, TransactionBehavior, params_from_iter};

use super::{Kind, Rows, Table};

/// The time for which other writers are waited for.
const WAITS: Duration = Duration::from_secs(60);

pub fn replace(path: &str, tables: &[Table], key: &str, rows: Rows<'_>) -> Result<(), String> {
    let told = |error: rusqlite::Error| format!("{path}: {error}");
    let mut database = Connection::open(path).map_err(told)?;
    database.busy_timeout(WAITS).map_err(told)?;
    let change = database.transaction_with_behavior(TransactionBehavior::Immediate);
    let change = change.map_err(told)?;
    for table in tables {
        fill(&change, table, key, rows).map_err(|why| format!("{path}: {why}"))?;
    }
    change.commit().map_err(told)
}

fn fill(change: &Transaction<'_>, table: &Table, key: &str, rows: Rows<'_>) -> Result<(), String> {
    let told = |error: rusqlite::Error| error.to_string();
    change.execute(&table.creation(kind), []).map_err(told)?;
    change.execute(&table.index(), []).map_err(told)?;
    change.execute(&table.deletion("?1"), [key]).map_err(told)?;
    let names: Vec<_> = table.columns.iter().map(|(name, _)| format!("\"{name}\"")).collect();
    let (places, names) = (vec!["?"; names.len()].join(", "), names.join(", "));
    let insertion = format!("INSERT INTO \"{}\" ({names}) VALUES ({places})", table.name);
    let mut insertion = change.prepare(&insertion).map_err(told)?;
    rows(table, &mut |row| insertion.execute(params_from_iter(row)).map(|_| ()).map_err(told))
}

fn kind(kind: Kind) -> &'static str {
    match kind {
        Kind::Text | Kind::Time => "TEXT",
        Kind::Whole => "INTEGER",
        Kind::Real => "REAL",
    }
}
