//! The scheduler's indexes of workers: by what they have in total, and by what they have free.
//!
//! Everything here is derived from the rows of the workers, and `WorkerIndex::update` is the only
//! place that derives it. The worker table notes each row that is written, so no change is missed.
//!
//! The indexes are [`SummaryTree`]s, so a [`WorkerSize`] or [`WorkerLoad`] describes either one
//! worker, or the best case in a subtree.

use std::cmp::{Ordering, Reverse};
use std::sync::Arc;

use dagmar_interpreter::state::class::ClassNo;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{GPUS, WHOLE_GPU, amount_of};
use dagmar_types::ids::{Fence, WorkerNo};
use dagmar_types::namespace::{Namespace, NamespaceSet};

use super::quota::Allocation;
use super::room::Room;
use super::summary_tree::{Summary, SummaryTree};
use crate::state::SchedulerState;
use crate::state::worker::{LeaderEpoch, WorkerRow};

pub(super) type LoadTree = SummaryTree<WorkerNo, WorkerLoad>;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct WorkerIndex {
    /// All workers. Granting and ending leases does not change this tree.
    pub(super) by_size: SummaryTree<WorkerNo, WorkerSize>,
    /// The workers that are connected.
    pub(super) by_load: LoadTree,
    /// The part of `by_load` that is in `Placer::candidates`. It is empty between rounds.
    pub(super) candidates: LoadTree,
    profiles: SortedMap<WorkerNo, Profile>,
    by_profile: SortedMap<Profile, SortedSet<WorkerNo>>,
    /// The workers that list each namespace. Those that serve all namespaces are under None.
    counts: SortedMap<Option<Namespace>, WorkerCount>,
    /// The number of workers that take new leases, whichever namespaces they serve.
    pub(super) schedulable: usize,
}

/// Everything that decides which trials a worker takes while it is idle.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Profile {
    is_ready: bool,
    is_draining: bool,
    is_schedulable: bool,
    cpu_millis: u32,
    resources: Arc<[(String, u64)]>,
    labels: Arc<[(String, String)]>,
    /// None if the worker serves all namespaces.
    namespaces: Option<SortedSet<Namespace>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct WorkerCount {
    pub(crate) all: usize,
    pub(crate) schedulable: usize,
}

/// The size of one worker, or the largest sizes among several.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct WorkerSize {
    is_schedulable: bool,
    total: Room,
    /// How many of the workers are connected, and the sum of their resources.
    pub(crate) connected: u64,
    pub(crate) connected_resources: Allocation,
}

/// How busy one worker is. For several workers, each field has the value that is best for a search.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct WorkerLoad {
    /// This and `free` are empty if the worker gets no new leases.
    pub(crate) total: Room,
    /// The room for trials that start at once.
    pub(crate) free: Room,
    /// The part of the free CPUs that is not free for a namespace; the lowest among several.
    overcommitted_millis: SortedMap<Namespace, u64>,
    /// An entry for each namespace that has reserved every one of the workers.
    reserved: Vec<ReservedRoom>,
    pub(crate) is_unreserved: bool,
    /// The number of leases that queue on the worker; the lowest among several.
    pub(crate) prefetched: u32,
    /// The same number, or 0 while a recall is pending; the highest among several.
    pub(crate) recallable: u32,
    pub(crate) prefetchers: Prefetchers,
    /// The number of its steps that wait for other steps; the lowest among several.
    pub(crate) waiting: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReservedRoom {
    namespace: Namespace,
    /// The highest priority that has to respect the reservation.
    up_to: i32,
    /// The free room that such trials may still use.
    left: Room,
}

/// The namespaces whose leases queue on the workers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Prefetchers {
    Nobody,
    One(Namespace),
    Several,
}

impl Prefetchers {
    pub fn has_other_than(&self, namespace: &Namespace) -> bool {
        match self {
            Prefetchers::Nobody => false,
            Prefetchers::One(only) => only != namespace,
            Prefetchers::Several => true,
        }
    }
}

