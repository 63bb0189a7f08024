//! The index of finished runs: the newest generation of each, in SQLite.
//!
//! It answers listings and id lookups without opening archives, in projects and on clusters. A scan
//! narrows the rows down with one SQL index, and applies the full filter to the decoded rows. Pages
//! continue from the `SortKey` of the last row examined (keyset pagination).

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_automation::deployment::RecordedSources;
use dagmar_run_log::archive_format::{ArchiveDecodeError, ArchiveManifest};
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::{RunStatus, RunSummary};
pub use dagmar_scheduler::query::SortKey;
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;
use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension, Params, Row, named_params, params};

use super::database::{self, Database, DatabaseResult, Sharing};
use super::lineage_index;
use super::parameters::{ParameterFilter, ParameterHashes};

/// Columns exist only to find rows. `data` has the whole run, with a checksum.
const SCHEMA: &str = "
    CREATE TABLE runs (
        number INTEGER PRIMARY KEY AUTOINCREMENT,
        id TEXT NOT NULL,
        generation INTEGER NOT NULL,
        pipeline TEXT NOT NULL,
        stem TEXT NOT NULL,
        tag TEXT NOT NULL,
        partition_key TEXT NOT NULL,
        status INTEGER NOT NULL,
        submitted INTEGER NOT NULL,
        first_submitted INTEGER NOT NULL,
        ended INTEGER NOT NULL,
        data BLOB NOT NULL
    );
    CREATE UNIQUE INDEX by_id ON runs (id);
    CREATE INDEX by_time ON runs (submitted);
    CREATE INDEX by_stem ON runs (stem, submitted);
    CREATE INDEX by_pipeline ON runs (pipeline, submitted);
    CREATE INDEX by_status ON runs (status, submitted);
    CREATE INDEX by_end ON runs (status, ended);
    CREATE INDEX by_tag ON runs (tag, submitted) WHERE tag != '';
    CREATE INDEX by_partition ON runs (pipeline, partition_key, submitted) WHERE partition_key != '';
    CREATE INDEX retried ON runs (submitted) WHERE generation > 0;

    CREATE TABLE pipelines (name TEXT PRIMARY KEY, runs INTEGER NOT NULL) WITHOUT ROWID;
    CREATE TRIGGER run_added AFTER INSERT ON runs BEGIN
        INSERT INTO pipelines VALUES (new.pipeline, 1) ON CONFLICT DO UPDATE SET runs = runs + 1;
    END;
    CREATE TRIGGER run_removed AFTER DELETE ON runs BEGIN
        UPDATE pipelines SET runs = runs - 1 WHERE name = old.pipeline;
        DELETE FROM pipelines WHERE name = old.pipeline AND runs = 0;
    END;
";

const ROW_VERSION: u16 = 2;
/// The rows that one scan examines. A filter without an index can therefore yield a short page.
const SCANNED_ROWS_MAX: usize = 10_000;
pub(super) const ENDED_STATUSES: [RunStatus; 3] = [
    RunStatus::Succeeded,
    RunStatus::Failed,
    RunStatus::Cancelled,
];

/// What the index knows of a run.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct IndexedRun {
    pub summary: RunSummary,
    pub parameters: ParameterHashes,
    pub sources: Option<RecordedSources>,
}

impl IndexedRun {
    pub fn of(manifest: &ArchiveManifest) -> Self {
        IndexedRun {
            summary: RunSummary::of(&manifest.record, &manifest.pipeline),
            parameters: ParameterHashes::of(&manifest.record.initial_parameters),
            sources: RecordedSources::of(&manifest.record),
        }
    }
}

/// The runs that a scan found, newest first.
#[derive(Debug, Default)]
pub struct Scan {
    pub runs: Vec<RunSummary>,
    /// The last run that was examined, unless the scan reached the end.
    pub stopped_at: Option<SortKey>,
}

