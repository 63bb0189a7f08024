//! Admission: which leased trial is dispatched to the supervisor next, within this worker's CPUs.
//!
//! More trials are dispatched than can run at once. The surplus waits at the supervisor, so that no
//! CPU idles while an exit is reported to the agent. The rest wait here in one queue in fence
//! order, which is the order of their grants and already reflects priorities. A trial that does not
//! fit blocks every later one that needs CPUs, so that small trials never starve a big one. A trial
//! whose older process is still running is parked and blocks no other.
//!
//! Each tenant has its own supervisor, which knows nothing of the others. Two supervisors with a
//! surplus would each fill all CPUs, so there is a surplus only while one tenant has all the
//! dispatched trials.
//!
//! A process that has waited for other steps takes its CPUs back without admission. They count only
//! against its own tenant, or it could keep the trials of the others from starting.
//!
//! Trials with `concurrency` share a process, and their leases have no CPUs of their own. The
//! process is charged from the dispatch of its first trial to the end of its last.
//!
//! So is a resident process that has prefetched a lease. That trial waits here until the one before
//! it has ended, and blocks no other. The supervisor would give the CPUs of such a process to its
//! surplus between the two, so there is no surplus meanwhile.

use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{StartTrial, TenantId};
use dagmar_types::limits::SUPERVISOR_QUEUE_FACTOR;

use crate::fence_table::{Lease, TrialKey};

#[derive(Debug, Default)]
pub(crate) struct Admission {
    capacity_millis: u32,
    /// Milli-cpus of all trials at the supervisor, running or waiting there.
    dispatched_millis: u64,
    /// The same for each tenant.
    tenant_millis: SortedMap<TenantId, u64>,
    /// Milli-cpus that processes have taken back. They are not part of the two fields above.
    resumed_millis: SortedMap<TenantId, u64>,
    waiting: SortedMap<Fence, StartTrial>,
    /// Trials whose older process still runs on this host.
    parked: SortedMap<Fence, (TrialKey, StartTrial)>,
    /// By [`StartTrial::process`].
    shared_processes: SortedMap<Fence, SharedProcess>,
}

#[derive(Debug)]
struct SharedProcess {
    cpu_millis: u32,
    /// 0 only while its next trial waits to be dispatched.
    dispatched_trials: u32,
    /// See [`StartTrial::sequential_process`].
    is_sequential: bool,
}

impl Admission {
    pub fn new(capacity_millis: u32) -> Self {
        Admission {
            capacity_millis,
            ..Admission::default()
        }
    }

    pub fn capacity_millis(&self) -> u32 {
        self.capacity_millis
    }

    pub fn enqueue(&mut self, start: StartTrial) {
        self.waiting.insert(start.fence, start);
    }

