//! `dagmar metrics`: a row for each step or item of one or more runs, as a table, JSON or a chart.

use std::io::Write;
use std::time::Duration;

use clap::{Args, ValueEnum};
use dagmar_api::collect_metrics;
use dagmar_compiler::diagram::metrics_svg;
use dagmar_proto::v1;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::step_metrics;
use dagmar_types::step_path::format_step_path;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::RunFilter;
use crate::render::metric_rows::{self, Layout, MetricRow};
use crate::render::text::escaped;
use crate::session::{RunTarget, Session, print_lines};
use crate::terminal::stdout;

/// Maximum number of runs to compare, unless more are named explicitly.
const RUNS_MAX: usize = 20;
/// A table with more rows shows no curves, because each row's curves cost a read of its log.
const ROWS_WITH_CURVES_MAX: usize = 200;
/// The points to request for each curve of a table, and of a chart.
const TABLE_POINTS: u32 = 100;
const CHART_POINTS: u32 = 500;
/// The value of `max_points` that turns downsampling off.
const ALL_POINTS: u32 = 0;
/// The wait before a second read, if the process of a local run exits while it responds.
const RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, Args)]
pub struct MetricsArguments {
    /// RUN, RUN/STEP or RUN/STEP:ATTEMPT. Several are compared [default: the most recent runs]
    #[arg(add = crate::completion::runs())]
    pub(crate) runs: Vec<String>,
    /// Sort by a metric or an argument, lowest first
    #[arg(long, value_name = "NAME")]
    sort: Option<String>,
    /// With --sort, put the highest first
    #[arg(long, requires = "sort")]
    desc: bool,
    /// Include earlier attempts, not only the latest of each step
    #[arg(long)]
    all_attempts: bool,
    /// Show the CPUs, memory and GPUs that the steps have used over time, instead of their metrics
    #[arg(long)]
    usage: bool,
    /// With -o json, include every value of each metric
    #[arg(long)]
    series: bool,
    /// Downsample each series to at most N points, keeping its extremes and both ends
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(5..))]
    max_points: Option<u32>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = MetricsFormat::Table)]
    output: MetricsFormat,
    #[command(flatten)]
    filter: RunFilter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum MetricsFormat {
    /// Human-readable text
    Table,
    /// Machine-readable JSON
    Json,
    /// SVG chart with one curve for each row
    Svg,
}

pub fn execute(session: &Session, arguments: &MetricsArguments) -> CommandResult {
    let format = arguments.output;
    if arguments.series && format != MetricsFormat::Json {
        let error = Error::new(Code::Usage, "--series requires -o json");
        return Err(error
            .with_help("-o svg    draws the series as a chart")
            .into());
    }

    let targets = select(session, arguments)?;
    let layout = Layout {
        has_runs: arguments.runs.len() != 1,
        has_attempts: arguments.all_attempts
            || targets.iter().any(|target| target.attempt.is_some()),
        is_usage: arguments.usage,
    };
    let mut rows = load_rows_for_output(session, &targets, arguments)?;
    for row in rows.iter().filter(|row| !row.error.is_empty()) {
        let step = format!("{}/{}:{}", row.run, row.step, row.attempt);
        session.warn(format!(
            "the metrics of {step} are incomplete: {}",
            row.error
        ));
    }

    if format != MetricsFormat::Json {
        if rows.iter().all(|row| row.metrics.is_empty()) {
            return Err(no_metrics_error(arguments).into());
        }
        if layout.has_runs && !layout.has_attempts {
            rows = metric_rows::merge_steps(rows);
        }
    }

    if let Some(name) = &arguments.sort {
        sort(&mut rows, name, arguments.desc)?;
    }
    match format {
        MetricsFormat::Table => print_lines(metric_rows::table(&rows, layout, &session.out))?,
        MetricsFormat::Json => metric_rows::write_json(stdout(), &rows, layout, arguments.series)?,
        MetricsFormat::Svg => {
            let svg = metrics_svg(&metric_rows::panels(&rows, layout));
            let mut out = stdout();
            out.write_all(svg.as_bytes())?;
            out.flush()?;
        }
    }
    Ok(Exit::Success)
}

/// The named runs and steps, or else the newest runs that match the filter, oldest first.
fn select(session: &Session, arguments: &MetricsArguments) -> Result<Vec<RunTarget>, Error> {
    if !arguments.runs.is_empty() {
        return arguments
            .runs
            .iter()
            .map(|run| session.resolve(run))
            .collect();
    }
    let filter = &arguments.filter;
    let (runs, _) = dagmar_api::list_runs(&*session.service, filter.query(), RUNS_MAX)?;
    Ok(runs
        .into_iter()
        .rev()
        .map(|run| RunTarget::run(run.run_id))
        .collect())
}

/// Loads the rows, with series only if the output shows them, since they are expensive to read.
fn load_rows_for_output(
    session: &Session,
    targets: &[RunTarget],
    arguments: &MetricsArguments,
) -> Result<Vec<MetricRow>, Error> {
    let without_series = || load_rows(session, targets, arguments, None);
    let with_series = |max_points| load_rows(session, targets, arguments, Some(max_points));
    match arguments.output {
        MetricsFormat::Svg => with_series(arguments.max_points.unwrap_or(CHART_POINTS)),
        MetricsFormat::Json if arguments.series => {
            with_series(arguments.max_points.unwrap_or(ALL_POINTS))
        }
        MetricsFormat::Json => without_series(),
        MetricsFormat::Table => {
            // Whether a table shows curves depends on its rows, so it may need a second read.
            let rows = without_series()?;
            let has_curve = |row: &MetricRow| row.metrics.values().any(|metric| metric.count > 1);
            if rows.len() <= ROWS_WITH_CURVES_MAX && rows.iter().any(has_curve) {
                return with_series(TABLE_POINTS);
            }
            Ok(rows)
        }
    }
}

