//! A run that this process executes, from claiming its name to archiving it.
//!
//! The process claims the live directory `.dagmar/live/RUN`, opens an embedded cluster on it, and
//! serves a socket for other terminals. The caller follows the returned `ForegroundRun`, and calls
//! `finish` when the run has ended. Detached runs do the same in a child process.

use std::path::Path;
use std::sync::Arc;

use crossbeam_channel::Receiver;
use dagmar_api::{
    Cancellation, CompletedRun, ForegroundRun, RunAccess, StartedRun, new_request_id,
};
use dagmar_history::{Archive, ImportedSteps};
use dagmar_integrations::destinations::Destinations;
use dagmar_run_log::RunState;
use dagmar_run_log::watch::{RunChange, WatchDetail};
use dagmar_runs::RunLaunch;
use dagmar_runs::engine::live_runs::LiveRuns;
use dagmar_storage::{files, log_segments};
use dagmar_submission::{Origin, pipeline_files, run_names};
use dagmar_types::context::RunContext;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{RunId, check_run_id};

use crate::backend::{StandaloneBackend, not_found, taken_over_error};
use crate::control_socket::OwnerSocket;
use crate::embedded::{EmbeddedCluster, OpenMode};
use crate::live_directory::LiveRun;
use crate::power_loss::{self, BackgroundSync, Recovery, RecoveryPurpose};
use crate::recorded_code::{CodeWatch, RecordedCode};
use crate::run_sinks::LocalSinks;
use crate::stamp::Stamp;
use crate::{Project, archiving, python_path, signals};

/// How many suffixes are tried for a generated name that is taken.
const SUFFIXES_MAX: u32 = 1_000;

/// The first command that the engine of a run gets.
pub enum FirstCommand {
    Launch(Box<RunLaunch>),
    Resume,
    Cancel { reason: Cancellation },
}

/// Claims a live directory for a new run or generation, and starts it.
pub(crate) fn launch(
    backend: &StandaloneBackend,
    mut launch: RunLaunch,
    detail: WatchDetail,
    terminal: Option<&Path>,
) -> Result<StartedRun, Error> {
    let project = &backend.project;
    let submission = &mut launch.submission;
    python_path::check_inherited(backend, &submission.graph, &submission.context)?;

    // A later generation is a retry. A new run can import steps too, but it has generation 0.
    let live = match launch.import {
        Some(ImportedSteps {
            generation: generation @ 1..,
            ..
        }) => claim_generation(project, &submission.run, generation)?,
        _ => claim(project, &submission.run, submission.is_id_generated)?,
    };

    // The claim may have added a suffix. The name is final now, so the engine must not change it.
    submission.run = live.run().clone();
    submission.is_id_generated = false;
    if !live.is_retry() && has_own_pipeline(project, &submission.context) {
        Stamp::Own.put_on(live.dir())?;
    }

    live.record_terminal(terminal)?;
    if let Err(error) = prepare_fresh_directory(backend, &live, &mut submission.context) {
        return Err(abandon_launch(live, error));
    }

    // The run starts with files that none of its steps would write again after a power failure.
    let context = &submission.context;
    let inherits_files = launch.import.is_some() || context.fresh_directory.is_some();
    if inherits_files && context.code_snapshot.is_none() {
        power_loss::sync_everything();
    }

    enter_base_dir(project, &submission.context);
    let tracking = launch.start_tracking(&Destinations::local(project.root()));
    let command = FirstCommand::Launch(Box::new(launch));
    let mut started = start(backend, live, command, detail).inspect_err(|_| tracking.abandon())?;
    started
        .warnings
        .extend(tracking.warning.map(|error| error.to_string()));
    Ok(started)
}

/// For a run with recorded code, creates the copy of the project in which its steps will run.
fn prepare_fresh_directory(
    backend: &StandaloneBackend,
    live: &LiveRun,
    context: &mut RunContext,
) -> Result<(), Error> {
    let Some(contents) = &mut context.fresh_directory else {
        return Ok(());
    };
    crate::fresh_directory::create(backend, live, contents, &context.base_dir)?;
    crate::python_environments::rebuild(live, contents, &backend.notices)
}

