//! Tells the scheduler of a local run about the pools in which its waiting steps hold slots.
//!
//! The pools of a directory are lock files, of which a scheduler normally knows nothing. But a
//! function keeps its slot while it awaits its calls. The scheduler must then not give the CPUs of
//! those calls to steps that only wait for a slot, and it must fail a call that can never get one.
//!
//! Several runs can also block each other. So each publishes its *stalled* slots, whose holders
//! wait for a call that needs another slot. The other runs do not count on these becoming free.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use dagmar_common::graph;
use dagmar_common::ids::RunId;
use dagmar_common::pool::PoolId;
use dagmar_coordinator::raft::handle::{DriverHandle, DriverStopped};
use dagmar_coordinator_core::command::{Command, ObservedPool};
use dagmar_coordinator_core::query::PoolToObserve;
use dagmar_worker::pool_locks::{self, StalledSlots};

/// The pools are polled, because nothing reports that another process has taken a file lock.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

struct PoolObserver {
    coordinator: DriverHandle,
    locks: PathBuf,
    /// What this run has published, by the name of the pool.
    published: BTreeMap<String, StalledSlots>,
}

/// Starts a thread that ends soon after the coordinator has stopped.
pub(crate) fn start(coordinator: DriverHandle, locks: PathBuf) -> io::Result<()> {
    let mut observer = PoolObserver {
        coordinator,
        locks,
        published: BTreeMap::new(),
    };
    thread::Builder::new()
        .name("pool-observer".to_owned())
        .spawn(move || {
            loop {
                thread::sleep(POLL_INTERVAL);
                if observer.report_changes().is_err() {
                    return;
                }
            }
        })?;
    Ok(())
}

/// Reports the pools of the tasks with `concurrency` before their run is submitted. By the first
/// poll, the scheduler would have started a process on every CPU, mostly to wait for slots.
pub(crate) fn report_before_launch(
    coordinator: &DriverHandle,
    locks: &Path,
    run: &RunId,
    graph: &[u8],
) {
    // Most directories have no pools, and a large graph takes long to decode.
    if !pool_locks::pools_directory(locks).exists() {
        return;
    }
    // The launch itself reports an invalid graph, and a coordinator that has stopped.
    let Ok(graph) = graph::decode(graph) else {
        return;
    };
    let concurrent = graph
        .tasks
        .iter()
        .filter(|task| task.concurrency().is_some());
    for pool in BTreeSet::from_iter(concurrent.filter_map(PoolId::of)) {
        let _ = coordinator.propose(Command::ObservePool(observe(locks, pool.name, run)));
    }
}

impl PoolObserver {
    fn report_changes(&mut self) -> Result<(), DriverStopped> {
        for pool in self.coordinator.read(|state| state.pools_to_observe())? {
            self.publish_stalled(&pool);
            let observed = observe(&self.locks, pool.known.name.clone(), &pool.run);
            if observed != pool.known {
                self.coordinator.propose(Command::ObservePool(observed))?;
            }
        }
        Ok(())
    }

    fn publish_stalled(&mut self, pool: &PoolToObserve) {
        let name = &pool.known.name;
        let published = self.published.get(name).map_or(0, |slots| slots.count);
        if published == pool.stalled_slots {
            return;
        }
        self.published.remove(name);
        // After an error, the next poll tries again.
        if pool.stalled_slots > 0
            && let Ok(slots) =
                StalledSlots::publish(&self.locks, name, &pool.run, pool.stalled_slots)
        {
            self.published.insert(name.clone(), slots);
        }
    }
}

fn observe(locks: &Path, name: String, run: &RunId) -> ObservedPool {
    let Some(others) = pool_locks::use_by_other_runs(locks, &name, run) else {
        return ObservedPool {
            name,
            size: None,
            used_elsewhere: 0,
        };
    };
    ObservedPool {
        name,
        size: Some(others.pool_size.saturating_sub(others.stalled)),
        used_elsewhere: others.held.saturating_sub(others.stalled),
    }
}
