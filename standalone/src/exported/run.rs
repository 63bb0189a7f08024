//! One process of an exported run: executes a step, expands a composite, or finalizes the run.
//!
//! Another engine, such as Argo, starts these processes, which share nothing but an object store.
//! Each one replays the run by importing the records of the ended steps into an engine of its own.
//! If a step that should have ended becomes ready instead, its process died without leaving a
//! record. That step is marked as lost, and the replay starts over.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, after, never, select};
use dagmar_api::steps::for_each_step;
use dagmar_api::{Cancellation, CompletedRun, Notices, RunAccess, new_request_id};
use dagmar_daemon::clock;
use dagmar_run_log::watch::{LogFragment, LogQuery, RunChange};
use dagmar_run_log::{NodeRecord, NodeStatus, Submission};
use dagmar_storage::log_segments::segment_path;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{self, CompositeMode, Graph, NodeKind, is_inside};
use dagmar_types::ids::RunId;
use dagmar_types::lease::TrialName;
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::{Span, WallTime};

use super::process::{ExportedProcess, ReplayPurpose};
use super::records::{StepRecord, StepRecords, empty_record, has_started, mark_step_started};
use super::{ExportStore, GivenInputs, start};
use crate::embedded::SecretVariables;
use crate::{Project, archiving, logs, signals};

/// Timeout for the remaining output of a step.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a signal that has ended a step may take to reach this process.
const SIGNAL_DELAY_MAX: Duration = Duration::from_millis(500);
/// The reason given for steps that no process has started.
const STOP_REASON: &str = "the workflow was stopped, or a pod could not start";
/// The reason given for steps that are started after the end of their run.
const ENDED_REASON: &str = "the run has ended; import it, and continue it with `dagmar retry`";
/// The time limit for replaying a run that has exceeded its own limit.
const REPLAY_TIME_LIMIT: Span = Span::from_secs(1);

/// What the other engine passes to one process.
pub struct Invocation<'a> {
    pub run: RunId,
    pub plan_hash: &'a str,
    /// The dot path of this process's step; None for the first and the last process.
    pub step: Option<&'a str>,
    pub inputs: GivenInputs,
    /// Tells a workflow or an execution from others of the same name. Only its first process has it.
    pub execution: Option<&'a str>,
    /// The time for which the engine's schedule has started the run.
    pub scheduled_time: Option<WallTime>,
    /// Variables whose values are masked in everything that steps write.
    pub masked_variables: &'a [String],
    /// The time from which the pipeline's time limit counts.
    pub start_time: Option<WallTime>,
}

/// An exported run, as this process sees it.
pub struct ExportedRun {
    pub(super) project: Project,
    pub(super) store: ExportStore,
    pub(super) submission: Submission,
    graph: Graph,
    pub(super) secrets: SecretVariables,
    /// The run's deadline, unless the other engine enforces it.
    deadline: Option<WallTime>,
}

/// The result of one replay of the run's records.
enum Replay<T> {
    Done(T),
    /// The path of a step that should have ended in another process, and has no record.
    MissingRecord(Arc<str>),
}

impl ExportedRun {
    /// Opens the run. Its first process also starts it.
    pub fn open(
        project: &Project,
        store: ExportStore,
        invocation: &Invocation<'_>,
        notices: &Notices,
    ) -> Result<Self, Error> {
        let masked_variables = invocation.masked_variables;
        let mut submission = start::submission_of(project, &store, invocation, notices)?;
        let mut graph = submission.decode_graph()?;
        if let Some(path) = invocation
            .step
            .filter(|path| graph.resolve_path(path).is_none())
        {
            return Err(no_such_step(path));
        }

        let deadline = invocation
            .start_time
            .zip(graph.time_limit)
            .map(|(start, limit)| start.plus(limit));

        strip_waits(&mut graph);
        if invocation.step.is_some() {
            strip_limits(&mut graph);
        }
        let declared = graph.tasks.iter().flat_map(|task| task.secrets.variables());
        let hidden = declared
            .filter(|name| masked_variables.contains(name))
            .collect();
        let secrets = SecretVariables {
            masked: masked_variables.to_vec(),
            hidden,
        };
        submission.graph = graph::encode(&graph).into();
        Ok(ExportedRun {
            project: project.clone(),
            store,
            submission,
            graph,
            secrets,
            deadline,
        })
    }

    pub fn is_past_deadline(&self) -> bool {
        self.time_left() == Some(Duration::ZERO)
    }

