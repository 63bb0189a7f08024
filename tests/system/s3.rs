//! Artifacts and runs in an S3 bucket.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::Ordering;

use crate::support::artifacts::{PIPELINE, check_artifact_flow};
use crate::support::cluster::Cluster;
use crate::support::monitoring::Endpoint;
use crate::support::project::{RunningCommand, TestProject, wait_until};
use crate::tools::bucket::{Bucket, Fault};

#[test]
fn artifacts_in_a_bucket_survive_its_faults() {
    let bucket = Bucket::start();
    let cluster = Cluster::with_settings(TestProject::with(PIPELINE), bucket.settings());
    wait_until("the coordinator serves", || {
        (cluster.dagmar(&["ls"]).code == Some(0)).then_some(())
    });
    let before = bucket.forwarded();
    let faults = [
        Fault::Busy,
        Fault::Missing,
        Fault::Truncated,
        Fault::Busy,
        Fault::Busy,
        Fault::Truncated,
    ];
    bucket.inject(&[&faults[..], &[Fault::Silent], &faults[..]].concat());
    check_artifact_flow(&|arguments| cluster.dagmar(arguments));
    assert!(
        bucket.forwarded() > before + 10,
        "files went through the bucket"
    );
    assert_eq!(bucket.proxy.next_fault(), None, "all faults were injected");
}

