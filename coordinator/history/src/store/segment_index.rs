//! The index of a history that is stored in segments. Its contents depend only on which segments it
//! has, not on the order in which they came and went.
//!
//! A segment is an immutable object in a cluster's store, with the archives, step output and
//! removals (tombstones) of many runs. The table `entries` mirrors their tables of contents;
//! `runs`, `lacking_output` and `removals` are derived from it. The history's position is the
//! number of its committed changes.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use dagmar_run_log::RunStatus;
use dagmar_scheduler::command::HistoryLookup;
use dagmar_types::collections::SortedSet;
use dagmar_types::encoding;
use dagmar_types::error::Error;
use dagmar_types::ids::{HistoryPosition, RunId};
use dagmar_types::time::WallTime;
use rusqlite::types::Type;
use rusqlite::{Connection, Row, params};

use super::database::{Database, DatabaseResult, Sharing};
use super::index::{self, RunIndex, execute, query, run_id};
use super::segment::{BlockExtent, EntryKind, HistoryEntry};

/// `entries.time` is the time of a removal or a block of output, and 0 for other entries. `extent`
/// is the encoded [`BlockExtent`] of a block.
///
/// `dropped` is scratch space within one update: the runs that had entries in the dropped segments.
const SCHEMA: &str = "
    CREATE TABLE segments (
        id INTEGER PRIMARY KEY,
        name TEXT NOT NULL UNIQUE,
        bytes INTEGER NOT NULL,
        has_removed_runs INTEGER NOT NULL DEFAULT false
    );
    CREATE TABLE entries (
        segment INTEGER NOT NULL,
        number INTEGER NOT NULL,
        run TEXT NOT NULL,
        generation INTEGER NOT NULL,
        kind INTEGER NOT NULL,
        start INTEGER NOT NULL,
        length INTEGER NOT NULL,
        time INTEGER NOT NULL,
        extent BLOB,
        PRIMARY KEY (segment, number)
    ) WITHOUT ROWID;
    CREATE INDEX by_run ON entries (run, kind, generation, time);
    CREATE INDEX removals_by_time ON entries (time) WHERE kind = 3;

    CREATE TABLE lacking_output (run TEXT, generation INTEGER, PRIMARY KEY (run, generation))
        WITHOUT ROWID;
    CREATE TABLE removals (
        run TEXT, generation INTEGER, is_applied INTEGER NOT NULL, PRIMARY KEY (run, generation)
    ) WITHOUT ROWID;
    CREATE INDEX pending_removals ON removals (run) WHERE NOT is_applied;
    CREATE TABLE dropped (run TEXT NOT NULL);
    CREATE TABLE position (value INTEGER NOT NULL);
";

// The values of `entries.kind`. Some SQL in this file has 0 and 3 as literals.
const ARCHIVE: u8 = 0;
const OUTPUT_COMPLETE: u8 = 2;
const REMOVAL: u8 = 3;
const OUTPUT_BLOCK: u8 = 4;

/// An object in the store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredSegment {
    pub name: String,
    pub bytes: u64,
}

/// A segment with its table of contents.
pub type SegmentContents = (StoredSegment, Vec<HistoryEntry>);

