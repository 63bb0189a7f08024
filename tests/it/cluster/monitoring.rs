//! Health checks, metrics and log lines of real daemons, with and without faults.

use std::fs;
use std::net::TcpStream;

use dagmar_types::collections::SortedSet;
use rustix::process::Signal;

use crate::support::cluster::Cluster;
use crate::support::dev_cluster::DevCluster;
use crate::support::monitoring::{
    Endpoint, alert_rules, cluster_with_store, dashboard_queries, monitored_worker,
    scrapes_after_a_run,
};
use crate::support::project::{signal, wait_until};
use crate::support::repository;
use crate::support::secrets::pipeline_with_secret;

const ONE_STEP: &str = "steps: {a: {command: 'true'}}";

fn healthy(daemon: &str, check: &str) -> String {
    format!("dagmar_healthy{{daemon=\"{daemon}\",check=\"{check}\"}}")
}

/// The names of metrics in a text.
fn metric_names(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|character: char| !character.is_alphanumeric() && character != '_');
    words
        .filter(|word| word.starts_with("dagmar_") || word.starts_with("process_"))
        // This is a label.
        .filter(|word| *word != "dagmar_namespace")
}

fn quoted_after<'a>(text: &'a str, label: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(label)
        .skip(1)
        .filter_map(|rest| rest.strip_prefix("=\"")?.split('"').next())
}

#[test]
fn the_docs_the_rules_and_the_dashboard_use_the_metrics_that_exist() {
    let scrapes = scrapes_after_a_run().concat();
    let types = scrapes
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE "));
    let exported: SortedSet<&str> = types.flat_map(metric_names).collect();
    let page = repository::text("docs/reference/cluster-metrics.md");
    let first_cells = page
        .lines()
        .filter_map(|row| row.strip_prefix("| ")?.split(" | ").next());
    assert_eq!(
        SortedSet::from_iter(first_cells.flat_map(metric_names)),
        exported
    );

    let rules = alert_rules();
    let rules = rules
        .iter()
        .map(|rule| rule["expr"].as_str().expect("it has one").to_owned());
    for query in rules.chain(dashboard_queries()) {
        for name in metric_names(&query) {
            let histogram = name
                .strip_suffix("_bucket")
                .map(|histogram| format!("# TYPE {histogram} histogram"));
            let exists = histogram.map_or(exported.contains(name), |line| scrapes.contains(&line));
            assert!(exists, "no daemon exports {name}: {query}");
        }
        for check in quoted_after(&query, "check") {
            assert!(
                page.contains(&format!("\n| `{check}` | ")),
                "no check {check}: {query}"
            );
        }
    }

    for check in quoted_after(&scrapes, "check") {
        assert!(
            page.contains(&format!("\n| `{check}` | ")),
            "{check} is not documented"
        );
    }
}

#[test]
fn metrics_reflect_cluster_activity() {
    let cluster = Cluster::with("steps:\n  one: {command: exit 0}\n  two: {command: exit 1}\n");
    let coordinator = Endpoint::of(&cluster);
    coordinator.wait_for("dagmar_ready", 1.0);
    let anonymous = Endpoint {
        token: "none".to_owned(),
        ..Endpoint::of(&cluster)
    };
    for path in ["/livez", "/healthz", "/readyz"] {
        assert_eq!(anonymous.get(path), (200, "ok\n".to_owned()), "{path}");
    }

    assert_eq!(anonymous.get("/metrics").0, 403);
    assert_eq!(cluster.dagmar(&["run"]).code, Some(1));
    assert_ne!(cluster.dagmar(&["show", "missing"]).code, Some(0));

    for (series, value) in [
        ("dagmar_runs", 0.0),
        ("dagmar_workers{state=\"connected\"}", 1.0),
        ("dagmar_runs_ended_total{state=\"failed\"}", 1.0),
        ("dagmar_steps_ended_total{state=\"succeeded\"}", 1.0),
        ("dagmar_steps_ended_total{state=\"failed\"}", 1.0),
        ("dagmar_queue_wait_seconds_count", 2.0),
        ("dagmar_archive_backlog_runs", 0.0),
        ("dagmar_raft_is_leader", 1.0),
        (
            "dagmar_rpc_requests_total{method=\"RunService/SubmitRun\",code=\"Ok\"}",
            1.0,
        ),
        (
            "dagmar_rpc_duration_seconds_count{method=\"RunService/SubmitRun\"}",
            1.0,
        ),
    ] {
        coordinator.wait_for(series, value);
    }

    for histogram in [
        "dagmar_raft_write_duration_seconds",
        "dagmar_raft_commit_duration_seconds",
    ] {
        assert!(
            coordinator.value(&format!("{histogram}_count")) > Some(0.0),
            "{histogram}"
        );
    }
    assert!(coordinator.scrape().contains("code=\"NotFound\"} "));
}

