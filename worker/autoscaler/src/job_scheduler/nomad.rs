//! Nomad: batch jobs that run as host processes on its clients.

use dagmar_common::error::Error;
use dagmar_common::time::Span;
use serde_json::{Value as Json, json};

use super::command::SchedulerCommand;
use crate::job::{ActiveJobs, Job, WorkerTemplate};

/// The grace period when Nomad stops a job; this is the default maximum of its clients.
const KILL_TIMEOUT: Span = Span::from_secs(30);

pub fn submit_command(
    job: &Job,
    worker: &WorkerTemplate,
    arguments: &[String],
) -> SchedulerCommand {
    let run = SchedulerCommand::new("nomad").args(["job", "run", "-detach", "-json"]);
    // The file comes last, and `-` is standard input.
    run.args(arguments)
        .args(["-"])
        .stdin(format!("{:#}", job_spec(job, worker)))
}

pub fn cancel(job: &str) -> Result<(), Error> {
    SchedulerCommand::new("nomad")
        .args(["job", "stop", "-detach", "-yes", job])
        .run()
        .map(drop)
}

pub fn list(group: &str) -> Result<ActiveJobs, Error> {
    // Without `-X GET`, a pipe on its standard input would make it send a POST.
    let arguments = [
        "operator",
        "api",
        "-X",
        "GET",
        &format!("/v1/jobs?prefix={group}-"),
    ];
    Ok(active_jobs(
        &SchedulerCommand::new("nomad").args(arguments).run_json()?,
    ))
}

fn job_spec(job: &Job, worker: &WorkerTemplate) -> Json {
    let mut resources = json!({"Cores": job.cpus});
    if job.memory_mib > 0 {
        resources["MemoryMB"] = job.memory_mib.into();
    }
    if job.gpus > 0 {
        resources["Devices"] = json!([{"Name": "gpu", "Count": job.gpus}]);
    }

    let mut group = json!({
        "Name": "worker",
        // A restart under the same name would be mistaken for the original worker.
        "RestartPolicy": {"Attempts": 0, "Mode": "fail"},
        "ReschedulePolicy": {"Attempts": 0, "Unlimited": false},
        "Tasks": [{
            "Name": "worker",
            "Driver": "raw_exec",
            "Config": {"command": "/bin/sh", "args": ["-c", worker.script(job, "")]},
            "KillTimeout": KILL_TIMEOUT.0 * 1_000,
            "Resources": resources,
        }],
    });
    if let Some(limit) = job.time_limit {
        // In nanoseconds.
        group["MaxRunDuration"] = (limit.0 * 1_000).into();
    }
    json!({"Job": {"ID": job.name, "Name": job.name, "Type": "batch", "TaskGroups": [group]}})
}

fn active_jobs(listing: &Json) -> ActiveJobs {
    let jobs = listing
        .as_array()
        .into_iter()
        .flatten()
        .filter(|job| job["Status"] != "dead");
    jobs.filter_map(|job| Some((job["ID"].as_str()?.to_owned(), None)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_jobs_are_not_active() {
        let job = |name: &str, status: &str| json!({"ID": name, "Status": status});
        let listing = json!([job("a", "running"), job("b", "dead"), job("c", "pending")]);
        assert_eq!(
            Vec::from_iter(active_jobs(&listing).into_keys()),
            ["a", "c"]
        );
    }
}
