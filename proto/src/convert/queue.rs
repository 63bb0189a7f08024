//! Conversion of the groups of queued steps.

use dagmar_common::graph::Placement;

use crate::v1;

/// The requirements other than CPUs.
impl From<&v1::QueuedSteps> for Placement {
    fn from(group: &v1::QueuedSteps) -> Self {
        let amounts = group
            .resources
            .iter()
            .map(|it| (it.name.clone(), it.amount));
        let requires = group
            .labels
            .iter()
            .map(|it| (it.key.clone(), it.value.clone()));
        Placement {
            amounts: amounts.collect(),
            requires: requires.collect(),
            priority: 0,
        }
    }
}