/// An inclusive range of submission times in one SQL index.
struct IndexRange {
    /// The SQL after `INDEXED BY`: the name of an index and a `WHERE` clause, which may use the
    /// parameters `:key` and `:status`.
    source: &'static str,
    from: i64,
    to: i64,
}

/// Clones share the database.
#[derive(Clone)]
pub struct RunIndex {
    pub(super) database: Arc<Database>,
}

impl RunIndex {
    /// Opens or creates an index that several processes use.
    pub fn open(path: &Path) -> Result<RunIndex, Error> {
        let database = Database::open(path, Sharing::Processes, schema())?;
        Ok(RunIndex {
            database: Arc::new(database),
        })
    }

    pub fn in_memory() -> Result<RunIndex, Error> {
        Ok(RunIndex {
            database: Arc::new(Database::in_memory(schema())?),
        })
    }

    /// Adds runs, replacing any rows with the same ids.
    pub fn put(&self, runs: &[IndexedRun]) -> Result<(), Error> {
        self.database.write(|connection| {
            for run in runs {
                put(connection, run)?;
            }
            Ok(())
        })
    }

    pub(super) fn remove<'a>(
        &self,
        runs: impl IntoIterator<Item = &'a RunId>,
    ) -> Result<(), Error> {
        self.database.write(|connection| {
            for run in runs {
                execute(connection, "DELETE FROM runs WHERE id = ?", [run.as_str()])?;
            }
            Ok(())
        })
    }

    pub(super) fn ids(&self) -> Result<HashSet<RunId>, Error> {
        self.database
            .read(|connection| query(connection, "SELECT id FROM runs", [], |row| run_id(row, 0)))
    }

    pub fn get(&self, run: &RunId) -> Result<Option<RunSummary>, Error> {
        Ok(self.indexed_run(run)?.map(|run| run.summary))
    }

    pub fn indexed_run(&self, run: &RunId) -> Result<Option<IndexedRun>, Error> {
        self.database.read(|connection| get(connection, run))
    }

    /// Finds up to `limit` matching runs that are older than `before`.
    pub fn scan(
        &self,
        filter: &ListRunsQuery,
        before: Option<&SortKey>,
        limit: usize,
    ) -> Result<Scan, Error> {
        let mut scan = Scan::default();
        let mut examined = 0;
        let parameters = ParameterFilter::new(&filter.parameters);
        self.visit(filter, before, |run| {
            examined += 1;
            let is_match = filter.matches(&run.summary) && parameters.matches(&run.parameters);
            let fills_page = is_match && scan.runs.len() + 1 >= limit;
            let is_last = fills_page || examined == SCANNED_ROWS_MAX;
            if is_last {
                scan.stopped_at = Some(SortKey::of(&run.summary));
            }
            if is_match {
                scan.runs.push(run.summary);
            }
            if is_last {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        Ok(scan)
    }

    /// All matching runs, newest first. They are read a page at a time.
    pub fn all(
        &self,
        filter: ListRunsQuery,
    ) -> impl Iterator<Item = Result<RunSummary, Error>> + use<> {
        const PAGE_RUNS: usize = 1_000;
        let index = self.clone();
        let mut before: Option<SortKey> = None;
        let mut has_more = true;
        let pages = std::iter::from_fn(move || {
            if !has_more {
                return None;
            }
            let page = index.scan(&filter, before.as_ref(), PAGE_RUNS);
            has_more = page.as_ref().is_ok_and(|scan| scan.stopped_at.is_some());
            Some(match page {
                Ok(scan) => {
                    before = scan.stopped_at;
                    scan.runs.into_iter().map(Ok).collect()
                }
                Err(error) => vec![Err(error)],
            })
        });
        pages.flatten()
    }

    /// The ids of all runs. Unlike [`all`](Self::all), this cannot miss a run that is retried
    /// meanwhile, and it fails if the index is rebuilt meanwhile. They come in the order in which
    /// they were indexed, as their segments have them.
    pub fn all_ids(&self) -> impl Iterator<Item = Result<RunId, Error>> + use<> {
        let sql = "SELECT number, id FROM runs WHERE number > ? ORDER BY number LIMIT 1000";
        let instance = self.database.read(database::instance);
        let index = self.clone();
        let mut next = Some(0_i64);
        let pages = std::iter::from_fn(move || {
            let after = next.take()?;
            let page = index.database.read(|connection| {
                database::check_instance(connection, instance.clone()?)?;
                query::<_, Vec<_>>(connection, sql, [after], |row| {
                    Ok((row.get(0)?, run_id(row, 1)?))
                })
            });
            Some(match page {
                Ok(rows) => {
                    next = rows.last().map(|(number, _)| *number);
                    rows.into_iter().map(|(_, run)| Ok(run)).collect()
                }
                Err(error) => vec![Err(error)],
            })
        });
        pages.flatten()
    }

    /// Visits a superset of the matching runs, newest first, through the most selective index.
    fn visit(
        &self,
        filter: &ListRunsQuery,
        before: Option<&SortKey>,
        mut visit: impl FnMut(IndexedRun) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let statuses = Vec::from_iter(
            ENDED_STATUSES
                .into_iter()
                .filter(|status| filter.admits(*status)),
        );
        let (source, key) = match statuses[..] {
            [] => return Ok(()),
            _ if !filter.pipeline.is_empty() => {
                ("by_stem WHERE stem = :key", stem(&filter.pipeline))
            }
            _ if !filter.tag.is_empty() => ("by_tag WHERE tag != '' AND tag = :key", &*filter.tag),
            [_] => ("by_status WHERE status = :status", ""),
            _ => ("by_time WHERE true", ""),
        };

        let since = filter.since.map_or(i64::MIN, |since| since.0);
        let until = filter.until;
        // `submitted` is the time of a run's last retry, but `until` is also compared with its
        // first submission. So the retried runs from `until` on are candidates too. They are newer
        // than all runs in `rest`, so visiting them first keeps the order.
        let retried = until.map(|until| IndexRange {
            source: "retried WHERE generation > 0",
            from: until.0,
            to: i64::MAX,
        });
        let rest = IndexRange {
            source,
            from: since,
            to: until.map_or(i64::MAX, |until| until.0.saturating_sub(1)),
        };
        self.database.read(|connection| {
            for IndexRange { source, from, to } in retried.into_iter().chain([rest]) {
                // `:key` and `:status` are selected only so that every variant of the statement has
                // both parameters. Binding an unknown one is an error.
                let mut statement = connection.prepare_cached(&format!(
                    "SELECT data, :key, :status FROM runs INDEXED BY {source}
                     AND submitted BETWEEN :from AND :to ORDER BY submitted DESC, id DESC"
                ))?;
                let to = before.map_or(to, |before| to.min(before.submitted_at.0));
                // Only `by_status` uses this, and it is chosen only if there is a single status.
                let status = statuses[0] as u8;
                let mut rows = statement.query(
                    named_params! {":key": key, ":status": status, ":from": from, ":to": to},
                )?;
                while let Some(row) = rows.next()? {
                    let run = indexed_run(row)?;
                    // Runs can share a submission time, so the range may overlap the previous page.
                    let is_new = before.is_none_or(|before| SortKey::of(&run.summary) < *before);
                    if is_new && visit(run).is_break() {
                        return Ok(());
                    }
                }
            }
            Ok(())
        })
    }

    /// Up to `limit` runs whose ids start with `prefix`.
    pub fn with_prefix(&self, prefix: &str, limit: u32) -> Result<Vec<RunSummary>, Error> {
        let sql = "SELECT data FROM runs WHERE id >= ?1 AND id < ?2 ORDER BY id DESC LIMIT ?3";
        let end = format!("{prefix}{}", char::MAX);
        self.database
            .read(|connection| query(connection, sql, params![prefix, end, limit], summary))
    }

    /// The names of the pipelines that have runs.
    pub fn pipelines(&self) -> Result<Vec<String>, Error> {
        self.database.read(|connection| {
            query(connection, "SELECT name FROM pipelines", [], |row| {
                row.get(0)
            })
        })
    }

    /// The newest runs of a pipeline, including at least the `count` newest by first submission. A
    /// retry moves an old run to the front of the index, so retried runs are returned but not
    /// counted.
    pub fn latest_of(&self, pipeline: &str, count: usize) -> Result<Vec<RunSummary>, Error> {
        let sql = "SELECT data FROM runs INDEXED BY by_pipeline WHERE pipeline = ?
            ORDER BY submitted DESC, id DESC";
        self.database.read(|connection| {
            let mut statement = connection.prepare_cached(sql)?;
            let mut runs = Vec::new();
            let mut never_retried = 0;
            for run in statement.query_map([pipeline], summary)? {
                let run = run?;
                never_retried += usize::from(run.generation == 0);
                runs.push(run);
                if never_retried >= count {
                    break;
                }
            }
            Ok(runs)
        })
    }

    /// The failures since a time that are the latest result of their pipeline and partition.
    pub fn open_failures(&self, since: WallTime) -> Result<Vec<RunSummary>, Error> {
        let later_result = "later.pipeline = failed.pipeline AND later.status != :cancelled
            AND later.partition_key = failed.partition_key AND later.submitted >= failed.submitted
            AND (later.submitted, later.id) > (failed.submitted, failed.id)";
        // The two subqueries differ only in their index. `by_partition` is more selective, but has
        // only the runs with a partition.
        let sql = format!(
            "SELECT data FROM runs AS failed INDEXED BY by_end
             WHERE status = :failed AND ended >= :since AND NOT iif(partition_key = '',
                EXISTS (SELECT 1 FROM runs AS later INDEXED BY by_pipeline WHERE {later_result}),
                EXISTS (SELECT 1 FROM runs AS later INDEXED BY by_partition
                        WHERE later.partition_key != '' AND {later_result}))"
        );
        let failed = RunStatus::Failed as u8;
        let cancelled = RunStatus::Cancelled as u8;
        let values = named_params! {":failed": failed, ":cancelled": cancelled, ":since": since.0};
        self.database
            .read(|connection| query(connection, &sql, values, summary))
    }

    /// Up to `limit` of the runs that ended before a time.
    pub fn ended_before(&self, time: WallTime, limit: u32) -> Result<Vec<RunId>, Error> {
        let sql = "SELECT id FROM runs INDEXED BY by_end
            WHERE status IN (?, ?, ?) AND ended < ? LIMIT ?";
        let [first, second, third] = ENDED_STATUSES.map(|status| status as u8);
        let values = params![first, second, third, time.0, limit];
        self.database
            .read(|connection| query(connection, sql, values, |row| run_id(row, 0)))
    }
}

pub(super) fn schema() -> String {
    [SCHEMA, lineage_index::SCHEMA].concat()
}

pub(super) fn put(connection: &Connection, run: &IndexedRun) -> DatabaseResult<()> {
    let id = run.summary.run_id.as_str();
    let data = seal(run);
    // An unchanged row stays. A changed one is inserted with a new, higher `number`, so that a
    // concurrent `all_ids` still reaches it.
    execute(
        connection,
        "DELETE FROM runs WHERE id = ? AND data != ?",
        params![id, data],
    )?;
    insert(connection, &run.summary, &data)
}

pub(super) fn seal(run: &IndexedRun) -> Vec<u8> {
    envelope::seal_encoded(EnvelopeKind::IndexedRun, ROW_VERSION, run)
}

fn unseal(data: &[u8]) -> Result<IndexedRun, ArchiveDecodeError> {
    let body = envelope::open(EnvelopeKind::IndexedRun, ROW_VERSION, data)?;
    Ok(encoding::decode(body)?)
}

pub(super) fn insert(connection: &Connection, run: &RunSummary, data: &[u8]) -> DatabaseResult<()> {
    let RunSummary {
        run_id,
        generation,
        pipeline,
        tag,
        partition,
        submitted_at,
        ..
    } = run;
    let id = run_id.as_str();
    let first_submitted = run.first_submitted_at.unwrap_or(*submitted_at);
    let ended = run.ended_at.unwrap_or(*submitted_at);
    let stem = stem(pipeline);
    let status = run.status as u8;
    execute(
        connection,
        "INSERT OR IGNORE INTO runs VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
        params![
            id,
            generation,
            pipeline,
            stem,
            tag,
            partition,
            status,
            submitted_at.0,
            first_submitted.0,
            ended.0,
            data
        ],
    )
}

pub(super) fn get(connection: &Connection, run: &RunId) -> DatabaseResult<Option<IndexedRun>> {
    let mut statement = connection.prepare_cached("SELECT data FROM runs WHERE id = ?")?;
    Ok(statement
        .query_row([run.as_str()], indexed_run)
        .optional()?)
}

/// The name without its directory and all its YAML extensions. All names that
/// [`RunSummary::is_of_pipeline`] accepts for a pipeline have the same stem.
fn stem(pipeline: &str) -> &str {
    let file = pipeline.rsplit('/').next().unwrap_or_default();
    file.strip_suffix(".yaml")
        .or(file.strip_suffix(".yml"))
        .map_or(file, stem)
}

pub(super) fn execute(
    connection: &Connection,
    sql: &str,
    values: impl Params,
) -> DatabaseResult<()> {
    connection.prepare_cached(sql)?.execute(values)?;
    Ok(())
}

pub(super) fn query<T, C: FromIterator<T>>(
    connection: &Connection,
    sql: &str,
    values: impl Params,
    read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
) -> DatabaseResult<C> {
    let mut statement = connection.prepare_cached(sql)?;
    let rows = statement.query_map(values, read)?;
    Ok(rows.collect::<Result<C, _>>()?)
}

pub(super) fn run_id(row: &Row<'_>, column: usize) -> rusqlite::Result<RunId> {
    Ok(RunId::new(row.get_ref(column)?.as_str()?))
}

fn indexed_run(row: &Row<'_>) -> rusqlite::Result<IndexedRun> {
    unseal(row.get_ref(0)?.as_blob()?)
        .map_err(|error| rusqlite::Error::FromSqlConversionFailure(0, Type::Blob, error.into()))
}

fn summary(row: &Row<'_>) -> rusqlite::Result<RunSummary> {
    Ok(indexed_run(row)?.summary)
}

#[cfg(test)]
mod tests {
    use dagmar_types::value::Value;

    use super::*;
    use crate::testing::{index_of, summary};

    fn run(id: &str, status: RunStatus, time: i64) -> RunSummary {
        let time = WallTime(time);
        RunSummary {
            submitted_at: time,
            ended_at: Some(time),
            ..summary(id, status)
        }
    }

    fn ids(runs: &[RunSummary]) -> String {
        runs.iter()
            .map(|run| run.run_id.as_str())
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Every combination of filters, against the definition of a match.
    #[test]
    fn a_scan_finds_exactly_the_matching_runs() {
        let mut runs = Vec::from_iter((0..120).map(|number: usize| {
            RunSummary {
                pipeline: ["a", "a.yaml", "x/a.yml", "b", "a.yaml.yaml"][number % 5].into(),
                tag: ["", "nightly"][number % 2].into(),
                generation: u32::from(number.is_multiple_of(7)),
                first_submitted_at: number
                    .is_multiple_of(7)
                    .then_some(WallTime(number as i64 / 9)),
                ..run(
                    &format!("r{number}"),
                    ENDED_STATUSES[number % 3],
                    number as i64 / 3,
                )
            }
        }));
        let index = index_of(&runs);
        runs.sort_by_key(|run| std::cmp::Reverse(SortKey::of(run)));
        for case in 0..4 * 2 * 2 * 4 * 2 * 2 {
            let filter = ListRunsQuery {
                pipeline: ["", "a", "a.yaml", "x/a.yml"][case % 4].into(),
                match_file_names: case / 4 % 2 == 1,
                tag: ["", "nightly"][case / 8 % 2].into(),
                statuses: ENDED_STATUSES[..case / 16 % 4].to_vec(),
                since: [None, Some(WallTime(5))][case / 64 % 2],
                until: [None, Some(WallTime(11))][case / 128 % 2],
                ..ListRunsQuery::default()
            };
            let mut scan = index.scan(&filter, None, 4).unwrap();
            while let Some(before) = scan.stopped_at.take() {
                let next = index.scan(&filter, Some(&before), 4).unwrap();
                scan = Scan {
                    runs: [scan.runs, next.runs].concat(),
                    ..next
                };
            }
            let expected = Vec::from_iter(runs.iter().filter(|run| filter.matches(run)).cloned());
            assert_eq!(ids(&scan.runs), ids(&expected), "{filter:?}");
        }
    }

    #[test]
    fn parameters_match_by_their_text_or_their_value() {
        let index = index_of(&[]);
        for (id, value) in [("number", "7"), ("text", r#""7""#), ("list", "[1,2]")] {
            let parameters = ParameterHashes::of(&[("n".into(), Value::infer(value))]);
            index
                .put(&[IndexedRun {
                    summary: run(id, RunStatus::Failed, 0),
                    parameters,
                    sources: None,
                }])
                .unwrap();
        }

        let find = |name: &str, text: &str| {
            let parameters = [(name.to_owned(), text.to_owned())].into();
            let filter = ListRunsQuery {
                parameters,
                ..ListRunsQuery::default()
            };
            ids(&index.scan(&filter, None, 9).unwrap().runs)
        };

        let found = [
            find("n", "7"),
            find("n", r#""7""#),
            find("n", "[1, 2]"),
            find("m", "7"),
        ];
        assert_eq!(found, ["text number", "text", "list", ""]);
    }

    #[test]
    fn a_failure_is_open_until_its_partition_succeeds() {
        for first in ["", "1"] {
            let index = index_of(&[]);
            let open_after = |id, status, partition: &str, time| {
                let summary = RunSummary {
                    partition: partition.into(),
                    ..run(id, status, time)
                };
                index
                    .put(&[IndexedRun {
                        summary,
                        parameters: Default::default(),
                        sources: None,
                    }])
                    .unwrap();
                ids(&index.open_failures(WallTime(2)).unwrap())
            };

            assert_eq!(open_after("old", RunStatus::Failed, "0", 1), "");
            assert_eq!(open_after("a", RunStatus::Failed, first, 11), "a");
            assert_eq!(open_after("b", RunStatus::Failed, first, 12), "b");
            assert_eq!(open_after("c", RunStatus::Cancelled, first, 13), "b");
            assert_eq!(open_after("d", RunStatus::Failed, "2", 14), "b d");
            assert_eq!(
                open_after("earlier", RunStatus::Succeeded, first, 10),
                "b d"
            );
            assert_eq!(open_after("e", RunStatus::Succeeded, first, 15), "d");
            assert_eq!(open_after("d", RunStatus::Cancelled, "2", 16), "");
        }
    }

    #[test]
    fn pipelines_follow_renames_and_removals() {
        let named = |id, name: &str| RunSummary {
            pipeline: name.into(),
            ..run(id, RunStatus::Failed, 0)
        };
        let index = index_of(&[
            named("1", "a"),
            named("2", "a"),
            named("3", "b"),
            named("3", "c"),
        ]);
        assert_eq!(index.pipelines().unwrap(), ["a", "c"]);

        index.remove(&["1", "3"].map(RunId::new)).unwrap();
        assert_eq!(index.pipelines().unwrap(), ["a"]);
    }
}
