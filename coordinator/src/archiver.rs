//! The archiver: makes the records of ended runs durable, then lets the runs leave the state.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use dagmar_common::ids::{RunId, RunNo};
use dagmar_common::problem::{Code, Problem};
use dagmar_common::record::{Folder, RunSummary};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::Reply;

use crate::announcer;
use crate::handle::{Handle, Stopped};
use crate::history::archive::{self, Extras};
use crate::history::{History, Mirror, index};
use crate::messenger::Messenger;
use crate::services::{folded_story, summary};

/// The pause before another try, after a failed write or while clients still read the run.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The same for archived runs that readers hold in the state. A retry waits until its run has left.
const LEAVES_AFTER: Duration = Duration::from_millis(100);

/// A queue of ended runs, served by a thread that ends with it.
pub struct Archiver {
    ended: Sender<RunNo>,
}

impl Archiver {
    /// `mirror` brings each archive to the other coordinators, if there are any.
    pub fn start(
        (history, mirror): (History, Option<Arc<Mirror>>),
        messenger: Messenger,
        driver: Handle,
    ) -> io::Result<Archiver> {
        let (ended, runs) = unbounded();
        let ended = announcer::start(driver.clone(), messenger.clone(), ended)?;
        let written = BTreeSet::new();
        let work = move || Work { history, mirror, driver, messenger, written }.serve(&runs);
        std::thread::Builder::new().name("archiver".to_owned()).spawn(work)?;
        Ok(Archiver { ended })
    }

    pub fn archive(&self, run: RunNo) {
        // The thread ends only with the driver.
        let _ = self.ended.send(run);
    }
}

struct Work {
    history: History,
    mirror: Option<Arc<Mirror>>,
    driver: Handle,
    messenger: Messenger,
    /// Archived runs that clients still read.
    written: BTreeSet<RunNo>,
}

impl Work {
    fn serve(mut self, ended: &Receiver<RunNo>) {
        let mut waiting = BTreeSet::new();
        loop {
            let next = match waiting.is_empty() {
                true => ended.recv().map_err(RecvTimeoutError::from),
                false if waiting.is_subset(&self.written) => ended.recv_timeout(LEAVES_AFTER),
                false => ended.recv_timeout(RETRY_AFTER),
            };
            match next {
                Ok(run) => drop(waiting.insert(run)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            for run in std::mem::take(&mut waiting) {
                match self.archive(run) {
                    Ok(true) => {}
                    Ok(false) => drop(waiting.insert(run)),
                    Err(Stopped) => return,
                }
            }
        }
    }

    /// Archives a run; false if it must be tried again.
    fn archive(&mut self, run: RunNo) -> Result<bool, Stopped> {
        let name = move |state: &State| {
            state.run(run).map(|view| (view.run_id().clone(), summary(&view).pipeline))
        };
        // A new leadership asks again for runs that have left the state.
        let Some((id, pipeline)) = self.driver.read(name)? else { return Ok(true) };
        if !self.written.contains(&run) {
            if let Err(problem) = self.write(&id, &pipeline) {
                tracing::error!(run = %id, %problem, "a run cannot be archived; trying again");
                return Ok(false);
            }
            self.written.insert(run);
        }
        if self.driver.is_held(run) {
            return Ok(false);
        }
        let reply = self.driver.propose(Command::Archived { run: id })?;
        if reply == Reply::Dropped {
            return Ok(false);
        }
        self.written.remove(&run);
        Ok(true)
    }

    fn write(&self, run: &RunId, pipeline: &str) -> Result<(), Problem> {
        let copied = self.driver.freeze();
        let (state, begun) =
            copied.map_err(|stopped| Problem::new(Code::Interrupted, stopped.to_string()))?;
        // The output of steps is not in the archive: the last of it may still be on its way.
        let extras = Extras { pipeline, code: Vec::new(), logs: None, sources: None };
        let story = folded_story(state, begun, run, Some(Folder::default()))?;
        let manifest = archive::write(&self.history, story, extras)?;
        let summary = RunSummary::of(&manifest.record, pipeline);
        index::append(&self.history, &summary)?;
        if let Some(mirror) = &self.mirror {
            mirror.send(&summary)?;
        }
        self.messenger.export(&self.history, &manifest.record);
        Ok(())
    }
}
