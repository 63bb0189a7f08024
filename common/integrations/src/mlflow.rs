//! Tracking of runs in MLflow.
//!
//! MLflow cannot remove a point or change a parameter, so each generation of a run has its own
//! MLflow run. The engine opens it with [`start_tracking`], steps may log to it, and the delivery
//! completes it. Both find their way by tags on the server, so either can be missed or repeated.
//!
//! The delivery sends a generation's metrics and status after it has ended. All MLflow runs of one
//! Dagmar run share the tag `dagmar.key`.

mod artifacts;
mod claims;
mod client;
mod copy;
mod generations;
mod models;
mod names;
mod recorded_metrics;

use std::time::Duration;

use dagmar_daemon::clock;
use dagmar_run_log::{NodeRecord, RunRecord, RunStatus, Submission};
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{RunContext, ServiceAddress};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RequestId};
use dagmar_types::time::WallTime;
use dagmar_types::tracker_variables as variables;

use self::claims::{Attempts, Claims};
use self::client::{Client, MlflowError, MlflowRun};
use self::copy::{KeptData, Phase};
use self::generations::{Generation, RunFamily, STATUS_TAG, UID_TAG};
use self::recorded_metrics::RecordedMetrics;
use crate::WebUrl;
use crate::destinations::{DestinationOrigin, Destinations, SinkKind};
use crate::sinks::{EndedRun, RunSink};

/// How long the start of a run waits for its MLflow run.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a retry waits for the copy of what kept steps have logged. Its client waits longer.
const COPY_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for one attempt to deliver. The next one continues where it has stopped.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(300);

/// An MLflow server that a run may use.
#[derive(Clone, Debug)]
pub struct Tracker {
    pub(crate) url: WebUrl,
    pub(crate) origin: DestinationOrigin,
}

/// What a generation takes over from those before it. The default is for a new run.
#[derive(Default)]
pub struct Continuation {
    pub generation: u32,
    /// The records that the generation starts with.
    pub steps: Vec<NodeRecord>,
}

/// The result of [`start_tracking`].
#[derive(Default)]
pub struct Tracking {
    /// What has failed. The run can start anyway, because its delivery catches up.
    pub warning: Option<Error>,
    created: Option<CreatedRun>,
}

struct CreatedRun {
    tracker: Tracker,
    id: String,
}

/// Opens the MLflow run of a generation that is about to start, if it has a tracker, and records in
/// its context how steps find that run.
pub fn start_tracking(
    destinations: &Destinations,
    submission: &mut Submission,
    continuation: &Continuation,
) -> Tracking {
    let selected = destinations.select(SinkKind::Tracker, &submission.context);
    let mut tracking = Tracking::default();
    let Some(config) = &mut submission.context.tracker else {
        return tracking;
    };
    config.variables.clear();
    let is_continued = continuation.generation > 0 && is_key(&config.run_key);
    if !is_continued {
        config.run_key = new_key(submission.request);
    }

    // A tracker that is not allowed is reported by the check of the submission.
    let destination = selected.ok().flatten();
    let Some(tracker) = destination.and_then(|found| found.sink.as_tracker().cloned()) else {
        return tracking;
    };
    let given_id = config.mlflow_run_id.take();
    let last_id = if is_continued {
        given_id.as_deref()
    } else {
        None
    };
    let generation = Generation {
        key: &config.run_key,
        number: continuation.generation,
        name: submission.run.as_str(),
        tag: &submission.tag,
        given_id: tracker.accepted_id(given_id.as_deref()),
        last_id,
    };

    match tracker.open(&generation, continuation, &mut tracking) {
        Ok(id) => config.mlflow_run_id = Some(id),
        Err(error) => tracking.warning = Some(tracker.start_error("create a run in", &error)),
    }
    let opened_id = config.mlflow_run_id.as_deref();
    let variables = tracker.step_variables(&generation, opened_id, config.autolog);
    config.variables = variables.into();
    if config.mlflow_run_id.is_none() {
        // Opening failed, so keep the ID that was known before. That MLflow run may not have our
        // tags yet, and then the delivery can find it only by its ID.
        let known_id = generation.given_id.or(generation.last_id);
        config.mlflow_run_id = known_id.map(str::to_owned);
    }
    tracking
}

/// Generates the key of a new run. It includes the time, so that a submitter cannot choose it.
fn new_key(request: RequestId) -> String {
    let identity = format!("{} {}", request.0, clock::wall().0);
    format!("{:.32}", Digest::of(identity.as_bytes()))
}

