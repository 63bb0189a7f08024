//! The rows of `dagmar metrics`, as a table, as JSON and as the panels of a chart.
//!
//! A row is one attempt of a step, with its inputs beside its metrics, so that the items of a
//! parameter sweep can be compared. A metric that was logged repeatedly is a series; a table shows
//! its last value and a sparkline such as `█▅▃▂▁`.

use std::io::{self, Write};

use dagmar_compiler::diagram::MetricPanel;
use dagmar_proto::convert::wall_time;
use dagmar_proto::v1;
use dagmar_run_log::json::{JsonWriter, RawJson};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::formatting::format_bytes;
use dagmar_types::ids::RunId;
use dagmar_types::step_metrics;
use dagmar_types::step_path::{to_dot_path, wildcard_path};
use dagmar_types::usage::is_memory_curve;
use dagmar_types::value::Value;

use super::Screen;
use super::text::{escaped, padded, truncate, width};

/// Longer values are truncated; `-o json` has them whole.
const VALUE_WIDTH_MAX: usize = 24;
/// A wider argument has a column only if it varies.
const CONSTANT_WIDTH_MAX: usize = 16;

/// The significant digits of a fraction.
const DIGITS: usize = 6;
const SPARKLINE_WIDTH: usize = 10;
const SPARKLINE_LEVELS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// One attempt of a step. Values are JSON.
#[derive(Clone, Debug, Default)]
pub struct MetricRow {
    pub(crate) run: String,
    pub(crate) step: String,
    /// The step as a dot path with `*` for its items.
    pub(crate) pattern: String,
    pub(crate) attempt: u32,
    status: v1::AttemptStatus,
    /// The parameters of the run that differ between the selected runs.
    parameters: SortedMap<String, String>,
    pub(crate) arguments: SortedMap<String, String>,
    pub(crate) metrics: SortedMap<String, v1::Metric>,
    pub(crate) error: String,
}

/// What distinguishes the rows besides their steps, and what they show.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    pub(crate) has_runs: bool,
    pub(crate) has_attempts: bool,
    pub(crate) is_usage: bool,
}

impl MetricRow {
    pub fn new(
        run: &RunId,
        parameters: &SortedMap<String, String>,
        attempt: v1::AttemptMetrics,
    ) -> Self {
        MetricRow {
            run: run.to_string(),
            pattern: wildcard_path(&to_dot_path(&attempt.step)),
            status: attempt.status(),
            step: attempt.step,
            attempt: attempt.attempt,
            parameters: parameters.clone(),
            arguments: attempt.arguments_json.into_iter().collect(),
            metrics: attempt
                .metrics
                .into_iter()
                .map(|metric| (metric.name.clone(), metric))
                .collect(),
            error: attempt.error,
        }
    }

    /// The last value of a metric, or else an input.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.metrics
            .get(name)
            .map(|metric| metric.last_json.as_str())
            .or_else(|| self.input(name))
    }

    fn input(&self, name: &str) -> Option<&str> {
        self.arguments
            .get(name)
            .or_else(|| self.parameters.get(name))
            .map(String::as_str)
    }

    fn is_item(&self) -> bool {
        self.pattern.split('.').any(|part| part == "*")
    }

    /// Whether one row can show both steps without hiding a value or a status.
    fn can_absorb(&self, row: &MetricRow) -> bool {
        !self.is_item()
            && self.status == row.status
            && row
                .arguments
                .iter()
                .all(|(name, json)| self.arguments.get(name).is_none_or(|own| own == json))
            && row
                .metrics
                .keys()
                .all(|name| !self.metrics.contains_key(name))
    }

    fn step_label(&self, layout: Layout) -> String {
        if layout.has_attempts && self.attempt > 0 {
            return format!("{}:{}", self.step, self.attempt);
        }
        self.step.clone()
    }

    fn status_name(&self) -> &'static str {
        match self.status {
            v1::AttemptStatus::Running => "running",
            v1::AttemptStatus::Succeeded => "succeeded",
            v1::AttemptStatus::Failed => "failed",
            v1::AttemptStatus::Cancelled => "cancelled",
            v1::AttemptStatus::Lost => "lost",
            v1::AttemptStatus::Unknown | v1::AttemptStatus::Unspecified => "unknown",
        }
    }
}

