//! Support for steps that run directly in the project directory.
//!
//! This implements the traits through which `dagmar-runs` and `dagmar-submission` reach the user's
//! files and this machine's worker. Most methods delegate to the module of their topic.

use std::path::Path;
use std::sync::Arc;

use dagmar_api::{LocalWorker, RunLog};
use dagmar_cache::ResultCache;
use dagmar_diff::recorded_run::RecordedRun;
use dagmar_diff::recorded_run::images::ImagesByName;
use dagmar_environment::local::path_locks::{Blocker, lock_files};
use dagmar_interpreter::retry::RetryPlan;
use dagmar_run_log::Submission;
use dagmar_run_log::retry::RetrySelection;
use dagmar_runs::dry_run::CacheForecast;
use dagmar_runs::{SecretLookups, WorkingTree};
use dagmar_storage::trace::{FileHashes, Salt, StepKey};
use dagmar_submission::local_images;
use dagmar_types::artifact::Artifact;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::graph::{Graph, LocalCapacity, Task};
use dagmar_types::ids::RunId;
use dagmar_types::inputs::InputChange;

use crate::kept_files::{KeptFiles, UnknownFile};
use crate::power_loss::{REPEAT_ASSUMPTION, ended_runs};
use crate::stamp::Stamp;
use crate::{StandaloneBackend, cache_forecast, embedded, overwrite_checks, sent_marker};

impl LocalWorker for StandaloneBackend {
    fn capacity(&self, jobs: Option<u32>) -> LocalCapacity {
        embedded::local_capacity(jobs)
    }

    fn state_directory(&self) -> &Path {
        self.project.state_dir()
    }

    fn is_own(&self, run: &RunId) -> bool {
        self.project.is_own(run)
    }

    fn check_step_inputs(
        &self,
        task: &Task,
        artifacts: &[Artifact],
        from: &RunId,
    ) -> Result<(), Error> {
        overwrite_checks::check_single_step(&self.project, task, artifacts, from)
    }
}

impl WorkingTree for StandaloneBackend {
    fn root(&self) -> &Path {
        self.project.root()
    }

    fn make_own(&self, run: &RunId) -> Result<(), Error> {
        Stamp::Own.put_on(&self.project.history().run_directory(run)?)
    }

    fn file_hashes(&self) -> FileHashes {
        FileHashes::persisted_in(&FileHashes::directory_next_to(&self.project.catalog()))
    }

    fn salt(&self) -> Option<Salt> {
        // An error is ignored: without the salt, the inputs that need it are reported as unchecked.
        ResultCache::next_to(&self.project.catalog())
            .existing_salt()
            .ok()
            .flatten()
    }

    fn changed_circumstances(
        &self,
        submission: &Submission,
        task: &Task,
        key: &StepKey,
        secrets: SecretLookups,
    ) -> Vec<InputChange> {
        cache_forecast::changed_circumstances(self, submission, task, key, secrets)
    }

    fn images(&self, graph: &Graph) -> ImagesByName {
        local_images(graph)
    }

    fn unsynced_steps(&self, recorded: &RecordedRun<'_>) -> Result<SortedSet<Arc<str>>, Error> {
        let steps = ended_runs::unsynced_steps(&self.project, recorded)?;
        if !steps.is_empty() {
            self.notices.warn(format!(
                "steps whose files were not synced before a reboot run again; {REPEAT_ASSUMPTION}"
            ));
        }
        Ok(steps)
    }

    fn check_restore(
        &self,
        recorded: &RecordedRun<'_>,
        submission: &Submission,
        plan: &RetryPlan,
    ) -> Result<(), Error> {
        if submission.run == recorded.record.run_id {
            sent_marker::check_not_sent(&self.project, &submission.run)?;
        }
        self.kept_files(recorded, submission, plan, UnknownFile::Refuse)
            .map(drop)
    }

    fn restore(
        &self,
        recorded: &RecordedRun<'_>,
        submission: &mut Submission,
        plan: &RetryPlan,
    ) -> Result<(), Error> {
        // Plan once to learn which paths to lock against the steps of other runs.
        let files = self.kept_files(recorded, submission, plan, UnknownFile::Refuse)?;
        let run = &submission.run;
        let paths = files.locked_paths(self.project.root());
        if paths.is_empty() {
            return Ok(());
        }

        let paths = paths
            .iter()
            .map(|(directory, path)| (*directory, path.as_str()));
        let directories = self.project.lock_directories();
        let _lock = lock_files(&directories, run, paths, |Blocker { step, pattern }| {
            self.notices
                .info(format!("{run}  waits for {step}, which holds `{pattern}`"));
        })?;

        // Plan again, since the files may have changed during the wait.
        let files = self.kept_files(recorded, submission, plan, UnknownFile::Save)?;
        files.restore(&self.project, &self.notices)?;
        if submission.context.in_place_snapshot.is_none() {
            return Ok(());
        }
        // The submission's snapshot was taken before the files were restored.
        crate::recorded_code::replace_snapshot(self, &submission.graph, &mut submission.context)
    }

    fn check_live_retry(&self, run_log: RunLog, selection: &RetrySelection) -> Result<(), Error> {
        overwrite_checks::check_live_retry(&self.project, run_log, selection)
    }

    fn forecast_cache(&self, submission: &Submission, graph: &Graph) -> CacheForecast {
        cache_forecast::forecast(self, submission, graph)
    }
}

impl StandaloneBackend {
    fn kept_files(
        &self,
        recorded: &RecordedRun<'_>,
        submission: &Submission,
        plan: &RetryPlan,
        unknown: UnknownFile,
    ) -> Result<KeptFiles, Error> {
        // Steps that run in a copy of the project fetch their own artifacts.
        if submission.context.code_snapshot.is_some() {
            return Ok(KeptFiles::default());
        }
        KeptFiles::plan(&self.project, &self.file_hashes(), recorded, plan, unknown)
    }
}
