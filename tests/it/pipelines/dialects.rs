//! Pipelines as users of Magnus and runnable have written them.

use crate::support::project::TestProject;

/// Magnus 0.4: `retry` is a number, branches have a `max_time`, functions return a dictionary.
const MAGNUS_0_4: &str = "
dag:
  start_at: begin
  max_time: 86400
  steps:
    begin: {type: as-is, command_config: {render_string: x}, next: load}
    load:
      type: task
      command: steps.load
      retry: 2
      next: double
    double:
      type: task
      command_type: python-lambda
      command: 'lambda x: {\"y\": x * 2}'
      executor_config: {local-container: {docker_image: x}}
      next: both
    both:
      type: parallel
      next: tell
      branches:
        one:
          start_at: count
          max_time: 1000
          steps:
            count: {type: task, command_type: shell, command: 'echo $y', next: success}
            success: {type: success}
            fail: {type: fail}
    tell: {type: task, command_type: shell, command: 'echo $x $y', next: success}
    success: {type: success}
    fail: {type: fail}
";

#[test]
fn a_pipeline_of_magnus_0_4_runs_as_it_is() {
    let project = TestProject::with(MAGNUS_0_4);
    project.write(
        "steps.py",
        "import os\ndef load():\n    if not os.path.exists('tried'):\n        \
         open('tried', 'w').close()\n        raise OSError('not yet')\n    return {'x': 4}\n",
    );
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(
        project.dagmar(&["logs", "r/both.one.count"]).out.trim_end(),
        "8"
    );
    assert_eq!(project.dagmar(&["logs", "r/tell"]).out.trim_end(), "4 8");

    // The converted file does the same.
    let convert = || project.dagmar(&["convert", "pipeline.yaml", "steps.py", "-o", "new"]);
    let converted = convert();
    assert_eq!(converted.code, Some(0), "{converted:?}");
    assert!(
        converted.out.contains("+ renamed `as-is` to `stub`"),
        "{converted:?}"
    );
    assert!(
        converted.out.ends_with("steps.py\n  nothing to change\n"),
        "{converted:?}"
    );
    assert!(!project.read("new/pipeline.yaml").contains("dag:"));
    assert!(convert().err.contains("already exists"));

    let run = project.dagmar(&["run", "new/pipeline.yaml", "--run-id", "s"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(project.dagmar(&["logs", "s/tell"]).out.trim_end(), "4 8");
}

#[test]
fn converted_files_keep_their_directory_layout() {
    let project = TestProject::new();
    for name in ["a", "b"] {
        std::fs::create_dir(project.path(name)).expect("the directory is writable");
        project.write(
            &format!("{name}/p.yaml"),
            &format!("steps: {{{name}: {{type: as-is}}}}\n"),
        );
    }

    project.write("broken.yaml", "not: yaml: [");
    let convert = |files: &[&str]| project.dagmar(&[&["convert", "-o", "new"], files].concat());
    let output = convert(&["a/p.yaml", "b/p.yaml"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(project.read("new/b/p.yaml"), "steps: {b: {type: stub}}\n");

    // If one output file exists, none is written.
    project.remove("new/a/p.yaml");
    let output = convert(&["a/p.yaml", "b/p.yaml"]);
    assert!(
        output.err.contains("new/b/p.yaml already exists"),
        "{output:?}"
    );
    assert_eq!(project.read("new/a/p.yaml"), "");

    let output = convert(&["broken.yaml"]);
    assert_eq!(
        (output.code, project.read("new/broken.yaml").as_str()),
        (Some(2), ""),
        "{output:?}"
    );
    assert!(output.out.contains("  ! line 1: "), "{output:?}");
}

#[test]
fn imports_of_every_form_are_converted_or_reported() {
    let project = TestProject::new();
    let old = "\u{feff}from runnable import (
    context,  # needed (sadly)
    Stub,
)
from runnable import *
import os, runnable, magnus as m; import sys
";
    let new = "\u{feff}from dagmar import Stub
from runnable import context
from dagmar import *
import os, dagmar as runnable, dagmar as m; import sys
";
    let same = "m.Stub(runnable.defaults.X, 'm.é')  # m.b\nfrom extensions.nodes import Node\n";
    project.write("p.py", &[old, same].concat());
    let stdout = project.dagmar(&["convert", "-o", "new", "p.py"]).out;
    assert_eq!(project.read("new/p.py"), [new, same].concat());

    let unconverted = stdout
        .lines()
        .filter_map(|line| line.strip_prefix("  ! line ")?.split(':').next());
    assert_eq!(unconverted.collect::<Vec<_>>(), ["1", "7", "8"], "{stdout}");
}

#[test]
fn options_for_argo_are_translated_or_explained() {
    let old = "
executor:
  type: argo
  config:
    retry_strategy:
      limit: 0
    overrides:
      slow:
        parallelism: 1
        nodeSelector: {disk: fast}
    parallelism: 0
    custom_volumes:
    - mount_path: /d
      persistent_volume_claim: {claimName: mine}
    defaults:
      retryStrategy: {limit: 3}
      image: ours
    argoWorkflow:
      metadata: {generateName: x-, namespace: team, labels: {a: b}}
";
    let project = TestProject::with("steps: {a: {command: x, overrides: {argo: slow}}}");
    project.write("c.yaml", old);
    let output = project.dagmar(&["convert", "-o", "new", "c.yaml"]);
    assert!(
        output
            .out
            .contains("line 9: `parallelism` is not supported"),
        "{output:?}"
    );
    assert!(
        output.out.contains("set `retry`") && output.out.contains("DAGMAR_VAR_store"),
        "{output:?}"
    );
    assert!(
        output
            .out
            .contains("line 16: `retryStrategy` is not supported"),
        "{output:?}"
    );

    let end = "\"ours\"\n    # defaults:\n    #   retryStrategy: {limit: 3}\n    \
               name: \"x-\"\n    namespace: \"team\"\n    labels: {\"a\": \"b\"}\n";
    assert!(
        project.read("new/c.yaml").ends_with(end),
        "{}",
        project.read("new/c.yaml")
    );

    let mut compile = project.command(&["compile", "--to", "argo", "-c", "new/c.yaml", "-o", "w"]);
    let compiled = compile
        .env("DAGMAR_VAR_store", "memory:")
        .output()
        .expect("the program starts");
    let workflow = project.read("w");
    assert!(workflow.contains("image: ours"), "{compiled:?}");
    assert!(
        workflow.contains("disk: fast") && workflow.contains("claimName: mine"),
        "{workflow}"
    );
    assert!(
        !workflow.contains("parallelism") && !workflow.contains("x--"),
        "{workflow}"
    );
}

#[test]
fn the_time_limit_of_a_branch_ends_its_steps() {
    let branch = "{max_time: 1, steps: {slow: {command: sleep 60}}}";
    let project = TestProject::with(&format!(
        "steps: {{p: {{type: parallel, branches: {{a: {branch}}}}}}}\n"
    ));
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(1), "{}", run.err);
    assert!(run.err.contains("time limit"), "{}", run.err);
}
