//! `dagmar worker scale`: autoscales workers as jobs of an external scheduler.
//!
//! This module only translates the flags for the `Autoscaler`, which polls the cluster's queue and
//! submits jobs that run `dagmar worker`.

use clap::Args;
use dagmar_api::client::connection::{Address, Scheme};
use dagmar_api::client::contexts;
use dagmar_autoscaler::{Autoscaler, JobScheduler, ScalingGroup, SchedulerCommand, WorkerTemplate};
use dagmar_environment::host::resources;
use dagmar_standalone::signals;
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::graph::SecretLocation;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::Span;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::session::{BaseSession, print_line};

#[derive(Clone, Debug, Args)]
pub struct ScaleArguments {
    /// Job scheduler: slurm, nomad, k8s, or exec:NAME for the plugin `dagmar-NAME`
    #[arg(long, value_name = "SCHEDULER")]
    with: JobScheduler,
    /// Maximum number of worker jobs, including pending ones
    #[arg(long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    max_workers: u32,
    /// Maximum number of queued steps to size each worker for
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    steps_per_worker: u32,
    /// Location of the workers' token: a file on their hosts, or the name of a Kubernetes Secret
    #[arg(long, value_name = "LOCATION")]
    worker_token: Option<String>,
    /// Coordinator address that workers join [default: the address of --on]
    #[arg(long, value_name = "ADDRESS")]
    join: Option<String>,
    /// Stop a worker after it has been idle for this duration
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = resources::parse_duration)]
    idle: Span,
    /// Stop assigning steps to a worker after this duration
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = resources::parse_duration)]
    lifetime: Span,
    /// Cancel a job that has not started within this duration, and resubmit it later [default: no
    /// timeout]
    #[arg(long, value_name = "TIME", value_parser = resources::parse_duration)]
    start_within: Option<Span>,
    /// Worker label that steps can require. Can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = resources::parse_label)]
    label: Vec<(String, String)>,
    /// Secret available on each worker, as an environment variable or a file. Can be repeated
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// Path below which steps can write in a cluster with several namespaces. Can be repeated
    #[arg(long, value_name = "PATH")]
    allow_write: Vec<String>,
    /// Custom resource of each worker, in addition to CPUs, memory and GPUs. Can be repeated
    #[arg(long, value_name = "NAME=AMOUNT", value_parser = resources::parse_resource)]
    resource: Vec<(String, u64)>,
    /// Path of the `dagmar` binary on the worker hosts [default: the path of this binary]
    #[arg(long, value_name = "FILE")]
    program: Option<String>,
    /// Container image for Kubernetes workers
    #[arg(long, value_name = "IMAGE", required_if_eq("with", "k8s"))]
    image: Option<String>,
    /// Prefix for job and worker names
    #[arg(long, value_name = "PREFIX", default_value = "dagmar", value_parser = group_name)]
    pool: String,
    /// Interval between polls of the queue
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = resources::parse_duration)]
    every: Span,
    /// Poll the queue once, submit jobs and exit
    #[arg(long)]
    once: bool,
    /// Print the jobs for the current queue without submitting them
    #[arg(long)]
    dry_run: bool,
    /// Extra arguments for the scheduler's submit command, such as --partition=gpu
    #[arg(last = true, value_name = "ARGUMENT")]
    scheduler_arguments: Vec<String>,
}

/// Job names must also be valid Kubernetes names.
fn group_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |character: char| character.is_ascii_lowercase() || character.is_ascii_digit();
    if !(1..=30).contains(&text.len()) || !text.chars().all(is_allowed) {
        return Err("expected 1 to 30 lowercase letters or digits");
    }
    Ok(text.to_owned())
}

