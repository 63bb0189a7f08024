//! A run is "same" only if nothing about it can differ unnoticed.

use serde_json::Value as Json;

use crate::support::project::TestProject;
use crate::support::reproduce::{DIFFERENT, NOT_VERIFIED, SAME, assert_report, dagmar, imported};
use crate::support::service::on_each_backend;

const RANDOM: &str = "od -An -N16 -tx1 /dev/urandom";

#[test]
fn randomness_is_never_certified() {
    let steps = format!(
        "
steps:
  prints: {{command: '{RANDOM}'}}
  writes: {{command: '{RANDOM} > noise; echo n=1 >> $DAGMAR_OUTPUT'}}
"
    );
    on_each_backend(&steps, |target| {
        assert_eq!(target.dagmar(&["run", "--run-id", "plain"]).code, Some(0));
        assert_report(
            &target.dagmar(&["reproduce", "plain", "--ignore", "stdout"]),
            NOT_VERIFIED,
            &["note: ignored stdout", "writes  not verified: wrote noise"],
        );
        assert_eq!(
            target
                .dagmar(&["run", "--trace", "--run-id", "traced"])
                .code,
            Some(0)
        );

        let reproduced = target.dagmar(&["reproduce", "traced", "-o", "json"]);
        assert_eq!(reproduced.code, Some(DIFFERENT), "{reproduced:?}");
        let report: Json = serde_json::from_str(&reproduced.out).unwrap();
        assert_eq!(report["verdict"], "different");

        let outputs = report["outputs"].as_array().unwrap().iter();
        let mut different: Vec<_> = outputs
            .filter(|output| output["result"] == "different")
            .filter_map(|output| output["name"].as_str())
            .collect();
        different.sort_unstable();
        assert_eq!(different, ["file noise", "stdout"], "{report}");
    });
}

#[test]
fn varies_applies_to_undeclared_files() {
    let project = TestProject::with(&format!(
        "steps: {{a: {{command: '{RANDOM} > a.log', varies: ['*.log']}}}}"
    ));
    dagmar(&project, "run --run-id r", 0);
    assert_report(
        &dagmar(&project, "reproduce r", SAME),
        SAME,
        &["1 output not compared"],
    );
}

#[test]
fn stdout_is_a_result_and_stderr_is_not() {
    let project = TestProject::with(
        "
steps:
  a: {command: 'echo $DAGMAR_RUN; echo n=1 >> $DAGMAR_OUTPUT'}
  b: {trace: true, command: 'echo $DAGMAR_RUN >&2'}
",
    );
    dagmar(&project, "run --run-id r", 0);
    assert_report(
        &dagmar(&project, "reproduce r", DIFFERENT),
        DIFFERENT,
        &["a  stdout  different"],
    );
    dagmar(&project, "reproduce r --ignore stdout", SAME);
}

#[test]
fn a_cached_step_runs_again() {
    let project = TestProject::with(
        "steps: {a: {cache: true, command: 'echo n=$(od -An -N6 -tu2 /dev/urandom) >> $DAGMAR_OUTPUT'}}",
    );
    dagmar(&project, "run --run-id r", 0);
    assert_report(
        &dagmar(&project, "reproduce r", DIFFERENT),
        DIFFERENT,
        &["first differ in a"],
    );
}

#[test]
fn reading_the_result_of_the_original_is_reported() {
    let project = TestProject::new();
    let outside = TestProject::new();
    for (run, file, expected) in [
        ("inside", project.path("memo"), "used the working tree"),
        (
            "outside",
            outside.path("memo"),
            "which the original may have written",
        ),
    ] {
        let file = file.display();
        let command =
            format!("[ -e {file} ] || {RANDOM} > {file}; echo n=$(cat {file}) >> $DAGMAR_OUTPUT");
        project.write(
            "pipeline.yaml",
            &format!("steps: {{a: {{command: '{command}'}}}}"),
        );
        dagmar(&project, &format!("run --run-id {run}"), 0);
        let reproduced = dagmar(&project, &format!("reproduce {run}"), NOT_VERIFIED);
        assert_report(&reproduced, NOT_VERIFIED, &[expected]);
    }
}

#[test]
fn a_run_that_changes_its_outside_input_is_refused() {
    let outside = TestProject::new();
    outside.write("count", "1\n");
    let file = outside.path("count").display().to_string();
    let project = TestProject::with(&format!(
        "steps: {{a: {{trace: true, command: 'cat {file}; echo 1 >> {file}'}}}}"
    ));
    dagmar(&project, "run --run-id r", 0);
    assert!(
        dagmar(&project, "reproduce r", NOT_VERIFIED)
            .err
            .contains("would overwrite results of r")
    );
    assert_eq!(outside.read("count"), "1\n1\n");
}

#[test]
fn a_changed_variable_is_named_without_its_values() {
    let project =
        TestProject::with("steps: {a: {trace: true, command: 'echo n=1 >> $DAGMAR_OUTPUT'}}");
    let run = |arguments: &[&str], value| {
        let output = project
            .command(arguments)
            .env("REGION", value)
            .output()
            .unwrap();
        crate::support::assertions::stdout_of(&output)
    };

    run(&["run", "--run-id", "r"], "first-value");
    let report = run(&["reproduce", "r"], "second-value");
    assert!(
        report.contains("variable REGION") && !report.contains("-value"),
        "{report}"
    );
}

