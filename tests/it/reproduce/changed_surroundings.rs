//! Files, machines and parameters that are no longer as the original found them.

use std::os::unix::fs::symlink;

use crate::support::project::{RunningCommand, TestProject};
use crate::support::reproduce::{DIFFERENT, NOT_VERIFIED, SAME, assert_report, dagmar, imported};

const SCRIPT: &str = "steps: {a: {command: sh a.sh}}";

#[test]
fn a_file_of_the_working_tree_is_harmless_only_while_it_is_unchanged() {
    // Either only the snapshot or only the trace knows what the original read.
    for (ignored, flag) in [("", ""), ("data", "--trace")] {
        let project = TestProject::with(SCRIPT);
        let data = project.path("data").display().to_string();
        project.write("a.sh", &format!("cat {data} > /dev/null; echo done"));
        project.write(".gitignore", ignored);
        project.write("data", "1");
        dagmar(&project, &format!("run --run-id r {flag}"), 0);
        dagmar(&project, "reproduce r", SAME);

        project.write("data", "2");
        let report = project.dagmar(&["reproduce", "r"]);
        assert_report(&report, NOT_VERIFIED, &["used the working tree"]);
    }
}

#[test]
fn a_python_that_only_the_original_had_is_noted() {
    let project = TestProject::with("steps: {a: {command: echo 1, trace: true}}");
    dagmar(&project, "run --run-id r", 0);

    let tools = TestProject::new();
    for shell in ["sh", "bash"] {
        symlink(format!("/bin/{shell}"), tools.path(shell)).unwrap();
    }
    let mut command = project.command(&["reproduce", "r"]);
    command.env("PATH", tools.path(""));
    let report = RunningCommand::start(command).wait();
    assert_report(
        &report,
        SAME,
        &["another environment: Python 3.", " → none"],
    );
}

#[test]
fn a_changed_outside_input_is_read_from_the_catalog_and_left_alone() {
    let outside = TestProject::new();
    let project = TestProject::with("steps: {a: {command: sh a.sh, catalog: {put: [copy]}}}");
    project.write("a.sh", &format!("cp {} copy", outside.sibling_path("data")));
    outside.write("data", "old");
    dagmar(&project, "run --trace --run-id r", 0);

    outside.write("data", "new");
    dagmar(&project, "reproduce r", SAME);
    assert_eq!(outside.read("data"), "new");
}

#[test]
fn an_outside_file_that_a_step_updates_is_protected_whatever_it_holds() {
    let outside = TestProject::new();
    let project = TestProject::with(SCRIPT);
    project.write(
        "a.sh",
        &format!("echo 1 >> {}", outside.path("table").display()),
    );
    outside.write("table", "0");
    dagmar(&project, "run --trace --run-id r", 0);

    outside.write("table", "later");
    dagmar(&project, "reproduce r", NOT_VERIFIED);
    assert_eq!(outside.read("table"), "later");
}

#[test]
fn an_outside_file_is_suspect_only_if_the_original_wrote_it() {
    let outside = TestProject::new();
    let project = TestProject::with(SCRIPT);
    let model = outside.path("model").display().to_string();
    project.write(
        "a.sh",
        &format!("[ -e {model} ] || echo $DAGMAR_RUN > {model}; cat {model}"),
    );
    dagmar(&project, "run --trace --run-id r", 0);
    let report = project.dagmar(&["reproduce", "r", "--overwrite"]);
    assert_report(
        &report,
        NOT_VERIFIED,
        &["model, which the original may have written"],
    );

    // This run's input merely has the name and the content of its result.
    project.write("a.sh", &format!("cp {model} model"));
    dagmar(&project, "run --trace --run-id s", 0);
    dagmar(&project, "reproduce s", SAME);
}

#[test]
fn reading_a_result_in_the_project_of_an_imported_run_is_reported() {
    let project = TestProject::with(SCRIPT);
    let model = project.path("model").display().to_string();
    project.write(
        "a.sh",
        &format!("cat {model} 2> /dev/null || echo $DAGMAR_RUN | tee model"),
    );
    dagmar(&project, "run --trace --run-id r", 0);
    let report = imported(&project, "r").dagmar(&["reproduce", "r"]);
    assert_report(
        &report,
        DIFFERENT,
        &["model, which the original may have written"],
    );
}

