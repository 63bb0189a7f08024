//! Protection from a single run: its panics fail only its own work, and an operator can suspend
//! all work for it outside `apply`.
//!
//! If a run keeps crashing the leader, the operator restarts the coordinators with `--quarantine
//! RUN`. The list is not replicated, so it must never influence the state machine.

use std::sync::Arc;

use dagmar_state_machine::State;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::namespace::{Granted, Namespace};

/// The user-facing description of quarantine.
pub const DESCRIPTION: &str =
    "its conditions and sections are not evaluated, it sends no notifications and is not archived";

/// The runs named by `--quarantine`, each with the namespaces that it applies to. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Quarantine(Arc<[Granted<RunId>]>);

impl Quarantine {
    /// Logs each run, so that a forgotten flag is noticed.
    pub fn with_warnings(runs: &[Granted<RunId>]) -> Quarantine {
        for Granted { value: run, .. } in runs {
            tracing::warn!(%run, "the run is quarantined: {DESCRIPTION}");
        }
        Quarantine(runs.into())
    }

    pub fn contains(&self, namespace: &Namespace, run: &RunId) -> bool {
        self.0
            .iter()
            .any(|quarantined| quarantined.to(namespace) == Some(run))
    }

    /// Each quarantined run, once for each namespace of the state that it applies to.
    pub fn runs<'a>(&'a self, state: &'a State) -> Vec<(&'a Namespace, &'a RunId)> {
        let mut runs = Vec::new();
        for quarantined in self.0.iter() {
            for namespace in state.namespaces().names() {
                runs.extend(quarantined.to(namespace).map(|run| (namespace, run)));
            }
        }
        runs
    }

    /// Whether any `--quarantine` applies to this namespace.
    pub fn affects(&self, namespace: &Namespace) -> bool {
        self.0
            .iter()
            .any(|quarantined| quarantined.namespaces.contains(namespace))
    }

    /// Refuses a request that needs the archive of a quarantined run.
    pub fn check(&self, namespace: &Namespace, run: &RunId) -> Result<(), Error> {
        if !self.contains(namespace, run) {
            return Ok(());
        }
        Err(Error::new(
            Code::Usage,
            format!("{run} is quarantined, so it is not archived"),
        )
        .with_help(format!(
            "restart the coordinators without `--quarantine {run}`"
        )))
    }
}
