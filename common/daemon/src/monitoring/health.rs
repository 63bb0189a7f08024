//! The health of a daemon. `/readyz`, the metrics, the log and `dagmar doctor` all show the same
//! results.

use std::sync::{Mutex, MutexGuard, PoisonError};

use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::time::{BootTime, Span};

/// Results of this age no longer count: the loop that produces them is stuck.
const RESULT_AGE_MAX: Span = Span::from_secs(15);
/// Failures are not logged for this long after the start, while the daemon finds its cluster.
const STARTUP_GRACE: Span = Span::from_secs(3);

const RESPONSIVE: Check = Check::required("responsive", "the daemon is starting, or is stuck");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DaemonKind {
    Coordinator,
    Worker,
}

impl DaemonKind {
    pub fn as_str(self) -> &'static str {
        match self {
            DaemonKind::Coordinator => "coordinator",
            DaemonKind::Worker => "worker",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    pub name: &'static str,
    /// What a failure means. Unlike the error, this is shown to anonymous callers.
    pub problem: &'static str,
    /// Whether the daemon is ready only while this check passes.
    pub is_required: bool,
}

impl Check {
    pub const fn required(name: &'static str, problem: &'static str) -> Check {
        Check {
            name,
            problem,
            is_required: true,
        }
    }

    /// A check whose failure needs an operator, but is no reason to send requests elsewhere.
    pub const fn advisory(name: &'static str, problem: &'static str) -> Check {
        Check {
            name,
            problem,
            is_required: false,
        }
    }

    /// The result of this check, which has passed if `error` is None.
    ///
    /// A failure is logged again whenever its message changes. So a number that varies, such as the
    /// free disk space, belongs in the details of the error.
    pub fn with_error(self, error: Option<Error>) -> CheckResult {
        CheckResult { check: self, error }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckResult {
    pub check: Check,
    /// None if the check has passed.
    pub error: Option<Error>,
}

/// The results of all checks that apply to a daemon at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport(pub Vec<CheckResult>);

impl HealthReport {
    /// The required checks that have failed.
    pub fn obstacles(&self) -> impl Iterator<Item = Check> {
        let failed = self.0.iter().filter(|result| result.error.is_some());
        failed
            .map(|result| result.check)
            .filter(|check| check.is_required)
    }

    pub fn is_ready(&self) -> bool {
        self.obstacles().next().is_none()
    }

    pub fn has_passed(&self, check: Check) -> bool {
        self.0
            .iter()
            .any(|result| result.check == check && result.error.is_none())
    }
}

/// The latest results of a daemon's checks.
pub struct Health {
    daemon: DaemonKind,
    started_at: BootTime,
    state: Mutex<HealthState>,
}

#[derive(Default)]
struct HealthState {
    results: Vec<CheckResult>,
    updated_at: Option<BootTime>,
    /// The message that was last logged for each failing check.
    logged: SortedMap<&'static str, String>,
}

impl Health {
    pub fn new(daemon: DaemonKind, now: BootTime) -> Health {
        Health {
            daemon,
            started_at: now,
            state: Mutex::default(),
        }
    }

    pub fn daemon(&self) -> DaemonKind {
        self.daemon
    }

    /// Replaces the results, and logs those that have changed. Call it about once a second.
    pub fn update(&self, now: BootTime, results: Vec<CheckResult>) {
        // Log only after `replace` has released the lock: writing to the log may block, and the
        // endpoints need the lock to answer.
        for CheckResult { check, error } in self.replace(now, results) {
            let check = check.name;
            match error {
                Some(Error {
                    message,
                    details,
                    help,
                    ..
                }) => {
                    let text = [vec![message], details, help].concat().join("; ");
                    tracing::warn!(check, "health check failed: {text}");
                }
                None => tracing::info!(check, "health check passes again"),
            }
        }
    }

    /// Stores the results, and returns those that differ from what was last logged.
    fn replace(&self, now: BootTime, results: Vec<CheckResult>) -> Vec<CheckResult> {
        let mut state = self.lock();
        let mut changes = Vec::new();
        if now >= self.started_at + STARTUP_GRACE {
            let previous = std::mem::take(&mut state.logged);
            for result in &results {
                let message = result.error.as_ref().map(|error| &error.message);
                if message != previous.get(result.check.name) {
                    changes.push(result.clone());
                }
                if let Some(message) = message {
                    state.logged.insert(result.check.name, message.clone());
                }
            }
        }

        state.results = results;
        state.updated_at = Some(now);
        changes
    }

    pub fn report(&self, now: BootTime) -> HealthReport {
        let state = self.lock();
        let daemon = self.daemon.as_str();
        let error = match state.updated_at {
            None => Some(Error::new(Code::Busy, format!("the {daemon} is starting"))),
            Some(time) if now > time + RESULT_AGE_MAX => Some(
                Error::new(
                    Code::Busy,
                    format!("the {daemon} has stopped checking its health"),
                )
                .with_help("check whether its disk responds"),
            ),
            Some(_) => None,
        };
        HealthReport([vec![RESPONSIVE.with_error(error)], state.results.clone()].concat())
    }

    fn lock(&self) -> MutexGuard<'_, HealthState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK: Check = Check::required("disk", "the disk is full");
    const BACKUP: Check = Check::advisory("backup", "the backup is old");

    fn at(seconds: u64) -> BootTime {
        BootTime(Span::from_secs(seconds).0)
    }

    fn result(check: Check, message: Option<&str>) -> CheckResult {
        check.with_error(message.map(|message| Error::new(Code::Busy, message)))
    }

    #[test]
    fn only_required_checks_and_fresh_results_decide_readiness() {
        let health = Health::new(DaemonKind::Worker, at(0));
        let obstacles = |seconds| Vec::from_iter(health.report(at(seconds)).obstacles());
        assert_eq!(obstacles(0), [RESPONSIVE]);
        health.update(at(1), vec![result(DISK, None), result(BACKUP, Some("old"))]);
        assert_eq!(obstacles(16), []);
        assert_eq!(obstacles(17), [RESPONSIVE]);
        health.update(at(18), vec![result(DISK, Some("full"))]);
        assert_eq!(obstacles(18), [DISK]);
    }

    #[test]
    fn each_change_is_logged_once() {
        let health = Health::new(DaemonKind::Worker, at(0));
        for (seconds, message, is_logged) in [
            (1, Some("full"), false),
            (3, Some("full"), true),
            (4, Some("full"), false),
            (5, Some("read-only"), true),
            (6, None, true),
            (7, None, false),
        ] {
            let changes = health.replace(at(seconds), vec![result(DISK, message)]);
            assert_eq!(changes.len(), usize::from(is_logged), "at {seconds} s");
        }
    }
}