/// Identifies the body of an entry, whichever segment has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BodyKey {
    pub(crate) run: RunId,
    pub(crate) generation: u32,
    pub(crate) part: BodyKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum BodyKind {
    Archive,
    OutputBlock(BlockExtent),
    Removal,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BodyLocation {
    pub(crate) segment: StoredSegment,
    pub(crate) range: Range<u64>,
}

pub struct SegmentIndex {
    runs: RunIndex,
}

impl SegmentIndex {
    pub fn open(path: &Path) -> Result<SegmentIndex, Error> {
        let database = Database::open(path, Sharing::Threads, index::schema() + SCHEMA)?;
        Ok(SegmentIndex {
            runs: RunIndex {
                database: Arc::new(database),
            },
        })
    }

    pub fn runs(&self) -> &RunIndex {
        &self.runs
    }

    /// Empties the index if it was found to be corrupt, and returns whether it was.
    pub fn repair(&self) -> Result<bool, Error> {
        self.runs.database.repair()
    }

    pub fn is_corrupt(&self) -> bool {
        self.runs.database.is_corrupt()
    }

    /// Overwrites what the file still has of deleted rows.
    pub fn erase_deleted_rows(&self) -> Result<(), Error> {
        self.runs.database.truncate_log()
    }

    /// The position up to which the index is known to be complete, if any.
    pub fn position(&self) -> Result<Option<HistoryPosition>, Error> {
        if self.is_corrupt() {
            Ok(None)
        } else {
            self.read(position)
        }
    }

    /// Records that the index has everything that was committed up to a position.
    pub fn set_complete(&self, through: HistoryPosition) -> Result<(), Error> {
        self.runs.database.write(|connection| {
            if position(connection)? >= Some(through) {
                return Ok(());
            }
            execute(connection, "DELETE FROM position", [])?;
            execute(
                connection,
                "INSERT INTO position VALUES (?)",
                [through.0.cast_signed()],
            )
        })
    }

    /// Records that a change which is already in the index has been committed. The position
    /// advances only if the index has missed no earlier change.
    pub fn advance_to(&self, position: HistoryPosition) -> Result<(), Error> {
        let sql = "UPDATE position SET value = ?1 WHERE value = ?1 - 1";
        self.runs
            .database
            .write(|connection| execute(connection, sql, [position.0.cast_signed()]))
    }

    /// Drops and adds segments in one transaction, so that a run that moves is never missing.
    pub fn update(
        &self,
        dropped: &[StoredSegment],
        added: impl IntoIterator<Item = Result<SegmentContents, Error>>,
    ) -> Result<(), Error> {
        self.runs.database.write(|connection| {
            for segment in dropped {
                drop_entries(connection, &segment.name)?;
            }
            for contents in added {
                let (segment, entries) = contents?;
                add_segment(connection, &segment, &entries, |entry| {
                    apply_entry(connection, entry)
                })?;
            }

            if !dropped.is_empty() {
                drop_orphans(connection)?;
                let needs_rebuild = has_archive_without_row(connection)?;
                execute(connection, "DELETE FROM dropped", [])?;
                if needs_rebuild {
                    self.runs.database.invalidate();
                }
            }
            Ok(())
        })
    }

    /// Adds many segments, with the same result as [`update`](Self::update) in a fraction of the
    /// time: it sorts the rows once, instead of inserting each into B-trees that fit no cache.
    ///
    /// `fetch` is given up to `batch_size` segments, and returns the contents of the readable ones.
    /// A segment that needs the second pass is fetched again.
    pub fn load(
        &self,
        segments: &[StoredSegment],
        batch_size: usize,
        mut fetch: impl FnMut(&[StoredSegment]) -> Vec<Result<SegmentContents, Error>>,
    ) -> Result<(), Error> {
        self.runs.database.write(|connection| {
            self.runs.database.sort_on_own_disk(connection)?;
            // The segments that are indexed already may have retries or removals of the new runs,
            // so they all take part in the second pass.
            let mut revisited: Vec<_> =
                query(connection, "SELECT name, bytes FROM segments", [], segment)?;
            // First pass, without SQL indexes: insert all entries, as if no run had been retried or
            // removed.
            let indexes = drop_indexes(connection)?;
            for contents in segments.chunks(batch_size).flat_map(&mut fetch) {
                let (segment, entries) = contents?;
                add_segment(connection, &segment, &entries, |entry| match &entry.kind {
                    EntryKind::Archive { run, .. } if entry.generation == 0 => {
                        index::insert(connection, &run.summary, &index::seal(run))
                    }
                    _ => Ok(()),
                })?;
                if entries.iter().any(needs_second_pass) {
                    revisited.push(segment);
                }
            }

            create_indexes(connection, &indexes)?;
            // Second pass: apply the entries that depend on others of their run, which needs the
            // indexes.
            for contents in revisited.chunks(batch_size).flat_map(&mut fetch) {
                let (_, entries) = contents?;
                for entry in entries.iter().filter(|entry| needs_second_pass(entry)) {
                    apply_entry(connection, entry)?;
                }
            }
            Ok(())
        })?;

        // The write-ahead log is now as large as the index, so give its space back.
        self.runs.database.truncate_log()
    }

    /// All segments, by name.
    pub fn segments(&self) -> Result<SortedSet<StoredSegment>, Error> {
        self.read(|connection| query(connection, "SELECT name, bytes FROM segments", [], segment))
    }

    /// The segments that still have bytes of removed runs.
    pub fn segments_with_removed_runs(&self) -> Result<SortedSet<StoredSegment>, Error> {
        let sql = "SELECT name, bytes FROM segments WHERE has_removed_runs";
        self.read(|connection| query(connection, sql, [], segment))
    }

    /// The segments that have archives or output of a run.
    pub fn segments_of(&self, run: &RunId) -> Result<SortedSet<StoredSegment>, Error> {
        let sql = "SELECT name, bytes FROM segments
            WHERE id IN (SELECT segment FROM entries WHERE run = ? AND kind != 3)";
        self.read(|connection| query(connection, sql, [run.as_str()], segment))
    }

    pub fn segments_with_removals_before(
        &self,
        time: WallTime,
    ) -> Result<SortedSet<StoredSegment>, Error> {
        let sql = "SELECT name, bytes FROM segments
            WHERE id IN (SELECT segment FROM entries WHERE kind = 3 AND time < ?)";
        self.read(|connection| query(connection, sql, [time.0], segment))
    }

    /// Drops the entries that a removal covers.
    pub fn without_removed(&self, entries: Vec<HistoryEntry>) -> Result<Vec<HistoryEntry>, Error> {
        self.read(|connection| {
            let mut kept = Vec::new();
            for entry in entries {
                let is_removal = matches!(entry.kind, EntryKind::Removal(_));
                if is_removal
                    || !RunEntries::of(connection, &entry.run)?.is_removed(entry.generation)
                {
                    kept.push(entry);
                }
            }
            Ok(kept)
        })
    }

    /// The archived generations of a run, in ascending order.
    pub fn generations(&self, run: &RunId) -> Result<Vec<u32>, Error> {
        let known = self.read(|connection| RunEntries::of(connection, run))?;
        Ok(known
            .generations(ARCHIVE)
            .filter(|generation| !known.is_removed(*generation))
            .collect())
    }

    /// The last generation of a run that was archived, even if it has been removed since.
    pub fn last_generation(&self, run: &RunId) -> Result<Option<u32>, Error> {
        let known = self.read(|connection| RunEntries::of(connection, run))?;
        Ok(known
            .generations(ARCHIVE)
            .chain(known.generations(REMOVAL))
            .max())
    }

    /// The last generation of a run of which the history has anything; 0 if there is none.
    pub fn last_generation_with_entries(&self, run: &RunId) -> Result<u32, Error> {
        let sql = "SELECT ifnull(max(generation), 0) FROM entries WHERE run = ?";
        self.read(|connection| {
            let mut statement = connection.prepare_cached(sql)?;
            Ok(statement.query_row([run.as_str()], |row| row.get(0))?)
        })
    }

    /// Looks up whether the id of a new run is taken, for the state machine, which cannot read the
    /// history. A generated id may be made unique by a suffix, so its highest suffix is found too.
    pub fn lookup(&self, run: &RunId, is_generated: bool) -> Result<HistoryLookup, Error> {
        self.read(|connection| {
            let found = match index::get(connection, run)? {
                Some(run) => Some((run.summary.status, run.summary.submitted_at)),
                // The id of a removed run stays taken, and nothing else is known of it.
                None => RunEntries::of(connection, run)?
                    .is_removed(0)
                    .then_some((RunStatus::Cancelled, WallTime::default())),
            };

            let last_suffix = if is_generated {
                highest_suffix(connection, run)?
            } else {
                0
            };
            let position = position(connection)?.unwrap_or_default();
            Ok(HistoryLookup {
                position,
                run: found,
                last_suffix,
            })
        })
    }

    /// The blocks of output that the history has of a run, each with its generation.
    pub fn output_of(&self, run: &RunId) -> Result<Vec<(u32, BlockExtent)>, Error> {
        let sql = "SELECT DISTINCT generation, extent FROM entries WHERE run = ? AND kind = ?";
        let block = |row: &Row<'_>| Ok((row.get(0)?, extent(row, 1)?));
        let values = params![run.as_str(), OUTPUT_BLOCK];
        self.read(|connection| query(connection, sql, values, block))
    }

    /// The runs that have output from before a time, and no archive.
    pub fn runs_with_only_output(&self, before: WallTime) -> Result<Vec<RunId>, Error> {
        let sql = "SELECT DISTINCT run FROM entries
            WHERE kind = ? AND time < ? AND run NOT IN (SELECT id FROM runs)";
        let values = params![OUTPUT_BLOCK, before.0];
        self.read(|connection| query(connection, sql, values, |row| run_id(row, 0)))
    }

    pub fn segments_with_output_before(
        &self,
        run: &RunId,
        time: WallTime,
    ) -> Result<SortedSet<StoredSegment>, Error> {
        let sql = "SELECT name, bytes FROM segments
            WHERE id IN (SELECT segment FROM entries WHERE run = ? AND kind = ? AND time < ?)";
        let values = params![run.as_str(), OUTPUT_BLOCK, time.0];
        self.read(|connection| query(connection, sql, values, segment))
    }

    /// Finds a body. Of several copies, the same one is chosen for as long as it exists.
    pub fn locate(&self, key: &BodyKey) -> Result<Option<BodyLocation>, Error> {
        // A removal is found whatever its time is, so `time` is compared with a range.
        let sql = "SELECT name, bytes, start, length FROM entries JOIN segments ON id = segment
            WHERE run = ? AND kind = ? AND generation = ? AND time BETWEEN ? AND ?
            AND extent IS ? AND length > 0 ORDER BY segment LIMIT 1";
        let mut times = i64::MIN..=i64::MAX;
        let mut encoded_extent = None;
        let kind = match &key.part {
            BodyKind::Archive => ARCHIVE,
            BodyKind::Removal => REMOVAL,
            BodyKind::OutputBlock(extent) => {
                times = extent.stored_at.0..=extent.stored_at.0;
                encoded_extent = Some(encode_extent(extent));
                OUTPUT_BLOCK
            }
        };

        let location = |row: &Row<'_>| {
            let start = unsigned(row, 2)?;
            let length = unsigned(row, 3)?;
            Ok(BodyLocation {
                segment: segment(row)?,
                range: start..start + length,
            })
        };

        let run = key.run.as_str();
        let values = params![
            run,
            kind,
            key.generation,
            times.start(),
            times.end(),
            encoded_extent
        ];
        Ok(self
            .read(|connection| query::<_, Vec<_>>(connection, sql, values, location))?
            .pop())
    }

    /// The generations whose output is incomplete, of the runs that ended since a time.
    pub fn lacking_output(&self, since: WallTime) -> Result<SortedSet<(RunId, u32)>, Error> {
        let sql = "SELECT run, lacking.generation
            FROM lacking_output AS lacking CROSS JOIN runs ON id = run WHERE ended >= ?";
        let read = |row: &Row<'_>| Ok((run_id(row, 0)?, row.get(1)?));
        self.read(|connection| query(connection, sql, [since.0], read))
    }

    /// Up to `limit` of the removals that this host has not applied to its own files.
    pub fn pending_removals(&self, limit: u32) -> Result<Vec<BodyKey>, Error> {
        let sql = "SELECT run, generation FROM removals WHERE NOT is_applied LIMIT ?";
        let key = |row: &Row<'_>| {
            Ok(BodyKey {
                run: run_id(row, 0)?,
                generation: row.get(1)?,
                part: BodyKind::Removal,
            })
        };
        self.read(|connection| query(connection, sql, [limit], key))
    }

    pub fn set_applied(&self, removals: &[BodyKey]) -> Result<(), Error> {
        let sql = "UPDATE removals SET is_applied = true WHERE run = ? AND generation = ?";
        self.runs.database.write(|connection| {
            for key in removals {
                execute(connection, sql, params![key.run.as_str(), key.generation])?;
            }
            Ok(())
        })
    }

    fn read<T>(&self, read: impl FnOnce(&Connection) -> DatabaseResult<T>) -> Result<T, Error> {
        self.runs.database.read(read)
    }
}

