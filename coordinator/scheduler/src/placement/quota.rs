//! Enforces the quotas that limit the CPUs, GPUs and memory of all leases in a namespace.
//!
//! The scheduler asks how many more trials of a class fit into the quota. If a class has waited too
//! long, quota is set aside for one of its trials, so that smaller steps cannot starve it.

use dagmar_interpreter::state::class::ClassNo;
use dagmar_types::graph::WHOLE_GPU;
use dagmar_types::namespace::{Namespace, Quota};

use crate::state::SchedulerState;

/// A resource that quotas limit and that namespaces share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaResource {
    Cpus,
    Gpus,
    Memory,
}

/// An amount of each [`QuotaResource`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allocation {
    pub cpu_millis: u64,
    pub gpu_millis: u64,
    /// In bytes.
    pub memory: u64,
}

/// One quota, and what a step needs of it. Amounts have the units of an [`Allocation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaUsage {
    pub namespace: Namespace,
    pub resource: QuotaResource,
    pub limit: u64,
    pub used: u64,
    /// Set aside for a step that has waited longer.
    pub reserved: u64,
    pub needed: u64,
}

impl QuotaResource {
    pub const ALL: [QuotaResource; 3] = [Self::Cpus, Self::Gpus, Self::Memory];

    pub fn limit(self, quota: &Quota) -> Option<u64> {
        match self {
            Self::Cpus => quota.cpu_millis,
            Self::Gpus => quota.gpus.map(|count| count.saturating_mul(WHOLE_GPU)),
            Self::Memory => quota.memory,
        }
    }
}

impl Allocation {
    pub fn of(self, resource: QuotaResource) -> u64 {
        match resource {
            QuotaResource::Cpus => self.cpu_millis,
            QuotaResource::Gpus => self.gpu_millis,
            QuotaResource::Memory => self.memory,
        }
    }

    pub(crate) fn plus(self, other: Allocation) -> Allocation {
        self.combine(other, u64::saturating_add)
    }

    pub(crate) fn minus(self, other: Allocation) -> Allocation {
        self.combine(other, u64::saturating_sub)
    }

    pub(crate) fn without_cpus(self) -> Allocation {
        Allocation {
            cpu_millis: 0,
            ..self
        }
    }

    pub(crate) fn times(self, count: u64) -> Allocation {
        Allocation {
            cpu_millis: self.cpu_millis.saturating_mul(count),
            gpu_millis: self.gpu_millis.saturating_mul(count),
            memory: self.memory.saturating_mul(count),
        }
    }

    pub(super) fn covers(self, other: Allocation) -> bool {
        other.minus(self) == Allocation::default()
    }

    pub(super) fn combine(
        self,
        other: Allocation,
        operation: impl Fn(u64, u64) -> u64,
    ) -> Allocation {
        Allocation {
            cpu_millis: operation(self.cpu_millis, other.cpu_millis),
            gpu_millis: operation(self.gpu_millis, other.gpu_millis),
            memory: operation(self.memory, other.memory),
        }
    }
}

impl QuotaUsage {
    /// Whether the step exceeds the quota by itself.
    pub fn is_too_small(&self) -> bool {
        self.needed > self.limit
    }

    fn free(&self) -> u64 {
        self.limit
            .saturating_sub(self.used)
            .saturating_sub(self.reserved)
    }
}

impl SchedulerState {
    /// Whether a trial of the class lacks nothing but a worker.
    pub(crate) fn may_lease(&self, class: ClassNo) -> bool {
        !self.is_withheld(class) && self.quota_capacity(class, Allocation::default()) > 0
    }

    /// The number of further trials of the class that its quota allows; `u64::MAX` without a quota.
    /// The `planned` resources count as used, in addition to those of the live leases.
    pub(crate) fn quota_capacity(&self, class: ClassNo, planned: Allocation) -> u64 {
        let trials = self
            .quotas_of(class)
            .map(|quota| quota.free().saturating_sub(planned.of(quota.resource)) / quota.needed);
        trials.min().unwrap_or(u64::MAX)
    }

    /// The quota that allows no further trial of the class; preferably one that never will.
    pub(crate) fn exhausted_quota(&self, class: ClassNo) -> Option<QuotaUsage> {
        let exhausted = self
            .quotas_of(class)
            .filter(|quota| quota.free() < quota.needed);
        // `false` sorts first, so this picks a quota that is too small if there is one.
        exhausted.min_by_key(|quota| !quota.is_too_small())
    }

