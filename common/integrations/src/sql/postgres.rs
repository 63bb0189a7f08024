//! A server of Postgres.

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

use super::{Kind, Row, Rows, Table};

/// The lock under which tables are made: two programs that make one at a time disturb each other.
const LOCK: &str = "SELECT pg_advisory_xact_lock(7420)";

/// A server that is silent for longer fails the write.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// So does one that answers, but is too slow for all rows.
const DONE_WITHIN: Duration = Duration::from_secs(600);

pub fn replace(config: &Config, tables: &[Table], key: &str, rows: Rows<'_>) -> Result<(), String> {
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let session = Session { runtime, deadline: Instant::now() + DONE_WITHIN };
    let mut client = session.connect(config)?;
    let change = session.wait(client.transaction())?;
    session.wait(change.batch_execute(LOCK))?;
    tables.iter().try_for_each(|table| fill(&session, &change, table, key, rows))?;
    session.wait(change.commit())
}

/// One connection with its time limits. Dropping it closes the socket.
struct Session {
    runtime: Runtime,
    deadline: Instant,
}

impl Session {
    fn connect(&self, config: &Config) -> Result<Client, String> {
        // Only `sslmode=require` asks for encryption; the certificate then has to be valid.
        if config.get_ssl_mode() == SslMode::Require {
            let (client, connection) = self.wait(config.connect(encryption()?))?;
            self.runtime.spawn(connection);
            return Ok(client);
        }
        let (client, connection) = self.wait(config.connect(NoTls))?;
        self.runtime.spawn(connection);
        Ok(client)
    }

    fn wait<T>(&self, work: impl Future<Output = Result<T, Error>>) -> Result<T, String> {
        if Instant::now() > self.deadline {
            return Err(format!("not done within {} s", DONE_WITHIN.as_secs()));
        }
        match self.runtime.block_on(async { tokio::time::timeout(ANSWER_WITHIN, work).await }) {
            Ok(answer) => answer.map_err(|error| reason(&error)),
            Err(_) => Err(format!("no answer within {} s", ANSWER_WITHIN.as_secs())),
        }
    }
}

fn encryption() -> Result<MakeRustlsConnect, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let provider = Arc::new(aws_lc_rs::default_provider());
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.map_err(|error| error.to_string())?;
    Ok(MakeRustlsConnect::new(config.with_root_certificates(roots).with_no_client_auth()))
}

fn fill(
    session: &Session,
    change: &Transaction<'_>,
    table: &Table,
    key: &str,
    rows: Rows<'_>,
) -> Result<(), String> {
    session.wait(change.batch_execute(&table.creation(kind)))?;
    session.wait(change.batch_execute(&table.index()))?;
    session.wait(change.execute(&table.deletion("$1"), &[&key]))?;
    let names: Vec<_> = table.columns.iter().map(|(name, _)| format!("\"{name}\"")).collect();
    let copy = format!("COPY \"{}\" ({}) FROM STDIN", table.name, names.join(", "));
    let mut copy = pin!(session.wait(change.copy_in::<_, Bytes>(&copy))?);
    rows(table, &mut |row| session.wait(copy.feed(Bytes::from(line(row)))))?;
    session.wait(copy.finish()).map(|_| ())
}

/// A row in the text form of `COPY`.
fn line(row: Row) -> String {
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

/// The words of the server, without the statement and its values.
pub fn reason(error: &Error) -> String {
    match error.as_db_error() {
        Some(said) => said.message().to_owned(),
        None => {
            let source = std::error::Error::source(error);
            source.map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
        }
    }
}

fn kind(kind: Kind) -> &'static str {
    match kind {
        Kind::Text => "TEXT",
        Kind::Whole => "BIGINT",
        Kind::Real => "DOUBLE PRECISION",
        Kind::Time => "TIMESTAMPTZ",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_stay_whole_whatever_is_in_them() {
        let row = vec![Some("a\tb\\N\nc".to_owned()), None, Some(String::new())];
        assert_eq!(line(row), "a\\tb\\\\N\\nc\t\\N\t\n");
    }
}
