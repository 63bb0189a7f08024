//! `dagmar.v1.ScheduleService`: creates, lists and removes schedules.

use std::sync::Arc;

use dagmar_api::RunService;
use dagmar_common::context::{RunContext, Submitter};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph;
use dagmar_common::ids::{RunId, check_run_id};
use dagmar_common::limits::SUBMIT_INLINE_BYTES_MAX;
use dagmar_common::schedule::Schedule;
use dagmar_common::time::WallTime;
use dagmar_compiler::{latest_fire_time, next_fire_time};
use dagmar_coordinator_core::command::Command;
use dagmar_daemon::clock;
use dagmar_daemon::panics::isolated;
use dagmar_integrations::destinations::Destinations;
use dagmar_proto::convert::{submission, timestamp};
use dagmar_proto::v1;
use dagmar_proto::v1::schedule_service_server::{ScheduleService, ScheduleServiceServer};
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::handlers::blocking;
use crate::auth::caller::Caller;
use crate::background::cron::{
    self, LATE_THRESHOLD, RECENT_MAX, ScheduleHistory, parse_schedule, run_id_at,
};
use crate::background::leader_state;
use crate::grpc::blobs::ClusterBlobs;
use crate::grpc::submit_yaml;
use crate::live_runs::propose_durably;
use crate::raft::handle::DriverHandle;

/// Leaves space for the timestamp in a run id.
const NAME_BYTES_MAX: usize = 40;

pub struct ScheduleGrpc(Arc<ScheduleStore>);

struct ScheduleStore {
    driver: DriverHandle,
    runs: Arc<dyn RunService>,
    destinations: Arc<Destinations>,
    blobs: ClusterBlobs,
}

impl ScheduleGrpc {
    pub fn server(
        driver: DriverHandle,
        runs: Arc<dyn RunService>,
        destinations: Arc<Destinations>,
        blobs: ClusterBlobs,
    ) -> ScheduleServiceServer<ScheduleGrpc> {
        let store = ScheduleStore { driver, runs, destinations, blobs };
        ScheduleServiceServer::new(ScheduleGrpc(Arc::new(store)))
    }
}

impl ScheduleStore {
    fn list(&self) -> Result<Vec<v1::Schedule>, Error> {
        let stored = cron::list_schedules(&self.driver)?.into_iter();
        Ok(stored.filter_map(|(_, encoded)| v1::Schedule::decode(&*encoded).ok()).collect())
    }

    fn set(&self, requested: v1::Schedule, submitter: Submitter) -> Result<WallTime, Error> {
        let times = parse_schedule(&requested)?;
        check_run_id(&requested.name)?;
        if requested.name.len() > NAME_BYTES_MAX {
            let message = format!("a schedule name must be at most {NAME_BYTES_MAX} bytes");
            return Err(Error::new(Code::Usage, message));
        }
        let request =
            submit_yaml::compile_request(requested.submission.unwrap_or_default(), submitter)?;
        let malformed =
            |reason: String| Error::new(Code::Usage, format!("invalid submission: {reason}"));
        let run = submission(request.clone()).map_err(|error| malformed(error.to_string()))?;
        self.destinations.check(&run.context)?;
        graph::decode(&request.graph).map_err(|error| malformed(error.to_string()))?;
        let _guard = self.blobs.lock_for_run_start(&run)?;
        let now = clock::wall();
        // A schedule keeps its history if its times do not change.
        let unchanged = self.list()?.into_iter().find(|existing| {
            (&existing.name, &existing.cron, &existing.time_zone)
                == (&requested.name, &requested.cron, &requested.time_zone)
        });
        let create_time =
            unchanged.and_then(|unchanged| unchanged.create_time).or(Some(timestamp(now)));
        let encoded = v1::Schedule { create_time, submission: Some(request), ..requested };
        let (name, encoded) = (encoded.name.clone(), encoded.encode_to_vec());
        if encoded.len() > SUBMIT_INLINE_BYTES_MAX {
            let max_kib = SUBMIT_INLINE_BYTES_MAX >> 10;
            let message = format!(
                "a scheduled pipeline must be at most {max_kib} KiB (got {} KiB)",
                encoded.len() >> 10
            );
            return Err(Error::new(Code::Usage, message).with_help(
                "dagmar schedule install FILE    submits it from a client machine instead",
            ));
        }
        propose_durably(&self.driver, &Command::PutSchedule { name, definition: Some(encoded) })?;
        Ok(next_fire_time(&times, now).unwrap_or(now))
    }

