//! A tenant: the part of a worker that runs the trials of one namespace (decision 0087).
//!
//! It has its own directory, supervisor, threads and caches, and knows nothing of other tenants.

use std::collections::BTreeMap;
use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_common::error::Error;
use dagmar_common::ids::{Digest, Fence};
use dagmar_common::lease::{LeaseState, Outcome, StartTrial, TenantId};
use dagmar_supervisor::protocol::ExitCause;
use dagmar_worker_core::{AgentInput, RecoveredLease, RecoveredState, StopCause};
use rustix::io::Errno;

use super::DriverOutput;
use super::cpu_weight::CpuWeight;
use crate::container::Broker;
use crate::eviction::Eviction;
use crate::executor::process::{Admitted, ExecutorConfig, TrialRunner};
use crate::executor::residents::{Assignment, Residents};
use crate::executor::{TrialReport, spawn_failure_outcome};
use crate::logs::segments::LogStore;
use crate::run_as::{Entered, StepRights};
use crate::stages::{
    ExecutorLink, StagedTrial, Stages, ended_trial, error_text, is_staging_failure,
};
use crate::trial_records::{OpenTrial, RecordedTrial};

/// The delay before restarting a supervisor that exited during startup.
const RESTART_DELAY: Duration = Duration::from_millis(250);
const NO_SUPERVISOR: &str =
    "the supervisor process exits on startup; check the process limit (`ulimit -u`)";

/// What all tenants share.
#[derive(Clone)]
pub(super) struct Host {
    pub cpu_millis: u32,
    pub resources: Vec<(String, u64)>,
    pub logs: Arc<LogStore>,
    pub wake: Arc<dyn Fn() + Send + Sync>,
}

/// A tenant that has not started yet.
pub struct TenantParts {
    pub rights: Arc<StepRights>,
    pub config: ExecutorConfig,
    pub stages: Stages,
    pub broker: Option<Broker>,
}

/// Hands out its state only to a thread that has entered its rights.
pub(super) struct Tenant {
    rights: Arc<StepRights>,
    state: TenantState,
    _broker: Option<Broker>,
}

/// A reference to the state of a tenant, whose rights this thread has meanwhile.
pub(super) struct TenantGuard<R> {
    state: R,
    _entered: Entered,
}

pub(super) struct TenantState {
    host: Host,
    config: ExecutorConfig,
    pub runner: TrialRunner,
    pub stages: Stages,
    /// Reports from the supervisor's listener; `wake` announces each.
    reports: Receiver<Vec<TrialReport>>,
    report_sender: ReportSender,
    inputs: Vec<AgentInput>,
    requests: ExecutorRequests,
    /// Trials that wait until these pools of other tenants have freed their resources.
    deferred: Vec<(Vec<u64>, Admitted)>,
    cpu_weight: Option<CpuWeight>,
    /// Why it cannot start trials.
    pub fault: Option<String>,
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

impl Tenant {
    /// Adopts what an earlier daemon left running.
    pub fn start(parts: TenantParts, host: Host) -> io::Result<Tenant> {
        let TenantParts { rights, mut config, stages, broker } = parts;
        let _entered = rights.enter();
        config.secret_caches = stages.secret_caches();
        config.read_large_value = stages.large_value_reader();
        config.attempts = Some(stages.attempts());
        let residents = Residents::new(host.cpu_millis, host.resources.clone());
        config.residents = Arc::new(Mutex::new(residents));
        stages.set_environment(config.secret_variables());
        let (sender, reports) = unbounded();
        let report_sender = ReportSender { reports: sender, wake: host.wake.clone() };
        let (logs, listener) = (host.logs.clone(), report_sender.clone().listener());
        let runner =
            TrialRunner::adopt_or_start(logs, &config, host.cpu_millis, &stages, listener)?;
        stages.link_executor(ExecutorLink {
            inherited: config.inherited_variables(),
            logs: Some(host.logs.clone()),
            has_terminal: config.terminal.is_some(),
            shared_python: config.shared_python.clone(),
        });
        let (inputs, requests, deferred, fault) = Default::default();
        let cpu_weight = config.limits.as_ref().and_then(|it| CpuWeight::of(it.cgroups.as_ref()?));
        let state = TenantState {
            host,
            config,
            runner,
            stages,
            reports,
            report_sender,
            inputs,
            requests,
            deferred,
            cpu_weight,
            fault,
        };
        Ok(Tenant { rights, state, _broker: broker })
    }

