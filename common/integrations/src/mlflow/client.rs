//! A blocking client for the REST API of an MLflow tracking server.
//!
//! A [`Client`] serves one operation, such as sending the results of a run, and has a deadline for
//! all of its requests. A metric's history, its series of [`Point`]s, can be very long, so only a
//! few clients at a time may hold a long one in memory.

use std::cell::RefCell;
use std::env;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use dagmar_daemon::tasks;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::step_metrics::{self, number_to_json};
use reqwest::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde_json::{Value as Json, json};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit};
use url::form_urlencoded;

use crate::WebUrl;
use crate::http::{HttpError, client_builder};

const API: &str = "api/2.0/mlflow";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The slowest rate at which a file is copied.
const COPY_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Limits the time for one file, whatever size the server reports.
const COPY_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);
const RESPONSE_BYTES_MAX: usize = 32 << 20;
const MESSAGE_LENGTH_MAX: usize = 500;
/// The most points that are read of one metric.
const HISTORY_POINTS_MAX: usize = 5_000_000;
/// A client that holds more points needs one of [`LONG_HISTORY_PERMITS`] to read further.
const SHORT_HISTORY_POINTS_MAX: usize = 25_000;
const POINTS_PER_PAGE: &str = "25000";
/// A request may have 1 MB, which these stay below with the longest keys and values.
pub(super) const POINTS_PER_BATCH: usize = 800;
const TEXTS_PER_BATCH: usize = 20;

/// Limits how many clients of this process have a long history in memory. Short ones need no
/// permit, so a slow server does not delay ordinary runs.
static LONG_HISTORY_PERMITS: Semaphore = Semaphore::const_new(2);

/// Parameters or tags.
pub(super) type Texts = SortedMap<String, String>;

pub(super) struct Client {
    http: reqwest::Client,
    runtime: Runtime,
    url: String,
    authorization: Option<String>,
    /// No request starts after it.
    deadline: Instant,
    held: RefCell<HeldPoints>,
}

/// Counts the points of the current metric that a client has read, from all MLflow runs.
#[derive(Default)]
struct HeldPoints {
    count: usize,
    permit: Option<SemaphorePermit<'static>>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum MlflowError {
    #[error("{0}")]
    Transport(HttpError),
    #[error("timed out")]
    Timeout,
    #[error("{message}")]
    Rejected {
        status: StatusCode,
        /// MLflow's `error_code`; empty if something else has answered.
        kind: String,
        message: String,
    },
    #[error("the response has no valid {0}")]
    Malformed(&'static str),
    #[error("{0} is too large to read")]
    TooLarge(&'static str),
    #[error("the experiment `{0}` is deleted; restore it with `mlflow experiments restore`")]
    DeletedExperiment(String),
    #[error("cannot copy the artifact `{path}` from the earlier MLflow run: {cause}")]
    Artifact {
        path: String,
        cause: Box<MlflowError>,
    },
    /// Dagmar's own record cannot be read.
    #[error("{0}")]
    Record(Error),
}

/// One value of a metric.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(crate) value: f64,
    pub(crate) step: i64,
    /// Milliseconds since 1970.
    pub(crate) timestamp: i64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct MlflowRun {
    pub(crate) id: String,
    pub(crate) experiment: String,
    pub(crate) start_time: i64,
    pub(crate) end_time: Option<i64>,
    pub(crate) artifact_uri: String,
    /// The latest point of each metric.
    pub(crate) metrics: SortedMap<String, Point>,
    pub(crate) parameters: Texts,
    pub(crate) tags: Texts,
    pub(crate) datasets: Vec<Json>,
    pub(crate) models: Vec<Json>,
}

/// A file that goes from one path of the server to another.
pub(super) struct FileCopy {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) method: Method,
    pub(crate) size: u64,
}

/// How long the copy of one file may take.
#[derive(Clone, Copy)]
pub(super) enum CopyTimeLimit {
    ClientDeadline,
    /// The time that its size needs, even beyond the client's deadline, because a later attempt
    /// cannot continue in the middle of a file.
    BySize,
}

impl MlflowError {
    pub fn code(&self) -> Code {
        match self {
            Self::Transport(_) | Self::Timeout | Self::Malformed(_) => Code::Unreachable,
            Self::Rejected { status, kind, .. } => match status.as_u16() {
                401 | 403 => Code::Forbidden,
                408 | 429 | 500.. => Code::Unreachable,
                // A proxy whose server is down.
                404 if kind.is_empty() => Code::Unreachable,
                // MLflow's answer to any failure of its database.
                _ if kind == "BAD_REQUEST" => Code::Unreachable,
                _ => Code::Usage,
            },
            Self::TooLarge(_) | Self::DeletedExperiment(_) => Code::Usage,
            Self::Artifact { cause, .. } => cause.code(),
            Self::Record(error) => error.code,
        }
    }

    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Rejected { kind, .. } if kind == "RESOURCE_DOES_NOT_EXIST")
    }

    pub fn is_taken(&self) -> bool {
        matches!(self, Self::Rejected { kind, .. } if kind == "RESOURCE_ALREADY_EXISTS")
    }
}

