//! What a namespace owns: its runs, pipelines, pools, files and destinations.

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dagmar_api::{ResultReuse, RunAccess as _, RunLog, RunService as _, SubmitRequest};
use dagmar_run_log::retry::TransferredSteps;
use dagmar_run_log::{AttemptRecord, NodeRecord, RankRecord, RunLogEntry, Submission};
use dagmar_types::context::RunContext;
use dagmar_types::ids::{Digest, RequestId, RunId};
use serde_json::json;

use crate::integrations::destinations::{RecordingServer, call};
use crate::support::assertions::assert_success;
use crate::support::cluster::{
    Cluster, ClusterSettings, IDLE_PIPELINE, cluster_with_config, copy_authority,
};
use crate::support::project::{TestProject, wait_until};

const TEAMS: [&str; 2] = ["default", "ml"];

const WRITES: &str = "
steps:
  a: {command: echo $word-text | tee out.txt, catalog: {put: [out.txt]}}
";

/// Creates `ml`, and gives each namespace a worker, which needs no privileges.
fn with_teams(mut cluster: Cluster) -> Cluster {
    Cluster::kill(&mut cluster.worker);
    assert_success(cluster.dagmar(&["namespace", "create", "ml"]));
    for team in TEAMS {
        cluster.spawn_worker(&["--data", &format!("w-{team}"), "--namespace", team]);
    }
    cluster
}

fn with_store(pipeline: &str) -> Cluster {
    let project = TestProject::with(pipeline);
    fs::create_dir(project.path("store")).unwrap();
    project.write("store/.gitignore", "*");
    let store = Some(format!("file://{}", project.path("store").display()));
    with_teams(Cluster::with_settings(
        project,
        ClusterSettings {
            store,
            ..Default::default()
        },
    ))
}

fn attempt(cluster: &Cluster, team: &str, line: &str) -> Result<String, String> {
    let output = cluster.dagmar(&Vec::from_iter(
        line.split(' ').chain(["--namespace", team]),
    ));
    if output.code == Some(0) {
        Ok(output.out)
    } else {
        Err(output.err + &output.out)
    }
}

#[track_caller]
fn ok(cluster: &Cluster, team: &str, line: &str) -> String {
    attempt(cluster, team, line).unwrap()
}

#[track_caller]
fn assert_refused(cluster: &Cluster, team: &str, line: &str, message: &str) {
    let error = attempt(cluster, team, line).unwrap_err();
    assert!(error.contains(message), "{error}");
}

fn wait_until_stored(cluster: &Cluster, dir: &str, text: &str) {
    wait_until(&format!("{dir} has {text}"), || {
        cluster.project.contains(dir, text).then_some(())
    });
}

#[test]
fn runs_with_one_id_stay_separate_across_a_restart() {
    let mut cluster = with_teams(Cluster::with(WRITES));
    ok(&cluster, "ml", "run --run-id twin -p word=ml");
    assert_refused(&cluster, "default", "show twin", "not found");
    assert!(!ok(&cluster, "default", "ls --all").contains("twin"));

    ok(&cluster, "default", "run --run-id twin -p word=default");
    wait_until_stored(&cluster, "c/namespaces/ml/history", "ml-text");
    wait_until_stored(&cluster, "c/history", "default-text");
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    for team in TEAMS {
        assert_eq!(
            ok(&cluster, team, "catalog cat twin out.txt"),
            format!("{team}-text\n")
        );
        assert!(ok(&cluster, team, "logs twin").contains(&format!("{team}-text")));
        assert_refused(
            &cluster,
            team,
            "run --run-id twin -p word=x",
            "already in use",
        );
    }
}

#[test]
fn files_are_neither_found_by_their_hash_nor_collected_in_another_namespace() {
    let cluster = with_store(WRITES);
    let digest = STANDARD.encode(Digest::of(b"same-text\n").0);
    let ask = |method| call(&cluster, method, &json!({ "digests": [digest] }));
    let is_missing = || ask("BlobService/FindMissingBlobs").contains(&digest);
    let is_readable = || ask("BlobService/GetBlobs").contains(&STANDARD.encode("same-text\n"));
    ok(&cluster, "ml", "run --run-id r -p word=same");
    assert!(is_missing() && !is_readable());

    ok(&cluster, "default", "run --run-id r -p word=same");
    assert!(!is_missing() && is_readable());

    ok(&cluster, "default", "rm r");
    for team in TEAMS {
        ok(&cluster, team, "catalog gc --older-than 0s");
    }
    assert!(is_missing());
    assert!(
        cluster
            .project
            .contains("store/namespaces/ml/blobs", "same-text")
    );
    assert!(ok(&cluster, "ml", "logs r").contains("same-text"));
}

