//! The worker driver: feeds events to the agent and carries out its outputs.
//!
//! Trials run in their tenant, which has a thread of its own. The driver has what tenants share:
//! the agent and the resources of the host. It only exchanges messages with them, so it never
//! touches a path or the data of a step, and no tenant can keep it from serving the others.
//!
//! The [`Agent`] is the sans-I/O state machine of the lease protocol. The tenants run the trials,
//! and send their reports in batches.

mod barriers;
mod cpu_weight;
mod mailbox;
mod recovery;
mod resident_resources;
mod sync_gate;
mod tenant;
mod tenant_handle;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, unbounded};
use dagmar_daemon::{clock, spawn_thread};
use dagmar_environment::host::error_text::error_text;
use dagmar_environment::host::limits::{TENANT_LOST_AFTER, TENANT_STALLED_AFTER};
use dagmar_environment::host::run_as::StepRights;
use dagmar_files::Stages;
use dagmar_files::logs::segments::LogStore;
use dagmar_leases::{Agent, AgentInput, AgentOutput, RecoveredState, StopCause, WorkerIdentity};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_span_short;
use dagmar_types::ids::{Digest, Fence, Session, StreamNo};
use dagmar_types::lease::{
    FromWorker, HeldFence, LeaseState, Outcome, Sequenced, StartTrial, TenantId, ToWorker,
};
use dagmar_types::limits::TERMINATION_GRACE_PERIOD;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{BootTime, Now, Span};
use mailbox::{Exit, Report, Request, TenantError};
use recovery::Recovery;
use resident_resources::{Holdings, LedgerRequest, ResourceLedger};
pub use tenant::TenantParts;
use tenant::{Host, ReportBatch};
use tenant_handle::{CHECK_INTERVAL, Phase, TenantHandle};
use tokio::sync::oneshot;
use tracing::{error, warn};

use crate::executor::disk_use::{DiskCulprit, TrialFiles};
use crate::executor::gpus::GpuClaims;
use crate::executor::preemption::Preemption;
use crate::executor::process::ExecutorConfig;

/// How long the tenants may take to end, which includes the grace period of their steps.
const EXIT_TIMEOUT: Span = Span(2 * TERMINATION_GRACE_PERIOD.0);
/// Users of all namespaces can see this, so only the log names the namespace that is stuck.
const STALL_FAULT: &str = "the worker is stuck on the files or the data of an earlier step";

/// An output of the driver, for the owner of its streams.
#[derive(Debug)]
pub enum DriverOutput {
    Message {
        stream: StreamNo,
        message: Sequenced<FromWorker>,
    },
    /// The agent closed this stream and needs another.
    Closed { stream: StreamNo },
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

/// Prepares this host for the steps of its tenants.
pub trait TenantSource: Send + Sync {
    /// Called on the thread of the tenant.
    fn prepare(&self, tenant: &TenantId) -> Result<TenantParts, Error>;

    fn directory(&self, tenant: &TenantId) -> PathBuf;

