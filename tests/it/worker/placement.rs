//! Placement on heterogeneous workers: GPUs, labels, and requirements that no worker meets.

use serde_json::Value as Json;

use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::{TestProject, wait_until};

const GPU_STEPS: &str = r#"
steps:
  one:
    command: |
      echo "one sees $CUDA_VISIBLE_DEVICES" >> $dir/seen
      until [ -e $dir/go ]; do sleep 0.01; done
    resources: {cpus: 0.1, gpus: 1}
  two:
    command: |
      echo "two sees $CUDA_VISIBLE_DEVICES" >> $dir/seen
      until [ -e $dir/go ]; do sleep 0.01; done
    resources: {cpus: 0.1, gpus: 1}
  three: {command: 'echo three', resources: {cpus: 0.1, gpus: 1}}
  four:
    command: 'echo "four sees ${CUDA_VISIBLE_DEVICES-everything}" >> $dir/seen'
    requires: {zone: a}
"#;

/// `make` can only run on the second worker; its file is large enough to count.
const LARGE_ARTIFACT: &str = r#"
steps:
  make:
    command: head -c 3000000 /dev/zero > big
    requires: {zone: a}
    catalog: {put: [big]}
  use:
    needs: [make]
    command: 'touch $dir/began; until [ -e $dir/go ]; do sleep 0.01; done; wc -c < big'
    catalog: {get: [big]}
"#;

#[test]
fn a_step_runs_where_its_large_files_are() {
    let cluster = Cluster::with(LARGE_ARTIFACT);
    let _second = cluster.spawn_worker(&["--data", "v", "--name", "second", "--label", "zone=a"]);
    wait_until("both workers have joined", || {
        let plan = cluster.dagmar(&["run", "--dry-run"]).out;
        (plan == "make  runs  (on second)\nuse   runs  (on any of 2 workers)\n").then_some(())
    });
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let output = cluster.dagmar(&["run", "--run-id", "r", "--detach", "-p", &dir_param]);
    assert_eq!(output.code, Some(0), "{output:?}");

    wait_until("the second step runs", || {
        cluster.project.path("began").exists().then_some(())
    });
    let why = cluster.dagmar(&["why", "r/use"]);
    assert!(
        why.out
            .contains("second already had 3.0 MB of the input files"),
        "{why:?}"
    );

    cluster.project.write("go", "");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["logs", "r/use"]).out, "3000000\n");
}

