//! Renders the state machine's reasons as messages.
//!
//! This is the text of `dagmar why`, and of the warnings at a submission. The state machine finds
//! out why a step is not running, as a [`WaitReason`]; this file only words it, for example as
//! "queued behind 2 other runs".

use std::sync::Arc;

use dagmar_history::logs::InspectionQueries;
use dagmar_interpreter::state::gang::GangPhase;
use dagmar_proto::v1;
use dagmar_run_log::watch::Explanation;
use dagmar_run_log::{NodeStatus, display};
use dagmar_scheduler::query::{
    AHEAD_COUNTED_MAX, AwaitedRank, OMITTED_COUNTED_MAX, QuotaResource, QuotaUsage,
    RunWithoutWorker, UnschedulableReason, WaitReason,
};
use dagmar_types::error::escape_invisible;
use dagmar_types::formatting::{
    format_bytes, format_count, format_cpus, format_gpus, format_span_short,
};
use dagmar_types::graph::{MEMORY, SecretLocation, format_amount, format_requirements};
use dagmar_types::ids::{Fence, ShortWorkerId};
use dagmar_types::pool::{self, PoolId, PoolOccupancy};
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::LogTime;

/// Whether the run is live or interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    Live,
    Interrupted,
}

/// Looks up the holders, as `RUN/STEP`, of the locks that local runs share across coordinators.
#[derive(Clone, Copy)]
pub struct LockHolders<'a> {
    pub(crate) of_pool: &'a dyn Fn(&PoolId) -> Option<PoolOccupancy>,
    /// Given the path of a step that waits for files, returns their holder and its file pattern.
    pub(crate) of_paths: &'a dyn Fn(&str) -> Option<(String, String)>,
    /// What the workers say about the [`gpu_queries`].
    pub(crate) of_gpus: &'a dyn Fn(ShortWorkerId, Fence) -> Option<v1::GpuWait>,
}

impl LockHolders<'static> {
    pub const NONE: Self = LockHolders {
        of_pool: &|_| None,
        of_paths: &|_| None,
        of_gpus: &|_, _| None,
    };
}

/// Asks workers about the trials that may be waiting for their GPUs.
pub fn gpu_queries(reasons: &[WaitReason]) -> InspectionQueries {
    let mut queries = InspectionQueries::new();
    for mut reason in reasons {
        if let WaitReason::Step { reason: inner, .. } = reason {
            reason = inner;
        }
        if let WaitReason::Gpus { worker, fence, .. } = reason {
            queries.entry(*worker).or_default().fences.push(fence.0);
        }
    }
    queries
}

/// Renders reasons; `now` is log time, for deadlines. Returns nothing for a step that does not
/// exist.
pub fn render_reasons(
    path: Option<&str>,
    reasons: Vec<WaitReason>,
    now: LogTime,
    liveness: Liveness,
    holders: LockHolders<'_>,
) -> Vec<Explanation> {
    let path: Arc<str> = path.unwrap_or_default().into();
    // If the run is paused, the state machine lists that reason first.
    let is_paused = matches!(reasons.first(), Some(WaitReason::RunPaused { .. }));
    let render = |reason| {
        let (path, reason) = match reason {
            WaitReason::Step { path, reason } => (path, *reason),
            reason => (path.clone(), reason),
        };
        match reason {
            WaitReason::NoSuchStep => None,
            // The process that was waiting has ended with the interruption.
            WaitReason::WaitingForSteps { .. } if liveness == Liveness::Interrupted => None,
            // While the run is paused, neither workers nor queues are what blocks a ready step.
            WaitReason::BehindSteps { .. }
            | WaitReason::BehindRuns { .. }
            | WaitReason::FairShare { .. }
                if is_paused =>
            {
                None
            }
            WaitReason::Unschedulable { .. } | WaitReason::Quota(_) if is_paused => Some(
                Explanation::new(path, "ready, waiting for the run to be resumed"),
            ),
            reason => Some(render_reason(path, reason, now, liveness, holders)),
        }
    };
    reasons.into_iter().filter_map(render).collect()
}

/// The message for a cluster without connected workers.
pub fn no_workers_message(has_any_joined: bool) -> String {
    if has_any_joined {
        "no worker is connected; the run will wait until one reconnects"
    } else {
        "no worker has joined yet that may run it; start one with: dagmar worker --join ADDRESS"
    }
    .to_owned()
}

