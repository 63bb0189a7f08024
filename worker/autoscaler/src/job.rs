//! Describes the jobs that the autoscaler submits to a scheduler such as Slurm or Kubernetes.
//!
//! Each job runs one worker. `policy` chooses the size of a [`Job`], and the [`WorkerTemplate`]
//! turns it into the worker's command line or a job script. One autoscaler manages one scaling
//! group.

use dagmar_types::collections::SortedMap;
use dagmar_types::error::shell_quote;
use dagmar_types::formatting::format_span_short;
use dagmar_types::graph::{GPUS, MEMORY, Placement, format_requirements};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::Span;

/// A worker that runs as a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// The name of the job and of its worker: the scaling group, the class of steps, and a random
    /// suffix.
    pub(crate) name: String,
    pub(crate) cpus: u32,
    /// In MiB; 0 if no step asks for memory.
    pub(crate) memory_mib: u64,
    pub(crate) gpus: u64,
    /// The time after which the job may be killed; None if its steps have no time limit.
    pub(crate) time_limit: Option<Span>,
}

impl Job {
    /// For example, `2 CPUs and 1 GPU for 1h5m`.
    pub fn describe_size(&self) -> String {
        let amounts = [(GPUS, self.gpus), (MEMORY, self.memory_mib << 20)]
            .into_iter()
            .filter(|(_, amount)| *amount > 0)
            .map(|(name, amount)| (name.to_owned(), amount))
            .collect();
        let placement = Placement {
            amounts,
            ..Placement::default()
        };
        let mut size = format_requirements(self.cpus * 1_000, &placement);
        if let Some(limit) = self.time_limit {
            size += &format!(" for {}", format_span_short(limit));
        }
        size
    }
}

/// Pending and running jobs by name, each with the scheduler's reason if it can never start.
pub type ActiveJobs = SortedMap<String, Option<String>>;

/// The part of a worker's command line that is the same for all workers of a scaling group.
#[derive(Clone, Debug, Default)]
pub struct WorkerTemplate {
    pub program: String,
    /// The image for Kubernetes.
    pub image: String,
    /// The coordinator's address for workers.
    pub join: String,
    /// The token file on the worker's host. For Kubernetes, the name of a Secret.
    pub token_file: Option<String>,
    pub idle_timeout: Span,
    pub lifetime: Span,
    pub labels: Vec<(String, String)>,
    /// The namespace whose steps the group runs. It is granted `secrets` and `writable_paths`.
    pub namespace: Namespace,
    pub secrets: Vec<String>,
    pub writable_paths: Vec<String>,
    pub resources: Vec<(String, u64)>,
}

impl WorkerTemplate {
    /// The command line for one job, without the program and `--data`.
    pub(crate) fn arguments(&self, job: &Job) -> Vec<String> {
        let seconds = |span: Span| format!("{}s", span.as_std().as_secs());
        let mut flags = vec![
            ("--join", self.join.clone()),
            ("--name", job.name.clone()),
            ("--cpus", job.cpus.to_string()),
            // Without these two, a worker offers all resources of its host.
            ("--resource", format!("memory={}MiB", job.memory_mib)),
            ("--resource", format!("gpus={}", job.gpus)),
            ("--exit-when-idle", seconds(self.idle_timeout)),
            ("--max-lifetime", seconds(self.lifetime)),
        ];
        if let Some(limit) = job.time_limit {
            flags.push(("--ends-in", seconds(limit)));
        }
        if let Some(file) = &self.token_file {
            flags.push(("--token-file", file.clone()));
        }
        for (key, value) in &self.labels {
            flags.push(("--label", format!("{key}={value}")));
        }

        let granted = |value: &String| format!("{}:{value}", self.namespace);
        if self.namespace.is_default() {
            flags.extend(self.secrets.iter().map(|name| ("--secret", name.clone())));
        } else {
            flags.push(("--namespace", self.namespace.to_string()));
            for flag in ["--secret", "--secret-file"] {
                flags.extend(self.secrets.iter().map(|name| (flag, granted(name))));
            }
        }

        for path in &self.writable_paths {
            flags.push(("--allow-write", granted(path)));
        }
        for (name, amount) in &self.resources {
            flags.push(("--resource", format!("{name}={amount}")));
        }

        let mut arguments = vec!["worker".to_owned()];
        for (flag, value) in flags {
            arguments.extend([flag.to_owned(), value]);
        }
        arguments
    }

    /// The job script, which removes the worker's data when it exits. `extra` are additional worker
    /// arguments, in shell syntax and with a leading space.
    pub(crate) fn script(&self, job: &Job, extra: &str) -> String {
        let arguments = self.arguments(job);
        let command: Vec<String> = std::iter::once(&self.program)
            .chain(&arguments)
            .map(|argument| shell_quote(argument))
            .collect();
        format!(
            r#"#!/bin/sh
data=$(mktemp -d) || exit 1
{} --data "$data"{extra} &
worker=$!
# Some schedulers signal all processes of a job, and others only the first.
trap 'kill -TERM "$worker"' TERM INT
wait "$worker"
status=$?
# A signal interrupts `wait` while the worker is still running.
while kill -0 "$worker" 2>/dev/null; do wait "$worker"; status=$?; done
rm -rf "$data"
exit $status
"#,
            command.join(" ")
        )
    }
}
