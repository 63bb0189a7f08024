//! Results that cross runs: references in a directory and on a cluster, and the result of a child.

use serde_json::json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::deployer::{DAILY, Deployer, parse};
use crate::support::project::{CommandOutput, TestProject, wait_until};

const TRAIN: &str = r#"
parameters: {rate: 1}
steps:
  fit:
    command: echo "weights $rate" > model; echo model=model >> "$DAGMAR_OUTPUT"
    returns: [{name: model, type: file}]
result: $model
"#;

const WATERMARK: &str = r#"
parameters:
  since: {ref: load, offset: -1, default: 0}
steps:
  copy:
    command: test ! -e broken && echo "last=$((since + 10))" >> "$DAGMAR_OUTPUT"
    returns: [last]
result: $last
"#;

const PYTHON: &str = r#"
from fractions import Fraction

import dagmar as dg

@dg.task
def fit(n: int) -> Fraction:
    return Fraction(n, 3)

@dg.task
def numbers() -> list[int]:
    return list(range(50_000))

@dg.task
def describe(result: tuple) -> str:
    return f"{result[0]} {len(result[1])}"

@dg.task
def count_runs() -> int:
    return len(dg.runs())

@dg.pipeline
def train(n: int = 1):
    return fit(n) * 2, numbers()

@dg.pipeline
def use(latest=dg.ref("train@latest")):
    return [describe(latest), describe(dg.run_pipeline(train, n=2))]

@dg.pipeline
def lookup():
    return count_runs()
"#;

const DYNAMIC: &str = r#"
import dagmar as dg

@dg.task
def invert(n):
    return 1 / n

@dg.dynamic
def waits(n):
    return invert(n).result() + 1

@dg.dynamic
def builds(n):
    return invert(n) + 2

@dg.pipeline
def search(n: int = 2):
    return waits(2), builds(n), builds.options(name="each").map([4])
"#;

