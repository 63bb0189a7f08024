//! Renders the state machine's reasons as messages.

use std::sync::Arc;

use dagmar_common::error::escape_invisible;
use dagmar_common::graph::SecretLocation;
use dagmar_common::record::NodeStatus;
use dagmar_common::record::display::{
    self, format_amount, format_count, format_cpus, format_requirements,
};
use dagmar_common::record::watch::Explanation;
use dagmar_common::step_path::format_step_path;
use dagmar_common::time::LogTime;
use dagmar_coordinator_core::query::{UnschedulableReason, WaitReason};

/// Whether the run is live or interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    Live,
    Interrupted,
}

/// Looks up the holders, as `RUN/STEP`, of the locks that local runs share across coordinators.
#[derive(Clone, Copy)]
pub struct LockHolders<'a> {
    pub of_mutex: &'a dyn Fn(&str) -> Option<String>,
    /// Takes the waiting step, and also returns the pattern that is held.
    pub of_paths: &'a dyn Fn(&str) -> Option<(String, String)>,
}

impl LockHolders<'static> {
    pub const NONE: Self = LockHolders { of_mutex: &|_| None, of_paths: &|_| None };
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
    let is_paused = matches!(reasons.first(), Some(WaitReason::RunPaused { .. }));
    let render = |reason| {
        let (path, reason) = match reason {
            WaitReason::Step { path, reason } => (path, *reason),
            reason => (path.clone(), reason),
        };
        match reason {
            WaitReason::NoSuchStep => None,
            // While the run is paused, neither workers nor queues are what blocks a ready step.
            WaitReason::BehindSteps { .. } | WaitReason::BehindRuns { .. } if is_paused => None,
            WaitReason::Unschedulable { .. } if is_paused => {
                Some(Explanation::new(path, "it is ready, and waits for the end of the pause"))
            }
            reason => Some(render_reason(path, reason, now, liveness, holders)),
        }
    };
    reasons.into_iter().filter_map(render).collect()
}

/// The message for a cluster without connected workers.
pub fn no_workers_message(has_any_joined: bool) -> String {
    if has_any_joined {
        "no worker is connected now; the run waits until one is back"
    } else {
        "no worker has joined yet; the run waits for one: dagmar worker --join ADDRESS"
    }
    .to_owned()
}

/// The steps that no worker can run, one line each.
pub fn unschedulable_messages(steps: Vec<(Arc<str>, WaitReason)>) -> Vec<String> {
    let line = |(step, reason)| match reason {
        WaitReason::Unschedulable { cpu_millis, placement, .. } => {
            let needs = format_requirements(cpu_millis, &placement);
            format!("no worker can run {step} now: it needs {needs}; it waits until one can")
        }
        reason => format!("{step}: {}", reason_message(reason, LogTime::default())),
    };
    steps.into_iter().map(|(step, reason)| line((format_step_path(&step), reason))).collect()
}

