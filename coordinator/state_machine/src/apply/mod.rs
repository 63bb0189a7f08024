//! Applies one log entry: routes its commands, and lets the scheduler and automation take turns.
//!
//! Both act within the same entry and in a fixed order. So what automation does about a run is
//! atomic with the run's submission or end, and each event of a trigger starts exactly one run.

mod members;
mod submit;

use dagmar_scheduler::DecidedNode;
use dagmar_scheduler::namespaces::NamespaceChange;
use dagmar_state_types::effect::{ApplyOutput, EntryContext};
use dagmar_state_types::reply::{NamespaceRefusal, Refusal, Reply};
use dagmar_types::namespace::Namespace;

use crate::command::{Command, CommandBatch, LogPosition};
use crate::requests::RequestKey;
use crate::state::State;

impl State {
    /// Applies one entry. The same entries give the same state, replies and effects on every
    /// replica. A violated invariant panics, because a replica must never skip an entry.
    pub fn apply(&mut self, position: LogPosition, batch: CommandBatch, out: &mut ApplyOutput) {
        out.clear();
        // 1. Drop the whole batch if a deposed leader proposed it.
        if position.term != batch.term {
            self.scheduler.pass_entry(position.index);
            out.replies
                .extend(batch.commands.iter().map(|_| Reply::Dropped));
            return;
        }

        // 2. Advance log time.
        let entry = self
            .scheduler
            .begin_entry(position.index, batch.at, batch.wall);
        self.requests
            .forget_expired(entry.now, &self.scheduler.ruleset);

        // 3. Apply the commands in order.
        let mut units = 0;
        for command in batch.commands {
            let reply = self.apply_command(entry, command, &mut units, out);
            out.replies.push(reply);
            self.handle_events(entry);
        }
        self.automation_turn().enqueue_held_runs(entry);

        // 4. Advance the runs. Those that end make room for others.
        self.scheduler.advance_runs(entry, units, out);
        self.automation_turn().on_effects(entry, out);
        self.scheduler.admit_up_to_quotas();
        self.handle_events(entry);

        // 5. Grant leases for the trials that are ready now.
        self.scheduler.finish_entry(entry, out);
    }

    fn handle_events(&mut self, entry: EntryContext) {
        if self.scheduler.has_events() {
            self.automation_turn().handle_events(entry);
        }
    }