/// The highest N among the ids `RUN-N`, or 0 if there are none.
fn highest_suffix(connection: &Connection, run: &RunId) -> DatabaseResult<u64> {
    // In ASCII, `:` follows `9`, so the range covers the suffixes that start with 1 to 9. The limit
    // on the length keeps N within 64 bits.
    let sql = "SELECT ifnull(max(CAST(substr(run, length(?1) + 1) AS INTEGER)), 0)
        FROM entries WHERE run >= ?1 || '1' AND run < ?1 || ':'
        AND length(run) - length(?1) < 18
        AND substr(run, length(?1) + 1) NOT GLOB '*[^0-9]*'";
    let mut statement = connection.prepare_cached(sql)?;
    Ok(statement.query_row([format!("{run}-")], |row| unsigned(row, 0))?)
}

/// The kinds and generations of the entries of one run, except its many blocks of output.
struct RunEntries(SortedSet<(u8, u32)>);

impl RunEntries {
    fn of(connection: &Connection, run: &RunId) -> DatabaseResult<RunEntries> {
        let sql = "SELECT kind, generation FROM entries WHERE run = ? AND kind < ?";
        query(
            connection,
            sql,
            params![run.as_str(), OUTPUT_BLOCK],
            |row| Ok((row.get(0)?, row.get(1)?)),
        )
        .map(RunEntries)
    }

