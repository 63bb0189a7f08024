//! The agenda: runs with pending work take short turns, round robin, within one budget.

use crate::effect::Applied;
use crate::rules::EntryContext;
use crate::state::State;

impl State {
    pub(super) fn agenda(&mut self, entry: EntryContext, units: u32, out: &mut Applied) {
        // Outcomes that arrive meanwhile wait until the entry is applied, so it has to be short.
        let units =
            if self.others_work() { units.min(self.ruleset.entry_units / 4) } else { units };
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
    fn others_work(&self) -> bool {
        let own = self.round.front().map_or(0, |slot| self.runs.get(*slot).leases);
        self.round.len() > 1 || self.workers.leases > u64::from(own)
    }
}
