//! MLflow, if the configuration of a run names a tracking server: its steps find a run of MLflow in
//! their environment, and that gets the metrics of all steps when the run has ended.

use dagmar_common::context::{RunContext, ServiceAddress};
use dagmar_common::error::{Code, Error};
use dagmar_common::output::OutputKind;
use dagmar_common::record::{NodeRecord, RunRecord, RunStatus};
use dagmar_common::time::WallTime;
use serde_json::Value as Json;

use dagmar_daemon::clock;

use super::{EndedRun, RunSink};
use crate::WebUrl;
use crate::destinations::Origin;
use crate::mlflow::{Credentials, Ended, Mlflow, Point};

/// The experiment of runs without a tag.
const EXPERIMENT: &str = "Default";

/// Creates an MLflow run and records it in the context, unless the context has one. Returns the
/// variables with which the MLflow client in a step finds it.
pub fn begin(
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
        let server = WebUrl::parse(&url).map_err(|why| unreachable(&why.to_string()))?;
        Mlflow::at(&server, Credentials::FromEnvironment)
            .and_then(|mlflow| mlflow.begin(experiment(tag), name, milliseconds(clock::now().wall)))
            .map_err(|why| unreachable(&why))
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
    pub origin: Origin,
}

impl RunSink for Tracker {
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        let begun = run.record.context.tracker.as_ref().and_then(|it| it.mlflow_run_id.as_deref());
        let (credentials, begun) = match self.origin {
            // A submitter must not choose the run of MLflow that the operator's credentials change.
            Origin::Operator => (Credentials::FromEnvironment, None),
            Origin::TrustedRun => (Credentials::FromEnvironment, begun),
            Origin::Run => (Credentials::None, begun),
        };
        let (mut points, mut others) = (Vec::new(), Vec::new());
        run.each_node(|node| {
            collect(node, &mut points, &mut others);
            Ok(())
        })?;
        Mlflow::at(&self.url, credentials)
            .and_then(|mlflow| report(&mlflow, run.record, begun, &points, &others))
            .map_err(|why| unreachable(&why))
    }
}

fn report(
    mlflow: &Mlflow,
    record: &RunRecord,
    begun: Option<&str>,
    points: &[Point],
    others: &[(String, String)],
) -> Result<(), String> {
    let name = record.run_id.as_str();
    let run = match begun {
        Some(run) => run.to_owned(),
        // The tracker has a name, or did not answer when the run began.
        None => mlflow.begin(experiment(&record.tag), name, milliseconds(record.submitted))?,
    };
    // The run ends also if the server refuses a metric.
    let logged = mlflow.log(&run, points).and_then(|()| mlflow.log_parameters(&run, others));
    let ended = match record.status {
        RunStatus::Succeeded => Ended::Finished,
        RunStatus::Cancelled => Ended::Killed,
        _ => Ended::Failed,
    };
    mlflow.end(&run, name, ended, milliseconds(record.ended.unwrap_or(record.submitted)))?;
    logged
}

/// Takes the metrics of a step: numbers are points, everything else is a parameter of MLflow.
fn collect(node: &NodeRecord, points: &mut Vec<Point>, others: &mut Vec<(String, String)>) {
    let at = node
        .attempts
        .last()
        .map_or(0, |attempt| milliseconds(WallTime(attempt.began.0 + attempt.took.0 as i64)));
    // Names of steps and keys of frames take turns; the items of a map make a series.
    let keys = node.path.split('.').skip(1).step_by(2);
    let item = keys.filter_map(|key| key.parse().ok()).last().unwrap_or(0);
    for (name, value) in &node.outputs {
        let Some(name) = OutputKind::Metric.name_in(name) else { continue };
        let mut add = |step: i64, value: &Json| match value.as_f64() {
            Some(value) => points.push(Point { name: name.to_owned(), value, step, at }),
            None => {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                others.push((format!("{name}_{step}"), text));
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
    if tag.is_empty() { EXPERIMENT } else { tag }
}

fn milliseconds(at: WallTime) -> i64 {
    at.0 / 1_000
}

fn unreachable(why: &str) -> Error {
    Error::new(Code::Unreachable, format!("MLflow does not take the metrics: {why}"))
        .with_detail("they are in the run log all the same")
        .with_help("dagmar show RUN")
}