    pub fn enter(&self) -> TenantGuard<&TenantState> {
        TenantGuard { state: &self.state, _entered: self.rights.enter() }
    }

    pub fn enter_mut(&mut self) -> TenantGuard<&mut TenantState> {
        TenantGuard { state: &mut self.state, _entered: self.rights.enter() }
    }

    /// Leaves everything that runs to the next daemon.
    pub fn detach(self) {
        let _entered = self.rights.enter();
        self.state.stages.detach();
        self.state.runner.detach();
    }
}

impl<R: Deref> Deref for TenantGuard<R> {
    type Target = R::Target;

    fn deref(&self) -> &R::Target {
        &self.state
    }
}

impl<R: DerefMut> DerefMut for TenantGuard<R> {
    fn deref_mut(&mut self) -> &mut R::Target {
        &mut self.state
    }
}

impl TenantState {
    /// Takes the leases of an earlier daemon. If it has crashed, they are also added to `crashed`.
    pub fn recover(
        &mut self,
        id: &TenantId,
        crashed: &mut BTreeMap<Fence, LeaseState>,
    ) -> Vec<RecoveredLease> {
        let (leftovers, adopted) = (self.runner.take_leftovers(), self.runner.take_adopted());
        if self.runner.follows_crash() {
            crashed.extend(leftovers.iter().filter_map(state_at_crash));
        }
        let recover =
            |(fence, open)| recovered_lease(fence, id.clone(), open, adopted.get(&fence).copied());
        let leases: Vec<RecoveredLease> = leftovers.into_iter().map(recover).collect();
        if let Some(weight) = &mut self.cpu_weight {
            let running =
                leases.iter().filter(|it| matches!(it.state, RecoveredState::Running { .. }));
            running.for_each(|lease| weight.add(lease.fence, lease.cpu_millis));
        }
        leases
    }

    pub fn evict_caches(&mut self, bytes: u64, is_idle: bool) -> Result<(), Error> {
        self.expire_homes(Duration::ZERO);
        self.stages.evict_caches(bytes, is_idle)
    }

    pub fn purge(&mut self, blobs: &[Digest], is_idle: bool) -> Result<bool, Error> {
        if is_idle {
            self.expire_homes(Duration::ZERO);
        }
        let compacted = self.runner.compact(is_idle);
        compacted.map_err(|error| Error::storage("clean up", &self.config.root, &error))?;
        self.stages.purge(blobs, is_idle)
    }

    pub fn expire_homes(&mut self, idle_time: Duration) {
        for home in self.config.homes.iter().flat_map(|it| it.expire(Instant::now(), idle_time)) {
            if let Err(error) = self.stages.remove_later(home) {
                tracing::warn!("cannot remove the home directory of a run: {error}");
            }
        }
    }

