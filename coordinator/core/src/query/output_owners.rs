//! Finds the runs to which the output of attempts belongs. Workers label output only with a fence.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_common::ids::{Fence, RunId, ShortWorkerId, WorkerNo};
use dagmar_common::namespace::Namespace;

use crate::state::State;
use crate::state::run::RunRow;

/// An attempt, and the worker that claims to have run it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkerAttempt {
    pub worker: ShortWorkerId,
    pub fence: Fence,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutputOwner {
    pub namespace: Namespace,
    pub run: RunId,
    pub generation: u32,
}

impl State {
    /// The runs of these attempts. Leaves out those whose run is not in the state, and those that
    /// were leased to another worker.
    pub fn output_owners(
        &self,
        mut wanted: BTreeSet<WorkerAttempt>,
    ) -> BTreeMap<WorkerAttempt, OutputOwner> {
        let source_of = |worker: WorkerNo, fence| WorkerAttempt {
            worker: self.workers.get(worker).id.short(),
            fence,
        };

        let mut owners = BTreeMap::new();
        for source in &wanted {
            if let Some(lease) = self.leases.get(source.fence)
                && source_of(lease.worker, source.fence) == *source
            {
                owners.insert(*source, owner(self.runs.get(lease.slot)));
            }
        }
        wanted.retain(|source| !owners.contains_key(source));

        // Ended attempts have no index by fence. Most are too old to need a lookup in `wanted`.
        let Some(oldest) = wanted.iter().map(|source| source.fence).min() else {
            return owners;
        };
        for (_, run) in self.runs.unarchived() {
            for trial in run.trials.iter() {
                if let Some(log) = trial.details.as_ref().and_then(|details| details.log)
                    && log.fence >= oldest
                    && let Some(source) = wanted.take(&source_of(trial.worker, log.fence))
                {
                    owners.insert(source, owner(run));
                }
            }
        }
        owners
    }
}

fn owner(run: &RunRow) -> OutputOwner {
    OutputOwner {
        namespace: run.namespace.clone(),
        run: run.id.clone(),
        generation: run.generation,
    }
}
