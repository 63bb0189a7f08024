//! Decides when to end resident processes, which stay alive between the trials of a function
//! so that it loads only once, and the fork servers of a run (lease rule L25).
//!
//! Only the leader knows whether a run has more work for a function. The agent asks until it is
//! told to release the processes, so a lost message or a new leader needs no special handling.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::lease::{FromWorker, ResidentFunction};
use dagmar_types::limits::{FORK_SERVER_IDLE_TIME, RESIDENT_IDLE_DELAY, RESIDENT_POLL_INTERVAL};
use dagmar_types::time::BootTime;

use super::Agent;
use crate::fence_table::FenceTable;
use crate::io::AgentOutput;

/// The functions that may have resident processes here.
#[derive(Debug, Default)]
pub(super) struct Residents {
    checks: SortedMap<ResidentFunction, Check>,
}

#[derive(Debug)]
struct Check {
    due_at: BootTime,
    used_at: BootTime,
}

impl Residents {
    /// Records that a lease of the function has arrived or ended.
    pub fn touch(&mut self, function: ResidentFunction, now: BootTime) {
        let check = Check {
            due_at: now + RESIDENT_IDLE_DELAY,
            used_at: now,
        };
        self.checks.insert(function, check);
    }

    pub fn next_check(&self) -> Option<BootTime> {
        self.checks.values().map(|check| check.due_at).min()
    }
}

impl Agent {
    /// Carries out the leader's answer, unless a lease of the function has arrived since.
    pub(super) fn on_release(&mut self, function: ResidentFunction, out: &mut Vec<AgentOutput>) {
        let is_leased = leased_functions(&self.fences).contains(&function);
        if !is_leased && self.residents.checks.remove(&function).is_some() {
            out.push(AgentOutput::ReleaseResidents(function));
        }
    }

    pub(super) fn check_residents(&mut self, out: &mut Vec<AgentOutput>) {
        let Some(next_check) = self.residents.next_check() else {
            return;
        };
        // A worker that takes no more leases need not ask whether more work will come.
        if self.is_stale || self.is_shutting_down || self.is_draining() {
            self.release_idle_residents(out);
        } else if self.now.boot >= next_check {
            self.report_idle_residents(out);
        }
    }

    fn release_idle_residents(&mut self, out: &mut Vec<AgentOutput>) {
        let leased = leased_functions(&self.fences);
        for (function, check) in &mut self.residents.checks {
            if leased.contains(function) {
                check.due_at = self.now.boot + RESIDENT_POLL_INTERVAL;
            } else {
                out.push(AgentOutput::ReleaseResidents(function.clone()));
            }
        }
        self.residents
            .checks
            .retain(|function, _| leased.contains(function));
    }

    /// Asks the leader about each function that has no lease here, and whose check is due.
    fn report_idle_residents(&mut self, out: &mut Vec<AgentOutput>) {
        let now = self.now.boot;
        let stream = self
            .stream
            .as_mut()
            .filter(|stream| stream.is_established());
        let Some(stream) = stream else {
            return;
        };

        let leased = leased_functions(&self.fences);
        let mut expired = Vec::new();
        for (function, check) in self
            .residents
            .checks
            .iter_mut()
            .filter(|(_, check)| check.due_at <= now)
        {
            check.due_at = now + RESIDENT_POLL_INTERVAL;
            if leased.contains(function) {
                continue;
            }
            // A run can wait for days, but its fork servers have exited long before.
            if function.path.is_none() && now >= check.used_at + FORK_SERVER_IDLE_TIME {
                expired.push(function.clone());
            } else {
                stream.send(FromWorker::Idle(function.clone()), out);
            }
        }
        for function in expired {
            self.residents.checks.remove(&function);
            out.push(AgentOutput::ReleaseResidents(function));
        }
    }
}

/// An ended trial counts until its outcome is recorded: before that, the leader sees it as work.
fn leased_functions(fences: &FenceTable) -> SortedSet<&ResidentFunction> {
    fences
        .iter()
        .flat_map(|(_, lease)| &lease.residents)
        .collect()
}
