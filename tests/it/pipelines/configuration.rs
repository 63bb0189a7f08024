//! Configuration files of Magnus and runnable, and the commands that explain the language.

use std::process::Command;

use serde_json::Value as Json;

use crate::support::project::{CommandOutput, TestProject};

const PIPELINE: &str = "
parameters: {city: Oslo}
steps:
  make: {command: 'echo $city > city.txt', catalog: {put: [city.txt]}}
  read: {needs: [make], command: 'cat city.txt', catalog: {get: [city.txt]}}
  tell: {command: echo told}
";

fn with_variables(
    project: &TestProject,
    variables: &[(&str, &str)],
    arguments: &[&str],
) -> CommandOutput {
    let mut command = project.command(arguments);
    command.envs(variables.iter().copied());
    crate::support::project::RunningCommand::start(command).wait()
}

#[test]
fn run_logs_and_artifacts_are_copied_to_where_scripts_expect_them() {
    let project = TestProject::with(PIPELINE);
    project.write(
        "prod.yaml",
        "run_log_store: {type: file-system}\n\
         catalog: {type: file-system, config: {catalog_location: $place/files}}\n",
    );
    let variables = [("MAGNUS_VAR_place", "kept")];
    let run = with_variables(
        &project,
        &variables,
        &["run", "--run-id", "r", "-c", "prod.yaml"],
    );
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(project.read("kept/files/r/city.txt"), "Oslo\n");
    assert_eq!(project.read("kept/files/r/tell.execution.log"), "told\n");

    let mut second = Command::new("grep");
    second
        .args(["-rx", "told", ".dagmar/catalog"])
        .current_dir(project.path(""));
    let found = second.output().expect("grep starts");
    assert_eq!(found.status.code(), Some(1), "no second copy: {found:?}");

    let log: Json =
        serde_json::from_str(&project.read(".run_log_store/r.json")).expect("it is JSON");
    assert_eq!(
        (&log["run_id"], &log["status"]),
        (&"r".into(), &"SUCCESS".into())
    );
    assert_eq!(
        log["run_config"]["catalog_handler"]["catalog_location"],
        "kept/files"
    );

    let check = with_variables(&project, &variables, &["lint", "-c", "prod.yaml"]);
    let lines = [
        "files     prod.yaml",
        "and a copy in kept/files/RUN/PATH",
        ".run_log_store/RUN.json",
    ];
    for line in lines {
        assert!(
            check.out.contains(line),
            "{line}: {} {}",
            check.out,
            check.err
        );
    }

    let nowhere = project.dagmar(&["run", "-c", "prod.yaml"]);
    assert_eq!(
        (nowhere.code, nowhere.out.as_str()),
        (Some(2), ""),
        "{}",
        nowhere.err
    );
    assert!(
        nowhere.err.contains("export DAGMAR_VAR_place="),
        "{}",
        nowhere.err
    );
    assert_eq!(project.live_runs(), [""; 0]);
}