/// The steps that no worker can run, one line each.
pub fn unschedulable_messages(steps: Vec<(Arc<str>, WaitReason)>) -> Vec<String> {
    steps
        .into_iter()
        .map(|(step, reason)| unschedulable_step_message(&format_step_path(&step), reason))
        .collect()
}

fn rank_detail(rank: &AwaitedRank) -> String {
    let contact = if rank.is_disconnected {
        ", which is out of contact"
    } else {
        ""
    };
    format!("rank {} on {}{contact}", rank.index, rank.worker)
}

fn unschedulable_step_message(step: &str, reason: WaitReason) -> String {
    match reason {
        WaitReason::Unschedulable {
            cpu_millis,
            placement,
            ..
        } => {
            let needs = format_requirements(cpu_millis, &placement);
            if placement.rank_count() > 1 {
                return format!(
                    "too few workers can run {step} (needs {needs}); the step will wait for more"
                );
            }
            format!(
                "no worker can run {step} (needs {needs}); the step will wait for a suitable \
                 worker"
            )
        }
        WaitReason::Quota(quota) => format!(
            "{step} {}; the step will wait until the quota is raised",
            quota_message(&quota)
        ),
        reason => format!("{step}: {}", reason_message(reason, LogTime::default())),
    }
}

/// Says what a worker must offer for a run to continue.
pub fn missing_worker_message(run: &RunWithoutWorker) -> String {
    let needs = format_requirements(run.cpu_millis, &run.placement);
    format!("a step needs {needs}, which no available worker offers")
}

/// The warning about a pool that steps of a submission use, and that is not defined.
pub fn undefined_pool_message(name: &str) -> String {
    format!(
        "pool `{name}` is not defined, so its steps will wait: {}",
        pool::set_command(name)
    )
}

fn pool_details(pool: &PoolId, occupancy: &PoolOccupancy) -> Vec<String> {
    const HOLDERS_MAX: usize = 10;
    let PoolOccupancy {
        size,
        rate,
        used,
        holders,
    } = occupancy;
    let set = pool::set_command(&pool.name);
    let mut details = match size {
        _ if pool.is_mutex => Vec::new(),
        None => vec![format!("the pool is not defined: {set}")],
        Some(0) => vec![format!("the pool has no slots: {set}")],
        Some(size) => vec![format!(
            "{used} of {} in use",
            format_count(u64::from(*size), "slot")
        )],
    };

    details.extend(rate.map(|rate| format!("steps start at a rate of at most {rate}")));
    details.extend(
        holders
            .iter()
            .take(HOLDERS_MAX)
            .map(|holder| format!("held by {holder}")),
    );
    // Slots can be in use without a named holder: a lost attempt keeps its slot for a while.
    let others = u64::from(*used).saturating_sub(holders.len().min(HOLDERS_MAX) as u64);
    if others > 0 && holders.len() > HOLDERS_MAX {
        details.push(format!("and {others} more"));
    } else if others > 0 {
        let lost = format_count(others, "lost attempt");
        details.push(format!("held by {lost} that may still be running"));
    }
    details
}

fn format_quota_amount(resource: QuotaResource, amount: u64) -> String {
    match resource {
        QuotaResource::Cpus => format_cpus(amount),
        QuotaResource::Gpus => format_gpus(amount),
        QuotaResource::Memory => format_amount(MEMORY, amount),
    }
}

fn quota_message(quota: &QuotaUsage) -> String {
    let [needed, limit] =
        [quota.needed, quota.limit].map(|amount| format_quota_amount(quota.resource, amount));
    let namespace = &quota.namespace;
    if quota.is_too_small() {
        format!("needs {needed}, but namespace {namespace} has a quota of {limit}")
    } else {
        format!("waiting for the quota of namespace {namespace}: {limit}")
    }
}

fn quota_details(quota: &QuotaUsage) -> Vec<String> {
    if quota.is_too_small() {
        let flag = match quota.resource {
            QuotaResource::Cpus => "--cpus N",
            QuotaResource::Gpus => "--gpus N",
            QuotaResource::Memory => "--memory SIZE",
        };
        let command = format!("dagmar namespace set {} {flag}", quota.namespace);
        return vec![format!(
            "request less in a new run, or ask an admin for: {command}"
        )];
    }

    let [used, needed, reserved] = [quota.used, quota.needed, quota.reserved]
        .map(|amount| format_quota_amount(quota.resource, amount));
    let mut details = vec![format!("{used} in use, and the step needs {needed}")];
    if quota.reserved > 0 {
        details.push(format!(
            "{reserved} reserved for a step that has waited longer"
        ));
    }
    details
}

