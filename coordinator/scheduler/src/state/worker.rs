//! The row of a worker: identity, capacity, and its leases in order.
//!
//! A lease with `is_charged` occupies CPUs and other resources. A prefetched lease is granted
//! beyond the worker's capacity and queues there, so that short trials follow each other without a
//! round trip. The leases form a doubly linked list whose links are fences, charged ones first.
//!
//! A lease that waits for other steps occupies no CPUs. A lease of a task with `concurrency` occupies
//! nothing itself: its process does, from the first lease in it until the last one ends. The same
//! holds for a resident process that prefetches its next lease.

use std::mem::take;
use std::sync::Arc;

use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::lease::{LeaseRow, Leases, NO_FENCE};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{
    GPU_SHARE, GPUS, LIFETIME, PLACEMENT_WILDCARD, TERMINATION_TIME, amount_of,
};
use dagmar_types::ids::{Fence, Incarnation, Session, WorkerId};
use dagmar_types::member::MemberName;
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::time::{LogTime, Span};
use dagmar_types::usage::Enforcement;

use super::gpu_shares::GpuShares;
use crate::command::WorkerHello;
use crate::placement::SchedulingClass;
use crate::placement::class::Reservation;

#[derive(Clone, Debug, Default)]
pub struct WorkerRow {
    pub id: WorkerId,
    pub(crate) incarnation: Incarnation,
    pub(crate) name: Arc<str>,
    pub(crate) cpu_millis: u32,
    pub(crate) labels: Arc<[(String, String)]>,
    pub(crate) lost_after: Span,
    /// The session in which it last became ready.
    pub(crate) session: Session,
    pub(crate) readiness: Readiness,
    /// The leader epoch in which it became ready.
    pub(crate) leader_epoch: u64,
    /// Milli-CPUs occupied by its charged leases.
    pub used_cpu_millis: u64,
    /// The part of those that is [overcommitted](LeaseRow::is_overcommitted). Derived from the leases.
    pub(crate) overcommitted_millis: SortedMap<Namespace, u64>,
    /// The number of its live leases, and how many of those are charged.
    pub(crate) leases: u32,
    pub(crate) charged: u32,
    /// How many of the live leases each namespace has. Derived from them.
    pub(crate) leases_by_namespace: SortedMap<Namespace, u32>,
    /// Leases that it was asked to return.
    pub(crate) recalled: u32,
    /// The worker's leases as a linked list in order of fences; prefetched ones start at
    /// `first_prefetched`. Each is [`NO_FENCE`] if there is no such lease.
    pub(crate) first_lease: u64,
    pub(crate) last_lease: u64,
    pub(crate) first_prefetched: u64,
    /// The room that each namespace keeps here for one of its waiting trials.
    pub reserved_for: SortedMap<Namespace, Reservation>,
    /// Gets no new leases. Set and cleared by `Drain` alone, never by a hello.
    pub(crate) is_draining: bool,
    /// Why the worker gets no new leases, according to its latest hello.
    pub(crate) unhealthy_reason: Option<Arc<str>>,
    pub(crate) binary_version: Arc<str>,
    pub(crate) enforcement: Enforcement,
    /// The namespaces whose steps the worker runs.
    pub(crate) namespaces: NamespaceSet,
    pub(crate) protocol_version: u32,
    /// The certificate of its latest hello. The worker is removed when that is revoked.
    pub certificate: Option<MemberName>,
    /// Resources besides CPUs, sorted by name.
    pub(crate) resources: Arc<[(String, u64)]>,
    /// The amounts that charged leases occupy. Derived from them.
    pub(crate) used_resources: SortedMap<String, u64>,
    /// Each of these devices is also one of the GPUs in `used_resources`.
    pub(crate) gpu_shares: GpuShares,
    /// The processes that leases share, by [`LeaseRow::process`]. Derived, like the next two fields.
    pub processes: SortedMap<Fence, SharedProcess>,
    /// The leases whose processes wait for other steps.
    pub(crate) waiting: SortedSet<Fence>,
    /// The leases that run in isolation.
    pub(crate) isolated: SortedSet<Fence>,
}

