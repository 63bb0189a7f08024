//! Projects in git repositories: a tracked state directory, credential files, and commits.

use std::fs;
use std::process::Command;

use serde_json::Value as Json;

use crate::support::assertions::{assert_success, stdout_of};
use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, RunningCommand, TestProject, wait_until};
use crate::support::secrets::assert_not_stored;

fn git(project: &TestProject, arguments: &[&str]) {
    let status = Command::new("git")
        .args(arguments)
        .current_dir(project.path(""))
        .status();
    assert!(
        status.expect("git is installed").success(),
        "git {arguments:?}"
    );
}

fn write(project: &TestProject, name: &str, text: &str) {
    let path = project.path(name);
    fs::create_dir_all(path.parent().expect("it has a parent")).expect("it can be created");
    project.write(name, text);
}

#[track_caller]
fn assert_refused(output: &CommandOutput) {
    assert_eq!(output.code, Some(4), "{output:?}");
    assert!(
        output.err.contains(".dagmar is tracked by git"),
        "{output:?}"
    );
}

#[test]
fn a_state_directory_that_git_tracks_is_refused() {
    let project = TestProject::new();
    write(&project, "sub/pipeline.yaml", "steps: {a: {command: echo}}");
    write(&project, "sub/.dagmar/index", "");
    write(&project, "sub/.dagmar.yaml", "");
    git(&project, &["init", "-q"]);
    git(&project, &["add", "-f", "."]);
    let dagmar = |command: &str| {
        let mut command = project.command(&[command]);
        command.current_dir(project.path("sub"));
        RunningCommand::start(command).wait()
    };

    assert_refused(&dagmar("run"));
    assert_refused(&dagmar("ls"));
    git(
        &project,
        &[
            "-c",
            "user.name=a",
            "-c",
            "user.email=a@example.org",
            "commit",
            "-qm",
            "a",
        ],
    );
    git(&project, &["update-index", "--split-index"]);
    assert_refused(&dagmar("run"));

    git(&project, &["update-index", "--no-split-index"]);
    git(&project, &["rm", "-q", "-r", "--cached", "sub/.dagmar"]);
    assert_eq!(dagmar("run").code, Some(0));
}

#[test]
fn untracked_credential_files_are_not_uploaded() {
    let cluster = Cluster::with("steps:\n  list: {command: 'find . -type f | LC_ALL=C sort'}\n");
    let project = &cluster.project;
    for name in [
        ".env",
        ".netrc",
        "keys/id_rsa",
        ".aws/credentials",
        "test.env",
        ".env.example",
    ] {
        write(project, name, "secret");
    }

    let uploaded = |run: &str| {
        let result = cluster.dagmar(&["run", "--run-id", run]);
        assert_eq!(result.code, Some(0), "{result:?}");
        (
            cluster.dagmar(&["logs", &format!("{run}/list")]).out,
            result.err,
        )
    };

    let (files, warning) = uploaded("without-git");
    assert_eq!(files, "./pipeline.yaml\n");
    assert!(
        warning.contains("code snapshot: .aws, .netrc, keys/id_rsa\n"),
        "{warning}"
    );
    assert!(warning.contains("do not get .env, test.env,"), "{warning}");

    git(project, &["init", "-q"]);
    git(project, &["add", "test.env"]);
    let (files, warning) = uploaded("with-git");
    assert_eq!(files, "./.env.example\n./pipeline.yaml\n./test.env\n");
    assert!(
        warning.contains("code snapshot: .aws/credentials, .netrc, keys/id_rsa\n"),
        "{warning}"
    );
    assert!(warning.contains("do not get .env, so"), "{warning}");
}

/// Commits all files, and returns the commit.
fn commit(project: &TestProject) -> String {
    git(project, &["add", "."]);
    git(
        project,
        &[
            "-c",
            "user.name=a",
            "-c",
            "user.email=a@example.org",
            "commit",
            "-qm",
            "a",
        ],
    );
    let mut head = Command::new("git");
    head.args(["rev-parse", "HEAD"])
        .current_dir(project.path(""));
    stdout_of(&head.output().expect("git is installed"))
        .trim()
        .to_owned()
}

fn repository(pipeline: &str) -> TestProject {
    let project = TestProject::with(pipeline);
    git(&project, &["init", "-q"]);
    project
}

/// The commit of each attempt of a step, and whether it is dependable.
fn commits(shown: &CommandOutput, step: &str) -> Vec<(String, bool)> {
    let log: Json = serde_json::from_str(&shown.out).expect("stdout is JSON");
    let attempts = log["steps"][step]["attempts"]
        .as_array()
        .expect("it is a list");
    let of = |attempt: &Json| {
        let code = &attempt["code_identity"];
        let commit = code["code_identifier"].as_str().expect("it is text");
        (
            commit.to_owned(),
            code["code_identifier_dependable"] == true,
        )
    };
    attempts.iter().map(of).collect()
}

