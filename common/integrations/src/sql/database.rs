//! The address of a database, and its comparison with an allow-list.
//!
//! A run can name a database to which its results are written. On a cluster that URL is untrusted,
//! so it must match one that the operator has allowed with `--allow-url`.

use std::path::PathBuf;

use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};

use super::postgres::describe_error;

const POSTGRES_PORT: u16 = 5432;

/// A database URL, parsed by the same client that connects to it.
#[derive(Clone, Debug)]
pub enum Database {
    /// The path of a file.
    Sqlite(PathBuf),
    Postgres(Box<Config>),
}

/// The reason why a text is not the URL of a database.
#[derive(Debug, thiserror::Error)]
pub enum InvalidDatabase {
    #[error("{}", describe_error(.0))]
    Syntax(tokio_postgres::Error),
    #[error("the URL has no file or host")]
    NoLocation,
}

impl Database {
    pub fn parse(url: &str) -> Result<Database, InvalidDatabase> {
        match url.strip_prefix("sqlite:") {
            Some("") => return Err(InvalidDatabase::NoLocation),
            Some(path) => return Ok(Database::Sqlite(path.into())),
            None => {}
        }
        let config: Config = url.parse().map_err(InvalidDatabase::Syntax)?;
        if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
            return Err(InvalidDatabase::NoLocation);
        }
        Ok(Database::Postgres(Box::new(config)))
    }

    /// A unique key of this database, without the password.
    pub fn identity(&self) -> String {
        match self {
            Database::Sqlite(path) => format!("sqlite:{}", path.display()),
            Database::Postgres(config) => {
                let server = (
                    config.get_hosts(),
                    config.get_hostaddrs(),
                    config.get_ports(),
                );
                format!(
                    "{server:?} {:?} {:?}",
                    config.get_user(),
                    config.get_dbname()
                )
            }
        }
    }

    /// Host and port, if the URL leads to exactly one server over TCP. Only such a URL can match an
    /// allow-list, because files and Unix sockets are opened with the identity of this process.
    pub fn server(&self) -> Option<(String, u16)> {
        let Database::Postgres(config) = self else {
            return None;
        };
        let ([Host::Tcp(host)], []) = (config.get_hosts(), config.get_hostaddrs()) else {
            return None;
        };
        let port = match config.get_ports() {
            [] => POSTGRES_PORT,
            [port] => *port,
            _ => return None,
        };
        Some((host.to_ascii_lowercase(), port))
    }

    /// Whether this URL leads to the server of `allowed`, and agrees with the database, user and
    /// encryption that `allowed` gives.
    pub fn is_within(&self, allowed: &Database) -> bool {
        let (Database::Postgres(config), Database::Postgres(allowed_config)) = (self, allowed)
        else {
            return false;
        };
        let server_matches = self
            .server()
            .is_some_and(|server| Some(server) == allowed.server());
        // The URL must name a user, or the client would log in as the user of this process.
        let user_matches = config.get_user().is_some_and(|user| !user.is_empty())
            && allowed_config
                .get_user()
                .is_none_or(|user| config.get_user() == Some(user));
        let database_matches = allowed_config
            .get_dbname()
            .is_none_or(|name| config.get_dbname() == Some(name));
        // Options can select another role or schema.
        let options_match = config.get_options() == allowed_config.get_options();
        let encryption_matches = allowed_config.get_ssl_mode() != SslMode::Require
            || config.get_ssl_mode() == SslMode::Require;
        server_matches && user_matches && database_matches && options_match && encryption_matches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_allowed_server_and_database_match() {
        let allowed = Database::parse("postgres://db/runs").unwrap();
        let is_allowed = |url: &str| Database::parse(url).expect(url).is_within(&allowed);
        assert!(is_allowed(
            "postgresql://me:secret@DB:5432/runs?sslmode=require"
        ));

        for url in [
            "postgres://db/runs",
            "postgres://me@db/other",
            "postgres://me@db/runs?dbname=other",
            "postgres://me@db:5433/runs",
            "postgres://me@db/runs?port=5433",
            "postgres://me@db,evil/runs",
            "postgres://me@db/runs?host=evil",
            "postgres://me@db/runs?hostaddr=10.0.0.1",
            "postgres://db/runs?user=me@evil/runs",
            "postgres://me@db/runs?options=-c%20role%3Dadmin",
            "postgres://me@%2Frun%2Fpostgresql/runs",
            "sqlite:runs",
        ] {
            assert!(!is_allowed(url), "{url}");
        }
    }
}