fn render_reason(
    path: Arc<str>,
    reason: WaitReason,
    now: LogTime,
    liveness: Liveness,
    holders: LockHolders<'_>,
) -> Explanation {
    if let WaitReason::Gpus {
        worker,
        fence,
        attempt,
        otherwise,
    } = reason
    {
        return match (holders.of_gpus)(worker, fence) {
            Some(wait) => explain_gpu_wait(path, attempt, wait),
            None => render_reason(path, *otherwise, now, liveness, holders),
        };
    }

    // The state machine knows nothing of the locks that local runs take on files. If the attempt has
    // not started and waits for such a lock, that is the real reason.
    if let WaitReason::Running {
        attempt,
        has_started: false,
        ..
    }
    | WaitReason::Ranks {
        attempt,
        phase: GangPhase::Preparing,
        ..
    }
    | WaitReason::Pool { attempt, .. } = &reason
        && let Some((holder, pattern)) = (holders.of_paths)(&path)
    {
        let message = format!("attempt {attempt} is waiting for files in use by another run");
        let details = vec![format!("{holder} holds `{pattern}`")];
        return Explanation {
            details,
            ..Explanation::new(path, message)
        };
    }

    let details = reason_details(&reason, now, liveness, holders);
    let approval = match &reason {
        WaitReason::Approval { prompt, .. } => Some(prompt.clone()),
        _ => None,
    };
    let message = match liveness {
        Liveness::Live => reason_message(reason, now),
        Liveness::Interrupted => interrupted_message(reason, now),
    };

    Explanation {
        path,
        message,
        details,
        operator_details: Vec::new(),
        awaiting_approval: approval.is_some(),
        approval,
    }
}

fn explain_gpu_wait(path: Arc<str>, attempt: u32, wait: v1::GpuWait) -> Explanation {
    let user = if wait.devices.is_empty() {
        "another run"
    } else {
        "other programs"
    };
    let message = format!("attempt {attempt} is waiting for a GPU in use by {user}");
    let holders = wait.steps.iter().map(|step| format!("held by {step}"));
    Explanation {
        details: holders.chain(wait.devices).collect(),
        operator_details: wait.processes,
        ..Explanation::new(path, message)
    }
}

fn reason_details(
    reason: &WaitReason,
    now: LogTime,
    liveness: Liveness,
    holders: LockHolders<'_>,
) -> Vec<String> {
    match reason {
        WaitReason::Unschedulable {
            workers, omitted, ..
        } => unschedulable_details(workers, *omitted, now),
        WaitReason::Ended {
            cold_start: Some(cause),
            ..
        } => vec![display::cold_start(cause)],
        WaitReason::Ranks { awaited, .. } if liveness == Liveness::Live => {
            awaited.iter().map(rank_detail).collect()
        }
        WaitReason::Pool {
            pool, occupancy, ..
        } if liveness == Liveness::Live => {
            // Each local run has its own coordinator, so only the lock files show all holders.
            // Prefer them to the `occupancy` in the state, unless they show no use.
            let in_lock_files =
                (holders.of_pool)(pool).filter(|locks| locks.used > 0 || occupancy.is_none());
            match (&in_lock_files, occupancy) {
                // For local runs, an undefined pool is unlimited, so there is nothing to report.
                (Some(locks), _) if locks.size.is_none() => Vec::new(),
                (Some(known), _) | (None, Some(known)) => pool_details(pool, known),
                (None, None) => Vec::new(),
            }
        }
        WaitReason::Running {
            worker,
            suspended_since: Some(since),
            ..
        } if liveness == Liveness::Live => {
            let silence = format_seconds_between(now, *since);
            vec![format!("no contact with {worker} for {silence}")]
        }
        WaitReason::Running {
            worker,
            local_input_bytes: bytes @ 1..,
            ..
        } if liveness == Liveness::Live => {
            let size = format_bytes(*bytes);
            vec![format!("{worker} already had {size} of the input files")]
        }
        WaitReason::Quota(quota) => quota_details(quota),
        WaitReason::Held { active, ahead, .. } | WaitReason::RunQuota { active, ahead, .. } => {
            let mut details: Vec<_> = active
                .iter()
                .map(|run| format!("{run} is active"))
                .collect();
            if *ahead > 0 {
                let runs = format_count(*ahead as u64, "queued run");
                details.push(format!("{runs} will start first"));
            }
            details
        }
        _ => Vec::new(),
    }
}

