//! Submits, lists and cancels jobs through the command-line tools of external schedulers.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::plugin::Plugin;
use dagmar_daemon::program;
use dagmar_integrations::plugin::{PluginCall, PluginOperation, strings};
use serde_json::{Value as Json, json};

use super::{Job, Worker, documents, is_of_pool};

/// An external job scheduler, called through its command-line tool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Manager {
    Slurm,
    Nomad,
    Kubernetes,
    Plugin(Plugin),
}

impl FromStr for Manager {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "slurm" => Ok(Manager::Slurm),
            "nomad" => Ok(Manager::Nomad),
            "k8s" => Ok(Manager::Kubernetes),
            _ if text.starts_with(Plugin::PREFIX) => {
                text.parse::<Plugin>().map(Manager::Plugin).map_err(|error| error.to_string())
            }
            _ => Err("one of slurm, nomad, k8s, exec:NAME".to_owned()),
        }
    }
}

/// Jobs by name, with the reason if one can never start.
pub type Jobs = BTreeMap<String, Option<String>>;

/// Slurm's pending reasons that last until somebody changes the job or the cluster. Those with
/// `PerJob` are limits that the job exceeds on its own.
const NEVER: &[&str] = &[
    "AccountNotAllowed",
    "BadConstraints",
    "InvalidAccount",
    "InvalidQOS",
    "MaxMemPerLimit",
    "PartitionConfig",
    "PartitionNodeLimit",
    "PartitionTimeLimit",
    "QOSNotAllowed",
];

/// Computes the time that Slurm has granted the job, which the partition or the user may have
/// changed from the request. `1-02:03:04` means 1 day, 2 hours, 3 minutes and 4 seconds.
const SLURM_TIME_LEFT: &str = r#" $(
  squeue --noheader --jobs="$SLURM_JOB_ID" --format=%L | awk -F'[-:]' '
  /^[0-9]+[0-9:-]*$/ {
    for (i = 1; i <= NF; i++) left = left * (NF - i == 2 ? 24 : 60) + $i
    print "--ends-in " left "s"
  }'
)"#;

/// A command line with its input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub words: Vec<String>,
    pub input: String,
}

impl Manager {
    /// Submits a job that runs one worker. `more` are the user's own arguments.
    pub fn submit(&self, job: &Job, worker: &Worker, more: &[String]) -> Result<(), Error> {
        if let Manager::Plugin(plugin) = self {
            return Ok(submit_call(plugin, job, worker, more).send(program::command).map(drop)?);
        }
        let Call { words, input } = self.submission(job, worker, more);
        run(&words, &input).map(drop)
    }

    /// Cancels a pending job.
    pub fn give_back(&self, job: &str, more: &[String]) -> Result<(), Error> {
        let words = match self {
            // Cancel only if pending: a worker that has just started is still useful.
            Manager::Slurm => words(&["scancel", "--state=PENDING", &format!("--name={job}")]),
            Manager::Nomad => words(&["nomad", "job", "stop", "-detach", "-yes", job]),
            Manager::Kubernetes => kubectl(&["delete", "job", job, "--wait=false"], more),
            Manager::Plugin(plugin) => {
                let params = json!({ "name": job, "arguments": more });
                let call = PluginCall { plugin, operation: PluginOperation::CancelJob, params };
                return Ok(call.send(program::command).map(drop)?);
            }
        };
        run(&words, "").map(drop)
    }

    /// A pool's pending and running jobs, each with the reason if it can never start.
    pub fn jobs(&self, pool: &str, more: &[String]) -> Result<Jobs, Error> {
        let named = |names: BTreeSet<String>| names.into_iter().map(|name| (name, None)).collect();
        let jobs: Jobs = match self {
            Manager::Slurm => {
                let listed = run(&words(&["squeue", "--me", "--noheader", "--format=%j|%r"]), "")?;
                listed.lines().filter_map(slurm_job).collect()
            }
            Manager::Nomad => {
                // With a pipe on its standard input, it would send a POST.
                let path = format!("/v1/jobs?prefix={pool}-");
                let listed = run_json(&words(&["nomad", "operator", "api", "-X", "GET", &path]))?;
                named(documents::nomad_names(&listed))
            }
            Manager::Kubernetes => {
                let selector = "--selector=app.kubernetes.io/name=dagmar-worker";
                let listed = run_json(&kubectl(&["get", "jobs", selector, "--output=json"], more))?;
                named(documents::kubernetes_names(&listed))
            }
            Manager::Plugin(plugin) => {
                let params = json!({ "pool": pool, "arguments": more });
                let call = PluginCall { plugin, operation: PluginOperation::ListJobs, params };
                let names = strings(&call.send(program::command)?["jobs"])
                    .ok_or_else(|| call.invalid_result("a list of strings in `result.jobs`"))?;
                named(names.into_iter().collect())
            }
        };
        Ok(jobs.into_iter().filter(|(name, _)| is_of_pool(pool, name)).collect())
    }