    fn generations(&self, kind: u8) -> impl Iterator<Item = u32> {
        self.0
            .range((kind, 0)..=(kind, u32::MAX))
            .map(|(_, generation)| *generation)
    }

    fn is_removed(&self, generation: u32) -> bool {
        self.generations(REMOVAL)
            .any(|removed| removed >= generation)
    }
}

/// Whether [`SegmentIndex::load`] must call [`apply_entry`] for an entry. Its first pass lists
/// every archive of generation 0 as a run. If the run was retried or removed, applying that later
/// entry corrects the row.
fn needs_second_pass(entry: &HistoryEntry) -> bool {
    match entry.kind {
        EntryKind::Archive { lacks_output, .. } => entry.generation > 0 || lacks_output,
        EntryKind::OutputBlock(_) => false,
        EntryKind::OutputComplete | EntryKind::Removal(_) => true,
    }
}

/// Drops all SQL indexes, and returns the statements that create them again.
fn drop_indexes(connection: &Connection) -> DatabaseResult<Vec<String>> {
    let sql = "SELECT name, sql FROM sqlite_schema WHERE type = 'index' AND sql IS NOT NULL";
    let indexes: Vec<(String, String)> =
        query(connection, sql, [], |row| Ok((row.get(0)?, row.get(1)?)))?;
    let mut statements = Vec::new();
    for (name, statement) in indexes {
        connection.execute_batch(&format!("DROP INDEX {name}"))?;
        statements.push(statement);
    }
    Ok(statements)
}

