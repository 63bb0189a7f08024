//! Artifacts and runs in an S3 bucket.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::Ordering;

use crate::support::artifacts::{PIPELINE, check_sum};
use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, until};
use crate::tools::bucket::{Bucket, Fault};

#[test]
fn artifacts_in_a_bucket_survive_its_faults() {
    let bucket = Bucket::open();
    let cluster = Cluster::with_settings(TestProject::with(PIPELINE), bucket.settings());
    until("the coordinator serves", || (cluster.dagmar(&["ls"]).code == Some(0)).then_some(()));
    let before = bucket.passed();
    let storm = [Fault::Busy, Fault::Missing, Fault::Cut, Fault::Busy, Fault::Busy, Fault::Cut];
    bucket.will(&[&storm[..], &[Fault::Silent], &storm[..]].concat());
    check_sum(&|arguments| cluster.dagmar(arguments));
    assert!(bucket.passed() > before + 10, "files went through the bucket");
    assert_eq!(bucket.proxy.fault(), None, "all faults came");
}

#[test]
fn small_files_take_one_request_each_and_truncation_is_detected() {
    let bucket = Bucket::open();
    let project = TestProject::with(
        "steps: {a: {command: 'seq 1000 1399 | split -l 1 - part', catalog: {put: ['part*']}}}",
    );
    let cluster = Cluster::with_settings(project, bucket.settings());
    until("the coordinator serves", || (cluster.dagmar(&["ls"]).code == Some(0)).then_some(()));
    let before = bucket.passed();
    bucket.proxy.halves_after.store(before + 300, Ordering::Relaxed);
    let ran = cluster.dagmar(&["run"]);
    assert_eq!(ran.code, Some(0), "{ran:?}");
    assert!(bucket.passed() - before < 800, "{} requests", bucket.passed() - before);
    assert_eq!(bucket.proxy.halves_after.load(Ordering::Relaxed), 0, "a blob was cut");
    let mut server = TcpStream::connect(&bucket.address).expect("the proxy listens");
    write!(server, "GET /files?prefix=team/blobs HTTP/1.0\r\nHost: s3\r\n\r\n").expect("it reads");
    let listing = std::io::read_to_string(server).expect("the server answers");
    assert_eq!(listing.matches("<Size>5</Size>").count(), 400, "all files are whole");
}

/// The first step ends when the test allows it, and stores an artifact.
const HANDS_ON: &str = "
steps:
  one:
    command: 'touch $room/ran; until [ -e $room/go ]; do sleep 0.01; done; echo kept > a'
    catalog: {put: [a]}
  two: {needs: [one], command: cat a, catalog: {get: [a]}}
";

#[test]
fn the_work_of_a_step_outlives_credentials_that_expire() {
    let bucket = Bucket::open();
    let mut cluster = Cluster::with_settings(TestProject::with(HANDS_ON), bucket.settings());
    let project = format!("room={}", cluster.project.path("").display());
    let ran = cluster.dagmar(&["run", "--run-id", "r", "--detach", "-p", &project]);
    assert_eq!(ran.code, Some(0), "{ran:?}");
    until("the first step runs", || cluster.project.path("ran").exists().then_some(()));
    let expires = |has_expired| bucket.proxy.has_expired.store(has_expired, Ordering::Relaxed);
    expires(true);
    cluster.project.write("go", "");
    let tries = || bucket.proxy.expired.load(Ordering::Relaxed);
    until("its file was refused", || (tries() > 10).then_some(()));
    let told = "cannot store files of steps";
    until("`why` names the store", || {
        cluster.dagmar(&["why", "r/one"]).out.contains(told).then_some(())
    });
    // A coordinator that comes back needs no store for its other work.
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    until("the coordinator is back", || (cluster.dagmar(&["ls"]).code == Some(0)).then_some(()));
    expires(false);
    let followed = cluster.dagmar(&["logs", "-f", "r"]);
    assert_eq!((followed.code, &*followed.out), (Some(0), "two | kept\n"), "{followed:?}");
}

#[test]
fn an_unresponsive_store_is_reported_at_submission() {
    let bucket = Bucket::open();
    let cluster = Cluster::with_settings(TestProject::with(HANDS_ON), bucket.settings());
    until("the coordinator serves", || (cluster.dagmar(&["ls"]).code == Some(0)).then_some(()));
    bucket.will(&[Fault::Silent; 100]);
    let ran = cluster.dagmar(&["run", "--detach", "-p", "room=/"]);
    assert_eq!(ran.code, Some(5), "{ran:?}");
    assert!(ran.err.contains("s3://files/team does not answer"), "{ran:?}");
    assert!(bucket.proxy.fault().is_some(), "the work was not repeated until the faults ended");
    assert_eq!(cluster.dagmar(&["ls"]).out, "", "nothing was submitted");
}

#[test]
fn a_store_that_denies_access_is_reported_at_startup() {
    let bucket = Bucket::open();
    bucket.will(&[Fault::Denied; 4]);
    let (project, settings) = (TestProject::new(), bucket.settings());
    let mut command = project.command(&["coordinator", "--data", "c", "--listen", "127.0.0.1:0"]);
    command.args(["--store", "s3://files/team"]).envs(settings.variables);
    let said = RunningCommand::start(command).end();
    assert_eq!(said.code, Some(4), "{said:?}");
    assert!(said.err.contains("s3://files/team denies writing to this host"), "{said:?}");
}

#[test]
fn a_configuration_copies_runs_into_buckets() {
    let bucket = Bucket::open();
    let project = TestProject::with("steps: {a: {command: 'echo hi > x', catalog: {put: [x]}}}\n");
    let service = |prefix: &str, endpoint: &str| {
        format!("{{type: minio, bucket: files, prefix: {prefix}, endpoint_url: '{endpoint}'}}")
    };
    let endpoint = format!("http://{}", bucket.address);
    let both = |endpoint: &str| {
        let (logs, files) = (service("logs", endpoint), service("data", endpoint));
        format!("run_log_store: {logs}\ncatalog: {files}\n")
    };
    let run = |name: &str, endpoint: &str| {
        project.write("c.yaml", &both(endpoint));
        let mut command = project.command(&["run", "--run-id", name, "-c", "c.yaml"]);
        command.envs(bucket.settings().variables).env_remove("AWS_ENDPOINT_URL");
        RunningCommand::start(command).end()
    };
    let done = run("r", &endpoint);
    assert_eq!(done.code, Some(0), "{}", done.err);
    let read = |path: &str| {
        let mut client = TcpStream::connect(&bucket.address).expect("the server listens");
        write!(client, "GET /files/{path} HTTP/1.0\r\nHost: x\r\n\r\n").expect("it takes requests");
        let mut answer = String::new();
        client.read_to_string(&mut answer).expect("it answers");
        answer
    };
    assert!(read("data/r/x").ends_with("\r\n\r\nhi\n"), "{}", read("data/r/x"));
    assert!(read("logs/r.json").contains(r#""run_id": "r""#), "{}", read("logs/r.json"));
    let gone = run("away", "http://127.0.0.1:1");
    assert!(gone.err.contains("127.0.0.1:1"), "{}", gone.err);
    assert_eq!(project.dagmar(&["run", "--run-id", "next"]).code, Some(0));
}
