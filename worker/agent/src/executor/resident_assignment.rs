//! Assigns trials to resident processes, and decides when those exit.
//!
//! A resident process does the setup of a function, such as its imports or loading a model, once.
//!
//! Trials that can share a process form a group. A group has sets of interchangeable processes,
//! which the supervisor starts as it needs them. Usually one set takes all trials of its group. But
//! a process that holds resources or has a directory is a set of its own, and takes one trial at a
//! time. The other trials wait here for whichever is free first, so that none is stuck behind a
//! slow one.
//!
//! With `concurrency`, each process is a set of its own too, but takes many trials at once. The
//! coordinator says which ones, because it has charged their resources together.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher, RandomState};
use std::sync::Arc;

use dagmar_environment::task::resident_functions::resident_kind;
use dagmar_files::{ResidentFiles, Stages};
use dagmar_supervisor::protocol::ResidentKind;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{GPU_SHARE, Task, amount_of};
use dagmar_types::ids::{Fence, RunNo};
use dagmar_types::lease::StartTrial;
use dagmar_types::limits::IDLE_RESIDENT_GROUPS_MAX;
use dagmar_types::step_path::wildcard_path;

use crate::executor::gpus::GpuAllocator;

/// The resident processes of a worker. Its sets outlive a supervisor; their processes do not.
#[derive(Default)]
pub struct Residents {
    cpu_millis: u32,
    /// The worker's other resources.
    totals: Vec<(String, u64)>,
    gpus: GpuAllocator,
    groups: HashMap<GroupKey, Group>,
    /// The group and the set of each trial that has one.
    assigned: HashMap<Fence, (GroupKey, u64)>,
    /// The hash of the `env` of the first trial of each step, by its wildcard path.
    step_variables: HashMap<(RunNo, String), u64>,
    /// A logical clock, which advances whenever a trial is assigned to a set.
    clock: u64,
    /// Released sets, until the supervisor is notified.
    released: Vec<Arc<ResidentFiles>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct GroupKey {
    run: RunNo,
    /// See [`Residents::key_of`].
    process_hash: u64,
}

/// What happens next to a trial that the agent has admitted.
pub enum Admitted {
    /// The trial gets a process of its own.
    Fresh(StartTrial),
    Resident(Assignment),
}

/// A trial that can be prepared, and the files of its set.
pub struct Assignment {
    pub(crate) start: StartTrial,
    pub(crate) files: Arc<ResidentFiles>,
}

struct Group {
    function: String,
    /// What each process holds.
    amounts: Vec<(String, u64)>,
    has_directories: bool,
    kind: ResidentKind,
    /// The number of trials that can run at once.
    sets_max: usize,
    sets: Vec<ProcessSet>,
    waiting: VecDeque<StartTrial>,
    /// Whether its processes exit once they have no trial.
    is_released: bool,
    /// Whether a short call has crashed a process that had served another one.
    has_crashed: bool,
}

struct ProcessSet {
    files: Arc<ResidentFiles>,
    trials: usize,
    /// The [`StartTrial::process`] of its latest trial.
    process: Option<Fence>,
    /// The value of `Residents::clock` when the set last got a trial. No two sets have the same.
    last_used: u64,
}

impl Group {
    fn shares_one_set(&self) -> bool {
        self.amounts.is_empty() && !self.has_directories && self.kind != ResidentKind::Concurrent
    }

    /// The index of the set that can take a trial with this [`StartTrial::process`].
    fn free_set(&self, process: Option<Fence>) -> Option<usize> {
        if process.is_some()
            && let Some(index) = self.sets.iter().position(|set| set.process == process)
        {
            return Some(index);
        }
        let sets = self.sets.iter().enumerate();
        let free = sets.filter(|(_, set)| self.shares_one_set() || set.trials == 0);
        let (index, _) = free.max_by_key(|(_, set)| set.last_used)?;
        Some(index)
    }

