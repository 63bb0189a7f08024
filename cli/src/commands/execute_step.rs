//! `dagmar execute-step`: executes one step of an exported run, or finalizes the run.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, after, never, select};
use dagmar_api::RunAccess;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, CompositeMode, Graph};
use dagmar_common::lease::TrialName;
use dagmar_common::record::follow::{Change, LogFragment, LogQuery, Stream};
use dagmar_common::record::{
    AttemptRecord, NodeRecord, NodeStatus, RunLogEntry, Submission, spread, words,
};
use dagmar_common::time::{Span, WallTime};
use dagmar_coordinator::background::mirror::Mirror;

use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::render::progress;
use dagmar_common::ids::check_run_id;
use dagmar_compiler::PipelineSource;
use dagmar_standalone::embedded::SecretVariables;
use dagmar_standalone::exported::{
    ExportStore, Part, Plan, Records, StepRecord, claim_name, has_begun, mark_step_started,
};
use dagmar_standalone::logs;
use dagmar_submission::git::CodeLookup;

use crate::follow::{Verbosity, View};
use crate::session::Session;
use clap::Args;
use dagmar_standalone::archiving as finish;
use dagmar_standalone::signals;
use dagmar_submission::source;
use std::path::PathBuf;

/// Timeout for the remaining output of a step.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a signal that has ended a step may take to reach this process.
const SIGNAL_DELAY_MAX: Duration = Duration::from_millis(500);
/// The reason given for steps that no process has started.
const STOPPED: &str = "its workflow was stopped, or a pod could not start";
/// The time limit for replaying a run that has exceeded its own limit.
const REPLAY_LIMIT: Span = Span::from_secs(1);

#[derive(Clone, Debug, Args)]
pub struct ExecuteStepArguments {
    /// The dot path of the step; without it, the run ends: closing steps run, and its archive is
    /// written
    pub step: Option<String>,
    /// Run nothing, and write the numbers of the frames that run in this composite to a file
    #[arg(long, value_name = "FILE", requires = "step")]
    pub frames: Option<PathBuf>,
    /// The same, to a new file in the store
    #[arg(long, value_name = "NAME", requires = "step", conflicts_with = "frames")]
    pub frames_name: Option<String>,
    /// Exit with 0 also if the step has failed, for an engine that repeats after any other exit
    #[arg(long, requires = "step")]
    pub repeated: bool,
    /// The name of the run
    #[arg(long, value_name = "ID")]
    pub run: String,
    /// The store of records, files and archives
    #[arg(long, value_name = "URL")]
    pub store: String,
    /// A variable whose value is masked in all that steps write
    #[arg(long, value_name = "NAME")]
    pub masked: Vec<String>,
    /// The time from which the time limit of the pipeline counts, such as 2026-12-24T06:00:00Z
    #[arg(long, value_name = "TIME")]
    pub began: Option<jiff::Timestamp>,
    /// A file that gets one line on how the step or the run has ended
    #[arg(long, value_name = "FILE")]
    pub message: Option<PathBuf>,
    /// The hash of the plan
    #[arg(long, value_name = "HASH")]
    pub plan: String,
}

/// An exported run, as this process sees it.
struct ExportedRun<'a> {
    session: &'a Session,
    depot: ExportStore,
    submission: Submission,
    graph: Graph,
    plan: Plan,
    secrets: SecretVariables,
    /// The run's deadline, unless the other engine enforces it.
    deadline: Option<WallTime>,
    message: Option<&'a Path>,
}

