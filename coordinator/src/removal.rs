//! The removal of ended runs with all that only they have: records, output, files and results.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, Instant};

use dagmar_common::ids::{Digest, Fence, RunId};
use dagmar_common::problem::{Code, Problem};
use dagmar_common::record::{RunStatus, StoryEntry, spread};
use dagmar_common::time::WallTime;

use crate::clock;
use crate::history::archive::Archive;
use crate::history::{LOOK_EVERY, blobs};
use crate::notices::Notice;
use crate::sweeper::Kept;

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
    pub fn remove(&self, runs: &BTreeSet<RunId>) -> Result<(u64, u64), Problem> {
        if runs.is_empty() {
            return Ok((0, 0));
        }
        for run in runs {
            self.until_archived(run)?;
        }
        if let Some(mirror) = &self.mirror {
            mirror.catch_up()?;
        }
        let left = self.left_by(runs)?;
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
    ) -> Result<(Vec<Digest>, usize), Problem> {
        let mut gone = Vec::new();
        'look: for _ in 0..LOOKS_MAX {
            let (now, begun) = (clock::wall(), self.blobs.turn_to_remove().1);
            // Before the names are read: a run that has ended by now has named all of its files.
            let all = self.runs.list()?;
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
    pub fn how_many_fit(&self, runs: &[RunId], most: u64) -> Result<u64, Problem> {
        let (mut seen, mut bytes) = (HashSet::new(), 0);
        for (place, run) in (0..).zip(runs) {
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
    pub fn follow(&self) -> Result<(), Problem> {
        let Some(mirror) = &self.mirror else { return Ok(()) };
        let runs = mirror.removed()?;
        if runs.is_empty() {
            return Ok(());
        }
        // The other one may have died in the middle.
        mirror.forget(&runs)?;
        let left = self.left_by(&runs)?;
        let unnamed: Vec<_> = self.unnamed(left.blobs.clone(), &runs)?.into_iter().collect();
        self.blobs.forget_copies(&unnamed)?;
        self.remove_here(&runs, left, unnamed)
    }

    fn remove_here(
        &self,
        runs: &BTreeSet<RunId>,
        left: Left,
        blobs: Vec<Digest>,
    ) -> Result<(), Problem> {
        let since = clock::before_all_clocks(left.began.unwrap_or_default());
        self.output.blank(&left.attempts, clock::system(since))?;
        let (attempts, blobs) = (left.attempts, blobs.into_iter().collect());
        self.output.notices.add(&Notice { attempts, blobs, since })?;
        self.blobs.forget_results(runs)?;
        self.blobs.forget_kept(runs)?;
        let cleaned = self.driver.clean_log();
        cleaned.map_err(|stopped| Problem::new(Code::Interrupted, stopped.to_string()))?;
        // The archives go last: after a crash they still say what else has to go.
        self.history.remove(runs)
    }

    /// Waits until a run has left the state, and refuses one that goes on.
    fn until_archived(&self, run: &RunId) -> Result<(), Problem> {
        let since = Instant::now();
        loop {
            let named = run.clone();
            let status = self.driver.read(move |state| {
                let found = state.runs().find(|view| *view.run_id() == named);
                found.map(|view| view.status())
            });
            match status.map_err(|it| Problem::new(Code::Interrupted, it.to_string()))? {
                None => break,
                Some(RunStatus::Running) => {
                    return Err(Problem::new(Code::StillRunning, format!("{run} has not ended"))
                        .try_this(format!("dagmar cancel {run}    and remove it then")));
                }
                Some(_) if since.elapsed() > ARCHIVED_WITHIN => {
                    let message = format!("the record of {run} is still being written");
                    return Err(
                        Problem::new(Code::Busy, message).try_this("the same again in a moment")
                    );
                }
                Some(_) => std::thread::sleep(WAIT_EVERY),
            }
        }
        match self.history.contains(run)? {
            true => Ok(()),
            false => Err(Problem::new(Code::NotFound, format!("there is no run {run}"))
                .try_this("dagmar ls --all")),
        }
    }

    fn left_by(&self, runs: &BTreeSet<RunId>) -> Result<Left, Problem> {
        let (mut left, read) = (Left::default(), |blob| self.blobs.read(blob));
        self.blobs.each_kept(|run| runs.contains(run), &mut |blob| _ = left.blobs.insert(blob))?;
        for run in runs {
            self.blobs.each_ever_kept(run, &mut |blob| _ = left.blobs.insert(blob))?;
            for archive in Archive::all(&self.history, run)? {
                let submitted = archive.manifest.record.submitted;
                left.began = Some(left.began.map_or(submitted, |began| began.min(submitted)));
                left.ended = archive.manifest.record.ended.unwrap_or(submitted).max(left.ended);
                blobs::each(archive.story()?, &read, &mut |blob| _ = left.blobs.insert(blob))?;
                for entry in archive.entries() {
                    spread(entry?, &mut |entry| {
                        if let StoryEntry::Node(node) = entry {
                            for log in node.attempts.iter().filter_map(|attempt| attempt.log) {
                                if left.attempts.insert(log.fence) {
                                    left.output_bytes += log.length;
                                }
                            }
                        }
                        Ok::<(), Problem>(())
                    })?;
                }
            }
        }
        Ok(left)
    }
}