fn render_reason(
    path: Arc<str>,
    reason: WaitReason,
    now: LogTime,
    liveness: Liveness,
    holders: LockHolders<'_>,
) -> Explanation {
    if let WaitReason::Running { attempt, has_started: false, .. }
    | WaitReason::Mutex { attempt, .. } = &reason
        && let Some((holder, pattern)) = (holders.of_paths)(&path)
    {
        let message = format!("attempt {attempt} waits for files that another run uses");
        let details = vec![format!("{holder} holds `{pattern}`")];
        return Explanation { path, message, details, awaiting_approval: false };
    }
    let details = match &reason {
        WaitReason::Unschedulable { workers, .. } => {
            let mut details: Vec<String> = workers
                .iter()
                .map(|(name, obstacle)| format!("{name}: {}", unschedulable_message(obstacle, now)))
                .collect();
            let lacks_secret = |obstacle: &UnschedulableReason| match obstacle {
                UnschedulableReason::LabelMismatch { key, .. } => {
                    SecretLocation::from_label(key).is_some()
                }
                _ => false,
            };
            // A worker that lacks a secret has already been given instructions.
            let is_unfixable =
                |obstacle: &UnschedulableReason| obstacle.is_permanent() && !lacks_secret(obstacle);
            if !workers.is_empty() && workers.iter().all(|(_, obstacle)| is_unfixable(obstacle)) {
                details.push("ask for less and run it anew; till then it waits".to_owned());
            }
            details
        }
        WaitReason::Mutex { name, holder: known_holder, .. } if liveness == Liveness::Live => {
            // The lock's file knows the trials of other coordinators too.
            let holder =
                (holders.of_mutex)(name).or_else(|| known_holder.as_deref().map(str::to_owned));
            holder.map(|holder| format!("{holder} holds it")).into_iter().collect()
        }
        WaitReason::Running { worker, suspended_since: Some(since), .. }
            if liveness == Liveness::Live =>
        {
            vec![format!("{worker} was not heard of for {}", format_seconds_between(now, *since))]
        }
        WaitReason::Running { worker, local_input_bytes: bytes @ 1.., .. }
            if liveness == Liveness::Live =>
        {
            vec![format!("{worker} had {} of its files already", display::format_bytes(*bytes))]
        }
        _ => Vec::new(),
    };
    let awaiting_approval = matches!(reason, WaitReason::Approval { .. });
    let message = match reason {
        WaitReason::Running { attempt, has_started: true, is_non_idempotent: true, .. }
            if liveness == Liveness::Interrupted =>
        {
            format!(
                "attempt {attempt} was interrupted and may not be started twice; it fails when \
                 the run goes on"
            )
        }
        WaitReason::Running { attempt, has_started: true, .. }
            if liveness == Liveness::Interrupted =>
        {
            format!("attempt {attempt} was interrupted; it begins again when the run goes on")
        }
        WaitReason::Upstream { step, status: NodeStatus::Leased }
            if liveness == Liveness::Interrupted =>
        {
            let step = format_step_path(&step);
            format!("it waits for {step}, which was interrupted")
        }
        WaitReason::Running { attempt, .. } | WaitReason::Mutex { attempt, .. }
            if liveness == Liveness::Interrupted =>
        {
            format!("attempt {attempt} had not begun; it begins when the run goes on")
        }
        reason => reason_message(reason, now),
    };
    Explanation { path, message, details, awaiting_approval }
}

fn reason_message(reason: WaitReason, now: LogTime) -> String {
    match reason {
        WaitReason::NoSuchRun => "there is no such run".to_owned(),
        WaitReason::NoSuchStep => "there is no such step in this run".to_owned(),
        WaitReason::RunEnded { status } => {
            format!("the run has ended: {}", display::run_status_label(status))
        }
        WaitReason::RunPaused { by } => {
            format!("the run is {}: steps that run end, and no other begins", display::paused(&by))
        }
        WaitReason::RunStopping { reason } => format!("the run is being stopped: {reason}"),
        WaitReason::Ended { status } => {
            format!("it has ended: {}", display::node_status_label(status))
        }
        WaitReason::Upstream { step, status } => {
            let step = format_step_path(&step);
            format!("it waits for {step}, which is {}", display::node_status_label(status))
        }
        WaitReason::ItemPending { noun, open, next } => {
            let open = format_count(u64::from(open), noun);
            format!("its {noun} waits for a place: {open} at work, {noun} {next} is next")
        }
        WaitReason::Backoff { until, attempt } => {
            format!("attempt {attempt} begins in {}", format_seconds_between(until, now))
        }
        WaitReason::Running { worker, attempt, has_started: false, .. } => {
            format!("attempt {attempt} waits on worker {worker} for its turn")
        }
        WaitReason::Running { worker, attempt, .. } => {
            format!("attempt {attempt} runs on worker {worker}")
        }
        WaitReason::Approval { prompt } => format!("it {prompt}"),
        WaitReason::Mutex { name, attempt, .. } => {
            format!("attempt {attempt} waits for the mutex `{name}`")
        }
        WaitReason::Items { noun, open, ended, failed, count } => {
            let items = format_count(u64::from(count), noun);
            let have = if ended == 1 { "has" } else { "have" };
            let are = if open == 1 { "is" } else { "are" };
            format!("{ended} of {items} {have} ended, {failed} of them failed; {open} {are} open")
        }
        WaitReason::Unschedulable { cpu_millis, placement, workers } if workers.is_empty() => {
            format!(
                "it needs {}, and there is no worker",
                format_requirements(cpu_millis, &placement)
            )
        }
        WaitReason::Unschedulable { cpu_millis, placement, workers } => {
            let needs = format_requirements(cpu_millis, &placement);
            if workers.iter().any(|(_, obstacle)| !obstacle.is_permanent()) {
                format!("it needs {needs} on one worker")
            } else {
                format!("no worker can run it: it needs {needs} on one (E0217)")
            }
        }
        WaitReason::BehindSteps { ready } => {
            let steps = format_count(u64::from(ready), "step");
            format!("{steps} of this run became ready before it")
        }
        WaitReason::BehindRuns { runs: 1 } => "1 other run is served first".to_owned(),
        WaitReason::BehindRuns { runs } => format!("{runs} other runs are served first"),
        WaitReason::Agenda => "its turn on the agenda has not come yet".to_owned(),
        WaitReason::Step { .. } => String::new(),
        WaitReason::MoreSteps { count: 1 } => "1 more step waits".to_owned(),
        WaitReason::MoreSteps { count } => format!("{count} more steps wait"),
    }
}

