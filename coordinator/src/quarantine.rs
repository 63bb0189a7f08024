//! The runs for which this coordinator does no work outside `apply`.

use std::collections::BTreeSet;
use std::sync::Arc;

use dagmar_common::ids::RunId;

/// The runs named by `--quarantine`. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Quarantine(Arc<BTreeSet<RunId>>);

impl Quarantine {
    pub fn contains(&self, run: &RunId) -> bool {
        self.0.contains(run)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<RunId> for Quarantine {
    fn from_iter<I: IntoIterator<Item = RunId>>(runs: I) -> Self {
        Quarantine(Arc::new(runs.into_iter().collect()))
    }
}
