//! Python functions as steps, with the whole program and the Python of this machine.

use std::fs;
use std::process::Command;

use crate::support::project::{CommandOutput, TestProject};
use crate::support::python::skip;
use crate::support::python::{has, interpreter};

const FUNCTIONS: &str = r#"
import asyncio
import dataclasses
import os
import sys
from typing import Optional


@dataclasses.dataclass
class Limits:
    low: int
    high: int = 10


def load(day: str, limits: Limits, tries: int = 3):
    print("loads", day, limits.low + limits.high, tries)
    return [1, 2.50, "three"], {"day": day}


async def count(rows: list[str], info: dict, nothing: Optional[int] = None):
    await asyncio.sleep(0)
    return len(rows), "".join(rows)


def square(number: int):
    return number * number


def tell(square: list[int], **rest):
    print(square, rest["text"], sorted(rest))
    os.environ["MAGNUS_PRM_Total"] = str(sum(square))


def fail(total: int):
    print("before")
    return helper(total)


def helper(total):
    raise ValueError(f"{total} is too much")
"#;

const PIPELINE: &str = "
parameters:
  day: {type: text, default: '1.10'}
  limits: {low: 1, more: 5}
  numbers: [1, 2, 3]
steps:
  load: {command_type: python, command: steps.load, returns: [rows, info]}
  count:
    needs: [load]
    command_type: python
    command: 'steps:count'
    returns: [{name: many}, {name: text, kind: json}]
  each:
    type: map
    iterate_on: numbers
    iterate_as: number
    branch:
      steps:
        square: {command_type: python, command: steps.square, returns: [square]}
  tell: {command_type: python, command: steps.tell, needs: [count, each]}
  after: {needs: [tell], command: 'echo $total $many \"$rows\"'}
";

pub fn has_python() -> bool {
    let is_there = Command::new("python3").arg("--version").output().is_ok();
    if !is_there {
        skip("Python functions: there is no python3");
    }
    is_there
}

#[track_caller]
pub fn check(said: &CommandOutput, expected: &str) {
    assert_eq!(said.out.trim_end(), expected, "{}", said.err);
}

#[test]
fn functions_take_parameters_by_name_and_return_values() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(PIPELINE);
    project.write("steps.py", FUNCTIONS);
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/load"]), "loads 1.10 11 3");
    let rest = "['day', 'info', 'limits', 'many', 'numbers', 'rows', 'text']";
    check(&project.dagmar(&["logs", "r/tell"]), &format!("[1, 4, 9] 12.5three {rest}"));
    check(&project.dagmar(&["logs", "r/after"]), r#"14 3 [1, 2.5, "three"]"#);
}

#[test]
fn a_reducer_makes_one_value_of_the_values_of_all_items() {
    if !has_python() {
        return;
    }
    let map = |name: &str, on: &str, reducer: &str| {
        format!(
            "  {name}:\n    type: map\n    iterate_on: {on}\n    iterate_as: number\n    \
             reducer: {reducer}\n    branch:\n      steps:\n        square: {{command_type: \
             python, command: steps.square, returns: [{name}]}}\n"
        )
    };
    let maps = [
        map("most", "numbers", "'lambda *x: max(x)'"),
        map("mean", "numbers", "statistics.mean"),
        map("many", "numbers", "len"),
        map("own", "numbers", "steps.longest"),
        map("none", "nothing", "max"),
    ];
    let project = TestProject::with(&format!(
        "parameters: {{numbers: [1, 2, 3, 4], nothing: []}}\nsteps:\n{}  tell:\n    \
         needs: [most, mean, many, own, none]\n    command: 'echo $most $mean $many $own $none'\n",
        maps.concat()
    ));
    project.write(
        "steps.py",
        &format!("{FUNCTIONS}\n\ndef longest(*values):\n    return values[-1]\n"),
    );
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/tell"]), "16 7.5 4 16 null");

    let project = TestProject::with(&format!(
        "parameters: {{numbers: [1, 2]}}\nsteps:\n{}",
        map("most", "numbers", "'lambda *x: x[7]'")
    ));
    project.write("steps.py", FUNCTIONS);
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(1), "{}", run.err);
    assert!(run.err.contains("the reducer failed"), "{}", run.err);
    let logs = project.dagmar(&["logs", "r/most.all.reducer"]);
    assert!(logs.out.contains("IndexError"), "{}{}", logs.out, logs.err);
}