/// Removes the live directory of a run that could not be submitted, and says so in the error.
fn abandon_launch(live: LiveRun, error: Error) -> Error {
    // If this fails, the next run in this project removes the directory.
    let _ = live.remove();
    error.with_detail("nothing was submitted")
}

/// Moves this process to the directory from which its run was submitted, because the settings of
/// sinks can have relative paths, such as `sqlite:runs.db`.
fn enter_base_dir(project: &Project, context: &RunContext) {
    let has_local_sinks = context.reproduction.is_none() && context.export_time.is_none();
    if has_local_sinks
        && context.base_dir != project.dir().subdirectory()
        && let Err(error) = std::env::set_current_dir(project.root().join(&context.base_dir))
    {
        tracing::warn!(%error, "cannot enter the directory of the run");
    }
}

/// Whether the pipeline of a new run comes from the caller. That of a reproduction comes from the
/// original run, which may be somebody else's, unless the reproduction uses the caller's changes.
fn has_own_pipeline(project: &Project, context: &RunContext) -> bool {
    context.reproduction.as_ref().is_none_or(|reproduction| {
        reproduction.with_changes
            || check_run_id(&reproduction.original_run_id).is_ok_and(|run| project.is_own(&run))
    })
}

/// Claims the name of a new run. A generated name that is taken gets a suffix.
pub fn claim(project: &Project, run: &RunId, is_generated: bool) -> Result<LiveRun, Error> {
    let tries = if is_generated { SUFFIXES_MAX } else { 1 };
    for collisions in 0..tries {
        if let Some(live) = LiveRun::claim(project, &run_names::with_suffix(run, collisions))? {
            return Ok(live);
        }
    }
    Err(
        Error::new(Code::RunIdTaken, format!("run {run} already exists"))
            .with_help(format!("dagmar show {run}    or change or omit --run-id")),
    )
}

/// Claims the next generation of an archived run. It inherits the output of earlier attempts.
fn claim_generation(project: &Project, run: &RunId, generation: u32) -> Result<LiveRun, Error> {
    let archive = Archive::newest(&project.history(), run)?.ok_or_else(|| not_found(run))?;
    let live =
        LiveRun::claim_next(project, run, generation)?.ok_or_else(|| taken_over_error(run))?;
    // The inherited output is synced, so damage to it must be reported and not cut off. Recovering
    // the empty directory now means that the worker will not do it.
    let logs = live.logs();
    files::create_dir_all(&logs)?;
    log_segments::recover(&logs).map_err(|error| Error::storage("read", &logs, &error))?;
    archive.link_logs_into(&logs)?;
    Ok(live)
}

/// Opens the engine on a live directory, and gives it its first command.
pub fn start(
    backend: &StandaloneBackend,
    live: LiveRun,
    command: FirstCommand,
    detail: WatchDetail,
) -> Result<StartedRun, Error> {
    let recovery = match &command {
        FirstCommand::Launch(_) => None,
        FirstCommand::Resume => Recovery::prepare(backend, &live, RecoveryPurpose::Resume)?,
        FirstCommand::Cancel { .. } => Recovery::prepare(backend, &live, RecoveryPurpose::Cancel)?,
    };
    let interrupts = signals::listen();
    let code = RecordedCode::at_start(backend, &live, &command, recovery.is_some())?;
    live.record_jobs(code.as_ref().and_then(|code| code.context.jobs))?;
    let is_in_place = code
        .as_ref()
        .is_none_or(|code| code.context.code_snapshot.is_none());
    let run = live.run().clone();
    let mode = command.open_mode();
    let opened = open_engine(&live, command, recovery.as_ref(), detail, is_in_place);
    let (engine, sync, changes) = match opened {
        Ok(Some(opened)) => opened,
        Ok(None) => return Err(discard_unaccepted(live)),
        Err(error) if mode == OpenMode::New => return Err(abandon_launch(live, error)),
        Err(error) => return Err(error),
    };

    let runs = engine.runs();
    if let Err(error) = complete_start(backend, &live, &runs, mode) {
        tracing::warn!(%error, "cannot record the pipeline of the run");
    }
    if let Some(recovery) = &recovery {
        backend.notices.warn(recovery.explanation());
    }
    for warning in engine.notifier_warnings().iter() {
        backend.notices.warn(warning);
    }

    let registration = Registration::open(backend, &live, runs);
    let code_watch = code.and_then(|code| code.watch(backend, &live, engine.notice_sender.clone()));
    let foreground = LocalRun {
        registration,
        engine,
        sync,
        code_watch,
        live,
        changes,
        interrupts,
    };
    Ok(StartedRun {
        foreground: Some(Box::new(foreground)),
        ..StartedRun::detached(run)
    })
}