fn unschedulable_details(
    workers: &[(Arc<str>, UnschedulableReason)],
    omitted: usize,
    now: LogTime,
) -> Vec<String> {
    let mut details: Vec<String> = workers
        .iter()
        .map(|(name, obstacle)| format!("{name}: {}", obstacle_message(obstacle, now)))
        .collect();
    if omitted > 0 {
        details.push(format!(
            "and {}",
            format_count(omitted as u64, "more worker")
        ));
    }
    if !workers.is_empty()
        && workers
            .iter()
            .all(|(_, obstacle)| needs_another_worker(obstacle))
    {
        details.push(
            "add a suitable worker, or lower the requirements and start a new run".to_owned(),
        );
    }
    details
}

/// Whether the step needs another worker. A missing secret does not count, because its message
/// already says how to add the secret.
fn needs_another_worker(obstacle: &UnschedulableReason) -> bool {
    let lacks_secret = match obstacle {
        UnschedulableReason::LabelMismatch { key, .. } => SecretLocation::from_label(key).is_some(),
        _ => false,
    };
    obstacle.is_permanent() && !lacks_secret
}

/// Like [`reason_message`], for a run whose attempts are no longer running.
fn interrupted_message(reason: WaitReason, now: LogTime) -> String {
    match reason {
        WaitReason::Running {
            attempt,
            has_started: true,
            is_non_idempotent: true,
            ..
        } => format!(
            "attempt {attempt} was interrupted and must not run twice; it will fail when the run \
             resumes"
        ),
        WaitReason::Running {
            attempt,
            has_started: true,
            ..
        } => format!("attempt {attempt} was interrupted; it will restart when the run resumes"),
        WaitReason::Upstream {
            step,
            status: NodeStatus::Leased,
        } => {
            let step = format_step_path(&step);
            format!("waiting for {step} (interrupted)")
        }
        WaitReason::Running { attempt, .. }
        | WaitReason::Ranks { attempt, .. }
        | WaitReason::Pool { attempt, .. } => {
            format!("attempt {attempt} will start when the run resumes")
        }
        reason => reason_message(reason, now),
    }
}

