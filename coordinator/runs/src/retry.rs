//! The next generation of an ended run, planned from its archive.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::convert::Infallible;
use std::sync::Arc;

use dagmar_common::error::{Code, Error, shell_word};
use dagmar_common::graph::{self, Graph, Task};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::large;
use dagmar_common::output::Output;
use dagmar_common::record::again::RetrySelection;
use dagmar_common::record::again::Taken;
use dagmar_common::record::compare::general;
use dagmar_common::record::segment::Unreadable;
use dagmar_common::record::{NodeStatus, RunLogEntry, RunRecord, RunStatus, Submission, spread};
use dagmar_common::time::WallTime;
use dagmar_common::value::Value;
use dagmar_coordinator_core::retry::{
    Changes, ExternalChanges, ListEdit, NoRetry, Plan, Planner, Written,
};
use dagmar_storage::{BlobStore, InputFingerprints};

use super::archive::Archive;
use crate::snapshots;

/// Missing results that are named.
const NAMED_MAX: usize = 5;
/// The times of files lag behind the clock by up to this many microseconds.
const FILE_TIMES_DIFFER: i64 = 10_000;

/// Reads the archive twice: to see what runs again, then to collect the rest. Items that run again
/// keep their attempts of every earlier generation.
pub fn plan(
    archive: &Archive,
    graph: &Graph,
    wanted: RetrySelection,
) -> Result<Result<Plan, NoRetry>, Error> {
    archive.verify_segments()?;
    finish(archive, Planner::new(graph, wanted))
}

/// Changes outside of the pipeline.
pub struct Differing<'a> {
    /// Names what the task at a path reads and what is not the same any more.
    pub read: &'a dyn Fn(&str, &Task) -> Vec<String>,
    /// Whether a task in a map may read the whole list of this name.
    pub reads_list: &'a dyn Fn(&Task, &str) -> bool,
    /// Files that are gone or changed, with the times of their last changes.
    pub lost: Vec<(String, WallTime)>,
    /// Looks for the blobs of results.
    pub sizes: &'a Sizes<'a>,
}

/// Returns those of the blobs that a store has, each with its bytes.
pub type Sizes<'a> = dyn Fn(&[Digest]) -> Result<Vec<(Digest, u64)>, Error> + 'a;

/// The projects with which the steps of a run got their results. A retry may have had another one
/// than the steps whose results it kept.
pub struct Projects {
    /// That of the newest generation stands first.
    pub all: Vec<InputFingerprints>,
    /// The places of their projects, for steps that ran in earlier generations.
    earlier: BTreeMap<String, BTreeSet<usize>>,
}

impl Projects {
    /// `read` finds the files of the project in a code snapshot.
    pub fn of(
        archive: &Archive,
        read: &dyn Fn(Option<Digest>) -> Result<InputFingerprints, Error>,
    ) -> Result<Projects, Error> {
        let newest = &archive.manifest.record;
        let (mut all, mut earlier) =
            (vec![read(newest.context.code_snapshot)?], BTreeMap::<_, BTreeSet<_>>::new());
        let last = &newest.context;
        let mut places = BTreeMap::from([(last.code_snapshot, 0)]);
        let mut place_of = |manifest: Option<Digest>, all: &mut Vec<InputFingerprints>| {
            *places.entry(manifest).or_insert_with(|| {
                // Against a project that is gone everything has changed.
                all.push(read(manifest).unwrap_or_default());
                all.len() - 1
            })
        };
        // The time from which each project counts, newest first.
        let mut since = Vec::new();
        let older = archive.earlier()?;
        let older = older.iter().map(|older| &older.manifest.record);
        let mut records = std::iter::once(newest).chain(older).peekable();
        while let Some(record) = records.next() {
            let context = &record.context;
            let place = place_of(context.code_snapshot, &mut all);
            since.push((record.submitted, place));
            for (path, manifest) in &context.step_snapshots {
                let place = place_of(Some(*manifest), &mut all);
                earlier.entry(general(path)).or_default().insert(place);
            }
            let before = records.peek();
            let was_sent = before.map_or(0, |before| before.generation + 1) < record.generation;
            if was_sent && let Some(transfer) = &context.transfer {
                since.push((before.and_then(|it| it.ended).unwrap_or(WallTime(0)), all.len()));
                all.push(
                    all[place]
                        .clone()
                        .with_edited(transfer.edited_files.iter().map(String::as_str)),
                );
            }
        }
        if all.len() == 1 && snapshots::projects(last).len() <= 1 {
            return Ok(Projects { all, earlier });
        }
        for entry in archive.entries() {
            let read = spread(entry?, &mut |entry| {
                let RunLogEntry::Node(node) = entry else { return Ok(()) };
                // A run that was fetched has no archives of its earlier generations.
                let noted = snapshots::other_project(last, &node, None);
                let noted = noted.map(|manifest| place_of(Some(manifest), &mut all));
                let archived = node.attempts.last().map(|attempt| {
                    let place = since.iter().find(|(since, _)| *since <= attempt.began);
                    place.map_or(noted.unwrap_or(0), |(_, place)| *place)
                });
                for place in noted.into_iter().chain(archived) {
                    earlier.entry(general(&node.path)).or_default().insert(place);
                }
                Ok::<(), Infallible>(())
            });
            let Ok(()) = read;
        }
        Ok(Projects { all, earlier })
    }

