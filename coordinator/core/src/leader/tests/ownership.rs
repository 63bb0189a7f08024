//! Reports of a worker about leases of others.

use dagmar_common::ids::ClusterId;

use super::*;

#[test]
fn a_worker_reports_for_its_own_leases_alone() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_hello_as(WorkerId(8), 2, 1, &[]);
    harness.confirm();
    (0..3).for_each(|_| harness.apply());
    harness.did.clear();
    harness.send_message(2, outcomes(&[1]));
    harness.check("");
    harness.send_message(1, outcomes(&[1]));
    harness.check("proposes Outcomes 1");
}

#[test]
fn what_a_worker_finished_for_the_old_cluster_counts_in_each_restored_one() {
    let mut harness = Harness::ready();
    harness.submit(1);
    for (stream, cluster) in [(2, 5), (3, 6)] {
        harness.apply_all(vec![Command::Restored { cluster: ClusterId(cluster << 64) }]);
        let worker = harness.state.id_here(WORKER);
        assert!(harness.state.worker_no(worker).is_none(), "it is new here");
        harness.send_hello_as(worker, stream, 1, &[(1, HeldAs::Finished)]);
        harness.confirm();
        (0..3).for_each(|_| harness.apply());
        harness.did.clear();
    }
    harness.send_message(3, outcomes(&[1]));
    harness.check("proposes Outcomes 1");
    harness.apply();
    harness.check("proposes Ready, 3: recorded [1]");
}
