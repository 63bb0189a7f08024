//! Differences that equal output would hide.

use std::fs;
use std::net::TcpListener;

use crate::support::project::TestProject;
use crate::support::reproduce::{DIFFERENT, NOT_VERIFIED, SAME, assert_report, dagmar, imported};

const CACHED_SCRIPT: &str = "steps: {a: {cache: true, command: sh a.sh}}";
/// The tracer gives up on a process that tries to change its root.
const ESCAPE: &str = r#"python3 -ISc 'import posix; posix.chroot("missing")' || true"#;

#[test]
fn a_step_that_uses_the_network_needs_an_output() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = server.local_addr().unwrap().port();
    let connect = format!("import _socket; _socket.socket().connect(('127.0.0.1', {port}))");
    for (redirection, verdict) in [("", NOT_VERIFIED), ("> out", SAME)] {
        let project = TestProject::with("steps: {a: {command: sh a.sh}}");
        project.write(
            "a.sh",
            &format!("python3 -ISc \"{connect}\"; echo done {redirection}"),
        );
        dagmar(&project, "run --trace --run-id r", 0);
        assert_report(
            &project.dagmar(&["reproduce", "r"]),
            verdict,
            &["used the network"],
        );
    }
}

#[test]
fn any_result_of_a_step_that_is_not_repeated_is_unverified() {
    for step in [
        "trace: true, command: echo n=1 >> $DAGMAR_OUTPUT",
        "trace: true, command: echo 1 > out",
        "command: echo 1 > out",
    ] {
        let project = TestProject::with(&format!("steps: {{a: {{idempotent: false, {step}}}}}"));
        dagmar(&project, "run --run-id r", 0);
        dagmar(&project, "reproduce r", NOT_VERIFIED);
    }
}

#[test]
fn a_deletion_is_a_result() {
    let project = TestProject::with("steps: {a: {command: sh a.sh}}");
    project.write("a.sh", "[ $DAGMAR_RUN = r ] || rm data; echo done");
    project.write("data", "1");
    dagmar(&project, "run --trace --run-id r", 0);
    assert_report(
        &project.dagmar(&["reproduce", "r"]),
        DIFFERENT,
        &["deleted"],
    );
}

#[test]
fn declaring_another_file_does_not_allow_ignoring_the_only_result() {
    let project =
        TestProject::with("steps: {a: {varies: [log], command: echo $DAGMAR_RUN > model}}");
    dagmar(&project, "run --trace --run-id r", 0);
    dagmar(&project, "reproduce r --ignore model", NOT_VERIFIED);
}

#[test]
fn a_missing_repository_or_ignored_input_is_named() {
    for (step, file, verdict) in [
        (
            "trace: true, command: cat .git/HEAD; false",
            ".git",
            NOT_VERIFIED,
        ),
        ("command: test -e .git; echo done", ".git", NOT_VERIFIED),
        (
            "cache: {ignore: [.env]}, command: cat .env || true",
            ".env",
            SAME,
        ),
    ] {
        let project = TestProject::with(&format!("steps: {{a: {{{step}}}}}"));
        fs::create_dir(project.path(".git")).unwrap();
        project.write(".git/HEAD", "");
        project.write(".env", "");
        project.dagmar(&["run", "--run-id", "r"]);

        let other = imported(&project, "r");
        fs::create_dir(other.path(".git")).unwrap();
        let report = other.dagmar(&["reproduce", "r"]);
        assert_report(&report, verdict, &[&format!("ran without {file}")]);
    }
}

#[test]
fn changed_code_that_lacks_outside_data_is_not_verified() {
    let outside = TestProject::new();
    outside.write("data", "1");
    let project = TestProject::with(CACHED_SCRIPT);
    project.write("a.sh", &format!("cat {}", outside.path("data").display()));
    dagmar(&project, "run --run-id r", 0);

    outside.remove("data");
    let report = project.dagmar(&["reproduce", "r", "--with-changes"]);
    assert_report(&report, NOT_VERIFIED, &["ran without"]);
}

#[test]
fn a_deleted_directory_is_one_of_the_changes() {
    let project = TestProject::with(CACHED_SCRIPT);
    project.write("a.sh", "test -d data");
    fs::create_dir(project.path("data")).unwrap();
    project.write("data/rows", "1");
    dagmar(&project, "run --run-id r", 0);

    fs::remove_dir_all(project.path("data")).unwrap();
    dagmar(&project, "reproduce r --with-changes", DIFFERENT);
}

#[test]
fn a_redefined_step_without_cache_is_not_verified() {
    let pipeline = "{parameters: {n: 1}, steps: {a: {command: echo $n}}}";
    let project = TestProject::with(pipeline);
    dagmar(&project, "run --run-id r", 0);
    project.write("pipeline.yaml", &pipeline.replace("echo", "printf"));
    dagmar(&project, "reproduce r --with-changes", NOT_VERIFIED);
}

