//! Gives a live run the results that the retry of one of its parts keeps.

use std::sync::Arc;

use super::RetryPlan;
use crate::rules::RunTurn;
use crate::state::imported::ImportedSteps;

impl RunTurn<'_> {
    /// The records of the plan become imported steps of the run, from which the restarted nodes
    /// take their earlier results and attempts. Returns the units of work that this took.
    pub fn import_plan(&mut self, plan: RetryPlan) -> u32 {
        // An approval that failed is requested again only if its end is not listed here.
        self.run.wait_ends.retain(|path, _| !plan.discards(path));

        let records = plan.into_records();
        let units = records.len() as u32;
        let added = ImportedSteps {
            records: records
                .into_iter()
                .map(|(path, record)| (path, record.into()))
                .collect(),
        };
        self.charge(added.footprint());
        let imported = Arc::make_mut(self.run.imported.get_or_insert_default());
        imported.records.extend(added.records);
        units
    }
}
