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
