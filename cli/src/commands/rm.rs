//! `dagmar rm`: removes ended runs for good, with their output and the files that no other run
//! names.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::io::Write;
use std::time::{Duration, SystemTime};

use dagmar_common::data::DataFile;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::{RunStatus, RunSummary, words};
use dagmar_daemon::clock;
use dagmar_runs::archive::Archive;
use dagmar_runs::blobs;
use dagmar_storage::{BLOB_RETENTION, BlobStore, ResultCache};

use crate::arguments::RemoveArguments;
use crate::exit::Exit;
use crate::failure::Done;
use dagmar_common::ids::check_run_id;
use dagmar_standalone::live;

use super::find::{Known, find, known, settled};
use super::{Session, finish, stdout};

pub fn perform(session: &Session, arguments: &RemoveArguments) -> Done {
    if session.cluster.is_none() {
        finish::clean_up(&session.project)?;
        for run in arguments.runs.iter().filter_map(|run| check_run_id(run).ok()) {
            settled(&session.project, &run)?;
        }
    }
    let known = known(session)?;
    let chosen = chosen(session, &known, arguments)?;
    let mut out = stdout();
    if arguments.dry_run {
        chosen.iter().try_for_each(|run| writeln!(out, "{run}"))?;
        return Ok(Exit::Success);
    }
    let files = match &session.cluster {
        Some(cluster) => {
            let (files, spared) = cluster.remove(&chosen)?;
            tell_spared(session, spared);
            files
        }
        None => remove(session, &known, &chosen)?,
    };
    match arguments.quiet {
        true => chosen.iter().try_for_each(|run| writeln!(out, "{run}"))?,
        false => {
            let runs = words::format_count(chosen.len() as u64, "run");
            writeln!(out, "removed {runs} and {}", words::format_count(files, "file"))?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// Removes runs of this directory, and returns the number of files that went with them.
pub fn remove(session: &Session, known: &Known, chosen: &BTreeSet<RunId>) -> Result<u64, Error> {
    let left = Left::of(session, known, chosen);
    session.project.history().remove(chosen)?;
    chosen.iter().for_each(|run| live::forget_kept(&session.project, run));
    let results = ResultCache::beside(&session.project.catalog());
    results
        .forget(|run| chosen.contains(run))
        .map_err(|error| Error::storage("remove results in", &results.path(""), &error))?;
    Ok(left.and_then(|left| left.remove(session)).unwrap_or_else(|error| {
        session.hint(&format!("warning: the files of these runs stay: {error}"));
        0
    }))
}

/// The runs that the command line names, or all that fit its conditions.
fn chosen(
    session: &Session,
    known: &Known,
    arguments: &RemoveArguments,
) -> Result<BTreeSet<RunId>, Error> {
    let is_live = |run: &RunId| {
        let mut runs = known.runs.iter();
        runs.any(|known| known.run_id == *run && known.status == RunStatus::Running)
    };
    if !arguments.runs.is_empty() {
        let name = |text: &String| {
            let run = session.resolve_run("rm", text)?;
            match is_live(&run) {
                true => Err(Error::new(Code::StillRunning, format!("{run} has not ended"))
                    .with_help(format!("dagmar cancel {run}    and remove it then"))),
                false => Ok(run),
            }
        };
        return arguments.runs.iter().map(name).collect();
    }
    let has_bound = arguments.keep.is_some() || arguments.keep_size.is_some();
    if arguments.filter.is_empty() && arguments.before.is_none() && !has_bound {
        return Err(Error::new(Code::Usage, "no run is named")
            .with_help("dagmar rm RUN")
            .with_help("dagmar rm --before 30d    removes all that ended more than 30 days ago")
            .with_help("dagmar rm --pipeline night --keep 30    keeps the newest 30 of a pipeline")
            .with_help("dagmar rm --keep-size 20GB    keeps the newest that fit in 20 GB"));
    }
    let is_old = |run: &RunSummary| {
        arguments.before.is_none_or(|before| run.ended.is_some_and(|ended| ended < before))
    };
    let fits =
        |run: &&RunSummary| run.status != RunStatus::Running && arguments.filter.wants(run, false);
    let newest_first: Vec<&RunSummary> = known.runs.iter().rev().filter(fits).collect();
    let fit = |most| how_many_fit(session, known, &newest_first, most);
    let fitting = arguments.keep_size.map(fit).transpose()?;
    if let (Some(0), None, Some(newest)) = (fitting, arguments.keep, newest_first.first()) {
        let run = &newest.run_id;
        let message =
            format!("nothing is removed: the newest run, {run}, is larger than --keep-size");
        return Err(Error::new(Code::Usage, message)
            .with_detail("all runs would go")
            .with_help(format!("dagmar rm {run}    removes only that run"))
            .with_help("add --keep 1    keeps the newest run, whatever its size"));
    }
    let kept = fitting.max(arguments.keep).unwrap_or(0);
    let chosen = newest_first.into_iter().skip(kept).filter(|run| is_old(run));
    Ok(chosen.map(|run| run.run_id.clone()).collect())
}

/// The number of runs, newest first, that need at most so many bytes with all of their files.
fn how_many_fit(
    session: &Session,
    known: &Known,
    runs: &[&RunSummary],
    most: u64,
) -> Result<usize, Error> {
    if let Some(cluster) = &session.cluster {
        return cluster.how_many_fit(runs, most);
    }
    let store = BlobStore::open(&session.project.catalog())?;
    let (mut seen, mut bytes) = (HashSet::new(), 0);
    for (place, run) in runs.iter().enumerate() {
        bytes += session.project.history().bytes_of(&run.run_id)?;
        each_blob(session, known, &store, &run.run_id, &mut |blob| {
            if seen.insert(blob) {
                bytes += fs::metadata(store.path(blob)).map_or(0, |found| found.len());
            }
        })?;
        if bytes > most {
            return Ok(place);
        }
    }
    Ok(runs.len())
}

/// The beginning of the oldest run that goes on.
pub fn began(known: &Known) -> Option<SystemTime> {
    let live = known.runs.iter().filter(|run| known.standings.contains_key(&run.run_id));
    live.map(|run| clock::system(run.submitted)).min()
}

/// The times of files are behind the clock by up to one of its ticks.
const CLOCK_STEP: Duration = Duration::from_millis(20);

/// Files that may go together with the runs.
struct Left {
    blobs: HashSet<Digest>,
    /// Files that are younger may belong to a run that goes on.
    before: SystemTime,
}

impl Left {
    /// The files of the chosen runs, and old ones, without those that other runs name.
    fn of(session: &Session, known: &Known, chosen: &BTreeSet<RunId>) -> Result<Left, Error> {
        let before = began(known).unwrap_or(SystemTime::now());
        let mut left = Left { blobs: HashSet::new(), before };
        if !session.project.catalog().is_dir() {
            return Ok(left);
        }
        let store = BlobStore::open(&session.project.catalog())?;
        left.blobs.extend(store.older_than(SystemTime::now() - BLOB_RETENTION)?);
        let (read, mut times) = (|blob| store.content(blob), Vec::new());
        for run in chosen {
            for archive in Archive::all(&session.project.history(), run)? {
                let record = &archive.manifest.record;
                times.extend([Some(record.submitted), record.ended].into_iter().flatten());
                blobs::each(archive.run_log()?, &read, &mut |blob| _ = left.blobs.insert(blob))?;
            }
            each_kept(session, &store, run, &mut |blob| _ = left.blobs.insert(blob))?;
        }
        // Attempts that failed have handed on files that no record names.
        if let (Some(began), Some(ended)) = (times.iter().min(), times.iter().max()) {
            let before = store.older_than(clock::system(*began) - CLOCK_STEP)?;
            let before: HashSet<Digest> = before.into_iter().collect();
            let until = store.older_than(clock::system(*ended) + CLOCK_STEP)?;
            left.blobs.extend(until.into_iter().filter(|blob| !before.contains(blob)));
        }
        let others = known.runs.iter().map(|run| &run.run_id).filter(|run| !chosen.contains(run));
        for run in others {
            if left.blobs.is_empty() {
                break;
            }
            each_blob(session, known, &store, run, &mut |blob| _ = left.blobs.remove(&blob))?;
        }
        Ok(left)
    }

    /// Returns the number of removed files.
    fn remove(&self, session: &Session) -> Result<u64, Error> {
        if self.blobs.is_empty() {
            return Ok(0);
        }
        let store = BlobStore::open(&session.project.catalog())?;
        let mut blobs = store.older_than(self.before)?;
        blobs.retain(|blob| self.blobs.contains(blob));
        store.remove(&blobs)?;
        let young = self.blobs.iter().filter(|blob| store.has(**blob)).count();
        tell_spared(session, young as u64);
        Ok(blobs.len() as u64)
    }
}

fn tell_spared(session: &Session, files: u64) {
    if files > 0 {
        let verb = if files == 1 { "stays" } else { "stay" };
        let files = words::format_count(files, "file");
        session.hint(&format!(
            "{files} {verb} for now, since a run that goes on may need the same; when no run goes \
             on, `dagmar catalog gc --older-than 0s` removes such files"
        ));
    }
}

/// Visits every file that a run names in any of its generations.
pub fn each_blob(
    session: &Session,
    known: &Known,
    store: &BlobStore,
    run: &RunId,
    visit: &mut dyn FnMut(Digest),
) -> Result<(), Error> {
    let read = |blob| store.content(blob);
    if known.standings.contains_key(run) {
        blobs::each(find(session, run.as_str())?.runs.run_log(run)?, &read, visit)?;
    }
    each_kept(session, store, run, visit)?;
    let archives = Archive::all(&session.project.history(), run)?;
    archives.iter().try_for_each(|archive| blobs::each(archive.run_log()?, &read, visit))
}

/// Visits the files that the steps of a run keep for their next attempts.
fn each_kept(
    session: &Session,
    store: &BlobStore,
    run: &RunId,
    visit: &mut dyn FnMut(Digest),
) -> Result<(), Error> {
    // Without its list a step begins anew.
    let lists = live::kept_lists(&session.project, run).into_iter().map(|(_, list)| list);
    for list in lists.filter(|it| store.has(*it)) {
        visit(list);
        DataFile::listed(&store.content(list)?)?.iter().for_each(|file| visit(file.blob));
    }
    Ok(())
}
