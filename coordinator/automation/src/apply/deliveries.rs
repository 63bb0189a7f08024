//! Tracks the deliveries of ended runs to external stores, catalogs and trackers.
//!
//! Nothing is sent from here. The entry that ends a run also adds its deliveries to the ledger of
//! its namespace, where they stay until a leader reports their success.

use dagmar_run_log::delivery::{DeliveryChange, OwedRun};
use dagmar_state_types::effect::EntryContext;
use dagmar_types::ids::RunNo;
use dagmar_types::namespace::Namespace;

use super::AutomationTurn;

impl AutomationTurn<'_> {
    pub(super) fn owe_deliveries(&mut self, entry: EntryContext, number: RunNo) {
        let run = self.runs.get(number);
        let ended_at = run.ended_at().unwrap_or(entry.wall);
        if let Some(owed) = OwedRun::new(run.run_id(), run.generation(), ended_at, run.context()) {
            let namespace = run.namespace().clone();
            self.on_delivery_change(entry, &namespace, DeliveryChange::Owe(owed));
        }
    }

    pub(super) fn on_delivery_change(
        &mut self,
        entry: EntryContext,
        namespace: &Namespace,
        change: DeliveryChange,
    ) {
        self.deliveries[namespace].apply(change, entry.wall, self.runs.ruleset.listed_deliveries);
    }
}
