//! Reasons why a run or a step waits: a pure function of the state, equal on every replica.
//!
//! The scheduler does not record why it passed a step over. This file repeats its checks on demand,
//! in a form that names the obstacle, so a new condition in `placement` needs a counterpart here.

use std::sync::Arc;

use dagmar_interpreter::query::{RunningTrials, StepLocation};
use dagmar_interpreter::state::class::ClassNo;
use dagmar_interpreter::state::gang::GangPhase;
use dagmar_interpreter::state::node::{NodeFlags, NodeSummary};
use dagmar_interpreter::state::ready_queues::Backpressure;
use dagmar_interpreter::state::run::{RunQuotaStatus, RunRow};
use dagmar_run_log::{ApprovalPrompt, NodeStatus, RunStatus};
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{NodeKind, Placement, amount_of};
use dagmar_types::ids::{
    Fence, LogIndex, NodeNo, RunId, RunNo, SectionNo, ShortWorkerId, WorkerNo,
};
use dagmar_types::namespace::Namespace;
use dagmar_types::pool::{PoolId, PoolOccupancy, Rate};
use dagmar_types::time::{LogTime, Span};

use super::ranks::AwaitedRank;
use crate::placement::SchedulingClass;
use crate::placement::exclusion::FailureSeries;
use crate::placement::quota::QuotaUsage;
use crate::state::SchedulerState;
use crate::state::worker::WorkerRow;

/// The maximum number of steps listed for a whole run; the rest are only counted.
const STEPS_LISTED_MAX: usize = 10;
pub const RUNS_LISTED_MAX: usize = 10;
const WORKERS_LISTED_MAX: usize = 10;
/// The steps or runs that are ahead in a queue are counted up to this number.
pub const AHEAD_COUNTED_MAX: u32 = 100;
/// The steps that are not listed for a whole run are counted up to this number.
pub const OMITTED_COUNTED_MAX: u64 = 5_000;

