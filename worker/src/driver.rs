//! The worker driver: feeds events to the agent and carries out its outputs.
//!
//! Trials run in their [`Tenant`]. The driver has what tenants share: the agent, the logs, and the
//! resources of the host.

mod cpu_weight;
mod tenant;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;

use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{GPUS, Task, amount_of};
use dagmar_common::ids::{Digest, Fence, Session, StreamNo};
use dagmar_common::lease::{
    FromWorker, HeldFence, LeaseState, Sequenced, StartTrial, TenantId, ToWorker,
};
use dagmar_common::namespace::Namespace;
use dagmar_common::time::{BootTime, Now};
use dagmar_worker_core::{Agent, AgentInput, AgentOutput, WorkerIdentity};
pub use tenant::TenantParts;
use tenant::{Host, Tenant};

use crate::eviction::Eviction;
use crate::executor::disk_use::{DiskCulprit, TrialFiles};
use crate::executor::process::ExecutorConfig;
use crate::logs::segments::LogStore;
use crate::run_as::StepRights;
use crate::stages::{Stages, ended_trial, error_text};
use crate::task::homes::HOME_IDLE_TIME;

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

/// Prepares this host for the confined steps of a namespace.
pub trait TenantSource: Send {
    fn prepare(&self, namespace: &Namespace) -> Result<TenantParts, Error>;

    /// The size of the caches of all tenants together.
    fn cache_bytes_max(&self) -> u64;
}

/// One worker on this machine, independent of its transport.
pub struct WorkerDriver {
    agent: Agent,
    host: Host,
    tenants: BTreeMap<TenantId, Tenant>,
    /// None for a local run.
    source: Option<Box<dyn TenantSource>>,
    /// The tenant of each trial that the agent has dispatched, until the leader has answered it.
    owners: HashMap<Fence, TenantId>,
    /// The dispatched trials that hold resources besides CPUs.
    holders: HashMap<Fence, Arc<Task>>,
    /// For supervisors that start later.
    exclusive_deadline: Option<BootTime>,
    inputs: Vec<AgentInput>,
    outputs: Vec<AgentOutput>,
    host_fault: Option<String>,
    /// Trials of an earlier process that crashed.
    crashed: BTreeMap<Fence, LeaseState>,
    eviction: Option<Arc<Eviction>>,
}

