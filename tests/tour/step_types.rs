//! Each type of step, in a directory and on a cluster. Approvals and child runs are in the files
//! about them.

use crate::support::assertions::assert_success;
use crate::support::service::on_each_backend;

/// Runs a pipeline beside these files, and compares the output of its step `tell`.
fn assert_tells(pipeline: &str, files: &[(&str, &str)], expected: &str) {
    on_each_backend(pipeline, |target| {
        for (name, text) in files {
            target.project.write(name, text);
        }
        assert_success(target.dagmar(&["run", "pipeline.yaml", "--run-id", "r"]));
        assert_eq!(target.dagmar(&["logs", "r/tell"]).out.trim_end(), expected);
    });
}

#[test]
fn a_map_collects_the_outputs_of_its_items_in_their_order() {
    let pipeline = "
parameters: {numbers: [3, 1, 2]}
steps:
  each:
    type: map
    iterate_on: numbers
    iterate_as: n
    index_as: i
    branch: {steps: {work: {command: 'code=$((n * 10 + i))', returns: [code]}}}
  tell: {needs: [each], command: 'echo $code'}
";
    assert_tells(pipeline, &[], "[30, 11, 22]");
}

#[test]
fn a_parallel_step_passes_on_the_outputs_of_all_branches() {
    let pipeline = "
steps:
  both:
    type: parallel
    branches:
      left: {steps: {work: {command: 'x=1', returns: [x]}}}
      right: {steps: {work: {command: 'y=2', returns: [y]}}}
  tell: {needs: [both], command: 'echo $x $y'}
";
    assert_tells(pipeline, &[], "1 2");
}

#[test]
fn a_conditional_runs_the_branch_that_matches_or_else_its_default() {
    let pipeline = "
parameters: {size: large, colour: green}
steps:
  by_size:
    type: conditional
    parameter: size
    branches:
      small: {steps: {work: {command: 'x=small', returns: [x]}}}
      large: {steps: {work: {command: 'x=large', returns: [x]}}}
    default: {steps: {work: {command: 'x=other', returns: [x]}}}
  by_colour:
    type: conditional
    parameter: colour
    branches:
      red: {steps: {work: {command: 'y=red', returns: [y]}}}
    default: {steps: {work: {command: 'y=other', returns: [y]}}}
  tell: {needs: [by_size, by_colour], command: 'echo $x $y'}
";
    assert_tells(pipeline, &[], "large other");
}

#[test]
fn a_loop_ends_when_its_condition_holds_or_at_its_limit() {
    let pipeline = "
parameters: {total: 0}
steps:
  add:
    type: loop
    max_iterations: 9
    break_on: enough
    index_as: i
    branch:
      steps:
        work:
          command: 'total=$((total + i)); enough=false; if [ $i = 2 ]; then enough=true; fi'
          returns: [total, enough]
  double:
    type: loop
    needs: [add]
    max_iterations: 2
    branch: {steps: {work: {command: 'total=$((total * 2))', returns: [total]}}}
  tell: {needs: [double], command: 'echo $total'}
";
    assert_tells(pipeline, &[], "12");
}

#[test]
fn a_section_is_used_with_different_arguments() {
    let pipeline = "
sections:
  square: {steps: {work: {command: 'square=$((n * n))', returns: [square]}}}
steps:
  first: {type: section, use: square, with: {n: 3}}
  second: {type: section, needs: [first], use: square, with: {n: $square}}
  tell: {needs: [second], command: 'echo $square'}
";
    assert_tells(pipeline, &[], "81");
}

#[test]
fn a_section_runs_the_steps_that_an_earlier_step_has_generated() {
    let pipeline = r#"
steps:
  write:
    command: 'plan="steps: {work: {command: x=generated, returns: [x]}}"'
    returns: [plan]
  generated: {type: section, needs: [write], from: plan}
  tell: {needs: [generated], command: 'echo $x'}
"#;
    assert_tells(pipeline, &[], "generated");
}

#[test]
fn a_nested_pipeline_comes_from_another_file() {
    let pipeline = "
steps:
  nested: {type: dag, dag_definition: inner.yaml, with: {n: 4}}
  tell: {needs: [nested], command: 'echo $half'}
";
    let inner = "steps: {work: {command: 'half=$((n / 2))', returns: [half]}}";
    assert_tells(pipeline, &[("inner.yaml", inner)], "2");
}

#[test]
fn a_wait_ends_after_its_duration_at_its_time_or_when_its_command_succeeds() {
    let pipeline = "
steps:
  duration: {type: wait, for: 1s}
  time: {type: wait, at: '2020-01-01T00:00:00Z'}
  poll: {type: wait, until: 'x=found', returns: [x]}
  tell: {needs: [duration, time, poll], command: 'echo $x'}
";
    assert_tells(pipeline, &[], "found");
}

#[test]
fn a_stub_does_nothing_and_the_end_of_a_chain_decides_the_status() {
    let pipeline = "
parameters: {code: 0}
start_at: skip
steps:
  skip: {type: stub, command: 'exit 1', next: work}
  work: {command: 'exit $code', next: success, on_failure: tell}
  tell: {command: 'echo handled', next: fail}
  success: {type: success}
  fail: {type: fail}
";
    on_each_backend(pipeline, |target| {
        assert_success(target.dagmar(&["run"]));
        let failed = target.dagmar(&["run", "-p", "code=3", "--run-id", "r"]);
        assert_eq!(failed.code, Some(1), "{failed:?}");
        assert_eq!(target.dagmar(&["logs", "r/tell"]).out, "handled\n");
    });
}
