//! `dagmar metrics`: the metrics of several runs side by side, as a table or as a picture.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use dagmar_common::error::{Code, Error};
use dagmar_common::metrics;
use dagmar_common::output::OutputKind;
use dagmar_common::record::compare::general;
use dagmar_common::record::{RunLogEntry, spread};
use dagmar_common::value::Value;
use dagmar_diagram::{MetricPanel, metrics_svg};
use serde_json::{Value as Json, json};

use crate::arguments::{MetricsArguments, MetricsFormat};
use crate::exit::Exit;
use crate::failure::Done;
use crate::render::text::{cut, escaped, padded, width};

use super::find::find;
use super::{Session, reuse, stdout};

/// Runs that are compared unless more are named.
const RUNS_MAX: usize = 20;
/// Longer values are cut; `-o json` has them whole.
const VALUE_WIDTH_MAX: usize = 24;

/// The values of one metric in the order of their positions.
type Series = Vec<(i64, Json)>;

/// One run with its metrics, by the path of the step and the name.
struct Measured {
    run: String,
    parameters: BTreeMap<String, Value>,
    metrics: BTreeMap<(String, String), Series>,
}

pub fn perform(session: &Session, arguments: &MetricsArguments) -> Done {
    let mut runs = arguments.runs.clone();
    if runs.is_empty() {
        let filter = &arguments.filter;
        let (all, _) = dagmar_api::list_runs(&*session.service, filter.query(), usize::MAX)?;
        let rows = all.into_iter().map(crate::render::table::RunRow::from);
        let rows = rows.filter(|row| filter.wants(&row.summary, row.is_interrupted));
        runs = rows.take(RUNS_MAX).map(|row| row.summary.run_id.to_string()).collect();
        // Oldest first, as one reads progress.
        runs.reverse();
    }
    let all = runs.iter().map(|run| measured(session, run)).collect::<Result<Vec<_>, _>>()?;
    if all.iter().all(|one| one.metrics.is_empty()) {
        return Err(Error::new(Code::NotFound, "these runs have no metrics")
            .with_help("export DAGMAR_TRACK_loss=0.25    in the command of a step")
            .with_help("dagmar docs metrics")
            .into());
    }
    let mut out = stdout();
    match arguments.output {
        MetricsFormat::Table => {
            for line in table(&all) {
                writeln!(out, "{}", line.trim_end())?;
            }
        }
        MetricsFormat::Json => writeln!(out, "{:#}", Json::from_iter(all.iter().map(to_json)))?,
        MetricsFormat::Svg => out.write_all(metrics_svg(&panels(&all)).as_bytes())?,
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn measured(session: &Session, run: &str) -> Result<Measured, Error> {
    let found = find(session, run)?;
    let run_log = found.runs.run_log(&found.run)?;
    let parameters = run_log.record.parameters_at_start.iter();
    let parameters = parameters.map(|(name, value)| (name.to_string(), value.clone())).collect();
    let mut metrics = BTreeMap::<_, Series>::new();
    for entry in run_log.entries {
        spread(entry?, &mut |entry| {
            let RunLogEntry::Node(node) = entry else { return Ok::<(), Error>(()) };
            // Names of steps and keys of frames take turns; the items of a map make a series.
            let keys = node.path.split('.').skip(1).step_by(2);
            let item = keys.filter_map(|key| key.parse().ok()).last().unwrap_or(0);
            for (name, value) in &node.outputs {
                let Some(name) = OutputKind::Metric.name_in(name) else { continue };
                let points = metrics::points(value).into_iter();
                let points = points.map(|(at, value)| (at.unwrap_or(item), value));
                metrics.entry((general(&node.path), name.to_owned())).or_default().extend(points);
            }
            Ok(())
        })?;
    }
    metrics.values_mut().for_each(|series| series.sort_by_key(|(at, _)| *at));
    Ok(Measured { run: found.run.to_string(), parameters, metrics })
}

/// The metrics of all runs with their titles: the step is named where several have one metric.
fn titles(all: &[Measured]) -> Vec<(&(String, String), String)> {
    let keys: BTreeSet<_> = all.iter().flat_map(|one| one.metrics.keys()).collect();
    let is_plain = |name: &String| keys.iter().filter(|(_, other)| other == name).count() == 1;
    let title = |key: &(String, String)| match is_plain(&key.1) {
        true => key.1.clone(),
        false => format!("{}.{}", reuse::shown(&key.0), key.1),
    };
    keys.iter().map(|key| (*key, title(key))).collect()
}

/// A row for each run: the parameters that differ, and all metrics.
fn table(all: &[Measured]) -> Vec<String> {
    let names: BTreeSet<&String> = all.iter().flat_map(|one| one.parameters.keys()).collect();
    let differs = |name: &&String| {
        all.iter().any(|one| one.parameters.get(*name) != all[0].parameters.get(*name))
    };
    let differing: Vec<&String> = names.into_iter().filter(differs).collect();
    let titles = titles(all);
    let cell = |text: &str| cut(&escaped(text), VALUE_WIDTH_MAX);
    let head = ["RUN".to_owned()].into_iter().chain(differing.iter().map(|name| cell(name)));
    let mut rows =
        vec![head.chain(titles.iter().map(|(_, title)| cell(title))).collect::<Vec<_>>()];
    for one in all {
        let given = differing.iter().map(|name| one.parameters.get(*name));
        let given = given.map(|value| value.map_or_else(String::new, |value| cell(&value.bare())));
        let metrics = titles.iter().map(|(key, _)| {
            let Some(series) = one.metrics.get(*key) else { return String::new() };
            let last = series.last().map(|(_, value)| cell(&words(value))).unwrap_or_default();
            if series.len() > 1 { format!("{last} (of {})", series.len()) } else { last }
        });
        rows.push([one.run.clone()].into_iter().chain(given).chain(metrics).collect());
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

fn words(value: &Json) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn to_json(one: &Measured) -> Json {
    let parameters = one.parameters.iter().map(|(name, value)| (name.clone(), value.to_json()));
    let metrics = one.metrics.iter().map(|((step, name), series)| {
        let series: Vec<_> = series.iter().map(|(at, value)| json!([at, value])).collect();
        json!({ "step": step, "name": name, "series": series })
    });
    json!({
        "run_id": one.run,
        "parameters": parameters.collect::<serde_json::Map<_, _>>(),
        "metrics": metrics.collect::<Vec<_>>(),
    })
}

/// A panel for each metric with numbers: a curve for each run, or one over all runs if each has a
/// single value.
fn panels(all: &[Measured]) -> Vec<MetricPanel> {
    let numbers = |series: &Series| -> Vec<(f64, f64)> {
        series.iter().filter_map(|(at, value)| Some((*at as f64, value.as_f64()?))).collect()
    };
    let panel = |(key, title): (&(String, String), String)| {
        let curves = all.iter().filter_map(|one| {
            let points = one.metrics.get(key).map(numbers).filter(|points| !points.is_empty())?;
            Some((one.run.clone(), points))
        });
        let curves: Vec<_> = curves.collect();
        (!curves.is_empty()).then_some(MetricPanel { title, curves })
    };
    titles(all).into_iter().filter_map(panel).collect()
}
