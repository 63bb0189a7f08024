//! The scheduler: submits runs when their schedules are due.
//!
//! A run's id contains its due time, so neither a change of leader nor a restart can duplicate it.

mod history;

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dagmar_api::RunService;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::RunStatus;
use dagmar_common::record::display::format_count;
use dagmar_common::schedule::{CronExpression, Schedule};
use dagmar_common::time::{Span, WallTime};
use dagmar_compiler::{format_fire_time, next_fire_time};
use dagmar_coordinator_core::State;
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;
use dagmar_proto::convert::submission;
use dagmar_proto::v1;
use dagmar_runs::blobs;
use dagmar_storage::references::References;
pub use history::{RECENT_MAX, ScheduleHistory};
use prost::Message as _;

use crate::background::leader_state;
use crate::background::run_sinks::RunSinks;
use crate::raft::handle::DriverHandle;
use crate::raft::peers::{LeaderLocation, Roster};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A run that starts later than this is reported as late.
pub const LATE_THRESHOLD: Span = Span::from_secs(60);
/// Older due times are skipped.
const CATCH_UP_WINDOW: Span = Span::from_secs(24 * 3_600);
/// The most missed runs that a notification counts.
const MISSED_MAX: usize = 100;
/// The retry delay, in microseconds, for a schedule whose run could not start.
const RETRY_DELAY_MICROS: i64 = 5 * 60 * 1_000_000;
/// The length of [`format_fire_time`].
const STAMP_BYTES: usize = 13;
/// The default tag of scheduled runs.
const DEFAULT_TAG: &str = "scheduled";

/// A running scheduler. Dropping it stops its thread.
pub struct Scheduler {
    _stop: Sender<()>,
}

/// The scheduler's dependencies.
pub struct SchedulerContext {
    pub driver: DriverHandle,
    pub runs: Arc<dyn RunService>,
    /// The coordinators of the cluster; None if this one is alone.
    pub roster: Option<Arc<Roster>>,
    pub run_sinks: RunSinks,
}

impl Scheduler {
    pub fn start(context: SchedulerContext) -> io::Result<Scheduler> {
        let (stop, stopped) = bounded(0);
        let mut work = SchedulerThread { context, cache: DueTimeCache::default() };
        let serve = move || work.serve(&stopped);
        std::thread::Builder::new().name("scheduler".to_owned()).spawn(serve)?;
        Ok(Scheduler { _stop: stop })
    }
}

/// Parses and validates the schedule in a message.
pub fn parse_schedule(message: &v1::Schedule) -> Result<Schedule, Error> {
    let cron = message
        .cron
        .parse::<CronExpression>()
        .map_err(|error| Error::new(Code::Usage, error.to_string()))?;
    let time_zone = Some(message.time_zone.clone()).filter(|zone| !zone.is_empty());
    let schedule = Schedule { cron, time_zone };
    match next_fire_time(&schedule, clock::wall()) {
        Some(_) => Ok(schedule),
        None => {
            Err(Error::new(Code::Usage, "the schedule has no next run time; check its time zone"))
        }
    }
}

/// A schedule's name, and its encoding in the replicated state.
pub type StoredSchedule = (Arc<str>, Arc<[u8]>);

pub fn list_schedules(driver: &DriverHandle) -> Result<Vec<StoredSchedule>, Error> {
    let list = |state: &State| {
        let schedules = state.schedules().filter(|(name, _)| !leader_state::is_note(name));
        schedules.map(|(name, encoded)| (name.clone(), encoded.clone())).collect()
    };
    Ok(driver.read(list)?)
}

/// Follows the code snapshots and the parameters of all schedules.
pub fn follow_schedules(
    driver: &DriverHandle,
    references: &mut References<'_>,
) -> Result<(), Error> {
    let template = |(_, encoded): StoredSchedule| {
        let request = v1::Schedule::decode(&*encoded).ok()?.submission?;
        // Each run gets a request id of its own when it is due.
        submission(v1::SubmitRunRequest { request_id: vec![1; 16], ..request }).ok()
    };
    let mut templates = list_schedules(driver)?.into_iter().filter_map(template);
    templates.try_for_each(|template| blobs::follow_submission(references, &template))
}