/// Opens the engine, and gives it its first command. None if the log does not have the run.
fn open_engine(
    live: &LiveRun,
    command: FirstCommand,
    recovery: Option<&Recovery>,
    detail: WatchDetail,
    is_in_place: bool,
) -> Result<Option<(EmbeddedCluster, BackgroundSync, Receiver<RunChange>)>, Error> {
    let mode = match recovery {
        Some(_) => OpenMode::Amend,
        None => command.open_mode(),
    };
    let engine = EmbeddedCluster::for_live_run(live, mode, None)?;
    let runs = engine.runs();
    if let Some(recovery) = recovery {
        recovery.discard_and_pause(&runs, live.run())?;
    }
    // Both calls declare that the results in the log can be trusted, so they must come after
    // the unsynced results have been discarded.
    power_loss::note_boot(live.dir())?;
    let sync = BackgroundSync::start(live, &engine, is_in_place)?;

    if let FirstCommand::Launch(launch) = &command {
        let graph = &launch.submission.graph;
        crate::pool_observer::report_before_launch(
            engine.handle(),
            engine.mutexes(),
            live.run(),
            graph,
        );
    }

    // Subscribe first, so that no change is missed.
    let changes = runs.follow(detail)?;
    if !command.apply(&runs, live.run())? {
        return Ok(None);
    }
    if recovery.is_some() {
        Recovery::unpause(&runs, live.run())?;
    }
    Ok(Some((engine, sync, changes)))
}

impl FirstCommand {
    fn open_mode(&self) -> OpenMode {
        match self {
            FirstCommand::Launch(_) => OpenMode::New,
            FirstCommand::Resume => OpenMode::Resume,
            FirstCommand::Cancel { .. } => OpenMode::Amend,
        }
    }

    /// Sends the command, and returns whether the engine has the run. It does not if an earlier
    /// process died before the submission reached the log.
    fn apply(self, runs: &LiveRuns, run: &RunId) -> Result<bool, Error> {
        let result = match self {
            FirstCommand::Launch(launch) => return runs.launch(&launch, None).map(|_| true),
            FirstCommand::Resume => runs.summary(run).and_then(|summary| {
                if summary.state() != RunState::Paused {
                    return Ok(());
                }
                // Without a user, `pause` ends the pause.
                runs.pause(run, new_request_id()?, None)
            }),
            FirstCommand::Cancel { reason } => runs.cancel(run, new_request_id()?, &reason),
        };
        match result {
            Ok(()) => Ok(true),
            Err(error) if error.code == Code::NotFound => Ok(false),
            // The last owner died after the run had ended. Continue, so that the archive gets
            // written.
            Err(error) if error.code == Code::RunEnded => Ok(true),
            Err(error) => Err(error),
        }
    }
}

/// Records the pipeline's name for `ls`. For a resumed run, also enters the directory from which it
/// was submitted, and tells the user if the pipeline file has changed since.
fn complete_start(
    backend: &StandaloneBackend,
    live: &LiveRun,
    runs: &LiveRuns,
    mode: OpenMode,
) -> Result<(), Error> {
    let run = live.run();
    live.record_pipeline(&runs.summary(run)?.pipeline)?;
    if mode != OpenMode::Resume {
        return Ok(());
    }

    let record = runs.run_log(run)?.record;
    enter_base_dir(&backend.project, &record.context);
    let project = backend.project.dir();
    if let Origin::Own(own) = Origin::of(&*backend.service(), project, &record)?
        && let Some(changed) = pipeline_files::changed_file(project.root(), own)
    {
        backend.notices.info(format!(
            "{changed}; {run} continues with the submitted version"
        ));
    }
    Ok(())
}

