//! Predicts the cache hits of a dry run, without changing or executing anything.
//!
//! Each lookup sees the files that earlier hits would restore. For example, if a hit of step A
//! would restore `model.bin`, then step B is checked against that version, whatever is on disk now.

use std::borrow::Cow;
use std::path::Path;

use dagmar_cache::ResultCache;
use dagmar_environment::task::pass_env::PassEnvRules;
use dagmar_environment::task::thread_counts;
use dagmar_storage::code_snapshot;
use dagmar_storage::trace::{StepKey, TracedResult};
use dagmar_types::error::Error;
use dagmar_types::inputs::{InputChange, StepInput};
use dagmar_types::lease::{Reuse, StartTrial};

use super::ExecutorLink;
use super::key::{Trial, secrets_in_key};
use super::lookup::{Lookup, Miss};
use super::miss_reason::MissReason;
use super::view::{PredictedFiles, StepView};
use crate::select_artifacts;
use crate::workspaces::Workspaces;

/// What a step with `cache: true` would do.
pub enum CachePrediction {
    Hit(TracedResult),
    /// Why the step would run. Empty if it has no earlier result.
    Miss(Vec<String>),
    /// Why only a real run can tell.
    Unknown(String),
    /// Its key has a secret, and looking that up may execute a command.
    NeedsSecret,
}

impl CachePrediction {
    fn from_miss(miss: &Miss) -> CachePrediction {
        // A real run first stores a snapshot of the project. If that includes the file, the hit may
        // overwrite it after all.
        if miss.would_lose_file {
            let reason = "a hit needs a copy of a file that it would overwrite";
            return CachePrediction::Unknown(reason.to_owned());
        }
        CachePrediction::Miss(miss.reasons.iter().map(ToString::to_string).collect())
    }
}

/// Predicts the steps of one local run, in the order in which they would start.
pub struct CacheForecaster {
    workspaces: Workspaces,
    /// For a run in place, the changes that earlier steps would have made to the project.
    /// Otherwise, the copy of the project with which each step would start. None before the first
    /// lookup.
    files: Option<PredictedFiles>,
}

impl CacheForecaster {
    /// For steps that this process would start in `project`.
    pub fn new(project: &Path, blobs: &Path) -> CacheForecaster {
        // A forecast creates no workspace, so their directory need not exist.
        let workspaces = Workspaces::in_place(project, &blobs.with_file_name("workspaces"), blobs);
        let inherited = workspaces
            .environment
            .get_or_init(|| thread_counts::own_environment().collect())
            .clone();
        let mut pass_env = PassEnvRules::default();
        pass_env.withhold_shell(&inherited);
        workspaces.cache.executor.get_or_init(|| ExecutorLink {
            pass_env,
            inherited,
            ..Default::default()
        });
        CacheForecaster {
            workspaces,
            files: None,
        }
    }

    /// Executes the commands and plugins that provide the secrets of a trial. Not for a dry run.
    pub fn fetch_secrets(&self, start: &StartTrial) {
        let workspaces = &self.workspaces;
        let environment = workspaces.worker_variables();
        let secrets = workspaces.secret_caches.for_trial(start);
        secrets.fetch_missing(&start.task, &workspaces.root, environment);
    }

    /// The [circumstances](StepInput::is_circumstance) in which a trial differs from a recorded key.
    /// A secret that [`Self::fetch_secrets`] has not fetched counts as absent.
    pub fn changed_circumstances(
        &self,
        start: &StartTrial,
        recorded: &StepKey,
    ) -> Result<Vec<InputChange>, Error> {
        let workspaces = &self.workspaces;
        let root = &self.workspaces.root;
        if !self.has_salt()? {
            return Ok(Vec::new());
        }

        let current = Trial::new(workspaces, start, root)?.fixed_key()?;
        // The engine sets this variable from the outcomes of earlier steps.
        let failures = StepInput::Variable("DAGMAR_FAILURES".to_owned());
        let mut changes = recorded.changes(&current.key);
        changes.retain(|change| change.input.is_circumstance() && change.input != failures);
        Ok(changes)
    }

    /// A cache without a salt has never recorded a key. Check this before `Trial::new`, which would
    /// create the salt.
    fn has_salt(&self) -> Result<bool, Error> {
        let salt = ResultCache::next_to(&self.workspaces.blobs).existing_salt()?;
        Ok(salt.is_some())
    }

    /// Looks a step up, and remembers for later steps which files it would fetch or restore. Fails
    /// if the step's files or values cannot be read.
    pub fn predict(&mut self, start: &StartTrial) -> Result<CachePrediction, Error> {
        if start.reuse == Reuse::Nothing {
            return Ok(CachePrediction::Miss(vec![MissReason::Forced.to_string()]));
        }
        let workspaces = &self.workspaces;
        if !self.has_salt()? {
            return Ok(CachePrediction::Miss(Vec::new()));
        }

        let root = &workspaces.root;
        let task = &start.task;
        if secrets_in_key(task).next().is_some() {
            return Ok(CachePrediction::NeedsSecret);
        }
        let trial = Trial::new(workspaces, start, root)?;

        let project = match (&mut self.files, start.code_snapshot) {
            (Some(files), _) => files,
            (files, None) => files.insert(PredictedFiles::default()),
            (files, Some(code)) => files.insert(PredictedFiles::copy_of(&code_snapshot::load(
                workspaces, code,
            )?)),
        };

        let mut artifacts = Vec::new();
        if !task.catalog.get.is_empty() {
            let available = start.scope.artifacts();
            artifacts = select_artifacts(workspaces, &task.catalog, &available, &|_| true)?;
        }

        let directory = trial.traced_directory();
        // In place, fetched artifacts stay for later steps. In a copy, only this step sees them.
        let files = if project.is_copy {
            let mut own_copy = Cow::Borrowed(&*project);
            for tree in &artifacts {
                own_copy.to_mut().unpack(tree, directory.as_path());
            }
            own_copy
        } else {
            for tree in artifacts {
                project.unpack(&tree, directory.as_path());
            }
            Cow::Borrowed(&*project)
        };

        let fixed_key = trial.fixed_key()?;
        let hit = match trial.look_up(&fixed_key, &StepView::of(&trial, Some(&files)))? {
            Lookup::Hit(hit) => hit,
            Lookup::Miss(miss) => return Ok(CachePrediction::from_miss(&miss)),
        };

        let store = workspaces.store()?;
        if !trial
            .blobs_of(&hit)?
            .into_iter()
            .all(|blob| store.contains(blob))
        {
            return Ok(CachePrediction::Miss(vec![
                "a file of the result was removed".to_owned(),
            ]));
        }

        if !project.is_copy {
            project.apply(&hit.trace.writes);
        }
        Ok(CachePrediction::Hit(
            hit.trace.result.clone().unwrap_or_default(),
        ))
    }
}
