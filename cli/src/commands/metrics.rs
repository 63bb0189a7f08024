//! `dagmar metrics`: the metrics of several runs side by side, as a table or as a chart.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use clap::{Args, ValueEnum};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::value::Value;
use dagmar_diagram::{MetricPanel, metrics_svg};
use serde_json::{Value as Json, json};

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::RunFilter;
use crate::render::text::{escaped, padded, truncate, width};
use crate::session::{Session, print_json, print_lines};

/// Maximum number of runs to compare, unless more are named explicitly.
const RUNS_MAX: usize = 20;
/// Longer values are truncated; `-o json` has them whole.
const VALUE_WIDTH_MAX: usize = 24;

/// The values of one metric in the order of their positions.
type Series = Vec<(i64, Json)>;

#[derive(Clone, Debug, Args)]
pub struct MetricsArguments {
    /// Runs to compare: IDs, unique prefixes or @latest [default: the most recent runs]
    #[arg(add = crate::completion::runs())]
    pub runs: Vec<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = MetricsFormat::Table)]
    pub output: MetricsFormat,
    #[command(flatten)]
    pub filter: RunFilter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum MetricsFormat {
    /// Human-readable text
    Table,
    /// Machine-readable JSON
    Json,
    /// SVG chart with one line per run
    Svg,
}

/// One run with its metrics, keyed by step path and metric name.
struct RunMetrics {
    run_id: String,
    parameters: BTreeMap<String, Value>,
    metrics: BTreeMap<(String, String), Series>,
}

pub fn execute(session: &Session, arguments: &MetricsArguments) -> CommandResult {
    let runs = select(session, arguments)?.into_iter();
    let runs = runs.map(|run| load(session, run)).collect::<Result<Vec<_>, _>>()?;
    if runs.iter().all(|run| run.metrics.is_empty()) {
        return Err(Error::new(Code::NotFound, "the selected runs have no metrics")
            .with_help("export DAGMAR_TRACK_loss=0.25    in a step's command")
            .with_help("dagmar help metrics")
            .into());
    }
    match arguments.output {
        MetricsFormat::Table => print_lines(table(&runs).iter().map(|line| line.trim_end()))?,
        MetricsFormat::Json => print_json(&runs.iter().map(to_json).collect())?,
        MetricsFormat::Svg => {
            std::io::stdout().write_all(metrics_svg(&panels(&runs)).as_bytes())?
        }
    }
    Ok(Exit::Success)
}

/// The named runs, or else the newest that match the filter, oldest first.
fn select(session: &Session, arguments: &MetricsArguments) -> Result<Vec<RunId>, Error> {
    if !arguments.runs.is_empty() {
        return arguments.runs.iter().map(|run| session.resolve_run("metrics", run)).collect();
    }
    let filter = &arguments.filter;
    let (runs, _) = dagmar_api::list_runs(&*session.service, filter.query(), RUNS_MAX)?;
    Ok(runs.into_iter().rev().filter(|run| filter.matches(run)).map(|run| run.run_id).collect())
}

fn load(session: &Session, run: RunId) -> Result<RunMetrics, Error> {
    let response = session.service.metrics(&run)?;
    let parameters = response.parameters_json.into_iter();
    let parameters = parameters.map(|(name, json)| (name, Value::infer(&json))).collect();
    let metrics = response.metrics.into_iter().map(|metric| {
        let points = metric.points.into_iter().map(|point| {
            (point.position, serde_json::from_str(&point.value_json).unwrap_or_default())
        });
        ((metric.step, metric.name), points.collect())
    });
    Ok(RunMetrics { run_id: run.to_string(), parameters, metrics: metrics.collect() })
}

/// The metrics of all runs with their titles. A title includes the step if several steps report
/// that metric.
fn titles(runs: &[RunMetrics]) -> Vec<(&(String, String), String)> {
    let keys: BTreeSet<_> = runs.iter().flat_map(|run| run.metrics.keys()).collect();
    let is_unique = |name: &String| keys.iter().filter(|(_, other)| other == name).count() == 1;
    let title = |(step, name): &(String, String)| {
        if is_unique(name) { name.clone() } else { format!("{step}.{name}") }
    };
    keys.iter().map(|key| (*key, title(key))).collect()
}

/// A row for each run: the parameters that differ, and all metrics.
fn table(runs: &[RunMetrics]) -> Vec<String> {
    let names: BTreeSet<&String> = runs.iter().flat_map(|run| run.parameters.keys()).collect();
    let differs = |name: &&String| {
        runs.iter().any(|run| run.parameters.get(*name) != runs[0].parameters.get(*name))
    };
    let differing: Vec<&String> = names.into_iter().filter(differs).collect();
    let titles = titles(runs);
    let cell = |text: &str| truncate(&escaped(text), VALUE_WIDTH_MAX);
    let header = ["RUN".to_owned()].into_iter().chain(differing.iter().map(|name| cell(name)));
    let mut rows =
        vec![header.chain(titles.iter().map(|(_, title)| cell(title))).collect::<Vec<_>>()];
    for run in runs {
        let values = differing.iter().map(|name| run.parameters.get(*name));
        let values =
            values.map(|value| value.map_or_else(String::new, |value| cell(&value.unquoted())));
        let metrics = titles.iter().map(|(key, _)| {
            let Some(series) = run.metrics.get(*key) else { return String::new() };
            let last = series.last().map(|(_, value)| cell(&to_text(value))).unwrap_or_default();
            if series.len() > 1 { format!("{last} (of {})", series.len()) } else { last }
        });
        rows.push([run.run_id.clone()].into_iter().chain(values).chain(metrics).collect());
    }
    let widths: Vec<usize> = (0..rows[0].len())
        .map(|column| rows.iter().map(|row| width(&row[column])).max().unwrap_or(0))
        .collect();
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| padded(cell, *width));
        cells.collect::<Vec<_>>().join("  ")
    };
    rows.iter().map(line).collect()
}

fn to_text(value: &Json) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn to_json(run: &RunMetrics) -> Json {
    let parameters = run.parameters.iter().map(|(name, value)| (name.clone(), value.to_json()));
    let metrics = run.metrics.iter().map(|((step, name), series)| {
        let series: Vec<_> = series.iter().map(|(at, value)| json!([at, value])).collect();
        json!({ "step": step, "name": name, "series": series })
    });
    json!({
        "run_id": run.run_id,
        "parameters": parameters.collect::<serde_json::Map<_, _>>(),
        "metrics": metrics.collect::<Vec<_>>(),
    })
}

/// A panel for each metric with numbers: a curve for each run, or one over all runs if each has a
/// single value.
fn panels(runs: &[RunMetrics]) -> Vec<MetricPanel> {
    let numbers = |series: &Series| -> Vec<(f64, f64)> {
        series.iter().filter_map(|(at, value)| Some((*at as f64, value.as_f64()?))).collect()
    };
    let panel = |(key, title): (&(String, String), String)| {
        let curves = runs.iter().filter_map(|run| {
            let points = run.metrics.get(key).map(numbers).filter(|points| !points.is_empty())?;
            Some((run.run_id.clone(), points))
        });
        let curves: Vec<_> = curves.collect();
        (!curves.is_empty()).then_some(MetricPanel { title, curves })
    };
    titles(runs).into_iter().filter_map(panel).collect()
}