pub fn perform(session: &Session, arguments: &ExecuteStepArguments) -> Done {
    session.project.prepare()?;
    let depot = ExportStore::open(&arguments.store, &session.project.catalog())?;
    let plan = Plan::fetch(&depot, &arguments.plan)?;
    let mut submission = submission(&depot, &arguments.run, &plan)?;
    let mut graph = graph::decode(&submission.graph)
        .map_err(|error| Error::new(Code::Internal, format!("the graph {error}")))?;
    let step = arguments.step.as_deref().map(dagmar_export::unescaped_path);
    if let Some(path) = step.as_ref().filter(|path| graph.way_to(path).is_none()) {
        return Err(no_such_step(path).into());
    }
    claim_name(&depot, &submission.run, &arguments.plan)?;
    let began = arguments.began.map(|began| WallTime(began.as_microsecond()));
    let deadline = began.zip(graph.time_limit).map(|(began, limit)| began.plus(limit));
    if arguments.step.is_some() {
        strip_limits(&mut graph);
    }
    submission.graph = graph::encode(&graph).into();
    let named = graph.tasks.iter().flat_map(|task| task.secrets.variables());
    let hidden = named.filter(|name| arguments.masked.contains(name)).collect();
    let secrets = SecretVariables { masked: arguments.masked.clone(), hidden };
    let message = arguments.message.as_deref();
    let exported =
        ExportedRun { session, depot, submission, graph, plan, secrets, deadline, message };
    let mut records = Records::fetch(&exported.depot, &exported.submission.run)?;
    match &step {
        Some(path) if arguments.frames.is_some() || arguments.frames_name.is_some() => {
            let frames = format!("{:?}", exported.open(path, records)?);
            let own = session.project.dagmar().join("frames");
            let file = arguments.frames.as_ref().unwrap_or(&own);
            std::fs::write(file, frames).map_err(|it| Error::storage("write", file, &it))?;
            if let Some(name) = &arguments.frames_name {
                let depot = &exported.depot;
                depot.wait(depot.shared.put_files(&[(format!("frames/{name}"), own)]))?;
            }
            Ok(Exit::Success)
        }
        Some(path) if exported.is_late() => {
            session.hint(&format!("{path} does not begin: the time limit of the run is over"));
            Ok(if arguments.repeated { Exit::Success } else { Exit::Failed })
        }
        Some(path) => {
            // A process may be restarted after it has stored its record.
            let node = match records.take_result(path) {
                Some(known) => known,
                None => exported.execute(path, records)?,
            };
            let exit = exported.tell(&node);
            let is_final = node.status.has_ended() || exported.is_late();
            Ok(if arguments.repeated && is_final { Exit::Success } else { exit })
        }
        None => exported.end(records),
    }
}

/// The submission of the run, which is the same in each of its processes.
fn submission(depot: &ExportStore, run: &str, plan: &Plan) -> Result<Submission, Failure> {
    depot.bring(vec![plan.graph])?;
    let source = PipelineSource {
        file: depot.here.path(plan.graph),
        environment: source::environment(),
        ..PipelineSource::default()
    };
    let compiled = source.compile().map_err(Failure::Rejected)?;
    Ok(Submission {
        request: dagmar_api::new_request_id()?,
        run: check_run_id(run)?,
        generated: false,
        tag: String::new(),
        context: plan.context.clone(),
        graph: compiled.graph,
        parameters: compiled.parameters,
    })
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
        (task.placement, task.resources) = Default::default();
        task.mutex = None;
    }
}

