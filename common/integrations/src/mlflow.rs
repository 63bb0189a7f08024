//! The tracking server of MLflow, over its REST interface.

use std::env;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value as Json, json};

use crate::WebUrl;
use crate::http::{Fault, Http, post};

/// The time for all requests of one client. Later ones fail.
const DONE_WITHIN: Duration = Duration::from_secs(300);
/// The largest batches that the server takes.
const METRICS_MAX: usize = 1_000;
const PARAMETERS_MAX: usize = 100;
/// The longest parameter that the server takes.
const PARAMETER_LENGTH_MAX: usize = 500;
/// The longest name that the server takes.
const KEY_LENGTH_MAX: usize = 250;

/// One tracking server.
pub struct Mlflow {
    http: Http,
    url: String,
    authorization: Option<String>,
    deadline: Instant,
}

/// The credentials that a server gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// The user or token in the MLflow variables of this process.
    FromEnvironment,
    None,
}

/// One value of a metric.
#[derive(Clone, Debug)]
pub struct Point {
    pub name: String,
    pub value: f64,
    pub step: i64,
    /// Milliseconds since 1970.
    pub at: i64,
}

/// The end of a run as MLflow calls it.
#[derive(Clone, Copy, Debug)]
pub enum Ended {
    Finished,
    Failed,
    Killed,
}

impl Mlflow {
    /// A client for one delivery.
    pub fn at(url: &WebUrl, credentials: Credentials) -> Result<Self, String> {
        let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
        let token = variable("MLFLOW_TRACKING_TOKEN").map(|token| format!("Bearer {token}"));
        let authorization = token.or_else(|| {
            let user = variable("MLFLOW_TRACKING_USERNAME")?;
            let password = variable("MLFLOW_TRACKING_PASSWORD").unwrap_or_default();
            Some(format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))))
        });
        let authorization = authorization.filter(|_| credentials == Credentials::FromEnvironment);
        let http = Http::new().map_err(|fault| fault.message)?;
        let url = url.as_str().trim_end_matches('/').to_owned();
        Ok(Mlflow { http, url, authorization, deadline: Instant::now() + DONE_WITHIN })
    }

    /// Creates a run, and its experiment if there is none, and returns its id.
    pub fn begin(&self, experiment: &str, name: &str, at: i64) -> Result<String, String> {
        let created = self.post("experiments/create", &json!({ "name": experiment }));
        let id = match created {
            Ok(created) => created["experiment_id"].clone(),
            Err(fault) if fault.answer["error_code"] == "RESOURCE_ALREADY_EXISTS" => {
                let filter = format!("name = '{}'", experiment.replace('\'', "\\'"));
                let search = json!({ "filter": filter, "max_results": 1 });
                let found = self.post("experiments/search", &search);
                let found = found.map_err(|fault| self.told(&fault))?;
                found["experiments"][0]["experiment_id"].clone()
            }
            Err(fault) => return Err(self.told(&fault)),
        };
        let run = json!({ "experiment_id": id, "run_name": name, "start_time": at });
        let run = self.post("runs/create", &run).map_err(|fault| self.told(&fault))?;
        let id = run["run"]["info"]["run_id"].as_str();
        id.map(str::to_owned).ok_or_else(|| format!("{}: the answer has no run", self.url))
    }

    pub fn log(&self, run: &str, points: &[Point]) -> Result<(), String> {
        for batch in points.chunks(METRICS_MAX) {
            let metrics: Vec<Json> = batch.iter().map(Point::to_json).collect();
            let batch = json!({ "run_id": run, "metrics": metrics });
            self.post("runs/log-batch", &batch).map_err(|fault| self.told(&fault))?;
        }
        Ok(())
    }

    /// Logs parameters. Those that the run already has with other values keep them.
    pub fn log_parameters(&self, run: &str, all: &[(String, String)]) -> Result<(), String> {
        for batch in all.chunks(PARAMETERS_MAX) {
            let parameters: Vec<Json> = batch
                .iter()
                .map(|(name, value)| {
                    let value: String = value.chars().take(PARAMETER_LENGTH_MAX).collect();
                    json!({ "key": key(name), "value": value })
                })
                .collect();
            let batch = json!({ "run_id": run, "params": parameters });
            match self.post("runs/log-batch", &batch) {
                Err(fault) if fault.answer["error_code"] != "INVALID_PARAMETER_VALUE" => {
                    return Err(self.told(&fault));
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub fn end(&self, run: &str, name: &str, ended: Ended, at: i64) -> Result<(), String> {
        let status = match ended {
            Ended::Finished => "FINISHED",
            Ended::Failed => "FAILED",
            Ended::Killed => "KILLED",
        };
        let update = json!({ "run_id": run, "run_name": name, "status": status, "end_time": at });
        self.post("runs/update", &update).map(drop).map_err(|fault| self.told(&fault))
    }

    fn post(&self, path: &str, body: &Json) -> Result<Json, Fault> {
        if Instant::now() > self.deadline {
            let message = format!("not done within {} s", DONE_WITHIN.as_secs());
            return Err(Fault { message, answer: Json::Null });
        }
        let mut headers = vec![("content-type", "application/json")];
        headers.extend(self.authorization.as_deref().map(|value| ("authorization", value)));
        let url = format!("{}/api/2.0/mlflow/{path}", self.url);
        self.http.ask(post(&url, &headers, body)?)
    }

    fn told(&self, fault: &Fault) -> String {
        format!("{}: {}", self.url, fault.answer["message"].as_str().unwrap_or(&fault.message))
    }
}

impl Point {
    fn to_json(&self) -> Json {
        let key = key(&self.name);
        json!({ "key": key, "value": self.value, "timestamp": self.at, "step": self.step })
    }
}

/// A name with `_` for all that the server refuses: one such name would cost its whole batch.
fn key(name: &str) -> String {
    let is_allowed = |one: char| one.is_alphanumeric() || "_-. /".contains(one);
    let allowed = name.chars().map(|one| if is_allowed(one) { one } else { '_' });
    let key: String = allowed.take(KEY_LENGTH_MAX).collect();
    // The server takes a name for a path, and wants a plain one.
    let is_odd = key.split('/').any(|part| matches!(part, "" | ".") || part.starts_with(".."));
    if is_odd { key.replace(['/', '.'], "_") } else { key }
}
