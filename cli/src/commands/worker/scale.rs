//! `dagmar worker scale`: autoscales workers as jobs of an external scheduler.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;

use crossbeam_channel::RecvTimeoutError;

use dagmar_client::connection::Address;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::graph::SecretLocation;
use dagmar_common::record::words::{format_requirements, format_span_short};
use dagmar_daemon::clock;
use dagmar_proto::convert::span;
use dagmar_proto::v1::{self, WorkerStatus};

use crate::exit::Exit;
use crate::failure::Done;
use crate::render::queue::placement;
use crate::scale::{
    Call, Job, Jobs, JoinedWorker, Look, Manager, Pool, Scaler, Waiting, Worker, is_of_pool,
};
use dagmar_client::Client;

use crate::session::Session;
use crate::session::nearest;
use crate::session::stdout;
use clap::Args;
use dagmar_common::time::Span;
use dagmar_standalone::signals;
use dagmar_worker::resources;

#[derive(Clone, Debug, Args)]
pub struct ScaleArguments {
    /// The scheduler that runs the workers: slurm, nomad, k8s, or exec:NAME for a program
    /// `dagmar-NAME` of your own
    #[arg(long, value_name = "SCHEDULER")]
    pub with: Manager,
    /// Jobs at once, those that have not begun included
    #[arg(long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub max_workers: u32,
    /// Steps that one worker has room for, if so many wait
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub steps_per_worker: u32,
    /// Where workers find their token: a file on their hosts, or the name of a Secret of Kubernetes
    #[arg(long, value_name = "PLACE")]
    pub worker_token: Option<String>,
    /// The coordinator as workers reach it; that of --on unless given
    #[arg(long, value_name = "ADDRESS")]
    pub join: Option<String>,
    /// A worker ends when it had nothing to do for this time
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = resources::duration)]
    pub idle: Span,
    /// A worker takes no more steps after this time
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = resources::duration)]
    pub lifetime: Span,
    /// Give back a job that has not started after this time, and submit another one later; unless
    /// given, it may wait for ever
    #[arg(long, value_name = "TIME", value_parser = resources::duration)]
    pub start_within: Option<Span>,
    /// A label of these workers, which steps can require; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = resources::label)]
    pub label: Vec<(String, String)>,
    /// A secret that each of these workers has, as a variable or as a file; may be repeated
    #[arg(long, value_name = "NAME")]
    pub secret: Vec<String>,
    /// An amount that each of these workers has, besides cpus, memory and gpus; may be repeated
    #[arg(long, value_name = "NAME=AMOUNT", value_parser = resources::resource)]
    pub resource: Vec<(String, u64)>,
    /// The program `dagmar` on the hosts of workers; by default at the same place as here
    #[arg(long, value_name = "FILE")]
    pub program: Option<String>,
    /// The image of workers, for Kubernetes
    #[arg(long, value_name = "IMAGE", required_if_eq("with", "k8s"))]
    pub image: Option<String>,
    /// Names of jobs and workers begin with this word
    #[arg(long, value_name = "WORD", default_value = "dagmar", value_parser = pool_name)]
    pub pool: String,
    /// The time between two looks at the queue
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = resources::duration)]
    pub every: Span,
    /// Look once, and return when the jobs are submitted
    #[arg(long)]
    pub once: bool,
    /// Print the jobs for what waits now, and submit none
    #[arg(long)]
    pub dry_run: bool,
    /// Arguments for the program that takes the jobs, such as --partition=gpu
    #[arg(last = true, value_name = "ARGUMENT")]
    pub more: Vec<String>,
}

/// Job names must also be valid Kubernetes names.
fn pool_name(text: &str) -> Result<String, String> {
    let is_allowed = |symbol: char| symbol.is_ascii_lowercase() || symbol.is_ascii_digit();
    match (1..=30).contains(&text.len()) && text.chars().all(is_allowed) {
        true => Ok(text.to_owned()),
        false => Err("up to 30 small letters and digits".to_owned()),
    }
}