/// One reason why a run or a step is not progressing, or what it is doing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    NoSuchRun,
    NoSuchStep,
    RunEnded {
        status: RunStatus,
    },
    /// The run was cancelled, or has exceeded a limit; running steps are being stopped.
    RunStopping {
        reason: Arc<str>,
    },
    /// The leader has yet to supply the results of other runs that these references name.
    References {
        labels: Vec<String>,
    },
    RunPaused {
        by: Arc<str>,
    },
    /// The run is held by a limit that is not the scheduler's.
    Held {
        /// That limit, in words for users.
        reason: String,
        /// The oldest of the runs that use up the limit.
        active: Vec<RunId>,
        /// The held runs that go first.
        ahead: usize,
    },
    /// The namespace has as many runs in progress as its quota allows.
    RunQuota {
        namespace: Namespace,
        limit: u64,
        /// The oldest of the active runs.
        active: Vec<RunId>,
        /// The queued runs that go first.
        ahead: usize,
    },
    /// The step does not fit into what is left of a quota.
    Quota(QuotaUsage),
    /// Other namespaces compete for the workers that could run the step.
    FairShare {
        namespace: Namespace,
        weight: u32,
    },
    Ended {
        status: NodeStatus,
        /// Why a Python step got a new interpreter.
        cold_start: Option<Arc<str>>,
    },
    Upstream {
        step: Arc<str>,
        status: NodeStatus,
    },
    /// The step also waits for this many steps that are not listed.
    MoreUpstream {
        count: usize,
    },
    /// The step's item of the map has no frame yet.
    ItemPending {
        noun: &'static str,
        open: u32,
        next: u32,
    },
    /// The next item of a map waits, because the items in progress have too many steps.
    OpenSteps {
        limit: u32,
        /// Set if this is the limit of the namespace, not that of the run.
        namespace: Option<Namespace>,
    },
    Backoff {
        until: LogTime,
        attempt: u32,
    },
    /// The step is exclusive, and an earlier process of it may still run.
    LostProcess {
        until: LogTime,
        attempt: u32,
    },
    /// The step is exclusive, and the cluster from before a restore may have started it.
    Restored {
        until: LogTime,
    },
    /// A worker could not stage the step's inputs. This is listed after the reason for which the
    /// step waits now.
    StagingFailed {
        worker: Arc<str>,
        reason: Arc<str>,
    },
    Running {
        worker: Arc<str>,
        attempt: u32,
        granted: LogIndex,
        /// False while the trial waits on its worker for CPUs.
        has_started: bool,
        /// The step is `idempotent: false`: it is never started twice.
        is_non_idempotent: bool,
        /// Bytes of its inputs that the worker had already, as far as is known.
        local_input_bytes: u64,
        /// Set while the worker is disconnected.
        suspended_since: Option<LogTime>,
    },
    /// The trial is leased and needs GPUs, but has not started. Only its worker knows whether they
    /// are in use. If not, it waits for the other reason.
    Gpus {
        worker: ShortWorkerId,
        fence: Fence,
        attempt: u32,
        otherwise: Box<WaitReason>,
    },
    /// A step with `nodes` has its leases.
    Ranks {
        phase: GangPhase,
        attempt: u32,
        awaited: Vec<AwaitedRank>,
    },
    /// The step waits for an approval.
    Approval {
        /// The question, and the command that answers it.
        description: Arc<str>,
        prompt: Box<ApprovalPrompt>,
    },
    /// The step waits for a time, a child run or its next poll.
    Waiting {
        description: Arc<str>,
    },
    /// The step waits for its mutex, or for a slot of its pool.
    Pool {
        pool: PoolId,
        attempt: u32,
        /// None if the step is leased, and waits for locks that other coordinators share.
        occupancy: Option<PoolOccupancy>,
    },
    /// Steps of other local runs hold what the step needs, while they wait for other steps.
    OtherRuns {
        needed: String,
        holders: Vec<String>,
    },
    /// The step's pool has a free slot, but its rate allows no start before this time.
    PoolRate {
        pool: PoolId,
        rate: Rate,
        until: LogTime,
    },
    /// The step's process waits for its calls or its consumers, and has released its CPUs.
    WaitingForSteps {
        is_producer: bool,
    },
    /// The step does not start, because this many similar steps of its run wait for other steps.
    TooManyWaiting {
        count: u32,
    },
    /// The step does not start, because its map is far enough ahead of a stream that it feeds.
    AheadOfStream,
    /// A composite whose items are running.
    Items {
        /// The noun for one of them: item, branch or iteration.
        noun: &'static str,
        open: u32,
        ended: u32,
        failed: u32,
        count: u32,
    },
    /// The step is ready and no worker takes it: its requirements, and what each worker lacks.
    Unschedulable {
        cpu_millis: u32,
        placement: Placement,
        /// If there are many workers, those that come closest to taking the step.
        workers: Vec<(Arc<str>, UnschedulableReason)>,
        /// The number of the other workers.
        omitted: usize,
    },
    /// Steps of the same run that became ready earlier.
    BehindSteps {
        ready: u32,
    },
    /// Runs that are served first: they have fewer leases, or the same number and are older.
    BehindRuns {
        runs: u32,
    },
    /// The agenda has not reached the step yet; the next entry continues it.
    Agenda,
    /// A reason of one step, in the reasons of a whole run.
    Step {
        path: Arc<str>,
        reason: Box<WaitReason>,
    },
    /// The number of steps that are omitted.
    MoreSteps {
        count: u64,
    },
}