impl From<reqwest::Error> for MlflowError {
    fn from(error: reqwest::Error) -> Self {
        MlflowError::Transport(error.without_url().into())
    }
}

impl From<Error> for MlflowError {
    fn from(error: Error) -> Self {
        MlflowError::Record(error)
    }
}

impl Client {
    pub fn new(
        url: &WebUrl,
        authorization: Option<String>,
        timeout: Duration,
    ) -> Result<Self, MlflowError> {
        let runtime = Builder::new_current_thread().enable_all().build();
        // The runtime sleeps between requests, and would not see the server close a connection.
        let http = client_builder().pool_idle_timeout(Duration::from_secs(1));
        Ok(Client {
            http: http.build()?,
            runtime: runtime.map_err(|error| MlflowError::Transport(error.into()))?,
            url: url.as_str().trim_end_matches('/').to_owned(),
            authorization,
            deadline: Instant::now() + timeout,
            held: RefCell::default(),
        })
    }

    pub fn run(&self, id: &str) -> Result<MlflowRun, MlflowError> {
        MlflowRun::from_json(&self.get("runs/get", &[("run_id", id)])?["run"])
    }

    /// One page of the runs that have a tag. `value` must need no quoting.
    pub fn runs_with_tag(
        &self,
        experiment: &str,
        tag: &str,
        value: &str,
    ) -> Result<Vec<MlflowRun>, MlflowError> {
        let search = json!({
            "experiment_ids": [experiment],
            "filter": format!("tags.`{tag}` = '{value}'"),
            "max_results": 50_000,
        });
        let found = self.post("runs/search", &search)?;
        let runs = list(&found["runs"]).iter();
        runs.map(MlflowRun::from_json).collect()
    }

    pub fn delete_run(&self, id: &str) -> Result<(), MlflowError> {
        self.post("runs/delete", &json!({ "run_id": id }))?;
        Ok(())
    }

    pub fn end_run(&self, id: &str, name: &str, status: &str, at: i64) -> Result<(), MlflowError> {
        let update = json!({ "run_id": id, "run_name": name, "status": status, "end_time": at });
        self.post("runs/update", &update)?;
        Ok(())
    }

    /// All points of a metric. They count as held until [`Self::release_history`].
    pub fn history(&self, run: &MlflowRun, key: &str) -> Result<Vec<Point>, MlflowError> {
        let mut points = Vec::new();
        if !run.metrics.contains_key(key) {
            return Ok(points);
        }

        let mut token = String::new();
        while points.len() <= HISTORY_POINTS_MAX {
            self.wait_for_history_permit()?;
            let query = [
                ("run_id", run.id.as_str()),
                ("metric_key", key),
                ("max_results", POINTS_PER_PAGE),
                ("page_token", token.as_str()),
            ];
            let page = self.get("metrics/get-history", &query)?;
            points.extend(list(&page["metrics"]).iter().map(Point::from_json));
            self.held.borrow_mut().count += list(&page["metrics"]).len();
            token = text(&page["next_page_token"]);
            if token.is_empty() {
                return Ok(points);
            }
        }
        Err(MlflowError::TooLarge("the history of a metric"))
    }

    /// Waits for a permit if this client holds a long history. A timeout loses nothing, because the
    /// next attempt continues the work.
    fn wait_for_history_permit(&self) -> Result<(), MlflowError> {
        let mut held = self.held.borrow_mut();
        if held.count <= SHORT_HISTORY_POINTS_MAX || held.permit.is_some() {
            return Ok(());
        }
        let time_left = self.time_left()?;
        let wait = async { tokio::time::timeout(time_left, LONG_HISTORY_PERMITS.acquire()).await };
        let Ok(Ok(permit)) = tasks::block_on(&self.runtime, wait) else {
            return Err(MlflowError::Timeout);
        };
        held.permit = Some(permit);
        Ok(())
    }

