//! MLflow tracking. Steps find an MLflow run in their environment, and the metrics of all steps are
//! logged to it when the run ends.

use dagmar_common::context::{RunContext, ServiceAddress};
use dagmar_common::error::{Code, Error};
use dagmar_common::output::OutputKind;
use dagmar_common::record::{NodeRecord, RunRecord, RunStatus};
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use serde_json::Value as Json;

use super::{EndedRun, RunSink};
use crate::WebUrl;
use crate::destinations::DestinationOrigin;
use crate::mlflow::{MlflowClient, MlflowCredentials, MlflowMetric, TerminalStatus};

/// The experiment of runs without a tag.
const DEFAULT_EXPERIMENT: &str = "Default";

/// Creates an MLflow run and records it in the context, unless the context has one. Returns the
/// variables with which the MLflow client in a step finds it.
pub fn start_run(
    context: &mut RunContext,
    tag: &str,
    name: &str,
) -> Result<Vec<(String, String)>, Error> {
    // Only a coordinator knows the URL of a named tracker.
    let address = context.tracker_address().cloned();
    let (Some(ServiceAddress::Url(url)), Some(tracker)) = (address, &mut context.tracker) else {
        return Ok(Vec::new());
    };
    let create = || {
        let server = WebUrl::parse(&url).map_err(|reason| delivery_error(&reason.to_string()))?;
        MlflowClient::new(&server, MlflowCredentials::FromEnvironment)
            .and_then(|mlflow| {
                mlflow.create_run(experiment(tag), name, milliseconds(clock::wall()))
            })
            .map_err(|reason| delivery_error(&reason))
    };
    let run = tracker.mlflow_run_id.clone().map_or_else(create, Ok)?;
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
    Ok(variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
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
        let (mut points, mut parameters) = (Vec::new(), Vec::new());
        run.for_each_node(|node| {
            collect_metrics(node, &mut points, &mut parameters);
            Ok(())
        })?;
        MlflowClient::new(&self.url, credentials)
            .and_then(|mlflow| report(&mlflow, run.record, existing_run, &points, &parameters))
            .map_err(|reason| delivery_error(&reason))
    }
}

fn report(
    mlflow: &MlflowClient,
    record: &RunRecord,
    existing_run: Option<&str>,
    points: &[MlflowMetric],
    parameters: &[(String, String)],
) -> Result<(), String> {
    let name = record.run_id.as_str();
    let run = match existing_run {
        Some(run) => run.to_owned(),
        // The tracker is selected by name, or was unreachable when the run started.
        None => {
            mlflow.create_run(experiment(&record.tag), name, milliseconds(record.submitted_at))?
        }
    };
    // Finish the run even if the server rejects a metric.
    let logged =
        mlflow.log_metrics(&run, points).and_then(|()| mlflow.log_parameters(&run, parameters));
    let status = match record.status {
        RunStatus::Succeeded => TerminalStatus::Finished,
        RunStatus::Cancelled => TerminalStatus::Killed,
        _ => TerminalStatus::Failed,
    };
    mlflow.finish_run(
        &run,
        name,
        status,
        milliseconds(record.ended_at.unwrap_or(record.submitted_at)),
    )?;
    logged
}

/// Numeric metrics become MLflow metrics, and all others MLflow parameters.
fn collect_metrics(
    node: &NodeRecord,
    points: &mut Vec<MlflowMetric>,
    parameters: &mut Vec<(String, String)>,
) {
    let timestamp = node.attempts.last().map_or(0, |attempt| {
        milliseconds(WallTime(attempt.started_at.0 + attempt.duration.0 as i64))
    });
    // Step names and frame keys alternate in a path. The items of a map form a series.
    let keys = node.path.split('.').skip(1).step_by(2);
    let item = keys.filter_map(|key| key.parse().ok()).last().unwrap_or(0);
    for (name, value) in &node.outputs {
        let Some(name) = OutputKind::Metric.name_in(name) else { continue };
        let mut add = |step: i64, value: &Json| match value.as_f64() {
            Some(value) => {
                points.push(MlflowMetric { name: name.to_owned(), value, step, timestamp })
            }
            None => {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                parameters.push((format!("{name}_{step}"), text));
            }
        };
        match value.to_json() {
            Json::Object(steps) if steps.keys().all(|step| step.parse::<i64>().is_ok()) => {
                steps.iter().for_each(|(step, value)| add(step.parse().unwrap_or(0), value));
            }
            value => add(item, &value),
        }
    }
}

fn experiment(tag: &str) -> &str {
    if tag.is_empty() { DEFAULT_EXPERIMENT } else { tag }
}

fn milliseconds(at: WallTime) -> i64 {
    at.0 / 1_000
}

fn delivery_error(reason: &str) -> Error {
    Error::new(Code::Unreachable, format!("cannot send metrics to MLflow: {reason}"))
        .with_detail("the metrics are still recorded in the run log")
        .with_help("dagmar show RUN")
}