/// Why one worker does not take a trial now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnschedulableReason {
    Suspended {
        since: LogTime,
    },
    Lost,
    /// The worker is being drained: it finishes its leases and gets no more.
    Draining,
    Unhealthy {
        reason: Arc<str>,
    },
    /// Steps of the namespace keep failing on this worker.
    Excluded(FailureSeries),
    /// The step has failed on this worker, and waits for another one until this time.
    Avoided {
        until: LogTime,
    },
    /// The worker is too small even when idle.
    InsufficientCpu {
        cpu_millis: u32,
    },
    /// The worker has a lease, and either that trial or the waiting one must run alone.
    Isolation,
    Busy {
        free: u64,
    },
    /// The worker has too little of a resource, even when idle.
    InsufficientResource {
        name: String,
        amount: u64,
    },
    /// Other trials occupy the resource.
    ResourceInUse {
        name: String,
        free: u64,
    },
    /// The worker has another value of this label, or no such label.
    LabelMismatch {
        key: String,
        value: Option<String>,
    },
    /// An external scheduler terminates the worker before the trial's time limit.
    Terminating {
        remaining: Span,
    },
    /// The worker keeps its free room for a trial that goes first.
    Reserved,
    /// The worker has room for one rank of a step with `nodes`, but too few others have.
    AwaitsPeers,
    /// The worker lacks nothing: the next entry grants the lease.
    Schedulable,
}

/// The reasons why a run, or its step at `path`, is not progressing. Whether a trial has started is
/// only as current as `running`. `why_held` is asked about a run that is held.
pub fn find_wait_reasons(
    state: &SchedulerState,
    running: &RunningTrials,
    run_no: RunNo,
    path: Option<&str>,
    why_held: &dyn Fn() -> Option<WaitReason>,
) -> Vec<WaitReason> {
    let Some(run_index) = state.runs.index_of(run_no) else {
        return vec![WaitReason::NoSuchRun];
    };
    let run = state.runs.get(run_index);
    if !run.is_live() {
        return vec![WaitReason::RunEnded { status: run.status }];
    }

    let mut reasons = Vec::new();
    if let Some(stop) = &run.stop {
        reasons.push(WaitReason::RunStopping {
            reason: stop.to_string().into(),
        });
    } else if let Some(by) = &run.paused_by {
        reasons.push(WaitReason::RunPaused { by: by.clone() });
    }

    let mut step = None;
    if let Some(path) = path {
        step = run.find_step(path);
        if step.is_none() {
            reasons.push(WaitReason::NoSuchStep);
            return reasons;
        }
    }

    match step {
        _ if run.quota_status == RunQuotaStatus::Queued => {
            reasons.extend(run_quota_reason(state, run))
        }
        _ if run.awaits_admission => reasons.extend(why_held()),
        _ if run.awaits_references() => {
            let references = run.context.fields.references.iter();
            let labels = references.map(|reference| reference.label()).collect();
            reasons.push(WaitReason::References { labels });
        }
        None => add_run_reasons(state, running, run, &mut reasons),
        Some(StepLocation::Row(row)) => add_node_reasons(state, running, run, row, &mut reasons),
        Some(StepLocation::Ended(node)) => reasons.push(ended_reason(run, &node)),
        Some(StepLocation::Unopened { group: group_no }) => {
            let group = run.groups.get(group_no);
            let noun = run.frame_noun(group);
            reasons.push(WaitReason::ItemPending {
                noun,
                open: group.open,
                next: group.first_queued().unwrap_or(group.next),
            });
            reasons.extend(throttle_reason(state, run, group_no));
        }
    }
    reasons
}

/// The limit that keeps a map from opening its next item.
fn throttle_reason(state: &SchedulerState, run: &RunRow, group: u32) -> Option<WaitReason> {
    let row = run.groups.get(group);
    let has_unopened_frames = row.next < row.count || row.first_queued().is_some();
    if !run.throttled_maps.contains(&group) || !has_unopened_frames || row.is_truncated() {
        return None;
    }
    let ruleset = &state.ruleset;
    Some(if run.open_steps >= u64::from(ruleset.run_open_steps) {
        WaitReason::OpenSteps {
            limit: ruleset.run_open_steps,
            namespace: None,
        }
    } else {
        let namespace = Some(run.namespace.clone());
        WaitReason::OpenSteps {
            limit: ruleset.namespace_open_steps,
            namespace,
        }
    })
}

/// Why a queued run has not been admitted.
fn run_quota_reason(state: &SchedulerState, run: &RunRow) -> Option<WaitReason> {
    let runs = state.runs.quotas.get(&run.namespace)?;
    let active = runs
        .counted
        .iter()
        .filter_map(|run| state.runs.index_of(*run));
    Some(WaitReason::RunQuota {
        namespace: run.namespace.clone(),
        limit: state.namespaces.quota(&run.namespace).live_runs?,
        active: active
            .take(RUNS_LISTED_MAX)
            .map(|run_index| state.runs.get(run_index).id.clone())
            .collect(),
        ahead: runs.queued.range(..run.number).count(),
    })
}