/// Starts workers until it receives a signal. Running workers exit on their own.
pub fn perform(
    session: &Session,
    on: Option<&str>,
    token_file: Option<&Path>,
    arguments: &ScaleArguments,
) -> Done {
    let (places, client) = nearest(on, token_file)?;
    let worker = worker(session, arguments, &places.first())?;
    let mut scale = Scale {
        session,
        client,
        worker,
        arguments,
        scaler: Scaler::new(pool(arguments)),
        told: BTreeSet::new(),
    };
    if arguments.dry_run {
        return scale.print();
    }
    let signals = signals::listen();
    loop {
        let mut errors = scale.look().unwrap_or_else(|error| vec![error]);
        // Without `--once`, the coordinator or the external scheduler may be back by the next poll.
        let last = if arguments.once { errors.pop() } else { None };
        for error in errors {
            session.hint(&error.report());
        }
        if let Some(error) = last {
            return Err(error.into());
        }
        if arguments.once
            || signals.recv_timeout(arguments.every.as_std()) != Err(RecvTimeoutError::Timeout)
        {
            return Ok(Exit::Success);
        }
    }
}

struct Scale<'a> {
    session: &'a Session,
    client: Client,
    worker: Worker,
    arguments: &'a ScaleArguments,
    scaler: Scaler,
    /// Requirements that no worker of this pool can meet; each is reported once.
    told: BTreeSet<String>,
}

impl Scale<'_> {
    /// Submits jobs for the queued steps. Returns the errors of individual jobs, which do not block
    /// other jobs.
    fn look(&mut self) -> Result<Vec<Error>, Error> {
        let pool = &self.arguments.pool;
        // List jobs first, so that a joined worker whose job is missing from the list has really
        // lost it.
        let jobs = self.manager().jobs(pool, &self.arguments.more)?;
        let workers = self.client.workers()?;
        self.clean(&jobs, &workers)?;
        let workers = workers.into_iter().map(joined).collect();
        let mut seen = Look { waiting: self.waiting()?, jobs, workers };
        let mut errors = Vec::new();
        for (job, why) in self.review(&seen) {
            match self.give_back(&job, why.as_deref()) {
                Ok(()) => drop(seen.jobs.remove(&job)),
                Err(error) => errors.push(error),
            }
        }
        let ScaleArguments { with, more, .. } = self.arguments;
        self.scaler.start(clock::boot(), &seen, random()?, &mut |job| {
            let Err(mut error) = with.submit(job, &self.worker, more) else {
                self.session.hint(&format!("{} is submitted: {}", job.name, told(job)));
                return true;
            };
            error.message = format!("a job with {} is refused: {}", told(job), error.message);
            errors.push(error.with_help("dagmar top --once    lists what waits"));
            false
        });
        Ok(errors)
    }

    /// Cancels a job that does not start, to free its slot.
    fn give_back(&mut self, job: &str, why: Option<&str>) -> Result<(), Error> {
        if let Err(error) = self.manager().give_back(job, &self.arguments.more) {
            self.scaler.stays(clock::boot(), job);
            return Err(error);
        }
        let within = self.arguments.start_within.map(format_span_short).unwrap_or_default();
        self.session.hint(&match why {
            Some(why) => format!("{job} is given back, since it can never start: {why}"),
            None => format!("{job} is given back, since it has not started within {within}"),
        });
        Ok(())
    }

    /// Removes workers whose jobs have ended, so that their lost steps are retried immediately.
    fn clean(&self, jobs: &Jobs, workers: &[v1::WorkerSummary]) -> Result<(), Error> {
        let gone = workers.iter().filter(|worker| {
            is_of_pool(&self.arguments.pool, &worker.name)
                && !jobs.contains_key(&worker.name)
                && !matches!(worker.status(), WorkerStatus::Ready | WorkerStatus::Unhealthy)
        });
        gone.into_iter().try_for_each(|worker| self.client.remove_worker(&worker.worker_id))
    }

    /// Prints the commands that would submit jobs for the queued steps.
    fn print(&mut self) -> Done {
        let seen = Look { waiting: self.waiting()?, ..Look::default() };
        let mut out = stdout();
        let mut jobs = Vec::new();
        self.review(&seen);
        self.scaler.start(clock::boot(), &seen, random()?, &mut |job| {
            jobs.push(job.clone());
            true
        });
        for job in jobs {
            let Call { words, input } =
                self.manager().submission(&job, &self.worker, &self.arguments.more);
            let words: Vec<_> = words.iter().map(|it| shell_quote(it)).collect();
            writeln!(out, "{} <<'END'\n{}\nEND", words.join(" "), input.trim_end())?;
        }
        out.flush()?;
        Ok(Exit::Success)
    }

    /// Reports the pool's problems, and returns the jobs to cancel.
    fn review(&mut self, seen: &Look) -> Vec<(String, Option<String>)> {
        let review = self.scaler.review(clock::boot(), seen);
        for job in &review.failed {
            self.session
                .hint(&format!("{job} has ended, and its worker never joined; see its log"));
        }
        for (job, why) in &review.useless {
            self.session.hint(&format!("{job} has joined, and cannot take its steps: {why}"));
        }
        for needs in &review.unfit {
            if self.told.insert(needs.clone()) {
                self.session.hint(&format!(
                    "no worker is started for steps that need {needs}; say what these workers \
                     have with --label, --secret and --resource"
                ));
            }
        }
        review.hopeless
    }

    fn waiting(&self) -> Result<Vec<Waiting>, Error> {
        let kinds = self.client.queue_by(true)?;
        let kinds = kinds.iter().map(|kind| Waiting {
            steps: kind.steps,
            cpu_millis: kind.cpu_millis,
            placement: placement(kind),
            time_limit: kind.time_limit.as_ref().map(span),
        });
        Ok(kinds.collect())
    }

    fn manager(&self) -> &Manager {
        &self.arguments.with
    }
}

