//! The phases of one log entry, and the commands of the scheduler.
//!
//! An entry starts with `begin_entry`. Then each of its commands calls one of the `on_*` methods,
//! `advance_runs` works on what follows from them, and `finish_entry` grants leases.
//!
//! Every replica runs this for every committed entry, so it must be deterministic. Work is
//! therefore limited in counted units rather than in time. What does not fit stays on the `agenda`
//! of its run, and the leader proposes `Continue` entries until that is done. A parameter
//! `units: &mut u32` counts the units that the entry has spent so far.

mod admission;
mod budget;
mod children;
pub(crate) mod decisions;
mod discard_results;
mod expiry;
mod gangs;
mod namespaces;
mod outcomes;
pub(crate) mod references;
mod restore;
mod retry_step;
mod runs;
mod step_requests;
pub(crate) mod submit;
mod worker_loss;
mod workers;

use dagmar_interpreter::rules::RunTurn;
use dagmar_interpreter::state::budget::OtherUsage;
use dagmar_interpreter::state::run::{RunQuotaStatus, StopReason};
use dagmar_interpreter::state::timer::TimerEvent;
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext};
use dagmar_types::ids::LogIndex;
use dagmar_types::time::{LogTime, WallTime};

use crate::state::SchedulerState;

impl SchedulerState {
    /// Moves on to the entry at `index` without applying it. A replica must never skip an entry or
    /// apply one twice, so a wrong index panics.
    pub fn pass_entry(&mut self, index: LogIndex) {
        assert!(
            index > self.last_applied,
            "entry {index} comes after entry {}",
            self.last_applied
        );
        self.last_applied = index;
    }

    /// Advances log time, which never goes back, and drops what has expired.
    pub fn begin_entry(&mut self, index: LogIndex, at: LogTime, wall: WallTime) -> EntryContext {
        self.pass_entry(index);
        self.time = self.time.max(at);
        self.forget_expired();
        self.runs.drop_archived();
        EntryContext {
            index,
            now: self.time,
            wall,
        }
    }

    /// Fires the timers that are due, and works on the agendas with the units that are left after
    /// the commands of the entry have spent `units`.
    pub fn advance_runs(&mut self, entry: EntryContext, mut units: u32, out: &mut ApplyOutput) {
        self.fire_timers(entry, &mut units, out);

        let remaining = self.units_for_next_phase(units);
        self.run_agendas(entry, remaining, out);
        self.rerun_calls(entry, &mut units, out);
        self.after_runs_ended(entry, out);
        self.stop_oversized_runs(entry, out);
    }

    /// Grants leases for the trials that are ready now.
    pub fn finish_entry(&mut self, entry: EntryContext, out: &mut ApplyOutput) {
        self.schedule(entry, out);

        // Update what only readers use.
        self.recount_queues();
        self.runs.update_lists();
        self.leases.report_changes(&mut out.changed_leases);
        self.reindex_changed_workers();
    }

    fn after_runs_ended(&mut self, entry: EntryContext, out: &mut ApplyOutput) {
        for run in Vec::from_iter(out.ended_runs()) {
            if let Some(run_index) = self.runs.index_of(run) {
                self.runs
                    .set_quota_status(run_index, RunQuotaStatus::Uncounted);
                self.report_to_parent(run_index, entry, out);
            }
        }
        self.cancel_orphans(out);
    }

    /// The units that the timers and the agendas each get even in a full entry, so that a stream of
    /// commands cannot starve them.
    fn guaranteed_units(&self) -> u32 {
        self.ruleset.entry_units / 4
    }

    /// What the timers or the agendas may spend, after the entry has `spent` units on earlier work.
    fn units_for_next_phase(&self, spent: u32) -> u32 {
        let left = self.ruleset.entry_units.saturating_sub(spent);
        left.max(self.guaranteed_units())
    }

