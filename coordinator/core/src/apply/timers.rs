//! Timers that are due, earliest first.

use crate::effect::Applied;
use crate::rules::EntryContext;
use crate::state::State;
use crate::state::node::NONE;
use crate::state::run::StopReason;
use crate::state::timer::Due;

impl State {
    /// Fires due timers within the units that the commands left, but always some, so that full
    /// entries cannot starve them. The rest stay due, so the next deadline is now.
    pub(super) fn due_timers(&mut self, entry: EntryContext, units: &mut u32, out: &mut Applied) {
        let entry_units = self.ruleset.entry_units;
        let end = entry_units.max(*units + entry_units / 4);
        while *units < end {
            let Some(due) = self.timers.pop(entry.now) else { return };
            *units += 1;
            match due {
                Due::Backoff { run, node } => {
                    let Some(slot) = self.runs.slot(run) else { continue };
                    self.turn(slot, entry, out).backoff_over(node);
                }
                Due::Closing { run, node } => {
                    let Some(slot) = self.runs.slot(run) else { continue };
                    self.turn(slot, entry, out).closing_over(node);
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
}
