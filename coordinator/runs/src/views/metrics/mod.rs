//! The metrics of a run: a row for each attempt, with its arguments.
//!
//! The log of an attempt has every value, and the run log may have a summary with the last value of
//! each metric. A log is read only for whole series, or if the summary is missing or partial.

mod arguments;
mod series;

use std::iter::Peekable;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, bounded};
use dagmar_api::steps::TaskIndex;
use dagmar_api::{MetricPages, RunLog, StepFilter};
use dagmar_daemon::panics::isolated;
use dagmar_daemon::spawn_thread;
use dagmar_history::logs::{LogReader, read_attempt};
use dagmar_proto::convert::{attempt_status_to_wire, wall_time};
use dagmar_proto::v1;
use dagmar_run_log::display::describe_references;
use dagmar_run_log::metric_series::{MetricSource, MetricValue, for_each_usage_value};
use dagmar_run_log::{
    AttemptProcess, AttemptRecord, AttemptStatus, NodeRecord, RunLogEntry, unfold,
};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::is_inside;
use dagmar_types::limits::REPEATED_VALUE_BYTES_MAX;
use dagmar_types::log_text::LogText;
use dagmar_types::step_path::{format_step_path, parse_step_path};
use dagmar_types::usage::is_memory_curve;
use dagmar_types::{parameter, step_metrics};

pub(crate) use self::arguments::Arguments;
use self::series::{ALL_POINTS, Series};

/// A page is sent when it has about this many bytes, or after this time.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_DELAY: Duration = Duration::from_secs(1);
/// The size of a row, a metric or a point, besides its texts.
const ENTRY_BYTES: usize = 32;
/// Pages that wait for a slow reader before the reading thread blocks.
const PAGES_MAX: usize = 2;

type Page = Result<v1::GetMetricsResponse, Error>;

/// Reads the metrics on a thread that ends when the iterator is dropped.
pub fn stream(
    run_log: RunLog,
    logs: Arc<dyn LogReader>,
    request: &v1::GetMetricsRequest,
) -> Result<MetricPages, Error> {
    let path = Some(parse_step_path(&request.path)?).filter(|path| !path.is_empty());
    let request = request.clone();
    let (sender, receiver) = bounded(PAGES_MAX);
    spawn_thread("metrics", move || {
        let page = v1::GetMetricsResponse::default();
        let since = Instant::now();
        let mut pages = Pages {
            sender,
            page,
            bytes: 0,
            since,
        };
        let read = isolated(|| send_rows(run_log, &*logs, &request, path.as_deref(), &mut pages));
        let last = read.map(|()| pages.page);
        // The reader may have gone away.
        let _ = pages.sender.send(last);
    })?;
    Ok(Box::new(receiver.into_iter()))
}

fn send_rows(
    run_log: RunLog,
    logs: &dyn LogReader,
    request: &v1::GetMetricsRequest,
    path: Option<&str>,
    pages: &mut Pages,
) -> Result<(), Error> {
    let graph = run_log.decode_graph()?;
    let RunLog {
        record, entries, ..
    } = run_log;
    for (name, value) in &record.initial_parameters {
        if parameter::is_hidden(name) {
            continue;
        }
        let json = arguments::for_display(&describe_references(value));
        pages.page.parameters_json.insert(name.to_string(), json);
    }

    let tasks = TaskIndex::new(&graph);
    let mut arguments = Arguments::new(&graph, &record);
    let mut visit = |entry| {
        let node = match entry {
            RunLogEntry::Node(node) if path.is_none_or(|path| is_inside(&node.path, path)) => node,
            RunLogEntry::Frame(frame) => {
                arguments.enter(frame);
                return Ok(());
            }
            _ => return Ok(()),
        };

        let Some(task) = tasks.get(&node.path) else {
            return Ok(());
        };
        for source in selected_sources(&node, request) {
            let rows = match source.attempt {
                _ if !request.usage => vec![read_row(&node, &source, logs, request, pages)?],
                Some(attempt) => usage_rows(&node, attempt, logs, request),
                None => Vec::new(),
            };
            for mut row in rows {
                if request.include_empty || !row.metrics.is_empty() || !row.error.is_empty() {
                    row.arguments_json
                        .extend(arguments.of(&node.path, task, source.attempt));
                    pages.push(row);
                }
            }
            pages.send_if_due()?;
        }
        Ok(())
    };

    let attempt = (request.attempt > 0).then_some(request.attempt);
    let mut filter = StepFilter::new(path.map(str::to_owned), attempt);
    for entry in entries {
        unfold::<Error>(entry?, &mut |entry| {
            // Use the filter only to learn whether the step exists. Its output would lack the other
            // attempts, so `visit` gets the original entry.
            if path.is_some() {
                filter.apply(entry.clone(), &mut |_| Ok::<(), Error>(()))?;
            }
            visit(entry)
        })?;
    }
    filter.check_found(&record.run_id)
}

