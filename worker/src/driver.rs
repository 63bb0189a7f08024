//! The worker driver: feeds events to the agent and carries out its outputs.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_common::error::Error;
use dagmar_common::ids::{Digest, Fence, Session, StreamNo};
use dagmar_common::lease::{
    FromWorker, HeldFence, LeaseState, Outcome, Sequenced, StartTrial, ToWorker,
};
use dagmar_common::time::{BootTime, Now};
use dagmar_supervisor::protocol::ExitCause;
use dagmar_worker_core::{
    Agent, AgentInput, AgentOutput, RecoveredLease, RecoveredState, StopCause, WorkerIdentity,
};
use rustix::io::Errno;

use crate::eviction::Eviction;
use crate::executor::process::{Admitted, ExecutorConfig, TrialRunner};
use crate::executor::residents::{Assignment, Residents};
use crate::executor::{TrialReport, spawn_failure_outcome};
use crate::stages::{
    ExecutorLink, StagedTrial, Stages, ended_trial, error_text, is_staging_failure,
};
use crate::trial_records::{OpenTrial, RecordedTrial};

/// The delay before restarting a supervisor that exited during startup.
const RESTART_DELAY: Duration = Duration::from_millis(250);
const NO_SUPERVISOR: &str =
    "the supervisor process exits on startup; check the process limit (`ulimit -u`)";

/// An output of the driver, for the owner of its streams.
#[derive(Debug)]
pub enum DriverOutput {
    Message {
        stream: StreamNo,
        message: Sequenced<FromWorker>,
    },
    /// The agent closed this stream and needs another.
    Closed {
        stream: StreamNo,
    },
    /// This host cannot start trials, for this reason; None: it can again.
    HostFault(Option<String>),
    /// A trial was returned for this reason. Others may start: they have other inputs.
    StagingFailed(String),
    /// The worker was removed, or a newer copy of its directory is in use. All of its trials have
    /// been reported.
    Rejected,
    /// The supervisor died and its processes with it; their trials are returned to the leader.
    SupervisorLost,
}

/// One worker on this machine, independent of its transport.
pub struct WorkerDriver {
    agent: Agent,
    cpu_millis: u32,
    config: ExecutorConfig,
    runner: TrialRunner,
    /// Reports from the supervisor's listener; `wake` announces each.
    reports: Receiver<Vec<TrialReport>>,
    report_sender: ReportSender,
    inputs: Vec<AgentInput>,
    outputs: Vec<AgentOutput>,
    requests: ExecutorRequests,
    host_fault: Option<String>,
    /// Trials of an earlier process that crashed.
    crashed: BTreeMap<Fence, LeaseState>,
    stages: Stages,
    eviction: Option<Arc<Eviction>>,
}

/// The channel from the listener thread to the driver.
#[derive(Clone)]
struct ReportSender {
    reports: Sender<Vec<TrialReport>>,
    wake: Arc<dyn Fn() + Send + Sync>,
}

/// The requests of one tick to the executor, in batches.
#[derive(Default)]
struct ExecutorRequests {
    starts: Vec<StartTrial>,
    cancels: Vec<Fence>,
    kills: Vec<Fence>,
}