/// For a comparison of runs: gives the steps of a run outside of maps and loops one row, unless that
/// would hide a value or a status. The rows of each run must be adjacent.
pub fn merge_steps(rows: Vec<MetricRow>) -> Vec<MetricRow> {
    let mut merged: Vec<MetricRow> = Vec::new();
    for mut row in rows {
        if row.is_item() {
            merged.push(row);
            continue;
        }
        let run_start = merged
            .iter()
            .rposition(|other| other.run != row.run)
            .map_or(0, |index| index + 1);
        let same_run = &mut merged[run_start..];
        match same_run.iter_mut().find(|other| other.can_absorb(&row)) {
            Some(other) => {
                other.step += &format!(", {}", row.step);
                other.arguments.append(&mut row.arguments);
                other.metrics.append(&mut row.metrics);
            }
            None => merged.push(row),
        }
    }
    merged
}

pub fn table(rows: &[MetricRow], layout: Layout, screen: &Screen) -> Vec<String> {
    let column = |header: &str, cell: &dyn Fn(&MetricRow) -> Option<String>| -> Vec<String> {
        let cells = rows.iter().map(|row| cell(row).unwrap_or_default());
        [escaped(header)].into_iter().chain(cells).collect()
    };
    let value = |json: &str| truncate(&format_value(json), VALUE_WIDTH_MAX);
    let mut columns = Vec::new();
    if layout.has_runs {
        columns.push(column("RUN", &|row| Some(row.run.clone())));
    }

    columns.push(column("STEP", &|row| {
        Some(escaped(&row.step_label(layout)))
    }));
    columns.push(column("STATUS", &|row| {
        let is_done = row.status == v1::AttemptStatus::Succeeded;
        Some(if is_done { "done" } else { row.status_name() }.to_owned())
    }));
    for name in input_names(rows) {
        columns.push(column(name, &|row| row.input(name).map(value)));
    }

    for name in metric_names(rows) {
        columns.push(column(name, &|row| {
            let json = &row.metrics.get(name)?.last_json;
            match json.parse() {
                Ok(bytes) if layout.is_usage && is_memory_curve(name) => Some(format_bytes(bytes)),
                _ => Some(value(json)),
            }
        }));
        columns.push(column("", &|row| {
            series_cell(row.metrics.get(name)?, layout, screen)
        }));
    }

    join_columns(columns, rows.len() + 1)
}

/// The cell beside the last value of a series: its sparkline, or else its length.
fn series_cell(metric: &v1::Metric, layout: Layout, screen: &Screen) -> Option<String> {
    if metric.count <= 1 {
        return None;
    }
    // Otherwise a few more kilobytes would look like a leak, and an idle step like a busy one.
    let included: &[f64] = if layout.is_usage { &[0.0, 1.0] } else { &[] };
    if screen.has_symbols
        && let Some(curve) = sparkline(metric, included)
    {
        return Some(curve);
    }
    Some(format!("(of {})", metric.count))
}

/// Puts columns of `height` cells side by side, and omits the empty ones.
fn join_columns(columns: Vec<Vec<String>>, height: usize) -> Vec<String> {
    let mut lines = vec![String::new(); height];
    for cells in columns {
        let Some(widest @ 1..) = cells.iter().map(|cell| width(cell)).max() else {
            continue;
        };
        for (line, cell) in lines.iter_mut().zip(cells) {
            line.push_str(&padded(&cell, widest + 2));
        }
    }

    lines
        .iter()
        .map(|line| line.trim_end().to_owned())
        .collect()
}

/// A value for a terminal: text without quotes, and a long fraction rounded.
fn format_value(json: &str) -> String {
    let is_long_fraction = json.contains('.') && json.len() > "0.".len() + DIGITS;
    // Scientific notation rounds to significant digits, and parsing it again drops trailing zeros.
    let rounded = match json.parse::<f64>() {
        Ok(number) if is_long_fraction => format!("{number:.*e}", DIGITS - 1).parse::<f64>().ok(),
        _ => None,
    };
    match rounded {
        Some(rounded) if (1e-4..1e9).contains(&rounded.abs()) => rounded.to_string(),
        Some(rounded) => format!("{rounded:e}"),
        None => escaped(&Value::from_raw_json(json).unquoted()),
    }
}