#[test]
fn a_store_outage_shows_in_metrics_and_doctor_but_the_coordinator_stays_ready() {
    let cluster = cluster_with_store(ONE_STEP);
    let coordinator = Endpoint::of(&cluster);
    coordinator.wait_for("dagmar_ready", 1.0);
    let errors = "dagmar_store_errors_total{operation=\"reading\",reason=\"unavailable\"}";
    assert_eq!(coordinator.value(errors), Some(0.0));

    let name = cluster.project.read("store/dagmar-store");
    cluster.project.remove("store/dagmar-store");
    coordinator.wait_for(&healthy("coordinator", "store"), 0.0);
    assert_eq!(coordinator.value("dagmar_ready"), Some(1.0));

    assert_eq!(coordinator.get("/readyz").0, 200);
    assert!(coordinator.value(errors) > Some(0.0));

    let doctor = cluster.dagmar(&["doctor"]).out;
    let store = doctor
        .lines()
        .find(|line| line.starts_with("✗ store        file://"));
    assert!(
        store.is_some_and(|line| line.contains("/store is not mounted")),
        "{doctor}"
    );
    assert!(
        doctor.contains("✓ leader       passes on 1 coordinator"),
        "{doctor}"
    );

    cluster.project.write("store/dagmar-store", &name);
    coordinator.wait_for(&healthy("coordinator", "store"), 1.0);
}

#[test]
fn a_worker_reports_its_own_faults_and_the_leader_names_it() {
    let mut cluster = cluster_with_store(ONE_STEP);
    let coordinator = Endpoint::of(&cluster);
    let (_full, full) = monitored_worker(&cluster, "full", &["--min-free-space", "9000TB"]);
    coordinator.wait_for(
        "dagmar_worker_unavailable{worker=\"full\",state=\"unhealthy\"}",
        1.0,
    );
    full.wait_for(&healthy("worker", "coordinator"), 1.0);
    assert_eq!(
        full.get("/readyz"),
        (503, "disk: the disk is full or read-only\n".to_owned())
    );
    assert_eq!(
        (full.get("/healthz").0, full.value("dagmar_ready")),
        (200, Some(0.0))
    );

    wait_until("the worker logs it", || {
        cluster
            .project
            .read("full.log")
            .find("health check failed: less than")
    });
    wait_until("doctor names it", || {
        cluster.dagmar(&["doctor"]).out.find("full: less than")
    });

    assert_eq!(
        cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code,
        Some(0)
    );

    wait_until("the step waits", || {
        coordinator
            .value("dagmar_queue_oldest_age_seconds")
            .filter(|age| *age > 0.0)
    });
    let (killed, fine) = monitored_worker(&cluster, "killed", &[]);
    fine.wait_for("dagmar_ready", 1.0);
    coordinator.wait_for("dagmar_queue_oldest_age_seconds", 0.0);
    Cluster::kill(&mut Some(killed));
    coordinator.wait_for(
        "dagmar_worker_unavailable{worker=\"killed\",state=\"disconnected\"}",
        1.0,
    );
    assert_eq!(
        cluster.dagmar(&["worker", "remove", "killed"]).code,
        Some(0)
    );
    assert!(!coordinator.scrape().contains("killed"));

    Cluster::kill(&mut cluster.coordinator);
    full.wait_for(&healthy("worker", "coordinator"), 0.0);
}

#[test]
fn a_secret_provider_that_fails_is_counted() {
    let cluster = cluster_with_store(&pipeline_with_secret(
        "{type: command, command: 'false'}",
        "KEY",
    ));
    let (_worker, worker) = monitored_worker(&cluster, "w", &[]);
    let run = cluster.dagmar(&["run"]);
    assert_eq!(run.code, Some(1), "{run:?}");
    assert!(
        worker.value("dagmar_worker_secret_failures_total") > Some(0.0),
        "{run:?}"
    );
}

