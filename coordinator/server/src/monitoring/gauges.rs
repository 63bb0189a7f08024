//! Computes the Prometheus gauges of a coordinator, at each scrape of `/metrics`.
//!
//! Only the leader reports ages, because the times in the state come from its clock. It is also the
//! only one to report series for single pipelines and workers, which a monitoring system would
//! otherwise store once for each coordinator.

use std::ops::ControlFlow;
use std::sync::Arc;

use crossbeam_channel::bounded;
use dagmar_automation::deployment::LatestResults;
use dagmar_automation::reconciler::PartitionCounts;
use dagmar_daemon::budgets::connection_limits::{ConnectionKind, ConnectionLimiter};
use dagmar_daemon::budgets::free_space::DiskSpace;
use dagmar_daemon::clock;
use dagmar_daemon::monitoring::{DaemonKind, Gauges, seconds, timestamp};
use dagmar_raft_io::handle::{DriverInput, ROWS_PER_READ};
use dagmar_raft_io::peers::{LeaderLocation, Roster};
use dagmar_raft_io::quarantine::Quarantine;
use dagmar_runs::overview::DeployedPipelines as _;
use dagmar_scheduler::query::{
    ArchiveBacklog, NamespaceStatus, QueueClock, StateTotals, WorkerCondition, WorkerCounts,
    WorkerDemand,
};
use dagmar_state_machine::State;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::sanitize;
use dagmar_types::formatting::format_thousandths;
use dagmar_types::graph::{GPU_SHARE, GPUS, MEMORY, Placement, amount_of};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::WallTime;

use super::checks::VoterCounts;
use super::workers::WorkerStatus;
use super::{Monitor, READ_TIMEOUT, checks};

// These series are limited because users choose the values of their labels, and a monitoring system
// retains a series for each value.
const QUEUE_SERIES_MAX: usize = 100;
const WORKER_SERIES_MAX: usize = 100;
const PIPELINE_SERIES_MAX: usize = 20_000;

/// The values of the label `state`. Workers that have left on purpose are not reported.
const WORKER_STATES: [(WorkerCondition, &str); 4] = [
    (WorkerCondition::Connected, "connected"),
    (WorkerCondition::Unhealthy, "unhealthy"),
    (WorkerCondition::Disconnected, "disconnected"),
    (WorkerCondition::Lost, "lost"),
];

/// A copy of what a scrape needs, so that the driver does not wait for the text.
struct StateSummary {
    totals: StateTotals,
    demand: Vec<WorkerDemand>,
    namespaces: Vec<NamespaceStatus>,
    backlog: ArchiveBacklog,
    workers: WorkerCounts,
    unavailable_workers: Vec<WorkerStatus>,
    excluded_workers: SortedSet<(Namespace, String)>,
    waiting_since: Option<WallTime>,
    pending_notifications: usize,
    pipeline_count: usize,
}

struct PipelineResults {
    namespace: Namespace,
    name: Arc<str>,
    results: LatestResults,
}

struct PartitionedPipeline {
    namespace: Namespace,
    name: Arc<str>,
    counts: PartitionCounts,
}

impl StateSummary {
    fn read(state: &State, queue: &QueueClock, quarantine: &Quarantine) -> Self {
        let unavailable = [
            WorkerCondition::Unhealthy,
            WorkerCondition::Disconnected,
            WorkerCondition::Lost,
        ];
        let pipeline_counts = state
            .namespaces()
            .names()
            .map(|namespace| state.within(namespace).deployments().pipeline_count());
        StateSummary {
            totals: state.totals(),
            demand: state.demand(),
            namespaces: state.namespace_statuses(),
            backlog: state.archive_backlog(quarantine.runs(state)),
            workers: state.worker_counts(|_| true),
            unavailable_workers: WorkerStatus::sample(state, &unavailable, WORKER_SERIES_MAX),
            excluded_workers: excluded_workers(state),
            waiting_since: queue.waiting_since(state),
            pending_notifications: state.alerts().pending_count(),
            pipeline_count: pipeline_counts.sum(),
        }
    }
}

/// Each namespace with the names of the workers that it has excluded.
fn excluded_workers(state: &State) -> SortedSet<(Namespace, String)> {
    let now = clock::wall();
    state
        .exclusions()
        .filter(|exclusion| exclusion.series.is_current(now))
        .take(WORKER_SERIES_MAX)
        .map(|exclusion| {
            let name = sanitize(state.workers.name(exclusion.worker));
            (exclusion.namespace.clone(), name)
        })
        .collect()
}