    /// Executes a step on top of the ended steps, and stores its record.
    pub fn execute_step(
        &self,
        path: &str,
        on_output: &dyn Fn(&LogFragment),
    ) -> Result<NodeRecord, Error> {
        let run = &self.submission.run;
        let mut records = StepRecords::fetch(&self.store, run)?;
        // A process may be restarted after it has stored its record.
        if let Some(node) = records.take_result(path) {
            return Ok(node);
        }

        // `argo retry` starts the steps of a stopped run again. Its finalizers have cleaned up by
        // then, and its archive could not take their results.
        if self.has_ended()? {
            return Ok(empty_record(path, NodeStatus::Cancelled, ENDED_REASON));
        }

        // After `argo terminate` or an aborted execution, the engine can restart any step.
        let task = self.graph.task_at(path);
        let is_at_most_once = task.is_some_and(|task| task.guarantees.at_most_once);
        if is_at_most_once && has_started(&self.store, run, path)? {
            // Fetched again for the output of the stopped attempt, which `take_result` has dropped.
            let mut records = StepRecords::fetch(&self.store, run)?;
            records.mark_lost(&self.store, run, path.into())?;
            return records.take_result(path).ok_or_else(|| no_such_step(path));
        }

        mark_step_started(&self.store, run, path)?;
        let signals = signals::listen();
        let record = self.replay(records, Some(path), |process| {
            self.wait_for_step(process, path, signals.clone(), on_output)
        })?;
        if !record.node.attempts.is_empty() || !record.node.status.has_ended() {
            record.upload(&self.store, run)?;
        }
        Ok(record.node)
    }

    /// Writes a JSON list of the frames of a composite that run now: all items, one branch, or one
    /// iteration.
    pub fn write_frames(&self, path: &str, file: &Path) -> Result<(), Error> {
        let records = StepRecords::fetch(&self.store, &self.submission.run)?;
        let frames = if self.is_past_deadline() || self.has_ended()? {
            Vec::new()
        } else {
            self.replay(records, None, |process| self.wait_for_frames(process, path))?
        };
        std::fs::write(file, format!("{frames:?}"))
            .map_err(|error| Error::storage("write", file, &error))
    }

    /// Like [`Self::write_frames`], to a new object in the shared store.
    pub fn upload_frames(&self, path: &str, name: &str) -> Result<(), Error> {
        let file = self.project.state_dir().join("frames");
        self.write_frames(path, &file)?;
        self.store.block_on(
            self.store
                .shared
                .put_files(&[(format!("frames/{name}"), file)]),
        )?;
        Ok(())
    }

    /// Executes the run's finalizers in this process, and writes its archive.
    pub(super) fn run_finalizers(&self) -> Result<CompletedRun, Error> {
        let run = &self.submission.run;
        let mut records = StepRecords::fetch(&self.store, run)?;
        let mut is_stopped = false;
        loop {
            let graph = self.graph.clone();
            let is_finalizer = move |trial: &TrialName| graph.is_in_finalizer(&trial.path);
            // Unlike a cancellation, a timeout fails the run and triggers its failure handlers.
            let timed_out =
                (is_stopped && self.is_past_deadline()).then(|| self.timed_out_submission());
            let submission = timed_out.as_ref().unwrap_or(&self.submission);

            let process = ExportedProcess::start(
                self,
                submission,
                &mut records,
                ReplayPurpose::Archive,
                is_finalizer,
            )?;
            if is_stopped && timed_out.is_none() {
                let limit = self.graph.time_limit.map_or("", |_| "the run timed out, ");
                process.engine.runs().cancel(
                    run,
                    new_request_id()?,
                    &Cancellation::automatic(&format!("{limit}{STOP_REASON}")),
                )?;
            }

            let Replay::MissingRecord(step) = wait_for_end(&process, is_stopped)? else {
                let completion = self.archive(&process, &records)?;
                process.shut_down()?;
                return Ok(completion);
            };

            process.shut_down()?;
            // A step that started and left no record was killed. If it never started, or was
            // stopped in an orderly way, the whole workflow was stopped.
            if has_started(&self.store, run, &step)? && !records.was_stopped(&step) {
                records.mark_lost(&self.store, run, step)?;
            } else {
                is_stopped = true;
            }
        }
    }

    /// Replays the records in an engine that executes only `own_step`, until `wait` has a result.
    /// Each step whose record is missing is marked as lost, and the replay starts over.
    fn replay<T>(
        &self,
        mut records: StepRecords,
        own_step: Option<&str>,
        wait: impl Fn(&ExportedProcess) -> Result<Replay<T>, Error>,
    ) -> Result<T, Error> {
        loop {
            let own_step = own_step.map(str::to_owned);
            let is_own = move |trial: &TrialName| own_step.as_deref() == Some(&*trial.path);

            let process = ExportedProcess::start(
                self,
                &self.submission,
                &mut records,
                ReplayPurpose::Step,
                is_own,
            )?;
            let result = wait(&process);
            process.shut_down()?;
            match result? {
                Replay::Done(value) => return Ok(value),
                Replay::MissingRecord(step) => {
                    records.mark_lost(&self.store, &self.submission.run, step)?
                }
            }
        }
    }

