//! `dagmar.v1.ScheduleService`: creates, lists and removes schedules.

use std::sync::Arc;

use dagmar_common::context::{RunContext, Submitter};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph;
use dagmar_common::ids::{RunId, check_run_id};
use dagmar_common::limits::SUBMIT_INLINE_BYTES_MAX;
use dagmar_common::schedule::Schedule;
use dagmar_common::time::WallTime;
use dagmar_compiler::{latest_time, next_time};
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::Reply;
use dagmar_proto::convert::{submission, timestamp};
use dagmar_proto::v1;
use dagmar_proto::v1::schedule_service_server::{ScheduleService, ScheduleServiceServer};
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::worker::blocking;
use crate::auth::caller::Caller;
use crate::background::leader_state;
use crate::background::run_sinks::RunSinks;
use crate::background::scheduler::{self, LATE_AFTER, Past, RECENT_MAX, run_at, times_of};
use crate::grpc::submit;
use crate::live_runs::{TRIES_MAX, deposed, refused};
use crate::raft::handle::Handle;
use dagmar_api::RunService;
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;
use dagmar_integrations::destinations::Destinations;

/// Leaves space for the timestamp in a run id.
const NAME_BYTES_MAX: usize = 40;

pub struct Schedules(Arc<Kept>);

struct Kept {
    driver: Handle,
    runs: Arc<dyn RunService>,
    destinations: Arc<Destinations>,
}

impl Schedules {
    pub fn server(
        driver: Handle,
        runs: Arc<dyn RunService>,
        run_sinks: &RunSinks,
    ) -> ScheduleServiceServer<Schedules> {
        let destinations = run_sinks.destinations().clone();
        ScheduleServiceServer::new(Schedules(Arc::new(Kept { driver, runs, destinations })))
    }
}

/// Changes a schedule or a note, and returns when the change is durable.
pub(crate) fn keep(driver: &Handle, command: &Command) -> Result<(), Error> {
    for _ in 0..TRIES_MAX {
        let reply = driver.propose(command.clone());
        match reply.map_err(|it| Error::new(Code::Interrupted, it.to_string()))? {
            // A change of leader dropped the command.
            Reply::Dropped => {}
            Reply::Refused(refusal) => return Err(refused(refusal)),
            _ => return Ok(()),
        }
    }
    Err(deposed())
}

impl Kept {
    fn all(&self) -> Result<Vec<v1::Schedule>, Error> {
        let all = scheduler::all(&self.driver)?.into_iter();
        Ok(all.filter_map(|(_, kept)| v1::Schedule::decode(&*kept).ok()).collect())
    }

    fn set(&self, wanted: v1::Schedule, submitter: Submitter) -> Result<WallTime, Error> {
        let times = times_of(&wanted)?;
        check_run_id(&wanted.name)?;
        if wanted.name.len() > NAME_BYTES_MAX {
            let message = format!("the name of a schedule has at most {NAME_BYTES_MAX} bytes");
            return Err(Error::new(Code::Usage, message));
        }
        let request = submit::compiled(wanted.submission.unwrap_or_default(), submitter)?;
        let malformed = |why: String| Error::new(Code::Usage, format!("its run: {why}"));
        let run = submission(request.clone()).map_err(|fault| malformed(fault.to_string()))?;
        self.destinations.check(&run.context)?;
        graph::decode(&request.graph).map_err(|error| malformed(error.to_string()))?;
        let now = clock::wall();
        // A schedule keeps its history if its times do not change.
        let same = self.all()?.into_iter().find(|known| {
            (&known.name, &known.cron, &known.time_zone)
                == (&wanted.name, &wanted.cron, &wanted.time_zone)
        });
        let create_time = same.and_then(|same| same.create_time).or(Some(timestamp(now)));
        let kept = v1::Schedule { create_time, submission: Some(request), ..wanted };
        let (name, kept) = (kept.name.clone(), kept.encode_to_vec());
        if kept.len() > SUBMIT_INLINE_BYTES_MAX {
            let most = SUBMIT_INLINE_BYTES_MAX >> 10;
            let message =
                format!("the pipeline takes {} KiB, and a schedule has {most}", kept.len() >> 10);
            return Err(Error::new(Code::Usage, message)
                .with_help("dagmar schedule install FILE    on a machine that submits it"));
        }
        keep(&self.driver, &Command::PutSchedule { name, kept: Some(kept) })?;
        Ok(next_time(&times, now).unwrap_or(now))
    }