/// Starts workers until it receives a signal. Running workers exit on their own.
pub fn execute(
    session: &BaseSession,
    namespaces: &[Namespace],
    arguments: &ScaleArguments,
) -> CommandResult {
    let namespace = match namespaces {
        [] => contexts::selected_namespace(session.on.as_deref().unwrap_or_default())?,
        [only] => only.clone(),
        _ => {
            return Err(
                Error::new(Code::Usage, "an autoscaler serves one namespace")
                    .with_help("one `dagmar worker scale` for each, with its own --pool")
                    .into(),
            );
        }
    };

    let (endpoints, client) = session.connect_or_local()?;
    let mut autoscaler = Autoscaler::new(
        client,
        arguments.with.clone(),
        arguments.scheduler_arguments.clone(),
        scaling_group(arguments),
        worker_template(session, arguments, &endpoints.first(), namespace)?,
        session.notices(),
    );
    if arguments.dry_run {
        for SchedulerCommand { argv, stdin } in autoscaler.dry_run()? {
            let argv: Vec<_> = argv.iter().map(|argument| shell_quote(argument)).collect();
            print_line(format!(
                "{} <<'END'\n{}\nEND",
                argv.join(" "),
                stdin.trim_end()
            ))?;
        }

        return Ok(Exit::Success);
    }

    // Catch signals even with `--once`, so that none ends the process in the middle of a poll.
    let signals = signals::listen();
    if arguments.once {
        autoscaler.poll()?;
    } else {
        autoscaler.run(arguments.every.as_std(), &signals);
    }
    Ok(Exit::Success)
}

fn scaling_group(arguments: &ScaleArguments) -> ScalingGroup {
    // Workers advertise their secrets as labels. `--secret` does not say whether one is a variable
    // or a file, so offer both. A name that is not valid in a label yields no label.
    let locations = [SecretLocation::Variable, SecretLocation::File];
    let secret_labels = arguments
        .secret
        .iter()
        .flat_map(|name| locations.map(|location| location.label(name)))
        .flatten();
    ScalingGroup {
        name: arguments.pool.clone(),
        max_workers: arguments.max_workers,
        steps_per_worker: arguments.steps_per_worker,
        labels: arguments
            .label
            .iter()
            .cloned()
            .chain(secret_labels)
            .collect(),
        resources: arguments.resource.clone(),
        lifetime: arguments.lifetime,
        start_timeout: arguments.start_within,
    }
}

fn worker_template(
    session: &BaseSession,
    arguments: &ScaleArguments,
    coordinator: &Address,
    namespace: Namespace,
) -> Result<WorkerTemplate, Error> {
    // Not checked by the argument parser, whose error message would echo the value.
    if arguments
        .secret
        .iter()
        .any(|name| name.contains(['=', ',', ':']))
    {
        let message = "`--secret` takes the name of one secret, without a value or a namespace";
        return Err(Error::new(Code::Usage, message));
    }

    if arguments.join.is_none() && coordinator.scheme == Scheme::Https {
        return Err(Error::new(
            Code::Usage,
            format!("workers cannot join through {coordinator}"),
        )
        .with_help("--join HOST:PORT    with the address of a coordinator"));
    }

    let join = arguments
        .join
        .clone()
        .unwrap_or_else(|| coordinator.to_string());
    if Address::parse(&join).is_ok_and(|address| address.is_loopback()) {
        session.hint(&format!(
            "{join} is only reachable from this host; use --join to give workers another \
             address"
        ));
    }

    let program = match &arguments.program {
        Some(program) => program.clone(),
        None => current_program()?,
    };
    Ok(WorkerTemplate {
        program,
        image: arguments.image.clone().unwrap_or_default(),
        join,
        token_file: arguments.worker_token.clone(),
        idle_timeout: arguments.idle,
        lifetime: arguments.lifetime,
        labels: arguments.label.clone(),
        namespace,
        writable_paths: arguments.allow_write.clone(),
        secrets: arguments.secret.clone(),
        resources: arguments.resource.clone(),
    })
}

fn current_program() -> Result<String, Error> {
    let path = std::env::current_exe().map_err(|error| {
        let message = format!("cannot determine the path of the dagmar binary: {error}");
        Error::new(Code::Internal, message).with_help("--program FILE")
    })?;
    Ok(path.display().to_string())
}
