//! Ended runs as tables of a database, so that people ask with SQL and draw their own dashboards.

use dagmar_common::data::DataFile;
use dagmar_common::error::{Code, Error};
use dagmar_common::metrics;
use dagmar_common::output::OutputKind;
use dagmar_common::record::{NodeRecord, RunRecord, words};
use dagmar_common::time::WallTime;
use dagmar_common::value::Value;

use super::{EndedRun, RunSink};
use crate::sql::Kind::{Real, Text, Time, Whole};
use crate::sql::{self, Database, Row, Table, Take};

/// The tables, as docs/configuration.md describes them. Columns are only ever added at the end.
const TABLES: [Table; 6] = [
    Table {
        name: "runs",
        columns: &[
            ("run", Text),
            ("retries", Whole),
            ("pipeline", Text),
            ("tag", Text),
            ("status", Text),
            ("reason", Text),
            ("began", Time),
            ("ended", Time),
            ("seconds", Real),
            ("graph", Text),
        ],
    },
    Table {
        name: "steps",
        columns: &[
            ("run", Text),
            ("step", Text),
            ("status", Text),
            ("reason", Text),
            ("attempts", Whole),
        ],
    },
    Table {
        name: "attempts",
        columns: &[
            ("run", Text),
            ("step", Text),
            ("attempt", Whole),
            ("status", Text),
            ("reason", Text),
            ("worker", Text),
            ("began", Time),
            ("seconds", Real),
        ],
    },
    Table {
        name: "parameters",
        columns: &[("run", Text), ("name", Text), ("at_start", Text), ("at_end", Text)],
    },
    Table {
        name: "metrics",
        columns: &[
            ("run", Text),
            ("step", Text),
            ("name", Text),
            ("position", Whole),
            ("value", Real),
            ("text", Text),
        ],
    },
    Table {
        name: "files",
        columns: &[
            ("run", Text),
            ("step", Text),
            ("path", Text),
            ("sha256", Text),
            ("bytes", Whole),
        ],
    },
];

impl RunSink for Database {
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        let id = &run.record.run_id;
        let rows = |table: &Table, take: Take<'_>| rows(run, table.name, take);
        sql::replace(self, &TABLES, id.as_str(), &rows).map_err(|why| {
            Error::new(Code::Unreachable, format!("the database does not take the run: {why}"))
                .with_detail("its run log is complete all the same")
                .with_help(format!("dagmar show {id}"))
        })
    }
}

fn rows(run: &EndedRun<'_>, table: &str, take: Take<'_>) -> Result<(), String> {
    match table {
        "runs" => take(of_run(run.record, run.pipeline)),
        "parameters" => of_parameters(run.record, take),
        _ => {
            let taken = run.each_node(|node| {
                let mut rows = of_node(run.record.run_id.as_str(), node, table).into_iter();
                rows.try_for_each(&mut *take).map_err(|why| Error::new(Code::Unreachable, why))
            });
            taken.map_err(|error| error.to_string())
        }
    }
}

fn of_run(record: &RunRecord, pipeline: &str) -> Row {
    let took = record.ended.map(|ended| seconds(ended.0 - record.submitted.0));
    vec![
        text(record.run_id.as_str()),
        Some(record.generation.to_string()),
        text(pipeline),
        text(&record.tag),
        text(words::run_status(record.status)),
        text(&record.reason),
        Some(record.submitted.rfc3339()),
        record.ended.map(WallTime::rfc3339),
        took,
        Some(record.graph.to_string()),
    ]
}

fn of_parameters(record: &RunRecord, take: Take<'_>) -> Result<(), String> {
    let find = |all: &[(std::sync::Arc<str>, Value)], name: &str| {
        let found = all.iter().find(|(known, _)| **known == *name);
        found.map(|(_, value)| value.bare())
    };
    let (start, end) = (&record.parameters_at_start, &record.parameters_at_end);
    let new = end.iter().filter(|(name, _)| find(start, name).is_none());
    for (name, _) in start.iter().chain(new).filter(|(name, _)| OutputKind::Parameter.matches(name))
    {
        let (run, name) = (record.run_id.as_str(), &**name);
        take(vec![text(run), text(name), find(start, name), find(end, name)])?;
    }
    Ok(())
}

/// The rows that a step has in one table.
fn of_node(run: &str, node: &NodeRecord, table: &str) -> Vec<Row> {
    let head = || vec![text(run), text(&node.path)];
    let row = |values: Vec<Option<String>>| head().into_iter().chain(values).collect::<Row>();
    match table {
        "steps" => vec![row(vec![
            text(words::node_status(node.status)),
            text(&node.reason),
            Some(node.attempts.len().to_string()),
        ])],
        "attempts" => {
            let attempts = node.attempts.iter().map(|attempt| {
                row(vec![
                    Some(attempt.number.to_string()),
                    text(words::attempt_status(attempt.status)),
                    attempt.reason.map(words::exit_reason),
                    text(&attempt.worker),
                    (attempt.began.0 > 0).then(|| attempt.began.rfc3339()),
                    Some(seconds(attempt.took.0 as i64)),
                ])
            });
            attempts.collect()
        }
        "metrics" => {
            let metrics = node.outputs.iter().filter_map(|(name, value)| {
                let name = OutputKind::Metric.name_in(name)?;
                let points = metrics::points(value).into_iter();
                Some(points.map(move |(position, value)| {
                    let number = value.as_f64().map(|number| number.to_string());
                    let words = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                    let words = number.is_none().then_some(words);
                    vec![text(name), position.map(|at| at.to_string()), number, words]
                }))
            });
            metrics.flatten().map(row).collect()
        }
        // A step that holds others hands on their files.
        _ if node.frames > 0 => Vec::new(),
        _ => {
            let files = node.outputs.iter().filter_map(|(name, value)| DataFile::read(name, value));
            let files = files.map(|file| {
                let (hash, bytes) = (file.blob.to_string(), file.size.to_string());
                row(vec![text(&file.path), Some(hash), Some(bytes)])
            });
            files.collect()
        }
    }
}

/// Empty texts are NULL.
fn text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn seconds(microseconds: i64) -> String {
    format!("{:.6}", microseconds as f64 / 1e6)
}
