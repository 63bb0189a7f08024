//! `dagmar fetch`: brings ended runs from a cluster or a shared store into this directory.

use std::collections::BTreeSet;
use std::io::Write;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::words;
use dagmar_coordinator::mirror::Mirror;
use dagmar_runs::archive::Archive;
use dagmar_runs::{blobs, index};

use crate::arguments::FetchArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::pipeline;
use crate::reference::Reference;
use dagmar_client::Client;
use dagmar_standalone::exported::Depot;
use dagmar_standalone::{Project, download};

use super::find::choose;
use super::{Session, config, stdout};

pub fn perform(session: &Session, arguments: &FetchArguments) -> Done {
    if let Some(cluster) = &session.cluster {
        return from_cluster(session, cluster, arguments.from.as_deref().unwrap_or_default());
    }
    let named = || pipeline::shared_store(&config::choose(session, arguments.config.as_deref()));
    let Some(store) = arguments.from.clone().or_else(named) else {
        return Err(Error::new(Code::Usage, "no store is named")
            .with_help("dagmar fetch s3://BUCKET/PREFIX")
            .with_help("dagmar fetch RUN --on ADDRESS    from a cluster")
            .with_help("dagmar fetch -c FILE    with the configuration of the runs")
            .into());
    };
    session.project.prepare()?;
    let (history, catalog) = (session.project.history(), session.project.catalog());
    let depot = Depot::open(&store, &catalog)?;
    let known: BTreeSet<RunId> =
        index::read(&history)?.runs.into_iter().map(|run| run.run_id).collect();
    Mirror::new(depot.shared.clone(), history.clone(), (depot.handle(), None)).bring()?;
    let mut out = stdout();
    for run in index::read(&history)?.runs.iter().filter(|run| !known.contains(&run.run_id)) {
        if let Some(archive) = Archive::newest(&history, &run.run_id)? {
            // A retry or a shell here needs them: results of steps, and the files of the project.
            let mut needed = BTreeSet::new();
            let read = |blob| depot.content(blob);
            blobs::each(archive.run_log()?, &read, &mut |blob| _ = needed.insert(blob))?;
            depot.bring(needed.into_iter().collect())?;
        }
        writeln!(out, "{}", run.run_id)?;
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// Whether the argument names a run of a cluster, and not a store.
pub fn is_run(arguments: &FetchArguments) -> bool {
    arguments.from.as_ref().is_some_and(|from| !from.contains("://"))
}

fn from_cluster(session: &Session, cluster: &Client, run: &str) -> Done {
    let run = choose(session, &Reference::parse_run("fetch", run)?)?;
    bring(session, (&session.project, cluster), &run)?;
    let mut out = stdout();
    writeln!(out, "{run}")?;
    out.flush()?;
    Ok(Exit::Success)
}

/// Brings an ended run of a cluster into a directory.
pub fn bring(
    session: &Session,
    (project, cluster): (&Project, &Client),
    run: &RunId,
) -> Result<(), Error> {
    let lost = download::bring(project, cluster, run)?;
    if lost > 0 {
        let attempts = words::format_count(lost, "attempt");
        session.hint(&format!("warning: the output of {attempts} is not on the cluster any more"));
    }
    Ok(())
}