/// Creates the indexes, and deletes duplicate runs, which the unique indexes would reject. The
/// oldest row of a run stays: a load adds only rows of generation 0, so no newer row is better.
fn create_indexes(connection: &Connection, statements: &[String]) -> DatabaseResult<()> {
    let (unique, others): (Vec<_>, Vec<_>) = statements
        .iter()
        .partition(|statement| statement.contains("UNIQUE"));
    for sql in others {
        connection.execute_batch(sql)?;
    }
    connection.execute_batch(
        "WITH copies AS MATERIALIZED (SELECT number, id FROM runs WHERE id IN
            (SELECT run FROM entries INDEXED BY by_run WHERE kind = 0 GROUP BY run HAVING count(*) > 1))
         DELETE FROM runs WHERE number IN
            (SELECT number FROM copies EXCEPT SELECT min(number) FROM copies GROUP BY id)",
    )?;
    for sql in unique {
        connection.execute_batch(sql)?;
    }
    Ok(())
}

/// `derive` is called after each entry has been added.
fn add_segment(
    connection: &Connection,
    segment: &StoredSegment,
    entries: &[HistoryEntry],
    derive: impl Fn(&HistoryEntry) -> DatabaseResult<()>,
) -> DatabaseResult<()> {
    let sql = "INSERT OR IGNORE INTO segments (name, bytes) VALUES (?, ?)";
    execute(
        connection,
        sql,
        params![segment.name, segment.bytes.cast_signed()],
    )?;
    // The segment is indexed already, and segments never change.
    if connection.changes() == 0 {
        return Ok(());
    }

    let id = connection.last_insert_rowid();
    for (number, entry) in (0_i64..).zip(entries) {
        let (kind, time) = match &entry.kind {
            EntryKind::Archive { .. } => (ARCHIVE, 0),
            EntryKind::OutputBlock(extent) => (OUTPUT_BLOCK, extent.stored_at.0),
            EntryKind::OutputComplete => (OUTPUT_COMPLETE, 0),
            EntryKind::Removal(time) => (REMOVAL, time.0),
        };

        let Range { start, end } = entry.body;
        let run = entry.run.as_str();
        let length = (end - start).cast_signed();
        let start = start.cast_signed();
        execute(
            connection,
            "INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
            params![
                id,
                number,
                run,
                entry.generation,
                kind,
                start,
                length,
                time,
                entry.kind.block_extent().map(encode_extent)
            ],
        )?;
        derive(entry)?;
    }
    Ok(())
}

