//! Notebooks as steps, in the IPython of this machine.

use std::process::Command;

use serde_json::{Value as Json, json};

use crate::sdk::functions::check;
use crate::support::project::TestProject;
use crate::support::python::skip;
use crate::support::python::{has, interpreter};

fn has_ipython() -> bool {
    let has_it = Command::new("python3").args(["-c", "import IPython"]).output();
    let has_it = has_it.is_ok_and(|output| output.status.success());
    if !has_it {
        skip("notebooks: python3 has no IPython");
    }
    has_it
}

fn cell(tag: &str, source: &str) -> Json {
    json!({"cell_type": "code", "metadata": {"tags": [tag]}, "source": source})
}

fn notebook(cells: &[Json]) -> String {
    json!({"cells": cells, "metadata": {}}).to_string()
}

#[test]
fn a_notebook_runs_once() {
    if !has_ipython() {
        return;
    }
    let project = TestProject::with(
        "
parameters: {rows: 3, lambda: 1}
steps:
  count: {command_type: notebook, command: count.ipynb, returns: [double]}
  after: {command: 'echo $rows $double $told', needs: [count]}
",
    );
    let cells = [
        cell("parameters", "rows = 0"),
        cell("", "open('ran', 'a').write('once')\ndouble = rows * 2"),
        cell("magnus_output", "print({'told': double + 1})"),
    ];
    project.write("count.ipynb", &notebook(&cells));
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/after"]), "3 6 7");
    assert_eq!(project.read("ran"), "once");
    assert!(project.read("count_out.ipynb").contains("injected-parameters"));
}

#[test]
fn an_executed_notebook_shows_no_secret() {
    if !has_ipython() {
        return;
    }
    let project = TestProject::with(
        "
secrets: {type: dotenv}
steps: {a: {command_type: notebook, command: a.ipynb, secrets: [KEY]}}
",
    );
    project.write(".env", "KEY=canary-71\n");
    let source = "import os\nprint('it is', os.environ['KEY'])\nos.environ['KEY']";
    project.write("a.ipynb", &notebook(&[cell("", source)]));
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    let executed = project.read("a_out.ipynb");
    assert!(executed.contains("it is ***") && !executed.contains("canary"), "{executed}");
}

#[test]
fn a_broken_notebook_is_named_without_a_traceback() {
    if !has_ipython() {
        return;
    }
    let check = |text: &str, expected: &str| {
        let project = TestProject::with("steps: {a: {command_type: notebook, command: a.ipynb}}\n");
        project.write("a.ipynb", text);
        let run = project.dagmar(&["run", "--run-id", "r"]);
        assert_eq!(run.code, Some(1), "{}", run.err);
        let logs = project.dagmar(&["logs", "r/a"]).out;
        assert!(logs.starts_with("dagmar: `a.ipynb` is no notebook: "), "{logs}");
        assert!(logs.contains(expected) && !logs.contains("Traceback"), "{logs}");
    };
    check("{\"cells\": [", "line 1 column 12");
    check("{\"worksheets\": []}", "it has no 'cells'");
    check(&notebook(&[json!({"cell_type": "code"})]), "it has no 'source'");
    check("[]", "");
}

#[test]
fn plots_stand_in_the_executed_notebook() {
    let step = "{command_type: notebook, command: a.ipynb, notebook_output_path: out/a.ipynb}";
    let project =
        TestProject::with(&format!("python: '{}'\nsteps: {{a: {step}}}\n", interpreter()));
    if !has(&project, "IPython, matplotlib", "ipython and matplotlib") {
        return;
    }
    let cells = [
        cell("", "import matplotlib.pyplot as plt\nplt.plot([1, 2]); plt.show()"),
        cell("", "%matplotlib inline\nplt.plot([2, 1])"),
    ];
    project.write("a.ipynb", &json!({"cells": cells, "nbformat_minor": 5}).to_string());
    let run = project.dagmar(&["run"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    let executed = project.read("out/a.ipynb");
    assert_eq!(executed.matches("\"image/png\"").count(), 2, "{executed}");
    assert!(executed.contains("\"id\": \"injected-parameters"), "{executed}");
}
