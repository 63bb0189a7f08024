//! All runs of a coordinator as one [`RunService`]: those in its state, and those in its archives.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Receiver;
use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, Task};
use dagmar_common::ids::{Digest, LogIndex, RequestId, RunId};
use dagmar_common::record::again::{Earlier, Planned, Taken};
use dagmar_common::record::follow::{Change, Detail, LogPiece, LogQuestion, Progress, Reason};
use dagmar_common::record::list::{ListQuestion, Page};
use dagmar_common::record::timeline::{Timeline, TimelineQuestion};
use dagmar_common::record::{RunStatus, RunSummary, Submission};
use dagmar_storage::{Comparison, Given, HandedOn, Sources};

use dagmar_common::record::again::RetrySelection;

use super::blobs::Beginning;
use super::{Blobs, LiveRuns};
use crate::messenger::Messenger;
use crate::mirror::Mirror;
use crate::room;
use dagmar_api::{Approval, NewCode, RunLog, RunService};
use dagmar_runs::archive::Archive;
use dagmar_runs::destinations::Destinations;
use dagmar_runs::images::Images;
use dagmar_runs::logs::Logs;
use dagmar_runs::paging;
use dagmar_runs::retry::{Differing, Projects};
use dagmar_runs::{ArchivedRuns, History, blobs, retry, snapshots};

/// How often, and for how long, the archive of an ended run is waited for.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(20);
const LOOKS_MAX: u32 = 500;
/// Files that a retry looks for while its client waits. Steps notice the loss of any other file.
const CHECKED_MAX: usize = 1_000;

/// Live and ended runs.
#[derive(Clone)]
pub struct AllRuns {
    live: LiveRuns,
    history: History,
    mirror: Option<Arc<Mirror>>,
    logs: Arc<dyn Logs>,
    /// Has the projects of runs.
    blobs: Option<Blobs>,
    destinations: Arc<Destinations>,
}

impl AllRuns {
    pub fn new(
        live: LiveRuns,
        (history, mirror): (History, Option<Arc<Mirror>>),
        logs: Arc<dyn Logs>,
    ) -> Self {
        AllRuns { live, history, mirror, logs, blobs: None, destinations: Arc::default() }
    }

    /// Lets runs take the results of others, which needs the files of their projects.
    pub fn reading(self, blobs: Blobs) -> Self {
        AllRuns { blobs: Some(blobs), ..self }
    }

    /// Accepts runs with the destinations that this messenger delivers to.
    pub fn allowing(self, messenger: &Messenger) -> Self {
        AllRuns { destinations: messenger.destinations().clone(), ..self }
    }

    /// The files of a project, by its code snapshot.
    fn project(&self, snapshot: Option<Digest>) -> Result<Sources, Error> {
        let Some(blobs) = &self.blobs else { return Ok(Sources::default()) };
        let sources = blobs::project(snapshot, &|blob| blobs.read(blob))?;
        Ok(sources.unwrap_or_default())
    }

    /// Checks the destinations of a run, and keeps removals of files away until it is in the state.
    /// Every way to start a run comes through here.
    fn admit(&self, submission: &Submission) -> Result<Option<Beginning<'_>>, Error> {
        self.destinations.check(&submission.context)?;
        self.blobs
            .as_ref()
            .map(|blobs| blobs.turn_to_begin(submission.context.code_snapshot))
            .transpose()
    }

    /// Asks the state, and the archive if the run is not in the state. A run leaves the state only
    /// when its archive is durable, so one of the two has it.
    fn ask<T>(
        &self,
        run: &RunId,
        question: impl Fn(&dyn RunService) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match question(&self.live) {
            Err(error) if error.code == Code::NotFound => {
                match Archive::newest(self.history()?, run)? {
                    Some(archive) => question(&ArchivedRuns::new(archive, self.logs.clone())),
                    None => Err(error),
                }
            }
            answer => answer,
        }
    }

    /// Waits for the archive of a run that has just ended.
    fn until_archived(&self, run: &RunId) -> Result<(), Error> {
        for _ in 0..LOOKS_MAX {
            match self.live.progress(run, 0) {
                Ok(now) if now.summary.status != RunStatus::Running => {
                    self.live.handle.quarantine().check(run)?;
                    std::thread::sleep(LOOK_AGAIN_AFTER);
                }
                _ => return Ok(()),
            }
        }
        Err(Error::new(Code::Busy, format!("the record of {run} is still being written"))
            .with_help("the same again in a moment"))
    }

    /// The archives, with all that earlier leaders have stored.
    fn history(&self) -> Result<&History, Error> {
        self.mirror.as_ref().map_or(Ok(()), |mirror| mirror.catch_up())?;
        Ok(&self.history)
    }
}

