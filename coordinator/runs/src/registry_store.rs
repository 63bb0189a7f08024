//! The storage that a backend provides for the operations in the `results` module.
//!
//! The registry holds the aliases, and says which runs are invalidated or stale. The lineage files
//! record what removed runs were built from. A project directory and a cluster each implement these
//! traits.

use std::sync::Arc;

use dagmar_automation::deployment::{Backfills, BuildSource, DeployedPipeline, RemovedBuild};
use dagmar_cache::CachedResult;
use dagmar_history::store::LineageFiles;
use dagmar_results::{RegistryChange, ResultRegistry};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;

pub trait RegistryStore {
    fn registry(&self) -> Result<Arc<ResultRegistry>, Error>;

    /// Applies a change, and returns once it is durable.
    fn change_registry(&self, change: RegistryChange) -> Result<(), Error>;

    /// Runs `work` while no other such work runs. Removals, changes of aliases and new backfills use
    /// this, so that nothing comes to rely on a run that is about to be removed.
    fn with_removal_lock<T>(&self, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error>;

    fn drop_cached_results(&self, is_bad: &dyn Fn(&CachedResult) -> bool) -> Result<(), Error>;

    /// The runs whose results live runs refer to, each with one of those live runs.
    fn live_references(&self) -> Result<SortedMap<RunId, RunId>, Error>;

    /// All deployed pipelines by name. A directory has none.
    fn deployed_pipelines(&self) -> Result<SortedMap<Arc<str>, Arc<DeployedPipeline>>, Error> {
        Ok(SortedMap::new())
    }

    /// For each result with these sources, why it is stale. Sources are in deployed pipelines, so in a
    /// directory only an invalidation makes anything stale.
    fn why_stale(&self, results: Vec<Vec<BuildSource>>) -> Result<Vec<Option<String>>, Error> {
        Ok(vec![None; results.len()])
    }

    fn backfills(&self) -> Result<Backfills, Error> {
        Ok(Backfills::default())
    }

    /// Tells a deployed pipeline that the runs of these builds are about to be removed.
    fn mark_removed(&self, _pipeline: Arc<str>, _builds: Vec<RemovedBuild>) -> Result<(), Error> {
        Ok(())
    }

    fn lineage_files(&self) -> &dyn LineageFiles;
}