/// Reasons of the steps that wait for something other than another step.
fn add_run_reasons(
    state: &SchedulerState,
    running: &RunningTrials,
    run: &RunRow,
    reasons: &mut Vec<WaitReason>,
) {
    // Approvals have a limit of their own, so that busy steps cannot hide them.
    let approvals = run.awaiting_approval.iter().copied();
    let mut listed: SortedSet<u32> = approvals.take(STEPS_LISTED_MAX).collect();
    let listed_max = listed.len() + STEPS_LISTED_MAX;
    let mut omitted = 0;
    for row in rows_in_progress(run) {
        if listed.len() < listed_max && !run.awaiting_approval.contains(&row) {
            listed.insert(row);
        } else if !listed.contains(&row) {
            omitted += 1;
        }
        if omitted == OMITTED_COUNTED_MAX {
            break;
        }
    }

    for row in listed {
        let path: Arc<str> = run.path(row).into();
        let mut step_reasons = Vec::new();
        add_node_reasons(state, running, run, row, &mut step_reasons);
        reasons.extend(step_reasons.into_iter().map(|reason| WaitReason::Step {
            path: path.clone(),
            reason: Box::new(reason),
        }));
    }
    if omitted > 0 {
        reasons.push(WaitReason::MoreSteps { count: omitted });
    }
    if !run.agenda.is_empty() {
        reasons.push(WaitReason::Agenda);
    }
}

/// The rows of the steps that have not ended, and do not wait for another step.
fn rows_in_progress(run: &RunRow) -> impl Iterator<Item = u32> {
    let rows = run
        .frames
        .iter()
        .filter(|frame| !frame.is_free() && frame.remaining_nodes > 0)
        .flat_map(move |frame| {
            let section = run.graph.graph.section(frame.section);
            section.nodes().map(move |node_no| frame.row(node_no))
        });
    rows.filter(move |row| {
        let node = run.nodes.get(*row);
        let waits_for_upstream = node.status == NodeStatus::Waiting
            && !node.flags.has(NodeFlags::BACKOFF)
            && !run.waits.contains_key(row);
        !waits_for_upstream && !node.status.has_ended()
    })
}

fn ended_reason(run: &RunRow, node: &NodeSummary) -> WaitReason {
    WaitReason::Ended {
        status: node.status,
        cold_start: run.own_metadata(node).cold_start.clone(),
    }
}

fn add_node_reasons(
    state: &SchedulerState,
    running: &RunningTrials,
    run: &RunRow,
    row: u32,
    reasons: &mut Vec<WaitReason>,
) {
    let node = run.nodes.get(row);
    let attempt = run.current_attempt(row);
    match node.status {
        NodeStatus::Waiting => {
            if let Some(description) = run.describe_wait(row) {
                reasons.push(described_reason(run, row, description.into()));
            } else if let Some(timer) = node.backoff_timer() {
                reasons.push(backoff_reason(state, run, row, timer, attempt));
            } else {
                add_upstream_reasons(running, run, row, reasons);
            }
        }
        NodeStatus::Ready => add_ready_reasons(state, run, row, reasons),
        // A running composite is `Leased` too.
        NodeStatus::Leased => match node.group() {
            Some(group) => add_composite_reasons(state, run, group, reasons),
            None => reasons.extend(lease_reason(state, running, run, row, attempt)),
        },
        _ => reasons.push(ended_reason(run, &NodeSummary::from_row(node))),
    }

    if state.placer.waiting_leases.contains(&Fence(node.fence)) {
        let is_producer = run.produces_items(row);
        reasons.push(WaitReason::WaitingForSteps { is_producer });
    }
    if matches!(node.status, NodeStatus::Waiting | NodeStatus::Ready)
        && let Some(avoidance) = run.avoidances.get(&row)
        && let Some((worker, reason)) = &avoidance.last_staging_failure
    {
        let worker = state.workers.name(*worker).clone();
        reasons.push(WaitReason::StagingFailed {
            worker,
            reason: reason.clone(),
        });
    }
}

