//! Sections that steps generate: large ones, one for each item, and nested ones.

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::project::TestProject;
use crate::support::service::on_each_backend;

const PIPELINE: &str = "
steps:
  plan: {command: python3 plan.py}
  made: {type: section, from: section, needs: [plan]}
";

/// A section of a megabyte, in which only a literal refers to the file.
const LARGE_PLAN: &str = r#"
import json, os
path = os.environ["DAGMAR_SCRATCH"] + "/model"
with open(path, "w") as file:
    print("weights", file=file)
steps = {f"s{number}": {"type": "stub", "description": "x" * 500} for number in range(2000)}
model = {"dagmar_path": path, "kind": "file"}
steps["use"] = {"command": 'cat "$model"; test $DAGMAR_ATTEMPT = 2', "with": {"model": model}}
with open(os.environ["DAGMAR_OUTPUT"], "a") as file:
    print("section=" + json.dumps({"steps": steps}), file=file)
"#;

#[test]
fn a_large_section_is_exported_and_retried_with_its_data() {
    on_each_backend(PIPELINE, |target| {
        target.project.write("plan.py", LARGE_PLAN);
        assert_exit(
            target.dagmar(&["run", "--run-id", "r"]),
            1,
            &["made.dag.use"],
        );
        let other = TestProject::new();
        let bundle = other.path("r.tar").display().to_string();
        assert_success(target.dagmar(&["export", "r", "-o", &bundle]));
        assert_success(other.dagmar(&["import", &bundle]));
        assert_success(other.dagmar(&["retry", "r"]));
        assert_success(target.dagmar(&["retry", "r"]));
    });
}

#[test]
fn each_item_runs_its_own_section_which_generates_another() {
    let pipeline = "
parameters: {items: [a, b]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        plan: {command: sh plan.sh}
        made: {type: section, from: outer, needs: [plan]}
";
    let plan = r#"
echo "outer=steps: {$item: {type: section, from: inner}}" >> $DAGMAR_OUTPUT
echo "inner=steps: {leaf: {command: echo $item}}" >> $DAGMAR_OUTPUT
"#;
    on_each_backend(pipeline, |target| {
        target.project.write("plan.sh", plan);
        assert_success(target.dagmar(&["run", "--run-id", "r"]));
        assert_eq!(
            target
                .dagmar(&["logs", "r/each[0].made.dag.a.dag.leaf"])
                .out,
            "a\n"
        );
        assert_eq!(
            target
                .dagmar(&["logs", "r/each[1].made.dag.b.dag.leaf"])
                .out,
            "b\n"
        );
    });
}

#[test]
fn an_error_names_the_line_of_the_program_without_opening_it() {
    let project = TestProject::with(
        r#"
parameters:
  section: {type: text, default: '{"steps": {"a": {"x-written-at": "fifo:7", "comand": "x"}}}'}
steps:
  made: {type: section, from: section}
"#,
    );
    let created = std::process::Command::new("mkfifo")
        .arg(project.path("fifo"))
        .status();
    assert!(created.unwrap().success());
    assert_exit(
        project.dagmar(&["run"]),
        1,
        &["fifo:7: unknown key `comand`"],
    );
}
