//! A tenant: the part of a worker that runs the trials of one namespace.
//!
//! It has its own directory, supervisor, threads and caches, and knows nothing of other tenants.
//! Its state belongs to one thread, which has its rights and may block on whatever a step controls.
//!
//! A trial is admitted, prepared by `Stages` (workspace and inputs), run by the `TrialRunner`, and
//! has its files stored by `Stages`. Then its outcome goes to the driver.
//!
//! Each iteration of the thread's loop collects the results of background work, handles the
//! requests in its [`Mailbox`], and sends a batch of reports to the driver.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, thread};

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_environment::host::error_text::error_text;
use dagmar_environment::host::log_context::trial_span;
use dagmar_environment::host::run_as::StepRights;
use dagmar_environment::task::homes::HOME_IDLE_TIME;
use dagmar_environment::task::resident_functions::cpu_share;
use dagmar_environment::task::start_failure::spawn_failure_outcome;
use dagmar_files::logs::segments::LogStore;
use dagmar_files::{ExecutorLink, StagedTrial, Stages, is_staging_failure};
use dagmar_leases::{AgentInput, StopCause};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::{Barrier, BarrierNotice, Outcome, StartTrial, TenantId, TrialStatus};
use rustix::io::Errno;
use tracing::{error, warn};

use super::DriverOutput;
use super::barriers::Barriers;
use super::cpu_weight::CpuWeight;
use super::mailbox::{Exit, Mailbox, Report, Request, TenantError};
use super::recovery::Recovery;
use super::resident_resources::Holdings;
use super::sync_gate::{GateEvent, SyncGate};
use crate::executor::TrialReport;
use crate::executor::container_broker::Broker;
use crate::executor::gpus::GpuClaims;
use crate::executor::preemption::Preemption;
use crate::executor::process::{ExecutorConfig, TrialRunner};
use crate::executor::resident_assignment::{Admitted, Assignment, Residents};

/// The delay before restarting a supervisor that exited during startup.
const RESTART_DELAY: Duration = Duration::from_millis(250);
const GPU_POLL_INTERVAL: Duration = Duration::from_millis(50);
const NO_SUPERVISOR: &str =
    "the supervisor process exits on startup; check the process limit (`ulimit -u`)";
/// The stack size of a main thread, for values and directories that are deeply nested.
const STACK_BYTES: usize = 8 << 20;

/// What all tenants share.
#[derive(Clone)]
pub(super) struct Host {
    pub(crate) cpu_millis: u32,
    pub(crate) resources: Vec<(String, u64)>,
    pub(crate) logs: Arc<LogStore>,
    pub(crate) gpus: GpuClaims,
    pub(crate) preemption: Option<Arc<Preemption>>,
    pub(crate) report_batches: Sender<ReportBatch>,
    /// Wakes the driver, so that it reads the reports.
    pub(crate) wake: Arc<dyn Fn() + Send + Sync>,
}

/// Reports of a tenant that the driver reads together.
pub(super) type ReportBatch = (TenantId, Vec<Report>);

/// A tenant that has not started yet.
pub struct TenantParts {
    pub rights: Arc<StepRights>,
    pub config: ExecutorConfig,
    pub stages: Stages,
    pub broker: Option<Broker>,
}

struct Tenant {
    id: TenantId,
    host: Host,
    mailbox: Arc<Mailbox>,
    config: ExecutorConfig,
    runner: TrialRunner,
    stages: Stages,
    _broker: Option<Broker>,
    /// Reports from the supervisor's listener.
    trial_reports: Receiver<Vec<TrialReport>>,
    report_sender: Sender<Vec<TrialReport>>,
    needs_supervisor: bool,
    /// Events for the agent, which the stages have yet to see.
    inputs: Vec<AgentInput>,
    batch: ExecutorRequests,
    sync_gate: SyncGate,
    barriers: Barriers,
    /// Trials that wait until other tenants have freed their resources.
    deferred: SortedMap<Fence, Admitted>,
    /// Trials that the supervisor was asked to stop, until they are forgotten.
    stopping: SortedSet<Fence>,
    cpu_weight: Option<CpuWeight>,
    /// Kept for the next supervisor, since the driver sends it only when it changes.
    memory_share: Option<u64>,
    /// Why it cannot start trials.
    fault: Option<String>,
    has_eviction_failed: bool,
    outbox: Vec<Report>,
    reported: Reported,
}