    /// The quotas on the resources that the class needs, so `needed` is never 0.
    pub(crate) fn quotas_of(&self, class_no: ClassNo) -> impl Iterator<Item = QuotaUsage> {
        let classes = &self.placer.classes;
        let class = &classes[class_no];
        let quota = self.namespaces.quota(&class.namespace);
        QuotaResource::ALL.into_iter().filter_map(move |resource| {
            let limit = resource.limit(&quota)?;
            let needed = class.attempt_allocation().of(resource);
            let account = self.placer.account(&class.namespace);
            let reserved_for = account
                .quota_reserved_for
                .filter(|other| *other != class_no);
            (needed > 0).then(|| QuotaUsage {
                namespace: class.namespace.clone(),
                resource,
                limit,
                used: account.used.of(resource),
                reserved: reserved_for
                    .map_or(0, |other| classes[other].attempt_allocation().of(resource)),
                needed,
            })
        })
    }

    /// The quota of a namespace, less what is `taken`; `u64::MAX` for a resource without a quota.
    fn quota_beside(&self, namespace: &Namespace, taken: Allocation) -> Allocation {
        let quota = self.namespaces.quota(namespace);
        let left = |resource: QuotaResource| {
            let limit = resource.limit(&quota);
            limit.map_or(u64::MAX, |limit| limit.saturating_sub(taken.of(resource)))
        };
        Allocation {
            cpu_millis: left(QuotaResource::Cpus),
            gpu_millis: left(QuotaResource::Gpus),
            memory: left(QuotaResource::Memory),
        }
    }

    /// The quota of a namespace that is neither used nor set aside.
    pub(super) fn free_quota(&self, namespace: &Namespace) -> Allocation {
        let account = self.placer.account(namespace);
        let reserved = account
            .quota_reserved_for
            .map(|class| self.placer.classes[class].attempt_allocation());
        self.quota_beside(namespace, account.used.plus(reserved.unwrap_or_default()))
    }

    /// The quota that becomes free if no further step starts. A step that waits for other steps
    /// would never end then, so setting quota aside for what it holds would be a deadlock.
    fn attainable_quota(&self, namespace: &Namespace) -> Allocation {
        self.quota_beside(namespace, self.placer.account(namespace).kept_by_waiting)
    }

    /// Sets quota aside for the class of a namespace that has waited longest for it, once that
    /// class is overdue. Otherwise smaller steps would use up whatever becomes free.
    pub(super) fn reserve_quota(&mut self, namespace: &Namespace) {
        let previous = self.placer.account(namespace).quota_reserved_for;
        if previous.is_some_and(|class| self.keeps_quota_reservation(class)) {
            return;
        }
        let next = self.find_with_worker(|state| state.longest_without_quota(namespace));
        if next == previous {
            return;
        }

        self.placer.account_mut(namespace).quota_reserved_for = next;
        for class in previous.into_iter().chain(next) {
            self.index_class(class);
        }
        // Classes that have reserved workers may now lack quota, and must let the holder have them.
        self.placer.note_new_quota(namespace);
        self.placer.is_unfinished = true;
    }

    /// Among the overdue classes that lack quota, the one that has waited longest.
    fn longest_without_quota(&self, namespace: &Namespace) -> Option<ClassNo> {
        let classes = self.placer.waiting.competing.get(namespace)?;
        let free = self.free_quota(namespace);
        let whole = self.attainable_quota(namespace);
        classes.best(
            |class| {
                let since = class.blocked_since()?;
                // No reservation helps a step that exceeds all that can become free.
                let would_help =
                    !free.covers(class.allocation) && whole.covers(class.smallest_allocation());
                (would_help && self.is_overdue(since)).then_some(since)
            },
            |class| {
                whole.covers(self.placer.classes[class].attempt_allocation())
                    && !self.is_behind_waiting_steps(class)
            },
        )
    }

    /// The holder keeps the quota until it gets a lease, also while it waits for a worker. But if
    /// waiting steps occupy its workers, their calls must get the quota first.
    fn keeps_quota_reservation(&self, class_no: ClassNo) -> bool {
        let class = &self.placer.classes[class_no];
        !class.waiting.is_empty()
            && self.is_overdue(class.blocked_since)
            && !self.is_withheld(class_no)
            && self
                .attainable_quota(&class.namespace)
                .covers(class.attempt_allocation())
            && self.has_usable_worker(class_no)
            && !self.is_behind_waiting_steps(class_no)
    }
}