    /// Compares what the task at a path reads with each project that it had.
    pub fn differing(&self, path: &str, compare: &dyn Fn(usize) -> Vec<String>) -> Vec<String> {
        let Some(places) = self.earlier.get(path) else { return compare(0) };
        let mut found: Vec<String> = places.iter().flat_map(|place| compare(*place)).collect();
        found.sort();
        found.dedup();
        found
    }
}

/// Plans what a submission with a changed pipeline takes over. `is_new`: a run of its own takes the
/// results, not the next generation of the archived one.
pub fn plan_changed(
    archive: &Archive,
    submission: &Submission,
    differing: &Differing<'_>,
    is_new: bool,
) -> Result<Plan, Error> {
    archive.verify_segments()?;
    let decode = |graph: &[u8]| {
        graph::decode(graph).map_err(|error| {
            Error::new(Code::Damaged, format!("the graph cannot be read: {error}"))
        })
    };
    let record = &archive.manifest.record;
    let (earlier, changed) = (decode(&archive.graph()?)?, decode(&submission.graph)?);
    let writers = writers(archive, &differing.lost);
    let gone = gone(archive, differing.sizes)?;
    let files = |path: &str, task: &Task| {
        let mut found = (differing.read)(path, task);
        let lost = writers.get(path).into_iter().flatten();
        let lost = lost.filter(|name| !found.iter().any(|it| it.ends_with(&***name)));
        let lost: Vec<_> = lost.map(|name| format!("file {name}, which it has left")).collect();
        found.extend(lost);
        found.extend(gone.get(path).cloned());
        found
    };
    let surroundings = ExternalChanges {
        given: changed_parameters([&record.parameters_at_start, &submission.parameters]),
        reads_list: differing.reads_list,
        files: &files,
        has_stand_ins: is_new,
        written: &|| written(archive),
    };
    let changes = Changes::between(&earlier, &changed, &surroundings);
    let source = is_new.then(|| record.run_id.clone());
    let run = &record.run_id;
    let plan = match finish(archive, Planner::changed(&changed, changes, source))? {
        Ok(plan) => plan,
        Err(NoRetry::RunsTwice { path }) => {
            let message = format!("{run} would run {path} again, which must not run twice");
            return Err(Error::new(Code::NothingToRetry, message)
                .with_detail(
                    "it has `idempotent: false`, has run, and something has changed for it",
                )
                .with_help(format!("dagmar run FILE --use-cached {run}    runs it in a new run")));
        }
        Err(why) => return Err(refusal(record, why)),
    };
    let keeps_all = plan.told().iter().all(|step| step.reasons.is_empty());
    let is_same = keeps_all && earlier == changed && surroundings.given.is_empty();
    if !is_new && is_same && record.status == RunStatus::Succeeded {
        let message = format!("{run} has succeeded, and nothing has changed since");
        return Err(Error::new(Code::NothingToRetry, message)
            .with_help(format!("dagmar rerun {run}    runs all of it again")));
    }
    Ok(plan)
}