/// The parameters that differ, and the arguments that vary or are small.
fn input_names(rows: &[MetricRow]) -> SortedSet<&String> {
    let mut names: SortedSet<&String> = rows.iter().flat_map(|row| row.parameters.keys()).collect();
    let mut first_values = SortedMap::new();
    for (name, json) in rows.iter().flat_map(|row| &row.arguments) {
        if names.contains(name) {
            continue;
        }
        let first_value = *first_values.entry(name).or_insert(json);
        if json != first_value || width(&format_value(json)) <= CONSTANT_WIDTH_MAX {
            names.insert(name);
        }
    }
    names
}

fn metric_names(rows: &[MetricRow]) -> SortedSet<&String> {
    rows.iter().flat_map(|row| row.metrics.keys()).collect()
}

fn finite(point: &v1::MetricPoint) -> Option<f64> {
    step_metrics::number(&point.value_json).filter(|number| number.is_finite())
}

/// Divides a series into buckets, and averages the finite numbers in each. A bucket without any has
/// no mean.
fn bucket_means(points: &[v1::MetricPoint], bucket_count: usize) -> Vec<Option<f64>> {
    // Place the points by their original indices, which ascend, because the series may have been
    // downsampled unevenly.
    let series_length = points.last().map_or(0, |last| u128::from(last.index) + 1);
    let mut sums_and_counts = vec![(0.0, 0_u32); bucket_count];
    for point in points {
        let bucket = (u128::from(point.index) * bucket_count as u128 / series_length) as usize;
        if let Some((sum, count)) = sums_and_counts.get_mut(bucket)
            && let Some(number) = finite(point)
        {
            *sum += number;
            *count += 1;
        }
    }
    sums_and_counts
        .into_iter()
        .map(|(sum, count)| (count > 0).then(|| sum / f64::from(count)))
        .collect()
}

/// Draws a bar for each bucket of a series, scaled between the lowest and the highest of the means
/// and the `included` values. A bucket without numbers is a dot.
fn sparkline(metric: &v1::Metric, included: &[f64]) -> Option<String> {
    if metric.points.len() < 2 {
        return None;
    }
    let means = bucket_means(&metric.points, metric.points.len().min(SPARKLINE_WIDTH));
    let values = means.iter().flatten().chain(included).copied();
    let low = values.clone().reduce(f64::min)?;
    let high = values.reduce(f64::max)?;
    let top = (SPARKLINE_LEVELS.len() - 1) as f64;

    let bars = means.into_iter().map(|mean| {
        let Some(mean) = mean else {
            return '·';
        };
        // A flat series gives NaN, which converts to 0.
        let level = ((mean - low) / (high - low) * top).round().clamp(0.0, top);
        SPARKLINE_LEVELS[level as usize]
    });
    Some(bars.collect())
}

pub fn write_json(
    mut out: impl Write,
    rows: &[MetricRow],
    layout: Layout,
    has_series: bool,
) -> io::Result<()> {
    let mut json = JsonWriter::new(&mut out);
    json.begin_array()?;
    for row in rows {
        json.begin_object()?;
        json.field("run", &row.run)?;
        json.field("step", &row.step)?;
        json.field("attempt", row.attempt)?;
        json.field("status", row.status_name())?;
        if layout.has_runs {
            write_values(&mut json, "parameters", row.parameters.iter())?;
        }

        write_values(&mut json, "arguments", row.arguments.iter())?;
        write_values(
            &mut json,
            "metrics",
            row.metrics
                .iter()
                .map(|(name, metric)| (name, &metric.last_json)),
        )?;
        if has_series {
            json.object_field("series")?;
            for (name, metric) in &row.metrics {
                json.array_field(name)?;
                for point in &metric.points {
                    json.element(RawJson(&point_json(point)))?;
                }
                json.end_array()?;
            }
            json.end_object()?;
        }
        json.end_object()?;
    }
    json.end_array()?;
    json.finish()
}

fn write_values<'a>(
    json: &mut JsonWriter<'_>,
    key: &str,
    values: impl Iterator<Item = (&'a String, &'a String)>,
) -> io::Result<()> {
    json.object_field(key)?;
    for (name, value) in values {
        json.field(name, RawJson(value))?;
    }
    json.end_object()
}

/// Formats a point on a single line, since a series may have millions of points.
fn point_json(point: &v1::MetricPoint) -> String {
    let step = point
        .step
        .map_or_else(|| "null".to_owned(), |step| step.to_string());
    let time = point
        .time
        .as_ref()
        .map(wall_time)
        .unwrap_or_default()
        .rfc3339();
    format!(
        "{{\"step\": {step}, \"time\": \"{time}\", \"value\": {}}}",
        point.value_json
    )
}