/// A process that has several leases of one function and one run at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedProcess {
    pub(crate) class: ClassNo,
    /// The index of its run.
    pub(crate) run_index: u32,
    pub leases: u32,
    /// The one of those leases that [awaits the process](LeaseRow::awaits_process).
    pub(crate) prefetched: Option<Fence>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    Suspended {
        since: LogTime,
    },
    /// The leases of this worker were taken away.
    #[default]
    Lost,
}

/// The number of leaders so far, and the log time at which the latest one started. A worker that
/// became ready in an earlier epoch is suspended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaderEpoch {
    pub(crate) number: u64,
    pub(crate) since: LogTime,
}

impl WorkerRow {
    /// Takes the worker's description out of its hello.
    pub(crate) fn on_hello(&mut self, hello: &mut WorkerHello, now: LogTime, ruleset: &Ruleset) {
        let is_newer = hello.incarnation.number > self.incarnation.number;
        self.cpu_millis = hello.cpu_millis;
        self.incarnation = hello.incarnation;
        self.name = take(&mut hello.name).into();
        self.labels = take(&mut hello.labels).into();
        self.binary_version = take(&mut hello.binary_version).into();
        self.enforcement = hello.enforcement;
        self.namespaces = take(&mut hello.namespaces);
        self.protocol_version = hello.protocol_version;
        self.certificate = take(&mut hello.certificate);

        // In a hello, `LIFETIME` is the time that the worker had left when it started. The state
        // stores the log time of its termination instead. A worker repeats the same amount whenever
        // it reconnects, so only the first hello of an incarnation sets that time.
        let known_termination = if is_newer { None } else { self.terminates_at() };
        let mut resources = take(&mut hello.resources);
        for (_, amount) in resources.iter_mut().filter(|(name, _)| name == LIFETIME) {
            let time_left = Span(*amount);
            let terminates_at = known_termination.unwrap_or(now + time_left);
            *amount = terminates_at.0;
        }

        self.resources = resources.into();
        self.lost_after = ruleset.lost_after_for(hello.lost_after);
        self.unhealthy_reason = take(&mut hello.unhealthy_reason).map(Arc::from);
    }

    pub(crate) fn make_ready(&mut self, session: Session, leader_epoch: LeaderEpoch) {
        self.session = session;
        self.readiness = Readiness::Ready;
        self.leader_epoch = leader_epoch.number;
    }

    pub(crate) fn suspend(&mut self, now: LogTime, leader_epoch: LeaderEpoch) {
        // Keep the original time, so that suspending again does not postpone the loss of leases.
        let since = self.suspended_since(leader_epoch).unwrap_or(now);
        self.readiness = Readiness::Suspended { since };
    }

    /// If the worker never became ready under the leader that has gone, stores when its suspension
    /// began. Each change of leader would otherwise postpone the loss of its leases.
    pub(crate) fn on_epoch_ended(&mut self, ended: LeaderEpoch) {
        if let Some(since) = self.suspended_since(ended) {
            self.readiness = Readiness::Suspended { since };
        }
    }

    pub(crate) fn lose(&mut self) {
        self.readiness = Readiness::Lost;
    }

    /// The milli-CPUs that are free for a namespace that has overcommitted none.
    pub fn free_cpu_millis(&self) -> u64 {
        let overcommitted: u64 = self.overcommitted_millis.values().sum();
        (u64::from(self.cpu_millis) + overcommitted).saturating_sub(self.used_cpu_millis)
    }

    pub fn free_cpu_millis_for(&self, namespace: &Namespace) -> u64 {
        let own = self.overcommitted_millis.get(namespace).copied();
        self.free_cpu_millis().saturating_sub(own.unwrap_or(0))
    }

    /// Whether it has no lease, except for those that wait for other steps.
    pub fn is_idle(&self) -> bool {
        self.leases as usize == self.waiting.len()
    }

