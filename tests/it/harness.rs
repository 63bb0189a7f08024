//! Tests of the harness itself.

use dagmar_supervisor::procfs;

use crate::support::cluster::{Cluster, IDLE_PIPELINE};
use crate::support::project::{RunningCommand, wait_until};

#[test]
fn a_dropped_cluster_leaves_no_zombie() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    let daemons = cluster.coordinator.iter().chain(&cluster.worker);
    let pids = Vec::from_iter(daemons.map(RunningCommand::id));
    drop(cluster);
    for pid in pids {
        wait_until("the daemon is reaped", || {
            procfs::stat(pid).is_none().then_some(())
        });
    }
}
