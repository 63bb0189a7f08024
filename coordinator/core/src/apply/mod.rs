//! Applies one log entry to the state: its commands, due timers, the agenda, and scheduling.

mod outcomes;
mod restore;
mod retry_step;
mod runs;
mod submit;
mod verdicts;
mod workers;

use crate::command::{Batch, Command, Position};
use crate::effect::{Applied, Reply};
use crate::rules::{EntryContext, RunTurn};
use crate::state::State;
use crate::state::node::NONE;
use crate::state::run::StopReason;
use crate::state::timer::Due;

impl State {
    /// Applies one entry. The same entries give the same state, replies and effects on every
    /// replica. A violated invariant panics with the entry's index, because a replica must never
    /// skip an entry.
    pub fn apply(&mut self, position: Position, batch: Batch, out: &mut Applied) {
        out.clear();
        assert!(
            position.index > self.last_applied,
            "entry {} comes after entry {}",
            position.index,
            self.last_applied
        );
        self.last_applied = position.index;
        // 1. Drop the whole batch if a deposed leader proposed it.
        if position.term != batch.term {
            out.replies.extend(batch.commands.iter().map(|_| Reply::Dropped));
            return;
        }
        // 2. Advance log time; it never goes back.
        self.time = self.time.max(batch.at);
        let entry = EntryContext { index: position.index, now: self.time, wall: batch.wall };
        self.requests.forget_old(self.time, self.ruleset.request_memory);
        self.staging.forget_old(self.time, self.ruleset.request_memory);
        self.runs.drop_archived();
        // 3. Apply the commands in order.
        let mut units = 0;
        for command in batch.commands {
            let reply = self.command(entry, command, &mut units, out);
            out.replies.push(reply);
        }
        // 4. Fire the timers that are due.
        self.fire_timers(entry, &mut units, out);
        // 5. Work on the agenda with the units that are left, but always with a quarter of all.
        let entry_units = self.ruleset.entry_units;
        let left = entry_units.saturating_sub(units).max(entry_units / 4);
        self.agenda(entry, left, out);
        // 6. Schedule, once.
        self.schedule(entry, out);
    }

    fn command(
        &mut self,
        entry: EntryContext,
        command: Command,
        units: &mut u32,
        out: &mut Applied,
    ) -> Reply {
        *units += 1;
        match command {
            Command::LeaderUp(ruleset) => self.on_leader_up(entry, *ruleset, out),
            Command::Continue | Command::TestOnly => Reply::Done,
            Command::Stage { part, digest, offset, total, bytes } => {
                self.stage((digest, part), (offset, total), bytes)
            }
            Command::Submit(submit) => self.submit(entry, submit, out),
            Command::Import(import) => self.import(entry, *import, out),
            Command::Cancel { request, run, reason } => self.cancel(entry, request, &run, &reason),
            Command::Pause { request, run, by } => self.pause(entry, request, &run, by),
            Command::RetryStep(retry) => self.retry_step(entry, &retry, units, out),
            Command::Hello(hello) => self.hello(entry, hello, out),
            Command::WorkerReady { worker, incarnation, session, regains } => {
                *units += regains.len() as u32;
                self.worker_ready(entry, (worker, incarnation), session, &regains, out)
            }
            Command::WorkerSuspended { worker, session } => {
                self.worker_suspended(entry, worker, session)
            }
            Command::WorkerLost { worker, started, unsent } => {
                self.worker_lost(entry, worker, (&started, &unsent), units, out)
            }
            Command::Outcomes { worker, outcomes } => {
                *units += outcomes.len() as u32;
                self.outcomes(entry, worker, outcomes, out)
            }
            Command::Returned { worker, incarnation, returned } => {
                *units += returned.len() as u32;
                self.returned(entry, (worker, incarnation), returned, out)
            }
            Command::Archived { run } => self.archived(&run),
            Command::Drain { worker, is_on } => self.drain(worker, is_on, out),
            Command::RemoveWorker { worker } => self.remove_worker(entry, worker, units, out),
            Command::Restored { cluster } => self.restored(entry, cluster, units, out),
            Command::Decided { run, node, ticket, verdict } => {
                self.decided(entry, run, (node, ticket), verdict, out)
            }
            Command::RevokeMember { member, until } => self.expel(&member, until),
            Command::PutSchedule { name, kept } => self.recur(&name, kept),
        }
    }

