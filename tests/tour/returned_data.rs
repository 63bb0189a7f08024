//! Files, directories and objects as values: how steps return them and get them.

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};

const STEPS: &str = r#"
import os
from pathlib import Path

import dagmar


def part(i):
    path = Path(os.environ["DAGMAR_SCRATCH"], "part.txt")
    path.write_text(str(i))
    return path


def make():
    return bytearray(2 << 20)


def use(parts, model: str, big):
    big[0] = 1
    note = Path(dagmar.get_from_catalog("no" + "te")).read_text().strip()
    print([path.read_text() for path in parts], parts[0].name, type(model).__name__)
    print(dagmar.get_object("big")[0], note)
"#;

const PIPELINE: &str = r#"
parameters: {items: [1, 2]}
steps:
  train:
    command: |
      [ -z "$(ls -A "$DAGMAR_SCRATCH")" ]
      model=$DAGMAR_SCRATCH/model
      mkdir -p "$model/empty" && echo 0.5 > "$model/weights" && ln -s weights "$model/latest"
      echo noted > note
    returns: [{name: model, type: dir}]
    catalog: {put: [note]}
  link:
    needs: [train]
    command: |
      export UNRELATED=1
      mkdir "$DAGMAR_SCRATCH/bundle" && ln -s "$model/weights" "$DAGMAR_SCRATCH/bundle/linked"
      echo "bundle=$DAGMAR_SCRATCH/bundle" >> "$DAGMAR_OUTPUT"
      same=$model
    returns: [{name: bundle, type: dir}, {name: same, type: dir}]
  read:
    needs: [link]
    command: |
      [ "$same" = "$model" ] && [ -d "$model/empty" ] && [ ! -L "$bundle/linked" ] || exit 3
      echo "${model##*/}" $(cat "$model/latest" "$bundle/linked")
  each:
    needs: [read]
    type: map
    iterate_on: items
    iterate_as: i
    branch:
      steps:
        part: {command_type: python, command: steps.part, returns: [{name: parts, type: file}]}
  make:
    needs: [each]
    command_type: python
    command: steps.make
    returns: [{name: big, kind: object}]
  use: {needs: [make], command_type: python, command: steps.use}
"#;

fn check_flow(project: &TestProject, dagmar: &dyn Fn(&[&str]) -> CommandOutput) {
    project.write("steps.py", STEPS);
    let run = dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    assert_eq!(dagmar(&["logs", "r/read"]).out, "model 0.5 0.5\n");
    assert_eq!(
        dagmar(&["logs", "r/use"]).out,
        "['1', '2'] part.txt str\n0 noted\n"
    );
}

#[test]
fn data_passes_between_steps_in_place() {
    let project = TestProject::with(PIPELINE);
    check_flow(&project, &|arguments| project.dagmar(arguments));
}

#[test]
fn data_passes_between_steps_on_a_cluster() {
    let cluster = Cluster::with(PIPELINE);
    check_flow(&cluster.project, &|arguments| cluster.dagmar(arguments));
    wait_until("no scratch directory is left", || {
        let names = cluster.project.list("w/scratch");
        names
            .iter()
            .all(|name| name.parse::<u64>().is_err())
            .then_some(())
    });
}

#[test]
fn a_step_that_modifies_its_input_fails_and_its_retry_gets_the_original() {
    let project = TestProject::with(
        r#"
steps:
  make: {command: 'echo good > a.txt; data=a.txt', returns: [{name: data, type: file}]}
  edit:
    needs: [make]
    retry: 2
    command: |
      cat "$data" >> seen
      [ "$DAGMAR_ATTEMPT" != 1 ] || { chmod u+w "$data"; echo evil > "$data"; }
"#,
    );
    let run = project.dagmar(&["run"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    assert_eq!(project.read("seen"), "good\ngood\n");
}

#[test]
fn a_path_that_cannot_be_returned_is_named() {
    for (path, reason) in [
        ("/etc/passwd", "is outside the step's directories"),
        ("missing", "cannot be read"),
        (".", "is a directory"),
    ] {
        let returns = "returns: [{name: data, type: file}]";
        let project = TestProject::with(&format!(
            "steps: {{a: {{command: data={path}, {returns}}}}}"
        ));
        let run = project.dagmar(&["run", "--run-id", "r"]);
        assert_eq!(run.code, Some(1), "{run:?}");
        let log = project.run_log("r").expect("the run exists").to_string();
        assert!(log.contains(reason), "{log}");
    }
}

#[test]
fn an_adopted_function_fetches_from_the_next_daemon() {
    let mut cluster = Cluster::with(
        "
steps:
  make: {command_type: python, command: steps.make, returns: [{name: big, kind: object}]}
  use: {needs: [make], command_type: python, command: steps.late}
",
    );
    let started = cluster.project.path("started");
    let go = cluster.project.path("go");
    let late = format!(
        "
def late():
    import time
    Path({started:?}).touch()
    while not os.path.exists({go:?}):
        time.sleep(0.01)
    print(len(dagmar.get_object('big')), os.environ['DAGMAR_ATTEMPT'])
"
    );
    cluster.project.write("steps.py", &format!("{STEPS}{late}"));
    let run = cluster.dagmar(&["run", "--run-id", "r", "--detach"]);
    assert_eq!(run.code, Some(0), "{run:?}");

    wait_until("the step has started", || started.exists().then_some(()));
    Cluster::kill(&mut cluster.worker);
    std::fs::write(go, "").expect("the directory is writable");
    cluster.start_worker();
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["logs", "r/use"]).out, "2097152 1\n");
}

#[test]
fn a_link_in_the_scratch_directory_does_not_store_files_of_the_host() {
    let project = TestProject::with(
        r#"
steps:
  a:
    command: mkdir -p "$DAGMAR_SCRATCH/.dagmar" && ln -s /etc "$DAGMAR_SCRATCH/.dagmar/put"
    catalog: {put: [passwd]}
"#,
    );
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(1), "{run:?}");
    let log = project.run_log("r").expect("the run exists").to_string();
    assert!(log.contains("the step did not write `passwd`"), "{log}");
}
