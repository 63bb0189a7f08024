//! The scheduler: submits runs when their schedules are due.
//!
//! A run's id contains its due time, so neither a change of leader nor a restart can duplicate it.

mod past;

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::RunStatus;
use dagmar_common::record::words::format_count;
use dagmar_common::schedule::{CronExpression, Schedule};
use dagmar_common::time::{Span, WallTime};
use dagmar_compiler::{next_time, stamp};
use dagmar_coordinator_core::State;
use dagmar_proto::convert::submission;
use dagmar_proto::v1;
use prost::Message as _;

use crate::background::leader_state;
use crate::background::run_sinks::RunSinks;
use crate::raft::handle::Handle;
use crate::raft::peers::{Leader, Roster};
use dagmar_api::RunService;
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;

pub use past::{Past, RECENT_MAX};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A run that starts later than this is reported as late.
pub const LATE_AFTER: Span = Span::from_secs(60);
/// Older due times are skipped.
const LATE_MAX: Span = Span::from_secs(24 * 3_600);
/// The most missed runs that a notification counts.
const MISSED_MAX: usize = 100;
/// The retry delay, in microseconds, for a schedule whose run could not start.
const AGAIN_AFTER: i64 = 5 * 60 * 1_000_000;
/// The length of [`stamp`].
const STAMP_BYTES: usize = 13;
/// The default tag of scheduled runs.
const TAG: &str = "scheduled";

/// A running scheduler. Dropping it stops its thread.
pub struct Scheduler {
    _working: Sender<()>,
}

/// The scheduler's dependencies.
pub struct Needs {
    pub driver: Handle,
    pub runs: Arc<dyn RunService>,
    /// The coordinators of the cluster; None if this one is alone.
    pub roster: Option<Arc<Roster>>,
    pub run_sinks: RunSinks,
}

impl Scheduler {
    pub fn start(needs: Needs) -> io::Result<Scheduler> {
        let (working, until_dropped) = bounded(0);
        let mut work = Work { needs, agenda: Agenda::default() };
        let serve = move || work.serve(&until_dropped);
        std::thread::Builder::new().name("scheduler".to_owned()).spawn(serve)?;
        Ok(Scheduler { _working: working })
    }
}

/// Parses and validates the schedule in a message.
pub fn times_of(message: &v1::Schedule) -> Result<Schedule, Error> {
    let times = message
        .cron
        .parse::<CronExpression>()
        .map_err(|error| Error::new(Code::Usage, error.to_string()))?;
    let time_zone = Some(message.time_zone.clone()).filter(|zone| !zone.is_empty());
    let schedule = Schedule { times, time_zone };
    match next_time(&schedule, clock::wall()) {
        Some(_) => Ok(schedule),
        None => Err(Error::new(Code::Usage, "the schedule has no next time: is its zone known?")),
    }
}

/// A schedule's name, and its encoding in the replicated state.
pub type Kept = (Arc<str>, Arc<[u8]>);

pub fn all(driver: &Handle) -> Result<Vec<Kept>, Error> {
    let list = |state: &State| {
        let all = state.recurring().filter(|(name, _)| !leader_state::is_note(name));
        all.map(|(name, kept)| (name.clone(), kept.clone())).collect()
    };
    driver.read(list).map_err(|stopped| Error::new(Code::Interrupted, stopped.to_string()))
}

/// The code snapshots that schedules refer to.
pub fn projects(driver: &Handle) -> Result<Vec<Digest>, Error> {
    let project = |(_, kept): Kept| {
        let context = v1::Schedule::decode(&*kept).ok()?.submission?.context;
        RunContext::from_bytes(&context).ok()?.code_snapshot
    };
    Ok(all(driver)?.into_iter().filter_map(project).collect())
}

/// The id of the run that is due at this time.
pub fn run_at(name: &str, schedule: &Schedule, moment: WallTime) -> Option<RunId> {
    Some(RunId::new(&format!("{name}-{}", stamp(schedule, moment)?)))
}