fn reason_message(reason: WaitReason, now: LogTime) -> String {
    match reason {
        WaitReason::NoSuchRun => "run not found".to_owned(),
        WaitReason::NoSuchStep => "step not found in this run".to_owned(),
        WaitReason::RunEnded { status } => {
            format!("the run has ended: {}", display::run_status_label(status))
        }
        WaitReason::References { labels } => format!(
            "waiting for the results of {}; this lasts while one of them is being rebuilt, or the \
             store is unavailable",
            labels.join(", ")
        ),
        WaitReason::RunPaused { by } => {
            format!(
                "the run is {}: running steps finish, and no new steps start",
                display::paused(&by)
            )
        }
        WaitReason::Held { reason, .. } => format!("the run is queued: {reason}"),
        WaitReason::RunQuota {
            namespace, limit, ..
        } => {
            let runs = format_count(limit, "run");
            format!("the run is queued: namespace {namespace} has reached its quota of {runs}")
        }
        WaitReason::Quota(quota) => quota_message(&quota),
        WaitReason::PoolRate { pool, rate, until } => format!(
            "waiting for the {pool}, whose rate is {rate}; its next step starts in {}",
            format_seconds_between(until, now)
        ),
        WaitReason::WaitingForSteps { is_producer } => {
            let awaited = if is_producer { "consumers" } else { "calls" };
            format!("waiting for its {awaited}, and using no CPUs meanwhile")
        }
        WaitReason::OtherRuns { needed, holders } => {
            format!("waiting for {needed}, held by {}", holders.join(", "))
        }
        WaitReason::TooManyWaiting { count } => format!(
            "queued behind {} waiting for calls or consumers; with lower `cpus`, more can wait at \
             once",
            format_count(u64::from(count), "similar step")
        ),
        WaitReason::AheadOfStream => {
            "waiting for the stream that reads the results of its map to catch up".to_owned()
        }
        WaitReason::FairShare { namespace, weight } => {
            format!(
                "free slots are divided by fair share; namespace {namespace} has weight {weight}"
            )
        }
        WaitReason::RunStopping { reason } => format!("the run is stopping: {reason}"),
        WaitReason::Ended { status, .. } => {
            format!("the step has ended: {}", display::node_status_label(status))
        }
        WaitReason::Upstream { step, status } => {
            let step = format_step_path(&step);
            format!(
                "waiting for {step} ({})",
                display::node_status_label(status)
            )
        }
        WaitReason::MoreUpstream { count } => {
            format!("waiting for {}", format_count(count as u64, "more step"))
        }
        WaitReason::ItemPending { noun, open, next } => {
            let open = format_count(u64::from(open), noun);
            format!("waiting for a free slot: {open} in progress, {noun} {next} is next")
        }
        WaitReason::OpenSteps { limit, namespace } => {
            let owner = namespace.map_or("the run".to_owned(), |name| format!("namespace {name}"));
            format!("further items wait: {owner} has reached its limit of {limit} open steps")
        }
        WaitReason::Backoff { until, attempt } => {
            format!(
                "attempt {attempt} starts in {}",
                format_seconds_between(until, now)
            )
        }
        WaitReason::LostProcess { until, attempt } => format!(
            "attempt {attempt} starts in {}: the step is exclusive, and its lost process may still \
             be running",
            format_seconds_between(until, now)
        ),
        WaitReason::Restored { until } => format!(
            "can start in {}: the step is exclusive, and a process from before the restore may \
             still be running",
            format_seconds_between(until, now)
        ),
        WaitReason::StagingFailed { worker, reason } => {
            format!(
                "could not start on worker {worker}: {}",
                escape_invisible(&reason)
            )
        }
        WaitReason::Running {
            worker,
            attempt,
            has_started: false,
            ..
        } => {
            format!("attempt {attempt} is queued on worker {worker}")
        }
        WaitReason::Running {
            worker, attempt, ..
        } => {
            format!("attempt {attempt} is running on worker {worker}")
        }
        WaitReason::Approval { description, .. } | WaitReason::Waiting { description } => {
            description.to_string()
        }
        WaitReason::Gpus { otherwise, .. } => reason_message(*otherwise, now),
        WaitReason::Pool { pool, attempt, .. } => {
            format!("attempt {attempt} is waiting for the {pool}")
        }
        WaitReason::Items {
            noun,
            open,
            ended,
            failed,
            count,
        } => {
            let items = format_count(u64::from(count), noun);
            format!("{ended} of {items} finished ({failed} failed), {open} in progress")
        }
        WaitReason::Unschedulable {
            cpu_millis,
            placement,
            workers,
            ..
        } if workers.is_empty() => {
            format!(
                "needs {}, but no worker has joined that may run it",
                format_requirements(cpu_millis, &placement)
            )
        }
        WaitReason::Unschedulable {
            cpu_millis,
            placement,
            workers,
            ..
        } => {
            let needs = format_requirements(cpu_millis, &placement);
            if placement.rank_count() > 1 {
                format!("waiting for {needs} at the same time")
            } else if workers.iter().any(|(_, obstacle)| !obstacle.is_permanent()) {
                format!("waiting for a worker with {needs}")
            } else {
                format!("no worker has {needs} (E0217)")
            }
        }
        WaitReason::BehindSteps {
            ready: AHEAD_COUNTED_MAX,
        } => format!("queued behind at least {AHEAD_COUNTED_MAX} steps of this run"),
        WaitReason::BehindRuns {
            runs: AHEAD_COUNTED_MAX,
        } => format!("queued behind at least {AHEAD_COUNTED_MAX} other runs"),
        WaitReason::BehindSteps { ready } => {
            let steps = format_count(u64::from(ready), "step");
            format!("queued behind {steps} of this run")
        }
        WaitReason::Ranks { phase, attempt, .. } => match phase {
            GangPhase::Preparing => {
                format!("attempt {attempt} starts when these ranks have their inputs")
            }
            GangPhase::Running => format!("attempt {attempt} is running"),
            GangPhase::Stopping => {
                format!("attempt {attempt} ends when these ranks have stopped or are lost")
            }
        },
        WaitReason::BehindRuns { runs: 1 } => "queued behind 1 other run".to_owned(),
        WaitReason::BehindRuns { runs } => format!("queued behind {runs} other runs"),
        WaitReason::Agenda => "waiting to be scheduled".to_owned(),
        // `render_reasons` unwraps this variant before it gets here.
        WaitReason::Step { .. } => String::new(),
        WaitReason::MoreSteps { count: 1 } => "1 more step is waiting".to_owned(),
        WaitReason::MoreSteps {
            count: OMITTED_COUNTED_MAX,
        } => format!("at least {OMITTED_COUNTED_MAX} more steps are waiting"),
        WaitReason::MoreSteps { count } => format!("{count} more steps are waiting"),
    }
}

