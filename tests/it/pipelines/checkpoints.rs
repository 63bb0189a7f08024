//! Checkpoints: the directory `$DAGMAR_CHECKPOINT`, which is saved for the next attempt of a step.

use rustix::process::Signal;
use serde_json::Value as Json;

use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{TestProject, wait_until};

/// Each attempt of each item adds a line to its checkpoint, and the third one succeeds.
const ITEMS: &str = r#"
parameters: {xs: [a, b]}
steps:
  each:
    type: map
    iterate_on: xs
    iterate_as: x
    branch:
      steps:
        count:
          command: 'cd "$DAGMAR_CHECKPOINT"; echo "saved-$x" >> n; cat n; [ $(wc -l < n) = 3 ]'
          retry: 3
"#;

/// The first attempt writes a checkpoint and waits. The next one prints it.
const WAITS: &str = r#"
parameters: {dir: }
steps:
  train:
    command: |
      [ ! -e "$DAGMAR_CHECKPOINT/n" ] || exec cat "$DAGMAR_CHECKPOINT/n"
      [ ! -e $dir/began ] || exit 1
      echo saved > "$DAGMAR_CHECKPOINT/n"; touch $dir/began
      while [ -e $dir/began ]; do sleep 0.05; done
"#;

fn dir_parameter(project: &TestProject) -> String {
    format!("dir={}", project.path("").display())
}

fn wait_until_began(project: &TestProject) {
    wait_until("the step has written its checkpoint", || {
        project.path("began").exists().then_some(())
    });
}

#[test]
fn each_item_continues_from_its_own_checkpoint_and_leaves_nothing() {
    for flags in [&[][..], &["--isolated"]] {
        let project = TestProject::with(ITEMS);
        assert_success(project.dagmar(&[&["run", "--run-id", "r"], flags].concat()));
        let logs = project.dagmar(&["logs", "r/each[1].count:3"]);
        assert_eq!(logs.out, "saved-b\n".repeat(3));
        assert!(project.list(".dagmar/checkpoints").is_empty());
        assert!(!project.contains(".dagmar/catalog", "saved-b"));
    }
}

#[test]
fn a_checkpoint_survives_its_leader_and_is_freed_by_its_successor() {
    let cluster = DevCluster::with(
        r#"
steps:
  a:
    command: 'cd "$DAGMAR_CHECKPOINT"; cat n || true; echo "epoch-$DAGMAR_ATTEMPT" > n; false'
    retry: 2
"#,
    );
    let (leader, _) = cluster.coordinator("coordinator-1");
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "r"], &leader).code,
        Some(1)
    );
    assert!(cluster.project.contains("d/store/blobs", "epoch-2"));
    assert!(!cluster.project.contains("d/store/blobs", "epoch-1"));

    cluster.dev(&["kill", "leader"]);
    let (other, _) = cluster.coordinator("coordinator-2");
    let retried = cluster.dagmar(&["retry", "r"], &other);
    assert_eq!(
        cluster.dagmar(&["logs", "r/a:3"], &other).out,
        "epoch-2\n",
        "{retried:?}"
    );
}

#[test]
fn a_checkpoint_keeps_its_links_and_is_dropped_when_a_value_changes() {
    let project = TestProject::with(
        r#"
steps:
  a:
    command: |
      cd "$DAGMAR_CHECKPOINT"
      [ -e e1 ] || { mkdir e1; echo $version > e1/s; ln -s e1 last; ln -s "$PWD/e1" best; exit 1; }
      cat last/s best/s
"#,
    );
    let run = project.dagmar(&["run", "--run-id", "r", "-p", "version=old"]);
    assert_eq!(run.code, Some(1));

    let retried = project.dagmar(&["retry", "r", "-p", "version=new"]);
    assert_eq!(retried.code, Some(1), "the step starts afresh");
    project.write("edited.txt", "");
    assert_success(project.dagmar(&["retry", "r"]));
    assert_eq!(project.dagmar(&["logs", "r/a:3"]).out, "new\nnew\n");
}

/// `train` keeps the first `data` that it sees in its checkpoint, and fails until `ok` exists.
const TRAINS: &str = r#"
parameters: {xs: [a]}
steps:
  prep: {command: echo first}
  each:
    needs: [prep]
    type: map
    iterate_on: xs
    iterate_as: x
    branch:
      steps:
        train:
          command: 'w=$DAGMAR_CHECKPOINT/w; [ -e "$w" ] || cp data "$w"; cat "$w"; [ -e ok ]'
"#;
const RETRIED: &str = "r/each[0].train:2";
const RESTORED: &str = "continued from a checkpoint";
const DISCARDED: &str = "discards its checkpoint";

fn failed_training() -> TestProject {
    let project = TestProject::with(TRAINS);
    project.write("data", "old\n");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    project.write("data", "new\n");
    project.write("ok", "");
    project
}

