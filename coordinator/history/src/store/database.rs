//! The SQLite file of an index. It is a cache, so a corrupt or foreign one is simply emptied.
//!
//! A query that meets corruption only sets a flag and fails. `repair` then empties the file, and
//! the owner of the index fills it again from the archives.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dagmar_types::error::{Code, Error};
use parking_lot::{Mutex, MutexGuard};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OpenFlags, TransactionBehavior};

/// Stored as `user_version`. An index of any other version is rebuilt.
const SCHEMA_VERSION: i64 = 7;
/// The `user_version` of a new or emptied file.
const NO_SCHEMA: i64 = 0;
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
const IDLE_READERS_MAX: usize = 8;
const CACHED_STATEMENTS: usize = 48;
/// The page cache of a daemon's writer. It is large because run ids arrive in random order, so
/// inserts touch pages all over the B-trees.
const WRITER_CACHE_KIB: i64 = 48 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sharing {
    /// Many short processes, possibly on a network file system, which rules out a write-ahead log.
    Processes,
    /// The threads of one daemon, which read while another one writes.
    Threads,
}

pub(super) struct Database {
    path: PathBuf,
    sharing: Sharing,
    schema: String,
    writer: Mutex<Connection>,
    readers: Mutex<Vec<Connection>>,
    is_corrupt: AtomicBool,
}

/// Why work on the database failed.
pub(super) enum DatabaseError {
    Sqlite(rusqlite::Error),
    Other(Error),
}

pub(super) type DatabaseResult<T> = Result<T, DatabaseError>;

impl From<rusqlite::Error> for DatabaseError {
    fn from(error: rusqlite::Error) -> Self {
        DatabaseError::Sqlite(error)
    }
}

impl From<Error> for DatabaseError {
    fn from(error: Error) -> Self {
        DatabaseError::Other(error)
    }
}

impl Database {
    pub fn open(path: &Path, sharing: Sharing, schema: String) -> Result<Database, Error> {
        // Create the file here, to make it private. Never open an existing one: closing any
        // descriptor of a file releases the POSIX locks that SQLite holds on it in this process.
        let created = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path);
        match created {
            // For the same reason, close it before SQLite takes a lock.
            Ok(file) => drop(file),
            Err(_) if path.exists() => {}
            Err(error) => return Err(Error::storage("create", path, &error)),
        }
        Database::with_writer(connect(path), path, sharing, schema)
    }

    pub fn in_memory(schema: String) -> Result<Database, Error> {
        let path = Path::new(":memory:");
        Database::with_writer(
            Connection::open_in_memory(),
            path,
            Sharing::Processes,
            schema,
        )
    }

    fn with_writer(
        writer: rusqlite::Result<Connection>,
        path: &Path,
        sharing: Sharing,
        schema: String,
    ) -> Result<Database, Error> {
        let writer = Mutex::new(writer.map_err(|error| storage_error(path, &error))?);
        let path = path.to_owned();
        let readers = Mutex::default();
        let is_corrupt = false.into();
        let database = Database {
            path,
            sharing,
            schema,
            writer,
            readers,
            is_corrupt,
        };
        let prepared = database.note_corruption(database.prepare(&mut database.writer()));
        // If `prepare` found corruption, the repair has prepared the file again, and the error is
        // moot.
        if !database.repair()? {
            prepared?;
        }
        Ok(database)
    }

    fn prepare(&self, writer: &mut Connection) -> DatabaseResult<()> {
        // The rows of a removed run must not stay in free pages.
        writer.execute_batch("PRAGMA secure_delete = ON; PRAGMA synchronous = NORMAL")?;
        if self.sharing == Sharing::Threads {
            writer.pragma_update(None, "journal_mode", "WAL")?;
            // SQLite reads a negative size as KiB instead of pages.
            writer.pragma_update(None, "cache_size", -WRITER_CACHE_KIB)?;
            // Few checkpoints, since each one syncs.
            writer.pragma_update(None, "wal_autocheckpoint", 16_000)?;
            writer.pragma_update(None, "journal_size_limit", 128 << 20)?;
        }

        if schema_version(writer)? == SCHEMA_VERSION {
            return Ok(());
        }

        let transaction = writer.transaction_with_behavior(TransactionBehavior::Immediate)?;
        // Check again under the write lock: another process may have just created the schema.
        match schema_version(&transaction)? {
            SCHEMA_VERSION => {}
            NO_SCHEMA => {
                transaction.execute_batch(&self.schema)?;
                transaction.pragma_update(None, "user_version", SCHEMA_VERSION)?;
                // The header field `application_id` holds the number that `instance` returns.
                let instance: i32 =
                    transaction.query_row("SELECT random() >> 32", [], |row| row.get(0))?;
                transaction.pragma_update(None, "application_id", instance)?;
            }
            _ => self.invalidate(),
        }
        Ok(transaction.commit()?)
    }

    /// Empties the database if it was found to be corrupt, and returns whether it was.
    pub fn repair(&self) -> Result<bool, Error> {
        if !self.is_corrupt() {
            return Ok(false);
        }
        let mut writer = self.writer();
        self.note_corruption(self.reset(&mut writer))?;
        self.is_corrupt.store(false, Ordering::Relaxed);
        Ok(true)
    }

    fn reset(&self, writer: &mut Connection) -> DatabaseResult<()> {
        // Unlike deleting the file, this respects the locks of other connections.
        writer.set_db_config(DbConfig::SQLITE_DBCONFIG_RESET_DATABASE, true)?;
        let emptied = writer.execute_batch("VACUUM");
        writer.set_db_config(DbConfig::SQLITE_DBCONFIG_RESET_DATABASE, false)?;
        emptied?;
        self.prepare(writer)
    }

    /// Makes the next [`repair`](Self::repair) empty the database.
    pub fn invalidate(&self) {
        self.is_corrupt.store(true, Ordering::Relaxed);
    }

    pub fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Ordering::Relaxed)
    }

    /// Runs queries against one snapshot.
    pub fn read<T>(&self, read: impl FnOnce(&Connection) -> DatabaseResult<T>) -> Result<T, Error> {
        let in_snapshot = |connection: &mut Connection| read(&*connection.transaction()?);
        if self.sharing == Sharing::Processes {
            return self.note_corruption(in_snapshot(&mut self.writer()));
        }
        let idle = self.readers.lock().pop();
        let mut reader = match idle {
            Some(reader) => reader,
            None => connect(&self.path).map_err(|error| storage_error(&self.path, &error))?,
        };
        let result = self.note_corruption(in_snapshot(&mut reader));
        let mut readers = self.readers.lock();
        if readers.len() < IDLE_READERS_MAX {
            readers.push(reader);
        }
        result
    }

    /// Runs a transaction.
    pub fn write<T>(
        &self,
        write: impl FnOnce(&Connection) -> DatabaseResult<T>,
    ) -> Result<T, Error> {
        let in_transaction = |writer: &mut Connection| {
            let transaction = writer.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let result = write(&transaction)?;
            transaction.commit()?;
            Ok(result)
        };
        self.note_corruption(in_transaction(&mut self.writer()))
    }

    /// Makes large sorts spill next to the database. A container may have no other directory.
    pub fn sort_on_own_disk(&self, connection: &Connection) -> DatabaseResult<()> {
        let directory = self.path.parent().unwrap_or(&self.path).to_string_lossy();
        Ok(connection.pragma_update(None, "temp_store_directory", directory)?)
    }

    /// Empties the write-ahead log, which has earlier versions of pages.
    pub fn truncate_log(&self) -> Result<(), Error> {
        let truncated = self
            .writer()
            .execute_batch("PRAGMA wal_checkpoint(TRUNCATE)");
        self.note_corruption(truncated.map_err(Into::into))
    }

    /// Converts the error of a result, and flags the database if the error indicates corruption.
    fn note_corruption<T>(&self, result: DatabaseResult<T>) -> Result<T, Error> {
        result.map_err(|error| match error {
            DatabaseError::Other(error) => error,
            DatabaseError::Sqlite(error) if indicates_corruption(&error) => {
                self.invalidate();
                Error::new(
                    Code::Busy,
                    "the index of finished runs is corrupt, and will be rebuilt",
                )
                .at(self.path.display().to_string())
                .with_detail(error.to_string())
                .with_help("try again")
            }
            DatabaseError::Sqlite(error) => storage_error(&self.path, &error),
        })
    }

    fn writer(&self) -> MutexGuard<'_, Connection> {
        // A panic rolls its transaction back, so the connection in a poisoned lock is still usable.
        self.writer.lock()
    }
}

