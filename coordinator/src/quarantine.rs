//! Protection from a single run: its panics fail only its own work, and an operator can suspend
//! all work for it outside `apply`.

use std::collections::BTreeSet;
use std::sync::Arc;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;

/// The user-facing description of quarantine.
pub(crate) const DESCRIPTION: &str =
    "its conditions and sections are not evaluated, it sends no notifications and is not archived";

/// The runs named by `--quarantine`. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Quarantine(Arc<BTreeSet<RunId>>);

impl Quarantine {
    /// Logs each run, so that a forgotten flag is noticed.
    pub(crate) fn with_warnings(runs: &[RunId]) -> Quarantine {
        for run in runs {
            tracing::warn!(%run, "the run is quarantined: {DESCRIPTION}");
        }
        runs.iter().cloned().collect()
    }

    pub fn contains(&self, run: &RunId) -> bool {
        self.0.contains(run)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Refuses a request that needs the archive of a quarantined run.
    pub(crate) fn check(&self, run: &RunId) -> Result<(), Error> {
        if !self.contains(run) {
            return Ok(());
        }
        Err(Error::new(Code::Usage, format!("{run} is quarantined, so it is not archived"))
            .with_help(format!("restart the coordinators without `--quarantine {run}`")))
    }
}

impl FromIterator<RunId> for Quarantine {
    fn from_iter<I: IntoIterator<Item = RunId>>(runs: I) -> Self {
        Quarantine(Arc::new(runs.into_iter().collect()))
    }
}
