//! Which results of a local run cannot be trusted after a power failure.
//!
//! Steps write to the working tree without a sync. The process of the run syncs in the background,
//! and records the last entry of the log that each sync has covered. A task that ended in a later
//! entry may have lost its files. Whatever depends on it has ended later still, so the order of the
//! log finds the dependants without a search of the graph.

use std::sync::Arc;

use dagmar_run_log::{NodeRecord, NodeStatus, RunLogEntry};
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::NodeKind;
use dagmar_types::ids::{Fence, LogIndex};

use super::{MAY_HAVE_RUN, encode, encode_frame, without_result};
use crate::query::{ClusterTables, NodeRecords};
use crate::state::imported::{ImportedSteps, added_frame_key};
use crate::state::run::RunRow;

/// The results that `Command::DiscardResults` discards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsyncedResults {
    /// The dot paths of the tasks that have ended, and must run again.
    pub steps: SortedSet<Arc<str>>,
    /// Attempts with this fence or a higher one may have used those results.
    pub first_later_fence: Option<Fence>,
    /// The entry of the log in which the first of the tasks ended.
    since: LogIndex,
}

/// The results that a run still has when it restarts after the power failure.
pub struct KeptResults {
    pub(crate) steps: ImportedSteps,
    /// The paths of the approvals and other waits among them that have failed.
    pub(crate) failed_waits: Vec<Arc<str>>,
}

/// A task or a wait. Stubs and composites have no results of their own.
struct Step {
    record: NodeRecord,
    is_wait: bool,
    runs_once: bool,
    /// How many of its attempts come from an imported record.
    imported_attempts: usize,
    /// Whether its result comes from an imported record.
    is_reused: bool,
}

impl UnsyncedResults {
    /// `synced` is the last entry of the log whose steps have their files on disk. Returns None if
    /// no result is in doubt.
    pub fn find(
        cluster: &dyn ClusterTables,
        run: &RunRow,
        synced: LogIndex,
    ) -> Option<UnsyncedResults> {
        let mut steps = SortedSet::new();
        let mut since: Option<LogIndex> = None;
        for step in steps_of(cluster, run) {
            if let Some(index) = step.repeatable_result_index(run)
                && index > synced
            {
                since = Some(since.map_or(index, |earliest| earliest.min(index)));
                steps.insert(step.record.path);
            }
        }
        let since = since?;

        let mut later_fences = Vec::new();
        for step in steps_of(cluster, run) {
            for attempt in step.record.attempts.iter().skip(step.imported_attempts) {
                if attempt.grant_index >= since {
                    later_fences.extend(attempt.logs().map(|log| log.fence));
                }
            }
        }
        Some(UnsyncedResults {
            steps,
            first_later_fence: later_fences.into_iter().min(),
            since,
        })
    }

    /// Collects all other results, and the attempts of all steps. The run must have no leases.
    pub fn kept_results(&self, cluster: &dyn ClusterTables, run: &RunRow) -> KeptResults {
        // The run may not have reached all steps whose records it has imported.
        let mut steps = run.imported.as_deref().cloned().unwrap_or_default();
        let mut failed_waits = Vec::new();
        let mut discarded = SortedSet::new();
        for step in steps_of(cluster, run) {
            let is_kept = self.keeps(&step);
            if step.has_result() && !is_kept {
                discarded.insert(step.record.path.clone());
            }
            let mut record = step.record;
            if is_kept && step.is_wait && record.status == NodeStatus::Failed {
                failed_waits.push(record.path.clone());
            }

            if !is_kept {
                // An imported result stays valid for a step that was not reached yet.
                let has_new_attempts = record.attempts.len() > step.imported_attempts;
                if !has_new_attempts && !self.steps.contains(&record.path) {
                    continue;
                }
                record = without_result(record);
            } else if record.status == NodeStatus::Cancelled && run.stop.is_none() {
                // `fail_fast` has stopped it, for a failure that may not happen again.
                record.status = NodeStatus::Failed;
                record.reason = MAY_HAVE_RUN.into();
            }
            steps
                .records
                .insert(record.path.clone(), encode(record).into());
        }
        import_added_frames(cluster, run, &discarded, &mut steps);
        KeptResults {
            steps,
            failed_waits,
        }
    }

    fn keeps(&self, step: &Step) -> bool {
        let record = &step.record;
        // Everything was synced before such a step started, and again before it was recorded.
        if step.runs_once && record.attempts.len() > step.imported_attempts {
            return step.has_result() || record.status == NodeStatus::Cancelled;
        }
        if !step.has_result() || self.steps.contains(&record.path) {
            return false;
        }
        // A later approval is requested again, because it may be about a discarded result.
        step.is_reused || record.end_index.is_some_and(|index| index < self.since)
    }
}

impl Step {
    fn new(run: &RunRow, kind: NodeKind, record: NodeRecord) -> Step {
        let imported = run.imported.as_ref().and_then(|all| all.get(&record.path));
        Step {
            is_wait: matches!(kind, NodeKind::Wait(_)),
            runs_once: run.graph.graph.runs_once(kind),
            imported_attempts: imported.as_ref().map_or(0, |old| old.attempts.len()),
            is_reused: imported.is_some_and(|old| old.status == record.status),
            record,
        }
    }

    fn has_result(&self) -> bool {
        matches!(
            self.record.status,
            NodeStatus::Succeeded | NodeStatus::Failed
        )
    }

    /// The entry of this log that recorded the result of a task that may be repeated.
    fn repeatable_result_index(&self, run: &RunRow) -> Option<LogIndex> {
        if self.runs_once || !self.has_result() {
            return None;
        }
        let attempt = self.record.attempts.last()?;
        if !self.is_reused {
            return self.record.end_index;
        }
        // An earlier generation had another log, and its files were synced when this one started.
        // But the retry of an item in a live run also reuses results, which come from this log.
        (attempt.started_at >= run.submitted).then_some(attempt.record_index)
    }
}

/// Calls and streamed items keep their numbers, and their ends unless one of their steps is among
/// the `discarded` ones.
fn import_added_frames(
    cluster: &dyn ClusterTables,
    run: &RunRow,
    discarded: &SortedSet<Arc<str>>,
    steps: &mut ImportedSteps,
) {
    for entry in NodeRecords::new(cluster, run, None) {
        let mut frame = match entry {
            RunLogEntry::Frame(frame) if frame.added.is_some() => frame,
            _ => continue,
        };
        let prefix: Arc<str> = format!("{}.", frame.path).into();
        let next_discarded = discarded.range(prefix.clone()..).next();
        let has_result = matches!(frame.status, NodeStatus::Succeeded | NodeStatus::Failed);
        if !has_result || next_discarded.is_some_and(|path| path.starts_with(&*prefix)) {
            frame = frame.reserved();
        }
        steps
            .records
            .insert(added_frame_key(&frame), encode_frame(frame).into());
    }
}

/// Lists the tasks and waits of a run. Map items that share one record are left out, because they
/// have no attempts except imported ones.
fn steps_of<'a>(
    cluster: &'a dyn ClusterTables,
    run: &'a RunRow,
) -> impl Iterator<Item = Step> + 'a {
    NodeRecords::new(cluster, run, None)
        .tasks_and_waits()
        .map(move |(kind, record)| Step::new(run, kind, record))
}