#[test]
fn a_section_that_a_step_writes_has_the_data_folder_of_the_configuration() {
    let project = TestProject::with(
        "
steps:
  plan:
    command: |
      mkdir data
      echo 'work={\"steps\": {\"a\": {\"command\": \"echo 1 > data/a.csv\",
        \"catalog\": {\"put\": [\"a.csv\"]}}}}' | tr -d '\\n' >> $DAGMAR_OUTPUT
  work: {type: section, from: work, needs: [plan]}
",
    );
    project.write(
        "c.yaml",
        "catalog: {type: file-system, compute_data_folder: data}\n",
    );
    let run = project.dagmar(&["run", "--run-id", "r", "-c", "c.yaml"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(project.read(".catalog/r/data/a.csv"), "1\n");
}

#[test]
fn magnus_and_runnable_variables_select_the_files_and_the_run_id() {
    let project = TestProject::with(PIPELINE);
    project.write(
        "c.yaml",
        "run-log-store: {type: file-system, config: {log_folder: logs}}\n",
    );
    project.write("p.yaml", "city: Bergen\n");
    let variables = [
        ("RUNNABLE_CONFIGURATION_FILE", "c.yaml"),
        ("RUNNABLE_PARAMETERS_FILE", "p.yaml"),
        ("RUNNABLE_RUN_ID", "nightly"),
    ];
    let run = with_variables(&project, &variables, &["run"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(project.list("logs"), ["nightly.json"]);
    assert_eq!(project.read("city.txt"), "Bergen\n");

    // The command line takes precedence.
    let arguments = [
        "run",
        "--run-id",
        "mine",
        "-p",
        "city=Rome",
        "-c",
        "other.yaml",
    ];
    project.write("other.yaml", "run_log_store: {type: buffered}\n");
    let run = with_variables(&project, &variables, &arguments);
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(project.list("logs"), ["nightly.json"]);
    assert_eq!(project.read("city.txt"), "Rome\n");
}

#[test]
fn mocked_steps_do_nothing_and_patched_ones_something_else() {
    let project = TestProject::with(PIPELINE);
    let patch = "executor:\n  type: mocked\n  config:\n    patches:\n      \
                 read: {command: 'echo read >> ran'}\n";
    project.write(
        "magnus-config.yaml",
        &format!("defaults:\n  {}", patch.replace('\n', "\n  ")),
    );
    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(
        (project.read("city.txt"), project.read("ran")),
        (String::new(), "read\n".to_owned())
    );

    let record = project.run_log("r").expect("it is archived");
    let is_mock = |step: &str| record["steps"][step]["mock"].clone();
    assert_eq!(
        (is_mock("make"), is_mock("read")),
        (true.into(), false.into())
    );
}

#[test]
fn init_writes_a_working_pipeline_and_an_editor_schema() {
    let project = TestProject::new();
    let init = project.dagmar(&["init"]);
    assert_eq!(init.code, Some(0), "{}", init.err);
    assert!(init.out.contains("dagmar run"), "{}", init.out);

    let text = project.read("pipeline.yaml");
    let first = text.lines().next().unwrap_or_default();
    let schema = first
        .strip_prefix("# yaml-language-server: $schema=")
        .expect("editors read it");
    let schema: Json = serde_json::from_str(&project.read(schema)).expect("it is JSON");
    let printed = project.dagmar(&["compile", "--schema"]);
    assert_eq!(
        serde_json::from_str::<Json>(&printed.out).ok(),
        Some(schema)
    );

    let run = project.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);

    let rerun = project.dagmar(&["init"]);
    assert_eq!(
        (rerun.code, rerun.out.as_str()),
        (Some(2), ""),
        "{}",
        rerun.err
    );
    assert_eq!(project.read("pipeline.yaml"), text);
}

#[test]
fn codes_and_keys_are_explained() {
    let project = TestProject::new();
    let output = project.dagmar(&["help", "E0102"]);
    assert!(
        output.out.starts_with("E0102 (") && output.out.contains("key"),
        "{}",
        output.out
    );

    let output = project.dagmar(&["help", "retry"]);
    assert!(output.out.contains("max_attempts"), "{}", output.out);
    let output = project.dagmar(&["help", "nonsense"]);
    assert_eq!(
        (output.code, output.out.as_str()),
        (Some(7), ""),
        "{}",
        output.err
    );
}

#[test]
fn invalid_settings_of_a_container_are_errors() {
    let project = TestProject::with("steps: {a: {command: x}}");
    let options = "{docker_image: x, environment: {DAGMAR_RUN: x}}";
    project.write(
        "c.yaml",
        &format!("executor: {{type: local-container, config: {options}}}"),
    );
    let run = project.dagmar(&["run", "-c", "c.yaml"]);
    assert!(
        run.err.contains("`environment` cannot set `DAGMAR_RUN`"),
        "{run:?}"
    );

    let project = TestProject::with("steps: {a: {container: x, mounts: [/etc], command: x}}");
    let run = project.dagmar(&["run"]);
    assert!(run.err.contains("`mounts` takes a name"), "{run:?}");
}
