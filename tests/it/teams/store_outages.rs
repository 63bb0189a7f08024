//! Who learns the cause of an outage of the store.

use super::{add_member, as_member};
use crate::support::assertions::assert_success;
use crate::support::cluster::IDLE_PIPELINE;
use crate::support::monitoring::cluster_with_store;
use crate::support::project::wait_until;

#[test]
fn only_members_of_every_namespace_see_the_answer_of_the_store() {
    let cluster = cluster_with_store(IDLE_PIPELINE);
    assert_success(cluster.dagmar(&["namespace", "create", "ml"]));
    add_member(&cluster, "anna", "viewer", "default");
    assert_success(cluster.dagmar(&["run", "--detach", "--run-id", "r"]));
    cluster.project.remove("store/dagmar-store");

    wait_until("the admin sees the cause", || {
        cluster.dagmar(&["why", "r"]).out.find("is not mounted")
    });
    let reasons = as_member(&cluster, "anna", "why r").out;
    assert!(reasons.contains("the store is unavailable"), "{reasons}");
    assert!(!reasons.contains("mounted"), "{reasons}");
}
