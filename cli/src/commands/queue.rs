//! `dagmar queue`: the steps of a cluster that wait for a worker.

use std::io::Write;
use std::path::Path;

use dagmar_proto::convert::span;
use dagmar_proto::v1;
use serde_json::{Value as Json, json};

use crate::arguments::OutputFormat;
use crate::exit::Exit;
use crate::failure::Done;
use crate::render::queue;

use super::{Session, nearest, stdout};

/// Asks the coordinator at `on`; without an address, the one on this machine.
pub fn perform(
    session: &Session,
    on: Option<&str>,
    token_file: Option<&Path>,
    output: OutputFormat,
) -> Done {
    let (_, client) = nearest(on, token_file)?;
    let waiting = client.queue()?;
    let mut out = stdout();
    match output {
        OutputFormat::Json => {
            let all: Vec<Json> = waiting.iter().map(as_json).collect();
            serde_json::to_writer_pretty(&mut out, &all).map_err(std::io::Error::from)?;
            writeln!(out)?;
        }
        OutputFormat::Table if waiting.is_empty() => session.hint("no step waits for a worker"),
        OutputFormat::Table => {
            for line in queue::table(&waiting, &session.out) {
                writeln!(out, "{line}")?;
            }
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn as_json(kind: &v1::WaitingSteps) -> Json {
    let limit = kind.time_limit.as_ref().map(|time| span(time).0 as f64 / 1_000_000.0);
    let resources = kind.resources.iter().map(|one| (one.name.clone(), Json::from(one.amount)));
    let labels = kind.labels.iter().map(|one| (one.key.clone(), Json::from(&*one.value)));
    json!({
        "steps": kind.steps,
        "cpus": f64::from(kind.cpu_millis) / 1_000.0,
        "resources": resources.collect::<Json>(),
        "labels": labels.collect::<Json>(),
        "time_limit": limit,
        "workers": {
            "busy": kind.busy_workers,
            "too_small": kind.small_workers,
            "without_labels": kind.unlabelled_workers,
            "draining": kind.draining_workers,
            "away": kind.away_workers,
            "unhealthy": kind.unhealthy_workers,
        },
    })
}