    fn summary(
        &self,
        schedule: v1::Schedule,
        history: &ScheduleHistory,
    ) -> Option<v1::ScheduleSummary> {
        let (times, now) = (parse_schedule(&schedule).ok()?, clock::wall());
        let find = |run: &RunId| Some((&self.runs.progress(run, 0).ok()?.summary).into());
        let recent = recent_ticks(&schedule.name, &times, history, now, &find);
        let context = schedule.submission.map(|run| run.context).unwrap_or_default();
        let context = RunContext::from_bytes(&context).unwrap_or_default();
        Some(v1::ScheduleSummary {
            name: schedule.name,
            cron: schedule.cron,
            time_zone: schedule.time_zone,
            pipeline: context.pipeline().to_owned(),
            next_run_time: next_fire_time(&times, now).map(timestamp),
            recent_ticks: recent,
            allow_overlap: schedule.allow_overlap,
            skip_missed: schedule.skip_missed,
            project: schedule.project,
            file: context.pipeline_file,
        })
    }
}

/// The most recent due times, latest first.
fn recent_ticks(
    name: &str,
    times: &Schedule,
    history: &ScheduleHistory,
    now: WallTime,
    find: &dyn Fn(&RunId) -> Option<v1::RunSummary>,
) -> Vec<v1::ScheduleTick> {
    let created = history.created;
    let previous = |due_time: &WallTime| latest_fire_time(times, created, WallTime(due_time.0 - 1));
    let due = std::iter::successors(latest_fire_time(times, created, now), previous);
    let describe = |due_time: WallTime| {
        let run = find(&run_id_at(name, times, due_time)?);
        let is_removed = run.is_none() && history.started.contains(&due_time);
        let is_starting = run.is_none() && !is_removed && now.since(due_time) < LATE_THRESHOLD;
        (!is_starting).then(|| v1::ScheduleTick {
            time: Some(timestamp(due_time)),
            run,
            is_removed,
        })
    };
    due.take(RECENT_MAX).filter_map(describe).collect()
}

#[tonic::async_trait]
impl ScheduleService for ScheduleGrpc {
    async fn set_schedule(
        &self,
        request: Request<v1::SetScheduleRequest>,
    ) -> Result<Response<v1::SetScheduleResponse>, Status> {
        let submitter = Caller::of(request.extensions()).submitter();
        let requested = request.into_inner().schedule.unwrap_or_default();
        let next =
            blocking(&self.0, move |schedules| isolated(|| schedules.set(requested, submitter)))
                .await?;
        Ok(Response::new(v1::SetScheduleResponse { next_run_time: Some(timestamp(next)) }))
    }

    async fn list_schedules(
        &self,
        _request: Request<v1::ListSchedulesRequest>,
    ) -> Result<Response<v1::ListSchedulesResponse>, Status> {
        let list = |schedules: &ScheduleStore| {
            let mut stored = Vec::new();
            for schedule in schedules.list()? {
                let history = ScheduleHistory::read(&schedules.driver, &schedule)?;
                stored.extend(schedules.summary(schedule, &history));
            }
            Ok(stored)
        };
        let schedules = blocking(&self.0, list).await?;
        Ok(Response::new(v1::ListSchedulesResponse { schedules }))
    }

    async fn remove_schedule(
        &self,
        request: Request<v1::RemoveScheduleRequest>,
    ) -> Result<Response<v1::RemoveScheduleResponse>, Status> {
        let name = request.into_inner().name;
        let remove = move |schedules: &ScheduleStore| {
            if !schedules.list()?.iter().any(|schedule| schedule.name == name) {
                let message = format!("schedule {name} not found");
                return Err(Error::new(Code::NotFound, message).with_help("dagmar schedule ls"));
            }
            let history = leader_state::delete_command(&ScheduleHistory::note_key(&name));
            propose_durably(&schedules.driver, &Command::PutSchedule { name, definition: None })?;
            propose_durably(&schedules.driver, &history)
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
        let times = parse_schedule(&message).unwrap();
        let runs = |missing: &[i64], now: i64| {
            let is_missing = |run: &RunId| {
                missing.iter().any(|minute| {
                    run_id_at("n", &times, WallTime(minute * MINUTE)).as_ref() == Some(run)
                })
            };
            let find = |run: &RunId| (!is_missing(run)).then(v1::RunSummary::default);
            let ticks = recent_ticks(
                "n",
                &times,
                &ScheduleHistory::new(WallTime(100 * MINUTE)),
                WallTime(now),
                &find,
            );
            ticks.into_iter().map(|due| due.run.is_some()).collect::<Vec<_>>()
        };
        assert_eq!(runs(&[], 103 * MINUTE), [true, true, true]);
        assert_eq!(runs(&[102], 103 * MINUTE), [true, false, true]);
        assert_eq!(runs(&[103], 103 * MINUTE + 5), [true, true]);
        assert_eq!(runs(&[], 200 * MINUTE).len(), RECENT_MAX);
    }
}
