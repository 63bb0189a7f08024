//! The log file: entries, hard state and base in redb, each value in our envelope.
//!
//! redb is an embedded key-value store with transactions. Raft's hard state is the term, vote and
//! commit index. The base is the snapshot on which the log was started. The envelope adds a kind, a
//! version and a checksum to a value.

use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};

use dagmar_raft::replica::{LogEntry, PersistRequest, SnapshotMeta, WriteToken};
use dagmar_types::ids::LogIndex;
use redb::backends::InMemoryBackend;
use redb::{
    Builder, Database, ReadTransaction, ReadableDatabase as _, StorageBackend, TableDefinition,
    WriteTransaction,
};

use super::error::StoreError;
use super::file::LogFileBackend;
use super::format::{self, LogBase, LogOwner, LogState, StoredRecord};
use crate::panic_context;

pub const FILE_NAME: &str = "log.redb";
/// The file's name until its first transaction is durable. A leftover was never acknowledged.
const STAGING_FILE_NAME: &str = "log.redb.new";

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const RECORDS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("records");
const STATE_KEY: &str = "state";
const BASE_KEY: &str = "foundation";

/// The size of redb's cache. Entries are written once and read at a start, so more would be wasted.
const CACHE_BYTES: usize = 16 << 20;

pub(super) struct LogFile {
    database: Database,
    backend: LogFileBackend,
    path: PathBuf,
    owner: LogOwner,
    state: LogState,
    /// The two buffers save allocations when entries are encoded.
    body_buffer: Vec<u8>,
    sealed_buffer: Vec<u8>,
}

/// The contents of a log file, every value verified.
pub(super) struct LogContents {
    pub(super) log_base: LogBase,
    pub(super) state: LogState,
    pub(super) entries: Vec<LogEntry>,
}

impl LogFile {
    /// Creates a log in one transaction, which holds owner, base and the first write.
    pub(super) fn create(
        directory: &Path,
        log_base: &LogBase,
        first: &PersistRequest,
    ) -> Result<Self, StoreError> {
        let base = log_base.base.index;
        let state = LogState {
            first: LogIndex(base.0 + 1),
            last: base,
            ..LogState::default()
        };
        let mut log = LogFile::create_staging(directory, log_base.owner, state)?;
        log.write(first, Some(&log_base.base))?;
        log.rename_into_place(directory)
    }

    /// Writes the log to a new file, in which nothing is left of removed entries: redb keeps their
    /// bytes in free pages.
    pub(super) fn rewrite_file(&mut self, directory: &Path) -> Result<(), StoreError> {
        let LogContents {
            log_base,
            state,
            entries,
        } = read_all(&self.database, &self.path)?;
        let empty = LogState {
            last: LogIndex(state.first.0 - 1),
            ..state
        };
        let mut log = LogFile::create_staging(directory, self.owner, empty)?;

        // Bypass `write`, which would count another write and start the log right after its base.
        // The copy must keep the sequence number and the first index of the original.
        let hard_state = state.hard_state;
        let persist = PersistRequest {
            token: WriteToken::UNSOLICITED,
            snapshot: None,
            entries,
            hard_state,
        };
        let transaction = log.begin_write()?;
        let staging = directory.join(STAGING_FILE_NAME);
        log.write_tables(&transaction, &persist, Some(&log_base.base), state)
            .map_err(|error| redb_error(&staging, error))?;
        log.commit(transaction, state)?;
        *self = log.rename_into_place(directory)?;
        Ok(())
    }

    /// Creates an empty database under the staging name. `state` must describe an empty log.
    fn create_staging(
        directory: &Path,
        owner: LogOwner,
        state: LogState,
    ) -> Result<Self, StoreError> {
        let staging = directory.join(STAGING_FILE_NAME);
        let backend =
            LogFileBackend::create(&staging).map_err(StoreError::io("create", &staging))?;
        let database = open_database(backend.clone(), &staging)?;
        Ok(LogFile {
            database,
            backend,
            path: directory.join(FILE_NAME),
            owner,
            state,
            body_buffer: Vec::new(),
            sealed_buffer: Vec::new(),
        })
    }

    /// Renames a new file into place as the log.
    fn rename_into_place(self, directory: &Path) -> Result<Self, StoreError> {
        let staging = directory.join(STAGING_FILE_NAME);
        // Sync the contents before the rename, so that a crash never leaves an incomplete file
        // under the final name. Syncing the directory then makes the rename durable.
        self.backend
            .finish_staging()
            .map_err(StoreError::io("fsync", &staging))?;
        std::fs::rename(&staging, &self.path).map_err(StoreError::io("rename", &staging))?;
        super::directory::sync(directory)?;
        Ok(self)
    }