/// The state that was last sent to the driver, so that only changes are reported.
#[derive(Default)]
struct Reported {
    holdings: Option<Holdings>,
    fault: Option<String>,
    transfer_stall: Option<String>,
}

/// The requests of one turn to the executor, in batches.
#[derive(Default)]
struct ExecutorRequests {
    /// A trial that waits for its GPUs, a sync or other ranks stays here for the next turn.
    starts: Vec<StartTrial>,
    cancels: Vec<Fence>,
    kills: Vec<Fence>,
}

/// Starts the thread of a tenant, which begins by calling `prepare`.
pub(super) fn spawn(
    id: TenantId,
    host: Host,
    prepare: impl FnOnce() -> Result<TenantParts, Error> + Send + 'static,
) -> io::Result<Arc<Mailbox>> {
    let mailbox = Arc::new(Mailbox::default());
    let own_mailbox = mailbox.clone();
    let work = move || {
        let result = prepare().map_err(TenantError::Prepare).and_then(|parts| {
            let _entered = parts.rights.enter();
            let tenant = Tenant::start(id.clone(), parts, host.clone(), own_mailbox);
            tenant.and_then(Tenant::serve).map_err(TenantError::Start)
        });
        let report = match result {
            Ok(()) => Report::Exited,
            Err(error) => Report::Failed(error),
        };
        host.report(id, vec![report]);
    };

    thread::Builder::new()
        .name("tenant".to_owned())
        .stack_size(STACK_BYTES)
        .spawn(work)?;
    Ok(mailbox)
}

impl Host {
    pub fn report(&self, tenant: TenantId, reports: Vec<Report>) {
        // Sending fails only after the driver was dropped; the reports are then of no use.
        if self.report_batches.send((tenant, reports)).is_ok() {
            (self.wake)();
        }
    }
}

/// Adds what the executor shares with the stages and with other tenants.
fn complete_config(config: &mut ExecutorConfig, stages: &Stages, host: &Host, id: &TenantId) {
    config.secret_caches = stages.secret_caches();
    config.read_large_value = stages.large_value_reader();
    config.attempts = Some(stages.attempts());
    config.gpu_claims = host.gpus.of_tenant(id);
    let residents = Residents::new(
        host.cpu_millis,
        host.resources.clone(),
        config.gpu_allocator(),
    );
    config.residents = Arc::new(Mutex::new(residents));
}

/// The weight of a tenant that runs only its adopted trials.
fn initial_cpu_weight(config: &ExecutorConfig, recovery: &Recovery) -> Option<CpuWeight> {
    let cgroups = config.limits.as_ref()?.cgroups.as_ref()?;
    let mut weight = CpuWeight::of(cgroups)?;
    for (fence, task) in &recovery.tasks {
        weight.add(*fence, task.resources.cpu_millis);
    }
    Some(weight)
}

impl Tenant {
    /// Adopts what an earlier daemon left running.
    fn start(
        id: TenantId,
        parts: TenantParts,
        host: Host,
        mailbox: Arc<Mailbox>,
    ) -> io::Result<Tenant> {
        let (mut config, mut stages) = (parts.config, parts.stages);
        complete_config(&mut config, &stages, &host, &id);
        stages.set_environment(config.secret_variables());
        let bell = mailbox.clone();
        stages.set_wake(move || bell.ring());

        let (report_sender, trial_reports) = unbounded();
        let listener = listener(report_sender.clone(), mailbox.clone());
        let logs = host.logs.clone();
        let mut runner =
            TrialRunner::adopt_or_start(logs, &config, host.cpu_millis, &stages, listener)?;
        mailbox.set_supervisor(runner.supervisor.mark().clone());
        stages.link_executor(ExecutorLink {
            inherited: config.inherited_variables(),
            pass_env: config.pass_env.clone(),
            logs: Some(host.logs.clone()),
            has_terminal: config.terminal.is_some(),
            shared_python: config.shared_python.clone(),
        });

        // The broker starts only after adoption, or it would refuse the adopted attempts.
        if let Some(broker) = &parts.broker {
            let limits = config.limits.clone().unwrap_or_default();
            broker.serve(stages.attempts(), limits, config.gpu_claims.clone())?;
        }

        let recovery = Recovery::take_from(&mut runner, &stages.attempts(), &id);
        let cpu_weight = initial_cpu_weight(&config, &recovery);
        let sync_gate = SyncGate::new(config.sync_requests.clone(), mailbox.clone());
        Ok(Tenant {
            id,
            host,
            mailbox,
            config,
            runner,
            stages,
            _broker: parts.broker,
            trial_reports,
            report_sender,
            needs_supervisor: false,
            inputs: Vec::new(),
            batch: ExecutorRequests::default(),
            sync_gate,
            barriers: Barriers::default(),
            deferred: SortedMap::new(),
            stopping: SortedSet::new(),
            cpu_weight,
            memory_share: None,
            fault: None,
            has_eviction_failed: false,
            outbox: vec![Report::Started(recovery)],
            reported: Reported::default(),
        })
    }

