//! Approvals that require a role or a second person.

use super::{add_member, as_member, start_as_member};
use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};

#[track_caller]
fn assert_refused(output: CommandOutput, reason: &str) {
    assert!(
        output.code != Some(0) && output.err.contains(reason),
        "{output:?}"
    );
}

#[test]
fn only_an_uninvolved_member_with_the_role_approves() {
    let cluster = Cluster::with(
        "steps:
  gate: {type: approval, role: operator, second_person: true}
  other: {type: approval}",
    );
    assert_success(cluster.dagmar(&["namespace", "create", "ml"]));

    add_member(&cluster, "sam", "submitter", "ml");
    for name in ["anna", "bob", "cleo", "dora"] {
        add_member(&cluster, name, "operator", "ml");
    }
    let dagmar = |member, line| as_member(&cluster, member, line);
    assert_success(dagmar("anna", "run --run-id r --detach"));

    for decision in ["approve r/gate", "approve r/gate --reject"] {
        assert_refused(dagmar("sam", decision), "requires the operator role");
    }
    assert_refused(dagmar("anna", "approve r/gate"), "by a second person");
    assert_success(dagmar("anna", "cancel r"));

    dagmar("anna", "wait r");
    assert_refused(dagmar("anna", "retry r --adopt gate -m ok"), "not a task");

    let asks = || {
        dagmar("sam", "why r/gate")
            .out
            .contains("dagmar approve")
            .then_some(())
    };

    let _retry = start_as_member(&cluster, "bob", "retry r");
    wait_until("the next generation asks", asks);
    assert_success(dagmar("bob", "approve r/gate --reject"));

    let _step_retry = start_as_member(&cluster, "cleo", "retry r --step gate");
    wait_until("the step asks again", asks);
    for involved in ["anna", "bob", "cleo"] {
        assert_refused(dagmar(involved, "approve r/gate"), "by a second person");
    }
    assert_success(dagmar("dora", "approve r/gate"));
}

#[test]
fn a_local_approval_does_not_count_on_a_cluster() {
    let project = TestProject::with(
        "steps:
  gate: {type: approval, role: admin, second_person: true}
  deploy: {needs: [gate], command: 'false'}",
    );
    let local = project.start_run("r");
    wait_until("it asks", || {
        project
            .dagmar(&["why", "r"])
            .out
            .contains("approve")
            .then_some(())
    });
    assert_success(project.dagmar(&["approve", "r"]));
    assert_exit(local.wait(), 1, &["deploy"]);

    let cluster = Cluster::in_project(TestProject::new());
    assert_success(project.dagmar(&["send", "r", &cluster.address, "--detach"]));
    assert_refused(cluster.dagmar(&["approve", "r"]), "by a second person");
}

#[test]
fn a_child_of_a_deployed_run_and_its_reproduction_need_a_second_person() {
    let cluster = Cluster::with("steps: {gate: {type: approval, second_person: true}}");
    cluster
        .project
        .write("outer.yaml", "steps: {call: {type: run, pipeline: inner}}");
    assert_success(cluster.dagmar(&["deploy", "pipeline.yaml", "--name", "inner"]));
    assert_success(cluster.dagmar(&["deploy", "outer.yaml"]));

    for name in ["anna", "bob"] {
        add_member(&cluster, name, "submitter", "default");
    }
    for line in ["run outer", "reproduce @latest"] {
        let started = start_as_member(&cluster, "anna", line);
        wait_until("the step asks", || {
            cluster
                .dagmar(&["why", "@latest"])
                .out
                .contains("dagmar approve")
                .then_some(())
        });
        assert_refused(
            as_member(&cluster, "anna", "approve @latest"),
            "by a second person",
        );
        assert_success(as_member(&cluster, "bob", "approve @latest"));
        assert_success(started.wait());
    }
}
