//! The commands that both the scheduler and automation may refuse: submitting a run, and supplying
//! the results to which it refers.

use dagmar_automation::KEPT_STEPS_OUTDATED;
use dagmar_scheduler::Submission;
use dagmar_state_types::effect::{ApplyOutput, EntryContext};
use dagmar_state_types::payload::Payload;
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::ids::{RunId, RunNo};

use crate::requests::RequestKey;
use crate::state::State;

impl State {
    pub(super) fn on_submission(
        &mut self,
        entry: EntryContext,
        submission: Submission,
        out: &mut ApplyOutput,
    ) -> Reply {
        let namespace = submission.namespace.clone();
        let request = RequestKey {
            namespace: namespace.clone(),
            id: submission.submit.request,
            content: submission.content_digest(),
        };
        self.deduplicated(entry, request, |state| {
            if state.is_validating(&submission) {
                return Reply::RetryLater;
            }
            let staged = submission.staged_payloads();
            match state.create_run(entry, submission, out) {
                Ok((run, number)) => Reply::Submitted { run, number },
                // The proposer retries at once, so keep what it has staged.
                Err(refusal @ (Refusal::NotStaged | Refusal::StaleHistory)) => {
                    Reply::Refused(refusal)
                }
                Err(refusal) => {
                    state.scheduler.drop_staged(&namespace, &staged);
                    Reply::Refused(refusal)
                }
            }
        })
    }

    fn create_run(
        &mut self,
        entry: EntryContext,
        submission: Submission,
        out: &mut ApplyOutput,
    ) -> Result<(RunId, RunNo), Refusal> {
        self.automation_turn()
            .check_is_due(&submission, entry.wall)?;
        let accepted = self.scheduler.check_submission(&submission)?;
        self.automation_turn()
            .check_limits(&submission, accepted.is_child())?;

        let (id, number) = self
            .scheduler
            .create_run(entry, submission, accepted, out)?;
        self.automation_turn().on_created(number);
        Ok((id, number))
    }

    pub(super) fn on_supply_references(
        &mut self,
        entry: EntryContext,
        run: RunNo,
        outcome: Result<Payload, String>,
        out: &mut ApplyOutput,
    ) -> Result<Reply, Refusal> {
        let Some(supplied) = self.scheduler.take_references(run, outcome)? else {
            return Ok(Reply::Done);
        };
        // A target was invalidated after the leader had read it. The leader's next try reports that.
        if self
            .automation_turn()
            .has_invalid_target(run, &supplied.resolved)
        {
            return Ok(Reply::RetryLater);
        }
        let sources = supplied.resolved.context.inherited_sources.clone();
        let has_moved = self
            .scheduler
            .store_references(entry, supplied, KEPT_STEPS_OUTDATED, out);
        self.automation_turn()
            .on_references_stored(run, has_moved, &sources);
        Ok(Reply::Done)
    }
}