/// A panel for each metric with numbers, and in it a curve for each row.
pub fn panels(rows: &[MetricRow], layout: Layout) -> Vec<MetricPanel> {
    let mut rows_of_run = SortedMap::<&str, usize>::new();
    for row in rows.iter() {
        *rows_of_run.entry(&row.run).or_default() += 1;
    }
    let mut panels = Vec::new();
    for name in metric_names(rows) {
        let mut curves = Vec::new();
        for row in rows {
            let points = row.metrics.get(name).map(coordinates).unwrap_or_default();
            if points.is_empty() {
                continue;
            }
            let label = match (layout.has_runs, rows_of_run[row.run.as_str()]) {
                (true, 1) => row.run.clone(),
                (true, _) => format!("{}/{}", row.run, row.step_label(layout)),
                (false, _) => row.step_label(layout),
            };
            curves.push((label, points));
        }
        if !curves.is_empty() {
            panels.push(MetricPanel {
                title: name.clone(),
                curves,
            });
        }
    }
    panels
}

/// The x and y of each point whose value is a finite number.
fn coordinates(metric: &v1::Metric) -> Vec<(f64, f64)> {
    metric
        .points
        .iter()
        .filter_map(|point| {
            let x = point.step.map_or(point.index as f64, |step| step as f64);
            Some((x, finite(point)?))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(step: &str, arguments: &[(&str, &str)], name: &str, values: &[&str]) -> MetricRow {
        let point = |(index, json): (u64, &&str)| v1::MetricPoint {
            index,
            value_json: (*json).to_owned(),
            ..v1::MetricPoint::default()
        };

        let metric = v1::Metric {
            name: name.to_owned(),
            last_json: (*values.last().unwrap()).to_owned(),
            count: values.len() as u64,
            points: (0..).zip(values).map(point).collect(),
        };
        let attempt = v1::AttemptMetrics {
            step: step.to_owned(),
            status: v1::AttemptStatus::Succeeded.into(),
            arguments_json: arguments
                .iter()
                .map(|&(name, json)| (name.to_owned(), json.to_owned()))
                .collect(),
            metrics: vec![metric],
            ..v1::AttemptMetrics::default()
        };
        MetricRow::new(&RunId::new("r"), &SortedMap::new(), attempt)
    }

    #[test]
    fn each_row_has_its_own_curve_and_the_arguments_that_matter() {
        let long = ("data", "\"a long text that is the same\"");
        let rows = [
            row(
                "f[0].f",
                &[("C", "1"), ("k", "3"), long],
                "loss",
                &["7", "3", "0.1234567891"],
            ),
            row(
                "f[1].f",
                &[("C", "10"), ("k", "3"), long],
                "loss",
                &["1", "8", "\"NaN\""],
            ),
        ];
        let layout = Layout {
            is_usage: false,
            has_runs: false,
            has_attempts: false,
        };
        let expected = [
            "STEP    STATUS  C   k  loss",
            "f[0].f  done    1   3  0.123457  █▄▁",
            "f[1].f  done    10  3  NaN       ▁█·",
        ];
        assert_eq!(table(&rows, layout, &Screen::plain()), expected);
    }

    #[test]
    fn steps_share_a_row_unless_they_are_items_or_have_the_same_metric() {
        let steps = [
            ("a", "loss"),
            ("m[0].b", "x"),
            ("m[1].b", "y"),
            ("c", "score"),
            ("d", "loss"),
        ];
        let merged = merge_steps(
            steps
                .map(|(step, name)| row(step, &[], name, &["1"]))
                .into(),
        );
        let steps: Vec<&str> = merged.iter().map(|row| row.step.as_str()).collect();
        assert_eq!(steps, ["a, c", "m[0].b", "m[1].b", "d"]);
    }

    #[test]
    fn only_long_fractions_are_rounded() {
        let values = [
            "0.90",
            "0.30000000000000004",
            "1.23456789e-7",
            "123456789012",
            "\"a.b\\n\"",
        ];
        assert_eq!(
            values.map(format_value),
            ["0.90", "0.3", "1.23457e-7", "123456789012", "a.b\\n"]
        );
    }
}