    fn apply_command(
        &mut self,
        entry: EntryContext,
        command: Command,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Reply {
        *units += 1;
        if let Some(namespace) = command.namespace()
            && let Err(refusal) = self.require_namespace(namespace)
        {
            return Reply::Refused(refusal);
        }

        let request = command.request();
        let operation = |state: &mut Self| {
            let reply = state.route(entry, command, units, out);
            reply.unwrap_or_else(Reply::Refused)
        };
        match request {
            Some(request) => self.deduplicated(entry, request, operation),
            None => operation(self),
        }
    }

    /// Returns the original reply for a repeated request; otherwise runs `operation` and stores its
    /// reply.
    fn deduplicated(
        &mut self,
        entry: EntryContext,
        request: RequestKey,
        operation: impl FnOnce(&mut Self) -> Reply,
    ) -> Reply {
        if let Some(reply) = self.requests.reply_to_repetition(&request) {
            return reply;
        }
        let reply = operation(self);
        self.requests.record(entry.now, request, &reply);
        reply
    }

    /// Passes a command to the part of the state that it changes.
    fn route(
        &mut self,
        entry: EntryContext,
        command: Command,
        units: &mut u32,
        out: &mut ApplyOutput,
    ) -> Result<Reply, Refusal> {
        let scheduler = &mut self.scheduler;
        Ok(match command {
            // The cluster.
            Command::LeaderUp(ruleset) => {
                self.requests.on_new_rules();
                scheduler.on_leader_up(entry, *ruleset, out)
            }
            Command::Continue | Command::TestOnly => Reply::Done,
            Command::Restored { cluster } => scheduler.on_restored(entry, cluster, units, out),
            Command::Maintenance { enabled } => scheduler.on_maintenance(enabled),
            Command::Namespace { namespace, change } => self.on_namespace_change(namespace, change),
            Command::SetPool {
                namespace,
                name,
                size,
                rate,
            } => scheduler.on_set_pool(entry, &namespace, name, size, rate)?,
            Command::ObservePool(observed) => scheduler.on_pool_observed(observed, out),
            Command::ObserveOtherRuns(verdict) => {
                scheduler.on_other_runs_observed(entry, verdict, out)
            }

            // Runs.
            Command::Stage { namespace, chunk } => scheduler.on_stage(&namespace, chunk),
            Command::Submit(submit) => {
                let submission = scheduler.decode_submission(submit)?;
                self.on_submission(entry, submission, out)
            }
            Command::Import(import) => {
                let submission = scheduler.decode_import(*import)?;
                self.on_submission(entry, submission, out)
            }
            Command::SupplyReferences { run, outcome } => {
                self.on_supply_references(entry, run, outcome, out)?
            }
            Command::Cancel {
                namespace,
                run,
                reason,
                ..
            } => scheduler.on_cancel(&namespace, &run, &reason)?,
            Command::Pause {
                namespace, run, by, ..
            } => scheduler.on_pause(&namespace, &run, by, out)?,
            Command::RetryStep(retry) => {
                self.automation_turn()
                    .check_step_retry(&retry.namespace, &retry.run)?;
                self.scheduler.on_retry_step(entry, &retry, units, out)?
            }
            Command::Decided {
                run,
                node,
                ticket,
                decision,
            } => {
                let node = DecidedNode {
                    run,
                    row: node,
                    ticket,
                };
                scheduler.on_decided(entry, node, decision, units, out)
            }
            Command::DiscardResults { run, synced } => {
                scheduler.on_discard_results(entry, run, synced, out)
            }
            Command::Archived { namespace, runs } => scheduler.on_archived(&namespace, &runs),

            // Workers and their leases.
            Command::Hello(hello) => self.on_hello(entry, hello, out),
            Command::WorkerReady {
                worker,
                incarnation,
                session,
                reacquire,
            } => {
                *units += reacquire.len() as u32;
                scheduler.on_worker_ready(entry, worker, incarnation, session, &reacquire, out)
            }
            Command::WorkerSuspended { worker, session } => {
                scheduler.on_worker_suspended(entry, worker, session)
            }
            Command::WorkerLost {
                worker,
                started,
                unsent,
            } => scheduler.on_worker_lost(entry, worker, &started, &unsent, units, out),
            Command::Drain { worker, enabled } => scheduler.on_drain(worker, enabled, out),
            Command::RemoveWorker { worker } => self.on_remove_worker(entry, worker, units, out),
            Command::Outcomes { worker, outcomes } => {
                *units += outcomes.len() as u32;
                scheduler.on_outcomes(entry, worker, outcomes, out)
            }
            Command::Returned {
                worker,
                incarnation,
                returned,
            } => {
                *units += returned.len() as u32;
                scheduler.on_returned(entry, worker, incarnation, returned, out)
            }
            Command::StepRequests { worker, requests } => {
                let may_submit =
                    |name: &str, namespace: &Namespace| self.members.may_add_work(name, namespace);
                scheduler.on_step_requests(entry, worker, requests, &may_submit, units, out)
            }
            Command::AtBarrier { worker, notice } => {
                scheduler.on_barrier_reached(worker, notice, out)
            }
            Command::Checkpointed { fence } => scheduler.on_checkpointed(fence),

            Command::Automation(command) => self.automation_turn().apply(entry, command)?,

            // Members and the audit log.
            Command::Member(change) => self.on_member_change(entry, *change, units, out),
            // The caller may have lost a role between the proposal and this entry.
            Command::Authorized { by, command } => match self.members.confirm(&by) {
                Ok(()) => self.apply_command(entry, *command, units, out),
                Err(refusal) => Reply::Refused(Refusal::Member(refusal)),
            },
            // The audited command comes directly before its record, so the last reply is its
            // result.
            Command::AuditChange(record) => self.audit.push_change(*record, out.replies.last()),
            Command::Audit(records) => {
                for record in records {
                    self.audit.push(record, scheduler.ruleset.audit_backlog);
                }
                Reply::Done
            }
            Command::AuditStored { position } => {
                self.audit.remove_before(position);
                Reply::Done
            }
        })
    }

    fn on_namespace_change(&mut self, namespace: Namespace, change: NamespaceChange) -> Reply {
        if change != NamespaceChange::Remove || namespace.is_default() {
            return self.scheduler.on_namespace_change(namespace, change);
        }
        if self.within(&namespace).deployments().pipeline_count() > 0 {
            let reason = NamespaceRefusal::NotEmpty;
            return Reply::Refused(Refusal::Namespace { namespace, reason });
        }

        let reply = self
            .scheduler
            .on_namespace_change(namespace.clone(), change);
        if reply == Reply::Done {
            self.automation.remove_namespace(&namespace);
            self.requests.remove_namespace(&namespace);
        }
        reply
    }
}
