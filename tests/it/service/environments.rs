//! The run log has the operating system, the Python version and the packages of each step.

use std::fs;
use std::process::Command;

use serde_json::{Value as Json, json};

use crate::support::assertions::{assert_exit, assert_success, stdout_of};
use crate::support::project::{CommandOutput, TestProject};
use crate::support::service::{Target, on_each_backend};

/// Steps that use the virtual environment at `VENV`, and change it as `pip install` would.
const PIPELINE: &str = "
parameters: {old: '1.0', new: '2.0'}
steps:
  first: {command: 'true', env: {PATH: 'VENV/bin:/usr/bin:/bin'}}
  function: {needs: [first], command_type: python, command: gc.enable, python: VENV}
  upgrade:
    needs: [function]
    command: cd VENV/lib/*/site-packages; mv Tiny_Tool-$old.dist-info Tiny_Tool-$new.dist-info
  fails: {needs: [upgrade], command: 'false', env: {PATH: 'VENV/bin:/usr/bin:/bin'}}
";

/// Creates the environment in `host`, and the pipeline in the target's project.
fn install(target: &Target<'_>, host: &TestProject) {
    let venv = host.path("venv");
    stdout_of(
        &Command::new("python3")
            .args(["-m", "venv", "--without-pip"])
            .arg(&venv)
            .output()
            .unwrap(),
    );
    let library = host.list("venv/lib").remove(0);
    fs::create_dir(venv.join(format!(
        "lib/{library}/site-packages/Tiny_Tool-1.0.dist-info"
    )))
    .unwrap();
    target.project.write(
        "pipeline.yaml",
        &PIPELINE.replace("VENV", venv.to_str().unwrap()),
    );
}

fn run_log(output: CommandOutput) -> Json {
    serde_json::from_str(&output.out).unwrap_or_else(|_| panic!("{output:?}"))
}

fn environment<'a>(run_log: &'a Json, step: &str) -> &'a Json {
    &run_log["environments"][run_log["steps"][step]["environment"].as_str().expect(step)]
}

#[test]
fn each_step_names_the_packages_that_were_installed_when_it_started() {
    on_each_backend("", |target| {
        let host = TestProject::new();
        install(target, &host);
        assert_exit(target.dagmar(&["run", "--run-id", "r"]), 1, &[]);

        let log = run_log(target.dagmar(&["show", "r", "-o", "json"]));
        let packages = |log: &Json, step| environment(log, step)["python"]["packages"].clone();
        assert_eq!(packages(&log, "first"), json!({ "tiny-tool": "1.0" }));
        assert_eq!(
            log["steps"]["function"]["environment"],
            log["steps"]["first"]["environment"]
        );
        assert_eq!(packages(&log, "fails"), json!({ "tiny-tool": "2.0" }));

        let mut python = Command::new(host.path("venv/bin/python"));
        let script =
            "import platform; print(platform.machine(), platform.python_version(), end='')";
        let expected = stdout_of(&python.args(["-c", script]).output().unwrap());
        let (architecture, version) = expected.split_once(' ').unwrap();
        let os = environment(&log, "first")["os"].as_str().unwrap();
        let shown = target.dagmar(&["show", "r/first"]).out;
        let line = format!("environment  {os}, {architecture}, Python {version} with 1 package\n");
        assert!(!os.is_empty() && shown.contains(&line), "{shown}");

        // The worker of a cluster has outlived the upgrade.
        let again = ["run", "--run-id", "again", "-p", "old=2.0", "-p", "new=3.0"];
        assert_exit(target.dagmar(&again), 1, &[]);
        let log = run_log(target.dagmar(&["show", "again", "-o", "json"]));
        assert_eq!(packages(&log, "first"), json!({ "tiny-tool": "2.0" }));
    });
}

#[test]
fn an_environment_outlives_another_run_that_had_it_and_is_exported() {
    on_each_backend("steps: {a: {command: 'true'}}", |target| {
        for run in ["removed", "r"] {
            assert_success(target.dagmar(&["run", "--run-id", run]));
        }
        assert_success(target.dagmar(&["rm", "removed"]));

        let log = run_log(target.dagmar(&["show", "r", "-o", "json"]));
        assert!(environment(&log, "a")["architecture"].is_string(), "{log}");

        assert_success(target.dagmar(&["export", "r"]));
        let other = TestProject::new();
        let file = target.project.path("r.tar");
        assert_success(other.dagmar(&["import", file.to_str().unwrap()]));

        let imported = run_log(other.dagmar(&["show", "r", "-o", "json"]));
        assert_eq!(imported["environments"], log["environments"]);
    });
}

#[test]
fn a_lockfile_of_another_tool_is_refused_with_the_command_that_converts_it() {
    let project =
        TestProject::with("python: {lockfile: poetry.lock}\nsteps: {a: {command: 'true'}}");
    let output = project.dagmar(&["run"]);
    assert!(
        output.code != Some(0) && output.err.contains("poetry export"),
        "{output:?}"
    );
}
