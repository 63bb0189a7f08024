//! The MLflow runs of one Dagmar run, and the tags that link them.
//!
//! Each generation of a Dagmar run has its own MLflow run. Together these form a [`RunFamily`],
//! which is found by the tag `dagmar.key`. The tracker looks it up when a generation starts, and
//! again for its delivery.

use serde_json::{Value as Json, json};

use super::claims::Claims;
use super::client::{Client, MlflowError, MlflowRun, Texts, identifier, texts_to_json};
use super::names;

/// `TrackerConfig::run_key`, which all generations share.
const KEY_TAG: &str = "dagmar.key";
const GENERATION_TAG: &str = "dagmar.generation";
const PREVIOUS_TAG: &str = "dagmar.previous_run";
const SUPERSEDED_TAG: &str = "dagmar.superseded_by";
pub(super) const UID_TAG: &str = "dagmar.uid";
/// Set last, by a delivery that is complete.
pub(super) const STATUS_TAG: &str = "dagmar.status";

/// What identifies one generation of a run in MLflow.
pub(super) struct Generation<'a> {
    pub(crate) key: &'a str,
    pub(crate) number: u32,
    pub(crate) name: &'a str,
    pub(crate) tag: &'a str,
    /// The ID of an MLflow run that the submission names. It is adopted if it has no key yet.
    pub(crate) given_id: Option<&'a str>,
    /// The ID of the MLflow run that was opened last. It may come from an untrusted source, because
    /// it is used only if that run has the right key.
    pub(crate) last_id: Option<&'a str>,
}

/// The MLflow runs of all generations, as seen from one of them.
pub(super) struct RunFamily<'a> {
    generation: &'a Generation<'a>,
    experiment: String,
    /// Oldest first.
    runs: Vec<MlflowRun>,
}

impl Generation<'_> {
    /// What a step needs to find or create the MLflow run.
    pub fn to_json(&self) -> Json {
        json!({
            "experiment": names::experiment(self.tag),
            "name": self.name,
            "tags": identifying_tags(self.key, self.number),
        })
    }
}

impl<'a> RunFamily<'a> {
    pub fn find(client: &Client, generation: &'a Generation<'a>) -> Result<Self, MlflowError> {
        let experiment = experiment_of(client, generation)?;
        let mut runs = client.runs_with_tag(&experiment, KEY_TAG, generation.key)?;
        if let Some(id) = generation.given_id
            && !runs.iter().any(|run| run.id == id)
        {
            runs.extend(adopt(client, id, generation.key)?);
        }
        runs.sort_by_key(|run| (generation_of(run), run.start_time, run.id.clone()));
        Ok(RunFamily {
            generation,
            experiment,
            runs,
        })
    }

    pub fn runs(&self) -> &[MlflowRun] {
        &self.runs
    }

    /// The runs of this generation. There are several if one was replaced, or if two processes
    /// created one at the same moment.
    pub fn current(&self) -> impl Iterator<Item = &MlflowRun> {
        let number = self.generation.number;
        self.runs
            .iter()
            .filter(move |run| generation_of(run) == number)
    }

    /// Returns the run that a delivery should complete. MLflow cannot remove what a discarded
    /// attempt has logged, so such a run does not qualify, and the caller must create a new one.
    pub fn deliverable(&self, claims: &Claims) -> Option<&MlflowRun> {
        let delivered = self.current().find(|run| is_ended_by_delivery(run));
        delivered.or_else(|| self.current().find(|run| !claims.has_discarded(run)))
    }

    /// The runs that `target` supersedes, newest first.
    pub fn sources_of(&self, target: &MlflowRun) -> Vec<&MlflowRun> {
        let is_source =
            |run: &&MlflowRun| run.id != target.id && generation_of(run) <= self.generation.number;
        self.runs.iter().rev().filter(is_source).collect()
    }

    /// Creates a run together with its tags, so that it is found even if the response is lost.
    pub fn create(&self, client: &Client, mut start_time: i64) -> Result<MlflowRun, MlflowError> {
        let generation = self.generation;
        let mut tags = identifying_tags(generation.key, generation.number);
        let is_earlier = |run: &&MlflowRun| generation_of(run) <= generation.number;
        if let Some(previous) = self.runs.iter().rfind(is_earlier) {
            tags.insert(PREVIOUS_TAG.to_owned(), previous.id.clone());
            // MLflow sorts runs by start time, so the new run must start after the previous one.
            start_time = start_time.max(previous.start_time.saturating_add(1));
        }

        let request = json!({
            "experiment_id": self.experiment,
            "run_name": generation.name,
            "start_time": start_time,
            "tags": texts_to_json(&tags),
        });
        MlflowRun::from_json(&client.post("runs/create", &request)?["run"])
    }