    /// Waits until a step in one of the frames is ready, or the composite has ended.
    fn wait_for_frames(
        &self,
        process: &ExportedProcess,
        path: &str,
    ) -> Result<Replay<Vec<u32>>, Error> {
        loop {
            select! {
                recv(process.changes) -> change => match change.map_err(|_| engine_stopped())? {
                    RunChange::Step(step)
                        if step.status.has_ended() && is_inside(path, &step.path) =>
                    {
                        return Ok(Replay::Done(Vec::new()));
                    }
                    RunChange::Ended { .. } => return Err(no_such_step(path)),
                    _ => {}
                },
                recv(process.foreign_steps) -> step => {
                    let Ok(step) = step else { continue };
                    if self.graph.precedes(&step, path) {
                        return Ok(Replay::MissingRecord(step));
                    }
                    let Some(frame) = self.graph.frame_in(path, &step) else { continue };
                    if self.graph.is_map(path) {
                        let items = self.step_record(process, path)?.node.frame_count;
                        return Ok(Replay::Done((0..items).collect()));
                    }
                    // A loop is expanded again after each iteration, which must not be repeated.
                    if has_started(&self.store, &self.submission.run, &step)? {
                        return Ok(Replay::MissingRecord(step));
                    }
                    return Ok(Replay::Done(vec![frame]));
                },
            }
        }
    }

    /// Cancels the run. Returns false if that fails, as it does once the run has ended.
    fn request_stop(&self, process: &ExportedProcess) -> Result<bool, Error> {
        let request = new_request_id()?;
        let reason = Cancellation::automatic(STOP_REASON);
        let runs = process.engine.runs();
        Ok(runs.cancel(&self.submission.run, request, &reason).is_ok())
    }

    /// Waits for a step to end while forwarding its output. A signal or the deadline stops it.
    fn wait_for_step(
        &self,
        process: &ExportedProcess,
        path: &str,
        mut signals: Receiver<()>,
        on_output: &dyn Fn(&LogFragment),
    ) -> Result<Replay<StepRecord>, Error> {
        let run = &self.submission.run;
        let query = LogQuery {
            path: Some(path.into()),
            follow: true,
            ..LogQuery::default()
        };
        let mut fragments = process.engine.runs().logs(run, query)?;
        let mut output = OutputForwarder {
            on_output,
            completed_attempt: 0,
        };
        let deadline = self.time_left().map_or_else(never, after);
        let mut is_stopped = false;

        loop {
            select! {
                recv(process.changes) -> change => match change.map_err(|_| engine_stopped())? {
                    RunChange::Step(step) if *step.path == *path && step.status.has_ended() => {
                        let mut record = self.step_record(process, path)?;
                        // A step that was stopped has no result, and is recorded as waiting. Argo
                        // may signal all processes of a pod and the step may end first, so wait
                        // briefly for our own signal.
                        if matches!(step.status, NodeStatus::Cancelled | NodeStatus::Failed)
                            && (is_stopped || signals.recv_timeout(SIGNAL_DELAY_MAX).is_ok())
                        {
                            record.node.status = NodeStatus::Waiting;
                        }
                        output.drain(&fragments, &record.node);
                        return Ok(Replay::Done(record));
                    }
                    // The other engine also starts the steps of a skipped composite.
                    RunChange::Step(step)
                        if step.status.has_ended() && is_inside(path, &step.path) =>
                    {
                        return Ok(Replay::Done(skipped_record(path, &step.path)));
                    }
                    RunChange::Ended { .. } => return Err(no_such_step(path)),
                    _ => {}
                },
                recv(process.foreign_steps) -> step => {
                    if let Ok(step) = step
                        && self.graph.precedes(&step, path)
                    {
                        return Ok(Replay::MissingRecord(step));
                    }
                },
                recv(signals) -> signal => {
                    if signal.is_ok() {
                        self.request_stop(process)?;
                        is_stopped = true;
                    }
                    signals = never();
                },
                recv(deadline) -> _ => is_stopped |= self.request_stop(process)?,
                recv(fragments) -> fragment => match fragment {
                    Ok(Ok(fragment)) => output.forward(&fragment),
                    _ => fragments = never(),
                },
            }
        }
    }

