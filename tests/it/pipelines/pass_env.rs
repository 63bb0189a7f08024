//! `pass_env`: steps get the listed variables of their submitter, and nothing else does.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use crate::support::argo_controller::{FakeArgoController, Phase};
use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::export::argo_project;
use crate::support::project::{CommandOutput, RunningCommand, TestProject};

const LARGE: &[(&str, &str)] = &[("MODEL", "large"), ("OTHER", "1")];
const HUGE: &[(&str, &str)] = &[("MODEL", "huge")];
const ECHO: &str = "pass_env: [MODEL]\nsteps: {a: {command: 'echo ${MODEL-small}'}}";

/// Runs a command in a shell that has these variables. It must succeed.
#[track_caller]
fn dagmar(project: &TestProject, variables: &[(&str, &str)], line: &str) -> CommandOutput {
    let mut command = project.command(&Vec::from_iter(line.split(' ')));
    command.env_remove("TZ").envs(variables.iter().copied());
    let output = RunningCommand::start(command).wait();
    assert_eq!(output.code, Some(0), "{line}: {}", output.err);
    output
}

/// The last line that a step has printed.
#[track_caller]
fn logs(project: &TestProject, step: &str) -> String {
    let output = dagmar(project, &[], &format!("logs {step}"));
    output.out.lines().last().unwrap_or_default().to_owned()
}

#[test]
fn every_kind_of_step_gets_the_same_variables_locally_and_on_a_cluster() {
    let project = TestProject::with(
        r#"
pass_env: [MODEL, TZ, PYTHONPATH, OMP_NUM_THREADS]
parameters:
  items: [1, 2, 3]
  city: Oslo
  plan: {steps: {a: {command: sh check.sh}}}
steps:
  plain: {command: sh check.sh}
  traced: {command: sh check.sh, trace: true}
  nested: {type: dag, dag_definition: nested.yaml}
  generated: {type: section, from: plan}
  own: {command: 'test "$MODEL $OTHER" = "own 1"', env: {MODEL: own}, pass_env: [OTHER]}
  each:
    type: map
    iterate_on: items
    iterate_as: item
    max_parallel: 1
    branch:
      steps:
        forked: {command: probe.check, command_type: python}
        resident: {command: probe.check, command_type: python, reuse: true}
        traced: {command: probe.check, command_type: python, reuse: true, trace: true}
"#,
    );
    project.write("nested.yaml", "steps: {a: {command: sh check.sh}}");
    project.write(
        "check.sh",
        r#"set -ex
test "$MODEL ${OTHER-none} ${TZ-none} $city" = 'a=${b} none none Oslo'
test "$OMP_NUM_THREADS $MKL_NUM_THREADS ${DAGMAR_DEFERRED_0-none}" = '3 3 none'
"#,
    );
    project.write(
        "probe.py",
        "
import subprocess, sys
def check():
    assert '/passed' in sys.path
    subprocess.run(['sh', 'check.sh'], check=True)
",
    );
    let shell = [
        ("MODEL", "a=${b}"),
        ("OTHER", "1"),
        ("city", "Bergen"),
        ("PYTHONPATH", "/passed"),
        ("OMP_NUM_THREADS", "3"),
    ];
    dagmar(&project, &shell, "run --run-id r");
    assert!(
        dagmar(&project, &[], "show r/plain")
            .out
            .contains("  OTHER")
    );

    let settings = ClusterSettings {
        variables: vec![("TZ".into(), "UTC".into())],
        ..ClusterSettings::default()
    };
    let cluster = Cluster::with_settings(project, settings);
    dagmar(
        &cluster.project,
        &shell,
        &format!("run --on {}", cluster.address),
    );
}

#[test]
fn another_terminal_hits_the_cache_unless_a_passed_value_differs() {
    let project = TestProject::with(
        "pass_env: [MODEL]\nsteps: {a: {command: 'echo $DAGMAR_RUN', cache: true}}",
    );
    dagmar(&project, LARGE, "run --run-id first");
    dagmar(
        &project,
        &[("MODEL", "large"), ("CI", "2")],
        "run --run-id second",
    );
    assert_eq!(logs(&project, "second/a"), "first");

    dagmar(&project, HUGE, "run --run-id third");
    assert_eq!(logs(&project, "third/a"), "third");
    let diff = project.dagmar(&["diff", "first", "third"]).out;
    assert!(diff.contains("MODEL"), "{diff}");
}

#[test]
fn a_program_and_its_steps_keep_the_values_of_the_run_that_they_repeat() {
    let project = TestProject::new();
    project.write(
        "pipeline.py",
        "
import os
import dagmar as dg

MODEL = os.environ.get('MODEL', 'small')

@dg.task
def a(defined):
    print(defined, MODEL)

@dg.pipeline(pass_env=['MODEL'])
def flow():
    a(MODEL)
",
    );
    dagmar(&project, LARGE, "run --run-id r");
    dagmar(&project, &[], "run --from r --run-id from");
    assert_eq!(logs(&project, "from/a"), "large large");
    dagmar(&project, HUGE, "reproduce r");
    assert_eq!(logs(&project, "@latest/a"), "large large");

    dagmar(&project, &[], "retry r --step a");
    assert_eq!(logs(&project, "r/a"), "large large");
    dagmar(&project, HUGE, "retry r --step a");
    assert_eq!(logs(&project, "r/a"), "huge huge");
}