    pub(super) fn open(directory: &Path) -> Result<(Self, LogContents), StoreError> {
        let path = directory.join(FILE_NAME);
        if !path.exists() {
            return Err(StoreError::NoLog {
                path: directory.into(),
            });
        }

        let backend = LogFileBackend::open(&path).map_err(StoreError::io("open", &path))?;
        refuse_empty_file(&path, backend.len().map_err(StoreError::io("read", &path))?)?;
        let read = read_verified(directory, &path, backend.clone());
        if read.is_err() {
            backend.close();
        }

        let (database, contents) = read?;
        let log = LogFile {
            database,
            backend,
            path,
            owner: contents.log_base.owner,
            state: contents.state,
            body_buffer: Vec::new(),
            sealed_buffer: Vec::new(),
        };
        Ok((log, contents))
    }

    /// Reads the log from a copy in memory: redb repairs the file after a kill before it reads, and
    /// a reader must not change anything.
    pub(super) fn read_only(directory: &Path) -> Result<LogContents, StoreError> {
        let path = directory.join(FILE_NAME);
        let bytes = std::fs::read(&path).map_err(StoreError::io("read", &path))?;
        refuse_empty_file(&path, bytes.len() as u64)?;
        let copy = InMemoryBackend::new();
        let copied = copy
            .set_len(bytes.len() as u64)
            .and_then(|()| copy.write(0, &bytes));
        copied.map_err(StoreError::io("copy", &path))?;
        drop(bytes);
        read_verified(directory, &path, copy).map(|(_, contents)| contents)
    }

    pub(super) fn persist(&mut self, persist: &PersistRequest) -> Result<LogState, StoreError> {
        self.write(persist, persist.snapshot.as_ref())
    }

    pub(super) fn truncate_before(&mut self, index: LogIndex) -> Result<LogState, StoreError> {
        let index = LogIndex(index.0.min(self.state.last.0 + 1));
        if index <= self.state.first {
            return Ok(self.state);
        }
        let state = LogState {
            first: index,
            sequence: self.state.sequence + 1,
            ..self.state
        };
        let transaction = self.begin_write()?;
        let remove = || -> Result<(), redb::Error> {
            let mut entries = transaction.open_table(ENTRIES)?;
            entries.retain_in(..index.0, |_, _| false)?;
            let mut records = transaction.open_table(RECORDS)?;
            records.insert(STATE_KEY, &state.seal()[..])?;
            Ok(())
        };
        remove().map_err(|error| redb_error(&self.path, error))?;
        self.commit(transaction, state)
    }

    pub(super) fn state(&self) -> LogState {
        self.state
    }

    pub(super) fn owner(&self) -> LogOwner {
        self.owner
    }

    /// Makes every later write and fsync fail.
    #[cfg(test)]
    pub(super) fn inject_disk_failure(&self) {
        self.backend.close();
    }

    /// Returns the operations on the file since the last call.
    #[cfg(test)]
    pub(super) fn take_operations(&self) -> Vec<super::file::FileOperation> {
        std::mem::take(
            &mut self
                .backend
                .operations
                .lock()
                .expect("the lock is not poisoned"),
        )
    }

    /// Commits one transaction. A `new_base` discards all stored entries, and the log continues
    /// after that snapshot.
    fn write(
        &mut self,
        persist: &PersistRequest,
        new_base: Option<&SnapshotMeta>,
    ) -> Result<LogState, StoreError> {
        let mut state = LogState {
            hard_state: persist.hard_state,
            sequence: self.state.sequence + 1,
            ..self.state
        };
        if let Some(base) = new_base {
            state.first = LogIndex(base.index.0 + 1);
            state.last = base.index;
        }

        if let (Some(first), Some(last)) = (persist.entries.first(), persist.entries.last()) {
            assert!(
                state.first <= first.index && first.index.0 <= state.last.0 + 1,
                "entry {} does not fit a log of {} to {}",
                first.index,
                state.first,
                state.last
            );
            state.last = last.index;
        }

        let transaction = self.begin_write()?;
        self.write_tables(&transaction, persist, new_base, state)
            .map_err(|error| redb_error(&self.path, error))?;
        self.commit(transaction, state)
    }

    /// `state` describes the log after this transaction, and `self.state` the log before it.
    fn write_tables(
        &mut self,
        transaction: &WriteTransaction,
        persist: &PersistRequest,
        new_base: Option<&SnapshotMeta>,
        state: LogState,
    ) -> Result<(), redb::Error> {
        let mut records = transaction.open_table(RECORDS)?;
        let mut entries = transaction.open_table(ENTRIES)?;
        if let Some(base) = new_base {
            let log_base = LogBase {
                owner: self.owner,
                base: base.clone(),
            };
            records.insert(BASE_KEY, &log_base.seal()[..])?;
            entries.retain(|_, _| false)?;
        }

        // A new leader can overwrite uncommitted entries. Drop the whole conflicting suffix.
        if let Some(first) = persist.entries.first()
            && first.index <= self.state.last
        {
            entries.retain_in(first.index.0.., |_, _| false)?;
        }

        for entry in &persist.entries {
            format::seal_entry(entry, &mut self.body_buffer, &mut self.sealed_buffer);
            entries.insert(entry.index.0, &self.sealed_buffer[..])?;
        }
        records.insert(STATE_KEY, &state.seal()[..])?;
        Ok(())
    }

