//! Three coordinators, whose leader is killed during a run.

use rustix::process::Signal;

use crate::support::assertions::assert_success;
use crate::support::cluster::WAITING_PIPELINE;
use crate::support::dev_cluster::DevCluster;
use crate::support::project::wait_until;

#[test]
fn a_run_and_its_client_survive_the_loss_of_the_leader() {
    let cluster = DevCluster::with(WAITING_PIPELINE);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let (leader, _) = cluster.coordinator("coordinator-1");
    let before = cluster.dagmar(
        &["run", "--run-id", "before", "-p", &dir_param, "--detach"],
        &leader,
    );
    assert_eq!(before.code, Some(0), "{before:?}");

    let started_steps = || cluster.project.read("ran").lines().count();
    wait_until("the second step runs", || {
        (started_steps() == 1).then_some(())
    });
    cluster.project.write("go", "");
    wait_until("the first run has ended", || {
        cluster
            .dagmar(&["show", "before"], &leader)
            .out
            .contains("✓ done")
            .then_some(())
    });
    cluster.project.remove("go");

    // The watching client knows only the leader, and discovers the others.
    let client = cluster.start(
        &["run", "--run-id", "r", "--logs", "-p", &dir_param],
        &leader,
    );
    wait_until("the second step runs", || {
        (started_steps() == 2).then_some(())
    });
    assert!(
        cluster
            .dev(&["kill", "leader"])
            .contains("sent KILL to coordinator-1")
    );

    // A call that arrives before the next election waits for it.
    let (other, _) = cluster.coordinator("coordinator-2");
    let listed = cluster.dagmar(&["ls"], &other);
    assert_eq!(listed.code, Some(0), "{listed:?}");

    cluster.project.write("go", "");
    let output = client.wait();
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(output.out.matches("said by one").count(), 1, "{output:?}");
    assert_eq!(
        output
            .err
            .matches("a coordinator is unreachable; the run continues")
            .count(),
        1,
        "{output:?}"
    );
    assert_eq!(started_steps(), 2, "each step ran once");

    // A run that ended under the old leader is still there, with its output.
    let shown = cluster.dagmar(&["show", "before"], &other);
    assert!(shown.out.contains("✓ done"), "{shown:?}");
    assert_eq!(
        cluster.dagmar(&["logs", "before/one"], &other).out,
        "said by one\n"
    );

    cluster.dev(&["start", "coordinator-1"]);
    cluster.wait_for_voters(&leader);
}

#[test]
fn a_step_survives_the_loss_of_the_leader_and_of_its_worker() {
    let cluster = DevCluster::with(
        "
steps:
  hold:
    requires: {zone: b}
    command: 'echo began >> $dir/ran; until [ -e $dir/go ]; do sleep 0.01; done; result=7'
    returns: [result]
  tell: {needs: [hold], requires: {zone: b}, command: 'echo $result'}
",
    );
    let (follower, _) = cluster.coordinator("coordinator-2");
    let user = rustix::process::geteuid().as_raw();
    let join = format!(
        "worker --join {follower} --token-file d/coordinator-1/token --data w --label zone=b \
         --task-user {user}"
    );
    let join = Vec::from_iter(join.split(' '));
    let worker = cluster.project.start(&join);

    let dir_param = format!("dir={}", cluster.project.path("").display());
    let client = cluster.start(&["run", "--run-id", "r", "-p", &dir_param], &follower);
    wait_until("the step runs", || {
        (cluster.project.read("ran") == "began\n").then_some(())
    });
    cluster.dev(&["kill", "leader"]);
    worker.signal(Signal::KILL);
    worker.wait();

    let _restarted = cluster.project.start(&join);
    cluster.project.write("go", "");
    assert_success(client.wait());
    assert_eq!(cluster.dagmar(&["logs", "r/tell"], &follower).out, "7\n");
    assert_eq!(cluster.project.read("ran"), "began\n", "the step ran once");
}