    /// Runs the event loop until the driver sends [`Request::Exit`].
    fn serve(mut self) -> io::Result<()> {
        self.report_changes();
        let mut next_maintenance = Instant::now();
        let exit = loop {
            if Instant::now() >= next_maintenance {
                next_maintenance = self.host.logs.flush_if_due(Instant::now());
                self.runner.sample_oom_kills();
                self.runner.refresh_gpu_registrations();
                self.expire_homes(HOME_IDLE_TIME);
            }
            if let Some(exit) = self.turn()? {
                break exit;
            }
            if self.inputs.is_empty() {
                self.mailbox.wait(self.next_turn(next_maintenance));
            }
        };

        match exit {
            Exit::Detach => {
                self.stages.detach();
                self.runner.detach();
            }
            Exit::ShutDown => self.runner.shut_down(),
            Exit::Disconnect => {}
        }
        Ok(())
    }

    /// Returns when to wake up at the latest. GPUs have to be polled, because nothing wakes this
    /// thread when another tenant or run frees one, or starts to wait for one.
    fn next_turn(&self, next_maintenance: Instant) -> Instant {
        if self.batch.starts.is_empty() && !self.runner.has_idle_gpus() {
            return next_maintenance;
        }
        next_maintenance.min(Instant::now() + GPU_POLL_INTERVAL)
    }

    fn turn(&mut self) -> io::Result<Option<Exit>> {
        // Report outcomes first, so that the leader processes them while new trials start here.
        self.drain_trial_reports()?;
        self.drain_staged()?;
        self.drain_syncs();
        self.forward_agent_inputs()?;
        self.report_changes();

        // Read all requests before starting anything. If this thread was stuck for long, the driver
        // has given up its trials and queued a stop for each.
        let mut exit = None;
        for request in self.mailbox.take() {
            if let Some(requested) = self.handle(request)? {
                exit = Some(requested);
            }
        }
        self.dispatch_batch();
        self.report_changes();
        Ok(exit)
    }

    fn handle(&mut self, request: Request) -> io::Result<Option<Exit>> {
        match request {
            Request::Run { start, needs_room } => self.run(start, needs_room)?,
            Request::PrefetchInputs(start) => self.stages.prefetch_inputs(start)?,
            Request::Proceed(fence) => {
                if let Some(admitted) = self.deferred.remove(&fence) {
                    self.begin_admitted(admitted)?;
                }
            }
            Request::PassBarrier(notice) => self.pass_barrier(notice)?,
            Request::Stop { fence, reason } => {
                self.stop(fence, reason);
                if let Some(outcome) = self.barriers.take_outcome(fence) {
                    self.publish_as_cancelled(outcome)?;
                }
            }
            Request::SetCleaningUp {
                fence,
                is_cleaning_up,
            } => self.runner.set_cleaning_up(fence, is_cleaning_up),
            Request::Progress(answer) => self.stages.deliver_progress(answer),
            Request::Recall(fences) => self.recall(&fences),
            Request::Forget(fences) => {
                for fence in &fences {
                    self.stopping.remove(fence);
                }
                self.runner.acknowledge(&fences);
            }
            Request::ExclusiveDeadline(at) => self.runner.set_deadline(at),
            Request::ReleaseResidents(function) => match &function.path {
                Some(path) => self.runner.release_residents(function.run, path),
                None => self.runner.release_fork_servers(function.run),
            },
            Request::SetMemoryShare(bytes) => {
                self.memory_share = Some(bytes);
                self.runner.set_memory_share(bytes);
            }
            Request::ShrinkIdle {
                resource,
                amount_max,
            } => {
                self.runner.shrink_idle(&resource, amount_max);
                // The driver waits for an answer, also if nothing has changed.
                self.reported.holdings = None;
            }
            Request::ResizeCaches(bytes_max) => self.stages.resize_caches(bytes_max)?,
            Request::EvictCaches { bytes } => self.evict_caches(bytes),
            Request::Purge {
                blobs,
                is_idle,
                reply,
            } => {
                let is_purged = self.purge(&blobs, is_idle).unwrap_or_else(|error| {
                    warn!("cannot delete the files of removed runs: {error}; retrying");
                    false
                });
                // If the requester has stopped waiting, it asks again later.
                let _ = reply.send(is_purged);
            }
            Request::ListFiles(reply) => drop(reply.send(self.runner.trial_files())),
            Request::KillDiskCulprit(culprit) => self.runner.kill_disk_culprit(&culprit),
            Request::Exit(exit) => return Ok(Some(exit)),
        }
        Ok(None)
    }

