//! Renders the state machine's reasons as sentences.

use std::sync::Arc;

use dagmar_common::error::visible;
use dagmar_common::graph::SecretLocation;
use dagmar_common::record::words::{
    self, format_amount, format_count, format_cpus, format_requirements,
};
use dagmar_common::record::{NodeStatus, follow};
use dagmar_common::time::LogTime;
use dagmar_coordinator_core::ask::{Reason, UnschedulableReason};

/// Whether the run is live or interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    Moving,
    AtRest,
}

/// Looks up the holders, as `RUN/STEP`, of the locks that local runs share across coordinators.
#[derive(Clone, Copy)]
pub struct Holders<'a> {
    pub of_mutex: &'a dyn Fn(&str) -> Option<String>,
    /// Takes the waiting step, and also returns the pattern that is held.
    pub of_paths: &'a dyn Fn(&str) -> Option<(String, String)>,
}

impl Holders<'static> {
    pub const NONE: Self = Holders { of_mutex: &|_| None, of_paths: &|_| None };
}

/// Renders reasons; `now` is log time, for deadlines. Returns nothing for a step that does not
/// exist.
pub fn sentences(
    path: Option<&str>,
    reasons: Vec<Reason>,
    now: LogTime,
    pace: Pace,
    holders: Holders<'_>,
) -> Vec<follow::Reason> {
    let path: Arc<str> = path.unwrap_or_default().into();
    let is_paused = matches!(reasons.first(), Some(Reason::RunPaused { .. }));
    let tell = |reason| {
        let (path, reason) = match reason {
            Reason::Step { path, reason } => (path, *reason),
            reason => (path.clone(), reason),
        };
        match reason {
            Reason::NoSuchStep => None,
            // While the run is paused, neither workers nor queues are what blocks a ready step.
            Reason::Behind { .. } | Reason::BehindRuns { .. } if is_paused => None,
            Reason::Needs { .. } if is_paused => {
                let sentence = "it is ready, and waits for the end of the pause".to_owned();
                Some(follow::Reason { path, sentence, details: Vec::new(), asks: false })
            }
            reason => Some(told(path, reason, now, pace, holders)),
        }
    };
    reasons.into_iter().filter_map(tell).collect()
}

/// The message for a cluster without connected workers. `any` is whether one has ever joined.
pub fn nobody(any: bool) -> String {
    match any {
        true => "no worker is connected now; the run waits until one is back",
        false => "no worker has joined yet; the run waits for one: dagmar worker --join ADDRESS",
    }
    .to_owned()
}

/// The steps that no worker can run, one line each.
pub fn misfits(found: Vec<(Arc<str>, Reason)>) -> Vec<String> {
    let line = |(step, reason)| match reason {
        Reason::Needs { cpu_millis, placement, .. } => {
            let needs = format_requirements(cpu_millis, &placement);
            format!("no worker can run {step} now: it needs {needs}; it waits until one can")
        }
        reason => format!("{step}: {}", sentence(reason, LogTime::default())),
    };
    found.into_iter().map(line).collect()
}

fn told(
    path: Arc<str>,
    reason: Reason,
    now: LogTime,
    pace: Pace,
    holders: Holders<'_>,
) -> follow::Reason {
    if let Reason::Running { attempt, has_begun: false, .. } | Reason::Mutex { attempt, .. } =
        &reason
        && let Some((holder, pattern)) = (holders.of_paths)(&path)
    {
        let sentence = format!("attempt {attempt} waits for files that another run uses");
        let details = vec![format!("{holder} holds `{pattern}`")];
        return follow::Reason { path, sentence, details, asks: false };
    }
    let details = match &reason {
        Reason::Needs { workers, .. } => {
            let mut details: Vec<String> = workers
                .iter()
                .map(|(name, lack)| format!("{name}: {}", lacks(lack, now)))
                .collect();
            let lacks_secret = |lack: &UnschedulableReason| match lack {
                UnschedulableReason::OtherLabel { key, .. } => {
                    SecretLocation::of_label(key).is_some()
                }
                _ => false,
            };
            // A worker that lacks a secret has already been given instructions.
            let is_hopeless =
                |lack: &UnschedulableReason| lack.is_permanent() && !lacks_secret(lack);
            if !workers.is_empty() && workers.iter().all(|(_, lack)| is_hopeless(lack)) {
                details.push("ask for less and run it anew; till then it waits".to_owned());
            }
            details
        }
        Reason::Mutex { name, holder: known, .. } if pace == Pace::Moving => {
            // The lock's file knows the trials of other coordinators too.
            let holder = (holders.of_mutex)(name).or_else(|| known.as_deref().map(str::to_owned));
            holder.map(|holder| format!("{holder} holds it")).into_iter().collect()
        }
        Reason::Running { worker, away_since: Some(since), .. } if pace == Pace::Moving => {
            vec![format!("{worker} was not heard of for {}", seconds(now, *since))]
        }
        Reason::Running { worker, near: near @ 1.., .. } if pace == Pace::Moving => {
            vec![format!("{worker} had {} of its files already", words::format_bytes(*near))]
        }
        _ => Vec::new(),
    };
    let asks = matches!(reason, Reason::Approval { .. });
    let sentence = match reason {
        Reason::Running { attempt, has_begun: true, is_once: true, .. } if pace == Pace::AtRest => {
            format!(
                "attempt {attempt} was interrupted and may not be started twice; it fails when \
                 the run goes on"
            )
        }
        Reason::Running { attempt, has_begun: true, .. } if pace == Pace::AtRest => {
            format!("attempt {attempt} was interrupted; it begins again when the run goes on")
        }
        Reason::WaitsFor { step, status: NodeStatus::Leased } if pace == Pace::AtRest => {
            format!("it waits for {step}, which was interrupted")
        }
        Reason::Running { attempt, .. } | Reason::Mutex { attempt, .. } if pace == Pace::AtRest => {
            format!("attempt {attempt} had not begun; it begins when the run goes on")
        }
        reason => sentence(reason, now),
    };
    follow::Reason { path, sentence, details, asks }
}