/// Updates the derived tables for an entry, which must already be in the table `entries`.
fn apply_entry(connection: &Connection, entry: &HistoryEntry) -> DatabaseResult<()> {
    let known = RunEntries::of(connection, &entry.run)?;
    let generation = entry.generation;
    // Every statement below takes the run and the generation as its two parameters.
    let change = |sql| execute(connection, sql, params![entry.run.as_str(), generation]);
    let mark_segments = || {
        change(
            "UPDATE segments SET has_removed_runs = true WHERE id IN
             (SELECT segment FROM entries WHERE run = ? AND kind != 3 AND generation <= ?)",
        )
    };

    match &entry.kind {
        EntryKind::Removal(_) => {
            change("INSERT OR IGNORE INTO removals VALUES (?, ?, false)")?;
            change("DELETE FROM runs WHERE id = ? AND generation <= ?")?;
            change("DELETE FROM lacking_output WHERE run = ? AND generation <= ?")?;
            mark_segments()
        }
        // Segments arrive in any order, so a removal can precede the entries that it covers.
        _ if known.is_removed(generation) => mark_segments(),
        EntryKind::Archive { run, lacks_output } => {
            if known.generations(ARCHIVE).all(|other| other <= generation) {
                index::put(connection, run)?;
            }
            if *lacks_output && !known.0.contains(&(OUTPUT_COMPLETE, generation)) {
                change("INSERT OR IGNORE INTO lacking_output VALUES (?, ?)")?;
            }
            Ok(())
        }
        EntryKind::OutputBlock(_) => Ok(()),
        EntryKind::OutputComplete => {
            change("DELETE FROM lacking_output WHERE run = ? AND generation = ?")
        }
    }
}

/// Deletes a segment and its entries, and notes their runs in `dropped`. The derived rows are left
/// to [`drop_orphans`], since the entries have usually just moved to another segment.
fn drop_entries(connection: &Connection, segment: &str) -> DatabaseResult<()> {
    let statements = [
        "INSERT INTO dropped
         SELECT DISTINCT run FROM entries WHERE segment = (SELECT id FROM segments WHERE name = ?)",
        "DELETE FROM entries WHERE segment = (SELECT id FROM segments WHERE name = ?)",
        "DELETE FROM segments WHERE name = ?",
    ];
    for sql in statements {
        execute(connection, sql, [segment])?;
    }
    Ok(())
}

/// Deletes the derived rows whose entries were dropped and have not come back in another segment.
fn drop_orphans(connection: &Connection) -> DatabaseResult<()> {
    let tables = [
        ("runs", "id", ARCHIVE),
        ("lacking_output", "run", ARCHIVE),
        ("removals", "run", REMOVAL),
    ];
    for (table, run, kind) in tables {
        let sql = format!(
            "DELETE FROM {table} WHERE {run} IN (SELECT run FROM dropped) AND NOT EXISTS (
                SELECT 1 FROM entries WHERE entries.run = {table}.{run} AND kind = ?
                AND entries.generation = {table}.generation)"
        );
        execute(connection, &sql, [kind])?;
    }
    Ok(())
}

/// Whether a run in `dropped` has lost its row in `runs`, but still has the archive of an earlier
/// generation. The index has no summary of that generation, so only a rebuild can restore the row.
fn has_archive_without_row(connection: &Connection) -> DatabaseResult<bool> {
    let sql = "SELECT DISTINCT run FROM dropped WHERE run NOT IN (SELECT id FROM runs)";
    let mut is_found = false;
    for run in query::<_, Vec<_>>(connection, sql, [], |row| run_id(row, 0))? {
        let known = RunEntries::of(connection, &run)?;
        is_found |= known
            .generations(ARCHIVE)
            .any(|generation| !known.is_removed(generation));
    }
    Ok(is_found)
}

fn position(connection: &Connection) -> DatabaseResult<Option<HistoryPosition>> {
    let mut values: Vec<u64> = query(connection, "SELECT value FROM position", [], |row| {
        unsigned(row, 0)
    })?;
    Ok(values.pop().map(HistoryPosition))
}

