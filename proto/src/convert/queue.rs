//! Converts an entry of the queue listing to a [`Placement`]: the resources and labels that a
//! worker needs to run its steps. The listing groups the waiting steps by these requirements.

use dagmar_types::graph::Placement;

use crate::v1;

/// What the steps of a group require of a worker, apart from CPUs.
impl From<&v1::QueuedSteps> for Placement {
    fn from(group: &v1::QueuedSteps) -> Self {
        let amounts = group
            .resources
            .iter()
            .map(|resource| (resource.name.clone(), resource.amount));
        let requires = group
            .labels
            .iter()
            .map(|label| (label.key.clone(), label.value.clone()));
        Placement {
            amounts: amounts.collect(),
            requires: requires.collect(),
            priority: 0,
            nodes: group.nodes,
        }
    }
}