#[test]
fn a_traceback_shows_only_the_code_of_the_user() {
    if !has_python() {
        return;
    }
    let project = TestProject::with("steps: {a: {command_type: python, command: steps.fail}}\n");
    project.write("steps.py", FUNCTIONS);
    let run = project.dagmar(&["run", "--run-id", "r", "-p", "total=7"]);
    assert_eq!(run.code, Some(1), "{}", run.err);
    let logs = project.dagmar(&["logs", "r/a"]);
    let text = format!("{}{}", logs.out, logs.err);
    let files: Vec<&str> = text.lines().filter(|line| line.contains("File \"")).collect();
    assert!(files.len() == 2 && files.iter().all(|line| line.contains("steps.py")), "{text}");
    assert!(text.starts_with("before\nTraceback"), "{text}");
    assert!(text.trim_end().ends_with("ValueError: 7 is too much"), "{text}");
}

/// Checks the one line that a step leaves which cannot begin.
#[track_caller]
fn refused(step: &str, expected: &str) {
    let project = TestProject::with(&format!("steps: {{a: {{command_type: python, {step}}}}}\n"));
    project.write("steps.py", FUNCTIONS);
    let run = project.dagmar(&["run", "--run-id", "r", "-p", "total=few", "-p", "limits=5"]);
    assert_eq!(run.code, Some(1), "{}", run.err);
    let logs = project.dagmar(&["logs", "r/a"]);
    let text = format!("{}{}", logs.out, logs.err);
    assert!(text.starts_with(&format!("dagmar: {expected}")), "{text}");
    assert_eq!(text.trim_end().lines().count(), 1, "{text}");
}

#[test]
fn a_function_that_cannot_be_called_says_why() {
    if !has_python() {
        return;
    }
    refused("command: stebs.load", "cannot find the module `stebs` of `stebs.load`, neither in /");
    refused("command: steps.laod", "cannot run `steps.laod`: there is no `laod` in /");
    refused("command: steps.load", "`steps.load` needs the parameter `day`; there are limits, tot");
    refused(
        "command: steps.fail",
        "`steps.fail` wants int as `total`, and the parameter is \"few\"",
    );
    let returned = "returns: [a, b, c], command: os.getpid";
    refused(returned, "`os.getpid` returned one value, and `returns` declares 3: a, b, c");
}

#[test]
fn a_file_of_magnus_means_python_where_it_says_nothing() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(
        "dag:
  start_at: load
  steps:
    load: {type: task, command: steps.load, next: shell}
    shell: {type: task, command: echo hello, next: success}
    success: {type: success}
    fail: {type: fail}
",
    );
    project.write("steps.py", FUNCTIONS);
    let values = ["-p", "day=Monday", "-p", r#"limits={"low": "2"}"#];
    let run = project.dagmar(&[&["run", "--run-id", "r"], &values[..]].concat());
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/load"]), "loads Monday 12 3");
    check(&project.dagmar(&["logs", "r/shell"]), "hello");
}

const API: &str = r#"
from magnus import Pipeline, get_parameter, get_run_id, set_parameter
import dagmar

def write():
    set_parameter(rows=[1, get_parameter("day", str)], day="2.20")
    assert (get_parameter("day"), dagmar.get_tag()) == ("2.20", "nightly")

def read(rows, day):
    print(rows, repr(day), get_run_id())
"#;

#[test]
fn code_in_a_step_can_import_the_api() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(
        "import_as: magnus
parameters: {day: 1.10}
steps:
  write: {command_type: python, command: api.write}
  read: {command_type: python, command: api.read, needs: [write]}
  script: {command: [python3, script.py], needs: [read], env: {PYTHONPATH: lib}}
  after: {command: 'echo $total', needs: [script]}
",
    );
    project.write("api.py", API);
    fs::create_dir_all(project.path("lib")).expect("the room can be written");
    project.write("lib/two.py", "TWO = 2\n");
    let script = "import dagmar, two\ndagmar.set_parameter(total=two.TWO * 21)\n";
    project.write("script.py", script);
    let run = project.dagmar(&["run", "--run-id", "r", "--tag", "nightly"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/read"]), "[1, '1.10'] '2.20' r");
    check(&project.dagmar(&["logs", "r/after"]), "42");
}

#[test]
fn metrics_are_in_the_run_log_alone() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(
        r#"
steps:
  fit: {command_type: python, command: fit.fit, returns: [{name: score, kind: metric}]}
  shell: {needs: [fit], command: 'export MAGNUS_TRACK_rows=42; echo "$score ${loss-none}"'}
"#,
    );
    let code = "import os, dagmar\ndef fit():\n    for step in range(1000):\n        \
                dagmar.track_this(step=step, loss=1 / (step + 1))\n    \
                os.environ['MAGNUS_TRACK_kind'] = 'tree'\n    return 0.5\n";
    project.write("fit.py", code);
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/shell"]), "0.5 none");
    let record = project.record("r").expect("the run is there");
    let metrics = &record["steps"]["fit"]["user_defined_metrics"];
    assert_eq!((&metrics["score"], &metrics["kind"]), (&0.5.into(), &"tree".into()));
    let loss = metrics["loss"].as_object().expect("a series");
    assert!(loss.len() == 200 && loss["999"] == 0.001, "{loss:?}");
    assert_eq!(record["steps"]["shell"]["user_defined_metrics"]["rows"], 42);
    assert_eq!(record["parameters"], serde_json::json!({"score": 0.5}));
    let show = project.dagmar(&["show", "r"]);
    assert!(show.out.contains("fit    kind=tree  loss=0.001 (of 200)  score=0.5"), "{}", show.out);
}

