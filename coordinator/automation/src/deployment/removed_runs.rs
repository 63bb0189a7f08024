//! Records which builds have lost their runs to retention or `dagmar rm`.
//!
//! Such a partition stays done, but a reference to it cannot be resolved. With that in the state,
//! the leader knows which rebuilds would fail without reading the history.

use bincode::{Decode, Encode};
use dagmar_types::ids::RunId;
use dagmar_types::partition::{PartitionId, PartitionRange};

use super::build::Build;
use super::pipeline::DeployedPipeline;

/// One generation of a run that is removed.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RemovedBuild {
    pub partition: Option<PartitionId>,
    pub run: RunId,
    pub generation: u32,
}

impl DeployedPipeline {
    /// The latest builds that are selected, unless their removal is recorded already.
    pub fn builds_to_remove(&self, is_selected: &dyn Fn(&Build) -> bool) -> Vec<RemovedBuild> {
        let whole = self.last_success.iter().map(|build| (None, build));
        let rows = self.partitions.iter();
        let partitioned = rows.filter_map(|(id, row)| Some((Some(id), row.build.as_ref()?)));
        whole
            .chain(partitioned)
            .filter(|(_, build)| build.ended.is_some() && !build.is_removed && is_selected(build))
            .map(|(partition, build)| RemovedBuild {
                partition,
                run: build.run.clone(),
                generation: build.generation,
            })
            .collect()
    }

    pub(crate) fn mark_removed(&mut self, builds: &[RemovedBuild]) {
        for removed in builds {
            let partition = removed.partition.clone().map(PartitionRange::from);
            self.amend_build(
                partition.as_ref(),
                &removed.run,
                removed.generation,
                |build| {
                    build.is_removed = true;
                },
            );
        }
    }
}
