//! The log file: entries, hard state and foundation in redb, each value in our envelope.

use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};

use dagmar_common::envelope::EnvelopeError;
use dagmar_common::ids::LogIndex;
use dagmar_replica::{LogEntry, Persist, SnapshotMeta, Token};
use redb::backends::InMemoryBackend;
use redb::{
    Builder, Database, ReadTransaction, ReadableDatabase as _, StorageBackend, TableDefinition,
    WriteTransaction,
};

use super::error::StoreError;
use super::file::LogFileBackend;
use super::form::{self, Form, LogBase, LogState, Owner};
use crate::raft::panic_context;

pub(super) const NAME: &str = "log.redb";
/// The file's name until its first transaction is durable. A leftover was never acknowledged.
const TEMPORARY_NAME: &str = "log.redb.new";

const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
const RECORDS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("records");
const STATE: &str = "state";
const FOUNDATION: &str = "foundation";

/// The size of redb's cache. Entries are written once and read at a start, so more would be wasted.
const CACHE_BYTES: usize = 16 << 20;

pub(super) struct LogFile {
    database: Database,
    bytes: LogFileBackend,
    path: PathBuf,
    owner: Owner,
    state: LogState,
    body: Vec<u8>,
    sealed: Vec<u8>,
}

/// The contents of a log file, every value verified.
pub(super) struct Contents {
    pub(super) foundation: LogBase,
    pub(super) state: LogState,
    pub(super) entries: Vec<LogEntry>,
}

impl LogFile {
    /// Creates a log in one transaction, which holds owner, foundation and the first write.
    pub(super) fn create(
        directory: &Path,
        foundation: &LogBase,
        first: &Persist,
    ) -> Result<Self, StoreError> {
        let (unborn, path) = (directory.join(TEMPORARY_NAME), directory.join(NAME));
        let bytes = LogFileBackend::create(&unborn).map_err(StoreError::io("create", &unborn))?;
        let database = start(bytes.clone(), &unborn)?;
        let base = foundation.base.index;
        let state = LogState { first: LogIndex(base.0 + 1), last: base, ..LogState::default() };
        let (owner, body, sealed) = (foundation.owner, Vec::new(), Vec::new());
        let mut log = LogFile { database, bytes, path, owner, state, body, sealed };
        log.write(first, Some(&foundation.base))?;
        log.named(directory)
    }

    /// Writes the log to a new file, in which nothing is left of removed entries: redb keeps their
    /// bytes in free pages.
    pub(super) fn rewrite_file(&mut self, directory: &Path) -> Result<(), StoreError> {
        let Contents { foundation, state, entries } = read_all(&self.database, &self.path)?;
        let unborn = directory.join(TEMPORARY_NAME);
        let bytes = LogFileBackend::create(&unborn).map_err(StoreError::io("create", &unborn))?;
        let database = start(bytes.clone(), &unborn)?;
        let (path, owner, body, sealed) = (self.path.clone(), self.owner, Vec::new(), Vec::new());
        let empty = LogState { last: LogIndex(state.first.0 - 1), ..state };
        let mut log = LogFile { database, bytes, path, owner, state: empty, body, sealed };
        let hard_state = state.hard_state;
        let all = Persist { token: Token::UNSOLICITED, snapshot: None, entries, hard_state };
        let transaction = log.begin()?;
        let founded = || -> Result<(), redb::Error> {
            let mut records = transaction.open_table(RECORDS)?;
            records.insert(FOUNDATION, &foundation.sealed()[..])?;
            Ok(())
        };
        let filled = founded().and_then(|()| log.fill(&transaction, &all, None, state));
        filled.map_err(|error| engine(&unborn, error))?;
        log.commit(transaction, state)?;
        *self = log.named(directory)?;
        Ok(())
    }

    /// Renames a new file into place as the log.
    fn named(self, directory: &Path) -> Result<Self, StoreError> {
        let unborn = directory.join(TEMPORARY_NAME);
        // 1. The bytes, 2. the name, 3. the directory with the name: durable in this order.
        self.bytes.born().map_err(StoreError::io("fsync", &unborn))?;
        std::fs::rename(&unborn, &self.path).map_err(StoreError::io("rename", &unborn))?;
        super::directory::sync(directory)?;
        Ok(self)
    }