impl PipelineResults {
    /// Appends the next pipelines of a namespace to `found`. Breaks when there are no more.
    fn read_part(state: &State, namespace: &Namespace, found: &mut Vec<Self>) -> ControlFlow<()> {
        let last_name = found
            .last()
            .map(|last| last.name.clone())
            .unwrap_or_default();
        let mut following = state.within(namespace).deployments().after(&last_name);
        for _ in 0..ROWS_PER_READ {
            let Some((name, pipeline)) = following.next() else {
                return ControlFlow::Break(());
            };
            found.push(PipelineResults {
                namespace: namespace.clone(),
                name: name.clone(),
                results: pipeline.results,
            });
        }
        ControlFlow::Continue(())
    }
}

impl Monitor {
    pub(super) fn collect(&self, out: &mut Gauges) {
        let resources = self.resources();
        if let Some(space) = DiskSpace::of(&resources.data_dir) {
            out.disk(DaemonKind::Coordinator, space.total, space.free);
        }
        let leader = self.leader();
        let is_leader = leader == LeaderLocation::Local;
        let has_leader = leader != LeaderLocation::Unknown;
        out.set(
            "dagmar_raft_is_leader",
            "1 if this coordinator leads",
            f64::from(is_leader),
        );
        out.set(
            "dagmar_raft_has_leader",
            "1 if it knows a leader",
            f64::from(has_leader),
        );
        write_connections(out, &self.connections);
        write_quorum(out, resources.roster.as_deref());
        self.collect_storage(out);

        let Some(summary) = self.summarize() else {
            return;
        };

        write_totals(out, &summary);
        write_queue(out, &summary.demand);
        write_namespaces(out, &summary.namespaces);
        let now = clock::wall();
        out.set(
            "dagmar_queue_oldest_age_seconds",
            "How long the oldest step has waited for a worker",
            is_leader.then(|| {
                summary
                    .waiting_since
                    .map_or(0.0, |time| seconds(now.since(time)))
            }),
        );
        out.set(
            "dagmar_archive_backlog_age_seconds",
            "Time since the end of the oldest run that is not archived",
            is_leader.then(|| seconds(summary.backlog.age(now))),
        );
        if is_leader {
            write_unavailable_workers(out, &summary.unavailable_workers);
            write_excluded_workers(out, &summary.excluded_workers);
            self.collect_pipelines(out, &summary);
        }
    }

    fn collect_storage(&self, out: &mut Gauges) {
        let resources = self.resources();
        out.set(
            "dagmar_backup_age_seconds",
            "How far back the changes go that no backup holds",
            resources
                .backups
                .as_ref()
                .and_then(|backups| backups.age())
                .map(seconds),
        );
        out.set(
            "dagmar_unstored_logs_bytes",
            "Step logs in this coordinator's memory that wait for the store",
            self.namespaces.output_tail().bytes() as f64,
        );
    }

    fn collect_pipelines(&self, out: &mut Gauges, summary: &StateSummary) {
        let services = self.namespaces.opened();
        let pipelines = self.pipeline_results(&summary.namespaces);
        write_pipelines(out, &pipelines, |namespace, name| {
            services
                .get(namespace)
                .is_some_and(|services| services.pipelines.start_error(name).is_some())
        });
        let mut partitioned = Vec::new();
        for (namespace, services) in &services {
            for (name, counts) in services.pipelines.last_unfinished_counts() {
                partitioned.push(PartitionedPipeline {
                    namespace: namespace.clone(),
                    name,
                    counts,
                });
            }
        }
        write_partitions(out, &partitioned);
    }

    fn pipeline_results(&self, namespaces: &[NamespaceStatus]) -> Vec<PipelineResults> {
        let driver = self.namespaces.driver().monotonic();
        let mut all = Vec::new();
        for status in namespaces {
            let namespace = status.namespace.clone();
            let found = driver.read_in_parts(Vec::new(), move |state, found| {
                PipelineResults::read_part(state, &namespace, found)
            });
            // If the driver has stopped, the process is about to exit.
            all.extend(found.unwrap_or_default());
            if all.len() >= PIPELINE_SERIES_MAX {
                all.truncate(PIPELINE_SERIES_MAX);
                break;
            }
        }
        all
    }

