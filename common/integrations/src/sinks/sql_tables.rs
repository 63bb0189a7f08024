//! Writes ended runs to SQL tables, for ad hoc queries and dashboards.
//!
//! Projects and clusters may share a database, so a row belongs to its `run` and its `run_uid`.
//!
//! One transaction replaces all rows of the run, unless the database already has a later
//! generation.

use dagmar_run_log::metric_series::MetricSource;
use dagmar_run_log::{AttemptRecord, NodeRecord, RunRecord, display};
use dagmar_storage::portable_name::NameRules;
use dagmar_storage::tree::StoreLister;
use dagmar_types::artifact_listing::{ArtifactLister, is_unavailable};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::artifact_name;
use dagmar_types::ids::Digest;
use dagmar_types::step_metrics;
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;

use super::{EndedRun, RunSink, path_as_text};
use crate::sql::ColumnType::{Integer, Real, Text, Time};
use crate::sql::{self, Database, Row, RowSink, SqlError, SqlTransaction, Table};

/// The SQL expression that computes [`attempt_key`] for a row of `metrics`.
const ATTEMPT_KEY: &str = "COALESCE(CAST(attempt AS TEXT) || ' ' || step, '')";
const KEYS_PER_STATEMENT: usize = 5_000;

/// The tables that docs/reference/sinks.md describes. Each has `run` as its first column, and
/// `run_uid` as its last.
const TABLES: [Table; 6] = [
    Table {
        name: "runs",
        columns: &[
            ("run", Text),
            ("retries", Integer),
            ("pipeline", Text),
            ("tag", Text),
            ("status", Text),
            ("reason", Text),
            ("started", Time),
            ("ended", Time),
            ("seconds", Real),
            ("graph", Text),
            ("project", Text),
            ("namespace", Text),
            ("run_uid", Text),
        ],
    },
    Table {
        name: "steps",
        columns: &[
            ("run", Text),
            ("step", Text),
            ("status", Text),
            ("reason", Text),
            ("attempts", Integer),
            ("run_uid", Text),
        ],
    },
    Table {
        name: "attempts",
        columns: &[
            ("run", Text),
            ("step", Text),
            ("attempt", Integer),
            ("status", Text),
            ("reason", Text),
            ("worker", Text),
            ("started", Time),
            ("seconds", Real),
            ("run_uid", Text),
        ],
    },
    Table {
        name: "parameters",
        columns: &[
            ("run", Text),
            ("name", Text),
            ("at_start", Text),
            ("at_end", Text),
            ("run_uid", Text),
        ],
    },
    Table {
        name: "metrics",
        columns: &[
            ("run", Text),
            ("step", Text),
            ("name", Text),
            ("position", Integer),
            ("value", Real),
            ("text", Text),
            ("attempt", Integer),
            ("time", Time),
            ("run_uid", Text),
        ],
    },
    Table {
        name: "files",
        columns: &[
            ("run", Text),
            ("step", Text),
            ("path", Text),
            ("sha256", Text),
            ("bytes", Integer),
            ("run_uid", Text),
        ],
    },
];

impl RunSink for Database {
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        sql::transact(self, &|transaction| replace_rows(transaction, run)).map_err(write_error)
    }
}

fn replace_rows(transaction: &dyn SqlTransaction, run: &EndedRun<'_>) -> Result<(), SqlError> {
    for table in &TABLES {
        table.prepare(transaction)?;
    }
    let id = run.record.run_id.as_str();
    let uid = run.uid();
    let later_generations = transaction.query(
        "SELECT run FROM runs WHERE run = $1 AND run_uid = $2 AND retries > CAST($3 AS BIGINT)",
        &[id, &uid, &run.record.generation.to_string()],
    )?;
    if !later_generations.is_empty() {
        return Ok(());
    }

    let metrics = StoredMetrics::find(transaction, run)?;
    for table in &TABLES {
        let delete = format!("DELETE FROM {} WHERE run = $1 AND run_uid = $2", table.name);
        if table.name == "metrics" && !metrics.kept.is_empty() {
            metrics.delete_replaced(transaction, run)?;
        } else {
            transaction.query(&delete, &[id, &uid])?;
        }
        transaction.insert(table, &|emit| {
            emit_rows(run, table.name, &metrics, &mut |mut row| {
                row.insert(0, text(id));
                row.push(Some(uid.clone()));
                emit(row)
            })
        })?;
    }
    Ok(())
}