    pub(super) fn open(directory: &Path) -> Result<(Self, Contents), StoreError> {
        let path = directory.join(NAME);
        if !path.exists() {
            return Err(StoreError::NoLog { path: directory.into() });
        }
        let bytes = LogFileBackend::open(&path).map_err(StoreError::io("open", &path))?;
        refuse_empty_file(&path, bytes.len().map_err(StoreError::io("read", &path))?)?;
        let read = read_verified(directory, &path, bytes.clone());
        if read.is_err() {
            bytes.close();
        }
        let (database, contents) = read?;
        let (owner, state) = (contents.foundation.owner, contents.state);
        let (body, sealed) = (Vec::new(), Vec::new());
        Ok((LogFile { database, bytes, path, owner, state, body, sealed }, contents))
    }

    /// Reads the log from a copy in memory: redb repairs the file after a kill before it reads, and
    /// a reader must not change anything.
    pub(super) fn look(directory: &Path) -> Result<Contents, StoreError> {
        let path = directory.join(NAME);
        let bytes = std::fs::read(&path).map_err(StoreError::io("read", &path))?;
        refuse_empty_file(&path, bytes.len() as u64)?;
        let copy = InMemoryBackend::new();
        let copied = copy.set_len(bytes.len() as u64).and_then(|()| copy.write(0, &bytes));
        copied.map_err(StoreError::io("copy", &path))?;
        drop(bytes);
        read_verified(directory, &path, copy).map(|(_, contents)| contents)
    }

    pub(super) fn persist(&mut self, persist: &Persist) -> Result<LogState, StoreError> {
        self.write(persist, persist.snapshot.as_ref())
    }

    pub(super) fn truncate_before(&mut self, index: LogIndex) -> Result<LogState, StoreError> {
        let index = LogIndex(index.0.min(self.state.last.0 + 1));
        if index <= self.state.first {
            return Ok(self.state);
        }
        let state = LogState { first: index, sequence: self.state.sequence + 1, ..self.state };
        let transaction = self.begin()?;
        let removed = || -> Result<(), redb::Error> {
            let mut entries = transaction.open_table(ENTRIES)?;
            entries.retain_in(..index.0, |_, _| false)?;
            let mut records = transaction.open_table(RECORDS)?;
            records.insert(STATE, &state.sealed()[..])?;
            Ok(())
        };
        removed().map_err(|error| engine(&self.path, error))?;
        self.commit(transaction, state)
    }

    pub(super) fn state(&self) -> LogState {
        self.state
    }

    pub(super) fn owner(&self) -> Owner {
        self.owner
    }

    /// Makes every later write and fsync fail.
    #[cfg(test)]
    pub(super) fn break_disk(&self) {
        self.bytes.close();
    }

    /// Returns the operations on the file since the last call.
    #[cfg(test)]
    pub(super) fn take_done(&self) -> Vec<super::file::Done> {
        std::mem::take(&mut self.bytes.done.lock().expect("nobody panics while it is held"))
    }

    /// The order inside the transaction does not matter: a crash leaves all of it or nothing.
    fn write(
        &mut self,
        persist: &Persist,
        base: Option<&SnapshotMeta>,
    ) -> Result<LogState, StoreError> {
        let mut state = LogState {
            hard_state: persist.hard_state,
            sequence: self.state.sequence + 1,
            ..self.state
        };
        if let Some(base) = base {
            (state.first, state.last) = (LogIndex(base.index.0 + 1), base.index);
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
        let transaction = self.begin()?;
        self.fill(&transaction, persist, base, state).map_err(|error| engine(&self.path, error))?;
        self.commit(transaction, state)
    }

    fn fill(
        &mut self,
        transaction: &WriteTransaction,
        persist: &Persist,
        base: Option<&SnapshotMeta>,
        state: LogState,
    ) -> Result<(), redb::Error> {
        let mut records = transaction.open_table(RECORDS)?;
        let mut entries = transaction.open_table(ENTRIES)?;
        if let Some(base) = base {
            let foundation = LogBase { owner: self.owner, base: base.clone() };
            records.insert(FOUNDATION, &foundation.sealed()[..])?;
            entries.retain(|_, _| false)?;
        }
        if let Some(first) = persist.entries.first()
            && first.index <= self.state.last
        {
            entries.retain_in(first.index.0.., |_, _| false)?;
        }
        for entry in &persist.entries {
            form::seal_entry(entry, &mut self.body, &mut self.sealed);
            entries.insert(entry.index.0, &self.sealed[..])?;
        }
        records.insert(STATE, &state.sealed()[..])?;
        Ok(())
    }

    fn begin(&self) -> Result<WriteTransaction, StoreError> {
        let mut transaction =
            self.database.begin_write().map_err(|error| engine(&self.path, error))?;
        // One-phase commits are faster, but after one flipped bit such a log forgot an acknowledged
        // commit.
        transaction.set_two_phase_commit(true);
        Ok(transaction)
    }

    fn commit(
        &mut self,
        transaction: WriteTransaction,
        state: LogState,
    ) -> Result<LogState, StoreError> {
        transaction.commit().map_err(|error| engine(&self.path, error))?;
        self.state = state;
        Ok(state)
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        self.bytes.close();
    }
}

fn start(bytes: impl StorageBackend, path: &Path) -> Result<Database, StoreError> {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES);
    builder.create_with_backend(bytes).map_err(|error| engine(path, error))
}