impl WorkerSize {
    pub fn may_take(&self, need: &Room) -> bool {
        self.is_schedulable && self.total.covers(need)
    }
}

impl Summary for WorkerSize {
    fn compare(&self, other: &Self) -> Ordering {
        (self.is_schedulable, &self.total).cmp(&(other.is_schedulable, &other.total))
    }

    fn merge(&mut self, other: &Self) {
        self.is_schedulable |= other.is_schedulable;
        self.total.widen(&other.total);
        self.connected += other.connected;
        self.connected_resources = self.connected_resources.plus(other.connected_resources);
    }
}

impl WorkerLoad {
    fn reserved_by(&self, namespace: &Namespace) -> Option<&ReservedRoom> {
        self.reserved
            .iter()
            .find(|room| room.namespace == *namespace)
    }

    pub fn is_reserved_against(&self, namespace: &Namespace, priority: i32) -> bool {
        self.reserved_by(namespace)
            .is_some_and(|room| priority <= room.up_to)
    }

    pub fn is_reserved_by(&self, namespace: &Namespace) -> bool {
        self.reserved_by(namespace).is_some()
    }

    /// The free room that reservations leave to a trial with this namespace and priority.
    pub fn room_for(&self, namespace: &Namespace, priority: i32) -> &Room {
        match self.reserved_by(namespace) {
            Some(room) if priority <= room.up_to => &room.left,
            _ => &self.free,
        }
    }

    /// Ranks first the worker with the most CPUs that are free for the namespace.
    pub fn idlest_first(&self, namespace: &Namespace) -> Reverse<u64> {
        let own = self.overcommitted_millis.get(namespace).copied();
        Reverse(self.free.cpu_millis.saturating_sub(own.unwrap_or(0)))
    }
}

impl Summary for WorkerLoad {
    fn compare(&self, other: &Self) -> Ordering {
        self.reserved
            .cmp(&other.reserved)
            .then_with(|| self.free.cmp(&other.free))
            .then_with(|| self.total.cmp(&other.total))
            .then_with(|| self.prefetched.cmp(&other.prefetched))
    }

    fn merge(&mut self, other: &Self) {
        self.total.widen(&other.total);
        self.free.widen(&other.free);
        self.overcommitted_millis.retain(|namespace, millis| {
            let theirs = other.overcommitted_millis.get(namespace).copied();
            *millis = theirs.unwrap_or(0).min(*millis);
            *millis > 0
        });
        self.reserved.retain_mut(|room| {
            let Some(theirs) = other.reserved_by(&room.namespace) else {
                return false;
            };
            room.up_to = room.up_to.min(theirs.up_to);
            room.left.widen(&theirs.left);
            true
        });
        self.is_unreserved |= other.is_unreserved;

        self.prefetched = self.prefetched.min(other.prefetched);
        self.waiting = self.waiting.min(other.waiting);
        self.recallable = self.recallable.max(other.recallable);
        match &self.prefetchers {
            Prefetchers::Nobody => self.prefetchers = other.prefetchers.clone(),
            Prefetchers::One(only) if !other.prefetchers.has_other_than(only) => {}
            _ => self.prefetchers = Prefetchers::Several,
        }
    }
}

impl Profile {
    fn of(worker: &WorkerRow, epoch: LeaderEpoch) -> Profile {
        Profile {
            is_ready: worker.is_ready(epoch),
            is_draining: worker.is_draining,
            is_schedulable: worker.is_schedulable(epoch),
            cpu_millis: worker.cpu_millis,
            resources: worker.resources.clone(),
            labels: worker.labels.clone(),
            namespaces: match &worker.namespaces {
                NamespaceSet::All => None,
                NamespaceSet::Only(names) => Some(names.clone()),
            },
        }
    }

