//! Job specifications for Nomad and Kubernetes, and parsers for their job listings.

use std::collections::BTreeSet;

use dagmar_common::time::Span;
use serde_json::{Value as Json, json};

use super::managers::script;
use super::{Job, Worker};

/// The folder in which a container finds the Secret with its token, under the key `token`.
const SECRET_FOLDER: &str = "/etc/dagmar";
/// The grace period when Nomad stops a job; this is the default maximum of its clients.
const KILL_TIMEOUT: Span = Span::from_secs(30);
/// Seconds for which Kubernetes keeps an ended job with its log.
const JOB_TTL_SECONDS: u32 = 3_600;

/// A Nomad batch job that runs as a host process on a client.
pub fn nomad(job: &Job, worker: &Worker) -> Json {
    let mut resources = json!({"Cores": job.cpus});
    if job.memory_mib > 0 {
        resources["MemoryMB"] = job.memory_mib.into();
    }
    if job.gpus > 0 {
        resources["Devices"] = json!([{"Name": "gpu", "Count": job.gpus}]);
    }
    let never = json!({"Attempts": 0, "Unlimited": false});
    let mut group = json!({
        "Name": "worker",
        // A restart under the same name would be mistaken for the original worker.
        "RestartPolicy": {"Attempts": 0, "Mode": "fail"},
        "ReschedulePolicy": never,
        "Tasks": [{
            "Name": "worker",
            "Driver": "raw_exec",
            "Config": {"command": "/bin/sh", "args": ["-c", script(job, worker, "")]},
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

/// The jobs that have not ended, from `/v1/jobs`.
pub fn nomad_names(listed: &Json) -> BTreeSet<String> {
    let jobs = listed.as_array().into_iter().flatten().filter(|job| job["Status"] != "dead");
    jobs.filter_map(|job| job["ID"].as_str().map(str::to_owned)).collect()
}

/// A Kubernetes Job with one pod. Its worker reads the token and its variables from a Secret.
pub fn kubernetes(job: &Job, worker: &Worker) -> Json {
    let token_file = worker.token_file.as_ref().map(|_| format!("{SECRET_FOLDER}/token"));
    let mut arguments = Worker { token_file, ..worker.clone() }.arguments(job);
    arguments.extend(["--data".to_owned(), "/data".to_owned()]);
    let mut amounts = json!({"cpu": job.cpus.to_string()});
    if job.memory_mib > 0 {
        amounts["memory"] = format!("{}Mi", job.memory_mib).into();
    }
    if job.gpus > 0 {
        amounts["nvidia.com/gpu"] = job.gpus.to_string().into();
    }
    let mut container = json!({
        "name": "worker",
        "image": worker.image,
        "args": arguments,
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
        mounts.push(json!({"name": "token", "mountPath": SECRET_FOLDER, "readOnly": true}));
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

/// The jobs that have not ended, from `kubectl get jobs`. A new one has no condition yet.
pub fn kubernetes_names(listed: &Json) -> BTreeSet<String> {
    let has_ended = |job: &Json| {
        let conditions = job["status"]["conditions"].as_array().into_iter().flatten();
        let ends = ["Complete", "Failed"].map(Json::from);
        conditions.into_iter().any(|one| ends.contains(&one["type"]) && one["status"] == "True")
    };
    let jobs = listed["items"].as_array().into_iter().flatten().filter(|job| !has_ended(job));
    jobs.filter_map(|job| job["metadata"]["name"].as_str().map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_jobs_are_left_out() {
        let job = |name: &str, status: &str| json!({"ID": name, "Status": status});
        let listed = json!([job("a", "running"), job("b", "dead"), job("c", "pending")]);
        assert_eq!(nomad_names(&listed), BTreeSet::from(["a".to_owned(), "c".to_owned()]));
        let job = |name: &str, end: &str| {
            let conditions = json!([{"type": end, "status": "True"}]);
            json!({"metadata": {"name": name}, "status": {"conditions": conditions}})
        };
        let new = json!({"metadata": {"name": "d"}, "status": {}});
        let items = [job("a", "Complete"), job("b", "Failed"), job("c", "Suspended"), new];
        let names = kubernetes_names(&json!({"items": items}));
        assert_eq!(names, BTreeSet::from(["c".to_owned(), "d".to_owned()]));
    }
}