impl Drop for Database {
    /// Empties a corrupt database now, because the next process would not know of the corruption.
    fn drop(&mut self) {
        let _ = self.repair();
    }
}

/// A random number that changes when any process empties the database.
pub(super) fn instance(connection: &Connection) -> DatabaseResult<i32> {
    Ok(connection.pragma_query_value(None, "application_id", |row| row.get(0))?)
}

/// Fails if the database has been emptied since [`instance`] returned this number.
pub(super) fn check_instance(connection: &Connection, expected: i32) -> DatabaseResult<()> {
    if instance(connection)? == expected {
        return Ok(());
    }
    let message = "the index of finished runs was rebuilt during the scan";
    Err(Error::new(Code::Busy, message)
        .with_help("try again")
        .into())
}

fn schema_version(connection: &Connection) -> rusqlite::Result<i64> {
    connection.pragma_query_value(None, "user_version", |row| row.get(0))
}

fn connect(path: &Path) -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(path, flags)?;
    connection.busy_timeout(BUSY_TIMEOUT)?;
    connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
    Ok(connection)
}

/// The SQL is fixed, so any error that is not about the environment, such as a lock or a full disk,
/// means that the file is corrupt.
fn indicates_corruption(error: &rusqlite::Error) -> bool {
    use ErrorCode::{ConstraintViolation, DatabaseCorrupt, NotADatabase, Unknown};
    let code = error.sqlite_error_code();
    matches!(
        code,
        None | Some(DatabaseCorrupt | NotADatabase | ConstraintViolation | Unknown)
    )
}

fn storage_error(path: &Path, error: &rusqlite::Error) -> Error {
    Error::new(
        Code::Storage,
        format!("cannot use {}: {error}", path.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_index_keeps_the_lock_that_protects_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap().join("index");
        let schema = "CREATE TABLE runs (id)".to_owned();
        let _database = Database::open(&path, Sharing::Threads, schema).unwrap();

        // Opening the file to probe the lock would release it.
        let descriptor = std::fs::read_dir("/proc/self/fd")
            .unwrap()
            .flatten()
            .find(|entry| entry.path().read_link().is_ok_and(|target| target == path))
            .unwrap();
        let info_path = Path::new("/proc/self/fdinfo").join(descriptor.file_name());
        let info = std::fs::read_to_string(info_path).unwrap();
        assert!(info.contains("POSIX"), "{info}");
    }
}