    pub fn runs_isolated(&self) -> bool {
        !self.isolated.is_subset(&self.waiting)
    }

    pub fn has_prefetched(&self) -> bool {
        self.first_prefetched != NO_FENCE
    }

    /// The free amount of a resource besides CPUs.
    pub fn free_resource(&self, name: &str) -> u64 {
        let used = self.used_resources.get(name).copied().unwrap_or(0);
        amount_of(&self.resources, name).saturating_sub(used)
    }

    /// Whether the worker takes a request that it cannot meet, in order to fail its step. The worker
    /// of a local run does so for GPUs, because no larger worker will ever join.
    pub fn fails_request(&self, resource: &str, amount: u64) -> bool {
        resource == GPUS
            && amount > amount_of(&self.resources, GPUS)
            && amount_of(&self.resources, PLACEMENT_WILDCARD) > 0
    }

    /// Whether an operator has drained the worker, or it drains by itself and offers no CPUs.
    pub fn is_leaving(&self) -> bool {
        self.is_draining || self.cpu_millis == 0
    }

    /// The log time at which an external scheduler terminates the worker, if any.
    pub fn terminates_at(&self) -> Option<LogTime> {
        // The time is stored as the amount of a pseudo-resource.
        let end = self
            .resources
            .iter()
            .find(|(name, _)| name == TERMINATION_TIME);
        end.map(|(_, end)| LogTime(*end))
    }

    /// Log time since which the worker is suspended; None if it is ready or lost.
    pub fn suspended_since(&self, leader_epoch: LeaderEpoch) -> Option<LogTime> {
        match self.readiness {
            Readiness::Ready if self.leader_epoch == leader_epoch.number => None,
            Readiness::Ready => Some(leader_epoch.since),
            Readiness::Suspended { since } => Some(since),
            Readiness::Lost => None,
        }
    }

    pub fn is_ready(&self, leader_epoch: LeaderEpoch) -> bool {
        self.readiness == Readiness::Ready && self.leader_epoch == leader_epoch.number
    }

    /// Whether the worker may be granted leases.
    pub fn is_schedulable(&self, leader_epoch: LeaderEpoch) -> bool {
        self.is_ready(leader_epoch) && !self.is_draining && self.unhealthy_reason.is_none()
    }

    /// Whether this class has to leave room on the worker for another class of its namespace.
    pub fn is_reserved_against(&self, number: ClassNo, class: &SchedulingClass) -> bool {
        self.reserved_for
            .get(&class.namespace)
            .is_some_and(|reserved| {
                reserved.class != number && class.placement.priority <= reserved.up_to
            })
    }

    /// Appends `fence` to the worker's list; its row must be in `leases`.
    pub fn link(
        &mut self,
        leases: &mut Leases,
        fence: Fence,
        class: &SchedulingClass,
        is_charged: bool,
    ) {
        let has_open_process = |lease: &LeaseRow| {
            lease
                .process
                .is_some_and(|id| self.processes.contains_key(&id))
        };
        let awaits_process = class.is_resident && leases.get(fence).is_some_and(has_open_process);
        leases.link(fence, self.last_lease, is_charged, awaits_process);
        if self.last_lease == NO_FENCE {
            self.first_lease = fence.0;
        }
        self.last_lease = fence.0;
        self.leases += 1;

        let Some(lease) = leases.get(fence) else {
            return;
        };
        if let Some(process) = lease.process
            && !self.processes.contains_key(&process)
        {
            self.used_cpu_millis += u64::from(class.cpu_millis());
            self.occupy_amounts(process, class);
        }
        self.index_lease(fence, lease, class);
        if is_charged {
            self.charge(fence, lease, class);
        } else if self.first_prefetched == NO_FENCE {
            self.first_prefetched = fence.0;
        }
    }