/// Removes a live directory whose process died before the submission was acknowledged, and returns
/// the error that says so.
pub(crate) fn discard_unaccepted(live: LiveRun) -> Error {
    let run = live.run().clone();
    let (subject, help) = if live.is_retry() {
        (format!("the retry of {run}"), format!("dagmar retry {run}"))
    } else {
        (run.to_string(), format!("dagmar run FILE --run-id {run}"))
    };

    if let Err(error) = live.remove() {
        return error;
    }
    Error::new(
        Code::NotFound,
        format!("{subject} was never accepted, and none of its steps ran"),
    )
    .with_detail("the process exited before the submission was saved; its files have been removed")
    .with_help(help)
}

/// Makes a run reachable, in this process and for others, until it is dropped.
struct Registration {
    backend: StandaloneBackend,
    run: RunId,
    socket: Option<OwnerSocket>,
}

impl Registration {
    fn open(backend: &StandaloneBackend, live: &LiveRun, runs: LiveRuns) -> Self {
        backend
            .owned
            .lock()
            .insert(live.run().clone(), Arc::new(runs));
        // The run itself does not need the socket.
        let socket = OwnerSocket::open(live, backend.service())
            .inspect_err(|error| backend.notices.warn(error))
            .ok();
        Registration {
            backend: backend.clone(),
            run: live.run().clone(),
            socket,
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // Close the socket first. The backend forwards requests for runs that it does not own to
        // their sockets, so a late request would otherwise be forwarded to this same socket.
        self.socket = None;
        self.backend.owned.lock().remove(&self.run);
    }
}

/// Fields are dropped in this order, so `live` keeps the directory locked until nothing writes to
/// it.
struct LocalRun {
    registration: Registration,
    engine: EmbeddedCluster,
    sync: BackgroundSync,
    code_watch: Option<CodeWatch>,
    live: LiveRun,
    changes: Receiver<RunChange>,
    interrupts: Receiver<()>,
}

impl ForegroundRun for LocalRun {
    fn changes(&self) -> Receiver<RunChange> {
        self.changes.clone()
    }

    fn interrupts(&self) -> Receiver<()> {
        self.interrupts.clone()
    }

    fn notices(&self) -> Receiver<String> {
        self.engine.notices.clone()
    }

    fn kill(&self) {
        // The worker stops with the driver, and its supervisor kills the steps.
        self.engine.handle().stop();
    }

    fn finish(self: Box<Self>) -> Result<CompletedRun, Error> {
        let LocalRun {
            registration,
            engine,
            sync,
            live,
            code_watch,
            ..
        } = *self;
        drop(sync);
        let checked = code_watch.map_or(Ok(()), |watch| watch.finish(&engine.runs(), live.run()));
        let archived = checked
            .and_then(|()| engine.runs().run_log(live.run()))
            .and_then(|run_log| {
                let project = &registration.backend.project;
                let mut completion =
                    archiving::archive(project, &live, run_log, engine.lost_output())?;
                let warnings = LocalSinks::new(project).after_archiving(live.run());
                completion.warnings.extend(warnings);
                let overwritten = power_loss::edits::review_copies(project, live.run());
                completion.warnings.extend(overwritten);
                Ok(completion)
            });
        let undelivered = engine.flush_alerts();
        drop(registration);
        drop(engine);

        // Without an archive the live directory is the only copy, so it stays.
        let mut completion = archived.map_err(|error| not_archived(&live, error))?;
        completion
            .warnings
            .extend(undelivered.map(archiving::undelivered_warning));
        live.remove()?;
        Ok(completion)
    }
}

fn not_archived(live: &LiveRun, error: Error) -> Error {
    let run = live.run();
    if !live.dir().exists() {
        return error
            .with_detail(format!(
                "the directory was deleted while {run} was running; the steps finished as shown \
                 above, but their records are lost"
            ))
            .with_help("do not move or delete .dagmar while runs are in progress");
    }

    error
        .with_detail(format!(
            "{run} has ended and no result is lost, but its archive could not be written"
        ))
        .with_help(format!(
            "dagmar resume {run}    writes the archive without rerunning any step"
        ))
}