fn segment(row: &Row<'_>) -> rusqlite::Result<StoredSegment> {
    Ok(StoredSegment {
        name: row.get(0)?,
        bytes: unsigned(row, 1)?,
    })
}

fn encode_extent(extent: &BlockExtent) -> Vec<u8> {
    encoding::encode(extent)
}

fn extent(row: &Row<'_>, column: usize) -> rusqlite::Result<BlockExtent> {
    let bytes: Vec<u8> = row.get(column)?;
    encoding::decode(&bytes).map_err(|error| {
        rusqlite::Error::FromSqlConversionFailure(column, Type::Blob, error.into())
    })
}

/// SQLite has only signed integers.
fn unsigned(row: &Row<'_>, column: usize) -> rusqlite::Result<u64> {
    row.get(column).map(i64::cast_unsigned)
}

#[cfg(test)]
mod tests {
    use dagmar_run_log::RunSummary;
    use tempfile::TempDir;

    use super::*;
    use crate::store::index::IndexedRun;
    use crate::testing::summary;

    fn entry(run: &str, generation: u32, kind: EntryKind) -> HistoryEntry {
        HistoryEntry {
            run: RunId::new(run),
            generation,
            kind,
            body: 0..1,
            checksum: 0,
        }
    }

    fn archive(id: &str, generation: u32) -> HistoryEntry {
        let summary = RunSummary {
            generation,
            ..summary(id, RunStatus::Failed)
        };
        let run = Box::new(IndexedRun {
            summary,
            parameters: Default::default(),
            sources: None,
        });
        entry(
            id,
            generation,
            EntryKind::Archive {
                run,
                lacks_output: true,
            },
        )
    }

    fn removal(run: &str, generation: u32) -> HistoryEntry {
        entry(run, generation, EntryKind::Removal(WallTime(5)))
    }

    fn stored(name: &str) -> StoredSegment {
        StoredSegment {
            name: name.to_owned(),
            bytes: 1,
        }
    }

    fn open() -> (SegmentIndex, TempDir) {
        let dir = TempDir::new().unwrap();
        (SegmentIndex::open(&dir.path().join("index")).unwrap(), dir)
    }

    fn listed(index: &SegmentIndex) -> Vec<String> {
        let runs = index.runs().all(Default::default()).map(Result::unwrap);
        runs.map(|run| format!("{}.{}", run.run_id, run.generation))
            .collect()
    }

    #[test]
    fn loading_keeps_one_row_for_a_run_in_two_segments() {
        let (index, _dir) = open();
        let mut entries = vec![archive("a", 0), archive("b", 0)];
        for entry in &mut entries {
            let EntryKind::Archive { lacks_output, .. } = &mut entry.kind else {
                unreachable!()
            };
            *lacks_output = false;
        }
        let fetch = |names: &[StoredSegment]| vec![Ok((names[0].clone(), entries.clone()))];
        index.load(&[stored("1"), stored("2")], 1, fetch).unwrap();
        assert_eq!(listed(&index), ["b.0", "a.0"]);
    }

    #[test]
    fn a_scan_fails_if_the_index_is_rebuilt_under_it() {
        let (index, _dir) = open();
        index
            .update(&[], [Ok((stored("1"), vec![archive("a", 0)]))])
            .unwrap();
        let mut ids = index.runs().all_ids();
        assert_eq!(ids.next(), Some(Ok(RunId::new("a"))));
        index.runs.database.invalidate();
        assert_eq!(index.repair(), Ok(true));
        assert!(ids.next().is_some_and(|next| next.is_err()));
    }

    #[test]
    fn the_index_is_rebuilt_if_a_run_loses_only_its_last_generation() {
        let (index, _dir) = open();
        for (name, entry) in [
            ("1", archive("a", 0)),
            ("2", archive("a", 1)),
            ("3", archive("b", 0)),
        ] {
            index
                .update(&[], [Ok((stored(name), vec![entry]))])
                .unwrap();
        }

        index.update(&[stored("3")], []).unwrap();
        assert_eq!(index.repair(), Ok(false));
        index.update(&[stored("2")], []).unwrap();
        assert_eq!(index.repair(), Ok(true));
    }