    /// Sends the driver the outbox and any changed state. They go in one batch, so that the driver
    /// learns of a trial's end together with the resources that its process still holds.
    fn report_changes(&mut self) {
        let holdings = Holdings {
            idle: self.runner.idle_amounts(),
            exiting: self.runner.exiting_process_sets(),
        };
        if self.reported.holdings.as_ref() != Some(&holdings) {
            self.reported.holdings = Some(holdings.clone());
            self.outbox.push(Report::Holdings(holdings));
        }
        if self.reported.fault != self.fault {
            self.reported.fault.clone_from(&self.fault);
            self.outbox.push(Report::Fault(self.fault.clone()));
        }

        let transfer_stall = self.stages.transfer_stall_reason();
        if self.reported.transfer_stall != transfer_stall {
            self.reported.transfer_stall.clone_from(&transfer_stall);
            self.outbox.push(Report::TransferStall(transfer_stall));
        }

        if !self.outbox.is_empty() {
            self.host
                .report(self.id.clone(), std::mem::take(&mut self.outbox));
        }
    }

    fn evict_caches(&mut self, bytes: u64) {
        self.expire_homes(Duration::ZERO);
        let evicted = self.stages.evict_caches(bytes);
        let had_failed = std::mem::replace(&mut self.has_eviction_failed, evicted.is_err());
        if !had_failed && let Err(error) = evicted {
            warn!("{error}");
        }
        self.outbox.push(Report::CachesEvicted);
    }

    fn purge(&mut self, blobs: &[Digest], is_idle: bool) -> Result<bool, Error> {
        if is_idle {
            self.expire_homes(Duration::ZERO);
        }
        self.runner
            .compact(is_idle)
            .map_err(|error| Error::storage("clean up", &self.config.root, &error))?;
        self.stages.purge(blobs, is_idle)
    }

    fn expire_homes(&mut self, idle_time: Duration) {
        let Some(homes) = &self.config.homes else {
            return;
        };
        for home in homes.expire(Instant::now(), idle_time) {
            if let Err(error) = self.stages.remove_later(home) {
                warn!("cannot remove the home directory of a run: {error}");
            }
        }
    }

    /// Releases what the ended trials have used, and passes the inputs on to the agent.
    fn forward_agent_inputs(&mut self) -> io::Result<()> {
        let mut inputs = std::mem::take(&mut self.inputs);
        for input in &mut inputs {
            // A step that died because the host is being taken away has not failed. Return its
            // lease, without an outcome.
            if let AgentInput::ProcessEnded(Outcome { fence, status, .. }) = input
                && let Some(preemption) = &self.host.preemption
                && preemption.caused(status)
            {
                *input = AgentInput::ProcessStopped { fence: *fence };
            }

            // This is how the supervisor reports the crash of a process that trials have shared.
            if let AgentInput::ProcessEnded(Outcome { fence, status, .. }) = input
                && *status == TrialStatus::Cancelled
                && !self.stopping.contains(fence)
            {
                self.runner.stop_sharing(*fence);
            }

            if let Some(locks) = &mut self.stages.locks {
                locks.observe(input);
            }
            self.stages.observe(input)?;
            self.barriers.observe(input, &self.runner);
        }

        for fence in inputs.iter().filter_map(AgentInput::ended_trial) {
            self.runner.release_outputs(fence);
            self.free_resident(fence)?;
        }

        self.update_cpu_weight(&inputs);
        for input in inputs {
            if let Some(input) = self.sync_gate.pass(input) {
                self.outbox.push(Report::Agent(input));
            }
        }
        Ok(())
    }