    /// The keys of `WorkerIndex::counts` under which the worker is counted.
    fn count_keys(&self) -> Vec<Option<Namespace>> {
        match &self.namespaces {
            None => vec![None],
            Some(names) => names.iter().cloned().map(Some).collect(),
        }
    }
}

impl WorkerIndex {
    pub(super) fn build(state: &SchedulerState) -> WorkerIndex {
        let mut index = WorkerIndex::default();
        for (worker, _) in state.workers.iter() {
            index.update(state, worker);
        }
        index
    }

    /// The workers that serve a namespace.
    pub fn count(&self, namespace: &Namespace) -> WorkerCount {
        let under = |key| self.counts.get(&key).copied().unwrap_or_default();
        let shared = under(None);
        let dedicated = under(Some(namespace.clone()));
        WorkerCount {
            all: shared.all + dedicated.all,
            schedulable: shared.schedulable + dedicated.schedulable,
        }
    }

    /// All workers, in groups whose members would take the same trials if they were idle.
    pub fn groups(&self) -> impl Iterator<Item = &SortedSet<WorkerNo>> {
        self.by_profile.values()
    }

    /// Indexes a worker as it is now. Returns whether more than its load has changed.
    pub(super) fn update(&mut self, state: &SchedulerState, worker: WorkerNo) -> bool {
        let row = state.workers.find(worker);
        let profile = row.map(|row| Profile::of(row, state.leader_epoch));
        let has_new_profile = self.profiles.get(&worker) != profile.as_ref();
        if has_new_profile {
            self.remove_profile(worker);
            if let Some(profile) = profile {
                self.add_profile(worker, profile);
            }
            self.by_size.set(worker, row.map(|row| state.size_of(row)));
        }

        let size = self.by_size.get(worker).filter(|size| size.connected > 0);
        let load = row.zip(size).map(|(row, size)| state.load_of(row, size));
        if self.candidates.get(worker).is_some() {
            self.candidates.set(worker, load.clone());
        }
        self.by_load.set(worker, load);
        has_new_profile
    }

    fn add_profile(&mut self, worker: WorkerNo, profile: Profile) {
        self.schedulable += usize::from(profile.is_schedulable);
        for key in profile.count_keys() {
            let count = self.counts.entry(key).or_default();
            count.all += 1;
            count.schedulable += usize::from(profile.is_schedulable);
        }
        self.by_profile
            .entry(profile.clone())
            .or_default()
            .insert(worker);
        self.profiles.insert(worker, profile);
    }

    fn remove_profile(&mut self, worker: WorkerNo) {
        let Some(profile) = self.profiles.remove(&worker) else {
            return;
        };
        self.schedulable -= usize::from(profile.is_schedulable);
        for key in profile.count_keys() {
            let count = self.counts.entry(key.clone()).or_default();
            count.all -= 1;
            count.schedulable -= usize::from(profile.is_schedulable);
            if count.all == 0 {
                self.counts.remove(&key);
            }
        }
        super::remove_from_group(&mut self.by_profile, &profile, &worker);
    }

    pub(super) fn add_candidate(&mut self, worker: WorkerNo) {
        self.candidates
            .set(worker, self.by_load.get(worker).cloned());
    }
}

impl SchedulerState {
    fn size_of(&self, worker: &WorkerRow) -> WorkerSize {
        let total = Room::total_of(worker);
        let connected = u64::from(worker.is_ready(self.leader_epoch));
        let resources = Allocation {
            cpu_millis: total.cpu_millis,
            gpu_millis: amount_of(&worker.resources, GPUS).saturating_mul(WHOLE_GPU),
            memory: total.memory,
        };
        WorkerSize {
            is_schedulable: worker.is_schedulable(self.leader_epoch),
            total,
            connected,
            connected_resources: resources.times(connected),
        }
    }