fn obstacle_message(obstacle: &UnschedulableReason, now: LogTime) -> String {
    match obstacle {
        UnschedulableReason::Suspended { since } => {
            format!("no contact for {}", format_seconds_between(now, *since))
        }
        UnschedulableReason::Lost => "lost".to_owned(),
        UnschedulableReason::Draining => "draining".to_owned(),
        UnschedulableReason::Unhealthy { reason } => {
            format!("unhealthy: {}", escape_invisible(reason))
        }
        UnschedulableReason::Excluded(series) => format!(
            "excluded after {} failures in a row; the last was {}",
            series.count,
            escape_invisible(&series.latest_error)
        ),
        UnschedulableReason::Avoided { until } => {
            format!(
                "the step failed here; waiting up to {} for another worker",
                format_seconds_between(*until, now)
            )
        }
        UnschedulableReason::InsufficientCpu { cpu_millis } => {
            format!("has only {}", format_cpus(u64::from(*cpu_millis)))
        }
        UnschedulableReason::Busy { free } => format!("has {} free", format_cpus(*free)),
        UnschedulableReason::InsufficientResource { name, amount: 0 } => {
            format!("has no `{name}` resource")
        }
        UnschedulableReason::InsufficientResource { name, amount } => {
            format!("has only {}", format_amount(name, *amount))
        }
        UnschedulableReason::ResourceInUse { name, free } => {
            format!("has {} free", format_amount(name, *free))
        }
        UnschedulableReason::LabelMismatch { key, value: None } => {
            match SecretLocation::from_label(key) {
                Some((SecretLocation::Variable, name)) => {
                    format!(
                        "has no secret `{name}`: set this variable and restart the worker with \
                         `--secret {name}`"
                    )
                }
                Some((SecretLocation::File, name)) => format!(
                    "has no secret `{name}`: add a file with this name to the secrets directory \
                     and restart the worker"
                ),
                None => format!("has no label `{key}`"),
            }
        }
        UnschedulableReason::LabelMismatch {
            key,
            value: Some(value),
        } => {
            format!("has label {key}={value}")
        }
        UnschedulableReason::Terminating { remaining } => {
            format!("shuts down in {}", format_span_short(*remaining))
        }
        UnschedulableReason::Isolation => {
            "busy, and a step must run alone after repeated crashes".to_owned()
        }
        UnschedulableReason::Reserved => {
            "reserved for a step that is more urgent or has waited longer".to_owned()
        }
        UnschedulableReason::AwaitsPeers => "has room for one rank".to_owned(),
        UnschedulableReason::Schedulable => "about to start the step".to_owned(),
    }
}

