//! The schedules of a cluster.

use std::path::Path;

use dagmar_api::schedules::{ScheduleRequest, ScheduleResponse, ScheduleSelector, ScheduleService};
use dagmar_common::error::{Code, Error};
use dagmar_proto::convert::{submit_request, wall_time};
use dagmar_proto::v1;
use dagmar_proto::v1::schedule_service_client::ScheduleServiceClient;

use crate::Client;

impl ScheduleService for Client {
    fn set_schedule(&self, request: ScheduleRequest) -> Result<ScheduleResponse, Error> {
        let schedule = v1::Schedule {
            name: request.name,
            cron: request.schedule.cron.as_str().to_owned(),
            time_zone: request.schedule.time_zone.unwrap_or_default(),
            allow_overlap: request.policy.overlaps,
            skip_missed: request.policy.skips_missed,
            create_time: None,
            project: request.submission.context.project.clone(),
            submission: Some(submit_request(request.submission)),
        };
        let mut service = ScheduleServiceClient::new(self.connection());
        let request = v1::SetScheduleRequest { schedule: Some(schedule) };
        let response = self.call(|_| async move { service.set_schedule(request).await })?;
        Ok(ScheduleResponse {
            next_time: response.next_run_time.as_ref().map(wall_time),
            hints: Vec::new(),
        })
    }

    fn list_schedules(&self) -> Result<Vec<v1::ScheduleSummary>, Error> {
        let mut service = ScheduleServiceClient::new(self.connection());
        let request = v1::ListSchedulesRequest {};
        self.call(|_| async move { service.list_schedules(request).await })
            .map(|response| response.schedules)
    }

    fn remove_schedule(&self, selector: &ScheduleSelector) -> Result<String, Error> {
        let mut name = selector.name_or_path.to_string_lossy().into_owned();
        if let Some(file) = &selector.pipeline_file {
            let schedules = self.list_schedules()?;
            if !schedules.iter().any(|schedule| schedule.name == name) {
                name = find_by_file(&schedules, &selector.project, file)?;
            }
        }
        let mut service = ScheduleServiceClient::new(self.connection());
        let request = v1::RemoveScheduleRequest { name: name.clone() };
        self.call(|_| async move { service.remove_schedule(request).await }).map(|_| name)
    }
}

/// Finds the schedule that runs a project's file. If several do, the one named after the file.
fn find_by_file(
    schedules: &[v1::ScheduleSummary],
    project: &str,
    file: &Path,
) -> Result<String, Error> {
    let matches = schedules
        .iter()
        .filter(|schedule| schedule.project == project && Path::new(&schedule.file) == file);
    let names: Vec<&str> = matches.map(|schedule| &*schedule.name).collect();
    let (stem, file) = (file.file_stem().unwrap_or_default().to_string_lossy(), file.display());
    let (code, message) = match names[..] {
        [] => (Code::NotFound, format!("no schedule runs {file} of {project}")),
        [only] => return Ok(only.to_owned()),
        _ if names.contains(&&*stem) => return Ok(stem.into_owned()),
        _ => (Code::Usage, format!("several schedules run {file}: {}", names.join(", "))),
    };
    Err(Error::new(code, message)
        .with_help("dagmar schedule rm NAME    with a name from `dagmar schedule ls`"))
}
