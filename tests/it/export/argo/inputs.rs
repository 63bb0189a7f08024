//! What an exported run takes from its export, and from the parameters of its workflow.

use crate::support::argo_controller::{FakeArgoController, Phase};
use crate::support::export::{argo_project, assert_same_as_local, export, large_values};

const PIPELINE: &str = "
parameters: {day: monday, count: {type: int, default: 1}}
steps: {a: {command: 'echo $day $count'}}
";

#[test]
fn large_defaults_and_items_pass_through_the_store() {
    assert_eq!(assert_same_as_local(&large_values(), &[]), Phase::Succeeded);
}

#[test]
fn a_wrong_input_fails_the_workflow_before_its_first_step() {
    for (name, expected) in [("dya", "no input `dya`"), ("count", "must be an integer")] {
        let project = argo_project(PIPELINE);
        export(&project);
        let inputs = [(name, "friday")];
        let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "r", &inputs);
        assert_eq!(controller.run(), Phase::Failed);

        let pods = &controller.pods;
        assert_eq!(pods.len(), 2, "only the first and the last: {pods:#?}");
        assert!(pods[0].1.err.contains(expected), "{pods:#?}");
    }
}

#[test]
fn results_are_not_reused_with_other_inputs_or_by_another_workflow() {
    let project = argo_project(PIPELINE);
    export(&project);
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "r", &[]);
    assert_eq!(controller.run(), Phase::Succeeded);

    let first_uid = std::mem::replace(&mut controller.uid, "other".to_owned());
    assert_eq!(controller.run(), Phase::Failed);

    controller.uid = first_uid;
    controller.parameters.insert("day".into(), "friday".into());
    assert_eq!(controller.run(), Phase::Failed);
    let (_, end) = controller.pods.last().expect("the end has run");
    assert!(end.err.contains("other inputs"), "{end:?}");
}

#[test]
fn the_tag_and_the_inputs_last_through_a_local_retry() {
    let project = argo_project(&PIPELINE.replace("echo", "false"));
    let exported = project.dagmar(&["run", "-c", "argo.yaml", "--tag", "nightly"]);
    assert_eq!(exported.code, Some(0), "{exported:?}");
    let inputs = [("day", "friday")];
    let mut controller = FakeArgoController::submit(&project, "argo-pipeline.yaml", "r", &inputs);
    assert_eq!(controller.run(), Phase::Failed);

    project.dagmar(&["import", "-c", "argo.yaml"]);
    project.write("pipeline.yaml", PIPELINE);
    let retried = project.dagmar(&["retry", "r", "pipeline.yaml", "-c", "argo.yaml"]);
    assert_eq!(
        project.dagmar(&["logs", "r/a:2"]).out,
        "friday 1\n",
        "{retried:?}"
    );
    assert_eq!(project.run_log("r").expect("it exists")["tag"], "nightly");
}

#[test]
fn a_flag_that_an_export_would_ignore_is_refused() {
    let output = argo_project(PIPELINE).dagmar(&["run", "-c", "argo.yaml", "--step", "a"]);
    assert_eq!(output.code, Some(2), "{output:?}");
    assert!(output.err.contains("--step"), "{output:?}");
}

#[test]
fn a_user_without_a_home_or_a_name_gets_both() {
    let pipeline = "steps: {a: {command: 'ln -s x ${HOME?}/link; test ${USER?} = $LOGNAME'}}";
    let project = argo_project(pipeline);
    export(&project);
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "r", &[]);
    assert_eq!(controller.run(), Phase::Succeeded, "{:#?}", controller.pods);
}
