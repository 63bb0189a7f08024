//! A copy of the deployed pipelines of one namespace, for use outside the state machine's thread.
//!
//! The copy shares its memory with the state. Bringing it up to date costs that thread one pointer
//! for each pipeline that has changed.
//!
//! The reconciler derives the status of partitions from this copy, the [`Facts`]. Each change in a
//! namespace has a sequence number, its [`Stamp`], so an update fetches only the newer changes.

use std::sync::Arc;

use dagmar_results::ResultRegistry;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::partition::PartitionNo;

use crate::deployment::{Backfills, DeployedPipeline, DeploymentChanges, Stamp};

#[derive(Debug, Default)]
pub(super) struct Facts {
    /// The latest change that this copy has.
    pub(crate) seen: Stamp,
    pub(crate) is_in_maintenance: bool,
    pub(crate) backfills: Backfills,
    /// For the targets of aliases. No status depends on them.
    pub(crate) results: Arc<ResultRegistry>,
    pub(crate) pipelines: SortedMap<Arc<str>, Arc<DeployedPipeline>>,
    /// For each pipeline, which need not be deployed, those whose settings depend on it.
    dependants: SortedMap<Arc<str>, SortedSet<Arc<str>>>,
}

/// How one pipeline differs from its previous copy.
pub(super) struct Difference {
    pub(crate) name: Arc<str>,
    /// Whether it was added, removed or reset, so that none of its earlier records is left.
    pub(crate) is_replaced: bool,
    /// Whether it was replaced, or has other settings or adoptions, or was paused, resumed, withdrawn
    /// or reinstated.
    pub(crate) is_redefined: bool,
    /// Whether it has no partitions, and the record of its latest build has changed.
    pub(crate) has_new_result: bool,
    /// Whether it was replaced, or has other partitions or dependencies. Its own partitions and those
    /// of its dependants may then need other inputs.
    pub(crate) has_new_requirements: bool,
    /// The periods whose builds, adoptions or objects have changed.
    pub(crate) changed_periods: SortedSet<PartitionNo>,
    /// The periods for which a leader has recorded or taken back an alert or a time.
    pub(crate) observed_periods: SortedSet<PartitionNo>,
}

impl Difference {
    fn of_removal(name: Arc<str>) -> Self {
        Difference {
            name,
            is_replaced: true,
            is_redefined: true,
            has_new_result: false,
            has_new_requirements: true,
            changed_periods: SortedSet::new(),
            observed_periods: SortedSet::new(),
        }
    }

    fn between(name: Arc<str>, old: Option<&DeployedPipeline>, new: &DeployedPipeline) -> Self {
        let Some(old) = old.filter(|old| old.reset == new.reset) else {
            return Difference {
                changed_periods: recorded_periods(new),
                has_new_result: new.last_build.is_some(),
                ..Difference::of_removal(name)
            };
        };
        let mut observed_periods = new.observations.added_since(&old.observations);
        observed_periods.extend(old.observations.added_since(&new.observations));
        let changed_rows = new.partitions.changed_since(old.changed);
        let mut changed_periods = SortedSet::from_iter(changed_rows.map(|(id, _)| id.number));
        if old.adoptions.changed != new.adoptions.changed {
            changed_periods.extend(new.adoptions.periods_changed_since(old.adoptions.changed));
        }
        Difference {
            name,
            is_replaced: false,
            is_redefined: old.settings != new.settings
                || old.expectations != new.expectations
                || old.paused_by != new.paused_by
                || old.adoptions.changed != new.adoptions.changed
                || old.rollout.is_withdrawn() != new.rollout.is_withdrawn(),
            has_new_result: old.last_build != new.last_build,
            has_new_requirements: old.settings.partition != new.settings.partition
                || old.expectations != new.expectations
                || old.settings.dependencies().ne(new.settings.dependencies()),
            changed_periods,
            observed_periods,
        }
    }
}

/// The periods with a partition that has a row, or is adopted.
pub(super) fn recorded_periods(pipeline: &DeployedPipeline) -> SortedSet<PartitionNo> {
    let rows = pipeline.partitions.iter().map(|(id, _)| id.number);
    rows.chain(pipeline.adoptions.periods()).collect()
}

impl Facts {
    pub fn get(&self, name: &str) -> Option<&DeployedPipeline> {
        self.pipelines.get(name).map(Arc::as_ref)
    }

    /// The pipelines whose current settings depend on `name`, which can include itself.
    pub fn dependants(&self, name: &str) -> impl Iterator<Item = &Arc<str>> + use<'_> {
        self.dependants.get(name).into_iter().flatten()
    }

    pub fn update(&mut self, changes: DeploymentChanges) -> Vec<Difference> {
        self.seen = changes.stamp;
        self.is_in_maintenance = changes.is_in_maintenance;
        self.backfills = changes.backfills;
        self.results = changes.results;

        let mut differences = Vec::new();
        if let Some(remaining) = changes.remaining {
            let mut removed: Vec<Arc<str>> = self.pipelines.keys().cloned().collect();
            removed.retain(|name| remaining.binary_search(name).is_err());
            for name in removed {
                self.remove(&name);
                differences.push(Difference::of_removal(name));
            }
        }
        for (name, pipeline) in changes.changed {
            let old = self.remove(&name);
            differences.push(Difference::between(name.clone(), old.as_deref(), &pipeline));
            self.insert(name, pipeline);
        }
        differences
    }

    fn insert(&mut self, name: Arc<str>, pipeline: Arc<DeployedPipeline>) {
        for dependency in pipeline.settings.dependencies() {
            let dependants = self.dependants.entry(dependency.pipeline.as_str().into());
            dependants.or_default().insert(name.clone());
        }
        self.pipelines.insert(name, pipeline);
    }

    fn remove(&mut self, name: &str) -> Option<Arc<DeployedPipeline>> {
        let pipeline = self.pipelines.remove(name)?;
        for dependency in pipeline.settings.dependencies() {
            let upstream = dependency.pipeline.as_str();
            if let Some(dependants) = self.dependants.get_mut(upstream) {
                dependants.remove(name);
                if dependants.is_empty() {
                    self.dependants.remove(upstream);
                }
            }
        }
        Some(pipeline)
    }
}
