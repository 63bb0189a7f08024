//! Projects in git repositories: a tracked state directory, and untracked credential files.

use std::fs;
use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, RunningCommand, TestProject};

fn git(project: &TestProject, arguments: &[&str]) {
    let status = Command::new("git").args(arguments).current_dir(project.path("")).status();
    assert!(status.expect("git is installed").success(), "git {arguments:?}");
}

fn write(project: &TestProject, name: &str, text: &str) {
    let path = project.path(name);
    fs::create_dir_all(path.parent().expect("it has a parent")).expect("it can be created");
    project.write(name, text);
}

#[track_caller]
fn assert_refused(output: &CommandOutput) {
    assert_eq!(output.code, Some(4), "{output:?}");
    assert!(output.err.contains(".dagmar is tracked by git"), "{output:?}");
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
    git(&project, &["-c", "user.name=a", "-c", "user.email=a@example.org", "commit", "-qm", "a"]);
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
    for name in [".env", ".netrc", "keys/id_rsa", ".aws/credentials", "test.env", ".env.example"] {
        write(project, name, "secret");
    }
    let uploaded = |run: &str| {
        let result = cluster.dagmar(&["run", "--run-id", run]);
        assert_eq!(result.code, Some(0), "{result:?}");
        (cluster.dagmar(&["logs", &format!("{run}/list")]).out, result.err)
    };
    let (files, warning) = uploaded("without-git");
    assert_eq!(files, "./pipeline.yaml\n");
    assert!(
        warning.contains("code snapshot: .aws, .env, .netrc, keys/id_rsa, test.env\n"),
        "{warning}"
    );
    git(project, &["init", "-q"]);
    git(project, &["add", "test.env"]);
    let (files, warning) = uploaded("with-git");
    assert_eq!(files, "./.env.example\n./pipeline.yaml\n./test.env\n");
    assert!(
        warning.contains("code snapshot: .aws/credentials, .env, .netrc, keys/id_rsa\n"),
        "{warning}"
    );
}
