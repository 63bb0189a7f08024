//! One process's part of an exported run: an engine seeded with the records of the other processes.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_common::error::{Code, Error};
use dagmar_common::lease::TrialName;
use dagmar_common::record::Submission;
use dagmar_common::record::follow::{Change, Detail};

use super::ExportStore;
use super::records::Records;
use crate::Project;
use crate::embedded::{EmbeddedCluster, Opening};
use crate::embedded::{ProcessShare, SecretVariables};
use crate::live::Live;

/// Steps of other processes use no CPUs here, but the scheduler counts them.
const JOBS: u32 = 1_000_000;

pub struct Part {
    pub live: Live,
    pub engine: EmbeddedCluster,
    pub changes: Receiver<Change>,
    /// Paths of ready steps that belong to other processes.
    pub others: Receiver<Arc<str>>,
}

impl Part {
    /// Starts the run with the records of all ended steps. Only trials for which `has` is true run
    /// here. For an archive, the output of all steps is downloaded too.
    pub fn begin(
        (project, depot, secrets): (&Project, &ExportStore, &SecretVariables),
        submission: &Submission,
        (records, is_for_archive): (&mut Records, bool),
        has: impl Fn(&TrialName) -> bool + Send + Sync + 'static,
    ) -> Result<Part, Error> {
        let live = Live::claim(project, &submission.run)?.ok_or_else(|| {
            let message = format!("another process works on {} in this directory", submission.run);
            Error::new(Code::RunIdTaken, message)
        })?;
        live.record_jobs(Some(JOBS))?;
        if is_for_archive {
            records.place_logs(depot, &live.logs())?;
        }
        let (sender, others): (Sender<Arc<str>>, _) = unbounded();
        let share = ProcessShare {
            depot: depot.clone(),
            has: Arc::new(has),
            others: sender,
            secrets: secrets.clone(),
        };
        let engine = EmbeddedCluster::of(&live, Opening::New, Some(share))?;
        let begun = engine.runs().follow(Detail::Everything).and_then(|changes| {
            engine.runs().import(submission, 0, &records.to_import()?).map(|_| changes)
        });
        match begun {
            Ok(changes) => Ok(Part { live, engine, changes, others }),
            Err(error) => {
                drop(engine);
                live.remove().and(Err(error))
            }
        }
    }

    /// Stops the engine and removes its local state.
    pub fn end(self) -> Result<(), Error> {
        drop(self.engine);
        self.live.remove()
    }
}
