//! Settings that a place cannot honour: every command refuses them in the same words.

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

const PLAIN: &str = "command: echo";
const CONTAINERS: &str = "executor: {type: local-container, docker_image: x}";
const ARGO: &str = "executor: {type: argo, image: x, store: 's3://b', \
                    persistent_volumes: [{name: v, mount_path: /data}]}";
const STEP_FUNCTIONS: &str =
    "executor: {type: step-functions, cluster: c, task_definition: t, store: 's3://b'}";

fn project(step: &str, configuration: &str) -> TestProject {
    let project = TestProject::with(&format!("steps:\n  a: {{{step}}}\n"));
    project.write("c.yaml", configuration);
    project
}

/// Undoes the line breaks in long messages.
fn unwrapped(mut output: CommandOutput) -> CommandOutput {
    output.err = Vec::from_iter(output.err.split_whitespace()).join(" ");
    output
}

/// `target` is the value of `compile --to`, if the place has one.
#[track_caller]
fn assert_refused(step: &str, configuration: &str, target: Option<&str>, reason: &str) {
    let project = project(step, configuration);
    let run = project.dagmar(&["run", "-c", "c.yaml"]);
    let error = run.err.lines().next().unwrap_or_default().to_owned();
    assert_exit(unwrapped(run), 2, &["E0170", reason]);
    assert!(project.list(".dagmar/runs").is_empty());

    assert_exit(project.dagmar(&["lint", "-c", "c.yaml"]), 2, &[&error]);
    if let Some(target) = target {
        let compiled = project.dagmar(&["compile", "-c", "c.yaml", "--to", target]);
        assert_exit(compiled, 2, &[&error]);
    }
}

#[test]
fn a_local_run_refuses_what_it_would_drop() {
    let check = |step, configuration, reason| assert_refused(step, configuration, None, reason);
    check(PLAIN, "catalog: {name: lake}", "only a cluster defines");
    check("type: run, pipeline: other", "{}", "needs a coordinator");
    check(
        "command: echo, resources: {gpus: 99}",
        "{}",
        "pipeline.yaml:2:3",
    );
    check(
        "command: echo, python: {requirements: [six]}",
        CONTAINERS,
        "does not build",
    );
    check("type: section, from: written", CONTAINERS, "on the host");
}

#[test]
fn a_local_container_needs_its_names_defined() {
    for (key, variable) in [
        ("mounts: [team]", "DAGMAR_MOUNTS"),
        ("registry_credentials: team", "DAGMAR_REGISTRY_CREDENTIALS"),
    ] {
        let step = format!("{PLAIN}, container: x, {key}");
        assert_refused(&step, "{}", None, variable);

        let project = project(&step, "{}");
        assert_success(project.dagmar(&["lint", "--for", "cluster"]));
        let mut lint = project.command(&["lint"]);
        lint.env(variable, "other=/a,team=/b");
        let output = lint.output().expect("lint starts");
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn argo_pods_get_shared_memory_unless_a_claim_provides_it() {
    for (claim_path, is_added) in [("/data", true), ("/dev/shm/", false)] {
        let project = project(PLAIN, "{}");
        std::fs::create_dir(project.path(".store")).expect("the project is writable");
        let store = format!("file://{}", project.path(".store").display());
        let configuration = ARGO.replace("/data", claim_path).replace("s3://b", &store);
        project.write("c.yaml", &configuration);
        assert_success(project.dagmar(&["compile", "-c", "c.yaml", "--to", "argo"]));

        let workflow = project.read("argo-pipeline.yaml");
        assert!(workflow.contains("/dev/shm"), "{workflow}");
        assert_eq!(workflow.contains("shared-memory"), is_added);
    }
}

#[test]
fn an_export_refuses_what_it_would_drop() {
    let argo = |step, services, reason| {
        assert_refused(step, &format!("{ARGO}\n{services}"), Some("argo"), reason);
    };
    argo(PLAIN, "catalog: {type: file-system}", "disappears");
    argo(
        PLAIN,
        "run_log_store: {type: database, url: 'sqlite:/database/runs'}",
        "disappears",
    );
    argo(
        PLAIN,
        "experiment_tracker: {type: mlflow, name: ml}",
        "only a cluster defines",
    );
    argo("command: echo, container: tools.sif", "", "Apptainer");
    argo(
        "command: echo, container: x, mounts: [data]",
        "",
        "`mounts`",
    );
    argo("command: echo, exclusive: true", "", "`exclusive`");
    argo(
        "command: echo, secrets: [KEY]",
        "secrets: {type: dotenv}",
        "not uploaded",
    );

    let gpu_step = "command: echo, resources: {gpus: 0.5}";
    assert_refused(gpu_step, STEP_FUNCTIONS, Some("step-functions"), "Fargate");
}

#[test]
fn lint_accepts_what_the_place_can_honour() {
    let step = "command: echo, resources: {gpus: 99, licences: 1}, requires: {zone: a}";
    let on_volume = format!("{ARGO}\ncatalog: {{type: file-system, catalog_location: /data/a}}");
    let project = project(step, &on_volume);
    assert_success(project.dagmar(&["lint", "-c", "c.yaml"]));
    assert_success(project.dagmar(&["lint", "--for", "cluster"]));
}

#[test]
fn a_configuration_cannot_mock_a_compiled_graph() {
    let project = project("command: touch ran", "executor: {type: mocked}");
    let run = || project.dagmar(&["run", "p.graph", "-c", "c.yaml"]);
    assert_success(project.dagmar(&["compile", "-o", "p.graph"]));
    assert_exit(unwrapped(run()), 2, &["cannot change a compiled graph"]);

    assert_success(project.dagmar(&["compile", "-o", "p.graph", "-c", "c.yaml"]));
    assert_success(run());
    assert!(!project.path("ran").exists());
}

#[test]
fn lint_says_what_a_cluster_says() {
    let cluster = Cluster::with("steps: {a: {command: echo}}");
    let check = |configuration, is_accepted, message: &str| {
        cluster.project.write("c.yaml", configuration);
        for command in ["run", "deploy", "lint"] {
            let output = unwrapped(cluster.dagmar(&[command, "-c", "c.yaml"]));
            assert_eq!(output.code == Some(0), is_accepted, "{output:?}");
            assert!(output.err.contains(message), "{output:?}");
        }
    };
    check(ARGO, false, "selects another engine");
    check("catalog: {type: s3, bucket: mine}", false, "--catalog");
    check("catalog: {name: lake}", false, "lake");

    cluster.project.write(".gitignore", ".env");
    cluster.project.write(".env", "LEVEL=3");
    check("{}", true, "warning: steps do not get .env");
}
