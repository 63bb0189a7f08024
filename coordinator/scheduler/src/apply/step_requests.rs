//! Applies the requests with which a running step adds calls or items to its run.
//!
//! A worker resends requests until it learns that they were accepted, so duplicates are normal. So
//! are requests from a process that was given up for lost, and whose step runs elsewhere by now.

use dagmar_interpreter::retry::{CallReuse, RetryPlan, RetryPlanner};
use dagmar_interpreter::rules::calls::CallError;
use dagmar_interpreter::rules::retry_step::RestartTarget;
use dagmar_interpreter::rules::streams::StreamError;
use dagmar_interpreter::state::budget::Threshold;
use dagmar_interpreter::state::calls::Cleanup;
use dagmar_interpreter::state::footprint;
use dagmar_interpreter::state::run::{RunRow, parent_of};
use dagmar_run_log::retry::RetrySelection;
use dagmar_state_types::effect::{ApplyOutput, CallRerun, EntryContext};
use dagmar_state_types::exceeded::LimitExceeded;
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::{Fence, RunNo, WorkerId};
use dagmar_types::lease::{CallOutcome, StepRequest, StepRequests};
use dagmar_types::namespace::Namespace;
use thiserror::Error;

use crate::state::SchedulerState;

/// Why a request is refused, which fails its step.
#[derive(Debug, Error)]
enum RequestError {
    #[error(
        "cannot add work to the run, because its submitter `{0}` may no longer start runs here; \
         somebody who may can retry it"
    )]
    NotPermitted(String),
    #[error("cannot add work to the run: {0}")]
    Limit(#[from] LimitExceeded),
    #[error("this step cannot yield items, because no map with `stream` reads its list")]
    NotAProducer,
    #[error("cannot add work to the run: {0}")]
    Invalid(String),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Stream(#[from] StreamError),
}

/// Tells whether the submitter of this name may still start runs in the namespace.
type SubmitterCheck<'a> = &'a dyn Fn(&str, &Namespace) -> bool;

/// The trial from which requests come.
#[derive(Clone, Copy)]
struct Requester {
    fence: Fence,
    /// The index of its run in the run table.
    run_index: u32,
    /// The index of its node within that run.
    row: u32,
}

impl SchedulerState {
    /// Applies the requests that are new. They are numbered consecutively, starting at `first`.
    pub fn on_step_requests(
        &mut self,
        entry: EntryContext,
        worker: WorkerId,
        StepRequests {
            fence,
            first,
            requests,
        }: StepRequests,
        may_submit: SubmitterCheck<'_>,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Reply {
        // A lease leaves the table when its step ends or is granted again. Until then even an
        // expired one counts, because its outcome would, and that relies on its requests.
        let lease = self
            .worker_no(worker)
            .and_then(|worker| self.own_lease(worker, fence));
        let Some(lease) = lease else {
            return Reply::Dropped;
        };
        let run_index = lease.run_index;
        let row = lease.node;
        if self.runs.get(run_index).nodes.get(row).fence != fence.0 {
            return Reply::Dropped;
        }

        // After a gap nothing is accepted. The report tells the worker where to continue.
        let accepted = self.runs.get(run_index).accepted_request_count(row);
        if let Some(duplicates) = accepted.checked_sub(first) {
            let count = accepted.max(first + requests.len() as u64);
            self.runs.get_mut(run_index).accept_requests(row, count);

            let requester = Requester {
                fence,
                run_index,
                row,
            };
            for request in requests.into_iter().skip(duplicates as usize) {
                *units += 1;
                if let Err(error) =
                    self.apply_request(entry, requester, request, may_submit, units, out)
                {
                    self.turn(run_index, entry, out)
                        .fail_owner(row, error.to_string());
                }
            }
        }

        self.turn(run_index, entry, out).report_progress(row);
        self.rerun_calls(entry, units, out);
        self.enqueue_run(run_index);
        Reply::Done
    }

    fn apply_request(
        &mut self,
        entry: EntryContext,
        Requester {
            fence,
            run_index,
            row,
        }: Requester,
        request: StepRequest,
        may_submit: SubmitterCheck<'_>,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Result<(), RequestError> {
        // The requests of a step that is being stopped count as accepted all the same, because its
        // worker holds back the outcome until they are.
        let run = self.runs.get(run_index);
        let has_ended = run.nodes.get(row).status.has_ended();
        let is_ignored = match run.cleanup_of(row) {
            Some(cleanup) => cleanup == Cleanup::Stopped,
            None if matches!(request, StepRequest::CleanUp { .. }) => false,
            None => self.turn(run_index, entry, out).expects_cancellation(row),
        };
        if has_ended || is_ignored {
            return Ok(());
        }
        if let Some(bytes) = footprint::of_request(&request) {
            let run = self.runs.get(run_index);
            check_submitter(self.outermost_run(run), may_submit)?;
            self.check_room(&run.namespace, bytes, Threshold::RefuseAll)?;
        }

        let mut turn = self.turn(run_index, entry, out);
        match request {
            StepRequest::Define {
                definition,
                document,
            } => turn.on_define(row, definition, document)?,
            StepRequest::Call(call) => turn.on_call(row, call)?,
            StepRequest::Cancel(key) => turn.on_cancel_call(row, key)?,
            StepRequest::CleanUp { has_timed_out } => turn.on_clean_up(row, has_timed_out)?,
            StepRequest::Raised { unwinding_call } => turn.on_raised(row, unwinding_call)?,
            StepRequest::Yield(_) | StepRequest::EndOfItems if !turn.run.produces_items(row) => {
                return Err(RequestError::NotAProducer);
            }
            StepRequest::Yield(item) => turn.on_yield(row, &item)?,
            StepRequest::EndOfItems => turn.on_end_of_items(row),
            StepRequest::Invalid(reason) => return Err(RequestError::Invalid(reason)),
            StepRequest::Wait | StepRequest::Resume => {
                // Any other step has nothing to wait for, and would only evade its quota.
                if turn.run.added_work(row).is_some() {
                    self.set_waiting(fence, request == StepRequest::Wait);
                }
                return Ok(());
            }
        }
        *units += turn.units;
        Ok(())
    }

    /// The run on whose behalf a child run works, or else `run` itself. A child names the first
    /// submitter of its parent, even if a schedule has started that, or somebody else has retried it.
    fn outermost_run<'a>(&'a self, mut run: &'a RunRow) -> &'a RunRow {
        while let Some(parent) = parent_of(&run.context.fields, run.generation)
            && let Some(run_index) = self.runs.index_of(RunNo(parent.run_number))
        {
            run = self.runs.get(run_index);
        }
        run
    }

    /// Restarts the failed and cancelled calls that their functions have made again. As in the
    /// retry of a run, the steps in them that have succeeded keep their results.
    pub(super) fn rerun_calls(
        &mut self,
        entry: EntryContext,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) {
        for rerun in std::mem::take(&mut out.call_reruns) {
            let CallRerun {
                run_index,
                group,
                frame,
            } = rerun;
            let run = self.runs.get(run_index);
            if !run.can_rerun_call(group, frame) {
                continue;
            }

            if let Some(plan) = self.plan_rerun(rerun) {
                let mut turn = self.turn(run_index, entry, out);
                *units += turn.import_plan(plan);
                turn.queue_call(group, frame);
            } else {
                let outcome = CallOutcome::Failed(run.call_failure(group, frame));
                self.turn(run_index, entry, out)
                    .deliver_call(group, frame, outcome);
            }
            self.enqueue_run(run_index);
        }
    }

    /// None if the call cannot run again without repeating a step that has `idempotent: false`.
    fn plan_rerun(
        &self,
        CallRerun {
            run_index,
            group,
            frame,
        }: CallRerun,
    ) -> Option<RetryPlan> {
        let run = self.runs.get(run_index);
        let group_row = run.groups.get(group);
        let indices = group_row.indices.iter().copied().chain([frame]).collect();
        // A failed call runs again only after its function has started afresh.
        let call_reuse = if run.has_failed(group, frame) {
            CallReuse::OnlyNonIdempotent
        } else {
            CallReuse::ValidOrRestart
        };
        let mut planner = RetryPlanner::new(&run.graph.graph, RetrySelection::Failed)
            .reusing_calls(call_reuse)
            .within(run.body(group_row, frame), indices);

        let entries = run.records_of(self, RestartTarget::Item { group, item: frame });
        for entry in &entries {
            planner.push(entry);
        }
        let mut plan = planner.finish().ok()?;
        for entry in entries {
            plan.push(entry).ok()?;
        }
        Some(plan)
    }
}

/// Fails if whoever has submitted the run could not submit it now. A function can go on making calls
/// for ever, and would otherwise be a way around a revocation.
fn check_submitter(run: &RunRow, may_submit: SubmitterCheck<'_>) -> Result<(), RequestError> {
    let context = &run.context.fields;
    let Some(submitter) = &context.submitter else {
        return Ok(());
    };
    // A local caller has no role, and a trigger outlives the rights of its author.
    if submitter.role.is_empty() || context.is_triggered() {
        return Ok(());
    }
    if run.has_lost_submitter || !may_submit(&submitter.name, &run.namespace) {
        return Err(RequestError::NotPermitted(submitter.name.clone()));
    }
    Ok(())
}