    /// Continues with the trials that have waited for a sync.
    fn drain_syncs(&mut self) {
        while let Some(event) = self.sync_gate.poll() {
            match event {
                GateEvent::Released(input) => self.outbox.push(Report::Agent(input)),
                GateEvent::CannotStart { fence, error } => {
                    if self.withdraw(fence) {
                        let reason = error.to_string();
                        self.inputs
                            .push(AgentInput::StagingFailed { fence, reason });
                    }
                }
            }
        }
    }

    fn update_cpu_weight(&mut self, inputs: &[AgentInput]) {
        let Some(weight) = &mut self.cpu_weight else {
            return;
        };
        for input in inputs {
            if let AgentInput::ProcessStarted { fence, .. } = *input
                && let Some(task) = self.runner.running_task(fence)
            {
                weight.add(fence, cpu_share(&task));
            } else if let Some(fence) = input.ended_trial() {
                weight.remove(fence);
            }
        }
        weight.apply();
    }

    fn run(&mut self, start: StartTrial, needs_room: bool) -> io::Result<()> {
        let fence = start.fence;
        self.stages.note_start(&start);
        // A trial that is not admitted yet waits for a resident process.
        let Some(admitted) = self.runner.admit(start, &self.stages) else {
            return Ok(());
        };
        if !needs_room {
            return self.begin_admitted(admitted);
        }
        self.deferred.insert(fence, admitted);
        self.outbox.push(Report::AwaitsRoom(fence));
        Ok(())
    }

    fn begin_admitted(&mut self, admitted: Admitted) -> io::Result<()> {
        match admitted {
            Admitted::Fresh(start) => self.begin(start),
            Admitted::Resident(assignment) => self.begin_in_resident(assignment),
        }
    }

    fn begin(&mut self, start: StartTrial) -> io::Result<()> {
        if self.stages.needs_preparation(&start) {
            return self.stages.prepare(start);
        }
        self.batch.starts.push(start);
        Ok(())
    }

    /// Gives the resident process of a trial to the next one.
    fn free_resident(&mut self, fence: Fence) -> io::Result<()> {
        match self.runner.end_resident_trial(fence, &self.stages) {
            Some(assignment) => self.begin_in_resident(assignment),
            None => Ok(()),
        }
    }

    fn begin_in_resident(&mut self, assignment: Assignment) -> io::Result<()> {
        let Assignment { start, files } = assignment;
        self.stages.assign_resident(&start, &files);
        let Some(workspace) = self.stages.ready_workspace(&start) else {
            return self.begin(start);
        };
        self.runner.assign_workspace(start.fence, workspace);
        self.batch.starts.push(start);
        Ok(())
    }

    fn recall(&mut self, fences: &[Fence]) {
        for &fence in fences {
            if self.withdraw(fence) {
                self.inputs.push(AgentInput::ProcessNotStarted { fence });
            } else if !self.stages.has_resident_directory(fence) {
                // A trial that is being prepared in the directory of a resident process is kept: it
                // is about to start, and abandoning the directory would end that process.
                self.inputs.extend(self.stages.cancel_preparation(fence));
            }
        }
        self.runner.recall(fences);
    }

    fn stop(&mut self, fence: Fence, reason: StopCause) {
        if self.withdraw(fence) {
            return self.inputs.push(AgentInput::ProcessNotStarted { fence });
        }
        let ended = match reason {
            // The result of a trial that is storing its files is still wanted.
            StopCause::Evicted { .. } => self.stages.cancel_preparation(fence),
            // A rank that has failed because of another one may be saving the checkpoint.
            StopCause::Cancelled if self.stages.rank_of(fence).is_some() => {
                self.stages.stop_retrying(fence);
                self.stages.cancel_preparation(fence)
            }
            StopCause::Cancelled | StopCause::NotLeased => self.stages.abandon(fence),
        };
        if let Some(input) = ended {
            return self.inputs.push(input);
        }

        match reason {
            StopCause::Evicted { grace } => return self.runner.terminate(&[fence], grace.0),
            StopCause::Cancelled => self.batch.cancels.push(fence),
            StopCause::NotLeased => self.batch.kills.push(fence),
        }
        self.stopping.insert(fence);
    }

