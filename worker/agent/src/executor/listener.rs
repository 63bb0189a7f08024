//! The listener: turns events of the supervisor into reports for the agent.
//!
//! It runs on the thread that reads the supervisor's socket. It appends output to the logs, and at
//! an exit reads the step's outputs and decides its status. The trial is then finished, must have
//! its files stored first, or is returned to the coordinator without an outcome.

use std::path::PathBuf;
use std::sync::Arc;

use dagmar_daemon::clock;
use dagmar_environment::host::supervisor::SupervisorMessage;
use dagmar_environment::task::outputs::{self, TaskResults};
use dagmar_environment::task::secrets;
use dagmar_environment::task::start_failure::spawn_failure_outcome;
use dagmar_files::logs::tail::Tail;
use dagmar_files::logs::{LogStream, LogText};
use dagmar_files::{EndedTrial, names_data};
use dagmar_supervisor::launcher;
use dagmar_supervisor::protocol::{
    self, CurrentUsage, Event, ExitCause, Exited, ListedTask, ProcessExit, SpawnStage, Started,
    Usage,
};
use dagmar_supervisor::time_limit::load_limit_us;
use dagmar_types::code_identity;
use dagmar_types::formatting::format_span_short;
use dagmar_types::graph::{MEMORY, Task, amount_of};
use dagmar_types::ids::Fence;
use dagmar_types::lease::{ExitReason, Outcome, StartedTrial, TrialStatus, truncate_reason};
use dagmar_types::metadata::StepMetadata;
use dagmar_types::output::OutputValue;
use dagmar_types::time::{Span, WallTime};
use dagmar_types::usage::ResourceUsage;
use rustix::io::Errno;
use tracing::{debug, error, info, warn};

use super::gpus::frameworks;
use super::stack_summary::{self, Interruption};
use super::step_limits;
use super::trials::{RunningTrial, Shared, TrialReport};

pub struct Listener {
    shared: Arc<Shared>,
    reports: Vec<TrialReport>,
    /// Output files of reported trials. They are deleted only after the outcomes are recorded,
    /// because the next daemon must read them again if this one is killed before that.
    reported_outputs: Vec<OutputFiles>,
}

struct OutputFiles {
    /// The path of `$DAGMAR_OUTPUT`.
    path: PathBuf,
    has_exports: bool,
}

/// How a process has ended.
struct Verdict {
    status: TrialStatus,
    outputs: Vec<OutputValue>,
    metadata: StepMetadata,
    /// The worker's own error message, which is appended to the step's last lines.
    message: Option<String>,
}

impl Listener {
    pub fn new(shared: Arc<Shared>) -> Self {
        Listener {
            shared,
            reports: Vec::new(),
            reported_outputs: Vec::new(),
        }
    }

