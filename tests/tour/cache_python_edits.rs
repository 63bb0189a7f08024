//! Which steps run again after an edit of a Python module. `provenance/inputs/src/fingerprint` tests the rule.

use serde_json::Value as Json;

use crate::support::project::TestProject;
use crate::support::service::on_each_backend;

const PIPELINE: &str = "
cache: true
steps:
  load: {command_type: python, command: 'flow:load', convert_values: false, with: {}, returns: [a]}
  fit: {command_type: python, command: 'flow:fit', convert_values: false, with: {}, returns: [b]}
";

/// The cache does not observe randomness, so a new token shows that a task has run.
const FLOW: &str = "
import os
import dagmar as dg

def token():
    return os.urandom(8).hex()

@dg.task
def load():
    return 'load' + token()

@dg.task(retry=2)
def fit():
    return 'fit' + token()

@dg.pipeline
def train():
    return load(), fit()
";

#[test]
fn editing_one_task_reruns_one_task() {
    on_each_backend(PIPELINE, |target| {
        let run = |name: &str, flow: &str| {
            target.project.write("flow.py", flow);
            let run = target.dagmar(&["run", "--run-id", name]);
            assert_eq!(run.code, Some(0), "{run:?}");
            let log = target.dagmar(&["show", name, "-o", "json"]).out;
            serde_json::from_str::<Json>(&log).unwrap()["parameters"].clone()
        };

        let first = run("r1", FLOW);
        let formatted = FLOW
            .replace('\'', "\"")
            .replace("load(), fit()", "fit()  # Only this");
        assert_eq!(run("r2", &formatted), first);

        let edited = run("r3", &FLOW.replace("'fit'", "'fitted'"));
        assert_eq!(
            [edited["a"] == first["a"], edited["b"] == first["b"]],
            [true, false]
        );

        let why = target.dagmar(&["why", "--cache", "r3/fit"]).out;
        assert!(why.contains("source of fit in flow.py changed"), "{why}");

        assert_ne!(run("r4", &FLOW.replace("(8)", "(9)"))["a"], first["a"]);

        target
            .project
            .write("pipeline.yaml", &PIPELINE.replace("[a]", "[z]"));
        let renamed = run("r5", FLOW);
        assert_eq!([&renamed["z"], &renamed["a"]], [&first["a"], &Json::Null]);
    });
}

#[test]
fn other_commands_agree_with_the_cache() {
    let project = TestProject::with(PIPELINE);
    let succeed = |arguments: &[&str]| {
        let output = project.dagmar(arguments);
        assert_eq!(output.code, Some(0), "{output:?}");
        output.out
    };

    let flow = FLOW.replace("os.urandom(8).hex()", "''");
    project.write("flow.py", &flow);
    succeed(&["run", "--run-id", "r1"]);

    project.write("flow.py", &flow.replace("'fit'", "'fitted'"));
    let expected = "load  keeps its result\nfit   runs: source of fit in flow.py changed\n";
    assert_eq!(succeed(&["run", "--dry-run"]), expected);

    // The traces of this run have the first version of the module, which is no longer stored.
    project.write("flow.py", &format!("# A comment{flow}"));
    succeed(&["run", "--run-id", "r2"]);
    succeed(&["rm", "r1"]);
    succeed(&["reproduce", "r2"]);
}
