//! The removal of ended runs with all that only they have: records, output, files and results.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, Instant};

use dagmar_api::RunAccess;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, Fence, RunId};
use dagmar_common::record::{RunLogEntry, RunStatus, spread};
use dagmar_common::time::WallTime;
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::Reply;

use crate::handle::Stopped;
use crate::mirror::LOOK_EVERY;
use crate::notices::Notice;
use crate::sweeper::Kept;
use dagmar_api::RunLog;
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;
use dagmar_runs::archive::Archive;
use dagmar_runs::blobs;

/// The time in which the archive of an ended run is written.
const ARCHIVED_WITHIN: Duration = Duration::from_secs(10);
const WAIT_EVERY: Duration = Duration::from_millis(20);
/// Looks through all runs for one removal. A run that begins meanwhile calls for another look.
const LOOKS_MAX: u32 = 3;
/// Blobs that are removed while new runs wait.
const BLOBS_PER_TURN: usize = 128;

/// All that some runs have left, in all of their generations.
#[derive(Default)]
struct Left {
    /// The attempts that have written output.
    attempts: BTreeSet<Fence>,
    output_bytes: u64,
    blobs: HashSet<Digest>,
    began: Option<WallTime>,
    /// The end of the last run.
    ended: WallTime,
}

impl Kept {
    /// Removes ended runs for good. Returns the number of files that went with them, and the number
    /// of files that stay because a run that goes on may need them.
    pub fn remove(&self, runs: &BTreeSet<RunId>) -> Result<(u64, u64), Error> {
        if runs.is_empty() {
            return Ok((0, 0));
        }
        let mut unarchived = Vec::new();
        for run in runs {
            if self.is_kept_by_quarantine(run)? {
                unarchived.push(run);
            } else {
                self.until_archived(run)?;
            }
        }
        if let Some(mirror) = &self.mirror {
            mirror.catch_up()?;
        }
        let mut left = self.left_by(runs)?;
        for run in unarchived {
            self.discard(run, &mut left)?;
        }
        if self.mirror.as_ref().is_some_and(|mirror| mirror.has_peers()) {
            // The others learn from the archive what to remove, and may not have it yet.
            while clock::wall().since(left.ended).0 < 2 * LOOK_EVERY.as_micros() as u64 {
                std::thread::sleep(WAIT_EVERY);
            }
        }
        if let Some(backups) = &self.backups {
            backups.replace_all()?;
        }
        let (gone, spared) = self.remove_files(left.blobs.clone(), runs)?;
        if let Some(mirror) = &self.mirror {
            mirror.remove(runs)?;
        }
        let files = gone.len();
        self.remove_here(runs, left, gone)?;
        tracing::info!(runs = runs.len(), files, spared, "runs are removed on request");
        Ok((files as u64, spared as u64))
    }

