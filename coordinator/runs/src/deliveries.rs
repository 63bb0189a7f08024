//! Operations on the ledger of deliveries, which are the same for a cluster and a directory.
//!
//! The backends only decide when attempts are made: a leader makes them in the background, and a
//! local process before it exits.
//!
//! The ledger lists the outstanding deliveries, up to a limit. Of the runs that do not fit, it
//! keeps only the range of their end times. When there is room again, `relist` finds those runs in
//! the history and adds them back.

use dagmar_catalog::delivered;
use dagmar_daemon::clock;
use dagmar_history::logs::{LogReader, read_attempt};
use dagmar_history::store::RunHistory;
use dagmar_history::{Archive, LedgerStore};
use dagmar_integrations::destinations::{Destination, Destinations};
use dagmar_integrations::sinks::EndedRun;
use dagmar_proto::convert::timestamp;
use dagmar_proto::v1;
use dagmar_run_log::alert::truncated;
use dagmar_run_log::archive_format::ArchiveManifest;
use dagmar_run_log::delivery::{
    DeliveryChange, DeliveryFailure, DeliveryKey, DeliveryLedger, OwedDelivery, OwedRun,
};
use dagmar_run_log::metric_series::ReadAttemptLog;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_storage::BlobSource;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{RunId, check_run_id};
use dagmar_types::limits::{DELIVERY_PATIENCE, LISTED_DELIVERIES_MAX};

use crate::RunBackend;

const PAGE_DELIVERIES: usize = 1_000;
/// The runs that one change adds back to the ledger. They must fit into a log entry.
const RELISTED_RUNS: usize = 400;

/// An archived run as sinks read it.
pub fn for_sinks<'a>(
    archive: &'a Archive,
    blobs: &'a dyn BlobSource,
    logs: &'a dyn LogReader,
) -> Result<EndedRun<'a>, Error> {
    let ArchiveManifest {
        record, pipeline, ..
    } = &archive.manifest;
    let code = &record.context.code_identities[..];
    let graph = archive.graph()?;
    let entries = Box::new(|| archive.entries());
    let read_log: Box<ReadAttemptLog<'a>> =
        Box::new(move |attempt, visit| read_attempt(logs, attempt, visit));
    Ok(EndedRun {
        record,
        pipeline,
        code,
        graph,
        entries,
        blobs,
        read_log,
        list_files: Box::new(|blobs| delivered::of_run(blobs, archive.run_log()?)),
        list_returned_files: delivered::returned_by,
        remarks: Vec::new().into(),
    })
}

/// The newest archive that selects the destination of a delivery. None if there is none of the owed
/// generation or a later one.
pub fn archive_for(
    history: &dyn RunHistory,
    owed: &OwedDelivery,
) -> Result<Option<Archive>, Error> {
    let DeliveryKey { run, destination } = &owed.key;
    for generation in history.generations(run)?.into_iter().rev() {
        if generation < owed.generation {
            break;
        }
        // A retry can have another configuration.
        let archive = history.open(run, generation)?;
        let context = &archive.manifest.record.context;
        if destination.kind.destination(context) == Some(*destination) {
            return Ok(Some(archive));
        }
    }
    Ok(None)
}

/// Applies the current rules, which may differ from those at the submission.
pub fn destination_for(
    destinations: &Destinations,
    owed: &OwedDelivery,
    archive: &Archive,
) -> Result<Option<Destination>, Error> {
    let kind = owed.key.destination.kind.into();
    let selected = destinations.select(kind, &archive.manifest.record.context);
    // The delivery stays pending: the next leader or shell may have the missing flag or variable.
    selected.map_err(|refusal| Error::new(Code::Unreachable, refusal.to_string()))
}

/// Records an attempt. The delivery is given up if another attempt cannot help, or it is too old.
pub fn record_attempt(
    store: &dyn LedgerStore,
    owed: &OwedDelivery,
    result: &Result<(), Error>,
) -> Result<(), Error> {
    let Err(error) = result else {
        return store.change_ledger(owed.attempted(None));
    };
    let is_overdue = clock::wall().since(owed.requested_at) > DELIVERY_PATIENCE;
    let failure = DeliveryFailure {
        message: truncated(&failure_text(error)),
        is_final: is_overdue || !error.code.is_transient(),
    };
    // A long outage must not cost a durable write for each attempt.
    if owed.failure.as_ref() == Some(&failure) {
        return Ok(());
    }

    tracing::warn!(
        run = %owed.key.run,
        given_up = failure.is_final,
        "not delivered to the {}: {}",
        owed.key.destination.kind,
        failure.message
    );
    store.change_ledger(owed.attempted(Some(failure)))
}

/// The error of a sink on one line, with its causes and its advice.
pub fn failure_text(error: &Error) -> String {
    let message = std::slice::from_ref(&error.message);
    [message, &error.details, &error.help].concat().join("; ")
}

/// Adds back the oldest runs that did not fit into the ledger. Returns false if there are none, or
/// there is no room. `history` must have been brought up to date after `ledger` was read.
pub fn relist(
    store: &dyn LedgerStore,
    ledger: &DeliveryLedger,
    history: &dyn RunHistory,
) -> Result<bool, Error> {
    let Some(period) = ledger.unlisted() else {
        return Ok(false);
    };
    // Leave room for new runs, which would otherwise displace these again.
    if ledger.iter().len() > LISTED_DELIVERIES_MAX as usize / 2 {
        return Ok(false);
    }

    let mut oldest_first = Vec::new();
    for run in history.indexed()?.index.all(ListRunsQuery::default()) {
        let run = run?;
        if let Some(ended_at) = run.ended_at
            && period.contains(ended_at)
        {
            oldest_first.push((ended_at, run.run_id));
        }
    }
    oldest_first.sort();

    // The period is cut at a time, so runs that ended together are entered together.
    let cut = oldest_first.get(RELISTED_RUNS);
    let until = cut.map_or(period.last, |(ended_at, _)| *ended_at);
    oldest_first.retain(|(ended_at, _)| *ended_at <= until);
    let mut runs = Vec::new();
    for (_, run) in &oldest_first {
        match owed_by(history, run) {
            // Such a run can never be delivered, and must not hold up the others.
            Err(error) if error.code == Code::Damaged => {
                tracing::warn!(%run, "not delivered: {error}");
            }
            owed => runs.extend(owed?),
        }
    }

    store.change_ledger(DeliveryChange::Relist {
        ticket: period.ticket,
        until,
        runs,
    })?;
    Ok(true)
}

