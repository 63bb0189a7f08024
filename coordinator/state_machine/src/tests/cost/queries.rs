//! The cases for reads. Each public query of the state must occur here.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use dagmar_interpreter::query::RunningTrials;
use dagmar_run_log::RunState;
use dagmar_scheduler::query::{
    WorkerCondition, WorkerQuery, find_wait_reasons, pending_approvals, unschedulable_steps,
};
use dagmar_types::ids::{LogIndex, RunId, RunNo, SectionNo};
use dagmar_types::lease::{Hello, ProgressQuery, ResidentFunction};
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::pool::PoolId;

use super::Case;
use super::cluster::Cluster;
use super::population::{BUSY, MAP_RUN, task_in};
use crate::query::wait_reasons;
use crate::tests::builder::{approval, task};
use crate::tests::quotas::named;

pub const BOUNDED: &[Case] = &[
    one_run,
    one_item,
    waiting_runs,
    lists_of_runs,
    one_lease,
    workers,
    namespace,
];
/// Queries that return a row for each namespace or each shape, or add them up.
pub const BY_NAMESPACE_OR_SHAPE: &[Case] = &[overviews];
/// Queries for the state of a local run, in which all leases belong to that run.
pub const WHOLE_CLUSTER: &[Case] = &[local_run];

const PAGE: usize = 10;

/// Measures each expression, under its own text as its name.
macro_rules! measure {
    ($($query:expr;)+) => {
        $(let _ = super::callgrind::measure(&stringify!($query).replace('\n', " "), || $query);)+
    };
}

fn one_run(cluster: &mut Cluster) {
    let run = cluster.add_busy_worker().run;
    let state = &mut cluster.state;
    measure! {
        state.clone_runs(&Namespace::DEFAULT, std::slice::from_ref(&run.id));
        state.run(run.number).unwrap().record();
        state.within_default().find_run(&run.id).unwrap().summary();
        state.within_default().find_summary(&run.id).is_some();
        state.graph(run.number).is_some();
        state.node_records(run.number).unwrap().count();
        state.run_awaiting_references(run.number);
    }
}

/// Whoever watches a run or follows its logs looks up the step of each event.
fn one_item(cluster: &mut Cluster) {
    let state = &cluster.state;
    let run = state
        .within_default()
        .find_run(&RunId::new(MAP_RUN))
        .unwrap();
    let last_item = run.root_steps().next().unwrap().frame_count - 1;
    let indices: Arc<[u32]> = Arc::new([last_item]);
    let path = format!("each.{last_item}.a");
    let body = SectionNo(1);
    let node = run.graph().section(body).find("a").unwrap();
    let running = RunningTrials::default();
    measure! {
        run.step(body, node, &indices).unwrap();
        run.has_frame_ended(body, &indices);
        wait_reasons(state, &running, run.number(), Some(path.as_str()));
    }
}

fn waiting_runs(cluster: &mut Cluster) {
    let queued = cluster.add_busy_worker().run.number;
    let too_large = cluster.submit(&[task("a").cpus(16_000)]).number;
    let unapproved = cluster.submit(&[approval("a")]).number;
    let state = &cluster.state;
    let running = RunningTrials::default();
    measure! {
        wait_reasons(state, &running, queued, None);
        wait_reasons(state, &running, too_large, None);
        find_wait_reasons(state, &running, queued, None, &|| None);
        unschedulable_steps(state, queued);
        unschedulable_steps(state, too_large);
        pending_approvals(state, unapproved);
        state.decision_request(unapproved, 0);
        state.awaits_decision(unapproved, 0, 1);
    }
}

fn lists_of_runs(cluster: &mut Cluster) {
    let state = &cluster.state;
    let view = state.within_default();
    let team = named("team-0");
    let prefix = RunId::new("run-");
    let query = Default::default();
    measure! {
        Vec::from_iter(view.newest_runs(&query, None).take(PAGE).map(|run| run.summary()));
        view.runs().next().unwrap().summary();
        view.runs_after(RunNo(5)).take(PAGE).count();
        view.runs_with_prefix(&prefix).take(PAGE).count();
        view.late_runs(cluster.wall_time()).count();
        view.pipelines_with_runs().count();
        view.run_count();
        view.live_run_count();
        view.run_count_in(RunState::Running);
        state.within(&team).runs().count();
        state.runs_in(&team).queued_for_quota();
        view.is_run_quota_exhausted();
        state.archive_backlog([]);
    }
}