    /// None unless this coordinator's state is current.
    fn summarize(&self) -> Option<StateSummary> {
        if !self.report().has_passed(checks::LEADER) {
            return None;
        }
        let driver = self.namespaces.driver();
        let (sender, summary) = bounded(1);
        let quarantine = driver.quarantine().clone();
        let inspect = move |state: &State, queue: &QueueClock| {
            // The scrape may have timed out.
            let _ = sender.send(StateSummary::read(state, queue, &quarantine));
        };
        driver.send(DriverInput::Inspect(Box::new(inspect))).ok()?;
        summary.recv_timeout(READ_TIMEOUT).ok()
    }
}

fn write_connections(out: &mut Gauges, limiter: &ConnectionLimiter) {
    out.declare("dagmar_connections", "Open connections");
    for kind in ConnectionKind::ALL {
        out.sample(&[("kind", kind.as_str())], limiter.count(kind) as f64);
    }

    out.declare("dagmar_connections_limit", "Limit of open connections");
    for kind in ConnectionKind::ALL {
        out.sample(&[("kind", kind.as_str())], limiter.limit(kind) as f64);
    }
}

fn write_quorum(out: &mut Gauges, roster: Option<&Roster>) {
    let members = roster.map(Roster::members).unwrap_or_default();
    let VoterCounts { reachable, voters } = match roster {
        Some(_) => checks::count_voters(&members),
        // A coordinator without peers is the only voter, and reaches itself.
        None => VoterCounts {
            reachable: 1,
            voters: 1,
        },
    };
    out.set(
        "dagmar_raft_voters",
        "Number of coordinators that vote",
        voters as f64,
    );
    let help = "Number of voters that this coordinator reaches, including itself";
    out.set("dagmar_raft_voters_reachable", help, reachable as f64);

    // While a disk is being replaced, two members have the same address, and so the same name. They
    // share one series.
    let mut peers: SortedMap<String, bool> = SortedMap::new();
    for member in &members {
        if Some(member.replica) != roster.map(Roster::local_id) {
            *peers.entry(member.name()).or_default() |= member.is_reachable;
        }
    }

    out.declare(
        "dagmar_raft_peer_reachable",
        "1 if this coordinator reaches the peer",
    );
    for (peer, is_reachable) in &peers {
        out.sample(&[("peer", peer)], f64::from(*is_reachable));
    }

    out.declare(
        "dagmar_raft_peer_failed",
        "1 if the peer has reported a fatal error",
    );
    let failures = roster.map(Roster::recent_failures).unwrap_or_default();
    let failed = members
        .iter()
        .filter_map(|member| Some((member.name(), *failures.get(&member.replica)?)));
    for (peer, cause) in SortedMap::from_iter(failed) {
        out.sample(&[("peer", &peer), ("cause", cause.label())], 1.0);
    }
}

fn write_totals(out: &mut Gauges, summary: &StateSummary) {
    let totals = &summary.totals;
    out.set(
        "dagmar_runs",
        "Number of runs that have not ended",
        totals.runs as f64,
    );
    out.set(
        "dagmar_maintenance",
        "1 if the cluster is in maintenance mode",
        f64::from(totals.is_in_maintenance),
    );
    out.declare(
        "dagmar_steps",
        "Number of steps that are waiting for a worker or leased to one",
    );
    out.sample(&[("state", "waiting")], totals.ready as f64);
    out.sample(&[("state", "leased")], totals.leased as f64);
    out.declare("dagmar_workers", "Number of workers, by state");
    for (condition, state) in WORKER_STATES {
        let count = summary.workers.of(&[condition]).workers;
        out.sample(&[("state", state)], f64::from(count));
    }

    out.set(
        "dagmar_cpus",
        "Number of CPUs on connected workers",
        cpus(totals.cpu_millis),
    );
    out.set(
        "dagmar_cpus_used",
        "Number of those allocated to steps",
        cpus(totals.cpu_millis_used),
    );
    let help = "Number of runs that have ended and are not archived";
    out.set(
        "dagmar_archive_backlog_runs",
        help,
        summary.backlog.runs as f64,
    );
    let help = "Number of notifications that are not delivered";
    out.set(
        "dagmar_notifications_pending",
        help,
        summary.pending_notifications as f64,
    );
    out.set(
        "dagmar_pipelines",
        "Number of deployed pipelines",
        summary.pipeline_count as f64,
    );
}

