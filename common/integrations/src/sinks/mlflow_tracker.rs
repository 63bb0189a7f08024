//! MLflow tracking. Steps find an MLflow run in their environment, and the metrics of all steps are
//! logged to it when the run ends.

use std::collections::BTreeMap;
use std::fmt::Display;

use dagmar_common::context::{RunContext, ServiceAddress};
use dagmar_common::error::{Code, Error};
use dagmar_common::output::OutputKind;
use dagmar_common::record::RunStatus;
use dagmar_common::record::compare::wildcard_path;
use dagmar_common::step_metrics::{self, MetricSource};
use dagmar_common::time::WallTime;
use dagmar_common::value::Value;
use dagmar_daemon::clock;

use super::{EndedRun, RunSink};
use crate::WebUrl;
use crate::destinations::DestinationOrigin;
use crate::mlflow_client::{
    METRICS_MAX, MlflowClient, MlflowCredentials, MlflowMetric, TerminalStatus,
};

/// The experiment of runs without a tag.
const DEFAULT_EXPERIMENT: &str = "Default";

/// Creates an MLflow run and records it in the context, unless the context has one. Returns the
/// variables with which the MLflow client in a step finds it.
pub fn start_run(
    context: &mut RunContext,
    tag: &str,
    name: &str,
) -> Result<Vec<(String, String)>, Error> {
    // Only a coordinator knows the URL of a named tracker, so it creates that run at delivery.
    let address = context.tracker_address().cloned();
    let (Some(ServiceAddress::Url(url)), Some(tracker)) = (address, &mut context.tracker) else {
        return Ok(Vec::new());
    };
    let run = match &tracker.mlflow_run_id {
        Some(run) => run.clone(),
        None => create_run(&url, tag, name)?,
    };
    tracker.mlflow_run_id = Some(run.clone());
    let mut variables = vec![
        ("MLFLOW_TRACKING_URI", url.as_str()),
        ("MLFLOW_RUN_ID", &run),
        // The client of MLflow removes its own variable when it has read it.
        ("MLFLOW_DAGMAR_RUN", &run),
    ];
    if tracker.autolog {
        variables.push(("MLFLOW_DAGMAR_AUTOLOG", "mlflow"));
    }

    Ok(variables
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect())
}

fn create_run(url: &str, tag: &str, name: &str) -> Result<String, Error> {
    let server = WebUrl::parse(url).map_err(delivery_error)?;
    let mlflow =
        MlflowClient::new(&server, MlflowCredentials::FromEnvironment).map_err(delivery_error)?;
    mlflow
        .create_run(experiment(tag), name, milliseconds(clock::wall()))
        .map_err(delivery_error)
}

#[derive(Debug)]
pub(crate) struct Tracker {
    pub url: WebUrl,
    pub origin: DestinationOrigin,
}

impl RunSink for Tracker {
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        let existing_run = run
            .record
            .context
            .tracker
            .as_ref()
            .and_then(|tracker| tracker.mlflow_run_id.as_deref());
        let (credentials, existing_run) = match self.origin {
            // A submitter must not choose the MLflow run that the operator's credentials change.
            DestinationOrigin::Operator => (MlflowCredentials::FromEnvironment, None),
            DestinationOrigin::TrustedRun => (MlflowCredentials::FromEnvironment, existing_run),
            DestinationOrigin::Run => (MlflowCredentials::None, existing_run),
        };

        let mlflow = MlflowClient::new(&self.url, credentials).map_err(delivery_error)?;
        let record = run.record;
        let name = run.record.run_id.as_str();
        let id = match existing_run {
            Some(id) => id.to_owned(),
            // The tracker is selected by name, or was unreachable when the run started.
            None => mlflow
                .create_run(
                    experiment(&record.tag),
                    name,
                    milliseconds(record.submitted_at),
                )
                .map_err(delivery_error)?,
        };

        // Finish the run even if the server rejects a metric.
        let logged = log_metrics(&mlflow, &id, run);
        let status = match record.status {
            RunStatus::Succeeded => TerminalStatus::Finished,
            RunStatus::Cancelled => TerminalStatus::Killed,
            _ => TerminalStatus::Failed,
        };

        let ended = milliseconds(record.ended_at.unwrap_or(record.submitted_at));
        mlflow
            .finish_run(&id, name, status, ended)
            .map_err(delivery_error)?;
        logged
    }
}

/// Logs the latest attempt of each step. Numbers become MLflow metrics, and all other values MLflow
/// parameters.
///
/// MLflow has one series for each key. The key is therefore `STEP/NAME` for an item or an iteration,
/// and for a name that several steps record.
fn log_metrics(mlflow: &MlflowClient, id: &str, run: &EndedRun<'_>) -> Result<(), Error> {
    let is_item = |path: &str| wildcard_path(path) != path;
    let mut steps_by_name = BTreeMap::<String, u32>::new();
    run.for_each_node(|node| {
        if is_item(&node.path) {
            return Ok(());
        }
        let names = node
            .outputs
            .iter()
            .filter_map(|(key, _)| OutputKind::Metric.name_in(key));
        for name in names {
            *step_metrics::entry(&mut steps_by_name, name) += 1;
        }
        Ok(())
    })?;

    let mut points = Vec::new();
    let mut parameters = BTreeMap::new();
    run.for_each_node(|node| {
        let Some(source) = MetricSource::all_of(node).pop() else {
            return Ok(());
        };
        let is_item = is_item(&node.path);

        run.for_each_metric(&source, |value| {
            let steps = steps_by_name.get(value.name).copied().unwrap_or(0);
            let counts_this_step = source
                .summary
                .as_ref()
                .is_some_and(|summary| summary.metrics.contains_key(value.name));
            let is_shared_name = steps > u32::from(counts_this_step);
            let name = if is_item || is_shared_name {
                format!("{}/{}", node.path, value.name)
            } else {
                value.name.to_owned()
            };

            let step = value.position();
            let timestamp = milliseconds(value.time);
            if let Some(value) = step_metrics::number(value.json) {
                points.push(MlflowMetric {
                    name,
                    value,
                    step,
                    timestamp,
                });
            } else {
                let text = Value::from_raw_json(value.json).unquoted();
                parameters.insert(format!("{name}_{step}"), text);
            }

            if points.len() == METRICS_MAX {
                mlflow
                    .log_metrics(id, &std::mem::take(&mut points))
                    .map_err(delivery_error)?;
            }
            Ok(())
        })
    })?;
    mlflow.log_metrics(id, &points).map_err(delivery_error)?;
    mlflow
        .log_parameters(id, &Vec::from_iter(parameters))
        .map_err(delivery_error)
}

fn experiment(tag: &str) -> &str {
    if tag.is_empty() {
        DEFAULT_EXPERIMENT
    } else {
        tag
    }
}

fn milliseconds(at: WallTime) -> i64 {
    at.0 / 1_000
}

fn delivery_error(reason: impl Display) -> Error {
    Error::new(
        Code::Unreachable,
        format!("cannot send metrics to MLflow: {reason}"),
    )
    .with_detail("the metrics are still stored with the run")
    .with_help("dagmar metrics RUN")
}
