//! The snapshots of runs in place, and what `shell` and bundles make of them.

use std::fs;

use dagmar_types::ids::Digest;
use serde_json::Value as Json;

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::cluster::Cluster;
use crate::support::project::{
    CommandOutput, RunningCommand, TWO_STEPS, TestProject, run_with_input,
};
use crate::support::secrets::assert_not_stored;

fn run_with(project: &TestProject, variable: &str, value: &str) -> CommandOutput {
    let mut command = project.command(&["run", "--run-id", "r"]);
    command.env(variable, value);
    RunningCommand::start(command).wait()
}

fn in_shell(project: &TestProject, step: &str, script: &str) -> CommandOutput {
    run_with_input(project.command(&["shell", step]), &format!("{script}\n"))
}

fn attempts(project: &TestProject, step: &str) -> Vec<Json> {
    let log = project.run_log("r").expect("the run exists");
    log["steps"][step]["attempts"]
        .as_array()
        .expect("it is a list")
        .clone()
}

fn bundle_has(project: &TestProject, content: impl AsRef<[u8]>) -> bool {
    let bundle = project.read_bytes("", "r.tar");
    let content = content.as_ref();
    bundle.windows(content.len()).any(|bytes| bytes == content)
}

#[test]
fn each_attempt_of_a_retried_run_has_the_code_that_it_ran() {
    let project = TestProject::with("steps: {a: {command: sh a.sh}}");
    project.write(".env", "TOKEN=canary");
    project.write("a.sh", "exit 1 # first");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    project.write("a.sh", "exit 0 # second");
    assert_success(project.dagmar(&["retry", "r"]));
    project.write("a.sh", "exit 0 # today");
    assert_success(project.dagmar(&["catalog", "gc", "--older-than", "0s"]));

    for (step, expected) in [("r/a:1", "# first"), ("r/a:2", "# second")] {
        let shell = in_shell(&project, step, "cat a.sh");
        assert!(shell.out.contains(expected), "{shell:?}");
    }
    let attempts = attempts(&project, "a");
    assert_ne!(attempts[0]["code_snapshot"], attempts[1]["code_snapshot"]);
    assert_not_stored(&project.path(".dagmar"), &["canary"]);
}

#[test]
fn resume_records_the_files_that_are_there_now() {
    let project = TestProject::interrupted(TWO_STEPS);
    project.write("added", "before the resume");
    assert_success(project.dagmar(&["resume", "r"]));
    project.remove("added");
    assert!(
        in_shell(&project, "r/two", "cat added")
            .out
            .contains("before the resume")
    );
    let earlier = in_shell(&project, "r/one", "test -e added || echo absent");
    assert!(earlier.out.contains("absent"), "{earlier:?}");
}

#[test]
fn an_oversized_project_runs_with_one_warning() {
    let project = TestProject::with("steps: {a: {command: cat data}}");
    project.write("data", "");
    let output = run_with(&project, "DAGMAR_SNAPSHOT_MAX_FILES", "1");
    assert_eq!(
        output.err.matches("DAGMAR_SNAPSHOT_MAX_FILES").count(),
        1,
        "{output:?}"
    );
    assert_success(output);
    assert!(attempts(&project, "a")[0]["code_snapshot"].is_null());
    let refused = project.dagmar(&["shell", "r/a"]);
    assert!(refused.err.contains("was not recorded") && refused.err.contains("--in-place"));
}

#[test]
fn a_bundle_has_large_files_while_they_are_unchanged() {
    let project = TestProject::with("steps: {a: {command: echo}}");
    let other = TestProject::new();
    let kept = "kept ".repeat(500);
    let edited = "edited ".repeat(500);
    project.write("kept", &kept);
    project.write("edited", &edited);
    assert_success(run_with(&project, "DAGMAR_SNAPSHOT_MAX_FILE_SIZE", "1kB"));
    assert_not_stored(&project.path(".dagmar"), &["kept kept"]);
    project.write("edited", &edited.to_uppercase());

    let small = project.dagmar(&["export", "r", "--max-input-size", "1kB"]);
    assert_exit(
        small,
        0,
        &["over the size limit: edited, kept", "--max-input-size"],
    );
    assert_exit(
        project.dagmar(&["export", "r"]),
        0,
        &["changed since the run: edited"],
    );
    assert!(!bundle_has(&project, "EDITED"));

    assert_success(other.dagmar(&["import", &project.sibling_path("r.tar")]));
    assert_success(other.dagmar(&["catalog", "gc", "--older-than", "0s"]));
    let shell = in_shell(&other, "r/a", "cat kept");
    assert!(
        shell.out.contains(&kept) && shell.err.contains("not found: edited"),
        "{shell:?}"
    );
    assert_success(other.dagmar(&["rm", "r"]));

    let blob = Digest::of(kept.as_bytes()).to_string();
    assert!(!other.list(".dagmar/catalog").contains(&blob));
}