    /// Removes a trial that waits in this turn's batch, for resources, or for a resident process.
    /// Returns false if the trial is elsewhere, such as in a stage or at the supervisor.
    fn withdraw(&mut self, fence: Fence) -> bool {
        let starts = &mut self.batch.starts;
        if let Some(index) = starts.iter().position(|start| start.fence == fence) {
            starts.remove(index);
            self.runner.discard(fence);
            return true;
        }
        self.deferred.remove(&fence).is_some() || self.runner.withdraw(fence)
    }

    /// Takes the listener's reports. If the supervisor died, a new one is started.
    fn drain_trial_reports(&mut self) -> io::Result<()> {
        while let Ok(mut reports) = self.trial_reports.try_recv() {
            if let Some(preemption) = &self.host.preemption {
                preemption.invalidate_successes(&mut reports, &self.runner.supervisor);
            }
            if reports
                .iter()
                .any(|report| !matches!(report, TrialReport::Started(_)))
            {
                self.stages.note_process_end();
            }

            for report in reports {
                match report {
                    TrialReport::NeedsPublishing(outcome) => self.publish_or_hold(outcome)?,
                    TrialReport::SupervisorLost { was_ready } => self.on_supervisor_lost(was_ready),
                    report => self.inputs.extend(to_agent_input(report)),
                }
            }
        }

        if self.needs_supervisor {
            self.replace_supervisor()?;
        }
        Ok(())
    }

    fn on_supervisor_lost(&mut self, was_ready: bool) {
        self.needs_supervisor = true;
        if was_ready {
            error!("the supervisor died; returning its steps to the queue");
            self.outbox
                .push(Report::Output(DriverOutput::SupervisorLost));
        } else {
            self.fault = Some(NO_SUPERVISOR.to_owned());
            thread::sleep(RESTART_DELAY);
        }
    }

    /// Starts a new runner and supervisor. A shortage of processes, memory or space is not an
    /// error, because a step can cause it: the next turn tries again, and meanwhile the old runner
    /// returns every trial that it is given.
    fn replace_supervisor(&mut self) -> io::Result<()> {
        use io::ErrorKind::{OutOfMemory, QuotaExceeded, StorageFull, WouldBlock};

        // The workspaces of the trials that wait for GPUs end with the old runner.
        for StartTrial { fence, .. } in std::mem::take(&mut self.batch.starts) {
            self.runner.discard(fence);
            self.inputs.push(AgentInput::ProcessNotStarted { fence });
        }

        // The old runner also has the workspaces of the ranks that wait at the end barrier.
        for Outcome { fence, .. } in self.barriers.take_all_outcomes() {
            self.inputs.push(AgentInput::ProcessStopped { fence });
        }

        let listener = listener(self.report_sender.clone(), self.mailbox.clone());
        let logs = self.host.logs.clone();
        match TrialRunner::with_logs(logs, &self.config, self.host.cpu_millis, listener) {
            Ok(runner) => {
                self.mailbox
                    .set_supervisor(runner.supervisor.mark().clone());
                runner.inherit_deadline(&self.runner);
                if let Some(bytes) = self.memory_share {
                    runner.set_memory_share(bytes);
                }
                self.runner = runner;
                self.needs_supervisor = false;
            }
            Err(error) => {
                if !matches!(
                    error.kind(),
                    WouldBlock | OutOfMemory | StorageFull | QuotaExceeded
                ) {
                    return Err(error);
                }
                self.fault = Some(format!("cannot start the supervisor process: {error}"));
                thread::sleep(RESTART_DELAY);
            }
        }
        Ok(())
    }