/// Rejects an empty file, in which redb would create a new database.
fn refuse_empty_file(path: &Path, length: u64) -> Result<(), StoreError> {
    if length == 0 { Err(StoreError::corrupt(path, "it is empty")) } else { Ok(()) }
}

fn read_verified(
    directory: &Path,
    path: &Path,
    bytes: impl StorageBackend,
) -> Result<(Database, Contents), StoreError> {
    let read = || -> Result<_, StoreError> {
        let database = start(bytes, path)?;
        let contents = read_all(&database, path)?;
        Ok((database, contents))
    };
    // A few damaged bytes make redb panic before it has verified them. Where a panic ends the
    // process, the panic hook asks what was under way.
    let mark = panic_context::opening(directory);
    let read = std::panic::catch_unwind(AssertUnwindSafe(read));
    drop(mark);
    read.unwrap_or_else(|_| Err(StoreError::corrupt(path, "the engine cannot make sense of it")))
}

fn read_all(database: &Database, path: &Path) -> Result<Contents, StoreError> {
    let transaction = database.begin_read().map_err(|error| engine(path, error))?;
    let foundation: LogBase = record(&transaction, FOUNDATION, path)?;
    let state: LogState = record(&transaction, STATE, path)?;
    let entries = entries(&transaction, state, path)?;
    Ok(Contents { foundation, state, entries })
}

fn record<F: Form>(
    transaction: &ReadTransaction,
    name: &str,
    path: &Path,
) -> Result<F, StoreError> {
    let read = || -> Result<Option<Vec<u8>>, redb::Error> {
        let records = transaction.open_table(RECORDS)?;
        Ok(records.get(name)?.map(|value| value.value().to_vec()))
    };
    match read().map_err(|error| engine(path, error))? {
        Some(bytes) => F::opened(&bytes).map_err(|error| unreadable(path, name, error)),
        None => Err(StoreError::corrupt(path, format!("its {name} is missing"))),
    }
}

/// Reads exactly the entries that the state names; any other is damage.
fn entries(
    transaction: &ReadTransaction,
    state: LogState,
    path: &Path,
) -> Result<Vec<LogEntry>, StoreError> {
    let table = transaction.open_table(ENTRIES).map_err(|error| engine(path, error))?;
    let mut found = Vec::new();
    let range = table.range::<u64>(..).map_err(|error| engine(path, error))?;
    for item in range {
        let (key, value) = item.map_err(|error| engine(path, error))?;
        let expected = state.first.0 + found.len() as u64;
        let entry = form::open_entry(value.value())
            .map_err(|error| unreadable(path, &format!("entry {expected}"), error))?;
        if key.value() != expected || entry.index.0 != expected {
            let what = format!("entry {} stands where entry {expected} belongs", entry.index);
            return Err(StoreError::corrupt(path, what));
        }
        found.push(entry);
    }
    let last = state.first.0 + found.len() as u64 - 1;
    if last != state.last.0 {
        let what = format!("it ends at entry {last}, and entry {} was written", state.last);
        return Err(StoreError::corrupt(path, what));
    }
    Ok(found)
}

fn unreadable(path: &Path, what: &str, error: EnvelopeError) -> StoreError {
    let what = format!("its {what} {error}");
    match error {
        EnvelopeError::Newer { .. } => StoreError::Newer { what, path: path.into() },
        _ => StoreError::corrupt(path, what),
    }
}

fn engine(path: &Path, error: impl Into<redb::Error>) -> StoreError {
    use std::io::ErrorKind;
    match error.into() {
        redb::Error::Io(source) if source.kind() == ErrorKind::UnexpectedEof => {
            StoreError::corrupt(path, "it is shorter than it says")
        }
        redb::Error::Io(source) if source.kind() != ErrorKind::InvalidData => {
            StoreError::Io { what: "read or write", path: path.into(), source }
        }
        error => StoreError::corrupt(path, error.to_string()),
    }
}
