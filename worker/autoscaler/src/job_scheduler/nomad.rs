//! Starts workers on Nomad for the autoscaler, by calling the `nomad` command.
//!
//! Each worker is a batch job that runs as a host process (`raw_exec`) on a Nomad client.
//! `arguments` are the user's extra arguments for `nomad job run`.

use dagmar_types::error::Error;
use dagmar_types::time::Span;
use serde_json::{Value as Json, json};

use super::command::SchedulerCommand;
use crate::job::{ActiveJobs, Job, WorkerTemplate};

/// The grace period when Nomad stops a job; this is the default maximum of its clients.
const KILL_TIMEOUT: Span = Span::from_secs(30);

/// The options of every `nomad` command that select the jobs or give access to them, and take a
/// value.
const GENERAL_OPTIONS: [&str; 9] = [
    "address",
    "region",
    "namespace",
    "token",
    "ca-cert",
    "ca-path",
    "client-cert",
    "client-key",
    "tls-server-name",
];
/// The general options that take no value.
const GENERAL_SWITCHES: [&str; 2] = ["tls-skip-verify", "insecure"];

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

pub fn cancel(job: &str, arguments: &[String]) -> Result<(), Error> {
    cancel_command(job, arguments).run().map(drop)
}

pub fn list(group: &str, arguments: &[String]) -> Result<ActiveJobs, Error> {
    Ok(active_jobs(&list_command(group, arguments).run_json()?))
}

fn cancel_command(job: &str, arguments: &[String]) -> SchedulerCommand {
    SchedulerCommand::new("nomad")
        .args(["job", "stop", "-detach", "-yes"])
        .args(general_options(arguments))
        .args([job])
}

fn list_command(group: &str, arguments: &[String]) -> SchedulerCommand {
    // Without `-X GET`, a pipe on its standard input would make it send a POST.
    SchedulerCommand::new("nomad")
        .args(["operator", "api", "-X", "GET"])
        .args(general_options(arguments))
        .args([format!("/v1/jobs?prefix={group}-")])
}

/// Selects the general options, with their values, from the user's arguments. The other arguments
/// are meant for `nomad job run`, and any other command would refuse them.
fn general_options(arguments: &[String]) -> Vec<&String> {
    let mut options = Vec::new();
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        if !argument.starts_with('-') {
            continue;
        }
        let option = argument.trim_start_matches('-');
        let name = option.split_once('=').map_or(option, |(name, _)| name);
        let takes_value = GENERAL_OPTIONS.contains(&name);
        if takes_value || GENERAL_SWITCHES.contains(&name) {
            options.push(argument);
        }
        if takes_value && !option.contains('=') {
            options.extend(arguments.next());
        }
    }
    options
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
            "KillTimeout": nanoseconds(KILL_TIMEOUT),
            "Resources": resources,
        }],
    });
    if let Some(limit) = job.time_limit {
        group["MaxRunDuration"] = nanoseconds(limit).into();
    }
    json!({"Job": {"ID": job.name, "Name": job.name, "Type": "batch", "TaskGroups": [group]}})
}

fn nanoseconds(span: Span) -> u64 {
    span.0 * 1_000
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

    #[test]
    fn jobs_are_listed_and_cancelled_where_they_were_submitted() {
        let line = "-namespace=ml -eval-priority 70 --region eu -tls-skip-verify -policy-override";
        let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let general = "-namespace=ml --region eu -tls-skip-verify";
        assert_eq!(
            list_command("p", &arguments).argv.join(" "),
            format!("nomad operator api -X GET {general} /v1/jobs?prefix=p-")
        );
        assert_eq!(
            cancel_command("p-1", &arguments).argv.join(" "),
            format!("nomad job stop -detach -yes {general} p-1")
        );
    }
}