    /// Publishes an ended trial, unless it is a rank 0 whose success depends on the other ranks.
    fn publish_or_hold(&mut self, outcome: Outcome) -> io::Result<()> {
        let is_first_rank = self
            .stages
            .rank_of(outcome.fence)
            .is_some_and(|rank| rank.index == 0);
        if !is_first_rank || outcome.status != TrialStatus::Succeeded {
            return self.publish(outcome);
        }
        if self.stopping.contains(&outcome.fence) {
            return self.publish_as_cancelled(outcome);
        }
        // Waiting outputs slow down the other steps, and the other ranks may take long.
        self.runner.release_outputs(outcome.fence);
        let notice = self.barriers.hold_outcome(outcome);
        self.inputs.push(AgentInput::AtBarrier(notice));
        Ok(())
    }

    /// Saves the checkpoint of a successful rank 0 instead of its result.
    fn publish_as_cancelled(&mut self, mut outcome: Outcome) -> io::Result<()> {
        outcome.status = TrialStatus::Cancelled;
        outcome.clear_results();
        self.publish(outcome)
    }

    fn pass_barrier(&mut self, notice: BarrierNotice) -> io::Result<()> {
        match notice.barrier {
            // Either a rank waits here for the others, or a trial for the rate of its pool.
            Barrier::Start => {
                self.barriers.open_start(notice);
                self.runner.give_turn(notice.fence);
            }
            Barrier::Eviction => {}
            Barrier::End => {
                if let Some(outcome) = self.barriers.take_outcome(notice.fence) {
                    self.publish(outcome)?;
                }
            }
        }
        Ok(())
    }

    /// Tells the leader which ranks have been prepared since the last turn.
    fn announce_ranks(&mut self) {
        self.batch.starts.retain(|start| {
            let fence = start.fence;
            match self
                .barriers
                .arrive(start, &self.config.host_address, &self.stages)
            {
                Ok(notice) => {
                    self.inputs.extend(notice.map(AgentInput::AtBarrier));
                    true
                }
                Err(error) => {
                    let reason = format!("cannot reserve a port for rank 0: {error}");
                    self.runner.discard(fence);
                    self.inputs
                        .push(AgentInput::StagingFailed { fence, reason });
                    false
                }
            }
        });
    }

    /// Stores the files of an ended trial. Its outcome is complete only after that.
    fn publish(&mut self, outcome: Outcome) -> io::Result<()> {
        let Some(mut ended) = self.runner.take_ended(outcome.fence) else {
            self.inputs.push(AgentInput::ProcessEnded(outcome));
            return Ok(());
        };
        // A process that the step left behind could still write to the workspace.
        if let Some(workspace) = &mut ended.workspace {
            workspace.is_reusable = !self.runner.supervisor.may_have_orphans();
        }

        let fence = outcome.fence;
        let is_cancelled = outcome.status == TrialStatus::Cancelled;
        self.stages.publish(outcome, ended)?;
        // A trial of a leaving worker is not in `stopping`, so its last checkpoint waits for the
        // store until `--stop-timeout`. No other stop may wait for the store.
        if !self.stopping.contains(&fence) {
            return Ok(());
        }
        if is_cancelled || self.stages.rank_of(fence).is_some() {
            // The trial is published only to save its checkpoint, which gets one try.
            self.stages.stop_retrying(fence);
        } else {
            // The process ended just before the stop reached it.
            self.inputs.extend(self.stages.abandon(fence));
        }
        Ok(())
    }

    /// Takes the trials that the stages have finished preparing or publishing.
    fn drain_staged(&mut self) -> io::Result<()> {
        while let Some(staged) = self.stages.poll() {
            match staged {
                StagedTrial::Published(outcome, ended) => {
                    self.runner.record_outcome(&outcome, ended);
                    self.inputs.push(AgentInput::ProcessEnded(outcome));
                }
                StagedTrial::Postponed(fence) => {
                    self.inputs.push(AgentInput::ProcessNotStarted { fence });
                }
                StagedTrial::Running(input) => self.on_step_message(input),
                StagedTrial::Uploading(fence) => {
                    self.inputs.push(AgentInput::CpusFreed { fence });
                    if self.stages.is_short_call(fence) {
                        self.free_resident(fence)?;
                    }
                }
                StagedTrial::CacheHit(outcome) => {
                    self.inputs.push(AgentInput::ProcessEnded(outcome))
                }
                StagedTrial::Prepared(start, Ok(workspace)) => {
                    if let Some(workspace) = workspace {
                        self.runner.assign_workspace(start.fence, workspace);
                    }
                    self.batch.starts.push(start);
                }
                StagedTrial::Prepared(start, Err(error)) => {
                    let _span = trial_span(&start.name).entered();
                    self.on_preparation_failed(start.fence, &error);
                }
            }
        }
        Ok(())
    }