    fn load_of(&self, worker: &WorkerRow, size: &WorkerSize) -> WorkerLoad {
        let is_full =
            worker.free_cpu_millis() == 0 || worker.has_prefetched() || worker.runs_isolated();
        let free = if size.is_schedulable && !is_full {
            Room::free_on(worker, size.total)
        } else {
            Room::default()
        };

        let reserved = worker.reserved_for.iter().map(|(namespace, reservation)| {
            let holder = &self.placer.classes[reservation.class];
            // Once the holder fits, its own search must find the room.
            let holder_fits = holder.free_capacity(worker) > 0;
            ReservedRoom {
                namespace: namespace.clone(),
                up_to: reservation.up_to,
                left: if holder_fits {
                    free
                } else {
                    free.beside(holder)
                },
            }
        });

        let prefetched = worker.leases - worker.charged;
        let prefetchers = match self.leases.live(Fence(worker.first_prefetched)) {
            Some(lease) => Prefetchers::One(self.placer.classes[lease.class].namespace.clone()),
            None => Prefetchers::Nobody,
        };
        WorkerLoad {
            total: if size.is_schedulable {
                size.total
            } else {
                Room::default()
            },
            free,
            overcommitted_millis: worker.overcommitted_millis.clone(),
            reserved: reserved.collect(),
            is_unreserved: worker.reserved_for.is_empty(),
            prefetched,
            recallable: if worker.recalled == 0 { prefetched } else { 0 },
            prefetchers,
            waiting: worker.waiting.len(),
        }
    }

    /// What a trial of the class needs if it starts now.
    pub(super) fn need_of(&self, class: ClassNo) -> Room {
        Room::needed_by(&self.placer.classes[class]).starting_at(self.log_time())
    }

    /// Whether some worker takes trials of the class once it has capacity. A step with `nodes` needs
    /// that many.
    pub(crate) fn has_usable_worker(&self, class: ClassNo) -> bool {
        let namespace = &self.placer.classes[class].namespace;
        match self.workers_needed(class) {
            1 => self.any_usable_worker(class, |_| true),
            needed => self
                .usable_workers(class, namespace)
                .nth(needed - 1)
                .is_some(),
        }
    }

    pub(super) fn any_usable_worker(
        &self,
        class: ClassNo,
        accept: impl Fn(WorkerNo) -> bool,
    ) -> bool {
        let need = self.need_of(class);
        let class = &self.placer.classes[class];
        self.placer.workers.by_size.any(
            |size| size.may_take(&need),
            |worker| self.is_usable(self.workers.get(worker), class) && accept(worker),
        )
    }

    /// The workers that take trials of the class, and also serve `namespace`, by number.
    pub(crate) fn usable_workers(
        &self,
        class: ClassNo,
        namespace: &Namespace,
    ) -> impl Iterator<Item = WorkerNo> {
        let mut need = self.need_of(class);
        need.widen(&Room::in_namespace(namespace));
        let class = &self.placer.classes[class];
        self.placer.workers.by_size.ranked(
            move |size| size.may_take(&need).then_some(()),
            move |worker| {
                let row = self.workers.get(worker);
                self.is_usable(row, class) && row.namespaces.contains(namespace)
            },
        )
    }

    /// The workers with the resources and labels for the class, even if they take no trials now.
    /// The one with the most memory comes first.
    pub(crate) fn fitting_workers(&self, class: ClassNo) -> impl Iterator<Item = WorkerNo> {
        let need = self.need_of(class).without_time_limit();
        let class = &self.placer.classes[class];
        self.placer.workers.by_size.ranked(
            move |size| {
                size.total
                    .covers(&need)
                    .then_some(Reverse(size.total.memory))
            },
            move |worker| class.fits(self.workers.get(worker)),
        )
    }

    /// The workers that a namespace may use and know of, by number.
    pub(crate) fn serving_workers(&self, namespace: &Namespace) -> impl Iterator<Item = WorkerNo> {
        let need = Room::in_namespace(namespace);
        self.placer.workers.by_size.ranked(
            move |size| size.total.covers(&need).then_some(()),
            move |worker| self.workers.get(worker).namespaces.contains(namespace),
        )
    }
}