/// Without `max_points`, the rows have no series.
fn load_rows(
    session: &Session,
    targets: &[RunTarget],
    arguments: &MetricsArguments,
    max_points: Option<u32>,
) -> Result<Vec<MetricRow>, Error> {
    let mut responses = Vec::new();
    for target in targets {
        let request = v1::GetMetricsRequest {
            run_id: target.run.to_string(),
            path: format_step_path(target.path.as_deref().unwrap_or_default()),
            attempt: target.attempt.unwrap_or_default(),
            all_attempts: arguments.all_attempts,
            usage: arguments.usage,
            include_empty: true,
            include_series: max_points.is_some(),
            max_points: max_points.unwrap_or_default(),
        };
        responses.push(read_with_retry(session, &request)?);
    }
    let differing = differing_parameters(&responses);
    let mut all = Vec::new();
    for (target, response) in targets.iter().zip(responses) {
        let parameters: SortedMap<_, _> = response
            .parameters_json
            .into_iter()
            .filter(|(name, _)| differing.contains(name))
            .collect();
        let mut rows: Vec<_> = response
            .attempts
            .into_iter()
            .map(|attempt| MetricRow::new(&target.run, &parameters, attempt))
            .collect();
        remove_steps_without_metrics(&mut rows, target);
        all.append(&mut rows);
    }
    Ok(all)
}

/// The rows of a step in all items of a map have one pattern, such as `each.*.fit`, and are kept or
/// removed together. So an item that failed before its first metric is listed with the others.
fn remove_steps_without_metrics(rows: &mut Vec<MetricRow>, target: &RunTarget) {
    let patterns_with_metrics: SortedSet<String> = rows
        .iter()
        .filter(|row| !row.metrics.is_empty() || !row.error.is_empty())
        .map(|row| row.pattern.clone())
        .collect();
    // A step that the user has named is listed even if nothing in it has metrics.
    if patterns_with_metrics.is_empty() && target.path.is_some() {
        return;
    }
    rows.retain(|row| patterns_with_metrics.contains(&row.pattern));
}

fn read_with_retry(
    session: &Session,
    request: &v1::GetMetricsRequest,
) -> Result<v1::GetMetricsResponse, Error> {
    let read = || session.service.metrics(request).and_then(collect_metrics);
    match read() {
        Err(error) if matches!(error.code, Code::Unreachable | Code::Interrupted) => {
            std::thread::sleep(RETRY_DELAY);
            read()
        }
        response => response,
    }
}

/// The names of the parameters that do not have the same value in all runs.
fn differing_parameters(runs: &[v1::GetMetricsResponse]) -> SortedSet<String> {
    let mut differing = SortedSet::new();
    for (name, value) in runs.iter().flat_map(|run| &run.parameters_json) {
        if runs
            .iter()
            .any(|run| run.parameters_json.get(name) != Some(value))
        {
            differing.insert(name.clone());
        }
    }
    differing
}

/// Numbers come first, then other values as text, then NaN, then rows without the name.
fn sort(rows: &mut [MetricRow], name: &str, is_descending: bool) -> Result<(), Error> {
    if !rows.is_empty() && rows.iter().all(|row| row.value(name).is_none()) {
        let names: SortedSet<String> = rows
            .iter()
            .flat_map(|row| row.metrics.keys().chain(row.arguments.keys()))
            .map(|name| escaped(name))
            .collect();
        let message = format!("no metric or argument is named `{}`", sanitize(name));
        let detail = format!("the names are {}", Vec::from_iter(names).join(", "));
        return Err(Error::new(Code::Usage, message).with_detail(detail));
    }

    rows.sort_by(|a, b| {
        let a = SortValue::parse(a.value(name));
        let b = SortValue::parse(b.value(name));
        let ascending = match (a, b) {
            (SortValue::Number(a), SortValue::Number(b)) => a.total_cmp(&b),
            (SortValue::Text(a), SortValue::Text(b)) => a.cmp(b),
            _ => return a.kind_rank().cmp(&b.kind_rank()),
        };
        if is_descending {
            ascending.reverse()
        } else {
            ascending
        }
    });
    Ok(())
}

#[derive(Clone, Copy)]
enum SortValue<'a> {
    Number(f64),
    Text(&'a str),
    NotANumber,
    Missing,
}

impl<'a> SortValue<'a> {
    fn parse(json: Option<&'a str>) -> Self {
        let Some(json) = json else {
            return SortValue::Missing;
        };
        match step_metrics::number(json) {
            Some(number) if number.is_nan() => SortValue::NotANumber,
            Some(number) => SortValue::Number(number),
            None => SortValue::Text(json),
        }
    }

    /// Values of different kinds are listed in this order, in both sort directions.
    fn kind_rank(self) -> u8 {
        match self {
            SortValue::Number(_) => 0,
            SortValue::Text(_) => 1,
            SortValue::NotANumber => 2,
            SortValue::Missing => 3,
        }
    }
}

fn no_metrics_error(arguments: &MetricsArguments) -> Error {
    if arguments.usage {
        return Error::new(Code::NotFound, "no curves were recorded")
            .with_detail("only a step that runs for at least five seconds has them")
            .with_help("dagmar show RUN/STEP    has the totals of every step");
    }
    let message = match &arguments.runs[..] {
        [run] => format!("{} has no metrics", sanitize(run)),
        _ => "the selected runs have no metrics".to_owned(),
    };
    Error::new(Code::NotFound, message)
        .with_help("dagmar.log(loss=0.25)    in a Python step")
        .with_help("echo loss=0.25 >> \"$DAGMAR_METRICS\"    in a shell step")
        .with_help("dagmar help metrics")
}