/// The reason of a step that waits for an approval, a time, a child run or its next poll.
fn described_reason(run: &RunRow, row: u32, description: Arc<str>) -> WaitReason {
    match run.approval_prompt(row) {
        Some(prompt) => WaitReason::Approval {
            description,
            prompt: Box::new(prompt),
        },
        None => WaitReason::Waiting { description },
    }
}

/// What delays the next attempt of a step: its backoff or a lost process, whichever ends later.
fn backoff_reason(
    state: &SchedulerState,
    run: &RunRow,
    row: u32,
    timer: u32,
    attempt: u32,
) -> WaitReason {
    let until = state.timers.rows.get(timer).deadline;
    match state.lost_processes.deadline(run, row) {
        Some(deadline) if deadline >= until => WaitReason::LostProcess {
            until: deadline,
            attempt,
        },
        _ => WaitReason::Backoff { until, attempt },
    }
}

/// What a leased task is doing; None if its lease is not live.
fn lease_reason(
    state: &SchedulerState,
    running: &RunningTrials,
    run: &RunRow,
    row: u32,
    attempt: u32,
) -> Option<WaitReason> {
    let fence = Fence(run.nodes.get(row).fence);
    if let Some(gang) = run.gangs.get(&row) {
        let phase = gang.phase();
        // Between the barrier and its start, rank 0 waits for the same things as any other trial.
        if phase != GangPhase::Running || running.contains(fence) {
            let awaited = state.awaited_ranks(gang);
            return Some(WaitReason::Ranks {
                phase,
                attempt,
                awaited,
            });
        }
    }

    let lease = state.leases.live(fence)?;
    let class = &state.placer.classes[lease.class];
    let pools = &state.placer.pools;
    if let Some(pool) = &class.pool
        && let Some(until) = pools.awaited_start(&run.namespace, pool, fence)
        && let Some(rate) = pools.rate(&run.namespace, pool)
    {
        let pool = pool.clone();
        return Some(WaitReason::PoolRate { pool, rate, until });
    }

    let has_started = running.contains(fence);
    let worker = state.workers.get(lease.worker);
    let granted = LogIndex(lease.granted_at);
    let reason = match &class.pool {
        Some(pool) if !has_started && pools.are_external => WaitReason::Pool {
            pool: pool.clone(),
            attempt,
            occupancy: None,
        },
        _ => WaitReason::Running {
            worker: worker.name.clone(),
            suspended_since: worker.suspended_since(state.leader_epoch),
            attempt,
            granted,
            has_started,
            local_input_bytes: state.local_input_bytes(run, row, lease.worker, granted),
            is_non_idempotent: class.guarantees.at_most_once,
        },
    };
    if has_started || class.placement.gpu_millis() == 0 {
        return Some(reason);
    }
    Some(WaitReason::Gpus {
        worker: worker.id.short(),
        fence,
        attempt,
        otherwise: Box::new(reason),
    })
}

/// Adds what a running composite waits for: its reducer, or its items.
fn add_composite_reasons(
    state: &SchedulerState,
    run: &RunRow,
    group_no: u32,
    reasons: &mut Vec<WaitReason>,
) {
    let group = run.groups.get(group_no);
    if group.is_reducing {
        // A reducer runs in an additional frame after the last item.
        if let Some(reducer) = run.frame_of_item(group_no, group.count - 1) {
            reasons.push(WaitReason::Upstream {
                step: run.path(reducer.first_row).into(),
                status: run.nodes.get(reducer.first_row).status,
            });
        }
        return;
    }

    reasons.push(WaitReason::Items {
        noun: run.frame_noun(group),
        open: group.open,
        ended: group.ended,
        failed: group.failed,
        count: group.frame_count(),
    });
    reasons.extend(throttle_reason(state, run, group_no));
}

