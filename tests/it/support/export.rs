//! Pipelines for exporters, and the comparison of an exported run with a local one.

use serde_json::Value as Json;

use crate::support::argo_controller::{FakeArgoController, Phase};
use crate::support::project::{CommandOutput, TestProject};

/// A project with a pipeline, and an Argo configuration whose store is a directory.
pub fn argo_project(pipeline: &str) -> TestProject {
    let project = TestProject::with(pipeline);
    std::fs::create_dir(project.path(".store")).expect("the directory is writable");
    let store = project.path(".store").display().to_string();
    project.write(
        "argo.yaml",
        &format!("executor: {{type: argo, image: x, store: 'file://{store}'}}"),
    );
    project
}

pub fn export(project: &TestProject) {
    let output = project.dagmar(&[
        "compile",
        "--to",
        "argo",
        "-c",
        "argo.yaml",
        "-o",
        "workflow.yaml",
    ]);
    assert_eq!(output.code, Some(0), "{}", output.err);
}

/// Runs a pipeline locally and as an Argo workflow, and compares the run logs.
pub fn assert_same_as_local(pipeline: &str, parameters: &[(&str, &str)]) -> Phase {
    let project = argo_project(pipeline);
    export(&project);
    let local = run_locally(&project, parameters);
    let mut controller = FakeArgoController::submit(&project, "workflow.yaml", "there", parameters);
    let phase = controller.run();
    let pods = &controller.pods;
    assert_eq!(
        phase == Phase::Succeeded,
        local.code == Some(0),
        "{pods:#?}\n{}",
        local.err
    );

    project.dagmar(&["import", "-c", "argo.yaml"]);
    compare_run_logs(&project, &format!("{pods:#?}"));
    phase
}

/// A run log without the names, times and locations that differ from run to run.
pub fn normalize_run_log(mut record: Json) -> Json {
    const VOLATILE_KEYS: [&str; 16] = [
        "code_snapshot",
        "code_identity",
        "code_identities",
        "run_id",
        "run_config",
        "submitted",
        "ended",
        "log_indices",
        "ended_index",
        "start_time",
        "end_time",
        "duration",
        "log",
        "granted_index",
        "usage",
        "recorded_index",
    ];
    fn strip(json: &mut Json) {
        match json {
            Json::Object(map) => {
                map.retain(|key, _| !VOLATILE_KEYS.contains(&key.as_str()));
                for field in map.values_mut() {
                    strip(field);
                }
            }
            Json::Array(list) => {
                for element in list {
                    strip(element);
                }
            }
            _ => {}
        }
    }
    strip(&mut record);
    record
}

/// Compares the log of the imported run with that of the local run.
pub fn compare_run_logs(project: &TestProject, pods: &str) {
    let exported = imported_run_log(project, pods);
    let local = project.run_log("here").expect("the local run has a log");
    let exported = format!("{:#}", normalize_run_log(exported));
    let local = format!("{:#}", normalize_run_log(local));
    assert!(
        exported == local,
        "{pods}\n{}",
        diff_lines(&exported, &local)
    );
}

pub fn imported_run_log(project: &TestProject, pods: &str) -> Json {
    project.run_log("there").unwrap_or_else(|| panic!("{pods}"))
}

pub fn run_locally(project: &TestProject, parameters: &[(&str, &str)]) -> CommandOutput {
    let mut arguments = vec!["run".to_owned(), "--run-id".to_owned(), "here".to_owned()];
    arguments.extend(
        parameters
            .iter()
            .flat_map(|(name, value)| ["-p".to_owned(), format!("{name}={value}")]),
    );
    project.dagmar(&arguments.iter().map(String::as_str).collect::<Vec<_>>())
}

/// The lines that only one of two texts has.
pub fn diff_lines(exported: &str, local: &str) -> String {
    let only = |sign: char, text: &str, other: &str| {
        let lines = text
            .lines()
            .filter(|line| !other.lines().any(|other_line| other_line == *line));
        lines
            .map(|line| format!("{sign} {line}\n"))
            .collect::<String>()
    };
    only('-', local, exported) + &only('+', exported, local)
}

