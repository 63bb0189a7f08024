//! Argo workflows: the tutorial, with a fake controller and a real S3 server, and Argo's own
//! validation.

use crate::support::argo_controller::{FakeArgoController, Phase, Values};
use crate::support::docs::{Terminal, assert_output_matches, block, exchanges, named_blocks};
use crate::support::export::{COMPOSITES, argo_project, export};
use crate::tools::bucket::Bucket;
use crate::tools::require_variable;

#[test]
fn the_tutorial_runs_on_argo() {
    let bucket = Bucket::start();
    let terminal = Terminal::new();
    let project = &terminal.project;
    let variables = bucket.variables();
    let export: String = variables
        .iter()
        .map(|(name, value)| format!("export {name}='{value}'\n"))
        .collect();
    let secret = |key: &str, variable: &str| {
        let found = variables
            .iter()
            .find(|(name, _)| name == variable)
            .expect("it exists");
        (format!("bucket/{key}"), found.1.clone())
    };

    let secrets = Values::from([
        secret("url", "AWS_ENDPOINT_URL"),
        secret("user", "AWS_ACCESS_KEY_ID"),
        secret("password", "AWS_SECRET_ACCESS_KEY"),
    ]);
    project.write("weather.py", &block("argo-module"));
    project.write("weather.yaml", &block("argo-pipeline"));
    project.write(
        "argo.yaml",
        &block("argo-tutorial-config").replace("my-bucket", "files"),
    );
    terminal.run_script("variables", &export);
    let mut phases = Vec::new();
    for block in named_blocks("argo-tutorial") {
        for (command, expected) in exchanges(&block.text) {
            if let Some(options) = command.strip_prefix("argo submit -n argo --watch workflow.yaml")
            {
                let parameters = options
                    .split_once('=')
                    .map(|(_, value)| value.trim_matches('\''));
                let parameters: Vec<_> = parameters
                    .map(|cities| ("cities", cities))
                    .into_iter()
                    .collect();

                // The names that the page shows.
                let run = ["weather-x7k2p", "weather-b9w4d"][phases.len()];
                let mut controller =
                    FakeArgoController::submit(project, "workflow.yaml", run, &parameters);
                controller.secrets = secrets.clone();
                phases.push(controller.run());

                // The next workflow has pods of the same names.
                for pod in 0..controller.pods.len() {
                    let pod = project.path(&format!("pod-{pod}"));
                    std::fs::remove_dir_all(pod).expect("the directory is writable");
                }
                continue;
            }
            assert_output_matches(command, &terminal.run(command).out, expected);
        }
    }
    assert_eq!(phases, [Phase::Succeeded, Phase::Failed]);

    let other = Terminal::new();
    other.save("argo.yaml", &project.read("argo.yaml"));
    other.run_script("variables", &export);
    let transcript = block("argo-import").replace("report-", "weather-");
    other.run_transcript("argo-import", &transcript);
}

#[test]
fn exported_workflows_pass_argo_validation() {
    let program = require_variable(
        "DAGMAR_ARGO_VALIDATE",
        "the program built from tests/system/argo/validate",
    );
    let nightly = "
on: {schedule: {cron: '0 6 * * *', time_zone: Europe/Oslo}}
partition: {day: {every: day, from: 2026-10-01}}
max_runs: 1
time_limit: 2h
parameters: {prompt: 'Hello {{name}}, {{=2+2}}'}
steps:
  none: {type: conditional, parameter: prompt, branches: {a: {steps: {x: {type: stub}}}}}
  a: {command: x, mutex: db, secrets: [TOKEN], on_failure: h}
  h: {command: x}
  b: {command: x, needs: [a], resources: {cpus: 2, memory: 1G, gpus: 1}}
  clean: {command: x, when: always()}
";
    for pipeline in [COMPOSITES, nightly] {
        let project = argo_project(pipeline);
        let options = "
  namespace: team
  parallelism: 5
  secrets_from_k8s: [{environment_variable: TOKEN, secret_name: tokens, secret_key: token}]
  persistent_volumes: [{name: data, mount_path: /data}]
  resources: {requests: {memory: 1Gi}}
  tolerations: [{key: spot, operator: Exists}]
";
        let store = project.path(".store").display().to_string();
        let executor = format!("executor:\n  type: argo\n  image: x\n  store: 'file://{store}'");
        project.write("argo.yaml", &(executor + options));
        export(&project);
        let mut command = std::process::Command::new(&program);
        let checked = command
            .arg(project.path("workflow.yaml"))
            .output()
            .expect("it starts");
        assert!(
            checked.status.success(),
            "{}",
            String::from_utf8_lossy(&checked.stdout)
        );
    }
}