impl WorkerDriver {
    /// Starts a worker whose unconfined trials have the [`StepRights`] of this thread. `wake` is
    /// called from any thread when a tick is due. Adopts what an earlier daemon left running.
    pub fn start(
        identity: WorkerIdentity,
        config: ExecutorConfig,
        stages: Stages,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<WorkerDriver> {
        let host = Host {
            cpu_millis: identity.cpu_millis,
            resources: identity.resources.clone(),
            logs: Arc::new(LogStore::open(&config.root.join("logs"))?),
            wake: Arc::new(wake),
        };
        let mut driver = WorkerDriver {
            agent: Agent::new(identity),
            host,
            tenants: BTreeMap::new(),
            source: None,
            owners: HashMap::new(),
            holders: HashMap::new(),
            exclusive_deadline: None,
            inputs: Vec::new(),
            outputs: Vec::new(),
            host_fault: None,
            crashed: BTreeMap::new(),
            eviction: None,
        };
        let parts = TenantParts { rights: StepRights::current(), config, stages, broker: None };
        driver.add_tenant(TenantId::Unconfined, parts)?;
        Ok(driver)
    }

    /// Lets this worker run confined trials, and adopts those in the `existing` namespaces. Call
    /// it before the first stream is connected.
    pub fn serve_namespaces(
        &mut self,
        source: Box<dyn TenantSource>,
        existing: Vec<Namespace>,
    ) -> Result<(), Error> {
        self.source = Some(source);
        existing.into_iter().try_for_each(|it| self.ensure_tenant(&TenantId::Confined(it)))
    }

    fn ensure_tenant(&mut self, id: &TenantId) -> Result<(), Error> {
        let to_error = |error: io::Error| {
            let namespace = id.namespace();
            Error::new(Code::Internal, format!("cannot start processes for `{namespace}`: {error}"))
        };
        if !self.tenants.contains_key(id) {
            let no_source = || Error::new(Code::Usage, "a local run has no namespaces");
            let parts = self.source.as_ref().ok_or_else(no_source)?.prepare(&id.namespace())?;
            self.add_tenant(id.clone(), parts).map_err(to_error)?;
        }
        self.divide_caches(id.is_confined()).map_err(to_error)
    }

    fn add_tenant(&mut self, id: TenantId, parts: TenantParts) -> io::Result<()> {
        let mut tenant = Tenant::start(parts, self.host.clone())?;
        let leases = tenant.enter_mut().recover(&id, &mut self.crashed);
        for fence in leases.iter().map(|lease| lease.fence) {
            self.owners.insert(fence, id.clone());
            self.holders.extend(tenant.enter().runner.running_task(fence).map(|it| (fence, it)));
        }
        self.agent.restore(leases);
        if let Some(at) = self.exclusive_deadline {
            tenant.enter().runner.set_deadline(at);
        }
        self.tenants.insert(id, tenant);
        Ok(())
    }

    /// Equal shares keep a namespace from evicting the files of another. A cluster confines either
    /// all of its new trials or none, so the other kind of tenant needs no cache.
    fn divide_caches(&mut self, is_confined: bool) -> io::Result<()> {
        let Some(source) = &self.source else { return Ok(()) };
        let is_in_use = |id: &TenantId| id.is_confined() == is_confined;
        let count = self.tenants.keys().filter(|id| is_in_use(id)).count();
        let share = source.cache_bytes_max() / count as u64;
        self.tenants.iter_mut().try_for_each(|(id, tenant)| {
            tenant.enter_mut().stages.resize_caches(if is_in_use(id) { share } else { 0 })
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
        // The health check repeats this until enough is free.
        let share = bytes.div_ceil(self.tenants.len() as u64);
        self.tenants.values_mut().try_for_each(|it| it.enter_mut().evict_caches(share, is_idle))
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
    pub fn purge(&mut self, namespace: &Namespace, blobs: &[Digest]) -> Result<bool, Error> {
        let mut is_purged = true;
        for (id, tenant) in self.tenants.iter_mut().filter(|(id, _)| id.namespace() == *namespace) {
            let is_idle = self.owners.values().all(|owner| owner != id);
            is_purged &= tenant.enter_mut().purge(blobs, is_idle)?;
        }
        Ok(is_purged)
    }

    /// Leaves everything that runs to the next daemon.
    pub fn detach(self) {
        self.tenants.into_values().for_each(Tenant::detach);
    }

    /// Stops all tasks and supervisors, and waits for their end.
    pub fn shut_down(&self) {
        self.tenants.values().for_each(|tenant| tenant.enter().runner.shut_down());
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
        self.tenants.values().find_map(|tenant| tenant.enter().stages.publish_stall_reason())
    }

    /// Processes all events since the last tick. An error means that this host cannot start
    /// processes any more.
    pub fn tick(&mut self, now: Now, out: &mut Vec<DriverOutput>) -> io::Result<()> {
        for tenant in self.tenants.values_mut() {
            tenant.enter_mut().poll(self.eviction.as_deref(), &mut self.inputs, out)?;
        }
        self.report_fault(out);
        for fence in self.inputs.iter().filter_map(ended_trial) {
            self.holders.remove(&fence);
        }
        if !self.inputs.is_empty() || self.agent.next_wakeup().is_some_and(|at| now.boot >= at) {
            let mut outputs = std::mem::take(&mut self.outputs);
            self.agent.turn(now, &mut self.inputs, &mut outputs);
            outputs.drain(..).try_for_each(|output| self.carry_out(output, out))?;
            self.outputs = outputs;
        }
        self.dispatch_requests()?;
        self.report_fault(out);
        Ok(())
    }

    fn report_fault(&mut self, out: &mut Vec<DriverOutput>) {
        let fault = self.tenants.values().find_map(|tenant| tenant.enter().fault.clone());
        if fault != self.host_fault {
            self.host_fault.clone_from(&fault);
            out.push(DriverOutput::HostFault(fault));
        }
    }

    fn carry_out(&mut self, output: AgentOutput, out: &mut Vec<DriverOutput>) -> io::Result<()> {
        match output {
            AgentOutput::Send { stream, message } => {
                out.push(DriverOutput::Message { stream, message });
            }
            AgentOutput::Close { stream, .. } => out.push(DriverOutput::Closed { stream }),
            AgentOutput::Run(start) => self.run(start, out)?,
            AgentOutput::Stop { fence, reason } => {
                self.with_owners(&[fence], |tenant, _| tenant.enter_mut().stop(fence, reason));
            }
            AgentOutput::Recall(fences) => {
                self.with_owners(&fences, |tenant, own| tenant.enter_mut().recall(own));
            }
            AgentOutput::Forget(fences) => {
                self.with_owners(&fences, |tenant, own| tenant.enter().runner.acknowledge(own));
                fences.iter().for_each(|fence| _ = self.owners.remove(fence));
            }
            AgentOutput::ExclusiveDeadline(at) => {
                self.exclusive_deadline = Some(at);
                self.tenants.values().for_each(|tenant| tenant.enter().runner.set_deadline(at));
            }
            AgentOutput::ReleaseResidents(function) => {
                for tenant in self.tenants.values() {
                    tenant.enter().runner.release_residents(function.run, &function.path);
                }
            }
            AgentOutput::Rejoin => out.push(DriverOutput::Rejected),
        }
        Ok(())
    }

    /// Calls `action` for each tenant that has some of these trials, with its own.
    fn with_owners(&mut self, fences: &[Fence], action: impl Fn(&mut Tenant, &[Fence])) {
        for (id, tenant) in &mut self.tenants {
            let is_own = |fence: &Fence| self.owners.get(fence) == Some(id);
            let own: Vec<Fence> = fences.iter().copied().filter(is_own).collect();
            if !own.is_empty() {
                action(tenant, &own);
            }
        }
    }

    fn run(&mut self, start: StartTrial, out: &mut Vec<DriverOutput>) -> io::Result<()> {
        let (id, fence, task) = (start.tenant(), start.fence, start.task.clone());
        if let Err(error) = self.ensure_tenant(&id) {
            let reason = error_text("cannot isolate this step", &error);
            out.push(DriverOutput::StagingFailed(reason.clone()));
            self.inputs.push(AgentInput::StagingFailed { fence, reason });
            (self.host.wake)();
            return Ok(());
        }
        self.owners.insert(fence, id.clone());
        let holds_resources = !task.placement.amounts.is_empty();
        self.holders.extend(holds_resources.then(|| (fence, task.clone())));
        let Some(admitted) = self.tenants[&id].enter().admit(start) else { return Ok(()) };
        let mut awaited = Vec::new();
        if holds_resources && self.tenants.len() > 1 {
            task.placement.amounts.iter().for_each(|(resource, _)| self.make_room(resource));
            awaited.extend(self.others(&id).flat_map(|it| it.enter().runner.exiting_pools()));
        }
        self.tenant_mut(&id).enter_mut().begin_after(awaited, admitted)
    }

    /// Ends idle resident processes until the dispatched trials fit beside the rest. The tenant
    /// whose idle processes hold the most goes first.
    fn make_room(&self, resource: &str) {
        let leased = self.holders.values().map(|task| amount_of(&task.placement.amounts, resource));
        let spare = leased.fold(amount_of(&self.host.resources, resource), u64::saturating_sub);
        let idle = |tenant: &Tenant| tenant.enter().runner.idle_amount(resource);
        while self.tenants.values().map(idle).fold(0, u64::saturating_add) > spare
            && let Some(tenant) = self.tenants.values().max_by_key(|tenant| idle(tenant))
        {
            tenant.enter().runner.release_idle_holder(resource);
        }
    }

    fn dispatch_requests(&mut self) -> io::Result<()> {
        let busy = self.tenants.iter().filter(|(_, tenant)| tenant.enter().has_requests());
        for id in busy.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            if amount_of(&self.host.resources, GPUS) > 0 {
                let held = self.others(&id).flat_map(|it| it.enter().runner.held_gpus()).collect();
                self.tenants[&id].enter().runner.exclude_gpus(held);
            }
            let exiting = self.others(&id).flat_map(|it| it.enter().runner.exiting_pools());
            let exiting: Vec<u64> = exiting.collect();
            self.tenant_mut(&id).enter_mut().dispatch_requests(&exiting)?;
        }
        Ok(())
    }

    fn others(&self, id: &TenantId) -> impl Iterator<Item = &Tenant> {
        self.tenants.iter().filter(move |(other, _)| *other != id).map(|(_, tenant)| tenant)
    }

    fn tenant_mut(&mut self, id: &TenantId) -> &mut Tenant {
        self.tenants.get_mut(id).expect("tenants are never removed")
    }

    pub fn wakes_at(&self) -> Option<BootTime> {
        self.agent.next_wakeup()
    }

    /// The output of all tasks.
    pub fn logs(&self) -> &Arc<LogStore> {
        &self.host.logs
    }

    /// Writes the tasks' output so far to disk.
    pub fn flush_logs(&self) {
        self.tenants.values().for_each(|tenant| tenant.enter().runner.flush_logs());
    }

    /// Removes the homes of runs that have left this worker. Call it regularly.
    pub fn expire_homes(&mut self) {
        self.tenants.values_mut().for_each(|it| it.enter_mut().expire_homes(HOME_IDLE_TIME));
    }

    pub(crate) fn trial_files(&self) -> Vec<(Fence, TrialFiles)> {
        self.tenants.values().flat_map(|tenant| tenant.enter().runner.trial_files()).collect()
    }

    pub(crate) fn kill_disk_culprit(&self, culprit: &DiskCulprit) {
        self.tenants.values().for_each(|tenant| tenant.enter().runner.kill_disk_culprit(culprit));
    }
}