    /// Borrows one run together with everything that its rules may change.
    pub(crate) fn turn<'a>(
        &'a mut self,
        slot: u32,
        entry: EntryContext,
        out: &'a mut Applied,
    ) -> RunTurn<'a> {
        RunTurn {
            ruleset: &self.ruleset,
            run: self.runs.get_mut(slot),
            slot,
            timers: &mut self.timers,
            leases: &mut self.leases,
            ready_sequence: &mut self.ready_sequence,
            touched: &mut self.touched,
            out,
            entry,
            capacity: self.workers.capacity,
            units: 0,
        }
    }

    /// Queues the run for turns on the agenda if it has work left.
    pub(crate) fn enter_round(&mut self, slot: u32) {
        let run = self.runs.get_mut(slot);
        if !run.is_in_round && !run.agenda.is_empty() {
            run.is_in_round = true;
            self.round.push_back(slot);
        }
    }

    /// Fires due timers within the units that the commands left, but always some, so that full
    /// entries cannot starve them. The rest stay due, so the next deadline is now.
    pub(super) fn fire_timers(&mut self, entry: EntryContext, units: &mut u32, out: &mut Applied) {
        let entry_units = self.ruleset.entry_units;
        let end = entry_units.max(*units + entry_units / 4);
        while *units < end {
            let Some(due) = self.timers.pop(entry.now) else { return };
            *units += 1;
            match due {
                Due::Backoff { run, node } => {
                    let Some(slot) = self.runs.slot(run) else { continue };
                    self.turn(slot, entry, out).backoff_expired(node);
                }
                Due::Closing { run, node } => {
                    let Some(slot) = self.runs.slot(run) else { continue };
                    self.turn(slot, entry, out).closing_timed_out(node);
                    self.enter_round(slot);
                }
                Due::RunLimit { run } => {
                    let Some(slot) = self.runs.slot(run) else { continue };
                    let row = self.runs.get_mut(slot);
                    row.limit_timer = NONE;
                    if row.is_live() && row.stop.is_none() {
                        self.stop(slot, StopReason::TimeLimit);
                    }
                }
            }
        }
    }

    pub(super) fn agenda(&mut self, entry: EntryContext, units: u32, out: &mut Applied) {
        // Outcomes that arrive meanwhile wait until the entry is applied, so it has to be short.
        let units =
            if self.others_are_active() { units.min(self.ruleset.entry_units / 4) } else { units };
        // Without active runs, the checks get all units.
        let share = if self.round.is_empty() { units } else { units / self.ruleset.staged_share };
        let mut left = units - share + self.check_staged(share);
        while left > 0 {
            let Some(&slot) = self.round.front() else { return };
            // A single run needs no turns.
            let share =
                if self.round.len() == 1 { left } else { left.min(self.ruleset.turn_units) };
            let mut turn = self.turn(slot, entry, out);
            turn.work(share);
            left = left.saturating_sub(turn.units.max(1));
            let is_done = turn.run.agenda.is_empty();
            turn.run.is_in_round = !is_done;
            if is_done {
                self.round.pop_front();
            } else {
                self.round.rotate_left(1);
            }
        }
    }

    /// Whether runs other than the current one have an agenda or leases.
    fn others_are_active(&self) -> bool {
        let own = self.round.front().map_or(0, |slot| self.runs.get(*slot).leases);
        self.round.len() > 1 || self.workers.leases > u64::from(own)
    }
}