fn selected_sources<'a>(
    node: &'a NodeRecord,
    request: &v1::GetMetricsRequest,
) -> Vec<MetricSource<'a>> {
    let mut sources = MetricSource::all_of(node);
    if request.attempt > 0 {
        sources.retain(|source| {
            source
                .attempt
                .is_some_and(|attempt| attempt.number == request.attempt)
        });
    }

    if request.all_attempts {
        sources.into_iter().map(MetricSource::alone).collect()
    } else {
        Vec::from_iter(sources.pop())
    }
}

/// Returns the row of an attempt. If its points exceed a page, the earlier ones are first sent to
/// `pages` in rows with `has_more`, and the returned row has the rest.
fn read_row(
    node: &NodeRecord,
    source: &MetricSource<'_>,
    logs: &dyn LogReader,
    request: &v1::GetMetricsRequest,
    pages: &mut Pages,
) -> Result<v1::AttemptMetrics, Error> {
    // A source without an attempt is a successful result that was taken from another run.
    let status = source
        .attempt
        .map_or(AttemptStatus::Succeeded, |attempt| attempt.status);
    let mut row = v1::AttemptMetrics {
        step: format_step_path(&node.path),
        attempt: source.attempt.map_or(0, |attempt| attempt.number),
        status: attempt_status_to_wire(status),
        ..v1::AttemptMetrics::default()
    };
    let mut series_by_name = SortedMap::<String, Series>::new();
    let has_full_summary = source
        .summary
        .as_ref()
        .is_some_and(|summary| !summary.is_partial);
    if request.include_series || !has_full_summary {
        let mut unsent_bytes = 0;
        // The visitor cannot return an error, so a failure to send is kept until the log is read.
        let mut sent = Ok(());
        let read_log = |attempt: &AttemptRecord, visit: &mut dyn FnMut(LogText<&[u8]>)| {
            read_attempt(logs, attempt, visit)
        };
        let read = source.for_each_value(&read_log, &mut |value| {
            let series = step_metrics::entry(&mut series_by_name, value.name);
            series.set_last(value.json, value.index + 1);
            if !request.include_series || sent.is_err() {
                return;
            }

            series.push(value, request.max_points);
            unsent_bytes += ENTRY_BYTES + value.json.len();
            // Without downsampling, a series can be any length, so send it in parts.
            if request.max_points == ALL_POINTS && unsent_bytes >= PAGE_BYTES {
                let metrics = take_metrics(&mut series_by_name, ALL_POINTS);
                pages.push(v1::AttemptMetrics {
                    metrics,
                    has_more: true,
                    ..row.clone()
                });
                unsent_bytes = 0;
                sent = pages.send_if_due();
            }
        });
        sent?;
        row.error = read.err().map(|error| error.message).unwrap_or_default();
    }

    // The summary also knows what a full or damaged log lacks.
    for (name, last) in source
        .summary
        .iter()
        .flat_map(|summary| &summary.last_values)
    {
        step_metrics::entry(&mut series_by_name, name).set_last(&last.json, last.count);
    }
    row.metrics = take_metrics(&mut series_by_name, request.max_points);
    Ok(row)
}

/// The curves of CPU and memory of an attempt, or of each of its ranks. They always fit into a page.
fn usage_rows(
    node: &NodeRecord,
    attempt: &AttemptRecord,
    logs: &dyn LogReader,
    request: &v1::GetMetricsRequest,
) -> Vec<v1::AttemptMetrics> {
    let read_log = |attempt: &AttemptRecord, visit: &mut dyn FnMut(LogText<&[u8]>)| {
        read_attempt(logs, attempt, visit)
    };
    let mut rows = Vec::new();
    for AttemptProcess { path, attempt } in attempt.processes(&node.path) {
        let mut curves = SortedMap::<String, Series>::new();
        let mut totals = SortedMap::<String, CurveTotal>::new();
        let read = for_each_usage_value(&attempt, &read_log, &mut |value| {
            let series = step_metrics::entry(&mut curves, value.name);
            let total = totals.entry(value.name.to_owned()).or_default();
            series.set_last(&total.add(value).to_string(), value.index + 1);
            if request.include_series {
                series.push(value, request.max_points);
            }
        });
        rows.push(v1::AttemptMetrics {
            step: format_step_path(&path),
            attempt: attempt.number,
            status: attempt_status_to_wire(attempt.status),
            metrics: take_metrics(&mut curves, request.max_points),
            error: read.err().map(|error| error.message).unwrap_or_default(),
            ..v1::AttemptMetrics::default()
        });
    }
    rows
}

/// What stands for a whole curve. Its last point would mislead, since it can fall into the cleanup.
#[derive(Default)]
struct CurveTotal {
    seconds: f64,
    /// The area below the curve.
    integral: f64,
    peak: f64,
}