#[test]
fn each_step_is_placed_on_a_worker_that_meets_its_requirements() {
    let mut cluster = Cluster::with(GPU_STEPS);
    Cluster::kill(&mut cluster.worker);
    let output = cluster.dagmar(&["run", "--run-id", "early", "--detach"]);
    assert!(output.err.contains("no worker"), "{output:?}");
    assert_eq!(cluster.dagmar(&["cancel", "early"]).code, Some(0));

    cluster.start_worker();
    wait_until("the worker has joined", || {
        cluster
            .dagmar(&["worker", "ls"])
            .out
            .contains("ready")
            .then_some(())
    });
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let output = cluster.dagmar(&["run", "--run-id", "r", "--detach", "-p", &dir_param]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(
        output
            .err
            .contains("no worker can run one (needs 0.1 CPUs and 1 GPU"),
        "{output:?}"
    );

    let why = cluster.dagmar(&["why", "r/four"]);
    assert!(why.out.contains("has no label `zone`"), "{why:?}");
    let _worker = cluster.spawn_worker(&[
        "--data",
        "gpus",
        "--name",
        "big",
        "--label",
        "zone=a",
        "--resource",
        "gpus=2",
    ]);
    let seen = wait_until("three steps have started", || {
        let mut seen: Vec<String> = cluster
            .project
            .read("seen")
            .lines()
            .map(str::to_owned)
            .collect();
        seen.sort();
        (seen.len() == 3).then_some(seen)
    });
    let devices: Vec<&str> = seen[1..]
        .iter()
        .map(|line| &line[line.len() - 1..])
        .collect();
    assert_eq!(seen[0], "four sees ", "it asked for none");
    assert!(devices == ["0", "1"] || devices == ["1", "0"], "{seen:?}");

    let why = cluster.dagmar(&["why", "r/three"]);
    assert!(why.out.contains("big: has 0 GPUs free"), "{why:?}");
    let queue = cluster.dagmar(&["top"]);
    let row = "1      0.1 CPUs and 1 GPU";
    assert!(
        queue.out.contains(row) && queue.out.contains("1 busy, 1 too small"),
        "{queue:?}"
    );

    cluster.project.write("go", "");
    let followed = cluster.dagmar(&["logs", "-f", "r"]);
    assert_eq!(followed.code, Some(0), "{followed:?}");
}

#[test]
fn a_step_runs_where_its_secrets_are() {
    let settings = ClusterSettings {
        variables: vec![("API_TOKEN".to_owned(), "a long secret".to_owned())],
        ..ClusterSettings::default()
    };
    let pipeline = "steps: {a: {secrets: [API_TOKEN], command: 'echo ${#API_TOKEN}'}}\n";
    let cluster = Cluster::with_settings(TestProject::with(pipeline), settings);
    wait_until("the worker has joined", || {
        cluster
            .dagmar(&["worker", "ls"])
            .out
            .contains("ready")
            .then_some(())
    });
    let output = cluster.dagmar(&["run", "--run-id", "r", "--detach"]);
    assert!(
        output
            .err
            .contains("needs 1 CPU and the secret `API_TOKEN`"),
        "{output:?}"
    );

    let why = cluster.dagmar(&["why", "r"]);
    assert!(why.out.contains("with `--secret API_TOKEN`"), "{why:?}");
    let _second =
        cluster.spawn_worker(&["--data", "v", "--name", "second", "--secret", "API_TOKEN"]);
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["logs", "r/a"]).out, "13\n");

    let show = cluster.dagmar(&["show", "r", "-o", "json"]);
    assert!(show.out.contains("second"), "{show:?}");
}

/// The entries of `worker ls`, sorted by name.
fn workers(cluster: &Cluster) -> Vec<Json> {
    let listed = cluster.dagmar(&["worker", "ls", "-o", "json"]);
    assert_eq!(listed.code, Some(0), "{listed:?}");
    let mut all: Vec<Json> = serde_json::from_str(&listed.out).expect("stdout is JSON");
    all.sort_by_key(|worker| worker["name"].to_string());
    all
}

#[test]
fn a_worker_is_drained_and_removed() {
    let cluster = Cluster::with("steps:\n  one: {command: 'true'}\n");
    let other = cluster.spawn_worker(&["--data", "o", "--name", "a", "--resource", "licences=3"]);
    wait_until("both have joined", || {
        (workers(&cluster).len() == 2).then_some(())
    });
    let worker_a = || {
        let mut listed = workers(&cluster).into_iter();
        listed.find(|worker| worker["name"] == "a").unwrap()
    };
    assert_eq!(worker_a()["resources"]["licences"], 3);

    let table = cluster.dagmar(&["worker", "ls"]);
    assert!(table.out.contains("licences 0/3"), "{table:?}");
    let drained = cluster.dagmar(&["worker", "drain", "a"]);
    assert_eq!(drained.out, "a is drained\n", "{drained:?}");
    assert_eq!(worker_a()["drains"], true);
    assert_eq!(
        cluster.dagmar(&["worker", "drain", "a", "--undo"]).code,
        Some(0)
    );
    assert_eq!(worker_a()["drains"], false);
    assert_eq!(cluster.dagmar(&["worker", "remove", "a"]).code, Some(0));

    let ended = other.wait();
    assert!(
        ended.err.contains("the coordinator rejected this worker"),
        "{ended:?}"
    );
    assert_eq!(workers(&cluster).len(), 1);

    let unknown = cluster.dagmar(&["worker", "drain", "a"]);
    assert!(unknown.err.contains("not found"), "{unknown:?}");
    assert_eq!(
        cluster.dagmar(&["run"]).code,
        Some(0),
        "the other one takes steps"
    );
}