/// The id of the run that is due at this time.
pub fn run_id_at(name: &str, schedule: &Schedule, due_time: WallTime) -> Option<RunId> {
    Some(RunId::new(&format!("{name}-{}", format_fire_time(schedule, due_time)?)))
}

/// An event for the notifier, and its text.
type ScheduleEvent = (&'static str, String);

/// Handles all due times up to `now`. `start_run` is called with the run of the latest one, unless
/// that is too old, and returns the earlier run that blocks it, if any.
fn process_due_times(
    message: &v1::Schedule,
    schedule: &Schedule,
    history: &mut ScheduleHistory,
    now: WallTime,
    run_exists: impl Fn(&RunId) -> bool,
    start_run: impl FnOnce(&RunId) -> Result<Option<RunId>, Error>,
) -> Result<Vec<ScheduleEvent>, Error> {
    let with_run_id = |due_time| Some((due_time, run_id_at(&message.name, schedule, due_time)?));
    // Nothing is due before the schedule was created.
    let now = now.max(history.created);
    // A smaller step back is ordinary clock skew between two leaders.
    if history.handled_until.since(now) > LATE_THRESHOLD {
        history.handled_until = now;
        let early = history
            .started
            .iter()
            .copied()
            .filter(|due_time| *due_time > now)
            .filter_map(with_run_id);
        let text = |run| {
            format!("{run} started early because a clock was ahead, and will not start again")
        };
        return Ok(early.map(|(_, run)| ("schedule.early", text(run))).collect());
    }
    let Some((due_time, run)) = history.unhandled(schedule, now).next().and_then(with_run_id)
    else {
        return Ok(Vec::new());
    };
    let unhandled = history.unhandled(schedule, now).map_while(with_run_id).take(MISSED_MAX + 1);
    let unhandled = unhandled
        .take_while(|(due_time, run)| !history.started.contains(due_time) && !run_exists(run));
    let unhandled: Vec<RunId> = unhandled.map(|(_, run)| run).collect();
    let mut events: Vec<ScheduleEvent> =
        unhandled.get(1..).and_then(missed_event).into_iter().collect();
    let max_delay = if message.skip_missed { LATE_THRESHOLD } else { CATCH_UP_WINDOW };
    let skip_reason = if unhandled.is_empty() {
        None
    } else if now.since(due_time) > max_delay {
        Some(format!("{run} was missed: it could not start in time"))
    } else if let Some(earlier) = start_run(&run)? {
        Some(format!("{run} was skipped: {earlier} is still running; try: dagmar why {earlier}"))
    } else {
        let late = ("schedule.late", format!("{run} started late"));
        events.extend((now.since(due_time) > LATE_THRESHOLD).then_some(late));
        None
    };
    history.handled_until = due_time;
    match skip_reason {
        Some(text) => events.push(("schedule.missed", text)),
        None => history.started.push(due_time),
    }
    Ok(events)
}

/// One notification for all missed runs, which are given latest first.
fn missed_event(runs: &[RunId]) -> Option<ScheduleEvent> {
    let summary = match runs {
        [] => return None,
        [run] => format!("{run} was missed"),
        [last, .., first] => {
            let more = if runs.len() == MISSED_MAX { " or more" } else { "" };
            let count = format_count(runs.len() as u64, "run");
            format!("{count}{more} were missed, {first} to {last}")
        }
    };
    Some((
        "schedule.missed",
        format!("{summary}: the cluster had no leader or could not start runs"),
    ))
}

struct SchedulerThread {
    context: SchedulerContext,
    cache: DueTimeCache,
}

/// Schedules by name.
#[derive(Default)]
struct DueTimeCache(HashMap<Arc<str>, IdleSchedule>);

/// An encoded schedule, and the period in which it is not due.
type IdleSchedule = (Arc<[u8]>, Range<WallTime>);

impl DueTimeCache {
    /// Calls `start_run` if the schedule is new, changed or due, or if the clock was set back.
    /// `start_run` returns the next due time.
    fn poll(
        &mut self,
        (name, encoded): StoredSchedule,
        now: WallTime,
        start_run: impl FnOnce(&[u8]) -> Result<WallTime, Error>,
    ) -> Result<(), Error> {
        if self.0.get(&name).is_some_and(|(text, idle)| *text == encoded && idle.contains(&now)) {
            return Ok(());
        }
        let result = start_run(&encoded);
        let next = *result.as_ref().unwrap_or(&WallTime(now.0 + RETRY_DELAY_MICROS));
        self.0.insert(name, (encoded, now..next));
        result.map(|_| ())
    }
}

impl SchedulerThread {
    fn serve(&mut self, stopped: &Receiver<()>) {
        loop {
            if let Err(error) = self.tick() {
                tracing::debug!("cannot read schedules: {error}");
            }
            if stopped.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Starts all runs that are due.
    fn tick(&mut self) -> Result<(), Error> {
        let roster = self.context.roster.as_ref();
        if roster.is_some_and(|roster| roster.leader() != LeaderLocation::Local) {
            self.cache.0.clear();
            return Ok(());
        }
        for (name, encoded) in list_schedules(&self.context.driver)? {
            let agreed = roster.and_then(|roster| roster.quorum_time());
            let (now, context) = (trusted_time(clock::wall(), agreed), &self.context);
            let start_run = |encoded: &[u8]| isolated(|| context.start_latest(encoded, now));
            if let Err(error) = self.cache.poll((name.clone(), encoded), now, start_run) {
                context.notify(
                    "schedule.failed",
                    &format!("schedule {name} failed to start a run: {error}"),
                );
            }
        }
        Ok(())
    }
}

/// This host's time, unless it is far from the time that a majority of coordinators has reached.
fn trusted_time(local: WallTime, agreed: Option<WallTime>) -> WallTime {
    agreed.filter(|agreed| agreed.0.abs_diff(local.0) > LATE_THRESHOLD.0).unwrap_or(local)
}

impl SchedulerContext {
    /// Starts the latest due run, reports missed ones, and returns the next due time.
    fn start_latest(&self, encoded: &[u8], now: WallTime) -> Result<WallTime, Error> {
        let message = v1::Schedule::decode(encoded).map_err(|error| {
            Error::new(Code::Damaged, format!("cannot decode the schedule: {error}"))
        })?;
        let schedule = parse_schedule(&message)?;
        let mut history = ScheduleHistory::read(&self.driver, &message)?;
        let previous = history.handled_until;
        let run_exists = |run: &RunId| self.runs.progress(run, 0).is_ok();
        let start_run = |run: &RunId| self.start_run(&message, run);
        let events =
            process_due_times(&message, &schedule, &mut history, now, run_exists, start_run)?;
        if history.handled_until != previous
            && let Err(error) = history.write(&self.driver, &message.name)
        {
            tracing::warn!(
                "cannot record the history of schedule {}, so the next leader will evaluate it \
                 again: {error}",
                message.name
            );
        }
        for (event, text) in events {
            self.notify(event, &text);
        }
        Ok(next_fire_time(&schedule, now).unwrap_or(WallTime(i64::MAX)))
    }

    /// Starts a run, or returns the earlier run that blocks it.
    fn start_run(&self, message: &v1::Schedule, run: &RunId) -> Result<Option<RunId>, Error> {
        if !message.allow_overlap
            && let Some(earlier) = self.still_running(&message.name)?
        {
            return Ok(Some(earlier));
        }
        let request = message.submission.clone().unwrap_or_default();
        let tag = if request.tag.is_empty() { DEFAULT_TAG.to_owned() } else { request.tag.clone() };
        let request = v1::SubmitRunRequest {
            request_id: Digest::of(run.as_str().as_bytes()).0[..16].to_vec(),
            run_id: run.as_str().to_owned(),
            run_id_generated: false,
            tag,
            ..request
        };
        let mut submission = submission(request)
            .map_err(|error| Error::new(Code::Damaged, format!("invalid submission: {error}")))?;
        submission.context.schedule = Some(message.name.clone());
        self.runs.submit(submission.into())?;
        tracing::info!(%run, "started scheduled run");
        Ok(None)
    }

    /// An earlier run of this schedule that is still running.
    fn still_running(&self, name: &str) -> Result<Option<RunId>, Error> {
        let prefix = format!("{name}-");
        let read = move |state: &State| {
            let found = state.runs().find(|run| {
                let rest = run.run_id().as_str().strip_prefix(&*prefix);
                rest.is_some_and(|rest| rest.len() == STAMP_BYTES)
                    && run.record().status == RunStatus::Running
            });
            found.map(|run| run.run_id().clone())
        };
        Ok(self.driver.read(read)?)
    }

    fn notify(&self, event: &str, text: &str) {
        tracing::warn!("{text}");
        self.run_sinks.notify_event(event, text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000;

    /// Polls a schedule at the given hours since 1970, and returns what each poll does. Runs are
    /// removed immediately, and an earlier run is still running at the hour `busy`.
    fn poll_at(cron: &str, hours: &[i64], busy: i64) -> Vec<String> {
        let (name, cron, time_zone) = ("n".to_owned(), cron.to_owned(), "UTC".to_owned());
        let message = v1::Schedule { name, cron, time_zone, ..v1::Schedule::default() };
        let (times, mut history) =
            (parse_schedule(&message).unwrap(), ScheduleHistory::new(WallTime(0)));
        let poll = |hour: &i64| {
            let mut actions = Vec::new();
            let start_run = |run: &RunId| {
                actions.extend((*hour != busy).then(|| run.to_string()));
                Ok((*hour == busy).then(|| RunId::new("earlier")))
            };
            let events = process_due_times(
                &message,
                &times,
                &mut history,
                WallTime(hour * HOUR),
                |_| false,
                start_run,
            );
            actions.extend(
                events.unwrap().iter().map(|event| event.1.split(':').next().unwrap().to_owned()),
            );
            actions.join("; ").replace("n-197001", "").replace("-0600", "")
        };
        hours.iter().map(poll).collect()
    }

    #[test]
    fn runs_missed_in_an_outage_are_reported_once_however_old() {
        let monday = "04; 2 runs were missed, 02 to 03; 04 started late";
        assert_eq!(poll_at("0 6 * * *", &[6, 81, 82], 0), ["01", monday, ""]);
        assert_eq!(poll_at("0 6 * * FRI", &[6, 81, 82], 0), ["", "02 was missed", ""]);
    }

    #[test]
    fn a_skipped_due_time_stays_skipped() {
        assert_eq!(poll_at("0 6 * * *", &[6, 15, 30], 6), ["01 was skipped", "", "02"]);
    }

    #[test]
    fn schedules_continue_after_a_fast_clock_is_corrected() {
        let early = "02 started early because a clock was ahead, and will not start again";
        let actions = poll_at("0 6 * * *", &[30, 1, 6, 30, 54], 0);
        assert_eq!(actions, ["02; 01 was missed", early, "01", "", "03"]);
    }

    #[test]
    fn a_schedule_that_failed_to_start_a_run_is_retried_later() {
        let mut cache = DueTimeCache::default();
        let mut starts = 0;
        let mut poll = |now, encoded: &[u8], result| {
            let start_run = |_: &[u8]| {
                starts += 1;
                result
            };
            let polled =
                cache.poll((Arc::from("nightly"), Arc::from(encoded)), WallTime(now), start_run);
            (starts, polled.is_ok())
        };
        let full = || Err(Error::new(Code::Storage, "the disk is full"));
        let tomorrow = Ok(WallTime(RETRY_DELAY_MICROS * 100));
        assert_eq!(poll(0, b"text", full()), (1, false));
        assert_eq!(poll(1, b"text", full()), (1, true));
        assert_eq!(poll(RETRY_DELAY_MICROS, b"text", tomorrow.clone()), (2, true));
        assert_eq!(poll(RETRY_DELAY_MICROS * 2, b"text", full()), (2, true));
        assert_eq!(poll(RETRY_DELAY_MICROS * 2, b"changed", tomorrow.clone()), (3, true));
        assert_eq!(poll(RETRY_DELAY_MICROS * 100, b"changed", tomorrow.clone()), (4, true));
        assert_eq!(poll(0, b"changed", tomorrow), (5, true), "the clock was set back");
    }

    #[test]
    fn a_clock_that_is_behind_starts_no_run() {
        assert_eq!(poll_at("0 23 * * *", &[-2, 1], 0), ["", ""], "before the schedule existed");
        let time = |local| trusted_time(WallTime(local), Some(WallTime(HOUR))).0;
        assert_eq!([0, HOUR + 5, 2 * HOUR].map(time), [HOUR, HOUR + 5, HOUR]);
    }
}