/// Adds the steps before this one that have not ended.
fn add_upstream_reasons(
    running: &RunningTrials,
    run: &RunRow,
    row: u32,
    reasons: &mut Vec<WaitReason>,
) {
    let frame = run.frames.get(run.nodes.get(row).frame);
    let section = run.graph.graph.section(frame.section);
    let node_no = frame.node(row);
    let count_before = reasons.len();

    // A finalizer waits for its whole section, without an edge from each step.
    let waits_for_all = run
        .condition(row)
        .is_some_and(|condition| condition.ends_section);
    let is_upstream = |from: &NodeNo| {
        let is_step = !section.kind(*from).is_terminal() && *from != node_no;
        section.edges(*from).targets.contains(&node_no)
            || (waits_for_all && is_step && run.finalizer(frame.row(*from)).is_none())
    };

    let mut unfinished = section
        .nodes()
        .filter(is_upstream)
        .filter(|from| !run.nodes.get(frame.row(*from)).status.has_ended());
    for from in unfinished.by_ref().take(STEPS_LISTED_MAX) {
        let node = run.nodes.get(frame.row(from));
        // A task that is ready, or leased but not started, is shown to users as waiting.
        let is_idle =
            run.task_of(frame.row(from)).is_some() && !running.contains(Fence(node.fence));
        let status = if is_idle {
            NodeStatus::Waiting
        } else {
            node.status
        };
        let step = run.path(frame.row(from)).into();
        reasons.push(WaitReason::Upstream { step, status });
    }
    let count = unfinished.count();
    if count > 0 {
        reasons.push(WaitReason::MoreUpstream { count });
    }

    // All predecessors have ended, but the engine has yet to move the step on.
    if reasons.len() == count_before {
        reasons.push(WaitReason::Agenda);
    }
}

fn add_ready_reasons(
    state: &SchedulerState,
    run: &RunRow,
    row: u32,
    reasons: &mut Vec<WaitReason>,
) {
    let Some(task) = run.task_of(row) else { return };
    let queue = &run.queues[run.queue_index(row, task)];
    if queue.is_held {
        let count = queue.waiting_leases;
        reasons.push(WaitReason::TooManyWaiting { count });
        return;
    }
    if queue.backpressure == Backpressure::Holding {
        reasons.push(WaitReason::AheadOfStream);
        return;
    }
    let class_no = queue.class;
    if let Some(reason) = withheld_reason(state, run, row, class_no) {
        reasons.push(reason);
        return;
    }

    let class = &state.placer.classes[class_no];
    reasons.push(workers_reason(
        state,
        class_no,
        |worker| match unschedulable_reason(state, worker, class_no) {
            UnschedulableReason::Schedulable => {
                idle_worker_reason(state, run, row, class_no, worker)
            }
            reason => reason,
        },
    ));
    if shares_workers(state, &run.namespace, class_no) {
        reasons.push(WaitReason::FairShare {
            namespace: run.namespace.clone(),
            weight: state.namespaces.weight(&run.namespace),
        });
    }

    let ready = steps_ahead(run, row);
    if ready > 0 {
        reasons.push(WaitReason::BehindSteps { ready });
    }

    let runs = class
        .waiting
        .iter()
        .take_while(|head| head.run != run.number)
        .take(AHEAD_COUNTED_MAX as usize)
        .count() as u32;
    if runs > 0 {
        reasons.push(WaitReason::BehindRuns { runs });
    }
}

/// Why a ready step of this class is not leased, however idle the workers are.
fn withheld_reason(
    state: &SchedulerState,
    run: &RunRow,
    row: u32,
    class: ClassNo,
) -> Option<WaitReason> {
    if let Some((need, holders)) = state.kept_by_other_runs(class) {
        return Some(WaitReason::OtherRuns {
            needed: need.to_string(),
            holders: holders.clone(),
        });
    }
    if let Some(pool) = &state.placer.classes[class].pool
        && !state.placer.has_slot(class)
    {
        return Some(WaitReason::Pool {
            pool: pool.clone(),
            attempt: run.current_attempt(row),
            occupancy: Some(state.runs_in(&run.namespace).pool_occupancy(pool)),
        });
    }

    if let Some(until) = state.placer.next_turn_in_pool(class) {
        let pool = state.placer.classes[class].pool.clone()?;
        let rate = state.placer.pools.rate(&run.namespace, &pool)?;
        return Some(WaitReason::PoolRate { pool, rate, until });
    }
    if let Some(until) = state.held_after_restore(class) {
        return Some(WaitReason::Restored { until });
    }
    state.exhausted_quota(class).map(WaitReason::Quota)
}