fn dagmar(project: &TestProject, line: &str) -> CommandOutput {
    project.dagmar(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn assert_fails(output: &CommandOutput, message: &str) {
    assert_ne!(output.code, Some(0), "{output:?}");
    assert!(format!("{output:?}").contains(message), "{output:?}");
}

#[test]
fn a_default_does_not_hide_a_missing_or_failed_partition() {
    let project = TestProject::new();
    project.write("load.yaml", &format!("{DAILY}{WATERMARK}"));
    let run = |day: u8| dagmar(&project, &format!("run load.yaml -p day=2026-01-0{day}"));

    assert_fails(&run(2), "load 2026-01-01 is not built");
    assert_success(run(1));
    assert!(run(2).out.contains("result 20"));

    project.write("broken", "");
    assert_exit(run(2), 1, &[]);
    project.remove("broken");
    assert_fails(&run(3), "has not succeeded");
}

#[test]
fn a_retry_follows_a_reference_and_a_reproduction_keeps_its_value() {
    let project = TestProject::new();
    project.write("train.yaml", TRAIN);
    let outside = TestProject::new();
    let log = outside.path("log").display().to_string();
    let score = format!(
        "parameters: {{model: {{ref: train@latest}}}}
steps:
  prepare: {{with: {{}}, command: echo prepare >> {log}}}
  score: {{needs: [prepare], command: 'cat \"$model\" && test ! -e {log}.broken'}}"
    );
    project.write("score.yaml", &score);
    let preparations = || outside.read("log").lines().count();
    assert_fails(&dagmar(&project, "run score.yaml"), "no successful run");

    outside.write("log.broken", "");
    assert_success(dagmar(&project, "run train.yaml --run-id a"));
    assert_exit(dagmar(&project, "run score.yaml --run-id s"), 1, &[]);
    // One step is not a success of its pipeline.
    assert_success(dagmar(&project, "run train.yaml --step fit -p rate=9"));
    assert_exit(dagmar(&project, "retry s"), 1, &[]);
    assert_eq!(preparations(), 1);

    outside.remove("log.broken");
    assert_success(dagmar(&project, "run train.yaml --run-id b -p rate=2"));
    assert_success(dagmar(&project, "retry s"));
    assert_eq!(preparations(), 2);

    assert_success(dagmar(&project, "run train.yaml -p rate=3"));
    // The exit code says that the write to the log cannot be verified.
    assert_exit(dagmar(&project, "reproduce s --run-id again"), 8, &[]);
    let references = &project.run_log("again").unwrap()["references"];
    assert_eq!(references["model"]["targets"][0]["run_id"], "b");
}

#[test]
fn an_equal_value_from_another_run_does_not_prove_equal_data() {
    let project = TestProject::new();
    let extract = "parameters: {table: orders}\nsteps: {a: {command: 'true'}}\nresult: $table";
    project.write("extract.yaml", extract);
    let fit = "parameters: {table: {ref: extract@latest}}
steps:
  remote: {command: 'echo query $table', cache: {ttl: 1d}}
  pure: {command: 'echo $table', cache: true}";
    project.write("fit.yaml", fit);
    let assert_prints = |line: &str, text: &str| {
        let output = dagmar(&project, line);
        assert!(format!("{output:?}").contains(text), "{output:?}");
    };

    assert_success(dagmar(&project, "run extract.yaml"));
    assert_success(dagmar(&project, "run fit.yaml --run-id first"));
    assert_prints("run fit.yaml", "2 cached, 0 ran");

    assert_success(dagmar(&project, "run extract.yaml"));
    assert_prints("run fit.yaml", "1 cached, 1 ran");
    assert_prints("run fit.yaml --use-cached first --dry-run", "result of ");
}

#[test]
fn a_watermark_without_partitions_does_not_move_silently() {
    let project = TestProject::new();
    project.write(
        "load.yaml",
        &WATERMARK.replace("load, offset: -1", "load@latest"),
    );
    assert_success(dagmar(&project, "run load.yaml --run-id a"));
    assert_success(dagmar(&project, "run load.yaml --run-id b"));

    assert_fails(&dagmar(&project, "retry a --step copy"), "now means b");
    assert!(
        dagmar(&project, "retry b --step copy")
            .out
            .contains("result 20")
    );

    let removal = dagmar(&project, "rm b");
    assert!(removal.err.contains("needs the result of b"), "{removal:?}");
}

#[test]
fn a_reference_is_fixed_when_its_run_leaves_the_queue() {
    let deployer = Deployer::new();
    deployer.deploy("train", TRAIN, &[]);
    let score = "max_runs: 1
parameters: {model: {ref: churn@prod, type: file}, newest: {ref: train@latest}}
steps:
  gate: {type: approval}
  score: {needs: [gate], command: 'echo $(cat $model $newest) >> DIR/log'}";
    deployer.deploy("score", score, &[]);
    assert_fails(&deployer.dagmar("run score"), "no such alias");

    assert_success(deployer.dagmar("run train --run-id a"));
    // This run has other parameters than the deployed ones, so it is not the latest success.
    assert_success(deployer.dagmar("run train --run-id b -p rate=2"));
    assert_success(deployer.dagmar("catalog alias churn@prod a/fit"));
    assert_success(deployer.dagmar("run score --run-id first --detach"));
    assert_success(deployer.dagmar("run score --run-id second --detach"));
    wait_until("the first run has its references", || {
        let shown = deployer.dagmar("show first").out;
        shown.contains("churn@prod from a/fit").then_some(())
    });

    assert_success(deployer.dagmar("catalog alias churn@prod b/fit"));
    deployer.approve("first");
    deployer.approve("second");
    assert_success(deployer.dagmar("wait second"));
    let expected = ["weights 1 weights 1", "weights 2 weights 1"];
    assert_eq!(deployer.take_log(), expected);

    assert_success(deployer.dagmar("catalog invalidate b -m leak"));
    assert_fails(&deployer.dagmar("run score"), "leak");
}

#[test]
fn partitions_wait_for_the_results_that_they_refer_to() {
    let deployer = Deployer::new();
    let keyed = "partition: {day: {every: day, from: 2026-01-01}, shop: [a, b]}";
    deployer.deploy("load", &format!("{keyed}{WATERMARK}"), &[]);
    let report = "parameters: {week: {ref: load, window: 2d}}\nsteps: {a: {command: 'true'}}";
    deployer.deploy("report", &format!("{DAILY}{report}"), &[]);

    assert_success(deployer.dagmar("backfill load 2026-01-01..2026-01-03"));
    wait_until("the report has succeeded", || {
        (deployer.dagmar("wait report-2026-01-03").code == Some(0)).then_some(())
    });
    let run_log = deployer.json("show report-2026-01-03");
    let expected = json!({ "a": [20, 30], "b": [20, 30] });
    assert_eq!(run_log["parameters"]["week"], expected);
}

#[test]
fn a_retry_keeps_the_results_of_children() {
    let deployer = Deployer::new();
    let double = r#"
steps: {a: {command: 'echo "m=$((n * 2))" | tee -a DIR/log >> "$DAGMAR_OUTPUT"', returns: [m]}}
result: $m"#;
    deployer.deploy("double", double, &[]);
    let parent = "parameters: {all: [1, 2]}
steps:
  each:
    type: map
    iterate_on: all
    iterate_as: n
    branch: {steps: {child: {type: run, pipeline: double, with: {n: $n}, returns: [twice]}}}
  use: {needs: [each], command: 'test -e DIR/fixed && echo \"$twice\" >> DIR/log'}";
    deployer.deploy("parent", parent, &[]);
    assert_exit(deployer.dagmar("run parent --run-id p"), 1, &[]);
    assert_eq!(deployer.take_log().len(), 2);

    deployer.cluster.project.write("fixed", "");
    // A reproduction cannot verify the write to the log.
    for (command, code) in [("retry p", 0), ("reproduce p", 8)] {
        assert_exit(deployer.dagmar(command), code, &[]);
        assert_eq!(deployer.take_log(), ["[2, 4]"]);
    }
}

#[test]
fn a_reference_to_a_dynamic_function_gets_what_it_returns() {
    let project = TestProject::new();
    project.write("flow.py", DYNAMIC);
    project.write(
        "use.yaml",
        "parameters: {x: {ref: best@prod}}\nsteps: {show: {command: 'echo \"got $x.\"'}}",
    );
    assert_success(dagmar(&project, "run flow.py --run-id good"));

    for (step, expected) in [
        ("waits", "got 1.5."),
        ("builds", "got 2.5."),
        ("each", "got [2.25]."),
        ("each[0].each", "got 2.25."),
    ] {
        assert_success(dagmar(
            &project,
            &format!("catalog alias best@prod good/{step}"),
        ));
        let used = dagmar(&project, "run use.yaml --logs");
        assert!(used.out.contains(expected), "{used:?}");
    }

    // The body succeeds, but the step that computes its result does not.
    assert_exit(dagmar(&project, "run flow.py --run-id bad -p n=0"), 1, &[]);
    let refused = dagmar(&project, "catalog alias best@prod bad/builds");
    assert_fails(&refused, "has not succeeded");
}

#[test]
fn python_objects_cross_runs_and_steps_cannot_list_runs() {
    let deployer = Deployer::new();
    deployer.checkout.write("flow.py", PYTHON);
    parse(deployer.in_checkout(&["deploy", "flow.py:train", "-o", "json"]));
    assert_success(deployer.dagmar("run train"));

    let used = deployer.in_checkout(&["run", "flow.py:use"]);
    let expected = r#"["2/3 50000", "4/3 50000"]"#;
    assert!(used.out.contains(expected), "{used:?}");
    assert_fails(&deployer.in_checkout(&["run", "flow.py:lookup"]), "dg.ref");

    // A shell step could not compute the product.
    let shell = "parameters: {x: {ref: train@latest}}\nsteps: {a: {command: echo $x}}";
    deployer.deploy("shell", shell, &[]);
    assert_fails(
        &deployer.dagmar("run shell"),
        "compute the result in a task",
    );
}