impl RunService for AllRuns {
    fn submit(&self, submission: Submission) -> Result<RunId, Error> {
        room::check(self.history.directory())?;
        let _turn = self.admit(&submission)?;
        self.live.submit(submission)
    }

    fn submit_after(&self, submission: Submission, earlier: &Earlier) -> Result<Planned, Error> {
        room::check(self.history.directory())?;
        let run = &earlier.run;
        self.until_archived(run)?;
        let _turn = self.admit(&submission)?;
        let archive = match earlier.goes_on && earlier.only_plan {
            // A paused run is ended only for a plan that is accepted.
            true => Some(Archive::draft(self.history()?, self.run_log(run)?, Sources::default())?),
            false => Archive::newest(self.history()?, run)?,
        };
        let Some(archive) = archive else {
            self.live.progress(run, 0)?;
            return self.live.submit_after(submission, earlier);
        };
        let record = &archive.manifest.record;
        let then = Projects::of(&archive, &|snapshot| self.project(snapshot))?;
        let now = self.project(submission.context.code_snapshot)?;
        let graph = graph::decode(&submission.graph);
        let graph = graph.map_err(|error| Error::new(Code::BadGraph, error.to_string()))?;
        let pipeline = &submission.context.pipeline_file;
        let values = submission.parameters.iter();
        let values = values.chain(&record.parameters_at_start).chain(&record.parameters_at_end);
        let given = Given::new(pipeline, values).through(&graph).with_copies();
        let text = |_: &str, blob: Option<Digest>| {
            dagmar_storage::text(self.blobs.as_ref()?.read(blob?).ok()?)
        };
        let comparisons = then.all.iter().map(|then| Comparison::new([then, &now], &given, &text));
        let comparisons: Vec<_> = comparisons.collect();
        let handed = HandedOn::kept(&graph, true);
        let images = Images::of_client(&archive, &submission.context)?;
        let read = |path: &str, task: &Task| {
            let is_handed_on = |file: &str| handed.reaches(file, path, task);
            let files =
                then.differing(path, &|place| comparisons[place].differing(task, &is_handed_on));
            files.into_iter().chain(images.differing(path, task)).collect()
        };
        let reads_list = &|task: &Task, list: &str| comparisons[0].reads_list(task, list);
        let sizes =
            &|all: &[Digest]| self.blobs.as_ref().map_or(Ok(Vec::new()), |it| it.sizes(all));
        // Steps have changed nothing but copies.
        let differing = Differing { read: &read, reads_list, lost: Vec::new(), sizes };
        let plan = retry::plan_changed(&archive, &submission, &differing, !earlier.goes_on)?;
        let mut planned = Planned { run: run.clone(), kept: plan.kept(), steps: plan.told() };
        if !earlier.only_plan {
            let generation = if earlier.goes_on { record.generation + 1 } else { 0 };
            let steps = retry::steps(&plan, self.live.level()?)?;
            planned.run = self.live.import(&submission, generation, &steps)?;
        }
        Ok(planned)
    }

    fn submit_taking(&self, mut submission: Submission, taken: Taken) -> Result<RunId, Error> {
        room::check(self.history.directory())?;
        let run = &submission.run;
        if let Some(known) = Archive::newest(self.history()?, run)?.filter(|_| taken.generation > 0)
            && known.manifest.record.generation >= taken.generation
        {
            let message = format!("{run} has gone on here already");
            return Err(Error::new(Code::RunIdTaken, message)
                .with_help(format!("dagmar show {run} --on ADDRESS")));
        }
        let _turn = self.admit(&submission)?;
        if let Some(blobs) = &self.blobs {
            blobs.take_kept(&mut submission)?;
        }
        self.live.submit_taking(submission, taken)
    }

    fn misfits(&self, run: &RunId) -> Result<Vec<String>, Error> {
        self.live.misfits(run)
    }

    fn list(&self) -> Result<Vec<RunSummary>, Error> {
        // The live runs first: a run that ends in between is then listed twice, not never.
        let live = self.live.list()?;
        let names: HashSet<&RunId> = live.iter().map(|run| &run.run_id).collect();
        let ended = self.history()?.list(|name| Some(RunId::new(name)))?;
        for damage in &ended.damage {
            tracing::warn!("{damage}");
        }
        let mut runs = ended.runs;
        runs.retain(|run| !names.contains(&run.run_id));
        runs.extend(live);
        runs.sort_by(|a, b| (a.submitted, &a.run_id).cmp(&(b.submitted, &b.run_id)));
        Ok(runs)
    }

