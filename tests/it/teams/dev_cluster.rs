//! Namespaces on a development cluster, whose worker has no task user.

use crate::support::assertions::assert_success;
use crate::support::dev_cluster::DevCluster;

#[test]
fn a_development_cluster_runs_the_steps_of_every_namespace() {
    let cluster = DevCluster::with("steps: {a: {command: 'mkdir $XDG_CACHE_HOME/once'}}");
    let (address, _) = cluster.coordinator("coordinator-1");
    assert_success(cluster.dagmar(&["namespace", "create", "ml"], &address));
    for namespace in ["ml", "default"] {
        assert_success(cluster.dagmar(&["run", "--namespace", namespace], &address));
    }
}