#[test]
fn written_credentials_are_compared_only_where_the_original_ran() {
    let project = TestProject::with(SCRIPT);
    project.write("a.sh", "echo $DAGMAR_RUN > .env; echo done");
    dagmar(&project, "run --trace --run-id r", 0);
    project.remove(".env");
    dagmar(&project, "reproduce r", DIFFERENT);

    let report = imported(&project, "r").dagmar(&["reproduce", "r"]);
    assert_report(&report, NOT_VERIFIED, &["cannot compare .env"]);
}

#[test]
fn a_missing_input_is_named_although_the_cache_ignores_it() {
    let project = TestProject::with("steps: {a: {cache: {ignore: [data]}, command: cat data}}");
    project.write(".gitignore", "data");
    project.write("data", "1");
    dagmar(&project, "run --run-id r", 0);
    let report = imported(&project, "r").dagmar(&["reproduce", "r"]);
    assert_report(&report, NOT_VERIFIED, &["ran without data", "--input data"]);
}

#[test]
fn isolated_steps_can_be_supplied_only_with_secrets_in_their_own_place() {
    let secrets = TestProject::new();
    secrets.write("KEY", "private");
    let project = TestProject::with("steps: {a: {secrets: [KEY], command: 'echo ${#KEY}'}}");
    let folder = secrets.path(".").canonicalize().unwrap();
    project.write(
        "config.yaml",
        &format!("secrets: {{type: files, location: {}}}", folder.display()),
    );
    dagmar(
        &project,
        "run --config config.yaml --run-id r --isolated",
        0,
    );

    let other = imported(&project, "r");
    other.write("data", "1");
    let report = other.dagmar(&["reproduce", "r"]);
    assert_report(&report, NOT_VERIFIED, &["would read secrets from your"]);

    let with_key = format!("reproduce r --input {}", secrets.path("KEY").display());
    dagmar(&other, &with_key, SAME);
    for (suffix, reason) in [
        ("=data", "KEY to isolated steps"),
        (" --input data", "data to isolated steps"),
        (" --input /dev/null", "neither a file nor a directory"),
    ] {
        let refused = dagmar(&other, &format!("{with_key}{suffix}"), 2);
        assert!(refused.err.contains(reason), "{refused:?}");
    }
}

#[test]
fn a_retry_repeats_the_deletion_of_a_kept_step_only_in_its_fresh_directory() {
    let outside = TestProject::new();
    let project = TestProject::with(
        "steps: {a: {trace: true, command: rm old}, b: {needs: [a], command: sh b.sh}}",
    );
    project.write(
        "b.sh",
        &format!("[ ! -e old ] && [ -e {} ]", outside.path("ready").display()),
    );
    project.write("old", "1");
    dagmar(&project, "run --run-id r", 1);

    outside.write("ready", "");
    project.write("old", "mine");
    dagmar(&project, "retry r --original", 0);
    assert_eq!(project.read("old"), "mine");
}

#[test]
fn the_items_of_a_map_are_kept_unless_it_iterates_on_another_list() {
    let pipeline = "
parameters: {xs: [a, b], ys: [a, c]}
steps:
  each:
    type: map
    iterate_on: xs
    iterate_as: x
    index_as: i
    branch: {steps: {a: {cache: true, command: 'echo $i $x'}}}
";
    let project = TestProject::with(pipeline);
    dagmar(&project, "run --run-id r", 0);
    let report = project.dagmar(&["reproduce", "r", "--with-changes"]);
    assert_report(&report, SAME, &["0 steps ran, 2 kept"]);

    project.write("pipeline.yaml", &pipeline.replace("on: xs", "on: ys"));
    let report = project.dagmar(&["reproduce", "r", "--with-changes"]);
    assert_report(
        &report,
        DIFFERENT,
        &["first differ in each[1].a", "2 steps ran"],
    );
}

#[test]
fn a_new_default_is_named_only_if_the_recorded_value_replaces_it() {
    let pipeline = "{parameters: {n: 1}, steps: {a: {cache: true, command: 'echo $n'}}}";
    let project = TestProject::with(pipeline);
    dagmar(&project, "run --run-id r", 0);
    for (default, flag, verdict, is_named) in [
        ("1", "", SAME, false),
        ("2", "", SAME, true),
        ("2", "-p n=2", DIFFERENT, false),
    ] {
        project.write("pipeline.yaml", &pipeline.replace('1', default));
        let report = dagmar(
            &project,
            &format!("reproduce r --with-changes {flag}"),
            verdict,
        );
        assert_eq!(
            report.out.contains("new defaults of n"),
            is_named,
            "{report:?}"
        );
    }
}
