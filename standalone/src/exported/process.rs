//! One process's part of an exported run: an engine seeded with the records of the other processes.
//!
//! In an exported run, another engine such as Argo starts a process for each step. The process runs
//! the whole graph in a throwaway embedded cluster, but executes only its own step. Any other step
//! that becomes ready is only reported.

use std::sync::Arc;

use crossbeam_channel::{Receiver, unbounded};
use dagmar_history::ImportedSteps;
use dagmar_run_log::Submission;
use dagmar_run_log::watch::{RunChange, WatchDetail};
use dagmar_runs::RunLaunch;
use dagmar_types::error::{Code, Error};
use dagmar_types::lease::TrialName;

use super::records::StepRecords;
use super::{ExportedRun, user};
use crate::embedded::{EmbeddedCluster, OpenMode, ProcessShare};
use crate::live_directory::LiveRun;

/// Effectively no CPU limit. The leases of other processes' steps never end here, so with a real
/// limit they could keep this process's own step from being scheduled.
const JOBS: u32 = 1_000_000;

/// The home directory of a user who has none, relative to the live directory. It is named `scratch`
/// because the checks of the state directory allow links only under a few such names.
const SPARE_HOME: &str = "home/scratch";

/// Why a process replays the run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReplayPurpose {
    /// To execute or expand one step.
    Step,
    /// To end the run and write its archive, which needs the output of all steps.
    Archive,
}

pub struct ExportedProcess {
    pub(crate) live: LiveRun,
    pub(crate) engine: EmbeddedCluster,
    pub(crate) changes: Receiver<RunChange>,
    /// Paths of ready steps that belong to other processes.
    pub(crate) foreign_steps: Receiver<Arc<str>>,
}

impl ExportedProcess {
    /// Starts the run with the records of all ended steps. Only trials for which `owns` is true
    /// run here. For an archive, the output of all steps is downloaded too.
    pub fn start(
        run: &ExportedRun,
        submission: &Submission,
        records: &mut StepRecords,
        purpose: ReplayPurpose,
        owns: impl Fn(&TrialName) -> bool + Send + Sync + 'static,
    ) -> Result<ExportedProcess, Error> {
        let live = LiveRun::claim(&run.project, &submission.run)?.ok_or_else(|| {
            let message = format!(
                "another process is running {} in this directory",
                submission.run
            );
            Error::new(Code::RunIdTaken, message)
        })?;
        live.record_jobs(Some(JOBS))?;
        if purpose == ReplayPurpose::Archive {
            records.download_logs(&run.store, &live.logs())?;
        }

        let (sender, foreign_steps) = unbounded();
        let share = ProcessShare {
            store: run.store.clone(),
            owns: Arc::new(owns),
            foreign_steps: sender,
            secrets: run.secrets.clone(),
            variables: user::missing_variables(&live.dir().join(SPARE_HOME))?,
        };
        let engine = EmbeddedCluster::for_live_run(&live, OpenMode::New, Some(share))?;
        let launch = RunLaunch {
            submission: submission.clone(),
            import: Some(ImportedSteps {
                generation: 0,
                steps: records.to_import(),
            }),
        };
        // Subscribe before the import, so that no change is missed.
        let started = engine
            .runs()
            .follow(WatchDetail::AllChanges)
            .and_then(|changes| {
                engine.runs().launch(&launch, None)?;
                Ok(changes)
            });
        match started {
            Ok(changes) => Ok(ExportedProcess {
                live,
                engine,
                changes,
                foreign_steps,
            }),
            Err(error) => {
                drop(engine);
                live.remove()?;
                Err(error)
            }
        }
    }

    /// Stops the engine and removes its local state.
    pub fn shut_down(self) -> Result<(), Error> {
        drop(self.engine);
        self.live.remove()
    }
}