    /// Releases the permit for a long history. Call it when done with the points of a metric.
    pub fn release_history(&self) {
        self.held.take();
    }

    /// Logs points in the form of [`Point::to_json`].
    pub fn log_points(&self, run: &str, points: &[Json]) -> Result<(), MlflowError> {
        if !points.is_empty() {
            let batch = json!({ "run_id": run, "metrics": points });
            self.post("runs/log-batch", &batch)?;
        }
        Ok(())
    }

    pub fn log_parameters(&self, run: &str, parameters: &Texts) -> Result<(), MlflowError> {
        self.log_texts(run, "params", parameters)
    }

    pub fn set_tags(&self, run: &str, tags: &Texts) -> Result<(), MlflowError> {
        self.log_texts(run, "tags", tags)
    }

    pub fn set_tag(&self, run: &str, key: &str, value: &str) -> Result<(), MlflowError> {
        self.set_tags(run, &Texts::from([(key.to_owned(), value.to_owned())]))
    }

    fn log_texts(&self, run: &str, field: &str, texts: &Texts) -> Result<(), MlflowError> {
        for batch in texts_to_json(texts).chunks(TEXTS_PER_BATCH) {
            self.post("runs/log-batch", &json!({ "run_id": run, field: batch }))?;
        }
        Ok(())
    }

    pub fn get(&self, endpoint: &str, query: &[(&str, &str)]) -> Result<Json, MlflowError> {
        self.get_path(&with_query(&format!("{API}/{endpoint}"), query))
    }

    /// Like [`Self::get`], for a path below the root of the server.
    pub fn get_path(&self, path: &str) -> Result<Json, MlflowError> {
        self.fetch(self.request(Method::GET, path)?)
    }

    pub fn post(&self, endpoint: &str, body: &Json) -> Result<Json, MlflowError> {
        self.call(Method::POST, endpoint, body)
    }

    pub fn call(&self, method: Method, endpoint: &str, body: &Json) -> Result<Json, MlflowError> {
        let request = self
            .request(method, &format!("{API}/{endpoint}"))?
            .header(CONTENT_TYPE, "application/json")
            .body(body.to_string());
        self.fetch(request)
    }

    /// Streams a file from one path of the server to another.
    pub fn copy_file(&self, file: FileCopy, time_limit: CopyTimeLimit) -> Result<(), MlflowError> {
        let timeout = match time_limit {
            CopyTimeLimit::BySize => {
                let transfer = Duration::from_secs(file.size / COPY_BYTES_PER_SECOND_MIN);
                REQUEST_TIMEOUT + transfer.min(COPY_TIMEOUT_MAX)
            }
            CopyTimeLimit::ClientDeadline => self.time_left()?,
        };
        let download = self.request(Method::GET, &file.from)?.timeout(timeout);
        let upload = self
            .request(file.method, &file.to)?
            .timeout(timeout)
            .header(CONTENT_TYPE, "application/octet-stream")
            .header(CONTENT_LENGTH, file.size);
        tasks::block_on(&self.runtime, async {
            let content = send(download).await?;
            send(upload.body(content)).await?;
            Ok(())
        })
    }

    fn time_left(&self) -> Result<Duration, MlflowError> {
        let left = self.deadline.checked_duration_since(Instant::now());
        left.ok_or(MlflowError::Timeout)
    }

    fn request(&self, method: Method, path: &str) -> Result<RequestBuilder, MlflowError> {
        let request = self
            .http
            .request(method, format!("{}/{path}", self.url))
            .timeout(self.time_left()?.min(REQUEST_TIMEOUT));
        Ok(match &self.authorization {
            Some(authorization) => request.header(AUTHORIZATION, authorization),
            None => request,
        })
    }

    fn fetch(&self, request: RequestBuilder) -> Result<Json, MlflowError> {
        tasks::block_on(&self.runtime, async {
            read_json(send(request).await?).await
        })
    }
}