fn format_seconds_between(later: LogTime, earlier: LogTime) -> String {
    let tenths = later.0.saturating_sub(earlier.0) / 100_000;
    format!("{}.{} s", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use dagmar_types::graph::Placement;
    use dagmar_types::ids::LogIndex;

    use super::*;

    #[track_caller]
    fn check(reason: WaitReason, expected: &str, details: &[&str]) {
        let holders = LockHolders {
            of_pool: &|_| {
                Some(PoolOccupancy {
                    size: Some(1),
                    rate: None,
                    used: 1,
                    holders: vec!["other-run/load".to_owned()],
                })
            },
            of_paths: &|_| None,
            of_gpus: &|_, _| None,
        };
        let now = LogTime(5_000_000);
        let rendered = &render_reasons(Some("fit"), vec![reason], now, Liveness::Live, holders)[0];
        assert_eq!(
            (rendered.message.as_str(), &*rendered.path),
            (expected, "fit")
        );
        assert_eq!(rendered.details, details);
    }

    #[test]
    fn messages_distinguish_singular_and_plural() {
        check(
            WaitReason::BehindSteps { ready: 1 },
            "queued behind 1 step of this run",
            &[],
        );
        check(
            WaitReason::BehindSteps { ready: 2 },
            "queued behind 2 steps of this run",
            &[],
        );
        check(
            WaitReason::BehindRuns { runs: 1 },
            "queued behind 1 other run",
            &[],
        );
        check(
            WaitReason::MoreSteps { count: 1 },
            "1 more step is waiting",
            &[],
        );
        check(
            WaitReason::Items {
                noun: "item",
                open: 1,
                ended: 1,
                failed: 0,
                count: 2,
            },
            "1 of 2 items finished (0 failed), 1 in progress",
            &[],
        );
        check(
            WaitReason::Items {
                noun: "branch",
                open: 2,
                ended: 0,
                failed: 0,
                count: 2,
            },
            "0 of 2 branches finished (0 failed), 2 in progress",
            &[],
        );
    }

    #[test]
    fn the_holder_of_a_mutex_is_named() {
        check(
            WaitReason::Pool {
                pool: PoolId::mutex("db"),
                attempt: 1,
                occupancy: None,
            },
            "attempt 1 is waiting for the mutex `db`",
            &["held by other-run/load"],
        );
    }

    #[test]
    fn unmet_requirements_are_listed_per_worker() {
        let workers = vec![
            ("a".into(), UnschedulableReason::Busy { free: 500 }),
            (
                "b".into(),
                UnschedulableReason::InsufficientCpu { cpu_millis: 1_000 },
            ),
            (
                "c".into(),
                UnschedulableReason::Suspended {
                    since: LogTime(2_000_000),
                },
            ),
        ];
        let placement = Placement::default();
        check(
            WaitReason::Unschedulable {
                cpu_millis: 1_500,
                placement: placement.clone(),
                workers,
                omitted: 0,
            },
            "waiting for a worker with 1.5 CPUs",
            &[
                "a: has 0.5 CPUs free",
                "b: has only 1 CPU",
                "c: no contact for 3.0 s",
            ],
        );
        check(
            WaitReason::Unschedulable {
                cpu_millis: 16_000,
                placement,
                workers: vec![(
                    "a".into(),
                    UnschedulableReason::InsufficientCpu { cpu_millis: 2_000 },
                )],
                omitted: 0,
            },
            "no worker has 16 CPUs (E0217)",
            &[
                "a: has only 2 CPUs",
                "add a suitable worker, or lower the requirements and start a new run",
            ],
        );
        let placement = Placement {
            amounts: vec![("gpus".to_owned(), 2), ("memory".to_owned(), 4_000_000_000)],
            requires: vec![("zone".to_owned(), "a".to_owned())],
            priority: 0,
            nodes: None,
        };
        let workers = vec![
            (
                "a".into(),
                UnschedulableReason::InsufficientResource {
                    name: "gpus".to_owned(),
                    amount: 0,
                },
            ),
            (
                "b".into(),
                UnschedulableReason::ResourceInUse {
                    name: "memory".to_owned(),
                    free: 500_000_000,
                },
            ),
            (
                "c".into(),
                UnschedulableReason::LabelMismatch {
                    key: "zone".to_owned(),
                    value: Some("b".to_owned()),
                },
            ),
            (
                "d".into(),
                UnschedulableReason::LabelMismatch {
                    key: "zone".to_owned(),
                    value: None,
                },
            ),
        ];
        check(
            WaitReason::Unschedulable {
                cpu_millis: 1_000,
                placement,
                workers,
                omitted: 0,
            },
            "waiting for a worker with 1 CPU, 2 GPUs, 4.0 GB of memory and zone=a",
            &[
                "a: has no `gpus` resource",
                "b: has 500.0 MB of memory free",
                "c: has label zone=b",
                "d: has no label `zone`",
            ],
        );
        let until = LogTime(7_250_000);
        check(
            WaitReason::Backoff { until, attempt: 2 },
            "attempt 2 starts in 2.2 s",
            &[],
        );
        let mut running = WaitReason::Running {
            worker: "a".into(),
            attempt: 1,
            granted: LogIndex(3),
            has_started: true,
            is_non_idempotent: false,
            local_input_bytes: 3 << 30,
            suspended_since: None,
        };
        let files = "a already had 3.2 GB of the input files";
        check(
            running.clone(),
            "attempt 1 is running on worker a",
            &[files],
        );
        let WaitReason::Running {
            suspended_since: away_since,
            ..
        } = &mut running
        else {
            return;
        };

        *away_since = Some(LogTime(3_000_000));
        check(
            running,
            "attempt 1 is running on worker a",
            &["no contact with a for 2.0 s"],
        );
    }
}