fn one_lease(cluster: &mut Cluster) {
    let busy = cluster.add_busy_worker();
    let state = &cluster.state;
    let worker = state.worker_no(busy.id).unwrap();
    let fence = busy.fence;
    let team = named("team-0");
    let function = ResidentFunction {
        run: busy.run.number,
        path: Some("module.function".into()),
    };
    let progress = ProgressQuery {
        fence,
        next_delivery: 0,
        known: None,
    };
    let hello = Hello {
        worker: busy.id,
        ..Hello::default()
    };
    measure! {
        state.lease(fence);
        state.leases_of(worker).count();
        state.start_message(worker, fence);
        state.step_progress(worker, fence, 0, usize::MAX);
        state.run_leased_to(worker, fence);
        state.run_of_lease(fence);
        state.step_of_lease(fence);
        state.steps_unordered_with(fence, [Arc::from("a")].into());
        state.can_reacquire(worker, fence);
        state.has_lease_in(worker, &team);
        state.may_call(&function);
        state.needs_residents(busy.id, &function);
        state.progress_for(busy.id, progress);
        state.matches_hello(&hello);
        state.within(&team).run_leased_before(LogIndex(u64::MAX));
        state.worker(worker);
    }
}

fn workers(cluster: &mut Cluster) {
    let state = &cluster.state;
    let query = WorkerQuery {
        limit: PAGE,
        ..WorkerQuery::default()
    };
    let demand = state.demand().remove(0);
    let dedicated = NamespaceSet::single(named("team-0"));
    measure! {
        state.workers().take(PAGE).count();
        state.worker_page(&query, |_| true);
        state.worker_counts(|_| true);
        state.workers_in(WorkerCondition::Lost).count();
        state.condition_changes(None).next_back();
        state.workers_for(&demand);
        state.redact_fault(&NamespaceSet::All, "has a full disk");
        state.redact_fault(&dedicated, "has a full disk");
    }
}

fn namespace(cluster: &mut Cluster) {
    let request = cluster.new_request();
    let run = cluster
        .submit(&[task_in(BUSY, "a").mutex("database")])
        .number;
    let graph = cluster.state.graph(run).unwrap();
    let view = cluster.state.within_default();
    let pool = PoolId {
        name: "database".into(),
        is_mutex: true,
    };
    measure! {
        view.name();
        view.is_in_maintenance();
        view.history_position();
        view.reply_to(request);
        view.results();
        view.deliveries();
        view.deployments().after("").take(PAGE).count();
        view.automation().trigger_room(BUSY);
        view.automation().trigger_work(cluster.wall_time(), false);
        view.automation().launches();
        view.automation().input_work();
        view.pools();
        cluster.state.pools_to_observe();
        cluster.state.local_waits();
        view.pool_occupancy(&pool);
        view.undefined_pools(graph);
    }
}

fn overviews(cluster: &mut Cluster) {
    let state = &cluster.state;
    measure! {
        state.totals();
        state.unarchived_run_count();
        state.namespace_statuses();
        state.demand();
        state.demand_by(true, |_| true);
        state.runs_without_worker(&Namespace::DEFAULT, PAGE);
    }
}

fn local_run(cluster: &mut Cluster) {
    measure! {
        cluster.state.guarded_leases();
    }
}

#[test]
fn every_query_has_a_case() {
    let cases = include_str!("queries.rs");
    let core = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = vec![core.join("src/query.rs")];
    for entry in fs::read_dir(core.join("../scheduler/src/query")).unwrap() {
        files.push(entry.unwrap().path());
    }

    let mut missing = Vec::new();
    for file in files {
        let source = fs::read_to_string(file).unwrap();
        for name in query_names(&source) {
            if !cases.contains(&format!(".{name}(")) && !cases.contains(&format!(" {name}(")) {
                missing.push(name.to_owned());
            }
        }
    }
    assert!(
        missing.is_empty(),
        "add cases for {missing:?} to cost/queries.rs"
    );
}

/// The public functions of a file, and its public methods of the state and of a namespace.
fn query_names(source: &str) -> Vec<&str> {
    let mut names = Vec::new();
    let mut is_in_other_type = false;
    for line in source.lines() {
        if line.starts_with("impl") {
            is_in_other_type = ![
                " State {",
                " SchedulerState {",
                " NamespaceView<",
                " NamespaceRunsView<",
            ]
            .iter()
            .any(|name| line.contains(name));
        } else if line == "}" {
            is_in_other_type = false;
        } else if let Some(signature) = line.trim_start().strip_prefix("pub fn ")
            && !is_in_other_type
        {
            names.extend(signature.split(['(', '<']).next());
        }
    }
    names
}
