//! The last pod of a workflow: it delivers the run, and nothing else repeats with it.

use crate::integrations::plugins;
use crate::support::argo_controller::{FakeArgoController, Phase};
use crate::support::export::{argo_project, export};
use crate::support::project::TestProject;

const PIPELINE: &str = "
steps:
  make:
    command: mkdir model; echo 1 > model/a; echo 2 > b.csv; echo make >> PROJECT/ran
    catalog: {put: [model, b.csv]}
  close: {when: always(), command: 'echo close | tee -a PROJECT/ran > c', catalog: {put: [c]}}
";

const CONFIGURATION: &str = "
executor:
  type: argo
  image: x
  store: file://PROJECT/.store
  delivery_timeout: 1s
  persistent_volumes: [{name: data, mount_path: PROJECT}]
catalog: {type: file-system, catalog_location: PROJECT/volume/catalog}
notifier: {type: 'exec:logfile', config: {file: PROJECT/notifications}}
";

fn exported_project() -> TestProject {
    let project = argo_project("");
    let root = project.path("").display().to_string();
    let root = root.trim_end_matches('/');
    project.write("pipeline.yaml", &PIPELINE.replace("PROJECT", root));
    project.write("argo.yaml", &CONFIGURATION.replace("PROJECT", root));
    export(&project);
    project
}

fn submit(project: &TestProject) -> FakeArgoController<'_> {
    let mut controller = FakeArgoController::submit(project, "workflow.yaml", "r", &[]);
    controller.path = plugins::search_path(project).into();
    controller
}

#[track_caller]
fn assert_delivered_once(project: &TestProject) {
    let read = |name| project.read(&format!("volume/catalog/r/{name}"));
    assert_eq!(
        ["model/a", "b.csv", "c"].map(read),
        ["1\n", "2\n", "close\n"]
    );
    assert_eq!(project.read("ran"), "make\nclose\n");
    assert_eq!(project.read("notifications").lines().count(), 1);
}

#[test]
fn the_artifacts_of_all_pods_reach_the_catalog() {
    let project = exported_project();
    let mut controller = submit(&project);
    assert_eq!(controller.run(), Phase::Succeeded, "{:#?}", controller.pods);
    assert_delivered_once(&project);
}

#[test]
fn a_failed_delivery_fails_the_workflow_and_is_all_that_a_retry_repeats() {
    let project = exported_project();
    project.write("volume", "not a directory");
    let mut controller = submit(&project);
    assert_eq!(controller.run(), Phase::Failed);
    assert_eq!(controller.pods.len(), 3, "{:#?}", controller.pods);
    assert!(project.read("pod-2/message.txt").contains("volume"));

    project.dagmar(&["import", "-c", "argo.yaml"]);
    assert_eq!(
        project.run_log("r").expect("it exists")["status"],
        "SUCCESS"
    );

    project.remove("volume");
    assert_eq!(controller.run(), Phase::Succeeded, "{:#?}", controller.pods);
    assert_delivered_once(&project);
}

#[test]
fn a_retry_of_a_stopped_workflow_runs_no_step_after_the_closing_one() {
    let project = exported_project();
    let mut controller = submit(&project);
    controller.failing_pods.push("make".to_owned());
    assert_eq!(controller.run(), Phase::Failed);

    controller.failing_pods.clear();
    assert_eq!(controller.run(), Phase::Failed);
    assert_eq!(project.read("ran"), "close\n");
    assert_eq!(project.read("notifications").lines().count(), 1);
}