    /// Removes those of the blobs that no other run names or is about to name. Returns the removed
    /// blobs, and the number of blobs that stay without a name.
    fn remove_files(
        &self,
        mut left: HashSet<Digest>,
        runs: &BTreeSet<RunId>,
    ) -> Result<(Vec<Digest>, usize), Error> {
        let mut gone = Vec::new();
        'look: for _ in 0..LOOKS_MAX {
            let (now, begun) = (clock::wall(), self.blobs.turn_to_remove().1);
            // Before the names are read: a run that has ended by now has named all of its files.
            let all = self.runs.0.all_runs()?;
            let live = all.iter().filter(|run| run.ended.is_none()).map(|run| run.submitted).min();
            left = self.unnamed(left, runs)?;
            // A worker that finds a blob in a shared store relies on the blob, and tells nobody.
            if live.is_some() && self.blobs.is_shared() {
                break;
            }
            for some in left.iter().copied().collect::<Vec<_>>().chunks(BLOBS_PER_TURN) {
                let (_turn, begun_by_now) = self.blobs.turn_to_remove();
                if begun_by_now != begun {
                    continue 'look;
                }
                let some = self.blobs.unneeded_since(live.unwrap_or(now), some.iter().copied());
                self.blobs.remove(&some)?;
                gone.extend(some.into_iter().filter(|blob| left.remove(blob)));
            }
            break;
        }
        Ok((gone, left.len()))
    }

    /// The number of the first runs that need at most so many bytes with output and files.
    pub fn how_many_fit(&self, runs: &[RunId], most: u64) -> Result<u64, Error> {
        let (mut seen, mut bytes) = (HashSet::new(), 0);
        for (place, run) in (0..).zip(runs) {
            if self.is_kept_by_quarantine(run)? {
                continue;
            }
            self.until_archived(run)?;
            let left = self.left_by(&BTreeSet::from([run.clone()]))?;
            let new: Vec<Digest> = left.blobs.into_iter().filter(|it| seen.insert(*it)).collect();
            bytes += self.history.bytes_of(run)? + left.output_bytes;
            bytes += self.blobs.sizes(&new)?.iter().map(|(_, bytes)| bytes).sum::<u64>();
            if bytes > most {
                return Ok(place);
            }
        }
        Ok(runs.len() as u64)
    }

    /// Removes what other coordinators have removed.
    pub fn follow(&self) -> Result<(), Error> {
        let Some(mirror) = &self.mirror else { return Ok(()) };
        let runs = mirror.removed()?;
        if runs.is_empty() {
            return Ok(());
        }
        // The other one may have died in the middle.
        mirror.forget(&runs)?;
        let left = self.left_by(&runs)?;
        let mut unnamed = left.blobs.clone();
        // Only copies go here, so too many may go if the record of a quarantined run stays unread.
        if self.driver.quarantine().is_empty() {
            unnamed = self.unnamed(unnamed, &runs)?;
        }
        let unnamed: Vec<_> = unnamed.into_iter().collect();
        self.blobs.forget_copies(&unnamed)?;
        self.remove_here(&runs, left, unnamed)
    }

    fn remove_here(
        &self,
        runs: &BTreeSet<RunId>,
        left: Left,
        blobs: Vec<Digest>,
    ) -> Result<(), Error> {
        let since = clock::minus_max_skew(left.began.unwrap_or_default());
        self.output.blank(&left.attempts, clock::system(since))?;
        let (attempts, blobs) = (left.attempts, blobs.into_iter().collect());
        self.output.notices.add(&Notice { attempts, blobs, since })?;
        self.blobs.forget_results(runs)?;
        self.blobs.forget_kept(runs)?;
        self.driver.clean_log().map_err(interrupted)?;
        // The archives go last: after a crash they still say what else has to go.
        self.history.remove(runs)
    }

    /// The status of a run that is in the state.
    fn status(&self, run: &RunId) -> Result<Option<RunStatus>, Error> {
        let run = run.clone();
        self.driver.read(move |state| Some(state.find_run(&run)?.status())).map_err(interrupted)
    }

    /// Whether a run has ended and will not be archived.
    fn is_kept_by_quarantine(&self, run: &RunId) -> Result<bool, Error> {
        Ok(self.driver.quarantine().contains(run)
            && self.status(run)?.is_some_and(|status| status != RunStatus::Running))
    }

    /// Takes an ended run out of the state without an archive, and adds what it has left.
    fn discard(&self, run: &RunId, left: &mut Left) -> Result<(), Error> {
        let stories = isolated(|| Ok((self.runs.run_log(run)?, self.runs.run_log(run)?)));
        // Before the entries are read: if they crash this process, the run is gone all the same.
        let reply = self.driver.propose(Command::Archived { run: run.clone() });
        if reply.map_err(interrupted)? == Reply::Dropped {
            return Err(Error::new(Code::Busy, "another coordinator has become the leader")
                .with_help("the same again"));
        }
        let added = stories.and_then(|(run_log, again)| {
            isolated(|| left.add(run_log, again.entries, &|blob| self.blobs.read(blob)))
        });
        if let Err(error) = added {
            tracing::warn!(%run, "output and files of the run stay: {error}");
        }
        Ok(())
    }

    /// Waits until a run has left the state, and refuses one that goes on.
    fn until_archived(&self, run: &RunId) -> Result<(), Error> {
        let since = Instant::now();
        loop {
            match self.status(run)? {
                None => break,
                Some(RunStatus::Running) => {
                    return Err(Error::new(Code::StillRunning, format!("{run} has not ended"))
                        .with_help(format!("dagmar cancel {run}    and remove it then")));
                }
                Some(_) if since.elapsed() > ARCHIVED_WITHIN => {
                    let message = format!("the record of {run} is still being written");
                    return Err(
                        Error::new(Code::Busy, message).with_help("the same again in a moment")
                    );
                }
                Some(_) => std::thread::sleep(WAIT_EVERY),
            }
        }
        match self.history.contains(run)? {
            true => Ok(()),
            false => Err(Error::new(Code::NotFound, format!("there is no run {run}"))
                .with_help("dagmar ls --all")),
        }
    }

    fn left_by(&self, runs: &BTreeSet<RunId>) -> Result<Left, Error> {
        let (mut left, read) = (Left::default(), |blob| self.blobs.read(blob));
        self.blobs.each_kept(|run| runs.contains(run), &mut |blob| _ = left.blobs.insert(blob))?;
        for run in runs {
            self.blobs.each_ever_kept(run, &mut |blob| _ = left.blobs.insert(blob))?;
            for archive in Archive::all(&self.history, run)? {
                left.add(archive.run_log()?, archive.entries(), &read)?;
            }
        }
        Ok(left)
    }
}

impl Left {
    /// Adds one generation of a run; `entries` are those of the story once more.
    fn add(
        &mut self,
        run_log: RunLog,
        entries: impl Iterator<Item = Result<RunLogEntry, Error>>,
        read: &dyn Fn(Digest) -> Result<Vec<u8>, Error>,
    ) -> Result<(), Error> {
        let submitted = run_log.record.submitted;
        self.began = Some(self.began.map_or(submitted, |began| began.min(submitted)));
        self.ended = run_log.record.ended.unwrap_or(submitted).max(self.ended);
        blobs::each(run_log, read, &mut |blob| _ = self.blobs.insert(blob))?;
        for entry in entries {
            spread(entry?, &mut |entry| {
                if let RunLogEntry::Node(node) = entry {
                    for log in node.attempts.iter().filter_map(|attempt| attempt.log) {
                        if self.attempts.insert(log.fence) {
                            self.output_bytes += log.length;
                        }
                    }
                }
                Ok::<(), Error>(())
            })?;
        }
        Ok(())
    }
}

fn interrupted(stopped: Stopped) -> Error {
    Error::new(Code::Interrupted, stopped.to_string())
}