    /// The command that submits a job. It contains no secret: the worker reads its token from a
    /// file.
    pub fn submission(&self, job: &Job, worker: &Worker, more: &[String]) -> Call {
        match self {
            Manager::Slurm => Call {
                words: [&slurm(job, &worker.secrets), more].concat(),
                input: script(&Job { time_limit: None, ..job.clone() }, worker, SLURM_TIME_LEFT),
            },
            Manager::Nomad => {
                let run = words(&["nomad", "job", "run", "-detach", "-json"]);
                // The file comes last, and `-` is standard input.
                let words = [&run, more, &words(&["-"])].concat();
                Call { words, input: format!("{:#}", documents::nomad(job, worker)) }
            }
            Manager::Kubernetes => Call {
                words: kubectl(&["create", "--filename=-"], more),
                input: format!("{:#}", documents::kubernetes(job, worker)),
            },
            Manager::Plugin(plugin) => Call {
                words: vec![plugin.program()],
                input: submit_call(plugin, job, worker, more).request(),
            },
        }
    }
}

fn submit_call<'a>(
    plugin: &'a Plugin,
    job: &Job,
    worker: &Worker,
    more: &[String],
) -> PluginCall<'a> {
    let params = json!({
        "name": job.name,
        "script": script(job, worker, ""),
        "cpus": job.cpus,
        "memory_mib": job.memory_mib,
        "gpus": job.gpus,
        "time_limit_seconds": job.time_limit.map(|limit| limit.0 / 1_000_000),
        "secrets": worker.secrets,
        "arguments": more,
    });
    PluginCall { plugin, operation: PluginOperation::SubmitJob, params }
}

fn words(all: &[&str]) -> Vec<String> {
    all.iter().map(|word| (*word).to_owned()).collect()
}

/// Every call gets the user's arguments, since the namespace is among them.
fn kubectl(arguments: &[&str], more: &[String]) -> Vec<String> {
    [&words(&["kubectl"]), &words(arguments), more].concat()
}

