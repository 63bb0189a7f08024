//! Bounds the work of each use of the reconciler.
//!
//! The status of a partition without a build depends on all its inputs. With a wide window, one
//! upstream build concerns hundreds of periods that have up to a million inputs each. Meanwhile the
//! namespace could start no run and answer no request about its pipelines.
//!
//! So [`Rules`] count the inputs that they check. The leader's work on a pipeline stops when its
//! budget is spent, and continues in the next round. A request cannot continue later, and fails.

use dagmar_types::error::{Code, Error};
use dagmar_types::partition::{PartitionId, PartitionNo};

use super::partition_status::PartitionStatus;
use super::rules::Rules;

/// The inputs that the leader checks for one pipeline before it turns to the next.
const ROUND_INPUTS_MAX: u64 = 250_000;
/// The inputs that one request may check for one pipeline.
const REQUEST_INPUTS_MAX: u64 = 5_000_000;

impl Rules<'_> {
    /// Whether these rules have checked as many inputs as the leader spends on a pipeline at a time.
    pub(super) fn is_budget_spent(&self) -> bool {
        self.checked_inputs.get() >= ROUND_INPUTS_MAX
    }

    /// The statuses of the first periods. Each call has a budget of its own, so that one kind of
    /// work cannot starve another.
    pub(super) fn statuses_within_budget<'p>(
        &self,
        periods: impl IntoIterator<Item = &'p PartitionNo>,
    ) -> impl Iterator<Item = (PartitionId, PartitionStatus)> {
        let limit = self.checked_inputs.get() + ROUND_INPUTS_MAX;
        periods
            .into_iter()
            .take_while(move |_| self.checked_inputs.get() < limit)
            .flat_map(|number| self.statuses_of(*number))
    }

    /// How many periods with this many keys are cheap enough for a page that is shown by default.
    pub fn affordable_periods(&self, keys: usize) -> usize {
        let per_period = self.inputs_per_partition * keys as u64;
        (ROUND_INPUTS_MAX / per_period.max(1)) as usize
    }

    /// A request calls this before each partition that it evaluates.
    pub fn check_request_budget(&self) -> Result<(), Error> {
        if self.checked_inputs.get() <= REQUEST_INPUTS_MAX {
            return Ok(());
        }
        let message = format!(
            "these partitions of {} have more than {REQUEST_INPUTS_MAX} inputs to check",
            self.name
        );
        Err(Error::new(Code::Usage, message)
            .with_help("select a shorter range of partitions, or fewer keys"))
    }
}
