//! `dagmar worker ls|drain|remove`: the workers of a cluster.

mod scale;

use std::io::Write;
use std::path::Path;

use dagmar_api::WorkerRegistry as _;
use dagmar_common::error::{Code, Error, shown};
use dagmar_proto::v1;

use crate::exit::Exit;
use crate::failure::Done;
use crate::options::OutputFormat;
use crate::render::workers::{self, id_text};

use crate::session::Session;
use crate::session::nearest;
use crate::session::stdout;
use clap::Args;
use clap::Subcommand;
use dagmar_worker::daemon::WorkerArguments;

#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct WorkerCommand {
    #[command(flatten)]
    pub daemon: WorkerArguments,
    #[command(subcommand)]
    pub action: Option<WorkerAction>,
}

#[derive(Clone, Debug, Subcommand)]
pub enum WorkerAction {
    /// List the workers of a cluster, with what they have and what is in use
    #[command(visible_alias = "list")]
    Ls {
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
        output: OutputFormat,
    },
    /// Give a worker no more steps; those that run go on to their end
    Drain {
        /// Name of the worker, or the beginning of its id
        worker: String,
        /// Give it steps again
        #[arg(long)]
        undo: bool,
    },
    /// Forget a worker that will not come back; its steps run again elsewhere
    #[command(visible_alias = "rm")]
    Remove {
        /// Name of the worker, or the beginning of its id
        worker: String,
    },
    /// Start workers as jobs of Slurm, Nomad or Kubernetes, as many as queued steps need
    Scale(Box<scale::ScaleArguments>),
}

/// Uses the coordinator at `on`, or by default the one on this machine.
pub fn perform(
    session: &Session,
    on: Option<&str>,
    token_file: Option<&Path>,
    action: &WorkerAction,
) -> Done {
    let connect = || {
        let (_, client) = nearest(on, token_file)?;
        client.workers().map(|workers| (client, workers))
    };
    let mut out = stdout();
    match action {
        WorkerAction::Scale(arguments) => {
            return scale::perform(session, on, token_file, arguments);
        }
        WorkerAction::Ls { output } => {
            let (_, known) = connect()?;
            if *output == OutputFormat::Json {
                crate::session::print_json(&known.iter().map(workers::json).collect())?;
            } else if known.is_empty() {
                session.hint("no worker has joined yet: dagmar worker --join ADDRESS");
            } else {
                workers::table(&known, &session.out)
                    .iter()
                    .try_for_each(|line| writeln!(out, "{line}"))?;
            }
        }
        WorkerAction::Drain { worker, undo } => {
            let (client, known) = connect()?;
            let found = choose(&known, worker)?;
            client.drain_worker(&found.worker_id, *undo)?;
            writeln!(out, "{}", drained(found, *undo))?;
        }
        WorkerAction::Remove { worker } => {
            let (client, known) = connect()?;
            let found = choose(&known, worker)?;
            client.remove_worker(&found.worker_id)?;
            writeln!(out, "{} is removed; its steps run again elsewhere", found.name)?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn drained(worker: &v1::WorkerSummary, undo: bool) -> String {
    let name = &worker.name;
    match (undo, worker.lease_count) {
        (true, _) => format!("{name} gets steps again"),
        (false, 0) => format!("{name} gets no more steps, and has none"),
        (false, 1) => format!("{name} gets no more steps; one still runs"),
        (false, count) => format!("{name} gets no more steps; {count} still run"),
    }
}

/// Finds a worker by its name or an id prefix.
pub fn choose<'a>(
    known: &'a [v1::WorkerSummary],
    wanted: &str,
) -> Result<&'a v1::WorkerSummary, Error> {
    let by_name = known.iter().filter(|worker| worker.name == wanted);
    let mut found: Vec<&v1::WorkerSummary> = by_name.collect();
    if found.is_empty() && wanted.len() >= 4 {
        found = known.iter().filter(|worker| id_text(worker).starts_with(wanted)).collect();
    }
    match found.as_slice() {
        [one] => Ok(one),
        [] => Err(Error::new(Code::NotFound, format!("there is no worker {}", shown(wanted)))
            .with_help("dagmar worker ls")),
        several => {
            let ids = several.iter().map(|worker| id_text(worker)[..8].to_owned());
            let message = format!("{} workers are called {}", several.len(), shown(wanted));
            Err(Error::new(Code::Usage, message)
                .with_detail(format!("name one by its id: {}", ids.collect::<Vec<_>>().join(", "))))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_is_named_by_its_name_or_its_id() {
        let worker = |name: &str, id: u8| v1::WorkerSummary {
            name: name.to_owned(),
            worker_id: vec![id; 16],
            ..v1::WorkerSummary::default()
        };
        let known = [worker("a", 1), worker("b", 2), worker("b", 3)];
        let found = |wanted| choose(&known, wanted).map(|worker| worker.worker_id[0]);
        assert_eq!(found("a"), Ok(1));
        assert_eq!(found("0303"), Ok(3));
        assert_eq!(found("c").map_err(|error| error.code), Err(Code::NotFound));
        let several = found("b").expect_err("there are two").report();
        assert!(several.contains("02020202, 03030303"), "{several}");
    }
}