    fn is_idle(&self) -> bool {
        self.sets.iter().all(|set| set.trials == 0)
    }
}

impl Residents {
    pub fn new(cpu_millis: u32, totals: Vec<(String, u64)>, gpus: GpuAllocator) -> Self {
        Residents {
            cpu_millis,
            totals,
            gpus,
            ..Residents::default()
        }
    }

    /// Queues a trial in its group, unless it needs a process of its own. Returns the trial that can
    /// go on now, if any.
    pub fn admit(&mut self, start: StartTrial, stages: &Stages) -> Option<Admitted> {
        let Some((function, kind)) = start.task.reusable_function().zip(resident_kind(&start))
        else {
            return Some(Admitted::Fresh(start));
        };
        let has_directories = stages.uses_workspace(&start);
        let key = self.key_of(&start, kind, has_directories);
        let task = &start.task;
        let sets_max = self.cpu_millis.checked_div(task.resources.cpu_millis);
        let group = self.groups.entry(key).or_insert_with(|| Group {
            function: function.to_owned(),
            amounts: task.placement.amounts.clone(),
            has_directories,
            kind,
            sets_max: sets_max.map_or(usize::MAX, |count| count.max(1) as usize),
            sets: Vec::new(),
            waiting: VecDeque::new(),
            is_released: false,
            has_crashed: false,
        });
        if group.has_crashed {
            return Some(Admitted::Fresh(start));
        }

        group.is_released = false;
        // Such a trial keeps its process while it waits without CPUs, perhaps for a recursive call.
        if start.added_work.is_some() {
            group.sets_max = usize::MAX;
        }
        group.waiting.push_back(start);
        self.assign_next(key, stages).map(Admitted::Resident)
    }

    /// Gives the later trials of this trial's group a process each, if they are short calls.
    pub fn stop_sharing(&mut self, fence: Fence) {
        if let Some((key, _)) = self.assigned.get(&fence)
            && let Some(group) = self.groups.get_mut(key)
        {
            group.has_crashed = group.kind == ResidentKind::ShortCalls;
        }
    }

    /// Frees the set of a trial that has left this worker, and returns the trial that is next.
    pub fn end(&mut self, fence: Fence, stages: &Stages) -> Option<Assignment> {
        let (key, id) = self.assigned.remove(&fence)?;
        let sets = &mut self.groups.get_mut(&key)?.sets;
        let index = sets.iter().position(|set| set.files.process_set == id)?;
        sets[index].trials -= 1;
        if sets[index].trials == 0 && sets[index].files.is_abandoned() {
            self.released.push(sets.remove(index).files);
        }
        let next = self.assign_next(key, stages);
        if next.is_none() {
            self.release_surplus(key);
        }
        next
    }

    /// Removes a trial that waits for a process. Returns whether it was waiting.
    pub fn withdraw(&mut self, fence: Fence) -> bool {
        for group in self.groups.values_mut() {
            if let Some(index) = group.waiting.iter().position(|start| start.fence == fence) {
                group.waiting.remove(index);
                return true;
            }
        }
        false
    }

    pub fn process_set_of(&self, fence: Fence) -> Option<u64> {
        self.assigned.get(&fence).map(|(_, id)| *id)
    }

    /// Releases the sets of a function once they have no trial. Returns the sets that are busy, but
    /// may have idle processes.
    pub fn release(&mut self, run: RunNo, function: &str) -> Vec<u64> {
        let mut busy = Vec::new();
        for (key, group) in &mut self.groups {
            if key.run == run && group.function == function {
                group.is_released = true;
                if group.shares_one_set() && !group.is_idle() {
                    busy.extend(group.sets.iter().map(|set| set.files.process_set));
                }
            }
        }
        self.release_idle(|_, group, _| group.is_released);
        busy
    }