    /// Enters a lease in `leases_by_namespace`, `processes`, `waiting` and `isolated`.
    fn index_lease(&mut self, fence: Fence, lease: &LeaseRow, class: &SchedulingClass) {
        let own = self.leases_by_namespace.entry(class.namespace.clone());
        *own.or_default() += 1;
        if let Some(id) = lease.process {
            let process = self.processes.entry(id).or_insert(SharedProcess {
                class: lease.class,
                run_index: lease.run_index,
                leases: 0,
                prefetched: None,
            });
            process.leases += 1;
            if lease.awaits_process {
                process.prefetched = Some(fence);
            }
        }
        if lease.is_waiting {
            self.waiting.insert(fence);
        }
        if class.is_isolated {
            self.isolated.insert(fence);
        }
    }

    fn charge(&mut self, fence: Fence, lease: &LeaseRow, class: &SchedulingClass) {
        self.charged += 1;
        self.occupy_cpus(lease, class);
        if lease.process.is_none() {
            self.occupy_amounts(fence, class);
        }
    }

    fn discharge(&mut self, fence: Fence, lease: &LeaseRow, class: &SchedulingClass) {
        self.charged -= 1;
        self.release_cpus(lease, class);
        if lease.process.is_none() {
            self.release_amounts(fence, class);
        }
    }

    fn occupy_cpus(&mut self, lease: &LeaseRow, class: &SchedulingClass) {
        if lease.needs_cpus() {
            self.used_cpu_millis += u64::from(class.cpu_millis());
        }
        self.index_overcommitted(lease, class);
    }

    fn index_overcommitted(&mut self, lease: &LeaseRow, class: &SchedulingClass) {
        if lease.is_overcommitted {
            let own = self.overcommitted_millis.entry(class.namespace.clone());
            *own.or_default() += u64::from(class.cpu_millis());
        }
    }

    fn release_cpus(&mut self, lease: &LeaseRow, class: &SchedulingClass) {
        if lease.needs_cpus() {
            self.used_cpu_millis -= u64::from(class.cpu_millis());
        }
        if lease.is_overcommitted
            && let Some(own) = self.overcommitted_millis.get_mut(&class.namespace)
        {
            *own -= u64::from(class.cpu_millis());
            if *own == 0 {
                self.overcommitted_millis.remove(&class.namespace);
            }
        }
    }

    fn leave_process(&mut self, leases: &mut Leases, id: Fence, class: &SchedulingClass) {
        let Some(process) = self.processes.get_mut(&id) else {
            return;
        };
        process.leases -= 1;
        // Either the prefetched lease is the one that leaves, or it is its turn now.
        if let Some(prefetched) = process.prefetched.take() {
            leases.enter_process(prefetched);
        }
        if process.leases == 0 {
            self.processes.remove(&id);
            self.used_cpu_millis -= u64::from(class.cpu_millis());
            self.release_amounts(id, class);
        }
    }

    /// Releases the CPUs of a lease that has begun to wait, or takes them back, free or not.
    /// `before` is its row before that change.
    pub fn on_waiting_changed(
        &mut self,
        leases: &mut Leases,
        fence: Fence,
        before: &LeaseRow,
        classes: &[SchedulingClass],
    ) {
        let Some(lease) = leases.get(fence) else {
            return;
        };
        if lease.is_charged {
            let class = &classes[lease.class.0 as usize];
            self.release_cpus(before, class);
            self.occupy_cpus(lease, class);
        }
        if lease.is_waiting {
            self.waiting.insert(fence);
            self.charge_prefetched(leases, classes);
        } else {
            self.waiting.remove(&fence);
        }
    }

    fn release_amounts(&mut self, fence: Fence, class: &SchedulingClass) {
        for (name, amount) in &class.placement.amounts {
            if name != GPU_SHARE {
                self.subtract_used(name, *amount);
            } else if self.gpu_shares.remove(fence) {
                self.subtract_used(GPUS, 1);
            }
        }
    }