#[test]
fn a_checkout_during_a_run_counts_against_later_attempts_even_if_it_is_undone() {
    let project = repository(
        "
steps:
  before: {command: cat version}
  wait: {needs: [before], command: 'touch waits; until [ -e go ]; do sleep 0.01; done'}
  after: {needs: [wait], command: 'cat version; git checkout -q -'}
",
    );
    project.write("version", "old");
    let old = commit(&project);
    project.write("version", "new");
    let new = commit(&project);
    let owner = project.start_run("r");
    wait_until("the first step has ended", || {
        project.path("waits").exists().then_some(())
    });

    // The second check from now has certainly begun after that step.
    for _ in 0..2 {
        let verified = || project.read(".dagmar/live/r/code-verified");
        let earlier = verified();
        wait_until("the working tree is checked", || {
            (verified() != earlier).then_some(())
        });
    }

    git(&project, &["checkout", "-q", &old]);
    project.write("go", "");
    assert_success(owner.wait());

    let shown = project.dagmar(&["show", "r", "-o", "json"]);
    assert_eq!(commits(&shown, "before"), [(new.clone(), true)]);
    assert_eq!(commits(&shown, "after"), [(new, false)]);
}

#[test]
fn retry_and_send_keep_the_commit_of_each_attempt() {
    let project = repository("steps: {a: {command: cat version}, b: {command: sh version}}");
    let cluster = Cluster::in_project(TestProject::new());
    let mut expected = Vec::new();
    let send = ["send", "r", &cluster.address];
    for (command, code) in [
        (&["run", "--run-id", "r"][..], 2),
        (&["retry", "r"], 1),
        (&send, 0),
    ] {
        project.write("version", &format!("exit {code}"));
        expected.push((commit(&project), true));
        assert_eq!(
            project.dagmar(command).code,
            Some(code.min(1)),
            "{command:?}"
        );
    }

    let shown = cluster.dagmar(&["show", "r", "-o", "json"]);
    assert_eq!(commits(&shown, "b"), expected);
    assert_eq!(commits(&shown, "a")[0], expected[0]);
}

#[test]
fn untracked_code_counts_against_a_commit_but_declared_outputs_do_not() {
    let project = repository("steps: {a: {command: date > out, catalog: {put: [out]}}}");
    let head = commit(&project);
    let check = |flags: &[&str], is_dependable: bool| {
        assert_success(project.dagmar(&[&["run"], flags].concat()));
        let shown = project.dagmar(&["show", "@latest", "-o", "json"]);
        assert_eq!(
            commits(&shown, "a"),
            [(head.clone(), is_dependable)],
            "{flags:?}"
        );
    };

    for flags in [&[][..], &[], &["--isolated"]] {
        check(flags, true);
    }
    project.write("helper.py", "");
    check(&[], false);
    check(&["--isolated"], false);
}

#[test]
fn a_tracked_credential_file_is_neither_recorded_in_place_nor_exported() {
    let project = repository("steps: {a: {command: echo}}");
    let other = TestProject::new();
    project.write(".env", "TOKEN=canary");
    commit(&project);
    assert_success(project.dagmar(&["run"]));
    assert_not_stored(&project.path(".dagmar"), &["canary"]);
    assert_success(project.dagmar(&["run", "--isolated", "--run-id", "r"]));
    assert_success(project.dagmar(&["export", "r"]));
    assert_success(other.dagmar(&["import", &project.sibling_path("r.tar")]));
    assert_not_stored(&other.path(".dagmar"), &["canary"]);
    assert_success(other.dagmar(&["retry", "r", "--step", "a"]));
}

#[test]
fn an_export_warns_of_a_tracked_key_with_an_ordinary_name() {
    let project = repository("steps: {a: {command: echo}}");
    project.write("deploy", "-----BEGIN PRIVATE KEY-----\ncanary\n");
    commit(&project);
    assert_success(project.dagmar(&["run", "--isolated", "--run-id", "r"]));
    let exported = project.dagmar(&["export", "r"]);
    assert!(
        exported.err.contains("tokens that git tracks: deploy\n"),
        "{exported:?}"
    );
}

#[test]
fn a_reproduction_gets_a_copy_of_the_repository_at_the_recorded_commit() {
    let main = TestProject::with(
        "steps: {a: {trace: true, command: 'git status --short && git rev-parse HEAD'}}",
    );
    git(&main, &["init", "-q"]);
    git(&main, &["config", "user.name", "anna"]);
    git(&main, &["config", "user.email", "anna@example.com"]);
    git(&main, &["add", "."]);
    git(&main, &["commit", "-qm", "first"]);
    let linked = TestProject::new();
    git(
        &main,
        &[
            "worktree",
            "add",
            "-qb",
            "linked",
            linked.path("").to_str().unwrap(),
        ],
    );

    for project in [&main, &linked] {
        assert_success(project.dagmar(&["run", "--run-id", "r"]));
        project.write("newer", "");
        git(project, &["add", "newer"]);
        git(project, &["commit", "-qm", "second"]);
        assert_success(project.dagmar(&["reproduce", "r"]));

        // An imported run does not find the repository around it.
        assert_success(project.dagmar(&["export", "r"]));
        assert_success(project.dagmar(&["rm", "r"]));
        assert_success(project.dagmar(&["import", "r.tar"]));
        let report = project.dagmar(&["reproduce", "r", "--run-id", "s"]);
        assert_eq!(report.code, Some(8), "{report:?}");
        assert!(report.out.contains("ran without .git"), "{report:?}");
        assert!(report.out.contains("a  state  different"), "{report:?}");
        assert_success(project.dagmar(&["reproduce", "r", "--input", ".git"]));

        // Neither the user's branch nor the index was reset.
        git(project, &["cat-file", "-e", "HEAD:newer"]);
        git(project, &["diff", "--cached", "--quiet"]);
    }
}