    /// Whether trials wait for CPUs, here or at the supervisor.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty() || self.dispatched_millis > u64::from(self.capacity_millis)
    }

    pub fn park(&mut self, trial: TrialKey, start: StartTrial) {
        self.parked.insert(start.fence, (trial, start));
    }

    /// Takes the first eligible trial that fits now; ineligible trials block no others.
    pub fn next(&mut self, is_eligible: impl Fn(&StartTrial) -> bool) -> Option<StartTrial> {
        let fence = self.first_that_may_start(is_eligible)?;
        let start = self.waiting.remove(&fence)?;
        let cpu_millis = self.needed_millis(&start);
        self.charge(start.tenant(), cpu_millis);
        if let Some(id) = start.process {
            let new = SharedProcess {
                cpu_millis,
                dispatched_trials: 0,
                is_sequential: start.sequential_process().is_some(),
            };
            self.shared_processes
                .entry(id)
                .or_insert(new)
                .dispatched_trials += 1;
        }
        Some(start)
    }

    fn first_that_may_start(&self, is_eligible: impl Fn(&StartTrial) -> bool) -> Option<Fence> {
        let mut eligible = self
            .waiting
            .values()
            .filter(|start| is_eligible(start) && !self.awaits_process(start));
        let mut blocked_tenants = Vec::new();
        for start in eligible.by_ref() {
            let tenant = start.tenant();
            let is_overtaking = blocked_tenants.contains(&tenant) && self.needed_millis(start) > 0;
            if is_overtaking {
                continue;
            }
            if self.fits(start) {
                return Some(start.fence);
            }
            if self.resumed_by(&tenant) == 0 {
                break;
            }
            blocked_tenants.push(tenant);
        }
        // Only a trial that needs no CPU may overtake, since it cannot delay the first.
        let overtaking = eligible.find(|start| self.needed_millis(start) == 0)?;
        Some(overtaking.fence)
    }

    fn awaits_process(&self, start: &StartTrial) -> bool {
        let process = start.process.and_then(|id| self.shared_processes.get(&id));
        process.is_some_and(|process| process.is_sequential && process.dispatched_trials > 0)
    }

    fn resumed_by(&self, tenant: &TenantId) -> u64 {
        self.resumed_millis.get(tenant).copied().unwrap_or(0)
    }

    /// A trial needs no CPUs if it joins a process that has them already.
    fn needed_millis(&self, start: &StartTrial) -> u32 {
        match start.process {
            Some(id) if self.shared_processes.contains_key(&id) => 0,
            _ => start.task.resources.cpu_millis,
        }
    }

    /// Whether the supervisor has room for the trial, on its CPUs or in its queue.
    fn fits(&self, start: &StartTrial) -> bool {
        let request = self.capped_request(self.needed_millis(start));
        let tenant = start.tenant();
        let own_millis = self.tenant_millis.get(&tenant).copied().unwrap_or(0);
        let has_other_tenants = own_millis < self.dispatched_millis;
        let mut processes = self.shared_processes.values();
        let allows_surplus = !has_other_tenants && !processes.any(|process| process.is_sequential);

        // A trial with execution guarantees must not wait in the supervisor's queue. There it would
        // count as started if the supervisor dies, and an exclusive trial could miss its deadline.
        let oversubscription = if !allows_surplus || !start.task.guarantees.is_none() {
            1
        } else if start.code_snapshot.is_some() || !start.task.catalog.is_empty() {
            // The trial needs a workspace. Preparing one for each running trial keeps the CPUs
            // busy, and more would only take disk space.
            2
        } else {
            1 + SUPERVISOR_QUEUE_FACTOR
        };
        let limit = u64::from(self.capacity_millis) * u64::from(oversubscription);
        request == 0 || self.dispatched_millis + self.resumed_by(&tenant) + request <= limit
    }

    /// Charges CPUs, also for a process that an earlier daemon of this worker left running.
    pub fn charge(&mut self, tenant: TenantId, cpu_millis: u32) {
        let request = self.capped_request(cpu_millis);
        self.dispatched_millis += request;
        *self.tenant_millis.entry(tenant).or_default() += request;
    }

    /// Charges a sequential process in which an earlier daemon of this worker left a trial running.
    pub fn adopt_process(&mut self, id: Fence, tenant: TenantId, cpu_millis: u32) {
        if let Some(process) = self.shared_processes.get_mut(&id) {
            process.dispatched_trials += 1;
            return;
        }
        self.charge(tenant, cpu_millis);
        let process = SharedProcess {
            cpu_millis,
            dispatched_trials: 1,
            is_sequential: true,
        };
        self.shared_processes.insert(id, process);
    }

    pub fn charge_resumed(&mut self, tenant: TenantId, cpu_millis: u32) {
        *self.resumed_millis.entry(tenant).or_default() += u64::from(cpu_millis);
    }

    pub fn free_cpus(&mut self, lease: &Lease) {
        self.refund(&lease.tenant, lease.cpu_millis);
        if let Some(resumed) = self.resumed_millis.get_mut(&lease.tenant) {
            *resumed -= u64::from(lease.resumed_millis);
        }
    }

    fn refund(&mut self, tenant: &TenantId, cpu_millis: u32) {
        let request = self.capped_request(cpu_millis);
        self.dispatched_millis -= request;
        *self.tenant_millis.entry(tenant.clone()).or_default() -= request;
    }

    fn leave_shared_process(&mut self, lease: &Lease) {
        let Some(id) = lease.process else { return };
        let Some(process) = self.shared_processes.get_mut(&id) else {
            return;
        };
        process.dispatched_trials -= 1;
        self.end_process_if_unused(id, &lease.tenant);
    }

    fn end_process_if_unused(&mut self, id: Fence, tenant: &TenantId) {
        let Some(process) = self.shared_processes.get(&id) else {
            return;
        };
        let is_next = |start: &StartTrial| start.process == Some(id);
        if process.dispatched_trials == 0 && !self.waiting.values().any(is_next) {
            let cpu_millis = process.cpu_millis;
            self.shared_processes.remove(&id);
            self.refund(tenant, cpu_millis);
        }
    }

    /// Frees the CPUs of a process that is gone, and queues the trial that was parked behind it.
    pub fn release(&mut self, lease: &Lease) {
        self.free_cpus(lease);
        self.leave_shared_process(lease);
        let Some(trial) = &lease.trial else { return };
        // At most one lease of a trial is parked, because a newer one returns those before it.
        let next = self
            .parked
            .iter()
            .find(|(_, (key, _))| key == trial)
            .map(|(fence, _)| *fence);
        if let Some((_, start)) = next.and_then(|fence| self.parked.remove(&fence)) {
            self.enqueue(start);
        }
    }

    /// Removes a trial that never started.
    pub fn remove(&mut self, fence: Fence) {
        self.parked.remove(&fence);
        if let Some(start) = self.waiting.remove(&fence)
            && let Some(id) = start.process
        {
            self.end_process_if_unused(id, &start.tenant());
        }
    }

    /// Caps a trial's request at this worker's capacity: a trial that wants more runs alone.
    fn capped_request(&self, cpu_millis: u32) -> u64 {
        u64::from(cpu_millis.min(self.capacity_millis))
    }

    pub fn check(&self, queued: &[Fence], running: &[&Lease]) {
        let mut waiting: Vec<Fence> = self
            .waiting
            .keys()
            .chain(self.parked.keys())
            .copied()
            .collect();
        waiting.sort();
        assert_eq!(waiting, queued, "the queue and the table differ");

        let shared = self
            .shared_processes
            .values()
            .map(|process| process.cpu_millis);
        let used: u64 = running
            .iter()
            .map(|lease| lease.cpu_millis)
            .chain(shared)
            .map(|millis| self.capped_request(millis))
            .sum();
        assert_eq!(used, self.dispatched_millis, "CPUs of dispatched trials");
        assert_eq!(
            used,
            self.tenant_millis.values().sum::<u64>(),
            "CPUs of tenants"
        );

        let resumed = running.iter().map(|lease| u64::from(lease.resumed_millis));
        assert_eq!(
            resumed.sum::<u64>(),
            self.resumed_millis.values().sum::<u64>(),
            "CPUs of resumed processes"
        );
    }
}
