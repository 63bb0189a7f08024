//! One cluster writes to a store, and a restore honours what has happened since its backup.

use std::fs;
use std::path::PathBuf;

use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Digest;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::cluster::stalled_clients::post;
use crate::integrations::object_triggers::{put, wait_for_runs};
use crate::security::members::{as_owner, assert_refused, succeed};
use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, ClusterSettings, IDLE_PIPELINE, copy_authority};
use crate::support::project::{CommandOutput, TestProject, wait_until};

/// A cluster whose store, and a directory that it may watch, are outside its project.
struct Production {
    cluster: Cluster,
    store: TestProject,
    url: String,
    inbox: TempDir,
}

impl Production {
    fn start() -> Production {
        let store = TestProject::new();
        let url = format!("file://{}", store.path("").display());
        let inbox = tempfile::tempdir().unwrap();
        let project = TestProject::with(IDLE_PIPELINE);
        project.write(
            "c.toml",
            &format!("allow_input = ['file://{}']", inbox.path().display()),
        );
        let settings = ClusterSettings {
            store: Some(url.clone()),
            config: Some("c.toml".to_owned()),
            ..ClusterSettings::default()
        };
        Production {
            cluster: Cluster::with_settings(project, settings),
            store,
            url,
            inbox,
        }
    }
}

fn coordinator(cluster: &Cluster, line: &str) -> CommandOutput {
    let arguments = ["coordinator"].into_iter().chain(line.split(' '));
    cluster.project.dagmar(&Vec::from_iter(arguments))
}

fn stop(cluster: &mut Cluster) {
    let process = cluster.coordinator.take().unwrap();
    process.signal(Signal::TERM);
    assert_success(process.wait());
}

/// Leaves only the certificate authority in `c`, and the rest in `.lost`.
fn lose_disk(cluster: &Cluster) {
    fs::rename(cluster.project.path("c"), cluster.project.path(".lost")).unwrap();
    copy_authority(&cluster.project, ".lost", "c");
}

fn hashes_below(directory: PathBuf) -> SortedMap<PathBuf, Digest> {
    let mut hashes = SortedMap::new();
    for entry in walkdir::WalkDir::new(directory) {
        let path = entry.unwrap().into_path();
        if let Ok(bytes) = fs::read(&path) {
            hashes.insert(path, Digest::of(&bytes));
        }
    }
    hashes
}

#[test]
fn a_drill_is_refused_and_a_takeover_stops_the_old_cluster() {
    let Production { cluster, url, .. } = &mut Production::start();
    succeed(cluster, "run --run-id live --detach");
    succeed(cluster, "cluster backup .file");
    wait_until("the run is in a backup", || {
        coordinator(cluster, &format!("restore {url} --check"))
            .out
            .find("1 live run")
    });

    copy_authority(&cluster.project, "c", "drill");
    let start = |data: &str| format!("--data {data} --listen 127.0.0.1:0 --store {url}");
    assert_refused(
        coordinator(cluster, &format!("restore {url} --data drill")),
        "--take-over",
    );
    assert_success(coordinator(cluster, "restore .file --data drill"));
    assert_refused(coordinator(cluster, &start("drill")), "--take-over");
    succeed(cluster, "show live");

    copy_authority(&cluster.project, "c", "new");
    assert_success(coordinator(
        cluster,
        &format!("restore {url} --take-over --data new"),
    ));
    let reason = "another cluster has taken over";
    assert_refused(cluster.coordinator.take().unwrap().wait(), reason);
    assert_refused(coordinator(cluster, &start("c")), reason);

    // A takeover by mistake can be reversed.
    assert_refused(
        coordinator(cluster, "recover --force --data c"),
        "--take-over",
    );
    assert_success(coordinator(cluster, "recover --force --take-over --data c"));
    cluster.start_coordinator();
    succeed(cluster, "approve live");
    assert_refused(coordinator(cluster, &start("new")), reason);
}

#[test]
fn a_check_of_the_last_backup_names_its_defects_and_writes_nothing() {
    let Production {
        cluster,
        store,
        url,
        ..
    } = &mut Production::start();
    succeed(cluster, "deploy pipeline.yaml");
    succeed(cluster, "run --run-id live --detach");
    stop(cluster);
    let check = || coordinator(cluster, &format!("restore {url} --check --data unused"));
    let output = check();
    assert!(output.out.contains("with 1 live run"), "{output:?}");
    assert_success(output);

    for blob in hashes_below(store.path("blobs")).keys() {
        let original = fs::read(blob).unwrap();
        fs::write(blob, vec![b'x'; original.len()]).unwrap();
        let before = hashes_below(store.path(""));
        let output = check();
        assert!(output.out.contains("is corrupt"), "{blob:?}: {output:?}");
        assert_refused(output, "the backup is incomplete");
        assert_eq!(hashes_below(store.path("")), before);
        fs::write(blob, original).unwrap();
    }
    assert!(!cluster.project.path("unused").exists());
}

