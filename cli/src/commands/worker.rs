//! `dagmar worker ls|drain|remove`: the workers of a cluster.

mod scale;

use clap::{Args, Subcommand};
use dagmar_agent::daemon::WorkerArguments;
use dagmar_api::WorkerRegistry;
use dagmar_proto::v1;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::namespace::Namespace;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::workers::{self, id_text};
use crate::run_reference::find_by_name_or_id;
use crate::session::{BaseSession, print_json, print_line, print_lines};

#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct WorkerCommand {
    #[command(flatten)]
    pub(crate) daemon: WorkerArguments,
    #[command(subcommand)]
    pub(crate) action: Option<WorkerAction>,
}

#[derive(Clone, Debug, Subcommand)]
pub enum WorkerAction {
    /// List workers with their resources and usage
    #[command(visible_alias = "list")]
    Ls {
        /// Only workers whose names start with this
        prefix: Option<String>,
        /// Only workers that are unhealthy, disconnected or lost
        #[arg(long)]
        unavailable: bool,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
        output: OutputFormat,
    },
    /// Stop assigning steps to a worker, and let its running steps finish
    Drain {
        /// Worker name or ID prefix
        worker: String,
        /// Resume assigning steps to the worker
        #[arg(long)]
        undo: bool,
    },
    /// Permanently remove a worker and reschedule its steps
    #[command(visible_alias = "rm")]
    Remove {
        /// Worker name or ID prefix
        worker: String,
    },
    /// Autoscale workers as Slurm, Nomad or Kubernetes jobs
    Scale(Box<scale::ScaleArguments>),
}

pub fn execute(
    session: &BaseSession,
    namespaces: &[Namespace],
    action: &WorkerAction,
) -> CommandResult {
    let connect = || session.connect_or_local().map(|(_, client)| client);

    match action {
        WorkerAction::Scale(arguments) => {
            return scale::execute(session, namespaces, arguments);
        }
        WorkerAction::Ls {
            prefix,
            unavailable,
            output,
        } => {
            let summaries = connect()?.matching_workers(v1::ListWorkersRequest {
                name_prefix: prefix.clone().unwrap_or_default(),
                only_unavailable: *unavailable,
                ..v1::ListWorkersRequest::default()
            })?;
            if *output == OutputFormat::Json {
                print_json(&summaries.iter().map(workers::json).collect())?;
            } else if !summaries.is_empty() {
                print_lines(workers::table(&summaries, &session.out))?;
            } else if prefix.is_some() || *unavailable {
                session.hint("no worker matches; to list all: dagmar worker ls");
            } else {
                session.hint("no worker has joined yet: dagmar worker --join ADDRESS");
            }
        }
        WorkerAction::Drain { worker, undo } => {
            let client = connect()?;
            let found = find_worker(&client, worker)?;
            client.call(v1::DrainWorkerRequest {
                worker_id: found.worker_id.clone(),
                undrain: *undo,
            })?;
            print_line(drain_message(&found, *undo))?;
        }
        WorkerAction::Remove { worker } => {
            let client = connect()?;
            let found = find_worker(&client, worker)?;
            let worker_id = found.worker_id;
            client.call(v1::RemoveWorkerRequest { worker_id })?;
            print_line(format!(
                "removed {}; its steps will be rescheduled",
                found.name
            ))?;
        }
    }

    Ok(Exit::Success)
}

fn drain_message(worker: &v1::WorkerSummary, undo: bool) -> String {
    let name = &worker.name;
    match (undo, worker.lease_count) {
        (true, _) => format!("{name} is accepting steps again"),
        (false, 0) => format!("{name} is drained"),
        (false, 1) => format!("{name} is draining: 1 step still running"),
        (false, count) => format!("{name} is draining: {count} steps still running"),
    }
}

/// Finds a worker by its name or an id prefix.
pub fn find_worker(
    registry: &impl WorkerRegistry,
    query: &str,
) -> Result<v1::WorkerSummary, Error> {
    let mut candidates = registry.matching_workers(v1::ListWorkersRequest {
        name_prefix: query.to_owned(),
        ..v1::ListWorkersRequest::default()
    })?;
    // A name takes precedence, so only an id needs the whole list.
    if candidates.iter().all(|worker| worker.name != query) {
        candidates = registry.workers()?;
    }
    select_worker(&candidates, query).cloned()
}

fn select_worker<'a>(
    summaries: &'a [v1::WorkerSummary],
    query: &str,
) -> Result<&'a v1::WorkerSummary, Error> {
    let has_name = |worker: &v1::WorkerSummary| worker.name == query;
    let found = find_by_name_or_id(summaries, query, has_name, id_text, "workers match")?;
    found.ok_or_else(|| {
        Error::new(
            Code::NotFound,
            format!("worker {} not found", sanitize(query)),
        )
        .with_help("dagmar worker ls")
    })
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
        let summaries = [worker("a", 1), worker("b", 2), worker("b", 3)];
        let found = |query| select_worker(&summaries, query).map(|worker| worker.worker_id[0]);
        assert_eq!(found("a"), Ok(1));
        assert_eq!(found("0303"), Ok(3));
        assert_eq!(found("c").map_err(|error| error.code), Err(Code::NotFound));
        let several = found("b").expect_err("there are two").report();
        assert!(several.contains("02020202, 03030303"), "{several}");
    }
}