fn unschedulable_message(obstacle: &UnschedulableReason, now: LogTime) -> String {
    match obstacle {
        UnschedulableReason::Suspended { since } => {
            format!("not heard of for {}", format_seconds_between(now, *since))
        }
        UnschedulableReason::Lost => "lost".to_owned(),
        UnschedulableReason::Draining => "gets no more work: it is being drained".to_owned(),
        UnschedulableReason::Unhealthy { reason } => {
            format!("unhealthy: {}", escape_invisible(reason))
        }
        UnschedulableReason::Avoided { until } => {
            format!(
                "the step failed there; it waits up to {} for another",
                format_seconds_between(*until, now)
            )
        }
        UnschedulableReason::InsufficientCpu { cpu_millis } => {
            format!("has {} in all", format_cpus(u64::from(*cpu_millis)))
        }
        UnschedulableReason::Busy { free } => format!("has {} free", format_cpus(*free)),
        UnschedulableReason::InsufficientResource { name, amount: 0 } => format!("has no {name}"),
        UnschedulableReason::InsufficientResource { name, amount } => {
            format!("has {} in all", format_amount(name, *amount))
        }
        UnschedulableReason::ResourceInUse { name, free } => {
            format!("has {} free", format_amount(name, *free))
        }
        UnschedulableReason::LabelMismatch { key, value: None } => {
            match SecretLocation::from_label(key) {
                Some((SecretLocation::Variable, name)) => {
                    format!(
                        "has no secret `{name}`: start it with this variable and `--secret {name}`"
                    )
                }
                Some((SecretLocation::File, name)) => format!(
                    "has no secret `{name}`: put a file of this name into its folder of secrets, and \
                 start it again"
                ),
                None => format!("has no label `{key}`"),
            }
        }
        UnschedulableReason::LabelMismatch { key, value: Some(value) } => {
            format!("is {key}={value}")
        }
        UnschedulableReason::Terminating { remaining } => {
            format!("ends in {}", display::format_span_short(*remaining))
        }
        UnschedulableReason::Reserved => "kept for a step that has waited longer".to_owned(),
        UnschedulableReason::Schedulable => "takes it with the next entry".to_owned(),
    }
}

