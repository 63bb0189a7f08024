//! Argo workflows: the tutorial, with a fake controller and a real S3 server, and Argo's own
//! validation.

use crate::support::argo_controller::{FakeArgoController, Phase, Values};
use crate::support::docs::{
    assert_output_matches, block, blocks, project_with_binary, read, run_transcript, shell,
};
use crate::support::export::{COMPOSITES, argo_project, export};
use crate::tools::bucket::Bucket;
use crate::tools::require_variable;

const PAGE: &str = "docs/argo-tutorial.md";

#[test]
fn the_tutorial_runs_on_argo() {
    let bucket = Bucket::start();
    let project = project_with_binary();
    let variables = bucket.variables();
    let export: String =
        variables.iter().map(|(name, value)| format!("export {name}='{value}'\n")).collect();
    let secret = |key: &str, variable: &str| {
        let found = variables.iter().find(|(name, _)| name == variable).expect("it exists");
        (format!("bucket/{key}"), found.1.clone())
    };
    let secrets = Values::from([
        secret("url", "AWS_ENDPOINT_URL"),
        secret("user", "AWS_ACCESS_KEY_ID"),
        secret("password", "AWS_SECRET_ACCESS_KEY"),
    ]);
    let text = read(PAGE).replace("bucket: my-bucket", "bucket: files");
    let mut files = ["weather.py", "weather.yaml", "argo.yaml"].iter();
    let mut phases = Vec::new();
    for block in blocks(&text) {
        if ["python", "yaml"].contains(&&*block.language) {
            project.write(files.next().expect("the page names it"), &block.text);
            continue;
        }
        if block.language == "sh" {
            continue;
        }
        for exchange in block.text.trim_start_matches("$ ").split("\n$ ") {
            let (command, expected) = exchange.split_once('\n').unwrap_or((exchange, ""));
            if let Some(options) = command.strip_prefix("argo submit -n argo --watch workflow.yaml")
            {
                let parameters = options.split_once('=').map(|(_, value)| value.trim_matches('\''));
                let parameters: Vec<_> =
                    parameters.map(|cities| ("cities", cities)).into_iter().collect();
                // The names that the page shows.
                let run = ["weather-x7k2p", "weather-b9w4d"][phases.len()];
                let mut controller =
                    FakeArgoController::submit(&project, "workflow.yaml", run, &parameters);
                controller.secrets = secrets.clone();
                phases.push(controller.run());
                // The next workflow has pods of the same names.
                for pod in 0..controller.pods.len() {
                    let pod = project.path(&format!("pod-{pod}"));
                    std::fs::remove_dir_all(pod).expect("the directory is writable");
                }
                continue;
            }
            let output = shell(&project, &format!("exec 2>&1\n{export}{command}"));
            assert_output_matches(command, &output.out, expected);
        }
    }
    assert_eq!(phases, [Phase::Succeeded, Phase::Failed]);

    let other = project_with_binary();
    other.write("argo.yaml", &project.read("argo.yaml"));
    other.write("variables", &export);
    let transcript = block("docs/argo.md", "Runs of the past", 1).replace("report-", "weather-");
    run_transcript(&other, &format!("$ eval . ./variables\n{transcript}"));
}

#[test]
fn exported_workflows_pass_argo_validation() {
    let program = require_variable(
        "DAGMAR_ARGO_VALIDATE",
        "the program built from tests/system/argo/validate",
    );
    let nightly = "
schedule: {cron: '0 6 * * *', time_zone: Europe/Oslo}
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
        let checked = command.arg(project.path("workflow.yaml")).output().expect("it starts");
        assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stdout));
    }
}