impl WorkerDriver {
    /// Starts a worker. `wake` is called from any thread when a tick is due.
    /// Adopts what an earlier daemon left running.
    pub fn start(
        identity: WorkerIdentity,
        mut config: ExecutorConfig,
        stages: Stages,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<WorkerDriver> {
        config.secret_caches = stages.secret_caches();
        config.read_large_value = stages.large_value_reader();
        config.attempts = Some(stages.attempts());
        let residents = Residents::new(identity.cpu_millis, identity.resources.clone());
        config.residents = Arc::new(Mutex::new(residents));
        stages.set_environment(config.secret_variables());
        let (sender, reports) = unbounded();
        let report_sender = ReportSender { reports: sender, wake: Arc::new(wake) };
        let cpu_millis = identity.cpu_millis;
        let listener = report_sender.clone().listener();
        let mut runner = TrialRunner::adopt_or_start(&config, cpu_millis, &stages, listener)?;
        stages.link_executor(ExecutorLink {
            inherited: config.inherited_variables(),
            logs: Some(runner.logs().clone()),
            has_terminal: config.terminal.is_some(),
            shared_python: config.shared_python.clone(),
        });
        let mut agent = Agent::new(identity);
        let (leftovers, adopted) = (runner.take_leftovers(), runner.take_adopted());
        let crashed = if runner.follows_crash() {
            leftovers.iter().filter_map(state_at_crash).collect()
        } else {
            BTreeMap::new()
        };
        agent.restore(leftovers.into_iter().map(|(fence, trial)| {
            let adopted = adopted.get(&fence).copied();
            recovered_lease(fence, trial, adopted)
        }));
        Ok(WorkerDriver {
            cpu_millis,
            agent,
            config,
            runner,
            reports,
            report_sender,
            inputs: Vec::new(),
            outputs: Vec::new(),
            requests: ExecutorRequests::default(),
            host_fault: None,
            crashed,
            stages,
            eviction: None,
        })
    }

    /// From now on, trials that die because this worker is evicted are returned instead of failed.
    pub fn watch_eviction(&mut self, eviction: Arc<Eviction>) {
        self.eviction = Some(eviction);
    }

    /// Returns all trials that have not started. Running trials continue.
    pub fn return_unstarted(&mut self) {
        self.inputs.push(AgentInput::ShutDown);
    }

    /// Takes no more trials. Those that wait or run here are not affected.
    pub fn retire(&mut self) {
        self.inputs.push(AgentInput::Drain);
    }

    /// Reports the result of a health check: why this host cannot run trials, or None.
    pub fn report_health(&mut self, fault: Option<String>) {
        self.inputs.push(AgentInput::HealthChecked { unhealthy_reason: fault });
    }

    /// Frees up to `bytes` of caches.
    pub fn evict_caches(&mut self, bytes: u64) -> Result<(), Error> {
        let is_idle = self.is_idle();
        self.stages.evict_caches(bytes, is_idle)
    }

    /// Whether no trial waits or runs, and every outcome is in the log.
    pub fn is_idle(&self) -> bool {
        self.agent.is_idle()
    }

    pub fn has_session(&self) -> bool {
        self.agent.has_session()
    }

    /// Purges the local data of removed runs, except their log output. Returns false if some of it
    /// cannot be removed yet.
    pub fn purge(&self, blobs: &[Digest]) -> Result<bool, Error> {
        let is_idle = self.is_idle();
        let compacted = self.runner.compact(is_idle);
        compacted.map_err(|error| Error::storage("clean up", &self.config.root, &error))?;
        self.stages.purge(blobs, is_idle)
    }

    /// Leaves everything that runs to the next daemon.
    pub fn detach(self) {
        self.stages.detach();
        self.runner.detach();
    }

    /// Every unacknowledged fence, for the hello of an embedded worker. Lease rule L14: trials that
    /// ran, or may have run, when an earlier process crashed are listed as running or queued.
    pub fn held_fences(&self) -> Vec<HeldFence> {
        let mut held = self.agent.fences();
        for lease in &mut held {
            lease.state = self.crashed.get(&lease.fence).copied().unwrap_or(lease.state);
        }
        held
    }

    /// Reports an open stream to a leader. `established_session` is set if the log already holds
    /// the worker's hello.
    pub fn connected(&mut self, stream: StreamNo, established_session: Option<Session>) {
        self.inputs.push(AgentInput::Connected { stream, local_session: established_session });
    }

    pub fn disconnected(&mut self, stream: StreamNo) {
        self.inputs.push(AgentInput::Disconnected { stream });
    }

    pub fn received(&mut self, stream: StreamNo, message: Sequenced<ToWorker>) {
        self.inputs.push(AgentInput::Received { stream, message });
    }

    /// Why files of ended trials are not stored yet, if this takes long.
    pub fn publish_stall_reason(&self) -> Option<String> {
        self.stages.publish_stall_reason()
    }

    /// Processes all events since the last tick. An error means that this host cannot start
    /// processes any more.
    pub fn tick(&mut self, now: Now, out: &mut Vec<DriverOutput>) -> io::Result<()> {
        self.drain_reports(out)?;
        self.drain_staged(out);
        let due = self.agent.next_wakeup().is_some_and(|at| now.boot >= at);
        if self.inputs.is_empty() && self.requests.starts.is_empty() && !due {
            return Ok(());
        }
        if let Some(eviction) = &self.eviction {
            for input in &mut self.inputs {
                if let AgentInput::ProcessEnded(Outcome { fence, status, .. }) = input
                    && eviction.caused(status)
                {
                    *input = AgentInput::ProcessStopped { fence: *fence };
                }
            }
        }
        if let Some(locks) = &mut self.stages.locks {
            self.inputs.iter().for_each(|input| locks.observe(input));
        }
        self.inputs.iter_mut().try_for_each(|input| self.stages.observe(input))?;
        let ended = self.inputs.iter().filter_map(ended_trial);
        let next = ended.filter_map(|fence| self.runner.end_resident_trial(fence, &self.stages));
        for assignment in next.collect::<Vec<_>>() {
            self.begin_in_resident(assignment)?;
        }
        self.agent.turn(now, &mut self.inputs, &mut self.outputs);
        let mut outputs = std::mem::take(&mut self.outputs);
        for output in outputs.drain(..) {
            match output {
                AgentOutput::Send { stream, message } => {
                    out.push(DriverOutput::Message { stream, message });
                }
                AgentOutput::Close { stream, .. } => out.push(DriverOutput::Closed { stream }),
                AgentOutput::Run(start) => match self.runner.admit(start, &self.stages) {
                    Admitted::Fresh(start) => self.begin(start)?,
                    Admitted::Resident(assignment) => self.begin_in_resident(assignment)?,
                    Admitted::Waiting => {}
                },
                AgentOutput::Stop { fence, .. } if self.runner.withdraw(fence) => {
                    self.inputs.push(AgentInput::ProcessNotStarted { fence });
                }
                AgentOutput::Stop { fence, reason } => match (self.stages.abandon(fence), reason) {
                    (Some(input), _) => self.inputs.push(input),
                    (None, StopCause::Cancelled) => self.requests.cancels.push(fence),
                    (None, StopCause::NotLeased) => self.requests.kills.push(fence),
                },
                AgentOutput::Recall(fences) => self.recall(&fences),
                AgentOutput::ExclusiveDeadline(at) => self.runner.set_deadline(at),
                AgentOutput::Forget(fences) => self.runner.acknowledge(&fences),
                AgentOutput::ReleaseResidents(function) => {
                    self.runner.release_residents(function.run, &function.path);
                }
                AgentOutput::Rejoin => out.push(DriverOutput::Rejected),
            }
        }
        self.outputs = outputs;
        self.dispatch_requests(out);
        Ok(())
    }

    fn begin(&mut self, start: StartTrial) -> io::Result<()> {
        if self.stages.needs_preparation(&start) {
            return self.stages.prepare(start);
        }
        self.requests.starts.push(start);
        Ok(())
    }

    fn begin_in_resident(&mut self, (start, files): Assignment) -> io::Result<()> {
        self.stages.assign_resident(&start, &files);
        let Some(workspace) = self.stages.ready_workspace(&start) else { return self.begin(start) };
        self.runner.assign_workspace(start.fence, workspace);
        self.requests.starts.push(start);
        Ok(())
    }

    fn recall(&mut self, fences: &[Fence]) {
        for &fence in fences {
            if self.runner.withdraw(fence) {
                self.inputs.push(AgentInput::ProcessNotStarted { fence });
            } else if !self.stages.has_resident_directory(fence) {
                // A trial in such a directory starts next. Giving it up would end the process.
                self.inputs.extend(self.stages.cancel_preparation(fence));
            }
        }
        self.runner.recall(fences);
    }

    pub fn wakes_at(&self) -> Option<BootTime> {
        self.agent.next_wakeup()
    }

    /// The executor, which also serves the output of running tasks.
    pub fn runner(&self) -> &TrialRunner {
        &self.runner
    }

    /// Writes the tasks' output so far to disk.
    pub fn flush_logs(&self) {
        self.runner.flush_logs();
    }

    /// Takes the listener's reports. If the supervisor died, a new one is started.
    fn drain_reports(&mut self, out: &mut Vec<DriverOutput>) -> io::Result<()> {
        while let Ok(mut reports) = self.reports.try_recv() {
            if let Some(eviction) = &self.eviction {
                eviction.invalidate_successes(&mut reports, &self.runner.supervisor);
            }
            if reports.iter().any(|report| !matches!(report, TrialReport::Started(_))) {
                self.stages.note_process_end();
            }
            for report in reports {
                if let TrialReport::NeedsPublishing(outcome) = report {
                    self.publish(outcome)?;
                    continue;
                }
                if let TrialReport::SupervisorLost { was_ready } = report {
                    if was_ready {
                        tracing::error!("the supervisor died; returning its steps to the queue");
                        out.push(DriverOutput::SupervisorLost);
                    } else {
                        self.set_fault(Some(NO_SUPERVISOR.to_owned()), out);
                        std::thread::sleep(RESTART_DELAY);
                    }
                    let (logs, listener) =
                        (self.runner.logs().clone(), self.report_sender.clone().listener());
                    self.runner =
                        TrialRunner::with_logs(logs, &self.config, self.cpu_millis, listener)?;
                }
                self.inputs.extend(to_agent_input(report));
            }
        }
        Ok(())
    }

    /// Stores the files of an ended trial. Its outcome is complete only after that.
    fn publish(&mut self, outcome: Outcome) -> io::Result<()> {
        let Some(mut ended) = self.runner.take_ended(outcome.fence) else {
            self.inputs.push(AgentInput::ProcessEnded(outcome));
            return Ok(());
        };
        if let Some(workspace) = &mut ended.workspace {
            workspace.is_reusable = !self.runner.supervisor.may_have_orphans();
        }
        self.stages.publish(outcome, ended)
    }

    /// Starts the trials that are prepared, and returns those that this host cannot prepare at
    /// the moment.
    fn drain_staged(&mut self, out: &mut Vec<DriverOutput>) {
        while let Some(staged) = self.stages.poll() {
            match staged {
                StagedTrial::Published(outcome, ended) => {
                    self.runner.record_outcome(&outcome, ended);
                    self.inputs.push(AgentInput::ProcessEnded(outcome));
                }
                StagedTrial::CacheHit(outcome) => {
                    self.inputs.push(AgentInput::ProcessEnded(outcome))
                }
                StagedTrial::Prepared(start, Ok(workspace)) => {
                    if let Some(workspace) = workspace {
                        self.runner.assign_workspace(start.fence, workspace);
                    }
                    self.requests.starts.push(start);
                }
                StagedTrial::Prepared(StartTrial { fence, .. }, Err(error)) => {
                    if is_staging_failure(&error) {
                        let reason = error_text("cannot fetch input files", &error);
                        let reason = reason.replace('\n', "; ");
                        out.push(DriverOutput::StagingFailed(reason.clone()));
                        self.inputs.push(AgentInput::StagingFailed { fence, reason });
                        continue;
                    }
                    let text = error_text("cannot fetch the input files of this step", &error);
                    let outcome = spawn_failure_outcome(fence, &text, Errno::NODATA.raw_os_error());
                    self.inputs.push(AgentInput::ProcessEnded(outcome));
                }
            }
        }
    }

    fn set_fault(&mut self, fault: Option<String>, out: &mut Vec<DriverOutput>) {
        if fault != self.host_fault {
            self.host_fault.clone_from(&fault);
            out.push(DriverOutput::HostFault(fault));
        }
    }

    fn dispatch_requests(&mut self, out: &mut Vec<DriverOutput>) {
        let ExecutorRequests { starts, cancels, kills } = &mut self.requests;
        let has_starts = !starts.is_empty();
        let mut fault = None;
        if has_starts {
            for report in self.runner.run(starts) {
                if let TrialReport::StagingFailed { reason, .. } = &report {
                    fault = Some(reason.clone());
                }
                self.inputs.extend(to_agent_input(report));
            }
            starts.clear();
        }
        if !cancels.is_empty() {
            self.runner.cancel(cancels);
            cancels.clear();
        }
        if !kills.is_empty() {
            self.runner.kill(kills);
            kills.clear();
        }
        if has_starts {
            self.set_fault(fault, out);
        }
        if !self.inputs.is_empty() {
            (self.report_sender.wake)();
        }
    }
}

impl ReportSender {
    fn listener(self) -> impl FnMut(Vec<TrialReport>) + Send + 'static {
        move |reports| {
            // Sending fails only after the driver was dropped; the reports are then of no use.
            if self.reports.send(reports).is_ok() {
                (self.wake)();
            }
        }
    }
}