/// Every kind of composite step.
#[allow(dead_code, reason = "the tour uses it")]
pub const COMPOSITES: &str = "
parameters: {cities: [oslo, rome, lima], size: small}
steps:
  each:
    type: map
    iterate_on: cities
    iterate_as: city
    reducer: 'lambda *lengths: max(lengths)'
    branch:
      steps:
        measure: {command: 'echo length=${#city} >> $DAGMAR_OUTPUT', returns: [length]}
        check: {needs: [measure], command: 'test $length = 4'}
  both:
    type: parallel
    branches:
      left: {steps: {a: {command: 'echo left=1 >> $DAGMAR_OUTPUT'}}}
      right: {steps: {a: {command: 'echo right=2 >> $DAGMAR_OUTPUT'}}}
  neither:
    type: parallel
    when: 'params.size == \"large\"'
    branches: {x: {steps: {a: {command: 'echo never'}}}}
  choose:
    type: conditional
    needs: [each, both]
    parameter: size
    branches:
      small: {steps: {a: {command: 'test $left$right$length = 124'}}}
      large: {steps: {a: {command: 'exit 1'}}}
  again:
    type: loop
    needs: [choose]
    max_iterations: 5
    break_on: enough
    index_as: n
    branch: {steps: {a: {command: 'test $n = 2 && echo enough=true >> $DAGMAR_OUTPUT || true'}}}
";

#[allow(dead_code, reason = "the tour uses it")]
pub const VALUES_AND_FILES: &str = "
parameters: {day: monday}
steps:
  load: {command: 'echo rows=3 >> $DAGMAR_OUTPUT; echo $day > day.txt', catalog: {put: [day.txt]}}
  total:
    needs: [load]
    command: 'test \"$rows of $(cat day.txt)\" = \"3 of friday\"; echo sum=$rows >> $DAGMAR_OUTPUT'
    catalog: {get: [day.txt]}
";

#[allow(dead_code, reason = "the tour uses it")]
pub const HANDLED_FAILURE: &str = "
start_at: a
steps:
  a: {command: 'exit 3', retry: {max_attempts: 2}, next: b, on_failure: mend}
  b: {command: 'echo never'}
  mend: {command: 'test $DAGMAR_STATE = failed', next: success}
  clean: {command: 'echo $DAGMAR_STATE', when: always()}
  tell: {command: 'echo never', when: failure()}
";

#[allow(dead_code, reason = "the tour uses it")]
pub const UNHANDLED_FAILURE: &str = "
steps:
  a: {command: 'echo oh no >&2; exit 3'}
  b: {needs: [a], command: 'echo never'}
  publish: {command: 'echo never', when: steps.b.state != 'failed'}
  alert: {command: 'echo alert', when: steps.publish.state == 'upstream_failed'}
  tell: {command: 'grep -q \"oh no\" $DAGMAR_FAILURES', when: failure()}
  both: {type: parallel, needs: [a], branches: {x: {steps: {c: {command: 'echo never'}}}}}
  each:
    type: map
    needs: [a]
    iterate_on: nothing
    iterate_as: item
    branch: {steps: {c: {command: 'echo never'}}}
";

pub const UNUSUAL_NAMES: &str = r#"
parameters: {my-p: 1, quoted: '"a"', typed: {type: text, default: '"b"'}, digits: '7'}
steps:
  cost $$: {command: 'true'}
  it's: {type: parallel, branches: {"{{a}}'": {steps: {'load {} \': {command: 'true'}}}}}
"#;

/// Its last step checks the result.
pub const STREAM_WITH_FILL: &str = r#"
parameters: {rates: [1, 2, 3]}
steps:
  sweep:
    type: map
    iterate_on: rates
    iterate_as: rate
    allow_failures: all
    branch: {steps: {fit: {command: 'test $rate != 1; score=$rate', returns: [score]}}}
  scale:
    type: map
    needs: [sweep]
    stream: true
    fill: 7
    iterate_on: score
    iterate_as: one
    branch: {steps: {times: {with: {one: $one}, command: 'scaled=$((one * 10))', returns: [scaled]}}}
  check:
    needs: [scale]
    command: test "$scaled" = '[70, 20, 30]'
"#;

/// A map whose default is larger than a variable can be, with large items and large results.
pub fn large_values() -> String {
    let pipeline = "
parameters: {texts: [aLONG, bLONG], given: g}
steps:
  each:
    type: map
    iterate_on: texts
    iterate_as: text
    branch: {steps: {join: {command: 'joined=$text$given', returns: [joined]}}}
  again:
    type: map
    needs: [each]
    iterate_on: joined
    iterate_as: item
    branch: {steps: {count: {command: 'length=${#item}; test $length -gt 70000', returns: [length]}}}
";
    pipeline.replace("LONG", &"x".repeat(70_000))
}
