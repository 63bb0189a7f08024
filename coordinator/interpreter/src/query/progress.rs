//! The progress of a run as users see it: what holds it back, and how far each step has come.

use dagmar_run_log::watch::StepProgress;
use dagmar_run_log::{AttemptStatus, NodeCounts, NodeRecord, NodeStatus, RunHold};
use dagmar_types::ids::{Fence, NodeNo, SectionNo};
use dagmar_types::time::{Span, WallTime};
use std::sync::Arc;

use super::records::FrameLocation;
use super::running::RunningTrials;
use crate::state::node::EndReason;
use crate::state::run::{RunQuotaStatus, RunRow};
use crate::state::trial::TrialRow;

impl RunRow {
    /// The name under which the run is listed. It falls back to the graph's name as the archive
    /// does, so that archiving does not rename a run.
    pub fn pipeline(&self) -> &str {
        match self.context.fields.pipeline() {
            "" => &self.graph.graph.name,
            name => name,
        }
    }

    /// What holds the run back, if anything.
    pub fn hold(&self) -> Option<RunHold> {
        if self.stop.is_some() {
            None
        } else if self.paused_by.is_some() {
            self.is_live().then_some(RunHold::Paused)
        } else if self.quota_status == RunQuotaStatus::Queued || self.awaits_admission {
            Some(RunHold::Queued)
        } else if self.awaiting_approval.is_empty() {
            None
        } else {
            Some(RunHold::AwaitingApproval)
        }
    }

    /// The root's steps in order of declaration.
    pub fn root_steps<'a>(
        &'a self,
        running: Option<&'a RunningTrials>,
    ) -> impl Iterator<Item = StepProgress> + use<'a> {
        let steps = self.graph.graph.root().steps();
        steps.map(move |node_no| self.step_progress(node_no, running))
    }

    fn step_progress(&self, node_no: NodeNo, running: Option<&RunningTrials>) -> StepProgress {
        let root = SectionNo(0);
        let first = self.frames.get(0).first_row;
        let node = self.nodes.get(first + node_no.0);
        let fence = Fence(node.fence);
        let step = self.step_in(
            FrameLocation::Open { first },
            root,
            node_no,
            &Arc::default(),
        );
        let summary = &step.summary;
        let group = self.group_of(&step);
        let trial = self.last_trial(summary);
        // A running composite is `Leased` too, and a leased task may still be queued on its worker.
        let is_leased = summary.status == NodeStatus::Leased && group.is_none();
        let is_running = is_leased && running.is_none_or(|running| running.contains(fence));

        let imported = self.imported(root, node_no, &[]);
        let earlier_attempts = imported.as_ref().map_or(0, NodeRecord::last_attempt);
        let reused = match summary.end_reason {
            EndReason::Reused => imported,
            _ => None,
        };

        let last = match trial {
            Some(trial) => Some(LastAttempt::of_trial(trial, earlier_attempts)),
            None => reused.as_ref().and_then(LastAttempt::of_record),
        };
        let is_cached = match &reused {
            Some(reused) => reused.metadata.is_cache_hit(),
            None => summary.status == NodeStatus::Succeeded && trial.is_some_and(is_cache_hit),
        };
        let reason = match reused {
            Some(reused) => reused.reason,
            None => self.describe_end(&step).into(),
        };

        StepProgress {
            name: self.graph.graph.root().name(node_no).into(),
            status: if is_leased && !is_running {
                NodeStatus::Ready
            } else {
                summary.status
            },
            // A lost attempt does not use up its number, so this is not always `last.number + 1`.
            attempt: if is_running {
                earlier_attempts + u32::from(node.failed_attempts) + 1
            } else {
                last.map_or(0, |last| last.number)
            },
            started_at: if is_running {
                running.and_then(|running| running.started_at(fence))
            } else {
                last.map(|last| last.started_at)
            },
            duration: last
                .filter(|last| summary.status.has_ended() && last.status.has_duration())
                .map(|last| last.duration),
            is_map: group
                .is_some_and(|group| self.composite(group).is_map() || group.calls.is_some()),
            frame_count: group.map_or(0, |group| group.frame_count()),
            succeeded_frame_count: group.map_or(0, |group| group.succeeded_frame_count()),
            failed_frame_count: group.map_or(0, |group| group.failed_frame_count()),
            counts: group.map_or_else(NodeCounts::default, |group| group.counts),
            reason,
            is_cached,
        }
    }
}

/// What the progress of a step shows of its latest ended attempt.
#[derive(Clone, Copy)]
struct LastAttempt {
    number: u32,
    status: AttemptStatus,
    started_at: WallTime,
    duration: Span,
}

impl LastAttempt {
    fn of_trial(trial: &TrialRow, earlier_attempts: u32) -> Self {
        LastAttempt {
            number: earlier_attempts + u32::from(trial.number),
            status: trial.status,
            started_at: trial.started_at,
            duration: trial.duration,
        }
    }

    fn of_record(record: &NodeRecord) -> Option<Self> {
        let attempt = record.attempts.last()?;
        Some(LastAttempt {
            number: attempt.number,
            status: attempt.status,
            started_at: attempt.started_at,
            duration: attempt.duration,
        })
    }
}

fn is_cache_hit(trial: &TrialRow) -> bool {
    let details = trial.details.as_ref();
    details.is_some_and(|details| details.metadata.is_cache_hit())
}