/// The requirements of a class, with the obstacle on each of the most relevant workers.
fn workers_reason(
    state: &SchedulerState,
    class_no: ClassNo,
    obstacle: impl Fn(WorkerNo) -> UnschedulableReason,
) -> WaitReason {
    let class = &state.placer.classes[class_no];
    // Suitable workers come first, so a list without one means that none exists.
    let mut by_relevance = state
        .usable_workers(class_no, &class.namespace)
        .chain(state.fitting_workers(class_no))
        .chain(state.serving_workers(&class.namespace));
    let mut listed = SortedSet::new();
    while listed.len() < WORKERS_LISTED_MAX
        && let Some(worker) = by_relevance.next()
    {
        listed.insert(worker);
    }

    let describe = |worker: &WorkerNo| (state.workers.name(*worker).clone(), obstacle(*worker));
    WaitReason::Unschedulable {
        cpu_millis: class.cpu_millis(),
        placement: class.placement.clone(),
        workers: listed.iter().map(describe).collect(),
        omitted: state.placer.workers.count(&class.namespace).all - listed.len(),
    }
}

/// Why the step at `row` does not start on a worker that has room for it.
fn idle_worker_reason(
    state: &SchedulerState,
    run: &RunRow,
    row: u32,
    class: ClassNo,
    worker: WorkerNo,
) -> UnschedulableReason {
    if let Some(until) = state.avoided_until(run, row, class, worker) {
        UnschedulableReason::Avoided { until }
    } else if state.unclaimed_capacity(&state.placer.classes[class], worker) == 0 {
        UnschedulableReason::Reserved
    } else if state.placer.classes[class].placement.rank_count() > 1 {
        UnschedulableReason::AwaitsPeers
    } else {
        UnschedulableReason::Schedulable
    }
}

/// Whether another namespace that has leases or ready steps may use a worker of this class.
fn shares_workers(state: &SchedulerState, namespace: &Namespace, class: ClassNo) -> bool {
    let mut active = state.placer.accounts.keys();
    active.any(|other| other != namespace && state.usable_workers(class, other).next().is_some())
}

/// The number of steps before this one in its ready queue.
fn steps_ahead(run: &RunRow, row: u32) -> u32 {
    let mut count = 0;
    let mut previous = run.nodes.get(row).previous_in_queue();
    while let Some(ahead) = previous
        && count < AHEAD_COUNTED_MAX
    {
        count += 1;
        previous = run.nodes.get(ahead).previous_in_queue();
    }
    count
}

pub(super) fn unschedulable_reason(
    state: &SchedulerState,
    worker_no: WorkerNo,
    class_no: ClassNo,
) -> UnschedulableReason {
    let worker = state.workers.get(worker_no);
    let class = &state.placer.classes[class_no];
    let now = state.log_time();
    if let Some(since) = worker.suspended_since(state.leader_epoch) {
        UnschedulableReason::Suspended { since }
    } else if !worker.is_ready(state.leader_epoch) {
        UnschedulableReason::Lost
    } else if worker.is_draining {
        UnschedulableReason::Draining
    } else if let Some(reason) = permanent_reason(class, worker) {
        reason
    } else if let Some(reason) = &worker.unhealthy_reason {
        UnschedulableReason::Unhealthy {
            reason: state.redact_fault(&worker.namespaces, reason).into(),
        }
    } else if let Some(end) = worker.terminates_at()
        && !class.fits_lifetime(worker, now)
    {
        UnschedulableReason::Terminating {
            remaining: Span(end.0.saturating_sub(now.0)),
        }
    } else if let Some(series) = state.exclusion(&class.namespace, worker)
        && state.is_excluded(worker, class)
    {
        UnschedulableReason::Excluded(series.clone())
    } else if !state.is_compatible(worker, class) {
        UnschedulableReason::Isolation
    } else if state.unreserved_capacity(class_no, worker_no) == 0 {
        UnschedulableReason::Reserved
    } else if let Some((name, _)) = class
        .placement
        .whole_amounts()
        .find(|(name, _)| class.capacity_in(worker, name, worker.free_resource(name)) == 0)
    {
        UnschedulableReason::ResourceInUse {
            name: name.to_owned(),
            free: worker.free_resource(name),
        }
    } else if class.free_capacity(worker) == 0
        || worker.has_prefetched()
        || state.leases_left(worker, &class.namespace) == 0
    {
        UnschedulableReason::Busy {
            free: worker.free_cpu_millis_for(&class.namespace),
        }
    } else {
        UnschedulableReason::Schedulable
    }
}