    /// Handles all further messages, and passes each batch of reports to `report`.
    pub fn forward_to(
        mut self,
        mut report: impl FnMut(Vec<TrialReport>) + Send + 'static,
    ) -> impl FnMut(SupervisorMessage<'_>) + Send + 'static {
        move |message| {
            let mut reports = self.handle(message);
            let is_full = self.shared.backlog.is_full();
            if is_full {
                // End the batch early. The backlog shrinks only when reported trials are published,
                // so waiting with unsent reports could deadlock.
                reports.append(&mut self.handle(SupervisorMessage::EndOfBatch));
            }
            if !reports.is_empty() {
                report(reports);
            }
            if is_full {
                self.shared.backlog.wait_for_room();
            }
        }
    }

    /// Handles one message, and returns the reports that can be passed on now: their outcomes are
    /// recorded, and the logs that they name are written.
    pub fn handle(&mut self, message: SupervisorMessage<'_>) -> Vec<TrialReport> {
        match message {
            SupervisorMessage::Event(event) => {
                self.handle_event(event);
                return Vec::new();
            }
            SupervisorMessage::EndOfBatch => {}
            SupervisorMessage::Closed {
                expected,
                was_ready,
            } => self.on_closed(expected, was_ready),
            // Another daemon reports the running trials from now on.
            SupervisorMessage::Detached => self.on_detached(),
        }
        self.end_batch()
    }

    /// Writes the logs and outcomes of the collected reports to disk, and returns the reports.
    fn end_batch(&mut self) -> Vec<TrialReport> {
        if self
            .reports
            .iter()
            .any(|report| !matches!(report, TrialReport::Started(_)))
        {
            self.shared.logs.flush_sealed();
        }

        let records = &mut self.shared.trials().records;
        for report in &self.reports {
            if let TrialReport::Finished(outcome) = report {
                records.finished(outcome);
            }
        }

        match records.write() {
            Ok(()) => {
                for files in self.reported_outputs.drain(..) {
                    outputs::remove(&files.path, files.has_exports);
                }
            }
            // Keep the output files: after a crash, they would be the only copy.
            Err(error) => error!("cannot record finished steps: {error}; retrying"),
        }
        std::mem::take(&mut self.reports)
    }

    fn handle_event(&mut self, event: Event<'_>) {
        match event {
            Event::Output { header, bytes } => {
                let stream = match header.stream {
                    protocol::Stream::Stdout => LogStream::Stdout,
                    protocol::Stream::Stderr => LogStream::Stderr,
                };
                let at = Some(WallTime(header.at_us));
                let text = LogText {
                    stream,
                    at,
                    omitted_bytes: header.omitted,
                    bytes,
                };
                self.shared
                    .logs
                    .append_at(Fence(header.fence), header.position, text);
            }
            Event::AwaitsTurn { fence } => self.reports.push(TrialReport::AwaitsTurn(Fence(fence))),
            Event::Started(started) => self.on_started(&started),
            Event::Exited(exited) => self.on_exited(&exited),
            Event::SpawnFailed {
                fence,
                stage,
                errno,
            } => {
                self.on_spawn_failed(Fence(fence), stage, errno);
            }
            Event::Dequeued { fence } => self.return_unstarted(Fence(fence)),
            Event::Rejected { fence, started } => {
                warn!("the supervisor rejected lease {fence}; returning the step to the queue");
                self.return_trial(Fence(fence), started);
            }
            Event::TaskList(tasks) => self.on_task_list(&tasks),
            Event::ForkUnavailable { reason } => {
                info!("the steps of a Python module cannot be forked: {reason}")
            }
            Event::ProcessSetReleased { process_set } => {
                let mut trials = self.shared.trials();
                trials.released_process_sets.remove(&process_set);
                trials.gpus.release_process_set(process_set);
            }
            Event::Usage { total, tasks } => self.on_usage(total, tasks),
            Event::Stacks { fence, text } => {
                if self.shared.trials().running.contains_key(&Fence(fence)) {
                    self.shared.inspector.set_stacks(Fence(fence), text);
                }
            }
            Event::Welcome { .. } => {}
        }
    }

    fn on_usage(&self, total: CurrentUsage, mut tasks: Vec<(u64, CurrentUsage)>) {
        let shared = &self.shared;
        // The inspector also has the attempts of other tenants, for which this supervisor cannot
        // speak.
        let trials = shared.trials();
        tasks.retain(|(fence, _)| trials.running.contains_key(&Fence(*fence)));
        drop(trials);
        let pid = shared.supervisor_pid.get().copied().unwrap_or_default();
        shared.inspector.add_usage(pid, total, &tasks, &shared.logs);
    }

    /// Returns the trials of an earlier daemon that neither run nor have ended: the supervisor
    /// never received them.
    fn on_task_list(&mut self, tasks: &[ListedTask]) {
        let mut unconfirmed = std::mem::take(&mut self.shared.trials().unconfirmed);
        for task in tasks.iter() {
            unconfirmed.remove(&Fence(task.fence));
        }
        for fence in unconfirmed {
            self.return_unstarted(fence);
        }
    }

    fn on_started(&mut self, started: &Started) {
        let fence = Fence(started.fence);
        let at = WallTime(started.wall_us);
        let mut trials = self.shared.trials();
        let Some(running) = trials.running.get_mut(&fence) else {
            return;
        };

        let _span = running.span.clone().entered();
        debug!(%fence, pid = started.pid, "process started");
        running.set_started(at, self.shared.limits.is_some());
        let task = running.task.clone();
        let gpus = trials.gpus.meter(fence, started.pid, at);
        let inspector = &self.shared.inspector;
        inspector.begin(fence, &task, started.pid, at, gpus);
        trials.records.started(started.into());
        self.reports.push(TrialReport::Started(StartedTrial {
            fence,
            started_at: at,
        }));
    }

    fn on_exited(&mut self, exited: &Exited) {
        let fence = Fence(exited.fence);
        let Some(mut running) = self.shared.trials().remove(fence) else {
            return;
        };

        let _span = running.span.clone().entered();
        debug!(%fence, exit = ?exited.exit, cause = ?exited.cause, "process exited");
        running.close_metrics(&self.shared.logs);
        let gpu_usage = self.shared.inspector.end(fence, &self.shared.logs);
        let disk_fault = self.disk_fault(&running, exited);
        let exit_status = if disk_fault.is_some() {
            Some(TrialStatus::Failed(ExitReason::OutOfDisk))
        } else {
            status_of(exited)
        };

        let Some(exit_status) = exit_status else {
            let with_last_lines = false;
            self.shared
                .logs
                .finish(fence, exited.omitted, with_last_lines);
            running.remove_outputs();
            // A killed trial skips publishing, which would remove the tracer's report.
            if running.task.is_traced() {
                outputs::remove_report(&running.output);
            }
            self.reports.push(TrialReport::Killed(fence));
            return;
        };

        let exited_with_zero = exit_status == TrialStatus::Succeeded;
        let mut verdict = if exited_with_zero {
            collect_outputs(&running, &|bytes| self.append_stderr(fence, bytes))
        } else {
            self.diagnose(&running, exited, exit_status, disk_fault)
        };
        let usage = take_usage(&running.task, exited.usage, &mut verdict.metadata);
        if let Some(gpu_usage) = gpu_usage {
            verdict.metadata.gpu = Some(Box::new(gpu_usage));
        }
        self.shared
            .trials()
            .warm_starts
            .record_status(running.fork_step.take(), &verdict.status);
        let is_environment_recorded = running
            .attempt
            .as_ref()
            .is_none_or(|attempt| attempt.add_environment(&mut verdict.metadata));
        let outcome = self.conclude(&running, exited, verdict, usage);

        // The publishing stage also records the environment, if that is still missing. A cancelled
        // trial goes through the stage only for its checkpoint, and for the race detector.
        let is_incomplete = !is_environment_recorded
            || running.has_inputs()
            || has_data_to_store(&running, &outcome);
        let is_cancelled = outcome.status == TrialStatus::Cancelled;
        if running.has_checkpoint() || running.task.is_traced() || (is_incomplete && !is_cancelled)
        {
            self.request_publishing(running, outcome);
            return;
        }

        // After any other exit, `diagnose` has already removed the output files.
        if exited_with_zero {
            self.reported_outputs.push(OutputFiles {
                path: running.output.clone(),
                has_exports: running.collects_exports(),
            });
        }
        self.reports.push(TrialReport::Finished(outcome));
    }

    /// Closes the log of a trial for which the supervisor reports no exit.
    fn close_log(&self, fence: Fence) {
        self.shared.inspector.end(fence, &self.shared.logs);
        let dropped_bytes = 0;
        let with_last_lines = false;
        self.shared
            .logs
            .finish(fence, dropped_bytes, with_last_lines);
    }

    fn append_stderr(&self, fence: Fence, bytes: &[u8]) {
        let text = LogText::new(LogStream::Stderr, Some(clock::wall()), bytes);
        self.shared.logs.append(fence, text);
    }

    /// Finds out why a process has not succeeded, and removes its output files.
    fn diagnose(
        &self,
        running: &RunningTrial,
        exited: &Exited,
        exit_status: TrialStatus,
        disk_fault: Option<String>,
    ) -> Verdict {
        let mut metadata = outputs::read_after_failure(&running.output);
        running.remove_outputs();

        let is_reported_oom =
            take_launcher_report(&mut metadata, code_identity::OUT_OF_MEMORY).is_some();
        let start_errno = take_launcher_report(&mut metadata, launcher::NOT_STARTED)
            .and_then(|errno| errno.parse().ok());
        if let Some(masks) = &running.masks {
            secrets::mask_metadata(masks, &mut metadata);
        }
        // A kill at the step's own memory limit may also raise the kernel's OOM counter. Claim it,
        // or the next step that dies of SIGKILL would be reported as out of memory.
        let may_be_oom = died_of_sigkill(&exit_status)
            || exit_status == TrialStatus::Failed(ExitReason::OutOfMemory);
        let is_oom = is_reported_oom || (may_be_oom && self.shared.oom.claim_kill());
        let status = match (exit_status, start_errno) {
            _ if is_oom => TrialStatus::Failed(ExitReason::OutOfMemory),
            (TrialStatus::Failed(ExitReason::Code(_)), Some(errno)) => {
                TrialStatus::Failed(ExitReason::NotStarted(errno))
            }
            (TrialStatus::Failed(ExitReason::Code(_)), None)
                if self.has_exceeded_gpu_share(running, Fence(exited.fence)) =>
            {
                TrialStatus::Failed(ExitReason::OutOfGpuMemory)
            }
            _ => exit_status,
        };

        if let Some(message) = disk_fault.or_else(|| self.limit_message(running, exited)) {
            self.append_stderr(Fence(exited.fence), format!("{message}\n").as_bytes());
        }
        let message = match running.task.time_limit {
            Some(limit) if exited.cause == ExitCause::LoadTimeLimit => Some(load_timeout(limit)),
            _ => None,
        };
        Verdict {
            status,
            outputs: Vec::new(),
            metadata,
            message,
        }
    }

    fn has_exceeded_gpu_share(&self, running: &RunningTrial, fence: Fence) -> bool {
        if running.task.placement.gpu_share().is_none() {
            return false;
        }
        let logs = &self.shared.logs;
        frameworks::has_run_out_of_memory(&logs.recent_output(fence, frameworks::SEARCHED_BYTES))
    }

    /// Closes the metrics and the log of a trial, and returns its outcome.
    fn conclude(
        &self,
        running: &RunningTrial,
        exited: &Exited,
        mut verdict: Verdict,
        usage: Option<ResourceUsage>,
    ) -> Outcome {
        let fence = Fence(exited.fence);
        let logs = &self.shared.logs;
        let failed = matches!(verdict.status, TrialStatus::Failed(_));
        running.metrics.summarize(
            logs,
            &running.task.returns,
            &verdict.outputs,
            &mut verdict.metadata,
        );

        // The last line of a failed attempt is shown as its error, so add no warning after it.
        if !failed {
            running.metrics.report_losses(logs);
        }
        let stack_summary = Interruption::of(&verdict.status).and_then(|interruption| {
            let output = logs.recent_output(fence, stack_summary::SEARCHED_BYTES);
            interruption.last_lines(&output, &running.directory)
        });
        let finished = logs.finish(fence, exited.omitted, failed);
        let last_lines = stack_summary.unwrap_or(finished.last_lines);

        let duration = Span(exited.duration_us);
        Outcome {
            fence,
            status: verdict.status,
            started_at: running
                .started_at
                .unwrap_or_else(|| WallTime(clock::wall().0 - duration.0 as i64)),
            duration,
            outputs: verdict.outputs,
            artifacts: Vec::new(),
            metadata: verdict.metadata,
            log: finished.location,
            last_lines: last_lines_with(last_lines, verdict.message.as_deref()).into(),
            usage,
        }
    }

    fn request_publishing(&mut self, running: RunningTrial, outcome: Outcome) {
        let ended = EndedTrial {
            task: running.task,
            directory: running.directory,
            output: running.output,
            workspace: running.workspace,
            masks: running.masks.map(Box::new),
        };
        self.shared.trials().ended.insert(outcome.fence, ended);
        self.shared.backlog.add(outcome.fence, outcome.bytes());
        self.reports.push(TrialReport::NeedsPublishing(outcome));
    }

    /// The error message of a trial that has filled the disk. Either the worker killed it for that,
    /// or it failed by itself before the worker noticed.
    fn disk_fault(&self, running: &RunningTrial, exited: &Exited) -> Option<String> {
        let min_free_bytes = self.shared.limits.as_ref()?.min_free_bytes;
        let fault = match exited.cause {
            ExitCause::Killed => running.disk_fault.clone(),
            ExitCause::Natural if exited.exit != ProcessExit::Code(0) => {
                running.files.as_ref()?.fault(min_free_bytes)
            }
            _ => None,
        }?;
        warn!("the step has filled the disk, and fails");
        Some(fault)
    }

    fn limit_message(&self, running: &RunningTrial, exited: &Exited) -> Option<String> {
        let task = &running.task;
        match exited.cause {
            ExitCause::MemoryLimit => Some(step_limits::memory_message(task)),
            ExitCause::WorkerOutOfMemory => Some(step_limits::WORKER_OUT_OF_MEMORY.to_owned()),
            ExitCause::ProcessLimit => Some(step_limits::processes_message(
                self.shared.limits_of(task).processes,
            )),
            _ => None,
        }
    }

    fn on_spawn_failed(&mut self, fence: Fence, stage: SpawnStage, errno: i32) {
        let Some(running) = self.shared.trials().remove(fence) else {
            return;
        };
        let _span = running.span.enter();
        self.close_log(fence);
        let error = Errno::from_raw_os_error(errno);
        let reason = match (stage, error) {
            (SpawnStage::Program, Errno::NOENT) => {
                "program not found; check that it is installed and in PATH".to_owned()
            }
            (SpawnStage::Program, Errno::ACCESS) => "not an executable file; try `chmod +x`".into(),
            (SpawnStage::Program, Errno::TOOBIG) => "the command and its environment exceed the \
                system's size limit; move long scripts to a file"
                .to_owned(),
            (SpawnStage::Program, _) => error.to_string(),
            (SpawnStage::Directory, _) => {
                let directory = running.directory.display();
                format!("cannot enter the working directory {directory}: {error}")
            }
            (SpawnStage::Guard, _) => format!("cannot start its guard process: {error}"),
            (SpawnStage::Lock, _) => format!("cannot lock the step's pool or mutex: {error}"),
            (SpawnStage::Pipes, _) => format!("cannot create pipes for its output: {error}"),
        };
        let text = format!("cannot start `{}`: {reason}", running.program);

        if is_host_fault(error) {
            running.remove_outputs();
            warn!("{text}; retrying the step");
            self.reports.push(TrialReport::NotStarted(fence));
        } else {
            let outcome = spawn_failure_outcome(fence, &text, errno);
            self.reports.push(TrialReport::Finished(outcome));
        }
    }

    fn return_unstarted(&mut self, fence: Fence) {
        let started = false;
        self.return_trial(fence, started);
    }

    fn return_trial(&mut self, fence: Fence, started: bool) {
        let running = self.shared.trials().remove(fence);
        let _span = running.as_ref().map(|running| running.span.enter());
        debug!(%fence, started, "returning a step to the queue");
        self.close_log(fence);
        if running.is_some() {
            self.reports.push(TrialReport::returned(fence, started));
        }
    }

    /// Writes the points that were collected, so that the next daemon can continue the curves.
    fn on_detached(&self) {
        let mut trials = self.shared.trials();
        trials.is_disconnected = true;
        for fence in trials.running.keys() {
            self.shared.inspector.end(*fence, &self.shared.logs);
        }
        self.shared.logs.flush();
    }

    /// Returns every trial without an outcome, since no process of this supervisor runs any more.
    fn on_closed(&mut self, expected: bool, was_ready: bool) {
        let mut trials = self.shared.trials();
        trials.is_disconnected = true;
        if !expected {
            trials.records.kill_open();
        }

        let mut fences: Vec<Fence> = trials.running.keys().copied().collect();
        fences.sort_unstable();
        for fence in fences {
            let Some(running) = trials.remove(fence) else {
                continue;
            };
            running.close_metrics(&self.shared.logs);
            running.remove_outputs();
            self.close_log(fence);
            // Its start event may be lost, so the trial counts as started, unless the supervisor
            // itself never came up, as on a host that has run out of processes.
            self.reports.push(TrialReport::returned(fence, was_ready));
        }

        if !expected {
            self.reports.push(TrialReport::SupervisorLost { was_ready });
        }
    }
}

fn has_data_to_store(running: &RunningTrial, outcome: &Outcome) -> bool {
    let has_failed = matches!(outcome.status, TrialStatus::Failed(_));
    running.may_store_files
        || (has_failed && running.has_scratch_files())
        || outputs::needs_catalog(outcome)
        || outcome
            .outputs
            .iter()
            .any(|output| names_data(output, &running.kinds))
}

/// Whether the host is temporarily out of processes, memory, files or space.
fn is_host_fault(error: Errno) -> bool {
    matches!(
        error,
        Errno::AGAIN | Errno::NOMEM | Errno::MFILE | Errno::NFILE | Errno::NOSPC | Errno::DQUOT
    )
}

/// The status for an exit; None if the trial is returned without an outcome.
fn status_of(exited: &Exited) -> Option<TrialStatus> {
    Some(match (exited.cause, exited.exit) {
        (ExitCause::Killed | ExitCause::Shutdown | ExitCause::Deadline, _) => return None,
        (ExitCause::Stopped, _) => TrialStatus::Cancelled,
        (ExitCause::TimeLimit | ExitCause::LoadTimeLimit, _) => {
            TrialStatus::Failed(ExitReason::TimeLimit)
        }
        (ExitCause::MemoryLimit | ExitCause::WorkerOutOfMemory, _) => {
            TrialStatus::Failed(ExitReason::OutOfMemory)
        }
        (ExitCause::ProcessLimit, _) => TrialStatus::Failed(ExitReason::ProcessLimit),
        (ExitCause::Natural, ProcessExit::Code(0)) => TrialStatus::Succeeded,
        (ExitCause::Natural, ProcessExit::Code(code)) => {
            TrialStatus::Failed(ExitReason::Code(code))
        }
        (ExitCause::Natural, ProcessExit::Signal(signal)) => {
            TrialStatus::Failed(ExitReason::Signal(signal))
        }
    })
}

/// Removes a report of this kind from the metadata, and returns its text. A launcher has no channel
/// of its own, so it reports failed starts, usage and OOM kills as code identities.
fn take_launcher_report(metadata: &mut StepMetadata, kind: &str) -> Option<String> {
    // Most trials have no metadata, and a mutable access would allocate it.
    if metadata.is_empty() {
        return None;
    }
    metadata.code_identities.remove(kind)
}

/// The resources that a trial has used. For a step in a container or under a plugin, the supervisor
/// may have `measured` only the launcher. A container's own report thus takes precedence, and is
/// removed from `metadata`. The usage under a plugin is unknown.
fn take_usage(task: &Task, measured: Usage, metadata: &mut StepMetadata) -> Option<ResourceUsage> {
    let reported = take_launcher_report(metadata, code_identity::USAGE);
    if task.environment.executor.is_some() {
        return None;
    }
    let used = match reported {
        Some(report) if task.environment.container.is_some() => {
            let (cpu_us, peak_memory) = report.split_once(' ')?;
            Usage {
                cpu_us: cpu_us.parse().ok()?,
                peak_memory: peak_memory.parse().ok()?,
            }
        }
        _ => measured,
    };

    Some(ResourceUsage {
        cpu_time: Span(used.cpu_us),
        peak_memory: used.peak_memory,
        requested_cpu_millis: task.resources.cpu_millis,
        requested_memory: amount_of(&task.placement.amounts, MEMORY),
    })
}

/// The error of a step with this time limit whose resident process took too long to load.
fn load_timeout(time_limit: Span) -> String {
    let limit = format_span_short(Span(load_limit_us(time_limit.0)));
    format!(
        "timed out while loading: the import and the constructor took more than {limit}; if they \
         need that long, set a `timeout` above it"
    )
}

/// Whether SIGKILL ended the process, or the last command of its shell.
fn died_of_sigkill(status: &TrialStatus) -> bool {
    const SIGKILL: u8 = 9;
    match status {
        TrialStatus::Failed(ExitReason::Signal(signal)) => *signal == SIGKILL,
        TrialStatus::Failed(ExitReason::Code(code)) => *code == 128 + SIGKILL,
        _ => false,
    }
}

/// The verdict on a process that exited with 0: a failure if its outputs cannot be read.
fn collect_outputs(running: &RunningTrial, append_to_log: &dyn Fn(&[u8])) -> Verdict {
    let parameters = running.parameters.as_ref();
    let collected = outputs::collect(
        &running.output,
        parameters,
        &running.task.returns,
        &running.kinds,
    );
    match collected {
        Ok(TaskResults {
            mut outputs,
            mut metadata,
        }) => {
            if let Some(masks) = &running.masks {
                append_to_log(secrets::mask_outputs(masks, &mut outputs).as_bytes());
                secrets::mask_metadata(masks, &mut metadata);
            }
            // After masking, which would not recognize the first half of a secret.
            if let Some(reason) = &metadata.cold_start {
                metadata.cold_start = Some(truncate_reason(reason).into());
            }
            Verdict {
                status: TrialStatus::Succeeded,
                outputs,
                metadata,
                message: None,
            }
        }
        Err(error) => {
            let message = secrets::mask_text(running.masks.as_ref(), &error.to_string());
            Verdict {
                status: TrialStatus::Failed(ExitReason::InvalidOutput),
                outputs: Vec::new(),
                metadata: StepMetadata::default(),
                message: Some(message),
            }
        }
    }
}

/// Appends the worker's own error message to the last lines of the task.
fn last_lines_with(last_lines: String, message: Option<&str>) -> String {
    let Some(message) = message else {
        return last_lines;
    };
    let mut tail = Tail::default();
    tail.push(LogStream::Stdout, last_lines.as_bytes());
    tail.push(LogStream::Stderr, message.as_bytes());
    tail.lines()
}
