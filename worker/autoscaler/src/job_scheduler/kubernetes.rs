//! Starts workers on Kubernetes for the autoscaler, by calling `kubectl`.
//!
//! Each worker is a Job with one pod that is never restarted. `arguments` are the user's extra
//! arguments for `kubectl`.

use dagmar_types::error::Error;
use serde_json::{Value as Json, json};

use super::command::SchedulerCommand;
use crate::job::{ActiveJobs, Job, WorkerTemplate};

/// Where the Secret with the worker's token is mounted.
const SECRET_MOUNT_PATH: &str = "/etc/dagmar";
/// Seconds for which Kubernetes keeps an ended job with its log.
const JOB_TTL_SECONDS: u32 = 3_600;

pub fn submit_command(
    job: &Job,
    worker: &WorkerTemplate,
    arguments: &[String],
) -> SchedulerCommand {
    kubectl(&["create", "--filename=-"], arguments).stdin(format!("{:#}", manifest(job, worker)))
}

pub fn cancel(job: &str, arguments: &[String]) -> Result<(), Error> {
    kubectl(&["delete", "job", job, "--wait=false"], arguments)
        .run()
        .map(drop)
}

pub fn list(arguments: &[String]) -> Result<ActiveJobs, Error> {
    let selector = "--selector=app.kubernetes.io/name=dagmar-worker";
    Ok(active_jobs(
        &kubectl(&["get", "jobs", selector, "--output=json"], arguments).run_json()?,
    ))
}

/// Every call gets the user's arguments, since the namespace is among them.
fn kubectl(subcommand: &[&str], arguments: &[String]) -> SchedulerCommand {
    SchedulerCommand::new("kubectl")
        .args(subcommand)
        .args(arguments)
}

/// The worker reads its token and its secret variables from one Secret, whose name is in
/// `worker.token_file`.
fn manifest(job: &Job, worker: &WorkerTemplate) -> Json {
    let amounts = resource_amounts(job);
    let mut container = json!({
        "name": "worker",
        "image": worker.image,
        "args": worker_arguments(job, worker),
        "resources": {"requests": amounts, "limits": amounts},
    });
    let mut mounts = vec![json!({"name": "data", "mountPath": "/data"})];
    let mut volumes = vec![json!({"name": "data", "emptyDir": {}})];
    if let Some(secret) = &worker.token_file {
        // Optional, since a pod would otherwise wait forever for a missing key, with no
        // explanation.
        let variable = |name: &String| {
            let key = json!({"name": secret, "key": name, "optional": true});
            json!({"name": name, "valueFrom": {"secretKeyRef": key}})
        };
        container["env"] = worker.secrets.iter().map(variable).collect();
        // Mount only the token, or every step could read the other keys as files.
        let items = json!([{"key": "token", "path": "token"}]);
        volumes.push(json!({"name": "token", "secret": {"secretName": secret, "items": items}}));
        mounts.push(json!({"name": "token", "mountPath": SECRET_MOUNT_PATH, "readOnly": true}));
    }

    container["volumeMounts"] = mounts.into();
    let labels = json!({"app.kubernetes.io/name": "dagmar-worker"});
    let mut spec = json!({
        "backoffLimit": 0,
        "ttlSecondsAfterFinished": JOB_TTL_SECONDS,
        "template": {
            "metadata": {"labels": labels},
            "spec": {
                "restartPolicy": "Never",
                // Steps get no Kubernetes credentials.
                "automountServiceAccountToken": false,
                // This makes the image's user the owner of the volume.
                "securityContext": {"fsGroup": 1000},
                "containers": [container],
                "volumes": volumes,
            },
        },
    });
    if let Some(limit) = job.time_limit {
        spec["activeDeadlineSeconds"] = limit.0.div_ceil(1_000_000).into();
    }

    json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": job.name, "labels": labels},
        "spec": spec,
    })
}

fn worker_arguments(job: &Job, worker: &WorkerTemplate) -> Vec<String> {
    // Replace the name of the Secret with the path at which its token is mounted.
    let token_file = worker
        .token_file
        .as_ref()
        .map(|_| format!("{SECRET_MOUNT_PATH}/token"));
    let mut arguments = WorkerTemplate {
        token_file,
        ..worker.clone()
    }
    .arguments(job);
    arguments.extend(["--data".to_owned(), "/data".to_owned()]);
    arguments
}

fn resource_amounts(job: &Job) -> Json {
    let mut amounts = json!({"cpu": job.cpus.to_string()});
    if job.memory_mib > 0 {
        amounts["memory"] = format!("{}Mi", job.memory_mib).into();
    }
    if job.gpus > 0 {
        amounts["nvidia.com/gpu"] = job.gpus.to_string().into();
    }
    amounts
}

/// False for a new job, which has no conditions yet.
fn has_ended(job: &Json) -> bool {
    let mut conditions = job["status"]["conditions"].as_array().into_iter().flatten();
    let final_types = ["Complete", "Failed"].map(Json::from);
    conditions
        .any(|condition| final_types.contains(&condition["type"]) && condition["status"] == "True")
}

fn active_jobs(listing: &Json) -> ActiveJobs {
    let jobs = listing["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|job| !has_ended(job));
    jobs.filter_map(|job| Some((job["metadata"]["name"].as_str()?.to_owned(), None)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complete_and_failed_jobs_are_not_active() {
        let job = |name: &str, end: &str| {
            let conditions = json!([{"type": end, "status": "True"}]);
            json!({"metadata": {"name": name}, "status": {"conditions": conditions}})
        };
        let new = json!({"metadata": {"name": "d"}, "status": {}});
        let items = [
            job("a", "Complete"),
            job("b", "Failed"),
            job("c", "Suspended"),
            new,
        ];
        let active = active_jobs(&json!({"items": items}));
        assert_eq!(Vec::from_iter(active.into_keys()), ["c", "d"]);
    }
}
