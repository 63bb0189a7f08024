//! The metrics of a run as one series for each step and name.

use std::collections::BTreeMap;

use dagmar_api::RunLog;
use dagmar_common::error::{Code, Error};
use dagmar_common::output::OutputKind;
use dagmar_common::record::compare::wildcard_path;
use dagmar_common::record::display::describe_references;
use dagmar_common::step_metrics;
use dagmar_common::step_path::format_step_path;
use dagmar_proto::v1;

use crate::steps::for_each_step;

/// Bounds the memory of one response.
const POINTS_MAX: usize = 1_000_000;

pub(crate) fn collect(run_log: RunLog) -> Result<v1::GetMetricsResponse, Error> {
    let RunLog { record, entries, .. } = run_log;
    let mut series = BTreeMap::<(String, String), Vec<v1::MetricPoint>>::new();
    let mut count = 0;
    for_each_step(entries, |step| {
        for (name, value) in &step.outputs {
            let Some(name) = OutputKind::Metric.name_in(name) else { continue };
            let points = step_metrics::points(value);
            count += points.len();
            if count > POINTS_MAX {
                let run = &record.run_id;
                let message = format!("{run} has more than {POINTS_MAX} metric values");
                return Err(Error::new(Code::Usage, message)
                    .with_help(format!("dagmar show {run} -o json    streams all of them")));
            }
            let points = points.into_iter().map(|(position, value)| v1::MetricPoint {
                position: position.unwrap_or_else(|| item_index(&step.path)),
                value_json: value.to_string(),
            });
            series.entry((wildcard_path(&step.path), name.to_owned())).or_default().extend(points);
        }
        Ok(())
    })?;
    let metrics = series.into_iter().map(|((step, name), mut points)| {
        points.sort_by_key(|point| point.position);
        v1::MetricSeries { step: format_step_path(&step), name, points }
    });
    let parameters = record.initial_parameters.iter();
    let parameters = parameters
        .map(|(name, value)| (name.to_string(), describe_references(value).raw_json().to_owned()));
    Ok(v1::GetMetricsResponse { parameters_json: parameters.collect(), metrics: metrics.collect() })
}

/// The index of the innermost item or iteration. In a dot path, step names and frame keys alternate.
fn item_index(path: &str) -> i64 {
    path.split('.').skip(1).step_by(2).filter_map(|key| key.parse().ok()).last().unwrap_or(0)
}