fn write_queue(out: &mut Gauges, demand: &[WorkerDemand]) {
    out.declare(
        "dagmar_queue_steps",
        "Number of steps waiting for a worker, by requirements",
    );
    for kind in demand.iter().take(QUEUE_SERIES_MAX) {
        let Placement {
            amounts, requires, ..
        } = &kind.placement;
        // A label with an empty value is left out of the sample.
        let amount = |name| match amount_of(amounts, name) {
            0 => String::new(),
            amount => amount.to_string(),
        };
        let gpus = match kind.placement.gpu_share() {
            Some(share) => format_thousandths(share),
            None => amount(GPUS),
        };
        let named: Vec<_> = amounts
            .iter()
            .filter(|(name, _)| ![MEMORY, GPUS, GPU_SHARE].contains(&&**name))
            .map(|(name, amount)| format!("{name}={amount}"))
            .collect();
        let nodes = kind.placement.nodes.map(|nodes| nodes.to_string());
        let required = Vec::from_iter(requires.iter().map(|(key, value)| format!("{key}={value}")));
        out.sample(
            &[
                ("dagmar_namespace", &kind.namespace.to_field()),
                ("cpus", &(f64::from(kind.cpu_millis) / 1_000.0).to_string()),
                ("memory", &amount(MEMORY)),
                ("gpus", &gpus),
                ("resources", &named.join(",")),
                ("labels", &required.join(",")),
                ("nodes", &nodes.unwrap_or_default()),
            ],
            kind.steps as f64,
        );
    }
}

/// The label is not called `namespace`, which Prometheus sets for targets in Kubernetes.
fn write_namespaces(out: &mut Gauges, all: &[NamespaceStatus]) {
    out.declare(
        "dagmar_namespace_usage",
        "What each namespace uses, by resource",
    );
    for status in all {
        let used = &status.used;
        sample_resource(out, status, "cpus", cpus(used.cpu_millis));
        sample_resource(out, status, "gpus", used.gpu_millis as f64 / 1_000.0);
        sample_resource(out, status, "memory", used.memory as f64);
        sample_resource(out, status, "runs", status.runs as f64);
    }

    out.declare(
        "dagmar_namespace_quota",
        "What each namespace may use, by resource",
    );
    for status in all {
        let quota = status.settings.quota;
        for (resource, limit) in [
            ("cpus", quota.cpu_millis.map(cpus)),
            ("gpus", quota.gpus.map(|gpus| gpus as f64)),
            ("memory", quota.memory.map(|bytes| bytes as f64)),
            ("runs", quota.live_runs.map(|runs| runs as f64)),
        ] {
            if let Some(limit) = limit {
                sample_resource(out, status, resource, limit);
            }
        }
    }

    out.declare(
        "dagmar_namespace_state_bytes",
        "What counts towards the state limit, by namespace",
    );
    for status in all {
        out.sample(
            &[("dagmar_namespace", status.namespace.as_str())],
            status.footprint as f64,
        );
    }

    out.declare(
        "dagmar_namespace_waiting",
        "Number of queued runs and ready steps, by namespace",
    );
    for status in all {
        for (kind, count) in [
            ("runs", status.queued_runs),
            ("steps", status.waiting_steps),
        ] {
            out.sample(
                &[
                    ("dagmar_namespace", status.namespace.as_str()),
                    ("kind", kind),
                ],
                count as f64,
            );
        }
    }
}

fn sample_resource(out: &mut Gauges, status: &NamespaceStatus, resource: &str, amount: f64) {
    let labels = [
        ("dagmar_namespace", status.namespace.as_str()),
        ("resource", resource),
    ];
    out.sample(&labels, amount);
}

fn cpus(cpu_millis: u64) -> f64 {
    cpu_millis as f64 / 1_000.0
}

fn write_unavailable_workers(out: &mut Gauges, workers: &[WorkerStatus]) {
    out.declare(
        "dagmar_worker_unavailable",
        "1 for each worker that takes no steps, by state",
    );
    for (condition, state) in WORKER_STATES {
        // Workers may have the same name, and then share one series.
        let names = workers
            .iter()
            .filter(|worker| worker.condition == condition)
            .map(|worker| sanitize(&worker.name));
        for name in SortedSet::from_iter(names) {
            out.sample(&[("worker", &name), ("state", state)], 1.0);
        }
    }
}

fn write_excluded_workers(out: &mut Gauges, workers: &SortedSet<(Namespace, String)>) {
    out.declare(
        "dagmar_worker_excluded",
        "1 for each worker on which the steps of a namespace keep failing",
    );
    for (namespace, name) in workers {
        let labels = [
            ("worker", name.as_str()),
            ("dagmar_namespace", namespace.as_str()),
        ];
        out.sample(&labels, 1.0);
    }
}