    /// Links `target` with the runs before and after it.
    pub fn link(&self, client: &Client, target: &MlflowRun) -> Result<(), MlflowError> {
        let sources = self.sources_of(target);
        for source in &sources {
            if source.tags.contains_key(SUPERSEDED_TAG) {
                continue;
            }
            // MLflow's client marks a run as finished whenever a step exits, even with an error.
            if !is_ended_by_delivery(source) {
                let ended = source.end_time.unwrap_or(target.start_time);
                client.end_run(&source.id, self.generation.name, "FAILED", ended)?;
            }
            client.set_tag(&source.id, SUPERSEDED_TAG, &target.id)?;
        }
        if let Some(previous) = sources.first() {
            client.set_tag(&target.id, PREVIOUS_TAG, &previous.id)?;
        }

        // If this delivery was delayed, a retry may already have created the next MLflow run.
        let is_later = |run: &&MlflowRun| generation_of(run) > self.generation.number;
        if let Some(next) = self.runs.iter().find(is_later) {
            client.set_tag(&target.id, SUPERSEDED_TAG, &next.id)?;
            client.set_tag(&next.id, PREVIOUS_TAG, &target.id)?;
        }
        Ok(())
    }
}

fn identifying_tags(key: &str, generation: u32) -> Texts {
    Texts::from([
        (KEY_TAG.to_owned(), key.to_owned()),
        (GENERATION_TAG.to_owned(), generation.to_string()),
    ])
}

fn generation_of(run: &MlflowRun) -> u32 {
    let tag = run.tags.get(GENERATION_TAG);
    tag.and_then(|number| number.parse().ok()).unwrap_or(0)
}

fn is_ended_by_delivery(run: &MlflowRun) -> bool {
    run.tags.contains_key(UID_TAG)
}

/// The ID of the experiment in which a run has begun, even if somebody has renamed it since.
fn experiment_of(client: &Client, generation: &Generation<'_>) -> Result<String, MlflowError> {
    if let Some(id) = generation.last_id
        && let Some(run) = active_run(client, id)?
        && run.tags.get(KEY_TAG).map(String::as_str) == Some(generation.key)
    {
        return Ok(run.experiment);
    }
    open_experiment(client, &names::experiment(generation.tag))
}

/// None if the run is gone.
fn active_run(client: &Client, id: &str) -> Result<Option<MlflowRun>, MlflowError> {
    let found = match client.get("runs/get", &[("run_id", id)]) {
        Err(error) if error.is_missing() => return Ok(None),
        found => found?,
    };
    if found["run"]["info"]["lifecycle_stage"] == "deleted" {
        return Ok(None);
    }
    MlflowRun::from_json(&found["run"]).map(Some)
}

/// Takes a run that a client has created as that of the first generation.
/// Returns None if it is gone, or belongs to another run.
fn adopt(client: &Client, id: &str, key: &str) -> Result<Option<MlflowRun>, MlflowError> {
    let Some(run) = active_run(client, id)? else {
        return Ok(None);
    };
    match run.tags.get(KEY_TAG) {
        Some(owner) if owner != key => return Ok(None),
        // The search has missed it, because it is in another experiment.
        Some(_) => {}
        None => client.set_tags(id, &identifying_tags(key, 0))?,
    }
    Ok(Some(run))
}

/// Returns the ID of an experiment, which is created if necessary.
fn open_experiment(client: &Client, name: &str) -> Result<String, MlflowError> {
    let find = || client.get("experiments/get-by-name", &[("experiment_name", name)]);
    let found = match find() {
        Err(error) if error.is_missing() => {
            // Another run may have created it meanwhile.
            if let Err(error) = client.post("experiments/create", &json!({ "name": name }))
                && !error.is_taken()
            {
                return Err(error);
            }
            find()?
        }
        found => found?,
    };

    let experiment = &found["experiment"];
    if experiment["lifecycle_stage"] == "deleted" {
        return Err(MlflowError::DeletedExperiment(name.to_owned()));
    }
    identifier(&experiment["experiment_id"])
}