#[test]
fn small_files_share_requests_and_truncation_is_detected() {
    let bucket = Bucket::start();
    let project = TestProject::with(
        "steps: {a: {command: 'seq 1000 1399 | split -d -a 3 -l 1 - p', catalog: {put: ['p???']}}}",
    );
    let cluster = Cluster::with_settings(project, bucket.settings());
    wait_until("the coordinator serves", || {
        (cluster.dagmar(&["ls"]).code == Some(0)).then_some(())
    });
    let before = bucket.forwarded();
    bucket
        .proxy
        .truncate_after
        .store(before + 1, Ordering::Relaxed);
    let output = cluster.dagmar(&["run"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(
        bucket.forwarded() - before < 100,
        "{} requests",
        bucket.forwarded() - before
    );
    assert_eq!(
        bucket.proxy.truncate_after.load(Ordering::Relaxed),
        0,
        "a blob was cut"
    );

    let listing = bucket.list("team/blobs");
    assert_eq!(
        listing.matches("<Size>2000</Size>").count(),
        1,
        "the pack is complete"
    );
}

/// The first step ends when the test allows it, and stores an artifact.
const STORES_ARTIFACT: &str = "
steps:
  one:
    command: 'touch $dir/ran; until [ -e $dir/go ]; do sleep 0.01; done; echo kept > a'
    catalog: {put: [a]}
  two: {needs: [one], command: cat a, catalog: {get: [a]}}
";

#[test]
fn the_results_of_a_step_survive_expired_credentials() {
    let bucket = Bucket::start();
    let mut cluster = Cluster::with_settings(TestProject::with(STORES_ARTIFACT), bucket.settings());
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let output = cluster.dagmar(&["run", "--run-id", "r", "--detach", "-p", &dir_param]);
    assert_eq!(output.code, Some(0), "{output:?}");

    wait_until("the first step runs", || {
        cluster.project.path("ran").exists().then_some(())
    });
    let set_expired = |has_expired| {
        bucket
            .proxy
            .has_expired
            .store(has_expired, Ordering::Relaxed)
    };

    set_expired(true);
    cluster.project.write("go", "");
    let tries = || bucket.proxy.expired.load(Ordering::Relaxed);
    wait_until("its file was refused", || (tries() > 10).then_some(()));
    let message = "cannot upload artifacts";
    wait_until("`why` names the store", || {
        cluster
            .dagmar(&["why", "r/one"])
            .out
            .contains(message)
            .then_some(())
    });

    // A coordinator that comes back needs no store for its other work.
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    wait_until("the coordinator is back", || {
        (cluster.dagmar(&["ls"]).code == Some(0)).then_some(())
    });
    set_expired(false);
    let followed = cluster.dagmar(&["logs", "-f", "r"]);
    assert_eq!(
        (followed.code, &*followed.out),
        (Some(0), "two | kept\n"),
        "{followed:?}"
    );
}

#[test]
fn a_store_that_denies_deletions_does_not_grow() {
    let bucket = Bucket::start();
    let project = TestProject::with("steps: {a: {command: 'true', requires: {zone: none}}}");
    let mut cluster = Cluster::with_settings(project, bucket.settings());
    let runs = ["kept", "removed"];
    for run in runs {
        assert_eq!(
            cluster.dagmar(&["run", "--run-id", run, "--detach"]).code,
            Some(0)
        );
    }

    // The next coordinator archives both in one segment, so removing one has to copy the other.
    bucket.proxy.has_expired.store(true, Ordering::Relaxed);
    for run in runs {
        assert_eq!(cluster.dagmar(&["cancel", run]).code, Some(0));
    }
    Cluster::kill(&mut cluster.coordinator);
    bucket.proxy.has_expired.store(false, Ordering::Relaxed);
    cluster.start_coordinator();
    let coordinator = Endpoint::of(&cluster);
    coordinator.wait_for("dagmar_ready", 1.0);
    coordinator.wait_for("dagmar_archive_backlog_runs", 0.0);
    let segments = || bucket.list("team/history").matches("<Key>").count();

    bucket.proxy.protects_history.store(true, Ordering::Relaxed);
    let output = cluster.dagmar(&["rm", "removed"]);
    assert!(output.err.contains("access denied"), "{output:?}");

    let denied = || bucket.proxy.denied_deletions.load(Ordering::Relaxed);
    let segments_before = segments();
    let denied_before = denied();
    wait_until("the deletion is retried", || {
        (denied() >= denied_before + 2).then_some(())
    });
    assert_eq!(segments(), segments_before);

    bucket
        .proxy
        .protects_history
        .store(false, Ordering::Relaxed);
    wait_until("the old segment is deleted", || {
        (segments() < segments_before).then_some(())
    });
    let listed = cluster.dagmar(&["ls"]).out;
    assert!(
        listed.contains("kept") && !listed.contains("removed"),
        "{listed}"
    );
}

#[test]
fn an_unresponsive_store_is_reported_at_submission() {
    let bucket = Bucket::start();
    let cluster = Cluster::with_settings(TestProject::with(STORES_ARTIFACT), bucket.settings());
    wait_until("the coordinator serves", || {
        (cluster.dagmar(&["ls"]).code == Some(0)).then_some(())
    });
    bucket.inject(&[Fault::Silent; 100]);
    let output = cluster.dagmar(&["run", "--detach", "-p", "dir=/"]);
    assert_eq!(output.code, Some(5), "{output:?}");
    assert!(
        output.err.contains("s3://files/team is unreachable"),
        "{output:?}"
    );
    assert!(
        bucket.proxy.next_fault().is_some(),
        "the work was not repeated until the faults ended"
    );
    assert_eq!(cluster.dagmar(&["ls"]).out, "", "nothing was submitted");
}

#[test]
fn a_store_that_denies_access_is_reported_at_startup() {
    let bucket = Bucket::start();
    bucket.inject(&[Fault::Denied; 4]);
    let project = TestProject::new();
    let settings = bucket.settings();
    let mut command = project.command(&["coordinator", "--data", "c", "--listen", "127.0.0.1:0"]);
    command
        .args(["--store", "s3://files/team"])
        .envs(settings.variables);
    let output = RunningCommand::start(command).wait();
    assert_eq!(output.code, Some(5), "{output:?}");
    assert!(
        output
            .err
            .contains("access denied while writing objects in s3://files/team"),
        "{output:?}"
    );
}

#[test]
fn a_configuration_copies_runs_into_buckets() {
    let bucket = Bucket::start();
    let project = TestProject::with("steps: {a: {command: 'echo hi > x', catalog: {put: [x]}}}\n");
    let service = |prefix: &str, endpoint: &str| {
        format!("{{type: minio, bucket: files, prefix: {prefix}, endpoint_url: '{endpoint}'}}")
    };
    let endpoint = format!("http://{}", bucket.address);
    let config = |endpoint: &str| {
        let logs = service("logs", endpoint);
        let files = service("data", endpoint);
        format!("run_log_store: {logs}\ncatalog: {files}\n")
    };

    let run = |name: &str, endpoint: &str| {
        project.write("c.yaml", &config(endpoint));
        let mut command = project.command(&["run", "--run-id", name, "-c", "c.yaml"]);
        command
            .envs(bucket.settings().variables)
            .env_remove("AWS_ENDPOINT_URL");
        RunningCommand::start(command).wait()
    };

    let output = run("r", &endpoint);
    assert_eq!(output.code, Some(0), "{}", output.err);
    let read = |path: &str| {
        let mut client = TcpStream::connect(&bucket.address).expect("the server listens");
        write!(client, "GET /files/{path} HTTP/1.0\r\nHost: x\r\n\r\n").expect("it takes requests");
        let mut response = String::new();
        client.read_to_string(&mut response).expect("it answers");
        response
    };

    assert!(
        read("data/r/x").ends_with("\r\n\r\nhi\n"),
        "{}",
        read("data/r/x")
    );
    assert!(
        read("logs/r.json").contains(r#""run_id": "r""#),
        "{}",
        read("logs/r.json")
    );

    let unreachable = run("away", "http://127.0.0.1:1");
    assert!(
        unreachable.err.contains("127.0.0.1:1"),
        "{}",
        unreachable.err
    );
    assert_eq!(project.dagmar(&["run", "--run-id", "next"]).code, Some(0));
}

#[test]
fn a_bucket_has_the_latest_generation_under_its_own_names() {
    let bucket = Bucket::start();
    let project = TestProject::with(
        "
steps:
  make:
    command: rm -rf out; mkdir -p out/d; touch out/d/$(cat name); ln -s d out/l; ln -s . out/cycle
    catalog: {put: [out]}
",
    );
    project.write("c.yaml", "catalog: {type: s3, bucket: files, prefix: blå}");
    let run = |name: &str, arguments: &[&str]| {
        project.write("name", name);
        let mut command = project.command(arguments);
        command.envs(bucket.variables());
        let output = RunningCommand::start(command).wait();
        assert_eq!(output.code, Some(0), "{output:?}");
    };
    run("old", &["run", "--run-id", "r", "-c", "c.yaml"]);
    bucket.put("bl%C3%A5/r/out/mine", "text");
    run("Tromsø#1%", &["retry", "r", "--step", "make"]);

    let listing = bucket.list("bl%C3%A5/r/out/");
    let keys = listing.split("<Key>blå/r/out/").skip(1);
    let names: Vec<_> = keys.filter_map(|rest| rest.split('<').next()).collect();
    assert_eq!(names, ["d/Tromsø#1%", "l/Tromsø#1%", "mine"]);
}

#[test]
fn a_failed_multipart_upload_is_aborted_once_the_bucket_allows_it() {
    let bucket = Bucket::start();
    let project =
        TestProject::with("steps: {a: {command: 'truncate -s 9M x', catalog: {put: [x]}}}\n");
    project.write("c.yaml", "catalog: {type: s3, bucket: files, prefix: data}");
    // Both parts are refused, and so is the first attempt to abort.
    let refusals = &bucket.proxy.multipart_refusals;
    refusals.store(3, Ordering::Relaxed);

    let mut command = project.command(&["run", "-c", "c.yaml"]);
    command.envs(bucket.variables());
    let output = RunningCommand::start(command).wait();

    assert_eq!(refusals.load(Ordering::Relaxed), 0, "{output:?}");
    let unfinished = bucket.list("data&uploads");
    assert!(unfinished.contains("ListMultipartUploads"), "{unfinished}");
    assert!(!unfinished.contains("<Upload>"), "{unfinished}");
}