fn sentence(reason: Reason, now: LogTime) -> String {
    match reason {
        Reason::NoSuchRun => "there is no such run".to_owned(),
        Reason::NoSuchStep => "there is no such step in this run".to_owned(),
        Reason::RunEnded { status } => {
            format!("the run has ended: {}", words::run_status_label(status))
        }
        Reason::RunPaused { by } => {
            format!("the run is {}: steps that run end, and no other begins", words::paused(&by))
        }
        Reason::RunStopping { why } => format!("the run is being stopped: {why}"),
        Reason::Ended { status } => format!("it has ended: {}", words::node_status_label(status)),
        Reason::WaitsFor { step, status } => {
            format!("it waits for {step}, which is {}", words::node_status_label(status))
        }
        Reason::ItemWaits { each, open, next } => {
            let open = format_count(u64::from(open), each);
            format!("its {each} waits for a place: {open} at work, {each} {next} is next")
        }
        Reason::Backoff { until, attempt } => {
            format!("attempt {attempt} begins in {}", seconds(until, now))
        }
        Reason::Running { worker, attempt, has_begun: false, .. } => {
            format!("attempt {attempt} waits on worker {worker} for its turn")
        }
        Reason::Running { worker, attempt, .. } => {
            format!("attempt {attempt} runs on worker {worker}")
        }
        Reason::Approval { question } => format!("it {question}"),
        Reason::Mutex { name, attempt, .. } => {
            format!("attempt {attempt} waits for the mutex `{name}`")
        }
        Reason::Items { each, open, ended, failed, count } => {
            let items = format_count(u64::from(count), each);
            let have = if ended == 1 { "has" } else { "have" };
            let are = if open == 1 { "is" } else { "are" };
            format!("{ended} of {items} {have} ended, {failed} of them failed; {open} {are} open")
        }
        Reason::Needs { cpu_millis, placement, workers } if workers.is_empty() => {
            format!(
                "it needs {}, and there is no worker",
                format_requirements(cpu_millis, &placement)
            )
        }
        Reason::Needs { cpu_millis, placement, workers } => {
            let needs = format_requirements(cpu_millis, &placement);
            match workers.iter().any(|(_, lack)| !lack.is_permanent()) {
                true => format!("it needs {needs} on one worker"),
                false => format!("no worker can run it: it needs {needs} on one (E0217)"),
            }
        }
        Reason::Behind { ready } => {
            let steps = format_count(u64::from(ready), "step");
            format!("{steps} of this run became ready before it")
        }
        Reason::BehindRuns { runs: 1 } => "1 other run is served first".to_owned(),
        Reason::BehindRuns { runs } => format!("{runs} other runs are served first"),
        Reason::Agenda => "its turn on the agenda has not come yet".to_owned(),
        Reason::Step { .. } => String::new(),
        Reason::MoreSteps { count: 1 } => "1 more step waits".to_owned(),
        Reason::MoreSteps { count } => format!("{count} more steps wait"),
    }
}

fn lacks(lack: &UnschedulableReason, now: LogTime) -> String {
    match lack {
        UnschedulableReason::Suspended { since } => {
            format!("not heard of for {}", seconds(now, *since))
        }
        UnschedulableReason::Lost => "lost".to_owned(),
        UnschedulableReason::Draining => "gets no more work: it is being drained".to_owned(),
        UnschedulableReason::Unhealthy { reason } => format!("unhealthy: {}", visible(reason)),
        UnschedulableReason::Avoided { until } => {
            format!("the step failed there; it waits up to {} for another", seconds(*until, now))
        }
        UnschedulableReason::TooSmall { cpu_millis } => {
            format!("has {} in all", format_cpus(u64::from(*cpu_millis)))
        }
        UnschedulableReason::Busy { free } => format!("has {} free", format_cpus(*free)),
        UnschedulableReason::TooLittle { name, amount: 0 } => format!("has no {name}"),
        UnschedulableReason::TooLittle { name, amount } => {
            format!("has {} in all", format_amount(name, *amount))
        }
        UnschedulableReason::Taken { name, free } => {
            format!("has {} free", format_amount(name, *free))
        }
        UnschedulableReason::OtherLabel { key, value: None } => match SecretLocation::of_label(key)
        {
            Some((SecretLocation::Variable, name)) => {
                format!("has no secret `{name}`: start it with this variable and `--secret {name}`")
            }
            Some((SecretLocation::File, name)) => format!(
                "has no secret `{name}`: put a file of this name into its folder of secrets, and \
                 start it again"
            ),
            None => format!("has no label `{key}`"),
        },
        UnschedulableReason::OtherLabel { key, value: Some(value) } => format!("is {key}={value}"),
        UnschedulableReason::Leaves { left } => {
            format!("ends in {}", words::format_span_short(*left))
        }
        UnschedulableReason::Reserved => "kept for a step that has waited longer".to_owned(),
        UnschedulableReason::Nothing => "takes it with the next entry".to_owned(),
    }
}