/// How far a trial without an outcome had come when its worker crashed.
fn state_at_crash((fence, open): (&Fence, &OpenTrial)) -> Option<(Fence, LeaseState)> {
    let state = if open.process.is_some() { LeaseState::Running } else { LeaseState::Queued };
    open.outcome.is_none().then_some((*fence, state))
}

/// The state of a trial that an earlier daemon left. Its processes were swept unless it was
/// adopted.
fn recovered_lease(fence: Fence, open: OpenTrial, adopted: Option<ExitCause>) -> RecoveredLease {
    let RecordedTrial { run, path, cpu_millis } = open.trial;
    let state = match (open.outcome, adopted) {
        (Some(outcome), _) => RecoveredState::Finished(outcome),
        (None, Some(cause)) => RecoveredState::Running {
            stopping: match cause {
                ExitCause::Stopped => Some(StopCause::Cancelled),
                ExitCause::Killed => Some(StopCause::NotLeased),
                ExitCause::Natural
                | ExitCause::TimeLimit
                | ExitCause::LoadTimeLimit
                | ExitCause::MemoryLimit
                | ExitCause::ProcessLimit
                | ExitCause::Shutdown
                | ExitCause::Deadline => None,
            },
        },
        (None, None) => RecoveredState::Gone { started: true },
    };
    RecoveredLease { fence, run, path, cpu_millis, state }
}

fn to_agent_input(report: TrialReport) -> Option<AgentInput> {
    match report {
        TrialReport::Started(started) => {
            Some(AgentInput::ProcessStarted { fence: started.fence, at: started.started_at })
        }
        TrialReport::Finished(outcome) => Some(AgentInput::ProcessEnded(outcome)),
        TrialReport::Returned { fence, started: true } => {
            Some(AgentInput::ProcessStopped { fence })
        }
        TrialReport::Returned { fence, started: false } => {
            Some(AgentInput::ProcessNotStarted { fence })
        }
        TrialReport::StagingFailed { fence, reason } => {
            Some(AgentInput::StagingFailed { fence, reason })
        }
        // The driver handles these itself.
        TrialReport::NeedsPublishing(_) | TrialReport::SupervisorLost { .. } => None,
    }
}
