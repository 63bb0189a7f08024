//! The external job schedulers through which the autoscaler starts workers.
//!
//! Each worker is a job of a scheduler such as Slurm. `Job` has its name and size, and
//! `WorkerTemplate` the settings that all workers of this autoscaler share. Throughout this module,
//! `arguments` are extra arguments that the user wants passed to the scheduler's command-line tool,
//! such as `--partition=gpu`.

mod command;
mod kubernetes;
mod nomad;
mod plugin;
mod slurm;

use std::str::FromStr;

pub use command::SchedulerCommand;
use dagmar_daemon::subprocess;
use dagmar_types::error::Error;
use dagmar_types::plugin::{InvalidPlugin, Plugin};

use crate::job::{ActiveJobs, Job, WorkerTemplate};

/// An external job scheduler, called through its command-line tool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobScheduler {
    Slurm,
    Nomad,
    Kubernetes,
    /// Any other scheduler. For `exec:NAME`, we run the program `dagmar-NAME` with a JSON request
    /// on its standard input.
    Plugin(Plugin),
}

/// Why a text does not name a scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidScheduler {
    #[error("expected slurm, nomad, k8s or exec:NAME")]
    Unknown,
    #[error(transparent)]
    Plugin(#[from] InvalidPlugin),
}

impl FromStr for JobScheduler {
    type Err = InvalidScheduler;

    fn from_str(text: &str) -> Result<Self, InvalidScheduler> {
        match text {
            "slurm" => Ok(JobScheduler::Slurm),
            "nomad" => Ok(JobScheduler::Nomad),
            "k8s" => Ok(JobScheduler::Kubernetes),
            _ if text.starts_with(Plugin::PREFIX) => {
                Ok(JobScheduler::Plugin(text.parse::<Plugin>()?))
            }
            _ => Err(InvalidScheduler::Unknown),
        }
    }
}

impl JobScheduler {
    /// Builds the command that submits a job, without running it. A dry run can safely show it to
    /// the user: it contains no secret, because the worker reads its token from a file.
    pub(crate) fn submit_command(
        &self,
        job: &Job,
        worker: &WorkerTemplate,
        arguments: &[String],
    ) -> SchedulerCommand {
        match self {
            JobScheduler::Slurm => slurm::submit_command(job, worker, arguments),
            JobScheduler::Nomad => nomad::submit_command(job, worker, arguments),
            JobScheduler::Kubernetes => kubernetes::submit_command(job, worker, arguments),
            JobScheduler::Plugin(plugin) => {
                let call = plugin::submit_call(plugin, job, worker, arguments);
                SchedulerCommand::new(&plugin.binary_name()).stdin(call.request())
            }
        }
    }

    pub(crate) fn submit(
        &self,
        job: &Job,
        worker: &WorkerTemplate,
        arguments: &[String],
    ) -> Result<(), Error> {
        // A plugin answers in the plugin protocol, which `send` interprets. Its `submit_command` is
        // only used for dry runs.
        if let JobScheduler::Plugin(plugin) = self {
            plugin::submit_call(plugin, job, worker, arguments).send(subprocess::command)?;
        } else {
            self.submit_command(job, worker, arguments).run()?;
        }
        Ok(())
    }

    /// Cancels a pending job.
    pub(crate) fn cancel(&self, job: &str, arguments: &[String]) -> Result<(), Error> {
        match self {
            JobScheduler::Slurm => slurm::cancel(job),
            JobScheduler::Nomad => nomad::cancel(job, arguments),
            JobScheduler::Kubernetes => kubernetes::cancel(job, arguments),
            JobScheduler::Plugin(plugin) => plugin::cancel(plugin, job, arguments),
        }
    }

    /// Lists the active jobs of `group`, the set of workers that this autoscaler manages. For Slurm
    /// and Kubernetes we do not filter by group, so the caller has to ignore unrelated jobs.
    pub(crate) fn list(&self, group: &str, arguments: &[String]) -> Result<ActiveJobs, Error> {
        match self {
            JobScheduler::Slurm => slurm::list(),
            JobScheduler::Nomad => nomad::list(group, arguments),
            JobScheduler::Kubernetes => kubernetes::list(arguments),
            JobScheduler::Plugin(plugin) => plugin::list(plugin, group, arguments),
        }
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::time::Span;
    use serde_json::Value as Json;

    use super::*;

    fn job() -> Job {
        let time_limit = Some(Span::from_secs(3_601));
        Job {
            name: "p-1-2".to_owned(),
            cpus: 4,
            memory_mib: 512,
            gpus: 1,
            time_limit,
        }
    }

    fn worker() -> WorkerTemplate {
        WorkerTemplate {
            program: "/opt/my tools/dagmar".to_owned(),
            image: String::new(),
            join: "c1:7420".to_owned(),
            token_file: Some("/shared/token".to_owned()),
            idle_timeout: Span::from_secs(300),
            lifetime: Span::from_secs(3_600),
            labels: vec![("zone".to_owned(), "a".to_owned())],
            secrets: vec!["API_TOKEN".to_owned()],
            resources: vec![("licences".to_owned(), 2)],
            ..WorkerTemplate::default()
        }
    }

    #[test]
    fn the_workers_of_a_namespace_grant_it_what_they_offer() {
        let namespace = "ml".parse().unwrap();
        let writable_paths = vec!["/mnt".to_owned()];
        let line = WorkerTemplate {
            namespace,
            writable_paths,
            ..worker()
        }
        .arguments(&job())
        .join(" ");
        let expected =
            "--namespace ml --secret ml:API_TOKEN --secret-file ml:API_TOKEN --allow-write ml:/mnt";
        assert!(line.contains(expected), "{line}");
    }

    #[test]
    fn sbatch_gets_the_requirements_and_a_script_without_a_secret() {
        let call =
            JobScheduler::Slurm.submit_command(&job(), &worker(), &["--partition=gpu".to_owned()]);
        let expected = "sbatch --job-name=p-1-2 --nodes=1 --ntasks=1 --cpus-per-task=4 \
                        --no-requeue --export=HOME,LANG,PATH,USER,API_TOKEN --mem=512M \
                        --gres=gpu:1 --time=61 --partition=gpu";
        assert_eq!(call.argv.join(" "), expected);
        let command = "'/opt/my tools/dagmar' worker --join c1:7420 --name p-1-2 --cpus 4 \
                       --resource memory=512MiB --resource gpus=1 --exit-when-idle 300s \
                       --max-lifetime 3600s --token-file /shared/token --label zone=a \
                       --secret API_TOKEN --resource licences=2 --data \"$data\" \
                       $(\n  squeue";
        assert!(call.stdin.contains(command), "{}", call.stdin);
    }

    #[test]
    fn a_plugin_gets_the_script_and_the_requirements() {
        let plugin: JobScheduler = "exec:pbs".parse().unwrap();
        let call = plugin.submit_command(&job(), &worker(), &[]);
        assert_eq!(call.argv, ["dagmar-pbs"]);
        let request: Json = serde_json::from_str(&call.stdin).unwrap();
        assert_eq!(request["params"]["time_limit_seconds"], 3601);
        assert_eq!(request["params"]["script"], worker().script(&job(), ""));
        for invalid in ["exec:", "exec:a/b", "pbs"] {
            assert!(invalid.parse::<JobScheduler>().is_err(), "{invalid}");
        }
    }
}
