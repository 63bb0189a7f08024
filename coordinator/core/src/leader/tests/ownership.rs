//! Reports of a worker about leases of others.

use dagmar_common::ids::ClusterId;

use super::*;

#[test]
fn outcomes_for_leases_of_another_worker_are_ignored() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_hello_as(WorkerId(8), 2, 1, &[]);
    harness.confirm();
    (0..3).for_each(|_| harness.apply());
    harness.actions.clear();
    harness.send_message(2, outcomes(&[1]));
    harness.assert_actions("");
    harness.send_message(1, outcomes(&[1]));
    harness.assert_actions("proposes Outcomes 1");
}

#[test]
fn outcomes_from_before_a_restore_are_accepted() {
    let mut harness = Harness::ready();
    harness.submit(1);
    for (stream, cluster) in [(2, 5), (3, 6)] {
        harness.apply_all(vec![Command::Restored { cluster: ClusterId(cluster << 64) }]);
        let worker = harness.state.scoped_worker_id(WORKER);
        assert!(harness.state.worker_no(worker).is_none(), "the worker is new to this cluster");
        harness.send_hello_as(worker, stream, 1, &[(1, LeaseState::Finished)]);
        harness.confirm();
        (0..3).for_each(|_| harness.apply());
        harness.actions.clear();
    }
    let worker = harness.state.worker_no(harness.state.scoped_worker_id(WORKER)).unwrap();
    assert!(harness.state.has_lease_in(worker, &Default::default()), "it may upload its files");
    harness.send_message(3, outcomes(&[1]));
    harness.assert_actions("proposes Outcomes 1");
    harness.apply();
    harness.assert_actions("proposes Ready, 3: recorded [1]");
}