    /// Releases idle sets, the least recently used first, until the resources of `task` fit
    /// beside those of the other sets and of the `running` trials.
    pub fn make_room<'a>(
        &mut self,
        fence: Fence,
        task: &'a Task,
        running: impl Iterator<Item = (Fence, &'a Task)>,
    ) {
        if self.groups.values().all(|group| group.amounts.is_empty()) {
            return;
        }
        // The resources of a trial in a resident process are counted with its set.
        let trials = running.chain([(fence, task)]);
        let fresh: Vec<_> = trials
            .filter(|(fence, _)| !self.assigned.contains_key(fence))
            .collect();
        for (name, _) in &task.placement.amounts {
            // The total does not tell whether a share fits on one GPU.
            // `TrialRunner::yield_idle_gpus` handles that case.
            if name == GPU_SHARE {
                continue;
            }
            let held_by_trials = fresh
                .iter()
                .map(|(_, task)| amount_of(&task.placement.amounts, name))
                .fold(0, u64::saturating_add);
            let total = amount_of(&self.totals, name);
            while self.held_by_sets(name).saturating_add(held_by_trials) > total {
                if !self.release_oldest_holder(name) {
                    break;
                }
            }
        }
    }

    fn held_by_sets(&self, resource: &str) -> u64 {
        self.groups
            .values()
            .map(|group| {
                amount_of(&group.amounts, resource).saturating_mul(group.sets.len() as u64)
            })
            .fold(0, u64::saturating_add)
    }

    /// The resources that the idle processes hold.
    pub fn idle_amounts(&self) -> SortedMap<String, u64> {
        let mut amounts = SortedMap::<String, u64>::new();
        for group in self.groups.values() {
            let idle_sets = group.sets.iter().filter(|set| set.trials == 0).count() as u64;
            for (resource, amount) in &group.amounts {
                let total = amounts.entry(resource.clone()).or_default();
                *total = total.saturating_add(amount.saturating_mul(idle_sets));
            }
        }
        amounts.retain(|_, amount| *amount > 0);
        amounts
    }

    /// Releases the least recently used idle set that holds a resource; false if there is none.
    pub fn release_oldest_holder(&mut self, resource: &str) -> bool {
        let oldest = self.idle_holders(resource).map(|set| set.last_used).min();
        let Some(oldest) = oldest else { return false };
        // This selects exactly one set, because `last_used` is unique.
        self.release_idle(|_, _, set| set.last_used == oldest);
        true
    }

    fn idle_holders(&self, resource: &str) -> impl Iterator<Item = &ProcessSet> {
        self.groups.values().flat_map(move |group| {
            let amount = amount_of(&group.amounts, resource);
            group
                .sets
                .iter()
                .filter(move |set| amount > 0 && set.trials == 0)
        })
    }

    /// Takes the sets that the supervisor has to release.
    pub fn take_released(&mut self) -> Vec<Arc<ResidentFiles>> {
        std::mem::take(&mut self.released)
    }

    /// Gives the first waiting trial of a group a set, if one is free or can be added.
    fn assign_next(&mut self, key: GroupKey, stages: &Stages) -> Option<Assignment> {
        let group = self.groups.get_mut(&key)?;
        let next = group.waiting.front()?;
        let process = next.process;
        // A further process would wait for a GPU, take that of the next idle one, and load the model
        // again. A trial that adds work cannot wait for a process, which may be waiting for it.
        let lacks_gpus = || {
            !group.sets.is_empty()
                && next.added_work.is_none()
                && self.gpus.are_held_by_others(next)
        };
        let is_concurrent = group.kind == ResidentKind::Concurrent;
        let index = match group.free_set(process) {
            Some(index) => index,
            // The coordinator grants no trial with `concurrency` ahead of time, so none has to wait.
            None if is_concurrent || (group.sets.len() < group.sets_max && !lacks_gpus()) => {
                // Random, because the supervisor may still have sets of an earlier daemon.
                let id = RandomState::new().hash_one(self.clock);
                let files = stages.resident_files(id, group.kind, group.has_directories);
                group.sets.push(ProcessSet {
                    files,
                    trials: 0,
                    process: None,
                    last_used: 0,
                });
                group.sets.len() - 1
            }
            None => return None,
        };

        let start = group.waiting.pop_front()?;
        let set = &mut group.sets[index];
        self.clock += 1;
        set.trials += 1;
        set.process = process;
        set.last_used = self.clock;
        let files = set.files.clone();
        self.assigned.insert(start.fence, (key, files.process_set));
        Some(Assignment { start, files })
    }