/// The attempts that have rows in `metrics`, by their [`attempt_key`].
///
/// A series is in the log of its attempt, which stays behind when a run is sent to a cluster. The
/// rows of such an attempt cannot be written again, so they are kept.
#[derive(Default)]
struct StoredMetrics {
    kept: SortedSet<String>,
    replaced: SortedSet<String>,
}

impl StoredMetrics {
    fn find(transaction: &dyn SqlTransaction, run: &EndedRun<'_>) -> Result<Self, SqlError> {
        let id = run.record.run_id.as_str();
        let uid = run.uid();
        let select =
            format!("SELECT DISTINCT {ATTEMPT_KEY} FROM metrics WHERE run = $1 AND run_uid = $2");
        let mut stored = StoredMetrics::default();
        stored
            .replaced
            .extend(transaction.query(&select, &[id, &uid])?);
        if stored.replaced.is_empty() {
            return Ok(stored);
        }

        let mut last_start = WallTime(0);
        run.for_each_node(|node| {
            for attempt in attempts_without_log(node) {
                if let Some(key) = stored.replaced.take(&attempt_key(node, attempt)) {
                    stored.kept.insert(key);
                    last_start = last_start.max(attempt.started_at);
                }
            }
            Ok(())
        })
        .map_err(SqlError::Rows)?;

        // If the database does not know the latest of these attempts, its rows come from other
        // attempts with the same numbers, and must be replaced.
        let select = format!(
            "SELECT run FROM attempts WHERE run = $1 AND run_uid = $2 AND started = CAST($3 AS {})",
            transaction.type_name(Time)
        );
        let seen = transaction.query(&select, &[id, &uid, &last_start.rfc3339()])?;
        if seen.is_empty() {
            stored.replaced.append(&mut stored.kept);
        }
        Ok(stored)
    }

    fn delete_replaced(
        &self,
        transaction: &dyn SqlTransaction,
        run: &EndedRun<'_>,
    ) -> Result<(), SqlError> {
        let uid = run.uid();
        for keys in Vec::from_iter(&self.replaced).chunks(KEYS_PER_STATEMENT) {
            let mut parameters = vec![run.record.run_id.as_str(), uid.as_str()];
            let mut placeholders = Vec::new();
            for key in keys {
                parameters.push(key.as_str());
                placeholders.push(format!("${}", parameters.len()));
            }
            let delete = format!(
                "DELETE FROM metrics WHERE run = $1 AND run_uid = $2 AND {ATTEMPT_KEY} IN ({})",
                placeholders.join(", ")
            );
            transaction.query(&delete, &parameters)?;
        }
        Ok(())
    }
}

/// A lost attempt shares its number with its repetition, so only the last with a number counts.
fn attempts_without_log(node: &NodeRecord) -> impl Iterator<Item = &AttemptRecord> {
    node.attempts
        .chunk_by(|first, second| first.number == second.number)
        .filter_map(<[AttemptRecord]>::last)
        .filter(|attempt| attempt.log.is_none())
}

fn attempt_key(node: &NodeRecord, attempt: &AttemptRecord) -> String {
    let step = storable(&format_step_path(&node.path));
    format!("{} {step}", attempt.number)
}

fn emit_rows(
    run: &EndedRun<'_>,
    table: &str,
    metrics: &StoredMetrics,
    emit: RowSink<'_>,
) -> Result<(), SqlError> {
    match table {
        "runs" => emit(run_row(run.record, run.pipeline)),
        "parameters" => emit_parameter_rows(run.record, emit),
        "metrics" => emit_metric_rows(run, metrics, emit).map_err(SqlError::Rows),
        "files" => emit_file_rows(run, emit).map_err(SqlError::Rows),
        "steps" => emit_step_rows(run, emit).map_err(SqlError::Rows),
        "attempts" => emit_attempt_rows(run, emit).map_err(SqlError::Rows),
        _ => unreachable!("{table} is not in TABLES"),
    }
}

fn emit_step_rows(run: &EndedRun<'_>, emit: RowSink<'_>) -> Result<(), Error> {
    run.for_each_node(|node| {
        let row = vec![
            text(&format_step_path(&node.path)),
            text(display::node_status(node.status)),
            text(&node.reason),
            Some(node.attempts.len().to_string()),
        ];
        emit(row).map_err(write_error)
    })
}

fn emit_attempt_rows(run: &EndedRun<'_>, emit: RowSink<'_>) -> Result<(), Error> {
    run.for_each_node(|node| {
        let step = format_step_path(&node.path);
        for attempt in &node.attempts {
            let row = vec![
                text(&step),
                Some(attempt.number.to_string()),
                text(display::attempt_status(attempt.status)),
                attempt.reason.map(display::exit_reason),
                text(&attempt.worker),
                (attempt.started_at.0 > 0).then(|| attempt.started_at.rfc3339()),
                Some(seconds(attempt.duration.0 as i64)),
            ];
            emit(row).map_err(write_error)?;
        }
        Ok(())
    })
}

