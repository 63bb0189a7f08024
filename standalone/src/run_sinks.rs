//! Delivery of an ended local run to its sinks, with one attempt for each.
//!
//! A sink is an outside system that the run's configuration names, such as an SQL run log store or
//! MLflow. There is no daemon that could try again, so a run that missed its run log store is noted
//! in `undelivered/`, and sent along with a later run.

use std::fs;
use std::sync::OnceLock;

use dagmar_common::error::Error;
use dagmar_common::ids::{RunId, check_run_id};
use dagmar_integrations::destinations::{Destinations, SinkKind};
use dagmar_integrations::sinks::{BlobLocator, EndedRun};
use dagmar_runs::archive::Archive;
use dagmar_storage::BlobStore;

use crate::interrupted::StoredLogs;
use crate::{Project, magnus_copies};

/// The subdirectory of the state directory that lists runs not yet delivered to their run log
/// store.
const UNDELIVERED: &str = "undelivered";

/// Delivers an archived run to all its sinks, even if some fail, and returns the first error.
pub fn deliver(project: &Project, run: &RunId) -> Result<(), Error> {
    with_run(project, run, |archive, run| {
        // A reproduction is a check, which must not look like a new result.
        if run.record.context.reproduction.is_some() {
            return Ok(());
        }
        let mut errors = Vec::new();
        for kind in SinkKind::ALL {
            let delivered = match kind {
                // Notifications are sent from the outbox of the run.
                SinkKind::Notifier => Ok(()),
                SinkKind::RunLogStore => store_run_logs(project, run),
                _ => send(kind, run),
            };
            if let Err(error) = delivered {
                errors.push(error);
            }
        }
        if let Err(error) = magnus_copies::write(project, archive, run) {
            errors.push(error);
        }
        for error in &errors {
            tracing::warn!(run = %run.record.run_id, %error, "cannot deliver the run");
        }
        errors.into_iter().next().map_or(Ok(()), Err)
    })
}

/// Notifies of the end of an archived run that was exported, and so has no outbox.
pub fn notify(project: &Project, run: &RunId) -> Result<(), Error> {
    with_run(project, run, |_, run| {
        let is_wanted = run.record.context.notifies_of(run.record.status);
        if is_wanted {
            send(SinkKind::Notifier, run)
        } else {
            Ok(())
        }
    })
}

fn with_run(
    project: &Project,
    run: &RunId,
    work: impl FnOnce(&Archive, &EndedRun<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let Some(archive) = Archive::newest(&project.history(), run)? else {
        return Ok(());
    };

    // Opened on first use, because most runs have no sink.
    let catalog = project.catalog();
    let store = OnceLock::new();
    let locate_blob: &BlobLocator = &move |blob| {
        store
            .get_or_init(|| BlobStore::open(&catalog))
            .as_ref()
            .map_err(Error::clone)?
            .locate(blob)
    };
    let logs = StoredLogs(archive.logs());
    work(&archive, &archive.for_sinks(locate_blob, &logs)?)
}

fn send(kind: SinkKind, run: &EndedRun<'_>) -> Result<(), Error> {
    let destination = Destinations::unrestricted().select(kind, &run.record.context)?;
    destination.map_or(Ok(()), |destination| destination.sink.deliver(run))
}

/// Sends a run to its run log store, followed by earlier runs whose delivery failed.
fn store_run_logs(project: &Project, run: &EndedRun<'_>) -> Result<(), Error> {
    if run.record.context.run_log_store_address().is_none() {
        return Ok(());
    }
    let undelivered = project.state_dir().join(UNDELIVERED);
    if let Err(error) = send(SinkKind::RunLogStore, run) {
        fs::create_dir_all(&undelivered)
            .and_then(|()| fs::write(undelivered.join(run.record.run_id.as_str()), ""))
            .map_err(|error| Error::storage("write", &undelivered, &error))?;
        return Err(error.with_detail("delivery is retried when the next run reaches this store"));
    }

    for entry in fs::read_dir(&undelivered).into_iter().flatten().flatten() {
        let Ok(earlier) = check_run_id(&entry.file_name().to_string_lossy()) else {
            continue;
        };
        // A record that came from elsewhere could name any address.
        if project.is_own(&earlier)
            && with_run(project, &earlier, |_, run| send(SinkKind::RunLogStore, run)).is_ok()
        {
            // A leftover file only causes a duplicate delivery.
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}
