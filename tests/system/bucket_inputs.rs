//! Parameters and triggers that name objects in a bucket.

use crate::support::cluster::{Cluster, ClusterSettings};
use crate::support::project::{RunningCommand, TestProject, wait_until};
use crate::support::workers::{attempts, wait_for_status, without_workers, workers_of};
use crate::tools::azurite::Azurite;
use crate::tools::bucket::Bucket;

const PIPELINE: &str = r#"
parameters: {data: {type: dir}, labels: {type: file}}
steps:
  a: {command: 'cat "$labels"; cd "$data"; find . -type f | LC_ALL=C sort; cat a.csv; tail -c 4 */large'}
"#;
const OUTPUT: &str = "cat\n./_SUCCESS\n./a.csv\n./day=1/large\n1,2\nend\n";

fn fill(put: impl Fn(&str, &str), large_bytes: usize) {
    put("raw/_SUCCESS", "");
    put("raw/a.csv", "1,2\n");
    put("raw/day=1/large", &("x".repeat(large_bytes) + "end\n"));
    put("raw2/labels.txt", "cat\n");
}

fn filled_bucket() -> Bucket {
    let bucket = Bucket::start();
    // More than one range.
    fill(|key, text| bucket.put(key, text), 17 << 20);
    bucket
}

/// Submits the run `r`.
fn submit(project: &TestProject, bucket: &str, variables: &[(String, String)], flags: &[&str]) {
    let mut command = project.command(&["run", "--run-id", "r"]);
    command.args(["-p", &format!("data={bucket}/raw/")]);
    command.args(["-p", &format!("labels={bucket}/raw2/labels.txt")]);
    command.args(flags).envs(variables.to_vec());
    let output = RunningCommand::start(command).wait();
    assert_eq!(output.code, Some(0), "{output:?}");
}

/// A cluster with a submitted run, and no worker yet.
fn cluster_with_run(bucket: &Bucket) -> Cluster {
    let mut cluster = without_workers(PIPELINE);
    cluster.settings.variables = bucket.variables().into();
    let flags = ["--detach", "--on", &cluster.address];
    submit(&cluster.project, "s3://files", &bucket.variables(), &flags);
    cluster
}

fn worker(cluster: &Cluster, name: &str, allowed: &str) -> RunningCommand {
    let worker = cluster.spawn_worker(&["--data", name, "--name", name, "--allow-input", allowed]);
    wait_for_status(cluster, name, "ready");
    worker
}

#[test]
fn a_local_run_reads_a_prefix_and_an_object_of_s3() {
    let bucket = filled_bucket();
    let project = TestProject::with(PIPELINE);
    submit(&project, "s3://files", &bucket.variables(), &[]);
    assert_eq!(project.dagmar(&["logs", "r/a"]).out, OUTPUT);
}

#[test]
fn a_local_run_reads_a_prefix_and_an_object_of_azure() {
    let azurite = Azurite::start();
    let project = TestProject::with(PIPELINE);
    fill(|key, text| azurite.put(key, text), 10);
    submit(&project, "az://files", &azurite.settings().variables, &[]);
    assert_eq!(project.dagmar(&["logs", "r/a"]).out, OUTPUT);
}

#[test]
fn a_step_moves_to_a_worker_that_allows_its_inputs() {
    let bucket = filled_bucket();
    let cluster = cluster_with_run(&bucket);
    let _narrow = worker(&cluster, "narrow", "s3://files/raw");
    wait_until("`why` names the flag", || {
        cluster
            .dagmar(&["why", "r/a"])
            .out
            .find("`--allow-input s3://files/raw2`")
    });
    let _wide = worker(&cluster, "wide", "s3://files");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    assert_eq!(workers_of(&cluster, "r"), ["wide"]);
    assert_eq!(cluster.dagmar(&["logs", "r/a"]).out, OUTPUT);
}

#[test]
fn an_object_that_has_changed_fails_the_step() {
    let bucket = filled_bucket();
    let cluster = cluster_with_run(&bucket);
    bucket.put("raw/a.csv", "3,4\n");
    let _worker = worker(&cluster, "w", "s3://files");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(1));
    let attempt = attempts(&cluster, "r")[0].to_string();
    assert!(
        attempt.contains("s3://files/raw/a.csv has changed"),
        "{attempt}"
    );
    assert!(!attempt.contains("staging failed"), "{attempt}");
}

#[test]
fn a_new_object_in_a_bucket_starts_its_partition() {
    let bucket = Bucket::start();
    let project = TestProject::with(
        "name: load\npartition: {day: {every: day, from: 2025-01-01}}\n\
         on: {objects: {prefix: 's3://files/in/${day}/_SUCCESS', every: 1s}}\n\
         steps: {a: {command: 'echo $day'}}",
    );
    project.write("c.toml", "allow_input = ['s3://files/in']");
    let settings = ClusterSettings {
        config: Some("c.toml".into()),
        ..bucket.settings()
    };
    let cluster = Cluster::with_settings(project, settings);
    bucket.put("in/2025-01-01/_SUCCESS", "");
    assert_eq!(cluster.dagmar(&["deploy"]).code, Some(0));

    bucket.put("in/2025-01-02/part-0", "1");
    bucket.put("in/2025-01-03/_SUCCESS", "");
    let runs = wait_until("a run has succeeded", || {
        Some(cluster.dagmar(&["ls", "-q", "--state", "done"]).out).filter(|out| !out.is_empty())
    });
    assert_eq!(runs, "load-2025-01-03\n");
    assert_eq!(cluster.dagmar(&["ls", "-q"]).out, runs);
}