impl ExportedRun<'_> {
    /// Determines which frames of a composite run now: all items, one branch, or one iteration.
    fn open(&self, path: &str, mut records: Records) -> Result<Vec<u32>, Error> {
        if self.is_late() {
            return Ok(Vec::new());
        }
        loop {
            let place = (&self.session.project, &self.depot, &self.secrets);
            let part = Part::begin(place, &self.submission, (&mut records, false), |_| false)?;
            let found = self.frames(&part, path);
            part.end()?;
            match found? {
                Ok(frames) => return Ok(frames),
                Err(lost) => records.lose(&self.depot, &self.submission.run, lost)?,
            }
        }
    }

    /// Waits until a step in one of the frames is ready, or the composite has ended. The inner
    /// error is the path of an upstream step that has no record.
    fn frames(&self, part: &Part, path: &str) -> Result<Result<Vec<u32>, Arc<str>>, Error> {
        loop {
            select! {
                recv(part.changes) -> change => match change {
                    Ok(Change::Step(step))
                        if step.status.has_ended() && holds(&step.path, path) =>
                    {
                        return Ok(Ok(Vec::new()));
                    }
                    Ok(Change::Ended { .. }) => return Err(no_such_step(path)),
                    Ok(_) => {}
                    Err(_) => return Err(Error::new(Code::Internal, "the engine has stopped")),
                },
                recv(part.others) -> other => {
                    let Ok(other) = other else { continue };
                    if self.graph.precedes(&other, path) {
                        return Ok(Err(other));
                    }
                    let Some(frame) = self.graph.frame_in(path, &other) else { continue };
                    if !self.graph.is_map(path) {
                        // A loop is opened again after each iteration, which must not be repeated.
                        if has_begun(&self.depot, &self.submission.run, &other)? {
                            return Ok(Err(other));
                        }
                        return Ok(Ok(vec![frame]));
                    }
                    return Ok(Ok((0..self.record(part, path)?.node.frames).collect()));
                },
            }
        }
    }

    /// Executes a step on top of the ended steps, and stores its record.
    fn execute(&self, path: &str, mut records: Records) -> Result<NodeRecord, Error> {
        let run = &self.submission.run;
        mark_step_started(&self.depot, run, path)?;
        let stops = signals::listen();
        loop {
            let place = (&self.session.project, &self.depot, &self.secrets);
            let own: Arc<str> = path.into();
            let has = move |trial: &TrialName| trial.path == own;
            let part = Part::begin(place, &self.submission, (&mut records, false), has)?;
            let ended = self.follow(&part, path, &stops);
            part.end()?;
            match ended? {
                Ok(record) => {
                    if !record.node.attempts.is_empty() || !record.node.status.has_ended() {
                        record.send(&self.depot, run)?;
                    }
                    return Ok(record.node);
                }
                Err(lost) => records.lose(&self.depot, &self.submission.run, lost)?,
            }
        }
    }

    /// Waits for a step to end while printing its output. The inner error is the path of an
    /// upstream step that has no record.
    fn follow(
        &self,
        part: &Part,
        path: &str,
        stops: &Receiver<()>,
    ) -> Result<Result<StepRecord, Arc<str>>, Error> {
        let run = &self.submission.run;
        let question = LogQuery { path: Some(path.into()), follow: true, ..LogQuery::default() };
        let (mut pieces, mut printed) = (part.engine.runs().logs(run, question)?, 0);
        let (mut stops, mut is_stopped) = (stops.clone(), false);
        let late = self.time_left().map_or_else(never, after);
        // The request fails if the run has already ended.
        let stop = || {
            dagmar_api::new_request_id()
                .map(|it| part.engine.runs().cancel(run, it, STOPPED).is_ok())
        };
        loop {
            select! {
                recv(part.changes) -> change => match change {
                    Ok(Change::Step(step)) if *step.path == *path && step.status.has_ended() => {
                        let mut record = self.record(part, path)?;
                        // Argo may signal all processes of a pod, and the step may end first.
                        if matches!(step.status, NodeStatus::Cancelled | NodeStatus::Failed)
                            && (is_stopped || stops.recv_timeout(SIGNAL_DELAY_MAX).is_ok())
                        {
                            record.node.status = NodeStatus::Waiting;
                        }
                        let has_output = |attempt: &&AttemptRecord| attempt.log.is_some();
                        let last = record.node.attempts.iter().rfind(has_output);
                        print_until(&pieces, printed, last.map_or(0, |last| last.number));
                        return Ok(Ok(record));
                    }
                    // The other engine also starts the steps of a skipped composite.
                    Ok(Change::Step(step))
                        if step.status.has_ended() && holds(&step.path, path) =>
                    {
                        return Ok(Ok(left_out(path, &step.path)));
                    }
                    Ok(Change::Ended { .. }) => return Err(no_such_step(path)),
                    Ok(_) => {}
                    Err(_) => return Err(Error::new(Code::Internal, "the engine has stopped")),
                },
                recv(part.others) -> other => {
                    if let Some(other) = other.ok().filter(|it| self.graph.precedes(it, path)) {
                        return Ok(Err(other));
                    }
                },
                recv(stops) -> signal => {
                    if signal.is_ok() {
                        stop()?;
                        is_stopped = true;
                    }
                    stops = never();
                },
                recv(late) -> _ => is_stopped |= stop()?,
                recv(pieces) -> piece => match piece {
                    Ok(Ok(piece)) => printed = print(&piece).max(printed),
                    _ => pieces = never(),
                },
            }
        }
    }

    /// The record of a step, with its output in the shared store.
    fn record(&self, part: &Part, path: &str) -> Result<StepRecord, Error> {
        let run_log = part.engine.runs().run_log(&self.submission.run)?;
        let (directory, mut found) = (part.live.logs(), None);
        for entry in logs::located(run_log.entries, directory.clone(), Arc::default()) {
            spread(entry?, &mut |entry| {
                if let RunLogEntry::Node(node) = entry
                    && *node.path == *path
                {
                    found = Some(node);
                }
                Ok::<(), Error>(())
            })?;
        }
        let node = found.ok_or_else(|| no_such_step(path))?;
        let place = node.attempts.iter().find_map(|attempt| attempt.log);
        let log = place.map(|place| {
            let segment = dagmar_storage::segments::segment_path(&directory, place.segment);
            self.depot.keep_file(&segment)
        });
        Ok(StepRecord { node, log: log.transpose()? })
    }

    /// Finalizes the run: executes its closing steps here, and writes the archive.
    fn end(&self, mut records: Records) -> Done {
        let run = &self.submission.run;
        let mirror = Mirror::new(
            self.depot.shared.clone(),
            self.session.project.history(),
            (self.depot.handle(), None),
        );
        let mut is_stopped = false;
        let ending = loop {
            let place = (&self.session.project, &self.depot, &self.secrets);
            let graph = self.graph.clone();
            let has = move |trial: &TrialName| graph.closes(&trial.path);
            // Unlike a cancellation, a timeout fails the run and triggers its failure handlers.
            let limited = (is_stopped && self.is_late()).then(|| self.limited());
            let submission = limited.as_ref().unwrap_or(&self.submission);
            let part = Part::begin(place, submission, (&mut records, true), has)?;
            if is_stopped && limited.is_none() {
                let limit = self.graph.time_limit.map_or("", |_| "its time limit is over, ");
                part.engine.runs().cancel(
                    run,
                    dagmar_api::new_request_id()?,
                    &format!("{limit}{STOPPED}"),
                )?;
            }
            match self.until_end(&part, is_stopped)? {
                None => {
                    let ending = self.archive(&part, &records)?;
                    part.end()?;
                    break ending;
                }
                Some(other) => {
                    part.end()?;
                    match has_begun(&self.depot, run, &other)? && !records.was_stopped(&other) {
                        true => records.lose(&self.depot, run, other)?,
                        false => is_stopped = true,
                    }
                }
            }
        };
        mirror.send(&ending.summary)?;
        self.write_termination_message(&progress::end_line(&ending.summary, &self.session.err));
        crate::follow::report(self.session, ending, View::of(Verbosity::Normal))
    }

    fn time_left(&self) -> Option<Duration> {
        self.deadline
            .map(|deadline| Duration::from_micros(deadline.since(dagmar_daemon::clock::wall()).0))
    }

    fn is_late(&self) -> bool {
        self.time_left() == Some(Duration::ZERO)
    }

    /// The submission with [`REPLAY_LIMIT`].
    fn limited(&self) -> Submission {
        let mut graph = self.graph.clone();
        graph.time_limit = Some(REPLAY_LIMIT);
        Submission { graph: graph::encode(&graph).into(), ..self.submission.clone() }
    }

    /// Archives the run with its original start time and graph instead of those of the replay.
    fn archive(&self, part: &Part, records: &Records) -> Result<dagmar_api::Completion, Error> {
        let mut run_log = part.engine.runs().run_log(&self.submission.run)?;
        run_log.record.submitted = records.began().unwrap_or(run_log.record.submitted);
        run_log.record.graph = Graph::hash(&self.submission.graph);
        run_log.graph = self.submission.graph.clone();
        if run_log.record.context.catalog_address().is_some() {
            // The catalog plugin needs them. A failure is reported as its error, not the run's.
            let _ = records.download_artifacts(&self.depot);
        }
        let looking = CodeLookup::known(self.plan.code.clone());
        finish::archive(&self.session.project, &part.live, run_log, looking, None)
    }

    /// Writes a message that the other engine displays for this process.
    fn write_termination_message(&self, line: &str) {
        if let Some(file) = self.message {
            // The output of this process has the same line.
            let _ = std::fs::write(file, line);
        }
    }

    /// Waits for the end of the run. Returns a step that should have run in another process.
    fn until_end(&self, part: &Part, is_stopped: bool) -> Result<Option<Arc<str>>, Error> {
        let others = if is_stopped { &never() } else { &part.others };
        loop {
            select! {
                recv(part.changes) -> change => match change {
                    Ok(Change::Ended { .. }) => return Ok(None),
                    Ok(_) => {}
                    Err(_) => return Err(Error::new(Code::Internal, "the engine has stopped")),
                },
                recv(others) -> other => return Ok(other.ok()),
            }
        }
    }

    fn tell(&self, node: &NodeRecord) -> Exit {
        let (path, reason) = (&node.path, &node.reason);
        let (word, exit) = match node.status {
            NodeStatus::Succeeded => ("succeeded", Exit::Success),
            NodeStatus::Skipped => ("is skipped", Exit::Success),
            NodeStatus::Cancelled => ("was cancelled", Exit::Failed),
            // This exit code makes the engine start another pod, unless the whole workflow is
            // ending.
            NodeStatus::Waiting => ("was stopped", Exit::Interrupted),
            _ => ("failed", Exit::Failed),
        };
        let last = node.attempts.last().filter(|_| exit != Exit::Success);
        let exit_reason = last.and_then(|last| last.reason).map(words::exit_reason);
        let reason = match (reason.is_empty(), exit_reason) {
            (false, _) => format!(": {reason}"),
            (true, Some(reason)) => format!(": {reason}"),
            (true, None) => String::new(),
        };
        let line = format!("{path} {word}{reason}");
        self.session.hint(&line);
        self.write_termination_message(&line);
        // A step that could not start has no output, and these lines say why.
        if let Some(last) = last.filter(|last| last.log.is_none() && !last.last_lines.is_empty()) {
            self.session.hint(last.last_lines.trim_end());
        }
        exit
    }
}

