//! A container behaves like the host, with each engine and for a user who is not root.

use std::os::unix::process::CommandExt;

use serde_json::json;

use crate::container_hosts::Host;
use crate::support::assertions::{assert_exit, assert_success};
use crate::support::project::{RunningCommand, TestProject, wait_until};

const VALUES: &str = r#"
parameters: {n: 0}
steps:
  inside:
    container: IMAGE
    mounts: [data, results]
    cache: true
    env: {A.dotted-name: kept}
    returns: [n]
    command: |
      n=$(cat /data/n)
      case $(cat /proc/$$/environ) in *A.dotted-name=kept*) ;; *) exit 3; esac
      echo text >"$HOME/file"
      echo ran >>/results/runs
      if (echo 1 >/data/n) || [ -e .dagmar/runs ]; then exit 1; fi
      echo "user=$(id -un) $USER" >>"$DAGMAR_OUTPUT"
      case $(cat /proc/mounts) in *'/dev/shm tmpfs rw,nosuid,nodev,noexec,relatime,size=6'????k*) exit 2; esac
  outside: {needs: [inside], command: 'echo $n $user'}
"#;

/// Saves its checkpoint only after the shell that has started it is gone.
const TRAINER: &str = r#"
cat "$DAGMAR_CHECKPOINT/state" 2>/dev/null && exit
trap 'while kill -0 $PPID; do sleep 0.01; done; echo saved >"$DAGMAR_CHECKPOINT/state"; exit 1' TERM
: >began
while :; do sleep 0.05; done
"#;

fn check_values_and_mounts(host: &Host) {
    let project = TestProject::with(&VALUES.replace("IMAGE", &host.image));
    let undefined = host.dagmar(&project, &["run"]).wait();
    assert_exit(undefined, 2, &["E0170", "DAGMAR_MOUNTS"]);

    project.write("n", "42");
    let source = project.path("").display().to_string();
    let mounts = format!("data={source}:/data,results={source}:/results:rw");
    for id in ["first", "second"] {
        let mut command = host.command(&project, &["run", "--run-id", id]);
        command.env("DAGMAR_MOUNTS", &mounts);
        assert_success(RunningCommand::start(command).wait());
        assert!(project.live_runs().is_empty(), "files of root are left");
    }
    let logs = host.dagmar(&project, &["logs", "first/outside"]).wait();
    assert_eq!(logs.out, "42 daemon daemon\n");
    let why = host
        .dagmar(&project, &["why", "--cache", "second/inside"])
        .wait();
    assert!(why.out.contains("`mounts`"), "{why:?}");
    assert_eq!(project.read("runs"), "ran\nran\n");
}

fn check_checkpoint(host: &Host, settings: &str) {
    let image = &host.image;
    let project = TestProject::with(&format!(
        "steps: {{a: {{container: '{image}', {settings}}}}}"
    ));
    project.write("train.sh", TRAINER);
    let run = host.dagmar(&project, &["run", "--run-id", "r"]);
    wait_until("the step runs", || {
        project.path("began").exists().then_some(())
    });
    assert_success(host.dagmar(&project, &["cancel", "r"]).wait());
    run.wait();

    assert_success(host.dagmar(&project, &["retry", "r"]).wait());
    let logs = host.dagmar(&project, &["logs", "r/a"]).wait();
    assert!(logs.out.ends_with("saved\ndone\n"), "{logs:?}");
}

fn check_umask_and_last_writer(host: &Host) {
    let script = "(while kill -0 $$; do :; done; sleep 0.01; umask >mask) &";
    let step = json!({"container": host.image, "command": ["sh", "-c", script]});
    let project = TestProject::with(&json!({"steps": {"a": step}}).to_string());
    let mut command = host.command(&project, &["run"]);
    let set_umask = || {
        rustix::process::umask(rustix::fs::Mode::RWXO);
        Ok(())
    };
    // SAFETY: the closure makes one system call, and does not allocate.
    unsafe { command.pre_exec(set_umask) };
    assert_success(RunningCommand::start(command).wait());
    assert_eq!(project.read("mask"), "0007\n");
}

fn check(host: &Host) {
    check_values_and_mounts(host);
    check_umask_and_last_writer(host);
    check_checkpoint(
        host,
        r#"command: 'setsid sh -c "sh train.sh; :"; echo done'"#,
    );
    check_checkpoint(host, "command: 'sh train.sh; echo done'");
    check_checkpoint(
        host,
        "command: 'setsid sh train.sh; echo done', cache: true",
    );
}

#[test]
fn docker_behaves_like_the_host() {
    check(&Host::docker());
}

#[test]
fn rootful_podman_behaves_like_the_host() {
    check(&Host::rootful_podman());
}

#[test]
fn rootless_podman_behaves_like_the_host() {
    check(&Host::rootless_podman());
}

#[test]
fn apptainer_behaves_like_the_host() {
    check(&Host::apptainer());
}