#[test]
fn a_foreign_record_neither_reads_nor_supplies_variables() {
    let theirs = TestProject::with(&ECHO.replace("[MODEL]", "[MODEL, PRIVATE]"));
    let bundle = theirs.path("r.tar").display().to_string();
    dagmar(&theirs, LARGE, "run --run-id r");
    dagmar(&theirs, &[], &format!("export r --output {bundle}"));

    let project = TestProject::with(ECHO);
    dagmar(&project, &[], &format!("import {bundle}"));
    for line in ["retry r --step a", "reproduce r", "run --from r"] {
        dagmar(&project, &[("PRIVATE", "canary")], line);
        let record = dagmar(&project, &[], "show @latest -o json").out;
        assert!(
            record.contains("pass_env") && !record.contains("canary"),
            "{line}"
        );
    }
    assert_eq!(logs(&project, "@latest/a"), "small");
}

#[test]
fn a_deployment_and_an_export_keep_their_values_but_a_compiled_graph_has_none() {
    let cluster = Cluster::with(&format!("name: fit\n{ECHO}"));
    let project = &cluster.project;
    let on = format!("--on {}", cluster.address);
    dagmar(project, LARGE, &format!("deploy {on}"));
    dagmar(project, HUGE, &format!("run fit {on}"));
    assert_eq!(logs(project, &format!("@latest/a {on}")), "large");

    dagmar(project, LARGE, "compile --output fit.graph");
    assert!(!String::from_utf8_lossy(&project.read_bytes("", "fit.graph")).contains("large"));
    dagmar(project, HUGE, "run fit.graph --run-id r");
    assert_eq!(logs(project, "r/a"), "huge");

    let project = argo_project("pass_env: [MODEL]\nsteps: {a: {command: 'test $MODEL = large'}}");
    dagmar(
        &project,
        LARGE,
        "compile --to argo -c argo.yaml --output workflow.yaml",
    );
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "there", &[]);
    assert_eq!(controller.run(), Phase::Succeeded);
}

#[test]
fn plugins_and_secret_commands_keep_the_variables_of_their_worker() {
    let project = TestProject::with(
        r#"
pass_env: [MODEL]
secrets: {type: command, command: 'echo "secret-$MODEL"'}
steps:
  a:
    secrets: [KEY]
    command: echo "$MODEL ${OTHER-none} $PLUGIN $WRAPPER ${KEY#secret-}"
"#,
    );
    project.write("services.yaml", "executor: {type: 'exec:probe'}");
    project.write(
        "dagmar-probe",
        r#"#!/usr/bin/env python3
import json, os, sys
script = f'PLUGIN={os.environ["MODEL"]}{os.environ["OTHER"]} WRAPPER=$MODEL exec "$@"'
command = ["sh", "-c", script, "sh", *json.load(sys.stdin)["params"]["command"]]
json.dump({"protocol": 1, "result": {"command": command}}, sys.stdout)
"#,
    );
    fs::set_permissions(project.path("dagmar-probe"), Permissions::from_mode(0o755))
        .expect("chmod");
    let path = crate::integrations::plugins::search_path(&project);

    let shell = [("PATH", &*path), ("MODEL", "large"), ("OTHER", "1")];
    dagmar(&project, &shell, "run --run-id r -c services.yaml");
    let shell = [("PATH", &*path), ("MODEL", "own"), ("OTHER", "2")];
    dagmar(&project, &shell, "retry r --original --step a");
    assert_eq!(logs(&project, "r/a"), "large none own2 own own");
}

#[test]
fn a_step_in_a_copy_never_imports_from_the_working_tree() {
    let cluster = Cluster::with(
        "name: fit
pass_env: [PYTHONPATH]
steps: {a: {command: lib.f, command_type: python}}",
    );
    let project = &cluster.project;
    let on = format!("--on {}", cluster.address);
    let deploy = format!("deploy {on}");
    fs::create_dir(project.path("src")).expect("mkdir");
    project.write("src/lib.py", "def f(): print('recorded')");

    let absolute = format!("/other:{}", project.path("src").display());
    for line in ["run --isolated", deploy.as_str()] {
        let mut command = project.command(&Vec::from_iter(line.split(' ')));
        command.env("PYTHONPATH", &absolute);
        let output = RunningCommand::start(command).wait();
        assert_ne!(output.code, Some(0), "{line}");
        assert!(output.err.contains("directory: src"), "{}", output.err);
    }
    dagmar(project, &[("PYTHONPATH", "/other:src")], &deploy);
    dagmar(project, &[("PYTHONPATH", &*absolute)], "run --run-id r");

    project.write("src/lib.py", "def f(): print('edited')");
    dagmar(project, &[], &format!("run fit {on}"));
    assert_eq!(logs(project, &format!("@latest/a {on}")), "recorded");
    dagmar(project, &[], "retry r --original --step a");
    assert_eq!(logs(project, "r/a"), "recorded");
}

#[test]
fn isolated_steps_inherit_no_path_into_the_working_tree() {
    let project = TestProject::with("steps: {a: {command: 'true'}}");
    fs::create_dir(project.path("src")).expect("mkdir");
    project.write("src/lib.py", "");
    dagmar(
        &project,
        &[("PYTHONPATH", "/other:src")],
        "run --isolated --run-id r",
    );

    let absolute = project.path("src").display().to_string();
    for line in ["run --isolated", "retry r --original --step a"] {
        let mut command = project.command(&Vec::from_iter(line.split(' ')));
        command.env("PYTHONPATH", &absolute);
        let output = RunningCommand::start(command).wait();
        assert_ne!(output.code, Some(0), "{line}");
        assert!(output.err.contains("directory: src"), "{}", output.err);
    }

    project.write("pipeline.yaml", ECHO);
    dagmar(&project, &[("PYTHONPATH", &*absolute)], "run --isolated");
}