    /// Passes on a message of a step that adds work to its run.
    fn on_step_message(&mut self, mut input: AgentInput) {
        if let AgentInput::Requests(requests) = &mut input {
            let fence = requests.fence;
            if let Some(is_waiting) = requests.leaves_waiting() {
                self.runner.set_waiting(fence, is_waiting);
            }
            for has_timed_out in requests.timeouts_mut() {
                *has_timed_out = self.runner.has_timed_out(fence);
            }
        }
        self.inputs.push(input);
    }

    /// Gives the trial back if the host is at fault. Any other error fails the step.
    fn on_preparation_failed(&mut self, fence: Fence, error: &Error) {
        if is_staging_failure(error) {
            let reason = error_text("cannot fetch input files", error).replace('\n', "; ");
            warn!("returning a step: {reason}");
            let output = DriverOutput::StagingFailed(reason.clone());
            self.outbox.push(Report::Output(output));
            self.inputs
                .push(AgentInput::StagingFailed { fence, reason });
        } else {
            let text = error_text("cannot fetch the input files of this step", error);
            let outcome = spawn_failure_outcome(fence, &text, Errno::NODATA.raw_os_error());
            self.inputs.push(AgentInput::ProcessEnded(outcome));
        }
    }

    /// Sends the starts and stops of this turn to the supervisor. Trials that must wait stay
    /// queued.
    fn dispatch_batch(&mut self) {
        self.announce_ranks();
        self.barriers
            .allocate_local_gpus(&self.batch.starts, &self.runner);

        let ExecutorRequests {
            starts,
            cancels,
            kills,
        } = &mut self.batch;
        let delayed: Vec<StartTrial> = starts
            .extract_if(.., |start| {
                self.barriers.must_wait(start)
                    || self.sync_gate.must_wait(start)
                    || self.runner.must_await_gpus(start)
            })
            .collect();
        if !starts.is_empty() {
            // These starts show whether an earlier fault persists: if so, it is set again below.
            if !self.needs_supervisor {
                self.fault = None;
            }
            for start in starts.iter_mut() {
                self.barriers.depart(start);
            }
            for report in self.runner.run(starts) {
                if let TrialReport::StagingFailed { reason, .. } = &report {
                    self.fault = Some(reason.clone());
                }
                self.inputs.extend(to_agent_input(report));
            }
            starts.clear();
        }
        starts.extend(delayed);
        self.runner.yield_idle_gpus();

        if !cancels.is_empty() {
            self.runner.cancel(cancels);
            cancels.clear();
        }
        if !kills.is_empty() {
            self.runner.kill(kills);
            kills.clear();
        }
    }
}

/// Passes reports from the thread of the supervisor's listener to the tenant.
fn listener(
    sender: Sender<Vec<TrialReport>>,
    mailbox: Arc<Mailbox>,
) -> impl FnMut(Vec<TrialReport>) {
    move |reports| {
        // Sending fails only after the tenant has ended; the reports are then of no use.
        if sender.send(reports).is_ok() {
            mailbox.ring();
        }
    }
}

fn to_agent_input(report: TrialReport) -> Option<AgentInput> {
    match report {
        TrialReport::AwaitsTurn(fence) => Some(AgentInput::AtBarrier(BarrierNotice {
            fence,
            barrier: Barrier::Start,
            address: None,
            checkpoint: None,
        })),
        TrialReport::Started(started) => Some(AgentInput::ProcessStarted {
            fence: started.fence,
            at: started.started_at,
        }),
        TrialReport::Finished(outcome) => Some(AgentInput::ProcessEnded(outcome)),
        TrialReport::Killed(fence) => Some(AgentInput::ProcessStopped { fence }),
        TrialReport::NotStarted(fence) => Some(AgentInput::ProcessNotStarted { fence }),
        TrialReport::StagingFailed { fence, reason } => {
            Some(AgentInput::StagingFailed { fence, reason })
        }
        // The tenant handles these itself.
        TrialReport::NeedsPublishing(_) | TrialReport::SupervisorLost { .. } => None,
    }
}