/// Why a worker cannot run a trial of this class even when idle; None if it can.
fn permanent_reason(class: &SchedulingClass, worker: &WorkerRow) -> Option<UnschedulableReason> {
    if class.cpu_millis() > worker.cpu_millis {
        return Some(UnschedulableReason::InsufficientCpu {
            cpu_millis: worker.cpu_millis,
        });
    }

    if let Some(name) = class.lacking_resource(worker) {
        return Some(UnschedulableReason::InsufficientResource {
            name: name.to_owned(),
            amount: amount_of(&worker.resources, name),
        });
    }

    let (key, value) = class.mismatched_label(worker)?;
    Some(UnschedulableReason::LabelMismatch {
        key: key.to_owned(),
        value: value.map(str::to_owned),
    })
}

impl UnschedulableReason {
    /// Whether the worker could not run the trial even when idle.
    pub fn is_permanent(&self) -> bool {
        matches!(
            self,
            UnschedulableReason::InsufficientCpu { .. }
                | UnschedulableReason::InsufficientResource { .. }
                | UnschedulableReason::LabelMismatch { .. }
        )
    }
}

/// The tasks of a run that no current worker can ever run: one step per requirement, with what it
/// needs as [`WaitReason::Unschedulable`], or as [`WaitReason::Quota`] if it exceeds one.
pub fn unschedulable_steps(state: &SchedulerState, run: RunNo) -> Vec<(Arc<str>, WaitReason)> {
    let Some(run_index) = state.runs.index_of(run) else {
        return Vec::new();
    };
    let run = state.runs.get(run_index);
    let mut steps = Vec::new();
    for (index, queue) in run.queues.iter().enumerate() {
        let class = &state.placer.classes[queue.class];
        if let Some(quota) = state
            .exhausted_quota(queue.class)
            .filter(QuotaUsage::is_too_small)
        {
            steps.push((
                first_step(run, index as u32).into(),
                WaitReason::Quota(quota),
            ));
            continue;
        }

        // The first test is the cheaper one, and settles the usual case.
        if !state.has_usable_worker(queue.class)
            && state
                .fitting_workers(queue.class)
                .nth(state.workers_needed(queue.class) - 1)
                .is_none()
        {
            let reason = WaitReason::Unschedulable {
                cpu_millis: class.cpu_millis(),
                placement: class.placement.clone(),
                workers: Vec::new(),
                omitted: state.placer.workers.count(&run.namespace).all,
            };
            steps.push((first_step(run, index as u32).into(), reason));
        }
    }
    steps
}

/// The path of the first step whose trials wait in this queue.
fn first_step(run: &RunRow, queue: u32) -> String {
    let graph = &run.graph.graph;
    for (number, section) in (0..).map(SectionNo).zip(&graph.sections) {
        let uses_queue = |node: &NodeNo| match section.kind(*node) {
            NodeKind::Task(task) => run.queue_of[task.0 as usize] == queue,
            _ => false,
        };
        if let Some(node) = section.nodes().find(uses_queue) {
            return graph.path(number, node, &[]);
        }
    }
    String::new()
}
