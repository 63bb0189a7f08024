//! Reports the pools of a namespace to users.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::Graph;
use dagmar_types::pool::{HOLDERS_LISTED_MAX, PoolId, PoolOccupancy};
use dagmar_types::step_path::format_step_reference;

use super::NamespaceRunsView;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolView {
    pub name: String,
    pub occupancy: PoolOccupancy,
    /// Steps that are ready, and have no slot yet.
    pub waiting: u64,
}

impl NamespaceRunsView<'_> {
    /// The pools that are defined, in use or waited for, by name. Mutexes are not listed.
    pub fn pools(self) -> Vec<PoolView> {
        let pools = &self.state.placer.pools;
        let used = pools.usage[self.namespace]
            .keys()
            .filter(|pool| !pool.is_mutex)
            .map(|pool| &pool.name);
        let mut waiting_by_pool: SortedMap<&String, u64> = pools.sizes[self.namespace]
            .keys()
            .chain(used)
            .map(|name| (name, 0))
            .collect();

        let placer = &self.state.placer;
        for ((namespace, pool), classes) in &placer.waiting.by_pool {
            if namespace == self.namespace && !pool.is_mutex {
                let ready = classes.iter().map(|class| placer.classes[*class].ready);
                waiting_by_pool.insert(&pool.name, ready.sum());
            }
        }

        let view = |(name, waiting): (&String, u64)| PoolView {
            name: name.clone(),
            occupancy: self.pool_occupancy(&PoolId::pool(name)),
            waiting,
        };
        waiting_by_pool.into_iter().map(view).collect()
    }

    pub fn pool_occupancy(self, pool: &PoolId) -> PoolOccupancy {
        let pools = &self.state.placer.pools;
        let mut holders = Vec::new();
        if let Some(usage) = pools.usage[self.namespace].get(pool) {
            let leases = usage
                .leases
                .iter()
                .filter_map(|fence| self.state.leases.live(*fence));
            for lease in leases.take(HOLDERS_LISTED_MAX) {
                let run = self.state.runs.get(lease.run_index);
                holders.push(format_step_reference(&run.id, &run.path(lease.node)));
            }
        }

        PoolOccupancy {
            size: pools.size(self.namespace, pool),
            rate: pools.rate(self.namespace, pool),
            used: pools.used(self.namespace, pool),
            holders,
        }
    }

    /// The sorted names of the pools that the graph uses and that are not defined.
    pub fn undefined_pools(self, graph: &Graph) -> Vec<String> {
        let names: SortedSet<_> = graph
            .tasks
            .iter()
            .filter_map(|task| task.pool.as_ref())
            .collect();
        names
            .into_iter()
            .filter(|name| !self.state.placer.pools.sizes[self.namespace].contains_key(*name))
            .cloned()
            .collect()
    }
}