#[test]
fn one_command_or_one_function_needs_no_file() {
    if !has_python() {
        return;
    }
    let project = TestProject::new();
    project.write("steps.py", FUNCTIONS);
    let run = project.dagmar(&["run", "--run-id", "r", "steps:square", "-p", "number=7"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    let said = project.dagmar(&["run", "-p", "x=1", "--", "sh", "-c", "echo \"$x $0\"", "a b"]);
    assert_eq!(said.code, Some(0), "{}", said.err);
    assert!(said.out.contains("1 a b"), "{}{}", said.out, said.err);
    assert!(!said.err.contains("E0204"), "{}", said.err);
    assert_eq!(project.dagmar(&["run", "--", "false"]).code, Some(1));
}

#[test]
fn a_step_names_its_interpreter() {
    if !has_python() {
        return;
    }
    let project = TestProject::with(
        "python: env
steps:
  file: {command_type: python, command: steps.which}
  step: {command_type: python, command: steps.which, python: ./mine}
",
    );
    project.write("steps.py", "import os\ndef which(): print(os.environ['WHICH'])\n");
    fs::create_dir_all(project.path("env/bin")).expect("the room can be written");
    for (name, text) in [("env/bin/python3", "environment"), ("mine", "mine")] {
        project.write(name, &format!("#!/bin/sh\nWHICH={text} exec python3 \"$@\"\n"));
        let made = Command::new("chmod").arg("+x").arg(project.path(name)).status();
        assert!(made.expect("chmod runs").success());
    }
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/file"]), "environment");
    check(&project.dagmar(&["logs", "r/step"]), "mine");

    project.write("env/pyvenv.cfg", "");
    let plan = || project.dagmar(&["plan", "--use-cached", "r"]);
    check(&plan(), "file  keeps its result\nstep  keeps its result");
    fs::create_dir_all(project.path("env/lib/python3/site-packages")).expect("it can be written");
    project.write("env/lib/python3/site-packages/module.py", "V = 1");
    check(&plan(), "file  runs: package module of env\nstep  keeps its result");
}

#[test]
fn a_script_returns_the_variables_that_it_declares() {
    let project = TestProject::with(
        r#"
parameters: {kept: same}
steps:
  a:
    returns: [rows, name, kept, gone]
    command: |
      rows=42
      export name='{"x": 1.50}' other=5
  b: {needs: [a], command: 'echo $rows $name $kept ${gone-none} ${other-none}'}
"#,
    );
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/b"]), r#"42 {"x": 1.50} same none none"#);
    let record = project.record("r").expect("the run is there");
    assert_eq!(record["parameters"]["rows"], 42, "{}", record["parameters"]);
}

const CASTS: &str = "
from __future__ import annotations
import dataclasses, datetime, os, dagmar, numpy, numpy.typing

@dataclasses.dataclass
class Row:
    n: int | None
    text: str = None

def a(ids: numpy.ndarray, row: Row, day: datetime.date | None, text: str = None):
    exact = dagmar.get_parameter('ids', numpy.typing.NDArray[numpy.float32])
    print(ids, exact.dtype, row, day.year, text, os.environ['PWD'] == os.getcwd())
    dagmar.track_this(worst=float('inf'))
    return numpy.float32('nan'), {numpy.int64(1): 2}

def b(loss: float, counts):
    print(loss, counts)
";

#[test]
fn arrays_nulls_and_odd_numbers_keep_their_meaning() {
    let steps = "
parameters: {ids: [1, 2], row: {n: '3', text: null}, day: '2024-01-02', text: null}
steps:
  a: {command_type: python, command: m.a, returns: [{name: loss, kind: metric}, counts], next: b}
  b: {command_type: python, command: m.b}
";
    let project = TestProject::with(&format!("python: '{}'{steps}", interpreter()));
    if !has(&project, "numpy", "numpy") {
        return;
    }
    project.write("m.py", CASTS);
    let run = project.dagmar(&["run", "--isolated", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    check(&project.dagmar(&["logs", "r/a"]), "[1 2] float32 Row(n=3, text=None) 2024 None True");
    check(&project.dagmar(&["logs", "r/b"]), "nan {'1': 2}");
}
