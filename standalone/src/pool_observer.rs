//! Tells the scheduler of a local run how many pool slots other runs are using.
//!
//! Local runs share the slots of a pool through lock files, which the scheduler normally ignores.
//! But a Python step keeps its slot while it waits for functions that it has called. The scheduler
//! then needs to know about the pool: it must not give the CPUs that those calls need to steps that
//! cannot get a slot, and it must fail a call that can never get one.
//!
//! The same thread drives `wait_observer`, which finds deadlocks between runs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use dagmar_agent::executor::gpus::GpuRegistry;
use dagmar_environment::local::pool_locks;
use dagmar_raft_io::handle::{DriverHandle, DriverStopped};
use dagmar_scheduler::command::ObservedPool;
use dagmar_state_machine::command::Command;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph;
use dagmar_types::ids::RunId;
use dagmar_types::pool::PoolId;

use crate::wait_observer::WaitObserver;

/// The pools are polled, because nothing reports that another process has taken a file lock.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

struct PoolObserver {
    coordinator: DriverHandle,
    locks: PathBuf,
    waits: WaitObserver,
}

/// Starts a thread that ends soon after the coordinator has stopped.
pub(crate) fn start(
    coordinator: DriverHandle,
    locks: PathBuf,
    gpus: Arc<GpuRegistry>,
) -> io::Result<()> {
    let mut observer = PoolObserver {
        coordinator,
        waits: WaitObserver::new(locks.clone(), gpus)?,
        locks,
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
    for pool in SortedSet::from_iter(concurrent.filter_map(PoolId::of)) {
        let _ = coordinator.propose(Command::ObservePool(observe(locks, pool.name, run)));
    }
}

impl PoolObserver {
    fn report_changes(&mut self) -> Result<(), DriverStopped> {
        for pool in self.coordinator.read(|state| state.pools_to_observe())? {
            let observed = observe(&self.locks, pool.known.name.clone(), &pool.run);
            if observed != pool.known {
                self.coordinator.propose(Command::ObservePool(observed))?;
            }
        }
        self.waits.poll(&self.coordinator)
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
        size: Some(others.pool_size),
        used_elsewhere: others.held,
    }
}
