//! Values end to end: from the user or a step to the next step.

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

/// Steps that each receive a value from a different source and print it as a shell sees it.
const VALUE_SOURCES: &str = r#"
parameters:
  version: {type: text}
  rate: 0.90
steps:
  given: {command: 'echo "$version $rate $sha $MAGNUS_PRM_version $list"'}
  output:
    needs: [given]
    command: |
      echo "sha=12e4567" >> "$DAGMAR_OUTPUT"
      echo "version=2.10" >> "$DAGMAR_OUTPUT"
      echo "rate=1.50" >> "$DAGMAR_OUTPUT"
  written: {needs: [output], command: 'echo "$version $rate $sha $DAGMAR_PRM_version"'}
  export:
    needs: [written]
    command: |
      export MAGNUS_PRM_version=3.10
      export DAGMAR_PRM_sha=1e10 DAGMAR_PRM_rate=2.0
  exported: {needs: [export], command: 'echo "$version $rate $sha $DAGMAR_PRM_version"'}
"#;

#[track_caller]
fn check(project: &TestProject, step: &str, expected: &str) {
    let logs = project.dagmar(&["logs", &format!("r/{step}")]);
    assert_eq!(logs.out.trim_end(), expected, "{}", logs.err);
}

#[test]
fn values_are_passed_unmodified() {
    let project = TestProject::with(VALUE_SOURCES);
    project.write("values.yaml", "version: 1.10\nlist: [1.10, 12e4567]\n");
    let arguments = [
        "run",
        "--run-id",
        "r",
        "-p",
        "values.yaml",
        "-p",
        "sha=12e4567",
    ];
    let run = project.dagmar(&arguments);
    assert_eq!(run.code, Some(0), "{}", run.err);

    check(
        &project,
        "given",
        r#"1.10 0.90 12e4567 "1.10" [1.10, "12e4567"]"#,
    );
    check(&project, "written", r#"2.10 1.50 12e4567 "2.10""#);
    check(&project, "exported", r#"3.10 2.0 1e10 "3.10""#);
}

const INNER: &str = r#"
parameters: {name: Inner, other: none}
steps: {tell: {command: 'echo "$name $other" >> told'}}
"#;

#[test]
fn a_run_inside_a_step_does_not_inherit_the_parameters_of_the_step() {
    let project = TestProject::with(
        r#"
parameters: {name: Outer}
steps:
  as it is: {command: '"$PROGRAM" run inner.yaml'}
  changed:
    needs: [as it is]
    command: 'DAGMAR_PRM_name="$name" DAGMAR_PRM_other=given "$PROGRAM" run inner.yaml'
"#,
    );
    project.write("inner.yaml", INNER);
    let mut command = project.command(&["run"]);
    let run = command
        .env("PROGRAM", env!("CARGO_BIN_EXE_test-dagmar"))
        .output();
    let run = run.expect("the program starts");
    assert!(
        run.status.success(),
        "{}",
        String::from_utf8_lossy(&run.stderr)
    );
    assert_eq!(project.read("told"), "Inner none\nOuter given\n");
}

/// Steps that output values over 16 KiB, and read them in every supported way.
const LARGE: &str = r#"
steps:
  make:
    command: |
      { printf 'xs=[0'; seq 1 4999 | sed 's/^/,/' | tr -d '\n'; echo ']'; } >> "$DAGMAR_OUTPUT"
  each:
    {needs: [make], type: map, iterate_on: xs, iterate_as: x, branch: {steps: {s: {type: stub}}}}
  read:
    needs: [make]
    command: |
      [ "$(tail -c 9 "$DAGMAR_PARAMETERS")" = ', 4999]}' ] && [ ${#xs} -gt 20000 ]
  some:
    needs: [make]
    type: map
    iterate_on: few
    iterate_as: n
    branch:
      steps:
        long: {command: 'printf "y=%030000d\n" "$n" | sed "s/=0/=z0/" >> "$DAGMAR_OUTPUT"'}
  all: {needs: [some], command: 'echo ${#y}', when: 'size(params.y) == 2'}
parameters: {few: [1, 2]}
"#;

#[test]
fn large_values_go_through_the_catalog() {
    let check = |dagmar: &dyn Fn(&[&str]) -> CommandOutput| {
        let run = dagmar(&["run", "--run-id", "r"]);
        assert_eq!(run.code, Some(0), "{}{}", run.out, run.err);
        assert_eq!(dagmar(&["logs", "r/all"]).out, "60010\n");
        let shown = dagmar(&["show", "r", "-o", "json"]).out;
        assert!(
            shown.contains(r#""xs": {"dagmar_value": ""#),
            "{} bytes",
            shown.len()
        );
    };

    let project = TestProject::with(LARGE);
    check(&|arguments| project.dagmar(arguments));
    let cluster = Cluster::with(LARGE);
    check(&|arguments| cluster.dagmar(arguments));
}

#[test]
fn a_value_that_is_too_long_for_a_conditional_is_named() {
    let project = TestProject::with(
        "
steps:
  long: {command: 'echo size=$(printf %020000d 0) >> $DAGMAR_OUTPUT'}
  choose:
    type: conditional
    needs: [long]
    parameter: size
    branches: {small: {steps: {a: {type: stub}}}}
",
    );
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(1), "{run:?}");

    let expected = "`size` is too long for a branch name (maximum 16 KiB)";
    assert!(run.err.contains(expected), "{run:?}");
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
    assert_eq!(
        project.dagmar(&["logs", "r/b"]).out,
        "42 {\"x\": 1.50} same none none\n"
    );

    let record = project.run_log("r").expect("the run is there");
    assert_eq!(record["parameters"]["rows"], 42, "{}", record["parameters"]);
}

#[test]
fn a_script_that_cannot_hand_back_its_values_fails() {
    for (script, code) in [
        ("n=42; exec true", 1),
        ("n=42; DAGMAR_EXPORTS=/dev/null/unwritable", 1),
        ("echo n=42 >$DAGMAR_OUTPUT; exec true", 0),
    ] {
        let pipeline = format!("steps: {{a: {{command: '{script}', returns: [n]}}}}");
        let run = TestProject::with(&pipeline).dagmar(&["run"]);
        assert_eq!(run.code, Some(code), "{script}: {run:?}");
    }
}
