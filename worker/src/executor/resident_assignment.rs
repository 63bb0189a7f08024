//! Which resident process serves a trial, and when such processes exit (decision 0069).
//!
//! Trials that can share a process form a *group*. A group has *pools*, for which the supervisor
//! starts processes as it needs them. Usually one pool takes all trials of its group. But a process
//! that holds resources or has a directory is a pool of its own, and takes one trial at a time. The
//! other trials wait here for whichever is free first, so that none is stuck behind a slow one.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher, RandomState};
use std::sync::Arc;

use dagmar_common::graph::{PythonFunction, Task, amount_of};
use dagmar_common::ids::{Fence, RunNo};
use dagmar_common::lease::StartTrial;
use dagmar_common::limits::IDLE_RESIDENT_GROUPS_MAX;
use dagmar_common::record::compare::wildcard_path;

use crate::stages::{ResidentFiles, Stages};
use crate::task::resident_functions::process_arguments;

/// The resident processes of a worker. Its pools outlive a supervisor; their processes do not.
#[derive(Default)]
pub struct Residents {
    cpu_millis: u32,
    /// The worker's other resources.
    totals: Vec<(String, u64)>,
    groups: HashMap<GroupKey, Group>,
    /// The group and the pool of each trial that has one.
    assigned: HashMap<Fence, (GroupKey, u64)>,
    /// The hash of the `env` of the first trial of each step, by its wildcard path.
    step_variables: HashMap<(RunNo, String), u64>,
    /// Counts the uses of pools.
    clock: u64,
    /// Released pools, until the supervisor is notified.
    released: Vec<Arc<ResidentFiles>>,
}

type GroupKey = (RunNo, u64);

/// A trial that can be prepared, and the files of its pool.
pub type Assignment = (StartTrial, Arc<ResidentFiles>);

struct Group {
    function: String,
    /// What each process holds.
    amounts: Vec<(String, u64)>,
    has_directories: bool,
    /// The number of trials that can run at once.
    pools_max: usize,
    pools: Vec<Pool>,
    waiting: VecDeque<StartTrial>,
    /// Whether its processes exit once they have no trial.
    is_released: bool,
}

struct Pool {
    files: Arc<ResidentFiles>,
    trials: usize,
    last_used: u64,
}

impl Group {
    fn has_one_pool(&self) -> bool {
        self.amounts.is_empty() && !self.has_directories
    }

    fn is_idle(&self) -> bool {
        self.pools.iter().all(|pool| pool.trials == 0)
    }
}

impl Residents {
    pub fn new(cpu_millis: u32, totals: Vec<(String, u64)>) -> Self {
        Residents {
            cpu_millis,
            totals,
            ..Residents::default()
        }
    }

    /// Adds a trial, and returns it unless it has to wait for a process.
    pub fn admit(
        &mut self,
        start: StartTrial,
        stages: &Stages,
        function: &PythonFunction,
    ) -> Option<Assignment> {
        let has_directories = stages.uses_workspace(&start);
        let key = self.key_of(&start, function, has_directories);
        let task = &start.task;
        let pools_max = self.cpu_millis.checked_div(task.resources.cpu_millis);
        let group = self.groups.entry(key).or_insert_with(|| Group {
            function: function.path.clone(),
            amounts: task.placement.amounts.clone(),
            has_directories,
            pools_max: pools_max.map_or(usize::MAX, |count| count.max(1) as usize),
            pools: Vec::new(),
            waiting: VecDeque::new(),
            is_released: false,
        });
        group.is_released = false;
        group.waiting.push_back(start);
        self.assign_next(key, stages)
    }

    /// Frees the pool of a trial that has left this worker, and returns the trial that is next.
    pub fn end(&mut self, fence: Fence, stages: &Stages) -> Option<Assignment> {
        let (key, id) = self.assigned.remove(&fence)?;
        let pools = &mut self.groups.get_mut(&key)?.pools;
        let index = pools.iter().position(|pool| pool.files.pool == id)?;
        pools[index].trials -= 1;
        if pools[index].files.is_abandoned() {
            self.released.push(pools.remove(index).files);
        }
        let next = self.assign_next(key, stages);
        if next.is_none() {
            self.release_surplus(key);
        }
        next
    }

