//! Plugins: the examples in `examples/plugins`, and `docs/reference/plugin-protocol.md`. The scaler
//! is tested in `worker/scaling.rs`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::{Value as Json, json};

use super::destinations::submit;
use crate::support::cluster::cluster_with_config;
use crate::support::docs::block;
use crate::support::project::{CommandOutput, RunningCommand, TestProject, example, wait_until};

const READ_RUN_LOG: &str = "import gzip; print(gzip.open('run-logs/r.json.gz', 'rt').read())";

/// A copy of the example project, without the programs.
fn example_project() -> TestProject {
    let project = TestProject::new();
    for name in ["pipeline.yaml", "services.yaml", "example.ini"] {
        project.write(name, &example_file(name));
    }
    project
}

pub fn example_file(name: &str) -> String {
    fs::read_to_string(example(&format!("plugins/{name}"))).expect("the example exists")
}

/// A PATH with the programs in the project, the example plugins, and those of this process.
pub fn search_path(project: &TestProject) -> String {
    let inherited = std::env::var("PATH").expect("PATH is set");
    format!(
        "{}:{}:{inherited}",
        project.path("").display(),
        example("plugins")
    )
}

fn install(project: &TestProject, name: &str, text: &str) {
    project.write(name, text);
    fs::set_permissions(project.path(name), Permissions::from_mode(0o755)).expect("chmod");
}

fn start(project: &TestProject) -> RunningCommand {
    let mut command = project.command(&["run", "--run-id", "r", "-c", "services.yaml"]);
    command.env("PATH", search_path(project));
    RunningCommand::start(command)
}

fn run(project: &TestProject) -> CommandOutput {
    start(project).wait()
}

