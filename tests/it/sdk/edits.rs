//! Files that change during a run in place: steps use them, and nothing claims otherwise.

use std::fs::File;

use serde_json::{Value as Json, json};

use crate::support::project::{TestProject, wait_until};

const STEPS: &str = r#"
import importlib, os, pathlib, time

def wait():
    pathlib.Path(os.environ["GATE"] + ".waiting").touch()
    while not os.path.exists(os.environ["GATE"]):
        time.sleep(0.01)

def indirect():
    import helper
    return helper.version()

def reload():
    import helper
    first = helper.version()
    wait()
    return first + importlib.reload(helper).version()
"#;

const OLD: &str = "def version(): return 'old'\n";
const NEW: &str = "def version(): return 'newer'\n";

/// The step `use` calls a function after another step has waited.
fn project(function: &str, options: &str) -> TestProject {
    let project = TestProject::new();
    // A step that is not cached names the first path that has changed, which must not be the gate.
    let gate = project.path("start").display().to_string();
    let pipeline = format!(
        "
env: {{GATE: '{gate}', PYTHONDONTWRITEBYTECODE: ''}}
steps:
  wait: {{command_type: python, command: steps.wait}}
  use: {{command_type: python, command: {function}, needs: [wait], returns: [v], {options}}}
"
    );
    project.write("pipeline.yaml", &pipeline);
    project.write("steps.py", STEPS);
    project.write("helper.py", OLD);
    project
}

fn open_gate(project: &TestProject) {
    File::create(project.path("start")).unwrap();
}

/// Runs the pipeline as `r`, and calls `edit` while a step waits. Returns its stderr.
fn run_with_edit(project: &TestProject, edit: impl FnOnce()) -> String {
    let run = project.start(&["run", "--run-id", "r"]);
    wait_until("a step waits", || {
        File::open(project.path("start.waiting")).ok()
    });
    edit();
    open_gate(project);
    let run = run.wait();
    assert_eq!(run.code, Some(0), "{run:?}");
    run.err
}

fn step(project: &TestProject, run: &str) -> Json {
    project.run_log(run).unwrap()["steps"]["use"].take()
}

fn result_of_new_run(project: &TestProject, run: &str) -> Json {
    project.dagmar(&["run", "--run-id", run]);
    step(project, run)["outputs"]["v"].take()
}

#[track_caller]
fn assert_prints(project: &TestProject, arguments: &[&str], expected: &str) {
    let output = project.dagmar(arguments);
    assert!(
        output.out.contains(expected) || output.err.contains(expected),
        "{output:?}"
    );
}

#[test]
fn an_edit_is_reported_and_recorded_even_if_it_is_undone() {
    let project = project("helper.version", "");
    let stderr = run_with_edit(&project, || project.write("helper.py", NEW));
    assert!(
        stderr.contains("warning: helper.py changed during the run"),
        "{stderr}"
    );
    assert_eq!(step(&project, "r")["outputs"]["v"], "newer");
    assert_prints(&project, &["show", "r"], "changed     helper.py");

    project.write("helper.py", OLD);
    assert_eq!(result_of_new_run(&project, "clean"), "old");
    assert_prints(
        &project,
        &["diff", "r", "clean"],
        "helper.py changed during r",
    );
    assert_prints(
        &project,
        &["reproduce", "r"],
        "read helper.py, which changed during",
    );
    let reason = "file helper.py changed during the run";
    assert_prints(&project, &["run", "--use-cached", "r", "--dry-run"], reason);
    assert_prints(&project, &["retry", "r"], reason);

    let retried = step(&project, "r");
    assert_eq!(retried["outputs"]["v"], "old");
    assert_eq!(
        retried["attempts"][0]["changed_files"],
        json!(["helper.py"])
    );
    assert_eq!(retried["attempts"][1]["changed_files"], Json::Null);
}

#[test]
fn a_retry_names_an_undone_edit_that_an_untraced_step_may_have_imported() {
    let project = project("steps.indirect", "");
    run_with_edit(&project, || project.write("helper.py", NEW));
    project.write("helper.py", OLD);
    assert_prints(&project, &["retry", "r"], "helper.py");
}

#[test]
fn a_trace_has_the_version_that_ran() {
    let project = project("steps.indirect", "cache: true");
    run_with_edit(&project, || project.write("helper.py", NEW));
    project.write("helper.py", OLD);
    assert_eq!(result_of_new_run(&project, "clean"), "old");

    // The snapshot has the old version, which must not stand in for it.
    assert_prints(&project, &["reproduce", "r"], "ran without helper.py");
    project.write("helper.py", NEW);
    project.dagmar(&["reproduce", "r", "--run-id", "again"]);
    assert_eq!(step(&project, "again")["outputs"]["v"], "newer");
}

#[test]
fn a_step_that_imported_two_versions_is_not_cached() {
    let project = project("steps.reload", "cache: true");
    let pipeline = project.read("pipeline.yaml");
    project.write(
        "pipeline.yaml",
        &pipeline.replace("steps.wait", "steps.indirect"),
    );
    run_with_edit(&project, || project.write("helper.py", NEW));
    assert_eq!(step(&project, "r")["outputs"]["v"], "oldnewer");
    assert_prints(
        &project,
        &["show", "r", "-o", "json"],
        "helper.py changed while",
    );
}

#[test]
fn rewritten_data_causes_no_warning_and_does_not_displace_code() {
    let project = project("helper.version", "");
    let write_data = || {
        for number in 0..100 {
            project.write(&format!("{number:0200}.csv"), "1");
        }
    };
    write_data();
    let stderr = run_with_edit(&project, || {
        write_data();
        project.write("helper.py", NEW);
    });
    assert!(!stderr.contains(".csv"), "{stderr}");
    assert_prints(
        &project,
        &["show", "r"],
        "changed     helper.py, (other files)",
    );
}

#[test]
fn bytecode_does_not_hide_an_edit_between_two_runs() {
    let project = project("helper.version", "warm: false");
    open_gate(&project);
    assert_eq!(result_of_new_run(&project, "first"), "old");

    // As if both versions had been written within one tick of the clock.
    let source = File::open(project.path("helper.py")).unwrap();
    let modified = source.metadata().unwrap().modified().unwrap();
    project.write("helper.py", &OLD.replace("old", "new"));
    source.set_modified(modified).unwrap();
    for name in project.list("__pycache__") {
        let bytecode = File::open(project.path("__pycache__").join(name)).unwrap();
        bytecode.set_modified(modified).unwrap();
    }
    assert_eq!(result_of_new_run(&project, "second"), "new");
}