    /// Occupies the resources besides CPUs, for a lease or for the shared process with this id.
    fn occupy_amounts(&mut self, fence: Fence, class: &SchedulingClass) {
        for (name, amount) in &class.placement.amounts {
            if name != GPU_SHARE {
                self.add_used(name, *amount);
            } else if self.gpu_shares.add(fence, &class.namespace, *amount) {
                self.add_used(GPUS, 1);
            }
        }
    }

    fn add_used(&mut self, resource: &str, amount: u64) {
        let used = self.used_resources.entry(resource.to_owned()).or_default();
        *used = used.saturating_add(amount);
    }

    fn subtract_used(&mut self, resource: &str, amount: u64) {
        if let Some(used) = self.used_resources.get_mut(resource) {
            *used = used.saturating_sub(amount);
        }
    }

    /// Removes `fence` from the worker's list, and gives its CPUs to prefetched leases. Its row
    /// must still be in `leases`.
    pub fn unlink(&mut self, leases: &mut Leases, fence: Fence, classes: &[SchedulingClass]) {
        let Some(lease) = leases.get(fence).cloned() else {
            return;
        };
        leases.unlink(&lease);
        let LeaseRow { previous, next, .. } = lease;
        if previous == NO_FENCE {
            self.first_lease = next;
        }
        if next == NO_FENCE {
            self.last_lease = previous;
        }
        self.leases -= 1;
        self.recalled -= u32::from(lease.is_recalled);
        if self.first_prefetched == fence.0 {
            self.first_prefetched = next;
        }

        let class = &classes[lease.class.0 as usize];
        if lease.is_charged {
            self.discharge(fence, &lease, class);
        }
        if let Some(process) = lease.process {
            self.leave_process(leases, process, class);
        }
        if let Some(own) = self.leases_by_namespace.get_mut(&class.namespace) {
            *own -= 1;
            if *own == 0 {
                self.leases_by_namespace.remove(&class.namespace);
            }
        }
        self.waiting.remove(&fence);
        self.isolated.remove(&fence);
        self.charge_prefetched(leases, classes);
    }

    /// Gives free CPUs to the oldest prefetched leases.
    pub fn charge_prefetched(&mut self, leases: &mut Leases, classes: &[SchedulingClass]) {
        while self.first_prefetched != NO_FENCE {
            let fence = Fence(self.first_prefetched);
            let Some(row) = leases.get(fence) else {
                return;
            };
            let class = &classes[row.class.0 as usize];
            // A smaller lease must not overtake: the charged leases stay a prefix of the list.
            if row.needs_cpus() && class.free_capacity(self) == 0 {
                return;
            }
            self.charge(fence, row, class);
            self.first_prefetched = row.next;
            leases.charge(fence);
        }
    }

    /// Recomputes the fields that are derived from the leases.
    pub fn recount(&mut self, leases: &Leases, classes: &[SchedulingClass]) {
        self.overcommitted_millis.clear();
        self.leases_by_namespace.clear();
        self.processes.clear();
        self.waiting.clear();
        self.isolated.clear();
        self.used_resources.clear();
        if self.gpu_shares.device_count() > 0 {
            self.add_used(GPUS, self.gpu_shares.device_count());
        }

        let mut fence = Fence(self.first_lease);
        let mut previous = NO_FENCE;

        // Checking each backward link ends the loop even if a corrupt snapshot has a cycle.
        while fence.0 != NO_FENCE
            && let Some(lease) = leases.get(fence)
            && lease.previous == previous
        {
            let class = &classes[lease.class.0 as usize];
            let occupies_amounts = match lease.process {
                Some(process) => !self.processes.contains_key(&process),
                None => lease.is_charged,
            };
            self.index_lease(fence, lease, class);
            if lease.is_charged {
                self.index_overcommitted(lease, class);
            }
            for (name, amount) in &class.placement.amounts {
                if occupies_amounts && name != GPU_SHARE {
                    self.add_used(name, *amount);
                }
            }
            previous = fence.0;
            fence = Fence(lease.next);
        }
    }
}