    /// Releases what is not needed after a trial of this group has ended.
    fn release_surplus(&mut self, key: GroupKey) {
        let Some(group) = self.groups.get(&key) else {
            return;
        };
        let kind = group.kind;
        // A group has no sets if its last one was abandoned. `release_idle` then removes the group.
        if group.is_released || group.sets.is_empty() {
            self.release_idle(|_, group, _| group.is_released);
        }
        self.limit_idle_groups(kind);
    }

    /// Releases the least recently used idle group of a kind if too many are idle. Each kind has its
    /// own limit, so that short calls never displace a loaded model.
    fn limit_idle_groups(&mut self, kind: ResidentKind) {
        let of_kind = || self.groups.iter().filter(|(_, group)| group.kind == kind);
        let idle = || of_kind().filter(|(_, group)| group.is_idle());
        if self.groups.len() > IDLE_RESIDENT_GROUPS_MAX && idle().count() > IDLE_RESIDENT_GROUPS_MAX
        {
            let last_used = |group: &Group| group.sets.iter().map(|set| set.last_used).max();
            let oldest = idle()
                .min_by_key(|(_, group)| last_used(group))
                .map(|(key, _)| *key);
            self.release_idle(|key, _, _| Some(key) == oldest);
        }
    }

    /// Releases the selected sets that have no trial. Then forgets the groups without sets, and the
    /// step variables of runs without groups.
    fn release_idle(&mut self, is_selected: impl Fn(GroupKey, &Group, &ProcessSet) -> bool) {
        for (key, group) in &mut self.groups {
            let is_released = |set: &ProcessSet| set.trials == 0 && is_selected(*key, group, set);
            // In descending order, so that a removal does not shift the remaining indices.
            let selected: Vec<usize> = (0..group.sets.len())
                .rev()
                .filter(|index| is_released(&group.sets[*index]))
                .collect();
            for index in selected {
                self.released.push(group.sets.remove(index).files);
            }
        }

        self.groups.retain(|_, group| !group.sets.is_empty());
        self.step_variables
            .retain(|(run, _), _| self.groups.keys().any(|key| key.run == *run));
    }

    /// The group of a trial. The key hashes everything that a process takes from its first trial
    /// and cannot change for later ones. The first call for a step also records the step's `env`.
    fn key_of(&mut self, start: &StartTrial, kind: ResidentKind, uses_workspace: bool) -> GroupKey {
        let task = &*start.task;
        let mut hasher = DefaultHasher::new();
        let setup = task.process_setup(start.code_snapshot, |name| start.scope.get(name));
        setup.hash(&mut hasher);
        // A process cannot move to another directory or device.
        (start.in_place_snapshot, uses_workspace, start.shared_gpu).hash(&mut hasher);

        if !task.environment.env.is_empty() {
            self.hash_of_env(start, kind).hash(&mut hasher);
        }
        GroupKey {
            run: start.name.run,
            process_hash: hasher.finish(),
        }
    }

    fn hash_of_env(&mut self, start: &StartTrial, kind: ResidentKind) -> u64 {
        let mut hasher = DefaultHasher::new();
        start.task.environment.env.hash(&mut hasher);
        let own = hasher.finish();
        // Awaited calls have paths like the items of a map, but each can set its own `env`.
        if kind == ResidentKind::ShortCalls || start.name.call_identity.is_some() {
            return own;
        }

        // Placeholders are already replaced, so the items of a map may differ in `env`. Use that of
        // the first item for all of them, or each would need a process of its own.
        let step = (start.name.run, wildcard_path(&start.name.path));
        *self.step_variables.entry(step).or_insert(own)
    }
}

#[cfg(test)]
mod tests;
