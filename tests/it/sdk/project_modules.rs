//! Which version of a module a Python step imports when its file changes during a run in place.

use crate::support::project::{TestProject, wait_until};

const STEPS: &str = r#"
import os, subprocess, time

def wait():
    open("waiting", "w").close()
    while not os.path.exists("go"):
        time.sleep(0.01)

def report(name="helper"):
    print(__import__(name, fromlist=["VERSION"]).VERSION)

def item(item):
    if item == 2:
        subprocess.run(["true"])
        wait()
    else:
        report()

def write():
    with open("helper.py", "w") as file:
        file.write("VERSION = 'new'\n")

def spawn():
    subprocess.run("echo \"VERSION = 'new'\" > helper.py", shell=True)

def spawn_and_report():
    spawn()
    report()
"#;

fn project(pipeline: &str) -> TestProject {
    let project = TestProject::with(pipeline);
    project.write("steps.py", STEPS);
    project.write("helper.py", "VERSION = 'old'\n");
    project
}

/// Runs the pipeline, and calls `edit` while a step waits.
fn run_with_edit(project: &TestProject, edit: impl FnOnce()) {
    let run = project.start(&["run", "--run-id", "r", "--jobs", "1"]);
    wait_until("a step waits", || {
        project.path("waiting").exists().then_some(())
    });
    edit();
    project.write("go", "");
    let run = run.wait();
    assert_eq!(run.code, Some(0), "{run:?}");
}

fn log(project: &TestProject, step: &str) -> String {
    let logs = project.dagmar(&["logs", &format!("r/{step}")]);
    logs.out + &logs.err
}

#[track_caller]
fn assert_imported(project: &TestProject, step: &str, version: &str) {
    let log = log(project, step);
    assert!(log.lines().any(|line| line == version), "{step}: {log}");
}

#[test]
fn saving_a_module_during_a_map_does_not_mix_versions() {
    let project = project(
        "
parameters: {items: [0, 1, 2, 3, 4]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        work: {command_type: python, command: steps.item}
",
    );
    run_with_edit(&project, || {
        project.write("helper.py", "VERSION = 'new'\n");
        project.write("steps.py", "half saved (");
    });
    for item in [0, 1, 3, 4] {
        assert_imported(&project, &format!("each[{item}].work"), "old");
    }

    let log = log(&project, "each[4].work");
    assert!(
        log.contains("helper.py has changed since the run was submitted"),
        "{log}"
    );
    assert_eq!(project.read("helper.py"), "VERSION = 'new'\n");
}

#[test]
fn modules_that_are_deleted_during_an_earlier_step_still_import() {
    let project = project(
        "
steps:
  wait: {command_type: python, command: steps.wait}
  module: {command_type: python, command: steps.report, needs: [wait]}
  package: {command_type: python, command: steps.report, needs: [wait], with: {name: lib.a.b}}
",
    );
    std::fs::create_dir_all(project.path("lib/a")).unwrap();
    project.write("lib/a/__init__.py", "");
    project.write("lib/a/b.py", "VERSION = 'old'\n");
    run_with_edit(&project, || {
        project.remove("helper.py");
        std::fs::rename(project.path("lib"), project.path("moved")).unwrap();
    });
    assert_imported(&project, "module", "old");
    assert_imported(&project, "package", "old");
}

#[test]
fn a_module_that_a_step_has_written_is_imported_from_disk() {
    let shell = r#"command: "echo \"VERSION = 'new'\" > helper.py""#;
    let function = |name: &str| format!("command_type: python, command: steps.{name}");
    for (generate, report) in [
        (shell.to_owned(), "report"),
        (format!("{shell}, trace: true"), "report"),
        (function("write"), "report"),
        (function("spawn"), "report"),
        ("command: 'true'".to_owned(), "spawn_and_report"),
    ] {
        let report = function(report);
        let steps = format!("generate: {{{generate}}}\n  use: {{{report}, needs: [generate]}}");
        let project = project(&format!("steps:\n  {steps}\n"));
        let run = project.dagmar(&["run", "--run-id", "r"]);
        assert_eq!(run.code, Some(0), "{run:?}");

        let log = log(&project, "use");
        assert!(log.lines().any(|line| line == "new"), "{steps}\n{log}");
        let is_certain = steps.contains("trace") || steps.contains("steps.write");
        assert_eq!(
            log.contains("may have generated"),
            !is_certain,
            "{steps}\n{log}"
        );
    }
}

#[test]
fn a_trace_tells_an_edit_from_a_write_of_a_shell_step() {
    let project = project(
        "
steps:
  wait: {command: 'touch waiting; until [ -e go ]; do sleep 0.01; done', trace: true}
  use: {command_type: python, command: steps.report, needs: [wait]}
",
    );
    run_with_edit(&project, || project.write("helper.py", "VERSION = 'new'\n"));
    assert_imported(&project, "use", "old");
}