/// Runs another program in the project, and returns its stdout.
#[track_caller]
fn output_of(project: &TestProject, command: &mut Command) -> String {
    let output = command
        .current_dir(project.path(""))
        .output()
        .expect("it starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("it prints text")
}

/// Checks what the example stores and the example notifier have written for the run `r`.
#[track_caller]
pub fn check_sinks(project: &TestProject) {
    let python = |code: &str| output_of(project, Command::new("python3").args(["-c", code]));
    let run_log = python(READ_RUN_LOG);
    let run_log: Json = serde_json::from_str(&run_log).expect("it is JSON");
    assert_eq!(run_log["run_id"], "r");
    assert_eq!(run_log["steps"]["report"]["status"], "SUCCESS");
    let read = "import zipfile; print(zipfile.ZipFile('artifacts/r.zip').read('report.txt'))";
    assert_eq!(python(read), "b'the token has 15 characters\\n'\n");
    assert!(
        project
            .read("notifications.log")
            .starts_with("run.ended r done after ")
    );
}

#[test]
fn the_guide_starts_with_a_working_plugin() {
    let project = TestProject::new();
    let plugin = block("plugin-source");
    assert_eq!(plugin, example_file("dagmar-logfile"));

    fs::create_dir(project.path("bin")).expect("the project is writable");
    project.write("bin/dagmar-logfile", &plugin);
    project.write("services.yaml", &block("plugin-config"));
    let dagmar = project.command(&[]).get_program().to_owned();
    std::os::unix::fs::symlink(dagmar, project.path("bin/dagmar"))
        .expect("the project is writable");
    let script = block("plugin-run") + &block("plugin-request");
    let output = output_of(&project, Command::new("sh").args(["-ec", &script]));
    assert!(output.contains("run.ended first done after "), "{output}");
    assert!(
        output.ends_with(r#"{"protocol": 1, "result": {}}"#),
        "{output}"
    );
    assert_eq!(project.read("test.log"), "run.ended a test\n");
}

#[test]
fn the_example_plugins_serve_a_local_run() {
    let project = example_project();
    let output = run(&project);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(
        project.dagmar(&["logs", "r/report"]).out,
        "niceness 19, token ***\n"
    );
    check_sinks(&project);
}

#[test]
fn a_python_pipeline_uses_plugins() {
    let project = example_project();
    let program = r#"
import os
import dagmar

@dagmar.task(secrets=["API_TOKEN"], catalog={"put": ["report.txt"]})
def report():
    assert os.nice(0) == 19
    with open("report.txt", "w") as file:
        print("the token has", len(os.environ["API_TOKEN"]), "characters", file=file)

@dagmar.pipeline
def flow():
    report()

if __name__ == "__main__":
    flow.run(config="services.yaml", run_id="r")
"#;
    project.write("flow.py", program);
    let mut python = Command::new("python3");
    python
        .args(["-B", "flow.py"])
        .env("PATH", search_path(&project));
    python.env("DAGMAR_BIN", project.command(&[]).get_program());
    python.env(
        "PYTHONPATH",
        Path::new(&example("")).join("../sdk/python/src"),
    );
    output_of(&project, &mut python);
    check_sinks(&project);
}

#[test]
fn a_cluster_runs_only_the_sinks_that_its_operator_defines() {
    let project = example_project();
    let path = search_path(&project);
    let definitions = block("plugin-definitions");
    let cluster = cluster_with_config(project, &definitions, &[("PATH", &path)]);
    let services = example_file("services.yaml");
    let services: Vec<&str> = services.lines().collect();
    let (on_workers, on_coordinators) = services.split_at(2);
    for service in on_coordinators {
        let refused = submit(&cluster, "r", service);
        assert!(
            refused.code == Some(4) && refused.err.contains("does not allow"),
            "{refused:?}"
        );
    }

    let named = block("plugin-selection");
    let submitted = submit(&cluster, "r", &(named + &on_workers.join("\n")));
    assert_eq!(submitted.code, Some(0), "{submitted:?}");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));

    wait_until("the output has arrived", || {
        (cluster.dagmar(&["logs", "r/report"]).out == "niceness 19, token ***\n").then_some(())
    });
    wait_until("all sinks have the run", || {
        let exists = |name| cluster.project.path(name).exists();
        let is_notified = !cluster.project.read("notifications.log").is_empty();
        (is_notified && exists("run-logs/r.json.gz") && exists("artifacts/r.zip")).then_some(())
    });
    check_sinks(&cluster.project);
    let stored = output_of(
        &cluster.project,
        Command::new("python3").args(["-c", READ_RUN_LOG]),
    );
    assert_eq!(
        stored.trim(),
        cluster.dagmar(&["show", "r", "-o", "json"]).out.trim()
    );
}

#[test]
fn an_operator_cannot_set_when_for_a_notifier() {
    let definition = r#"log=exec:logfile {"when": "failure"}"#;
    let output = TestProject::new().dagmar(&["coordinator", "--notifier", definition]);
    assert!(
        output.err.contains("`when` is set by each run"),
        "{output:?}"
    );
}

#[test]
fn the_path_of_a_step_neither_hides_nor_replaces_its_executor() {
    let project = TestProject::with("steps: {a: {command: echo ran, env: {PATH: 'tools:/bin'}}}");
    fs::create_dir(project.path("tools")).expect("the project is writable");
    install(&project, "tools/dagmar-nice", "#!/bin/sh\nexit 1\n");
    let response = r#"{"protocol": 1, "result": {"command": ["/bin/echo", "wrapped"]}}"#;
    install(
        &project,
        "dagmar-nice",
        &format!("#!/bin/sh\nread request\necho '{response}'\n"),
    );
    project.write("services.yaml", "executor: {type: 'exec:nice'}");
    let output = run(&project);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(project.dagmar(&["logs", "r/a"]).out, "wrapped\n");
}

