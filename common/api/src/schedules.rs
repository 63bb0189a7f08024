//! The API for schedules.

use std::path::PathBuf;

use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::record::Submission;
use dagmar_common::schedule::Schedule;
use dagmar_common::time::WallTime;
use dagmar_proto::v1;

/// The schedules of a cluster, or those that systemd or cron trigger on this machine.
pub trait ScheduleService: Send + Sync {
    /// Creates a schedule, or replaces the one with its name.
    fn set_schedule(&self, request: ScheduleRequest) -> Result<ScheduleResponse, Error>;

    fn list_schedules(&self) -> Result<Vec<v1::ScheduleSummary>, Error>;

    /// Removes a schedule, and returns its name.
    fn remove_schedule(&self, selector: &ScheduleSelector) -> Result<String, Error>;

    fn find_schedule(&self, name: &str) -> Result<Option<v1::ScheduleSummary>, Error> {
        Ok(self.list_schedules()?.into_iter().find(|schedule| schedule.name == name))
    }
}

pub struct ScheduleRequest {
    pub name: String,
    pub schedule: Schedule,
    /// The pipeline as it compiles now. A cluster submits it at each due time.
    pub submission: Submission,
    /// The arguments of `dagmar run` besides the file. A directory compiles the pipeline again with
    /// them at each due time.
    pub run_arguments: Vec<String>,
    /// Only a cluster has these; systemd and cron follow their own rules.
    pub policy: SchedulePolicy,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct SchedulePolicy {
    /// Starts a run even if the previous one is still running.
    pub overlaps: bool,
    /// Skips a run that was due during an outage, instead of starting it late.
    pub skips_missed: bool,
}

pub struct ScheduleResponse {
    pub next_time: Option<WallTime>,
    /// Lines for the user, such as where to find the logs of a timer.
    pub hints: Vec<String>,
}

/// How a user refers to a schedule.
pub struct ScheduleSelector {
    /// The name of the schedule, or the path of its pipeline file, as given.
    pub name_or_path: PathBuf,
    /// The caller's project, as runs record it.
    pub project: String,
    /// The canonical path within the project, if `name_or_path` may be a pipeline file.
    pub pipeline_file: Option<PathBuf>,
}

/// Checks that a schedule runs the pipeline of a context. Many projects have a `pipeline.yaml`, so
/// a default name must not replace the schedule of another one.
pub fn check_same_pipeline(
    existing: &v1::ScheduleSummary,
    context: &RunContext,
) -> Result<(), Error> {
    let is_same_project = existing.project.is_empty() || existing.project == context.project;
    if is_same_project && existing.pipeline == context.pipeline() {
        return Ok(());
    }
    let (name, pipeline) = (&existing.name, qualified_pipeline(existing));
    let file = shell_quote(&context.pipeline_file);
    Err(Error::new(
        Code::Usage,
        format!("schedule {name} already exists for another pipeline: {pipeline}"),
    )
    .with_help(format!("dagmar schedule add {file} --name OTHER    keeps both"))
    .with_help(format!("dagmar schedule add {file} --name {name}    replaces that schedule")))
}

/// The pipeline of a schedule, with its project.
pub fn qualified_pipeline(schedule: &v1::ScheduleSummary) -> String {
    let of = if schedule.project.is_empty() { "" } else { " of " };
    format!("{}{of}{}", schedule.pipeline, schedule.project)
}
