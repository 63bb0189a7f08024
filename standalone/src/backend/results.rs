//! Implements [`RegistryStore`] for the runs of a project directory.
//!
//! The operations on the registry of aliases and invalidated runs are in `dagmar-runs`, and
//! `result_registry` reads and writes its file.

use std::sync::Arc;

use dagmar_cache::{CachedResult, ResultCache};
use dagmar_history::store::LineageFiles;
use dagmar_results::{RegistryChange, ResultRegistry};
use dagmar_runs::RunBackend;
use dagmar_runs::results::RegistryStore;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::ids::RunId;

use super::StandaloneBackend;
use crate::result_registry;

impl RegistryStore for StandaloneBackend {
    fn registry(&self) -> Result<Arc<ResultRegistry>, Error> {
        result_registry::read(&self.project).map(Arc::new)
    }

    fn change_registry(&self, change: RegistryChange) -> Result<(), Error> {
        if let Some(bundle) = &self.bundle {
            return Err(Error::new(Code::Usage, "an exported run cannot be changed")
                .with_help(format!("dagmar import {}", shell_quote(bundle))));
        }
        result_registry::change(&self.project, [change])
    }

    fn with_removal_lock<T>(&self, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let _lock = result_registry::lock_removals(&self.project)?;
        work()
    }

    fn drop_cached_results(&self, is_bad: &dyn Fn(&CachedResult) -> bool) -> Result<(), Error> {
        ResultCache::next_to(&self.project.catalog()).drop_results(is_bad)
    }

    fn live_references(&self) -> Result<SortedMap<RunId, RunId>, Error> {
        let mut references = SortedMap::new();
        for run in self.live_outlines()? {
            let live_run = &run.run_id;
            // A run that cannot be read must not block all removals. It loses nothing that it needs,
            // because it has its values already, and no file is deleted while it is unreadable.
            let Ok(run_log) = self.with_run(live_run, |access| access.run_log(live_run)) else {
                continue;
            };
            for target in run_log.record.context.reference_targets() {
                references.insert(RunId::new(&target.run_id), live_run.clone());
            }
        }
        Ok(references)
    }

    fn lineage_files(&self) -> &dyn LineageFiles {
        &self.project
    }
}