    fn summary(&self, schedule: v1::Schedule, past: &Past) -> Option<v1::ScheduleSummary> {
        let (times, now) = (times_of(&schedule).ok()?, clock::wall());
        let find = |run: &RunId| Some((&self.runs.progress(run, 0).ok()?.summary).into());
        let recent = recent(&schedule.name, &times, past, now, &find);
        let context = schedule.submission.map(|run| run.context).unwrap_or_default();
        let context = RunContext::from_bytes(&context).unwrap_or_default();
        Some(v1::ScheduleSummary {
            name: schedule.name,
            cron: schedule.cron,
            time_zone: schedule.time_zone,
            pipeline: context.pipeline().to_owned(),
            next_run_time: next_time(&times, now).map(timestamp),
            recent_ticks: recent,
            allow_overlap: schedule.allow_overlap,
            skip_missed: schedule.skip_missed,
            project: schedule.project,
            file: context.pipeline_file,
        })
    }
}

/// The most recent due times, latest first.
fn recent(
    name: &str,
    times: &Schedule,
    past: &Past,
    now: WallTime,
    find: &dyn Fn(&RunId) -> Option<v1::RunSummary>,
) -> Vec<v1::ScheduleTick> {
    let created = past.created;
    let before = |moment: &WallTime| latest_time(times, created, WallTime(moment.0 - 1));
    let due = std::iter::successors(latest_time(times, created, now), before);
    let tell = |moment: WallTime| {
        let run = find(&run_at(name, times, moment)?);
        let is_removed = run.is_none() && past.begun.contains(&moment);
        let is_just_beginning = run.is_none() && !is_removed && now.since(moment) < LATE_AFTER;
        (!is_just_beginning).then(|| v1::ScheduleTick {
            time: Some(timestamp(moment)),
            run,
            is_removed,
        })
    };
    due.take(RECENT_MAX).filter_map(tell).collect()
}

#[tonic::async_trait]
impl ScheduleService for Schedules {
    async fn set_schedule(
        &self,
        request: Request<v1::SetScheduleRequest>,
    ) -> Result<Response<v1::SetScheduleResponse>, Status> {
        let submitter = Caller::of(request.extensions()).submitter();
        let wanted = request.into_inner().schedule.unwrap_or_default();
        let next =
            blocking(&self.0, move |schedules| isolated(|| schedules.set(wanted, submitter)))
                .await?;
        Ok(Response::new(v1::SetScheduleResponse { next_run_time: Some(timestamp(next)) }))
    }

    async fn list_schedules(
        &self,
        _request: Request<v1::ListSchedulesRequest>,
    ) -> Result<Response<v1::ListSchedulesResponse>, Status> {
        let list = |schedules: &Kept| {
            let mut all = Vec::new();
            for schedule in schedules.all()? {
                let past = Past::read(&schedules.driver, &schedule)?;
                all.extend(schedules.summary(schedule, &past));
            }
            Ok(all)
        };
        let schedules = blocking(&self.0, list).await?;
        Ok(Response::new(v1::ListSchedulesResponse { schedules }))
    }

    async fn remove_schedule(
        &self,
        request: Request<v1::RemoveScheduleRequest>,
    ) -> Result<Response<v1::RemoveScheduleResponse>, Status> {
        let name = request.into_inner().name;
        let remove = move |schedules: &Kept| {
            if !schedules.all()?.iter().any(|schedule| schedule.name == name) {
                let message = format!("the cluster has no schedule {name}");
                return Err(Error::new(Code::NotFound, message).with_help("dagmar schedule ls"));
            }
            let past = leader_state::removal(&Past::subject(&name));
            keep(&schedules.driver, &Command::PutSchedule { name, kept: None })?;
            keep(&schedules.driver, &past)
        };
        blocking(&self.0, remove).await?;
        Ok(Response::new(v1::RemoveScheduleResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_times_without_a_run_are_listed_unless_it_is_just_starting() {
        const MINUTE: i64 = 60_000_000;
        let message = v1::Schedule { cron: "* * * * *".to_owned(), ..v1::Schedule::default() };
        let times = times_of(&message).unwrap();
        let runs = |missing: &[i64], now: i64| {
            let gone = |run: &RunId| {
                missing
                    .iter()
                    .any(|it| run_at("n", &times, WallTime(it * MINUTE)).as_ref() == Some(run))
            };
            let find = |run: &RunId| (!gone(run)).then(v1::RunSummary::default);
            let told =
                recent("n", &times, &Past::new(WallTime(100 * MINUTE)), WallTime(now), &find);
            told.into_iter().map(|due| due.run.is_some()).collect::<Vec<_>>()
        };
        assert_eq!(runs(&[], 103 * MINUTE), [true, true, true]);
        assert_eq!(runs(&[102], 103 * MINUTE), [true, false, true]);
        assert_eq!(runs(&[103], 103 * MINUTE + 5), [true, true]);
        assert_eq!(runs(&[], 200 * MINUTE).len(), RECENT_MAX);
    }
}