    fn begin_write(&self) -> Result<WriteTransaction, StoreError> {
        let mut transaction = self
            .database
            .begin_write()
            .map_err(|error| redb_error(&self.path, error))?;
        // One-phase commits are faster, but one flipped bit can then make redb fall back to the
        // previous commit, and so lose an acknowledged write.
        transaction.set_two_phase_commit(true);
        Ok(transaction)
    }

    fn commit(
        &mut self,
        transaction: WriteTransaction,
        state: LogState,
    ) -> Result<LogState, StoreError> {
        transaction
            .commit()
            .map_err(|error| redb_error(&self.path, error))?;
        self.state = state;
        Ok(state)
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        self.backend.close();
    }
}

fn open_database(backend: impl StorageBackend, path: &Path) -> Result<Database, StoreError> {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES);
    builder
        .create_with_backend(backend)
        .map_err(|error| redb_error(path, error))
}

/// Rejects an empty file, in which redb would create a new database.
fn refuse_empty_file(path: &Path, length: u64) -> Result<(), StoreError> {
    if length == 0 {
        Err(StoreError::corrupt(path, "the file is empty"))
    } else {
        Ok(())
    }
}

fn read_verified(
    directory: &Path,
    path: &Path,
    backend: impl StorageBackend,
) -> Result<(Database, LogContents), StoreError> {
    let read = || -> Result<_, StoreError> {
        let database = open_database(backend, path)?;
        let contents = read_all(&database, path)?;
        Ok((database, contents))
    };

    // Some corruption makes redb panic before it verifies its checksums. If panics abort this
    // process, the guard lets the panic hook report a damaged log.
    let guard = panic_context::opening(directory);
    let read = std::panic::catch_unwind(AssertUnwindSafe(read));
    drop(guard);
    read.unwrap_or_else(|_| {
        Err(StoreError::corrupt(
            path,
            "the storage engine cannot parse the file",
        ))
    })
}

fn read_all(database: &Database, path: &Path) -> Result<LogContents, StoreError> {
    let transaction = database
        .begin_read()
        .map_err(|error| redb_error(path, error))?;
    let log_base: LogBase = read_record(&transaction, BASE_KEY, path)?;
    let state: LogState = read_record(&transaction, STATE_KEY, path)?;
    let entries = read_entries(&transaction, state, path)?;
    Ok(LogContents {
        log_base,
        state,
        entries,
    })
}

fn read_record<F: StoredRecord>(
    transaction: &ReadTransaction,
    name: &str,
    path: &Path,
) -> Result<F, StoreError> {
    let read = || -> Result<Option<Vec<u8>>, redb::Error> {
        let records = transaction.open_table(RECORDS)?;
        Ok(records.get(name)?.map(|value| value.value().to_vec()))
    };
    match read().map_err(|error| redb_error(path, error))? {
        Some(bytes) => F::open(&bytes).map_err(|error| StoreError::decode(path, name, error)),
        None => Err(StoreError::corrupt(path, format!("its {name} is missing"))),
    }
}

/// Reads exactly the entries that the state names; any other is damage.
fn read_entries(
    transaction: &ReadTransaction,
    state: LogState,
    path: &Path,
) -> Result<Vec<LogEntry>, StoreError> {
    let table = transaction
        .open_table(ENTRIES)
        .map_err(|error| redb_error(path, error))?;
    let mut entries = Vec::new();
    let range = table
        .range::<u64>(..)
        .map_err(|error| redb_error(path, error))?;
    for item in range {
        let (key, value) = item.map_err(|error| redb_error(path, error))?;
        let expected = state.first.0 + entries.len() as u64;
        let entry = format::open_entry(value.value())
            .map_err(|error| StoreError::decode(path, &format!("entry {expected}"), error))?;
        if key.value() != expected || entry.index.0 != expected {
            let message = format!("expected entry {expected}, found entry {}", entry.index);
            return Err(StoreError::corrupt(path, message));
        }
        entries.push(entry);
    }

    let last = state.first.0 + entries.len() as u64 - 1;
    if last != state.last.0 {
        let message = format!(
            "the log ends at entry {last}, but entry {} was written",
            state.last
        );
        return Err(StoreError::corrupt(path, message));
    }
    Ok(entries)
}

fn redb_error(path: &Path, error: impl Into<redb::Error>) -> StoreError {
    use std::io::ErrorKind;
    match error.into() {
        redb::Error::Io(source) if source.kind() == ErrorKind::UnexpectedEof => {
            StoreError::corrupt(path, "the file is truncated")
        }
        redb::Error::Io(source) if source.kind() != ErrorKind::InvalidData => StoreError::Io {
            action: "read or write",
            path: path.into(),
            source,
        },
        error => StoreError::corrupt(path, error.to_string()),
    }
}