fn seconds(later: LogTime, earlier: LogTime) -> String {
    let tenths = later.0.saturating_sub(earlier.0) / 100_000;
    format!("{}.{} s", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use dagmar_common::graph::Placement;
    use dagmar_common::ids::LogIndex;

    use super::*;

    #[track_caller]
    fn check(reason: Reason, expected: &str, details: &[&str]) {
        let holders =
            Holders { of_mutex: &|_| Some("other-run/load".to_owned()), of_paths: &|_| None };
        let now = LogTime(5_000_000);
        let told = &sentences(Some("fit"), vec![reason], now, Pace::Moving, holders)[0];
        assert_eq!((told.sentence.as_str(), &*told.path), (expected, "fit"));
        assert_eq!(told.details, details);
    }

    #[test]
    fn sentences_distinguish_singular_and_plural() {
        check(Reason::Behind { ready: 1 }, "1 step of this run became ready before it", &[]);
        check(Reason::Behind { ready: 2 }, "2 steps of this run became ready before it", &[]);
        check(Reason::BehindRuns { runs: 1 }, "1 other run is served first", &[]);
        check(Reason::MoreSteps { count: 1 }, "1 more step waits", &[]);
        check(
            Reason::Items { each: "item", open: 1, ended: 1, failed: 0, count: 2 },
            "1 of 2 items has ended, 0 of them failed; 1 is open",
            &[],
        );
        check(
            Reason::Items { each: "branch", open: 2, ended: 0, failed: 0, count: 2 },
            "0 of 2 branches have ended, 0 of them failed; 2 are open",
            &[],
        );
    }

    #[test]
    fn the_holder_of_a_mutex_is_named() {
        check(
            Reason::Mutex { name: "db".into(), attempt: 1, holder: None },
            "attempt 1 waits for the mutex `db`",
            &["other-run/load holds it"],
        );
    }

    #[test]
    fn unmet_requirements_are_listed_per_worker() {
        let workers = vec![
            ("a".into(), UnschedulableReason::Busy { free: 500 }),
            ("b".into(), UnschedulableReason::TooSmall { cpu_millis: 1_000 }),
            ("c".into(), UnschedulableReason::Suspended { since: LogTime(2_000_000) }),
        ];
        let placement = Placement::default();
        check(
            Reason::Needs { cpu_millis: 1_500, placement: placement.clone(), workers },
            "it needs 1.5 cpus on one worker",
            &["a: has 0.5 cpus free", "b: has 1 cpu in all", "c: not heard of for 3.0 s"],
        );
        check(
            Reason::Needs {
                cpu_millis: 16_000,
                placement,
                workers: vec![("a".into(), UnschedulableReason::TooSmall { cpu_millis: 2_000 })],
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
            ("a".into(), UnschedulableReason::TooLittle { name: "gpus".to_owned(), amount: 0 }),
            (
                "b".into(),
                UnschedulableReason::Taken { name: "memory".to_owned(), free: 500_000_000 },
            ),
            (
                "c".into(),
                UnschedulableReason::OtherLabel {
                    key: "zone".to_owned(),
                    value: Some("b".to_owned()),
                },
            ),
            ("d".into(), UnschedulableReason::OtherLabel { key: "zone".to_owned(), value: None }),
        ];
        check(
            Reason::Needs { cpu_millis: 1_000, placement, workers },
            "it needs 1 cpu, 2 gpus, 4.0 GB of memory and zone=a on one worker",
            &[
                "a: has no gpus",
                "b: has 500.0 MB of memory free",
                "c: is zone=b",
                "d: has no label `zone`",
            ],
        );
        let until = LogTime(7_250_000);
        check(Reason::Backoff { until, attempt: 2 }, "attempt 2 begins in 2.2 s", &[]);
        let mut running = Reason::Running {
            worker: "a".into(),
            attempt: 1,
            granted: LogIndex(3),
            has_begun: true,
            is_once: false,
            near: 3 << 30,
            away_since: None,
        };
        let files = "a had 3.2 GB of its files already";
        check(running.clone(), "attempt 1 runs on worker a", &[files]);
        let Reason::Running { away_since, .. } = &mut running else { return };
        *away_since = Some(LogTime(3_000_000));
        check(running, "attempt 1 runs on worker a", &["a was not heard of for 2.0 s"]);
    }
}