    #[test]
    fn the_order_of_segments_does_not_matter() {
        let segments = [
            ("1", vec![archive("a", 0), archive("b", 0), archive("c", 0)]),
            (
                "2",
                vec![
                    archive("a", 1),
                    archive("c", 1),
                    entry("a", 0, EntryKind::OutputComplete),
                ],
            ),
            ("3", vec![removal("b", 0), removal("c", 0)]),
        ];
        let fetch = |names: &[StoredSegment]| {
            let found = segments
                .iter()
                .filter(|(name, _)| names.contains(&stored(name)));
            found
                .map(|(name, entries)| Ok((stored(name), entries.clone())))
                .collect()
        };

        let orders = [
            [0, 1, 2],
            [0, 2, 1],
            [1, 0, 2],
            [1, 2, 0],
            [2, 0, 1],
            [2, 1, 0],
        ];
        for (order, loaded_from) in orders
            .into_iter()
            .flat_map(|order| (0..=3).map(move |at| (order, at)))
        {
            let (index, _dir) = open();
            let names = order.map(|at| stored(segments[at].0));
            let (updated, loaded) = names.split_at(loaded_from);

            // Each twice, as when two threads find it.
            for name in updated.chunks(1).chain(updated.chunks(1)) {
                index.update(&[], fetch(name)).unwrap();
            }
            if !loaded.is_empty() {
                index.load(loaded, 1, fetch).unwrap();
            }

            assert_eq!(listed(&index), ["c.1", "a.1"], "{order:?}");
            let generations =
                ["a", "b", "c"].map(|run| index.generations(&RunId::new(run)).unwrap());
            assert_eq!(generations, [vec![0, 1], vec![], vec![1]]);
            assert_eq!(
                index.segments_with_removed_runs().unwrap(),
                [stored("1")].into()
            );

            let lacking = Vec::from_iter(index.lacking_output(WallTime(0)).unwrap());
            assert_eq!(lacking, ["a", "c"].map(|run| (RunId::new(run), 1)));
            assert_eq!(index.pending_removals(9).unwrap().len(), 2);
        }
    }

    #[test]
    fn a_merge_changes_nothing_and_an_expired_removal_frees_the_id() {
        let (index, _dir) = open();
        let entries = vec![archive("a", 0), archive("b", 2), removal("b", 2)];
        index
            .update(&[], [Ok((stored("1"), entries.clone()))])
            .unwrap();
        index
            .set_applied(&index.pending_removals(9).unwrap())
            .unwrap();
        let kept = index.without_removed(entries).unwrap();
        assert_eq!(kept, [archive("a", 0), removal("b", 2)]);

        index
            .update(&[stored("1")], [Ok((stored("2"), kept))])
            .unwrap();
        assert_eq!(
            (listed(&index), index.pending_removals(9)),
            (vec!["a.0".into()], Ok(vec![]))
        );
        assert!(index.segments_with_removed_runs().unwrap().is_empty());
        assert!(index.lookup(&RunId::new("b"), false).unwrap().run.is_some());
        assert_eq!(
            index
                .segments_with_removals_before(WallTime(6))
                .unwrap()
                .len(),
            1
        );

        index
            .update(&[stored("2")], [Ok((stored("3"), vec![archive("b", 0)]))])
            .unwrap();
        assert_eq!(listed(&index), ["b.0"]);
        assert_eq!(index.lookup(&RunId::new("a"), false).unwrap().run, None);
    }

    #[test]
    fn a_lookup_has_the_last_suffix_and_the_position() {
        let (index, _dir) = open();
        let ids = [
            "a-2",
            "a-10",
            "a-0300",
            "a-99x",
            "a-70-2",
            "ab-80",
            "a-99999999999999999999",
        ];
        let entries = ids
            .map(|id| archive(id, 0))
            .into_iter()
            .chain([removal("a-11", 0)]);
        index
            .update(&[], [Ok((stored("1"), entries.collect()))])
            .unwrap();
        index.advance_to(HistoryPosition(1)).unwrap();
        assert_eq!(index.position(), Ok(None));

        index.set_complete(HistoryPosition(3)).unwrap();
        // A commit of another leader came between the last two.
        for position in [4, 6] {
            index.advance_to(HistoryPosition(position)).unwrap();
        }

        let expected = HistoryLookup {
            position: HistoryPosition(4),
            run: None,
            last_suffix: 11,
        };
        assert_eq!(index.lookup(&RunId::new("a"), true), Ok(expected));
    }
}