    /// Processes all events since the last tick, and appends those for the agent to `inputs`.
    pub fn poll(
        &mut self,
        eviction: Option<&Eviction>,
        inputs: &mut Vec<AgentInput>,
        out: &mut Vec<DriverOutput>,
    ) -> io::Result<()> {
        self.drain_reports(eviction, out)?;
        self.drain_staged(out);
        for input in &mut self.inputs {
            if let AgentInput::ProcessEnded(Outcome { fence, status, .. }) = input
                && eviction.is_some_and(|eviction| eviction.caused(status))
            {
                *input = AgentInput::ProcessStopped { fence: *fence };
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
        self.update_cpu_weight();
        inputs.append(&mut self.inputs);
        Ok(())
    }

    fn update_cpu_weight(&mut self) {
        let Some(weight) = &mut self.cpu_weight else { return };
        for input in &self.inputs {
            if let AgentInput::ProcessStarted { fence, .. } = *input
                && let Some(task) = self.runner.running_task(fence)
            {
                weight.add(fence, task.resources.cpu_millis);
            } else if let Some(fence) = ended_trial(input) {
                weight.remove(fence);
            }
        }
        weight.apply();
    }

    /// Decides which process serves a trial. None if it waits for a resident one.
    pub fn admit(&self, start: StartTrial) -> Option<Admitted> {
        self.runner.admit(start, &self.stages)
    }

    /// Prepares and starts a trial once the `awaited` pools of other tenants are gone.
    pub fn begin_after(&mut self, awaited: Vec<u64>, admitted: Admitted) -> io::Result<()> {
        if !awaited.is_empty() {
            self.deferred.push((awaited, admitted));
            return Ok(());
        }
        match admitted {
            Admitted::Fresh(start) => self.begin(start),
            Admitted::Resident(assignment) => self.begin_in_resident(assignment),
        }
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

    pub fn recall(&mut self, fences: &[Fence]) {
        for &fence in fences {
            if self.withdraw(fence) {
                self.inputs.push(AgentInput::ProcessNotStarted { fence });
            } else if !self.stages.has_resident_directory(fence) {
                // A trial in such a directory starts next. Giving it up would end the process.
                self.inputs.extend(self.stages.cancel_preparation(fence));
            }
        }
        self.runner.recall(fences);
    }

    pub fn stop(&mut self, fence: Fence, reason: StopCause) {
        if self.withdraw(fence) {
            return self.inputs.push(AgentInput::ProcessNotStarted { fence });
        }
        match (self.stages.abandon(fence), reason) {
            (Some(input), _) => self.inputs.push(input),
            (None, StopCause::Cancelled) => self.requests.cancels.push(fence),
            (None, StopCause::NotLeased) => self.requests.kills.push(fence),
        }
    }

    /// Removes a trial that waits for a resident process to be free or gone; false if it does not.
    fn withdraw(&mut self, fence: Fence) -> bool {
        let mut deferred = self.deferred.extract_if(.., |(_, it)| it.start().fence == fence);
        deferred.next().is_some() || self.runner.withdraw(fence)
    }

    /// Takes the listener's reports. If the supervisor died, a new one is started.
    fn drain_reports(
        &mut self,
        eviction: Option<&Eviction>,
        out: &mut Vec<DriverOutput>,
    ) -> io::Result<()> {
        while let Ok(mut reports) = self.reports.try_recv() {
            if let Some(eviction) = eviction {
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
                        self.fault = Some(NO_SUPERVISOR.to_owned());
                        std::thread::sleep(RESTART_DELAY);
                    }
                    let (logs, listener) =
                        (self.runner.logs().clone(), self.report_sender.clone().listener());
                    self.runner =
                        TrialRunner::with_logs(logs, &self.config, self.host.cpu_millis, listener)?;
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

    pub fn has_requests(&self) -> bool {
        let ExecutorRequests { starts, cancels, kills } = &self.requests;
        starts.len() + cancels.len() + kills.len() + self.deferred.len() + self.inputs.len() > 0
    }

    /// `exiting` are the pools of other tenants that still hold their resources.
    pub fn dispatch_requests(&mut self, exiting: &[u64]) -> io::Result<()> {
        for (mut awaited, admitted) in std::mem::take(&mut self.deferred) {
            awaited.retain(|pool| exiting.contains(pool));
            self.begin_after(awaited, admitted)?;
        }
        let ExecutorRequests { starts, cancels, kills } = &mut self.requests;
        if !starts.is_empty() {
            self.fault = None;
            for report in self.runner.run(starts) {
                if let TrialReport::StagingFailed { reason, .. } = &report {
                    self.fault = Some(reason.clone());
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
        if !self.inputs.is_empty() {
            (self.report_sender.wake)();
        }
        Ok(())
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
fn recovered_lease(
    fence: Fence,
    tenant: TenantId,
    open: OpenTrial,
    adopted: Option<ExitCause>,
) -> RecoveredLease {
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
    RecoveredLease { fence, tenant, run, path, cpu_millis, state }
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
