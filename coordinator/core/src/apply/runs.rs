//! Commands that control a run: cancel, pause, resume and archive.
//!
//! A client may repeat a request, so cancel and pause are deduplicated by request id and a digest
//! of their content. A `slot` is the index of a run in the run table, and its *agenda* is its
//! pending work.

use std::sync::Arc;

use dagmar_common::ids::{Digest, RequestId, RunId, RunNo};
use dagmar_common::lease::truncate_reason;
use dagmar_common::namespace::Namespace;

use crate::effect::{ApplyOutput, Refusal, Reply};
use crate::rules::EntryContext;
use crate::state::run::{AgendaItem, StopReason};
use crate::state::run_quota::RunQuotaStatus;
use crate::state::{RunLocation, State};

impl State {
    pub(super) fn on_cancel(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        request: RequestId,
        run: &RunId,
        reason: &str,
    ) -> Reply {
        let content = Digest::of(&[b"cancel\0", run.as_str().as_bytes()].concat());
        self.deduplicated(entry, namespace, request, content, |state| {
            let slot = match state.live_slot(namespace, run) {
                Ok(slot) => slot,
                Err(refusal) => return Reply::Refused(refusal),
            };
            let row = state.runs.get(slot);
            let is_stopping = row.stop.is_some();
            if !is_stopping {
                let reason = truncate_reason(reason).into();
                state.stop(slot, StopReason::Cancelled { reason });
            } else if !row.graph.finalizers.is_empty() && !row.is_force_cancelled {
                // Finalizers survive the first cancel and end with the second.
                state.runs.get_mut(slot).is_force_cancelled = true;
                state.sweep(slot);
            }
            Reply::Done
        })
    }

    /// Pauses a run in the name of the user `by`, or resumes it if `by` is `None`.
    pub(super) fn on_pause(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        request: RequestId,
        run: &RunId,
        by: Option<String>,
        out: &mut ApplyOutput,
    ) -> Reply {
        let mut content = b"pause\0".to_vec();
        content.push(u8::from(by.is_some()));
        content.extend_from_slice(run.as_str().as_bytes());
        self.deduplicated(entry, namespace, request, Digest::of(&content), |state| {
            let slot = match state.live_slot(namespace, run) {
                Ok(slot) => slot,
                Err(refusal) => return Reply::Refused(refusal),
            };
            state.runs.get_mut(slot).paused_by = by.map(Arc::from);
            state.request_children(slot, out);
            state.touch(slot);
            Reply::Done
        })
    }

    pub(super) fn live_slot(&self, namespace: &Namespace, run: &RunId) -> Result<u32, Refusal> {
        let status = match self.runs.by_id[namespace].get(run) {
            None => return Err(Refusal::NoSuchRun { run: run.clone() }),
            Some(RunLocation::Archived(row)) => self.runs.archived[namespace].summary(*row).status,
            Some(RunLocation::Live(slot)) => match self.runs.get(*slot) {
                row if row.is_live() => return Ok(*slot),
                row => row.status,
            },
        };
        Err(Refusal::RunEnded {
            run: run.clone(),
            status,
        })
    }

    pub(super) fn stop(&mut self, slot: u32, stop: StopReason) {
        let run = self.runs.get_mut(slot);
        run.stop = Some(stop);
        // Admit a queued run, because it can end only by working on its agenda.
        run.awaits_admission = false;
        if run.quota_status == RunQuotaStatus::Queued {
            self.runs.set_quota_status(slot, RunQuotaStatus::Uncounted);
        }
        self.sweep(slot);
    }

    /// Queues a sweep, which ends waiting nodes and cancels running ones.
    fn sweep(&mut self, slot: u32) {
        self.runs
            .get_mut(slot)
            .agenda
            .push(AgendaItem::Sweep { row: 0 });
        self.touch(slot);
        self.enqueue_run(slot);
    }

    /// Makes the scheduler re-examine the run's queues.
    pub(crate) fn touch(&mut self, slot: u32) {
        let run = self.runs.get_mut(slot);
        if !run.is_touched {
            run.is_touched = true;
            self.touched.push(slot);
        }
    }

    pub(super) fn on_archived(&mut self, namespace: &Namespace, runs: &[RunNo]) -> Reply {
        self.runs.archived[namespace].position.0 += 1;
        for run in runs {
            let Some(slot) = self.runs.slot(*run) else {
                continue;
            };
            let run = self.runs.get(slot);
            if !run.is_live() && run.namespace == *namespace {
                // The slot is about to be freed, so the scheduler must not visit it in this entry.
                self.touched.retain(|touched| *touched != slot);
                self.remove_from_classes(slot);
                self.runs.archive(slot);
            }
        }

        self.runs
            .forget_archived(namespace, self.ruleset.archived_summaries);
        Reply::Created(self.runs.archived[namespace].position.0)
    }
}
