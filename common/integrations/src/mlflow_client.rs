//! A client for the REST API of an MLflow tracking server.

use std::env;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use dagmar_common::step_metrics::number_to_json;
use serde_json::{Value as Json, json};

use crate::WebUrl;
use crate::http::{BlockingHttpClient, HttpError, post};

/// The deadline for all requests of one client.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(300);
/// The largest batches that the server accepts.
pub(crate) const METRICS_MAX: usize = 1_000;
const PARAMETERS_MAX: usize = 100;
/// The longest parameter that the server accepts.
const PARAMETER_LENGTH_MAX: usize = 500;
/// The longest name that the server accepts.
const KEY_LENGTH_MAX: usize = 250;

pub(crate) struct MlflowClient {
    http: BlockingHttpClient,
    url: String,
    authorization: Option<String>,
    deadline: Instant,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum MlflowError {
    #[error("{0}")]
    Client(HttpError),
    /// `reason` is the server's own message, if it has sent one.
    #[error("{url}: {reason}")]
    Request { url: String, reason: String },
    #[error("{url}: the response contains no run ID")]
    NoRunId { url: String },
}

/// The credentials that a server gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MlflowCredentials {
    /// The user or token in the MLflow variables of this process.
    FromEnvironment,
    None,
}

/// One value of a metric.
#[derive(Clone, Debug)]
pub struct MlflowMetric {
    pub name: String,
    pub value: f64,
    pub step: i64,
    /// Milliseconds since 1970.
    pub timestamp: i64,
}

/// The terminal status of an MLflow run.
#[derive(Clone, Copy, Debug)]
pub enum TerminalStatus {
    Finished,
    Failed,
    Killed,
}

impl MlflowClient {
    /// A client for one delivery.
    pub fn new(url: &WebUrl, credentials: MlflowCredentials) -> Result<Self, MlflowError> {
        let authorization = match credentials {
            MlflowCredentials::FromEnvironment => authorization_from_environment(),
            MlflowCredentials::None => None,
        };
        let http = BlockingHttpClient::new().map_err(MlflowError::Client)?;
        let url = url.as_str().trim_end_matches('/').to_owned();
        Ok(MlflowClient {
            http,
            url,
            authorization,
            deadline: Instant::now() + TOTAL_TIMEOUT,
        })
    }

    /// Creates a run, and its experiment if there is none, and returns its id.
    pub fn create_run(
        &self,
        experiment: &str,
        name: &str,
        timestamp: i64,
    ) -> Result<String, MlflowError> {
        let created = self.post("experiments/create", &json!({ "name": experiment }));
        let id = match created {
            Ok(created) => created["experiment_id"].clone(),
            Err(error) if error.body["error_code"] == "RESOURCE_ALREADY_EXISTS" => {
                let filter = format!("name = '{}'", experiment.replace('\'', "\\'"));
                let search = json!({ "filter": filter, "max_results": 1 });
                let found = self
                    .post("experiments/search", &search)
                    .map_err(|error| self.request_error(&error))?;
                found["experiments"][0]["experiment_id"].clone()
            }
            Err(error) => return Err(self.request_error(&error)),
        };

        let run = json!({ "experiment_id": id, "run_name": name, "start_time": timestamp });
        let run = self
            .post("runs/create", &run)
            .map_err(|error| self.request_error(&error))?;
        let id = run["run"]["info"]["run_id"].as_str();
        id.map(str::to_owned).ok_or_else(|| MlflowError::NoRunId {
            url: self.url.clone(),
        })
    }

    pub fn log_metrics(&self, run: &str, points: &[MlflowMetric]) -> Result<(), MlflowError> {
        for batch in points.chunks(METRICS_MAX) {
            let metrics: Vec<Json> = batch.iter().map(MlflowMetric::to_json).collect();
            let batch = json!({ "run_id": run, "metrics": metrics });
            self.post("runs/log-batch", &batch)
                .map_err(|error| self.request_error(&error))?;
        }
        Ok(())
    }

    /// Logs parameters. MLflow rejects changes to existing ones, which is ignored.
    pub fn log_parameters(
        &self,
        run: &str,
        values: &[(String, String)],
    ) -> Result<(), MlflowError> {
        for batch in values.chunks(PARAMETERS_MAX) {
            let parameters: Vec<Json> = batch
                .iter()
                .map(|(name, value)| {
                    let value: String = value.chars().take(PARAMETER_LENGTH_MAX).collect();
                    json!({ "key": sanitize_key(name), "value": value })
                })
                .collect();
            let batch = json!({ "run_id": run, "params": parameters });
            match self.post("runs/log-batch", &batch) {
                Err(error) if error.body["error_code"] != "INVALID_PARAMETER_VALUE" => {
                    return Err(self.request_error(&error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub fn finish_run(
        &self,
        run: &str,
        name: &str,
        outcome: TerminalStatus,
        timestamp: i64,
    ) -> Result<(), MlflowError> {
        let status = match outcome {
            TerminalStatus::Finished => "FINISHED",
            TerminalStatus::Failed => "FAILED",
            TerminalStatus::Killed => "KILLED",
        };
        let update =
            json!({ "run_id": run, "run_name": name, "status": status, "end_time": timestamp });
        self.post("runs/update", &update)
            .map(drop)
            .map_err(|error| self.request_error(&error))
    }

    fn post(&self, path: &str, body: &Json) -> Result<Json, HttpError> {
        if Instant::now() > self.deadline {
            let message = format!("timed out after {} s", TOTAL_TIMEOUT.as_secs());
            return Err(HttpError {
                message,
                body: Json::Null,
            });
        }

        let mut headers = vec![("content-type", "application/json")];
        if let Some(authorization) = &self.authorization {
            headers.push(("authorization", authorization));
        }
        let url = format!("{}/api/2.0/mlflow/{path}", self.url);
        self.http.fetch_json(post(&url, &headers, body)?)
    }

    fn request_error(&self, error: &HttpError) -> MlflowError {
        let reason = error.body["message"].as_str().unwrap_or(&error.message);
        MlflowError::Request {
            url: self.url.clone(),
            reason: reason.to_owned(),
        }
    }
}

fn authorization_from_environment() -> Option<String> {
    let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(token) = variable("MLFLOW_TRACKING_TOKEN") {
        return Some(format!("Bearer {token}"));
    }

    let user = variable("MLFLOW_TRACKING_USERNAME")?;
    let password = variable("MLFLOW_TRACKING_PASSWORD").unwrap_or_default();
    let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
    Some(format!("Basic {encoded}"))
}

impl MlflowMetric {
    fn to_json(&self) -> Json {
        let key = sanitize_key(&self.name);
        let value = number_to_json(self.value);
        json!({ "key": key, "value": value, "timestamp": self.timestamp, "step": self.step })
    }
}

/// Replaces invalid characters with `_`, since one invalid key fails its whole batch.
fn sanitize_key(name: &str) -> String {
    let is_allowed = |c: char| c.is_alphanumeric() || "_-. /".contains(c);
    let allowed = name.chars().map(|c| if is_allowed(c) { c } else { '_' });
    let key: String = allowed.take(KEY_LENGTH_MAX).collect();
    // The server treats a key as a path, which must be normalized.
    let is_invalid_path = key
        .split('/')
        .any(|part| matches!(part, "" | ".") || part.starts_with(".."));
    if is_invalid_path {
        key.replace(['/', '.'], "_")
    } else {
        key
    }
}
