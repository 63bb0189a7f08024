//! The Postgres backend.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::SinkExt as _;
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, RootCertStore};
use tokio::runtime::{Builder, Runtime};
use tokio_postgres::config::SslMode;
use tokio_postgres::{Client, Config, Error, NoTls, Transaction};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::{ColumnType, Row, RowSource, SqlError, Table};

/// Serializes table creation: concurrent `CREATE TABLE IF NOT EXISTS` statements can fail.
const SCHEMA_LOCK: &str = "SELECT pg_advisory_xact_lock(7420)";

/// The time limit of one statement.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(20);
/// The time limit of the whole write.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(600);

pub fn replace(
    config: &Config,
    tables: &[Table],
    key: &str,
    rows: RowSource<'_>,
) -> Result<(), SqlError> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(SqlError::Runtime)?;
    let session = Session {
        runtime,
        deadline: Instant::now() + TOTAL_TIMEOUT,
    };
    let mut client = session.connect(config)?;
    let transaction = session.block_on(client.transaction())?;
    session.block_on(transaction.batch_execute(SCHEMA_LOCK))?;
    for table in tables {
        replace_rows(&session, &transaction, table, key, rows)?;
    }
    session.block_on(transaction.commit())
}

/// One connection with its time limits. Dropping it closes the socket.
struct Session {
    runtime: Runtime,
    deadline: Instant,
}

impl Session {
    fn connect(&self, config: &Config) -> Result<Client, SqlError> {
        // Only `sslmode=require` asks for encryption; the certificate then has to be valid.
        if config.get_ssl_mode() == SslMode::Require {
            let (client, connection) = self.block_on(config.connect(tls_connector()?))?;
            self.runtime.spawn(connection);
            return Ok(client);
        }
        let (client, connection) = self.block_on(config.connect(NoTls))?;
        self.runtime.spawn(connection);
        Ok(client)
    }

    fn block_on<T>(&self, work: impl Future<Output = Result<T, Error>>) -> Result<T, SqlError> {
        if Instant::now() > self.deadline {
            return Err(SqlError::TimedOut(TOTAL_TIMEOUT));
        }
        match self
            .runtime
            .block_on(async { tokio::time::timeout(STATEMENT_TIMEOUT, work).await })
        {
            Ok(result) => result.map_err(SqlError::Postgres),
            Err(_) => Err(SqlError::NoResponse(STATEMENT_TIMEOUT)),
        }
    }
}

fn tls_connector() -> Result<MakeRustlsConnect, SqlError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let provider = Arc::new(aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(SqlError::Tls)?;
    Ok(MakeRustlsConnect::new(
        config.with_root_certificates(roots).with_no_client_auth(),
    ))
}

fn replace_rows(
    session: &Session,
    transaction: &Transaction<'_>,
    table: &Table,
    key: &str,
    rows: RowSource<'_>,
) -> Result<(), SqlError> {
    session.block_on(transaction.batch_execute(&table.create_statement(type_name)))?;
    session.block_on(transaction.batch_execute(&table.index_statement()))?;
    session.block_on(transaction.execute(&table.delete_statement("$1"), &[&key]))?;
    let names: Vec<_> = table
        .columns
        .iter()
        .map(|(name, _)| format!("\"{name}\""))
        .collect();
    let copy = format!("COPY \"{}\" ({}) FROM STDIN", table.name, names.join(", "));
    let mut copy = pin!(session.block_on(transaction.copy_in::<_, Bytes>(&copy))?);
    rows(table, &mut |row| {
        session.block_on(copy.feed(Bytes::from(copy_line(row))))
    })?;
    session.block_on(copy.finish()).map(|_| ())
}

/// A row in the text form of `COPY`.
fn copy_line(row: Row) -> String {
    let field = |value: Option<String>| match value {
        None => "\\N".to_owned(),
        // Postgres stores no NUL characters.
        Some(text) => text
            .replace('\\', "\\\\")
            .replace('\t', "\\t")
            .replace('\n', "\\n")
            .replace('\r', "\\r")
            .replace('\0', "\u{fffd}"),
    };
    let fields: Vec<String> = row.into_iter().map(field).collect();
    fields.join("\t") + "\n"
}

/// The server's message, without the statement and its values.
pub fn describe_error(error: &Error) -> String {
    match error.as_db_error() {
        Some(db_error) => db_error.message().to_owned(),
        None => {
            let source = std::error::Error::source(error);
            source.map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
        }
    }
}

fn type_name(column_type: ColumnType) -> &'static str {
    match column_type {
        ColumnType::Text => "TEXT",
        ColumnType::Integer => "BIGINT",
        ColumnType::Real => "DOUBLE PRECISION",
        ColumnType::Time => "TIMESTAMPTZ",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_characters_in_rows_are_escaped() {
        let row = vec![Some("a\tb\\N\nc".to_owned()), None, Some(String::new())];
        assert_eq!(copy_line(row), "a\\tb\\\\N\\nc\t\\N\t\n");
    }
}