#[test]
fn a_restore_is_reported_and_recorded() {
    for flags in [&[][..], &["--item", "0"], &["--step", "each[0].train"]] {
        let project = failed_training();
        let plan = project.dagmar(&["retry", "r", "--step", "prep", "--dry-run"]);
        assert!(plan.out.contains(DISCARDED), "{plan:?}");

        let retried = project.dagmar(&[&["retry", "r"], flags].concat());
        assert!(retried.err.contains(RESTORED), "{retried:?}");
        assert_eq!(project.dagmar(&["logs", RETRIED]).out, "old\n");
        let shown = project.dagmar(&["show", "r/each[0].train"]);
        assert!(shown.out.contains(RESTORED), "{shown:?}");
        let record = project.dagmar(&["show", "r", "-o", "json"]);
        assert!(record.out.contains("\"checkpoint\""), "{record:?}");
    }
}

#[test]
fn diff_names_a_restore_as_a_possible_cause() {
    for flags in [&[][..], &["--trace"]] {
        let project = TestProject::with(
            r#"
steps:
  a:
    returns: [n]
    command: |
      echo >> "$DAGMAR_CHECKPOINT/n"
      echo "n=$(wc -l < "$DAGMAR_CHECKPOINT/n")" >> "$DAGMAR_OUTPUT"
      [ -e ok ]
"#,
        );
        project.dagmar(&[&["run", "--run-id", "r"], flags].concat());
        project.write("ok", "");
        assert_success(project.dagmar(&["retry", "r"]));
        assert_success(project.dagmar(&[&["run", "--run-id", "fresh"], flags].concat()));

        let diff = project.dagmar(&["diff", "r", "fresh"]);
        assert!(diff.out.contains(&format!("r/a {RESTORED}")), "{diff:?}");
        assert!(!diff.out.contains("not deterministic"), "{diff:?}");
    }
}

#[test]
fn a_named_map_and_the_dependents_of_a_named_step_start_from_scratch() {
    for step in ["prep", "each"] {
        let project = failed_training();
        let retried = project.dagmar(&["retry", "r", "--step", step]);
        assert!(!retried.err.contains(RESTORED), "{retried:?}");
        assert_eq!(project.dagmar(&["logs", RETRIED]).out, "new\n", "{step}");
    }
}

#[test]
fn the_second_finalizer_keeps_its_checkpoint_if_it_alone_failed() {
    let project = TestProject::with(
        r#"
steps:
  work: {command: 'true'}
  first: {when: always(), command: 'true'}
  second:
    when: always()
    command: 'cd "$DAGMAR_CHECKPOINT"; echo saved >> n; [ $(wc -l < n) = 2 ]'
"#,
    );
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    assert_success(project.dagmar(&["retry", "r"]));
}

#[test]
fn a_retry_that_is_refused_after_planning_discards_nothing() {
    let project = failed_training();
    let child_run = TRAINS.replace("command: echo first", "type: run, pipeline: other");
    project.write("pipeline.yaml", &child_run);
    let refused = project.dagmar(&["retry", "r"]);
    assert!(refused.err.contains("needs a coordinator"), "{refused:?}");

    project.write("pipeline.yaml", TRAINS);
    assert_success(project.dagmar(&["retry", "r"]));
    assert_eq!(project.dagmar(&["logs", RETRIED]).out, "old\n");
}

#[test]
fn a_checkpoint_stays_discarded_if_the_retry_does_not_reach_its_step() {
    let project = failed_training();
    project.write("pipeline.yaml", &TRAINS.replace("echo first", "exit 1"));
    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(1));
    assert!(project.list(".dagmar/checkpoints").is_empty());

    project.write("pipeline.yaml", TRAINS);
    assert_success(project.dagmar(&["retry", "r"]));
    assert_eq!(project.dagmar(&["logs", RETRIED]).out, "new\n");
}

#[test]
fn a_named_step_keeps_its_checkpoint_on_a_cluster_whether_or_not_its_run_is_live() {
    let cluster = Cluster::with(
        r#"
parameters: {dir: }
steps:
  a: {needs: [], command: 'cd "$DAGMAR_CHECKPOINT"; echo $DAGMAR_ATTEMPT >> n; cat n; false'}
  b: {needs: [], command: 'until [ -e $dir/go ]; do sleep 0.05; done'}
"#,
    );
    let dir = dir_parameter(&cluster.project);
    assert_success(cluster.dagmar(&["run", "--detach", "--run-id", "r", "-p", &dir]));
    wait_until("the step has failed", || {
        cluster
            .dagmar(&["show", "r/a"])
            .out
            .contains("failed")
            .then_some(())
    });
    assert_success(cluster.dagmar(&["retry", "r", "--step", "a"]));
    cluster.project.write("go", "");
    cluster.dagmar(&["wait", "r"]);

    let retried = cluster.dagmar(&["retry", "r"]);
    assert!(retried.err.contains(RESTORED), "{retried:?}");
    assert_eq!(cluster.dagmar(&["logs", "r/a:3"]).out, "1\n2\n3\n");
    cluster.dagmar(&["retry", "r", "--step", "a"]);
    assert_eq!(cluster.dagmar(&["logs", "r/a:4"]).out, "1\n2\n3\n4\n");
}