fn write_pipelines(
    out: &mut Gauges,
    pipelines: &[PipelineResults],
    is_blocked: impl Fn(&Namespace, &str) -> bool,
) {
    let mut gauge = |name, help, value: &dyn Fn(&PipelineResults) -> Option<f64>| {
        out.declare(name, help);
        for pipeline in pipelines {
            if let Some(value) = value(pipeline) {
                out.sample(
                    &[
                        ("dagmar_namespace", &pipeline.namespace.to_field()),
                        ("pipeline", &pipeline.name),
                    ],
                    value,
                );
            }
        }
    };

    gauge(
        "dagmar_pipeline_last_success_timestamp_seconds",
        "When a run of the deployed pipeline last succeeded",
        &|pipeline| Some(timestamp(pipeline.results.success?.ended)),
    );
    gauge(
        "dagmar_pipeline_last_success_duration_seconds",
        "How long that run took, from its submission",
        &|pipeline| Some(seconds(pipeline.results.success?.duration)),
    );
    gauge(
        "dagmar_pipeline_last_failure_timestamp_seconds",
        "When a run of the deployed pipeline last failed",
        &|pipeline| pipeline.results.failure.map(timestamp),
    );
    gauge(
        "dagmar_pipeline_blocked",
        "1 for each deployed pipeline whose runs the leader cannot start",
        &|pipeline| is_blocked(&pipeline.namespace, &pipeline.name).then_some(1.0),
    );
}

fn write_partitions(out: &mut Gauges, pipelines: &[PartitionedPipeline]) {
    out.declare(
        "dagmar_pipeline_partitions",
        "Number of partitions that are not current, by state",
    );
    for PartitionedPipeline {
        namespace,
        name,
        counts,
    } in pipelines.iter().take(PIPELINE_SERIES_MAX)
    {
        for (state, count) in [
            ("waiting", counts.waiting),
            ("failed", counts.failed),
            ("missing", counts.missing),
            ("stale", counts.stale),
            ("late", counts.late),
        ] {
            // Most pipelines are current, and would otherwise add five series each.
            if count > 0 {
                out.sample(
                    &[
                        ("dagmar_namespace", &namespace.to_field()),
                        ("pipeline", name),
                        ("state", state),
                    ],
                    f64::from(count),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(write: impl FnOnce(&mut Gauges)) -> Vec<String> {
        let mut out = Gauges::default();
        write(&mut out);
        out.into_text()
            .lines()
            .filter(|line| !line.starts_with('#'))
            .map(Into::into)
            .collect()
    }

    #[test]
    fn waiting_steps_are_reported_by_requirement() {
        let amounts = [("gpus", 1), ("memory", 4_000_000_000), ("rigs", 2)];
        let placement = Placement {
            amounts: amounts
                .map(|(name, amount)| (name.to_owned(), amount))
                .to_vec(),
            requires: vec![("zone".to_owned(), "\"a\"".to_owned())],
            priority: 0,
            nodes: None,
        };
        let demanding = WorkerDemand {
            steps: 3,
            cpu_millis: 500,
            placement,
            ..WorkerDemand::default()
        };
        let simple = WorkerDemand {
            steps: 1,
            cpu_millis: 2_000,
            ..WorkerDemand::default()
        };
        let expected = [
            r#"dagmar_queue_steps{cpus="0.5",memory="4000000000",gpus="1",resources="rigs=2",labels="zone=\"a\""} 3"#,
            r#"dagmar_queue_steps{cpus="2"} 1"#,
        ];
        assert_eq!(
            samples(|out| write_queue(out, &[demanding, simple])),
            expected
        );
    }

    #[test]
    fn pipelines_leave_the_label_namespace_to_kubernetes() {
        let pipeline = PipelineResults {
            namespace: Namespace::parse("ml").unwrap(),
            name: "etl".into(),
            results: LatestResults::default(),
        };
        assert_eq!(
            samples(|out| write_pipelines(out, &[pipeline], |_, _| true)),
            [r#"dagmar_pipeline_blocked{dagmar_namespace="ml",pipeline="etl"} 1"#]
        );
    }

    #[test]
    fn workers_with_one_name_share_a_series() {
        let twin = WorkerStatus {
            name: "twin".into(),
            condition: WorkerCondition::Lost,
            unhealthy_reason: String::new(),
        };
        assert_eq!(
            samples(|out| write_unavailable_workers(out, &[twin.clone(), twin])),
            [r#"dagmar_worker_unavailable{worker="twin",state="lost"} 1"#]
        );
    }
}