fn format_seconds_between(later: LogTime, earlier: LogTime) -> String {
    let tenths = later.0.saturating_sub(earlier.0) / 100_000;
    format!("{}.{} s", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use dagmar_common::graph::Placement;
    use dagmar_common::ids::LogIndex;

    use super::*;

    #[track_caller]
    fn check(reason: WaitReason, expected: &str, details: &[&str]) {
        let holders =
            LockHolders { of_mutex: &|_| Some("other-run/load".to_owned()), of_paths: &|_| None };
        let now = LogTime(5_000_000);
        let rendered = &render_reasons(Some("fit"), vec![reason], now, Liveness::Live, holders)[0];
        assert_eq!((rendered.message.as_str(), &*rendered.path), (expected, "fit"));
        assert_eq!(rendered.details, details);
    }

    #[test]
    fn messages_distinguish_singular_and_plural() {
        check(
            WaitReason::BehindSteps { ready: 1 },
            "1 step of this run became ready before it",
            &[],
        );
        check(
            WaitReason::BehindSteps { ready: 2 },
            "2 steps of this run became ready before it",
            &[],
        );
        check(WaitReason::BehindRuns { runs: 1 }, "1 other run is served first", &[]);
        check(WaitReason::MoreSteps { count: 1 }, "1 more step waits", &[]);
        check(
            WaitReason::Items { noun: "item", open: 1, ended: 1, failed: 0, count: 2 },
            "1 of 2 items has ended, 0 of them failed; 1 is open",
            &[],
        );
        check(
            WaitReason::Items { noun: "branch", open: 2, ended: 0, failed: 0, count: 2 },
            "0 of 2 branches have ended, 0 of them failed; 2 are open",
            &[],
        );
    }

    #[test]
    fn the_holder_of_a_mutex_is_named() {
        check(
            WaitReason::Mutex { name: "db".into(), attempt: 1, holder: None },
            "attempt 1 waits for the mutex `db`",
            &["other-run/load holds it"],
        );
    }

    #[test]
    fn unmet_requirements_are_listed_per_worker() {
        let workers = vec![
            ("a".into(), UnschedulableReason::Busy { free: 500 }),
            ("b".into(), UnschedulableReason::InsufficientCpu { cpu_millis: 1_000 }),
            ("c".into(), UnschedulableReason::Suspended { since: LogTime(2_000_000) }),
        ];
        let placement = Placement::default();
        check(
            WaitReason::Unschedulable { cpu_millis: 1_500, placement: placement.clone(), workers },
            "it needs 1.5 cpus on one worker",
            &["a: has 0.5 cpus free", "b: has 1 cpu in all", "c: not heard of for 3.0 s"],
        );
        check(
            WaitReason::Unschedulable {
                cpu_millis: 16_000,
                placement,
                workers: vec![(
                    "a".into(),
                    UnschedulableReason::InsufficientCpu { cpu_millis: 2_000 },
                )],
            },
            "no worker can run it: it needs 16 cpus on one (E0217)",
            &["a: has 2 cpus in all", "ask for less and run it anew; till then it waits"],
        );
        let placement = Placement {
            amounts: vec![("gpus".to_owned(), 2), ("memory".to_owned(), 4_000_000_000)],
            requires: vec![("zone".to_owned(), "a".to_owned())],
            priority: 0,
        };
        let workers = vec![
            (
                "a".into(),
                UnschedulableReason::InsufficientResource { name: "gpus".to_owned(), amount: 0 },
            ),
            (
                "b".into(),
                UnschedulableReason::ResourceInUse { name: "memory".to_owned(), free: 500_000_000 },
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
                UnschedulableReason::LabelMismatch { key: "zone".to_owned(), value: None },
            ),
        ];
        check(
            WaitReason::Unschedulable { cpu_millis: 1_000, placement, workers },
            "it needs 1 cpu, 2 gpus, 4.0 GB of memory and zone=a on one worker",
            &[
                "a: has no gpus",
                "b: has 500.0 MB of memory free",
                "c: is zone=b",
                "d: has no label `zone`",
            ],
        );
        let until = LogTime(7_250_000);
        check(WaitReason::Backoff { until, attempt: 2 }, "attempt 2 begins in 2.2 s", &[]);
        let mut running = WaitReason::Running {
            worker: "a".into(),
            attempt: 1,
            granted: LogIndex(3),
            has_started: true,
            is_non_idempotent: false,
            local_input_bytes: 3 << 30,
            suspended_since: None,
        };
        let files = "a had 3.2 GB of its files already";
        check(running.clone(), "attempt 1 runs on worker a", &[files]);
        let WaitReason::Running { suspended_since: away_since, .. } = &mut running else { return };
        *away_since = Some(LogTime(3_000_000));
        check(running, "attempt 1 runs on worker a", &["a was not heard of for 2.0 s"]);
    }
}