#[test]
fn a_task_that_replaces_a_composite_is_not_verified() {
    let project = TestProject::with(
        "steps: {a: {type: parallel, branches: {x: {steps: {b: {type: stub}}}}}}",
    );
    dagmar(&project, "run --run-id r", 0);
    project.write("pipeline.yaml", "steps: {a: {command: echo 1}}");
    let report = project.dagmar(&["reproduce", "r", "--with-changes"]);
    assert_report(&report, DIFFERENT, &["its inputs would differ"]);
}

#[test]
fn a_value_that_only_another_step_had_is_a_change() {
    let project = TestProject::with(
        "
steps:
  load: {cache: true, command: cat values >> $DAGMAR_OUTPUT}
  a: {needs: [load], cache: true, command: echo $n}
  b: {needs: [a], command: echo n=2 >> $DAGMAR_OUTPUT}",
    );
    project.write("values", "n=1\n");
    dagmar(&project, "run --run-id r", 0);

    project.write("values", "n=2\n");
    let report = project.dagmar(&["reproduce", "r", "--with-changes"]);
    assert_report(&report, DIFFERENT, &["a  stdout  different"]);
}

#[test]
fn a_step_that_escapes_the_tracer_is_never_the_same() {
    let project = TestProject::with("steps: {a: {trace: true, command: sh a.sh}}");
    project.write("a.sh", &format!("{ESCAPE}; echo done"));
    dagmar(&project, "run --run-id r", 0);
    let report = project.dagmar(&["reproduce", "r"]);
    assert_report(&report, NOT_VERIFIED, &["cannot be traced"]);
    dagmar(&project, "diff r r", NOT_VERIFIED);
}

#[test]
fn ignoring_names_does_not_hide_swapped_contents() {
    let project = TestProject::with("steps: {a: {command: sh a.sh}}");
    project.write("a.sh", "echo 0 | tee r > s; echo 1 > $DAGMAR_RUN");
    dagmar(&project, "run --trace --run-id r", 0);
    dagmar(
        &project,
        "reproduce r --run-id s --ignore names:.",
        DIFFERENT,
    );
}

#[test]
fn an_isolated_step_that_escapes_the_tracer_and_leaves_a_file_is_not_verified() {
    let project = TestProject::with("steps: {a: {command: sh a.sh}}");
    project.write(
        "a.sh",
        &format!("{ESCAPE}; [ $DAGMAR_RUN = r ] || echo 1 > out"),
    );
    dagmar(&project, "run --isolated --run-id r", 0);
    dagmar(&project, "reproduce r", NOT_VERIFIED);
}

#[test]
fn a_step_that_was_marked_as_succeeded_does_not_run() {
    let project = TestProject::with("steps: {a: {command: exit 1}}");
    dagmar(&project, "run --run-id r", 1);
    dagmar(&project, "retry r --adopt a -m done", 0);
    let report = project.dagmar(&["reproduce", "r"]);
    assert!(!report.out.contains("different"), "{report:?}");
}

/// A run whose first step edits the script of the second, unseen by any trace.
fn edited_during_run(options: &str) -> TestProject {
    let project = TestProject::with(&format!(
        "
steps:
  a: {{command: 'test $DAGMAR_RUN != r || echo echo new > b.sh; echo done'}}
  b: {{needs: [a], command: sh b.sh, {options}}}"
    ));
    project.write("b.sh", "echo old\n");
    dagmar(&project, "run --run-id r", 0);
    project
}

#[test]
fn the_snapshot_does_not_stand_in_for_a_file_that_was_edited_during_the_run() {
    let report = edited_during_run("").dagmar(&["reproduce", "r"]);
    assert_report(&report, DIFFERENT, &["read b.sh, which changed during"]);

    let traced = edited_during_run("trace: true");
    traced.dagmar(&["reproduce", "r", "--run-id", "s"]);
    assert_eq!(dagmar(&traced, "logs s/b", 0).out, "new\n");
}

#[test]
fn a_parameter_has_changed_even_if_a_later_step_returned_its_new_value() {
    let pipeline = "
steps:
  early: {cache: true, command: printenv n || true}
  late: {needs: [early], cache: true, command: echo n=2 >> $DAGMAR_OUTPUT}";
    for original in ["run --run-id r -p n=1", "run --run-id r"] {
        let project = TestProject::with(pipeline);
        dagmar(&project, original, 0);
        dagmar(&project, "reproduce r --with-changes -p n=2", DIFFERENT);
    }
}
