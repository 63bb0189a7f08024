//! Several users of one machine: none of them can read or stop another's runs.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use walkdir::WalkDir;

use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, IDLE_PIPELINE, copy_authority};
use crate::support::project::{CommandOutput, TWO_STEPS, TestProject, wait_until};
use crate::tools::require_root;

/// A user id that owns no file.
const NOBODY: u32 = 65_534;

/// A user id without processes.
const LIMITED: u32 = 61_234;

const HELLO: &str = "steps:\n  one: {command: 'echo hello'}\n";

/// Runs the program as another user.
fn as_nobody(
    project: &TestProject,
    arguments: &[&str],
    variables: &[(&str, &str)],
) -> CommandOutput {
    require_root();
    // The build directory may be closed to others.
    let program = project.path("program");
    if !program.exists() {
        fs::copy(env!("CARGO_BIN_EXE_test-dagmar"), &program).expect("the directory is writable");
    }

    let mut command = Command::new(&program);
    command
        .args(arguments)
        .current_dir(project.path(""))
        .envs(variables.iter().copied());
    command.uid(NOBODY).gid(NOBODY);

    // Another test may have forked while the copy was open, and its child then holds it open too.
    let result = wait_until("the copy is closed", || match command.output() {
        Err(error) if error.kind() == ErrorKind::ExecutableFileBusy => None,
        result => Some(result),
    });
    let output = result.expect("root can start a program as another user");
    CommandOutput {
        code: output.status.code(),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

#[test]
fn runs_of_another_user_are_refused_with_a_hint() {
    let project = TestProject::with(TWO_STEPS);
    let owner = project.start_run("r");
    fs::set_permissions(project.path(""), Permissions::from_mode(0o777)).expect("it is ours");
    for command in [
        &["cancel", "r"][..],
        &["ls"],
        &["show", "r"],
        &["run"],
        &["resume", "r"],
    ] {
        let output = as_nobody(&project, command, &[]);
        assert_eq!(
            (output.code, output.out.as_str()),
            (Some(4), ""),
            "{command:?}: {}",
            output.err
        );

        for part in [
            "E0401",
            "belongs to user 0",
            "sudo -u",
            "DAGMAR_DIR=.dagmar-65534",
        ] {
            assert!(
                output.err.contains(part),
                "{command:?}: no {part:?} in {}",
                output.err
            );
        }

        assert!(
            !output.err.contains("kill"),
            "the owner is healthy: {}",
            output.err
        );
    }

    project.write("go", "");
    assert_eq!(owner.wait().code, Some(0), "nobody has cancelled it");
    project.write("pipeline.yaml", HELLO);
    let own = [("DAGMAR_DIR", ".dagmar-65534")];
    for (command, expected) in [
        (&["run", "-q", "--run-id", "n"][..], "n\n"),
        (&["ls", "-q"], "n\n"),
    ] {
        let output = as_nobody(&project, command, &own);
        assert_eq!(
            (output.code, output.out.as_str()),
            (Some(0), expected),
            "{}",
            output.err
        );
    }
    assert_eq!(project.dagmar(&["ls", "-q"]).out, "r\n");
}

#[test]
fn root_under_sudo_shares_the_runs_of_the_caller() {
    let project = TestProject::with(HELLO);
    require_root();
    chown(project.path(""), Some(NOBODY), Some(NOBODY)).expect("root can");
    let by_sudo = |arguments: &[&str]| {
        let output = project
            .command(arguments)
            .env("SUDO_UID", NOBODY.to_string())
            .output();
        output.expect("the program starts").status.code()
    };

    assert_eq!(by_sudo(&["run", "--run-id", "root"]), Some(0));
    let result = as_nobody(&project, &["run", "--run-id", "own"], &[]);
    assert_eq!(result.code, Some(0), "{}", result.err);

    let step = "steps: {one: {mutex: db, command: '[ -e fixed ]'}}";
    project.write("pipeline.yaml", step);
    assert_eq!(by_sudo(&["run", "--run-id", "failed"]), Some(1));

    project.write("fixed", "");
    let result = as_nobody(&project, &["retry", "failed"], &[]);
    assert_eq!(result.code, Some(0), "{}", result.err);
    assert_eq!(by_sudo(&["show", "own"]), Some(0));
    assert_eq!(
        project.dagmar(&["show", "own"]).code,
        Some(4),
        "root without sudo"
    );
}

#[test]
fn a_leftover_that_cannot_be_removed_blocks_no_run() {
    let project = TestProject::with(HELLO);
    let output = as_nobody(&project, &["version"], &[]);
    assert_eq!(output.code, Some(0));

    chown(project.path(""), Some(NOBODY), Some(NOBODY)).expect("root can");
    let run = |id: &str| as_nobody(&project, &["run", "--run-id", id], &[]).code;
    assert_eq!(run("one"), Some(0));

    // Only root can empty these.
    for leftover in [".ended-x", "y"] {
        let inside = project.path(".dagmar/live").join(leftover).join("inside");
        fs::create_dir_all(inside.join("file")).expect("root can");
    }
    assert_eq!(run("two"), Some(0));
    assert_eq!(run("three"), Some(0));
}

/// The supervisor needs threads, and with few enough processes it cannot start at all.
#[test]
fn a_process_limit_fails_no_step_that_never_started() {
    let project = TestProject::with(HELLO);
    // Copies the program into the project.
    as_nobody(&project, &["--version"], &[]);
    chown(project.path(""), Some(LIMITED), Some(LIMITED)).expect("root may do this");
    for limit in 12..18 {
        let run = format!("ulimit -u {limit}; exec timeout 2 ./program run");
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", &run])
            .current_dir(project.path(""))
            .uid(LIMITED)
            .gid(LIMITED);
        let output = command.output().expect("there is a shell");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!error.contains("crash limit"), "{limit} processes: {error}");
    }
}

#[test]
fn steps_run_as_the_task_user_and_cannot_read_files_of_their_worker() {
    require_root();
    let mut cluster = Cluster::with(
        "
secrets: {type: command, command: 'id -u; env | grep ^SECRET= || true'}
steps:
  write:
    command: |
      echo mine > file
      for name in records worker certificate.pem; do cat ../../$name && exit 3; done
      ls ../../blobs && exit 4
      tr '\\0' '\\n' < /proc/$PPID/environ | grep SECRET && exit 5
      touch $DAGMAR_SCRATCH/mine || exit 6
      echo n=1 >> $DAGMAR_OUTPUT
    catalog: {put: [file]}
    returns: [n]
  read:
    needs: [write]
    secrets: [USER_OF_COMMANDS]
    command: 'echo $USER_OF_COMMANDS | tr 6 x; id -u | tr 6 x; cat file; echo $n'
    catalog: {get: [file]}
",
    );
    let set_mode =
        |mode| fs::set_permissions(cluster.project.path(""), Permissions::from_mode(mode));
    set_mode(0o700).expect("the directory is writable");
    let closed = cluster
        .project
        .dagmar(&["worker", "--join", "here", "--data", "theirs"]);
    assert!(
        closed.err.contains("`nobody`, who cannot access"),
        "{closed:?}"
    );

    set_mode(0o755).expect("the directory is writable");
    Cluster::kill(&mut cluster.worker);
    cluster
        .settings
        .variables
        .push(("SECRET".to_owned(), "of the worker".to_owned()));
    let worker = cluster.spawn_worker(&["--data", "theirs", "--task-user", "65534"]);
    let output = cluster.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(
        cluster.dagmar(&["logs", "r/read"]).out,
        "x5534\nx5534\nmine\n1\n"
    );

    let dir = cluster.project.path("theirs");
    let pipeline = "steps: {peek: {secrets: [worker], command: 'true'}}";
    let source = format!("secrets: {{type: files, location: {}}}", dir.display());
    cluster
        .project
        .write("pipeline.yaml", &format!("{source}\n{pipeline}"));
    let output = cluster.dagmar(&["run", "--run-id", "s"]);
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(
        output
            .err
            .contains("theirs/worker not found or not readable by steps"),
        "{output:?}"
    );

    worker.signal(rustix::process::Signal::KILL);
    worker.wait();
}

#[test]
fn a_step_gets_no_file_of_root_by_a_link_or_as_a_secret() {
    require_root();
    let project = TestProject::new();
    let opened = fs::set_permissions(project.path(""), Permissions::from_mode(0o755));
    opened.expect("the directory is writable");
    fs::create_dir_all(project.path("d")).expect("writable");
    fs::create_dir_all(project.path("hidden")).expect("writable");
    fs::write(project.path("d/x"), "").expect("writable");
    fs::write(project.path("hidden/key"), "of root").expect("writable");
    fs::set_permissions(project.path("hidden/key"), Permissions::from_mode(0o600))
        .expect("writable");
    fs::set_permissions(project.path("hidden"), Permissions::from_mode(0o700)).expect("writable");
    let hidden = project.path("hidden").display().to_string();
    project.write(
        "pipeline.yaml",
        &format!(
            "steps: {{a: {{working_dir: d, command: 'cd ..; rm -rf d; ln -s {hidden} d', \
             catalog: {{put: [key]}}}}}}"
        ),
    );
    project.write(
        "secret.yaml",
        &format!(
            "secrets: {{type: files}}\n\
             steps: {{a: {{secrets: ['{hidden}/key'], command: 'env | grep root'}}}}"
        ),
    );
    project.write(
        "left.yaml",
        &format!("steps: {{a: {{working_dir: d, command: 'cd ..; rm -rf d; ln -s {hidden} d'}}}}"),
    );
    let mut cluster = Cluster::in_project(project);
    Cluster::kill(&mut cluster.worker);
    let worker = cluster.spawn_worker(&["--data", "theirs", "--task-user", "65534"]);
    let leftover = cluster.dagmar(&["run", "--run-id", "left", "left.yaml"]);
    assert_eq!(leftover.code, Some(0), "{leftover:?}");

    let shown = cluster.dagmar(&["show", "left", "-o", "json"]).out;
    assert!(
        !shown.contains("key ("),
        "a remark names a file of root: {shown}"
    );

    let linked = cluster.dagmar(&["run", "--run-id", "linked"]);
    assert_eq!(linked.code, Some(1), "{linked:?}");
    assert!(linked.err.contains("Permission denied"), "{linked:?}");

    let secret = cluster.dagmar(&["run", "--run-id", "secret", "secret.yaml"]);
    assert_ne!(secret.code, Some(0), "{secret:?}");
    worker.signal(rustix::process::Signal::KILL);
    worker.wait();
}

const SERVICE: u32 = 54_321;

/// The entries in and below a directory that do not belong to the service.
fn foreign_entries(path: &Path) -> Vec<PathBuf> {
    let entries = WalkDir::new(path)
        .into_iter()
        .map(|entry| entry.expect("it can be read"));
    let foreign = entries.filter(|entry| entry.metadata().expect("it exists").uid() != SERVICE);
    foreign.map(|entry| entry.into_path()).collect()
}

#[test]
fn commands_run_as_root_leave_files_owned_by_the_service() {
    require_root();
    let cluster = Cluster::with(IDLE_PIPELINE);
    assert_success(cluster.dagmar(&["run", "--detach"]));
    assert_success(cluster.dagmar(&["cluster", "backup", "file"]));

    let project = &cluster.project;
    let coordinator =
        |line: &[&str], data| project.dagmar(&[&["coordinator"], line, &["--data", data]].concat());
    let chown_to_service =
        |name| chown(project.path(name), Some(SERVICE), Some(SERVICE)).expect("as root");
    let check = |name| assert_eq!(foreign_entries(&project.path(name)), [] as [PathBuf; 0]);

    // The service owns the directory, and root has copied the certificate authority into it.
    copy_authority(project, "c", "old");
    chown_to_service("old");
    project.write("secret", "");
    symlink(project.path("secret"), project.path("old/link"))
        .expect("the directory can be written");
    for line in [["restore", "file"], ["recover", "--force"]] {
        assert_success(coordinator(&line, "old"));
        check("old");
    }

    assert_eq!(
        foreign_entries(&project.path("secret")).len(),
        1,
        "no link is followed"
    );

    // The service owns only the parent.
    fs::create_dir(project.path("srv")).expect("the directory can be written");
    chown_to_service("srv");
    assert_success(coordinator(&["init"], "srv/deep/new"));

    copy_authority(project, "c", "srv/copied");
    assert_success(coordinator(&["restore", "file"], "srv/copied"));
    assert_ne!(
        coordinator(&["restore", "file"], "srv/failed").code,
        Some(0)
    );

    check("srv");
    // The ownership of a directory that root uses is not changed.
    copy_authority(project, "c", "srv/private");
    project.write("srv/private/notes", "");
    assert_success(coordinator(&["init"], "srv/private"));
    assert_eq!(foreign_entries(&project.path("srv/private")).len(), 4);
}
