//! What a run may do once another one has built its partition.
//!
//! It must not be retried. If it is reproduced, its code writes to the partition again, which is then
//! stale. `own` is always the list of the builds that the run has been, one for each generation.

use super::{Answer, BuildNo, Model, Outcome};
use crate::partitions::definition::Partition;

impl Model {
    /// Whether something other than this run has written to the partition last.
    pub fn has_data_of_another(&self, partition: Partition, own: &[BuildNo]) -> bool {
        self.latest(partition).is_some_and(|latest| {
            let build = &self.builds[latest.build];
            build.is_overwritten || !own.contains(&latest.build)
        })
    }

    /// The reproduction of a run that has written to this partition leaves the queue. Returns whether
    /// it overwrites other data.
    pub fn reproduce(&mut self, partition: Partition, own: &[BuildNo]) -> bool {
        let Some(latest) = self.latest(partition) else {
            return false;
        };
        assert!(
            latest.outcome != Outcome::Running && !self.builds[latest.build].is_adoption(),
            "a reproduction writes to {partition:?}, which is being built or is adopted"
        );
        let overwrites = self.has_data_of_another(partition, own);
        self.builds[latest.build].is_overwritten |= overwrites;
        overwrites
    }

    pub fn has_data(&self, partition: Partition) -> bool {
        super::is_success(self.latest(partition))
    }

    /// These builds are a retry, which may have kept steps of the `earlier` ones.
    pub fn continue_run(&mut self, builds: &[BuildNo], earlier: &[BuildNo]) {
        for number in builds {
            let first = earlier.first().unwrap_or(number);
            self.builds[*number].first_started = self.builds[*first].started.order;
            self.builds[*number].is_retry = true;
        }
    }

    /// An exact result stays what it was when the partition of its build is overwritten.
    pub(super) fn is_bad_result(&self, result: BuildNo, stale: &[Answer]) -> Answer {
        let is_bad = self.is_bad(result, stale);
        if self.builds[result].is_overwritten {
            is_bad.and(Answer::Either)
        } else {
            is_bad
        }
    }
}
