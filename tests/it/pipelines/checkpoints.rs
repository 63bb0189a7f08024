//! Checkpoints: directories that a step preserves for its next attempt with `keep`.

use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::project::{TestProject, wait_until};

/// Each attempt adds a line to a file that it keeps.
const COUNTS: &str = "
steps:
  count:
    command: 'mkdir -p ckpt; echo x >> ckpt/n; cat ckpt/n; [ $(wc -l < ckpt/n) = 3 ]'
    keep: [ckpt/]
    retry: 5
";

#[test]
fn an_attempt_starts_from_the_previous_checkpoint() {
    let project = TestProject::with(COUNTS);
    let run = project.dagmar(&["run", "--isolated", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    assert_eq!(project.dagmar(&["logs", "r/count:3"]).out, "x\nx\nx\n");
    assert!(!project.path("ckpt").exists());
}

#[test]
fn a_retry_starts_from_the_checkpoint_of_its_run() {
    let project = TestProject::with(&COUNTS.replace("    retry: 5\n", ""));
    assert_eq!(
        project.dagmar(&["run", "--isolated", "--run-id", "r"]).code,
        Some(1)
    );
    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(1));
    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(0));
    assert_eq!(project.dagmar(&["logs", "r/count:3"]).out, "x\nx\nx\n");
    assert_eq!(
        project.list(".dagmar/kept"),
        Vec::<String>::new(),
        "it has succeeded"
    );
}

#[test]
fn a_checkpoint_keeps_its_links_and_is_dropped_when_a_value_changes() {
    let project = TestProject::with(
        "
steps:
  a:
    keep: [ck/]
    command: |
      [ -e ck ] || { mkdir -p ck/e1; echo $version > ck/e1/s; ln -s e1 ck/latest; exit 1; }
      cat ck/latest/s
",
    );
    let run = project.dagmar(&["run", "--isolated", "--run-id", "r", "-p", "version=old"]);
    assert_eq!(run.code, Some(1));

    let retried = project.dagmar(&["retry", "r", "-p", "version=new"]);
    assert_eq!(retried.code, Some(1), "the step starts afresh");
    project.write("edited.txt", "");
    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(0));
    assert_eq!(project.dagmar(&["logs", "r/a:3"]).out, "new\n");
}

#[test]
fn a_step_resumes_after_its_worker_and_its_directory_are_lost() {
    let mut cluster = Cluster::with(
        "
parameters: {dir: }
steps:
  train:
    command: |
      cat ckpt/n 2> /dev/null || true
      mkdir -p ckpt; echo x >> ckpt/n; touch $dir/began
      until [ -e $dir/go ]; do sleep 0.01; done
    keep: [ckpt/]
",
    );
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let started = cluster.dagmar(&["run", "--detach", "--run-id", "r", "-p", &dir_param]);
    assert_eq!(started.code, Some(0), "{started:?}");

    wait_until("its folder is stored", || {
        (cluster.project.list("c/progress").len() == 1).then_some(())
    });
    let listed = cluster.dagmar(&["worker", "ls", "-o", "json"]).out;
    let workers: serde_json::Value = serde_json::from_str(&listed).expect("stdout is JSON");
    let other = cluster.spawn_worker(&["--data", "o", "--name", "other"]);
    let first = workers[0]["name"].as_str().expect("a worker has a name");
    assert_eq!(cluster.dagmar(&["worker", "remove", first]).code, Some(0));

    Cluster::kill(&mut cluster.worker);
    cluster.project.write("go", "");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["logs", "r/train"]).out, "x\n");
    assert_eq!(
        cluster.project.list("c/progress"),
        Vec::<String>::new(),
        "it has succeeded"
    );

    other.signal(Signal::KILL);
    other.wait();
}
