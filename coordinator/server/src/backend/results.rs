//! Implements [`RegistryStore`] for a cluster.
//!
//! The registry of aliases and invalidated runs is part of the replicated state. The leader also
//! copies it to the store, so that restoring an older backup does not lose later changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{
    Backfills, BuildSource, DeployedPipeline, PipelineChange, RemovedBuild,
};
use dagmar_cache::CachedResult;
use dagmar_daemon::budgets::abandonment::lock_unless_abandoned;
use dagmar_history::store::LineageFiles;
use dagmar_results::{RegistryChange, ResultRegistry};
use dagmar_run_log::RunStatus;
use dagmar_runs::results::{RegistryStore, invalidation};
use dagmar_state_machine::command::Command;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;
use parking_lot::Mutex;

use super::ClusterBackend;

/// The state of this module, which all clones of a [`ClusterBackend`] share.
#[derive(Default)]
pub(super) struct RegistryAccess {
    /// Keeps a run from being removed while an alias is moved to it, or a backfill is planned.
    removal_lock: Arc<Mutex<()>>,
    /// The latest revision that this coordinator has copied to the store.
    saved_revision: AtomicU64,
}

impl ClusterBackend {
    pub(crate) fn removal_lock(&self) -> Arc<Mutex<()>> {
        self.registry_access.removal_lock.clone()
    }

    /// Copies the registry to the store, and finishes the searches for runs that depend on an
    /// invalidated one. A failed call or an earlier leader may have left either undone. Does
    /// nothing on a follower.
    pub(crate) fn maintain_registry(&self) -> Result<(), Error> {
        if !self.history.is_leader() {
            return Ok(());
        }
        self.save_registry()?;
        invalidation::finish_searches(self)
    }

    fn save_registry(&self) -> Result<(), Error> {
        let registry = self.registry()?;
        let saved = &self.registry_access.saved_revision;
        if registry.revision() > saved.load(Ordering::Relaxed) {
            self.history.store().save_registry(&registry)?;
            saved.fetch_max(registry.revision(), Ordering::Relaxed);
        }
        Ok(())
    }
}

impl RegistryStore for ClusterBackend {
    fn registry(&self) -> Result<Arc<ResultRegistry>, Error> {
        Ok(self.live.scoped().read(|state| state.results().clone())?)
    }

    fn change_registry(&self, change: RegistryChange) -> Result<(), Error> {
        self.history
            .driver()
            .cluster()
            .propose_durably(&Command::Automation(AutomationCommand::Results {
                namespace: self.live.namespace.clone(),
                change: Box::new(change),
            }))?;
        // The change has taken effect, so the call must not fail. The sweeper tries again.
        if let Err(error) = self.save_registry() {
            tracing::warn!("cannot copy the aliases to the store; will retry: {error}");
        }
        Ok(())
    }

    fn with_removal_lock<T>(&self, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let _guard = lock_unless_abandoned(&self.registry_access.removal_lock)?;
        work()
    }

    fn drop_cached_results(&self, is_bad: &dyn Fn(&CachedResult) -> bool) -> Result<(), Error> {
        self.blobs.drop_cached_results(is_bad)
    }

    fn live_references(&self) -> Result<SortedMap<RunId, RunId>, Error> {
        Ok(self.live.scoped().read(|state| {
            let mut references = SortedMap::new();
            for run in state
                .runs()
                .filter(|run| run.status() == RunStatus::Running)
            {
                for target in run.context().reference_targets() {
                    references.insert(RunId::new(&target.run_id), run.run_id().clone());
                }
            }
            references
        })?)
    }

    fn backfills(&self) -> Result<Backfills, Error> {
        let live = self.live.scoped();
        Ok(live.read(|state| state.deployments().backfills().clone())?)
    }

    fn mark_removed(&self, pipeline: Arc<str>, builds: Vec<RemovedBuild>) -> Result<(), Error> {
        let command =
            PipelineChange::RemoveRuns(builds).into_command(self.live.namespace.clone(), pipeline);
        let cluster = self.history.driver().cluster();
        cluster.propose_durably(&command.into())?;
        Ok(())
    }

    fn deployed_pipelines(&self) -> Result<SortedMap<Arc<str>, Arc<DeployedPipeline>>, Error> {
        Ok(self.live.scoped().read(|state| {
            let pipelines = state.deployments().iter();
            pipelines
                .map(|(name, pipeline)| (name.clone(), pipeline.clone()))
                .collect()
        })?)
    }

    fn why_stale(&self, results: Vec<Vec<BuildSource>>) -> Result<Vec<Option<String>>, Error> {
        if results.iter().all(Vec::is_empty) {
            return Ok(vec![None; results.len()]);
        }
        self.status.read(&self.live.scoped(), |reconciler| {
            let reasons = results
                .into_iter()
                .map(|sources| reconciler.why_stale(sources));
            reasons.collect()
        })
    }

    fn lineage_files(&self) -> &dyn LineageFiles {
        self.history.store()
    }
}
