//! The link between a step of `type: run` and the run that it has started.
//!
//! The step asks the leader to submit the child. The child's context names the parent's node row
//! and the sequence number of that request, so a duplicate or late submission is refused. A child
//! whose step ends first is cancelled.

use dagmar_interpreter::state::run::{RunRow, parent_of};
use dagmar_run_log::RunStatus;
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_state_types::reply::{PipelineRefusal, Refusal};
use dagmar_types::context::RunContext;
use dagmar_types::ids::RunNo;
use dagmar_types::namespace::Namespace;

use crate::run_table::RunLocation;
use crate::state::SchedulerState;

/// The step that waits for a child run.
pub(crate) struct ParentStep {
    pub(crate) run_index: u32,
    pub(crate) row: u32,
}

impl SchedulerState {
    /// The step for which a run is submitted, if the run is a child. Refuses the run if the step
    /// has ended or has its child already.
    pub(super) fn find_parent(
        &self,
        namespace: &Namespace,
        context: &RunContext,
        generation: u32,
    ) -> Result<Option<ParentStep>, Refusal> {
        let Some(parent) = parent_of(context, generation) else {
            return Ok(None);
        };
        let run_index = self
            .runs
            .index_of(RunNo(parent.run_number))
            .filter(|run_index| {
                let run = self.runs.get(*run_index);
                run.namespace == *namespace
                    && run.needs_child(parent.row)
                    && run.nodes.get(parent.row).decision_ticket() == parent.ticket
            });
        let run_index = run_index.ok_or(Refusal::Pipeline(PipelineRefusal::NotDue))?;
        Ok(Some(ParentStep {
            run_index,
            row: parent.row,
        }))
    }

    /// Ends the step that waits for the ended run at `run_index`, if there is one.
    pub(super) fn report_to_parent(
        &mut self,
        run_index: u32,
        entry: EntryContext,
        out: &mut ApplyOutput,
    ) {
        let Some(step) = self.step_awaiting(run_index) else {
            return;
        };
        let status = self.runs.get(run_index).status;
        self.turn(step.run_index, entry, out)
            .on_child_ended(step.row, status);
        self.enqueue_run(step.run_index);
    }

    /// None if the run is no child, or if its step has ended or has started another one.
    pub(crate) fn step_awaiting(&self, child_index: u32) -> Option<ParentStep> {
        let child = self.runs.get(child_index);
        let row = parent_of(&child.context.fields, child.generation)?.row;
        let run_index = self.parent_index(child)?;
        let (awaited, _) = self.runs.get(run_index).waits.get(&row)?.child.as_ref()?;
        (*awaited == child.number).then_some(ParentStep { run_index, row })
    }

    pub(crate) fn parent_index(&self, run: &RunRow) -> Option<u32> {
        let parent = parent_of(&run.context.fields, run.generation)?;
        self.runs.index_of(RunNo(parent.run_number))
    }

    /// Cancels the children whose steps have ended in this entry.
    pub(super) fn cancel_orphans(&mut self, out: &mut ApplyOutput) {
        for child in std::mem::take(&mut out.orphans) {
            self.cancel_unless_stopping(child, "its parent was stopped");
        }
    }

    /// Asks again for the children that were held back while the run was paused.
    pub(super) fn request_children(&self, run_index: u32, out: &mut ApplyOutput) {
        let run = self.runs.get(run_index);
        let rows = run.waits.keys().filter(|row| run.needs_child(**row));
        out.effects.extend(rows.map(|row| Effect::Decide {
            run: run.number,
            node: *row,
        }));
    }

    /// Brings the waiting steps up to date for a new leader.
    ///
    /// A restore removes the runs that the old cluster archived after the backup. So a child may
    /// have lost its parent, and a step may wait for a child that will never report its end.
    pub(super) fn resume_waits(&mut self, entry: EntryContext, out: &mut ApplyOutput) {
        let mut runs_with_waits = Vec::new();
        for (run_index, run) in self.runs.unarchived() {
            let parent = parent_of(&run.context.fields, run.generation);
            if parent.is_some_and(|parent| self.runs.index_of(RunNo(parent.run_number)).is_none()) {
                out.orphans.push(run.number);
            }
            if !run.waits.is_empty() {
                runs_with_waits.push(run_index);
            }
        }
        let stranded_steps = self.steps_with_archived_child();

        for run_index in runs_with_waits {
            self.turn(run_index, entry, out).refresh_wait_times();
        }
        for (ParentStep { run_index, row }, status) in stranded_steps {
            self.turn(run_index, entry, out).on_child_ended(row, status);
            self.enqueue_run(run_index);
        }
    }

    /// The steps that wait for a child that is archived already, each with the child's status.
    fn steps_with_archived_child(&self) -> Vec<(ParentStep, RunStatus)> {
        let mut steps = Vec::new();
        for (run_index, run) in self.runs.unarchived() {
            for (row, wait) in &run.waits {
                let Some((_, id)) = &wait.child else {
                    continue;
                };
                if let Some(RunLocation::Archived(index)) = self.runs.by_id[&run.namespace].get(id)
                {
                    let status = self.runs.archived[&run.namespace].summary(*index).status;
                    steps.push((
                        ParentStep {
                            run_index,
                            row: *row,
                        },
                        status,
                    ));
                }
            }
        }
        steps
    }
}