#[test]
fn cached_results_are_reused_only_in_their_namespace() {
    let cluster = with_store("steps: {a: {cache: true, command: echo hello}}");
    let is_cached = |(team, run)| {
        ok(&cluster, team, &format!("run --run-id {run}"));
        ok(&cluster, team, &format!("show {run}")).contains("cached")
    };
    assert_eq!(
        [("ml", "a"), ("ml", "b"), ("default", "c")].map(is_cached),
        [false, true, false]
    );
}

#[test]
fn pipelines_start_and_trigger_those_of_their_namespace() {
    let cluster = with_teams(Cluster::with(
        "steps: {c: {type: run, pipeline: load, when: 1 < 2}}",
    ));
    cluster
        .project
        .write("load.yaml", "steps: {a: {command: 'true', pool: db}}");
    cluster.project.write(
        "report.yaml",
        "on: {success: [load]}\nsteps: {a: {type: stub}}",
    );
    ok(&cluster, "ml", "pool set db 1");
    assert_refused(&cluster, "default", "pool rm db", "db");

    for team in TEAMS {
        assert_refused(&cluster, team, "pipeline show load", "not deployed");
        ok(&cluster, team, "deploy load.yaml");
        ok(&cluster, team, "deploy report.yaml");
    }

    ok(&cluster, "ml", "run pipeline.yaml");
    wait_until("the trigger fires", || {
        ok(&cluster, "ml", "ls --all")
            .contains("report-")
            .then_some(())
    });
    let runs = ok(&cluster, "default", "ls --all");
    assert!(!runs.contains("load") && !runs.contains("report"), "{runs}");
}

fn run_log_in_ml(cluster: &Cluster, run: &str) -> RunLog {
    let client = cluster.client().in_namespace("ml".parse().unwrap());
    client.run_log(&RunId::new(run)).unwrap()
}

fn steps_of(cluster: &Cluster, run: &str) -> Vec<NodeRecord> {
    let entries = run_log_in_ml(cluster, run).entries;
    let steps = entries.filter_map(|entry| match entry.unwrap() {
        RunLogEntry::Node(node) => Some(node),
        _ => None,
    });
    steps.collect()
}

/// Submits the run `r` of `ml` to `default`, with its steps as `forge` leaves them.
fn submit_forged_copy(cluster: &Cluster, forge: impl Fn(&mut AttemptRecord)) {
    let mut steps = steps_of(cluster, "r");
    for step in &mut steps {
        assert!(step.attempts[0].log.is_some());
        forge(&mut step.attempts[0]);
    }

    let original = run_log_in_ml(cluster, "r");
    let mut submission = Submission::from_record(original.record, original.graph, RequestId(1));
    submission.context = RunContext {
        namespace: "ml".into(),
        ..Default::default()
    };
    let reuse = Some(ResultReuse::Transferred(TransferredSteps {
        added_frames: Vec::new(),
        generation: 0,
        steps,
    }));
    let request = SubmitRequest {
        reuse,
        ..submission.into()
    };
    cluster.client().submit(request).unwrap();
    ok(cluster, "default", "wait r");
}

#[test]
fn a_submission_reaches_neither_another_namespace_nor_its_logs() {
    let cluster = with_teams(Cluster::with(WRITES));
    ok(&cluster, "ml", "run --run-id r -p word=canary");
    wait_until_stored(&cluster, "c/namespaces/ml/history", "canary-text");

    submit_forged_copy(&cluster, |_| ());
    let error = attempt(&cluster, "default", "logs r").unwrap_err();
    assert!(error.contains("unavailable") && !error.contains("canary-text"));
}

#[test]
fn removing_a_forged_run_erases_no_log_of_another_namespace() {
    let cluster = with_teams(Cluster::with(WRITES));
    let slow = "steps: {a: {command: 'echo canary-text; sleep 1000'}}";
    cluster.project.write("slow.yaml", slow);
    ok(&cluster, "ml", "run --run-id r -p word=first");
    ok(&cluster, "ml", "run slow.yaml --run-id live --detach");
    let shows_canary = || ok(&cluster, "ml", "logs live").contains("canary-text");
    wait_until("the step prints", || shows_canary().then_some(()));

    // An attacker would guess this.
    let log = steps_of(&cluster, "live")[0].attempts[0].log.unwrap();
    submit_forged_copy(&cluster, |attempt| {
        attempt.ranks = vec![RankRecord {
            worker: attempt.worker.clone(),
            status: attempt.status,
            reason: None,
            log: Some(log),
        }];
    });
    ok(&cluster, "default", "rm r");

    assert!(shows_canary());
    ok(&cluster, "ml", "cancel live");
    attempt(&cluster, "ml", "wait live").unwrap_err();
    assert!(shows_canary());
}