#[test]
fn a_bundle_has_traced_inputs_but_external_ones_only_on_request() {
    let outside = TestProject::new();
    outside.write("table", "external-content");
    let table = outside.path("table").display().to_string();
    let project = TestProject::with(&format!(
        "steps: {{a: {{trace: true, command: 'cat data/raw .env {table} > /dev/null'}}}}"
    ));
    fs::create_dir(project.path("data")).expect("the directory is writable");
    project.write(".gitignore", "data\n");
    project.write("data/raw", "ignored-content");
    project.write(".env", "TOKEN=canary");
    assert_success(project.dagmar(&["run", "--run-id", "r"]));

    assert_exit(
        project.dagmar(&["export", "r"]),
        0,
        &["outside the project", "--external"],
    );
    assert!(bundle_has(&project, "ignored-content") && !bundle_has(&project, "external-content"));
    assert_success(project.dagmar(&["export", "r", "--external", &table]));
    assert!(bundle_has(&project, "external-content") && !bundle_has(&project, "canary"));
}

#[test]
fn the_snapshot_of_a_local_attempt_is_sent_to_the_cluster() {
    let project = TestProject::with("steps: {a: {command: sh a.sh}}");
    let cluster = Cluster::in_project(TestProject::new());
    let other = TestProject::new();
    project.write("a.sh", "exit 1 # local");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    project.write("a.sh", "exit 0 # sent");
    assert_success(project.dagmar(&["send", "r", &cluster.address]));

    assert_success(cluster.dagmar(&["export", "r"]));
    assert_success(other.dagmar(&["import", &cluster.project.sibling_path("r.tar")]));
    for (step, expected) in [("r/a:1", "# local"), ("r/a:2", "# sent")] {
        let shell = in_shell(&other, step, "cat a.sh");
        assert!(shell.out.contains(expected), "{shell:?}");
    }
}

#[test]
fn a_bundle_lacks_the_salt_even_if_a_step_has_read_it() {
    let project = TestProject::with(
        "steps: {a: {trace: true, command: 'grep -rq absent .dagmar/results || true'}}",
    );
    for run in ["first", "r"] {
        assert_success(project.dagmar(&["run", "--run-id", run]));
    }

    assert_exit(
        project.dagmar(&["export", "r"]),
        0,
        &["may contain credentials"],
    );

    let salt = fs::read(project.path(".dagmar/results/salt")).expect("a step was traced");
    assert!(!bundle_has(&project, salt));
}

#[test]
fn a_bundle_lacks_the_plain_hash_of_a_credential_file_that_a_step_creates() {
    let project = TestProject::with(
        "steps: {a: {trace: true, command: 'for f in .env note; do test -e $f || echo $f > $f; done'}}",
    );
    assert_success(project.dagmar(&["run", "--run-id", "r"]));
    assert_success(project.dagmar(&["export", "r"]));
    assert!(bundle_has(&project, Digest::of(b"note\n").0));
    assert!(!bundle_has(&project, Digest::of(b".env\n").0));
}

#[test]
fn a_trace_lacks_a_secret_that_the_step_took_for_a_path() {
    for command in ["test ! -e $TOKEN", "ln -s $TOKEN link"] {
        let project = TestProject::with(&format!(
            "steps: {{a: {{trace: true, secrets: [TOKEN], command: '{command}'}}}}"
        ));
        assert_success(run_with(&project, "TOKEN", "canary"));
        assert_not_stored(&project.path(".dagmar"), &["canary"]);
    }
}

#[test]
fn ignored_inputs_are_listed_and_limited_and_their_passwords_are_not_stored() {
    let project = TestProject::with("steps: {a: {trace: true, command: 'cat local/* | wc -c'}}");
    fs::create_dir(project.path("local")).expect("the directory is writable");
    project.write(".gitignore", "local\n*.tar\n");
    project.write("local/raw", "ignored-content");
    project.write("local/db.yaml", "password: canary\n");
    project.write("local/token.json", "[\"canary\"]");
    assert_success(project.dagmar(&["run", "--run-id", "r"]));
    assert_not_stored(&project.path(".dagmar"), &["canary"]);

    let private = "may contain credentials: local/db.yaml, local/token.json";
    assert_exit(
        project.dagmar(&["export", "r"]),
        0,
        &["the project: local/raw", private],
    );
    assert!(bundle_has(&project, "ignored-content") && !bundle_has(&project, "canary"));

    let limited = project.dagmar(&["export", "r", "--max-input-size", "0"]);
    assert_exit(limited, 0, &["over the size limit: local/raw"]);
    assert!(!bundle_has(&project, "ignored-content"));
}

#[test]
fn a_snapshot_lacks_a_file_into_which_an_earlier_run_wrote_a_secret() {
    let project =
        TestProject::with("steps: {a: {secrets: [TOKEN], command: 'echo t=$TOKEN > cfg.txt'}}");
    project.write("cfg.txt", "t=canary\n");
    assert_success(run_with(&project, "TOKEN", "canary"));
    assert_not_stored(&project.path(".dagmar"), &["canary"]);
    assert_exit(
        project.dagmar(&["export", "r"]),
        0,
        &["cfg.txt (credentials)"],
    );
}
