//! `dagmar worker ls|drain|remove`: the workers of a cluster.

use std::io::Write;
use std::path::Path;

use dagmar_common::error::{Code, Error, shown};
use dagmar_proto::v1;
use serde_json::{Value as Json, json};

use crate::arguments::{OutputFormat, WorkerAction};
use crate::exit::Exit;
use crate::failure::Done;
use crate::render::workers::{self, id_text};

use super::{Session, nearest, stdout};

/// Asks the coordinator at `on`; without an address, the one on this machine.
pub fn perform(
    session: &Session,
    on: Option<&str>,
    token_file: Option<&Path>,
    action: &WorkerAction,
) -> Done {
    let (_, client) = nearest(on, token_file)?;
    let known = client.workers()?;
    let mut out = stdout();
    match action {
        WorkerAction::Ls { output: OutputFormat::Json } => {
            let all: Vec<Json> = known.iter().map(as_json).collect();
            serde_json::to_writer_pretty(&mut out, &all).map_err(std::io::Error::from)?;
            writeln!(out)?;
        }
        WorkerAction::Ls { output: OutputFormat::Table } if known.is_empty() => {
            session.hint("no worker has joined yet: dagmar worker --join ADDRESS");
        }
        WorkerAction::Ls { output: OutputFormat::Table } => {
            for line in workers::table(&known, &session.out) {
                writeln!(out, "{line}")?;
            }
        }
        WorkerAction::Drain { worker, undo } => {
            let found = choose(&known, worker)?;
            client.drain_worker(&found.worker_id, *undo)?;
            writeln!(out, "{}", drained(found, *undo))?;
        }
        WorkerAction::Remove { worker } => {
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
    match (undo, worker.leases) {
        (true, _) => format!("{name} gets steps again"),
        (false, 0) => format!("{name} gets no more steps, and has none"),
        (false, 1) => format!("{name} gets no more steps; one still runs"),
        (false, count) => format!("{name} gets no more steps; {count} still run"),
    }
}

/// Finds a worker by its name or the beginning of its id.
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

fn as_json(worker: &v1::WorkerSummary) -> Json {
    let amounts = |all: &[v1::NamedAmount]| -> Json {
        all.iter().map(|one| (one.name.clone(), Json::from(one.amount))).collect()
    };
    let labels: Json =
        worker.labels.iter().map(|one| (one.key.clone(), Json::from(one.value.clone()))).collect();
    json!({
        "name": worker.name,
        "id": id_text(worker),
        "status": workers::status_word(worker),
        "unhealthy_reason": worker.unhealthy_reason,
        "lost_after_seconds": worker.lost_after.as_ref().map(|time| time.seconds),
        "drains": worker.drains,
        "steps": worker.leases,
        "cpus": f64::from(worker.cpu_millis) / 1_000.0,
        "cpus_used": worker.cpu_millis_used as f64 / 1_000.0,
        "resources": amounts(&worker.resources),
        "resources_used": amounts(&worker.resources_used),
        "labels": labels,
        "version": worker.program_version,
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
        let known = [worker("a", 1), worker("b", 2), worker("b", 3)];
        let found = |wanted| choose(&known, wanted).map(|worker| worker.worker_id[0]);
        assert_eq!(found("a"), Ok(1));
        assert_eq!(found("0303"), Ok(3));
        assert_eq!(found("c").map_err(|error| error.code), Err(Code::NotFound));
        let several = found("b").expect_err("there are two").report();
        assert!(several.contains("02020202, 03030303"), "{several}");
    }
}