impl CurveTotal {
    /// Returns the peak so far of a curve of memory, and the average of any other.
    fn add(&mut self, point: MetricValue<'_>) -> f64 {
        let number = point
            .json
            .parse()
            .ok()
            .filter(|number: &f64| number.is_finite());
        let number = number.unwrap_or_default();
        if is_memory_curve(point.name) {
            self.peak = self.peak.max(number);
            return self.peak;
        }
        let seconds = (point.position() as f64).max(self.seconds);
        self.integral += number * (seconds - self.seconds);
        self.seconds = seconds;
        (100.0 * self.integral / seconds.max(1.0)).round() / 100.0
    }
}

fn take_metrics(
    series_by_name: &mut SortedMap<String, Series>,
    max_points: u32,
) -> Vec<v1::Metric> {
    let mut metrics = Vec::with_capacity(series_by_name.len());
    for (name, series) in series_by_name {
        metrics.push(series.take(name, max_points));
    }
    metrics
}

/// The last value of each metric of a step's last attempt, as JSON, without large values. Only a
/// running attempt needs `logs`.
pub(crate) fn last_values(
    node: &NodeRecord,
    logs: Option<&dyn LogReader>,
) -> SortedMap<String, String> {
    let Some(source) = MetricSource::all_of(node).pop() else {
        return SortedMap::new();
    };
    let mut values = SortedMap::<String, String>::new();
    let is_running = source
        .attempt
        .is_some_and(|attempt| attempt.status == AttemptStatus::Running);
    if is_running && let Some(logs) = logs {
        let read_log = |attempt: &AttemptRecord, visit: &mut dyn FnMut(LogText<&[u8]>)| {
            if attempt.status == AttemptStatus::Running
                && let Some(location) = &attempt.log
            {
                return logs.read_latest_metrics(location, visit);
            }
            read_attempt(logs, attempt, visit)
        };
        // If the log cannot be read, the values appear when the attempt ends.
        let _ = source.for_each_value(&read_log, &mut |value| {
            value
                .json
                .clone_into(step_metrics::entry(&mut values, value.name));
        });
    }

    let summary = source
        .summary
        .into_iter()
        .flat_map(|summary| summary.last_values);
    values.extend(summary.map(|(name, last)| (name, last.json)));
    values.retain(|_, json| json.len() <= REPEATED_VALUE_BYTES_MAX);
    values
}

/// The page that is being filled.
struct Pages {
    sender: Sender<Page>,
    page: v1::GetMetricsResponse,
    bytes: usize,
    since: Instant,
}

impl Pages {
    fn push(&mut self, row: v1::AttemptMetrics) {
        let points = row.metrics.iter().flat_map(|metric| &metric.points);
        let texts = points
            .map(|point| &point.value_json)
            .chain(row.arguments_json.values())
            .chain(row.metrics.iter().map(|metric| &metric.last_json))
            .chain([&row.step]);
        self.bytes += texts.map(|text| ENTRY_BYTES + text.len()).sum::<usize>();
        self.page.attempts.push(row);
    }

    /// Even an empty page tells a client that the request is still being served.
    fn send_if_due(&mut self) -> Result<(), Error> {
        if self.bytes < PAGE_BYTES && self.since.elapsed() < PAGE_DELAY {
            return Ok(());
        }
        let sent = self.sender.send(Ok(std::mem::take(&mut self.page)));
        self.bytes = 0;
        self.since = Instant::now();
        sent.map_err(|_| Error::new(Code::Interrupted, "the client has disconnected"))
    }
}

/// The whole series of a run, for a reader that asks for its steps in the order of the run log.
pub struct SeriesCursor(Peekable<Box<dyn Iterator<Item = v1::AttemptMetrics>>>);

impl SeriesCursor {
    /// After an error the remaining steps have no values.
    pub fn new(pages: Result<MetricPages, Error>) -> Self {
        let pages = pages.into_iter().flatten().map_while(Result::ok);
        let rows: Box<dyn Iterator<Item = _>> = Box::new(pages.flat_map(|page| page.attempts));
        SeriesCursor(rows.peekable())
    }

    /// Visits the values of the step at a dot path, and discards the rows before it. The step must
    /// have a row, or all remaining rows are discarded.
    pub fn visit(&mut self, path: &str, visit: &mut dyn FnMut(MetricValue<'_>)) {
        let step = format_step_path(path);
        while self.0.next_if(|row| row.step != step).is_some() {}
        while let Some(row) = self.0.next_if(|row| row.step == step) {
            for v1::Metric { name, points, .. } in &row.metrics {
                for point in points {
                    visit(MetricValue {
                        name,
                        json: &point.value_json,
                        step: point.step,
                        time: point.time.as_ref().map(wall_time).unwrap_or_default(),
                        index: point.index,
                    });
                }
            }
        }
    }
}
