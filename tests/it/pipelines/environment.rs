//! The environment of steps, end to end: `env`, `working_dir`, `shell`.

use dagmar_types::collections::SortedMap;

use crate::support::project::TestProject;

const STEPS: &str = r#"
env: {LEVEL: 1.10, city: from env}
parameters: {city: Oslo}
steps:
  file: {command: 'echo "$LEVEL $city $DAGMAR_PRM_city"'}
  step: {command: 'echo "$LEVEL"; basename "$PWD"', env: {LEVEL: two}, working_dir: data/in}
  program: {command: [sh, -c, 'echo "$LEVEL"'], env: {LEVEL: three}}
  bash:
    shell: bash
    command: |
      names=(one two)
      export DAGMAR_PRM_second=${names[1]}
      trap 'echo "its own trap"' EXIT
  after: {needs: [bash], command: 'echo "$second"'}
  last line: {shell: sh-last-line, command: "false\ntrue"}
  other: {shell: [awk], command: 'BEGIN { print 6 * 7 }'}
"#;

#[test]
fn a_step_runs_in_its_declared_environment() {
    let project = TestProject::with(STEPS);
    std::fs::create_dir_all(project.path("data/in")).expect("the directory is writable");
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);

    for (step, expected) in [
        ("file", "1.10 from env \"Oslo\"\n"),
        ("step", "two\nin\n"),
        ("program", "three\n"),
        ("bash", "its own trap\n"),
        ("after", "two\n"),
        ("other", "42\n"),
    ] {
        let logs = project.dagmar(&["logs", &format!("r/{step}")]);
        assert_eq!(logs.out, expected, "{step}: {}", logs.err);
    }
}

#[test]
fn bash_fails_with_any_command_of_a_pipe() {
    let project = TestProject::with("steps: {a: {shell: bash, command: 'false | true'}}\n");
    assert_eq!(project.dagmar(&["run"]).code, Some(1));
    let missing = TestProject::with("steps: {a: {working_dir: nowhere, command: 'true'}}\n");
    let run = missing.dagmar(&["run"]);
    assert_eq!(run.code, Some(1));
    assert!(
        run.err.contains("nowhere: No such file or directory"),
        "{}",
        run.err
    );
}

#[test]
fn a_process_gets_each_variable_once() {
    let project = TestProject::with(
        "
parameters: {MKL_NUM_THREADS: 5}
steps: {a: {command: [env, '-0'], resources: {cpus: 2}}}",
    );
    let run = project.dagmar(&["run", "--run-id", "r", "--jobs", "2"]);
    assert_eq!(run.code, Some(0), "{}", run.err);

    let printed = project.dagmar(&["logs", "r/a"]).out;
    let mut variables = SortedMap::new();
    for (name, value) in printed
        .split('\0')
        .filter_map(|entry| entry.split_once('='))
    {
        assert_eq!(variables.insert(name, value), None, "{name} is set twice");
    }
    assert_eq!(variables["OMP_NUM_THREADS"], "2");
    assert_eq!(variables["MKL_NUM_THREADS"], "5");
}