/// The tasks with a result that the store has lost, by path, each with its reason to run again.
fn gone(archive: &Archive, sizes: &Sizes<'_>) -> Result<BTreeMap<String, String>, Error> {
    let mut named = Vec::new();
    for entry in archive.entries() {
        spread(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = entry
                && node.status == NodeStatus::Succeeded
            {
                for (name, value) in &node.outputs {
                    let blobs = large::blobs_of(name, value).into_iter();
                    named.extend(blobs.map(|blob| (blob, node.path.clone(), name.clone())));
                }
            }
            Ok::<(), Error>(())
        })?;
    }
    let mut missing: HashSet<Digest> = named.iter().map(|(blob, ..)| *blob).collect();
    for (blob, _) in sizes(&missing.iter().copied().collect::<Vec<_>>())? {
        missing.remove(&blob);
    }
    let mut gone = BTreeMap::new();
    for (_, path, name) in named.iter().filter(|(blob, ..)| missing.contains(blob)) {
        let name = Output::from_key(name).name;
        gone.insert(general(path), format!("its result {name} is not in the catalog"));
    }
    Ok(gone)
}

/// Names the first results of a run whose blobs are lost, a line for each step.
pub fn lost_results(archive: &Archive, is_lost: &dyn Fn(Digest) -> bool) -> Vec<String> {
    let sizes =
        |all: &[Digest]| Ok(all.iter().filter(|it| !is_lost(**it)).map(|it| (*it, 0)).collect());
    // The lines only explain another message.
    let gone = gone(archive, &sizes).unwrap_or_default();
    gone.iter().take(NAMED_MAX).map(|(step, why)| format!("step {step}: {why}")).collect()
}

/// The parameters that are not the same for two runs, with the edits of those that are lists.
fn changed_parameters(given: [&[(Arc<str>, Value)]; 2]) -> BTreeMap<Arc<str>, Option<ListEdit>> {
    let [then, now] = given.map(|all| all.iter().cloned().collect::<BTreeMap<_, _>>());
    let items = |list: &Value| -> Option<Vec<String>> {
        Some(list.to_json().as_array()?.iter().map(ToString::to_string).collect())
    };
    let edit =
        |name: &str| Some(ListEdit::between(&items(then.get(name)?)?, &items(now.get(name)?)?));
    let names: BTreeSet<&Arc<str>> = then.keys().chain(now.keys()).collect();
    let names = names.into_iter().filter(|name| then.get(*name) != now.get(*name));
    names.map(|name| (name.clone(), edit(name))).collect()
}

/// Whether a step ran when a file was changed.
pub fn ran_at(archive: &Archive, changed: WallTime) -> bool {
    !writers(archive, &[(String::new(), changed)]).is_empty()
}

/// The steps that ran when files were changed, which have written them as far as one can know.
fn writers<'f>(
    archive: &Archive,
    lost: &'f [(String, WallTime)],
) -> BTreeMap<String, BTreeSet<&'f String>> {
    let mut writers = BTreeMap::<_, BTreeSet<_>>::new();
    if lost.is_empty() {
        return writers;
    }
    for entry in archive.entries().flatten() {
        let read = spread(entry, &mut |entry| {
            let RunLogEntry::Node(node) = entry else { return Ok::<(), Infallible>(()) };
            for attempt in &node.attempts {
                let from = attempt.began.0 - FILE_TIMES_DIFFER;
                let until = attempt.began.0 + attempt.took.0 as i64 + FILE_TIMES_DIFFER;
                let during = lost.iter().filter(|(_, at)| (from..=until).contains(&at.0));
                for (name, _) in during {
                    writers.entry(general(&node.path)).or_default().insert(name);
                }
            }
            Ok(())
        });
        let Ok(()) = read;
    }
    writers
}

