//! The deliveries that the runs of a history still owe. Their ledger is in the replicated state.

use dagmar_automation::command::AutomationCommand;
use dagmar_run_log::delivery::{DeliveryChange, DeliveryLedger};
use dagmar_state_machine::command::Command;
use dagmar_types::error::Error;

use super::ClusterHistory;
use crate::LedgerStore;

impl LedgerStore for ClusterHistory {
    fn ledger(&self) -> Result<DeliveryLedger, Error> {
        Ok(self.driver().read(|state| state.deliveries().clone())?)
    }

    fn change_ledger(&self, change: DeliveryChange) -> Result<(), Error> {
        let driver = self.driver();
        driver
            .cluster()
            .propose_durably(&Command::Automation(AutomationCommand::Delivery {
                namespace: driver.namespace().clone(),
                change: Box::new(change),
            }))
    }
}