async fn send(request: RequestBuilder) -> Result<Response, MlflowError> {
    let response = request.send().await?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }

    let body = read_json(response).await.unwrap_or_default();
    let message: String = match body["message"].as_str() {
        Some(message) => message.chars().take(MESSAGE_LENGTH_MAX).collect(),
        None => status.to_string(),
    };
    Err(MlflowError::Rejected {
        status,
        kind: text(&body["error_code"]),
        message: sanitize(&message),
    })
}

async fn read_json(mut response: Response) -> Result<Json, MlflowError> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > RESPONSE_BYTES_MAX {
            return Err(MlflowError::TooLarge("a response"));
        }
    }
    serde_json::from_slice(&body).map_err(|_| MlflowError::Malformed("JSON"))
}

/// The user or token in the MLflow variables of this process.
pub(super) fn authorization_from_environment() -> Option<String> {
    let variable = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(token) = variable("MLFLOW_TRACKING_TOKEN") {
        return Some(format!("Bearer {token}"));
    }

    let user = variable("MLFLOW_TRACKING_USERNAME")?;
    let password = variable("MLFLOW_TRACKING_PASSWORD").unwrap_or_default();
    let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
    Some(format!("Basic {encoded}"))
}

impl Point {
    fn from_json(json: &Json) -> Point {
        Point {
            value: step_metrics::number(&json["value"].to_string()).unwrap_or_default(),
            step: integer(&json["step"]).unwrap_or_default(),
            timestamp: integer(&json["timestamp"]).unwrap_or_default(),
        }
    }

    pub fn to_json(self, key: &str) -> Json {
        let value = number_to_json(self.value);
        json!({ "key": key, "value": value, "timestamp": self.timestamp, "step": self.step })
    }

    /// The value as MLflow's databases return it, which have no infinities and no negative zero.
    pub fn stored_bits(self) -> u64 {
        if self.value.is_nan() {
            return u64::MAX;
        }
        (self.value.clamp(f64::MIN, f64::MAX) + 0.0).to_bits()
    }
}

impl MlflowRun {
    pub fn from_json(run: &Json) -> Result<MlflowRun, MlflowError> {
        let info = &run["info"];
        let data = &run["data"];
        let metrics = list(&data["metrics"])
            .iter()
            .map(|point| (text(&point["key"]), Point::from_json(point)));
        Ok(MlflowRun {
            id: identifier(&info["run_id"])?,
            experiment: text(&info["experiment_id"]),
            start_time: integer(&info["start_time"]).unwrap_or_default(),
            end_time: integer(&info["end_time"]),
            artifact_uri: text(&info["artifact_uri"]),
            metrics: metrics.collect(),
            parameters: texts(&data["params"]),
            tags: texts(&data["tags"]),
            datasets: list(&run["inputs"]["dataset_inputs"]).to_vec(),
            models: list(&run["outputs"]["model_outputs"]).to_vec(),
        })
    }
}

/// Appends the arguments that are not empty.
pub(super) fn with_query(path: &str, arguments: &[(&str, &str)]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(arguments.iter().filter(|(_, value)| !value.is_empty()));
    format!("{path}?{}", query.finish())
}

/// An ID that is safe in a path, a filter and a variable.
pub(super) fn identifier(json: &Json) -> Result<String, MlflowError> {
    let id = text(json);
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    if (1..=256).contains(&id.len()) && id.chars().all(is_plain) {
        Ok(id)
    } else {
        Err(MlflowError::Malformed("ID"))
    }
}

/// Returns the elements of an array. A missing one is empty, since the server omits empty lists.
pub(super) fn list(json: &Json) -> &[Json] {
    json.as_array().map(Vec::as_slice).unwrap_or_default()
}

pub(super) fn text(json: &Json) -> String {
    json.as_str().unwrap_or_default().to_owned()
}

/// Protobuf's JSON may have a 64-bit integer as a string.
pub(super) fn integer(json: &Json) -> Option<i64> {
    json.as_i64().or_else(|| json.as_str()?.parse().ok())
}

pub(super) fn texts(json: &Json) -> Texts {
    list(json)
        .iter()
        .map(|entry| (text(&entry["key"]), text(&entry["value"])))
        .collect()
}

pub(super) fn texts_to_json(texts: &Texts) -> Vec<Json> {
    texts
        .iter()
        .map(|(key, value)| json!({ "key": key, "value": value }))
        .collect()
}
