//! The changes to the pipelines of a namespace, for a leader that keeps its own copy of them.

use std::sync::Arc;

use dagmar_results::ResultRegistry;

use super::backfill::Backfills;
use super::build::Stamp;
use super::pipeline::DeployedPipeline;
use crate::state::AutomationView;

/// What has happened to the pipelines of a namespace since some stamp.
#[derive(Debug)]
pub struct DeploymentChanges {
    pub(crate) stamp: Stamp,
    pub(crate) is_in_maintenance: bool,
    pub(crate) backfills: Backfills,
    pub(crate) results: Arc<ResultRegistry>,
    pub(crate) changed: Vec<(Arc<str>, Arc<DeployedPipeline>)>,
    /// The names of all pipelines, in order. They are listed only after a removal.
    pub(crate) remaining: Option<Vec<Arc<str>>>,
}

impl AutomationView<'_> {
    pub fn changes_since(self, seen: Stamp) -> DeploymentChanges {
        let all = self.deployments();
        // The stamp goes back only when the whole namespace is removed.
        let has_removals = all.last_removal() > seen || all.stamp() < seen;
        let changed = all.changed_since(seen);
        DeploymentChanges {
            stamp: all.stamp(),
            is_in_maintenance: self.is_in_maintenance(),
            backfills: all.backfills().clone(),
            results: self.results().clone(),
            changed: changed
                .map(|(name, pipeline)| (name.clone(), pipeline.clone()))
                .collect(),
            remaining: has_removals.then(|| all.iter().map(|(name, _)| name.clone()).collect()),
        }
    }
}