#[test]
fn a_file_that_a_step_returns_outlives_its_checkpoint() {
    let project = TestProject::with(
        r#"
steps:
  a:
    retry: 2
    returns: [{name: model, type: file}]
    command: |
      model=$DAGMAR_CHECKPOINT/model
      [ -e "$model" ] || { head -c 600000 /dev/zero > "$model"; exit 1; }
      echo "model=$model" >> "$DAGMAR_OUTPUT"
  b: {needs: [a], command: '[ $(wc -c < "$model") = 600000 ]'}
"#,
    );
    assert_success(project.dagmar(&["run"]));
}

#[test]
fn an_interrupted_local_step_continues_from_its_last_write() {
    for (signal, command) in [(Signal::KILL, "resume"), (Signal::INT, "retry")] {
        let project = TestProject::with(WAITS);
        let run = project.start(&["run", "--run-id", "r", "-p", &dir_parameter(&project)]);
        wait_until_began(&project);
        run.signal(signal);
        run.wait();
        assert_success(project.dagmar(&[command, "r"]));
    }
}

#[test]
fn a_cancelled_step_saves_its_checkpoint() {
    let cluster = Cluster::with(WAITS);
    let dir = dir_parameter(&cluster.project);
    assert_success(cluster.dagmar(&["run", "--detach", "--run-id", "r", "-p", &dir]));
    wait_until_began(&cluster.project);
    assert_success(cluster.dagmar(&["cancel", "r"]));
    cluster.dagmar(&["wait", "r"]);
    assert_success(cluster.dagmar(&["retry", "r"]));
}

#[test]
fn a_step_resumes_after_its_worker_and_its_directory_are_lost() {
    let mut cluster = Cluster::with(WAITS);
    let dir = dir_parameter(&cluster.project);
    assert_success(cluster.dagmar(&["run", "--detach", "--run-id", "r", "-p", &dir]));

    wait_until("its checkpoint is stored", || {
        (cluster.project.list("c/checkpoints").len() == 1).then_some(())
    });
    let listed = cluster.dagmar(&["worker", "ls", "-o", "json"]).out;
    let workers: Json = serde_json::from_str(&listed).expect("stdout is JSON");
    let other = cluster.spawn_worker(&["--data", "o", "--name", "other"]);
    let first = workers[0]["name"].as_str().expect("a worker has a name");
    assert_success(cluster.dagmar(&["worker", "remove", first]));

    Cluster::kill(&mut cluster.worker);
    assert_success(cluster.dagmar(&["wait", "r"]));
    assert_eq!(cluster.dagmar(&["logs", "r/train"]).out, "saved\n");
    assert!(cluster.project.list("c/checkpoints").is_empty());

    other.signal(Signal::KILL);
    other.wait();
}

#[test]
fn only_an_attempt_that_started_without_a_checkpoint_is_cached() {
    let project = TestProject::with(
        r#"
steps:
  a:
    cache: true
    retry: 2
    command: |
      n=$DAGMAR_CHECKPOINT/n
      [ -e "$n" ] || { cp data "$n"; grep -q good data; }
      echo "$(cat "$n") $DAGMAR_RUN"
"#,
    );
    project.write("data", "bad");
    assert_success(project.dagmar(&["run", "--run-id", "one"]));
    project.write("data", "good");
    for run in ["two", "three"] {
        assert_success(project.dagmar(&["run", "--run-id", run]));
        assert_eq!(
            project.dagmar(&["logs", &format!("{run}/a")]).out,
            "good two\n"
        );
    }
}

#[test]
fn a_curve_continues_from_the_attempt_that_began_the_checkpoint() {
    let project = TestProject::with(
        r#"
steps:
  a:
    retry: 4
    command: |
      log() { for step; do echo "loss=$DAGMAR_ATTEMPT$step step=$step"; done >> "$DAGMAR_METRICS"; }
      case $DAGMAR_ATTEMPT in
        1) log 0 1; false;;
        2) log 1 2 3; touch "$DAGMAR_CHECKPOINT/n"; false;;
        3) log 3 4; false;;
        4) log 5;;
      esac
"#,
    );
    assert_success(project.dagmar(&["run", "--run-id", "r"]));
    assert_eq!(values(&project, &[]), "21 22 33 34 45");
    assert_eq!(
        values(&project, &["--all-attempts"]),
        "10 11 21 22 23 33 34 45"
    );
}

fn values(project: &TestProject, flags: &[&str]) -> String {
    let output = project.dagmar(&[&["metrics", "r", "--series", "-o", "json"], flags].concat());
    let rows: Vec<Json> = serde_json::from_str(&output.out).expect("stdout is JSON");
    let points = rows
        .iter()
        .flat_map(|row| row["series"]["loss"].as_array().expect("a list"));
    Vec::from_iter(points.map(|point| point["value"].to_string())).join(" ")
}