#[test]
fn an_executor_gets_the_requirements_of_every_task_also_in_generated_sections() {
    let pipeline = r#"
steps:
  write:
    command: |
      echo 'plan={"steps": {"inner": {"command": "true"}}}' > $DAGMAR_OUTPUT
    container: tools:1
    env: {COLOR: red}
    resources: {cpus: 0.5, memory: 1MiB}
    timeout: 90s
  generated: {type: section, from: plan, needs: [write]}
"#;
    let plugin = r#"#!/usr/bin/env python3
import json, sys
request = json.load(sys.stdin)
json.dump(request, open(request["params"]["step"] + ".json", "w"))
print(json.dumps({"protocol": 1, "result": {"command": request["params"]["command"]}}))
"#;
    let project = TestProject::with(pipeline);
    install(&project, "dagmar-record", plugin);
    project.write(
        "services.yaml",
        "executor: {type: 'exec:record', a: 1, config: {b: [true]}}",
    );
    let output = run(&project);
    assert_eq!(output.code, Some(0), "{output:?}");

    let mut request: Json = serde_json::from_str(&project.read("write.json")).expect("it is JSON");
    assert_eq!(request["params"]["command"].take()[0], "/bin/sh");
    let variables = request["params"]["variables"].take().to_string();
    assert!(
        variables.contains("\"COLOR\"") && !variables.contains("\"PATH\""),
        "{variables}"
    );

    let directory = request["params"]["directory"].take();
    assert!(
        Path::new(directory.as_str().expect("it is text"))
            .join("write.json")
            .exists()
    );

    let expected = json!({
        "protocol": 1, "kind": "executor", "operation": "prepare", "config": {"a": 1, "b": [true]},
        "params": {
            "command": null, "variables": null, "directory": null, "image": "tools:1", "cpus": 0.5,
            "memory_mib": 1, "gpus": 0, "time_limit_seconds": 90, "run_id": "r", "step": "write",
        },
    });
    assert_eq!(request, expected);
    assert!(project.path("generated.dag.inner.json").exists());
}

#[test]
fn the_time_limit_of_a_step_ends_its_command_and_a_hanging_executor() {
    for executor in ["nice", "hangs"] {
        let project = TestProject::with("steps: {a: {command: sleep 1000, timeout: 1s}}");
        install(&project, "dagmar-hangs", "#!/bin/sh\nsleep 1000\n");
        project.write(
            "services.yaml",
            &format!("executor: {{type: 'exec:{executor}'}}"),
        );
        let output = run(&project);
        assert!(
            output.code == Some(1) && output.err.contains("time limit"),
            "{output:?}"
        );
        project.wait_until_idle();
    }
}

#[test]
fn a_failing_plugin_is_named_and_only_fails_the_steps_that_need_it() {
    for (service, plugin, code, expected) in [
        (
            "executor",
            "missing",
            1,
            "the executor plugin `dagmar-missing` is not in PATH",
        ),
        (
            "executor",
            "empty",
            1,
            "expected a list of strings in `result.command`",
        ),
        (
            "secrets",
            "newer",
            1,
            "the secrets plugin `dagmar-newer` uses protocol version 2",
        ),
        (
            "catalog",
            "garbage",
            0,
            "the catalog plugin `dagmar-garbage` did not print a single JSON",
        ),
        (
            "run_log_store",
            "nice",
            0,
            "`dagmar-nice` failed: unsupported request",
        ),
        (
            "notifier",
            "logfile",
            0,
            "`dagmar-logfile` failed with exit 1: KeyError: 'file'",
        ),
    ] {
        let project = TestProject::with("steps: {a: {command: 'true', secrets: [PATH]}}");
        install(
            &project,
            "dagmar-empty",
            "#!/bin/sh\necho '{\"protocol\": 1, \"result\": {}}'\n",
        );
        install(
            &project,
            "dagmar-newer",
            "#!/bin/sh\necho '{\"protocol\": 2}'\n",
        );
        install(&project, "dagmar-garbage", "#!/bin/sh\necho done\n");
        project.write(
            "services.yaml",
            &format!("{service}: {{type: 'exec:{plugin}'}}"),
        );
        let output = run(&project);
        let printed = output.err.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            output.code == Some(code) && printed.contains(expected),
            "{output:?}"
        );
    }
}