#[test]
fn a_notifier_exists_only_for_the_namespaces_that_it_is_granted_to() {
    let server = RecordingServer::start();
    let config = format!(
        "notifier = ['ml:team={0}/ml', 'team={0}/default', 'hidden={0}']",
        server.url
    );
    let notifying =
        |name| format!("notify: [{{on: [success], to: {name}}}]\nsteps: {{a: {{type: stub}}}}");
    let project = TestProject::with(&notifying("team"));
    let cluster = with_teams(cluster_with_config(
        project,
        &config,
        &[("DAGMAR_NOTIFIER_ENV", &server.url)],
    ));
    ok(&cluster, "ml", "run --run-id r");
    server.wait_for(&["POST /ml ", "/?namespace=ml#/run/r", r#""namespace":"ml""#]);
    for name in ["hidden", "env"] {
        cluster.project.write("pipeline.yaml", &notifying(name));
        assert_refused(&cluster, "ml", "run", "one of: team\n");
        ok(&cluster, "default", "run");
    }
}

#[test]
fn a_prefix_is_watched_only_by_the_namespaces_that_it_is_granted_to() {
    let project = TestProject::new();
    let [granted, _] = ["granted", "other"].map(|name| {
        fs::create_dir(project.path(name)).unwrap();
        let url = format!("file://{}/", project.path(name).display());
        project.write(
            &format!("{name}.yaml"),
            &format!("on: {{objects: '{url}'}}\nsteps: {{a: {{type: stub}}}}"),
        );
        url
    });
    let config = format!("allow-input = ['ml:{granted}']\nallow-any-input = true");
    let cluster = with_teams(cluster_with_config(project, &config, &[]));
    ok(&cluster, "ml", "deploy granted.yaml");
    ok(&cluster, "default", "deploy other.yaml");
    assert_refused(&cluster, "ml", "deploy other.yaml", "ml:PREFIX");
}

#[test]
fn removing_a_run_withdraws_its_undelivered_alerts() {
    let project =
        TestProject::with("notify: [{on: [success], to: down}]\nsteps: {a: {type: stub}}");
    let cluster = with_teams(cluster_with_config(
        project,
        "notifier = ['*:down=http://127.0.0.1:1']",
        &[],
    ));
    for team in TEAMS {
        ok(&cluster, team, &format!("run --run-id r --tag {team}-tag"));
        ok(&cluster, team, "rm r --dry-run");
    }

    ok(&cluster, "ml", "rm r");
    ok(&cluster, "default", "cluster backup file");
    assert_eq!(
        TEAMS.map(|team| cluster.project.contains("file", &format!("{team}-tag"))),
        [true, false]
    );
}

#[test]
fn a_restore_ends_only_the_run_whose_own_history_has_it() {
    let mut cluster = with_store(IDLE_PIPELINE);
    for team in TEAMS {
        ok(&cluster, team, "run --run-id twin --detach");
    }
    ok(&cluster, "default", "cluster backup file");
    ok(&cluster, "ml", "approve twin");
    wait_until_stored(&cluster, "store/namespaces/ml/history", "twin");
    Cluster::kill(&mut cluster.coordinator);
    fs::rename(cluster.project.path("c"), cluster.project.path("lost")).unwrap();
    copy_authority(&cluster.project, "lost", "c");
    assert_success(cluster.project.dagmar(&[
        "coordinator",
        "restore",
        "--take-over",
        "file",
        "--data",
        "c",
    ]));

    cluster.start_coordinator();
    ok(&cluster, "ml", "wait twin");
    ok(&cluster, "default", "approve twin");
}

#[test]
fn only_an_empty_namespace_is_removed_and_its_files_go_with_it() {
    let cluster = with_store("steps: {a: {type: stub}}");
    ok(&cluster, "ml", "deploy pipeline.yaml");
    ok(&cluster, "ml", "run pipeline.yaml --run-id finished");
    ok(&cluster, "ml", "pipeline rm pipeline");

    // This waits until the run has left the state.
    ok(&cluster, "ml", "rm finished --dry-run");
    assert_refused(&cluster, "default", "namespace rm ml", "is not empty");
    ok(&cluster, "ml", "rm --keep 0");
    let has_files = || {
        walkdir::WalkDir::new(cluster.project.path("store/namespaces"))
            .into_iter()
            .flatten()
            .any(|entry| entry.file_type().is_file())
    };

    assert!(has_files());
    ok(&cluster, "default", "namespace rm ml");
    wait_until("its files are gone", || {
        cluster
            .project
            .list("c/namespaces")
            .is_empty()
            .then_some(())
    });
    assert!(!has_files());
    assert_refused(&cluster, "ml", "ls", "ml");
}