    /// Removes a trial that waits for a process; false if it does not.
    pub fn withdraw(&mut self, fence: Fence) -> bool {
        self.groups.values_mut().any(|group| {
            let index = group.waiting.iter().position(|start| start.fence == fence);
            index
                .and_then(|index| group.waiting.remove(index))
                .is_some()
        })
    }

    pub fn pool_of(&self, fence: Fence) -> Option<u64> {
        self.assigned.get(&fence).map(|(_, pool)| *pool)
    }

    /// Releases the pools of a function once they have no trial. Returns those that are busy, but
    /// may have idle processes.
    pub fn release(&mut self, run: RunNo, function: &str) -> Vec<u64> {
        let mut busy = Vec::new();
        for (_, group) in self.groups.iter_mut().filter(|(key, _)| key.0 == run) {
            if group.function == function {
                group.is_released = true;
                if group.has_one_pool() && !group.is_idle() {
                    busy.extend(group.pools.iter().map(|pool| pool.files.pool));
                }
            }
        }
        self.release_idle(|_, group, _| group.is_released);
        busy
    }

    /// Releases idle pools, the least recently used first, until the resources of `task` fit
    /// beside those of the other pools and of the `running` trials.
    pub fn make_room<'a>(
        &mut self,
        (fence, task): (Fence, &'a Task),
        running: impl Iterator<Item = (Fence, &'a Task)>,
    ) {
        if self.groups.values().all(|group| group.amounts.is_empty()) {
            return;
        }
        let trials = running.chain([(fence, task)]);
        let fresh: Vec<_> = trials
            .filter(|(fence, _)| !self.assigned.contains_key(fence))
            .collect();
        for (name, _) in &task.placement.amounts {
            let held = |group: &Group| amount_of(&group.amounts, name);
            let of_trials = fresh
                .iter()
                .map(|(_, task)| amount_of(&task.placement.amounts, name));
            let of_trials = of_trials.fold(0, u64::saturating_add);
            loop {
                let of_pools = self.groups.values();
                let of_pools =
                    of_pools.map(|group| held(group).saturating_mul(group.pools.len() as u64));
                if of_pools.fold(of_trials, u64::saturating_add) <= amount_of(&self.totals, name) {
                    break;
                }
                if !self.release_oldest_holder(name) {
                    break;
                }
            }
        }
    }

    /// The resources that the idle processes hold.
    pub fn idle_amounts(&self) -> BTreeMap<String, u64> {
        let mut amounts = BTreeMap::<String, u64>::new();
        for group in self.groups.values() {
            let idle_pools = group.pools.iter().filter(|pool| pool.trials == 0).count() as u64;
            for (resource, amount) in &group.amounts {
                let total = amounts.entry(resource.clone()).or_default();
                *total = total.saturating_add(amount.saturating_mul(idle_pools));
            }
        }
        amounts.retain(|_, amount| *amount > 0);
        amounts
    }

    /// Releases the least recently used idle pool that holds a resource; false if there is none.
    pub fn release_oldest_holder(&mut self, resource: &str) -> bool {
        let oldest = self.idle_holders(resource).map(|pool| pool.last_used).min();
        let Some(oldest) = oldest else { return false };
        self.release_idle(|_, _, pool| pool.last_used == oldest);
        true
    }

    fn idle_holders(&self, resource: &str) -> impl Iterator<Item = &Pool> {
        self.groups.values().flat_map(move |group| {
            let amount = amount_of(&group.amounts, resource);
            group
                .pools
                .iter()
                .filter(move |pool| amount > 0 && pool.trials == 0)
        })
    }

    /// Takes the pools that the supervisor has to release.
    pub fn take_released(&mut self) -> Vec<Arc<ResidentFiles>> {
        std::mem::take(&mut self.released)
    }

    /// Gives the first waiting trial of a group a pool, if one is free or can be added.
    fn assign_next(&mut self, key: GroupKey, stages: &Stages) -> Option<Assignment> {
        let group = self
            .groups
            .get_mut(&key)
            .filter(|group| !group.waiting.is_empty())?;
        let is_shared = group.has_one_pool();
        let free = group
            .pools
            .iter()
            .enumerate()
            .filter(|(_, pool)| is_shared || pool.trials == 0);
        let index = match free.max_by_key(|(_, pool)| pool.last_used) {
            Some((index, _)) => index,
            None if group.pools.len() < group.pools_max => {
                // Random, because the supervisor may still have pools of an earlier daemon.
                let id = RandomState::new().hash_one(self.clock);
                let files = stages.resident_files(id, group.has_directories);
                group.pools.push(Pool {
                    files,
                    trials: 0,
                    last_used: 0,
                });
                group.pools.len() - 1
            }
            None => return None,
        };

        let start = group.waiting.pop_front()?;
        let pool = &mut group.pools[index];
        self.clock += 1;
        pool.trials = pool.trials + 1;
        pool.last_used = self.clock;
        self.assigned.insert(start.fence, (key, pool.files.pool));
        Some((start, pool.files.clone()))
    }

    /// Releases what is not needed after a trial of this group has ended.
    fn release_surplus(&mut self, key: GroupKey) {
        if self
            .groups
            .get(&key)
            .is_some_and(|group| group.is_released || group.pools.is_empty())
        {
            self.release_idle(|_, group, _| group.is_released);
        }

        let idle = || self.groups.iter().filter(|(_, group)| group.is_idle());
        if self.groups.len() > IDLE_RESIDENT_GROUPS_MAX && idle().count() > IDLE_RESIDENT_GROUPS_MAX
        {
            let last_used = |group: &Group| group.pools.iter().map(|pool| pool.last_used).max();
            let oldest = idle()
                .min_by_key(|(_, group)| last_used(group))
                .map(|(key, _)| *key);
            self.release_idle(|key, _, _| Some(key) == oldest);
        }
    }

    fn release_idle(&mut self, is_selected: impl Fn(GroupKey, &Group, &Pool) -> bool) {
        for (key, group) in &mut self.groups {
            let is_released = |pool: &Pool| pool.trials == 0 && is_selected(*key, group, pool);
            let selected: Vec<usize> = (0..group.pools.len())
                .rev()
                .filter(|index| is_released(&group.pools[*index]))
                .collect();
            self.released.extend(
                selected
                    .into_iter()
                    .map(|index| group.pools.remove(index).files),
            );
        }

        self.groups.retain(|_, group| !group.pools.is_empty());
        self.step_variables
            .retain(|(run, _), _| self.groups.keys().any(|key| key.0 == *run));
    }

    /// Everything that a process takes from its first trial, and cannot change for the next.
    fn key_of(&mut self, start: &StartTrial, function: &PythonFunction, is_copy: bool) -> GroupKey {
        let task = &*start.task;
        let mut hasher = DefaultHasher::new();
        let environment = &task.environment;
        let PythonFunction {
            path,
            interpreter,
            import_as,
            conversion,
            ..
        } = function;
        (path, interpreter, import_as, conversion).hash(&mut hasher);
        (&environment.python, &environment.working_dir, &task.secrets).hash(&mut hasher);
        (task.resources, &task.placement.amounts, task.is_traced()).hash(&mut hasher);
        (start.code_snapshot, start.in_place_snapshot, is_copy).hash(&mut hasher);
        for (name, value) in process_arguments(task, &start.scope) {
            (name, value.raw_json()).hash(&mut hasher);
        }

        // The placeholders are already replaced, so the items of one step may differ in `env`.
        if !environment.env.is_empty() {
            let step = (start.name.run, wildcard_path(&start.name.path));
            let first = self.step_variables.entry(step).or_insert_with(|| {
                let mut hasher = DefaultHasher::new();
                environment.env.hash(&mut hasher);
                hasher.finish()
            });
            first.hash(&mut hasher);
        }
        (start.name.run, hasher.finish())
    }
}

#[cfg(test)]
mod tests;
