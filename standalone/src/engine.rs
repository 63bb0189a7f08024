//! The engine of one live run.

use std::sync::Arc;

use crossbeam_channel::Receiver;

use dagmar_api::RunService;
use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::record::Submission;
use dagmar_common::record::follow::{Change, Detail};

use crate::embedded::{Embedded, Place, Share};
use crate::live::Live;

/// A cluster in this process: one replica, one worker, one run.
pub trait Engine: Send {
    fn runs(&self) -> Arc<dyn RunService>;

    /// Begins the next generation of a run with the steps that it takes over.
    fn import(
        &self,
        submission: &Submission,
        generation: u32,
        steps: &[u8],
    ) -> Result<RunId, Error>;

    /// Subscribes to the run's changes from its beginning, or from where it is resumed. Call this
    /// before the submission, so that no change is missed.
    fn follow(&self, detail: Detail) -> Result<Receiver<Change>, Error>;

    /// Messages about the engine itself, to be shown while the run goes on.
    fn notices(&self) -> Receiver<String>;

    /// Returns the reason if output of steps is lost. Call it when the run has ended.
    fn lost_output(&self) -> Option<String>;

    /// Whether the run goes on without this process: a Ctrl-C then only ends the following.
    fn is_elsewhere(&self) -> bool {
        false
    }

    /// Kills all running tasks at once. The cancel is durable by then; the run may stay
    /// interrupted.
    fn kill(&self);

    /// Stops every thread and the supervisor. Acknowledged data stays on disk.
    fn close(self: Box<Self>);
}

/// Purpose for which an engine is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// A new run in an empty directory; a submission follows.
    New,
    /// An interrupted run that continues.
    Resume,
    /// An interrupted run that is cancelled: nothing happens before that command.
    Cancel,
}

/// Opens the embedded cluster of a live run, or of the part of it that belongs to this process.
pub fn open(live: &Live, opening: Opening, share: Option<Share>) -> Result<Box<dyn Engine>, Error> {
    let (directory, project) = (live.dir().to_owned(), live.project().to_owned());
    Ok(Box::new(Embedded::open(&Place { directory, project, share }, opening)?))
}