#[test]
fn a_variable_that_another_machine_lacks_is_named() {
    let project = TestProject::with("steps: {a: {trace: true, command: 'echo $ZONE'}}");
    let mut run = project.command(&["run", "--run-id", "r"]);
    assert!(run.env("ZONE", "1").output().unwrap().status.success());
    let report = imported(&project, "r").dagmar(&["reproduce", "r"]);
    assert_report(&report, DIFFERENT, &["not set here: ZONE"]);
}

#[test]
fn a_reused_result_is_computed_again_from_the_files_before_it() {
    for (command, code) in [
        (format!("[ -e out ] || {RANDOM} > out"), DIFFERENT),
        ("[ -e out ] || echo 1 > out".to_owned(), SAME),
        ("echo 1 >> out".to_owned(), SAME),
    ] {
        let project = TestProject::with(&format!(
            "steps: {{a: {{cache: true, command: '{command}'}}}}"
        ));
        dagmar(&project, "run", 0);
        dagmar(&project, "run --run-id r", 0);
        let report = imported(&project, "r").dagmar(&["reproduce", "r", "-v"]);
        assert_report(&report, code, &["a  file out"]);
    }
}

#[test]
fn ignored_paths_are_listed_and_not_compared() {
    let project = TestProject::with(
        "steps: {a: {cache: {ignore: [log]}, command: 'echo $DAGMAR_RUN | tee -a log > other; echo 1'}}",
    );
    dagmar(&project, "run --run-id r", 0);
    dagmar(&project, "reproduce r", DIFFERENT);
    let report = project.dagmar(&["reproduce", "r", "--ignore", "other"]);
    assert_report(&report, SAME, &["ignored log", "ignored other"]);
}

#[test]
fn the_suggested_flags_cover_names_that_change_in_every_run() {
    let project = TestProject::with(
        "steps: {a: {command: 'mkdir runs; echo $DAGMAR_RUN | tee runs/$DAGMAR_RUN; echo > model'}}",
    );
    dagmar(&project, "run --trace --run-id r", 0);
    let flags = "--ignore runs --ignore stdout";
    let report = dagmar(&project, "reproduce r", DIFFERENT);
    assert!(
        report.err.contains(&format!("add: {flags}\n")),
        "{report:?}"
    );
    dagmar(&project, &format!("reproduce r {flags}"), SAME);
}

/// A step with a stable result, and one that saves what `train` prints under a new name in each run.
fn versioned_model(train: &str) -> TestProject {
    let project = TestProject::with(&format!(
        "
steps:
  a: {{command: 'echo 1 > table'}}
  b: {{command: 'd=models/$DAGMAR_RUN; mkdir -p $d; {train} > $d/model; echo $d | tee $d/log'}}
"
    ));
    project.write("rate", "1");
    dagmar(&project, "run --trace --run-id r", 0);
    project
}

#[test]
fn the_suggested_flags_still_compare_a_versioned_model() {
    let project = versioned_model("cat rate");
    let flags = "--ignore models/r/log --ignore names:models --ignore stdout";
    let advice = dagmar(&project, "reproduce r", DIFFERENT).err;
    assert!(advice.contains(&format!("add: {flags}\n")), "{advice}");
    dagmar(&project, &format!("reproduce r {flags}"), SAME);

    project.write("rate", "2");
    dagmar(
        &project,
        &format!("reproduce r {flags} --input rate"),
        DIFFERENT,
    );
}

#[test]
fn ignoring_all_results_of_one_step_is_neither_suggested_nor_the_same() {
    let project = versioned_model(RANDOM);
    let advice = dagmar(&project, "reproduce r", DIFFERENT).err;
    assert!(!advice.contains("--ignore"), "{advice}");
    dagmar(
        &project,
        "reproduce r --ignore models --ignore stdout",
        NOT_VERIFIED,
    );
}

#[test]
fn ignoring_the_effect_of_other_data_is_not_the_same() {
    let project = versioned_model("echo 1 > done; cat rate");
    project.write("rate", "2");
    dagmar(
        &project,
        "reproduce r --ignore models --ignore stdout --input rate",
        NOT_VERIFIED,
    );
}

#[test]
fn a_difference_names_the_variables_that_could_not_be_compared() {
    let project = TestProject::with("steps: {a: {command: 'echo $AREA'}}");
    let with_area = |project: &TestProject, arguments: &[&str], area| {
        let output = project.command(arguments).env("AREA", area).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let remark = |report: String| {
        let mut lines = report.lines();
        let line = lines.find(|line| line.contains("could not compare the values"));
        line.map(str::to_owned)
    };

    with_area(&project, &["run", "--run-id", "plain"], "first");
    let line = remark(with_area(&project, &["reproduce", "plain"], "second")).unwrap();
    assert!(
        line.contains("trace: true") && line.contains("AREA"),
        "{line}"
    );

    with_area(&project, &["run", "--trace", "--run-id", "r"], "first");
    let other = imported(&project, "r");
    let line = remark(with_area(&other, &["reproduce", "r"], "second")).unwrap();
    assert!(line.contains("salt") && line.contains("AREA"), "{line}");
    assert_eq!(
        remark(with_area(&other, &["reproduce", "r"], "first")),
        None
    );
}