    /// Borrows one run together with everything that its rules may change.
    pub(crate) fn turn<'a>(
        &'a mut self,
        run_index: u32,
        entry: EntryContext,
        out: &'a mut ApplyOutput,
    ) -> RunTurn<'a> {
        let (run, usage) = self.runs.get_with_usage(run_index);
        RunTurn {
            ruleset: &self.ruleset,
            run,
            run_index,
            usage,
            other_usage: OtherUsage {
                staging: &self.staging,
                external: &self.external_footprints,
                pool_sizes: &self.placer.pools.sizes,
            },
            timers: &mut self.timers,
            leases: &mut self.leases,
            lost_processes: &self.lost_processes,
            ready_sequence: &mut self.ready_sequence,
            touched: &mut self.touched,
            out,
            entry,
            capacity: self.workers.capacity,
            units: 0,
        }
    }

    /// Queues the run for turns on the agenda if it has work left.
    pub(crate) fn enqueue_run(&mut self, run_index: u32) {
        if self.runs.get_mut(run_index).join_run_queue() {
            self.run_queue.push_back(run_index);
        }
    }

    /// Fires due timers. Those for which no units are left stay due, and fire in a later entry.
    fn fire_timers(&mut self, entry: EntryContext, units: &mut u32, out: &mut ApplyOutput) {
        let limit = *units + self.units_for_next_phase(*units);
        while *units < limit {
            let Some(event) = self.timers.pop(entry.now) else {
                return;
            };
            *units += 1;
            let Some(run_index) = self.runs.index_of(event.run()) else {
                continue;
            };
            match event {
                TimerEvent::Backoff { node, .. } => {
                    // The node goes on to wait for a worker. Unlike the timers below, this cannot
                    // end it, so the agenda gets no work and `enqueue_run` is not needed.
                    self.turn(run_index, entry, out).on_backoff_expired(node);
                }
                TimerEvent::Wait { node, .. } => {
                    self.turn(run_index, entry, out).on_wait_timer(node);
                    self.enqueue_run(run_index);
                }
                TimerEvent::FinalizerTimeLimit { node, .. } => {
                    self.turn(run_index, entry, out).on_finalizer_timeout(node);
                    self.enqueue_run(run_index);
                }
                TimerEvent::RunTimeLimit { .. } => {
                    self.runs.get_mut(run_index).on_time_limit_fired();
                    self.stop_unless_stopping(run_index, StopReason::TimeLimit);
                }
            }
        }
    }

    /// Spends up to `budget` units: first on validating staged graphs, then on the queued runs,
    /// which take turns.
    fn run_agendas(&mut self, entry: EntryContext, budget: u32, out: &mut ApplyOutput) {
        // The outcomes of other runs have to wait until this entry is applied, so keep it short.
        let budget = if self.others_are_active() {
            budget.min(self.guaranteed_units())
        } else {
            budget
        };

        let validation_budget = if self.run_queue.is_empty() {
            budget
        } else {
            budget / self.ruleset.staged_share
        };
        let unused = self.validate_staged(validation_budget);

        let mut remaining = budget - validation_budget + unused;
        while remaining > 0 {
            self.stop_oversized_runs(entry, out);
            let Some(&run_index) = self.run_queue.front() else {
                return;
            };

            // No step may start without the values of the references. The leader's answer puts the
            // run back into this queue.
            let run = self.runs.get_mut(run_index);
            if run.awaits_references() {
                run.leave_run_queue();
                out.effects
                    .push(Effect::ResolveReferences { run: run.number });
                self.run_queue.pop_front();
                continue;
            }

            // A single run needs no turns.
            let turn_budget = if self.run_queue.len() == 1 {
                remaining
            } else {
                remaining.min(self.ruleset.turn_units)
            };

            let mut turn = self.turn(run_index, entry, out);
            turn.run_agenda(turn_budget);
            // Even a turn that did nothing costs a unit, so that this loop ends.
            remaining = remaining.saturating_sub(turn.units.max(1));
            if turn.run.agenda.is_empty() {
                turn.run.leave_run_queue();
                self.run_queue.pop_front();
            } else {
                self.run_queue.rotate_left(1);
            }
        }
    }

    /// Whether runs other than the first in the queue have an agenda or leases.
    fn others_are_active(&self) -> bool {
        let own_leases = self
            .run_queue
            .front()
            .map_or(0, |run_index| self.runs.get(*run_index).leases);
        self.run_queue.len() > 1 || self.workers.leases > u64::from(own_leases)
    }
}