#[test]
fn the_survivors_name_a_failed_disk_and_a_damaged_log_and_keep_the_pipeline_results() {
    let cluster = DevCluster::with(&format!("name: etl\n{ONE_STEP}"));
    let names = ["coordinator-1", "coordinator-2", "coordinator-3"];
    let [first, second, third] = names.map(|name| Endpoint::of_member(&cluster, name));
    cluster.wait_for_voters(&first.address);
    let succeed = |arguments: &[&str]| {
        let output = cluster.dagmar(arguments, &second.address);
        assert_eq!(output.code, Some(0), "{output:?}");
        output.out
    };

    succeed(&["deploy"]);
    succeed(&["run", "etl"]);
    succeed(&["cluster", "transfer", &first.address]);
    let success = "dagmar_pipeline_last_success_timestamp_seconds{pipeline=\"etl\"}";
    let time = wait_until("the leader has the success", || first.value(success));
    assert_eq!(second.value(success), None);

    let token = succeed(&[
        "token",
        "create",
        "viewer",
        "--for",
        "prometheus",
        "--quiet",
    ]);

    // The leader loses its disk.
    let log_dir = cluster.project.path("d/coordinator-1/log");
    fs::rename(log_dir, cluster.project.path("deleted-log")).expect("it is ours");
    let failed = |peer: &Endpoint, cause| {
        format!(
            "dagmar_raft_peer_failed{{peer=\"{}\",cause=\"{cause}\"}}",
            peer.address
        )
    };

    second.wait_for(&failed(&first, "disk"), 1.0);
    second.wait_for(
        &format!("dagmar_raft_peer_reachable{{peer=\"{}\"}}", first.address),
        0.0,
    );
    let inherited = || second.value(success).or(third.value(success));
    assert_eq!(
        wait_until("the next leader has the success", inherited),
        time
    );

    wait_until("the election is counted", || {
        second
            .value("dagmar_raft_leader_changes_total")
            .filter(|count| *count > 0.0)
    });
    let logs = || [names[1], names[2]].map(|name| cluster.project.read(&format!("d/{name}.log")));
    for line in [
        "was elected leader",
        "following the leader",
        "health check failed: cannot reach",
    ] {
        wait_until(line, || logs().concat().find(line));
    }

    wait_until("doctor has the checks of both", || {
        let doctor = cluster.dagmar(&["doctor"], &second.address).out;
        doctor.find(&format!(
            "{}: cannot reach {}",
            third.address, first.address
        ))
    });

    // A leader logs only changes, and the worker may have been disconnected since the transfer.
    let connected = "dagmar_workers{state=\"connected\"}";
    wait_until("the worker has found the next leader", || {
        let count = second.value(connected).or(third.value(connected));
        (count == Some(1.0)).then_some(())
    });
    let disconnections = || logs().concat().matches("worker is disconnected").count();
    let before_kill = disconnections();
    cluster.dev(&["kill", "worker-1"]);
    wait_until("the leader logs the worker", || {
        (disconnections() > before_kill).then_some(())
    });

    // Another cannot open its log, which ends the quorum.
    let stop = |name: &str, endpoint: &Endpoint| {
        signal(cluster.coordinator(name).1, Signal::KILL);
        wait_until("it is gone", || TcpStream::connect(&endpoint.address).err());
    };
    stop(names[2], &third);
    cluster
        .project
        .write("d/coordinator-3/log/highest_durable", "garbage");
    cluster
        .project
        .dagmar(&["dev", "start", names[2], "--data", "d"]);
    second.wait_for(&failed(&third, "damaged_log"), 1.0);

    // The last one can be scraped after a restart, with the tokens in its own log.
    stop(names[1], &second);
    cluster.dev(&["start", names[1]]);
    wait_until("it listens", || TcpStream::connect(&second.address).ok());
    let prometheus = Endpoint { token, ..second };
    prometheus.wait_for("dagmar_raft_voters", 3.0);
    prometheus.wait_for(&healthy("coordinator", "leader"), 0.0);
    assert_eq!(prometheus.value("dagmar_raft_voters_reachable"), Some(1.0));
    assert_eq!(prometheus.value("dagmar_runs"), None);
    assert_eq!(
        Endpoint {
            token: "forged".to_owned(),
            ..prometheus
        }
        .get("/metrics")
        .0,
        403
    );
}
