//! Stops the processes of a step with `nodes`, and records how they have ended.
//!
//! `apply::gangs` decides when the attempt is over.

use std::sync::Arc;

use dagmar_state_types::effect::{ApplyOutput, Effect};

use super::RunTurn;
use crate::state::footprint;
use crate::state::gang::Gang;
use crate::state::lease::LeaseRow;

impl Gang {
    /// Cancels the ranks that have not ended.
    pub fn stop(&mut self, out: &mut ApplyOutput) {
        self.is_stopping = true;
        for rank in self.unfinished() {
            out.effects.push(Effect::Cancel {
                worker: rank.worker,
                fence: rank.fence,
            });
        }
    }
}

impl RunTurn<'_> {
    /// Adds the ranks to the attempt that has just been recorded for this lease.
    pub fn record_ranks(&mut self, lease: &LeaseRow, gang: &Gang) {
        let Some(last) = self.run.nodes.get(lease.node).last_trial() else {
            return;
        };
        let trial = self.run.trials.get_mut(last);
        // A gang that was interrupted before its start leaves no attempt.
        if trial.granted_at != lease.granted_at {
            return;
        }

        // The attempt shows the worker and the log of rank 0. The added details count towards the
        // run's memory budget.
        let previous_footprint = footprint::of_trial(trial);
        let mut ranks = gang.summaries();
        trial.worker = gang.first().worker;
        let details = Arc::make_mut(trial.details.get_or_insert_default());
        details.log = ranks[0].log.take();
        details.ranks = ranks.into();
        let added = footprint::of_trial(trial) - previous_footprint;
        self.charge(added);
    }
}