fn write_error(error: SqlError) -> Error {
    match error {
        SqlError::Rows(error) => error,
        _ => Error::new(
            Code::Unreachable,
            format!("cannot write the run to the database: {error}"),
        ),
    }
}

fn run_row(record: &RunRecord, pipeline: &str) -> Row {
    let duration = record
        .ended_at
        .map(|ended| seconds(ended.0 - record.submitted_at.0));
    let namespace = record.context.namespace().unwrap_or_default();
    vec![
        Some(record.generation.to_string()),
        text(pipeline),
        text(&record.tag),
        text(display::run_status(record.status)),
        text(&record.reason),
        Some(record.submitted_at.rfc3339()),
        record.ended_at.map(WallTime::rfc3339),
        duration,
        Some(record.graph.to_string()),
        text(&record.context.project),
        text(namespace.as_str()),
    ]
}

fn emit_parameter_rows(record: &RunRecord, emit: RowSink<'_>) -> Result<(), SqlError> {
    let find = |values: &[(std::sync::Arc<str>, Value)], name: &str| {
        let found = values.iter().find(|(known, _)| **known == *name);
        found.map(|(_, value)| storable(&value.unquoted()))
    };
    let start = &record.initial_parameters;
    let end = &record.final_parameters;
    let new = end.iter().filter(|(name, _)| find(start, name).is_none());
    for (name, _) in start.iter().chain(new) {
        emit(vec![text(name), find(start, name), find(end, name)])?;
    }
    Ok(())
}

fn emit_metric_rows(
    run: &EndedRun<'_>,
    stored: &StoredMetrics,
    emit: RowSink<'_>,
) -> Result<(), Error> {
    run.for_each_node(|node| {
        let step = format_step_path(&node.path);
        for source in MetricSource::all_of(node) {
            if let Some(attempt) = source.attempt
                && stored.kept.contains(&attempt_key(node, attempt))
            {
                continue;
            }
            let source = source.alone();
            run.for_each_metric(&source, |value| {
                let number = step_metrics::number(value.json).filter(|number| number.is_finite());
                let row = vec![
                    text(&step),
                    text(value.name),
                    Some(value.position().to_string()),
                    number.map(|number| number.to_string()),
                    number
                        .is_none()
                        .then(|| storable(&Value::from_raw_json(value.json).unquoted())),
                    source.attempt.map(|attempt| attempt.number.to_string()),
                    (value.time.0 > 0).then(|| value.time.rfc3339()),
                ];
                emit(row).map_err(write_error)
            })?;
        }
        Ok(())
    })
}

fn emit_file_rows(run: &EndedRun<'_>, emit: RowSink<'_>) -> Result<(), Error> {
    let lister = StoreLister::new(run);
    run.for_each_node(|node| {
        // A composite only re-exports the artifacts of its steps.
        if node.frame_count > 0 {
            return Ok(());
        }
        let mut emit_file = |path: &str, hash: Digest, size: u64| {
            let step = format_step_path(&node.path);
            let hash = hash.to_string();
            let size = size.to_string();
            emit(vec![
                text(&step),
                Some(path.to_owned()),
                Some(hash),
                Some(size),
            ])
            .map_err(write_error)
        };

        match (run.list_returned_files)(run, node) {
            Ok(returned) => {
                for (path, content) in returned.files() {
                    emit_file(&path_as_text(path), content.hash, content.size)?;
                }
            }
            // The run was imported without its files.
            Err(error) if is_unavailable(&error) => {}
            Err(error) => return Err(error),
        }

        let artifacts = &node.artifacts;
        let listed = lister.all_files(artifacts, &mut |path, content| {
            emit_file(&path_as_text(path), content.hash, content.size)
        });
        match listed {
            Err(error) if is_unavailable(&error) => {
                for artifact in artifacts {
                    let name = artifact_name(artifact);
                    emit_file(&name, artifact.hash(), artifact.size())?;
                }
                Ok(())
            }
            listed => listed,
        }
    })
}

/// Empty strings are NULL.
fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| storable(text))
}

/// Postgres stores no NUL character, and the functions of SQLite stop at one.
fn storable(text: &str) -> String {
    NameRules::TEXT.apply(text.as_bytes())
}

fn seconds(microseconds: i64) -> String {
    format!("{:.6}", microseconds as f64 / 1e6)
}
