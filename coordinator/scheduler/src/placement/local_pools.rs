//! The pools of a local run, which it shares with the other runs of its directory through locks.
//!
//! The scheduler normally ignores these pools: a trial gets its lease, and then waits on the worker
//! for a lock. That can deadlock if the lock belongs to a step that waits for other steps, because
//! the leased trial keeps the CPUs that those need. So the run reports such a pool to its scheduler.
//! It also reports the pools of tasks with `concurrency`, whose waiting trials would fill every CPU
//! with a process.

use dagmar_state_types::effect::ApplyOutput;
use dagmar_state_types::reply::Reply;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Fence, RunId};
use dagmar_types::namespace::Namespace;
use dagmar_types::pool::PoolId;

use crate::command::ObservedPool;
use crate::state::SchedulerState;

/// A pool that a local run has to report with `Command::ObservePool`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolToObserve {
    pub run: RunId,
    /// What the scheduler knows so far.
    pub known: ObservedPool,
}

impl SchedulerState {
    /// The pools in which a waiting step holds a slot, those of tasks with `concurrency`, and those
    /// that were reported before.
    pub fn pools_to_observe(&self) -> Vec<PoolToObserve> {
        // The state of a local run has no other run.
        let Some((_, run)) = self.runs.unarchived().next() else {
            return Vec::new();
        };
        let placer = &self.placer;
        let namespace = &Namespace::DEFAULT;
        let reported = placer.pools.sizes[namespace].keys();
        let mut pools: SortedSet<PoolId> = reported.map(|name| PoolId::pool(name)).collect();
        for (pool, usage) in &placer.pools.usage[namespace] {
            // The scheduler knows the size of a mutex.
            if !pool.is_mutex && !usage.leases.is_disjoint(&placer.waiting_leases) {
                pools.insert(pool.clone());
            }
        }
        if run.graph.highest_concurrency > 1 {
            let concurrent = run
                .graph
                .tasks
                .iter()
                .filter(|task| task.concurrency().is_some());
            pools.extend(concurrent.filter_map(|task| PoolId::of(task)));
        }

        let describe = |pool: PoolId| PoolToObserve {
            run: run.id.clone(),
            known: ObservedPool {
                size: placer.pools.size(namespace, &pool),
                used_elsewhere: placer.pools.used_elsewhere(&pool),
                name: pool.name,
            },
        };
        pools.into_iter().map(describe).collect()
    }

    /// Records the size of a pool and its use by other runs. If the pool is then oversubscribed,
    /// asks the worker to return the leases that have not started.
    pub fn on_pool_observed(&mut self, observed: ObservedPool, out: &mut ApplyOutput) -> Reply {
        let namespace = &Namespace::DEFAULT;
        let pool = PoolId::pool(&observed.name);
        self.placer
            .set_pool(namespace, observed.name, observed.size);
        let pools = &mut self.placer.pools;
        pools
            .used_by_other_runs
            .insert(pool.clone(), observed.used_elsewhere);

        let wanted = pools
            .used(namespace, &pool)
            .saturating_add(observed.used_elsewhere);
        if wanted > pools.limit(namespace, &pool)
            && let Some(usage) = pools.usage[namespace].get(&pool)
        {
            // Only the worker knows which leases lack their lock. It keeps those that have started.
            let leases = usage.leases.difference(&self.placer.waiting_leases);
            let fences: Vec<Fence> = leases.copied().collect();
            for fence in fences {
                self.recall_lease(fence, out);
            }
        }
        Reply::Done
    }
}
