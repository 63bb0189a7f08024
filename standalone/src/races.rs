//! Connects the race detector in the worker of a local run to its coordinator, and collects the
//! warnings for the end of the run.

use std::sync::Arc;

use dagmar_files::RunSteps;
use dagmar_raft_io::handle::DriverHandle;
use dagmar_run_log::{NodeRecord, NodeStatus, RunLogEntry, RunStatus};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::race::Race;

/// Further races are not printed.
const PRINTED_MAX: usize = 5;

/// A read fails only if the coordinator has stopped, and so takes no more outcomes.
pub(crate) struct CoordinatorSteps {
    pub(crate) coordinator: DriverHandle,
    pub(crate) is_resumed: bool,
}

impl RunSteps for CoordinatorSteps {
    fn unordered_with(&self, fence: Fence, steps: SortedSet<Arc<str>>) -> SortedSet<Arc<str>> {
        let all = steps.clone();
        let unordered = self
            .coordinator
            .read(move |state| state.steps_unordered_with(fence, steps));
        unordered.unwrap_or(all)
    }

    fn earlier_traces(&self) -> Vec<(Arc<str>, Digest)> {
        let is_resumed = self.is_resumed;
        let traces = self.coordinator.read(move |state| {
            let mut traces = SortedMap::new();
            let mut add = |step: NodeRecord| {
                if let Some(trace) = step.metadata.trace
                    && step.status == NodeStatus::Succeeded
                {
                    traces.insert(step.path, trace);
                }
            };
            for run in state.runs() {
                run.for_each_imported_step(&mut add);
                if !is_resumed {
                    continue;
                }
                for entry in run.node_records() {
                    if let RunLogEntry::Node(step) = entry {
                        add(step);
                    }
                }
            }
            Vec::from_iter(traces)
        });
        traces.unwrap_or_default()
    }
}

/// The first race between each pair of tasks.
#[derive(Default)]
pub(crate) struct RaceSummary {
    by_tasks: SortedMap<[String; 2], Race>,
}

impl RaceSummary {
    pub fn add(&mut self, race: &Race) {
        let mut tasks = race.tasks();
        tasks.sort();
        if race.is_error || !self.by_tasks.contains_key(&tasks) {
            self.by_tasks.insert(tasks, race.clone());
        }
    }

    pub fn warnings(&self, status: RunStatus) -> Vec<String> {
        // A run that has failed has the error as its reason.
        let is_reason = |race: &Race| race.is_error && status == RunStatus::Failed;
        let races = self.by_tasks.values().filter(|race| !is_reason(race));
        races
            .take(PRINTED_MAX)
            .map(|race| format!("{race}\n  help: {}", race.help()))
            .collect()
    }
}