/// All deliveries of a run's newest archive. None without an archive or without a destination.
pub fn owed_by(history: &dyn RunHistory, run: &RunId) -> Result<Option<OwedRun>, Error> {
    let archive = Archive::newest(history, run)?;
    Ok(archive.and_then(|archive| OwedRun::of(&archive.manifest.record)))
}

/// Forgets the deliveries of runs that are being removed, and returns a warning for each.
pub fn withdraw(store: &dyn LedgerStore, runs: &SortedSet<RunId>) -> Result<Vec<String>, Error> {
    let mut warnings = Vec::new();
    let mut undelivered = SortedSet::new();
    for owed in store.ledger()?.iter() {
        let DeliveryKey { run, destination } = &owed.key;
        if runs.contains(run) {
            let kind = destination.kind;
            warnings.push(format!("{run} was removed before it reached its {kind}"));
            undelivered.insert(run.clone());
        }
    }
    for run in undelivered {
        store.change_ledger(DeliveryChange::Dismiss(Some(run)))?;
    }
    Ok(warnings)
}

pub(crate) fn list(
    backend: &impl RunBackend,
    request: &v1::ListDeliveriesRequest,
) -> Result<v1::ListDeliveriesResponse, Error> {
    let run = selected_run(&request.run_id)?;
    let ledger = backend.ledger_store().ledger()?;
    let mut selected: Vec<&OwedDelivery> = ledger
        .iter()
        .filter(|owed| run.as_ref().is_none_or(|run| owed.key.run == *run))
        .filter(|owed| owed.ticket > request.page_token)
        .collect();
    selected.sort_by_key(|owed| owed.ticket);

    let mut response = v1::ListDeliveriesResponse::default();
    if selected.len() > PAGE_DELIVERIES {
        selected.truncate(PAGE_DELIVERIES);
        response.next_page_token = selected[PAGE_DELIVERIES - 1].ticket;
    }
    response.deliveries = selected.into_iter().map(to_wire).collect();

    if let Some(period) = ledger.unlisted() {
        let is_affected = match &run {
            Some(run) => owed_by(&*backend.history()?, run)?
                .is_some_and(|owed| period.contains(owed.ended_at)),
            None => true,
        };
        response.unlisted = is_affected.then(|| v1::UnlistedDeliveries {
            first_end_time: Some(timestamp(period.first)),
            last_end_time: Some(timestamp(period.last)),
        });
    }
    Ok(response)
}

fn to_wire(owed: &OwedDelivery) -> v1::Delivery {
    let error = owed.failure.as_ref().map(|failure| failure.message.clone());
    v1::Delivery {
        run_id: owed.key.run.to_string(),
        generation: owed.generation,
        destination: owed.key.destination.kind.to_string(),
        given_up: !owed.is_pending(),
        error: error.unwrap_or_default(),
    }
}

/// `dagmar deliver`.
pub(crate) fn deliver(
    backend: &impl RunBackend,
    request: &v1::DeliverRunsRequest,
) -> Result<(), Error> {
    let run = selected_run(&request.run_id)?;
    let store = backend.ledger_store();
    if request.dismiss {
        return store.change_ledger(DeliveryChange::Dismiss(run));
    }

    if let Some(run) = &run {
        owe_again(backend, run)?;
    }
    store.change_ledger(DeliveryChange::Repeat(run.clone()))?;
    backend.attempt_deliveries(run.as_ref())
}

/// Enters all deliveries of a run, including those that have succeeded before.
fn owe_again(backend: &impl RunBackend, run: &RunId) -> Result<(), Error> {
    let Some(archive) = backend.archive_if_ended(run)? else {
        let error = Error::new(Code::StillRunning, format!("{run} has not ended"));
        return Err(error.with_help(format!("dagmar wait {run}    it is delivered when it ends")));
    };
    if backend.working_tree().is_some_and(|tree| !tree.is_own(run)) {
        return Err(foreign_run_error(run));
    }

    let store = backend.ledger_store();
    if let Some(owed) = OwedRun::of(&archive.manifest.record) {
        return store.change_ledger(DeliveryChange::Owe(owed));
    }
    // An earlier generation may have had a destination.
    if store.ledger()?.iter().any(|owed| owed.key.run == *run) {
        return Ok(());
    }
    let message = format!("{run} has no run log store, catalog or tracker to deliver to");
    Err(Error::new(Code::Usage, message).with_help("dagmar run -c FILE    selects them for a run"))
}

pub fn foreign_run_error(run: &RunId) -> Error {
    let message = format!("{run} was not started in this directory");
    Error::new(Code::Forbidden, message)
        .with_detail("its record could name any address, which would get your credentials")
        .with_help("deliver it from the directory or the cluster where it ran")
}

fn selected_run(id: &str) -> Result<Option<RunId>, Error> {
    (!id.is_empty()).then(|| check_run_id(id)).transpose()
}