#[test]
fn handled_events_are_known_from_the_history_alone() {
    let Production {
        cluster,
        store,
        inbox,
        ..
    } = &mut Production::start();
    let steps = "steps: {pay: {command: 'true', idempotent: false}}";
    let trigger = format!("{{prefix: 'file://{}', every: 1s}}", inbox.path().display());
    cluster
        .project
        .write("load.yaml", &format!("on: {{objects: {trigger}}}\n{steps}"));
    cluster.project.write("hook.yaml", steps);
    succeed(cluster, "deploy load.yaml");
    succeed(cluster, "deploy hook.yaml");
    succeed(cluster, "cluster backup .file");

    put(inbox, "first");
    succeed(cluster, "run hook --idempotency-key order-7");
    wait_for_runs(cluster, 2);
    // This waits until the runs are in the store.
    let runs = succeed(cluster, "ls -q");
    succeed(cluster, &format!("rm --dry-run {runs}"));
    stop(cluster);
    lose_disk(cluster);
    fs::remove_dir_all(store.path("backups")).unwrap();
    assert_success(coordinator(cluster, "restore .file --take-over --data c"));
    cluster.start_coordinator();
    // The worker has used the local token, which was on the lost disk.
    Cluster::kill(&mut cluster.worker);
    cluster.start_worker();

    succeed(cluster, "run hook --idempotency-key order-7");
    // Objects trigger in order, so a repetition of the first would come before this one.
    put(inbox, "second");
    let runs = wait_for_runs(cluster, 3);
    assert_eq!(runs.len(), 3, "{runs:?}");
    assert!(runs[2].to_string().contains("/second"), "{runs:?}");
}

#[test]
fn a_lost_run_starts_again_only_if_it_is_idempotent() {
    let Production { cluster, .. } = &mut Production::start();
    let steps = "steps: {ask: {type: approval}, pay: {command: 'true', idempotent: false}}";
    cluster.project.write("pay.yaml", steps);
    succeed(cluster, "deploy pay.yaml");
    succeed(cluster, "deploy pipeline.yaml");
    succeed(cluster, "cluster backup .file");
    let send_events = |cluster: &Cluster| {
        for name in ["pay", "pipeline"] {
            succeed(cluster, &format!("run {name} --idempotency-key k --detach"));
        }
    };
    send_events(cluster);
    stop(cluster);
    lose_disk(cluster);

    assert_success(coordinator(cluster, "restore .file --take-over --data c"));
    cluster.start_coordinator();
    send_events(cluster);
    let runs = succeed(cluster, "ls -q");
    assert!(
        runs.contains("pipeline-") && !runs.contains("pay-"),
        "{runs}"
    );
}

/// Takes the backup `.file`, and then takes away some of what it has.
fn back_up_and_revoke(cluster: &Cluster) {
    for name in ["kept", "revoked", "demoted"] {
        let token = succeed(cluster, &format!("token create submitter -q --for {name}"));
        cluster.project.write(&format!(".{name}"), &token);
    }
    succeed(cluster, "run --run-id erased --detach");
    succeed(cluster, "cluster backup .file");
    succeed(cluster, "token revoke revoked");
    succeed(cluster, "member set demoted viewer");
    succeed(cluster, "approve erased");
    succeed(cluster, "wait erased");
    succeed(cluster, "rm erased");
}

fn assert_still_revoked(cluster: &Cluster) {
    assert_eq!(succeed(cluster, "ls --all -q"), "");
    let cancel = |name: &str| {
        let token = cluster.project.read(&format!(".{name}"));
        let body = r#"{"runId": "absent", "requestId": "AQIDBAUGBwgJCgsMDQ4PEA=="}"#;
        let response = post(&cluster.address, token.trim(), "RunService/CancelRun", body);
        std::io::read_to_string(response).unwrap()
    };
    for (name, expected) in [
        ("kept", "absent"),
        ("revoked", "you were removed"),
        ("demoted", "needs the role submitter"),
    ] {
        let response = cancel(name);
        assert!(response.contains(expected), "{name}: {response}");
    }
}

#[test]
fn revocations_and_removals_are_known_from_a_later_backup() {
    let Production { cluster, store, .. } = &mut Production::start();
    back_up_and_revoke(cluster);
    stop(cluster);
    lose_disk(cluster);
    fs::remove_dir_all(store.path("history")).unwrap();

    assert_success(coordinator(cluster, "restore .file --take-over --data c"));
    cluster.start_coordinator();
    assert_still_revoked(cluster);
}

#[test]
fn revocations_and_removals_are_known_without_a_store() {
    let cluster = &mut Cluster::with(IDLE_PIPELINE);
    back_up_and_revoke(cluster);
    wait_until("the audit log is stored", || {
        let is_written = cluster.project.contains("c/audit", "SetRole");
        // A name with `#` is an incomplete file.
        (is_written && !cluster.project.list("c/audit").concat().contains('#')).then_some(())
    });
    stop(cluster);
    fs::remove_dir_all(cluster.project.path("c/log")).unwrap();

    assert_success(coordinator(cluster, "restore .file --data c"));
    cluster.start_coordinator();
    assert_still_revoked(cluster);
}

#[test]
fn a_backup_file_keeps_its_code_or_the_restore_names_what_is_missing() {
    let cluster = &mut Cluster::with(IDLE_PIPELINE);
    succeed(cluster, "deploy pipeline.yaml");
    succeed(cluster, "cluster backup .file");
    succeed(cluster, "pipeline rm pipeline");
    succeed(cluster, "catalog gc --older-than 0s");
    assert_success(coordinator(cluster, "restore .file --check --data c"));

    stop(cluster);
    lose_disk(cluster);
    let output = coordinator(cluster, "restore .file --data c");
    assert!(
        output.out.contains("version 1 of pipeline pipeline"),
        "{output:?}"
    );
    cluster.start_coordinator();
    let is_reported = || {
        as_owner(cluster, "doctor")
            .out
            .contains("1 deployed pipeline is missing")
    };
    wait_until("doctor reports it", || is_reported().then_some(()));
    succeed(cluster, "deploy pipeline.yaml");
    wait_until("it is repaired", || (!is_reported()).then_some(()));
}