fn is_key(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the key of a recorded run. One that had no tracker has none, so its uid is used.
fn recorded_key(record: &RunRecord) -> String {
    match &record.context.tracker {
        Some(config) if is_key(&config.run_key) => config.run_key.clone(),
        _ => record.uid(),
    }
}

/// Lets the next generation of a run find the MLflow runs of the earlier ones.
pub fn inherit(next: &mut RunContext, record: &RunRecord) {
    let is_named = has_named_tracker(next);
    let Some(config) = &mut next.tracker else {
        return;
    };
    let last = record.context.tracker.clone().unwrap_or_default();

    // If the run switches to a tracker that the operator has configured, drop the key. It may have
    // been chosen by a client, which must not steer the operator's credentials.
    config.run_key = if is_named && config.target != last.target {
        String::new()
    } else {
        recorded_key(record)
    };
    config.mlflow_run_id = last.mlflow_run_id;
}

/// Keeps a submitter from continuing somebody else's MLflow runs with the operator's credentials.
pub fn ignore_submitted_key(context: &mut RunContext) {
    if has_named_tracker(context)
        && let Some(config) = &mut context.tracker
    {
        config.run_key.clear();
    }
}

fn has_named_tracker(context: &RunContext) -> bool {
    matches!(context.tracker_address(), Some(ServiceAddress::Name(_)))
}

impl Tracking {
    /// Deletes the MLflow run of a generation that was refused, if it was created for this request.
    pub fn abandon(&self) {
        if let Some(CreatedRun { tracker, id }) = &self.created
            && let Ok(client) = tracker.client(OPEN_TIMEOUT)
        {
            // The caller reports the refusal, which matters more than an empty run.
            let _ = client.delete_run(id);
        }
    }
}

impl Tracker {
    fn client(&self, timeout: Duration) -> Result<Client, MlflowError> {
        let authorization = match self.origin {
            DestinationOrigin::Operator | DestinationOrigin::TrustedRun => {
                client::authorization_from_environment()
            }
            DestinationOrigin::Run => None,
        };
        Client::new(&self.url, authorization, timeout)
    }

    /// A submitter must not choose the MLflow run that the operator's credentials change.
    fn accepted_id<'a>(&self, id: Option<&'a str>) -> Option<&'a str> {
        match self.origin {
            DestinationOrigin::Operator => None,
            DestinationOrigin::TrustedRun | DestinationOrigin::Run => id,
        }
    }

    /// Finds or creates the MLflow run of a generation, and returns its ID.
    fn open(
        &self,
        generation: &Generation<'_>,
        continuation: &Continuation,
        tracking: &mut Tracking,
    ) -> Result<String, MlflowError> {
        let client = self.client(OPEN_TIMEOUT)?;
        let family = RunFamily::find(&client, generation)?;
        let target = if let Some(existing) = family.current().next() {
            existing.clone()
        } else {
            let created = family.create(&client, milliseconds(clock::wall()))?;
            tracking.created = Some(CreatedRun {
                tracker: self.clone(),
                id: created.id.clone(),
            });
            created
        };

        // Steps that run again may read what the kept ones have logged, such as a model.
        if let Err(error) = self.copy_before_start(&family, &target, continuation) {
            tracking.warning = Some(self.start_error("copy what kept steps logged in", &error));
        }
        Ok(target.id)
    }

    fn copy_before_start(
        &self,
        family: &RunFamily<'_>,
        target: &MlflowRun,
        continuation: &Continuation,
    ) -> Result<(), MlflowError> {
        let sources = family.sources_of(target);
        if sources.is_empty() {
            return Ok(());
        }
        let client = self.client(COPY_TIMEOUT)?;
        let attempts = Attempts::kept_of(&continuation.steps);
        let claims = Claims::read(family.runs(), attempts);
        // Copy the tags that say which attempt logged each entry. If a kept step runs again after
        // all, they tell the delivery that the target holds outdated entries.
        client.set_tags(&target.id, &claims.valid_tags(&sources))?;

        let kept = KeptData {
            client: &client,
            claims: &claims,
            sources: &sources,
            target,
            phase: Phase::Start,
        };
        kept.copy()
    }

    /// Returns the environment variables that point MLflow's client in a step to the run `id`.
    fn step_variables(
        &self,
        generation: &Generation<'_>,
        id: Option<&str>,
        autolog: bool,
    ) -> SortedMap<String, String> {
        let address = match self.origin {
            DestinationOrigin::Operator => self.url.without_credentials(),
            DestinationOrigin::TrustedRun | DestinationOrigin::Run => self.url.as_str().to_owned(),
        };

        let mut all = SortedMap::new();
        let mut set = |name: &str, value: &str| all.insert(name.to_owned(), value.to_owned());
        set(variables::ADDRESS, address.trim_end_matches('/'));
        // Without any ID, MLflow's client would log to a stray run once the server is back.
        let placeholder = format!("pending-{}-{}", generation.key, generation.number);
        set(variables::RUN, id.unwrap_or(&placeholder));
        set(variables::OWN_RUN, id.unwrap_or(&placeholder));
        if id.is_none() {
            set(variables::PENDING_RUN, &generation.to_json().to_string());
        }
        if autolog {
            set(variables::AUTOLOG, "mlflow");
        }
        all
    }

    /// Performs the delivery: brings the generation's MLflow run up to date, and ends it.
    fn complete(&self, run: &EndedRun<'_>) -> Result<(), MlflowError> {
        let record = run.record;
        let config = record.context.tracker.clone().unwrap_or_default();
        let generation = Generation {
            key: &recorded_key(record),
            number: record.generation,
            name: record.run_id.as_str(),
            tag: &record.tag,
            given_id: self.accepted_id(config.mlflow_run_id.as_deref()),
            last_id: config.mlflow_run_id.as_deref(),
        };
        let client = self.client(DELIVERY_TIMEOUT)?;
        let family = RunFamily::find(&client, &generation)?;

        // Read the metrics first. If a step's log has not arrived yet, this fails before any
        // decision is based on incomplete data.
        let metrics = RecordedMetrics::of(run, family.runs())?;
        let claims = Claims::read(family.runs(), Attempts::of(run)?);
        let target = match family.deliverable(&claims) {
            Some(existing) => existing.clone(),
            None => family.create(&client, milliseconds(record.submitted_at))?,
        };
        let sources = family.sources_of(&target);
        let kept = KeptData {
            client: &client,
            claims: &claims,
            sources: &sources,
            target: &target,
            phase: Phase::End,
        };

        // Permanent errors are returned only further down, so that one rejected entry does not keep
        // the other data from being sent, or leave the MLflow run open.
        let copied = unless_transient(kept.copy())?;
        let logged = unless_transient(metrics.log(&client, &target.id, &sources))?;
        let status = match record.status {
            RunStatus::Succeeded => "FINISHED",
            RunStatus::Cancelled => "KILLED",
            _ => "FAILED",
        };
        let ended = milliseconds(record.ended_at.unwrap_or(record.submitted_at));
        family.link(&client, &target)?;
        client.end_run(&target.id, generation.name, status, ended)?;
        client.set_tag(&target.id, UID_TAG, &run.uid())?;
        copied?;
        logged?;
        let remark = kept.report_overwritten()?;
        run.remarks.borrow_mut().extend(remark);
        client.set_tag(&target.id, STATUS_TAG, status)
    }

    fn start_error(&self, action: &str, error: &MlflowError) -> Error {
        let server = self.url.origin();
        let message = format!("cannot {action} MLflow: {server}: {error}");
        Error::new(error.code(), message).with_detail("this is tried again when the run ends")
    }
}

impl RunSink for Tracker {
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        self.complete(run).map_err(|error| {
            let server = self.url.origin();
            let message = format!("cannot send metrics to MLflow: {server}: {error}");
            let described = Error::new(error.code(), message);
            if described.code == Code::Forbidden {
                return described.with_help(
                    "set MLFLOW_TRACKING_TOKEN; a cluster uses it only for a named tracker",
                );
            }
            described
        })
    }

    fn as_tracker(&self) -> Option<&Tracker> {
        Some(self)
    }
}

/// Returns a transient error as the outer error, so that `?` ends this attempt at once. A permanent
/// error is returned as the inner one, for the caller to report later.
fn unless_transient(
    result: Result<(), MlflowError>,
) -> Result<Result<(), MlflowError>, MlflowError> {
    match result {
        Err(error) if error.code().is_transient() => Err(error),
        other => Ok(other),
    }
}

fn milliseconds(at: WallTime) -> i64 {
    at.0 / 1_000
}
