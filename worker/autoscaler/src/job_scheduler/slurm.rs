//! Starts workers on Slurm for the autoscaler, by calling `sbatch`, `squeue` and `scancel`.
//!
//! Each worker is a batch job on one node. `arguments` are the user's extra arguments for `sbatch`.

use dagmar_types::error::Error;

use super::command::SchedulerCommand;
use crate::job::{ActiveJobs, Job, WorkerTemplate};

/// Slurm's pending reasons that last until somebody changes the job or the cluster.
const PERMANENT_REASONS: &[&str] = &[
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

/// Shell code that expands to `--ends-in SECONDS` with the job's remaining time, or to nothing
/// if it has no limit. The partition or the user may have changed the limit that was requested.
///
/// `squeue` prints `[[DAYS-]HOURS:]MINUTES:SECONDS`. The loop converts the sum so far to the unit
/// of each next field: by 24 for the hours, which are third from the end, and otherwise by 60.
const ENDS_IN_ARGUMENT: &str = r#" $(
  squeue --noheader --jobs="$SLURM_JOB_ID" --format=%L | awk -F'[-:]' '
  /^[0-9]+[0-9:-]*$/ {
    for (i = 1; i <= NF; i++) left = left * (NF - i == 2 ? 24 : 60) + $i
    print "--ends-in " left "s"
  }'
)"#;

pub fn submit_command(
    job: &Job,
    worker: &WorkerTemplate,
    arguments: &[String],
) -> SchedulerCommand {
    // `--export` gets only names, and `sbatch` reads the values from its environment. Skip a secret
    // named `ALL`, which is Slurm's keyword for exporting every variable.
    let secrets = worker
        .secrets
        .iter()
        .filter(|name| !name.eq_ignore_ascii_case("ALL"));
    let mut exported = vec!["HOME", "LANG", "PATH", "USER"];
    exported.extend(secrets.map(String::as_str));

    let mut options = vec![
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
        options.push(format!("--mem={}M", job.memory_mib));
    }
    if job.gpus > 0 {
        options.push(format!("--gres=gpu:{}", job.gpus));
    }
    if let Some(limit) = job.time_limit {
        let minutes = limit.0.div_ceil(60_000_000);
        options.push(format!("--time={minutes}"));
    }

    // `ENDS_IN_ARGUMENT` supplies `--ends-in`, so the script must not get it from the job too.
    let without_limit = Job {
        time_limit: None,
        ..job.clone()
    };
    SchedulerCommand::new("sbatch")
        .args(options)
        .args(arguments)
        .stdin(worker.script(&without_limit, ENDS_IN_ARGUMENT))
}

pub fn cancel(job: &str) -> Result<(), Error> {
    // Cancel only if pending: a worker that has just started is still useful.
    let arguments = ["--state=PENDING", &format!("--name={job}")];
    SchedulerCommand::new("scancel")
        .args(arguments)
        .run()
        .map(drop)
}

pub fn list() -> Result<ActiveJobs, Error> {
    let squeue = SchedulerCommand::new("squeue").args(["--me", "--noheader", "--format=%j|%r"]);
    Ok(squeue.run()?.lines().filter_map(parse_job).collect())
}

/// Parses a line of `squeue`: the job's name and its pending reason.
fn parse_job(line: &str) -> Option<(String, Option<String>)> {
    let (name, reason) = line.trim().split_once('|')?;
    // A reason with `PerJob` is a limit that the job exceeds on its own.
    let is_permanent = PERMANENT_REASONS.contains(&reason) || reason.contains("PerJob");
    Some((name.to_owned(), is_permanent.then(|| reason.to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_permanent_pending_reasons_are_kept() {
        let check = |line, name: &str, reason: Option<&str>| {
            assert_eq!(
                parse_job(line),
                Some((name.to_owned(), reason.map(str::to_owned))),
                "{line}"
            );
        };

        check("p-1-2|None", "p-1-2", None);
        check("p-1-2|Priority\n", "p-1-2", None);
        check(
            "p-1-2|PartitionTimeLimit",
            "p-1-2",
            Some("PartitionTimeLimit"),
        );
        check("p-1-2|PartitionConfig", "p-1-2", Some("PartitionConfig"));
        check(
            "p-1-2|QOSMaxCpuPerJobLimit",
            "p-1-2",
            Some("QOSMaxCpuPerJobLimit"),
        );
    }
}
