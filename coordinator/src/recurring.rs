//! The scheduler: submits runs that begin by themselves, at the moments of their schedules.
//!
//! The name of a run has its moment in it, so no change of leader and no restart makes a second
//! one.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::problem::{Code, Problem};
use dagmar_common::record::RunStatus;
use dagmar_common::record::words::format_count;
use dagmar_common::schedule::{Schedule, Times};
use dagmar_common::time::{Span, WallTime};
use dagmar_coordinator_core::State;
use dagmar_pipeline::{latest_time, next_time, stamp};
use dagmar_proto::convert::{submission, wall_time};
use dagmar_proto::v1;
use prost::Message as _;
use serde_json::Value as Json;

use crate::clock;
use crate::handle::Handle;
use crate::history::blobs;
use crate::history::notify;
use crate::peers::{Leader, Roster};
use crate::services::Runs;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A run that begins later than this is told as late.
pub const LATE_AFTER: Span = Span::from_secs(60);
/// A moment that is older is left out.
const LATE_MAX: i64 = 24 * 3_600 * 1_000_000;
/// A schedule whose run could not begin is tried again after this time.
const AGAIN_AFTER: i64 = 5 * 60 * 1_000_000;
/// The length of [`stamp`].
const STAMP_BYTES: usize = 13;
/// The tag of runs that began by themselves, unless they have another.
const TAG: &str = "scheduled";

/// A scheduler at work. Its thread ends when this is dropped.
pub struct Scheduler {
    _working: Sender<()>,
}