/// An event for the notifier, and its text.
type Notice = (&'static str, String);

/// Handles all due times up to `now`. `begin` is called with the run of the latest one, unless that
/// is too old, and returns the earlier run that blocks it, if any.
fn decide(
    (message, schedule): (&v1::Schedule, &Schedule),
    past: &mut Past,
    now: WallTime,
    is_there: impl Fn(&RunId) -> bool,
    begin: impl FnOnce(&RunId) -> Result<Option<RunId>, Error>,
) -> Result<Vec<Notice>, Error> {
    let named = |moment| Some((moment, run_at(&message.name, schedule, moment)?));
    // Nothing is due before the schedule was created.
    let now = now.max(past.created);
    // A smaller step back is ordinary clock skew between two leaders.
    if past.decided.since(now) > LATE_AFTER {
        past.decided = now;
        let early = past.begun.iter().copied().filter(|moment| *moment > now).filter_map(named);
        let text = |run| format!("{run} began by a clock that was ahead, and does not begin again");
        return Ok(early.map(|(_, run)| ("schedule.early", text(run))).collect());
    }
    let Some((moment, run)) = past.open(schedule, now).next().and_then(named) else {
        return Ok(Vec::new());
    };
    let open = past.open(schedule, now).map_while(named).take(MISSED_MAX + 1);
    let open = open.take_while(|(moment, run)| !past.begun.contains(moment) && !is_there(run));
    let open: Vec<RunId> = open.map(|(_, run)| run).collect();
    let mut notices: Vec<Notice> = open.get(1..).and_then(missed).into_iter().collect();
    let patience = if message.skip_missed { LATE_AFTER } else { LATE_MAX };
    let left_out = if open.is_empty() {
        None
    } else if now.since(moment) > patience {
        Some(format!("{run} was missed: it could not begin in time"))
    } else if let Some(earlier) = begin(&run)? {
        Some(format!("{run} is left out: {earlier} goes on; try: dagmar why {earlier}"))
    } else {
        let late = ("schedule.late", format!("{run} begins late: it could not begin in time"));
        notices.extend((now.since(moment) > LATE_AFTER).then_some(late));
        None
    };
    past.decided = moment;
    match left_out {
        Some(text) => notices.push(("schedule.missed", text)),
        None => past.begun.push(moment),
    }
    Ok(notices)
}

/// One notification for all missed runs, which are given latest first.
fn missed(runs: &[RunId]) -> Option<Notice> {
    let which = match runs {
        [] => return None,
        [one] => format!("{one} was missed"),
        [last, .., first] => {
            let more = if runs.len() == MISSED_MAX { " or more" } else { "" };
            let count = format_count(runs.len() as u64, "run");
            format!("{count}{more} were missed, {first} to {last}")
        }
    };
    Some(("schedule.missed", format!("{which}: no coordinator led, or no run could begin")))
}

struct Work {
    needs: Needs,
    agenda: Agenda,
}

/// Schedules by name.
#[derive(Default)]
struct Agenda(HashMap<Arc<str>, IdleSchedule>);

/// An encoded schedule, and the period in which it is not due.
type IdleSchedule = (Arc<[u8]>, Range<WallTime>);

impl Agenda {
    /// Calls `begin` if the schedule is new, changed or due, or if the clock was set back. `begin`
    /// returns the next due time.
    fn look(
        &mut self,
        (name, kept): Kept,
        now: WallTime,
        begin: impl FnOnce(&[u8]) -> Result<WallTime, Error>,
    ) -> Result<(), Error> {
        if self.0.get(&name).is_some_and(|(text, quiet)| *text == kept && quiet.contains(&now)) {
            return Ok(());
        }
        let begun = begin(&kept);
        let next = *begun.as_ref().unwrap_or(&WallTime(now.0 + AGAIN_AFTER));
        self.0.insert(name, (kept, now..next));
        begun.map(|_| ())
    }
}

impl Work {
    fn serve(&mut self, until_dropped: &Receiver<()>) {
        loop {
            if let Err(error) = self.look() {
                tracing::debug!("schedules cannot be read now: {error}");
            }
            if until_dropped.recv_timeout(LOOK_EVERY) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Starts all runs that are due.
    fn look(&mut self) -> Result<(), Error> {
        let roster = self.needs.roster.as_ref();
        if roster.is_some_and(|roster| roster.leader() != Leader::Local) {
            self.agenda.0.clear();
            return Ok(());
        }
        for (name, kept) in all(&self.needs.driver)? {
            let agreed = roster.and_then(|roster| roster.agreed_time());
            let (now, needs) = (trusted(clock::wall(), agreed), &self.needs);
            let begin = |kept: &[u8]| isolated(|| needs.begin_latest(kept, now));
            if let Err(error) = self.agenda.look((name.clone(), kept), now, begin) {
                needs.tell("schedule.failed", &format!("{name} made no run: {error}"));
            }
        }
        Ok(())
    }
}

/// This host's time, unless it is far from the time that a majority of coordinators has reached.
fn trusted(own: WallTime, agreed: Option<WallTime>) -> WallTime {
    agreed.filter(|agreed| agreed.0.abs_diff(own.0) > LATE_AFTER.0).unwrap_or(own)
}

impl Needs {
    /// Starts the latest due run, reports missed ones, and returns the next due time.
    fn begin_latest(&self, kept: &[u8], now: WallTime) -> Result<WallTime, Error> {
        let message = v1::Schedule::decode(kept)
            .map_err(|error| Error::new(Code::Damaged, format!("it cannot be read: {error}")))?;
        let schedule = times_of(&message)?;
        let mut past = Past::read(&self.driver, &message)?;
        let before = past.decided;
        let is_there = |run: &RunId| self.runs.progress(run, 0).is_ok();
        let begin = |run: &RunId| self.begin(&message, run);
        let notices = decide((&message, &schedule), &mut past, now, is_there, begin)?;
        if past.decided != before
            && let Err(error) = past.write(&self.driver, &message.name)
        {
            tracing::warn!("the next leader decides again about {}: {error}", message.name);
        }
        for (event, text) in notices {
            self.tell(event, &text);
        }
        Ok(next_time(&schedule, now).unwrap_or(WallTime(i64::MAX)))
    }

    /// Starts a run, or returns the earlier run that blocks it.
    fn begin(&self, message: &v1::Schedule, run: &RunId) -> Result<Option<RunId>, Error> {
        if !message.allow_overlap
            && let Some(earlier) = self.still_running(&message.name)?
        {
            return Ok(Some(earlier));
        }
        let request = message.submission.clone().unwrap_or_default();
        let tag = if request.tag.is_empty() { TAG.to_owned() } else { request.tag.clone() };
        let request = v1::SubmitRunRequest {
            request_id: Digest::of(run.as_str().as_bytes()).0[..16].to_vec(),
            run_id: run.as_str().to_owned(),
            run_id_generated: false,
            tag,
            ..request
        };
        let mut submission = submission(request)
            .map_err(|fault| Error::new(Code::Damaged, format!("its run: {fault}")))?;
        submission.context.schedule = Some(message.name.clone());
        self.runs.submit(submission.into())?;
        tracing::info!(%run, "begins by itself");
        Ok(None)
    }

    /// An earlier run of this schedule that is still running.
    fn still_running(&self, name: &str) -> Result<Option<RunId>, Error> {
        let beginning = format!("{name}-");
        let look = move |state: &State| {
            let found = state.runs().find(|run| {
                let rest = run.run_id().as_str().strip_prefix(&*beginning);
                rest.is_some_and(|rest| rest.len() == STAMP_BYTES)
                    && run.record().status == RunStatus::Running
            });
            found.map(|run| run.run_id().clone())
        };
        let found = self.driver.read(look);
        found.map_err(|stopped| Error::new(Code::Interrupted, stopped.to_string()))
    }

    fn tell(&self, event: &str, text: &str) {
        tracing::warn!("{text}");
        self.run_sinks.event(event, text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000;

    /// Polls a schedule at the given hours since 1970, and returns what each poll does. Runs are
    /// removed immediately, and an earlier run is still running at the hour `busy`.
    fn looks(cron: &str, hours: &[i64], busy: i64) -> Vec<String> {
        let (name, cron, time_zone) = ("n".to_owned(), cron.to_owned(), "UTC".to_owned());
        let message = v1::Schedule { name, cron, time_zone, ..v1::Schedule::default() };
        let (times, mut past) = (times_of(&message).unwrap(), Past::new(WallTime(0)));
        let look = |hour: &i64| {
            let mut done = Vec::new();
            let begin = |run: &RunId| {
                done.extend((*hour != busy).then(|| run.to_string()));
                Ok((*hour == busy).then(|| RunId::new("earlier")))
            };
            let told =
                decide((&message, &times), &mut past, WallTime(hour * HOUR), |_| false, begin);
            done.extend(told.unwrap().iter().map(|it| it.1.split(':').next().unwrap().to_owned()));
            done.join("; ").replace("n-197001", "").replace("-0600", "")
        };
        hours.iter().map(look).collect()
    }

    #[test]
    fn runs_missed_in_an_outage_are_reported_once_however_old() {
        let monday = "04; 2 runs were missed, 02 to 03; 04 begins late";
        assert_eq!(looks("0 6 * * *", &[6, 81, 82], 0), ["01", monday, ""]);
        assert_eq!(looks("0 6 * * FRI", &[6, 81, 82], 0), ["", "02 was missed", ""]);
    }

    #[test]
    fn a_skipped_due_time_stays_skipped() {
        assert_eq!(looks("0 6 * * *", &[6, 15, 30], 6), ["01 is left out", "", "02"]);
    }

    #[test]
    fn schedules_continue_after_a_fast_clock_is_corrected() {
        let early = "02 began by a clock that was ahead, and does not begin again";
        let done = looks("0 6 * * *", &[30, 1, 6, 30, 54], 0);
        assert_eq!(done, ["02; 01 was missed", early, "01", "", "03"]);
    }

    #[test]
    fn a_schedule_that_failed_to_start_a_run_is_retried_later() {
        let mut agenda = Agenda::default();
        let mut begun = 0;
        let mut look = |now, kept: &[u8], answer| {
            let begin = |_: &[u8]| {
                begun += 1;
                answer
            };
            let told = agenda.look((Arc::from("nightly"), Arc::from(kept)), WallTime(now), begin);
            (begun, told.is_ok())
        };
        let full = || Err(Error::new(Code::Storage, "the disk is full"));
        let tomorrow = Ok(WallTime(AGAIN_AFTER * 100));
        assert_eq!(look(0, b"text", full()), (1, false));
        assert_eq!(look(1, b"text", full()), (1, true));
        assert_eq!(look(AGAIN_AFTER, b"text", tomorrow.clone()), (2, true));
        assert_eq!(look(AGAIN_AFTER * 2, b"text", full()), (2, true));
        assert_eq!(look(AGAIN_AFTER * 2, b"changed", tomorrow.clone()), (3, true));
        assert_eq!(look(AGAIN_AFTER * 100, b"changed", tomorrow.clone()), (4, true));
        assert_eq!(look(0, b"changed", tomorrow), (5, true), "the clock was set back");
    }

    #[test]
    fn a_clock_that_is_behind_starts_no_run() {
        assert_eq!(looks("0 23 * * *", &[-2, 1], 0), ["", ""], "before the schedule was there");
        let time = |own| trusted(WallTime(own), Some(WallTime(HOUR))).0;
        assert_eq!([0, HOUR + 5, 2 * HOUR].map(time), [HOUR, HOUR + 5, HOUR]);
    }
}
