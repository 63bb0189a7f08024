//! Support for steps that run directly in the project directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use dagmar_api::{LocalWorker, RunLog};
use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, LocalCapacity, Task};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::Submission;
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::value::Value;
use dagmar_coordinator_core::retry::RetryPlan;
use dagmar_runs::WorkingTree;
use dagmar_runs::archive::Archive;
use dagmar_runs::dry_run::CacheForecast;
use dagmar_runs::images::ImagesByName;
use dagmar_storage::tree::{Existing, Unpacker};
use dagmar_storage::{BlobStore, InputFingerprints};
use dagmar_submission::local_images;
use dagmar_worker::path_locks::{Blocker, lock_files};

use crate::{
    StandaloneBackend, artifacts, cache_forecast, embedded, input_fingerprints, sent_marker,
};

impl LocalWorker for StandaloneBackend {
    fn capacity(&self, jobs: Option<u32>) -> LocalCapacity {
        embedded::local_capacity(jobs)
    }

    fn check_step_inputs(
        &self,
        task: &Task,
        parameters: &[(Arc<str>, Value)],
        from: &RunId,
    ) -> Result<(), Error> {
        artifacts::check_single_step(&self.project, task, parameters, from)
    }
}

impl WorkingTree for StandaloneBackend {
    fn root(&self) -> &Path {
        self.project.root()
    }

    fn environment(&self, graph: &Graph) -> Result<BTreeMap<String, Option<Digest>>, Error> {
        input_fingerprints::environment_hashes(self.project.root(), self.project.state_dir(), graph)
    }

    fn images(&self, graph: &Graph) -> ImagesByName {
        local_images(graph)
    }

    fn sources_of_live_run(&self, run_log: &RunLog) -> Result<InputFingerprints, Error> {
        let live = self.project.live_dir(&run_log.record.run_id);
        input_fingerprints::collect_at_end(
            self.project.root(),
            &live,
            &run_log.decode_graph()?,
            &run_log.record,
        )
    }

    fn check_restore(
        &self,
        archive: &Archive,
        submission: &Submission,
        plan: &RetryPlan,
    ) -> Result<(), Error> {
        if submission.run == archive.manifest.record.run_id {
            sent_marker::check_not_sent(&self.project, &submission.run)?;
        }
        let restorations = artifacts::to_restore(&self.project, archive, submission, plan)?;
        artifacts::check_restore(&self.project, archive, &restorations)
    }

    fn restore(
        &self,
        archive: &Archive,
        submission: &Submission,
        plan: &RetryPlan,
    ) -> Result<(), Error> {
        let restorations = artifacts::to_restore(&self.project, archive, submission, plan)?;
        if restorations.is_empty() {
            return Ok(());
        }
        let (store, run) = (BlobStore::open(&self.project.catalog())?, &submission.run);
        let paths = restorations
            .iter()
            .flat_map(|it| it.paths.iter().map(|path| (&*it.directory, &**path)));
        let directories = self.project.lock_directories();
        let _lock = lock_files(&directories, run, paths, |Blocker { step, pattern }| {
            self.notices.info(format!("{run}  waits for {step}, which holds `{pattern}`"));
        })?;
        let unpacker = Unpacker::new(&store, Existing::ReplaceFiles);
        restorations.iter().try_for_each(|it| unpacker.unpack(&it.tree, &it.directory))
    }

    fn check_live_retry(&self, run_log: RunLog, selection: &RetrySelection) -> Result<(), Error> {
        artifacts::check_live_retry(&self.project, run_log, selection)
    }

    fn forecast_cache(&self, submission: &Submission, graph: &Graph) -> CacheForecast {
        cache_forecast::forecast(self, submission, graph)
    }
}