fn joined(worker: v1::WorkerSummary) -> (String, JoinedWorker) {
    let labels = worker.labels.into_iter().map(|label| (label.key, label.value)).collect();
    let ends_in = worker.ends_in.as_ref().map(span);
    (worker.name, JoinedWorker { labels, ends_in, is_idle: worker.leases == 0 })
}

fn random() -> Result<u32, Error> {
    let mut bytes = [0; 4];
    getrandom::fill(&mut bytes).map_err(|error| {
        Error::new(Code::Internal, format!("the system gives no random bytes: {error}"))
    })?;
    Ok(u32::from_be_bytes(bytes))
}

/// `2 cpus and 1 gpu for 1h5m`
fn told(job: &Job) -> String {
    let time = job.time_limit.map(|limit| format!(" for {}", format_span_short(limit)));
    let memory = job.memory_mib << 20;
    let amounts = [("gpus", job.gpus), ("memory", memory)];
    let amounts = amounts.into_iter().filter(|(_, amount)| *amount > 0);
    let placement = dagmar_common::graph::Placement {
        amounts: amounts.map(|(name, amount)| (name.to_owned(), amount)).collect(),
        ..Default::default()
    };
    format!("{}{}", format_requirements(job.cpus * 1_000, &placement), time.unwrap_or_default())
}

fn pool(arguments: &ScaleArguments) -> Pool {
    let places = [SecretLocation::Variable, SecretLocation::File];
    let secrets = arguments.secret.iter().flat_map(|name| places.map(|place| place.label(name)));
    Pool {
        name: arguments.pool.clone(),
        max_workers: arguments.max_workers,
        steps_each: arguments.steps_per_worker,
        labels: arguments.label.iter().cloned().chain(secrets.flatten()).collect(),
        resources: arguments.resource.clone(),
        lifetime: arguments.lifetime,
        start_within: arguments.start_within,
    }
}

fn worker(
    session: &Session,
    arguments: &ScaleArguments,
    coordinator: &Address,
) -> Result<Worker, Error> {
    // Not checked by the argument parser, whose error message would echo the value.
    if arguments.secret.iter().any(|name| name.contains(['=', ','])) {
        let message = "`--secret` takes the name of one secret, without a value";
        return Err(Error::new(Code::Usage, message));
    }
    let join = arguments.join.clone().unwrap_or_else(|| coordinator.to_string());
    if Address::parse(&join).is_ok_and(|address| address.is_loopback()) {
        session
            .hint(&format!("only workers on this host reach {join}; --join names another address"));
    }
    let here = std::env::current_exe().map_err(|error| {
        Error::new(Code::Internal, format!("this program has no path: {error}"))
            .with_help("--program FILE")
    });
    let program = match &arguments.program {
        Some(program) => program.clone(),
        None => here?.display().to_string(),
    };
    Ok(Worker {
        program,
        image: arguments.image.clone().unwrap_or_default(),
        join,
        token_file: arguments.worker_token.clone(),
        idle: arguments.idle,
        lifetime: arguments.lifetime,
        labels: arguments.label.clone(),
        secrets: arguments.secret.clone(),
        resources: arguments.resource.clone(),
    })
}