fn run(words: &[String], input: &str) -> Result<String, Error> {
    let mut command = program::command(&words[0]);
    let stdout = program::run(command.args(&words[1..]), input.as_bytes(), program::TIMEOUT)
        .map_err(|why| Error::new(Code::Unreachable, format!("`{}` {why}", words[0])))?;
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

fn run_json(words: &[String]) -> Result<Json, Error> {
    serde_json::from_str(&run(words, "")?).map_err(|error| {
        Error::new(Code::Internal, format!("`{}` prints no JSON: {error}", words[0]))
    })
}

fn slurm(job: &Job, secrets: &[String]) -> Vec<String> {
    // Names only: `sbatch` reads the values from its environment, and `ALL` would export
    // everything.
    let mut exported = words(&["HOME", "LANG", "PATH", "USER"]);
    exported.extend(secrets.iter().filter(|name| !name.eq_ignore_ascii_case("ALL")).cloned());
    let mut words = vec![
        "sbatch".to_owned(),
        format!("--job-name={}", job.name),
        "--nodes=1".to_owned(),
        "--ntasks=1".to_owned(),
        format!("--cpus-per-task={}", job.cpus),
        // A restart under the same name would be mistaken for the original worker.
        "--no-requeue".to_owned(),
        // Do not leak other secrets from this shell to the job.
        format!("--export={}", exported.join(",")),
    ];
    if job.memory_mib > 0 {
        words.push(format!("--mem={}M", job.memory_mib));
    }
    if job.gpus > 0 {
        words.push(format!("--gres=gpu:{}", job.gpus));
    }
    words.extend(job.time_limit.map(|limit| format!("--time={}", limit.0.div_ceil(60_000_000))));
    words
}

/// Parses a line of `squeue`: the job's name and its pending reason.
fn slurm_job(line: &str) -> Option<(String, Option<String>)> {
    let (name, reason) = line.trim().split_once('|')?;
    let is_hopeless = NEVER.contains(&reason) || reason.contains("PerJob");
    Some((name.to_owned(), is_hopeless.then(|| reason.to_owned())))
}

/// The job script, which cleans up after itself on its host. `more` are additional worker
/// arguments, in shell syntax.
pub fn script(job: &Job, worker: &Worker, more: &str) -> String {
    let arguments = worker.arguments(job);
    let command = std::iter::once(&worker.program).chain(&arguments);
    let command: Vec<String> = command.map(|word| shell_quote(word)).collect();
    format!(
        r#"#!/bin/sh
data=$(mktemp -d) || exit 1
{} --data "$data"{more} &
worker=$!
# Some schedulers tell all processes of a job to end, and others the first one.
trap 'kill -TERM "$worker"' TERM INT
wait "$worker"
status=$?
# A signal ends the wait, and not the worker.
while kill -0 "$worker" 2>/dev/null; do wait "$worker"; status=$?; done
rm -rf "$data"
exit $status
"#,
        command.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use dagmar_common::time::Span;

    use super::*;

    fn job() -> Job {
        let time_limit = Some(Span::from_secs(3_601));
        Job { name: "p-1-2".to_owned(), cpus: 4, memory_mib: 512, gpus: 1, time_limit }
    }

    fn worker() -> Worker {
        Worker {
            program: "/opt/my tools/dagmar".to_owned(),
            image: String::new(),
            join: "c1:7420".to_owned(),
            token_file: Some("/shared/token".to_owned()),
            idle: Span::from_secs(300),
            lifetime: Span::from_secs(3_600),
            labels: vec![("zone".to_owned(), "a".to_owned())],
            secrets: vec!["API_TOKEN".to_owned()],
            resources: vec![("licences".to_owned(), 2)],
        }
    }

    #[test]
    fn sbatch_gets_the_requirements_and_a_script_without_a_secret() {
        let call = Manager::Slurm.submission(&job(), &worker(), &["--partition=gpu".to_owned()]);
        let expected = "sbatch --job-name=p-1-2 --nodes=1 --ntasks=1 --cpus-per-task=4 \
                        --no-requeue --export=HOME,LANG,PATH,USER,API_TOKEN --mem=512M \
                        --gres=gpu:1 --time=61 --partition=gpu";
        assert_eq!(call.words.join(" "), expected);
        let command = "'/opt/my tools/dagmar' worker --join c1:7420 --name p-1-2 --cpus 4 \
                       --resource memory=512MiB --resource gpus=1 --exit-when-idle 300s \
                       --max-lifetime 3600s --token-file /shared/token --label zone=a \
                       --secret API_TOKEN --resource licences=2 --data \"$data\" \
                       $(\n  squeue";
        assert!(call.input.contains(command), "{}", call.input);
    }

    #[test]
    fn slurm_names_jobs_that_can_never_start() {
        let check = |line, name: &str, why: Option<&str>| {
            assert_eq!(slurm_job(line), Some((name.to_owned(), why.map(str::to_owned))), "{line}");
        };
        check("p-1-2|None", "p-1-2", None);
        check("p-1-2|Priority\n", "p-1-2", None);
        check("p-1-2|PartitionTimeLimit", "p-1-2", Some("PartitionTimeLimit"));
        check("p-1-2|PartitionConfig", "p-1-2", Some("PartitionConfig"));
        check("p-1-2|QOSMaxCpuPerJobLimit", "p-1-2", Some("QOSMaxCpuPerJobLimit"));
    }

    #[test]
    fn a_plugin_gets_the_script_and_the_requirements() {
        let own: Manager = "exec:pbs".parse().expect("it is one");
        let call = own.submission(&job(), &worker(), &[]);
        assert_eq!(call.words, ["dagmar-pbs"]);
        let request: Json = serde_json::from_str(&call.input).expect("it is JSON");
        assert_eq!(request["params"]["time_limit_seconds"], 3601);
        assert_eq!(request["params"]["script"], script(&job(), &worker(), ""));
        for wrong in ["exec:", "exec:a/b", "pbs"] {
            assert!(wrong.parse::<Manager>().is_err(), "{wrong}");
        }
    }
}
