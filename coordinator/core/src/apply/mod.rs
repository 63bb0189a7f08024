//! Apply: one entry of the log becomes a change of the state, in six numbered steps.

mod again;
mod agenda;
mod archive;
mod cancel;
mod import;
mod outcomes;
mod removal;
mod restore;
mod stage;
mod submit;
mod timers;
mod workers;
mod written;

use crate::command::{Batch, Command, Position};
use crate::effect::{Applied, Reply};
use crate::rules::{EntryContext, RunTurn};
use crate::state::State;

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
        self.due_timers(entry, &mut units, out);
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
            Command::LeaderUp(ruleset) => self.leader_is_up(entry, *ruleset, out),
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
            Command::Expel { member, until } => self.expel(&member, until),
            Command::Recur { name, kept } => self.recur(&name, kept),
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
}