    /// The record of a step, with its output in the shared store.
    fn step_record(&self, process: &ExportedProcess, path: &str) -> Result<StepRecord, Error> {
        let run_log = process.engine.runs().run_log(&self.submission.run)?;
        let directory = process.live.logs();
        let mut found = None;
        let entries = logs::with_locations(run_log.entries, directory.clone(), Arc::default());
        for_each_step(entries, |step| {
            if *step.path == *path {
                found = Some(step);
            }
            Ok(())
        })?;
        let node = found.ok_or_else(|| no_such_step(path))?;
        let log = match node.attempts.iter().find_map(|attempt| attempt.log) {
            Some(range) => Some(
                self.store
                    .put_file(&segment_path(&directory, range.segment))?,
            ),
            None => None,
        };
        Ok(StepRecord { node, log })
    }

    fn time_left(&self) -> Option<Duration> {
        self.deadline
            .map(|deadline| deadline.since(clock::wall()).as_std())
    }

    /// The submission with [`REPLAY_TIME_LIMIT`].
    fn timed_out_submission(&self) -> Submission {
        let mut graph = self.graph.clone();
        graph.time_limit = Some(REPLAY_TIME_LIMIT);
        Submission {
            graph: graph::encode(&graph).into(),
            ..self.submission.clone()
        }
    }

    /// Archives the run with its original start time and graph instead of those of the replay.
    fn archive(
        &self,
        process: &ExportedProcess,
        records: &StepRecords,
    ) -> Result<CompletedRun, Error> {
        let mut run_log = process.engine.runs().run_log(&self.submission.run)?;
        run_log.record.submitted_at = records.started_at().unwrap_or(run_log.record.submitted_at);
        run_log.record.graph = Graph::hash(&self.submission.graph);
        run_log.graph = self.submission.graph.clone();
        archiving::archive(&self.project, &process.live, run_log, None)
    }
}

/// Forwards the output of a step, and tracks how much of it is complete.
struct OutputForwarder<'a> {
    on_output: &'a dyn Fn(&LogFragment),
    /// The last attempt whose output has ended.
    completed_attempt: u32,
}

impl OutputForwarder<'_> {
    fn forward(&mut self, fragment: &LogFragment) {
        (self.on_output)(fragment);
        if fragment.end.is_some() {
            self.completed_attempt = self.completed_attempt.max(fragment.attempt);
        }
    }

    /// Forwards the remaining output of a step that has ended.
    fn drain(&mut self, fragments: &Receiver<Result<LogFragment, Error>>, node: &NodeRecord) {
        let last = node.attempts.iter().rfind(|attempt| attempt.log.is_some());
        while last.is_some_and(|last| self.completed_attempt < last.number) {
            let Ok(Ok(fragment)) = fragments.recv_timeout(OUTPUT_TIMEOUT) else {
                return;
            };
            self.forward(&fragment);
        }
    }
}

/// Waits for the end of the run. A stopped run needs no further records.
fn wait_for_end(process: &ExportedProcess, is_stopped: bool) -> Result<Replay<()>, Error> {
    let others = if is_stopped {
        &never()
    } else {
        &process.foreign_steps
    };
    loop {
        select! {
            recv(process.changes) -> change => {
                if let RunChange::Ended { .. } = change.map_err(|_| engine_stopped())? {
                    return Ok(Replay::Done(()));
                }
            },
            recv(others) -> step => return Ok(step.map_or(Replay::Done(()), Replay::MissingRecord)),
        }
    }
}

/// Replaces the steps that wait by stubs, because the other engine has done the waiting.
fn strip_waits(graph: &mut Graph) {
    for section in &mut graph.sections {
        section.map_kinds(|kind| {
            if let NodeKind::Wait(_) = kind {
                NodeKind::Stub
            } else {
                kind
            }
        });
    }
}

/// Leaves concurrency limits and placement to the other engine. The run's time limit must not
/// restart with each step.
fn strip_limits(graph: &mut Graph) {
    graph.time_limit = None;
    for composite in &mut graph.composites {
        if let CompositeMode::Map { max_parallel, .. }
        | CompositeMode::Parallel { max_parallel, .. } = &mut composite.mode
        {
            *max_parallel = None;
        }
    }

    for task in &mut graph.tasks {
        task.placement = Default::default();
        task.resources = Default::default();
        task.mutex = None;
        task.pool = None;
        // The containers of an exported run share no cache.
        task.trace |= task.cache.take().is_some();
    }
}

/// The record of a step in a composite that ended without it.
fn skipped_record(path: &str, composite: &str) -> StepRecord {
    let composite = format_step_path(composite);
    let reason = format!("{composite} finished without running this step");
    StepRecord {
        node: empty_record(path, NodeStatus::Skipped, &reason),
        log: None,
    }
}

fn no_such_step(path: &str) -> Error {
    let path = format_step_path(path);
    Error::new(Code::NotFound, format!("the run has no step {path}"))
        .with_help("dagmar compile FILE --to ENGINE    regenerates the workflow to match its plan")
}

fn engine_stopped() -> Error {
    Error::new(Code::Internal, "the engine has stopped")
}