/// The parts of a coordinator that a scheduler needs.
pub struct Needs {
    pub driver: Handle,
    pub runs: Arc<dyn Runs>,
    /// The coordinators of the cluster; None if this one is alone.
    pub roster: Option<Arc<Roster>>,
    /// The notifier of all runs of this coordinator; null if there is none.
    pub notifier: Json,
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

/// Reads the schedule in a message.
pub fn times_of(message: &v1::Schedule) -> Result<Schedule, Problem> {
    let times = Times::parse(&message.cron).map_err(|why| Problem::new(Code::Usage, why))?;
    let time_zone = Some(message.time_zone.clone()).filter(|zone| !zone.is_empty());
    let schedule = Schedule { times, time_zone };
    match next_time(&schedule, clock::wall()) {
        Some(_) => Ok(schedule),
        None => Err(Problem::new(Code::Usage, "the schedule has no next time: is its zone known?")),
    }
}

/// A schedule of the cluster: its name, and the text that the replicated state keeps.
pub type Kept = (Arc<str>, Arc<[u8]>);

pub fn all(driver: &Handle) -> Result<Vec<Kept>, Problem> {
    let list = |state: &State| {
        let all = state.recurring().map(|(name, kept)| (name.clone(), kept.clone()));
        all.collect()
    };
    driver.read(list).map_err(|stopped| Problem::new(Code::Interrupted, stopped.to_string()))
}

/// The manifests of the projects whose copies recurring runs get.
pub fn projects(driver: &Handle) -> Result<Vec<Digest>, Problem> {
    let project = |(_, kept): Kept| {
        let context = v1::Schedule::decode(&*kept).ok()?.submission?.context_json;
        let context: Json = serde_json::from_str(&context).ok()?;
        blobs::manifest_of(&context)
    };
    Ok(all(driver)?.into_iter().filter_map(project).collect())
}

/// The name of the run that begins at this moment.
pub fn run_at(name: &str, schedule: &Schedule, moment: WallTime) -> Option<RunId> {
    Some(RunId::new(&format!("{name}-{}", stamp(schedule, moment)?)))
}

/// The runs that did not begin right before the latest moment, the last first. None if the run of
/// that moment is there: then they were told before.
fn missed(
    name: &str,
    schedule: &Schedule,
    (since, latest): (WallTime, WallTime),
    is_there: &dyn Fn(&RunId) -> bool,
) -> Vec<RunId> {
    let before = |moment: &WallTime| latest_time(schedule, since, WallTime(moment.0 - 1));
    let mut runs =
        std::iter::successors(Some(latest), before).map_while(|it| run_at(name, schedule, it));
    if runs.next().is_none_or(|latest| is_there(&latest)) {
        return Vec::new();
    }
    runs.take_while(|run| !is_there(run)).collect()
}

struct Work {
    needs: Needs,
    agenda: Agenda,
}

/// Schedules by name: the text of each, and the time at which it is due.
#[derive(Default)]
struct Agenda(HashMap<Arc<str>, (Arc<[u8]>, WallTime)>);

impl Agenda {
    /// Calls `begin` if the schedule is new, changed or due. `begin` returns its next moment.
    fn look(
        &mut self,
        (name, kept): Kept,
        now: WallTime,
        begin: impl FnOnce(&[u8]) -> Result<WallTime, Problem>,
    ) -> Result<(), Problem> {
        if self.0.get(&name).is_some_and(|(text, next)| *text == kept && *next > now) {
            return Ok(());
        }
        let begun = begin(&kept);
        let next = *begun.as_ref().unwrap_or(&WallTime(now.0 + AGAIN_AFTER));
        self.0.insert(name, (kept, next));
        begun.map(|_| ())
    }
}

impl Work {
    fn serve(&mut self, until_dropped: &Receiver<()>) {
        loop {
            if let Err(problem) = self.look() {
                tracing::debug!("schedules cannot be read now: {problem}");
            }
            if until_dropped.recv_timeout(LOOK_EVERY) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Begins all runs that are due.
    fn look(&mut self) -> Result<(), Problem> {
        let roster = self.needs.roster.as_ref();
        if roster.is_some_and(|roster| roster.leader() != Leader::Here) {
            self.agenda.0.clear();
            return Ok(());
        }
        for (name, kept) in all(&self.needs.driver)? {
            let (now, needs) = (clock::wall(), &self.needs);
            // Until now nobody here has looked after this schedule.
            let is_new = !self.agenda.0.contains_key(&name);
            let begin = |kept: &[u8]| needs.begin_latest(kept, now, is_new);
            if let Err(problem) = self.agenda.look((name.clone(), kept), now, begin) {
                needs.tell("schedule.failed", &format!("{name} made no run: {problem}"));
            }
        }
        Ok(())
    }
}

impl Needs {
    /// Begins the run of the latest moment if it is not there, and returns the next moment. Tells
    /// of earlier ones without a run if the schedule `is_new` here.
    fn begin_latest(&self, kept: &[u8], now: WallTime, is_new: bool) -> Result<WallTime, Problem> {
        let message = v1::Schedule::decode(kept)
            .map_err(|error| Problem::new(Code::Damaged, format!("it cannot be read: {error}")))?;
        let schedule = times_of(&message)?;
        let created = message.create_time.as_ref().map_or(now, wall_time);
        let since = created.max(WallTime(now.0 - LATE_MAX));
        if let Some(moment) = latest_time(&schedule, since, now) {
            let is_there = |run: &RunId| self.runs.progress(run, 0).is_ok();
            let missed = match is_new {
                true => missed(&message.name, &schedule, (since, moment), &is_there),
                false => Vec::new(),
            };
            if let Some(last) = missed.first() {
                let others = match missed.len() {
                    1 => "was missed".to_owned(),
                    all => {
                        format!("and {} before it were missed", format_count(all as u64 - 1, "run"))
                    }
                };
                self.tell(
                    "schedule.missed",
                    &format!("{last} {others}: no coordinator led, or an earlier run went on"),
                );
            }
            self.begin(message, &schedule, moment, now)?;
        }
        Ok(next_time(&schedule, now).unwrap_or(WallTime(i64::MAX)))
    }

    fn begin(
        &self,
        message: v1::Schedule,
        schedule: &Schedule,
        moment: WallTime,
        now: WallTime,
    ) -> Result<(), Problem> {
        let name = &message.name;
        let Some(run) = run_at(name, schedule, moment) else { return Ok(()) };
        if self.runs.progress(&run, 0).is_ok() {
            return Ok(());
        }
        let is_late = now.since(moment) > LATE_AFTER;
        if is_late && message.skips_missed {
            self.tell("schedule.missed", &format!("{run} was missed: it could not begin in time"));
            return Ok(());
        }
        if !message.overlaps
            && let Some(earlier) = self.still_running(name)?
        {
            let text = format!("{run} is left out: {earlier} goes on; try: dagmar why {earlier}");
            self.tell("schedule.missed", &text);
            return Ok(());
        }
        let request = message.submission.unwrap_or_default();
        let tag = if request.tag.is_empty() { TAG.to_owned() } else { request.tag.clone() };
        let request = v1::SubmitRequest {
            request_id: Digest::of(run.as_str().as_bytes()).0[..16].to_vec(),
            run_id: run.as_str().to_owned(),
            run_id_generated: false,
            tag,
            ..request
        };
        let submission = submission(request)
            .map_err(|fault| Problem::new(Code::Damaged, format!("its run: {fault}")))?;
        self.runs.submit(submission)?;
        tracing::info!(%run, "begins by itself");
        if is_late {
            self.tell("schedule.late", &format!("{run} begins late: it could not begin in time"));
        }
        Ok(())
    }

    /// An earlier run of this schedule that goes on.
    fn still_running(&self, name: &str) -> Result<Option<RunId>, Problem> {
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
        found.map_err(|stopped| Problem::new(Code::Interrupted, stopped.to_string()))
    }

    fn tell(&self, event: &str, text: &str) {
        tracing::warn!("{text}");
        notify::event(&self.notifier, event, text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_times_before_the_latest_are_missed_too() {
        const MINUTE: i64 = 60_000_000;
        let message = v1::Schedule { cron: "* * * * *".to_owned(), ..v1::Schedule::default() };
        let times = times_of(&message).unwrap();
        let run = |minute: i64| run_at("n", &times, WallTime(minute * MINUTE)).unwrap();
        let missed = |there: &[i64]| {
            let there: Vec<RunId> = there.iter().map(|minute| run(*minute)).collect();
            let since_and_latest = (WallTime(100 * MINUTE), WallTime(105 * MINUTE));
            missed("n", &times, since_and_latest, &|run| there.contains(run))
        };
        assert_eq!(missed(&[102]), [run(104), run(103)]);
        assert_eq!(missed(&[]), [run(104), run(103), run(102), run(101)]);
        assert_eq!(missed(&[104]), []);
        assert_eq!(missed(&[105]), [], "they were told when that run began");
    }

    #[test]
    fn a_schedule_that_made_no_run_is_tried_again_after_a_while() {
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
        let full = || Err(Problem::new(Code::Storage, "the disk is full"));
        let tomorrow = Ok(WallTime(AGAIN_AFTER * 100));
        assert_eq!(look(0, b"text", full()), (1, false));
        assert_eq!(look(1, b"text", full()), (1, true));
        assert_eq!(look(AGAIN_AFTER, b"text", tomorrow.clone()), (2, true));
        assert_eq!(look(AGAIN_AFTER * 2, b"text", full()), (2, true));
        assert_eq!(look(AGAIN_AFTER * 2, b"changed", tomorrow.clone()), (3, true));
        assert_eq!(look(AGAIN_AFTER * 100, b"changed", tomorrow), (4, true));
    }
}
