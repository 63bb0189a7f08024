//! The audit log, with real coordinators.

use dagmar_proto::v1;
use dagmar_proto::v1::audit_service_client::AuditServiceClient;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use serde_json::{Value as Json, json};

use crate::cluster::stalled_clients::{GrpcClient, address_of, create_viewer_token, with_token};
use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, IDLE_PIPELINE, cluster_with_config};
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{CommandOutput, TestProject, wait_until};

const AUDIT: [&str; 5] = ["cluster", "audit", "--all", "-o", "json"];

fn records(list: impl Fn() -> CommandOutput) -> Vec<Json> {
    wait_until("the audit log is readable", || {
        serde_json::from_str(&list().out).ok()
    })
}

fn summaries(records: &[Json]) -> Vec<String> {
    let fields = ["caller", "method", "outcome"];
    records
        .iter()
        .map(|record| {
            fields
                .map(|name| record[name].as_str().unwrap_or("-"))
                .join(" ")
        })
        .collect()
}

fn cancel(grpc: &GrpcClient, token: &str, run: &str) -> bool {
    let request = v1::CancelRunRequest {
        request_id: vec![7; 16],
        run_id: run.into(),
        ..<_>::default()
    };
    let mut service = RunServiceClient::new(with_token(&grpc.connect(), token));
    grpc.block_on(service.cancel_run(request)).is_ok()
}

fn api_token(cluster: &Cluster, role: &str, name: &str, namespace: &str) -> String {
    let create = [
        "token",
        "create",
        role,
        "--for",
        name,
        "--namespace",
        namespace,
        "-q",
    ];
    cluster.dagmar(&create).out.trim().to_owned()
}

#[test]
fn changes_and_refusals_are_recorded_without_values_or_credentials() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    let anna = api_token(&cluster, "submitter", "anna", "default");
    let bob = api_token(&cluster, "viewer", "bob", "default");
    assert_success(cluster.dagmar(&["run", "--run-id", "r", "-p", "word=hunter2", "--detach"]));
    assert_success(cluster.dagmar(&["ls"]));

    let grpc = GrpcClient::new(&cluster.address);
    assert!(!cancel(&grpc, &bob, "r") && cancel(&grpc, &anna, "r"));
    assert!(!cancel(&grpc, &anna, "missing"));
    assert_success(cluster.dagmar(&["cluster", "backup", "file"]));

    let records = records(|| cluster.dagmar(&AUDIT));
    let expected = [
        "(local token) CreateToken succeeded",
        "(local token) CreateToken succeeded",
        "(local token) SubmitRun succeeded",
        "bob CancelRun denied",
        "anna CancelRun succeeded",
        "anna CancelRun failed",
        "(local token) GetBackup succeeded",
    ];
    assert_eq!(summaries(&records), expected);

    for record in &records[2..5] {
        let found = json!([record["address"], record["namespace"], record["details"]]);
        assert_eq!(found, json!(["127.0.0.1", "default", {"run_id": "r"}]));
    }
    let text = json!(records).to_string();
    assert!(!text.contains("hunter2") && !text.contains(&anna), "{text}");
}

#[test]
fn the_admin_of_a_namespace_pages_through_its_records_only() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    assert_success(cluster.dagmar(&["namespace", "create", "ml"]));
    for (pool, namespace) in [("a", "ml"), ("b", "default"), ("c", "ml")] {
        assert_success(cluster.dagmar(&["pool", "set", pool, "1", "--namespace", namespace]));
    }

    let grpc = GrpcClient::new(&cluster.address);
    let token = api_token(&cluster, "admin", "mia", "ml");
    let mut service = AuditServiceClient::new(with_token(&grpc.connect(), &token));
    let mut page_token = String::new();
    for name in ["mia", "c", "a"] {
        let request = v1::ListAuditRecordsRequest {
            page_size: 1,
            page_token,
            ..<_>::default()
        };
        let page = grpc
            .block_on(service.list_audit_records(request))
            .unwrap()
            .into_inner();
        assert_eq!(
            Vec::from_iter(page.records.iter().map(|record| &record.details["name"])),
            [name]
        );
        page_token = page.next_page_token;
    }
    assert_eq!(page_token, "");
}

#[test]
fn unauthenticated_calls_are_counted() {
    let cluster = Cluster::with(IDLE_PIPELINE);
    let grpc = GrpcClient::new(&cluster.address);
    assert!((0..200).all(|_| !cancel(&grpc, "forged", "r")));

    let records = wait_until("all calls are counted", || {
        let records = records(|| cluster.dagmar(&AUDIT));
        let calls: u64 = records
            .iter()
            .filter_map(|record| record["count"].as_u64())
            .sum();
        (calls == 200).then_some(records)
    });
    assert!(records.len() < 20, "{records:?}");
    assert_eq!(summaries(&records)[0], "- CancelRun denied");
}

#[test]
fn records_expire() {
    let cluster = cluster_with_config(TestProject::new(), "keep_audit = '1s'", &[]);
    assert_success(cluster.dagmar(&["pool", "set", "warehouse", "1"]));
    wait_until("it expires", || {
        records(|| cluster.dagmar(&AUDIT)).is_empty().then_some(())
    });
}

#[test]
fn records_survive_a_failover_and_a_restore_from_an_older_backup() {
    let cluster = DevCluster::with(IDLE_PIPELINE);
    let names = ["coordinator-1", "coordinator-2", "coordinator-3"];
    let (first, _) = cluster.coordinator(names[0]);
    cluster.wait_for_voters(&first);
    let follower = address_of(&cluster, "follower");
    let dagmar = |arguments: &[&str]| cluster.dagmar(arguments, &follower);
    let bob = create_viewer_token(dagmar, "bob");
    assert_success(dagmar(&["cluster", "backup", "file"]));
    assert!(!cancel(&GrpcClient::new(&follower), &bob, "r"));
    assert_success(dagmar(&["pool", "set", "warehouse", "1"]));

    let leader = address_of(&cluster, "leader");
    let (lost, others): (Vec<_>, Vec<_>) = names
        .into_iter()
        .partition(|name| cluster.coordinator(name).0 == leader);
    cluster.destroy(lost[0]);
    let before = records(|| cluster.dagmar(&AUDIT, &cluster.coordinator(others[0]).0));
    let expected = ["bob CancelRun denied", "(local token) SetPool succeeded"].map(String::from);
    assert!(summaries(&before).ends_with(&expected), "{before:?}");

    // The store writes to a temporary file first.
    wait_until("the store has them", || {
        let is_stored = cluster.project.contains("d/store/audit", "warehouse");
        let files = cluster.project.list("d/store/audit");
        (is_stored && !files.iter().any(|name| name.contains('#'))).then_some(())
    });
    for name in others.iter() {
        cluster.destroy(name);
    }

    let restore = [
        "coordinator",
        "restore",
        "--take-over",
        "file",
        "--data",
        "d/coordinator-1",
    ];
    assert_success(cluster.project.dagmar(&restore));

    cluster.dev(&["start", names[0]]);
    assert_eq!(records(|| cluster.dagmar(&AUDIT, &first)), before);
}
