//! Tables in SQLite and Postgres, in which the rows of one key are replaced together.
//!
//! Values are text in both. SQLite converts them by the type of their column, and Postgres reads
//! them with `COPY`, which is also its fastest way in.

mod database;
mod postgres;
mod sqlite;

pub use database::{Database, InvalidDatabase};

/// A table whose first column is the key.
#[derive(Clone, Copy, Debug)]
pub struct Table {
    pub name: &'static str,
    pub columns: &'static [(&'static str, Kind)],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Text,
    Whole,
    Real,
    /// In the form of RFC 3339.
    Time,
}

/// The values of a row in the order of the columns.
pub type Row = Vec<Option<String>>;

/// Takes the next row, or says why it cannot be stored.
pub type Take<'a> = &'a mut dyn FnMut(Row) -> Result<(), String>;

/// Passes on all rows of a table.
pub type Rows<'a> = &'a dyn Fn(&Table, Take<'_>) -> Result<(), String>;

/// Replaces the rows of a key in all tables, which are made if they are not there. Others see all
/// of that at once, or nothing.
pub fn replace(
    database: &Database,
    tables: &[Table],
    key: &str,
    rows: Rows<'_>,
) -> Result<(), String> {
    match database {
        Database::Sqlite(path) => sqlite::replace(path, tables, key, rows),
        Database::Postgres(config) => postgres::replace(config, tables, key, rows),
    }
}

impl Table {
    /// The statement that makes the table, with the types of one kind of database.
    fn creation(&self, kind: fn(Kind) -> &'static str) -> String {
        let columns = self.columns.iter().map(|(name, of)| format!("\"{name}\" {}", kind(*of)));
        let columns = columns.collect::<Vec<_>>().join(", ");
        format!("CREATE TABLE IF NOT EXISTS \"{}\" ({columns})", self.name)
    }

    fn key(&self) -> &'static str {
        self.columns.first().map_or("", |(name, _)| name)
    }

    /// An index on the key, without which each replacement would read the whole table.
    fn index(&self) -> String {
        let (name, key) = (self.name, self.key());
        format!("CREATE INDEX IF NOT EXISTS \"{name}_{key}\" ON \"{name}\" (\"{key}\")")
    }

    fn deletion(&self, place: &str) -> String {
        format!("DELETE FROM \"{}\" WHERE \"{}\" = {place}", self.name, self.key())
    }
}