/// Archives that cannot be read have been refused before.
fn written(archive: &Archive) -> Written {
    let mut written = Written::default();
    for entry in archive.entries().flatten() {
        let read = spread(entry, &mut |entry| {
            if let RunLogEntry::Node(node) = entry {
                written.push(&node);
            }
            Ok::<(), Infallible>(())
        });
        let Ok(()) = read;
    }
    written
}

/// The results for a cluster elsewhere.
pub fn taken(plan: &Plan, generation: u32) -> Result<Taken, Error> {
    plan.taken(generation).map_err(internal)
}

fn internal(error: Unreadable) -> Error {
    Error::new(Code::Internal, error.to_string())
}

fn finish(archive: &Archive, mut planner: Planner<'_>) -> Result<Result<Plan, NoRetry>, Error> {
    for entry in archive.entries() {
        planner.push(&entry?);
    }
    let mut plan = match planner.finish() {
        Ok(plan) => plan,
        Err(why) => return Ok(Err(why)),
    };
    for entry in archive.entries() {
        plan.push(entry?).map_err(internal)?;
    }
    if plan.opens_anew() {
        for earlier in archive.earlier()? {
            for entry in earlier.entries() {
                plan.push_earlier(entry?).map_err(internal)?;
            }
        }
    }
    Ok(Ok(plan))
}

/// Refuses to continue with results whose files are not in the store, as after an import without
/// them.
pub fn check_files(run: &RunId, plan: &Plan, store: &BlobStore) -> Result<(), Error> {
    refuse_lost(run, plan, &|blob| !store.has(blob))
}

/// The same for any kind of store.
pub fn refuse_lost(
    run: &RunId,
    plan: &Plan,
    is_lost: &dyn Fn(Digest) -> bool,
) -> Result<(), Error> {
    let missing = plan.blobs().filter(|(blob, ..)| is_lost(*blob));
    let mut missing: Vec<_> = missing.map(|(_, step, name)| (step, name)).collect();
    missing.sort_unstable();
    if missing.is_empty() {
        return Ok(());
    }
    let described =
        |(step, name): &(&str, &str)| format!("{} of {step}", Output::from_key(name).name);
    let mut named: Vec<String> = missing.iter().take(NAMED_MAX).map(described).collect();
    if let Some(more) = missing.len().checked_sub(NAMED_MAX).filter(|more| *more > 0) {
        named.push(format!("{more} more"));
    }
    let steps = missing.iter().map(|(path, _)| path.split('.').next().unwrap_or(path));
    let steps: BTreeSet<String> =
        steps.map(|step| format!(" --step {}", shell_word(step))).collect();
    let steps: String = steps.into_iter().collect();
    let message = format!("{run} has results that are not here: {}", named.join(", "));
    Err(Error::new(Code::FilesMissing, message)
        .with_detail("it was imported without its files, or a damaged one was removed")
        .with_help(format!("dagmar export {run}    where it ran; then import that file here"))
        .with_help(format!("dagmar retry {run}{steps}    makes them again")))
}

/// The answer to a retry that would run nothing.
pub fn refusal(record: &RunRecord, why: NoRetry) -> Error {
    let run = &record.run_id;
    if let NoRetry::NoSuchStep { path } = why {
        return Error::new(Code::NotFound, format!("{run} has no step {path}"))
            .with_help(format!("dagmar show {run}"));
    }
    if let NoRetry::RunsTwice { path } = why {
        let (around, _) = path.split_once('.').unwrap_or((&path, ""));
        let message = format!("{run} would run {path} again, which must not run twice");
        return Error::new(Code::NothingToRetry, message)
            .with_detail("it has `idempotent: false`, and it may have run")
            .with_help(format!("add --step {} if it may run again", shell_word(around)));
    }
    let error = match record.status {
        RunStatus::Succeeded => {
            let message = format!("{run} has succeeded, so there is nothing to retry");
            Error::new(Code::NothingToRetry, message)
        }
        _ => {
            let message = format!("no failed step of {run} would run again by itself");
            Error::new(Code::NothingToRetry, message).with_detail(
                "a step led to `fail` without a failure, or may have run and must not run twice",
            )
        }
    };
    error.with_help(format!(
        "dagmar retry {run} --step NAME    runs that step and all that follows from it again"
    ))
}