/// Whether a step is the one at `path`, or a composite that contains it.
fn holds(step: &str, path: &str) -> bool {
    path.strip_prefix(step).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The record of a step in a composite that ended without it.
fn left_out(path: &str, around: &str) -> StepRecord {
    let node = NodeRecord {
        path: path.into(),
        status: NodeStatus::Skipped,
        reason: format!("{around} has ended without it").into(),
        attempts: Vec::new(),
        ended: None,
        outputs: Vec::new(),
        exported: Vec::new(),
        frames: 0,
        approval: None,
    };
    StepRecord { node, log: None }
}

fn no_such_step(path: &str) -> Error {
    Error::new(Code::NotFound, format!("the run has no step {path}"))
        .with_help("dagmar compile FILE --to ENGINE    writes the steps as their plan has them")
}

/// Prints the rest of a step's output, up to the end of its last attempt.
fn print_until(pieces: &Receiver<Result<LogFragment, Error>>, mut printed: u32, last: u32) {
    while printed < last {
        match pieces.recv_timeout(OUTPUT_TIMEOUT) {
            Ok(Ok(piece)) => printed = print(&piece).max(printed),
            _ => return,
        }
    }
}

/// Prints a piece of output, and returns the number of the attempt if that was its last one.
fn print(piece: &LogFragment) -> u32 {
    // Ignore a closed stream: nobody is reading it.
    let _ = match piece.stream {
        Stream::Stdout => std::io::stdout().write_all(&piece.bytes),
        Stream::Stderr => std::io::stderr().write_all(&piece.bytes),
    };
    if piece.end.is_some() { piece.attempt } else { 0 }
}
