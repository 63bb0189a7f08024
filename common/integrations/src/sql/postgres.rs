//! Implements [`SqlTransaction`] for Postgres, to write ended runs to a database server.
//!
//! The driver is asynchronous and its callers are not, so each transaction has its own runtime and
//! connection.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use dagmar_daemon::tasks;
use futures_util::SinkExt as _;
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, RootCertStore};
use tokio::runtime::{Builder, Runtime};
use tokio_postgres::config::SslMode;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Error, NoTls, Transaction};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::{ColumnType, Row, RowSource, SqlError, SqlTransaction, Table, TransactionBody};

/// Serializes the transactions, so that each sees the tables and rows of those before it. The
/// timeout frees the lock of a client whose network has failed.
const LOCK: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    SET LOCAL idle_in_transaction_session_timeout = '60s';
    SELECT pg_advisory_xact_lock(7420)";

/// Looks only in the schema in which a table would be created.
const COLUMN_NAMES: &str = "SELECT attname::text FROM pg_attribute
    WHERE attrelid = to_regclass(quote_ident(current_schema()) || '.' || $1)";

/// The time limit of one statement.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(20);
/// The time limit of the whole write.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs `body` in a transaction that holds an advisory lock, and commits if it succeeds.
pub fn transact(config: &Config, body: TransactionBody<'_>) -> Result<(), SqlError> {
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
    session.block_on(transaction.batch_execute(LOCK))?;
    body(&PostgresTransaction {
        session: &session,
        transaction: &transaction,
    })?;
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
        let limited = async { tokio::time::timeout(STATEMENT_TIMEOUT, work).await };
        match tasks::block_on(&self.runtime, limited) {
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

struct PostgresTransaction<'a> {
    session: &'a Session,
    transaction: &'a Transaction<'a>,
}

impl SqlTransaction for PostgresTransaction<'_> {
    fn query(&self, statement: &str, parameters: &[&str]) -> Result<Vec<String>, SqlError> {
        let typed: Vec<_> = parameters
            .iter()
            .map(|value| (value as &(dyn ToSql + Sync), Type::TEXT))
            .collect();
        let request = self.transaction.query_typed(statement, &typed);
        let rows = self.session.block_on(request)?;
        rows.iter()
            .map(|row| row.try_get(0).map_err(SqlError::Postgres))
            .collect()
    }

    fn column_names(&self, table: &str) -> Result<Vec<String>, SqlError> {
        self.query(COLUMN_NAMES, &[table])
    }

    fn insert(&self, table: &Table, rows: RowSource<'_>) -> Result<(), SqlError> {
        let session = self.session;
        let columns = table.quoted_columns().join(", ");
        let statement = format!("COPY {} ({columns}) FROM STDIN", table.name);
        let mut copy = pin!(session.block_on(self.transaction.copy_in::<_, Bytes>(&statement))?);
        rows(&mut |row| session.block_on(copy.feed(Bytes::from(copy_line(row)))))?;
        session.block_on(copy.finish())?;
        Ok(())
    }

    fn type_name(&self, column_type: ColumnType) -> &'static str {
        match column_type {
            ColumnType::Text => "TEXT",
            ColumnType::Integer => "BIGINT",
            ColumnType::Real => "DOUBLE PRECISION",
            ColumnType::Time => "TIMESTAMPTZ",
        }
    }
}

/// A row in the text form of `COPY`.
fn copy_line(row: Row) -> String {
    let field = |value: Option<String>| match value {
        None => "\\N".to_owned(),
        Some(text) => text
            .replace('\\', "\\\\")
            .replace('\t', "\\t")
            .replace('\n', "\\n")
            .replace('\r', "\\r"),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_characters_in_rows_are_escaped() {
        let row = vec![Some("a\tb\\N\nc".to_owned()), None, Some(String::new())];
        assert_eq!(copy_line(row), "a\\tb\\\\N\\nc\t\\N\t\n");
    }
}