    fn page(&self, question: &ListQuestion) -> Result<Page, Error> {
        // Commands find live runs in this list, and these need no store.
        let is_away = self.mirror.as_ref().is_some_and(|mirror| mirror.is_away());
        let history = if is_away { &self.history } else { self.history()? };
        paging::page(self.live.list()?, history, question)
    }

    fn run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        self.ask(run, |runs| runs.run_log(run))
    }

    fn summary(&self, run: &RunId) -> Result<RunSummary, Error> {
        self.ask(run, |runs| runs.summary(run))
    }

    fn timeline(&self, run: &RunId, question: &TimelineQuestion) -> Result<Timeline, Error> {
        self.ask(run, |runs| runs.timeline(run, question))
    }

    fn progress(&self, run: &RunId, most: usize) -> Result<Progress, Error> {
        self.ask(run, |runs| runs.progress(run, most))
    }

    fn for_stream(&self, closed: Receiver<()>) -> Option<Box<dyn RunService>> {
        let mut all = self.clone();
        all.live.closed = closed;
        Some(Box::new(all))
    }

    fn watch(&self, run: &RunId, detail: Detail) -> Result<Receiver<Change>, Error> {
        self.ask(run, |runs| runs.watch(run, detail))
    }

    fn watch_after(
        &self,
        run: &RunId,
        detail: Detail,
        after: LogIndex,
    ) -> Result<Receiver<Change>, Error> {
        self.ask(run, |runs| runs.watch_after(run, detail, after))
    }

    fn logs(
        &self,
        run: &RunId,
        question: LogQuestion,
    ) -> Result<Receiver<Result<LogPiece, Error>>, Error> {
        let mut all = self.clone();
        if let Some(logs) = self.mirror.as_ref().and_then(|mirror| mirror.output_of(run)) {
            // A live run has the output of its earlier generations, too.
            (all.live.logs, all.logs) = (logs.clone(), logs);
        }
        all.ask(run, |runs| runs.logs(run, question.clone()))
    }

    fn cancel(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Error> {
        self.ask(run, |runs| runs.cancel(run, request, reason))
    }

    fn leave(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Error> {
        self.ask(run, |runs| runs.leave(run, request, reason))
    }

    fn pause(&self, run: &RunId, request: RequestId, by: Option<&str>) -> Result<(), Error> {
        self.ask(run, |runs| runs.pause(run, request, by))
    }

    fn approve(&self, run: &RunId, answer: &Approval) -> Result<Arc<str>, Error> {
        self.ask(run, |runs| runs.approve(run, answer))
    }

    /// A retry has the parameters and the context of the first submission.
    fn retry(
        &self,
        run: &RunId,
        request: RequestId,
        wanted: RetrySelection,
        code: Option<NewCode>,
        submitter: Option<Submitter>,
    ) -> Result<u64, Error> {
        self.until_archived(run)?;
        let standing = self.live.progress(run, 0);
        let archive = match &standing {
            Err(error) if error.code == Code::NotFound => Archive::newest(self.history()?, run)?,
            _ => None,
        };
        let Some(archive) = archive else {
            return standing.and_then(|_| self.live.retry(run, request, wanted, code, submitter));
        };
        let record = archive.manifest.record.clone();
        let run_log = archive.run_log()?;
        let planned = retry::plan(&archive, &run_log.decode_graph()?, wanted)?;
        let plan = planned.map_err(|why| retry::refusal(&record, why))?;
        if let Some(blobs) = &self.blobs {
            let named: Vec<Digest> =
                plan.blobs().map(|(blob, ..)| blob).take(CHECKED_MAX).collect();
            let mut lost: HashSet<Digest> = named.iter().copied().collect();
            blobs.sizes(&named)?.iter().for_each(|(blob, _)| _ = lost.remove(blob));
            retry::refuse_lost(run, &plan, &|blob| lost.contains(&blob))?;
        }
        let generation = record.generation + 1;
        let mut submission = Submission::again(record, run_log.graph, request);
        submission.context.submitter = submitter;
        if let Some(code) = code {
            submission.context.code_snapshot = Some(code.manifest);
            submission.context.code_identities = code.identities;
        }
        snapshots::note(&mut submission, &archive.manifest.record);
        let steps = retry::steps(&plan, self.live.level()?)?;
        let _turn = self.admit(&submission)?;
        match self.live.import(&submission, generation, &steps) {
            // A later generation of the run goes on.
            Err(error) if error.code == Code::RunIdTaken => {
                Err(Error::new(Code::StillRunning, format!("{run} is being retried already"))
                    .with_help(format!("dagmar logs -f {run}")))
            }
            begun => begun.map(|_| plan.kept()),
        }
    }

    fn why(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Reason>, Error> {
        self.ask(run, |runs| runs.why(run, path))
    }
}