    /// The size of the caches of all tenants together.
    fn cache_bytes_max(&self) -> u64;
}

/// The tenants of a daemon.
pub struct DaemonTenants {
    pub unconfined: TenantParts,
    pub source: Arc<dyn TenantSource>,
    /// The namespaces that an earlier daemon has served. Others start with their first trial.
    pub existing: Vec<Namespace>,
    /// How long the first hello waits for tenants that adopt their trials.
    pub adoption_timeout: Duration,
    /// If set, trials that die because this worker is preempted are returned instead of failed.
    pub preemption: Option<Arc<Preemption>>,
}

/// One worker on this machine, independent of its transport.
pub struct WorkerDriver {
    agent: Agent,
    host: Host,
    tenants: SortedMap<TenantId, TenantHandle>,
    report_batches: Receiver<ReportBatch>,
    /// None for a local run.
    source: Option<Arc<dyn TenantSource>>,
    /// The tenant of each trial that the agent has dispatched, until the leader has answered it.
    owners: HashMap<Fence, TenantId>,
    /// Delays trials whose resources are held by idle resident processes of other tenants.
    ledger: ResourceLedger,
    /// The latest deadline for exclusive trials, kept for tenants that start later.
    exclusive_deadline: Option<BootTime>,
    inputs: Vec<AgentInput>,
    /// A buffer that is reused for each turn of the agent.
    agent_outputs: Vec<AgentOutput>,
    outputs: Vec<DriverOutput>,
    host_fault: Option<String>,
    /// Trials of an earlier process that crashed.
    crashed: SortedMap<Fence, LeaseState>,
    /// Why this worker cannot go on.
    failure: Option<(TenantId, TenantError)>,
    next_check: BootTime,
}

impl WorkerDriver {
    /// Starts the worker of a local run, whose trials have the [`StepRights`] of this thread.
    /// `wake` is called from any thread when a tick is due.
    pub fn start_local(
        identity: WorkerIdentity,
        config: ExecutorConfig,
        stages: Stages,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<WorkerDriver> {
        let mut driver = WorkerDriver::new(identity, &config.root, Arc::new(wake))?;
        let parts = TenantParts {
            rights: StepRights::current(),
            config,
            stages,
            broker: None,
        };
        driver.add_tenant(TenantId::Unconfined, Phase::Adopting, || Ok(parts))?;
        driver.await_adoption(None);
        driver.take_failure()?;
        Ok(driver)
    }

    /// Starts the worker of a daemon, and adopts what an earlier one left running.
    pub fn start_daemon(
        identity: WorkerIdentity,
        tenants: DaemonTenants,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> Result<WorkerDriver, Error> {
        let (unconfined, source) = (tenants.unconfined, tenants.source);
        let to_error = |error| TenantError::Start(error).describe(&TenantId::Unconfined);
        let mut driver = WorkerDriver::new(identity, &unconfined.config.root, Arc::new(wake))
            .map_err(to_error)?;
        driver.host.preemption = tenants.preemption;
        driver.source = Some(source.clone());

        driver
            .add_tenant(TenantId::Unconfined, Phase::Adopting, || Ok(unconfined))
            .map_err(to_error)?;
        for namespace in tenants.existing {
            let id = TenantId::Confined(namespace);
            driver
                .add_from_source(&id, Phase::Adopting)
                .map_err(|error| error.describe(&id))?;
        }

        driver.await_adoption(Some(Instant::now() + tenants.adoption_timeout));
        if let Some((id, failure)) = driver.failure.take() {
            return Err(failure.describe(&id));
        }

        driver.assume_late_trials_run(source.as_ref())?;
        Ok(driver)
    }

    /// Gives the agent the recorded leases of the tenants that are still adopting, because the
    /// coordinator ends every lease that the first hello does not list (lease rule L7).
    fn assume_late_trials_run(&mut self, source: &dyn TenantSource) -> Result<(), Error> {
        let late: Vec<TenantId> = self
            .tenants
            .iter()
            .filter(|(_, tenant)| tenant.phase == Phase::Adopting)
            .map(|(id, _)| id.clone())
            .collect();
        for id in late {
            warn!(
                "connecting while the steps of `{}` are still being adopted",
                id.namespace()
            );
            let root = source.directory(&id);
            let recovery = Recovery::assume_running(&root, &id, &self.host.gpus.of_tenant(&id))
                .map_err(|error| Error::storage("read", &root, &error))?;
            self.restore(&id, recovery, Phase::AdoptingLate);
        }
        Ok(())
    }

    fn new(
        identity: WorkerIdentity,
        root: &Path,
        wake: Arc<dyn Fn() + Send + Sync>,
    ) -> io::Result<WorkerDriver> {
        let (sender, report_batches) = unbounded();
        let host = Host {
            cpu_millis: identity.cpu_millis,
            resources: identity.resources.clone(),
            logs: Arc::new(LogStore::open(&root.join("logs"))?),
            gpus: GpuClaims::default(),
            preemption: None,
            report_batches: sender,
            wake,
        };
        Ok(WorkerDriver {
            ledger: ResourceLedger::new(identity.resources.clone()),
            agent: Agent::new(identity),
            host,
            tenants: SortedMap::new(),
            report_batches,
            source: None,
            owners: HashMap::new(),
            exclusive_deadline: None,
            inputs: Vec::new(),
            agent_outputs: Vec::new(),
            outputs: Vec::new(),
            host_fault: None,
            crashed: SortedMap::new(),
            failure: None,
            next_check: clock::boot() + CHECK_INTERVAL,
        })
    }

    fn add_tenant(
        &mut self,
        id: TenantId,
        phase: Phase,
        prepare: impl FnOnce() -> Result<TenantParts, Error> + Send + 'static,
    ) -> io::Result<()> {
        let mailbox = tenant::spawn(id.clone(), self.host.clone(), prepare)?;
        let mut tenant = TenantHandle::new(mailbox, phase);
        if let Some(deadline) = self.exclusive_deadline {
            tenant.send(Request::ExclusiveDeadline(deadline));
        }
        self.tenants.insert(id, tenant);
        Ok(())
    }

    fn add_from_source(&mut self, id: &TenantId, phase: Phase) -> Result<(), TenantError> {
        let Some(source) = self.source.clone() else {
            let error = Error::new(Code::Usage, "a local run has no namespaces");
            return Err(TenantError::Prepare(error));
        };
        let own_id = id.clone();
        let prepare = move || source.prepare(&own_id);
        self.add_tenant(id.clone(), phase, prepare)
            .map_err(TenantError::Start)
    }

    fn await_adoption(&mut self, deadline: Option<Instant>) {
        self.handle_reports_while(deadline, |tenant| tenant.phase == Phase::Adopting);
    }

    /// Wakes the tenants and handles their reports until no tenant is pending, or until the
    /// deadline. Stalled tenants are not waited for.
    fn handle_reports_while(
        &mut self,
        deadline: Option<Instant>,
        is_pending: impl Fn(&TenantHandle) -> bool,
    ) {
        self.wake_tenants();
        while self
            .tenants
            .values()
            .any(|tenant| is_pending(tenant) && !tenant.is_stalled())
        {
            let batch = match deadline {
                Some(deadline) => self.report_batches.recv_deadline(deadline).ok(),
                None => self.report_batches.recv().ok(),
            };
            let Some(batch) = batch else { return };
            self.handle_reports(batch);
        }
    }

    fn take_failure(&mut self) -> io::Result<()> {
        match self.failure.take() {
            None => Ok(()),
            Some((_, TenantError::Start(error))) => Err(error),
            Some((_, TenantError::Prepare(error))) => Err(io::Error::other(error.to_string())),
        }
    }

    /// Returns all trials that have not started. Running trials continue.
    pub fn return_unstarted(&mut self) {
        self.inputs.push(AgentInput::ShutDown);
    }

    /// Takes no more trials. Those that wait or run here are not affected.
    pub fn retire(&mut self) {
        self.inputs.push(AgentInput::Drain);
    }

    /// Returns the trials that have not started, and stops the others. Each one is reported when
    /// its processes have exited.
    pub fn stop_all(&mut self, reason: StopCause) {
        self.inputs.push(AgentInput::StopAll(reason));
    }

    /// Whether a trial is being prepared, runs, or is storing its files.
    pub fn has_open_trials(&self) -> bool {
        self.tenants.values().any(|tenant| !tenant.open.is_empty())
    }

    pub fn report_working_gpus(&mut self, count: u64) {
        self.inputs.push(AgentInput::GpusCounted(count));
    }

    /// Reports the result of a health check: why this host cannot run trials, or None.
    pub fn report_health(&mut self, fault: Option<String>) {
        self.inputs.push(AgentInput::HealthChecked {
            unhealthy_reason: fault,
        });
    }

    /// Starts to free up to `bytes` of caches.
    pub fn evict_caches(&mut self, bytes: u64) {
        // The health check repeats this until enough is free.
        let share = bytes.div_ceil(self.tenants.len() as u64);
        for tenant in self.tenants.values_mut() {
            if tenant.is_evicting {
                continue;
            }
            tenant.is_evicting = true;
            tenant.send(Request::EvictCaches { bytes: share });
        }
        self.wake_tenants();
    }

    /// Whether a tenant that responds has yet to finish [`evict_caches`](Self::evict_caches).
    pub fn is_evicting(&self) -> bool {
        self.tenants
            .values()
            .any(|tenant| tenant.is_evicting && !tenant.is_stalled())
    }

    /// Waits until the tenants have evicted their caches. Call it only before the first stream is
    /// connected.
    pub fn await_eviction(&mut self) {
        let deadline = Instant::now() + TENANT_STALLED_AFTER.as_std();
        self.handle_reports_while(Some(deadline), |tenant| tenant.is_evicting);
    }

    /// Whether no trial waits or runs, and every outcome is in the log.
    pub fn is_idle(&self) -> bool {
        self.agent.is_idle()
    }

    pub fn has_session(&self) -> bool {
        self.agent.has_session()
    }

    pub fn has_exclusive_trials(&self) -> bool {
        self.agent.has_exclusive_trials()
    }

    /// Purges the local data of removed runs, except their log output. It is all gone once every
    /// reply is true.
    pub fn purge(
        &mut self,
        namespace: &Namespace,
        blobs: Arc<[Digest]>,
    ) -> Vec<oneshot::Receiver<bool>> {
        let mut replies = Vec::new();
        for (id, tenant) in &mut self.tenants {
            if id.namespace() != *namespace {
                continue;
            }
            let (reply, receiver) = oneshot::channel();
            replies.push(receiver);
            // For a stalled tenant `reply` is dropped, which makes the caller retry later.
            if !tenant.is_stalled() {
                let is_idle = self.owners.values().all(|owner| owner != id);
                tenant.send(Request::Purge {
                    blobs: blobs.clone(),
                    is_idle,
                    reply,
                });
            }
        }
        replies
    }

    /// Leaves everything that runs to the next daemon.
    pub fn detach(mut self) {
        self.exit(Exit::Detach);
    }

    /// Stops all tasks and supervisors, and waits for their end.
    pub fn shut_down(mut self) {
        self.exit(Exit::ShutDown);
    }

    fn exit(&mut self, exit: Exit) {
        let is_alive = |tenant: &TenantHandle| tenant.phase != Phase::Exited;
        for tenant in self.tenants.values_mut().filter(|tenant| is_alive(tenant)) {
            tenant.send(Request::Exit(exit));
        }
        self.handle_reports_while(Some(Instant::now() + EXIT_TIMEOUT.as_std()), is_alive);

        // The processes of a stuck tenant may stay only if another daemon will adopt them.
        let is_daemon = self.source.is_some();
        let has_successor = is_daemon && exit != Exit::ShutDown;
        for (id, tenant) in std::mem::take(&mut self.tenants) {
            if is_alive(&tenant) {
                warn!(
                    "exiting although the work for `{}` is stuck",
                    id.namespace()
                );
                if !has_successor && let Some(supervisor) = tenant.mailbox.supervisor() {
                    supervisor.kill_supervisor_and_tasks();
                }
            }
        }
    }

    /// Every unacknowledged fence, for the hello of an embedded worker. Lease rule L14: trials that
    /// ran, or may have run, when an earlier process crashed are listed as running or queued.
    pub fn held_fences(&self) -> Vec<HeldFence> {
        let mut held = self.agent.fences();
        for lease in &mut held {
            if let Some(&state) = self.crashed.get(&lease.fence) {
                lease.state = state;
            }
        }
        held
    }

    /// Reports an open stream to a leader. `established_session` is set if the log already holds
    /// the worker's hello.
    pub fn connected(&mut self, stream: StreamNo, established_session: Option<Session>) {
        self.inputs.push(AgentInput::Connected {
            stream,
            local_session: established_session,
        });
    }

    pub fn disconnected(&mut self, stream: StreamNo) {
        self.inputs.push(AgentInput::Disconnected { stream });
    }

    pub fn received(&mut self, stream: StreamNo, message: Sequenced<ToWorker>) {
        self.inputs.push(AgentInput::Received { stream, message });
    }

    pub fn undecodable_start(&mut self, outcome: Outcome) {
        self.inputs.push(AgentInput::UndecodableStart(outcome));
    }

    /// Why trials wait for the store.
    pub fn transfer_stall_reason(&self) -> Option<String> {
        self.tenants
            .values()
            .find_map(|tenant| tenant.transfer_stall.clone())
    }

    /// Processes all events since the last tick. An error means that this host cannot start
    /// processes any more.
    pub fn tick(&mut self, now: Now, out: &mut Vec<DriverOutput>) -> io::Result<()> {
        // Read only the batches that have arrived by now, so that a tenant cannot prolong the tick.
        for _ in 0..self.report_batches.len() {
            if let Ok(batch) = self.report_batches.try_recv() {
                self.handle_reports(batch);
            }
        }

        self.take_failure()?;
        let is_check_due = now.boot >= self.next_check;
        if is_check_due {
            self.next_check = now.boot + CHECK_INTERVAL;
            self.check_tenants();
        }

        if !self.inputs.is_empty() || self.agent.next_wakeup().is_some_and(|at| now.boot >= at) {
            let mut outputs = std::mem::take(&mut self.agent_outputs);
            self.agent.turn(now, &mut self.inputs, &mut outputs);
            for output in outputs.drain(..) {
                self.carry_out(output);
            }
            self.agent_outputs = outputs;
        }
        self.make_room();
        if is_check_due || self.ledger.has_changed() {
            self.divide_memory();
        }
        self.wake_tenants();

        // Carrying out an output can produce an input, such as a refused trial.
        if !self.inputs.is_empty() {
            (self.host.wake)();
        }
        self.report_fault();
        out.append(&mut self.outputs);
        Ok(())
    }

    fn wake_tenants(&mut self) {
        for tenant in self.tenants.values_mut() {
            tenant.wake_if_needed();
        }
    }

    fn send(&mut self, id: &TenantId, request: Request) {
        if let Some(tenant) = self.tenants.get_mut(id) {
            tenant.send(request);
        }
    }

    fn handle_reports(&mut self, (id, reports): ReportBatch) {
        for report in reports {
            let Some(tenant) = self.tenants.get_mut(&id) else {
                return;
            };
            match report {
                Report::Started(recovery) => self.on_started(&id, recovery),
                Report::Agent(input) => self.forward(&id, input),
                Report::Output(output) => self.outputs.push(output),
                Report::AwaitsRoom(fence) => self.ledger.wait(id.clone(), fence),
                Report::Holdings(holdings) => {
                    tenant.note_progress();
                    self.ledger.set_holdings(id.clone(), holdings);
                }
                Report::Fault(fault) => {
                    tenant.fault = fault;
                    self.report_fault();
                }
                Report::TransferStall(reason) => tenant.transfer_stall = reason,
                Report::CachesEvicted => tenant.is_evicting = false,
                Report::Killed(fences) => self.on_killed(&id, fences),
                Report::Failed(failure) => self.on_failed(&id, failure),
                Report::Exited => tenant.phase = Phase::Exited,
            }
        }
    }

    /// Passes an event of a tenant's trial to the agent. A trial ends only once.
    fn forward(&mut self, id: &TenantId, input: AgentInput) {
        if let Some(fence) = input.ended_trial() {
            let Some(tenant) = self.tenants.get_mut(id) else {
                return;
            };
            // A second end is reported if a stuck tenant recovers after its trials were killed.
            let was_open = tenant.end(fence);
            if !was_open {
                return;
            }
            tenant.note_progress();
            self.ledger.release(fence);
        }
        self.inputs.push(input);
    }

    fn on_started(&mut self, id: &TenantId, recovery: Recovery) {
        let Some(tenant) = self.tenants.get_mut(id) else {
            return;
        };
        let earlier_phase = std::mem::replace(&mut tenant.phase, Phase::Running);
        if earlier_phase == Phase::Adopting {
            self.restore(id, recovery, Phase::Running);
        } else {
            // After a late adoption, the agent assumes that all of these trials run. Report those
            // that turned out to have ended.
            for lease in recovery.leases {
                let input = match lease.state {
                    RecoveredState::Running { .. } => continue,
                    RecoveredState::Finished(outcome) => AgentInput::ProcessEnded(outcome),
                    RecoveredState::Gone { .. } => {
                        AgentInput::ProcessStopped { fence: lease.fence }
                    }
                };
                self.forward(id, input);
            }
        }

        if id.is_confined() {
            self.divide_caches(id);
        }
    }

    /// Gives the agent the leases of an earlier daemon. The tenant is then in `phase`.
    fn restore(&mut self, id: &TenantId, recovery: Recovery, phase: Phase) {
        let Some(tenant) = self.tenants.get_mut(id) else {
            return;
        };
        tenant.phase = phase;
        if let Some(supervisor) = recovery.supervisor {
            tenant.mailbox.assume_supervisor(supervisor);
        }

        for lease in &recovery.leases {
            self.owners.insert(lease.fence, id.clone());
            if matches!(lease.state, RecoveredState::Running { .. }) {
                tenant.open.insert(lease.fence);
            }
        }

        for (fence, task) in &recovery.tasks {
            if tenant.open.contains(fence) {
                self.ledger.lease(id, *fence, task, None);
            }
        }
        self.crashed.extend(recovery.crashed);
        self.agent.restore(recovery.leases);
        for (fence, task) in &recovery.tasks {
            if task.placement.nodes.is_some() {
                self.agent.restore_rank(*fence);
            }
        }
    }

    fn on_failed(&mut self, id: &TenantId, failure: TenantError) {
        let Some(tenant) = self.tenants.get_mut(id) else {
            return;
        };
        let earlier_phase = std::mem::replace(&mut tenant.phase, Phase::Exited);
        if earlier_phase != Phase::Starting {
            self.failure.get_or_insert((id.clone(), failure));
            return;
        }

        // The tenant has started no process. Remove it, so that its next trial starts it again.
        let error = failure.describe(id);
        let Some(tenant) = self.tenants.remove(id) else {
            return;
        };
        for fence in tenant.open {
            self.owners.remove(&fence);
            self.ledger.release(fence);
            self.refuse(fence, &error);
        }
    }

    fn refuse(&mut self, fence: Fence, error: &Error) {
        let reason = error_text("cannot isolate this step", error);
        warn!("returning a step: {reason}");
        self.outputs
            .push(DriverOutput::StagingFailed(reason.clone()));
        self.inputs
            .push(AgentInput::StagingFailed { fence, reason });
    }

    /// Divides the cache space equally among the tenants of the same kind as `active`, confined or
    /// not, so that no namespace can evict the files of another. Tenants of the other kind get no
    /// space, because a cluster confines either all of its new trials or none.
    fn divide_caches(&mut self, active: &TenantId) {
        let Some(source) = &self.source else { return };
        let is_in_use = |id: &TenantId| id.is_confined() == active.is_confined();
        let count = self
            .tenants
            .iter()
            .filter(|(id, tenant)| is_in_use(id) && tenant.phase != Phase::Starting)
            .count();
        let Some(share) = source.cache_bytes_max().checked_div(count as u64) else {
            return;
        };

        for (id, tenant) in &mut self.tenants {
            let share = if is_in_use(id) { share } else { 0 };
            if tenant.cache_share != Some(share) {
                tenant.cache_share = Some(share);
                tenant.send_replacing(Request::ResizeCaches(share));
            }
        }
    }

    /// Tells the tenants how much memory they have for their trials and their idle fork servers.
    fn divide_memory(&mut self) {
        let active = self
            .tenants
            .iter()
            .filter(|(_, tenant)| tenant.may_have_fork_servers());
        let active: Vec<&TenantId> = active.map(|(id, _)| id).collect();
        let shares = self.ledger.memory_shares(&active);
        for (id, tenant) in &mut self.tenants {
            let share = shares.get(id).copied().unwrap_or(0);
            if tenant.memory_share != Some(share) {
                tenant.memory_share = Some(share);
                tenant.send_replacing(Request::SetMemoryShare(share));
            }
        }
    }

    fn check_tenants(&mut self) {
        let ids: Vec<TenantId> = self.tenants.keys().cloned().collect();
        for id in ids {
            let Some(tenant) = self.tenants.get_mut(&id) else {
                continue;
            };
            let was_stalled = tenant.is_stalled();
            let is_lost = tenant.check(self.ledger.is_blocked_by(&id));
            if tenant.is_stalled() && !was_stalled {
                self.on_stalled(&id);
            }
            if is_lost {
                self.on_lost(&id);
            }
        }
    }

    /// Returns the trials that are still in the tenant's mailbox, which frees their CPUs for the
    /// steps of other tenants.
    fn on_stalled(&mut self, id: &TenantId) {
        let namespace = id.namespace();
        let time = format_span_short(TENANT_STALLED_AFTER);
        warn!("the work for `{namespace}` has been stuck for {time}; returning its new steps");
        let Some(tenant) = self.tenants.get(id) else {
            return;
        };

        let withdrawn = tenant
            .mailbox
            .withdraw(|request| matches!(request, Request::Run { .. }));
        for request in withdrawn {
            if let Request::Run { start, .. } = request {
                self.owners.remove(&start.fence);
                self.forward(id, AgentInput::ProcessNotStarted { fence: start.fence });
            }
        }
    }

    /// Kills the processes of a tenant without its help. Lease rule L11: its trials have no outcome.
    fn on_lost(&mut self, id: &TenantId) {
        let Some(tenant) = self.tenants.get_mut(id) else {
            return;
        };

        if !matches!(tenant.phase, Phase::Running | Phase::AdoptingLate) {
            return;
        }
        let namespace = id.namespace();
        let time = format_span_short(TENANT_LOST_AFTER);
        error!("the work for `{namespace}` has been stuck for {time}; killing its steps");

        let fences = Vec::from_iter(tenant.open.iter().copied());
        for &fence in &fences {
            tenant.send(Request::Stop {
                fence,
                reason: StopCause::NotLeased,
            });
        }

        // After a restart of the host, a tenant that still adopts has trials but no processes.
        let Some(supervisor) = tenant.mailbox.supervisor() else {
            return self.on_killed(id, fences);
        };
        let host = self.host.clone();
        let id = id.clone();
        // Killing can block, so it gets a thread of its own.
        let kill = move || {
            supervisor.kill_supervisor_and_tasks();
            host.report(id, vec![Report::Killed(fences)]);
        };
        if let Err(error) = spawn_thread("kill", kill) {
            warn!("{error}; retrying later");
        }
    }

    fn on_killed(&mut self, id: &TenantId, fences: Vec<Fence>) {
        for fence in fences {
            self.forward(id, AgentInput::ProcessStopped { fence });
        }
        // Free the resources of the killed processes on behalf of a stalled tenant. A tenant that
        // responds does this itself, and may hold them again for new trials.
        if self.tenants.get(id).is_some_and(TenantHandle::is_stalled) {
            self.ledger.set_holdings(id.clone(), Holdings::default());
            self.host.gpus.of_tenant(id).clear();
        }
    }

    fn report_fault(&mut self) {
        let fault = self.tenants.values().find_map(|tenant| {
            if tenant.is_stalled() {
                Some(STALL_FAULT.to_owned())
            } else {
                tenant.fault.clone()
            }
        });
        if fault != self.host_fault {
            self.host_fault.clone_from(&fault);
            self.outputs.push(DriverOutput::HostFault(fault));
        }
    }

    fn carry_out(&mut self, output: AgentOutput) {
        match output {
            AgentOutput::Send { stream, message } => {
                self.outputs.push(DriverOutput::Message { stream, message });
            }
            AgentOutput::Close { stream, .. } => self.outputs.push(DriverOutput::Closed { stream }),
            AgentOutput::Run(start) => self.run(start),
            AgentOutput::Stop { fence, reason } => {
                let owner = self
                    .owners
                    .get(&fence)
                    .and_then(|id| self.tenants.get_mut(id));
                if let Some(tenant) = owner.filter(|tenant| tenant.open.contains(&fence)) {
                    // A tenant that takes long to stop a trial counts as stuck. An eviction may take
                    // as long as the operator allows.
                    if !matches!(reason, StopCause::Evicted { .. }) {
                        tenant.stopping.insert(fence);
                    }
                    tenant.send(Request::Stop { fence, reason });
                }
            }
            AgentOutput::SetCleaningUp {
                fence,
                is_cleaning_up,
            } => {
                let owner = self
                    .owners
                    .get(&fence)
                    .and_then(|id| self.tenants.get_mut(id));
                if let Some(tenant) = owner {
                    // A cleanup may take minutes without the tenant being stuck.
                    tenant.stopping.remove(&fence);
                    tenant.send(Request::SetCleaningUp {
                        fence,
                        is_cleaning_up,
                    });
                }
            }
            AgentOutput::PassBarrier(notice) => {
                self.send_to_owners(&[notice.fence], |_| Request::PassBarrier(notice));
            }
            AgentOutput::Progress(answer) => {
                if let Some(id) = self.owners.get(&answer.query.fence).cloned() {
                    self.send(&id, Request::Progress(answer));
                }
            }
            AgentOutput::PrefetchInputs(start) => {
                if let Some(tenant) = self.tenants.get_mut(&start.tenant())
                    && !tenant.is_stalled()
                {
                    tenant.send(Request::PrefetchInputs(start));
                }
            }
            AgentOutput::Recall(fences) => self.send_to_owners(&fences, Request::Recall),
            AgentOutput::Forget(fences) => {
                self.send_to_owners(&fences, Request::Forget);
                for fence in &fences {
                    self.owners.remove(fence);
                }
            }
            AgentOutput::ExclusiveDeadline(at) => {
                self.exclusive_deadline = Some(at);
                for tenant in self.tenants.values_mut() {
                    tenant.send_replacing(Request::ExclusiveDeadline(at));
                }
            }
            AgentOutput::ReleaseResidents(function) => {
                for tenant in self.tenants.values_mut() {
                    if !tenant.is_written_off() {
                        tenant.send(Request::ReleaseResidents(function.clone()));
                    }
                }
            }
            AgentOutput::Rejoin => self.outputs.push(DriverOutput::Rejected),
        }
    }

    /// Sends a request to each tenant that owns some of these trials, naming only the trials that
    /// it owns.
    fn send_to_owners(&mut self, fences: &[Fence], request: impl Fn(Vec<Fence>) -> Request) {
        for (id, tenant) in &mut self.tenants {
            let is_own = |fence: &Fence| self.owners.get(fence) == Some(id);
            let own: Vec<Fence> = fences.iter().copied().filter(is_own).collect();
            if !own.is_empty() {
                tenant.send(request(own));
            }
        }
    }

    fn run(&mut self, start: StartTrial) {
        let id = start.tenant();
        let fence = start.fence;
        if !self.tenants.contains_key(&id)
            && let Err(failure) = self.add_from_source(&id, Phase::Starting)
        {
            return self.refuse(fence, &failure.describe(&id));
        }
        self.divide_caches(&id);

        let has_other_tenants = self.tenants.len() > 1;
        let Some(tenant) = self
            .tenants
            .get_mut(&id)
            .filter(|tenant| !tenant.is_stalled())
        else {
            return self.inputs.push(AgentInput::ProcessNotStarted { fence });
        };

        let holds_resources = self.ledger.lease(&id, fence, &start.task, start.process);
        if !tenant.may_have_fork_servers() {
            self.ledger.note_new_tenant();
        }
        tenant.open.insert(fence);
        tenant.send(Request::Run {
            start,
            needs_room: holds_resources && has_other_tenants,
        });
        self.owners.insert(fence, id);
    }

    fn make_room(&mut self) {
        for request in self.ledger.advance() {
            match request {
                LedgerRequest::ShrinkIdle {
                    tenant,
                    resource,
                    amount_max,
                } => {
                    self.send(
                        &tenant,
                        Request::ShrinkIdle {
                            resource,
                            amount_max,
                        },
                    );
                }
                LedgerRequest::Proceed { tenant, fence } => {
                    self.send(&tenant, Request::Proceed(fence));
                }
            }
        }
    }

    /// The time of the next tick, unless `wake` is called before.
    pub fn wakes_at(&self) -> BootTime {
        self.agent
            .next_wakeup()
            .map_or(self.next_check, |at| at.min(self.next_check))
    }

    /// The output of all tasks.
    pub fn logs(&self) -> &Arc<LogStore> {
        &self.host.logs
    }

    /// Asks where the running trials write. Each tenant that responds sends one list.
    pub(crate) fn list_trial_files(&mut self) -> Receiver<Vec<(Fence, TrialFiles)>> {
        let (reply, lists) = unbounded();
        for tenant in self.tenants.values_mut() {
            if !tenant.is_stalled() {
                tenant.send_replacing(Request::ListFiles(reply.clone()));
            }
        }
        self.wake_tenants();
        lists
    }

    pub(crate) fn kill_disk_culprit(&mut self, culprit: DiskCulprit) {
        if let Some(id) = self.owners.get(&culprit.fence).cloned() {
            self.send(&id, Request::KillDiskCulprit(culprit));
            self.wake_tenants();
        }
    }
}

impl Drop for WorkerDriver {
    fn drop(&mut self) {
        self.exit(Exit::Disconnect);
    }
}
